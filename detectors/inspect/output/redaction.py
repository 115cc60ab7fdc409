"""Remove host names, addresses, users, paths and secrets from the lines of a log.

Names that the log's prefixes show are removed wherever they occur. Everything else is matched by
pattern, and ambiguous words are removed.
"""

import re
from collections.abc import Iterable
from typing import Final

from outrider.parsers.text.prefixes import origin

_SENSITIVE_NAME: Final = (
    r"[\w.-]{0,40}(?:key|token|secret|passw(?:or)?d|pwd|auth|credential)[\w.-]{0,40}"
)
_NO_EXCEPTION: Final = r"(?<![\w.-])(?![\w.]*(?:Error|Exception)\b)"
_VALUE: Final = r"""(?:"[^"]*"|'[^']*'|(?:(?:Bearer|Basic) )?[^\s,;]+)"""
#: Words with a slash that are no relative path: `NET/IB`, a rate, and the text of an errno.
_NO_PATH: Final = r"(?![A-Z]+/[A-Z]+\b(?![./-])|\w{1,6}/s\b|Input/output)"
_IPV6_OR_MAC: Final = r"(?:(?:[0-9a-f]{1,4}:){4,}|(?:[0-9a-f]{1,4}:)+:)[0-9a-f:]*[0-9a-f]"
#: Names of classes and functions are long too, but made of words.
_NO_CAMEL_CASE: Final = r"(?![A-Za-z]{0,6}(?:[A-Z][a-z]+)+\b)"
#: Top-level domains; of those with two letters, some are more often a file or a module.
_DOMAIN: Final = (
    r"(?:com|org|net|edu|gov|cloud|local|internal|lan|svc|cluster"
    r"|(?!py|so|cc|cu|pt|sh|nn|fx)[a-z]{2})"
)
#: Words with a number that name a type, an architecture, a rank or glog's day, not a machine.
_NO_TERM: Final = r"(?!(?:b?f(?:p|loat)?|u?int|tf|complex|cu|gfx|utf|sha|rank|[ahvewi])-?\d{1,7}\b)"
#: Pattern and replacement, in order.
_FORMS: Final = (
    (r"\b[a-z][\w+.-]{1,20}://\S+", "<url>"),
    (rf"""(?i){_NO_EXCEPTION}({_SENSITIVE_NAME}['"]? ?[=:] ?){_VALUE}""", r"\1<secret>"),
    (rf"(?i)(--{_SENSITIVE_NAME} |\bBearer ){_VALUE}", r"\1<secret>"),
    (r"[\w.+-]+@[\w.-]+", "<user>@<host>"),
    (r"(?i)\b(user(?:name)?[=:] ?|(?:for|as|by) user )\S+", r"\1<user>"),
    (r"""(['"])(?:~|\.{0,2}/|[A-Za-z]:\\)[^'"]*\1""", "<path>"),
    (r"""(?<![\w<])(?:~|\.{0,2}|[A-Za-z]:)[/\\][^\s'"(),:]+""", "<path>"),
    (rf"(?<![\w.-]){_NO_PATH}[\w.-]*[A-Za-z][\w.-]*(?:/[\w.=-]+)+", "<path>"),
    (r"\b\d{1,3}(?:\.\d{1,3}){3}\b", "<address>"),
    (rf"(?i)(?<![\w:]){_IPV6_OR_MAC}\b", "<address>"),
    (r"(?i)\b(?:GPU-)?[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "<id>"),
    (rf"\b{_NO_CAMEL_CASE}\w*?[A-Za-z\d+]{{20,}}\w*", "<secret>"),
    (rf"(?<![\w.-])[\w-]+(?:\.[\w-]+)*\.{_DOMAIN}\b(?![\w(]|\.\w)", "<host>"),
    (rf"(?i)(?<![\w<-]){_NO_TERM}[a-z][a-z\d-]*(?:-\d|\d\d)[a-z\d-]*\b(?<!c10d)", "<host>"),
)
#: A known name may contain dots and hyphens, or be a part of a longer one.
_WORDS: Final = (r"(?<![<\w])\w[\w.-]*\w", r"(?<![<\w])\w[\w-]*", r"(?<![<A-Za-z\d])[A-Za-z\d]+")
#: Where a log shows the name of a user or of a machine.
_USER: Final = re.compile(r"/(?:home|[Uu]sers?)/([\w.-]{2,40})/|\b([\w.-]{2,40})@[\w.-]{2,63}[: ]")
_HOST: Final = re.compile(r"(?:\w@|srun: error: |host +: )([\w.-]{2,63})")


class LogRedactor:
    """Redacts the lines of one input.

    Args:
        lines: lines of the input, in which names of users and machines are looked for.
        hosts: further names of machines.
    """

    def __init__(self, lines: Iterable[str], hosts: Iterable[str]) -> None:
        self._names: dict[str, str] = {}
        for line in lines:
            self._learn((name for names in _USER.findall(line) for name in names), "<user>")
            self._learn(_HOST.findall(line), "<host>")
            self._learn([origin(line).node or ""], "<host>")
        self._learn(hosts, "<host>")

    def _learn(self, names: Iterable[str], replacement: str) -> None:
        for name in filter(None, names):
            self._names[name.lower()] = replacement
            if name[0].isalpha():
                self._names[name.lower().partition(".")[0]] = replacement

    def redact(self, line: str) -> str:
        """Return a line with a placeholder such as `<host>` for each such name."""
        for pattern, replacement in _FORMS:
            line = re.sub(pattern, replacement, line)
        for word in _WORDS:
            line = re.sub(word, lambda match: self._names.get(match[0].lower(), match[0]), line)
        return line
