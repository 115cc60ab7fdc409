"""Write a dead rank's in-memory copies to disk, to complete the other ranks' snapshot.

    python -m outrider.sdk.save.lost_rank '{"copy": 3, "root": "/snapshots", ..}'

Without an argument it reads that text from standard input.

The copies are in memory that belongs to the node's agent, so they outlive the rank. The agent
starts this program as the rank's user when a snapshot is ordered. It needs no torch.
"""

import contextlib
import io
import json
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from outrider.base.errors import OutriderError
from outrider.protocol.area import EACH_STEP, CopyArea

#: Snapshots are pruned by the ranks that trained, which have the setting of how many to keep.
_KEEP_ALL: Final = sys.maxsize
_POLL_SECONDS: Final = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class LostRank:
    """The arguments of this program.

    Attributes:
        copy: the rank's copy area: an inherited descriptor, or a path.
        root: folder of all snapshots.
        fence: under which the snapshot is written.
        ranks: slots that were ordered to write their own state.
        seconds: until the snapshot's deadline.
        after_seconds: how long the rank's own node may take to write the rank's state.
        within: folders that the rank could write to itself; nothing is written elsewhere.
    """

    copy: int | str
    root: str
    job: str
    slot: int
    world: int
    fence: int
    incident: str
    ranks: tuple[int, ...]
    seconds: float
    after_seconds: float = 0.0
    within: tuple[str, ...] = ("/",)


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
    from outrider.snapshots.run_record import NAME

    with contextlib.suppress(OSError):
        mask = ~(folder / NAME).stat().st_mode & 0o066
        os.umask(mask | (mask & 0o044) >> 2)  # who may not read may not enter a folder either


def write_lost_rank(lost: LostRank) -> Path | None:
    """Write the newest copy, and the one before if the other ranks have that step.

    Returns:
        The MANIFEST of the completed snapshot; None: the rank's own node has written its state.

    Raises:
        SnapshotError: there is no copy, or the snapshot was not complete in time.
        OSError: copy or snapshot folder cannot be opened.
    """
    # Not at the top: the agent imports this module for `LostRank`, and has to stay small.
    from outrider.sdk.save.writer import WriteRequest, write
    from outrider.snapshots.errors import SnapshotError
    from outrider.snapshots.layout import job_folder
    from outrider.snapshots.publish import SnapshotSpec, has_written
    from outrider.snapshots.shard import read_facts

    began = time.monotonic()
    _check_within(job_folder(lost.root, lost.job), lost.within)
    with io.FileIO(lost.copy) as file:
        area = CopyArea.open(file)
    labels = [label for label in area.whole() if label.cause == EACH_STEP]
    if not labels:
        raise SnapshotError(f"there is no copy of rank {lost.slot}")
    with area.view(labels[0]) as data:
        timeline = read_facts(data).get("timeline", 0)
    spec = SnapshotSpec(
        root=Path(lost.root),
        job=lost.job,
        fence=lost.fence,
        world=lost.world,
        expected=frozenset({*lost.ranks, lost.slot}),
        copied=True,
        timeline=timeline,
    )
    while time.monotonic() < began + lost.after_seconds:
        if has_written(spec, lost.slot, labels[0].step):  # another partner's may be stale
            return None
        time.sleep(_POLL_SECONDS)
    request = WriteRequest(
        label=labels[0],
        spec=spec,
        slot=lost.slot,
        cause="emergency",
        incident=lost.incident,
        deadline=began + lost.seconds,
        patience_seconds=lost.seconds / 2,
        keep=_KEEP_ALL,
    )
    return write(area, request, began)


def main(arguments: str) -> int:
    """Write one lost rank, print the committed snapshot as JSON; return the exit status."""
    given = json.loads(arguments)
    lost = LostRank(
        **given | {key: tuple(value) for key, value in given.items() if isinstance(value, list)}
    )
    try:
        _adopt_umask(Path(lost.root, lost.job))
        manifest = write_lost_rank(lost)
    except (OutriderError, OSError, ValueError) as error:
        print(f"outrider: copy of lost rank {lost.slot} of {lost.job}: {error}", file=sys.stderr)
        return 1
    if manifest is None:
        return 0
    from outrider.snapshots.layout import step_of

    print(json.dumps({"step": step_of(manifest.parent.name), "manifest": str(manifest)}))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1] if sys.argv[1:] else sys.stdin.read()))
