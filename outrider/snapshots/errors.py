"""Expected errors of snapshots. Each message is one line."""

from outrider.base.errors import OutriderError


class SnapshotError(OutriderError):
    """A snapshot could not be made or written. The training continues."""


class StaleFenceError(SnapshotError):
    """A newer attempt has replaced the writer's, which must not write shared files any more."""


class LeftOutError(SnapshotError):
    """A snapshot is skipped, because its step is unverified or is saved already. Not a failure."""


class NotFiniteError(SnapshotError):
    """A loss or a parameter is NaN or infinite, so the state is not worth saving."""


class RepeatedStateError(SnapshotError):
    """Nothing has changed since the snapshot before, so the copy is of old memory."""


class UnknownReplicaError(SnapshotError):
    """It is not known (yet) whether two ranks hold the same state."""


class DifferentStateError(SnapshotError):
    """Ranks that should be replicas of each other hold different states."""


class RestoreError(OutriderError):
    """There are snapshots, but they cannot be used here, or all are damaged."""


class LaterReleaseError(SnapshotError, RestoreError):
    """A later release has written into the job's folder: nothing is restored or removed."""
