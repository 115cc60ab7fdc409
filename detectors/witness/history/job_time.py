"""Goodput accounting: split a job's GPU time into training and the categories of lost time.

Only steps that the job had not finished before count as training. The work is constant for each
step of a job, whatever its number of ranks. Times are seconds since 1970.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from statistics import median
from typing import Final, Literal

import msgspec

from outrider.model.job_keys import id_of, job_key, name_of, sweep_name

#: `start`: before the first step; `restart`: between two attempts; `redo`: steps that are repeated;
#: `pause`: no steps within an attempt; `unknown`: the job runs, and has never reported a step.
Use = Literal["train", "start", "restart", "redo", "pause", "unknown"]

#: Steps are a pause apart if they take this many times as long as usual, and the margin more.
PAUSE_FACTOR: Final = 2.0
PAUSE_MARGIN_SECONDS: Final = 1.0
#: Recent intervals of steps whose median is the usual one.
INTERVALS_MAX: Final = 21
#: A longer time of one use is written in pieces.
INTERVAL_SECONDS_MAX: Final = 3600.0
#: A job that neither runs nor stands for this long has given its GPUs back.
RELEASE_SECONDS: Final = 60.0
#: Such a job is a new one if it comes back later than this, and so many are remembered.
FORGET_SECONDS: Final = 86_400.0
RELEASED_MAX: Final = 1_000
#: Outages that are over, and wait for a leader.
ENDED_MAX: Final = 1_000


class UsageInterval(msgspec.Struct, kw_only=True, omit_defaults=True, tag="job", gc=False):
    """A time in which a job used its GPUs in one way.

    Attributes:
        job, owner, run: as in its `Account`. Format 1 has only the first.
        id: of the job that had made the newest step when this time began.
        sweep: the name that it shares with other jobs, if that is not its own.
        step_seconds: of a restart or a pause, the usual time of a step before it; 0: unknown.
        started, steps_lost: of a restart, when its last attempt began and how many steps that has
            to repeat; None: unknown, or not yet. Format 5 adds these three.
        jobs, is_stepless: only in `sums`. There, `gpus` is a mean too.
    """

    job: str
    begin: float
    end: float
    gpus: int | float
    use: Use
    owner: str = ""
    run: str = ""
    id: str = ""
    sweep: str = ""
    step_seconds: float = 0.0
    started: float | None = None
    steps_lost: int | None = None
    jobs: float = 1.0
    is_stepless: bool = False

    @property
    def name(self) -> str:
        """That of its row in a report."""
        return self.sweep or sweep_name(self.job, self.run, "")


class JobNow(msgspec.Struct, frozen=True, kw_only=True):
    """What is known of a job at one moment.

    Attributes:
        runs: none of its ranks has stopped; `holds`: it runs or is down; `finished`: it ended well.
        has_failed: a fault has ended it, and it is not started again.
        is_down: it has an outage; `is_plain`: it will report no steps.
        started: when its attempt began; None: unknown.
    """

    attempt: int
    gpus: int
    owner: str = ""
    sweep: str = ""
    runs: bool = True
    holds: bool = True
    finished: bool = False
    has_failed: bool = False
    is_down: bool = False
    is_plain: bool = False
    started: float | None = None


class Account(msgspec.Struct, kw_only=True):
    """The time of one run of a job. It passes to the job that continues the run.

    Attributes:
        job: the name; `key`: of the job that has it now; `run`: the id of the first one.
        owner: the namespace or user; empty: unknown.
        until: up to when its time is divided; `seen`: when it was last known to hold its GPUs.
        launch, attempt, step: of the newest step; -1: there was none. `best`: the highest step.
        is_restarted: a later attempt has begun since.
        is_released: the job holds no GPUs; `is_finished`: it has ended well.
        started: when the attempt began that has made no step yet, after a restart.
        stop: the restart or pause since its last new step, with the steps repeated since.
        released_at: where its time ended when it was last released, until the next step.
        spell: the newest interval, which may still grow.
        trained, counted: GPU-seconds of training, and of every use but `unknown`.
    """

    job: str
    key: str = ""
    owner: str = ""
    sweep: str = ""
    run: str = ""
    began: float
    until: float
    seen: float
    gpus: int
    launch: str
    attempt: int
    step: int = -1
    best: int = -1
    intervals: list[float] = []
    is_restarted: bool = False
    is_released: bool = False
    is_finished: bool = False
    released_at: float | None = None
    spell: UsageInterval | None = None
    started: float | None = None
    stop: list[UsageInterval] = []
    trained: float = 0.0
    counted: float = 0.0

    def __post_init__(self) -> None:
        self.key = self.key or job_key(self.job, self.launch)  # format 1 has none
        if self.spell is not None and self.stop and self.stop[-1] == self.spell:
            self.stop[-1] = self.spell  # they grow together, also after they were stored

    def interval(self, use: Use, begin: float, end: float) -> UsageInterval:
        """Return an interval of this account."""
        return UsageInterval(
            job=self.job,
            begin=begin,
            end=end,
            gpus=self.gpus,
            use=use,
            owner=self.owner,
            run=self.run,
            id=self.launch,
            sweep=self.sweep,
            step_seconds=(self.usual_seconds() or 0.0) if use in ("restart", "pause") else 0.0,
            started=self.started if use in ("start", "restart") else None,
        )

    def gap(self) -> UsageInterval | None:
        """Return the time since the last step, if that is more than a step takes."""
        use: Use = "unknown" if self.step < 0 else "restart" if self.is_restarted else "pause"
        seconds = self.seen - self.until
        if seconds <= 0 or (use == "pause" and not _is_pause(seconds, self.usual_seconds())):
            return None
        return self.interval(use, self.until, self.seen)

    def has_counted(self, launch: str, step: int, wall: float) -> bool:
        """Return whether a step that was finished at `wall` is in the account already."""
        return launch == self.launch and step <= self.best and wall <= self.until

    def usual_seconds(self) -> float | None:
        """Return the usual time from one step to the next."""
        return median(self.intervals) if self.intervals else None

    def goodput(self, *, with_gap: bool = True) -> float | None:
        """Return the share of its GPU time that was training; None: it reports no steps."""
        gap = self.gap() if with_gap else None
        counted = self.counted + (gap.gpus * (gap.end - gap.begin) if gap else 0.0)
        return self.trained / counted if self.step >= 0 and counted > 0 else None


class JobTime:
    """The accounts of all jobs, by their keys.

    Attributes:
        closed: intervals that are over, until they are taken.
        ended: the same for outages, with their intervals. One comes again after repeated steps.
    """

    def __init__(self, accounts: Iterable[Account] = ()) -> None:
        self.accounts = {account.key: account for account in accounts}
        self.closed: list[UsageInterval] = []
        self.ended: deque[list[UsageInterval]] = deque(maxlen=ENDED_MAX)
        #: The names of accounts with steps, and of some that have had them.
        self._stepping = self._names_with_steps()

    def _names_with_steps(self) -> set[str]:
        return {account.job for account in self.accounts.values() if account.step >= 0}

    def add_step(
        self, job: str, now: JobNow, wall: float, step: int, step_seconds: float | None
    ) -> None:
        """Divide the time up to a step that was finished at `wall`."""
        launch = id_of(job)
        if job in self.accounts and self.accounts[job].has_counted(launch, step, wall):
            return  # agents repeat their recent reports for a witness that has started again
        account = self._account(job, now, wall - (step_seconds or 0.0))
        is_restarted = (launch, now.attempt) != (account.launch, account.attempt)
        starts_from_scratch = launch != account.launch and step <= 1 < account.best
        if starts_from_scratch or (step < account.step and not is_restarted):
            account.step = account.best = -1
            account.began = account.until
            account.trained = account.counted = 0.0
            account.intervals = []
        wall = max(wall, account.until)
        usual = account.usual_seconds() or step_seconds
        if account.released_at is not None and account.step >= 0:  # it may have trained unseen
            unseen = (usual or 0.0) * (step - account.best)
            account.until = max(account.released_at, min(account.until, wall - unseen))
        account.released_at = None
        seconds = wall - account.until
        lost: Use
        if account.step < 0:
            lost, work = "start", step_seconds or 0.0
        elif is_restarted:
            # The lower quartile: the job may have been slowed by what it was restarted for.
            known = sorted(account.intervals)
            seconds_per_step = known[len(known) // 4] if known else usual or 0.0
            lost, work = "restart", seconds_per_step * max(1, step - account.best)
        else:
            steps = max(1, step - account.step)
            expected = usual * steps if usual else None
            lost, work = "pause", expected if expected and _is_pause(seconds, expected) else seconds
            account.intervals = [*account.intervals[1 - INTERVALS_MAX :], seconds / steps]
        account.started = now.started if is_restarted else None
        self._add(account, lost, wall - min(work, seconds))
        if is_restarted and account.stop and account.stop[-1].use in ("start", "restart"):
            account.stop[-1].steps_lost = max(0, account.best + 1 - step)
        if account.stop and (is_restarted or step > account.best):
            self.ended.append(list(account.stop))
        account.started = None
        account.gpus = now.gpus
        account.launch, account.attempt, account.is_restarted = launch, now.attempt, False
        self._add(account, "train" if step > account.best else "redo", wall)
        if step > account.best:
            account.stop = []
        account.step = step
        self._stepping.add(account.job)
        account.best = max(account.best, step)
        account.seen = max(account.seen, wall)

    def has_steps(self, job: str) -> bool:
        """Return whether a job has an account with steps, its own or those of one before it."""
        return job in self.accounts and self.accounts[job].step >= 0

    def may_continue_a_run(self, job: str) -> bool:
        """Return whether a job has no steps yet, and another of its name has."""
        name = name_of(job)
        if self.has_steps(job) or name not in self._stepping:
            return False
        return any(
            other.job == name and other.step >= 0 and not other.is_finished
            for other in self.accounts.values()
        )

    def hand_over(self, old: str, new: str) -> None:
        """Give an open account to the job that continues its run, before that job's first step."""
        if self.has_steps(old) and not (self.accounts[old].is_finished or self.has_steps(new)):
            account = self.accounts[new] = self.accounts.pop(old)
            account.key = new

    def advance(self, jobs: Mapping[str, JobNow], wall: float) -> None:
        """Note which jobs hold GPUs, and close the accounts of the others."""
        for job, now in jobs.items():
            if now.holds and (now.runs or job in self.accounts):
                account = self._account(job, now, wall)
                start = (id_of(job), now.attempt)
                if now.is_plain and account.step < 0:
                    self._follow_ranks(account, now, wall)
                else:
                    account.is_restarted = start != (account.launch, account.attempt)
                    account.started = now.started if account.is_restarted else None
                account.seen = max(account.seen, wall)
                account.gpus = now.gpus
        for job, account in list(self.accounts.items()):
            has_finished = job in jobs and jobs[job].finished
            if has_finished or wall - account.seen > RELEASE_SECONDS:
                self._release(account)
                account.is_finished |= has_finished
            elif job in jobs and jobs[job].has_failed and not account.is_released:
                if jobs[job].is_plain and account.step < 0:
                    self._follow_ranks(account, jobs[job], wall)
                account.seen, account.is_restarted = wall, True  # a stop, however short
                self._release(account)
            if wall - account.seen > FORGET_SECONDS:
                del self.accounts[job]
        released = [job for job, account in self.accounts.items() if account.is_released]
        for job in released[:-RELEASED_MAX]:
            del self.accounts[job]
        self._stepping = self._names_with_steps()

    def _follow_ranks(self, account: Account, now: JobNow, wall: float) -> None:
        """Count a plain job's time as lost from the failure of its ranks to its next start."""
        has_started = now.attempt != account.attempt
        if account.is_restarted or has_started or now.is_down:
            self._add(account, "restart" if account.is_restarted else "unknown", account.seen)
            account.started = wall if has_started else None
            self._add(account, "restart", wall)
            account.started = None
            if has_started:
                self._end_stop(account)
        account.is_restarted = now.is_down and not has_started
        account.attempt = now.attempt

    def _end_stop(self, account: Account) -> None:
        if account.stop:
            self.ended.append(account.stop)
        account.stop = []

    def shift(self, seconds: float) -> None:
        """Follow a clock that was set by `seconds`: no time has passed, and none is counted."""
        for account in self.accounts.values():
            if account.spell is not None:
                self.closed.append(account.spell)
            self._end_stop(account)
            account.spell = None
            account.began += seconds
            account.until += seconds
            account.seen += seconds
            if account.released_at is not None:
                account.released_at += seconds

    def past_of(self, job: str) -> Callable[[UsageInterval], bool]:
        """Return a test for the intervals of a job's run, and of its owner's runs before that."""
        name, own = name_of(job), self.accounts.get(job)
        accounts = self.accounts.values()
        beside = {other.run for other in accounts if other.job == name and not other.is_released}

        def is_past(interval: UsageInterval) -> bool:
            if own is None or interval.run == own.run:
                return interval.job == name
            is_earlier = interval.end <= own.began and interval.run not in beside
            return interval.job == name and interval.owner in ("", own.owner) and is_earlier

        return is_past

    def open_intervals(self) -> Iterable[UsageInterval]:
        """Yield copies of the intervals that may still grow."""
        for account in self.accounts.values():
            for interval in (account.spell, account.gap()):
                if interval is not None:
                    yield msgspec.structs.replace(interval)

    def _account(self, job: str, now: JobNow, wall: float) -> Account:
        account = self.accounts.get(job)
        if account is None or account.is_finished:
            account = self.accounts[job] = Account(
                job=name_of(job),
                key=job,
                run=id_of(job),
                began=wall,
                until=wall,
                seen=wall,
                gpus=now.gpus,
                launch=id_of(job),
                attempt=now.attempt,
            )
        elif account.is_released:
            account.is_released = False
            account.until = account.seen = max(account.until, wall)
        account.owner = now.owner or account.owner
        account.sweep = now.sweep
        return account

    def _release(self, account: Account) -> None:
        if (gap := account.gap()) is not None:
            self._add(account, gap.use, gap.end)
        if account.spell is not None:
            self.closed.append(account.spell)
        if account.stop and not account.is_released:
            self.ended.append(list(account.stop))
        account.spell = None
        account.is_released = True
        account.released_at = account.until

    def _add(self, account: Account, use: Use, end: float) -> None:
        begin = account.until
        if end - begin < 1e-6:
            return
        account.until = end
        account.counted += account.gpus * (end - begin) * (use != "unknown")
        account.trained += account.gpus * (end - begin) * (use == "train")
        interval = account.spell
        kind = (use, account.gpus, account.launch)
        is_same = interval is not None and (interval.use, interval.gpus, interval.id) == kind
        if interval is not None and is_same and end - interval.begin <= INTERVAL_SECONDS_MAX:
            interval.end = end
            if use == "restart":
                interval.started = account.started
            return
        if interval is not None:
            self.closed.append(interval)
        account.spell = account.interval(use, begin, end)
        if use in ("restart", "pause") and account.stop and account.stop[-1].use == "redo":
            self._end_stop(account)
        if use in ("restart", "pause", "redo") or (use == "start" and account.started):
            account.stop.append(account.spell)


def _is_pause(seconds: float, usual_seconds: float | None) -> bool:
    return seconds > PAUSE_FACTOR * (usual_seconds or 0.0) + PAUSE_MARGIN_SECONDS
