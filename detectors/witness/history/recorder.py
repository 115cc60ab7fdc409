"""Record a witness's history from its observations, and write it outside the event loop."""

import asyncio
import contextlib
import itertools
from collections.abc import Container, Iterable, Iterator, Mapping
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from detectors.core.cluster.sweep_names import RecentSweeps, SweepJob, sweep_job
from detectors.ledger.views import JobStatus
from detectors.witness.history import node_log
from detectors.witness.history.coverage_log import CoverageLog, PeriodCoverage, period_coverage
from detectors.witness.history.curves import SAMPLE_SECONDS, CurveFiles
from detectors.witness.history.files import HistoryFiles
from detectors.witness.history.job_time import JobNow, JobTime, UsageInterval
from detectors.witness.history.node_log import NodeLog, NodeLogEntry
from detectors.witness.history.sums import LONG_SECONDS, TeamOf, once, summed
from detectors.witness.status.recent_state import JobHistory, RecentState, StepPoint
from outrider.base.system.clock import Clock
from outrider.model.fleet import Fleet
from outrider.model.job_keys import id_of, name_of
from outrider.signals import Signal

ADVANCE_SECONDS: Final = 1.0
#: With more jobs, the accounts are brought up to date less often, but at least at each write.
JOBS_A_SECOND: Final = 2_000
WRITE_SECONDS: Final = 10.0
#: How long after a witness's start a job's steps may still be on their way to it, seconds.
CATCH_UP_SECONDS: Final = 60.0
#: The time of day was set if it moves by this much more, or less, than time has passed.
CLOCK_STEP_SECONDS: Final = 1.0
#: Rows of each kind that wait for a disk that fails; older ones are dropped.
WAITING_MAX: Final = 100_000
#: A period with a longer record is read from the sums: its chart has no column below an hour.
EXACT_SECONDS: Final = 15 * 3600.0
_beginning = attrgetter("begin")


class HistoryRecorder:
    """The history of one witness.

    Args:
        folder: None: nothing is written.

    Attributes:
        down_jobs: the jobs that are down; their GPUs count as held.
        finished_jobs: those that are over, even if this witness has missed their end.
        undecided: job -> its steps, until its record says whose account they belong to.
        team_of: returns the team of a job; sums keep the teams apart.
        error: why the last write failed; empty: it did not.
    """

    def __init__(
        self, recent: RecentState, clock: Clock, folder: Path | None = None, days: float = 1.0
    ) -> None:
        self.time = JobTime()
        self.coverage = CoverageLog()
        self.down_jobs: Container[str] = ()
        self.finished_jobs: Container[str] = ()
        self.undecided: dict[str, list[tuple[JobNow, StepPoint]]] = {}
        self.team_of: TeamOf = lambda job: None
        self.error = ""
        self._writing = asyncio.Lock()
        self.files = HistoryFiles(folder) if folder else None
        self._curves = CurveFiles(folder) if folder else None
        self._samples: list[tuple[str, StepPoint]] = []
        self._log = NodeLog(frozenset(node.node for node in recent.fleet.nodes))
        self._recent = recent
        self._sweeps = RecentSweeps(lambda: map(_sweep_job, recent.listed()))
        self._clock = clock
        self._days = days
        self._offset = clock.wall() - clock.monotonic()
        recent.on_step = self._on_step

    def recall(self) -> None:
        """Continue the accounts of the process before this one. Raises LaterFormatError."""
        if self.files is not None:
            self.time = JobTime(self.files.read_accounts())

    def set_fleet(self, fleet: Fleet) -> None:
        """Keep the logs of other nodes from now on."""
        self._log.nodes = frozenset(node.node for node in fleet.nodes)

    def on_signal(self, signal: Signal) -> None:
        """Note a signal."""
        if signal.kind in node_log.KINDS:
            self._log.add(signal, self._clock.wall())

    def follow(self, predecessors: Mapping[str, str]) -> None:
        """Continue charts and accounts as the jobs' records say; see `CouncilView.predecessors`."""
        for new, old in predecessors.items():
            if old:
                self.time.hand_over(old, new)
                self._recent.continue_charts(old, new)
        for job, steps in list(self.undecided.items()):
            if job in predecessors or self._clock.wall() > steps[0][1].wall + CATCH_UP_SECONDS:
                for now, point in self.undecided.pop(job):
                    self.time.add_step(job, now, point.wall, point.step, point.step_s)

    def advance(self) -> None:
        """Bring the accounts up to now."""
        self._follow_clock()
        self.follow({})
        self.time.advance(self._jobs_now(), self._clock.wall())

    def pop_ended(self) -> list[list[UsageInterval]]:
        """Return the intervals of each outage that has ended since the last call."""
        ended = list(self.time.ended)
        self.time.ended.clear()
        return ended

    def job_states(self) -> dict[str, JobStatus]:
        """Return the state of each listed job, with its age and goodput."""
        states = self._recent.job_states()
        is_starting = self._clock.monotonic() < self._recent.started_t + CATCH_UP_SECONDS
        for job, state in states.items():
            if (account := self.time.accounts.get(state.key)) is None:
                continue
            # After this witness's start, agents take a while to report the steps that it missed.
            has_gap = not is_starting or bool(self._recent.jobs[state.key].points)
            states[job] = msgspec.structs.replace(
                state,
                began=round(account.began, 3),
                goodput=account.goodput(with_gap=has_gap),
            )
        return states

    async def intervals(self, since: float, job: str = "") -> list[UsageInterval]:
        """Return the intervals that end after a time, by their beginning.

        Args:
            job: the key of the job whose run and earlier runs are wanted; empty: all.
        """
        self.advance()
        is_past = self.time.past_of(job)
        unwritten = [*self.time.closed, *self.time.open_intervals()]
        written = self.files.intervals(since, name_of(job)) if self.files else ()

        def merge() -> list[UsageInterval]:
            found = (found for found in itertools.chain(written, unwritten) if found.end > since)
            return sorted(once(filter(is_past if job else None, found)), key=_beginning)

        return await asyncio.to_thread(merge)

    async def usage(self, since: float, until: float) -> list[UsageInterval]:
        """Return the intervals of a period by their beginning, or sums that stand for them."""

        def within(rows: Iterable[UsageInterval]) -> Iterator[UsageInterval]:
            return (found for found in rows if found.end > since and found.begin < until)

        def read(unwritten: list[UsageInterval], *, sums: bool) -> list[UsageInterval]:
            days = list(self.files.days(since, until, sums=sums)) if self.files else []
            last_sums, last_rest = days.pop() if days else ((), ())
            found: list[UsageInterval] = []
            for stored, rest in (*days, (last_sums, itertools.chain(last_rest, unwritten))):
                new = once(within(rest))
                found += (*within(stored), *within(summed(new, self.team_of) if sums else new))
            return sorted(found, key=_beginning)

        async with self._writing:
            self.advance()
            unwritten = [*self.time.closed, *self.time.open_intervals()]
            if until - since > EXACT_SECONDS:
                found = await asyncio.to_thread(read, unwritten, sums=True)
                if found and until - found[0].begin > EXACT_SECONDS:
                    return found
            return await asyncio.to_thread(read, unwritten, sums=False)

    async def stored_points(self, job: str) -> list[StepPoint]:
        """Return the sampled steps of a job's run, which outlast this process."""
        if self._curves is None or job not in self.time.accounts:
            return []
        return await asyncio.to_thread(self._curves.read, self._run_of(job), self._clock.wall())

    def _run_of(self, job: str) -> str:
        return f"{name_of(job)}/{self.time.accounts[job].run}"

    async def period_coverage(self, since: float, until: float) -> PeriodCoverage:
        """Return what this witness has watched between two times."""
        written = self.files.coverage_spans(since, until + LONG_SECONDS) if self.files else ()
        spans = itertools.chain(self.coverage.unwritten(), written)
        return await asyncio.to_thread(period_coverage, spans, since, until)

    async def entries(self, node: str) -> list[NodeLogEntry]:
        """Return all entries of a node, oldest first."""
        unwritten = [entry for entry in self._log.new if entry.node == node]
        written = await asyncio.to_thread(list, self.files.entries(node)) if self.files else []
        return [*written, *(entry for entry in unwritten if entry not in written)]

    async def run(self) -> None:
        """Advance and write until cancelled."""
        write_at = self._clock.monotonic() + WRITE_SECONDS
        while True:
            seconds = min(len(self._recent.jobs) / JOBS_A_SECOND, WRITE_SECONDS)
            await asyncio.sleep(max(ADVANCE_SECONDS, seconds))
            self.advance()
            if self._clock.monotonic() >= write_at:
                await self.write()
                write_at = self._clock.monotonic() + WRITE_SECONDS

    async def close(self) -> None:
        """Write what is left, unless the disk hangs."""
        self.coverage.close_span()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2.0):
                await self.write()

    async def write(self) -> None:
        """Write the new rows and the accounts; rows stay in memory until they are written."""
        if self.files is None or self._curves is None:
            return
        samples = list(self._samples)
        del self.time.closed[:-WAITING_MAX], self._log.new[:-WAITING_MAX]
        del self.coverage.closed[:-WAITING_MAX]
        intervals, entries = list(self.time.closed), list(self._log.new)
        spans = list(self.coverage.closed)
        accounts = msgspec.json.encode(list(self.time.accounts.values()))
        oldest = self._clock.wall() - self._days * 86_400
        try:
            async with self._writing:
                await asyncio.to_thread(self.files.write, intervals, entries, accounts, spans)
                del self.coverage.closed[: len(spans)]
                del self.time.closed[: len(intervals)], self._log.new[: len(entries)]
                await asyncio.to_thread(self.files.delete_before, oldest)
                await asyncio.to_thread(self.files.sum_a_day, self._clock.wall(), self.team_of)
            await asyncio.to_thread(self._curves.write, samples, self._clock.wall())
            del self._samples[: len(samples)]
        except OSError as error:
            self.error = f"{self.files.folder}: {error.strerror}"
        else:
            self.error = ""

    def _on_step(self, history: JobHistory, point: StepPoint) -> None:
        if history.slots:
            self._follow_clock()
            now = self._job_now(history)
            if history.key in self.undecided or self.time.may_continue_a_run(history.key):
                self.undecided.setdefault(history.key, []).append((now, point))
            else:
                self.time.add_step(history.key, now, point.wall, point.step, point.step_s)
                before = history.points[-2].wall if len(history.points) > 1 else 0.0
                is_due = point.wall // SAMPLE_SECONDS != before // SAMPLE_SECONDS
                if is_due and self._curves and len(self._samples) < WAITING_MAX:
                    self._samples.append((self._run_of(history.key), point))

    def _follow_clock(self) -> None:
        before, self._offset = self._offset, self._clock.wall() - self._clock.monotonic()
        if abs(self._offset - before) >= CLOCK_STEP_SECONDS:
            self.time.shift(self._offset - before)

    def _jobs_now(self) -> dict[str, JobNow]:
        """Return the jobs that have an account, or may get one."""
        return {
            history.key: self._job_now(history)
            for history in self._recent.listed()
            if not history.exits or history.key in self.time.accounts
        }

    def _job_now(self, history: JobHistory) -> JobNow:
        is_heard, is_over = self._recent.is_running(history.key), history.key in self.finished_jobs
        is_down = history.ended != "ended" and history.key in self.down_jobs
        job = _sweep_job(history)
        sweep = self._sweeps.name_of(job, self._clock.monotonic()) or job.names[0]
        return JobNow(
            attempt=history.attempt,
            gpus=len(history.slots),
            owner=job.owner,
            sweep="" if sweep == name_of(history.key) else sweep,
            runs=is_heard and not history.exits and not is_over,
            holds=(is_heard or is_down) and not is_over,
            finished=history.ended == "ended",
            has_failed=is_down and is_over,
            is_down=is_down,
            is_plain=history.seen is not None and history.seen.is_plain,
            started=history.attempt_wall,
        )


def _sweep_job(history: JobHistory) -> SweepJob:
    key = history.key
    return sweep_job(name_of(key), id_of(key), history.owner, history.user, len(history.slots))
