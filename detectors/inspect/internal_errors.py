"""Keep a bug in Outrider that one file triggers from stopping the analysis of the other files."""

from collections.abc import Sequence
from pathlib import Path
from traceback import extract_tb
from typing import NamedTuple

from detectors.inspect.context import Context
from detectors.inspect.findings import Finding
from detectors.inspect.input.kinds import Analyzer
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unread import Unread
from outrider.errors import OutriderError


class Analyzed(NamedTuple):
    """The findings of some files, and a message for each file that could not be analyzed."""

    findings: list[Finding]
    failures: list[str]


def analyze_despite_bugs(
    analyze: Analyzer, kind: str, sources: Sequence[Source], context: Context
) -> Analyzed:
    """Analyze files together, leaving out those that trigger a bug."""
    try:
        return Analyzed(analyze(sources, context), [])
    except OutriderError:
        raise
    except Exception as error:
        if len(sources) == 1 or not all(source.can_read_again for source in sources):
            return Analyzed([], [describe_bug(source.name, kind, error) for source in sources])

    def analyze_again(files: list[Source]) -> Analyzed:
        for source in files:
            source.unread = Unread()
        return analyze_despite_bugs(analyze, kind, files, context)

    alone = {source: analyze_again([source]) for source in sources}
    failures = [failure for result in alone.values() for failure in result.failures]
    usable = [source for source, result in alone.items() if not result.failures]
    if not failures or not usable:
        return Analyzed([found for result in alone.values() for found in result.findings], failures)
    together = analyze_again(usable)
    return Analyzed(together.findings, failures + together.failures)


def describe_bug(name: str, kind: str, error: Exception) -> str:
    """Return one line about a bug in Outrider itself."""
    frames = extract_tb(error.__traceback__)
    location = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else "?"
    return (
        f"{name}: was not analyzed (as {kind}): a bug in Outrider, not in the file"
        f": {type(error).__name__} at {location}. Please report it with the lines that trigger it."
    )
