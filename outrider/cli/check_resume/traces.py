"""What one start of the command has recorded. No I/O."""

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from outrider.protocol.resume_trace import EventKind, TraceEvent

_VARYING: Final = re.compile(r"tmp\w{8}|\d+")
_EXCEPTION: Final = re.compile(r"^(\[\w+\]: ?)?[\w.]*(?<!ChildFailed)(Error|Exception)(:|$)")


class CheckpointFile(NamedTuple):
    """A file that a script has written; see `TraceEvent`."""

    rank: int
    site: int
    number: int
    path: str


class OutputFile(NamedTuple):
    """A file that a start has left."""

    size_bytes: int
    has_tensors: bool


class CommandStart(NamedTuple):
    """One start of the command.

    Attributes:
        traces: the events of each rank.
        status: with which the command has exited; None: it was killed.
        output: its last lines.
        files: by path, at its end.
        read: the paths of earlier starts' files that it has read.
    """

    traces: Mapping[int, Sequence[TraceEvent]]
    status: int | None = None
    output: Sequence[str] = ()
    has_timed_out: bool = False
    files: Mapping[str, OutputFile] = {}
    read: frozenset[str] = frozenset()

    @property
    def uses_sdk(self) -> bool:
        """Whether the script has attached the SDK."""
        return bool(self.texts("attached"))

    def events(self, kind: EventKind, rank: int = 0) -> list[TraceEvent]:
        """Return a rank's events of one kind."""
        return [event for event in self.traces.get(rank, ()) if event.kind == kind]

    def steps(self, rank: int = 0) -> dict[int, TraceEvent]:
        """Return a rank's steps by number."""
        return {event.step: event for event in self.events("step", rank)}

    def texts(self, kind: EventKind) -> list[str]:
        """Return the texts of all ranks' events of one kind, each once."""
        events = (event for rank in self.traces for event in self.events(kind, rank))
        return list(dict.fromkeys(event.text for event in events))

    def checkpoints(self) -> dict[int, list[CheckpointFile]]:
        """Return the files of the first rank that writes any, by the step that they follow.

        Call it after `CheckpointRule.select` has removed the other writes.

        A write in the background may last several steps. So its files count as one checkpoint until
        the name of the first one recurs, with whatever numbers.
        """
        found: dict[int, list[CheckpointFile]] = {}
        for rank, trace in self.traces.items():
            step = -1
            files: list[CheckpointFile] = []
            for event in trace:
                if event.kind == "step":
                    step = event.step
                elif event.kind in ("write", "background write"):
                    if event.kind == "write" or not files or is_alike(event.text, files[0].path):
                        files = found.setdefault(step, [])
                    files.append(CheckpointFile(rank, event.site, event.number, event.text))
            if found:
                break
        return found

    def shifted(self, steps: int) -> CommandStart:
        """Return this start with its steps numbered so much higher."""
        traces = {
            rank: [event._replace(step=event.step + steps) for event in trace]
            for rank, trace in self.traces.items()
        }
        return self._replace(traces=traces)

    def last_error(self) -> str:
        """Return the line of the output that most likely says why the command has failed."""
        errors = list(filter(_EXCEPTION.search, self.output))
        return next(reversed(errors or self.output), "it printed nothing").strip()[:300]


def is_alike(path: str, other: str) -> bool:
    """Return whether two paths differ only in numbers and in names made by `tempfile`."""
    return _VARYING.sub("", path) == _VARYING.sub("", other)
