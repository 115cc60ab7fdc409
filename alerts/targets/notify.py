"""Notifications through apprise: PagerDuty, Slack, Feishu, DingTalk, WeCom, Teams, mail.

Needs the extra `notify`.
"""

import asyncio
import dataclasses
import hashlib
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol, cast

import msgspec

from alerts.page_text import Page, incident_pages
from alerts.redact import Redactor
from alerts.secret_files import read_lines
from alerts.sender import Attempt, Pager, SenderContext, no_answer
from alerts.targets.chat_text import chat_format
from alerts.targets.notify_services import alert_key, fitted_text, is_robot, post_to_robot, prepare
from detectors.ledger.protocol import Control, Ledger, OutboxRow
from outrider.base.errors import InputError
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import NotifyTarget
from outrider.incidents import ResultDetail

#: Severity -> apprise's type of notification.
NOTIFY_TYPES: Final = {"critical": "failure", "warning": "warning", "info": "info"}
#: Alerts whose last message is remembered.
_ALERTS_MAX: Final = 1000
#: The ledger's entry for an incident whose messages have arrived in part, and how long it stays.
_PARTLY_SENT: Final = "partly_sent"
_PARTLY_SENT_SECONDS: Final = 7 * 86_400.0


class _Arrived(msgspec.Struct, frozen=True):
    """Digests of a message and an address that has accepted it. The address is a secret."""

    digests: set[str]


class Notifier(Protocol):
    """The part of `apprise.Apprise` that is used."""

    def add(self, servers: str) -> bool: ...

    async def async_notify(
        self, *, body: str, title: str, notify_type: str, body_format: str
    ) -> bool | None: ...


class NotifySender(Pager):
    """One group of addresses: notified when an incident is confirmed, and when it has ended.

    Args:
        make: returns an empty notifier (default: apprise).
    """

    def __init__(
        self,
        target: NotifyTarget,
        settings: AlertsConfig,
        ledger: Ledger,
        site: str,
        make: Any = None,
    ) -> None:
        self.name = target.name
        self.types = target.types
        self.attempts_max = target.attempts_max
        self._target = target
        self._settings = settings
        self._ledger = ledger
        self._site = site
        self._redactor = Redactor(settings.redact)
        self._make: Callable[[], Notifier] = make or _apprise
        self._addresses = read_lines(target.url_file)
        #: Alert -> whether its last message was about its end.
        self._sent: dict[str, bool] = {}
        self._locks = weakref.WeakValueDictionary[str, asyncio.Lock]()
        for number, address in enumerate(self._addresses, 1):
            if not self._make().add(address):
                message = "is not an address that apprise supports"
                raise InputError(message, file=target.url_file, line=number)

    async def open(self) -> None:
        """Do nothing: apprise connects for each notification."""

    async def close(self) -> None:
        """Do nothing: there is no connection to close."""

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        if row.type == "test":
            title = f"Test from Outrider of {self._site}"
            page = Page(title=title, severity="info", body="This is only a test.", labels={})
            return await self._notify(page, row.id, set())
        # Each row of an incident sends all of its alerts, and after an outage all are due at once.
        async with self._locks.setdefault(row.incident, asyncio.Lock()):
            key = f"{self.name} {row.incident}"
            kept = await self._ledger.control(_PARTLY_SENT, key)
            before = msgspec.json.decode(kept.body, type=_Arrived).digests if kept else set()
            attempt = await self._send_alerts(row, arrived := set(before))
            if attempt.outcome == "accepted":
                arrived.clear()
            if arrived != before:
                body = msgspec.Raw(msgspec.json.encode(_Arrived(arrived)))
                seconds = _PARTLY_SENT_SECONDS if arrived else 0
                await self._ledger.put_control(
                    Control(kind=_PARTLY_SENT, key=key, body=body, seconds_left=seconds)
                )
            return attempt

    async def _send_alerts(self, row: OutboxRow, arrived: set[str]) -> Attempt:
        incident = await self._ledger.incident(row.incident)
        if incident is None:
            reason = "the ledger has no such incident any more"
            return Attempt(outcome="refused", reason=reason, reason_code="unknown_incident")
        attempt = _filtered("it has no alert that has begun or ended")
        # What earlier deliverers have sent; the ledger may lack this one's newest messages.
        sent: dict[str, bool] = {}
        for other in await self._ledger.list_rows(incident=row.incident):
            if other.target == self.name:
                for name, is_over in (other.detail.alerts or {}).items():
                    sent[name] = sent.get(name, False) or is_over
        failed = None
        work = await self.work_of(view := incident.view())
        for page in incident_pages(view, self._settings, self._site, self._redactor, work):
            name = alert_key(page)
            if why := self._target.why_unwanted(page.severity, page.labels.get("job", "")):
                attempt = attempt if attempt.reason_code == "accepted" else _filtered(why)
                continue
            if self._sent.get(name, sent.get(name)) != page.over:
                attempt = await self._notify(page, f"{name} {page.over}", arrived)
                self.note(failed or attempt)
                if attempt.outcome != "accepted":
                    failed = failed or attempt
                    continue  # the other addresses must get the next alert too
            self._sent[name] = sent[name] = page.over
            if len(self._sent) > _ALERTS_MAX:
                del self._sent[next(iter(self._sent))]
        return failed or dataclasses.replace(attempt, detail=ResultDetail(alerts=sent or None))

    async def _notify(self, page: Page, message: str, arrived: set[str]) -> Attempt:
        """Send a page to the addresses that lack it, and add those that accept it to `arrived`."""

        async def send(number: int, address: str) -> str:
            digest = hashlib.sha256(f"{message} {address}".encode()).hexdigest()[:12]
            why = "" if digest in arrived else await self._notify_one(page, address)
            if not why:
                arrived.add(digest)
            return why and f"address {number}: {why}"

        try:
            async with asyncio.timeout(self._target.timeout_seconds):
                sends = (send(*numbered) for numbered in enumerate(self._addresses, 1))
                refusals = list(filter(None, await asyncio.gather(*sends)))
        except TimeoutError:
            return no_answer(self._target.timeout_seconds)
        if refusals:
            return Attempt(outcome="retry", reason="; ".join(refusals), reason_code="unreachable")
        return Attempt(outcome="accepted", reason="notified", reason_code="accepted")

    async def _notify_one(self, page: Page, address: str) -> str:
        """Return why an address did not accept a page; empty: it did."""
        notifier = self._make()
        notifier.add(address)
        service = next(iter(notifier), None) if isinstance(notifier, Iterable) else None
        form = chat_format(service)
        title, body = fitted_text(page, service, form)
        if is_robot(service):
            return await post_to_robot(service, f"{title}\n{body}")
        prepare(service, page)
        kind = "success" if page.over else NOTIFY_TYPES.get(page.severity, "warning")
        sent = await notifier.async_notify(
            body=body, title=title, notify_type=kind, body_format=form.declared
        )
        return "" if sent else "did not accept the notification"


def _filtered(reason: str) -> Attempt:
    return Attempt(outcome="accepted", reason=f"not sent: {reason}", reason_code="not_wanted")


def _apprise() -> Notifier:
    try:
        import apprise
    except ModuleNotFoundError:
        message = "needs the package apprise: install outrider[notify]"
        raise InputError(message, key="alerts.notify") from None
    return cast(Notifier, apprise.Apprise())


def make_sender(target: NotifyTarget, around: SenderContext) -> NotifySender:
    """Return the sender of a table; this is the kind's entry point."""
    return NotifySender(target, around.settings, around.ledger, around.site)
