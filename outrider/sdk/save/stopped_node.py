"""Write a launcher's in-memory copies to disk when it is stopped and a rank cannot save.

    python -m outrider.sdk.save.stopped_node '{"copies": [[0, "/proc/7/fd/9"]], "root": .., ..}'

Such a rank may wait for a hung driver with the GIL held. Its copies would end with the launcher.
The shards join those that the other ranks write after SIGTERM, under the attempt's own fence.
Nothing is waited for: whoever writes the last shard of a step completes the snapshot.

It prints an empty line whenever it makes progress, and its result as one line for the operator. It
needs no torch.
"""

import contextlib
import io
import json
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from outrider.base.errors import OutriderError
from outrider.protocol.area import EACH_STEP, CopyArea, Label
from outrider.sdk.save.writer import WriteProgress, WriteRequest, write_copy
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.publish import SnapshotSpec, has_written, try_complete
from outrider.snapshots.restore import newest_step
from outrider.snapshots.shard import read_facts


@dataclass(frozen=True, slots=True, kw_only=True)
class StoppedNode:
    """The arguments of this program. `copies`: each local slot, with the path of its copy area."""

    copies: list[tuple[int, str]]
    root: str
    job: str
    world: int
    attempt: int
    fence: int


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


def write_copies(node: StoppedNode) -> int | None:
    """Write the local ranks' copies, newest step first, until a snapshot is complete.

    Returns:
        The step that was completed; None: there is no copy that is newer than a snapshot.

    Raises:
        SnapshotError: no step is complete yet; other nodes may still write theirs.
        OSError: the snapshot folder cannot be written.
    """
    by_step: dict[int, list[tuple[int, CopyArea, Label]]] = {}
    for slot, path in node.copies:
        with contextlib.suppress(OSError, ValueError), io.FileIO(path) as file:  # it has no copy
            area = CopyArea.open(file)
            for label in area.whole():
                if _is_of_first_run(area, label, node):
                    by_step.setdefault(label.step, []).append((slot, area, label))
    root = Path(node.root)
    spec = SnapshotSpec(
        root=root, job=node.job, fence=node.fence, world=node.world, expected=frozenset()
    )
    missing = None
    for step in sorted(by_step, reverse=True):
        if (saved := newest_step(root, node.job)) is not None and saved >= step:
            return None
        _, area, label = by_step[step][0]
        with area.view(label) as data:
            timeline = read_facts(data).get("timeline", 0)
        try:
            if _write_step(replace(spec, step=step, timeline=timeline), by_step[step]):
                return step
        except SnapshotError as error:
            missing = missing or error
    if missing is not None:
        raise missing
    return None


def _is_of_first_run(area: CopyArea, label: Label, node: StoppedNode) -> bool:
    """Return whether a copy belongs into the job's folder; a later `attach` has its own."""
    if label.cause != EACH_STEP or label.attempt != node.attempt:
        return False
    with area.view(label) as data:
        facts = read_facts(data)
    return facts["job"] == node.job and facts.get("run", {}).get("number") == 1


def _write_step(spec: SnapshotSpec, copies: list[tuple[int, CopyArea, Label]]) -> bool:
    for slot, area, label in copies:
        if not has_written(spec, slot, label.step):
            request = WriteRequest(
                label=label,
                spec=spec,
                slot=slot,
                cause="emergency",
                deadline=0.0,
                patience_seconds=0.0,
                keep=sys.maxsize,
            )
            write_copy(area, _UnchangedCopy(request, area))
    return try_complete(spec, timed_out=True) is not None


def main(arguments: str) -> int:
    """Write the copies; return the exit status."""
    try:
        step = write_copies(StoppedNode(**json.loads(arguments)))
    except (OutriderError, OSError, ValueError) as error:
        print(f"no snapshot is complete with this node's copies yet: {error}")
        return 1
    if step is not None:
        print(f"step {step} is saved from this node's copies")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
