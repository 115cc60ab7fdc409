"""What all delivery targets share: their interface, and HTTP sessions."""

import math
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from typing import Final, Literal, Protocol

import aiohttp
import structlog

from alerts.page_text import WorkByNode
from detectors.ledger.protocol import Ledger, OutboxRow
from detectors.ledger.views import IncidentView
from outrider.base.system.tls import client_context, system_context
from outrider.config.alerts import AlertsConfig
from outrider.incidents import ResultDetail


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """The outcome of one delivery attempt.

    Attributes:
        outcome: `accepted`; `retry`, a later attempt may succeed; `refused`, no later attempt
            will; `gone` (HTTP 410), the receiver wants no further messages.
        reason: one line for operators.
        reason_code: a stable word for programs.
        status: the HTTP status, if there was one.
        retry_seconds: the delay that the receiver asked for; None if it did not.
        detail: kept with the outbox row.
    """

    outcome: Literal["accepted", "retry", "refused", "gone"]
    reason: str
    reason_code: str
    status: int | None = None
    retry_seconds: float | None = None
    detail: ResultDetail = field(default_factory=ResultDetail)


@dataclass(frozen=True, slots=True)
class SenderContext:
    """What the entry point of a target gets besides its own table.

    Attributes:
        site: its name.
        switches: node -> its leaf switch, where it has exactly one.
    """

    settings: AlertsConfig
    ledger: Ledger
    site: str
    switches: Mapping[str, str]


class Sender(Protocol):
    """One configured target.

    `send` returns an `Attempt` for every failure of the other side instead of raising. It may be
    called twice with the same row; the second call must not repeat the effect.

    Attributes:
        types: the webhook types that it handles; empty means all.
        attempts_max: attempts before a row becomes a dead letter, unless its alert is open.
    """

    name: str
    types: tuple[str, ...]
    attempts_max: int

    async def open(self) -> None: ...

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt: ...

    async def close(self) -> None: ...


class Pager:
    """A target that shows alerts to people, and so is told when one begins or ends."""

    #: Why its last message was not accepted; empty: it was. `error_t`: monotonic seconds.
    error = ""
    error_t = 0.0
    #: Returns what runs on an incident's nodes. The deliverer sets it.
    find_work: Callable[[IncidentView], Awaitable[WorkByNode]] | None = None

    async def work_of(self, incident: IncidentView) -> WorkByNode:
        """Return what runs on an incident's nodes, as far as a scheduler reports that."""
        return await self.find_work(incident) if self.find_work else {}

    def note(self, attempt: Attempt) -> Attempt:
        """Remember the outcome of an attempt, and return it."""
        self.error = "" if attempt.outcome == "accepted" else attempt.reason
        self.error_t = time.monotonic()
        return attempt


log = structlog.get_logger()

#: Upper bound for Retry-After, seconds: a wrong header must not delay an order for days.
RETRY_AFTER_MAX: Final = 3600.0
#: How much of an answer's body is kept for operators, bytes.
BODY_EXCERPT_BYTES: Final = 300
#: Largest answer of a scheduler, bytes. A list of all jobs on 10,000 nodes has about 50 MB.
ANSWER_BYTES_MAX = 128 << 20
#: 4xx answers worth another attempt: the receiver is busy, or its operator can fix the cause.
_RETRIED_4XX: Final = frozenset({401, 403, 404, 408, 423, 425, 429})


def make_session(ca_file: str = "", connections: int = 64) -> aiohttp.ClientSession:
    """Return a client session that ignores the environment's proxies.

    Args:
        ca_file: certificate authorities to trust, read again when the file changes; empty for the
            system's own.

    Raises:
        InputError: the file holds no certificate.
    """
    context = client_context(ca_file, log) if ca_file else system_context()
    connector = aiohttp.TCPConnector(ssl=context, limit=connections)
    return aiohttp.ClientSession(connector=connector, trust_env=False)


class AnswerTooLargeError(aiohttp.ClientPayloadError):
    """A body is larger than `ANSWER_BYTES_MAX`."""


async def read_text(answer: aiohttp.ClientResponse) -> str:
    """Return the whole body as text. Raises AnswerTooLargeError."""
    body = bytearray()
    async for chunk in answer.content.iter_any():
        body += chunk
        if len(body) > ANSWER_BYTES_MAX:
            limit = ANSWER_BYTES_MAX >> 20
            raise AnswerTooLargeError(f"the answer is larger than {limit} MiB")
    return body.decode("utf-8", "replace")


async def read_excerpt(answer: aiohttp.ClientResponse) -> str:
    """Return the beginning of the body; empty if it does not arrive."""
    try:
        text = (await answer.content.read(BODY_EXCERPT_BYTES)).decode("utf-8", "replace")
    except TimeoutError, aiohttp.ClientError, OSError:
        return ""
    return text.strip()


def classify_answer(
    status: int, retry_after: str | None, location: str | None, text: str, now_wall: float
) -> Attempt:
    """Return what an HTTP status means for the delivery (pure).

    Source: Standard Webhooks, "Deliverability"; RFC 9110 for Retry-After and 410.
    """
    reason = f"{status}: {text}" if text else str(status)
    if 200 <= status < 300:
        return Attempt(outcome="accepted", reason=reason, reason_code="accepted", status=status)
    if status == 410:
        return Attempt(outcome="gone", reason=reason, reason_code="gone", status=status)
    if 300 <= status < 400:
        return Attempt(
            outcome="refused",
            reason=f"redirects to {location or 'nowhere'}, not followed",
            reason_code="redirect",
            status=status,
        )
    if status >= 500 or status in _RETRIED_4XX:
        wait = retry_after_seconds(retry_after, now_wall)
        codes = {401: "unauthorised", 403: "unauthorised", 404: "not_found"}
        return Attempt(
            outcome="retry",
            reason=reason,
            reason_code=codes.get(status, "busy" if wait is not None else "error"),
            status=status,
            retry_seconds=wait,
        )
    return Attempt(outcome="refused", reason=reason, reason_code="refused", status=status)


def retry_after_seconds(retry_after: str | None, now_wall: float) -> float | None:
    """Return Retry-After as seconds from now, at most an hour; None if absent or invalid."""
    if retry_after is None:
        return None
    try:
        seconds = float(retry_after)
    except ValueError:
        try:
            seconds = parsedate_to_datetime(retry_after).timestamp() - now_wall
        except ValueError, OverflowError, TypeError:
            return None
    if math.isnan(seconds):
        return None
    return min(max(seconds, 0.0), RETRY_AFTER_MAX)


def no_answer(seconds: float) -> Attempt:
    """Return the outcome of an attempt that timed out after `seconds`."""
    return Attempt(outcome="retry", reason=f"no answer within {seconds:g} s", reason_code="timeout")


def unreachable(error: Exception) -> Attempt:
    """Return the outcome of an attempt whose connection failed."""
    reason = f"cannot be reached: {error}"
    return Attempt(outcome="retry", reason=reason, reason_code="unreachable")
