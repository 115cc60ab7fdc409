"""Identify the rank that causes a hang, from the Python stacks of a node's ranks."""

from collections import defaultdict
from collections.abc import Mapping

from outrider.parsers.dumps.stack_locations import WAITING, activity_of, is_library
from outrider.parsers.dumps.stacks import Frame, read_frames

#: Frames with their line numbers, the innermost first.
_Stack = tuple[tuple[Frame, int], ...]


def describe_hang(dumps: Mapping[int, str]) -> list[str]:
    """Return a verdict, and a line for each group of ranks that are blocked at the same location.

    Args:
        dumps: rank -> what faulthandler wrote of its main thread; empty: it did not answer.
    """
    groups: dict[_Stack, list[int]] = defaultdict(list)
    for rank, text in sorted(dumps.items()):
        groups[tuple(read_frames(text.splitlines()))].append(rank)
    if not any(groups):
        return ["no rank stands out: none shows its Python stack"]
    working = [stack for stack in groups if not _is_waiting(stack)]
    largest = max(groups, key=lambda stack: len(groups[stack]))
    if len(dumps) == 1:
        verdict = f"{_ranks(list(dumps))} hangs"
    elif 0 < len(working) < len(groups):
        odd = sorted(rank for stack in working for rank in groups[stack])
        verdict = f"the hang is in {_ranks(odd)}: the others wait in a collective"
    elif len(groups) > 1 and 2 * len(groups[largest]) > len(dumps):
        odd = sorted(set(dumps) - set(groups[largest]))
        verdict = f"the hang is probably in {_ranks(odd)}: all others have the same stack"
    else:
        verdict = "no rank stands out by these stacks alone"
    return [verdict, *(f"  {_ranks(ranks)}: {_location(stack)}" for stack, ranks in groups.items())]


def _ranks(ranks: list[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))}"


def _is_waiting(stack: _Stack) -> bool:
    return activity_of([frame for frame, _ in stack]) in WAITING


def _location(stack: _Stack) -> str:
    if not stack:
        return "no answer: stopped, or held in the kernel"
    locations = [f"{frame.function} ({frame.file}:{line})" for frame, line in stack]
    own = next((at for at, (frame, _) in enumerate(stack) if not is_library(frame)), 0)
    return f"in {locations[0]}" + (f", called from {locations[own]}" if own else "")
