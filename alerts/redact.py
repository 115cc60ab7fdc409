"""Redact secrets from outgoing text: built-in rules first, then the site's."""

import json
import re
from typing import Any, Final

from outrider.config.alerts import Redaction

_NAMES: Final = r"(?:password|passwd|secret|token|api[_-]?key|access[_-]?key)"
#: Built-in rules: values named as secrets (`name=value`, JSON, command options), bearer tokens,
#: credentials in URLs, AWS access key ids. The name is kept, the value is replaced.
#: Others write the text that is searched, so no pattern may need more than linear time:
#: no repetition before the part that must match.
BUILT_IN: Final = (
    (
        rf"(?i)({_NAMES}\\?[\"']?\s*[=:]\s*)(\"(?:[^\"\\]|\\.)*\"|'(?:[^'\\]|\\.)*'|\S+)",
        r"\1[redacted]",
    ),
    (rf"(?i)(--(?:[\w-]{{0,40}}[_-])?{_NAMES}\s+)([^\s-]\S*)", r"\1[redacted]"),
    (r"(?i)\b(bearer|basic)\s+[A-Za-z0-9._~+/=-]{8,}", r"\1 [redacted]"),
    (r"(?i)(\b[a-z][a-z0-9+.-]{0,30}://)[^\s/:@]+:[^\s/@]+@", r"\1[redacted]@"),
    (r"\b(?:AKIA|ASIA)[A-Z0-9]{16}\b", "[redacted]"),
)
#: Longest text that is searched, characters; the rest is cut off. A log line may have 10 MB.
TEXT_MAX: Final = 4000
#: Fields of a webhook's body with free text. Schedulers need the others unchanged.
TEXT_FIELDS: Final = ("explanation", "reason")


class Redactor:
    """Applies the rules to texts, and to every text inside a structure."""

    def __init__(self, rules: tuple[Redaction, ...] = ()) -> None:
        self._rules = [(re.compile(pattern), to) for pattern, to in BUILT_IN]
        self._rules += [(re.compile(rule.pattern), rule.to) for rule in rules]

    def text(self, text: str) -> str:
        """Return `text` without secrets, cut to `TEXT_MAX`."""
        if len(text) > TEXT_MAX:
            text = text[:TEXT_MAX] + f".. ({len(text) - TEXT_MAX} characters more)"
        for pattern, to in self._rules:
            text = pattern.sub(to, text)
        return text

    def body(self, body: str) -> str:
        """Return a webhook's body with its free texts redacted."""
        try:
            message = json.loads(body)
            data = message["data"]
        except ValueError, KeyError, TypeError:
            return body
        clean = {
            name: self.text(data[name]) for name in TEXT_FIELDS if isinstance(data.get(name), str)
        }
        if all(data[name] == value for name, value in clean.items()):
            return body
        return json.dumps({**message, "data": {**data, **clean}}, separators=(",", ":"))

    def within(self, value: Any) -> Any:
        """Return the same structure with every text redacted, except dictionary keys."""
        match value:
            case str():
                return self.text(value)
            case dict():
                return {key: self.within(item) for key, item in value.items()}
            case list() | tuple():
                return [self.within(item) for item in value]
            case _:
                return value
