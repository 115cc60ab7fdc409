"""Detect a job that makes no progress.

Its phase, its own pace, and how far its ranks are in their collectives show it.

Any counter that moves is progress. In training a job has a pace, so a stop is noticed after a few
steps; that alone is a page and a copy of the state, for healthy steps reach 3.4 times the median. A
restart needs the phase's own limit, or a
second layer: collectives that time out, records that show who is missing. What was observed before
the job's last progress does not count: the ranks have gone on since.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from detectors.core.collective_waits import Head, head_of_chain, timeout_record
from detectors.core.engine_memory import EngineMemory
from detectors.core.rules.base import Handler, Rule, RuleContext
from detectors.core.state import PACE_STEPS, JobState, observed_t
from outrider.incidents import Evidence, VoteDetails, confirmation
from outrider.signals import (
    CollectiveTimeoutPayload,
    FlightRecordPayload,
    GroupRecord,
    KernelPayload,
    Payload,
    Signal,
    Subject,
)

#: A hung job is judged again after this time: records and readings come late.
AGAIN_SECONDS = 5.0
#: While a node of the job is suspected its verdict is awaited, until this long after its limits.
NODE_FIRST_MARGIN_SECONDS = 10.0
#: Records come one by one; this long after the newest one no more are awaited.
SETTLE_SECONDS = 3.0
#: A rank without a record is suspected only if this share of the others has one: the record may be
#: missing, not the rank.
ENOUGH = 0.5
#: Records of collectives older than this belong to another hang.
RECORD_SECONDS = 900.0
#: Time-outs that are kept as evidence for one job.
TIMEOUTS_MAX = 8
#: At most this part of a job's ranks waits for data while the others wait for them; where more do,
#: the job is loading.
LOADING_PART = 0.25
#: States of a rank's process in the kernel that explain why it does nothing, and their culprit.
STUCK_STATES = {
    "process_stopped": ("is stopped (SIGSTOP or a debugger)", "app"),
    "process_disk": ("is blocked in the kernel", "storage"),
}
#: Ranks finish a step, and report what they do next, within this time of each other.
SAME_STEP_SECONDS = 1.0


#: (nodes, since, now) -> the one GPU among them that idles while the others spin in a collective,
#: by readings since that time, and in words; or None.
OddGpu = Callable[[Collection[str], float, float], tuple[Subject, str] | None]


@dataclass(slots=True)
class _Record:
    """How far a rank was in its collectives: when that was observed, and when it arrived."""

    observed_t: float
    arrived_t: float
    groups: dict[str, GroupRecord]


@dataclass(slots=True)
class _Charge:
    """What a hung job is suspected of, while it is put together."""

    subject: Subject
    text: str
    pieces: list[Evidence]
    fault: str = "job.hang"
    culprit: str | None = None
    code: str = "still"


class HangRule(Rule):
    """Judge the progress of jobs for one witness.

    Args:
        node_suspected: (node, now) -> seconds for which a node has been suspected, or None.
        odd_gpu: see `OddGpu`.
    """

    def __init__(
        self,
        context: RuleContext,
        node_suspected: Callable[[str, float], float | None],
        odd_gpu: OddGpu,
    ) -> None:
        super().__init__(context)
        self._node_suspected = node_suspected
        self._odd_gpu = odd_gpu
        #: Jobs that hang: name -> in words; and the fault they are suspected of.
        self.suspected: dict[str, str] = {}
        self._faults: dict[str, str] = {}
        #: The odd GPU of a hung job: until the job moves, older readings hold.
        self._odd: dict[str, tuple[Subject, str]] = {}
        self._records: dict[str, dict[int, _Record]] = {}
        #: Job -> time-outs of its collectives, each with the time when it was observed.
        self._timeouts: dict[str, list[tuple[float, Evidence]]] = {}
        #: Job -> rank -> state of its process, a key of `STUCK_STATES`.
        self._stuck: dict[str, dict[int, str]] = {}
        self._wake()

    # --- what comes in ---

    def reads(self) -> Mapping[str, Handler]:
        return {
            "collective_timeout": self._timeout,
            "flight_record": self._flight_record,
            "kernel": self._process,
            "process_exit": self._process_exit,
        }

    def job_advanced(self, state: JobState, now: float) -> None:
        """Handle a new step; the first ones give the job its pace."""
        self._progressed(state, now)
        if state.steps_seen <= PACE_STEPS + 1:
            self._wake()

    def phase_reported(self, state: JobState, now: float) -> None:
        """Handle a phase, which has its own limit."""
        if state.moved_t == now:
            self._progressed(state, now)
        self._wake()

    def job_described(self, state: JobState, now: float) -> None:
        self._wake()

    def recall(self, memory: EngineMemory, now: float) -> None:
        self._wake()

    def node_returned(self, node: str, now: float) -> None:
        """Restart the time-outs of jobs on a node that sends heartbeats again."""
        for state in self.cluster.jobs_on(node):
            if state.name not in self.suspected:
                state.moved_t = max(state.moved_t, now)

    def stall_cause_reported(self, now: float) -> None:
        """Report the jobs that hang again: the signal may name their cause."""
        if self.suspected:
            self._report_stalls(sorted(self.suspected.items()), now)

    def _progressed(self, state: JobState, now: float) -> None:
        """Retract the suspicion of a job that makes progress again, and drop older evidence."""
        name = state.name
        if name in self.suspected:
            self._release(state, now, f"it moves again (step {state.step})")
        if name in self._timeouts:
            known = self._timeouts.pop(name)
            if newer := [one for one in known if one[0] >= state.progress_t]:
                self._timeouts[name] = newer

    def _process_exit(self, signal: Signal, payload: Payload, now: float) -> None:
        """Retract the suspicion of a job whose last rank has ended: someone stopped it."""
        state = self.cluster.jobs.get(signal.job or "")
        if state is not None and state.has_no_ranks and state.name in self.suspected:
            self._release(state, now, "all of its ranks have ended")

    def new_attempt(self, state: JobState, now: float) -> None:
        """Forget what the ranks of the attempt before reported."""
        for table in (
            self.suspected,
            self._faults,
            self._odd,
            self._records,
            self._timeouts,
            self._stuck,
        ):
            table.pop(state.name, None)
        self._wake()

    def _wake(self) -> None:
        """Judge all jobs soon: a phase, a first pace or a new job may bring a deadline forward."""
        self.wake_at(0.0)

    def _timeout(self, signal: Signal, payload: CollectiveTimeoutPayload, now: float) -> None:
        """Handle a collective of a rank that timed out.

        That is a second layer of evidence, and a record of how far the rank is.
        """
        state = self.cluster.jobs.get(signal.job or "")
        observed = observed_t(signal, payload, now)
        if state is None or self._is_outdated(state, observed):
            return
        if signal.rank is not None:
            self._record(state, signal.rank, _Record(observed, now, timeout_record(payload)))
        known = self._timeouts.setdefault(state.name, [])
        if len(known) < TIMEOUTS_MAX:
            what = payload.op or "a collective"
            seconds = "?" if payload.elapsed_s is None else payload.elapsed_s
            text = signal.text or f"rank {signal.rank}: {what} timed out after {seconds} s"
            subject = Subject(job=state.name, rank=signal.rank)
            known.append((observed, confirmation(now, "collective_timeout", subject, text)))
        self._judge_jobs([state], now)

    def _flight_record(self, signal: Signal, payload: FlightRecordPayload, now: float) -> None:
        """Handle a record of how far a rank is in its collectives."""
        state = self.cluster.jobs.get(signal.job or "")
        observed = observed_t(signal, payload, now)
        if state is None or signal.rank is None or self._is_outdated(state, observed):
            return
        self._record(state, signal.rank, _Record(observed, now, payload.groups))
        if state.name in self.suspected or self.is_hung(state, now):
            self._judge_jobs([state], now)

    def _process(self, signal: Signal, payload: KernelPayload, now: float) -> None:
        """Note that a rank's process is stopped or blocked in the kernel, or runs again."""
        if not (payload.event or "").startswith("process_"):
            return
        state = self.cluster.jobs.get(signal.job or "")
        if state is None or signal.rank is None or not 0 <= signal.rank < state.size:
            return
        stuck = self._stuck.setdefault(state.name, {})
        if payload.event in STUCK_STATES:
            stuck[signal.rank] = payload.event
        else:
            stuck.pop(signal.rank, None)
        if state.name in self.suspected:
            self._judge_jobs([state], now)

    def _is_outdated(self, state: JobState, observed: float) -> bool:
        """Return whether the job has made progress since something was observed; count that."""
        if observed >= state.progress_t:
            return False
        self.cluster.count("older than the job's progress")
        return True

    def _record(self, state: JobState, rank: int, newest: _Record) -> None:
        if not 0 <= rank < state.size:
            return
        records = self._records.setdefault(state.name, {})
        before = records.get(rank)
        is_current = before is not None and before.observed_t >= state.progress_t
        known = dict(before.groups) if before is not None and is_current else {}
        for name, record in newest.groups.items():
            # A watchdog reports in two lines: the collective, and the last ones enqueued and
            # completed.
            known[name] = known[name] | record if name in known else record
        records[rank] = _Record(newest.observed_t, newest.arrived_t, known)

    def _current_records(self, state: JobState) -> dict[int, _Record]:
        """Return the records that are not older than the job's last progress, by rank.

        They are sorted out here and not at each step, which must not cost time for each rank.
        """
        return {
            rank: record
            for rank, record in self._records.get(state.name, {}).items()
            if record.observed_t >= state.progress_t
        }

    # --- time ---

    def advance(self, now: float) -> None:
        """Judge every job."""
        states = (self.cluster.jobs[name] for name in sorted(self.cluster.jobs))
        self._judge_jobs(
            [one for one in states if one.reported and not one.ended and one.outcome is None], now
        )
        self._due = max(self._due, now + 0.05)

    # --- judgement ---

    def limits(self, state: JobState) -> tuple[float | None, float]:
        """Return the seconds without progress that a job's pace and phase allow.

        None: the job has no pace.
        """
        phase = state.phase or ("train" if state.stepping else "init")
        default = float(getattr(self.policy, f"{phase}_seconds", self.policy.init_seconds))
        own = self.policy.jobs.get(state.name)
        if own is not None and own.hang_seconds is not None and phase in ("train", "data"):
            hard = own.hang_seconds
        else:
            hard = state.limit(phase, default)
        if phase in ("idle", "end"):
            return None, float("inf")
        usual = state.steps.value
        # While a few ranks load data and the others wait, the pace of training counts, whatever a
        # load may take.
        paced = phase == "train" or (phase == "data" and not _is_loading(state))
        if paced and usual is not None and len(state.steps) >= PACE_STEPS and state.steps_seen >= 1:
            soft = max(self.policy.hang_steps * usual, self.policy.hang_seconds_min)
            return min(soft, hard), hard
        return None, hard

    def is_hung(self, state: JobState, now: float) -> bool:
        """Return whether a job has made no progress for longer than allowed.

        Its pace, or else its phase, sets the limit.
        """
        soft, hard = self.limits(state)
        return now >= state.moved_t + (soft if soft is not None else hard)

    def _judge_jobs(self, states: list[JobState], now: float) -> None:
        found = [(state.name, text) for state in states if (text := self._judge(state, now))]
        self._report_stalls(found, now)

    def _report_stalls(self, stalled: list[tuple[str, str]], now: float) -> None:
        """Report stalled jobs (name, text) to the rules: they confirm suspicions of their parts."""
        for job, text in stalled:
            self.rules.job_stalled(job, now, text)
            # Suspected parts first, so that the stall joins the incident of its cause.
            self.suspicions.last(job)

    def _judge(self, state: JobState, now: float) -> str | None:
        """Judge a job; return the text of its stall if that is new."""
        soft, hard = self.limits(state)
        if soft is None and self._timeouts.get(state.name):
            # Its own watchdog has reported a hang: no pace is needed.
            soft = min(hard, self.policy.hang_seconds_min)
        # Times are compared as sums, the very numbers that the deadline was set for.
        soft_t, hard_t = state.moved_t + (hard if soft is None else soft), state.moved_t + hard
        for when in (soft_t, hard_t):
            if when > now:
                self.wake_at(when)
        if now < soft_t:
            return None
        if self._node_first(state, now):
            # Also past the limit: a restart now would start the job on the silent node again.
            self.wake_at(now + 1.0)
            return None
        phase = state.phase or ("train" if state.stepping else "init")
        text = f"{state.name} has made no progress in {phase} for {now - state.moved_t:.0f} s"
        if state.steps.value is not None:
            text += f" (its usual step takes {state.steps.value:.2f} s)"
        is_new = state.name not in self.suspected
        self._suspect(state, phase, text, now >= hard_t, now)
        self.wake_at(now + AGAIN_SECONDS)
        return text if is_new else None

    def _node_first(self, state: JobState, now: float) -> bool:
        """Return whether a silent node of the job is being judged.

        For a while it may explain the hang.
        """
        ages = [
            age for node in state.node_ranks if (age := self._node_suspected(node, now)) is not None
        ]
        longest = max(self.policy.hard_limit_seconds, self.policy.hung_after_seconds)
        return bool(ages) and min(ages) < longest + NODE_FIRST_MARGIN_SECONDS

    def _suspect(
        self, state: JobState, phase: str, text: str, past_limit: bool, now: float
    ) -> None:
        head, loading = self._head(state, now), _loading_ranks(state)
        pieces = [
            confirmation(
                now, "step", Subject(job=state.name), f"no progress since step {state.step}"
            )
        ]
        pieces += [piece for _, piece in self._timeouts.get(state.name, ())]
        charge = _Charge(Subject(job=state.name), text, pieces)
        if head is not None:
            self._blame_head(charge, state, head, now)
        else:
            self._blame_without_head(charge, state, phase, loading, now)
        if loading and (head is None or set(head.ranks) <= set(loading)):
            charge.fault = "job.dataloader_stall"
            charge.culprit = "data"
            names = ", ".join(map(str, loading[:4])) + (" .." if len(loading) > 4 else "")
            why = f"in the data loader: rank {names}, and no other"
            charge.pieces.append(confirmation(now, "phase", Subject(job=state.name), why))
            charge.text += f"; rank {names} waits for data, the others wait for it"
        if not past_limit and self.thresholds.is_ongoing:
            charge.text += f"; the limit for a restart is {self.limits(state)[1]:.0f} s"
        # While records still come in, half of them name the wrong rank: a restart waits these few
        # seconds for the right one. A rank that waits for data has its phase's own limit.
        second_layer = (
            charge.fault != "job.dataloader_stall"
            and len({piece.layer for piece in charge.pieces}) > 1
            and not self._unsettled(state, now)
        )
        before = self._faults.get(state.name)
        if before is not None and before != charge.fault:
            self.suspicions.retract_subject(
                before, Subject(job=state.name), now, f"it is {charge.fault}", state.incarnation
            )
        stuck = self._stuck.get(state.name, {})
        stopped = sorted(rank for rank in stuck if stuck[rank] == "process_stopped")
        self._faults[state.name] = charge.fault
        self.suspected[state.name] = charge.text
        self.suspicions.suspect(
            charge.fault,
            charge.subject,
            key_subject=Subject(job=state.name),
            now=now,
            incarnation=state.incarnation,
            evidence=tuple(charge.pieces),
            response="restart" if past_limit or second_layer else "page",
            decisive=past_limit or not second_layer,
            reason=charge.text,
            reason_code=f"{charge.code}_{'limit' if past_limit else 'pace'}",
            culprit=charge.culprit,
            details=VoteDetails(
                attempt=state.attempt,
                step=state.step,
                dead_ranks={state.name: stopped} if stopped else None,
            ),
        )

    def _blame_head(self, charge: _Charge, state: JobState, head: Head, now: float) -> None:
        """Name the ranks that are missing by the records of the ranks' collectives."""
        subject = Subject(job=state.name, rank=head.ranks[0] if head.ranks else None)
        charge.pieces.append(confirmation(now, "flight_record", subject, head.text))
        charge.text += f"; {len(head.waiting)} ranks wait: {head.text}"
        charge.code = "head_found"
        if head.ranks:
            charge.subject = self._place(state, list(head.ranks), charge.subject)
        accusers = {state.slots[rank][0] for rank in head.waiting if 0 <= rank < state.size}
        if head.desync:
            charge.fault = "job.desync"
            charge.culprit = "app"
        elif len(accusers) == 1 and charge.subject.node not in accusers:
            charge.text += f"; only {min(accusers)} says so, so no node is taken out of service"
        elif len(head.ranks) == 1:
            charge.culprit = "gpu" if head.stuck else "node"
        elif charge.subject.node is not None:
            charge.culprit = "node"

    def _blame_without_head(
        self, charge: _Charge, state: JobState, phase: str, loading: list[int], now: float
    ) -> None:
        """Name the reason of a hang without records.

        A rank loads data, a GPU idles, a rank alone is late, or the phase itself waits for
        something.
        """
        odd = self._odd_gpu(state.node_ranks, state.progress_t, now) or self._odd.get(state.name)
        if len(stuck := self._stuck.get(state.name, {})) == 1:
            [(rank, process)] = stuck.items()
            text, charge.culprit = STUCK_STATES[process]
            charge.subject, charge.code = _slot_subject(state, rank), process
            charge.text += f"; rank {rank} {text}"
        elif loading:
            charge.subject = self._place(state, loading, charge.subject)
            charge.code = "in_data"
        elif odd is not None and odd[0].job == state.name:
            self._odd[state.name] = odd
            charge.subject, charge.culprit, charge.code = odd[0], "gpu", "odd_one"
            charge.pieces.append(confirmation(now, "gpu_state", odd[0], odd[1]))
            charge.text += f"; rank {odd[0].rank} is {odd[1]}"
        elif (late := _laggard(state)) is not None:
            charge.subject = _slot_subject(state, late)
            charge.code = "laggard"
            charge.text += f"; rank {late} alone has not finished step {state.step}"
        elif phase == "checkpoint":
            charge.culprit = "storage"
            charge.code = "in_save"
        elif phase == "data" and _is_loading(state):
            charge.fault, charge.culprit, charge.code = "job.dataloader_stall", "data", "in_data"

    def _place(self, state: JobState, ranks: list[int], subject: Subject) -> Subject:
        """Return the subject with the one rank, or the one node, that the ranks have in common."""
        if len(ranks) == 1:
            return _slot_subject(state, ranks[0])
        nodes = {state.slots[rank][0] for rank in ranks if rank < state.size}
        return subject | Subject(node=nodes.pop() if len(nodes) == 1 else None, rank=ranks[0])

    def _head(self, state: JobState, now: float) -> Head | None:
        """Return the ranks that all others wait for, by their records.

        None while more records are on their way.
        """
        fresh = {
            rank: record.groups
            for rank, record in self._current_records(state).items()
            if now - record.arrived_t <= RECORD_SECONDS
        }
        if not fresh or self._unsettled(state, now):
            return None
        head = head_of_chain(fresh, state.groups, state.size)
        few = head is not None and head.missing and len(fresh) < ENOUGH * state.size
        return None if few else head

    def _unsettled(self, state: JobState, now: float) -> bool:
        """Return whether more records are on their way."""
        records = self._current_records(state)
        if not records or len(records) >= state.size:
            return False
        newest = max(record.arrived_t for record in records.values())
        if now < newest + SETTLE_SECONDS:
            self.wake_at(newest + SETTLE_SECONDS)
            return True
        return False

    def _release(self, state: JobState, now: float, reason: str) -> None:
        """Retract the suspicion of a job."""
        self.suspected.pop(state.name)
        fault = self._faults.pop(state.name)
        self._odd.pop(state.name, None)
        self._timeouts.pop(state.name, None)
        self._records.pop(state.name, None)
        self.suspicions.retract_subject(
            fault, Subject(job=state.name), now, reason, state.incarnation
        )
        self._wake()


def _laggard(state: JobState) -> int | None:
    """Return the one rank that has not reported the step that almost all others finished."""
    late = [rank for rank, step in enumerate(state.rank_step) if 0 <= step < state.step]
    finished = state.rank_step.count(state.step)
    alone = len(late) == 1 and state.size >= 3 and finished >= ENOUGH * state.size
    return late[0] if alone else None


def _slot_subject(state: JobState, rank: int) -> Subject:
    """Return a rank with the node and GPU that it runs on."""
    node, gpu = state.slots[rank]
    return Subject(job=state.name, node=node, gpu=gpu, rank=rank)


def _is_loading(state: JobState) -> bool:
    """Return whether the job as a whole waits for data.

    It reported so as one, or a good part of its ranks did.
    """
    return not state.rank_phase or len(_in_data(state)) > LOADING_PART * state.size


def _loading_ranks(state: JobState) -> list[int]:
    """Return the ranks that are in their data loaders while most have gone on.

    Empty if a good part of the job loads.
    """
    ranks = _in_data(state)
    if ranks:
        return ranks if len(ranks) <= LOADING_PART * state.size else []
    return _between_steps(state)


def _between_steps(state: JobState) -> list[int]:
    """Return the few ranks that are between two steps while most wait for them inside one.

    A script loads its data there, without any call that says so.
    """
    outside = sorted(rank for rank, step in state.stalled.items() if step is None)
    inside = len(state.stalled) - len(outside)
    few = len(outside) <= max(1, LOADING_PART * state.size)
    return outside if few and inside >= ENOUGH * state.size else []


def _in_data(state: JobState) -> list[int]:
    """Return the ranks that have reported to wait for data since the job's last step."""
    since = state.step_t - SAME_STEP_SECONDS
    return sorted(
        rank
        for rank, phase in state.rank_phase.items()
        if phase == "data" and rank >= 0 and state.rank_phase_t[rank] >= since
    )
