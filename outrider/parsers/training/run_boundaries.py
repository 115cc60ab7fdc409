"""Find the lines that show where one start of a job ends and the next begins.

This runs over every log before any rule does, so it costs a few plain searches for each block.
Sources: torchrun (`run.py`, `elastic/multiprocessing/errors`), Slurm's srun and slurmstepd, the
launchers of DeepSpeed and Accelerate, Open MPI, LSF, and PyTorch's hook for uncaught exceptions.
"""

import re
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

#: `start`: a launcher starts the ranks. `exit`: it reports that one has ended. `rule`: a line of
#: `=`, as torchrun's report ends with. `traceback`, `error`: the first and last line of a rank's
#: uncaught exception. `job_start`, `job_end`: a job script or the scheduler names the job.
#: `restart`: the training begins again. `rerun`: a program without a rank runs on after its death.
BoundaryKind = Literal[
    "start", "exit", "rule", "traceback", "error", "job_start", "job_end", "restart", "rerun"
]

_LINE_BYTES_MAX: Final = 600
#: Literal, kind, and a pattern whose group is the process or job that the line is about.
_MARKERS: Final[tuple[tuple[bytes, BoundaryKind, bytes], ...]] = (
    (b"Setting OMP_NUM_THREADS environment variable", "start", b""),
    (b"Starting elastic_operator", "start", b""),
    (b"will restart worker group", "start", b""),
    (b":main] cmd = ", "start", b""),
    (b"were not passed to `accelerate launch`", "start", b""),
    (b"failed (exitcode: ", "exit", b""),
    (b"ChildFailedError", "exit", rb"ChildFailedError(?::|\s*$)"),
    (b" (local_rank: ", "exit", rb"(rank) {6}(: \d{1,7}) "),
    (b"srun: error: ", "exit", rb": (task)s?( \d{1,7})[\d,-]{0,400}: "),
    (b" CANCELLED AT ", "exit", b""),
    (b"exits with return code", "exit", b""),
    (b"exited on signal", "exit", b""),
    (b"exited with non-zero status", "exit", b""),
    (b"=" * 40, "rule", b""),
    (b"]: Traceback (most", "traceback", rb"\[(rank\d{1,7})\]: Traceback"),
    (b"Error: ", "error", rb"\[(rank\d{1,7})\]: [\w.]{1,200}Error: "),
    (b"SLURM_JOB", "job_start", rb"SLURM_JOB_?ID[=: ]{1,4}(\d{1,12})\b"),
    (b"*** ", "job_end", rb"\*{3} (?:JOB|STEP) (\d{1,12})\S{0,20} (?:ON|CANCELLED) "),
    (b"slurmstepd", "job_end", rb"StepId=(\d{1,12})\b"),
    (b"Subject: Job ", "job_end", rb"Job (\d{1,12})\S{0,12}: <"),
    (b"is above this job summary", "job_end", b""),
)


class RunBoundary(NamedTuple):
    """One such line. `subject` names a process or a job, or is empty.

    `after`: for `restart` and `rerun`, the last line that is known to be of the run before.
    """

    line: int
    kind: BoundaryKind
    subject: str = ""
    text: str = ""
    after: int = 0


def find_boundaries(block: bytes, first_line: int) -> list[RunBoundary]:
    """Return the markers in a block of whole lines, in their order."""
    matches = sorted(
        (start, kind, b"".join(match.groups()), line)
        for literal, kind, pattern in _MARKERS
        for start, line in _lines_with(literal, block)
        if (match := re.search(pattern, line))
    )
    markers = []
    number = first_line
    counted = 0
    for start, kind, subject, line in matches:
        number += block.count(b"\n", counted, start)
        counted = start
        markers.append(RunBoundary(number, kind, subject.decode(), line.decode("utf-8", "replace")))
    return markers


def _lines_with(literal: bytes, block: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the offset of each line that contains a text, and the line around that text."""
    end = 0
    while (found := block.find(literal, end)) >= 0:
        start = block.rfind(b"\n", 0, found) + 1
        end = block.find(b"\n", found) + 1 or len(block)
        yield start, block[max(start, found - _LINE_BYTES_MAX) : min(end, found + _LINE_BYTES_MAX)]
