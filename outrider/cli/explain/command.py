"""The commands `outrider explain` and `outrider generate runbooks`.

The arguments of `explain` may be a code in any spelling, a log line, a fault class or an error
message. Without a match, similar entries are shown.
"""

import difflib
import json
import re
from dataclasses import asdict, dataclass
from pathlib import Path

import click

from outrider.base.command_line.options import config_option
from outrider.base.errors import InputError
from outrider.catalogue.codes import UNKNOWN_SOURCE, CodeBook
from outrider.catalogue.entries import (
    Explanation,
    entry_text,
    explain_code,
    explain_fault,
    explain_library,
    explain_message,
    runbook,
)
from outrider.catalogue.faults import FAULTS
from outrider.catalogue.message_book import KnownMessage, MessageBook
from outrider.catalogue.nccl import find_library_error, library_errors
from outrider.catalogue.own_alerts import OWN_ALERTS

#: `xid 79`, `XID79`, `Xid-79`, `xid: 79`, `sxid_12028`, `xid error 79`.
_CODE = re.compile(
    r"\W*(s?xid)(?:[\W_]*(?:error|code|number))?(?:[-_:#=]|[\W_]*?)(-?\d+)\W*", re.IGNORECASE
)
#: `NVRM: Xid (PCI:0000:3b:00): 79, ..`, `nvidia-nvswitch0: SXid (PCI:0000:89:00.0): 12028, ..`.
_LINE = re.compile(r"\b(S?Xid) \(PCI:[^)]{1,40}\): (\d{1,6})\b", re.IGNORECASE)
#: Larger than any code of the driver.
NUMBER_MAX = 999_999
SIMILAR_MAX = 5
#: Words that are too common to select an entry.
_STOP_WORDS = frozenset(
    {
        "nccl",
        "gpu",
        "node",
        "job",
        "rank",
        "error",
        "the",
        "off",
        "and",
        "was",
        "what",
        "failed",
        "with",
        "from",
    }
)


@click.command()
@click.argument(
    "words", nargs=-1, required=True, metavar="xid N | sxid N | FAULT | nccl TEXT | LINE"
)
@config_option
@click.option("--json", "as_json", is_flag=True, help="One JSON object.")
def explain(words: tuple[str, ...], config: Path | None, as_json: bool) -> int:
    """Explain an error code, fault class or message: its meaning, what Outrider does, what to do.

    \b
    outrider explain xid 79
    outrider explain sxid 12028
    outrider explain gpu.nvlink
    outrider explain nccl "status=12"

    [catalogue] in the configuration overrides codes and messages. If there is no entry, prints
    similar ones and exits 1.
    """  # noqa: D301 - click's mark of a paragraph that is not wrapped
    text = " ".join(words).strip()
    if (own := OWN_ALERTS.get(text)) is not None:
        click.echo(json.dumps(asdict(own)) if as_json else own.runbook().rstrip())
        return 0
    codes = _codes(config)
    found = find_entry(text, codes)
    if found is not None:
        click.echo(
            json.dumps(found, ensure_ascii=False) if as_json else "\n".join(entry_text(found))
        )
        return 0
    similar = find_similar(text, codes)
    if as_json:
        shown = [{"say": suggestion.words, "name": suggestion.name} for suggestion in similar]
        click.echo(json.dumps({"unknown": text, "near": shown}, ensure_ascii=False))
        return 1
    click.echo(f"The catalogue has no entry for {text!r}.")
    if similar:
        click.echo("Did you mean:")
        width = max(len(suggestion.words) for suggestion in similar)
        for suggestion in similar:
            click.echo(f"  outrider explain {suggestion.words:<{width}}  {suggestion.name}")
    else:
        click.echo(
            "Use `xid N`, `sxid N`, `nccl TEXT`, a fault class, or a log line."
            " For whole logs: `outrider inspect FILE`."
        )
    return 1


def _codes(config: Path | None) -> CodeBook:
    if config is None:
        return CodeBook()
    from outrider.config.catalogue import CatalogueSection
    from outrider.config.site import read_config

    return CodeBook(read_config(config).get(CatalogueSection))


@click.command()
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
def runbooks(folder: Path) -> int:
    """Write a runbook for each fault class, and each alert about Outrider, to FOLDER."""
    codes = CodeBook()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for entry in FAULTS.values():
            (folder / f"{entry.key}.md").write_text(runbook(entry, codes), encoding="utf-8")
        for own in OWN_ALERTS.values():
            (folder / f"{own.name}.md").write_text(own.runbook(), encoding="utf-8")
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(folder)) from None
    click.echo(f"{len(FAULTS) + len(OWN_ALERTS)} runbooks written to {folder}")
    return 0


@dataclass(frozen=True, slots=True)
class Similar:
    """A similar entry. `words`: the arguments of `outrider explain` for it."""

    words: str
    name: str


def find_entry(text: str, codes: CodeBook) -> Explanation | None:
    """Return the entry for a text; None if there is none.

    Raises:
        InputError: the text is a code with an invalid number.
    """
    if code := _code(text):
        kind, number = code
        known = codes.xid(number) if kind == "xid" else codes.sxid(number)
        return explain_code(kind, number, codes) if known.source != UNKNOWN_SOURCE else None
    if text.lower() in FAULTS:
        return explain_fault(text.lower())
    entry = _message(text, codes.messages)
    if entry is not None and (entry.log == "kernel" or not entry.is_general):
        return explain_message(entry)
    message = re.sub(r"^nccl\s+", "", text, flags=re.IGNORECASE)
    found = find_library_error(message) if not text.isdecimal() else None
    if found is not None:
        return explain_library(found)
    return None if entry is None else explain_message(entry)


def _message(text: str, book: MessageBook) -> KnownMessage | None:
    """Return the entry with this name, or that of this line."""
    from outrider.parsers.kernel.kernel_log import KernelLog
    from outrider.parsers.training.scanner import parse_line

    record = parse_line(text, book=book)
    signal = KernelLog(bare=True, book=book).feed(text)
    message, form = (signal.text or text, signal.data.get("event", "")) if signal else (text, "")
    of_machine = book.find("kernel", message, form) or book.find("service", text)
    other = of_machine or book.find("job", text, "last_words")
    return book.named(text) or (record and record.entry) or (other and other.message) or None


def find_similar(text: str, codes: CodeBook) -> list[Similar]:
    """Return similar entries: first by spelling, then by words in their descriptions."""
    if code := _code(text):
        kind, number = code
        known = {
            str(code.code): code for code in (codes.xids() if kind == "xid" else codes.sxids())
        }
        return [
            Similar(f"{kind} {hit}", known[hit].name)
            for hit in difflib.get_close_matches(str(number), known, SIMILAR_MAX, 0.5)
        ]
    lowered = text.lower()
    if lowered.isdecimal():
        by_number = [
            Similar(f"xid {code.code}", code.name)
            for code in codes.xids()
            if code.code == int(lowered)
        ]
        by_number += [
            Similar(f'nccl "status={lowered}"', error.name)
            for error in library_errors()
            if int(lowered) in error.numbers
        ]
        return by_number[:SIMILAR_MAX]
    found = [key for key in FAULTS if key.partition(".")[2] in (lowered, *_words(lowered))]
    found += [key for key in FAULTS if lowered in key or key in lowered]
    found += difflib.get_close_matches(lowered, FAULTS, 3, 0.7)
    entries = [Similar(key, FAULTS[key].summary) for key in dict.fromkeys(found)]
    return [*entries, *(similar for similar in _by_words(lowered) if similar not in entries)][
        :SIMILAR_MAX
    ]


def _by_words(text: str) -> list[Similar]:
    """Return the entries whose descriptions contain most words of the text."""
    wanted = _words(text)
    scored: list[tuple[int, Similar]] = []
    for entry in library_errors():
        description = f"{entry.name} {' '.join(entry.words)} {entry.meaning}"
        similar = Similar(f'nccl "{entry.words[0]}"', entry.name)
        scored.append((_score(wanted, description), similar))
    for fault in FAULTS.values():
        description = f"{fault.key} {fault.summary} {fault.meaning}"
        scored.append((_score(wanted, description), Similar(fault.key, fault.summary)))
    return [similar for score, similar in sorted(scored, key=lambda pair: -pair[0]) if score]


def _score(wanted: set[str], description: str) -> int:
    """Count the words that the description contains; whole words count twice."""
    text = description.lower().replace("time-out", "timeout")
    return sum((word in text) + bool(re.search(rf"\b{re.escape(word)}\b", text)) for word in wanted)


def _words(text: str) -> set[str]:
    words = re.findall(
        r"[a-z_]{3,}", text.replace("time-out", "timeout").replace("time out", "timeout")
    )
    return {word for word in words if word not in _STOP_WORDS}


def _code(text: str) -> tuple[str, int] | None:
    """Return (`xid` or `sxid`, number) if the text is a code.

    Raises:
        InputError: the number is missing or out of range.
    """
    match = _CODE.fullmatch(text) or _LINE.search(text)
    if match is None:
        if re.fullmatch(r"\W*s?xid\b.*", text, re.IGNORECASE):
            kind, *rest = text.split()
            raise InputError(f"{kind.lower().strip(':')} needs a number, not {' '.join(rest)!r}")
        return None
    kind, number = match[1].lower(), int(match[2])
    if not 0 <= number <= NUMBER_MAX:
        raise InputError(f"{kind} needs a number from 0 to {NUMBER_MAX}, not {match[2]!r}")
    return kind, number
