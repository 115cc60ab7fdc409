"""Group the ranks of a stalled job by the code location that their stacks show."""

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Final

import msgspec

from outrider.parsers.dumps.stack_activity import thread_activity
from outrider.parsers.dumps.stacks import Frame, Thread, read_frames
from outrider.protocol.device_position import DevicePosition, read_position
from outrider.signals import DevicesAt, RankWaits, SignalData, StackLocation

#: Frames of the user's own code that are shown below the innermost frame.
OWN_FRAMES: Final = 2
FRAME_CHARS_MAX: Final = 120
#: py-spy shortens paths, and adds native frames.
_LIBRARY: Final = re.compile(
    r"(?:^|/)torch/|/outrider/(?:sdk|launcher)/|-packages/|/lib/python3|^<|(?<!\.py)$"
)
_COMMUNICATION: Final = re.compile(
    r"/torch/(?:distributed|nn/parallel)/|/torch/_ops|/deepspeed/comm/|/multihost_utils"
)
#: DDP's all-reduce is awaited within the backward pass.
_BACKWARD: Final = re.compile(r"(?:^|/)torch/autograd/")


def stacks_data(stacks: Mapping[int, Sequence[str]]) -> SignalData:
    """Return the data of the signal `stacks` for the answers of a node's ranks."""
    ranks: dict[DevicePosition, list[int]] = defaultdict(list)
    for rank, lines in sorted(stacks.items()):
        if (position := read_position(lines)) is not None:
            ranks[position].append(rank)
    devices = [
        DevicesAt(ranks=tuple(group), **position._asdict()) for position, group in ranks.items()
    ]
    waits = [found for rank, lines in sorted(stacks.items()) for found in _waits(rank, lines)]
    places = group_by_location(stacks, {found.rank: found for found in waits})
    data = {"places": places, "devices": devices, "waits": waits}
    return {name: msgspec.to_builtins(found) for name, found in data.items() if found}


def _waits(rank: int, lines: Iterable[str]) -> Iterator[RankWaits]:
    for line in lines:
        if line.startswith("{"):
            with contextlib.suppress(msgspec.DecodeError):
                yield msgspec.structs.replace(msgspec.json.decode(line, type=RankWaits), rank=rank)
                return


def group_by_location(
    stacks: Mapping[int, Iterable[str]], waits: Mapping[int, RankWaits] = frozendict()
) -> list[StackLocation]:
    """Return the stack locations of ranks.

    Args:
        stacks: rank -> the lines of its training thread in faulthandler's form; none: no answer.
    """
    ranks: dict[tuple[str, tuple[str, ...]], list[int]] = defaultdict(list)
    for rank, lines in sorted(stacks.items()):
        frames = read_frames(lines)
        activity = activity_of([frame for frame, _ in frames])
        if (known := waits.get(rank)) is not None:
            # Compiled and checkpointed code also runs below the compiler's frames.
            activity = "compile" if known.compiles else activity.replace("compile", "compute")
            if frames and not _COMMUNICATION.search(frames[0][0].file):
                # Others' names prove nothing. `Work.wait` has no frame, and takes its caller's.
                call = frames[0][0]
                awaits_work = known.is_pending and call.function == "wait" and not is_library(call)
                activity = (
                    "collective" if awaits_work else activity.replace("collective", "unknown")
                )
        ranks[activity, shown_frames(frames)].append(rank)
    return [
        StackLocation(ranks=tuple(group), activity=activity, frames=shown)
        for (activity, shown), group in ranks.items()
    ]


def activity_of(frames: list[Frame]) -> str:
    """Return what a rank's training thread does; `frames` begins with the innermost."""
    if not frames:
        return "silent"
    if _BACKWARD.search(frames[0].file):
        return "backward"
    activity, frame = thread_activity(Thread("", frozenset(), frames))
    if activity == "collective" and frame != frames[0] and not is_library(frames[0]):
        return "compute"  # the model's own code, which a pipeline has called
    return activity


def activity_by_libraries(frames: list[Frame]) -> str:
    """Return `activity_of`, but a wait for peers or the GPU only within a library for that.

    For a rank that cannot be asked whether an operation is pending: a name alone proves nothing.
    """
    activity = activity_of(frames)
    inner = list(takewhile(is_library, frames))
    if activity == "collective" and not any(_COMMUNICATION.search(at.file) for at in inner):
        return "unknown"
    return "unknown" if activity == "gpu" and not inner else activity


def is_library(frame: Frame) -> bool:
    """Return whether a frame is outside the user's own code."""
    return _LIBRARY.search(frame.file) is not None


def shown_frames(frames: list[tuple[Frame, int]]) -> tuple[str, ...]:
    """Return the innermost frame, and the user's own that have led to it."""
    own = [(frame, line) for frame, line in frames[1:] if not is_library(frame)]
    return tuple(
        f"{frame.function} ({'/'.join(frame.file.split('/')[-2:])}:{line})"[:FRAME_CHARS_MAX]
        for frame, line in (*frames[:1], *own[:OWN_FRAMES])
    )
