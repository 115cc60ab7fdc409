"""Snapshots on disk: shards, the MANIFEST that completes a snapshot, and the fence of a job.

    <root>/<job>/FENCE                  fence of the running attempt, and the sets before it
    <root>/<job>/step-00001200/
        slot-00000.f7.safetensors       one slot's shard; f7: the fence of its writer
        slot-00000.f7.json              the shard's entry for the MANIFEST, written after it
        MANIFEST.json                   written last: no MANIFEST, no snapshot

No file is overwritten. Every shared file appears complete: temporary name, sync, then a link that
fails if the name exists. The scheduler calls `raise_fence` before it starts an attempt. Standard
library only, except `shard`, which handles tensors.
"""

from outrider.snapshots.errors import RestoreError, SnapshotError, StaleFenceError
from outrider.snapshots.fence import FenceRecord, check_fence, raise_fence, read_fence

__all__ = [
    "FenceRecord",
    "RestoreError",
    "SnapshotError",
    "StaleFenceError",
    "check_fence",
    "raise_fence",
    "read_fence",
]
