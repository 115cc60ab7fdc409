"""How far a rank's device has come, as a line that follows the rank's stack to the agent."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

_LINE: Final = re.compile(r"Device: (\d{1,10}) (\d{1,10}) (\d{1,12}) (\d{1,10}) ([01]) ([01])\b")


class DevicePlace(NamedTuple):
    """A place among the marks that the SDK puts into the training's stream.

    Attributes:
        stage, marks: the rank's work, and its marks in a step. Ranks that share both are equals.
        step: counted from the first step with marks.
        passed: marks of that step which the device has passed.
        is_own_work: the last of them begins kernels that wait for no rank but an equal.
        has_more: the host has queued a further mark, so the device does not wait for its host.
    """

    stage: int
    marks: int
    step: int
    passed: int
    is_own_work: bool
    has_more: bool

    def line(self) -> str:
        """Return it as text."""
        return f"Device: {' '.join(str(int(field)) for field in self)}\n"


def read_place(lines: Iterable[str]) -> DevicePlace | None:
    """Return the place among the lines of a stack; None: the rank has sent none."""
    for line in lines:
        if match := _LINE.match(line):
            stage, event_count, step, passed, is_own_work, has_more = map(int, match.groups())
            return DevicePlace(stage, event_count, step, passed, bool(is_own_work), bool(has_more))
    return None
