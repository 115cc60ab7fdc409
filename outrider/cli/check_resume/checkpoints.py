"""Decide which of a script's writes are checkpoints, from what a resume has read. No I/O."""

import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final

from outrider.cli.check_resume.traces import CommandStart, is_alike
from outrider.protocol.resume_trace import TraceEvent

NEWEST: Final = "{checkpoint}"
_FILE_EVENTS: Final = ("write", "background write", "changed", "move")
#: Two checkpoints of one kind differ in size by at most this share.
_SIZE_SHARE: Final = 0.1


@dataclass(slots=True)
class FileWrite:
    """One write of a file.

    Attributes:
        index: of its event in the rank's trace.
        step: that it follows.
        path: under which the script has put it in place.
        last_path: after later moves, as when checkpoints are rotated.
        size_bytes: of the file at that path when the start had ended; None: it was gone.
    """

    rank: int
    index: int
    step: int
    event: TraceEvent
    path: str
    last_path: str
    follows_signal: bool
    size_bytes: int | None = None
    has_tensors: bool = False

    @property
    def may_be_unfinished(self) -> bool:
        """Whether it may be a checkpoint that is written beside the next steps."""
        kind = self.event.kind
        return kind == "background write" or (kind == "changed" and self.has_tensors)

    def is_like(self, other: FileWrite) -> bool:
        """Return whether both have the same path, or two of: code, form of the path, and size."""
        has_site = self.event.site == other.event.site != 0
        has_site |= self.follows_signal and self.has_tensors
        has_size = (
            self.size_bytes is None
            or other.size_bytes is None
            or abs(self.size_bytes - other.size_bytes) <= _SIZE_SHARE * other.size_bytes
        )
        return self.path == other.path or has_site + has_size + is_alike(self.path, other.path) > 1


def writes_of(start: CommandStart) -> list[FileWrite]:
    """Return the writes of a script without the SDK, by rank and time."""
    if start.uses_sdk:
        return []
    writes = [write for rank, trace in start.traces.items() for write in _writes_in(rank, trace)]
    seen = {
        path
        for write in writes
        if write.event.site
        for path in (write.event.text, write.path, write.last_path)
    }
    for write in writes:
        if file := start.files.get(write.last_path):
            write.size_bytes, write.has_tensors = file
    return [write for write in writes if write.event.site or write.path not in seen]


def _writes_in(rank: int, trace: Sequence[TraceEvent]) -> list[FileWrite]:
    writes: list[FileWrite] = []
    step = -1
    has_signal = False
    for index, event in enumerate(trace):
        has_signal |= event.kind == "signal"
        if event.kind == "step":
            step = event.step
        elif event.kind == "move":
            for write in writes:
                if f"{write.last_path}/".startswith(f"{event.source}/"):
                    write.last_path = event.text + write.last_path.removeprefix(event.source)
                    if write.step == step or write.event.kind != "write":
                        write.path = write.last_path
        elif event.kind in _FILE_EVENTS:
            writes.append(FileWrite(rank, index, step, event, event.text, event.text, has_signal))
    return writes


class CheckpointRule:
    """Tells checkpoints from other files, such as logs or the best weights.

    Args:
        patterns: by which the user has named them; they decide alone.
    """

    def __init__(self, patterns: Sequence[str]) -> None:
        self.patterns = patterns
        #: The files of one checkpoint, the largest first.
        self._files: list[FileWrite] = []
        #: How many folders above that file the path of a whole checkpoint is.
        self._levels = 0

    def assume(self, killed: CommandStart, read: Collection[str] = ()) -> None:
        """Take the largest file of tensors, if possible one that was read, until more is known."""
        writes = writes_of(killed)
        files = [write for write in _present(writes) if write.has_tensors]
        self._files = ([write for write in files if write.last_path in read] or files)[:1]
        if self._files and not read:
            self._levels = _levels_to_checkpoint(self._files[0], writes)

    def learn(self, killed: CommandStart, resumed: CommandStart) -> None:
        """Take the files from which a job has resumed. `resumed` has the job's step numbers."""
        first = min(resumed.steps(), default=0)
        read = [write for write in _present(writes_of(killed)) if write.last_path in resumed.read]
        files = [write for write in read if write.step == first - 1 or write.event.kind != "write"]
        has_read_tensors = any(write.has_tensors for write in read)
        if not (first and files) or has_read_tensors > any(write.has_tensors for write in files):
            return
        if files[0].event.site:
            files = [write for write in files if write.event.site]
        rank = min(write.rank for write in files)
        self._files = [write for write in files if write.rank == rank]

    def select(self, start: CommandStart) -> CommandStart:
        """Return a start with only the writes of checkpoints, under their final paths."""
        chosen = {
            (write.rank, write.index): write.event._replace(
                kind="write" if write.event.kind == "write" else "background write", text=write.path
            )
            for write in self._among(writes_of(start))
        }
        traces = {
            rank: [
                chosen.get((rank, index), event)
                for index, event in enumerate(trace)
                if (rank, index) in chosen or event.kind not in _FILE_EVENTS
            ]
            for rank, trace in start.traces.items()
        }
        return start._replace(traces=traces)

    def _among(self, writes: list[FileWrite]) -> list[FileWrite]:
        if self.patterns:
            return [write for write in writes if self._named(write.path)]
        if not self._files:
            return [write for write in writes if write.follows_signal and write.has_tensors]
        alike = [write for write in writes if any(map(write.is_like, self._files))]
        if any(file.event.kind != "write" for file in self._files):
            return alike
        steps = [{write.step for write in alike if write.is_like(file)} for file in self._files]
        complete = set.intersection(*steps)
        return [write for write in alike if write.step in complete]

    def newest(self, starts: Sequence[CommandStart], up_to: int | None) -> str | None:
        """Return the path of a job's newest checkpoint up to a step; None: it has none."""
        saved = {step: files for start in starts for step, files in start.checkpoints().items()}
        if not (steps := [step for step in saved if up_to is None or step <= up_to]):
            return None
        paths = [file.path for file in saved[max(steps)]]
        if self.patterns:
            return self._named(paths[0])
        largest = (path for path in paths for file in self._files[:1] if is_alike(path, file.path))
        path = PurePath(next(largest, paths[0]))
        return str([path, *path.parents][: self._levels + 1][-1])

    def _named(self, path: str) -> str | None:
        """Return the outermost of a file and its folders that a pattern matches."""
        entries = (*reversed(PurePath(path).parents[:-1]), PurePath(path))
        return next((str(entry) for entry in entries if any(map(entry.match, self.patterns))), None)


def _present(writes: Sequence[FileWrite]) -> list[FileWrite]:
    """Return the last write of each file that a start has left, the largest first."""
    last = {write.last_path: write for write in writes if write.size_bytes is not None}
    return sorted(last.values(), key=lambda write: (write.size_bytes, write.step), reverse=True)


def _levels_to_checkpoint(file: FileWrite, writes: Sequence[FileWrite]) -> int:
    """Return how far above a file the entry is that each save creates or fills."""
    path = PurePath(file.path)
    others = [write.path for write in writes if write.rank == file.rank and write.is_like(file)]
    if len(paths := {other for other in others if is_alike(other, file.path)}) > 1:
        return len(path.parts) - len(PurePath(os.path.commonpath(list(paths))).parts) - 1
    steps = {write.step for write in writes if write.path == file.path}
    beside = {
        write.path
        for write in writes
        if write.has_tensors and PurePath(write.path).parent == path.parent
    }
    together = (
        steps == {write.step for write in writes if write.path == other} for other in beside
    )
    return int(sum(together) > 1)
