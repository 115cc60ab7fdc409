"""The commands `outrider replay` and `outrider explain-incident`.

`explain-incident` does not guess what would have changed a decision: it replays the trace without
one kind of evidence, or with another limit, and compares the outcomes. Replays are deterministic,
so the difference comes from that evidence alone.
"""

import gzip
import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO, Final, assert_never, cast

import click
import msgspec
from msgspec import UNSET, UnsetType

from detectors.replay.runner import Lines, Replay, TraceEvidence, TraceLine
from detectors.replay.trace import TraceSignal, read_header, read_signals
from outrider.base.command_line.options import config_option
from outrider.base.command_line.warnings import warn
from outrider.base.errors import InputError
from outrider.base.hostlist import ranges
from outrider.base.user_text import decode, on_one_line
from outrider.catalogue.codes import CodeBook
from outrider.catalogue.faults import response_name
from outrider.config.policy import Policy
from outrider.incidents import (
    ActionName,
    ActionTarget,
    NodeTarget,
    PageTarget,
    Replace,
    RestartTarget,
    Resume,
    SnapshotTarget,
)
from outrider.model.fleet import Fleet
from outrider.signals import Subject

#: Kinds of evidence that missing signals produce. They cannot be removed from a trace.
FROM_SILENCE: Final = frozenset({"heartbeat", "witness"})
#: Kinds of evidence that are left out one by one, at most.
RUNS_MAX: Final = 12
#: Moved slots that are listed one by one.
MOVES_MAX: Final = 4


@dataclass(slots=True, frozen=True)
class Setup:
    """What a trace is replayed with: the fleet of its header, the policy and the error codes."""

    fleet: Fleet
    policy: Policy
    codes: CodeBook


class TimelineEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of an incident's timeline; the fields from `action` on belong to actions."""

    t: float
    event: str
    response: str
    action: ActionName | UnsetType = UNSET
    target: ActionTarget | UnsetType = UNSET
    fence: int | UnsetType = UNSET
    refused: str | UnsetType = UNSET


class OtherOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """What would have become of an incident `without` some evidence or limit."""

    without: str
    outcome: str


class IncidentExplanation(msgspec.Struct, frozen=True, kw_only=True, rename={"confirming": "for"}):
    """What `outrider explain-incident` shows of one incident."""

    incident: str
    fault: str
    culprit: str
    subject: Subject
    response: str
    explanation: str
    votes: dict[str, str]
    confirming: list[TraceEvidence]
    against: list[TraceEvidence]
    neutral: list[TraceEvidence]
    timeline: list[TimelineEntry]
    would_change: list[OtherOutcome]


@dataclass(slots=True)
class IncidentHistory:
    """The lines of one incident in order, and its outcome in other replays."""

    incident: str
    lines: list[TraceLine]
    other_outcomes: list[OtherOutcome] = field(default_factory=list)

    @property
    def head(self) -> TraceLine:
        """The last confirmation, or the last line if there is none."""
        confirmed = (line for line in reversed(self.lines) if line.event == "confirmed")
        return next(confirmed, self.lines[-1])

    @property
    def confirmed_t(self) -> float | None:
        """When the incident was first confirmed, seconds."""
        confirmed = (line.t for line in self.lines if line.event == "confirmed")
        return next(confirmed, None)

    def explanation(self) -> IncidentExplanation:
        """Return what is shown of the incident."""
        head = self.head
        return IncidentExplanation(
            incident=self.incident,
            fault=head.fault,
            culprit=head.culprit,
            subject=head.subject,
            response=head.response,
            explanation=head.explanation,
            votes=head.votes,
            confirming=[piece for piece in head.evidence if piece.effect == "confirm"],
            against=[piece for piece in head.evidence if piece.effect == "veto"],
            neutral=[piece for piece in head.evidence if piece.effect == "neutral"],
            timeline=[
                TimelineEntry(
                    t=line.t,
                    event=line.event,
                    response=line.response,
                    action=line.action,
                    target=line.target,
                    fence=line.fence,
                    refused=line.refused,
                )
                for line in self.lines
            ],
            would_change=self.other_outcomes,
        )


def explain(
    setup: Setup, signals: list[tuple[int, TraceSignal]], wanted: str | None
) -> list[IncidentHistory]:
    """Return the history of all incidents of a trace, or of one.

    Args:
        setup: what to replay the trace with.
        signals: the signals with their line numbers.
        wanted: beginning of an incident's name; None: all incidents.

    Raises:
        InputError: no incident has that name, or several have.
    """
    histories = _replay_incidents(setup, signals)
    if wanted is not None:
        histories = [history for history in histories if history.incident.startswith(wanted)]
        if len(histories) != 1:
            count = "more than one incident" if histories else "no incident"
            raise InputError(f"{count} of this trace begins with {wanted!r}")
    for incident_history in histories:
        incident_history.other_outcomes = [
            OtherOutcome(without=change, outcome=outcome)
            for change, outcome in _other_outcomes(setup, signals, incident_history)
        ]
    return histories


def _replay_incidents(
    setup: Setup, signals: Iterable[tuple[int, TraceSignal]]
) -> list[IncidentHistory]:
    lines = Lines()
    found: dict[str, IncidentHistory] = {}
    for decision in Replay(setup.fleet, setup.policy, setup.codes).run(iter(signals)):
        line = lines.line(decision)
        history = found.setdefault(line.incident, IncidentHistory(line.incident, []))
        history.lines.append(line)
    return list(found.values())


def _other_outcomes(
    setup: Setup, signals: list[tuple[int, TraceSignal]], history: IncidentHistory
) -> Iterator[tuple[str, str]]:
    """Replay the trace without each kind of evidence, and yield the outcomes."""
    fleet = setup.fleet
    policy = setup.policy
    evidence = history.head.evidence
    kinds = {piece.kind for piece in evidence if piece.effect != "neutral"}
    present = {signal.kind for _, signal in signals}
    for kind in sorted((kinds & present) - FROM_SILENCE)[:RUNS_MAX]:
        rest = [(number, signal) for number, signal in signals if signal.kind != kind]
        yield f"all signals of kind {kind}", _outcome(_replay_incidents(setup, rest), history)
    if any(piece.kind in FROM_SILENCE for piece in evidence):
        slower = msgspec.structs.replace(
            policy,
            heartbeat_timeout=policy.heartbeat_timeout * 2,
            heartbeat_timeout_max=policy.heartbeat_timeout_max * 2,
        )
        found = _replay_incidents(replace(setup, policy=slower), signals)
        yield "the present heartbeat time-out (with twice of it)", _outcome(found, history)
        slower = msgspec.structs.replace(policy, hard_limit_seconds=policy.hard_limit_seconds * 2)
        found = _replay_incidents(replace(setup, policy=slower), signals)
        yield "the present hard limit (with twice of it)", _outcome(found, history)
    for witness in fleet.witnesses if len(fleet.witnesses) > 1 else ():
        others = [(number, _without(signal, witness, fleet)) for number, signal in signals]
        found = _replay_incidents(setup, others)
        yield f"everything that {witness} heard", _outcome(found, history)


def _without(signal: TraceSignal, witness: str, fleet: Fleet) -> TraceSignal:
    """Return the signal as sent to all its receivers but one."""
    if signal.kind == "pause":
        return signal
    receivers = signal.to if signal.to is not None else fleet.witnesses
    rest = tuple(name for name in receivers if name != witness)
    return msgspec.structs.replace(signal, to=rest)


def _outcome(found: list[IncidentHistory], history: IncidentHistory) -> str:
    """Describe what became of an incident in another replay."""
    head = history.head
    before = history.confirmed_t
    same = next((other for other in found if other.incident == history.incident), None)
    if same is None:
        for other in found:
            if other.head.subject.names().items() & head.subject.names().items():
                return f"it would have been {other.head.fault} ({other.head.response})"
        return "nothing would have been suspected"
    at = same.confirmed_t
    if at is None:
        return "the same" if before is None else "it would have been suspected and never confirmed"
    if before is None:
        return f"it would have been confirmed at {at:.1f} s"
    if same.head.response != head.response:
        return f"confirmed at {at:.1f} s with the response {same.head.response}"
    if abs(at - before) < 0.05:
        return "the same"
    return f"confirmed at {at:.1f} s instead of {before:.1f} s"


# --- the target of an action as text ---


def describe_target(target: ActionTarget) -> str:
    """Return an action's target as text, without its empty fields.

    For example: `job A attempt 1, slot 3 n7 -> n9, resume from the newest snapshot`.
    """
    match target:
        case NodeTarget():
            parts = [f"node {target.node}"]
        case SnapshotTarget():
            parts = [f"job {target.job} attempt {target.attempt}"]
            if target.ranks:
                parts.append(f"ranks {ranges(target.ranks)}")
            if target.step is not None:
                parts.append(f"step {target.step}")
        case RestartTarget():
            parts = [f"job {target.job} attempt {target.attempt}"]
            if target.launch:
                parts.append(f"launch {target.launch}")
            if target.replace:
                parts.append(_moves(target.replace))
            parts.append(_resume_point(target.resume))
        case PageTarget():
            parts = [target.fault]
            if subject := _subject_text(target.subject):
                parts.append(f"subject {subject}")
        case _:
            assert_never(target)
    return ", ".join(parts)


def _moves(moves: tuple[Replace, ...]) -> str:
    shown = [f"slot {move.slot} {move.from_} -> {move.to}" for move in moves[:MOVES_MAX]]
    more = len(moves) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def _resume_point(resume: Resume) -> str:
    if resume.step is not None:
        return f"resume from step {resume.step}"
    return f"resume from the {resume.rule} snapshot"


def _subject_text(subject: Subject) -> str:
    return " ".join(f"{name}={value}" for name, value in subject.names().items())


# --- commands ---


@click.command()
@click.argument("file", type=click.Path(path_type=Path, allow_dash=True))
@click.option(
    "--json", "as_json", is_flag=True, help="One JSON object per line, see docs/reference/files.md."
)
@config_option
@click.option("--quiet", is_flag=True, help="Only the summary.")
def replay(file: Path, as_json: bool, config: Path | None, quiet: bool) -> int:
    """Replay a recorded trace through the detector at full speed.

    Sections [detection], [policy] and [catalogue] of the configuration apply. A replay has no side
    effects, so without a configuration it shows what mode `act` would do. The exit status is 1 if
    an incident with response `notify` or above was confirmed.
    """
    policy, codes = load_site(config)
    found = False
    encode = msgspec.json.Encoder().encode
    lines = Lines()
    with open_trace(file) as (name, stream):
        number, first = _first_line(stream, name)
        fleet = _read_fleet(first, name, number, policy)
        run = Replay(fleet, policy, codes)
        out = sys.stdout.buffer
        for decision in run.run(read_signals(stream, fleet, name, number + 1, warn)):
            shown = lines.line(decision)
            if shown.event == "confirmed" and _needs_operator(shown.response):
                found = True
            if as_json and not quiet:
                out.write(encode(shown) + b"\n")
            elif not quiet:
                _print_line(shown)
    if as_json:
        out.flush()
    else:
        _print_summary(run)
    return 1 if found else 0


@click.command(name="explain-incident")
@click.argument("file", type=click.Path(path_type=Path, allow_dash=True))
@click.argument("incident", required=False)
@click.option("--json", "as_json", is_flag=True, help="One JSON object per incident.")
@config_option
def explain_incident(file: Path, incident: str | None, as_json: bool, config: Path | None) -> int:
    """Explain how the decision about an incident was reached.

    Shows votes, evidence for and against, actions, and what would have changed the decision. FILE
    is a trace, or the journal of a witness (`outrider journal --out FILE`); INCIDENT is a prefix of
    an incident's name. Sections [detection], [policy] and [catalogue] of the configuration apply.
    The trace is replayed once for each kind of evidence, so this takes several times as long as
    `replay`.
    """
    policy, codes = load_site(config)
    with open_trace(file) as (name, stream):
        number, first = _first_line(stream, name)
        fleet = _read_fleet(first, name, number, policy)
        signals = list(read_signals(stream, fleet, name, number + 1, warn))
    histories = explain(Setup(fleet, policy, codes), signals, incident)
    for history in histories:
        if as_json:
            click.echo(msgspec.json.encode(history.explanation()))
        else:
            _print_history(history.explanation())
    if not histories and not as_json:
        click.echo("no incident in this trace")
    return 0


def _read_fleet(header: bytes, file: str, line: int, policy: Policy) -> Fleet:
    """Return the fleet of a trace, and warn of the policy's patterns that miss all its nodes."""
    fleet = read_header(header, file, line, warn)
    for warning in policy.unused_patterns([node.node for node in fleet.nodes]):
        warn(warning)
    return fleet


def load_site(config: Path | None) -> tuple[Policy, CodeBook]:
    """Return the policy and error codes of a configuration; without one, the defaults in `act`."""
    if config is None:
        return Policy(mode="act"), CodeBook()
    from outrider.config.catalogue import CatalogueSection
    from outrider.config.site import read_config, site_policy

    loaded = read_config(config)
    return site_policy(loaded), CodeBook(loaded.get(CatalogueSection))


#: The header of 100,000 ranks has a tenth of this.
_LINE_BYTES_MAX: Final = 64 << 20


@contextmanager
def open_trace(file: Path) -> Iterator[tuple[str, Iterator[bytes]]]:
    """Open a trace, plain or gzip, or standard input for `-`.

    Raises:
        InputError: the file cannot be read.
    """
    if str(file) == "-":
        yield "standard input", _lines(sys.stdin.buffer, "standard input")
        return
    try:
        plain = file.open("rb")
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=str(file)) from None
    with plain:
        is_gzip = file.suffix == ".gz"
        stream = cast(IO[bytes], gzip.GzipFile(fileobj=plain)) if is_gzip else plain
        yield str(file), _lines(stream, str(file))


def _lines(stream: IO[bytes], name: str) -> Iterator[bytes]:
    """Yield the lines of a trace in bounded memory, as UTF-8 without a byte order mark."""
    line = stream.readline(_LINE_BYTES_MAX)
    if (encoding := json.detect_encoding(line)) == "utf-8-sig":
        line = decode(line).encode()
    elif encoding != "utf-8":
        raise InputError(f"is {encoding.upper()} text: save it as UTF-8", file=name)
    while line:
        if len(line) == _LINE_BYTES_MAX:
            raise InputError(f"has a line of more than {_LINE_BYTES_MAX >> 20} MiB", file=name)
        yield line
        line = stream.readline(_LINE_BYTES_MAX)


def _first_line(stream: Iterator[bytes], name: str) -> tuple[int, bytes]:
    try:
        for number, line in enumerate(stream, 1):
            if line.strip():
                return number, line
    except (OSError, EOFError) as error:
        raise InputError(f"cannot be read: {error}", file=name) from None
    raise InputError("is empty", file=name)


def _needs_operator(response: str) -> bool:
    return response in ("page", "drain", "restart")


# --- text output ---

_COLOURS: Final = {
    "suspected": "yellow",
    "confirmed": "red",
    "refuted": "green",
    "resolved": "green",
    "action": "cyan",
    "refused": "magenta",
}


def _echo(text: str) -> None:
    click.echo(on_one_line(text))


def _print_line(line: TraceLine) -> None:
    head = click.style(f"{line.t:10.2f} s  {line.event:<9}", fg=_COLOURS.get(line.event))
    if line.target is not UNSET:
        refused = f" ({line.refused})" if line.refused else ""
        text = f"{response_name(str(line.action))} {describe_target(line.target)}{refused}"
    else:
        subject = _subject_text(line.subject)
        text = f"{line.fault} {subject} [{response_name(line.response)}] {line.explanation}"
    click.echo(f"{head} {on_one_line(text)}")


def _print_summary(run: Replay) -> None:
    count = run.count
    signals = f"{count.lines} lines and {count.automatic} automatic signals"
    click.echo(f"{signals}, {count.end_t - count.start_t:.1f} s of time")
    for reason, number in sorted(count.skipped.items()):
        click.echo(f"not used: {number} x {reason}")


def _print_history(shown: IncidentExplanation) -> None:
    click.secho(on_one_line(f"{shown.fault} {_subject_text(shown.subject)}"), bold=True)
    response = response_name(shown.response)
    _echo(f"  incident {shown.incident}, culprit {shown.culprit}, response {response}")
    _echo(f"  {shown.explanation}")
    votes = ", ".join(f"{witness} {verdict}" for witness, verdict in shown.votes.items())
    _echo(f"  votes: {votes or 'none'}")
    for title, evidence in (
        ("evidence that confirms", shown.confirming),
        ("evidence against", shown.against),
        ("neither", shown.neutral),
    ):
        for piece in evidence:
            _echo(f"  {title}: {piece.t:.2f} s {piece.kind}: {piece.text}")
    for entry in shown.timeline:
        action = refused = ""
        if entry.target is not UNSET:
            action = f" {response_name(str(entry.action))} {describe_target(entry.target)}"
        if entry.refused is not UNSET:
            refused = f": {entry.refused}"
        _echo(f"  {entry.t:10.2f} s {entry.event}{action}{refused}")
    for change in shown.would_change:
        _echo(f"  without {change.without}: {change.outcome}")
