"""Analysis of recorded traces: replay them and return one finding per incident, at its end."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import cast

import msgspec

from detectors.inspect.context import Context, InventoryPart
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import EvidenceLine, Finding, FindingData, XidOccurrence, finding
from detectors.inspect.input.sources import Source
from detectors.inspect.signal_replay import is_finding
from detectors.replay.runner import Replay
from detectors.replay.trace import TraceSignal, read_header, read_signals
from outrider.base.errors import InputError
from outrider.catalogue import Culprit, Repair, Response
from outrider.catalogue.codes import CodeBook
from outrider.config.policy import Policy
from outrider.incidents import Action, Evidence, IncidentChange
from outrider.model.fleet import Fleet
from outrider.model.refusals import RefusalKind

#: A stop that begins this close to the end of the trace may only be the end of the recording: a
#: header's `until` is later than the last line.
CUT_OFF_SECONDS = 30.0
#: Lines kept as evidence; a longer trace keeps the newest.
LINES_MAX = 200_000


def analyze(sources: Sequence[Source], context: Context) -> FileBatch:
    """Return one finding per incident, in the order in which they were opened."""
    findings = [found for source in sources for found in _analyze_one(source, context)]
    return FileBatch("trace", sources, findings)


def _analyze_one(source: Source, context: Context) -> list[Finding]:
    numbered = ((number, line.encode()) for number, line in enumerate(source.lines(), 1))
    head = next(((number, line) for number, line in numbered if line.strip()), None)
    if head is None:
        raise InputError("is empty", file=source.name)
    fleet = known_fleet(read_header(head[1], source.name, head[0], source.note), context)
    policy = Policy(mode="act").with_limits(context.reading_limits)
    run = Replay(fleet, policy, CodeBook(context.overrides))
    lines = _EvidenceLines(source.file)
    newest: dict[str, IncidentChange] = {}
    #: Incidents with an action refused because of maintenance, and with any other action.
    maintained = set[str]()
    acted = set[str]()
    signals = read_signals(
        (line for _, line in numbered), fleet, source.name, head[0] + 1, source.note
    )
    for decision in run.run(lines.watch(signals)):
        if isinstance(decision, IncidentChange):
            newest[decision.incident] = decision
        elif isinstance(decision, Action):
            refused = decision.refusal and decision.refusal.kind is RefusalKind.MAINTENANCE
            (maintained if refused else acted).add(decision.incident)
    found = [
        _finding(change, lines)
        for change in newest.values()
        if is_finding(change) and not _cut_off(change, run.count.end_t)
    ]
    # Faults of a machine in maintenance are recorded; nothing else is done.
    only_recorded = maintained - acted
    return [
        replace(candidate, response="watch")
        if _healed_stall(candidate) or candidate.data.incident in only_recorded
        else candidate
        for candidate in found
    ]


def known_fleet(fleet: Fleet, context: Context) -> Fleet:
    """Add the site's facts to a trace's header.

    These are bus addresses, UUIDs, leaf switches, IP addresses and limits.
    """
    addresses = {node: address for address, node in context.addresses.items()}
    nodes = []
    for node in fleet.nodes:
        cards = {
            part.index: part
            for part in context.inventory
            if part.is_gpu and part.node == node.node and part.index is not None
        }
        size = max([node.gpus, *(index + 1 for index in cards)]) if cards else 0
        known = [cards.get(index, InventoryPart()) for index in range(size)]
        nodes.append(
            msgspec.structs.replace(
                node,
                pcis=node.pcis or tuple(part.pci or "" for part in known),
                uuids=node.uuids or tuple(part.uuid or "" for part in known),
                nics=node.nics or context.nics.get(node.node, {}),
                address=addresses.get(node.node) if node.address is None else node.address,
            )
        )
    jobs = [
        msgspec.structs.replace(job, limits={**context.limits, **job.limits}) for job in fleet.jobs
    ]
    return msgspec.structs.replace(fleet, nodes=tuple(nodes), jobs=tuple(jobs))


def _cut_off(change: IncidentChange, end: float) -> bool:
    """Return whether a job made no progress only at the very end of the trace."""
    return (
        change.fault == "job.hang"
        and change.response == "page"
        and change.t > end - CUT_OFF_SECONDS
    )


def _healed_stall(found: Finding) -> bool:
    """Return whether a stop ended by itself before its phase's limit.

    Live it is worth a page; afterwards there is nothing to do.
    """
    return (
        found.fault in ("job.hang", "job.dataloader_stall")
        and found.response == "page"
        and found.state == "resolved"
    )


class _EvidenceLines:
    """The lines behind the evidence, by time and kind of their signal."""

    def __init__(self, file: str | None) -> None:
        self._file = file
        self._lines: dict[tuple[float, str], tuple[int, str]] = {}

    def watch(
        self, signals: Iterator[tuple[int, TraceSignal]]
    ) -> Iterator[tuple[int, TraceSignal]]:
        """Yield the signals and remember those that can be evidence."""
        for number, signal in signals:
            if signal.kind not in ("heartbeat", "step", "pause"):
                if len(self._lines) >= LINES_MAX:
                    self._lines.pop(next(iter(self._lines)))
                self._lines.setdefault(
                    (signal.t, signal.kind), (number, signal.text or _describe(signal))
                )
            yield number, signal

    def show(self, evidence: tuple[Evidence, ...]) -> list[EvidenceLine]:
        """Return the lines behind the evidence, in order.

        Silence and step time have no line; the explanation describes them.
        """
        found = {}
        for piece in evidence:
            line = self._lines.get((piece.t, piece.kind))
            if line is not None:
                found[line[0]] = EvidenceLine(line=line[0], text=line[1], file=self._file)
        return [found[number] for number in sorted(found)]


def _describe(signal: TraceSignal) -> str:
    """Return a signal as readable text."""
    named = (
        signal.node,
        signal.switch,
        signal.nic,
        signal.gpu if signal.gpu is None else f"GPU {signal.gpu}",
        signal.job,
    )
    parts = [str(value) for value in named if value is not None]
    parts += [] if signal.value is None else [str(signal.value)]
    return " ".join(
        [
            f"t={signal.t:g}",
            signal.kind,
            *parts,
            *(f"{key}={value}" for key, value in signal.data.items()),
        ]
    )


def _finding(change: IncidentChange, lines: _EvidenceLines) -> Finding:
    root = change.details.root
    pci = change.subject.pci
    xids = [
        XidOccurrence(xid=code, pci=pci, root=code == root, sxid=code > 9999)
        for code in change.details.codes or ()
    ]
    return finding(
        change.fault,
        change.subject,
        change.explanation,
        evidence=lines.show(change.evidence),
        xids=xids,
        culprit=cast(Culprit, change.culprit),
        response=cast(Response, change.response),
        repair=cast(Repair, change.repair),
        layers=change.layers or None,
        decisive=change.details.decisive,
        state="resolved" if change.event == "resolved" else "open",
        data=FindingData(incident=change.incident, t=round(change.t, 6), votes=dict(change.votes)),
    )
