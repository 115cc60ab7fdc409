"""Alerts posted to Alertmanager's API v2: on confirmation, at intervals while open, at the end.

An alert is always made from the ledger's present record, so that a late or repeated row cannot
bring back an old state. Alertmanager keeps the post that arrives last, so an incident is read and
posted under a lock of its own.
Source of the format: prometheus/alertmanager `api/v2/openapi.yaml`, `postableAlerts`.
"""

import asyncio
import contextlib
import json
import math
import time
import weakref
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from datetime import UTC, datetime
from typing import Final

import aiohttp
import msgspec
import structlog

from alerts.page_text import Page, incident_pages
from alerts.redact import Redactor
from alerts.secret_files import read_token
from alerts.sender import (
    Attempt,
    Pager,
    SenderContext,
    classify_answer,
    make_session,
    no_answer,
    read_excerpt,
    read_text,
    unreachable,
)
from detectors.ledger.protocol import Ledger, LedgerError, OutboxRow
from detectors.ledger.views import IncidentView, read_leader_state
from outrider.base.json_types import JsonObject
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import AlertmanagerTarget, split_login
from outrider.incidents import ResultDetail
from outrider.protocol.wire import UNREADABLE

log = structlog.get_logger()

TYPES: Final = ("incident.confirmed", "incident.resolved")
#: Open incidents that are posted again; a bound far above what a cluster has.
OPEN_MAX: Final = 2000
#: An incident is confirmed by its first reports, and the others follow. If it has grown after so
#: many seconds it is posted again, within the `group_wait` of the generated configuration.
FOLLOW_UP_SECONDS: Final = 3.0
#: An alert lasts at least this long: nothing is sent of one that ends within that `group_wait`.
SHORTEST_SECONDS: Final = 8.0
#: The end of an alert is dated back by this, for an Alertmanager whose clock is behind.
CLOCK_SKEW_SECONDS: Final = 5.0
#: How often an Alertmanager that has failed is tried, seconds.
RETRY_SECONDS: Final = 5.0


class _ActiveAlert(msgspec.Struct, frozen=True):
    """The part of Alertmanager's `gettableAlert` that is needed to end it."""

    labels: dict[str, str]
    starts: str = msgspec.field(name="startsAt")


_active_decoder = msgspec.json.Decoder(list[_ActiveAlert])


class AlertmanagerSender(Pager):
    """One Alertmanager, single or clustered."""

    def __init__(
        self,
        target: AlertmanagerTarget,
        settings: AlertsConfig,
        ledger: Ledger,
        site: str,
        switches: Mapping[str, str],
    ) -> None:
        self.name = target.name
        self.types = target.types or TYPES
        self.attempts_max = target.attempts_max
        self._target = target
        self._settings = settings
        self._ledger = ledger
        self._site = site
        self._switches = switches
        self._redactor = Redactor(settings.redact)
        self._headers = {}
        if token := read_token(target.token_file):
            self._headers["Authorization"] = f"Bearer {token}"
        elif login := read_token(target.login_file):
            self._headers["Authorization"] = f"Basic {b64encode(login.encode()).decode()}"
        self._session: aiohttp.ClientSession | None = None
        self._repeater: asyncio.Task[None] | None = None
        self._follow_ups: set[asyncio.Task[None]] = set()
        #: Open incidents that were posted, oldest first.
        self._open: dict[str, None] = {}
        self._locks = weakref.WeakValueDictionary[str, asyncio.Lock]()

    async def open(self) -> None:
        self._session = make_session()
        self._repeater = asyncio.create_task(self._repeat_forever())

    async def close(self) -> None:
        for task in filter(None, (self._repeater, *self._follow_ups)):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        if self._session is not None:
            await self._session.close()

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        if row.type == "test":
            return await self._post([test_alert(row.id, self._site, now_wall)], now_wall)
        called_t = time.monotonic()
        async with self._current(row.incident) as view:
            if view is None:
                reason = "the ledger has no such incident any more"
                return Attempt(outcome="refused", reason=reason, reason_code="unknown_incident")
            attempt = await self._post_incident(view, now_wall + time.monotonic() - called_t)
        if view.incident in self._open:
            self._start(self._follow_up, view)
        return attempt

    @contextlib.asynccontextmanager
    async def _current(self, name: str) -> AsyncIterator[IncidentView | None]:
        """Yield an incident's present record, and hold back other posts about it meanwhile."""
        async with self._locks.setdefault(name, asyncio.Lock()):
            stored = await self._ledger.incident(name)
            yield stored.view() if stored else None

    def _start(
        self, post: Callable[[IncidentView], Coroutine[None, None, None]], posted: IncidentView
    ) -> None:
        if len(self._follow_ups) < OPEN_MAX:
            task = asyncio.create_task(post(posted))
            self._follow_ups.add(task)
            task.add_done_callback(self._follow_ups.discard)

    async def _end_later(self, posted: IncidentView) -> None:
        """End the alerts that were too young for that. `_repeat` covers a failure."""
        await asyncio.sleep(SHORTEST_SECONDS)
        with contextlib.suppress(LedgerError):
            async with self._current(posted.incident) as view:
                if view is not None:
                    await self._post_incident(view, time.time())

    async def _follow_up(self, posted: IncidentView) -> None:
        """Post an incident again if its explanation changes soon; `_repeat` covers a failure."""
        await asyncio.sleep(FOLLOW_UP_SECONDS)
        with contextlib.suppress(LedgerError):
            async with self._current(posted.incident) as view:
                is_open = posted.incident in self._open
                if is_open and view is not None and view.explanation != posted.explanation:
                    await self._post_incident(view, time.time())

    async def _post_incident(self, incident: IncidentView, now_wall: float) -> Attempt:
        alerts = await self._alerts(incident, now_wall)
        attempt = Attempt(
            outcome="accepted", reason="another incident has its alerts", reason_code="not_wanted"
        )
        if alerts:
            attempt = self.note(await self._post(alerts, now_wall))
        if attempt.outcome == "accepted":
            name = incident.incident
            self._open.pop(name, None)
            young = (alert for alert in incident.all_alerts() if _is_young(alert.since, now_wall))
            if is_ending := any(alert.is_over for alert in young):
                self._start(self._end_later, incident)
            if is_ending or _is_firing(incident):
                self._open[name] = None
                while len(self._open) > OPEN_MAX:
                    del self._open[next(iter(self._open))]
        return attempt

    async def _alerts(self, incident: IncidentView, now_wall: float) -> list[JsonObject]:
        # The clock may have stepped back, and Alertmanager refuses an end before the start.
        since = min(incident.opened or _rfc3339(now_wall), _rfc3339(now_wall))
        work = await self.work_of(incident)
        pages = incident_pages(incident, self._settings, self._site, self._redactor, work)
        for page in pages:
            if switch := self._switches.get(page.labels.get("node", "")):
                page.labels.setdefault("switch", switch)
        return [make_alert(page, since, now_wall, self._target.hold_seconds) for page in pages]

    async def _repeat_forever(self) -> None:
        """Post the open incidents at intervals, with the actions taken since."""
        await self._active_alerts()  # shows whether it can be reached
        while True:
            await asyncio.sleep(
                min(self._target.repeat_seconds, RETRY_SECONDS if self.error else math.inf)
            )
            try:
                await self._repeat()
                await self._end_unknown(time.time())
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
            except Exception:  # a bug here must not end the loop: open alerts would expire
                log.exception("repeat_bug", target=self.name)

    async def _repeat(self) -> None:
        """Post every open alert. That of a broken node may be older than all listed incidents."""
        if "incident.confirmed" not in self.types:
            return
        listed = await self._ledger.incidents(OPEN_MAX)
        nodes = read_leader_state((await self._ledger.leader_state()).council).nodes
        names = {stored.incident for stored in listed if _is_firing(stored.view())}
        names.update(self._open, (row.incident for row in nodes.values() if row.incident))
        for name in sorted(names):
            async with self._current(name) as view:
                if view is None:
                    self._open.pop(name, None)
                    continue
                if name not in self._open and "page" not in view.times:
                    continue
                # At the time of the round's start, an alert that has ended since may be too young.
                attempt = await self._post_incident(view, time.time())
            if attempt.outcome != "accepted":
                log.warning(
                    "alert_not_repeated", target=self.name, incident=name, reason=attempt.reason
                )
            if attempt.outcome == "retry":
                return

    async def _end_unknown(self, now_wall: float) -> None:
        """End alerts about incidents that the ledger does not have.

        They were posted before the ledger was set up again, and would inhibit new alerts until they
        expire.
        """
        ended = [
            {
                "labels": alert.labels,
                "startsAt": alert.starts,
                "endsAt": _end(alert.starts, now_wall),
            }
            for alert in await self._active_alerts()
            if "fault" in alert.labels  # a test alert is about no incident
            and await self._ledger.incident(alert.labels.get("incident", "")) is None
        ]
        if ended:
            log.info("alerts_ended", target=self.name, unknown_incidents=len(ended))
            await self._post(ended, now_wall)

    async def _active_alerts(self) -> list[_ActiveAlert]:
        """Return this site's alerts, from the first member that answers."""
        assert self._session is not None
        matchers = ['source="outrider"', f"cluster={json.dumps(self._site)}"]
        failures = []
        for url in self._target.urls:
            try:
                async with self._session.get(
                    f"{url.rstrip('/')}/api/v2/alerts",
                    params=[("filter", matcher) for matcher in matchers],
                    headers=self._headers,
                    allow_redirects=False,
                    timeout=aiohttp.ClientTimeout(total=self._target.timeout_seconds),
                ) as answer:
                    if answer.status == 200:
                        active = _active_decoder.decode(await read_text(answer))
                        # A post of this round that has failed counts for more.
                        if time.monotonic() >= self.error_t + RETRY_SECONDS / 2:
                            self.error = ""
                        return active
            except TimeoutError:
                failures.append(no_answer(self._target.timeout_seconds))
            except (aiohttp.ClientError, OSError) as error:
                failures.append(unreachable(error))
            except UNREADABLE:
                continue
        if len(failures) == len(self._target.urls):
            self.note(failures[0])
        return []

    async def _post(self, alerts: list[JsonObject], now_wall: float) -> Attempt:
        """Post to every member of the cluster; one success is enough, as members gossip."""
        urls = self._target.urls
        attempts = await asyncio.gather(*(self._post_one(url, alerts, now_wall) for url in urls))
        accepted = [attempt for attempt in attempts if attempt.outcome == "accepted"]
        chosen = (accepted or attempts)[0]
        reasons = {
            split_login(url)[0]: sent.reason for url, sent in zip(urls, attempts, strict=True)
        }
        return Attempt(
            outcome="retry" if chosen.outcome == "gone" else chosen.outcome,
            reason=chosen.reason,
            reason_code=chosen.reason_code,
            status=chosen.status,
            retry_seconds=chosen.retry_seconds,
            detail=ResultDetail(members=reasons),
        )

    async def _post_one(self, url: str, alerts: list[JsonObject], now_wall: float) -> Attempt:
        assert self._session is not None
        timeout = aiohttp.ClientTimeout(total=self._target.timeout_seconds)
        try:
            async with self._session.post(
                f"{url.rstrip('/')}/api/v2/alerts",
                json=alerts,
                headers=self._headers,
                allow_redirects=False,
                timeout=timeout,
            ) as answer:
                text = await read_excerpt(answer)
                return classify_answer(
                    answer.status,
                    answer.headers.get("retry-after"),
                    answer.headers.get("location"),
                    text,
                    now_wall,
                )
        except TimeoutError:
            return no_answer(self._target.timeout_seconds)
        except (aiohttp.ClientError, OSError) as error:
            return unreachable(error)


def _end(since: str, now_wall: float) -> str:
    """Return an end that has passed on Alertmanager's clock too, and is not before the start."""
    return max(since, _rfc3339(now_wall - CLOCK_SKEW_SECONDS))


def _is_young(since: float, now_wall: float) -> bool:
    return 0 <= now_wall - since < SHORTEST_SECONDS


def _is_firing(incident: IncidentView) -> bool:
    return not all(alert.is_over for alert in incident.all_alerts())


def make_alert(page: Page, since: str, now_wall: float, hold_seconds: float) -> JsonObject:
    """Return one `postableAlert` (pure).

    Args:
        since: start of the incident, RFC 3339.
        hold_seconds: an open alert that is not posted again expires after this time.
    """
    # Alertmanager keeps the later of two ends, unless the new one has passed (`Alert.Merge`).
    has_ended = page.over and not _is_young(page.since, now_wall)
    ends = _end(since, now_wall) if has_ended else _rfc3339(now_wall + hold_seconds)
    annotations = {"summary": page.title, "description": page.body}
    annotations |= {f"{name.lower()}_url": url for name, url in page.links.items()}
    return {
        "labels": page.labels,
        "annotations": annotations,
        "startsAt": since,
        "endsAt": ends,
        "generatorURL": page.links.get("Incident", ""),
    }


def test_alert(name: str, site: str, now_wall: float) -> JsonObject:
    """Return a test alert that ends by itself after a minute.

    It is critical, so that Alertmanager routes it like a real page.
    """
    labels = {
        "alertname": "OutriderTest",
        "severity": "critical",
        "cluster": site,
        "source": "outrider",
        "incident": name,
    }
    return {
        "labels": labels,
        "annotations": {"summary": f"Test alert from Outrider of {site}. Nothing happened."},
        "startsAt": _rfc3339(now_wall),
        "endsAt": _rfc3339(now_wall + 60),
        "generatorURL": "",
    }


def _rfc3339(wall: float) -> str:
    moment = datetime.fromtimestamp(wall, tz=UTC).isoformat(timespec="milliseconds")
    return moment.replace("+00:00", "Z")


def make_sender(target: AlertmanagerTarget, around: SenderContext) -> AlertmanagerSender:
    """Return the sender of a table; this is the kind's entry point."""
    return AlertmanagerSender(target, around.settings, around.ledger, around.site, around.switches)
