"""A finding: one incident that a file shows, and its public JSON form."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

import msgspec

from detectors.inspect.context import Context
from outrider.base.json_types import JsonObject
from outrider.catalogue import FAULTS, RESPONSES, Culprit, Repair, Response
from outrider.catalogue.message_book import KnownMessage
from outrider.signals import Subject
lazy from outrider.parsers.training.tracebacks import TracebackFrame

State = Literal["open", "resolved"]

#: Culprits that are parts of machines.
MACHINE_PARTS: Final = frozenset({"gpu", "node", "link", "nic", "switch"})
#: Evidence lines kept for one finding, also if a flood of a million lines supports it.
EVIDENCE_MAX: Final = 20
#: Characters kept of one evidence line.
TEXT_MAX: Final = 400
_RANKS_NAMED: Final = 8
_QUOTATION: Final = re.compile(r'".*"')


@dataclass(frozen=True, slots=True, kw_only=True)
class EvidenceLine:
    """One line that supports a finding.

    `line` counts from 1 in `file` (None: the only file, or standard input).
    """

    line: int
    text: str
    file: str | None = None

    @property
    def location(self) -> str:
        """Its file and line, for a reader."""
        return f"{self.file}:{self.line}" if self.file else f"line {self.line}"

    def to_json(self) -> JsonObject:
        """Return the public JSON object."""
        shown: JsonObject = {"line": self.line, "text": self.text[:TEXT_MAX]}
        return shown if self.file is None else shown | {"file": self.file}


class CountedError(NamedTuple):
    """How often a log has an error. Without a `first` line, it stands for several others."""

    first: EvidenceLine | None
    times: int


@dataclass(frozen=True, slots=True, kw_only=True)
class XidOccurrence:
    """One Xid (or SXid) of an incident; `root` marks the cause among those that followed it."""

    xid: int
    pci: str | None
    root: bool
    sxid: bool = False

    def to_json(self) -> JsonObject:
        """Return the public JSON object."""
        return {"sxid" if self.sxid else "xid": self.xid, "pci": self.pci, "root": self.root}


class FindingData(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Further public fields of a finding: what only some kinds of input have.

    Attributes:
        incident, t, votes: of the incident that a recorded trace leads to.
        unread_lines: serious lines that could not be read.
        message: the entry of the catalogue that explains the first line of the evidence.
        advice: what that entry recommends.
        job: the id or the first file of its job, if the input has the logs of several.
        earlier: the attempt or boot that it is of, unless that is the newest.
    """

    incident: str | None = None
    t: float | None = None
    votes: dict[str, str] = {}
    unread_lines: int | None = None
    message: str | None = None
    advice: tuple[str, ...] = ()
    job: str | None = None
    earlier: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FirstFailure:
    """What a job's log shows of the first process that died.

    Attributes:
        node: where it ran, by the launcher's first report of an exit.
        frames: its stack or traceback, the innermost first.
        ranks: all ranks that reported an error with it.
        lines: its last exception and the errors just above, which are always printed.
    """

    node: str | None = None
    frames: tuple[TracebackFrame, ...] = ()
    ranks: tuple[int, ...] = ()
    lines: tuple[EvidenceLine, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One incident. `finding()` makes it and fills in what the catalogue has on the fault.

    `next_steps` are the operator's first steps; the text output shows them, the JSON does not.
    `observed` is the explanation without its guess at the cause, for where the cause is known.
    `is_vague`: the rules found only that a process ended, not for what kind of reason.
    `headline`: the first sentence of the explanation, if it is more specific than the class.
    `prevents_healthy_verdict`: even at `watch`, its input cannot be called healthy.
    """

    fault: str
    culprit: Culprit
    subject: Subject
    layers: tuple[str, ...]
    decisive: bool
    response: Response
    repair: Repair
    explanation: str
    evidence: tuple[EvidenceLine, ...] = ()
    xids: tuple[XidOccurrence, ...] = ()
    state: State = "open"
    next_steps: tuple[str, ...] = ()
    data: FindingData = FindingData()  # noqa: RUF009 - immutable
    observed: str = ""
    is_vague: bool = False
    headline: str = ""
    prevents_healthy_verdict: bool = False
    failure: FirstFailure = FirstFailure()

    @property
    def severity(self) -> int:
        """Rank of the response, from 0 (`ignore`) to 4 (`restart`)."""
        return RESPONSES.index(self.response)

    @property
    def needs_operator(self) -> bool:
        """Whether its response is `page` or higher."""
        return self.response not in ("ignore", "watch")

    @property
    def title(self) -> str:
        """What has happened, in one sentence without its full stop."""
        return self.headline or FAULTS[self.fault].summary.rstrip(".")

    @property
    def cause_key(self) -> tuple[str, ...]:
        """What is equal in findings of one cause, whichever job or attempt they are of."""
        quoted = _QUOTATION.search(self.explanation)
        return self.fault, self.culprit, self.title, quoted[0] if quoted else ""

    def with_data(self, **changes: str) -> Finding:
        """Return it with other values in `data`."""
        return replace(self, data=msgspec.structs.replace(self.data, **changes))

    def to_json(self) -> JsonObject:
        """Return the public JSON object; empty `xids` and `data` are left out."""
        shown: JsonObject = {
            "fault": self.fault,
            "culprit": self.culprit,
            "subject": {key: name for key, name in self.subject.names().items() if name != ""},
            "layers": list(self.layers),
            "decisive": self.decisive,
            "response": self.response,
            "repair": self.repair,
        }
        if self.xids:
            shown["xids"] = [xid.to_json() for xid in self.xids]
        shown["evidence"] = [line.to_json() for line in self.evidence[:EVIDENCE_MAX]]
        shown["explanation"] = self.explanation
        shown["state"] = self.state
        data = msgspec.to_builtins(self.data)
        return shown | ({"data": data} if data else {})


def finding(
    fault: str,
    subject: Subject,
    explanation: str,
    *,
    evidence: Iterable[EvidenceLine] = (),
    xids: Iterable[XidOccurrence] = (),
    culprit: Culprit | None = None,
    response: Response | None = None,
    repair: Repair | None = None,
    layers: tuple[str, ...] | None = None,
    decisive: bool | None = None,
    state: State = "open",
    next_steps: tuple[str, ...] = (),
    data: FindingData = FindingData(),  # noqa: B008 - immutable
    observed: str = "",
    is_vague: bool = False,
) -> Finding:
    """Return a finding of class `fault`; the catalogue supplies what is not given.

    Raises:
        KeyError: the catalogue has no such class.
    """
    known = FAULTS[fault]
    return Finding(
        fault=fault,
        culprit=culprit or known.culprit,
        subject=subject,
        layers=layers or (known.layer,),
        decisive=known.decisive if decisive is None else decisive,
        response=response or known.response,
        repair=repair or known.repair,
        explanation=explanation,
        evidence=tuple(evidence)[:EVIDENCE_MAX],
        xids=tuple(xids),
        state=state,
        next_steps=next_steps,
        data=data,
        observed=observed,
        is_vague=is_vague,
    )


def undecided(
    fault: str, subject: Subject, explanation: str, evidence: Iterable[EvidenceLine], *steps: str
) -> Finding:
    """Return a finding that blames no part, and pages somebody who can find out more."""
    found = finding(fault, subject, explanation, evidence=evidence, next_steps=steps)
    return replace(found, culprit="none", response="page", repair="investigate", decisive=False)


def list_ranks(ranks: Sequence[int]) -> str:
    """Return the first of some ranks as part of a sentence."""
    more = f" and {len(ranks) - _RANKS_NAMED} more" if len(ranks) > _RANKS_NAMED else ""
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks[:_RANKS_NAMED]))}{more}"


def with_message(found: Finding, entry: KnownMessage, more: str = "") -> Finding:
    """Return a finding with the meaning and the advice of a message, and `more` explanation."""
    advice = entry.advice_for(found.subject)
    return replace(
        found,
        explanation=entry.meaning + more,
        headline=entry.headline,
        next_steps=advice,
        data=msgspec.structs.replace(found.data, message=entry.name, advice=advice),
    )


def message_finding(
    entry: KnownMessage, subject: Subject, evidence: Iterable[EvidenceLine], more: str = ""
) -> Finding:
    """Return the finding that a message of the catalogue stands for."""
    found = finding(
        entry.fault,
        subject,
        "",
        evidence=evidence,
        culprit=entry.culprit,
        response=entry.asks_for,
        repair=entry.repair,
        layers=("application",) if entry.log == "job" else None,
        decisive=False if entry.is_general or entry.culprit == "none" else None,
        is_vague=entry.is_general,
    )
    return with_message(found, entry, more)


def strongest_first(findings: Iterable[Finding]) -> list[Finding]:
    """Sort by attempt or boot, the newest first, then by response and state. Notes come last."""
    return sorted(
        findings,
        key=lambda found: (
            not found.severity,
            bool(found.data.earlier),
            -found.severity,
            found.state != "open",
        ),
    )


def soften(response: Response, context: Context) -> Response:
    """Return `drain` instead of `restart` on a machine without a job."""
    return "drain" if response == "restart" and context.no_job else response


def part_finding(
    fault: str,
    subject: Subject,
    why: str,
    evidence: Iterable[EvidenceLine],
    context: Context,
    *,
    response: Response | None = None,
    culprit: Culprit | None = None,
    repair: Repair | None = None,
) -> Finding:
    """Return a finding about a GPU, port or machine, with the catalogue's commands as next steps.

    Args:
        fault: the class in the catalogue.
        subject: the names of the part.
        why: the explanation.
        evidence: the lines that show the fault.
        context: the site's facts.
        response, culprit, repair: None: those of the catalogue.
    """
    known = FAULTS[fault]
    return finding(
        fault,
        subject,
        why,
        evidence=evidence,
        response=soften(response or known.response, context),
        next_steps=known.first_commands,
        culprit=culprit,
        repair=repair,
    )
