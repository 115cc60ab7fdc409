"""Apply the site's redaction rules to outgoing text.

Agents remove secrets. Their shapes are searched here too, for text that has passed no agent of this
release: answers of schedulers and receivers, operators' notes, and stored incidents.
"""

import json
import re
from typing import Any, Final

from outrider.base.redaction import redact
from outrider.config.alerts import Redaction

#: Fields of a webhook's body with free text. Schedulers need the others unchanged.
TEXT_FIELDS: Final = ("explanation", "reason")


class Redactor:
    """Applies the rules to texts, and to every text inside a structure."""

    def __init__(self, rules: tuple[Redaction, ...] = ()) -> None:
        self._rules = [(re.compile(rule.pattern), rule.to) for rule in rules]

    def text(self, text: str) -> str:
        """Return `text` without secrets, cut to `TEXT_MAX`."""
        text = redact(text)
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
