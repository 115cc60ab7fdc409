"""Escape a notification for a chat service, so that names and log lines are not read as markup.

A page is plain text. Given that format, apprise escapes it for Slack and for services that take
HTML. It leaves mentions alone, and also the markup that Discord, Mattermost, Feishu or WeCom read
in "text". There an invisible character breaks up whatever could begin a mention, a tag or a link.
That is the default, so it also holds for a service that is not named here.

Sources: apprise 2.4 (`NotifyBase.resolve_format`, `conversion`, and each plugin's `send`).
"""

import html
import re
from dataclasses import dataclass
from typing import Any, Final, Literal

from outrider.base.shell_commands import COMMAND_IN_TEXT, without_characters

#: Services that show text as it is, or for which apprise escapes all that is live.
_SHOW_TEXT: Final = frozenset(
    {"NotifyEmail", "NotifyForm", "NotifyJSON", "NotifyPagerDuty", "NotifySlack", "NotifyXML"}
)
#: Services to which apprise sends "text", and which render it as Markdown.
_RENDER_MARKDOWN: Final = frozenset({"NotifyDiscord", "NotifyMattermost", "NotifyZulip"})
#: Services whose separate title is Markdown too: the cards of Teams, and Discord.
_MARKDOWN_TITLES: Final = frozenset({"NotifyWorkflows", "NotifyDiscord"})
_ZERO_WIDTH_SPACE: Final = "\u200b"
_MENTION: Final = re.compile(r"@(?=\S)")
_MENTION_TAG_OR_LINK: Final = re.compile(r"[@<](?=\S)|\](?=[(\[])|&(?=#?\w+;)")
#: An underscore within a word begins no emphasis.
_MARKDOWN: Final = re.compile(r"[\\`*~|<>]|(?<![^\W_])_|_(?![^\W_])")
#: A command gets escapes of the shell for these: an invisible character would be copied with it.
_LIVE_IN_COMMANDS: Final = "@<>]&*~|"

Markup = Literal["none", "tags", "markdown", "html"]


@dataclass(frozen=True, slots=True)
class ChatFormat:
    """How to write for one service.

    Attributes:
        declared: the format of the result, for apprise.
        body, title: the markup that the service reads in each.
    """

    declared: str
    body: Markup
    title: Markup


def chat_format(service: Any) -> ChatFormat:
    """Return the format of apprise's object for an address; None stands for plain text."""
    kind = type(service).__name__
    declared = "text" if service is None else str(service.resolve_format("text").value)
    if service is None or (declared == "text" and kind in _SHOW_TEXT):
        return ChatFormat(declared, "none", "none")
    body: Markup = "tags"
    if declared == "html":
        body = "html"
    elif declared == "markdown" or kind in _RENDER_MARKDOWN:
        body = "markdown"
    # Where a service has no titles, apprise makes the title the first line of the body.
    if service.title_maxlen <= 0 or kind in _MARKDOWN_TITLES:
        return ChatFormat(declared, body, body)
    return ChatFormat(declared, body, "none" if kind in _SHOW_TEXT else "tags")


def escape(text: str, markup: Markup) -> str:
    """Return text that reads the same where this markup is live. Its commands do the same."""
    if markup == "none":
        return text
    parts = COMMAND_IN_TEXT.split(text)
    parts[::2] = [_prose(part, markup) for part in parts[::2]]
    parts[1::2] = [_command(part, markup) for part in parts[1::2]]
    return escape_link("".join(parts), markup)


def escape_link(text: str, markup: Markup) -> str:
    """Return text whose links must stay whole, such as the site's own addresses."""
    return html.escape(text, quote=False).replace("\n", "<br/>") if markup == "html" else text


def _command(command: str, markup: Markup) -> str:
    safe = without_characters(command, _LIVE_IN_COMMANDS)
    # A log line may only look like a command.
    return safe if set(safe).isdisjoint(_LIVE_IN_COMMANDS) else _prose(command, markup)


def _prose(text: str, markup: Markup) -> str:
    live = _MENTION if markup == "html" else _MENTION_TAG_OR_LINK
    text = live.sub(rf"\g<0>{_ZERO_WIDTH_SPACE}", text)
    return _MARKDOWN.sub(r"\\\g<0>", text) if markup == "markdown" else text
