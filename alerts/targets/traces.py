"""Each resolved incident as one OpenTelemetry trace, from its first signal to the first new step.

The spans are made afterwards, from the incident's record. Their ids follow from the incident's, so
a repeated delivery is the same trace. Source: OTLP/HTTP 1.x with the JSON encoding.
"""

from datetime import datetime
from typing import Final

import aiohttp
import msgspec

from alerts.redact import Redactor
from alerts.secret_files import read_token
from alerts.sender import (
    Attempt,
    SenderContext,
    classify_answer,
    make_session,
    no_answer,
    read_excerpt,
    unreachable,
)
from detectors.ledger.protocol import Ledger, OutboxRow
from detectors.ledger.views import IncidentView
from outrider import __version__
from outrider.config.targets import TraceTarget
from outrider.incidents import short_hash

#: Values of OTLP's enumerations.
KIND_INTERNAL: Final = 1
STATUS_ERROR: Final = 2


class _Otlp(msgspec.Struct, rename="camel"):
    """A message of OTLP. Numbers of 64 bits are text, ids are hexadecimal."""


class _Attribute(_Otlp):
    key: str
    value: dict[str, str]


class _SpanEvent(_Otlp):
    name: str
    time_unix_nano: str
    attributes: list[_Attribute]


class _Span(_Otlp):
    trace_id: str
    span_id: str
    parent_span_id: str
    name: str
    start_time_unix_nano: str
    end_time_unix_nano: str
    kind: int = KIND_INTERNAL
    attributes: list[_Attribute] = []
    events: list[_SpanEvent] = []
    status: dict[str, int | str] = {}


class _Trace:
    """The spans of one trace. `offset`: from the leader's clock to seconds since 1970."""

    def __init__(self, site: str, name: str, offset: float, redactor: Redactor) -> None:
        self._site = site
        self._id = short_hash("trace", site, name) + short_hash(name, offset)
        self._offset = offset
        self._redactor = redactor
        self._spans: list[_Span] = []

    def span(self, parent: _Span | None, name: str, start: float, end: float) -> _Span:
        number = short_hash(self._id, len(self._spans))
        above = parent.span_id if parent else ""
        span = _Span(self._id, number, above, name, self._time(start), self._time(max(start, end)))
        self._spans.append(span)
        return span

    def parts(self, parent: _Span, name: str, end: float, seconds: dict[str, float]) -> None:
        """Add a span that ends at `end`, and its consecutive parts."""
        start = end - seconds["total"]
        whole = self.span(parent, name, start, end)
        for part, length in seconds.items():
            if part != "total":
                self.span(whole, part, start, min(start + length, end))
                start = min(start + length, end)

    def event(self, span: _Span, name: str, t: float, values: dict[str, object]) -> None:
        span.events.append(_SpanEvent(name, self._time(t), self.attributes(values)))

    def attributes(self, values: dict[str, object]) -> list[_Attribute]:
        return [
            _Attribute(key, {"stringValue": self._redactor.text(str(value))})
            for key, value in values.items()
            if value not in (None, "")
        ]

    def encode(self) -> bytes:
        service = {"service.name": "outrider", "service.version": __version__}
        resource = {"attributes": self.attributes({**service, "outrider.site": self._site})}
        scopes = [{"scope": {"name": "outrider"}, "spans": self._spans}]
        return msgspec.json.encode(
            {"resourceSpans": [{"resource": resource, "scopeSpans": scopes}]}
        )

    def _time(self, t: float) -> str:
        return str(round((t + self._offset) * 1e6) * 1000)


def incident_trace(incident: IncidentView, site: str, redactor: Redactor) -> bytes:
    """Return the request that exports an incident with its history."""
    first = incident.history[0]
    offset = datetime.fromisoformat(first.wall).timestamp() - first.t
    trace = _Trace(site, incident.incident, offset, redactor)
    end = incident.times.get("resolved", incident.history[-1].t)
    confirmed = next((line.t for line in incident.history if line.event == "confirmed"), first.t)
    start = confirmed - (incident.detection or {}).get("total", 0.0)
    root = trace.span(None, incident.fault, start, end)
    root.attributes = trace.attributes(
        {
            "outrider.incident": incident.incident,
            "outrider.culprit": incident.culprit,
            "outrider.response": incident.response,
            "outrider.explanation": incident.explanation,
            "outrider.jobs": ",".join(incident.details.jobs or ()),
            "outrider.rank": incident.subject.rank,
            "host.name": incident.subject.node,
            "hw.id": incident.subject.uuid or incident.subject.nic,
        }
    )
    for piece in incident.evidence:
        values: dict[str, object] = {"outrider.effect": piece.effect, "outrider.text": piece.text}
        trace.event(root, piece.kind, min(max(piece.t, start), end), values)
    if incident.detection:
        trace.parts(root, "detect", confirmed, incident.detection)
    if incident.recovery:
        trace.parts(root, "recover", end, incident.recovery)
    results = {line.decision_id: line for line in incident.history if line.event == "action_result"}
    for line in incident.history:
        values = {"outrider.job": line.target.job, "host.name": line.target.node}
        if line.event == "action" and line.t <= end:
            result = results.get(line.decision_id)
            span = trace.span(root, str(line.action), line.t, result.t if result else end)
            span.attributes = trace.attributes(values)
            if result is not None and result.outcome != "done":
                span.status = {"code": STATUS_ERROR, "message": str(result.outcome)}
        elif line.event == "refused":
            values["outrider.text"] = line.refused
            trace.event(root, f"{line.action} refused", line.t, values)
        elif line.event in ("ack", "approve", "false_alarm", "first_step"):
            trace.event(root, line.event, line.t, {})
    return trace.encode()


class TraceSender:
    """One receiver of traces."""

    def __init__(self, target: TraceTarget, ledger: Ledger, site: str, redactor: Redactor) -> None:
        self.name = target.name
        self.types: tuple[str, ...] = ("incident.resolved",)
        self.attempts_max = target.attempts_max
        self._target = target
        self._ledger = ledger
        self._site = site
        self._redactor = redactor
        self._headers = {"Content-Type": "application/json"}
        if target.token_file:
            self._headers["Authorization"] = f"Bearer {read_token(target.token_file)}"
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> None:
        self._session = make_session(self._target.ca_file)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        assert self._session is not None
        if row.type == "test":
            trace = _Trace(self._site, row.id, now_wall, self._redactor)
            trace.span(None, "test", 0.0, 0.001)
            body = trace.encode()
        elif (stored := await self._ledger.incident(row.incident)) is not None:
            body = incident_trace(stored.view(), self._site, self._redactor)
        else:
            reason = "the ledger no longer has the incident"
            return Attempt(outcome="refused", reason=reason, reason_code="not_found")
        timeout = aiohttp.ClientTimeout(total=self._target.timeout_seconds)
        url = self._target.url.rstrip("/").removesuffix("/v1/traces") + "/v1/traces"
        try:
            async with self._session.post(
                url, data=body, headers=self._headers, timeout=timeout, allow_redirects=False
            ) as answer:
                wait, location = map(answer.headers.get, ("Retry-After", "Location"))
                text = await read_excerpt(answer)
                return classify_answer(answer.status, wait, location, text, now_wall)
        except TimeoutError:
            return no_answer(self._target.timeout_seconds)
        except (aiohttp.ClientError, OSError) as error:
            return unreachable(error)


def make_sender(target: TraceTarget, around: SenderContext) -> TraceSender:
    """Return the sender of a table; this is the kind's entry point."""
    return TraceSender(target, around.ledger, around.site, Redactor(around.settings.redact))
