"""Keep a bug in Outrider that one file triggers from stopping the analysis of the other files."""

from collections.abc import Callable, Sequence
from pathlib import Path
from traceback import extract_tb

from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.input.sources import Source
from outrider.base.errors import OutriderError


def analyze_despite_bugs(
    analyze: Callable[[Sequence[Source], Context], FileBatch],
    kind: str,
    sources: Sequence[Source],
    context: Context,
) -> FileBatch:
    """Analyze files together, leaving out those that trigger a bug."""
    try:
        return analyze(sources, context)
    except OutriderError:
        raise
    except Exception as error:
        if len(sources) == 1 or not all(source.can_read_again for source in sources):
            failures = [describe_bug(source.name, kind, error) for source in sources]
            return FileBatch(kind, sources, failures=failures)
    parts = [analyze_despite_bugs(analyze, kind, [source], context) for source in sources]
    failed = [part for part in parts if part.failures]
    usable = [source for source, part in zip(sources, parts, strict=True) if not part.failures]
    if failed and usable:
        parts = [*failed, analyze_despite_bugs(analyze, kind, usable, context)]
    return FileBatch(
        kind,
        sources=[source for part in parts for source in part.sources],
        findings=[found for part in parts for found in part.findings],
        failures=[failure for part in parts for failure in part.failures],
        unread=[lines for part in parts for lines in part.unread],
        understood={name for part in parts for name in part.understood},
        forms={source: lines for part in parts for source, lines in part.forms.items()},
        has_finished=any(part.has_finished for part in parts),
        has_work_left=any(part.has_work_left for part in parts),
    )


def describe_bug(name: str, kind: str, error: Exception) -> str:
    """Return one line about a bug in Outrider itself."""
    frames = extract_tb(error.__traceback__)
    location = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else "?"
    return (
        f"{name}: was not analyzed (as {kind}): a bug in Outrider, not in the file"
        f": {type(error).__name__} at {location}. Please report it with the lines that trigger it."
    )
