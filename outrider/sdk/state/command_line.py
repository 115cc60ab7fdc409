"""Compare the command lines of two starts without storing or printing a value.

Any argument may hold a secret, so a snapshot has salted digests only. Each argument has two: one of
its text without the parts that may be credentials, and a short one of all of it. A difference in
the first is another run. A difference in the second alone is a rotated credential.

What may be a credential is recognized by its form, under any name: text that is not made of words,
numbers and paths, and the user and password in a URL. The last word of a name counts too.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

#: Options that differ between two starts of one run.
_PER_START_KEY: Final = re.compile(
    r"(?:local|node|global|machine)_?rank|rank|master_(?:addr|address|port)|dist_url"
    r"|init_method|rdzv\w*|(?:auto_?)?resume\w*"
)
#: Names of secrets. Not even a digest is stored: that of a weak password could be searched for.
_SECRET: Final = re.compile(r"[\w.]*(?:token|secret|password|passwd|passphrase|api_?key)")
#: Names of what is often a credential.
_CREDENTIAL: Final = re.compile(
    r"[\w.]*(?:key|auth|authorization|credentials?)|(?:[\w.]*[_.])?(?:pass|pwd?|creds?|login|pin)"
)
_OPTION: Final = re.compile(r"--[a-z][a-z\d_.-]*|-[A-Za-z]")
_USER_IN_URL: Final = re.compile(r"(?<=://)(?:[^\s/:]*:\S*|[^\s/]*)@")
#: A signed URL has a date beside its signature, and both change.
_SIGNED_QUERY: Final = re.compile(r"""(?i)\?(?:[^\s?"']*[&-])?sig(?:nature)?=[^\s"']*""")
_SEPARATORS: Final = re.compile(r"""([\s,;&?=:"'{}()\[\]]+)""")
#: A word, perhaps with a short number (`resnet50`, `DeepSeek`, `8x7B`), or a number.
_WORD: Final = re.compile(
    r".{0,4}|(?:[a-z]{1,20}|[A-Z]{1,4}[a-z]{0,15}|(?:[A-Z][a-z]{2,15}){2,4})"
    r"(?:(?:\d{1,3}x)?\d{1,4}[a-zA-Z]?)?"
    r"|\d{1,19}(?:[eE]\d*|[a-zA-Z]{1,3})?"
)
_WORD_BREAKS: Final = re.compile(r"[-_./+]")
_PATH: Final = re.compile(r"(?:\.{1,2}|~|/[a-z_]+\d{0,2})/.*|[\w./-]+\.[a-z]{2,11}")
_HIDDEN: Final = "*"
_ARGUMENTS_MAX: Final = 256
_SETTING_DIGEST_BYTES: Final = 6
#: Enough to notice a rotation, and too few to tell which of many guesses is the value.
_WHOLE_DIGEST_BYTES: Final = 2


class Argument(NamedTuple):
    """One value of a command line, or an option without one.

    Attributes:
        label: what a message may call it: the option's name, or its position.
        setting: name and value, without what may be a credential.
    """

    label: str
    setting: str
    whole: str


class CommandLineChanges(NamedTuple):
    """`settings`: how the command line differs; empty: it does not. `credentials`: their labels."""

    settings: str
    credentials: list[str]


def parse(words: Sequence[str]) -> list[Argument]:
    """Return the arguments that identify a run, from the words after the script's name."""
    found: list[Argument] = []
    option = ""
    kept = list(kept_words(words))
    for index, (position, word) in enumerate(kept):
        name, equals, value = word.partition("=")
        if _is_option(word):
            option = "" if equals else name
            if equals or index + 1 == len(kept) or _is_option(kept[index + 1][1]):
                found.append(_argument(name, name, value))
        elif not option and value.strip("=") and _is_name(name):
            found.append(_argument(name, name, value))
        else:
            found.append(_argument(option or f"argument {position}", option, word))
            if _names_credential(option):  # it has one value
                option = ""
    if rest := found[_ARGUMENTS_MAX:]:
        _, settings, wholes = map("\0".join, zip(*rest, strict=True))
        found[_ARGUMENTS_MAX:] = [Argument("one of the last arguments", settings, wholes)]
    return found


def digests(arguments: Iterable[Argument], salt: str) -> list[str]:
    """Return what a snapshot stores of each argument."""
    return [
        f"{_digest(argument.setting, salt, _SETTING_DIGEST_BYTES)}"
        f".{_digest(argument.whole, salt, _WHOLE_DIGEST_BYTES)}"
        for argument in arguments
    ]


def compare(saved: Sequence[str], salt: str, arguments: Sequence[Argument]) -> CommandLineChanges:
    """Return how these arguments differ from those whose `digests` were saved."""
    here = digests(arguments, salt)
    settings_before, settings = (
        [digest.partition(".")[0] for digest in digests] for digests in (saved, here)
    )
    if settings == settings_before:
        pairs = zip(arguments, saved, here, strict=True)
        return CommandLineChanges(
            "", list(dict.fromkeys(argument.label for argument, was, now in pairs if was != now))
        )
    new = dict.fromkeys(
        argument.label
        for argument, setting in zip(arguments, settings, strict=True)
        if setting not in settings_before
    )
    if new:
        return CommandLineChanges(f"the command line differs in {', '.join(new)}", [])
    if len(here) < len(saved):
        return CommandLineChanges("the command line had further arguments", [])
    return CommandLineChanges("the command line had these arguments in another order or number", [])


def kept_words(words: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yield position and text of the words, except options that are left out and their values."""
    takes_value = False
    for position, word in enumerate(words, 1):
        name, equals, _ = word.partition("=")
        key = _normalized(name)
        if takes_value and not (word.startswith("-") and (_is_option(word) or _is_setting(name))):
            takes_value = False
        elif (equals or word.startswith("-")) and (
            _PER_START_KEY.fullmatch(key) or _SECRET.fullmatch(key)
        ):
            takes_value = not equals
        else:
            takes_value = False
            yield position, word


def _normalized(name: str) -> str:
    return name.lstrip("-+").replace("-", "_").lower()


def _is_option(word: str) -> bool:
    """Return whether a word names an option. A secret may begin with dashes too."""
    name = word.partition("=")[0]
    return bool(_OPTION.fullmatch(name)) or (name.startswith("--") and _is_setting(name))


def _is_name(text: str) -> bool:
    return bool(re.fullmatch(r"[-+~]*[A-Za-z_][\w./-]*", text)) and _is_setting(text.lower())


def _names_credential(name: str) -> bool:
    key = _normalized(name)
    return bool(_SECRET.fullmatch(key) or _CREDENTIAL.fullmatch(key))


def _argument(label: str, name: str, value: str) -> Argument:
    shown = _HIDDEN if _names_credential(name) else _without_credentials(value)
    return Argument(label, f"{name}\0{shown}", f"{name}\0{value}")


def _without_credentials(value: str) -> str:
    """Hide the fields of a value (a list, JSON, a URL) that may be credentials."""
    parts = _SEPARATORS.split(_SIGNED_QUERY.sub("", _USER_IN_URL.sub("", value)))
    fields: list[str] = []
    for index in range(0, len(parts), 2):
        field = parts[index]
        is_assigned = index > 0 and bool({"=", ":"} & set(parts[index - 1]))
        if is_assigned and _names_credential(parts[index - 2]):
            field = _HIDDEN
        elif field.startswith("//"):
            if index and parts[index - 2].lower() in ("http", "https"):  # a webhook's path is a key
                host, *path = field[2:].split("/")
                field = "/".join(
                    [host, *(segment if _is_setting(segment) else _HIDDEN for segment in path)]
                )
        elif not (_is_setting(field) or _PATH.fullmatch(field)):
            field = _HIDDEN
        if field and not (field == _HIDDEN and fields[-1:] == [_HIDDEN]):
            fields.append(field)
    return "\0".join(fields)


def _is_setting(text: str) -> bool:
    """Return whether a text consists of words and numbers. A UUID does not."""
    words = _WORD_BREAKS.split(text)
    return all(map(_WORD.fullmatch, words)) and not re.search(r"(?i)(?:[0-9a-f]{4}-){4}", text)


def _digest(text: str, salt: str, size_bytes: int) -> str:
    data = f"{salt}\0{text}".encode(errors="surrogateescape")
    return hashlib.blake2b(data, digest_size=size_bytes).hexdigest()
