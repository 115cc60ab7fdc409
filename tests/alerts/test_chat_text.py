"""What the real apprise would post for a page with markup in a job's name. Nothing is sent."""

import json
import re
import shlex
import smtplib
from collections.abc import Iterator
from email import message_from_string
from types import SimpleNamespace
from unittest import mock

import pytest

from alerts.page_text import Page, _redacted
from alerts.redact import Redactor
from alerts.targets.notify import NotifySender
from outrider.base.shell_commands import COMMAND_IN_TEXT
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import NotifyTarget
from outrider.incidents.outage_text import restart_advice
from outrider.model.refusals import parse_refusal

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # apprise's own
SLACK = "slack://T0000000A/B0000000B/" + "c" * 24
DISCORD = f"discord://{'1' * 24}/{'t' * 64}"
TELEGRAM = "tgram://123456789:abcdefg_hijklmnop/100"
LINK = "https://console.invalid/#/incident/i1"
LINKS = ["[Runbook](https://example.org)"]
SLACK_MARKUP = ["<!channel>", "<@123>", "<https://example.org|Runbook>"]
TAGS = ['<a href="https://example.org">', '<at user_id="all">', "<users/all>", "<@123>"]
MENTIONS = ["@everyone", "@all", "&#64;all"]
EMPHASIS = ["**bold**", " _italic_", " `code`"]
EVERYTHING = [*LINKS, *SLACK_MARKUP, *TAGS, *MENTIONS]
NAME = " ".join(["job", *EVERYTHING, *EMPHASIS])
#: Address -> what is live there.
CHATS = {
    SLACK: SLACK_MARKUP,
    SLACK + "?blocks=yes": SLACK_MARKUP,
    SLACK + "?format=markdown": SLACK_MARKUP,
    DISCORD: EVERYTHING + EMPHASIS,
    DISCORD + "?format=markdown": EVERYTHING + EMPHASIS,
    TELEGRAM: TAGS + MENTIONS,
    TELEGRAM + "?format=markdown": EVERYTHING,
    "workflow://teams.invalid:443/wf1/sig1": EVERYTHING + EMPHASIS,
    "mmost://chat.invalid/3ccdd113474722377935511fc85d3dd4": EVERYTHING + EMPHASIS,
    "gchat://space/key/token": EVERYTHING,
    "feishu://abc123": EVERYTHING,
    "feishu://abc123?format=markdown": EVERYTHING,
    "lark://abcd-1234": EVERYTHING,
    "dingtalk://token1": EVERYTHING,
    "wecombot://key1": EVERYTHING,
    # Two that Outrider does not know by name.
    "wxteams://" + "a" * 80: EVERYTHING + EMPHASIS,
    "gotify://push.invalid/token": EVERYTHING,
}


def page(name: str, repeats: int = 1) -> Page:
    body = f"To bring it back: {restart_advice(name, '')}." + f"\n  log: {name}" * repeats
    links = {"Incident": LINK}
    return Page(
        title=f"Job {name} is down.", severity="critical", body=body, labels={}, links=links
    )


def texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from texts(item)


async def notify(folder, address: str, sent: Page) -> None:
    (path := folder / "urls").write_text(address)
    path.chmod(0o600)
    sender = NotifySender(
        NotifyTarget(name="n", url_file=str(path), timeout_seconds=60.0), AlertsConfig(), None, "c"
    )
    await sender._notify(sent, "row", set())


async def posted(folder, address: str, sent: Page) -> str:
    answer = SimpleNamespace(status_code=200, content=b'{"ok":true}', text="ok", headers={})
    with (
        mock.patch("requests.sessions.Session.request", return_value=answer) as request,
        mock.patch("alerts.targets.notify.post_to_robot", return_value="") as robot,
    ):
        await notify(folder, address, sent)
    if robot.called:
        return robot.call_args.args[1]
    return "\n".join(texts(json.loads(request.call_args.kwargs["data"])))


@pytest.mark.parametrize("address", CHATS)
async def test_markup_in_a_name_is_not_live(tmp_path, address: str) -> None:
    for markup in CHATS[address]:
        message = await posted(tmp_path, address, page(f"job {markup} end"))
        assert message.count("end") >= 3
        # Emphasis is text within a command, which is a span of code.
        assert markup not in (COMMAND_IN_TEXT.sub("", message) if markup in EMPHASIS else message)


@pytest.mark.parametrize("address", CHATS)
async def test_an_ordinary_command_and_the_link_arrive_whole(tmp_path, address: str) -> None:
    message = await posted(tmp_path, address, page("my_run 3"))
    assert "`outrider restart 'my_run 3'`" in message
    assert LINK in message


@pytest.mark.slow(quick=[SLACK, TELEGRAM, "wecombot://key1"])
@pytest.mark.parametrize("address", CHATS)
async def test_a_page_that_escapes_make_too_long_keeps_its_link(tmp_path, address: str) -> None:
    assert LINK in await posted(tmp_path, address, page("<a> & *b*", repeats=5000))


async def test_programs_get_the_text_as_it_is(tmp_path) -> None:
    assert page(NAME).body in await posted(tmp_path, "json://hook.invalid/", page(NAME))


@pytest.mark.parametrize("option", ["", "?format=html"])
async def test_mail_has_no_markup_of_a_name(tmp_path, option: str) -> None:
    with mock.patch.object(smtplib, "SMTP") as server:
        await notify(tmp_path, f"mailto://user:pass@mail.invalid{option}", page(NAME))
    mail = message_from_string(server.return_value.sendmail.call_args.args[2])
    parts = {part.get_content_type(): part.get_payload(decode=True) for part in mail.walk()}
    assert b"example.org" in parts["text/html" if option else "text/plain"]
    assert b"<a href" not in parts.get("text/html", b"")


@pytest.mark.parametrize("name", ["token='; echo MARK #", "x token=", "plain name"])
def test_redaction_leaves_no_command_with_broken_quotes(name: str) -> None:
    text = _redacted(restart_advice(name, "", parse_refusal(f"maintenance of {name}")), Redactor())
    commands = re.findall(r"`(outrider [^`]*)", text)
    assert [shlex.split(command)[-1] for command in commands] == (
        [] if "token" in name else [name] * 2
    )
