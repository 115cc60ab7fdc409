"""Construct the components that a rank's `Run` uses, and start their threads."""

import contextlib
import os
import socket
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from outrider.sdk.devices.device import CopyDevice, CpuDevice, device_of
from outrider.sdk.log import warn_once
from outrider.sdk.overhead import OverheadBudget
from outrider.sdk.redundancy import Redundancy, ranks_differ
from outrider.sdk.restore.dropped_work import DroppedWork
from outrider.sdk.restore.resume_check import LossCheck
from outrider.sdk.restore.resumer import Resumer
from outrider.sdk.save.archiver import Archiver
from outrider.sdk.save.copier import Copier
from outrider.sdk.save.device_steps import DeviceSteps
from outrider.sdk.save.early_copies import EarlyCopies
from outrider.sdk.save.periodic import PeriodicSnapshots
from outrider.sdk.save.recorder import Recorder
from outrider.sdk.save.snapshotter import RankContext, Snapshotter
from outrider.sdk.save.writer_threads import SnapshotWriter
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.side_thread import SideThread
from outrider.sdk.state import loader_time, run_identity
from outrider.sdk.state.loop_state import LoopState
from outrider.sdk.state.randomness import RandomGenerators, SeedSource
from outrider.sdk.state.state_check import StateHolders
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.state.unsaved_state import UnsavedState
from outrider.sdk.watch.anomalous_steps import AnomalousSteps
from outrider.sdk.watch.failures import SigtermListener
from outrider.sdk.watch.progress import RankProgress
from outrider.snapshots import files
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import job_folder
from outrider.snapshots.manifest import RankFacts
from outrider.snapshots.node_files import Batch, CommonSnapshot, NodeFiles, Replace, final_batch
from outrider.snapshots.rank_states import RankStates
from outrider.snapshots.writer_claim import WriterClaim

#: `address:port` -> (rank, address of its node).
Peers = Mapping[str, tuple[int, str | None]]


class TrainingParts:
    """The script's objects, and what the training thread records of them in each step.

    Args:
        states: where the RNG and loader state is kept; None: there is no folder for snapshots.
        not_saved: why the state is not saved; empty: it is.

    Attributes:
        runs_behind: the device may still be at an earlier step than the host.
        run_facts: what identifies the run in its shards (`outrider.sdk.state.run_identity`).
    """

    def __init__(
        self,
        state: TrainingState,
        identity: RankIdentity,
        options: RunOptions,
        *,
        device: CopyDevice,
        states: RankStates | None,
        not_saved: str,
    ) -> None:
        self.state = state
        self.device = device
        self.runs_behind = device.first is not None
        source = "saved" if not_saved else _seed_source(state, options, identity.world)
        self.random = RandomGenerators(
            options.seed or 0, identity.slot, source, None if not_saved else device.first
        )
        arguments = run_identity.own_arguments(sys.argv)
        self.run_facts = run_identity.describe(identity.run, arguments, state.optimizers)
        self.budget = OverheadBudget()
        kept = None if not_saved else states
        if kept is not None and state.models:
            state.add_transient_buffers()
        self.loop = LoopState(
            state, self.random, kept, speaks=identity.slot == 0, count=self.budget.count
        )
        self.unsaved = UnsavedState(state, self.random, self.loop.unattached)
        self.losses = LossCheck()
        self.device_steps = DeviceSteps(device, state)
        self.progress = RankProgress()
        if self.runs_behind:
            self.progress.follow_device(states.note_device_step if states else lambda _: None)
        loader_time.install()


class SavingParts:
    """What copies the state, and makes snapshots of the copies.

    Attributes:
        archiver: None without an archive.
    """

    def __init__(self, context: RankContext) -> None:
        self.copier = context.copier
        self.writer = context.writer
        self.holders = context.holders
        self.periodic = PeriodicSnapshots(context)
        self.early_copies = EarlyCopies(context)
        identity = context.identity
        self.archiver = None
        if identity.archive and identity.root is not None:
            self.archiver = Archiver(context, identity.root)
        self.snapshotter = Snapshotter(context, self.archiver.add if self.archiver else None)


class WatchingParts:
    """What reports to the agent, and acts while the training thread is blocked."""

    def __init__(
        self, context: RankContext, training: TrainingParts, saving: SavingParts, peers: Peers
    ) -> None:
        self.sigterm = SigtermListener()
        self.side = SideThread(
            context,
            saving.snapshotter,
            self.sigterm,
            peers,
            gpu_uuid=training.device.uuid(),
            is_uploading=saving.archiver.is_busy if saving.archiver else bool,
        )
        self.anomalous_steps = AnomalousSteps(
            self.side.notify_metrics, has_scaler=training.state.has_scaler
        )


class FolderParts:
    """What restores from the job's folder and keeps its records. Only a job with one has them."""

    def __init__(
        self,
        context: RankContext,
        training: TrainingParts,
        states: RankStates,
        side: SideThread,
        report_mismatch: Callable[[str], None],
    ) -> None:
        identity = self._identity = context.identity
        assert identity.root is not None
        self._path = job_folder(identity.root, identity.job)
        self._progress = context.progress
        self._node_files = context.node_files
        self._claim: WriterClaim | None = None
        self.states = states
        self.recorder = Recorder(context, identity.root)
        self.dropped_work = DroppedWork(
            self._path, identity.slot, context.progress, training.loop, self.recorder
        )
        side.on_check = self.dropped_work.check
        side.before_exit = self.dropped_work.settle
        self.resumer = Resumer(
            context,
            training.state,
            training.random,
            training.loop,
            states,
            self.recorder,
            training.losses,
            report_mismatch,
            run_identity.own_arguments(sys.argv),
            side.agent_status,
        )

    def claim(self) -> str:
        """Claim the folder for the job, in its first rank; return why it must not be written."""
        if self._identity.slot or not (job_id := _writer_id(self._identity)):
            return ""
        self._claim = WriterClaim(self._path, job_id, lambda text: warn_once(text, text))
        if conflict := self._claim.take():
            self.recorder.may_write = False
        return conflict

    def state_writer(self, step: int, snapshot: CommonSnapshot | None) -> Replace:
        """Return what writes this rank's RNG and loader state of a step, for the recorder."""
        if snapshot is None or self._node_files is None:
            return files.replace
        if snapshot == "periodic":
            batch = Batch("states", None, lambda _: self.recorder.has_tasks())
        else:
            timeline = self._progress.timeline
            batch = final_batch(
                "states", lambda slot: self.states.is_published(slot, step, timeline)
            )
        return self._node_files.replacer(batch)

    def release(self) -> None:
        """Let another job write to the folder."""
        if self._claim is not None:
            self._claim.release()


class RankParts:
    """The parts that `Run`, `StepLoop` and `RunStart` share. Nothing runs before `start_threads`.

    Args:
        not_saved: why the state is not saved, if that is known already.
        trained: tensors that show the device of a job without attached models.

    Attributes:
        folder: None without a folder for snapshots.
    """

    def __init__(
        self,
        state: TrainingState,
        identity: RankIdentity,
        options: RunOptions,
        *,
        not_saved: str,
        peers: Peers,
        trained: Iterable[Any],
    ) -> None:
        self.identity = identity
        self.options = options
        device, not_saved = _find_device(state, trained, not_saved)
        states = None
        if identity.root is not None:
            path = job_folder(identity.root, identity.job)
            states = RankStates(
                path,
                identity.slot,
                runs_ahead=device.first is not None,
                warn=lambda text: warn_once("rank state", text),
            )
        training = self.training = TrainingParts(
            state, identity, options, device=device, states=states, not_saved=not_saved
        )
        context = self._context = self._make_context()
        self.saving = SavingParts(context)
        self.watching = WatchingParts(context, training, self.saving, peers)
        side = self.watching.side
        self.redundancy = Redundancy(context, state, training.random, side, self.saving.periodic)
        self.folder: FolderParts | None = None
        if states is not None:
            self.folder = FolderParts(context, training, states, side, self.report_mismatch)
        if not_saved:
            self.saving.copier.stop(not_saved)

    def _make_context(self) -> RankContext:
        identity = self.identity
        training = self.training
        copier = Copier(
            state=training.state,
            progress=training.progress,
            device=training.device,
            steps=training.device_steps,
            facts=self.facts,
            identity=identity,
        )
        differ = ranks_differ(training.state, self.options, training.random)
        return RankContext(
            identity=identity,
            options=self.options,
            holders=StateHolders(identity.slot, identity.world, differ=differ),
            progress=training.progress,
            copier=copier,
            writer=SnapshotWriter(copier, self._publish_node),
            notify=self._notify_snapshot,
            budget=training.budget,
            node_files=self._node_files(),
        )

    def start_threads(self) -> bool:
        """Start the background threads; return whether they run.

        Call it last: an error before it must not leave a thread behind, nor a handler of SIGTERM
        without a thread that reacts to it.
        """
        self.training.progress.set_phase("init", time.monotonic_ns())
        if self.training.random.reseeds:
            self.training.random.seed_all(0)
        if self.identity.run > 1:
            self._notify_snapshot("new_run", None)
        self.watching.sigterm.install()
        try:
            self.redundancy.start()
            if self.saving.archiver is not None:
                self.saving.archiver.thread.start()
            if self.folder is not None:
                self.folder.recorder.thread.start()
                self.redundancy.copy_until_compared(differ=False)
            self.watching.side.thread.start()
        except RuntimeError as error:  # the process may not start more threads
            self.watching.sigterm.uninstall()
            warn_once("side", f"this rank is neither watched nor saved: {error}")
            self.saving.copier.not_saved = self.saving.copier.not_saved or str(error)
            return False
        return True

    def _node_files(self) -> NodeFiles | None:
        identity = self.identity
        if identity.root is None:
            return None
        return NodeFiles(
            root=identity.root,
            job=identity.job,
            fence=identity.fence,
            slots=identity.node_slots,
            has_lost_state=lambda: self._context.lost_slot() is not None,
        )

    def report_mismatch(self, why: str, **data: Any) -> None:
        """Log and report why a resumed job differs from the saved one; empty: it does not."""
        if why:
            warn_once(why, f"the job does not continue as it was saved: {why}")
            self._notify_snapshot("mismatch", self.training.progress.finished, why, **data)

    def _publish_node(self, step: int) -> None:
        """Write the RNG and loader states of this node's ranks for an emergency snapshot."""
        if self.folder is not None and (node := self._context.node_files) is not None:
            steps = range(step - 1, step + 2)  # the other ranks may be a step apart
            with contextlib.suppress(OSError):
                self.folder.states.publish_node(node, steps, self.training.progress.timeline)

    def _notify_snapshot(
        self, state: str, step: int | None, text: str | None = None, **data: Any
    ) -> None:
        self.watching.side.notify_snapshot(state, step, text, **data)

    def facts(self) -> RankFacts:
        """Return the facts about this rank that its shards contain."""
        import torch

        training = self.training
        run = training.run_facts
        if self.saving.copier.changes_between_steps:
            run = {**run, "changes_between_steps": True}
        return {
            "job": self.identity.job,
            "slot": self.identity.slot,
            "attempt": self.identity.attempt,
            "world_size": self.identity.world,
            "rank": self.identity.rank,
            "threads": torch.get_num_threads(),
            "layout": {"shards": self.options.shards},
            "rng": training.random.mode,
            "rng_kinds": training.random.kinds(),
            "held": self.redundancy.held,
            "seeds": training.random.seeds,
            "series": self.saving.holders.found.series,
            "run": run,
            "timeline": training.progress.timeline,
            "takes_any_rng": self.options.leaves_random_open,
        }


def _writer_id(identity: RankIdentity) -> str:
    """Return the name under which the first rank claims the folder; empty: it claims none.

    Launchers claim it themselves. A restart has the submission's name alone, with which it takes
    over from its own old ranks. A first attempt adds its process: one submission may run trials.
    """
    if "OUTRIDER_LAUNCHER" in os.environ:
        return ""
    if identity.attempt > 1 or identity.fence:
        return identity.launch
    return f"{identity.launch}/{socket.gethostname()}:{os.getpid()}".lstrip("/")


def _find_device(
    state: TrainingState, trained: Iterable[Any], not_saved: str
) -> tuple[CopyDevice, str]:
    """Return the job's device and why its state is not saved; the host's steps are used instead."""
    try:
        own = [parameter for model in state.models.values() for parameter in model.parameters()]
        return device_of([*own, *trained]), not_saved
    except SnapshotError as error:
        return CpuDevice(), not_saved or str(error)


def _seed_source(state: TrainingState, options: RunOptions, world: int) -> SeedSource:
    if options.reseeds:
        return state.seed_source(world)
    return "recorded" if options.leaves_random_open and not state.needs_every_rank else "saved"
