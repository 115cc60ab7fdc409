"""Assign tool reports to machines, by the shell prompts above them or else by their files."""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from detectors.inspect.context import Context
from detectors.inspect.input.machine_labels import MachineLabels, file_names, listed
from detectors.inspect.input.sources import Source
from outrider.parsers.tools.report_fields import Field


class ToolReport(NamedTuple):
    """The fields of one run of a tool on one machine; there is at least one."""

    source: Source
    fields: list[Field]

    @property
    def uuids(self) -> dict[str | None, str]:
        """The UUID of each GPU by its address."""
        return {field.pci: field.text for field in self.fields if "uuid: GPU-" in field.text}

    def on(self, node: str | None) -> ToolReport:
        """Return the report with a machine for the fields that name none."""
        return ToolReport(
            self.source, [field._replace(node=field.node or node) for field in self.fields]
        )


def reports_of(fields: Sequence[Field], source: Source) -> list[ToolReport]:
    """Return the reports that the fields of one text belong to."""
    by_title: dict[int, list[Field]] = {}
    for field in fields:
        by_title.setdefault(field.title_line, []).append(field)
    return [ToolReport(source, own) for own in by_title.values()]


def by_prompts(
    fields: list[Field], faulty: set[int], text: str, source: Source, context: Context
) -> list[Field]:
    """Name machines by the prompts above their fields, or warn that they are ambiguous.

    Args:
        faulty: the lines of fields that are not healthy.
    """
    if not faulty or fields[0].job or fields[0].node:
        return fields
    labels = MachineLabels()
    labels.begin_file(source.name)
    labels.begin_block(1, text.encode())
    lines = sorted({field.title_line for field in fields if field.title_line} or faulty)
    hosts = {line: labels.host_of(line, "") for line in lines}
    is_named_later = bool(fields[0].title_line)  # by `by_files`
    for note in labels.notes(is_node_known=is_named_later or context.node is not None):
        source.note(note)
    if len(set(hosts.values())) == 1:  # one prompt may be a container's
        return fields
    return [field._replace(node=hosts.get(field.title_line or field.line)) for field in fields]


def by_files(reports: Sequence[ToolReport], context: Context) -> list[ToolReport]:
    """Name machines by their files, where several reports of one tool name none."""
    by_tool: dict[str, list[int]] = {}
    for at, report in enumerate(reports):
        if not any(field.node or field.job for field in report.fields):
            is_whole = any(field.title_line for field in report.fields)
            tool = "nvidia-smi -q" if is_whole else report.fields[0].text.split()[0]
            by_tool.setdefault(tool, []).append(at)
    names: dict[int, str] = {}
    for indexes in by_tool.values():
        rivals = [reports[at] for at in indexes]
        if not _are_of_one_machine(rivals, context):
            names |= zip(indexes, _names(rivals), strict=True)
    if names:
        reports[0].source.note(
            f"machines are named by their files: {listed(dict.fromkeys(names.values()))}; if "
            "these reports are of one machine, name its `node` in --context"
        )
    return [report.on(names[at]) if at in names else report for at, report in enumerate(reports)]


def _are_of_one_machine(reports: Sequence[ToolReport], context: Context) -> bool:
    uuids = [report.uuids for report in reports]
    gpus = {gpu for own in uuids for gpu in own.items()}
    if len(gpus) > len(dict(gpus)):  # one address has two GPUs
        return False
    have_same_gpus = bool(gpus) and all(own == uuids[0] for own in uuids)
    return len(reports) == 1 or context.node is not None or have_same_gpus


def _names(reports: Sequence[ToolReport]) -> list[str]:
    """Return each report's file, with the line of its title if the file has several."""
    files = file_names([report.source for report in reports])
    shared = {report.source for report, after in pairwise(reports) if report.source is after.source}
    return [
        f"{files[report.source]}:{report.fields[0].title_line}"
        if report.source in shared
        else files[report.source]
        for report in reports
    ]
