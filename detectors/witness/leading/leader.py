"""The leader: runs the council on all witnesses' votes and commits what it decides.

Every witness runs this, and the one with the lease leads. The council's state is written with each
commit, in the same transaction, so the next leader continues from what is durable. After any
uncertain outcome (lease lost, conflict, ledger unreachable during a commit) this leader drops its
council and starts again from the ledger.
"""

import asyncio
import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Protocol

import msgspec
import structlog

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.table_quotas import eviction_candidates
from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.incidents.causality import is_about_job
from detectors.core.leader.incidents.quorum import WITNESS_SECONDS, Quorum
from detectors.core.leader.orders.gate import FENCE_LEAD_MAX
from detectors.core.leader.orders.pages import Mute
from detectors.core.leader.scheduler_view import SchedulerView, SchedulerViews
from detectors.core.leader.state_changes import StateChanges, join_rows
from detectors.core.leader.stored_state import decode_state
from detectors.ledger.incident_record import IncidentRecord, RecoveryMilestones, read_records
from detectors.ledger.protocol import (
    SCHEDULER_VIEW,
    SNAPSHOT_TYPE,
    Commit,
    ConflictError,
    Control,
    LeaderState,
    Ledger,
    LedgerError,
    OutboxRow,
    wait_and_clear,
)
from detectors.ledger.view_changes import ViewReader
from detectors.ledger.views import CouncilView, read_leader_state, read_view
from detectors.witness.engine_runner import EngineRunner, by_urgency, start_of
from detectors.witness.leading.ended_outages import EndedOutages
from detectors.witness.leading.ledger_writes import LedgerWrites
from detectors.witness.leading.restart_reports import RestartReports
from detectors.witness.leading.snapshot_waits import (
    SnapshotWaits,
    WaitChanges,
    apply_changes,
    job_of_row,
)
from detectors.witness.leading.sweep_notices import SweepNotices, approved_with
from detectors.witness.local_state.journal import Journal
from detectors.witness.operator_input import CouncilCommand, InForce, read_commands
from detectors.witness.status.alert_states import without_overdue_restarts
from detectors.witness.status.metrics import DecisionCounts
from outrider.base.system.clock import Clock
from outrider.config.policy import Policy
from outrider.incidents import (
    Action,
    ActionResult,
    Decision,
    IncidentChange,
    Progress,
    ResultDetail,
    State,
    Vote,
    WitnessView,
)
from outrider.model.fleet import Fleet
from outrider.model.formats import LaterFormatError
from outrider.model.job_keys import name_of
from outrider.signals import Signal, is_writing, reported_key

log = structlog.get_logger()

_IN_MEMORY = "the restart does not wait for the disk: every rank's state is in its node's memory"

#: Longest time between two looks at the ledger, for actions past their deadline, seconds.
POLL_SECONDS = 0.25
#: A turn takes no further votes after this time, so that what is most urgent is committed soon, and
#: the lease is renewed in time however many faults there are. Seconds. It is longer where a commit
#: takes long: at most a sixth of the lease.
ROUND_SECONDS = 0.2
#: A large state is committed for bookkeeping alone only this often, seconds: each commit wakes all
#: its readers. Results of deliveries are then looked for as often.
BOOKKEEPING_SECONDS = 1.0
#: Times of a recovery alone cause a commit only this often, seconds: each rank moves the time at
#: which the last one was restored.
MILESTONES_SECONDS = 1.0
#: Faults that a turn can surely handle.
FAULTS_PER_ROUND = 100
#: Faults after which other tasks run: renewing a lease in etcd takes many rounds of the event loop.
FAULTS_AT_ONCE = 20
#: Longest time without the periodic work of the council while votes wait, seconds.
ADVANCE_SECONDS = 5.0
#: Signals kept for a council that is being started; more are dropped, because they come again.
SIGNALS_MAX = 10_000
#: Start of 2026, seconds since 1970. A leader's fences begin with the milliseconds since then,
#: which grow faster than actions are ordered. So receivers accept them also after the ledger was
#: lost, or restored from a backup.
FENCE_EPOCH: Final = 1_767_225_600
#: Closed incidents kept in memory; older ones are only in the ledger.
RECORDS_MAX = 5_000
#: Of those, failures that were left to a job's owner.
PROGRAM_RECORDS_MAX = 100
#: The versions of verdicts are read again after so many commits: the ledger drops old ones.
VERDICTS_COMMITS = 1_000
#: Events that are not given to the council again because it failed on them.
POISON_MAX = 1_000
#: Signals kept for the next leader; a job has one snapshot under each fence.
RECENT_MAX = 10_000
#: Kinds of signals that the council needs besides votes and jobs, which it reads from the ledger.
COUNCIL_KINDS: Final = frozenset({"snapshot", "phase", "node_check"})


class CouncilLike(Protocol):
    """What the leader needs of a council."""

    state: CouncilState
    quorum: Quorum

    def observe(self, event: Any, now: float) -> list[Decision]: ...

    def observe_votes(self, votes: list[Vote | WitnessView], now: float) -> list[Decision]: ...

    def advance(self, now: float) -> list[Decision]: ...

    def next_deadline(self) -> float | None: ...

    def set_fleet(self, fleet: Fleet) -> None: ...

    def note_outlived(self, now: float) -> None: ...

    def muted_by(self, incident: str, now: float) -> Mute | None: ...

    def sweep_of(self, incident: str, now: float) -> tuple[str, str] | None: ...

    def expired_jobs(self, is_gone: Callable[[str, float], bool], now: float) -> list[JobState]: ...


class EventFilter:
    """Gives events to the council, but never again one on which it failed."""

    def __init__(self) -> None:
        self._poison: set[str] = set()

    def observe(self, council: CouncilLike, event: Any, now: float) -> list[Decision]:
        """Give one event to the council, or the list of votes on one fault. Raise as it does."""
        fresh = event if isinstance(event, list) else [event]
        if self._poison:  # a name costs more than most events
            fresh = [event for event in fresh if _event_name(event) not in self._poison]
        if not fresh:
            return []
        try:
            if isinstance(event, list):
                return council.observe_votes(fresh, now)
            return council.observe(event, now)
        except Exception:
            self._poison.update(map(_event_name, fresh[: POISON_MAX - len(self._poison)]))
            raise


def _event_name(event: Any) -> str:
    """Return the same name for the same event, also for a vote that is read again later."""
    if isinstance(event, Vote | WitnessView):
        return f"vote {event.key} {event.witness} {event.t}"
    if isinstance(event, Signal):
        event = msgspec.structs.replace(event, t=0.0)  # a job gets the time at which it is read
    return f"{type(event).__name__} {event!r}"


class RecentSignals:
    """The newest signals about each job that a council needs.

    Every witness keeps them, because the next leader's council needs them.
    """

    def __init__(self) -> None:
        #: By job, kind and fence: a snapshot under another fence is the effect of another action.
        self._newest: dict[tuple[str, str, str], Signal] = {}

    def add(self, signal: Signal) -> None:
        """Keep a signal in place of the one before it."""
        if signal.job is None or (
            signal.kind == "snapshot" and signal.data.get("state") != "committed"
        ):
            return
        signal_key = (reported_key(signal), signal.kind, str(signal.data.get("fence")))
        self._newest.pop(signal_key, None)
        self._newest[signal_key] = signal
        if len(self._newest) > RECENT_MAX:
            evictable = eviction_candidates(
                {key: signal.node for key, signal in self._newest.items()}
            )
            for old in evictable[: 1 + RECENT_MAX // 100]:  # several, because the search is slow
                del self._newest[old]

    def forget(self, job: str) -> None:
        """Forget a job that ended."""
        for signal_key in [signal_key for signal_key in self._newest if signal_key[0] == job]:
            del self._newest[signal_key]

    def all(self) -> list[Signal]:
        """Return all signals, oldest first."""
        return list(self._newest.values())


class VoteBacklog:
    """Votes that the council has not seen, by fault.

    They are handled as they came, because witnesses suspect a part before the job that it stops.
    Only if there are more than one turn can handle, those that ask for most come first.
    """

    def __init__(self) -> None:
        self._waiting: dict[str, list[Vote | WitnessView]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, votes: list[Vote | WitnessView]) -> None:
        """Add votes. Those on one fault stay together: half of them could end an incident."""
        waiting = self._waiting
        for vote in votes:
            waiting[vote.key] = [*waiting.pop(vote.key, []), vote]
        if votes and len(waiting) > FAULTS_PER_ROUND:
            newest = by_urgency([on_fault[-1] for on_fault in waiting.values()])
            self._waiting = {vote.key: waiting[vote.key] for vote in newest}

    @property
    def has_only_jobs(self) -> bool:
        """Whether more faults wait than a turn can handle, and the most urgent is a job's own."""
        if len(self._waiting) <= FAULTS_PER_ROUND:
            return False
        vote = next(iter(self._waiting.values()))[-1]
        return isinstance(vote, Vote) and is_about_job(vote)

    def pop(self) -> list[Vote | WitnessView]:
        """Return all votes on the next fault."""
        return self._waiting.pop(next(iter(self._waiting)))


@dataclass(slots=True)
class LeaderRound:
    """What the council got and decided in one turn.

    Attributes:
        effects: decision id of a snapshot -> what was committed for it.
        waits: for which snapshots the restarts wait longer, or no longer.
    """

    commands: list[CouncilCommand]
    results: list[ActionResult]
    effects: dict[str, ResultDetail]
    decisions: list[Decision]
    waits: WaitChanges = field(default_factory=WaitChanges)


class Leader:
    """Leads while it holds the lease.

    Args:
        holder: this process's name as holder of the lease.
        make_council: returns a new council that continues from a state, after a fencing number.
        policy: defines how long snapshots are waited for; None: the defaults.

    Attributes:
        fleet: the one in force, which `make_council` uses; a council follows at its next turn.
        term: the lease's term in which it leads or led last.
        wake: set when there may be something to do.
        commits, conflicts, errors: counters.
        backlog: votes that the council has not seen.
    """

    def __init__(
        self,
        holder: str,
        ledger: Ledger,
        engine: EngineRunner,
        journal: Journal,
        clock: Clock,
        make_council: Callable[[CouncilState | None, int], CouncilLike],
        lease_seconds: float,
        fleet: Fleet,
        heartbeat_seconds: float = 1.0,
        policy: Policy | None = None,
    ) -> None:
        self.holder = holder
        self.wake = asyncio.Event()
        self.term = 0
        self.commits = 0
        self.conflicts = 0
        self.errors = 0
        #: Why the state of the last leader cannot be taken over; empty: it can.
        self.refusal = ""
        #: Why its last turn failed in the ledger; empty: it did not, or another witness leads.
        self.ledger_error = ""
        self.counts = DecisionCounts()
        self._ledger = ledger
        self._engine = engine
        self._journal = journal
        self._clock = clock
        self._make_council = make_council
        self._lease_seconds = lease_seconds
        self._heartbeat_seconds = heartbeat_seconds
        self.fleet = self._council_fleet = fleet
        self._council: CouncilLike | None = None
        self._changes = StateChanges(CouncilState())
        #: Names the state that was last written whole.
        self._council_id = ""
        #: The council's state as it was last given to the ledger; empty: not joined yet.
        self._stored = b""
        #: Positions in the ledger up to which votes and jobs were read.
        self._votes_read = 0
        self._jobs_read = 0
        self._views = ViewReader()
        #: Witness -> when this term got its newest view, or first expected one.
        self._viewed_t: dict[str, float] = {}
        #: Numbers of the schedulers' answers that the council has.
        self._views_read: list[int] = []
        self._state = LeaderState(fence=0, council=None, verdicts={}, claims={})
        self._records: dict[str, IncidentRecord] = {}
        #: Rows of the outbox whose outcome the council has not received yet, by decision id.
        self._actions: dict[str, OutboxRow] = {}
        self._in_force: InForce = {}
        #: For the next turn, by content: thousands of ranks report the same.
        self._signals: dict[str, Signal] = {}
        self._recent = RecentSignals()
        self._waits = SnapshotWaits(policy or Policy())
        #: Whether orders wait for the deliverer, and whether the last commit held a page for that.
        self.awaits_deliverer = False
        self._holds_page = False
        self._sweep_notices = SweepNotices()
        self.outages = EndedOutages()
        self._recovery_times = RecoveryMilestones()
        self._restart_reports = RestartReports()
        self._filter = EventFilter()
        #: How far a job's fence may be ahead of the clock; more if the ledger's already was.
        self._fence_lead_max = FENCE_LEAD_MAX
        self._turn_seconds = ROUND_SECONDS
        self._recovery_times_due = float("-inf")
        self._bookkeeping_due = float("-inf")
        #: Changes of incidents that a sweep counts, which wait for the next commit.
        self._counted: list[Decision] = []
        self.backlog = VoteBacklog()
        #: When the council did its periodic work last; None: it has not seen all votes yet.
        self._advanced_t: float | None = None

    @property
    def leading(self) -> bool:
        """Whether this witness leads now."""
        return self._council is not None

    def on_signal(self, signal: Signal) -> None:
        """Keep a signal that the council needs, now or once this witness leads."""
        if is_writing(signal):
            self._waits.add(signal)
            return
        if signal.kind in COUNCIL_KINDS:
            self._recent.add(signal)
        if self._council is None:
            return
        key = _council_key(signal) if signal.kind in COUNCIL_KINDS else None
        # The phases of a large job's ranks must not keep the commit of a snapshot out.
        room = SIGNALS_MAX if signal.kind == "phase" else 2 * SIGNALS_MAX
        if key is not None and len(self._signals) < room:
            self._signals.setdefault(key, signal)
            if signal.kind != "phase":  # those can wait for the next look at the ledger
                self.wake.set()
        self._recovery_times.add(signal, self._records)
        if (phases := self._restart_reports.add(signal, self._records)) is not None:
            self.counts.add_restart(phases)

    def known(self) -> tuple[CouncilView, Mapping[str, IncidentRecord]] | None:
        """Return the committed state and the incidents; None if this witness does not lead."""
        if not self.leading:
            return None
        self._stored = self._stored or join_rows(self._changes.rows) or self._changes.whole
        return read_leader_state(self._stored), self._records

    def expired_jobs(self, is_gone: Callable[[str, float], bool]) -> list[JobState]:
        """Return the jobs whose records can go; none unless this witness leads."""
        if self._council is None or self._advanced_t is None:
            return []
        return self._council.expired_jobs(is_gone, self._clock.monotonic())

    def is_heard_by_majority(self, node: str) -> bool:
        """Return whether most witnesses get a node's heartbeats; only the leader knows that."""
        quorum = self._council and self._council.quorum
        return bool(quorum and quorum.majority_receives_heartbeats([node], self._clock.monotonic()))

    def without_views(self, up: Iterable[str]) -> list[str]:
        """Return which running witnesses send no views while others do, if this one leads."""
        now = self._clock.monotonic()
        self._viewed_t = {name: self._viewed_t.get(name, now) for name in up if self.leading}
        newest_t = max(self._viewed_t.values(), default=now)
        return [name for name, t in self._viewed_t.items() if t < newest_t - WITNESS_SECONDS]

    def forget_job(self, job: str) -> None:
        """Keep no signals of a job that is over."""
        self._recent.forget(job)

    # --- the lease ---

    async def run(self) -> None:
        """Lead whenever the lease is free, until cancelled; then give it back."""
        self._waits.started_t = self._clock.monotonic()
        try:
            while True:
                try:
                    await self._renew_and_work()
                except ConflictError as error:
                    self.conflicts += 1
                    log.warning("commit_refused", reason_code=error.reason_code, reason=str(error))
                    self._step_down()
                    await asyncio.sleep(POLL_SECONDS)  # it may be refused again and again
                except LedgerError as error:
                    log.warning("ledger_unreachable", error=str(error))
                    self.ledger_error = str(error)
                    self._step_down()
                    await asyncio.sleep(POLL_SECONDS)
                except LaterFormatError as error:
                    self.refusal = str(error)
                    log.error("cannot_lead", error=self.refusal)
                    await self._resign()
                    await asyncio.sleep(self._lease_seconds)  # an upgraded witness goes first
                except Exception:  # a bug: the next term starts from what is durable
                    self.errors += 1
                    log.exception("core_error", kind="council")
                    await self._resign()  # another witness may succeed
                    await asyncio.sleep(1.0)
        finally:
            if self._council is not None:
                await self._resign()

    async def _resign(self) -> None:
        """Stop leading and let another witness lead at once."""
        self._step_down()
        try:
            await self._ledger.resign("leader", self.holder)
        except LedgerError as error:
            log.warning("ledger_unreachable", error=str(error))

    async def _renew_and_work(self) -> None:
        """Take the lease if it is free, and work until it is lost."""
        lease = await self._ledger.acquire("leader", self.holder)
        if lease is None:
            self.ledger_error = ""
            if self._council is not None:
                self._step_down()
            await self._sleep_until(self._clock.monotonic() + self._lease_seconds / 3)
            return
        renewals = asyncio.create_task(self._keep_lease(lease.term))
        try:
            if self._council is None or lease.term != self.term:
                self.term = lease.term
                await self._take_over()
            while not renewals.done():
                now = self._clock.monotonic()
                await self._work()
                self.ledger_error = ""
                await self._sleep_until(self._next_turn(now))
        finally:
            renewals.cancel()
            await asyncio.wait([renewals])
        if not renewals.cancelled():
            renewals.result()

    async def _keep_lease(self, term: int) -> None:
        """Renew the lease until it is lost, beside the work: a commit may take long."""
        while True:
            await asyncio.sleep(self._lease_seconds / 3)
            lease = await self._ledger.acquire("leader", self.holder)
            if lease is None or lease.term != term:
                break
        self.wake.set()

    async def _sleep_until(self, until: float) -> None:
        """Sleep until a time or until woken."""
        await wait_and_clear(self.wake, max(0.0, until - self._clock.monotonic()))

    def _next_turn(self, now: float) -> float:
        if self.backlog:
            return now
        deadline = self._council.next_deadline() if self._council is not None else None
        next_check_t = now + POLL_SECONDS
        return next_check_t if deadline is None else max(now + 0.005, min(deadline, next_check_t))

    def _step_down(self) -> None:
        if self._council is not None:
            log.info("stepped_down", term=self.term)
        self._council = None
        self._signals.clear()

    async def _take_over(self) -> None:
        """Start from what the ledger has."""
        state = await self._ledger.leader_state()
        clock_fence = self._clock_fence()
        fence = max(state.fence, clock_fence)
        self._fence_lead_max = max(FENCE_LEAD_MAX, fence - clock_fence)
        council = self._make_council(decode_state(state.council) if state.council else None, fence)
        self._council_fleet = self.fleet
        self._changes = StateChanges(council.state)
        self._sweep_notices = SweepNotices()
        self._stored = b""
        self._records = read_records(
            await self._ledger.incidents(RECORDS_MAX + len(council.state.incidents))
        )
        self._recovery_times.watch(self._records)
        self._recovery_times.pop_all()  # the leader before this one has written them
        self._actions = await self._unreported_rows()
        self._state = state
        self._votes_read = 0
        self._jobs_read = 0
        self._views_read = []
        self._viewed_t = {}
        self.backlog = VoteBacklog()
        self._advanced_t = None
        self._counted = []
        self._in_force = stored_commands(council.state)
        self._signals = {f"recent {at}": event for at, event in enumerate(self._recent.all())}
        self._council = council
        self.refusal = ""
        log.info("leads", term=self.term, fence=fence, restored=state.council is not None)

    def _clock_fence(self) -> int:
        return int((self._clock.wall() - FENCE_EPOCH) * 1000)

    def _with_bounded_fence(self, job: Signal) -> Signal:
        """Drop a fence that a leader which starts from the clock could not follow."""
        fence = job.data.get("fence")
        if not fence or fence <= self._clock_fence() + self._fence_lead_max:
            return job
        log.warning("fence_ignored", job=job.job, node=job.node, fence=fence)
        return msgspec.structs.replace(job, data={**job.data, "fence": 0})

    async def _unreported_rows(self) -> dict[str, OutboxRow]:
        """Return the rows whose outcome the council has not received."""
        return {
            row.decision_id: row
            for row in await self._ledger.list_rows(limit=RECORDS_MAX + len(self._records))
            if not row.reported
        }

    # --- one turn ---

    async def _work(self) -> None:
        """Give everything new to the council, then commit once."""
        council = self._council
        assert council is not None
        if self._council_fleet is not self.fleet:
            self._council_fleet = self.fleet
            council.set_fleet(self.fleet)
        now = self._clock.monotonic()
        # Votes are read before the jobs and handled after them, because a job is written before the
        # first vote that concerns it. Commands come after the jobs, too: an approval must find the
        # job that it restarts.
        self._votes_read, votes = await self._ledger.read_votes(self._votes_read)
        votes = self._views.join(votes)
        controls = await self._ledger.controls(self._jobs_read)
        this_round = LeaderRound([], [], {}, self._counted)  # the list grows until a commit
        signals = [*self._new_jobs(controls, now), *self._signals.values()]
        self._signals = {}
        for signal in signals:
            this_round.decisions += self._filter.observe(council, signal, now)
            this_round.effects |= snapshot_effects(signal, self._actions.values())
        for decision in self._waits.needless(self._actions.values(), self._engine.spares_of, now):
            this_round.effects.setdefault(decision, ResultDetail(note=_IN_MEMORY))
        if (views := self._new_scheduler_views(controls)) is not None:
            this_round.decisions += self._filter.observe(council, views, now)
        this_round.commands, self._in_force = read_commands(controls, self._in_force)
        this_round.commands += [
            CouncilCommand(replace(command.event, target=name))
            for command in this_round.commands
            if command.event.kind == "approve"
            for name in approved_with(
                command.event.target, self._records, partial(council.sweep_of, now=now)
            )
        ]
        for command in this_round.commands:
            this_round.decisions += self._filter.observe(council, command.event, now)
        for view in (vote for vote in votes if isinstance(vote, WitnessView)):
            self._viewed_t[view.witness] = now
            self._recovery_times.add_view(view, self._records, now)
        self.backlog.add(votes)
        await self._count_votes(council, this_round, now)
        if (
            this_round.decisions
            or this_round.commands
            or this_round.effects
            or now >= self._bookkeeping_due
        ):
            this_round.results = await self._read_results(this_round.effects)
        for result in this_round.results:
            this_round.decisions += self._filter.observe(council, result, now)
        if not self.backlog or self._is_advance_due(now):
            self._advanced_t = now
            this_round.decisions += council.advance(self._clock.monotonic())
        else:
            council.note_outlived(self._clock.monotonic())
        finished = {result.decision_id for result in this_round.results}
        this_round.waits = self._waits.changes(self._actions.values(), finished, now)
        has_news = (
            not is_bookkeeping(this_round.decisions)
            or this_round.results
            or this_round.commands
            or this_round.waits
        )
        self.outages.follow(self._records, now)
        has_times = self._recovery_times or self._restart_reports or self.outages
        is_due = has_news or (has_times and now >= self._recovery_times_due)
        is_due = is_due or (self._holds_page and not self.awaits_deliverer)
        if is_due or now >= self._bookkeeping_due:
            changes = self._take_changes(council, this_round.decisions)
            if is_due or this_round.decisions or any(changes):
                await self._commit(council, *changes, this_round)
            self._counted = []
            if self._changes.rows:
                self._bookkeeping_due = self._clock.monotonic() + BOOKKEEPING_SECONDS

    def _take_changes(
        self, council: CouncilLike, decisions: list[Decision]
    ) -> tuple[bytes | None, dict[str, str]]:
        """Return those of the state, with the commands in force, whose end it must learn of."""
        in_force = self._in_force.values()
        council.state.commands = [(control.kind, control.key, control.body) for control in in_force]
        changes = (
            found for found in decisions if isinstance(found, IncidentChange | Action | Progress)
        )
        return self._changes.take(change.incident for change in changes)

    async def _count_votes(self, council: CouncilLike, this_round: LeaderRound, now: float) -> None:
        """Give waiting votes to the council for one turn; few of them while a job waits."""
        began = self._clock.monotonic()
        is_urgent = any(row.awaits_effect for row in self._actions.values())
        counted = 0
        while self.backlog and not (is_urgent and counted >= FAULTS_PER_ROUND):
            was_of_machine = not self.backlog.has_only_jobs
            decisions = self._filter.observe(council, self.backlog.pop(), now)
            this_round.decisions += decisions
            counted += 1
            is_urgent = is_urgent or any(map(_restarts, decisions))
            if (
                was_of_machine
                and self.backlog.has_only_jobs
                and not is_bookkeeping(this_round.decisions)
            ):
                break  # what was decided of machines does not wait for a sweep
            if counted % FAULTS_AT_ONCE == 0:
                await asyncio.sleep(0)
                is_over = self._clock.monotonic() - began >= ROUND_SECONDS / 2
                if is_over and is_bookkeeping(this_round.decisions):
                    break  # no commit need follow, so new votes are read soon
            if self._clock.monotonic() - began >= self._turn_seconds:
                break

    def _is_advance_due(self, now: float) -> bool:
        """Return whether the periodic work cannot wait for the votes any longer.

        A council that was just restored must see all votes first.
        """
        return self._advanced_t is not None and now - self._advanced_t >= ADVANCE_SECONDS

    def _new_scheduler_views(self, controls: list[Control]) -> SchedulerViews | None:
        """Return all schedulers' reports, if one has answered again or its answer has expired."""
        answers = [control for control in controls if control.kind == SCHEDULER_VIEW]
        numbers = [control.number for control in answers]
        if numbers == self._views_read:
            return None
        self._views_read = numbers
        return SchedulerViews(read_view(SchedulerView, control.body) for control in answers)

    def _new_jobs(self, controls: list[Control], now: float) -> list[Signal]:
        """Return the signals of jobs that are new in the ledger."""
        jobs = [control for control in controls if control.kind == "job"]
        self._jobs_read = max((control.number for control in jobs), default=self._jobs_read)
        stored = map(self._engine.read_job, jobs)
        signals = [msgspec.structs.replace(job, t=now) for job in stored if job is not None]
        # A job that has moved to another entry leaves an earlier attempt in the first one.
        newest = {reported_key(job): start_of(job) for job in signals}
        signals = [
            job
            for job in signals
            if job.data.get("over") or start_of(job) >= newest[reported_key(job)]
        ]
        for signal in signals:
            if signal.data.get("over"):
                self._recent.forget(reported_key(signal))
            else:
                self._engine.restore_job(signal)  # a restart needs the placement of the ranks
        return [self._with_bounded_fence(signal) for signal in signals]

    async def _read_results(self, effects: dict[str, ResultDetail]) -> list[ActionResult]:
        """Return new outcomes of actions; a snapshot whose effect was seen is done."""
        found = [
            result for result in await self._ledger.results() if result.decision_id not in effects
        ]
        if any(result.decision_id not in self._actions for result in found):
            # A dead row that was requeued.
            self._actions = await self._unreported_rows() | self._actions
        return found + [
            ActionResult(decision_id=decision, outcome="done", detail=detail)
            for decision, detail in effects.items()
        ]

    async def _commit(
        self,
        council: CouncilLike,
        state: bytes | None,
        rows: dict[str, str],
        this_round: LeaderRound,
    ) -> None:
        """Write a turn in one transaction, then count and log it."""
        if state is not None:
            self._council_id = uuid.uuid4().hex
        now = self._clock.monotonic()
        writes = LedgerWrites(
            self._state,
            self._records,
            self._engine.jobs,
            now,
            self._clock.wall(),
            self._heartbeat_seconds,
            self._engine.user_of,
        )
        for (incident, name), t in self._recovery_times.pop_all().items():
            writes.add_milestone(incident, name, t)
            self._recovery_times_due = now + MILESTONES_SECONDS
        for (incident, job), phases in self._restart_reports.pop_all().items():
            if incident in writes.records:
                writes.add_restart_phases(incident, job, phases)
        for result in this_round.results:
            writes.add_result(result, self._actions.get(result.decision_id))
        for command in this_round.commands:
            writes.add_command(command.event)
        writes.add_decisions(this_round.decisions)
        for outage in self.outages.pop_all():
            writes.add_outage(outage)
            self._recovery_times_due = now + MILESTONES_SECONDS
        derived = council.state.conditions
        conditions = without_overdue_restarts(derived) if self.awaits_deliverer else derived
        self._holds_page = conditions != derived
        if this_round.commands:
            self._sweep_notices = SweepNotices()  # they may have changed what is muted
        writes.notify(
            conditions,
            partial(council.muted_by, now=now),
            partial(council.sweep_of, now=now),
            self._sweep_notices,
        )
        commit = Commit(
            term=self.term,
            fence_before=self._state.fence,
            fence=writes.fence,
            verdicts=tuple(writes.verdicts),
            incidents=tuple(writes.incidents),
            claims=tuple(writes.claims),
            releases=tuple(writes.releases),
            outbox=tuple(writes.outbox),
            orders=tuple(writes.orders),
            orders_cleared=tuple(writes.orders_cleared),
            audit=tuple(
                msgspec.structs.replace(entry, leader=self.holder, term=self.term)
                for entry in writes.audit
            ),
            controls=(*writes.controls, *writes.release_notices()),
            controls_done=tuple(
                command.entry.number for command in this_round.commands if command.entry is not None
            ),
            results_read=tuple(result.decision_id for result in this_round.results),
            effects=tuple(this_round.effects.items()),
            waits_extended=this_round.waits.extended,
            waits_ended=this_round.waits.ended,
            council=state,
            council_rows=rows,
            council_id=self._council_id,
        )
        await self._ledger.commit(commit, self.holder)
        took = self._clock.monotonic() - now
        self._turn_seconds = min(max(ROUND_SECONDS, 2 * took), self._lease_seconds / 6)
        self.commits += 1
        if state or rows:
            self._stored = b""
        self._after_commit(writes, this_round)
        if self.commits % VERDICTS_COMMITS == 0:
            verdicts = (await self._ledger.leader_state()).verdicts
            self._state = replace(self._state, verdicts=verdicts)

    def _after_commit(self, writes: LedgerWrites, this_round: LeaderRound) -> None:
        """Take over what was committed, count it and log it."""
        verdicts = self._state.verdicts | {
            (verdict.subject, verdict.incarnation): verdict.version_before + 1
            for verdict in writes.verdicts
        }
        claims = {
            spare: owner
            for spare, owner in self._state.claims.items()
            if spare not in writes.releases
        }
        claims |= dict(writes.claims)
        self._state = replace(self._state, fence=writes.fence, verdicts=verdicts, claims=claims)
        self._records = writes.records
        self.outages.have_incidents_changed |= bool(writes.verdicts)
        self._drop_old_records()
        self._recovery_times.watch(self._records)
        apply_changes(self._actions, this_round.waits)
        self._actions |= {row.decision_id: row for row in writes.outbox}
        for result in this_round.results:
            row = self._actions.pop(result.decision_id, None)
            if row is not None:
                self.counts.add_result(row.action, result.outcome)
        for decision in this_round.decisions:
            self._journal.decision(writes.now, decision)
            self.counts.add_decision(decision, self._records)
            if (line := log_line(decision)) is not None:
                log.info("decision", **line)
        for command in this_round.commands:
            record = self._records.get(command.event.target)
            if command.event.kind == "false_alarm" and record is not None:
                self.counts.add_false_alarm(record.fault)

    def _drop_old_records(self) -> None:
        """Keep the open incidents and the newest closed ones."""
        closed = [
            name
            for name, record in self._records.items()
            if record.state in (State.RESOLVED, State.REFUTED) and not record.out_of_service
        ]
        of_programs = [name for name in closed if self._records[name].details.left_to_owner]
        for name in {*closed[:-RECORDS_MAX], *of_programs[:-PROGRAM_RECORDS_MAX]}:
            del self._records[name]


def _council_key(signal: Signal) -> str | None:
    """Return what a signal tells the council, the same for repetitions; None: nothing."""
    data = signal.data
    if signal.kind == "phase":
        return f"phase {id(signal)}"  # each rank has its own
    if signal.kind == "node_check":
        return f"node_check {signal.node}" if signal.source == "site" else None
    if data.get("state") not in ("committed", "skipped"):
        return None
    return f"{reported_key(signal)!r} {signal.value} {data['state']} {data.get('fence')}"


def is_bookkeeping(decisions: list[Decision]) -> bool:
    """Return whether all decisions are on failures that the incident of a sweep counts."""
    changes = [change for change in decisions if isinstance(change, IncidentChange)]
    counted = {change.incident for change in changes if change.details.counted_in}
    return len(changes) == len(decisions) and all(change.incident in counted for change in changes)


def _restarts(decision: Decision) -> bool:
    return isinstance(decision, Action) and decision.action == "restart" and decision.is_carried_out


def snapshot_effects(signal: Signal, actions: Iterable[OutboxRow]) -> dict[str, ResultDetail]:
    """Return the snapshot actions whose effect a signal shows, by decision id.

    A snapshot is the effect of an action if its job committed it under the action's fence. A
    rank with nothing to save ends the wait as well.
    """
    if signal.kind != "snapshot" or signal.data.get("state") not in ("committed", "skipped"):
        return {}
    committed = {key: signal.data.get(key) for key in ("manifest", "path")}
    seen = read_view(ResultDetail, {"step": signal.value, **committed})
    if signal.data["state"] == "skipped":
        seen = ResultDetail(note="the job has nothing to save")
    return {
        row.decision_id: seen
        for row in actions
        if row.type == SNAPSHOT_TYPE and row.fence == signal.data.get("fence")
        if name_of(job_of_row(row) or "") == signal.job
    }


def stored_commands(state: CouncilState) -> InForce:
    """Return the commands that were in force at the last commit."""
    return {
        (kind, key): Control(kind=kind, key=key, body=msgspec.Raw(msgspec.json.encode(body)))
        for kind, key, body in state.commands
    }


def log_line(decision: Decision) -> dict[str, object] | None:
    """Return the fields of a decision's line in the log; None: it has none."""
    match decision:
        case IncidentChange():
            return {
                "event_name": decision.event,
                "incident": decision.incident,
                "fault": decision.fault,
                "subject": decision.subject.names(),
                "response": decision.response,
                "votes": decision.votes,
                "why": decision.explanation,
            }
        case Action():
            return {
                "event_name": "refused" if decision.refused else "action",
                "incident": decision.incident,
                "action": decision.action,
                "decision": decision.decision_id,
                "target": msgspec.to_builtins(decision.target),
                "fence": decision.fence,
                "why": decision.refused or decision.reason,
            }
        case _:
            return None
