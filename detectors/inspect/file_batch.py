"""The analyzer of each kind of file, and what it hands to the verdict."""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from importlib import import_module

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding
from detectors.inspect.input.kinds import ANALYZERS
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unread import Unread


@dataclass(frozen=True, slots=True)
class FileBatch:
    """Files of one kind that were analyzed together, and the result.

    Attributes:
        failures: a message for each file that could not be analyzed.
        unread: the serious lines that no finding explains.
        understood: the names of the files in which a line has a known form.
        forms: one line of each form of a kernel log, for the search for unknown errors.
        has_finished: their run has made its last step.
        has_work_left: their log names steps or epochs that the run has not made.
    """

    kind: str
    sources: Sequence[Source]
    findings: list[Finding] = field(default_factory=list)
    failures: Sequence[str] = ()
    unread: Sequence[Unread] = ()
    understood: Set[str] = frozenset()
    forms: Mapping[Source, Sequence[EvidenceLine]] = field(default_factory=dict)
    has_finished: bool = False
    has_work_left: bool = False


Analyzer = Callable[[Sequence[Source], Context], FileBatch]


def analyzer_of(kind: str) -> Analyzer:
    """Import and return the function that analyzes files of a kind."""
    module, _, name = ANALYZERS[kind].partition(":")
    analyzer: Analyzer = getattr(import_module(module), name)
    return analyzer
