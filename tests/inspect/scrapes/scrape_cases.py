"""Helpers for tests of metrics pages: build scrapes, analyze them, check the finding."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from detectors.inspect.context import make_context
from detectors.inspect.findings import Finding, strongest_first
from detectors.inspect.input.sources import Source
from detectors.inspect.scrapes.analysis import analyze_scrapes

Rows = list[str]


def page(*scrapes: tuple[float, Rows]) -> str:
    return "".join(f"# t={t}\n" + "\n".join(rows) + "\n" for t, rows in scrapes)


def always(rows: Callable[[float], Rows]) -> str:
    return page(*((t, rows(t)) for t in (0, 30, 60)))


def findings_of(text: str, folder: Path, site: dict[str, Any]) -> list[Finding]:
    """Return the findings of a page, the strongest first."""
    path = folder / "page.prom"
    path.write_text(text)
    return strongest_first(analyze_scrapes([Source(path)], make_context(site)).findings)


def check_finding(
    findings: list[Finding], wanted: tuple[str, str, str, dict[str, Any]] | None
) -> None:
    """Check the only finding above `watch`: fault, culprit, response and part of its subject.

    None: there must be none.
    """
    found = [finding for finding in findings if finding.response not in ("ignore", "watch")]
    if wanted is None:
        assert not found, found
    else:
        assert len(found) == 1, [(finding.fault, finding.explanation) for finding in found]
        fault, culprit, response, subject = wanted
        assert (found[0].fault, found[0].culprit, found[0].response) == (fault, culprit, response)
        assert {key: found[0].subject.names().get(key) for key in subject} == subject
