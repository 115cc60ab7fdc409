"""Assign log lines to machines that are named only in shell prompts, headings or free text."""

from typing import Final

from detectors.inspect.input.machine_labels import MachineLabels, listed
from outrider.parsers.text.rules import Record

#: Kinds of records that may report a fault of the machine that printed them.
_MACHINE_FAULT_KINDS: Final = frozenset({"cuda_error", "storage_error", "host_oom", "gpu_report"})
_FAULTS_OF_MACHINES: Final = ("gpu.", "node.", "nic.", "link.", "storage.")


class Machines:
    """The labels above a log's kernel lines, and above its ranks' reports of a broken part."""

    def __init__(self) -> None:
        self._kernel_labels = MachineLabels()
        self._rank_labels = MachineLabels()
        self._block: tuple[int, bytes, bytes] | None = None
        self._files: set[str] = set()

    def begin_file(self, name: str) -> None:
        """Forget the labels of the file before."""
        self._files.add(name)
        self._kernel_labels.begin_file(name)
        self._rank_labels.begin_file(name)

    def begin_block(self, first: int, block: bytes, before: bytes) -> None:
        """Note a block and the one before it. They are searched only if a line needs a label."""
        self._block = (first, block, before)

    def _search(self) -> None:
        if self._block is not None:
            first, block, before = self._block
            self._block = None
            for labels in (self._kernel_labels, self._rank_labels):
                labels.begin_block(first - before.count(b"\n"), before + block)

    def host_of(self, number: int, line: str) -> str | None:
        """Return the machine of a kernel line without a host, if a label names it."""
        self._search()
        return self._kernel_labels.host_of(number, line)

    def names(self, node: str | None) -> bool:
        """Return whether a label has given a machine this name."""
        return node in self._kernel_labels.hosts

    def add(self, number: int, record: Record) -> None:
        """Note the label of a record that reports a fault of a machine, and names none."""
        fault = (record.entry and record.entry.fault) or ""
        is_of_machine = record.kind in _MACHINE_FAULT_KINDS or fault.startswith(_FAULTS_OF_MACHINES)
        if is_of_machine and record.node is None:
            self._search()
            self._rank_labels.host_of(number, "")

    def notes(self, *, is_node_known: bool) -> list[str]:
        """Return what was assumed about lines with different labels."""
        notes = self._kernel_labels.notes(is_node_known=is_node_known)
        labels = {label: None for label in self._rank_labels.seen if label not in self._files}
        if len(labels) > 1 and not (notes or is_node_known):
            notes.append(
                f"errors below {listed(labels)} name no machine, and are taken for one job's: "
                "if they are of several machines, inspect each part by itself"
            )
        return notes
