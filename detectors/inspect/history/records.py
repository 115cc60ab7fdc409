"""What was found in a site's past, and what could not be seen of it."""

from dataclasses import dataclass, field
from datetime import UTC, datetime

from detectors.inspect.findings import EvidenceLine, Finding, FindingData, XidMark, finding
from detectors.prometheus.node_signals import NodeSignals
from outrider.catalogue import FAULTS, RESPONSES, Culprit, Repair, Response
from outrider.signals import Subject


def date_text(t: float) -> str:
    """Return a Unix time as `2026-03-01 02:30:00`, in UTC."""
    return f"{datetime.fromtimestamp(t, UTC):%Y-%m-%d %H:%M:%S}"


@dataclass(slots=True, kw_only=True)
class PastIncident:
    """One incident. Times are Unix times.

    Attributes:
        t, last_t: its first evidence, and its last one or its end.
        response: the strongest that the rules asked for.
        healed_t: when its series were sound again; None: not seen.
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
    def height(self) -> int:
        """Rank of the response, from 0 (`ignore`) to 4 (`restart`)."""
        return RESPONSES.index(self.response)

    def finding(self) -> Finding:
        """Return it in the form of all findings. A sample has a date in place of a line."""
        marks = [] if self.xid is None else [XidMark(xid=self.xid, pci=self.subject.pci, root=True)]
        return finding(
            self.fault,
            self.subject,
            f"{date_text(self.t)} UTC: {self.explanation}",
            evidence=[EvidenceLine(line=0, text=f"{date_text(t)} {x}") for t, x in self.evidence],
            xids=marks,
            culprit=self.culprit,
            response=self.response,
            repair=self.repair,
            decisive=self.decisive,
            state="open" if self.healed_t is None else "resolved",
            next_steps=FAULTS[self.fault].first_commands,
            data=FindingData(t=self.t),
        )


@dataclass(frozen=True, slots=True)
class Gap:
    """A time in which a node has no series of its GPUs, or in which they could not be read."""

    node: str
    start: float
    end: float


@dataclass(slots=True)
class History:
    """The result of reading a store or saved answers from `start` to `end`.

    Attributes:
        gpus: each node that was judged, with the number of its GPUs.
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
    measures: set[str] = field(default_factory=set)
    samples: int = 0
    gaps: list[Gap] = field(default_factory=list)
    old_xids: list[tuple[Subject, int]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)

    def add_node(self, signals: NodeSignals, incidents: list[PastIncident]) -> None:
        """Add a node whose series have been read to their end."""
        self.incidents += incidents
        self.gpus[signals.node] = signals.gpus
        self.measures |= signals.measures
        self.samples += signals.samples
        for gpu, code in signals.old_xids():
            self.old_xids.append((Subject(node=signals.node, gpu=gpu.gpu), code))
