"""Observe the epoch of a script that counts its epochs itself, and tells no sampler of them."""

from outrider.sdk.state.script_objects import INSTALLED, frame_variables, script_frames


class EpochCounters:
    """The script's integers that have grown by one with each pass over its loader.

    Attributes:
        offsets: by name, how far each is ahead of the number of the pass.
    """

    def __init__(self) -> None:
        self.offsets: dict[str, int] = {}
        self._values: dict[str, int] = {}
        self._lines: list[int] = []
        self._first: tuple[list[int], dict[str, int]] | None = None

    def read(self) -> None:
        """Read the variables, as the script begins a pass."""
        frames = [item for item in script_frames() if not INSTALLED.search(item.f_code.co_filename)]
        self._lines = [frame.f_lineno for frame in frames]
        self._values = {
            f"{frame.f_code.co_name}:{name}": value
            for frame in frames
            for name, value in reversed(frame_variables(frame))  # a local one hides a global one
            if type(value) is int
        }

    def count(self, number: int) -> None:
        """Note the number of that pass, now that a step has used it."""
        offsets = {name: value - number for name, value in self._values.items()}
        if self._first is None:
            self._first = (self._lines, offsets)
            return
        lines, common = self._first
        # A script that makes its later iterators after `StopIteration` has no loop over epochs.
        self.offsets = (
            dict(sorted(common.items() & offsets.items())) if lines == self._lines else {}
        )
        self._first = (lines, self.offsets)

    def current(self) -> int | None:
        """Return the number of that pass by the most advanced counter; None: there is none."""
        names = self.offsets.keys() & self._values.keys()
        return max((self._values[name] - self.offsets[name] for name in names), default=None)
