"""Group the ranks of a stalled job by the code location that their stacks show."""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Final

import msgspec

from outrider.parsers.dumps.stack_activity import thread_activity
from outrider.parsers.dumps.stacks import Frame, Thread, read_frames
from outrider.protocol.device_position import DevicePosition, read_position
from outrider.signals import DevicesAt, SignalData, StackLocation

#: Frames of the user's own code that are shown below the innermost frame.
OWN_FRAMES: Final = 2
FRAME_CHARS_MAX: Final = 120
_LIBRARY: Final = re.compile(r"/torch/|/outrider/(?:sdk|launcher)/|-packages/|/lib/python3|^<")
#: These do nothing but what their caller asks for.
_TRANSPARENT: Final = re.compile(r"/torch/|/outrider/|/(?:threading|queue)\.py$|^<")
#: DDP's all-reduce is awaited within the backward pass.
_BACKWARD: Final = re.compile(r"/torch/autograd/")
#: Activities in which a rank may be waiting for the others.
WAITING: Final = frozenset({"collective", "gpu", "backward"})


def stacks_data(stacks: Mapping[int, Sequence[str]]) -> SignalData:
    """Return the data of the signal `stacks` for the answers of a node's ranks."""
    ranks: dict[DevicePosition, list[int]] = defaultdict(list)
    for rank, lines in sorted(stacks.items()):
        if (position := read_position(lines)) is not None:
            ranks[position].append(rank)
    devices = [
        DevicesAt(ranks=tuple(group), **position._asdict()) for position, group in ranks.items()
    ]
    data = {"places": msgspec.to_builtins(group_by_location(stacks))}
    return data | {"devices": msgspec.to_builtins(devices)} if devices else data


def group_by_location(stacks: Mapping[int, Iterable[str]]) -> list[StackLocation]:
    """Return the stack locations of ranks.

    Args:
        stacks: rank -> the lines of its training thread in faulthandler's form; none: no answer.
    """
    ranks: dict[tuple[str, tuple[str, ...], bool], list[int]] = defaultdict(list)
    for rank, lines in sorted(stacks.items()):
        frames = read_frames(lines)
        calls = [frame for frame, _ in frames]
        ranks[activity_of(calls), _shown(frames), _is_in_library(calls)].append(rank)
    return [
        StackLocation(ranks=tuple(group), activity=activity, frames=shown, in_library=in_library)
        for (activity, shown, in_library), group in ranks.items()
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


def is_library(frame: Frame) -> bool:
    """Return whether a frame is outside the user's own code."""
    return _LIBRARY.search(frame.file) is not None


def _is_in_library(frames: list[Frame]) -> bool:
    return any(
        frame.function == "join" or not _TRANSPARENT.search(frame.file)
        for frame in takewhile(is_library, frames)
    )


def _shown(frames: list[tuple[Frame, int]]) -> tuple[str, ...]:
    own = [(frame, line) for frame, line in frames[1:] if not is_library(frame)]
    return tuple(
        f"{frame.function} ({'/'.join(frame.file.split('/')[-2:])}:{line})"[:FRAME_CHARS_MAX]
        for frame, line in (*frames[:1], *own[:OWN_FRAMES])
    )
