"""Result types of a history analysis: the incidents found, and the gaps in the data."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

from detectors.inspect.findings import EvidenceLine, Finding, FindingData, XidOccurrence, finding
from detectors.prometheus.exporter_gaps import (
    HOLE_SECONDS,
    KINDS_OF,
    NO_SERIES,
    all_blind,
    exporter_gaps,
)
from detectors.prometheus.node_signals import NodeSignals
from outrider.base.units import date_text
from outrider.catalogue import FAULTS, RESPONSES, Culprit, Repair, Response
from outrider.model import coverage as watched
from outrider.signals import Subject

#: A shorter time without series is a boot or a restart: it is listed, but is no blind spot.
BLIND_SECONDS: Final = 3600.0


@dataclass(slots=True, kw_only=True)
class PastIncident:
    """One incident. Times are Unix times.

    Attributes:
        t, last_t: its first evidence, and its last one or its end.
        response: the strongest that the rules asked for.
        healed_t: when its series were healthy again; None: not seen.
        booted_t: the boot of its node that followed it; None: none.
    """

    fault: str
    subject: Subject
    culprit: Culprit
    response: Response
    repair: Repair
    decisive: bool
    explanation: str
    t: float
    last_t: float
    evidence: list[tuple[float, str]]
    xid: int | None = None
    healed_t: float | None = None
    booted_t: float | None = None

    @property
    def severity(self) -> int:
        """Rank of the response, from 0 (`ignore`) to 4 (`restart`)."""
        return RESPONSES.index(self.response)

    def finding(self) -> Finding:
        """Return it in the form of all findings. A sample has a date in place of a line."""
        xids = (
            []
            if self.xid is None
            else [XidOccurrence(xid=self.xid, pci=self.subject.pci, root=True)]
        )
        return finding(
            self.fault,
            self.subject,
            f"{date_text(self.t)} UTC: {self.explanation}",
            evidence=[EvidenceLine(line=0, text=f"{date_text(t)} {x}") for t, x in self.evidence],
            xids=xids,
            culprit=self.culprit,
            response=self.response,
            repair=self.repair,
            decisive=self.decisive,
            state="open" if self.healed_t is None else "resolved",
            next_steps=FAULTS[self.fault].first_commands,
            data=FindingData(t=self.t),
        )


@dataclass(frozen=True, slots=True)
class HistoryGap:
    """A time in which some kinds of signals of a node were not seen."""

    node: str
    start: float
    end: float
    kinds: tuple[str, ...] = KINDS_OF["gpus"]
    reason: str = NO_SERIES

    @property
    def is_blind(self) -> bool:
        """Whether it keeps the result from being a success."""
        return self.reason != NO_SERIES or self.end - self.start >= BLIND_SECONDS


@dataclass(slots=True)
class History:
    """The result of reading a store or saved answers from `start` to `end`.

    Attributes:
        gpus: each node that was judged, with the number of its GPUs.
        kinds: the kinds of signals that each of them has series of.
        unjudged: the other nodes that should have been judged, with the reason.
        measures: what any of them has series of.
        samples: those that were replayed.
        notes: what else limits the result.
        unread: what could not be read, and why.
    """

    source: str
    start: float
    end: float
    incidents: list[PastIncident] = field(default_factory=list)
    gpus: dict[str, int] = field(default_factory=dict)
    kinds: dict[str, set[str]] = field(default_factory=dict)
    unjudged: dict[str, str] = field(default_factory=dict)
    unknown_interfaces: set[str] = field(default_factory=set)
    measures: set[str] = field(default_factory=set)
    samples: int = 0
    gaps: list[HistoryGap] = field(default_factory=list)
    old_xids: list[tuple[Subject, int]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)

    def add_node(
        self, signals: NodeSignals, incidents: list[PastIncident], gaps: list[HistoryGap]
    ) -> None:
        """Add a node whose series have been read to their end. Its `gaps` may overlap."""
        if not signals.samples:
            self.unjudged[signals.node] = max(
                (gap.reason for gap in gaps), key=len, default=NO_SERIES
            )
            return
        blind = (
            HistoryGap(signals.node, start, end, reason=reason)
            for start, end, reason in signals.gpu_blind_spans()
        )
        self.gaps += _without_overlaps([*gaps, *blind])
        self.gaps += (
            HistoryGap(signals.node, span.start, span.end or self.end, (span.kind,), span.reason)
            for span in signals.parts.spans()
        )
        self.kinds[signals.node] = signals.kinds
        self.unknown_interfaces |= signals.unknown_interfaces
        self.incidents += incidents
        self.gpus[signals.node] = signals.gpus
        self.measures |= signals.measures
        self.samples += signals.samples
        for gpu, code in signals.old_xids():
            self.old_xids.append((Subject(node=signals.node, gpu=gpu.gpu), code))

    def why_no_data(self, otherwise: str) -> str:
        """Return why no sample was judged."""
        if self.unread:
            return f"cannot be read: {self.unread[0]}"
        for node, reason in self.unjudged.items():
            if reason != NO_SERIES:
                return f"no node can be judged; {node}: {reason}"
        return otherwise

    def coverage(self) -> watched.Coverage:
        """Return what was watched from `start` to `end`."""
        gaps = {node: exporter_gaps(kinds) for node, kinds in self.kinds.items()}
        for gap in self.gaps:
            if gap.is_blind:
                shown = watched.Gap(
                    kinds=gap.kinds, reason=gap.reason, since=gap.start, until=gap.end
                )
                gaps[gap.node] += (shown,)
        gaps |= {node: all_blind(reason) for node, reason in self.unjudged.items()}
        return watched.summarize(gaps.items())


def _without_overlaps(gaps: list[HistoryGap]) -> Iterator[HistoryGap]:
    """Join the gaps of a node. One with a reason, or of its GPUs, stands for others at its time."""
    explained = _joined(gap for gap in gaps if gap.reason != NO_SERIES)
    yield from explained
    for kinds in KINDS_OF.values():
        missing = _joined(gap for gap in gaps if (gap.reason, gap.kinds) == (NO_SERIES, kinds))
        for other in explained:
            missing = [
                rest
                for gap in missing
                for rest in (
                    replace(gap, end=min(gap.end, other.start)),
                    replace(gap, start=max(gap.start, other.end)),
                )
                if rest == gap or rest.end - rest.start > HOLE_SECONDS
            ]
        yield from missing
        explained = [*explained, *missing]


def _joined(gaps: Iterable[HistoryGap]) -> list[HistoryGap]:
    found: list[HistoryGap] = []
    for gap in sorted(gaps, key=lambda gap: (gap.reason, gap.kinds, gap.start)):
        last = found[-1] if found else None
        if last and (last.reason, last.kinds) == (gap.reason, gap.kinds) and gap.start <= last.end:
            found[-1] = replace(last, end=max(last.end, gap.end))
        else:
            found.append(gap)
    return found
