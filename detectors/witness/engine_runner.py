"""Run one witness's `Engine`: give it signals and time, and write its decisions to the ledger.

Everything here runs in the one thread of the event loop, so the engine sees one event after another
and its clock never goes back.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from enum import Enum, auto
from itertools import islice
from typing import Protocol

import msgspec
import structlog

from detectors.core.cluster.table_quotas import job_capacity
from detectors.core.leader.incidents.causality import is_about_job
from detectors.ledger.protocol import (
    Control,
    Ledger,
    LedgerError,
    LedgerReplacedError,
    OrderTo,
    TooLargeError,
    encode_body,
)
from detectors.ledger.view_changes import ViewWriter
from detectors.witness.intake.job_descriptions import Slots
from detectors.witness.intake.job_entries import JobEntries
from detectors.witness.intake.job_membership import (
    JobAssembler,
    LauncherPrecedence,
    restarted_in_place,
    typed_job,
)
from detectors.witness.local_state.acknowledged import EVENTS, AcknowledgedStore
from detectors.witness.local_state.journal import Journal
from detectors.witness.webhook_bodies import copy_orders, probe_orders
from outrider.base.system.clock import Clock
from outrider.catalogue import RESPONSES
from outrider.incidents import CopyRequest, Decision, ProbeRequest, Vote, WitnessView
from outrider.model.fleet import Fleet, Job
from outrider.model.fleet_change import FleetChange
from outrider.model.job_keys import JobUser, given_id, id_of, job_key, name_of
from outrider.protocol.heartbeat_signals import as_signal
from outrider.protocol.restart_summaries import NodeRanks, as_node_ranks
from outrider.protocol.step_summaries import NodeSteps, as_node_steps
from outrider.protocol.wire import Heartbeat
from outrider.signals import KINDS, Signal, own_key, reported_key

log = structlog.get_logger()

#: Votes and orders kept while the ledger cannot be reached; one vote for each suspicion.
WAITING_MAX = 50_000
#: How long the ledger records that a job is over, seconds.
OVER_SECONDS = 3600.0
#: How long an acknowledgement waits for a disk that hangs, seconds; agents wait for 5 s.
STORED_SECONDS = 2.0
#: Votes in one transaction: leases and commits wait for it.
VOTES_AT_ONCE = 500
#: Jobs in one transaction: a vote waits for one, and for the leader's turn on it.
JOBS_AT_ONCE = 200
#: How long a write that was set aside counts against the site's health, seconds.
SET_ASIDE_SECONDS = 600.0
#: Wait before the ledger is tried again, seconds.
RETRY_SECONDS = 0.2


class Announce(Enum):
    """What other witnesses are told of a job that is over. One that hears it refutes a silence."""

    NOTHING = auto()
    SILENCE = auto()
    END = auto()


class EngineLike(Protocol):
    """What the runner needs of an engine."""

    def observe(self, signal: Signal, now: float) -> list[Decision]: ...

    def key_of(self, signal: Signal) -> str: ...
    def has_job(self, key: str) -> bool: ...
    def ended_nodes(self, key: str) -> dict[str, float]: ...
    def job_count(self) -> int: ...
    def jobs_on(self, node: str) -> tuple[str, ...]: ...
    def epoch_of(self, report: Signal) -> int: ...

    def unusual_heartbeats(self, beats: list[Heartbeat], now: float) -> Iterator[Heartbeat]: ...

    def observe_ranks(self, ranks: NodeRanks, now: float) -> list[Decision]: ...

    def record_steps_fast_path(self, steps: NodeSteps, now: float) -> bool: ...

    def advance(self, now: float) -> list[Decision]: ...

    def next_deadline(self) -> float | None: ...

    def note_stall(self, seconds: float, now: float) -> None: ...

    def set_fleet(self, fleet: Fleet, now: float) -> list[Decision]: ...


class EngineRunner:
    """One engine with its inputs and outputs.

    Args:
        ports: the agents' UDP port and the port on which nothing listens, for probes.

    Attributes:
        jobs: where the ranks of each job are, by its key.
        on_dropped: called with each job that has made way for another.
        listeners: called with each signal other than heartbeats, after the engine. Of a summary
            that `observe_ranks` takes they get the first rank's, of `record_steps_fast_path`
            nothing.
        on_silent: called with each node that the engine wants to be probed.
        on_unprobed: the same, where no agent does that.
        signals: number of signals by kind.
        verdicts: number of votes by verdict, views included.
        errors: number of bugs and unusable records; each is logged, and the witness continues.
        dropped: number of votes dropped while the ledger could not be reached.
        set_aside: number of writes that the ledger can never take.
        ledger_error: why the last write to the ledger failed; empty: it did not.
    """

    def __init__(
        self,
        engine: EngineLike,
        fleet: Fleet,
        ledger: Ledger,
        journal: Journal,
        clock: Clock,
        ports: tuple[int, int],
    ) -> None:
        self.jobs: dict[str, Job] = {job.key: job for job in fleet.jobs}
        self.key_of = engine.key_of
        self.on_dropped: Callable[[str], None] = lambda job: None
        self._entries = JobEntries(self.jobs)
        self.listeners: list[Callable[[Signal], None]] = []
        self.on_silent: Callable[[str], None] = lambda node: None
        self.on_unprobed: Callable[[str], None] = lambda node: None
        self.signals: Counter[str] = Counter()
        self.verdicts: Counter[str] = Counter()
        self.errors = 0
        self.dropped = 0
        self.set_aside = 0
        self._set_aside = (float("-inf"), "")
        self.ledger_error = ""
        self._engine = engine
        self._ledger = ledger
        self._journal = journal
        self._clock = clock
        self._fleet = fleet
        self._ports = ports
        self._assembler = JobAssembler()
        self._precedence = LauncherPrecedence(fleet.jobs)
        self._assembler.capacity = self._precedence.capacity = job_capacity(fleet)
        self._job_signals: dict[str, Signal] = {}
        #: Job -> its epoch, unless that is 0; see `detectors.core.cluster.job_starts`.
        self._epochs: dict[str, int] = {}
        #: Job -> the nodes that have sent its description in `_job_signals`.
        self._describers: dict[str, set[str | None]] = {}
        #: What must be written to the ledger.
        self._new_jobs: dict[str, Signal] = {}
        self._votes: dict[tuple[str, str], Vote | WitnessView] = {}
        self._orders: list[OrderTo] = []
        self._views = ViewWriter()
        self._ready = asyncio.Event()
        #: Where votes and jobs outlive this process; None: in the ledger only.
        self.store: AcknowledgedStore | None = None
        self._store_due = float("-inf")
        #: Nodes whose signals ask for a restart that may be neither on disk nor in the ledger.
        self._unsaved: set[str | None] = set()
        #: A write of the store -> the nodes that wait for it, each with its callback.
        self._awaiting: dict[object, list[tuple[str | None, Callable[[bool], None]]]] = {}

    @contextlib.contextmanager
    def surviving(self, kind: str) -> Iterator[None]:
        """Count and log any error but the ledger's, so that no record can end the witness."""
        try:
            yield
        except LedgerError, LedgerReplacedError:
            raise
        except Exception:
            self.errors += 1
            log.exception("core_error", kind=kind)

    def read_job(self, control: Control) -> Signal | None:
        """Return the signal of a job in the ledger; None if it is malformed."""
        with self.surviving("stored job"):
            signal = control.job
            if signal.data.get("over") and signal.data.get("launch") and signal.job:
                signal = msgspec.structs.replace(signal, job=name_of(signal.job))
            return self._typed(signal)
        return None

    def _typed(self, signal: Signal) -> Signal | None:
        typed = typed_job(signal) if signal.kind == "job" else None
        if typed is None:
            self.errors += 1
            log.warning("job_malformed", job=signal.job, node=signal.node)
        return typed

    def when_stored(self, node: str | None, then: Callable[[bool], None]) -> None:
        """Call back once all signals until now are on this machine's disk, with what followed.

        `then` gets whether those of `node` may be acknowledged. If the disk fails or hangs, a node
        keeps the cause of a restart until the ledger has its vote. Other nodes are not held up:
        without their steps, healthy jobs would seem to hang.
        """
        if self.store is None or (writing := self.store.flush()) is None:
            then(True)
            return
        if writing not in self._awaiting:
            self._awaiting[writing] = []
            timer = asyncio.get_running_loop().call_later(STORED_SECONDS, self._end_wait, writing)
            writing.add_done_callback(lambda _: timer.cancel())
            writing.add_done_callback(self._end_wait)
        self._awaiting[writing].append((node, then))

    def _end_wait(self, writing: asyncio.Task[None]) -> None:
        is_written = writing.done() and self.store is not None and not self.store.error
        for node, then in self._awaiting.pop(writing, ()):
            then(is_written or node not in self._unsaved)

    async def stored(self, node: str | None = None) -> bool:
        """Wait as `when_stored` does, and return what it calls back with."""
        answers: asyncio.Queue[bool] = asyncio.Queue()
        self.when_stored(node, answers.put_nowait)
        return await answers.get()

    def recall(self, controls: list[Control]) -> None:
        """Take over the state of the previous process. `controls`: those of the ledger.

        Jobs that the ledger lacks, because it was lost or restored, are written to it again.
        """
        if self.store is None:
            return
        kept = self.store.recall()
        stored = (self.read_job(control) for control in controls if control.kind == "job")
        in_ledger = {reported_key(job): job for job in stored if job is not None}
        for job in kept:
            key = reported_key(job)
            other = in_ledger.get(key) or in_ledger.get(str(job.job))
            if other is not None and other.data.get("over"):
                self.store.forget_job(key)
            elif other is None or start_of(job) > start_of(other):
                self.observe(msgspec.structs.replace(job, t=self._clock.monotonic()))

    # --- input ---

    def observe(self, signal: Signal) -> None:
        """Handle one signal."""
        now = self._clock.monotonic()
        self.signals[signal.kind if signal.kind in KINDS else "unknown"] += 1
        if signal.kind == "job":
            with self.surviving("job"):
                whole = self._typed(signal)
                if whole is not None:
                    whole = self._with_epoch(self._with_id(whole))
                if whole is not None and "members" in whole.data:
                    whole = self._whole_of(whole)
                if whole is not None and not self._is_echo(whole):
                    self._observe_job(whole, now)
        elif self._observe(signal, now) and signal.kind != "heartbeat":
            self._notify(signal)
            if signal.kind == "maintenance" and signal.node and self.store is not None:
                self.store.forget_node(signal.node)

    def observe_heartbeats(self, beats: list[Heartbeat]) -> None:
        """Handle heartbeats that were received together."""
        now = self._clock.monotonic()
        self.signals["heartbeat"] += len(beats)
        with self.surviving("heartbeat"):
            self._journal.heartbeats(beats, now)
        for beat in self._engine.unusual_heartbeats(beats, now):
            try:
                decisions = self._engine.observe(as_signal(beat, now), now)
            except Exception:  # as in `_observe`
                self._count_error("heartbeat", beat.node)
                continue
            if decisions:
                self._add_decisions(decisions, now, of_signal=True)

    def observe_ranks(self, summary: Signal) -> NodeRanks | None:
        """Handle a summary of a restart whose ranks all report the same, and return them.

        Returns:
            None if the signal of each rank must be observed.
        """
        if (ranks := as_node_ranks(summary)) is None:
            return None
        now = self._clock.monotonic()
        self.signals[ranks.first.kind] += len(ranks.ranks)
        try:
            self._journal.signal(summary)
            decisions = self._engine.observe_ranks(ranks, now)
        except Exception:  # as in `_observe`
            self._count_error(ranks.first.kind, summary.node)
            return ranks
        if decisions:
            self._add_decisions(decisions, now, of_signal=True)
        self._notify(ranks.first)
        return ranks

    def record_steps_fast_path(self, summary: Signal) -> NodeSteps | None:
        """Handle a summary of steps that decide nothing, and return them.

        Returns:
            None if the signal of each rank must be observed.
        """
        try:
            steps = as_node_steps(summary)
            if steps is None or not self._engine.record_steps_fast_path(
                steps, self._clock.monotonic()
            ):
                return None
            self._journal.steps(summary)
        except Exception:  # as in `_observe`
            self._count_error("step", summary.node)
            return None
        self.signals["step"] += len(steps.ranks)
        return steps

    def advance(self) -> None:
        """Let the engine do what is due."""
        now = self._clock.monotonic()
        if self.store is not None and now >= self._store_due:
            self._store_due = now + 1.0
            for vote in self.store.advance():
                self._add_vote(vote)
                self._ready.set()
        for whole in self._assembler.due(now):
            self._observe_job(self._assembled(whole), now)
        try:
            decisions = self._engine.advance(now)
        except Exception:  # as in `_observe`
            self.errors += 1
            log.exception("core_error", kind="advance")
            return
        if decisions:
            self._add_decisions(decisions, now, of_signal=False)

    def next_deadline(self) -> float | None:
        """Return when `advance` has something to do; None: nothing is planned."""
        deadlines = (self._engine.next_deadline(), self._assembler.next_due())
        return min((due for due in deadlines if due is not None), default=None)

    def note_stall(self, seconds: float) -> None:
        """Report a stall of this process to the engine, after waiting datagrams were read."""
        self._engine.note_stall(seconds, self._clock.monotonic())

    def set_fleet(self, fleet: Fleet, change: FleetChange) -> None:
        """Give the engine a changed fleet. `change`: its difference to the one before."""
        now = self._clock.monotonic()
        self._fleet = fleet
        self._assembler.capacity = self._precedence.capacity = job_capacity(fleet)
        self._journal.fleet_changed(fleet, change, now)
        if decisions := self._engine.set_fleet(fleet, now):
            self._add_decisions(decisions, now, of_signal=False)

    def _observe(self, signal: Signal, now: float) -> bool:
        """Give one signal to the engine. Return False if it failed."""
        try:
            self._journal.signal(signal)
            decisions = self._engine.observe(signal, now)
        except Exception:  # a bug in the core must not end the witness
            self._count_error(signal.kind, signal.node)
            return False
        if decisions:
            self._add_decisions(decisions, now, of_signal=True)
            restarts = (
                isinstance(decision, Vote) and decision.response == "restart"
                for decision in decisions
            )
            if signal.kind in EVENTS and any(restarts):
                self._unsaved.add(signal.node)
        return True

    def _notify(self, signal: Signal) -> None:
        for listener in self.listeners:
            try:
                listener(signal)
            except Exception:  # `surviving` is too slow for every signal
                self._count_error(signal.kind, signal.node)

    def _count_error(self, kind: str, node: str | None) -> None:
        self.errors += 1
        log.exception("core_error", kind=kind, node=node)

    # --- jobs ---

    def _with_id(self, report: Signal) -> Signal:
        """Add the id of the job that a report without one is about."""
        if report.data.get("launch") or not (job_id := id_of(self.key_of(report))):
            return report
        return msgspec.structs.replace(report, data={**report.data, "launch": job_id})

    def _with_epoch(self, report: Signal) -> Signal:
        """Add the job's epoch to a report. The council and other witnesses cannot always tell."""
        job = reported_key(report)
        if (epoch := self._engine.epoch_of(report)) > self._epochs.get(job, 0):
            self._epochs[job] = epoch
            self._assembler.start_over(job, self._engine.ended_nodes(job))
            self._precedence.forget(job)
        if job not in self._epochs or "epoch" in report.data:
            return report
        return msgspec.structs.replace(report, data={**report.data, "epoch": self._epochs[job]})

    def _whole_of(self, part: Signal) -> Signal | None:
        """Return the description that follows from a node's report of its own ranks, if any."""
        if part.source == "launcher":  # it only agrees to the description that its deputies send
            return None
        if part.data.get("listed"):  # the same, but torchrun may count a restart on this node alone
            return restarted_in_place(self._job_signals.get(reported_key(part)), part)
        whole = self._assembler.add(part)
        return whole and self._assembled(whole)

    def _assembled(self, whole: Signal) -> Signal:
        """Add the epoch that only a whole description shows: the job runs on other nodes."""
        job = reported_key(whole)
        data = {key: value for key, value in whole.data.items() if key != "epoch"}
        epoch = self._engine.epoch_of(msgspec.structs.replace(whole, data=data))
        if epoch <= self._epochs.get(job, 0):
            return whole
        self._epochs[job] = epoch
        self._precedence.forget(job)
        return msgspec.structs.replace(whole, data=data | {"epoch": epoch})

    def _is_echo(self, signal: Signal) -> bool:
        """Return whether one more node sends the description of a large job that is known."""
        key = reported_key(signal)
        known = self._job_signals.get(key)
        if known is None or not isinstance(signal.data.get("slots"), Slots):
            return False
        nodes = self._describers[key]
        if signal.node in nodes or _description(known) != _description(signal):
            return False
        nodes.add(signal.node)
        return True

    def _observe_job(self, whole: Signal, now: float) -> None:
        signal = self._precedence.filter(whole)
        count = self._engine.job_count()
        if signal is None or not self._observe(signal, now):
            return
        if not self._engine.has_job(key := reported_key(signal)):
            return
        has_made_way = key not in self.jobs and self._engine.job_count() <= count
        others = list(self.jobs) if has_made_way else []
        self._remember_job(key, signal)
        # Witnesses may hear two users' jobs in different orders. The id with the user prevails.
        plain = job_key(name_of(key), given_id(id_of(key)))
        holder, user = self.user_of(plain), JobUser.of(signal.data)
        if plain != key and holder and user and holder.shares_job(user, id_of(plain)):
            self.forget_job(plain, Announce.NOTHING)
            self.on_dropped(plain)
        for other in others:
            if not self._engine.has_job(other):
                self.forget_job(other)
                self.on_dropped(other)
        self._notify(signal)

    def _remember_job(self, key: str, signal: Signal) -> None:
        """Remember where a job's ranks are, and write it to the ledger for the other witnesses."""
        slots = signal.data.get("slots")
        if not isinstance(slots, list | tuple) or start_of(signal) < self._known_start(key):
            return
        before = self._job_signals.get(key)
        if before is None or _description(before) != _description(signal):
            self._new_jobs[key] = signal
            if self.store is not None:
                self.store.add_job(signal)
            self._ready.set()
        self._job_signals[key] = signal
        self._describers[key] = {signal.node}
        self._journal.job_known(key, signal)
        self.jobs[key] = Job(
            job=name_of(key),
            slots=slots if isinstance(slots, Slots) else tuple((node, gpu) for node, gpu in slots),
            attempt=start_of(signal)[1],
            launch=id_of(key),
        )

    def _known_start(self, key: str) -> tuple[int, int]:
        if key in self._job_signals:
            return start_of(self._job_signals[key])
        return 0, self.jobs[key].attempt if key in self.jobs else -1

    def user_of(self, job: str) -> JobUser | None:
        """Return the user who runs a job; None: the job is unknown, or its description has none."""
        description = self._job_signals.get(job)
        return None if description is None else JobUser.of(description.data)

    def spares_of(self, job: str) -> tuple[str, ...]:
        """Return the nodes that wait in a job's allocation, as its launchers have described it."""
        description = self._job_signals.get(job)
        spares = description.data.get("spares") if description is not None else None
        return tuple(spares) if isinstance(spares, list | tuple) else ()

    def read_entry(self, control: Control, is_running: Callable[[str], bool]) -> str | None:
        """Follow a job's entry in the ledger. Return its key if it is over."""
        if (signal := self.read_job(control)) is None:
            return None
        key = reported_key(self._with_id(signal))
        is_over = signal.data.get("over")
        is_later = start_of(signal) < self._known_start(key)
        is_refuted = is_over and (is_later if "epoch" in signal.data else is_running(key))
        if not is_over:
            self.restore_job(signal)
        elif is_refuted:
            self._rewrite_job(key)
        displaced = self._entries.note(control.key, None if is_over else key)
        if displaced is not None and displaced != key:
            self._rewrite_job(displaced)
        return key if is_over and key in self.jobs and not is_refuted else None

    def restore_job(self, job: Signal) -> None:
        """Take over a job from the ledger, unless this attempt or a later one is known."""
        key = reported_key(self._with_id(job))
        if own_key(job) != key and own_key(job) in self.jobs:
            return
        unwritten = self._new_jobs.get(key)
        if unwritten is not None and unwritten.data.get("over") and unwritten.value == job.value:
            return
        if unwritten is not None and _description(unwritten) == _description(job):
            del self._new_jobs[key]  # another witness has written it
        if start_of(job) > self._known_start(key):
            self.observe(msgspec.structs.replace(job, t=self._clock.monotonic()))
            if key in self.jobs:
                self._new_jobs.pop(key, None)

    def forget_job(self, job: str, announce: Announce = Announce.SILENCE) -> None:
        """Forget a job that is over."""
        now = self._clock.monotonic()
        known = self.jobs.pop(job, None)
        over = Signal(
            t=now,
            kind="job",
            job=name_of(job),
            value=known.attempt if known else 0,
            source="witness",
            data={"over": True, "launch": id_of(job)} if id_of(job) else {"over": True},
        )
        if announce is Announce.END:
            over.data["epoch"] = self._epochs.get(job, 0)
        if known is not None:
            self._new_jobs.pop(job, None)
        if known is not None and reported_key(self._with_id(over)) == job:  # not its successor
            self._observe(over, now)
            if announce is not Announce.NOTHING:
                self._new_jobs[job] = over
                self._ready.set()
        self._job_signals.pop(job, None)
        self._epochs.pop(job, None)
        self._describers.pop(job, None)
        self._journal.job_known(job, None)
        self._assembler.forget(job)
        self._precedence.forget(job)
        if self.store is not None:
            self.store.forget_job(job)

    def _rewrite_job(self, job: str) -> None:
        if job in self._job_signals:
            self._new_jobs[job] = self._job_signals[job]
            self._ready.set()

    # --- output ---

    async def run(self) -> None:
        """Write votes, orders and jobs to the ledger until cancelled; what fails is tried again."""
        while True:
            await self._ready.wait()
            self._ready.clear()
            try:
                await self._write_votes()
                await self._write_jobs(list(islice(self._new_jobs, JOBS_AT_ONCE)))
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
                self.ledger_error = str(error)
                del self._orders[:-WAITING_MAX]
                await asyncio.sleep(RETRY_SECONDS)
            if self._votes or self._orders or self._new_jobs:
                self._ready.set()

    async def _write_votes(self) -> None:
        """Write the orders and the most urgent votes. Only the jobs that they concern go first."""
        waiting = list(self._votes.values())
        if len(waiting) > VOTES_AT_ONCE:
            waiting = by_urgency(waiting)[:VOTES_AT_ONCE]
        votes = [vote for vote in waiting if isinstance(vote, Vote)]
        await self._write_jobs(self._unwritten_jobs_of(votes))
        orders = self._orders[:]
        await self._put(orders, self._ledger.put_orders)
        del self._orders[: len(orders)]
        await self._put(waiting, self._ledger.put_votes)
        for vote in waiting:
            self.ledger_error = ""
            if self._votes.get((vote.key, vote.witness)) is vote:
                del self._votes[vote.key, vote.witness]
            if self.store is not None and isinstance(vote, Vote):
                self.store.note_in_ledger(vote)
        if not self._votes:
            self._unsaved.clear()

    def _unwritten_jobs_of(self, votes: list[Vote]) -> list[str]:
        """Return the jobs that the leader must have before it reads these votes."""
        jobs: list[str | None] = []
        for vote in votes if self._new_jobs else ():
            details = vote.details
            jobs += (vote.subject.job, *(details.jobs or ()))
            for node in (vote.subject.node, *(details.nodes or ()), *(details.members or ())):
                jobs += self._engine.jobs_on(node or "")
        return [job for job in dict.fromkeys(jobs) if job in self._new_jobs]

    async def _write_jobs(self, keys: list[str]) -> None:
        jobs = {key: self._new_jobs.pop(key) for key in keys}
        controls = []
        for key, signal in jobs.items():
            is_over = signal.data.get("over")
            seconds = OVER_SECONDS if is_over else None
            with self.surviving("job"):
                controls += [
                    Control(kind="job", key=entry, body=encode_body(signal), seconds_left=seconds)
                    for entry in (self._entries.ending if is_over else self._entries.claim)(key)
                ]
        try:
            await self._put(controls, lambda some: self._ledger.put_control(*some))
        except LedgerError:
            self._new_jobs = jobs | self._new_jobs
            raise

    async def _put[T](self, items: list[T], put: Callable[[list[T]], Awaitable[None]]) -> None:
        """Write items. One that the ledger can never take is set aside, and holds up no other."""
        if not items:
            return
        try:
            await put(items)
        except Exception as error:
            is_final = isinstance(error, TooLargeError)
            if isinstance(error, LedgerError | LedgerReplacedError) and not is_final:
                raise
            if half := len(items) // 2:
                await self._put(items[:half], put)
                await self._put(items[half:], put)
                return
            self.set_aside += 1
            self._set_aside = (self._clock.monotonic(), str(error))
            log.error("write_set_aside", error=str(error), write=repr(items[0])[:300])

    @property
    def refusal(self) -> str:
        """Why a write was set aside recently; empty: none was."""
        t, error = self._set_aside
        return error if self._clock.monotonic() < t + SET_ASIDE_SECONDS else ""

    def _add_decisions(self, decisions: list[Decision], now: float, *, of_signal: bool) -> None:
        for decision in decisions:
            if isinstance(decision, WitnessView):
                self.verdicts["clear"] += 1  # as `outrider_votes_total` always counted them
                for view in self._views.split(decision):
                    self._journal.decision(now, view)
                    self._votes[view.key, view.witness] = view
                continue
            self._journal.decision(now, decision)
            match decision:
                case Vote():
                    self._add_vote(decision)
                    if self.store is not None:
                        self.store.add_vote(decision, of_signal=of_signal)
                case ProbeRequest():
                    self._orders += probe_orders(decision, self._fleet, self._ports)
                    self.on_silent(decision.node)
                    if decision.by_witness:
                        self.on_unprobed(decision.node)
                case CopyRequest():
                    self._orders += copy_orders(decision, self.jobs.get(decision.job))
                case _:
                    name = type(decision).__name__
                    log.error("core_error", kind=f"an engine must not decide {name}")
                    self.errors += 1
        self._ready.set()

    def _add_vote(self, vote: Vote) -> None:
        if len(self._votes) >= WAITING_MAX:
            self.dropped += 1
            return
        self._votes[vote.key, vote.witness] = vote
        self.verdicts[vote.verdict.value] += 1
        log.debug("vote", key=vote.key, verdict=str(vote.verdict), reason=vote.reason)


def by_urgency(votes: list[Vote | WitnessView]) -> list[Vote | WitnessView]:
    """Sort votes: views first, for they are few, then by response, machines first.

    If most are on jobs, as when a sweep fails, the drain of a machine goes ahead of them too.
    """
    of_jobs = sum(isinstance(vote, Vote) and is_about_job(vote) for vote in votes)
    job_rank_max = RESPONSES.index("drain" if 2 * of_jobs > len(votes) else "restart")

    def urgency(vote: Vote | WitnessView) -> tuple[int, bool]:
        if isinstance(vote, WitnessView):
            return -len(RESPONSES), False
        rank = RESPONSES.index(vote.response)
        return (-min(rank, job_rank_max), True) if is_about_job(vote) else (-rank, False)

    return sorted(votes, key=urgency)


def _description(job: Signal) -> tuple[object, ...]:
    """Return the content of a `job` signal, without when it was made."""
    return job.value, job.source, {**job.data, "observed_s": None}


def start_of(job: Signal) -> tuple[int, int]:
    """Return the epoch and attempt that a `job` signal describes."""
    return int(job.data.get("epoch") or 0), job.value if isinstance(job.value, int) else 1
