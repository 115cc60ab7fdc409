"""Construct the components that a rank's `Run` uses, and start their threads."""

import contextlib
import os
import socket
import sys
import time
from collections.abc import Iterable, Mapping
from typing import Any

from outrider.sdk.devices.device import CopyDevice, CpuDevice, device_of
from outrider.sdk.log import warn_for_job, warn_once
from outrider.sdk.overhead import OverheadBudget
from outrider.sdk.redundancy import Redundancy, ranks_differ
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
from outrider.sdk.state import run_identity
from outrider.sdk.state.loop_state import LoopState
from outrider.sdk.state.randomness import RandomGenerators, SeedSource
from outrider.sdk.state.rank_states import RankStates
from outrider.sdk.state.state_check import StateHolders
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.state.unsaved_state import UnsavedState
from outrider.sdk.watch import loader_time
from outrider.sdk.watch.anomalous_steps import AnomalousSteps
from outrider.sdk.watch.failures import SigtermListener
from outrider.sdk.watch.progress import RankProgress
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import job_folder
from outrider.snapshots.manifest import RankFacts
from outrider.snapshots.node_files import NodeFiles
from outrider.snapshots.writer_claim import WriterClaim


class RankParts:
    """The objects that `Run`, `StepLoop` and `RunStart` share. Nothing runs before `start_threads`.

    Args:
        not_saved: why the state is not saved, if that is known already.
        peers: `address:port` -> (rank, address of its node).
        trained: tensors that show the device of a job without attached models.

    Attributes:
        states, recorder, resumer: None without a folder for snapshots.
        archiver: None without an archive.
    """

    def __init__(
        self,
        state: TrainingState,
        identity: RankIdentity,
        options: RunOptions,
        *,
        not_saved: str,
        peers: Mapping[str, tuple[int, str | None]],
        trained: Iterable[Any],
    ) -> None:
        self.identity = identity
        self.options = options
        self.state = state
        self.device, not_saved = _find_device(state, trained, not_saved)
        self.runs_behind = self.device.first is not None
        source = "saved" if not_saved else _seed_source(state, options, identity.world)
        self.random = RandomGenerators(
            options.seed or 0, identity.slot, source, None if not_saved else self.device.first
        )
        arguments = list(sys.argv)
        self.run_facts = run_identity.describe(identity.run, arguments, state.optimizers)
        if identity.root_refused:
            warn_for_job("root", f"nothing is saved: {identity.root_refused}")
        self.states: RankStates | None = None
        if identity.root is not None:
            folder = job_folder(identity.root, identity.job)
            self.states = RankStates(folder, identity.slot, runs_ahead=self.runs_behind)
        kept = None if not_saved else self.states
        self.budget = OverheadBudget()
        self.loop = LoopState(
            state, self.random, kept, speaks=identity.slot == 0, count=self.budget.count
        )
        self.unsaved = UnsavedState(state, self.random, self.loop.first_values)
        self.losses = LossCheck()

        self.device_steps = DeviceSteps(self.device, state)
        self.progress = RankProgress()
        if self.runs_behind:
            self.progress.follow_device(self._note_device_step)
        loader_time.install()

        self.copier = Copier(
            state=state,
            progress=self.progress,
            device=self.device,
            steps=self.device_steps,
            facts=self.facts,
            identity=identity,
        )
        self.writer = SnapshotWriter(self.copier, self._publish_node)
        differ = ranks_differ(state, options, self.random)
        self.holders = StateHolders(identity.slot, identity.world, differ=differ)
        context = RankContext(
            identity=identity,
            options=options,
            holders=self.holders,
            progress=self.progress,
            copier=self.copier,
            writer=self.writer,
            notify=self._notify_snapshot,
            budget=self.budget,
            node_files=self._node_files(),
        )
        self.periodic = PeriodicSnapshots(context)
        self.early_copies = EarlyCopies(context)
        self.archiver = None
        if identity.archive and identity.root is not None:
            self.archiver = Archiver(context, identity.root)
        self.snapshotter = Snapshotter(context, self.archiver.add if self.archiver else None)

        self.sigterm = SigtermListener()
        self.side = SideThread(
            context,
            self.snapshotter,
            self.sigterm,
            peers,
            gpu_uuid=self.device.uuid(),
            is_uploading=self.archiver.is_busy if self.archiver else bool,
        )
        self.odd_steps = AnomalousSteps(self.side.notify_metrics, has_scaler=state.has_scaler)
        self.redundancy = Redundancy(context, state, self.random, self.side, self.periodic)

        self.claim: WriterClaim | None = None
        self.recorder: Recorder | None = None
        self.resumer: Resumer | None = None
        if identity.root is not None and self.states is not None:
            self.recorder = Recorder(context, identity.root)
            self.resumer = Resumer(
                context,
                state,
                self.random,
                self.loop,
                self.states,
                self.recorder,
                self.losses,
                self.report_mismatch,
                arguments,
                self.side.agent_status,
            )
        if not_saved:
            self.copier.stop(not_saved)

    def start_threads(self) -> bool:
        """Start the side thread and its companions; return whether they run.

        Call it last: an error before it must not leave a thread behind, nor a handler of SIGTERM
        without a thread that reacts to it.
        """
        self.progress.set_phase("init", time.monotonic_ns())
        if self.random.reseeds:
            self.random.seed_all(0)
        if self.identity.run > 1:
            self._notify_snapshot("new_run", None)
        self.sigterm.install()
        try:
            self.redundancy.start()
            if self.archiver is not None:
                self.archiver.start()
            if self.recorder is not None:
                self.recorder.start()
                self.redundancy.copy_until_compared(differ=False)
            self.side.start()
        except RuntimeError as error:  # the process may not start more threads
            self.sigterm.uninstall()
            warn_once("side", f"this rank is neither watched nor saved: {error}")
            return False
        return True

    def claim_folder(self) -> bool:
        """Return False, and stop saving, if another job writes the folder. Any may read it."""
        identity = self.identity
        if identity.root is None or self.copier.not_saved or not (job_id := _writer_id(identity)):
            return True
        self.claim = WriterClaim(
            job_folder(identity.root, identity.job),
            job_id,
            lambda text: warn_once(text, text),
            renews=identity.slot == 0,
        )
        if conflict := self.claim.take():
            self.copier.stop(conflict)
            if self.recorder is not None:
                self.recorder.may_write = False
        return not conflict

    def _node_files(self) -> NodeFiles | None:
        identity = self.identity
        if identity.root is None:
            return None
        return NodeFiles(
            root=identity.root,
            job=identity.job,
            fence=identity.fence,
            slots=identity.node_slots,
            # An agent completes snapshots when it writes the copy of a lost rank.
            is_readable=lambda: identity.agent is None or self.side.agent_reads_node_files,
        )

    def _note_device_step(self, step: int) -> None:
        if self.states is not None:
            self.states.note_device_step(step)

    def report_mismatch(self, why: str) -> None:
        """Log and report why a resumed job differs from the saved one; empty: it does not."""
        if why:
            warn_once(why, f"the job does not continue as it was saved: {why}")
            self._notify_snapshot("mismatch", self.progress.finished, why)

    def _publish_node(self, step: int) -> None:
        """Write the small states of this node's ranks, for an emergency snapshot near `step`."""
        if self.states is not None and (node := self._node_files()) is not None:
            with contextlib.suppress(OSError):
                self.states.publish_node(node, range(step - 1, step + 2), self.progress.timeline)

    def _notify_snapshot(
        self, state: str, step: int | None, text: str | None = None, **data: Any
    ) -> None:
        self.side.notify_snapshot(state, step, text, **data)

    def facts(self) -> RankFacts:
        """Return the facts about this rank that its shards contain."""
        import torch

        run = self.run_facts
        if self.copier.changes_between_steps:
            run = {**run, "changes_between_steps": True}
        return {
            "job": self.identity.job,
            "slot": self.identity.slot,
            "attempt": self.identity.attempt,
            "world_size": self.identity.world,
            "rank": self.identity.rank,
            "threads": torch.get_num_threads(),
            "layout": {"shards": self.options.shards},
            "rng": self.random.mode,
            "rng_kinds": self.random.kinds(),
            "held": self.redundancy.held,
            "seeds": self.random.seeds,
            "series": self.holders.found.series,
            "run": run,
            "timeline": self.progress.timeline,
            "takes_any_rng": self.options.leaves_random_open,
        }


def _writer_id(identity: RankIdentity) -> str:
    """Return what all ranks of a job share, and no other job; empty: they claim no folder.

    Launchers claim it themselves. Without an id, a restart could be kept out by its own old ranks.
    """
    if "OUTRIDER_LAUNCHER" in os.environ:
        return ""
    if identity.launch or identity.attempt > 1 or identity.fence:
        return identity.launch
    if identity.world == 1:
        return f"{socket.gethostname()}:{os.getpid()}"
    port = os.environ.get("MASTER_PORT")
    return f"{os.environ.get('MASTER_ADDR')}:{port}" if port else ""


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
