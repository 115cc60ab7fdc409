"""Observe the epoch of a script that counts its epochs itself, and tells no sampler of them."""

import math

from outrider.sdk.state.script_objects import INSTALLED, frame_variables, script_frames


class EpochCounters:
    """The script's integers that have grown by one with each pass over its loader.

    Args:
        includes_first: in the first pass, when none has grown yet, keep all that begin as a count
            does. Those that exist now, such as a rank, are left out unless they name an epoch.

    Attributes:
        offsets: by name, how far each is ahead of the number of the pass.
    """

    def __init__(self, *, includes_first: bool = False) -> None:
        self.offsets: dict[str, int] = {}
        self._values: dict[str, int] = {}
        self._lines: list[int] = []
        self._first: tuple[list[int], dict[str, int]] | None = None
        self._includes_first = includes_first
        #: False for a look at the data before the loop has set its variables.
        self._is_in_loop = True
        if includes_first:
            self.read()
        self._earlier = {_variable(name) for name in self._values if "epoch" not in _variable(name)}

    def read(self) -> None:
        """Read the variables, as the script begins a pass."""
        frames = [item for item in script_frames() if not INSTALLED.search(item.f_code.co_filename)]
        self._lines = [frame.f_lineno for frame in frames]
        variables = {
            f"{frame.f_code.co_name}:{name}": value
            for frame in frames
            for name, value in reversed(frame_variables(frame))  # a local one hides a global one
        }
        self._is_in_loop = not self._includes_first or self.offsets.keys() <= variables.keys()
        self._values = {
            name: int(value)
            for name, value in variables.items()
            if issubclass(type(value), int) and type(value) is not bool
        }

    def count(self, number: int) -> None:
        """Note the number of that pass, now that a step has used it."""
        offsets = {name: value - number for name, value in self._values.items()}
        if self._first is None:
            if self._includes_first and self.offsets:  # passes without batches have set others
                offsets = self.offsets = dict(sorted(self.offsets.items() & offsets.items()))
            elif self._includes_first and not number:
                counts = (item for item in offsets.items() if item[1] in (0, 1))
                self.offsets = {x: at for x, at in counts if _variable(x) not in self._earlier}
            self._first = (self._lines, offsets)
            return
        lines, common = self._first
        # A script that makes its later iterators after `StopIteration` has no loop over epochs.
        self.offsets = (
            dict(sorted(common.items() & offsets.items())) if lines == self._lines else {}
        )
        self._first = (lines, self.offsets)

    def current(self, at_most: float = math.inf) -> int | None:
        """Return the number of that pass by the most advanced counter; None: there is none."""
        names = self.offsets.keys() & self._values.keys() if self._is_in_loop else ()
        numbers = (self._values[name] - self.offsets[name] for name in names)
        return max((number for number in numbers if number <= at_most), default=None)


def _variable(name: str) -> str:
    return name.partition(":")[2]
