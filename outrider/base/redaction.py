"""Remove secrets from text that programs have written: by their shape, and by their values."""

import functools
import re
from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import quote

REDACTED: Final = "[redacted]"
#: Longest text that is kept, characters; the rest is cut off. A log line may have 10 MB.
TEXT_MAX: Final = 4000
#: Secret variables of one process that are kept, and the characters of each.
VALUES_MAX: Final = 32
VALUE_CHARS_MAX: Final = 1024
#: A shorter value, or a shorter beginning of one, is likely to be an ordinary word too.
VALUE_CHARS_MIN: Final = 8

_NAMES: Final = (
    r"(?:password|passwd|passphrase|secret|token|(?:api|access|account|secret|private)[_-]?key)"
)
_NEW: Final = r"(?!\[redacted\])"
#: Hugging Face, GitHub, GitLab, OpenAI and Anthropic, Slack, Weights & Biases, NVIDIA, PyPI, npm,
#: Google, Docker, Vault, Outrider's webhooks, and JSON web tokens.
_PREFIXES: Final = (
    r"hf_(?=[A-Za-z0-9]{20})|gh[pousr]_|github_pat_|gl(?:pat|dt|rt)-|sk-|xox[abeprs]-|wandb_v1_"
    r"|nvapi-|pypi-Ag|npm_(?=[A-Za-z0-9]{20})|AIza|ya29\.|dckr_pat_|hvs\.|whsec_|eyJ"
)
#: Group 1 is kept, the rest is replaced. Others write the text that is searched, so no pattern
#: may need more than linear time: no unbounded repetition before the part that must match.
_SHAPES: Final = (
    r"(-----BEGIN [A-Z ]{0,30}PRIVATE KEY-----)(?:[^-]|-(?!--))+",
    rf"(?i)({_NAMES}\\?[\"']?\s*[=:]\s*+){_NEW}(?:\"(?:[^\"\\]|\\.)*\"|'(?:[^'\\]|\\.)*'|\S+)",
    rf"(?i)(--(?:[\w-]{{0,40}}[_-])?{_NAMES}(?:\s+|[\"'], [\"'])){_NEW}[^\s-]\S*",
    r"(_KEY=)[\w/+-]{20,}",
    r"(\bcurl\b.{0,200}?(?:-u|--user)[ '\",]+)[^\s:]{1,64}:\S+",
    r"(?i)(\b(?:bearer\s+|authorization\W{1,4}(?:token|apikey|key)\s+|basic\s+(?![a-z]+\b(?!=))))[A-Za-z0-9._~+/=-]{8,}",
    r"(://)(?:[^\s/]+|[^\s/:]+:(?!\d+/)\S{1,128}?)(?=@)",
    r"(hooks\.slack\.com/\w{1,20}/|discord\.com/api/webhooks/)[\w/-]+",
    r"(?i)((?:[?&;]|%26)(?:[\w-]{0,20}(?:signature|credential)|sig|key)(?:=|%3D))[^\s&\"']+",
    rf"()(?<![\w-])(?:{_PREFIXES})[\w.-]{{12,}}",
    r"()\b(?:AKIA|ASIA)[A-Z0-9]{16}\b",
)
_VARIABLE_NAMES: Final = (
    r"(?i)(?:token|secret|pass(?:word|wd|phrase)|(?:^|_)(?:pass|auth|pat)|_pwd|(?:api|access)_?key"
    r"|(?P<maybe>key|credentials?))_?\d*$"
)
#: Many variables that end in KEY name a column or a field. Keys of services are longer.
_KEY_CHARS_MIN: Final = 20


def secret_values(environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return the values of the variables whose names say that they are secrets."""
    values = {
        value[:VALUE_CHARS_MAX]
        for name in list(environment)  # another thread may change it
        if (found := re.search(_VARIABLE_NAMES, name))
        and len(value := environment.get(name, "").strip())
        >= (_KEY_CHARS_MIN if found["maybe"] else VALUE_CHARS_MIN)
    }
    return tuple(sorted(values)[:VALUES_MAX])


def redact(text: str, values: Iterable[str] = ()) -> str:
    """Return a text without secrets, cut to `TEXT_MAX`.

    Args:
        values: known secrets. The beginning of one is removed too where the text ends in it,
            because the text may have been cut.
    """
    more = len(text) - TEXT_MAX
    text = text[:TEXT_MAX]
    # In a URL, a value's `/`, `+` and `=` are escaped.
    forms = {form for value in values for form in (value, quote(value, safe="", errors="replace"))}
    for value in sorted(forms, key=len, reverse=True):
        text = text.replace(value, REDACTED)
        start = text.rfind(value[:VALUE_CHARS_MIN])
        if start >= 0 and value.startswith(text[start:]):
            text = text[:start] + REDACTED
    for shape in _shapes():
        text = shape.sub(rf"\1{REDACTED}", text)
    return f"{text}.. ({more} characters more)" if more > 0 else text


@functools.cache
def _shapes() -> list[re.Pattern[str]]:
    return [re.compile(shape) for shape in _SHAPES]
