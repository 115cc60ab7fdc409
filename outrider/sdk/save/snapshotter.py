"""Emergency snapshots of a rank: on the agent's command, or at a failure.

Each is a copy in memory (`copier`) that is then written to disk (`writer`). The agent is notified
of the result, also of that of a periodic snapshot.
"""

import contextlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final, NotRequired, Protocol, TypedDict

from outrider.protocol import launcher_notes
from outrider.protocol.area import Label
from outrider.protocol.cells import NO_SNAPSHOTS, CommandCell
from outrider.sdk.log import info, warn_once
from outrider.sdk.overhead import OverheadBudget
from outrider.sdk.save.copier import Copier, StateChangingError, UnverifiedStepError
from outrider.sdk.save.launcher_area import AreaOnDisk, claim_for
from outrider.sdk.save.memory_claims import NoMemoryError
from outrider.sdk.save.writer_threads import SnapshotWriter, WriteResult
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.state.state_check import StateHolders
from outrider.sdk.watch.progress import RankProgress
from outrider.snapshots.copy_wire import fetch_copy
from outrider.snapshots.errors import SnapshotError, StaleFenceError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import step_of
from outrider.snapshots.node_files import NodeFiles
from outrider.snapshots.publish import SnapshotSpec
from outrider.snapshots.writer import WriteRequest

#: How long a copy is tried while the optimizer changes the state.
_COPY_SECONDS: Final = 1.0
#: Command number of a snapshot that the rank makes without a command.
_NO_COMMAND: Final = -1
#: Cause of the snapshot that a run writes when it ends.
FINAL: Final = "final"
#: Cause of a copy that is made before the script may change the state (`early_copies`).
EARLY: Final = "early"
#: Interval of the event `writing`.
_REPORT_SECONDS: Final = 1.0


class _Details(TypedDict):
    """What the agent learns of an emergency or periodic snapshot beside its state."""

    cause: str
    incident: str | None
    fence: int
    seconds: NotRequired[float]


class NotifySnapshot(Protocol):
    """Notifies the agent of a snapshot's state."""

    def __call__(
        self, state: str, step: int | None, text: str | None = None, **data: Any
    ) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class RankContext:
    """The parts of a run that the training thread and the threads beside it share.

    Attributes:
        holders: who holds the same state.
        notify: notifies the agent of a snapshot's state, if there is one.
        node_files: writes the small files of snapshots; None: there is no folder.
    """

    identity: RankIdentity
    options: RunOptions
    holders: StateHolders
    progress: RankProgress
    copier: Copier
    writer: SnapshotWriter
    notify: NotifySnapshot
    budget: OverheadBudget = field(default_factory=OverheadBudget)
    node_files: NodeFiles | None = None

    def is_first_writer(self) -> bool:
        """Return whether this rank warns of what all writers of a periodic snapshot find."""
        return self.identity.slot == min(self.holders.writers())

    def lost_slot(self) -> int | None:
        """Return a slot that has exited with a state that no other rank holds. For any thread."""
        slot = launcher_notes.failed_rank()
        return slot if slot is not None and self.holders.has_no_replica(slot) else None


class Snapshotter:
    """Copies and emergency snapshots of one rank, made by the side thread.

    Args:
        context: of the run.
        archive: called with the step of each periodic snapshot that is committed, and of the last
            one of a rank that is stopped.

    Attributes:
        written: newest step that is known to be committed.
        ordered_step: newest step that was written on a command.
        superseded: why this rank must not write any more; empty: it may.
    """

    def __init__(self, context: RankContext, archive: Callable[[int], None] | None) -> None:
        self._archive = archive
        self._context = context
        self._identity = context.identity
        self._limits = context.options.limits
        self._notify = context.notify
        self.written = -1
        self.ordered_step = -1
        self.superseded = ""
        self._results: dict[int, bool] = {}
        self._report_at = 0.0

    def copy(self, cause: str, incident: str = "") -> Label | None:
        """Return a complete copy of the last finished step.

        None: there is nothing to save, the step is unverified, or it failed and the agent was
        notified.
        """
        if self._nothing_to_save():
            return None
        began = time.monotonic()
        known = self._context.copier.newest()
        try:
            label = self._copy(cause)
        except UnverifiedStepError as doubt:  # a snapshot takes the copy that was made at the stall
            info(f"no new copy of the state: {doubt}")
            return None
        except SnapshotError as error:
            step = self._context.copier.last_step
            self._notify("failed", step, str(error), cause=cause, incident=incident or None)
            warn_once(f"copy {cause}", f"no copy of the state: {error}")
            return None
        if label != known or label.cause == EARLY:  # the agent was not notified of an early copy
            seconds = round(time.monotonic() - began, 4)
            self._notify(
                "staged", label.step, cause=cause, incident=incident or None, seconds=seconds
            )
        return label

    def write_ordered(self, command: CommandCell, now: float) -> bool:
        """Begin the snapshot that the agent ordered; `result` returns what became of it."""
        if self._nothing_to_save():
            self._notify("skipped", None, fence=command.fence)  # or the restart would wait for it
            return False
        deadline = command.deadline_ns / 1e9 or now + self._limits.publish_seconds
        label = None
        if command.step in (None, self._context.copier.last_step):
            label = self.copy("publish", command.incident)
        label = label or self._context.copier.newest(command.step)
        fence = command.fence or self._identity.fence
        if label is None:
            self._notify(
                "failed",
                command.step,
                "no copy of that step",
                incident=command.incident,
                fence=fence,
            )
            return False
        return self._start(
            label,
            fence=fence,
            expected=command.ranks or range(self._identity.world),
            step=None if fence > self._identity.fence else label.step,
            deadline=deadline,
            number=command.number,
            incident=command.incident,
        )

    def write_unordered(self, now: float) -> bool:
        """Begin a snapshot under the attempt's own fence: no command came in time."""
        if self._nothing_to_save():
            return False
        label = self.copy("alone") or self._context.copier.newest()
        if label is None:
            return False
        return self._start(
            label,
            fence=self._identity.fence,
            expected=self._context.holders.own_and_others(),
            step=label.step,
            deadline=now + self._limits.publish_seconds,
        )

    def check_superseded(self) -> None:
        """Find out whether a newer attempt replaced this one while the process was frozen.

        The rank then tries to save, and its fence is refused.
        """
        if self._identity.root is None:
            return
        try:
            check_fence(self._identity.root, self._identity.job, self._identity.fence)
        except StaleFenceError as stale:
            if not self.write_unordered(time.monotonic()):
                self.superseded = str(stale)
        except SnapshotError as error:
            warn_once("fence", str(error))

    def collect(self) -> None:
        """Handle the results of snapshots that were written."""
        for result in self._context.writer.results():
            self._handle(result)

    def report_writing(self, now: float, *, agent_keeps_copies: bool = False) -> None:
        """Notify launcher and site of a snapshot that makes progress: they wait for it."""
        for request in self._context.writer.progressing():
            if request.number > 0 and now >= self._report_at:
                self._report_at = now + _REPORT_SECONDS
                in_memory = agent_keeps_copies and self._restarts_from_memory()
                self._notify(
                    "writing",
                    request.label.step,
                    cause=request.cause,
                    incident=request.incident or None,
                    fence=request.spec.fence,
                    in_memory=in_memory or None,
                    on_other_node=(in_memory and self._is_on_other_node()) or None,
                    **(self._placement() if in_memory else {}),
                )

    def can_leave_unwritten(self) -> bool:
        """Return whether the launchers are waiting to restart the job from its copies."""
        copier = self._context.copier
        moved = launcher_notes.moved_ranks()
        if moved is None or not self._restarts_from_memory() or isinstance(copier.area, AreaOnDisk):
            return False
        found = self._context.holders.found
        if found.copied and moved and not (self._identity.agent and self._is_on_other_node()):
            return False
        staying = set(range(len(found.first))) - moved
        copy = copier.newest() if found.copied else copier.newest(copier.last_step)
        return copy is not None and found.states_on(staying) == set(found.first)

    def _placement(self) -> dict[str, Any]:
        """Return the facts about this node from which the site tells if several may be replaced."""
        holders = self._context.holders
        found = holders.found
        if not found.first:
            return {}
        return {
            "partner": found.partners.get(found.nodes.get(self._identity.slot, "")),
            "states": sorted(found.states_on(self._identity.node_slots)),
            "state_count": len(holders.writers()),
        }

    def _restarts_from_memory(self) -> bool:
        """Return whether a restart on the same nodes finds all that a snapshot would have.

        Once the ranks are compared, every state has a replica or is copied after each step. Only
        `outrider run` keeps the ranks on their nodes.
        """
        is_compared = self._identity.world == 1 or self._context.holders.found.first
        return bool(is_compared and self._identity.copies)

    def _is_on_other_node(self) -> bool:
        """Return whether a spare could get this rank's state from a replica or a partner node."""
        found = self._context.holders.found
        if self._identity.slot not in found.copied:
            return self._identity.world > 1
        area = self._context.copier.area
        # The newest copy that is due may still be on its way.
        every = found.send_every or found.every
        due_step = (self._context.copier.last_step // every - 1) * every
        return area is not None and area.sent_step >= max(0, due_step)

    def result(self, number: int) -> bool | None:
        """Return whether the snapshot of this command succeeded; None: not finished."""
        return self._results.pop(number, None)

    def _nothing_to_save(self) -> bool:
        """Return whether a missing copy is not a failure: no new step, or a job not saved."""
        has_new_step = self._context.copier.last_step > self._context.progress.restored_on_disk
        return bool(self._context.copier.not_saved) or not has_new_step

    def _copy(self, cause: str) -> Label:
        copier = self._context.copier
        found = self._context.holders.found
        if found.copied and found.every > 1 and (label := copier.newest()) is not None:
            # A lost rank has no copy of the last step, and another copy would replace an older one
            # that the snapshot may need.
            return label
        try:
            # Another thread may be copying the same step, and a large state takes seconds.
            return copier.copy(
                cause, seconds=_COPY_SECONDS, queue_seconds=copier.patience_seconds()
            )
        except StateChangingError:
            seconds = _COPY_SECONDS
            progress = self._context.progress
            if cause == "sigterm" and progress.in_flight is not None:  # no later step will end
                step_seconds = max(progress.durations() or [0]) / 1e9
                seconds += min(step_seconds, self._limits.publish_seconds)
            label = copier.request_copy(cause, seconds=seconds)
            if label is None:
                raise
            return label

    def _start(
        self,
        label: Label,
        *,
        fence: int,
        expected: Iterable[int],
        step: int | None,
        deadline: float,
        number: int = _NO_COMMAND,
        incident: str = "",
    ) -> bool:
        """Begin to write a copy as an emergency snapshot; return whether it was begun."""
        details: _Details = {
            "cause": "emergency",
            "incident": incident or None,
            "fence": fence,
        }
        self._notify("begin", label.step, **details)
        identity = self._identity
        if identity.root is None:
            why = identity.root_refused or NO_SNAPSHOTS
        else:
            spec = SnapshotSpec(
                root=identity.root,
                job=identity.job,
                fence=fence,
                world=identity.world,
                expected=frozenset(expected),
                step=step,
                copied=bool(self._context.holders.found.copied),
                timeline=self._context.progress.timeline,
            )
            request = WriteRequest(
                label=label,
                spec=spec,
                slot=identity.slot,
                cause="emergency",
                incident=incident,
                deadline=deadline,
                patience_seconds=self._limits.patience_seconds,
                stuck_seconds=self._limits.stuck_seconds,
                keep=self._context.options.keep,
                number=number,
                has_replicas=len(self._context.holders.writers()) < identity.world,
                fetch=self._fetch_held,
                node=self._node_files(fence),
                # On a command, the agent of a lost rank writes its copy.
                lost_slot=self._context.lost_slot if number == _NO_COMMAND else None,
            )
            if self._context.writer.start(request):
                self._report_at = time.monotonic() + _REPORT_SECONDS
                return True
            why = "earlier snapshots are still being written"
        self._notify("failed", label.step, why, **details)
        warn_once("emergency", f"snapshot of step {label.step} failed: {why}")
        return False

    def _node_files(self, fence: int) -> NodeFiles | None:
        """Return what writes the node's entries as one file, once the replicas are known."""
        node = self._context.node_files
        if node is None or not self._context.holders.found.first:
            return None
        return replace(node, fence=fence)

    def _fetch_held(self, step: int) -> memoryview | None:
        """Return the copy of a step that this rank's node holds for its partner, if it does."""
        found = self._context.holders.found
        slot = self._identity.slot
        if found.send_every and (home := found.homes.get(slot)):
            area = self._context.copier.area
            claim = claim_for(self._identity.job)
            try:
                with contextlib.suppress(OSError, ValueError, NoMemoryError):
                    claim.request(area.room if area else 0)
                    steps = range(step, step + 1)
                    return fetch_copy(home, found.copies_key, self._identity.job, slot, steps)
            finally:
                claim.release()
        return None

    def _handle(self, result: WriteResult) -> None:
        request = result.request
        if request.cause == FINAL and not result.is_storage_error:
            # The last rank to end completes it; a next start says so if steps are lost.
            info(f"snapshot of the last step: {result.manifest or result.error}")
            if result.manifest is None:  # the agent then keeps the copies
                self._notify("staged", request.label.step, cause=FINAL)
            return
        ordered = request.number > 0
        if result.reason == "left_out" and not ordered:
            is_first = self._context.is_first_writer()
            info(f"{request.cause} snapshot of {result.error}", always=is_first)
            return
        details: _Details = {
            "cause": request.cause,
            "incident": request.incident or None,
            "fence": request.spec.fence,
            "seconds": round(result.seconds, 4),
        }
        if ordered:
            self._results = {request.number: result.manifest is not None}
        if result.manifest is not None:
            step = step_of(result.manifest.parent.name)
            assert step is not None
            self.written = max(self.written, step)
            if ordered:
                self.ordered_step = request.label.step
            commit: dict[str, Any] = {"manifest": str(result.manifest), **details}
            if request.spec.timeline:
                commit["timeline"] = request.spec.timeline
            self._notify("committed", step, root=str(self._identity.root), **commit)
            size = f"{request.label.length / 1e6:.1f} MB of this rank in {result.seconds:.2f} s"
            info(f"snapshot of step {step} committed ({request.cause}): {size}")
            # After a fault, or on an order, a lost rank would not upload its shard.
            is_stopped = not ordered and self._context.progress.failure is None
            if self._archive is not None and (request.cause == "periodic" or is_stopped):
                self._archive(step)
            return
        if not (ordered or result.reason) and request.label.step < self.written:
            return  # the ranks have met at a later step, so nothing is lost
        self._notify(
            "failed", request.label.step, result.error, reason=result.reason or None, **details
        )
        warn_once(
            f"write {request.cause}",
            f"snapshot of step {request.label.step} failed: {result.error}",
        )
        if result.reason == "fenced" and request.spec.fence <= self._identity.fence:
            self.superseded = result.error
