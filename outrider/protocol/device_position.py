"""The last CUDA event that a rank's GPU has passed, encoded as a line after the rank's stack."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

_LINE: Final = re.compile(r"Device: (\d{1,10}) (\d{1,10}) (\d{1,12}) (\d{1,10}) ([01]) ([01])\b")


class DevicePosition(NamedTuple):
    """A device's position among the events that the SDK records in the training stream.

    Attributes:
        stage, marks: the rank's work, and the number of its events in a step. Ranks that share both
            are peers in the same stage.
        step: counted from the first step with events.
        passed: events of that step which the device has passed.
        is_own_work: the last of them begins kernels that wait for no rank but such a peer.
        has_more: the host has queued a further event, so the device does not wait for its host.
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


def read_position(lines: Iterable[str]) -> DevicePosition | None:
    """Return the position among the lines of a stack; None: the rank has sent none."""
    for line in lines:
        if match := _LINE.match(line):
            stage, event_count, step, passed, is_own_work, has_more = map(int, match.groups())
            return DevicePosition(
                stage, event_count, step, passed, bool(is_own_work), bool(has_more)
            )
    return None
