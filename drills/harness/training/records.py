"""Read the records that ranks write of their steps: one JSON-lines file per rank and attempt."""

import contextlib
import itertools
import json
import statistics
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from drills.job.control import STARTS, StartedRank


class StepRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A finished step of a rank. `loss`: exact, in hexadecimal; `end`: monotonic seconds."""

    step: int
    loss: str
    samples: list[int]
    end: float


class _Event(msgspec.Struct, frozen=True, kw_only=True):
    """Any other line of a rank's record."""

    event: str
    t: float | None = None
    step: int | None = None
    digest: str | None = None


@dataclass(kw_only=True)
class RankAttempt:
    """One attempt of one rank: its steps by number, the restored step, its final digest."""

    steps: dict[int, StepRecord] = field(default_factory=dict)
    restored_step: int | None = None
    restored_t: float | None = None
    digest: str | None = None


@dataclass(kw_only=True)
class RunRecords:
    """All attempts of all ranks: `ranks[rank][attempt]`, attempts from 1."""

    ranks: list[dict[int, RankAttempt]]

    @property
    def attempts(self) -> int:
        """Number of attempts."""
        return max((max(attempts) for attempts in self.ranks if attempts), default=0)

    def last(self) -> list[RankAttempt]:
        """Return the newest attempt of each rank."""
        return [attempts.get(self.attempts, RankAttempt()) for attempts in self.ranks]

    @property
    def digests(self) -> list[str]:
        """Each rank's digest of its parameters at the end; empty if one is missing."""
        found = [attempt.digest for attempt in self.last()]
        return [digest for digest in found if digest is not None] if all(found) else []

    @property
    def restored_step(self) -> int | None:
        """Step of the snapshot from which the newest attempt resumed."""
        return self.last()[0].restored_step

    @property
    def restored_t(self) -> float | None:
        """When the last rank had loaded and verified its snapshot."""
        times = [attempt.restored_t for attempt in self.last()]
        return max(time for time in times if time is not None) if all(times) and times else None

    @property
    def first_step_t(self) -> float | None:
        """When the last rank had finished its first step of the newest attempt."""
        firsts = [min(attempt.steps) for attempt in self.last() if attempt.steps]
        if len(firsts) < len(self.ranks):
            return None
        return max(
            attempt.steps[first].end for attempt, first in zip(self.last(), firsts, strict=True)
        )

    @property
    def repeated_steps(self) -> int:
        """Number of steps that were finished in an older attempt and run again in the newest."""
        again = {step for attempt in self.last() for step in attempt.steps}
        before = {
            step
            for attempts in self.ranks
            for attempt, held in attempts.items()
            if attempt < self.attempts
            for step in held.steps
        }
        return len(again & before)

    def steps_after_restart(self) -> list[int]:
        """Return the steps that every rank finished in the newest attempt."""
        common = (
            set.intersection(*(set(attempt.steps) for attempt in self.last()))
            if self.ranks
            else set()
        )
        return sorted(common)

    def _newest(self, rank: int, step: int) -> StepRecord | None:
        for attempt in sorted(self.ranks[rank], reverse=True):
            if step in self.ranks[rank][attempt].steps:
                return self.ranks[rank][attempt].steps[step]
        return None

    def step_facts(self, step: int) -> list[tuple[str, list[int]] | None]:
        """Return the exact loss (hexadecimal) and the samples of a step on each rank."""
        return [
            (held.loss, held.samples) if held else None
            for held in (self._newest(rank, step) for rank in range(len(self.ranks)))
        ]

    def mean_losses(self) -> dict[int, float]:
        """Return the mean loss over all ranks by step, from the newest attempt that ran it."""
        steps = sorted(
            {step for attempts in self.ranks for held in attempts.values() for step in held.steps}
        )
        curves = {}
        for step in steps:
            losses = [
                float.fromhex(held.loss)
                for held in (self._newest(rank, step) for rank in range(len(self.ranks)))
                if held
            ]
            curves[step] = statistics.fmean(losses)
        return curves

    def median_step_s(self) -> float:
        """Return the median time of a step of rank 0, seconds."""
        ends = [held.end for _, held in sorted(self.last()[0].steps.items())]
        return statistics.median(later - earlier for earlier, later in itertools.pairwise(ends))

    def differences(self, other: RunRecords) -> list[str]:
        """Return a sentence for each step in which two runs differ."""
        return [
            f"step {step}: {self.step_facts(step)} and not {other.step_facts(step)}"
            for step in self.steps_after_restart()
            if self.step_facts(step) != other.step_facts(step)
        ]


def read_run(folder: Path, world: int) -> RunRecords:
    """Read all records of a folder; skip an incomplete last line, whose writer was killed."""
    ranks: list[dict[int, RankAttempt]] = [{} for _ in range(world)]
    for path in sorted(folder.glob("rank-*.attempt-*.jsonl")):
        rank, attempt = (int(part.split("-")[1]) for part in path.stem.split(".")[:2])
        held = ranks[rank].setdefault(attempt, RankAttempt())
        for line in path.read_bytes().splitlines():
            with contextlib.suppress(msgspec.MsgspecError):
                _add_line(held, line)
    return RunRecords(ranks=ranks)


def _add_line(held: RankAttempt, line: bytes) -> None:
    if b'"event"' not in line:
        step = msgspec.json.decode(line, type=StepRecord)
        held.steps[step.step] = step
        return
    entry = msgspec.json.decode(line, type=_Event)
    if entry.event == "restored":
        held.restored_step = entry.step
        held.restored_t = entry.t
    elif entry.event == "end":
        held.digest = entry.digest


class StartLog:
    """Follows the ranks' record of their starts."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / STARTS
        self._position = 0
        self._attempts: dict[int, dict[int, StartedRank]] = {}

    def read(self) -> dict[int, dict[int, StartedRank]]:
        """Return attempt -> rank -> its start."""
        with contextlib.suppress(FileNotFoundError), self._path.open("rb") as file:
            file.seek(self._position)
            for line in file.read().split(b"\n")[:-1]:
                self._position += len(line) + 1
                started = msgspec.json.decode(line, type=StartedRank)
                self._attempts.setdefault(started.attempt, {})[started.rank] = started
        return self._attempts


def newest_step(folder: Path, world: int) -> int:
    """Return the newest step that every rank has finished, or -1.

    Reads only the ends of the files.
    """
    newest: dict[int, int] = {}
    for path in folder.glob("rank-*.attempt-*.jsonl"):
        rank = int(path.stem.split(".")[0].split("-")[1])
        with path.open("rb") as file:
            file.seek(0, 2)
            file.seek(max(0, file.tell() - 4096))
            lines = file.read().split(b"\n")
        for line in reversed(lines):
            try:
                entry = json.loads(line)
                newest[rank] = max(newest.get(rank, -1), int(entry["step"]))
                break
            except ValueError, KeyError, TypeError:
                continue
    return min(newest.values()) if len(newest) == world else -1
