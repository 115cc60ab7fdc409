"""The files in memory that a launcher keeps for its ranks, from one attempt to the next.

They are memfds: they do not count against the size of /dev/shm, and vanish with the launcher. Their
content is described in `outrider.protocol.launcher_notes`.
"""

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from outrider.base.system.linux import memory_file
from outrider.launcher.awake_clock import AwakeClock
from outrider.launcher.checkpoint_use import (
    CheckpointEvidence,
    clear_work,
    read_evidence,
    read_work,
)
from outrider.launcher.imports.record import ImportRecord
from outrider.launcher.messages import Checkpoints, Start, StepRange
from outrider.protocol.area import EACH_STEP, read_labels
from outrider.protocol.launcher_notes import (
    COPIES_VARIABLE,
    NOTES_VARIABLE,
    Notes,
    note_failed_rank,
    read_notes,
)
from outrider.protocol.start_times import Mark, Moment, clear_marks, read_marks, read_steps

#: A rank whose snapshot made no progress for this long is not writing, seconds.
STALLED_SECONDS: Final = 5.0


@dataclass(slots=True)
class _Files:
    """The descriptors of one local rank, and who used them last. `slot`: rank and world size."""

    copies: int
    notes: int
    evidence: int
    report: int
    slot: tuple[int, int] = (-1, 0)
    attempt: int = 0
    began_ns: int = 0


class RankMemory:
    """The copy area and the notes of each local rank."""

    def __init__(self) -> None:
        self._files: dict[int, _Files] = {}

    def prepare(self, local_rank: int, rank: int, start: Start) -> dict[str, str]:
        """Return the variables that name a starting rank's files.

        Copies that belong to another slot, or that the site has ruled out, are removed first.
        """
        if local_rank not in self._files:
            self._files[local_rank] = _Files(
                copies=memory_file(f"outrider-copies-{local_rank}"),
                notes=memory_file(f"outrider-notes-{local_rank}"),
                evidence=memory_file(f"outrider-evidence-{local_rank}"),
                report=memory_file(f"outrider-imports-{local_rank}"),
            )
        files = self._files[local_rank]
        slot = (rank, start.world)
        if files.slot != slot or files.attempt <= start.discarded_attempt:
            os.ftruncate(files.copies, 0)
        os.ftruncate(files.report, 0)
        clear_marks(files.notes)
        clear_work(files.evidence)
        note_failed_rank(files.notes, -1)
        files.slot = slot
        files.attempt = start.attempt
        files.began_ns = time.monotonic_ns()
        return {COPIES_VARIABLE: _path(files.copies), NOTES_VARIABLE: _path(files.notes)}

    def announce_failure(self, rank: int, moved: Sequence[tuple[int, int]] | None = None) -> None:
        """Pass these fields of a `Stop` on to the local ranks."""
        for files in self._files.values():
            note_failed_rank(files.notes, rank, moved)

    def discard_copies(self) -> None:
        """Free all copies: the job continues without this node."""
        for files in self._files.values():
            os.ftruncate(files.copies, 0)

    def copies_path(self, local_rank: int) -> str | None:
        """Return the copy area of a local rank; None: it has no copy of a step."""
        descriptor = self._files[local_rank].copies
        has_copy = any(label.cause == EACH_STEP for label in read_labels(descriptor))
        return _path(descriptor) if has_copy else None

    def notes(self, local_rank: int) -> Notes:
        """Return what the processes of a local rank have noted, in any attempt."""
        return read_notes(self._files[local_rank].notes)

    def evidence_path(self, local_rank: int) -> str:
        """Return the file in which a rank records its use of checkpoints."""
        return _path(self._files[local_rank].evidence)

    def report_path(self, local_rank: int) -> str:
        """Return the file to which a rank appends its `ImportRecord`."""
        return _path(self._files[local_rank].report)

    def report_size(self, local_rank: int) -> int:
        """Return the size of that file in bytes."""
        return os.fstat(self._files[local_rank].report).st_size

    def imports(self, local_rank: int) -> ImportRecord:
        """Return what a rank of the newest attempt has reported of its imports so far."""
        descriptor = self._files[local_rank].report
        return ImportRecord.decode(os.pread(descriptor, self.report_size(local_rank), 0))

    def marks(self, local_rank: int) -> dict[Mark, Moment]:
        """Return the points of its start that a rank of the newest attempt has reached."""
        return read_marks(self._files[local_rank].notes)

    def has_stepped(self, local_rank: int) -> bool:
        """Return whether a rank has run an optimizer, or finished a step of the SDK without one."""
        notes = self._files[local_rank].notes
        return Mark.FIRST_STEP in read_marks(notes) or read_steps(notes) is not None

    def steps(self) -> StepRange | None:
        """Return the steps of the newest attempt, if the script resumes: else they count from 0."""
        for files in self._files.values():
            if read_notes(files.notes).resumes and (steps := read_steps(files.notes)):
                return StepRange(files.attempt, *steps)
        return None

    def checkpoints(self) -> Checkpoints:
        """Return the highest evidence that any rank of this node has left, in any attempt."""
        if any(self.notes(local_rank).resumes for local_rank in self._files):
            return Checkpoints(int(CheckpointEvidence.SNAPSHOTS))
        found = (read_evidence(files.evidence) for files in self._files.values())
        evidence, subject = max(found, default=(CheckpointEvidence.NONE, ""))
        steps = filter(None, (self.marks(rank).get(Mark.FIRST_STEP) for rank in self._files))
        times = (time.time() - time.monotonic() + step.ns / 1e9 for step in steps)
        work = max((read_work(files.evidence) for files in self._files.values()), default="")
        return Checkpoints(int(evidence), subject, min(times, default=0.0), work)

    def is_writing(self, local_rank: int, clock: AwakeClock | None = None) -> bool:
        """Return whether a snapshot of the rank's present attempt has just made progress."""
        now_ns = time.monotonic_ns()
        seconds = clock.extend(STALLED_SECONDS) if clock else STALLED_SECONDS
        recent_ns = now_ns - int(seconds * 1e9)
        return self.notes(local_rank).writing_ns > max(recent_ns, self._files[local_rank].began_ns)

    def close(self) -> None:
        """Free all files."""
        while self._files:
            _, files = self._files.popitem()
            for descriptor in (files.copies, files.notes, files.evidence, files.report):
                os.close(descriptor)


def _path(descriptor: int) -> str:
    return f"/proc/{os.getpid()}/fd/{descriptor}"
