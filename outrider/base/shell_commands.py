"""Build the commands that operators are shown to copy. Every name in them stays one argument.

Users choose the names of jobs, and logs those of nodes and devices. `commands.js` does the same
for the console. Source: POSIX 2024, "Shell Command Language", 2.2.4 (`$'..'`).
"""

import re
import shlex
from collections.abc import Mapping
from typing import Final, LiteralString

#: A command in a sentence. No name within it has a backtick or a line break.
COMMAND_IN_TEXT: Final = re.compile(r"(`outrider [^`\n]*`)")
_PLACEHOLDER: Final = re.compile(r"\b(?:NODE|GPU|PCI|NIC|MOUNT|JOB)\b")
_QUOTED_OR_AT: Final = re.compile(r"""\$'(?P<escaped>[^']*)'|"'"|'(?P<plain>[^']*)'|@""")
_SHORT_ESCAPES: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t"}


def quote(word: object) -> str:
    """Return a word for a shell that survives being shown: on one line, and between backticks."""
    text = str(word)
    # Browsers and chats show several spaces as one.
    if text.isprintable() and "`" not in text and "  " not in text:
        return shlex.quote(text)
    # A quote is escaped by its code, so that a shell without `$'..'` still reads one word.
    special = "\\'`" + " " * ("  " in text)
    return f"$'{''.join(_escape(x) if x in special or not x.isprintable() else x for x in text)}'"


def outrider_command(subcommand: LiteralString, *names: object, **options: object) -> str:
    """Return a command of Outrider, such as `outrider restart --config site.toml 'a b'`.

    Args:
        subcommand: with the flags that take no value.
    """
    words = ["outrider", subcommand]
    for option, value in options.items():
        words.append(f"--{option}{'=' if _is_like_option(value) else ' '}{quote(value)}")
    if any(map(_is_like_option, names)):
        words.append("--")
    return " ".join([*words, *map(quote, names)])


def argument(name: object, placeholder: str) -> str:
    """Return a name for the command of another program, or the placeholder if none is safe.

    Quotes do not keep a program from taking `-oProxyCommand=..` for an option.
    """
    return placeholder if _is_like_option(name) else quote(name)


def fill_in(template: str, names: Mapping[str, object]) -> str:
    """Replace NODE, GPU, PCI, NIC, MOUNT and JOB in a command of the catalogue.

    Args:
        names: by their placeholders in lower case. An unknown one keeps its placeholder.
    """

    def replace(placeholder: re.Match[str]) -> str:
        name = names.get(placeholder[0].lower())
        if name is None:
            return placeholder[0]
        if _is_like_option(name) and re.fullmatch(r"outrider \w+ \w+", template):
            return f"-- {quote(name)}"
        return argument(name, placeholder[0])

    return _PLACEHOLDER.sub(replace, template)


def without_characters(command: str, characters: str) -> str:
    """Return the same command with these characters of its names written as escapes."""

    def requote(part: re.Match[str]) -> str:
        if part[0] == '"\'"' or set(part[0]).isdisjoint(characters):
            return part[0]
        text = part["escaped"] or (part["plain"] or part[0]).replace("\\", _escape("\\"))
        return f"$'{''.join(_escape(x) if x in characters else x for x in text)}'"

    return _QUOTED_OR_AT.sub(requote, command)


def _is_like_option(name: object) -> bool:
    return str(name).startswith("-")


def _escape(character: str) -> str:
    """Return a character as its bytes, which mean the same in every locale."""
    # Python keeps the undecodable bytes of a path or a variable as these surrogates.
    errors = "surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass"
    codes = "".join(f"\\x{byte:02x}" for byte in character.encode(errors=errors))
    return _SHORT_ESCAPES.get(character, codes)
