"""Assign kernel lines to machines that are named only in shell prompts, headings or free text."""

from detectors.inspect.input.machine_labels import MachineLabels


class Machines:
    """The labels above the kernel lines in a job's log."""

    def __init__(self) -> None:
        self.labels = MachineLabels()
        self._block: tuple[int, bytes, bytes] | None = None

    def begin_block(self, first: int, block: bytes, before: bytes) -> None:
        """Note a block and the one before it. They are searched only if a line needs a label."""
        self._block = (first, block, before)

    def host_of(self, number: int, line: str) -> str | None:
        """Return the machine of a kernel line without a host, if a label names it."""
        if self._block is not None:
            first, block, before = self._block
            self._block = None
            self.labels.begin_block(first - before.count(b"\n"), before + block)
        return self.labels.host_of(number, line)
