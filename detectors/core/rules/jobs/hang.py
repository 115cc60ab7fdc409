"""Detect a stalled job from its phase, its usual step time and its ranks' progress in collectives.

Any counter that advances is progress. A stall is reported after a few usual steps, and its state is
copied. A restart requires its limit (`outrider.parsers.dumps.stalls`, or one that the site has set)
or a second layer: collectives that time out, or two flight records that show a GPU has stopped.
Observations from before the job's last progress are ignored: the ranks have advanced since.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf

from detectors.core.cluster.engine_memory import EngineMemory
from detectors.core.cluster.job_state import STEP_TIME_WINDOW, JobState, observed_t
from detectors.core.cluster.job_stops import pause_seconds
from detectors.core.cluster.phase_limits import chosen_limit, phase_limit
from detectors.core.rules.analysis.collective_waits import timeout_record
from detectors.core.rules.analysis.ended_ranks import early_ends
from detectors.core.rules.analysis.pauses import PauseBook, sites_of
from detectors.core.rules.analysis.rank_positions import LaggingRanks, RankPositions
from detectors.core.rules.base import Handler, Rule, RuleContext
from detectors.core.rules.jobs.hang_culprits import (
    STUCK_STATES,
    Culprits,
    IdleGpuFinder,
    is_loading,
)
from outrider.incidents import (
    CopyRequest,
    Evidence,
    VoteDetails,
    confirmation,
    short_hash,
)
from outrider.parsers.dumps.stalls import FRESH_SECONDS, HangLimit, Stall, hang_limit
from outrider.signals import (
    CollectiveErrorPayload,
    CollectiveTimeoutPayload,
    FlightRecordPayload,
    KernelPayload,
    Payload,
    Signal,
    StacksPayload,
    Subject,
    SuspensionPayload,
)

#: A hung job is judged again after this time: records and readings come late.
AGAIN_SECONDS = 5.0
#: While a node of the job is suspected its verdict is awaited, until this long after its limits.
NODE_FIRST_MARGIN_SECONDS = 10.0
#: A shorter delay of a step is no pause, seconds.
PAUSE_SECONDS_MIN = 2.0
#: Time-outs that are kept as evidence for one job.
TIMEOUTS_MAX = 8
#: The ranks are first asked where they are this long before a stall is reported, so that the report
#: has two answers; but not before half of the time has passed.
ASK_AHEAD_SECONDS = 12.0
#: Times between further requests; the last one is repeated.
ASK_AGAIN_SECONDS = (5.0, 15.0, 25.0, 40.0)
#: The same while answers may be about to prove a hang, and how long before a limit they are asked.
CONFIRM_SECONDS = 5.0
#: The longest time between requests before an attempt's first step.
START_ASK_SECONDS = 12.0
#: A job counts as suspended for this long after its scheduler has reported it; then it is asked
#: again.
SUSPENSION_SECONDS = 30.0
#: A scheduler counts whole seconds, and its answers take a while: less is no news.
SCHEDULER_CLOCK_SECONDS = 2.0
#: With more ranks than this, answers are judged together after `TOGETHER_SECONDS`, not one by one.
AT_ONCE_RANKS, TOGETHER_SECONDS = 64, 1.0


@dataclass(slots=True)
class _Requests:
    """How often the ranks of a job were asked where they are.

    Attributes:
        in_step: since it finished `step`; all witnesses name a request by this number.
        in_stall: since it last moved, at `clock_start_t`.
    """

    step: int
    clock_start_t: float
    in_step: int = 0
    in_stall: int = 0
    last_t: float = -inf
    next_t: float = 0.0


@dataclass(frozen=True, slots=True)
class _Suspension:
    """What a scheduler's last answer has shown of a stall, valid for this `clock_start_t`.

    Attributes:
        moved_at_ran_seconds: the job had run at most this long when it last made progress.
    """

    clock_start_t: float
    moved_at_ran_seconds: float


@dataclass(slots=True)
class JobStall:
    """What a witness has on the stalls of one attempt.

    Attributes:
        positions: the ranks' answers and records since its last progress.
        limit: None unless it is stalled; `is_expected`: it works, or has paused like this before.
        text: the stall in words, once the other rules were told of it.
        fault: what it is suspected of; empty: nothing.
        outlier_gpu: its odd GPU: until the job moves, older readings hold.
        timeouts: of its collectives, each with the time when it was observed.
        stuck: rank -> state of its process, a key of `STUCK_STATES`.
        unseen_t: `hang_clock_start_t` when its steps last could not be seen.
        step, step_t: its last step before the present one.
    """

    positions: RankPositions = field(default_factory=RankPositions)
    limit: HangLimit | None = None
    is_expected: bool = False
    text: str = ""
    fault: str = ""
    outlier_gpu: tuple[Subject, str] | None = None
    requests: _Requests | None = None
    suspension: _Suspension | None = None
    timeouts: list[tuple[float, Evidence]] = field(default_factory=list)
    stuck: dict[int, str] = field(default_factory=dict)
    unseen_t: float | None = None
    step: int = -1
    step_t: float = inf

    @property
    def stall(self) -> Stall:
        """The ranks' answers."""
        return self.positions.stall


class HangRule(Rule):
    """Judge the progress of jobs for one witness.

    Args:
        node_suspected: (node, now) -> seconds for which a node has been suspected, or None.
        idle_gpu: see `IdleGpuFinder`.
        request: sends a request to the nodes of a job.
        is_unseen: (job, now) -> whether none of its agents is heard.
    """

    def __init__(
        self,
        context: RuleContext,
        node_suspected: Callable[[str, float], float | None],
        idle_gpu: IdleGpuFinder,
        request: Callable[[CopyRequest], None],
        is_unseen: Callable[[JobState, float], bool],
    ) -> None:
        super().__init__(context)
        self._is_unseen = is_unseen
        self._node_suspected = node_suspected
        self._find_outlier_gpu = idle_gpu
        self._request = request
        self.pauses = PauseBook()
        self.jobs: dict[str, JobStall] = {}
        #: Job -> when it is judged next; one that is absent is judged with the next one.
        self._judge_t: dict[str, float] = {}
        self.wake_at(0.0)

    def _of(self, state: JobState) -> JobStall:
        return self.jobs.get(state.key) or self.jobs.setdefault(state.key, JobStall())

    def is_suspected(self, state: JobState) -> bool:
        """Return whether a job is suspected of a hang."""
        return (known := self.jobs.get(state.key)) is not None and bool(known.fault)

    # --- what comes in ---

    def reads(self) -> Mapping[str, Handler]:
        return {
            "collective_timeout": self._timeout,
            "collective_error": self._unreachable,
            "flight_record": self._flight_record,
            "stacks": self._stacks,
            "kernel": self._process,
            "process_exit": self._process_exit,
            "suspension": self._suspension,
        }

    def job_advanced(self, state: JobState, now: float) -> None:
        """Handle a new step; the first ones give the job its step time."""
        known = self._of(state)
        self._progressed(state, now, "it moves again")
        self._note_pause(state, known)
        known.step, known.step_t = state.step, state.step_t
        if state.steps_seen <= STEP_TIME_WINDOW + 1:
            self._wake(state)

    def _note_pause(self, state: JobState, known: JobStall) -> None:
        """Learn from the pause that a step has ended, if there was one."""
        seconds = state.step_t - known.step_t
        if seconds > PAUSE_SECONDS_MIN and not state.first_steps_left:
            usual = state.steps.value or 0.0
            delay = seconds - usual * (state.step - known.step)
            if delay > max(PAUSE_SECONDS_MIN, (self.policy.hang_steps - 1) * usual):
                is_own = known.stall.progress_t >= known.step_t
                sites = sites_of(known.stall) if is_own else ()
                self.pauses.note_end(state.run, sites, known.step, seconds)

    def phase_reported(self, state: JobState, now: float) -> None:
        """Handle a phase, which has its own limit."""
        if state.hang_clock_start_t == now:
            self._progressed(state, now, "a rank is active again, without a new step")
        self._wake(state)

    def job_described(self, state: JobState, now: float) -> None:
        self._wake(state)

    def remember(self, memory: EngineMemory) -> None:
        memory.pauses.update(self.pauses.runs)

    def recall(self, memory: EngineMemory, now: float) -> None:
        self.pauses.runs.update(memory.pauses)
        self._judge_t.clear()
        self.wake_at(0.0)

    def node_returned(self, node: str, now: float) -> None:
        """Restart the time-outs of jobs on a node that sends heartbeats again."""
        for state in self.cluster.jobs_on(node):
            if not self.is_suspected(state):
                state.hang_clock_start_t = max(state.hang_clock_start_t, now)

    def witness_stalled(self, seconds: float, now: float) -> None:
        """Extend the jobs' time-outs by the time for which this witness was stalled.

        Under `--watch`, the job and its witness are suspended together.
        """
        for state in self.cluster.jobs.values():
            if not self.is_suspected(state) and state.hang_clock_start_t < now:
                state.hang_clock_start_t = min(state.hang_clock_start_t + seconds, now)

    def stall_cause_reported(self, now: float) -> None:
        """Report the jobs that hang again: the signal may name their cause."""
        stalled = [(job, known.text) for job, known in self.jobs.items() if known.text]
        self._report_stalls(sorted(stalled), now)

    def _progressed(self, state: JobState, now: float, how: str) -> None:
        """Retract the suspicion of a job that makes progress again, and drop older evidence."""
        known = self._of(state)
        known.limit, known.text = None, ""
        if known.fault:
            hang = self.suspicions.find(known.fault, Subject(job=state.key), state.incarnation)
            if hang and known.requests:
                hang.details.paused_s = round(now - known.requests.clock_start_t)
            is_ending = state.phase == "end" or "end" in state.rank_phase.values()
            what = "it is ending" if is_ending else how
            self._release(state, now, f"{what} (step {state.step})")
        if known.timeouts:
            known.timeouts = [pair for pair in known.timeouts if pair[0] >= state.last_progress_t]

    def _process_exit(self, signal: Signal, payload: Payload, now: float) -> None:
        """Retract the suspicion of a job whose last rank has ended: someone stopped it."""
        state = self.cluster.jobs.get(signal.job or "")
        if state is None or not self.is_suspected(state):
            return
        if state.has_no_ranks or state.has_ended_unseen:
            self._release(state, now, "all of its ranks have ended")

    def _suspension(self, signal: Signal, payload: SuspensionPayload, now: float) -> None:
        """Count only the time in which a job's scheduler let it run as time without progress."""
        state = self.cluster.job_of(signal, payload, now)
        if state is None:
            return
        is_suspended = signal.value == "suspended"
        last = self._of(state).suspension
        if (
            last is not None
            and last.clock_start_t == state.hang_clock_start_t
            and payload.ran_s is not None
        ):
            stalled_seconds = max(0.0, payload.ran_s - last.moved_at_ran_seconds)
        elif is_suspended:
            stalled_seconds = 0.0
        elif (resumed_t := observed_t(signal, payload, now)) > state.hang_clock_start_t:
            stalled_seconds = now - resumed_t
        else:
            return
        clock_start_t = now + SUSPENSION_SECONDS if is_suspended else now - stalled_seconds
        if abs(clock_start_t - state.hang_clock_start_t) < SCHEDULER_CLOCK_SECONDS:
            clock_start_t = state.hang_clock_start_t
        if payload.ran_s is not None:
            self._of(state).suspension = _Suspension(clock_start_t, payload.ran_s - stalled_seconds)
        if clock_start_t > state.hang_clock_start_t:
            state.recalled_hang = False
            if self.is_suspected(state):
                self._release(state, now, "its scheduler has stopped it")
        state.hang_clock_start_t = clock_start_t
        self._wake(state)

    def new_attempt(self, state: JobState, now: float) -> None:
        """Forget what the ranks of the attempt before reported."""
        self.jobs.pop(state.key, None)
        self._wake(state)

    def job_forgotten(self, state: JobState, now: float) -> None:
        self.new_attempt(state, now)
        self._judge_t.pop(state.key, None)

    def _wake(self, state: JobState) -> None:
        """Judge a job soon: a phase or a first step time may bring its deadline forward."""
        self._judge_at(state, 0.0)

    def _judge_at(self, state: JobState, when: float) -> None:
        if when < self._judge_t.get(state.key, inf):
            self._judge_t[state.key] = when
            self.wake_at(when)

    def _timeout(self, signal: Signal, payload: CollectiveTimeoutPayload, now: float) -> None:
        """Handle a collective of a rank that timed out.

        That is a second layer of evidence, and a record of how far the rank is.
        """
        state = self.cluster.jobs.get(signal.job or "")
        observed = observed_t(signal, payload, now)
        if state is None or self._is_outdated(state, observed):
            return
        if payload.by == "ras":
            self._record_lagging_rank(state, signal, payload, bool(payload.waits), now)
            return
        if signal.rank is not None:
            self._current(state).positions.add_timeout(
                signal.rank, timeout_record(payload), observed, now
            )
        known = self._of(state).timeouts
        if len(known) < TIMEOUTS_MAX:
            what = payload.op or "a collective"
            seconds = "?" if payload.elapsed_s is None else payload.elapsed_s
            text = signal.text or f"rank {signal.rank}: {what} timed out after {seconds} s"
            subject = Subject(job=state.key, rank=signal.rank)
            known.append((observed, confirmation(now, "collective_timeout", subject, text)))
        self._judge_soon(state, now)

    def _unreachable(self, signal: Signal, payload: CollectiveErrorPayload, now: float) -> None:
        state = self.cluster.jobs.get(signal.job or "")
        if state is None or payload.ranks_of != "job":
            return
        if not self._is_outdated(state, observed_t(signal, payload, now)):
            self._record_lagging_rank(state, signal, payload, False, now)

    def _record_lagging_rank(
        self,
        state: JobState,
        signal: Signal,
        payload: CollectiveErrorPayload | CollectiveTimeoutPayload,
        waits: bool,
        now: float,
    ) -> None:
        """Record a process that NCCL's RAS reports as lagging or unresponsive.

        The signal's `rank` is not a rank of the job, so the rank is looked up by node and GPU.
        """
        rank = payload.peer_rank
        if rank is None and (node := self.cluster.names.node_at(payload.peer)) is not None:
            found = self.cluster.rank_on(node, payload.peer_gpu)
            rank = found.rank if found.job == state.key else None
        if rank is not None and not 0 <= rank < state.size:
            rank = None
        text = signal.text or "NCCL RAS: it has launched less than its peers"
        behind = LaggingRanks(observed_t(signal, payload, now), rank, text, waits)
        self._current(state).positions.add_behind((payload.peer, signal.process, rank), behind)
        if self.is_suspected(state):
            self._judge_at(state, now + TOGETHER_SECONDS)  # the answer may name more

    def _stacks(self, signal: Signal, payload: StacksPayload, now: float) -> None:
        """Handle the stacks of a node's ranks."""
        state = self.cluster.jobs.get(signal.job or "")
        observed = observed_t(signal, payload, now)
        if state is None or self._is_outdated(state, observed):
            return
        ranks = state.node_ranks.get(signal.node or "", ())
        known = self._current(state)
        known.positions.devices.add(payload.devices, ranks, observed)
        known.stall.add(payload, ranks, observed)
        if self.thresholds.is_ongoing:
            self._judge_soon(state, now)

    def _flight_record(self, signal: Signal, payload: FlightRecordPayload, now: float) -> None:
        """Handle a record of how far a rank is in its collectives."""
        state = self.cluster.jobs.get(signal.job or "")
        observed = observed_t(signal, payload, now)
        if state is None or signal.rank is None or self._is_outdated(state, observed):
            return
        self._current(state).positions.add_dump(signal.rank, payload.groups, observed, now)
        if self.is_suspected(state):
            self._judge_soon(state, now)

    def _judge_soon(self, state: JobState, now: float) -> None:
        if state.size <= AT_ONCE_RANKS:
            self._judge_jobs([state], now)
        else:
            self._judge_at(state, now + TOGETHER_SECONDS)

    def _process(self, signal: Signal, payload: KernelPayload, now: float) -> None:
        """Note that a rank's process is stopped or blocked in the kernel, or runs again."""
        if not (payload.event or "").startswith("process_"):
            return
        state = self.cluster.jobs.get(signal.job or "")
        if state is None or signal.rank is None or not 0 <= signal.rank < state.size:
            return
        stuck = self._of(state).stuck
        if payload.event in STUCK_STATES:
            stuck[signal.rank] = payload.event
        else:
            stuck.pop(signal.rank, None)
        if self.is_suspected(state):
            self._judge_soon(state, now)

    def _is_outdated(self, state: JobState, observed: float) -> bool:
        """Return whether an observation predates the job's progress, and count it as unused."""
        if observed >= state.last_progress_t:
            return False
        self.cluster.count("older than the job's progress")
        return True

    def _current(self, state: JobState) -> JobStall:
        """Return a job's record, with only what is known of its ranks since its last progress.

        The rest is sorted out here and not at each step, which must not cost time for each rank.
        """
        known = self._of(state)
        known.positions.forget_before(state.last_progress_t)
        return known

    # --- time ---

    def advance(self, now: float) -> None:
        """Judge the jobs whose time has come."""
        jobs = self.cluster.jobs
        later = self._judge_t = {job: t for job, t in self._judge_t.items() if t > now}
        self.wake_at(min(later.values(), default=inf))
        states = (jobs[name] for name in sorted(jobs.keys() - later.keys()))
        self._judge_jobs(
            [
                state
                for state in states
                if (state.is_watched or state.job.launcher)
                and not (state.ended or state.outcome is not None)
            ],
            now,
        )
        self._due = max(self._due, now + 0.05)

    # --- judgement ---

    def limits(self, state: JobState) -> tuple[float | None, float]:
        """Return the seconds without progress that a job's step time and phase allow.

        None: the job has no step time.
        """
        phase = state.phase or ("train" if state.stepping else "init")
        hard = phase_limit(state, phase, self.policy, in_first_steps=state.first_steps_left > 0)
        if phase in ("idle", "end"):
            return None, float("inf")
        usual = state.steps.value
        # While a few ranks load data and the others wait, the step time of training counts,
        # whatever a load may take.
        uses_step_time = phase == "train" or (phase == "data" and not is_loading(state))
        if (
            uses_step_time
            and usual is not None
            and len(state.steps) >= STEP_TIME_WINDOW
            and state.steps_seen >= 1
        ):
            soft = max(self.policy.hang_steps * usual, self.policy.hang_seconds_min)
            return min(soft, hard), hard
        return None, hard

    def is_hung(self, state: JobState, now: float) -> bool:
        """Return whether a job has made no progress for longer than allowed.

        Its step time, or else its phase, sets the limit.
        """
        soft, hard = self.limits(state)
        return now >= state.hang_clock_start_t + (soft if soft is not None else hard)

    def _judge_jobs(self, states: list[JobState], now: float) -> None:
        found = [(state.key, text) for state in states if (text := self._judge(state, now))]
        self._report_stalls(found, now)

    def _report_stalls(self, stalled: list[tuple[str, str]], now: float) -> None:
        """Report stalled jobs (name, text) to the rules, which may confirm suspect hardware."""
        for job, text in stalled:
            self.rules.job_stalled(job, now, text)
            # Suspected parts first, so that the stall joins the incident of its cause.
            self.suspicions.last(job)

    def _judge(self, state: JobState, now: float) -> str | None:
        """Judge a job; return the text of its stall if that is new."""
        known = self._current(state)
        if state.has_ended_unseen and not known.timeouts:
            return None
        if self.thresholds.is_ongoing and self._is_unseen(state, now):
            known.unseen_t = state.hang_clock_start_t
            self._judge_at(state, now + 1.0)
            return None
        if known.unseen_t == state.hang_clock_start_t and not known.fault:
            state.hang_clock_start_t = max(state.hang_clock_start_t, now)
        known.unseen_t = None
        soft, hard = self.limits(state)
        if soft is None and known.timeouts:
            # Its own watchdog has reported a hang: no step time is needed.
            soft = min(hard, self.policy.hang_seconds_min)
        is_first = soft is None and state.first_steps_left and self.thresholds.is_ongoing
        if is_first and known.stall.holds_up_step(state.size):
            soft = min(hard, pause_seconds(self.policy, state.steps.value or 0.0))
        if hard == inf:
            return None
        # Times are compared as sums, the very numbers that the deadline was set for.
        start_t = state.hang_clock_start_t
        limit = self._limit(state, known, hard)
        # A launcher's job without the SDK may never make steps, so only its ranks show a stall.
        is_unreported = state.job.launcher and not (state.is_watched or known.timeouts)
        is_starting = bool(is_first) and not state.stepping and now < start_t + hard
        if is_unreported:
            limit = HangLimit() if limit.ground == "chosen" else limit
            if not (is_starting or known.stall.ranks):
                return None
        limit_t = start_t + limit.seconds
        report_t = start_t + (soft if soft is not None else inf if is_unreported else hard)
        for when in (report_t, limit_t - CONFIRM_SECONDS, limit_t):
            if when > now:
                self._judge_at(state, when)
        if start_t > now:
            # Suspended: progress after its resume brings the deadlines forward.
            self._judge_at(state, now + 1.0)
        if self.thresholds.is_ongoing:
            seconds = min(report_t - start_t, self.policy.hang_seconds_min)
            is_urgent = limit.seen_t < inf and limit_t - FRESH_SECONDS <= now < limit_t + 60.0
            if (asked := known.requests) and (is_urgent or known.stall.may_prove(state.size)):
                asked.next_t = min(asked.next_t, asked.last_t + CONFIRM_SECONDS)
            elif asked and is_starting and known.stall.ranks:  # the first step may begin any time
                asked.next_t = min(asked.next_t, asked.last_t + START_ASK_SECONDS)
            self._ask_ranks(state, start_t + max(seconds - ASK_AHEAD_SECONDS, seconds / 2), now)
        is_over = limit.is_reached(start_t, now)
        if now < report_t and not is_over:
            if is_unreported and known.fault:  # no step may ever show that
                self._progressed(state, now, "its ranks no longer wait")
            return None
        if self._awaits_node_verdict(state, now):
            # Also past the limit: a restart now would start the job on the silent node again.
            self._judge_at(state, now + 1.0)
            return None
        phase = state.phase or ("train" if state.stepping else "init")
        text = f"{state.name} has made no progress in {phase} for {now - start_t:.0f} s"
        if state.steps.value is not None:
            text += f" (its usual step takes {state.steps.value:.2f} s)"
        if phase == "train" or (phase == "end" and state.unfinished):
            text += early_ends(state)
        is_working = known.stall.is_working(now, is_first_step=not state.stepping)
        is_working = is_working or known.positions.is_moving()
        is_known = self.pauses.like(state.run, sites_of(known.stall), state.step) is not None
        known.limit = limit
        known.is_expected = (
            (is_working or is_known)
            and now < start_t + max(hard, self.policy.checkpoint_seconds * is_working)
            and bool(known.stall.ranks)
            and not known.stall.stopped_ranks()
        )
        is_new = not known.text
        self._suspect(state, known, phase, text, is_over, now)
        self._judge_at(state, now + AGAIN_SECONDS)
        if not known.fault:  # it still confirms a faulty part, unless it works
            known.text = "" if is_working else text
        return text if is_new and known.text else None

    def _limit(self, state: JobState, known: JobStall, hard: float) -> HangLimit:
        """Return the limit of a stall. A finished record has only that of its phase."""
        if not self.thresholds.is_ongoing:
            return HangLimit(hard, "", "chosen")
        phase = state.phase or ("train" if state.stepping else "init")
        stall = known.stall
        is_training = state.stepping and phase in ("train", "data")
        limit = hang_limit(stall, state.size, state.hang_clock_start_t, is_training=is_training)
        if chosen_limit(state, phase, self.policy, has_owners=stall.owner_seconds is not None):
            return min(limit, HangLimit(hard, "the site or the job has set that limit", "chosen"))
        return limit

    def _ask_ranks(self, state: JobState, first_t: float, now: float) -> None:
        """From `first_t` on, ask the ranks of a stalled job where they are."""
        if now < first_t:
            self._judge_at(state, first_t)
            return
        known = self._of(state)
        asked = known.requests
        start_t = state.hang_clock_start_t
        if asked is None or (asked.step, asked.clock_start_t) != (state.step, start_t):
            in_step = asked.in_step if asked is not None and asked.step == state.step else 0
            asked = known.requests = _Requests(state.step, start_t, in_step)
        if now >= asked.next_t:
            if state.failed_t is not None or self._awaits_node_verdict(state, now):
                return  # the cause is known
            name = short_hash("stalled", state.key, state.incarnation, state.step, asked.in_step)
            reason = f"no progress for {now - state.hang_clock_start_t:.0f} s"
            self._request(CopyRequest(decision_id=name, job=state.key, reason=reason, stalled=True))
            asked.last_t = now
            asked.next_t = now + ASK_AGAIN_SECONDS[min(asked.in_stall, len(ASK_AGAIN_SECONDS) - 1)]
            asked.in_step += 1
            asked.in_stall += 1
        self._judge_at(state, asked.next_t)

    def _awaits_node_verdict(self, state: JobState, now: float) -> bool:
        """Return whether to delay the verdict on a hang because a node of the job is suspected.

        A lost node would explain the hang. The delay ends shortly after its verdict is due.
        """
        ages = [
            age for node in state.node_ranks if (age := self._node_suspected(node, now)) is not None
        ]
        longest = max(self.policy.hard_limit_seconds, self.policy.hung_after_seconds)
        return bool(ages) and min(ages) < longest + NODE_FIRST_MARGIN_SECONDS

    def _suspect(
        self, state: JobState, known: JobStall, phase: str, text: str, past_limit: bool, now: float
    ) -> None:
        positions, limit = known.positions, known.limit or HangLimit()
        # While records still come in, half of them name the wrong rank: a restart waits these few
        # seconds for the right one.
        settled_t = positions.settled_t(state.size)
        if now < settled_t:
            self._judge_at(state, settled_t)
        outlier = self._find_outlier_gpu(state.node_ranks, state.last_progress_t, now)
        if outlier is not None and outlier[0].job == state.key:
            known.outlier_gpu = outlier
        stuck = dict.fromkeys(known.stall.stopped_ranks(), "process_stopped") | known.stuck
        culprits = Culprits(self.cluster, state, positions, stuck, known.outlier_gpu, now)
        text += f"; it is restarted, because {limit.reason}" if limit.reason and past_limit else ""
        charge = culprits.charge(phase, text, has_records=now >= settled_t)
        timeouts = [piece for _, piece in known.timeouts]
        since = f"no progress since step {state.step}"
        pieces = (confirmation(now, "step", Subject(job=state.key), since), *timeouts)
        # A rank that waits for data has its phase's own limit.
        second_layer = (
            charge.fault != "job.dataloader_stall"
            and (bool(timeouts) or charge.is_certain)
            and now >= settled_t
        )
        before = known.fault
        if not before and known.is_expected and not (past_limit or second_layer):
            return
        if limit.reason and not (past_limit or second_layer):
            charge.text += f"; {limit.text()}; `outrider restart` ends it now"
        if before and before != charge.fault:
            self.suspicions.retract_subject(
                before, Subject(job=state.key), now, f"it is {charge.fault}", state.incarnation
            )
        stopped = sorted(rank for rank in stuck if stuck[rank] == "process_stopped")
        known.fault, known.text = charge.fault, charge.text
        self.suspicions.suspect(
            charge.fault,
            charge.subject,
            key_subject=Subject(job=state.key),
            now=now,
            incarnation=state.incarnation,
            evidence=(*pieces, *charge.pieces),
            response="restart" if past_limit or second_layer else "page",
            decisive=past_limit or not second_layer,
            reason=charge.text,
            reason_code=f"{charge.code}_{'limit' if past_limit else 'pace'}",
            culprit=charge.culprit,
            details=VoteDetails(
                attempt=state.attempt,
                step=state.step,
                dead_ranks={state.key: stopped} if stopped else None,
            ),
        )

    def _release(self, state: JobState, now: float, reason: str) -> None:
        """Retract the suspicion of a job."""
        known = self._of(state)
        fault, known.fault, known.text = known.fault, "", ""
        known.outlier_gpu, known.timeouts = None, []
        known.positions = RankPositions(known.stall)
        self.suspicions.retract_subject(
            fault, Subject(job=state.key), now, reason, state.incarnation
        )
        self._wake(state)
