"""Give a shard to a rank that has diverged from its replica since the ranks were compared.

The last comparison selects the ranks that write a snapshot. Each of the others compares its
record of the saved step with its writer's, and writes too if they differ.
"""

import contextlib
import json
import time
from typing import Final, cast

from outrider.snapshots import replicas
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import MANIFEST, lease_name
from outrider.snapshots.node_poller import NodePoller, folder_topic
from outrider.snapshots.publish import SnapshotSpec, has_written, try_complete
from outrider.snapshots.restore import MANIFEST_ERRORS, read_set
from outrider.snapshots.work_lease import WorkLease

_FIRST_PAUSE_SECONDS: Final = 0.005


def needs_shard(spec: SnapshotSpec, fingerprint: str, replica: int, seconds: float) -> bool:
    """Return whether a rank has to write although its replica does. Raises OSError.

    Of the ranks that have diverged in the same way, one writes.

    Args:
        fingerprint: of the rank at `spec.step`.
        seconds: how long to wait for the replica's record. Without it, a rank writes the last
            snapshot of a run, because it will not be there when the record comes.
    """
    assert spec.step is not None
    recorded = _wait_for_record(spec, replica, seconds)
    if recorded == fingerprint or (recorded is None and not spec.is_final):
        return False
    folder = spec.step_folder(spec.step)
    if (folder / MANIFEST).exists() and spec.is_final and recorded is not None:
        return True  # it may have been completed without this rank's record
    lease = WorkLease(folder / lease_name(f"diverged-{fingerprint}", spec.fence))
    return lease.take(time.monotonic())


def _wait_for_record(spec: SnapshotSpec, slot: int, seconds: float) -> str | None:
    """Return a slot's fingerprint at `spec.step`, which one rank of this node reads for all."""
    assert spec.step is not None
    deadline = time.monotonic() + seconds
    pause = _FIRST_PAUSE_SECONDS
    spec.folder.mkdir(parents=True, exist_ok=True)
    topic = f"{folder_topic(spec.folder)} {spec.fence} record {slot} {spec.step}"
    with contextlib.closing(NodePoller(topic)) as poller:
        while True:
            now = time.monotonic()
            should_poll = poller.should_poll(now) or now >= deadline
            if poller.note:
                return cast(str | None, json.loads(poller.note))
            if should_poll:
                records = replicas.records(spec.folder, slot)
                is_known = max(records, default=-1) >= spec.step
                poller.share(json.dumps(records.get(spec.step)).encode() if is_known else b"")
                if is_known or now >= deadline:
                    return records.get(spec.step)
            poller.wait(min(pause, deadline - now))
            pause *= 2


def add_late_shard(spec: SnapshotSpec, slot: int) -> None:
    """Complete a run's last snapshot again, if it has a replica in place of this slot's shard.

    Raises:
        SnapshotError, OSError: as `try_complete`. Another rank that is late then completes it.
    """
    assert spec.step is not None
    folder = spec.step_folder(spec.step)
    try:
        found = read_set(spec.step, folder, spec.job, slot=slot)
    except FileNotFoundError:
        return
    except MANIFEST_ERRORS as error:
        raise SnapshotError(f"{folder / MANIFEST}: {error}") from None
    shard = found.manifest["shards"][slot]
    is_replaced = found.fence == spec.fence and "replica_of" in shard and "compared" not in shard
    if is_replaced and has_written(spec, slot, spec.step):
        check_fence(spec.root, spec.job, spec.fence)
        found.manifest_path.unlink(missing_ok=True)
        try_complete(spec, timed_out=True)
