"""Compare the command lines of two starts without storing or printing a value.

Any argument may hold a secret, so a snapshot has salted digests only. Every argument counts, except
those that differ between two starts of one run, and secrets under their well-known names.
"""

import contextlib
import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

#: Options that differ between two starts of one run.
_PER_START_KEY: Final = re.compile(
    r"(?:local|node|global|machine)_?rank|rank|master_(?:addr|address|port)|dist_url"
    r"|rdzv\w*|(?:auto_?)?resume\w*"
)
#: Names of secrets. A digest of a password would let its reader test guesses, so any name for one
#: counts. That of a token or key would not, and these words also name settings (`--eos_token`).
_SECRET: Final = re.compile(
    r"(?:\w+\.)*(?:(?:(?:hf|hub|push_to_hub|use_auth|auth|access|api|aws_session)_)?token"
    r"|secret_key|wandb_key|(?:\w+_)?api_?key|aws_access_key_id|aws_secret_access_key)"
    r"|[\w.]*pass_?(?:word|wd|phrase|code)[\w.]*|(?:[\w.]*[_.])?(?:pwd?|secret|creds?|credentials?)"
    r"|(?:[\w.]*(?:db|sql|redis|admin|root|user|login|auth|proxy|smtp|mail|ftp|ssh)[_.]?)?pass"
)
#: What else the formats before 6 have left out.
_NOT_IN_FORMAT_5: Final = re.compile(
    r"init_method|[\w.]*(?:token|secret|password|passwd|passphrase|api_?key)"
)
_ONE_VALUE_IN_FORMAT_5: Final = re.compile(
    r"[\w.]*(?:key|auth|authorization|credentials?)|(?:[\w.]*[_.])?(?:pass|pwd?|creds?|login|pin)"
)
_OPTION: Final = re.compile(r"--[a-z][a-z\d_.-]*|-[A-Za-z]")
_USER_IN_URL: Final = re.compile(r"(?<=://)(?:[^\s/:]*:\S*|[^\s/]*)@")
#: A signed URL has a date beside its signature, and both change.
_SIGNED_QUERY: Final = re.compile(r"""(?i)\?(?:[^\s?"']*[&-])?sig(?:nature)?=[^\s"']*""")
#: A word, perhaps with a short number (`resnet50`, `DeepSeek`, `8x7B`), or a number.
_WORD: Final = re.compile(
    r".{0,4}|(?:[a-z]{1,20}|[A-Z]{1,4}[a-z]{0,15}|(?:[A-Z][a-z]{2,15}){2,4})"
    r"(?:(?:\d{1,3}x)?\d{1,4}[a-zA-Z]?)?"
    r"|\d{1,19}(?:[eE]\d*|[a-zA-Z]{1,3})?"
)
_WORD_BREAKS: Final = re.compile(r"[-_./+]")
_ARGUMENTS_MAX: Final = 256
_DIGEST_BYTES: Final = 6
#: Formats 2 to 5 end each entry with a digest of this size of the whole argument.
_FORMAT_5_DIGEST_BYTES: Final = 2
#: Files of these kinds are taken for configuration under any option; others only under these.
_CONFIGURATION_FILE: Final = re.compile(r".*\.(?:ya?ml|toml|gin|ini|cfg|conf)")
_CONFIGURATION_OPTION: Final = re.compile(
    r"argument 1|-c|.*(?:config|conf|cfg|recipe|deepspeed)(?:[_-]?(?:file|path))?"
)
_CONFIGURATION_BYTES_MAX: Final = 1 << 20


class Argument(NamedTuple):
    """One value of a command line, or an option without one.

    Attributes:
        label: what a message may call it: the option's name, or its position.
    """

    label: str
    name: str
    value: str


def parse(words: Sequence[str], *, before_format_6: bool = False) -> list[Argument]:
    """Return the arguments that identify a run, from the words after the script's name."""
    found: list[Argument] = []
    option = ""
    kept = list(kept_words(words, before_format_6=before_format_6))
    for index, (position, word) in enumerate(kept):
        name, equals, value = word.partition("=")
        if _is_option(word):
            option = "" if equals else name
            if equals or index + 1 == len(kept) or _is_option(kept[index + 1][1]):
                found.append(Argument(name, name, value))
        elif not option and value.strip("=") and _is_name(name):
            found.append(Argument(name, name, value))
        else:
            found.append(Argument(option or f"argument {position}", option, word))
            if before_format_6 and _ONE_VALUE_IN_FORMAT_5.fullmatch(_normalized(option)):
                option = ""
    if not before_format_6:
        found = [
            argument._replace(value=_SIGNED_QUERY.sub("", _USER_IN_URL.sub("", argument.value)))
            for argument in found
            if not (_normalized(argument.name) == "init_method" and "://" in argument.value)
        ]
    if rest := found[_ARGUMENTS_MAX:]:
        name, _, value = "\0".join(f"{x.name}\0{x.value}" for x in rest).partition("\0")
        found[_ARGUMENTS_MAX:] = [Argument("one of the last arguments", name, value)]
    return found


def digests(arguments: Iterable[Argument], salt: str, size_bytes: int = _DIGEST_BYTES) -> list[str]:
    """Return what a snapshot stores of each argument."""
    return [_digest(f"{name}\0{value}", salt, size_bytes) for _, name, value in arguments]


def file_digests(arguments: Iterable[Argument]) -> dict[str, str]:
    """Return by their labels the digests of the configuration files that arguments name."""
    found: dict[str, str] = {}
    for label, _, value in arguments:
        is_named = _CONFIGURATION_OPTION.fullmatch(label) and value.endswith((".json", ".py"))
        if is_named or _CONFIGURATION_FILE.fullmatch(value):
            with contextlib.suppress(OSError, ValueError):
                path = Path(value)
                if path.is_file() and path.stat().st_size <= _CONFIGURATION_BYTES_MAX:
                    text = found.get(label, "") + path.read_bytes().hex()
                    found[label] = _digest(text, "", _DIGEST_BYTES)
    return found


def compare(saved: Sequence[str], salt: str, arguments: Sequence[Argument]) -> str:
    """Return how these arguments differ from those whose `digests` were saved; empty: not."""
    before = [digest.rpartition(".")[2] for digest in saved]
    is_short = any("." in digest for digest in saved)
    here = digests(arguments, salt, _FORMAT_5_DIGEST_BYTES if is_short else _DIGEST_BYTES)
    if here == before:
        return ""
    pairs = zip(arguments, here, strict=True)
    if new := dict.fromkeys(argument.label for argument, digest in pairs if digest not in before):
        return f"the command line differs in {', '.join(new)}"
    if len(here) < len(saved):
        return "the command line had further arguments"
    return "the command line had these arguments in another order or number"


def kept_words(words: Iterable[str], *, before_format_6: bool) -> Iterator[tuple[int, str]]:
    """Yield position and text of the words, except options that are left out and their values."""
    takes_value = False
    secret = _NOT_IN_FORMAT_5 if before_format_6 else _SECRET
    for position, word in enumerate(words, 1):
        name, equals, _ = word.partition("=")
        key = _normalized(name)
        if takes_value and not (word.startswith("-") and (_is_option(word) or _is_setting(name))):
            takes_value = False
        elif (equals or word.startswith("-")) and (
            _PER_START_KEY.fullmatch(key) or secret.fullmatch(key)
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


def _is_setting(text: str) -> bool:
    """Return whether a text consists of words and numbers. A UUID does not."""
    words = _WORD_BREAKS.split(text)
    return all(map(_WORD.fullmatch, words)) and not re.search(r"(?i)(?:[0-9a-f]{4}-){4}", text)


def _digest(text: str, salt: str, size_bytes: int) -> str:
    data = f"{salt}\0{text}".encode(errors="surrogateescape")
    return hashlib.blake2b(data, digest_size=size_bytes).hexdigest()
