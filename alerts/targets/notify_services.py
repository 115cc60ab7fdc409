"""What apprise leaves to its caller: each service's limit, one alert for an incident, refusals.

Sources: PagerDuty, "Events API v2" (`summary`, `dedup_key`); DingTalk, "Custom robot"; WeCom,
"Group robot". The last two answer 200 to a message that they refuse, and apprise reads only the
status.
"""

import hashlib
from typing import Any, Final
from urllib.parse import unquote

import aiohttp
import msgspec

from alerts.page_text import Page
from alerts.sender import read_text
from outrider.protocol.wire import UNREADABLE

_PAGERDUTY: Final = "NotifyPagerDuty"
_DINGTALK: Final = "NotifyDingTalk"
_WECOM: Final = "NotifyWeComBot"
_SUMMARY_BYTES_MAX: Final = 1024
_CUT: Final = ".."


class _RobotAnswer(msgspec.Struct):
    errcode: int
    errmsg: str = ""


def fitted_body(page: Page, service: Any) -> str:
    """Return the text below the title, cut so that title and links fit the service's limit.

    Args:
        service: apprise's object for an address; None: no limit is known.
    """
    links = "".join(f"\n{name}: {url}" for name, url in page.links.items())
    limit = int(getattr(service, "body_maxlen", 0))
    if type(service).__name__ == _PAGERDUTY:
        limit = _SUMMARY_BYTES_MAX
    # Some count characters and some bytes, and some the title too.
    room = limit - len(f"{page.title}\r\n{links}".encode())
    body = page.body.encode()
    if not limit or len(body) <= room:
        return page.body + links
    return body[: max(0, room - len(_CUT))].decode(errors="ignore") + _CUT + links


def prepare(service: Any, page: Page) -> None:
    """Set up apprise's object for one page. PagerDuty gets one alert, which the end resolves."""
    if service is not None and service.overflow_mode == "upstream":
        service.overflow_mode = "truncate"  # for a title that is too long by itself
    if type(service).__name__ == _PAGERDUTY and "incident" in page.labels:
        name = f"{page.labels['cluster']}/{page.labels['incident']}"
        service.dedup = f"outrider-{hashlib.sha256(name.encode()).hexdigest()[:32]}"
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
                ssl=bool(service.verify_certificate),
                allow_redirects=False,
            ) as answer,
        ):
            if answer.status != 200:
                return f"status {answer.status}"
            found = msgspec.json.decode(await read_text(answer), type=_RobotAnswer)
    except (aiohttp.ClientError, OSError, *UNREADABLE) as error:
        return type(error).__name__  # its text may contain the address, which is a secret
    return f"error {found.errcode}: {found.errmsg[:200]}" if found.errcode else ""
