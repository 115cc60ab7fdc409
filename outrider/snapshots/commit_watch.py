"""Wait for a snapshot's commit, at a cost for each rank that does not grow with the job.

To complete a snapshot means to list and read the entries of all ranks. In a large job one rank does
that (`outrider.snapshots.work_lease`), and the others read its note of how far the snapshot is.
"""

import contextlib
import json
from pathlib import Path
from typing import Final, NamedTuple

from outrider.snapshots.errors import (
    DifferentStateError,
    SnapshotError,
    StaleFenceError,
    UnknownReplicaError,
)
from outrider.snapshots.layout import MANIFEST, lease_name, step_of
from outrider.snapshots.publish import SnapshotCommit, SnapshotSpec, unfinished_shards
from outrider.snapshots.work_lease import WorkLease

#: In a job of up to this many ranks each one looks for itself, and so none waits for another.
FEW_RANKS: Final = 16
#: Interval at which the shards that are being written are measured.
GROWTH_SECONDS: Final = 1.0
_ERRORS: Final = {
    error_type.__name__: error_type
    for error_type in (DifferentStateError, UnknownReplicaError, StaleFenceError)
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
    """One rank's wait for a snapshot of which it has written `step`."""

    def __init__(self, spec: SnapshotSpec, step: int, cause: str) -> None:
        self._spec = spec
        self._commit = SnapshotCommit(spec)
        path = spec.step_folder(step) / lease_name(f"commit-{cause}", spec.fence)
        self._turn = WorkLease(path) if spec.world > FEW_RANKS else None
        self._state = CommitState()
        self._measure_at = 0.0

    @property
    def reads_entries(self) -> bool:
        """Whether this rank reads the entries."""
        return self._turn is None or self._turn.is_mine

    def poll(self, now: float, *, timed_out: bool) -> CommitState:
        """Complete the snapshot if possible, or learn how far it is. Raises OSError."""
        if self._turn is not None and not self._turn.take(now):
            with contextlib.suppress(ValueError, TypeError):  # no news
                self._state = self._from_note(self._turn.note)
            return self._state
        manifest = None
        error = None
        try:
            manifest = self._commit.try_complete(timed_out=timed_out)
        except SnapshotError as refused:
            error = refused
        unfinished = self._state.unfinished
        if manifest is None and now >= self._measure_at:
            self._measure_at = now + GROWTH_SECONDS
            unfinished = tuple(unfinished_shards(self._spec).items())
        self._state = CommitState(manifest, self._commit.begun, unfinished, error)
        if self._turn is not None:
            self._turn.advance(_to_note(self._state))
        return self._state

    def leave(self) -> None:
        """End the wait without a result that the other ranks could take over."""
        if self._turn is not None:
            self._turn.give_up()

    def _from_note(self, note: bytes) -> CommitState:
        step, begun, unfinished, kind, text = json.loads(note)
        manifest = None if step is None else self._spec.step_folder(step) / MANIFEST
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
