"""`Run` and `Step`: what a training script calls after `outrider.attach`.

This module has the part that runs on the training thread. It is small: a few words in shared
memory, and the rank's small state (`loop_state`). The side thread does everything else. An
error in monitoring is logged once and never stops the training.
"""

import contextlib
import io
import math
import os
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from types import TracebackType
from typing import Any, Final

from outrider.protocol import cells, launcher_notes
from outrider.protocol.area import SharedFile
from outrider.sdk.devices.device import CopyDevice, CpuDevice, Mark, device_of
from outrider.sdk.interrupts import DeferredInterrupt
from outrider.sdk.log import NO_SNAPSHOTS, info, warn_once
from outrider.sdk.restore.collectives import highest
from outrider.sdk.restore.resume_check import LossCheck, probe_output
from outrider.sdk.restore.resuming import Resumer
from outrider.sdk.save.archiver import Archiver
from outrider.sdk.save.copier import Copier
from outrider.sdk.save.device_steps import DeviceSteps
from outrider.sdk.save.early_copies import EarlyCopies
from outrider.sdk.save.periodic import PeriodicSnapshots
from outrider.sdk.save.recorder import Recorder
from outrider.sdk.save.snapshotter import RankContext, Snapshotter
from outrider.sdk.save.step_copier import StepCopier
from outrider.sdk.save.writer import WriteRequest
from outrider.sdk.save.writer_threads import SnapshotWriter
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.side_thread import SideThread
from outrider.sdk.state import run_identity
from outrider.sdk.state.loop_state import LoopState, StepCount
from outrider.sdk.state.optimizers import has_hooks
from outrider.sdk.state.randomness import RandomGenerators, SeedSource
from outrider.sdk.state.rank_states import RankStates, proof_of
from outrider.sdk.state.rate_scale import scale_rate
from outrider.sdk.state.state_check import ReplicaCheck, StateHolders, next_record_step
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.state.unsaved_state import UnsavedState
from outrider.sdk.watch import loader_time
from outrider.sdk.watch.failures import SigtermListener, describe_failure
from outrider.sdk.watch.odd_steps import OddSteps
from outrider.sdk.watch.own_work import OwnWork
from outrider.sdk.watch.parameter_changes import ParameterChanges
from outrider.sdk.watch.progress import Boundary, Progress
from outrider.sdk.watch.reference_run import ReferenceRun
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import job_folder, shard_name, step_name
from outrider.snapshots.manifest import RankFacts
from outrider.snapshots.replicas import RECORDS_KEPT, Holders, RankInfo, StateRecord
from outrider.snapshots.restore import newest_step

#: More steps than gradients are accumulated over.
_STEPS_WITHOUT_OPTIMIZER: Final = 1000
#: After so many steps without an optimizer, and then twice as many, the state is looked at.
_IDLE_STEPS_FIRST: Final = 8
_LOSS: Final = cells.FIGURES.index("loss")
_NORM: Final = cells.FIGURES.index("grad_norm")


class Run:
    """One rank's run, made by `attach`.

    Args:
        trained: tensors that show the device of a job without attached models.

    Attributes:
        place: which rank of which job this is.
        plan: the job's options.
        copier, writer: copies of the state in memory, and on disk.
        loop: the small state around each step; for the integrations of frameworks.
        unsaved: finds the script's objects that change and are not attached.
        changes: whether the trained parameters change.
        restored_from: `memory`, `partner`, `disk` or `archive`; empty: nothing was restored.
    """

    def __init__(
        self,
        state: TrainingState,
        identity: RankIdentity,
        options: RunOptions,
        *,
        not_saved: str = "",
        peers: Mapping[str, tuple[int, str | None]] | None = None,
        trained: Iterable[Any] = (),
    ) -> None:
        self.place = identity
        self.plan = options
        self._state = state
        self._device, not_saved = _find_device(state, trained, not_saved)
        source = "saved" if not_saved else _seed_source(state, options, identity.world)
        self._random = RandomGenerators(
            options.seed or 0, identity.slot, source, None if not_saved else self._device.first
        )
        arguments = list(sys.argv)
        self._run_facts = run_identity.describe(identity.run, arguments, state.optimizers)
        if identity.root_refused:
            warn_once("root", f"nothing is saved: {identity.root_refused}")
        self._states: RankStates | None = None
        if identity.root is not None:
            self._states = RankStates(
                job_folder(identity.root, identity.job),
                identity.slot,
                runs_ahead=self._device.first is not None,
            )
        kept = None if not_saved else self._states
        self.loop = LoopState(state, self._random, kept, speaks=identity.slot == 0)
        self.unsaved = UnsavedState(state, self._random)
        self._device_steps = DeviceSteps(self._device, state)
        #: The optimizer was captured in a graph, whose replays call no hook.
        self._replays = False
        self._progress = Progress()
        self._runs_behind = self._device.first is not None
        if self._runs_behind:
            self._progress.follow_device(self._note_device_step)
        loader_time.install()
        self._step = Step(self)
        self._exception: BaseException | None = None
        self._closed = False
        self._pid = os.getpid()  # a forked child inherits the run, and must not act for its parent
        self.copier = Copier(
            state=state,
            progress=self._progress,
            device=self._device,
            steps=self._device_steps,
            facts=self._facts,
            identity=identity,
        )
        self.writer = SnapshotWriter(self.copier, self._publish_node)
        self._holders = StateHolders(identity.slot, identity.world, differ=self._ranks_differ())
        context = RankContext(
            identity=identity,
            options=options,
            holders=self._holders,
            progress=self._progress,
            copier=self.copier,
            writer=self.writer,
            notify=self._notify_snapshot,
        )
        self._budget = context.budget
        self._periodic = PeriodicSnapshots(context)
        self._early_copies = EarlyCopies(context)
        self._steps_begun = 0
        self._sigterm = SigtermListener()
        self._in_step = False
        self._interrupt = DeferredInterrupt(
            lambda: self._in_step and bool(self._progress.page.motion & 1)
        )
        self.restored_from = ""
        self._losses = LossCheck()
        every = options.probe_every_steps or options.save_every_steps
        self._probe_every = int(every or 0) if options.probe else 0
        if options.probe and not every:
            warn_once("probe", "probe is not used without save_every_steps or probe_every_steps")
        self._archiver = None
        if identity.archive and identity.root is not None:
            self._archiver = Archiver(context, identity.root)
        self._snapshotter = Snapshotter(context, self._archiver.add if self._archiver else None)
        self._side = SideThread(
            context,
            self._snapshotter,
            self._sigterm,
            peers or {},
            gpu_uuid=self._device.uuid(),
            is_uploading=self._archiver.is_busy if self._archiver else bool,
        )
        self._odd_steps = OddSteps(self._side.notify_figures, has_scaler=state.has_scaler)
        self._samples: object = None
        self._recorder: Recorder | None = None
        self._resumer: Resumer | None = None
        if identity.root is not None and self._states is not None:
            self._recorder = Recorder(context, identity.root)
            self._resumer = Resumer(
                context,
                state,
                self._random,
                self.loop,
                self._states,
                self._recorder,
                self._losses,
                self._report_mismatch,
                arguments,
            )
        #: A snapshot is made of the last step, so its small state goes to the shared folder.
        self._publishes = False
        self._last_saved = -1
        self._ran_to_end = False
        self._has_trained = False
        self._optimizer_ran = False
        self._idle_steps_checked = _IDLE_STEPS_FIRST
        self._scaler_updates = 0
        self._diverged = False
        #: The next step at whose end the state is checked and recorded.
        self._check_step = 0
        self._first_checked = 0
        self._replica_check: ReplicaCheck | None = None
        #: Copies after each step, while no other rank holds the same state.
        self._step_copier: StepCopier | None = None
        self._had_step_copier = False
        #: The last recorded fingerprints, by step.
        self._held: dict[str, str] = {}
        self._proof = proof_of({})
        self._drawn: dict[str, str] = {}
        optimizers = list(state.optimizers.values())
        if not_saved:
            self.copier.stop(not_saved)
            if not all(has_hooks(one.outer) and one.outer is one.inner for one in optimizers):
                optimizers = []
        hook = self._note_update if not_saved else self._before_optimizer
        self._hooks = [one.before_change(hook) for one in optimizers]
        if options.lr_scale != 1:
            scaled = (
                optimizer.inner
                for optimizer in state.optimizers.values()
                if has_hooks(optimizer.inner)
            )
            self._hooks += [scale_rate(optimizer, options.lr_scale) for optimizer in scaled]
        self.changes = ParameterChanges(
            lambda: (tensor for one in optimizers for tensor in one.trained()), self._device
        )
        self._work = OwnWork(self._device)
        self._has_stepped = False
        # One of the two has the loss, also in a pipeline.
        is_outer = identity.slot in (0, identity.world - 1)
        self._reference = ReferenceRun(identity.reference if is_outer else "")
        self._progress.set_phase("init", time.monotonic_ns())
        if self._random.reseeds:
            self._random.seed_all(0)
        if identity.run > 1:
            self._notify_snapshot("new_run", None)
        self._start_threads()

    def _start_threads(self) -> None:
        """Start the side thread and the comparison of replicas.

        Last in the constructor: an error before it must not leave a thread behind, nor a handler of
        SIGTERM without a thread that reacts to it.
        """
        root = self.place.root
        if not self.not_saved and root is not None and self.place.world > 1:
            self._replica_check = ReplicaCheck(
                self.place,
                root,
                info=self._info,
                on_compared=self._on_compared,
                plan=self._periodic.plan,
            )
        self._sigterm.install()
        try:
            if self._replica_check is not None:
                self._replica_check.start()
            if self._archiver is not None:
                self._archiver.start()
            if self._recorder is not None:
                self._recorder.start()
                self._copy_until_compared(differ=False)
            self._side.start()
            if root is not None and not self.not_saved:
                self._interrupt.install()
        except RuntimeError as error:  # the process may not start more threads
            self._sigterm.uninstall()
            warn_once("side", f"this rank is neither watched nor saved: {error}")

    def _note_device_step(self, step: int) -> None:
        if self._states is not None:
            self._states.note_device_step(step)

    def _info(self) -> RankInfo:
        copier = self._step_copier
        files = self._side.agent_files()
        return RankInfo(
            node=self._side.node,
            every=copier.wanted_interval() if copier else 1,
            send_every=copier.wanted_send_interval() if copier else 1,
            seeds=self._random.seeds,
            rack=files.rack if files else "",
            copies_at=files.copies_at if files else "",
            partners=files.partners if files else 1,
            always_copy=self.plan.always_copy or self._changes_in_parts(),
            drawn=self._drawn,
        )

    def _ranks_differ(self) -> bool:
        """Return whether the ranks are known to need a shard each, before they are compared."""
        return (
            self._state.is_sharded or self.plan.shards > 1 or self._random.mode["mode"] == "saved"
        )

    def _changes_in_parts(self) -> bool:
        """Return whether a fault can come between two optimizers, when no rank has a whole step."""
        return len(self._state.optimizers) > 1 and not self._state.is_sharded

    def _on_compared(self, found: Holders) -> None:
        """Copy the state after each step if no other node has it. Called by `ReplicaCheck`."""
        self._holders.found = found
        needed = self.place.slot in found.copied and not self.not_saved
        if needed and not self._has_keeper() and not self._changes_in_parts():
            if self.place.slot == min(found.copied):
                warn_once(
                    "no agent",
                    f"the states of {len(found.copied)} ranks are held by no other node, and no "
                    "agent keeps copies of them: if one of these ranks is lost, the job resumes "
                    "from a periodic snapshot",
                )
            return
        self._copy_each_step(needed=needed)
        # Also where this rank copies nothing: its node has to receive.
        first, second = (
            one.get(self._side.node, "") for one in (found.partners, found.second_partners)
        )
        self._side.set_partners((first, second), found.copies_key)
        if (copier := self._step_copier) is not None:
            copier.every = found.every
            copier.send_every = found.send_every

    def _has_keeper(self) -> bool:
        """Return whether an agent or a launcher keeps this rank's copies when it is lost."""
        return bool(self.place.agent or self.place.copies)

    def _copy_until_compared(self, *, differ: bool) -> None:
        """Copy from the first step on if it may be needed: the ranks are compared only after it."""
        expected = differ or self._ranks_differ() or self.plan.always_copy
        self._copy_each_step(needed=expected and self._has_keeper())

    def _copy_each_step(self, *, needed: bool) -> None:
        """Begin or end the copies after each step; some jobs need them whatever others hold."""
        needed |= self._changes_in_parts() or (self.place.world == 1 and self._has_keeper())
        copier = self._step_copier
        if needed and copier is None and not (self._closed or self.not_saved):
            copier = StepCopier(self.copier, self._budget)
            copier.start()
            self._had_step_copier = True
            self._step_copier = copier
        elif not needed and copier is not None:
            self._step_copier = None
            self._periodic.copies_each_step = False
            copier.close()
            self.copier.end_each_step()
        self._periodic.copies_each_step = self._step_copier is not None

    @property
    def reseeds(self) -> bool:
        """Whether the random generators are seeded for each step."""
        return self._random.reseeds

    @property
    def finished(self) -> int:
        """The last finished step, also if an earlier attempt finished it; -1: none."""
        return self._progress.finished

    @property
    def next_step(self) -> int:
        """The number of the next step, or of the one in flight."""
        step = self._progress.finished + 1
        if self.restored_from and self.loop.passes is not None and not self._has_trained:
            step = StepCount(step)
            step.passes = self.loop.passes
        return step

    @property
    def not_saved(self) -> str:
        """Why this job's state is not saved; empty: it is. Steps are always watched."""
        return self.copier.not_saved

    def step(self) -> "Step":
        """Return the context of one step: forward, backward, optimizer, scheduler, scaler."""
        return self._step

    def report(
        self,
        *,
        loss: float | None = None,
        grad_norm: float | None = None,
        lr: float | None = None,
        tokens: float | None = None,
        data_s: float | None = None,
        compute_s: float | None = None,
        wait_s: float | None = None,
        samples: object = None,
    ) -> None:
        """Report figures of the step in flight.

        Each is a plain number or a CPU tensor of one number. A tensor on a device is ignored: to
        read it would make the training wait here. NaN and infinity are reported like every number;
        a loss with such a value becomes the incident `job.loss_nan`. A second call in the same step
        replaces only the figures that it names; None is the same as not naming one. Report before
        `optimizer.step()`, and the step before a NaN is saved.

        Args:
            loss: of the step.
            grad_norm: norm of the gradients.
            lr: learning rate; default: the optimizer's.
            tokens: processed by this rank.
            data_s: seconds this rank waited for data; default: the time in a `DataLoader`.
            compute_s: seconds of this rank's own work; default: the forward pass of DDP, FSDP2 or
                a stage of torch's pipelines.
            wait_s: seconds this rank waited for others.
            samples: numbers or names of this rank's samples, for the page about a bad batch.
        """
        if samples is not None:
            self._samples = samples
        self._progress.report((loss, grad_norm, lr, tokens, data_s, compute_s, wait_s))

    def phase(self, name: cells.Phase) -> None:
        """Report that another phase begins, or progress within the same one.

        Stalls are detected in the phase `train` only. A step enters `train` by itself. When `eval`
        follows it, the last step is copied, so the script may then swap in other weights.

        Args:
            name: one of `init compile train data checkpoint eval idle end`.

        Raises:
            ValueError: the phase is unknown.
        """
        if name not in cells.PHASE_CODES:
            raise ValueError(f"unknown phase {name!r}: one of {', '.join(cells.PHASE_CODES)}")
        now = time.monotonic_ns()
        if name == "train" and not self._progress.training:
            self._enter_train(now)
            return
        begins_evaluation = name == "eval" and self._progress.training and not self._in_step
        self._progress.set_phase(name, now)
        if begins_evaluation:
            self._copy_early()

    def _copy_early(self) -> None:
        if self._recorder is None or self.not_saved or self._closed or os.getpid() != self._pid:
            return
        try:
            self._early_copies.copy(self._step_copier)
        except Exception as error:  # monitoring must not stop the training
            warn_once("early copy", f"error in copying, training goes on: {error!r}")

    def restore(self, *, after: int = -1, up_to: int = sys.maxsize) -> int | None:
        """Load the newest sound state, before the first step. All ranks call it.

        It is read from this node's memory, else from its partner's, else from disk.

        Args:
            after: only a later step is loaded; for a script with a checkpoint of its own.
            up_to: no later step is loaded. If the script then trains, later snapshots are retired.

        Returns:
            The step after which the training continues; None: there is no snapshot.

        Raises:
            RestoreError: there are snapshots, but they are another run's, do not fit this job, are
                all damaged or all later than `up_to`, or the output for the fixed batch is not the
                recorded one. Or OUTRIDER_SNAPSHOTS is a URL.
            StaleFenceError: a newer attempt of this job has replaced this one.
        """
        return self._restore(range(after + 1, up_to + 1), rolls_back=up_to < sys.maxsize)

    def restore_found(self, step: int, previous: SharedFile = "") -> int | None:
        """Restore for an integration that has found the newest step itself, before `attach`.

        Args:
            previous: what `open_previous_copies` returned then.
        """
        return self._restore(range(step + 1), previous=previous)

    def note_ddp(self) -> None:
        """Note that an integration trains with DDP, but has only the models inside it."""
        self._state.is_wrapped_in_ddp = True

    def open_previous_copies(self) -> io.FileIO | None:
        """Open the agent's copy area of this slot's last attempt; None: there is none."""
        files = self._side.agent_files()
        if files is None or not (previous := files.previous):
            return None
        with contextlib.suppress(OSError, ValueError):
            return io.FileIO(
                os.dup(previous.fileno()) if isinstance(previous, io.FileIO) else previous, "r+"
            )
        return None

    def _restore(
        self, steps: range, *, rolls_back: bool = False, previous: SharedFile = ""
    ) -> int | None:
        if self.finished >= 0:
            raise RestoreError("call restore before the first step")
        if self.place.root_refused:
            raise RestoreError(self.place.root_refused)
        if self._resumer is None:
            warn_once("root", NO_SNAPSHOTS)
            return None
        facts = None if self.not_saved else self._facts()
        if self.loop.passes is not None:
            self.loop.passes.before_restore()
        order = None
        if facts is not None:
            launcher_notes.note_resumes()
            if steps.start > 0:  # the script's checkpoint has changed the parameter groups
                self._run_facts["groups"] = {}
            # Before the first copy, too: it shall go to the agent's memory.
            if (self.place.attempt > 1 or self._step_copier) and (
                files := self._side.agent_files()
            ):
                previous = previous or files.previous
                order = files.replay if self.place.run == 1 else None
        with self._device.as_current():  # the ranks compare their findings on it
            saved = self._resumer.restore(facts, previous, steps, order, rolls_back=rolls_back)
            self._odd_steps.replayed = self._resumer.replayed
            if saved is None:
                return None
            boundary = self._progress.boundary
            stamp = self._state.stamp(self._state.small.capture())
            self._progress.boundary = boundary._replace(stamp=stamp)
            if self._runs_behind:
                self._device_steps.step_ended(saved.step, self._device.mark())
            held = int.from_bytes(self._resumer.proof[:7])  # it fits a signed 64-bit number
            own = [self._progress.restored_on_disk != saved.step, saved.differs(self.place.slot)]
            not_on_disk, may_differ, most, negated = highest([*own, held, -held], self.place.world)
        # The first snapshot comes before the ranks are compared, and each state needs a writer.
        self._holders.expect(differ=self._ranks_differ() or most != -negated)
        self._copy_until_compared(differ=bool(may_differ))
        self._periodic.schedule_next(at_once=bool(not_on_disk) or self._resumer.needs_snapshot)
        self.restored_from = saved.source
        return saved.step

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the epochs that are left of `count`, and call the sampler's `set_epoch`.

        After a restore the first is the saved one. If that had no batch left, the loop over the
        loader is empty, and the code after it (validation, scheduler) runs again.
        """
        was_finished = self._resumer is not None and self._resumer.was_finished
        was_finished &= not run_identity.continues_any()
        yield from self.loop.epochs(count, was_finished=was_finished)
        self._ran_to_end = True

    def enumerate(self, loader: Iterable[Any]) -> Iterator[tuple[int, Any]]:
        """Do as the built-in `enumerate`, but in a resumed epoch count on from the saved batch.

        Args:
            loader: the one that was attached as `data`.
        """
        return self.loop.enumerate(loader)

    def _probe(self) -> list[float]:
        assert self.plan.probe is not None
        return probe_output(self.plan.probe, self._state.models.values(), self._random)

    def _report_mismatch(self, why: str) -> None:
        if why:
            warn_once(why, f"the job does not continue as it was saved: {why}")
            self._notify_snapshot("mismatch", self.finished, why)

    def resume(self, steps_done: int) -> None:
        """Continue from the last saved step, unless the script's own checkpoint is as new.

        Args:
            steps_done: in the checkpoint that the script has loaded; 0: there is none.

        Raises:
            RestoreError, StaleFenceError: see `restore`.
        """
        if self.restore(after=steps_done - 1) is None:
            self.continue_from(steps_done)

    def continue_from(self, step: int) -> None:
        """Count on from a checkpoint of the script's own, before the first step.

        Args:
            step: number of the next step; the checkpoint has all before it.
        """
        launcher_notes.note_resumes()
        if step:  # the script's checkpoint has changed the parameter groups
            self._run_facts["groups"] = {}
            self._report_foreign_checkpoint(step)
        if self._resumer is not None:
            self._resumer.report(step, "no later step is restored than the script's own checkpoint")
        self._progress.finished = self._progress.own_checkpoint = step - 1
        self._periodic.schedule_next()
        if self._random.reseeds:
            self._random.seed_all(step)

    def _report_foreign_checkpoint(self, step: int) -> None:
        """Warn if a job that has never trained begins with steps: a folder may have been reused."""
        place = self.place
        if self._resumer is None or place.slot or place.attempt > 1:
            return
        if not self._resumer.has_trained_before():
            warn_once(
                f"own checkpoint {place.run}",
                f"no step of job {place.job!r} is on record, but it continues after {step} steps "
                "from a checkpoint that the script or its framework has loaded. For a new run, "
                "give it a new folder for checkpoints too",
            )

    def close(self) -> None:
        """End the run: save its last step, mark it as finished, and notify the agent."""
        self.end(finished=sys.exception() is None)  # it may be called in `finally`

    def end(self, *, finished: bool = False) -> None:
        """End the run as `close` does, where the script may not have come to its end."""
        if self._closed or os.getpid() != self._pid:
            return
        self._interrupt.uninstall()
        self.save_last_step()
        self._closed = True
        limits = self.plan.limits
        failed = self._progress.failure is not None
        self._progress.end_run(time.monotonic_ns())
        for remove in self._hooks:
            remove()
        self.loop.close()
        self.changes.close()
        self._work.stop()
        if self._replica_check is not None:
            self._replica_check.end()
        if self._step_copier is not None:
            self._step_copier.close()
        finished = (finished or self._ran_to_end) and not failed
        if self._recorder is not None:
            self._recorder.end(finished=finished)
            self.writer.join(self._recorder, limits.publish_seconds)
        if self._replica_check is not None:  # a snapshot needs this rank's record
            self.writer.join(self._replica_check, limits.patience_seconds)
        self._side.stop("exception" if failed else "end", limits.publish_seconds)
        self.writer.wait_for_torch()
        self._device.close(limits.patience_seconds if failed else limits.publish_seconds)
        if self._archiver is not None:
            self._archiver.close(0 if failed else limits.archive_seconds)
        if self._states is not None:
            self._states.close(remove=finished)
        self._sigterm.uninstall(still_read=self._side.is_alive())

    def save_last_step(self) -> None:
        """Have the last step written, once, as the run ends. For the training thread."""
        progress = self._progress
        step = progress.boundary.step
        if self._recorder is None or self.not_saved or progress.failure or self._last_saved >= step:
            return
        self._last_saved = step
        self._publish_state()
        is_saved = step <= max(self._snapshotter.written, progress.restored_on_disk)
        if not self.plan.saves_at_end:
            return
        if is_saved:
            if self._archiver is not None and step == progress.restored_on_disk >= 0:
                self._archiver.add(step)  # the attempt that saved it may not have uploaded it
            return
        deadline = time.monotonic() + self.plan.limits.patience_seconds
        while self._replica_check and self._holders.found.step < 0 and time.monotonic() < deadline:
            time.sleep(self.plan.limits.poll_seconds)  # a short run does not know yet who writes
        self.writer.join_all(self.plan.limits.patience_seconds)
        if not self.writer.has_committed(step) and (request := self._periodic.final_request()):
            self._recorder.add(lambda: self._write_last_step(request))

    def _write_last_step(self, request: WriteRequest) -> None:
        """Write this rank's shard, and offer it to the archive: another rank may commit it."""
        self.writer.write_here(request)
        step = request.label.step
        shard = request.spec.folder / step_name(step) / shard_name(request.slot, request.spec.fence)
        if self._archiver is not None and shard.exists():
            self._archiver.add(step)

    @property
    def is_open(self) -> bool:
        """Whether the run has not ended."""
        return not self._closed

    @property
    def is_over(self) -> bool:
        """Whether it has trained in this process, or had finished before: no step need follow."""
        resumer = self._resumer
        return self._has_trained or (resumer is not None and resumer.was_finished)

    @property
    def has_failed(self) -> bool:
        """Whether an exception has left a step or the run."""
        return self._progress.failure is not None

    def __enter__(self) -> "Run":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is not None:
            self.handle_exception(error)
        self.end(finished=error is None)

    def handle_exception(self, error: BaseException) -> None:
        """Have the side thread save after an exception; wait until the process may end.

        Called for an exception that leaves a step, the run, or the script.
        """
        if not isinstance(error, Exception) or self._exception is not None:
            return
        if os.getpid() != self._pid:
            return
        self._exception = error
        with contextlib.suppress(Exception):
            self.loop.explain_exception()
            self._progress.failure = describe_failure(error)
            self._side.wake.set()
            limits = self.plan.limits
            deadline = time.monotonic() + limits.hold_seconds + 3 * limits.publish_seconds
            while self._side.is_alive() and (
                time.monotonic() < deadline or self.writer.progressing()
            ):
                if self._progress.released.wait(0.1):
                    return

    # One step.

    def _begin_step(self) -> None:
        try:
            if not self._steps_begun and self._resumer is not None:
                self._resumer.retire_later(self._progress.finished)
            if self._steps_begun.bit_count() == 1:  # after 1, 2, 4, 8, .. steps
                self._look_for_changes()
                self._look_for_unsaved_state()
            self.loop.step_begins()
            if self._publishes:
                self._publish_state()
            if self._progress.ending:  # another step would only be lost
                self.writer.join(self._side, 2 * self.plan.limits.publish_seconds)
            now = time.monotonic_ns()
            if not self._progress.training:
                self._enter_train(now)
            if self._random.reseeds:
                self._random.seed_step(self._progress.finished + 1)
            self._progress.begin_step(now)
            if self._replays:
                self._before_optimizer()
        except Exception as error:  # monitoring must not stop the training
            warn_once("begin", f"error in monitoring of steps, training goes on: {error!r}")
        self._steps_begun += 1

    def _look_for_changes(self) -> None:
        """Find out whether the script has changed the state since the last step's end."""
        progress = self._progress
        stamp = progress.boundary.stamp
        if stamp is None or not progress.training or progress.boundary.step != progress.finished:
            return
        groups = self._state.tensor_groups()
        why = stamp.why_replaced(groups) or stamp.why_written(groups)
        if why or (not self._runs_behind and stamp.why_other_values(groups)):
            self.copier.changes_between_steps = True

    def _look_for_unsaved_state(self) -> None:
        is_saved = self._resumer is not None and not self.not_saved
        if is_saved and self.place.slot == 0 and not self._device.is_capturing():
            self.unsaved.check(self._steps_begun)

    def _end_step(self) -> None:
        progress = self._progress
        step = progress.finished + 1
        try:
            if not progress.page.motion & 1:  # no optimizer ran
                if self._step_copier is not None:
                    self._step_copier.before_optimizer()
                self._mark_moving()
            self._observe(step)
            figures, nans = progress.pop_figures(self._learning_rate)
            ended = None
            if not self.copier.not_saved:
                loss = _reported(figures, nans, _LOSS)
                ended = self._record_boundary(step, loss)
                if self._side.wants_figures and self._resumer is not None:
                    self._note_figures(step, loss, _reported(figures, nans, _NORM))
            if self._runs_behind:
                progress.end_step(figures, nans, ended or self._device.mark())
                progress.update()
            else:
                progress.end_step(figures, nans)
            if self._random.reseeds:
                self._random.seed_all(step + 1)
            if not self.copier.not_saved and progress.boundary.step == step:
                self._save_if_due(step)
                if self._runs_behind:
                    self._device_steps.catch_up(self._progress.durations)
            elif self._states is not None:
                self._states.note_step(step)
            if self._recorder is not None and not self._has_trained:
                self._has_trained = True
                progress.update()  # the rank's file in memory has only now been made
                self._recorder.record_now()
        except Exception as error:  # monitoring must not stop the training
            progress.finished = step
            warn_once("end", f"error in monitoring of steps, training goes on: {error!r}")

    def _learning_rate(self) -> float:
        return self._state.learning_rate() * self.plan.lr_scale

    def _note_figures(self, step: int, loss: float | None, norm: float | None) -> None:
        samples = self._samples
        self._samples = None
        boundary = self._progress.boundary
        try:
            position = boundary.data if boundary.step == step else None
            self._odd_steps.add(step, loss, norm, samples, position)
        except Exception as error:  # the script may report anything as its samples
            warn_once("figures", f"the figures of step {step} were not reported: {error!r}")

    def _is_skipped(self) -> bool:
        self._odd_steps.can_skip = True
        step = self._progress.finished + 1
        skipped = self._resumer.skipped if self._resumer is not None else ()
        if not any(first <= step <= last for first, last in skipped):
            return False
        info(f"step {step} is skipped: it has a bad batch", always=self.place.slot == 0)
        return True

    def _observe(self, step: int) -> None:
        """Add to a step's figures what the SDK finds out itself."""
        progress = self._progress
        work = self._work
        if not self._has_stepped:
            self._has_stepped = True
            work.start(self._state.models.values(), self.changes.trained)
        if (seconds := work.pop_seconds()) is not None:
            if progress.has_reported("compute_s") or progress.has_reported("wait_s"):
                work.stop()  # the script's own measure cannot be compared with another
            else:
                self.report(compute_s=seconds)
        self.changes.step_ended(self._state.scaler_updates())
        progress.observe(self.changes.unchanged, work.stage, self._reference.loss_at(step))

    def _save_if_due(self, step: int) -> None:
        due = self._periodic.may_be_due(step)
        common = due and self._periodic.is_common(step)
        if step >= self._check_step or (common and self._replica_check is not None):
            self._check_state(step)
        self.loop.keep(self._proof)
        if self._probe_every and (step + 1) % self._probe_every == 0:
            try:
                self._progress.boundary = self._progress.boundary._replace(probe=self._probe())
            except Exception as error:  # the script's own code
                warn_once("probe", f"probe failed, snapshots are saved without it: {error!r}")
        if due and not self.not_saved and not self._progress.ending:
            self._publishes = self._periodic.save(step, common=common)
        if self.copier.changes_between_steps:
            self._copy_early()
        self._budget.settle(time.monotonic())
        if self._step_copier is not None and not self.not_saved:
            self._step_copier.step_ended(step)
        if self.copier.requested:
            self.copier.make_requested()

    def _publish_state(self) -> None:
        """Have the small state of the last step that can be saved written beside its snapshot."""
        self._publishes = False
        states = self._states
        boundary = self._progress.boundary
        if self._recorder is not None and states is not None and self._has_trained:
            arguments = (boundary.step, self._proof, dict(boundary.parts))
            self._recorder.add(lambda: states.publish(*arguments))

    def _publish_node(self, step: int) -> None:
        """Write the small states of this node's ranks, for an emergency snapshot near `step`."""
        if self._states is not None and self.place.root is not None:
            with contextlib.suppress(OSError):
                check_fence(self.place.root, self.place.job, self.place.fence)
                self._states.publish_node(range(step - 1, step + 2))

    def _record_boundary(self, step: int, loss: float | None) -> Mark | None:
        """Record what a copy of this step needs and the next step changes.

        A step in which no optimizer ran leaves gradients that the next one needs and no copy has.
        Parameters and moments are still those of the step before, which remains the one to save.

        Returns:
            The end of a step that can be saved, on a device.
        """
        self._periodic.step_ended(loss)
        if loss is not None and (why := self._losses.add(step, loss)):
            self._report_mismatch(why)
        before = self._scaler_updates
        self._scaler_updates = self._state.scaler_updates()
        changed = (
            self._optimizer_ran or self._scaler_updates != before or not self._state.optimizers
        )
        self._optimizer_ran = False
        if (end := self.loop.step_ended(step, can_be_saved=changed)) is not None:
            losses = tuple(self._losses.recent)
            stamp = self._state.stamp(end.small, samples=not self._device.is_capturing())
            ended = self._device.mark() if self._runs_behind else None
            if ended is not None:
                self._device_steps.step_ended(step, ended)
            self._progress.boundary = Boundary(step, *end, loss, losses, stamp)
            return ended
        if step - self._progress.boundary.step >= self._idle_steps_checked:
            self._idle_steps_checked *= 2
            self._report_unseen_updates()
        if step >= _STEPS_WITHOUT_OPTIMIZER and self._progress.boundary.step < 0:
            warn_once(
                "no optimizer",
                f"nothing was saved yet: the attached optimizer has not run in {step + 1} steps",
            )
        return None

    def _report_unseen_updates(self) -> None:
        """Warn if steps without an optimizer do more than accumulate gradients."""
        boundary = self._progress.boundary
        if boundary.stamp is None or self._device.is_capturing():
            return
        groups = self._state.tensor_groups()
        stamp = boundary.stamp
        if why := stamp.why_written(groups) or stamp.why_other_values(groups):
            warn_once(
                "unseen updates",
                f"the steps after step {boundary.step} are not saved: {why}. Capture a graph of "
                "the optimizer after `attach`, and attach every optimizer",
            )

    def _check_state(self, step: int) -> None:
        """Check after the first optimizer step whether the state can be saved.

        Then and at later steps, record what this rank holds.
        """
        first = not self._check_step
        if first:
            self._first_checked = step
        if self._replica_check is None:
            self._check_step = sys.maxsize
        else:
            self._check_step = next_record_step(step, self._first_checked)
        try:
            if first and (why := self._state.why_not_saved()):
                self.copier.stop(why)
                return
            fingerprint = self._state.fingerprint(self._progress.boundary.data)
            if first:
                self._drawn = self._random.digests()
            if self._random.mode["mode"] == "saved":  # no other rank has its random state
                fingerprint += f".{self.place.slot}"
        except SnapshotError as error:
            self.copier.stop(str(error))
            return
        kept = list(self._held.items())[1 - RECORDS_KEPT :]
        self._held = dict([*kept, (str(step), fingerprint)])
        self._proof = proof_of(self._held)
        if self._replica_check is not None:
            self._replica_check.add(StateRecord(step, fingerprint))

    def _enter_train(self, now_ns: int) -> None:
        """Begin the phase `train`, unaffected by random numbers drawn in the phase before."""
        self._progress.enter_train(now_ns)
        if self._random.reseeds:
            self._random.seed_all(self._progress.finished + 1)

    def _before_optimizer(self) -> None:
        if self._device.is_capturing():
            self._replays = True
            return
        self._optimizer_ran = True
        self._note_update()
        self._moving()

    def _note_update(self) -> None:
        may_skip = any(one.may_skip() for one in self._state.optimizers.values())
        self.changes.optimizer_runs(may_skip=may_skip)

    def _moving(self) -> None:
        """Mark that the state changes from now on, after the copy of the last step is made."""
        page = self._progress.page
        if page.motion & 1:
            return
        if self._step_copier is not None:
            self._step_copier.before_optimizer()
        if not self._diverged and self._progress.has_diverged():
            self._save_before_nan()
        try:
            self._device_steps.state_changes(self._progress.boundary)
        except Exception as error:  # monitoring must not stop the training
            warn_once("device", f"error in monitoring of the device, training goes on: {error!r}")
        self._mark_moving()

    def _mark_moving(self) -> None:
        self._progress.page.moving()
        if self._had_step_copier:
            # After the mark: a copy that was launched until then may count as whole, also one that
            # the training thread has given up waiting for.
            self._device.order_after_copy()

    def _save_before_nan(self) -> None:
        """Save the last step, once, if the optimizer is about to apply gradients with NaN.

        The training waits, for at most `publish_seconds`: it has nothing left to lose, and the
        restart that follows this step's report would end the writing. A loss scaler skips such
        steps by itself.
        """
        root = self.place.root
        if self._state.has_scaler or root is None:
            return
        try:
            parameters = [
                one for optimizer in self._state.optimizers.values() for one in optimizer.trained()
            ]
            if all(one.grad is None or _is_finite(one.grad) for one in parameters):
                return  # the script has mended them
            self._diverged = True
            step = self._progress.boundary.step
            now = time.monotonic()
            deadline = now + self.plan.limits.publish_seconds
            if all(map(_is_finite, parameters)):
                if self._snapshotter.write_unordered(now):
                    self.writer.wait(deadline)
            elif self.place.world > 1 and step >= 0:  # a replica may still be sound
                while newest_step(root, self.place.job) != step and time.monotonic() < deadline:
                    time.sleep(self.plan.limits.poll_seconds)
        except Exception as error:  # monitoring must not stop the training
            warn_once("before nan", f"the step before NaN was not saved: {error!r}")

    def _notify_snapshot(
        self, state: str, step: int | None, text: str | None = None, **data: Any
    ) -> None:
        self._side.notify_snapshot(state, step, text, **data)

    def _facts(self) -> RankFacts:
        """Return the facts about this rank that its shards contain."""
        import torch

        run = self._run_facts
        if self.copier.changes_between_steps:
            run = {**run, "changes_between_steps": True}
        return {
            "job": self.place.job,
            "slot": self.place.slot,
            "attempt": self.place.attempt,
            "world_size": self.place.world,
            "rank": self.place.rank,
            "threads": torch.get_num_threads(),
            "layout": {"shards": self.plan.shards},
            "rng": self._random.mode,
            "rng_kinds": self._random.kinds(),
            "held": self._held,
            "seeds": self._random.seeds,
            "series": self._holders.found.series,
            "run": run,
            "takes_any_rng": self.plan.leaves_random_open,
        }


def _find_device(
    state: TrainingState, trained: Iterable[Any], not_saved: str
) -> tuple[CopyDevice, str]:
    """Return the job's device and why its state is not saved; the host's steps stand in for it."""
    try:
        own = [one for model in state.models.values() for one in model.parameters()]
        return device_of([*own, *trained]), not_saved
    except SnapshotError as error:
        return CpuDevice(), not_saved or str(error)


def _seed_source(state: TrainingState, options: RunOptions, world: int) -> SeedSource:
    if options.reseeds:
        return state.seed_source(world)
    return "recorded" if options.leaves_random_open and not state.needs_every_rank else "saved"


def _reported(figures: tuple[float, ...], nans: int, index: int) -> float | None:
    """Return one of a step's figures; None: it was not reported."""
    return figures[index] if nans >> index & 1 or not math.isnan(figures[index]) else None


def _is_finite(tensor: Any) -> bool:
    """Return whether this rank's part of a tensor is finite, without a collective."""
    local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return bool(local.isfinite().all())


class Step:
    """The context around one optimizer step. One object serves all steps."""

    __slots__ = ("_run",)

    def __init__(self, run: Run) -> None:
        self._run = run

    @property
    def number(self) -> int:
        """The step in flight; the first is 0."""
        return self._run.next_step

    @property
    def is_skipped(self) -> bool:
        """Whether a replay has shown this step's batch to be bad; the same on all ranks.

        A script that reads it in every step allows such steps to be skipped. It then has to leave
        the step at once, with its batch fetched and without forward pass or optimizer.
        """
        return self._run._is_skipped()

    def report(self, **figures: Any) -> None:
        """Report figures of this step; see `Run.report`."""
        self._run.report(**figures)

    def __enter__(self) -> "Step":
        self._run._begin_step()
        self._run._in_step = True
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        run = self._run
        if error is None:
            run._end_step()
        run._in_step = False
        if error is not None:
            run.handle_exception(error)
        if run._interrupt.pending:
            run._interrupt.pending = False
            raise KeyboardInterrupt
