"""Write the in-memory copies of ranks that are dead or frozen, to complete a snapshot.

The copies outlive their ranks in memory of the node's agent, or else of its launcher. Their holder
starts this program as the ranks' user (`outrider.protocol.lost_ranks`): the agent when a snapshot
is ordered, the launcher when it is stopped and a rank does not react. It needs no torch.

Without an order the shards join those that the other ranks write after SIGTERM, and whoever writes
the last shard of a step completes the snapshot. Each empty line of output then reports progress.
"""

import contextlib
import io
import json
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from outrider.base.errors import OutriderError
from outrider.base.system.linux import restrict_writes
from outrider.protocol.area import EACH_STEP, CopyArea, Label
from outrider.protocol.lost_ranks import LostRanks, OrderedSnapshot, WrittenSnapshot
from outrider.snapshots import run_record
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import job_folder, step_of
from outrider.snapshots.publish import SnapshotSpec, has_written, try_complete
from outrider.snapshots.restore import newest_step
from outrider.snapshots.shard import read_facts
from outrider.snapshots.writer import WriteProgress, WriteRequest, write, write_copy

#: Snapshots are pruned by the ranks that trained, which have the setting of how many to keep.
_KEEP_ALL: Final = sys.maxsize
_POLL_SECONDS: Final = 0.05


@dataclass(frozen=True, slots=True)
class _Copy:
    """The state of one slot after one step."""

    slot: int
    area: CopyArea
    label: Label
    timeline: int


class _UnchangedCopy(WriteProgress):
    """Abandons a shard if its rank is alive after all, and overwrites the copy."""

    def __init__(self, request: WriteRequest, area: CopyArea) -> None:
        super().__init__(request)
        self._area = area

    def advanced(self) -> None:
        label = self.request.label
        if self._area.label(label.half) != label:
            raise SnapshotError(f"rank {self.request.slot} has replaced its copy")
        print(flush=True)


def write_lost_ranks(lost: LostRanks) -> Path | None:
    """Write the newest copies, and those of the step before if the snapshot needs them.

    Returns:
        The MANIFEST of the completed snapshot; None: there was nothing left to write.

    Raises:
        SnapshotError: no snapshot is complete. Without an order, other nodes may yet complete one.
        OSError: the snapshot folder cannot be written.
    """
    began = time.monotonic()
    _check_within(job_folder(lost.root, lost.job), lost.within)
    copies = _copies(lost)
    if lost.order is None:
        return _write_without_waiting(lost, list(copies))
    if (newest := next(copies, None)) is None:
        raise SnapshotError(f"there is no copy of rank {_slots_text(lost)}")
    request = _request(lost, newest, began)
    while time.monotonic() < began + lost.order.after_seconds:
        # Of this step: another partner's copy may be stale.
        if has_written(request.spec, newest.slot, newest.label.step):
            return None
        time.sleep(_POLL_SECONDS)
    return write(newest.area, request, began)


def _copies(lost: LostRanks) -> Iterator[_Copy]:
    """Yield the copies that belong into the job's folder, the newest of each slot first."""
    for slot, source in lost.copies:
        try:
            with io.FileIO(source) as file:
                area = CopyArea.open(file)
        except OSError, ValueError:
            continue  # it has no copy
        for label in area.whole():
            if label.cause != EACH_STEP or lost.attempt not in (None, label.attempt):
                continue
            with area.view(label) as data:
                facts = read_facts(data)
            run = (facts.get("job"), facts.get("run", {}).get("number"))
            if lost.attempt is None or run == (lost.job, 1):
                yield _Copy(slot, area, label, facts.get("timeline", 0))


def _request(lost: LostRanks, copy: _Copy, began: float = 0.0) -> WriteRequest:
    order = lost.order or OrderedSnapshot(seconds=0.0)
    spec = SnapshotSpec(
        root=Path(lost.root),
        job=lost.job,
        fence=lost.fence,
        world=lost.world,
        expected=frozenset({*order.ranks, copy.slot} if lost.order else ()),
        step=None if lost.order else copy.label.step,
        copied=lost.order is not None,
        timeline=copy.timeline,
    )
    return WriteRequest(
        label=copy.label,
        spec=spec,
        slot=copy.slot,
        cause="emergency",
        incident=order.incident,
        deadline=began + order.seconds,
        patience_seconds=order.seconds / 2,
        keep=_KEEP_ALL,
    )


def _write_without_waiting(lost: LostRanks, copies: list[_Copy]) -> Path | None:
    """Write the copies that are newer than any snapshot, step by step until one is complete."""
    missing = None
    for step in sorted({copy.label.step for copy in copies}, reverse=True):
        if (saved := newest_step(Path(lost.root), lost.job)) is not None and saved >= step:
            return None
        of_step = [(copy, _request(lost, copy)) for copy in copies if copy.label.step == step]
        try:
            for copy, request in of_step:
                if not has_written(request.spec, copy.slot, step):
                    write_copy(copy.area, _UnchangedCopy(request, copy.area))
            if manifest := try_complete(request.spec, timed_out=True):
                return manifest
        except SnapshotError as error:
            missing = missing or error
    if missing is not None:
        raise missing
    return None


def _links(folder: Path) -> Iterator[Path]:
    """Yield the symbolic links below a folder."""
    # Other ranks rename folders meanwhile.
    with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_symlink():
                yield Path(entry)
            elif entry.is_dir():
                yield from _links(Path(entry))


def _check_within(folder: Path, allowed: tuple[str, ...]) -> None:
    """Raise PermissionError if a folder, or a link in it, leads out of the allowed ones."""
    if "/" in allowed:
        return
    for paths in ([folder], _links(folder)):
        for path in paths:
            if not any(map(Path(os.path.realpath(path)).is_relative_to, allowed)):
                raise PermissionError(
                    f"{path} is not on a volume that the rank and the agent share"
                )


def _adopt_umask(folder: Path) -> None:
    """Write as the ranks do, not with the agent's umask: the mode of their record shows theirs."""
    with contextlib.suppress(OSError):
        mask = ~(folder / run_record.NAME).stat().st_mode & 0o066
        os.umask(mask | (mask & 0o044) >> 2)  # who may not read may not enter a folder either


def _slots_text(lost: LostRanks) -> str:
    return ", ".join(str(slot) for slot, _ in lost.copies)


def main() -> int:
    """Carry out the task on standard input, print its result, and return the exit status."""
    lost = LostRanks.decode(sys.stdin.buffer.read())
    try:
        if "/" not in lost.within:
            restrict_writes(lost.within)  # a rank can make a link after `_check_within`
        _adopt_umask(Path(lost.root, lost.job))
        manifest = write_lost_ranks(lost)
    except (OutriderError, OSError, ValueError) as error:
        subject = f"copy of lost rank {_slots_text(lost)} of {lost.job}"
        print(f"outrider: {subject}: {error}", file=sys.stderr)
        return 1
    if manifest is not None:
        step = step_of(manifest.parent.name)
        assert step is not None
        print(json.dumps(asdict(WrittenSnapshot(step, str(manifest)))))
    return 0


if __name__ == "__main__":
    sys.exit(main())
