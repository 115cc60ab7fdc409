"""Per-service handling that apprise lacks: length limits, deduplication, rejected messages.

Sources: PagerDuty, "Events API v2" (`summary`, `dedup_key`); DingTalk, "Custom robot"; WeCom,
"Group robot". The last two answer 200 to a message that they refuse, and apprise reads only the
status.
"""

import hashlib
from bisect import bisect_right
from typing import Any, Final
from urllib.parse import unquote

import aiohttp
import msgspec

from alerts.page_text import Page
from alerts.sender import read_text
from alerts.targets.chat_text import ChatFormat, escape, escape_link
from outrider.base.system.tls import system_context
from outrider.protocol.wire import UNREADABLE

_PAGERDUTY: Final = "NotifyPagerDuty"
_DINGTALK: Final = "NotifyDingTalk"
_WECOM: Final = "NotifyWeComBot"
_SUMMARY_BYTES_MAX: Final = 1024
_CUT: Final = ".."
#: Room for what apprise puts around a title that it makes the first line.
_TITLE_MARKUP_BYTES: Final = 16


class _RobotAnswer(msgspec.Struct):
    errcode: int
    errmsg: str = ""


def fitted_text(page: Page, service: Any, form: ChatFormat) -> tuple[str, str]:
    """Return title and body, escaped, and cut so that title and links fit the service's limit.

    Args:
        service: apprise's object for an address; None: no limit is known.
    """
    links = "".join(f"\n{name}: {url}" for name, url in page.links.items())
    limit = int(getattr(service, "body_maxlen", 0))
    if type(service).__name__ == _PAGERDUTY:
        limit = _SUMMARY_BYTES_MAX
    title = escape(page.title, form.title)

    def body(length: int) -> str:
        shown = page.body if length == len(page.body) else page.body[:length] + _CUT
        return escape(shown, form.body) + escape_link(links, form.body)

    def size(length: int) -> int:
        # Some count characters and some bytes, and some the title too.
        text = f"{title}\r\n{body(length)}"
        converted = service.dialect_convert(text, form.declared)
        return max(len(text.encode()), len(converted.encode()))

    room = limit - _TITLE_MARKUP_BYTES
    length = len(page.body)
    if limit and size(length) > room:
        length = max(0, bisect_right(range(length), room, key=size) - 1)
    return title, body(length)


def alert_key(page: Page) -> str:
    """Return what tells a page's alert from all others. One of a release up to 0.3 has no start."""
    name = f"{page.labels['cluster']}/{page.labels['incident']}"
    return f"{name}/{page.severity}" if "standing" in page.labels and page.since else name


def prepare(service: Any, page: Page) -> None:
    """Set up apprise's object for one page. PagerDuty gets one alert, which the end resolves."""
    if service is not None and service.overflow_mode == "upstream":
        service.overflow_mode = "truncate"  # for a title that is too long by itself
    if type(service).__name__ == _PAGERDUTY and "incident" in page.labels:
        service.dedup = f"outrider-{hashlib.sha256(alert_key(page).encode()).hexdigest()[:32]}"
        service.action = "resolve" if page.over else "trigger"
        service.details = {**service.details, "page": page.body, **page.links}
        service.click = service.click or page.links.get("Incident")


def is_robot(service: Any) -> bool:
    """Return whether `post_to_robot` has to send to this service, in place of apprise."""
    return type(service).__name__ in (_DINGTALK, _WECOM)


async def post_to_robot(service: Any, text: str) -> str:
    """Send a text to DingTalk or WeCom; return why it was not accepted, or nothing."""
    message: dict[str, object] = {"msgtype": "text", "text": {"content": text}}
    query = {}
    if type(service).__name__ == _WECOM:
        url = service.api_url
    else:
        url = service.notify_url.format(token=service.token)
        message["at"] = {"atMobiles": service.targets, "isAtAll": False}
        if service.secret:
            timestamp, signature = service.get_signature()
            query = {"timestamp": timestamp, "sign": unquote(signature)}
    try:
        # As apprise does: a site may reach these services through a proxy only.
        async with (
            aiohttp.ClientSession(trust_env=True) as session,
            session.post(
                url,
                json=message,
                params=query,
                ssl=system_context() if service.verify_certificate else False,
                allow_redirects=False,
            ) as answer,
        ):
            if answer.status != 200:
                return f"status {answer.status}"
            found = msgspec.json.decode(await read_text(answer), type=_RobotAnswer)
    except (aiohttp.ClientError, OSError, *UNREADABLE) as error:
        return type(error).__name__  # its text may contain the address, which is a secret
    return f"error {found.errcode}: {found.errmsg[:200]}" if found.errcode else ""
