"""A short excerpt of a result for a bug report, with only what is known to be public."""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final

import outrider
from detectors.inspect.answer import Answer
from detectors.inspect.context import Context
from detectors.inspect.findings import TEXT_MAX, Finding
from detectors.inspect.output.public_text import PublicText
from outrider.catalogue import FAULTS
from outrider.catalogue.message_book import MESSAGES

_FINDINGS_SHOWN: Final = 3
_LINES_SHOWN: Final = 3
_FRAMES_SHOWN: Final = 8
_RANKS_SHOWN: Final = 16
#: Files, and lines at each of their ends, in which versions and names are looked for.
_FILES_READ: Final = 200
_LINES_READ: Final = 500
_LINE_CHARS_MAX: Final = 1000
#: Only a name of this list and digits are copied.
_VERSION: Final = re.compile(
    r"(?i)\b(python|(?:py)?torch|cuda|cudnn|[nr]ccl|rocm|driver|kernel module|linux|jax|tensorflow"
    r"|transformers|deepspeed|megatron|ray)(?:\.?[ _]{0,2}version_{0,2})?[ :=]{0,4}v?"
    r"(\d{1,4}\.\d{1,4}(?:\.\d{1,4})?)(?!\.?\d)"
)


def excerpt(answer: Answer, context: Context) -> list[str]:
    """Return the lines of the excerpt: versions, and the first error, frames and ranks of each."""
    findings = answer.shown(show_all=False)[:_FINDINGS_SHOWN]
    sample = [*_sample(answer), *(line.text for found in findings for line in found.evidence)]
    sample = [line[:_LINE_CHARS_MAX] for line in sample]
    nodes = (found.subject.node for found in answer.findings)
    public = PublicText(sample, filter(None, (context.node, *context.nodes, *nodes)))
    versions = {name.lower(): number for line in sample for name, number in _VERSION.findall(line)}
    lines = [
        f"outrider {outrider.__version__}, input: {', '.join(answer.kinds)}",
        f"versions: {', '.join(map(' '.join, versions.items())) or 'none in the input'}",
    ]
    for found in findings:
        lines += ["", *_describe(found, public)]
    if (abstention := answer.abstention) is not None:
        why = str(abstention).removeprefix(f"{abstention.file}: ")
        why, _, quoted = why.partition(": ")  # our own words, and perhaps a line of the input
        parts = filter(None, map(public.line, (why, quoted.strip("'\""))))
        lines += ["", f"no answer: {': '.join(parts)}"]
    elif not findings:
        lines += ["", "no finding"]
    if not answer.is_complete:
        lines.append("not all of the input was analyzed; without --share, inspect says why")
    return lines


def _sample(answer: Answer) -> Iterator[str]:
    sources = (source for batch in answer.batches for source in batch.sources)
    for source in islice(sources, _FILES_READ):
        yield from source.head_text.split("\n")[:_LINES_READ]
        yield from (text for _, text in islice(source.last_lines(), _LINES_READ))


def _describe(found: Finding, public: PublicText) -> Iterator[str]:
    entry = MESSAGES.named(found.data.message or "")  # a site's own entry is not public
    if entry is not None and entry.headline == found.title:
        title = found.title
    else:
        is_public = not found.data.message and public.line(found.title) == found.title
        title = found.title if is_public else FAULTS[found.fault].summary.rstrip(".")
    earlier = f", {public.line(found.data.earlier)}" if found.data.earlier else ""
    yield f"finding{earlier}: {title} ({found.fault}{f', {entry.name}' if entry else ''})"
    for number, line in enumerate(found.evidence[:_LINES_SHOWN]):
        text = public.line(line.text[:_LINE_CHARS_MAX])[:TEXT_MAX]
        yield f"{'then:' if number else 'first error:':12} {text}"
    if frames := found.failure.frames[:_FRAMES_SHOWN]:
        yield "frames, the innermost first:"
        yield from (f"  {public.frame(frame)}" for frame in frames)
    ranks = found.failure.ranks or [rank for rank in [found.subject.rank] if rank is not None]
    if ranks:
        more = f" and {len(ranks) - _RANKS_SHOWN} more" if len(ranks) > _RANKS_SHOWN else ""
        yield f"ranks with errors: {', '.join(map(str, ranks[:_RANKS_SHOWN]))}{more}"
