"""Judge the GPUs in a report of `nvidia-smi` by the rules that judge an agent's readings."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple

from detectors.inspect.context import Context
from detectors.inspect.findings import EVIDENCE_MAX, EvidenceLine, Finding, with_message
from detectors.inspect.input.sources import Source
from detectors.inspect.signal_replay import Recording
from outrider.base.pci_addresses import normal_pci
from outrider.catalogue.message_book import KnownMessage
from outrider.parsers.text.prefixes import visible_text
from outrider.parsers.tools.report_fields import Field
from outrider.parsers.tools.smi_signals import SmiGpu, attached_gpus, quoted_field, smi_gpus
from outrider.signals import Signal, SignalData, Subject

#: Most GPUs have these values, so they are evidence only where nothing else is.
_ORDINARY: Final = ("corrected", "replay", "width", "width_max", "temp_c")
_MAY_BE_OVER: Final = " A line in a log does not show whether that still holds; nvidia-smi -q does."
_ANY_ADDRESS: Final = "0000:00:00"
#: Fault class -> those of them that show it.
_SHOWN_BY: Final = {
    "gpu.ecc_corrected": ("corrected",),
    "gpu.other": ("replay",),
    "gpu.slow": ("width", "width_max"),
    "gpu.thermal": ("temp_c",),
}


class _Machine(NamedTuple):
    """What one file shows of one machine. `counts`: the fields with the number of its GPUs."""

    node: str | None
    file: str | None
    gpus: dict[tuple[int, str], SmiGpu]
    counts: list[Field]


def gpu_findings(files: Mapping[Source, Sequence[Field]], context: Context) -> list[Finding]:
    """Return the findings on the GPUs in some files. An NVLink domain is judged together."""
    groups: dict[object, list[_Machine]] = {}
    for source, fields in files.items():
        by_node: dict[str | None, list[Field]] = {}
        for field in fields:
            by_node.setdefault(field.node or context.node, []).append(field)
        for node, own in by_node.items():
            gpus = smi_gpus(own)
            counts = [x for x in own if context.expected_gpus and attached_gpus(x) is not None]
            clique = next((gpu.clique for gpu in gpus.values()), None) if node else None
            is_again = any(node == other.node for other in groups.get(clique, ()))
            key = clique if clique and not is_again else (source, node)
            if gpus or counts:
                groups.setdefault(key, []).append(_Machine(node, source.file, gpus, counts))
    return [found for machines in groups.values() for found in _judge(machines, context)]


def quoted_findings(
    node: str | None, quotes: Iterable[tuple[Signal, EvidenceLine]], context: Context
) -> Iterator[Finding]:
    """Judge the lines of a log that have an entry with a `field`. Few of them name their GPU.

    Args:
        quotes: those lines, and the resets of GPUs and boots between them, oldest first.
    """
    groups: dict[tuple[KnownMessage, str, str | None], list[EvidenceLine]] = {}
    resets: dict[tuple[KnownMessage, str, str | None], list[Signal]] = {}
    for signal, line in quotes:
        if (entry := context.messages.named(signal.data.get("name", ""))) is None:
            for later in resets.values():
                later.append(signal)
            continue
        key = (entry, quoted_field(visible_text(line.text), entry.field), signal.pci)
        groups.setdefault(key, []).append(line)
        resets[key] = []
    for (entry, text, pci), lines in groups.items():
        gpus = smi_gpus([Field(text, 0, pci=_ANY_ADDRESS)])
        subject = context.gpu_subject(node=node, pci=pci) if pci else Subject(node=node)
        for judged in _judge([_Machine(node, None, gpus, [])], context):
            evidence = tuple(lines[:EVIDENCE_MAX])
            found = replace(judged, subject=subject, evidence=evidence, decisive=False)
            found = with_message(found, entry) if found.fault == entry.fault else found
            yield _after(resets[entry, text, pci], found, pci)


def _after(resets: list[Signal], found: Finding, pci: str | None) -> Finding:
    """Return what is left of a quoted state after the resets below it. A boot has no address."""
    addresses = {normal_pci(reset.pci) if reset.pci else None for reset in resets}
    if found.repair != "reset_gpu":
        addresses &= {None} if found.repair == "reboot_node" else set()
    text = found.explanation.rstrip(".")
    if None in addresses or pci in addresses:
        text += ". A later line shows that the GPU was reset."
        return replace(found, explanation=text, state="resolved", response="watch", repair="none")
    if addresses and pci is None:
        text += ". A later line shows the reset of a GPU; nvidia-smi -q shows if it was this one."
        return replace(found, explanation=text, response="page")
    return replace(found, explanation=f"{text}.{_MAY_BE_OVER}")


def _judge(machines: list[_Machine], context: Context) -> Iterator[Finding]:
    recording = Recording([machine.node for machine in machines], context)
    for node, _, _, counts in machines:
        for field in counts:
            count, data = attached_gpus(field), {"expected": context.expected_gpus}
            recording.add(Signal(t=0.0, kind="gpu_count", node=node, value=count, data=data))
    cards = [(own.node, pci, gpu) for own in machines for (_, pci), gpu in own.gpus.items()]
    for node, pci, gpu in cards:  # the first state shows that the address is a GPU's
        recording.add(_signal(node, pci, "gpu_state", {"clique": gpu.clique}))
    for node, pci, gpu in cards:
        recording.add(_signal(node, pci, "gpu_state", gpu.data.get("gpu_state", {})))
    for node, pci, gpu in cards:  # the rules need two states
        for kind in sorted({"gpu_state", *gpu.data}, reverse=True):
            recording.add(_signal(node, pci, kind, gpu.data.get(kind, {})))
    for found in recording.findings():
        node, address = found.subject.node, found.subject.pci
        skipped = set(_ORDINARY).difference(_SHOWN_BY.get(found.fault, ()))
        lines = (
            EvidenceLine(line=field.line, text=field.text, file=machine.file)
            for machine in machines
            if len(machines) == 1 or node in (None, machine.node)
            for key, field in _notable(machine, found)
            if key not in skipped
        )
        subject = context.gpu_subject(node=node, pci=address) if address else found.subject
        yield replace(found, subject=subject, evidence=tuple(islice(lines, EVIDENCE_MAX)))


def _signal(node: str | None, pci: str, kind: str, data: SignalData) -> Signal:
    data = data | {"is_only_reading": True}
    return Signal(t=0.0, kind=kind, node=node, pci=pci, data=data, source="report")


def _notable(machine: _Machine, found: Finding) -> list[tuple[str, Field]]:
    if found.fault == "gpu.missing":
        return [("count", field) for field in machine.counts]
    own = (gpu for (_, pci), gpu in machine.gpus.items() if found.subject.pci in (None, pci))
    return [item for gpu in own for item in gpu.notable]
