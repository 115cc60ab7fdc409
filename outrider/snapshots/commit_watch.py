"""Wait for a snapshot's commit, at a cost for each rank that does not grow with the job.

To complete a snapshot means to list and read the entries of all ranks. In a large job one rank does
that (`outrider.snapshots.work_lease`), and the others read its note of how far the snapshot is. On
each node one rank does the looking or reading (`outrider.snapshots.node_poller`).
"""

import contextlib
import json
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from outrider.snapshots import work_lease
from outrider.snapshots.errors import (
    DifferentStateError,
    LeftOutError,
    SnapshotError,
    StaleFenceError,
    UnknownReplicaError,
)
from outrider.snapshots.layout import MANIFEST, lease_name, step_of
from outrider.snapshots.node_poller import NodePoller, folder_topic
from outrider.snapshots.publish import (
    LEFT_OUT,
    SnapshotCommit,
    SnapshotSpec,
    unfinished_shards,
    why_skipped,
)
from outrider.snapshots.work_lease import WorkLease

#: In a job of up to this many ranks each node looks for itself, without a lease.
FEW_RANKS: Final = 16
#: Interval at which the shards that are being written are measured.
GROWTH_SECONDS: Final = 1.0
_ERRORS: Final = {
    error_type.__name__: error_type
    for error_type in (DifferentStateError, LeftOutError, UnknownReplicaError, StaleFenceError)
}


class CommitState(NamedTuple):
    """How far a snapshot is.

    Attributes:
        manifest: of the complete snapshot; None: it is not complete.
        begun: steps of which a rank has written its entry.
        unfinished: bytes of a few of the shards that are being written, by name.
        error: why it could not be completed at the last try.
    """

    manifest: Path | None = None
    begun: frozenset[int] = frozenset()
    unfinished: tuple[tuple[str, int], ...] = ()
    error: SnapshotError | None = None


class CommitWatch:
    """One rank's wait for a snapshot of which it has written `step`.

    Args:
        defers: in a small job, another node completes the snapshot unless it has stopped.
    """

    def __init__(self, spec: SnapshotSpec, step: int, cause: str, *, defers: bool = False) -> None:
        self._spec = spec
        self._step = step
        self._cause = cause
        path = spec.step_folder(step) / lease_name(f"commit-{cause}", spec.fence)
        self._turn = WorkLease(path) if spec.world > FEW_RANKS else None
        self.defers = defers and self._turn is None
        self._commit = SnapshotCommit(spec, work_lease.STALE_SECONDS if self.defers else 0.0)
        self._state = CommitState()
        self._measure_at = 0.0

    @property
    def reads_entries(self) -> bool:
        """Whether this rank reads the entries."""
        return self._turn is None or self._turn.is_mine

    @property
    def has_turn(self) -> bool:
        """Whether the other nodes wait for this rank to read the entries."""
        return self._turn is not None and self._turn.is_mine

    def poll(self, now: float, *, timed_out: bool) -> CommitState:
        """Complete the snapshot if possible, or learn how far it is. Raises OSError."""
        if self._turn is not None and not self._turn.take(now):
            with contextlib.suppress(ValueError, TypeError):  # no news
                self._state = _from_note(self._spec, self._turn.note)
            return self._state
        manifest = None
        error = None
        try:
            manifest = self._commit.try_complete(timed_out=timed_out)
        except SnapshotError as refused:
            error = refused
        is_open = error is None or isinstance(error, DifferentStateError | UnknownReplicaError)
        if manifest is None and is_open and self._cause == "periodic":
            error = self._skip() or error
        unfinished = self._state.unfinished
        if manifest is None and now >= self._measure_at:
            self._measure_at = now + GROWTH_SECONDS
            unfinished = tuple(unfinished_shards(self._spec).items())
        self._state = CommitState(manifest, self._commit.begun, unfinished, error)
        if self._turn is not None:
            self._turn.advance(_to_note(self._state))
        return self._state

    def leave(self) -> None:
        """Give up the lease, so that another rank tries to complete the snapshot."""
        if self._turn is not None:
            self._turn.give_up()

    def _skip(self) -> SnapshotError | None:
        """Return why a rank has left this periodic snapshot out; None: none has."""
        why = why_skipped(self._spec)
        kind = LeftOutError if why.startswith(LEFT_OUT) else SnapshotError
        return kind(f"step {self._step}: {why}") if why else None


class NodeCommitWatch:
    """A rank's wait, in which one rank of its node polls for all that wait for the same.

    Raises:
        OSError: the job's folder is gone.
    """

    def __init__(self, watch: CommitWatch, spec: SnapshotSpec, step: int, cause: str) -> None:
        self._watch = watch
        self._spec = spec
        awaited = replace(spec, expected=frozenset()), sorted(spec.expected), step, cause
        self._poller = NodePoller(f"{folder_topic(spec.folder)} {awaited} {watch.defers}")
        self._state = CommitState()
        self._timed_out = False

    def poll(self, now: float, *, timed_out: bool, at_once: bool) -> CommitState:
        """Do as `CommitWatch.poll`, or return what another rank has found. Raises OSError.

        Args:
            at_once: look in any case, as after a write that may have completed the snapshot.
        """
        should_poll = self._poller.should_poll(now) or self._watch.has_turn
        if self._poller.note:
            self._state = _from_note(self._spec, self._poller.note)
            self._poller.note = b""
        if self._state.manifest is None and (should_poll or at_once or timed_out > self._timed_out):
            self._state = self._watch.poll(now, timed_out=timed_out)
            self._poller.share(_to_note(self._state))
        self._timed_out = timed_out
        return self._state

    def close(self) -> None:
        """Let another rank of the node poll."""
        self._poller.close()


def _from_note(spec: SnapshotSpec, note: bytes) -> CommitState:
    step, begun, unfinished, kind, text = json.loads(note)
    manifest = None if step is None else spec.step_folder(step) / MANIFEST
    return CommitState(
        # The note may be that of an earlier start without a fence of its own.
        manifest if manifest and manifest.exists() else None,
        frozenset(begun),
        tuple((name, size) for name, size in unfinished),
        _ERRORS.get(kind, SnapshotError)(text) if kind else None,
    )


def _to_note(state: CommitState) -> bytes:
    step = state.manifest and step_of(state.manifest.parent.name)
    error = (type(state.error).__name__, str(state.error)) if state.error else ("", "")
    return json.dumps([step, sorted(state.begun), state.unfinished, *error]).encode()
