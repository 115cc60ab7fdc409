"""Detect the stall of a job that reports no steps, from what its agents see of it.

When nothing moves on any node, the ranks' stacks are taken. Two equal answers that look like a
waiting training are reported to its owner. That is no proof, so the job is ended only if its owner
or the site has asked for it, and then at the limit that all jobs have (`hang_limit`).
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Final

from detectors.core.cluster.job_state import JobState, observed_t
from detectors.core.cluster.phase_limits import chosen_limit, phase_limit
from detectors.core.rules.analysis.pauses import PauseBook, sites_of
from detectors.core.rules.base import Handler, Rule, RuleContext
from outrider.catalogue.faults import MACHINE_CULPRITS, UNREPORTED_STALL
from outrider.incidents import CopyRequest, Verdict, VoteDetails, confirmation, short_hash
from outrider.parsers.dumps.job_stacks import TRAINING_SOURCES, JobStacks
from outrider.parsers.dumps.stalls import WAITING, HangLimit, hang_limit
from outrider.signals import ActivityPayload, Signal, Subject

#: Time without movement until the first stacks, and until the owner is told, seconds.
ASK_SECONDS: Final = 60.0
REPORT_SECONDS: Final = 100.0
#: One more request, in case one of the first two has had no good answer, seconds.
SPARE_SECONDS: Final = 140.0
#: Stacks are taken again when a stall's age has doubled, and after at least so many seconds.
AGAIN_SECONDS: Final = 15.0
#: Time that the nodes have to answer, seconds.
ANSWER_SECONDS: Final = 10.0
#: A pause that the job has had before is reported when it takes so many times as long.
PAUSE_FACTOR: Final = 3.0
#: Operators are notified of a job with so many ranks or GPUs.
LARGE_JOB: Final = 64
#: A fault may explain a stall if it began within this time of it, seconds.
FAULT_SECONDS: Final = 60.0


@dataclass(slots=True)
class _Stillness:
    """One time in which a job does not move.

    Attributes:
        answers: those to the last request, which are judged at `judge_t`.
        places: as in `fixed_places`; None: there was no answer yet.
        sites: as in `sites_of`.
        is_over: it has reached a limit that someone has asked for.
    """

    start_t: float
    asked_t: float = -inf
    limit_t: float = inf
    judge_t: float = inf
    answers: dict[str, ActivityPayload] = field(default_factory=dict)
    places: dict[int, tuple[str, ...]] | None = None
    sites: set[str] = field(default_factory=set)
    is_over: bool = False


@dataclass(slots=True)
class _Job:
    """What the nodes of an attempt have reported. `signals`: node -> the id of its last one."""

    stillness: _Stillness
    moving: set[str] = field(default_factory=set)
    still: set[str] = field(default_factory=set)
    worked: set[str] = field(default_factory=set)
    signals: dict[str, str] = field(default_factory=dict)


class UnreportedStallRule(Rule):
    """Judges the jobs whose progress only agents see.

    Args:
        pauses: those of all jobs.
        request: sends a request to the nodes of a job.
    """

    def __init__(
        self, context: RuleContext, pauses: PauseBook, request: Callable[[CopyRequest], None]
    ) -> None:
        super().__init__(context)
        self._pauses = pauses
        self._request = request
        self._jobs: dict[str, _Job] = {}

    def reads(self) -> Mapping[str, Handler]:
        return {"activity": self._activity} if self.thresholds.is_ongoing else {}

    def overdue_since(self, state: JobState) -> float | None:
        """Return since when a job is stalled, if it is to be ended; else None."""
        job = self._jobs.get(state.key)
        return job.stillness.start_t if job and job.stillness.is_over else None

    def new_attempt(self, state: JobState, now: float) -> None:
        if self._jobs.pop(state.key, None):
            self._retract(state, now, "it was started again")

    def job_forgotten(self, state: JobState, now: float) -> None:
        self._jobs.pop(state.key, None)

    def _activity(self, signal: Signal, payload: ActivityPayload, now: float) -> None:
        state = self.cluster.jobs.get(signal.job or "")
        node = signal.node or ""
        if state is None or node not in state.node_ranks or not _is_unreported(state):
            return
        moved_t = observed_t(signal, payload, now) - payload.still_s
        job = self._jobs.setdefault(state.key, _Job(_Stillness(moved_t)))
        job.signals[node] = signal.id or str(now)
        job.worked.update(payload.worked)
        job.moving.discard(node)
        job.still.discard(node)
        if signal.value == "moving":
            job.moving.add(node)
            self._moved(state, job, moved_t, now)
            return
        stillness = job.stillness
        if signal.value == "still":
            job.still.add(node)
            stillness.start_t = max(stillness.start_t, moved_t)
        if payload.is_answer and job.still and not job.moving:
            stillness.answers[node] = payload
            is_last = len(stillness.answers) == len(state.node_ranks)
            stillness.judge_t = min(stillness.judge_t, now if is_last else now + ANSWER_SECONDS)
        self.wake_at(ceil(now))

    def _moved(self, state: JobState, job: _Job, t: float, now: float) -> None:
        """End a stillness, and learn it as a pause."""
        before, job.stillness = job.stillness, _Stillness(max(t, job.stillness.start_t))
        if before.places is None:
            return
        seconds = t - before.start_t
        self._pauses.note_end(state.run, before.sites, 0, seconds)
        if found := self.suspicions.find(UNREPORTED_STALL, Subject(job=state.key)):
            found.details.paused_s = round(seconds)
        self._retract(state, now, f"it has moved again after {seconds:.0f} s")

    def _retract(self, state: JobState, now: float, reason: str) -> None:
        self.suspicions.retract_subject(UNREPORTED_STALL, Subject(job=state.key), now, reason)

    def advance(self, now: float) -> None:
        for key, job in list(self._jobs.items()):
            state = self.cluster.jobs[key]
            if not _is_unreported(state):
                del self._jobs[key]
                self._retract(state, now, "its ranks report their progress or their end")
            elif job.still and not job.moving:
                # Its scheduler may have suspended it.
                job.stillness.start_t = max(job.stillness.start_t, state.hang_clock_start_t)
                if now >= job.stillness.judge_t:
                    self._judge(state, job, now)
                ask_t = self._ask(state, job, now)
                self.wake_at(ceil(min(ask_t, job.stillness.judge_t, now + ANSWER_SECONDS)))

    def _ask(self, state: JobState, job: _Job, now: float) -> float:
        """Ask for stacks if that is due; return when it is due next."""
        stillness = job.stillness
        start_t, asked_t = stillness.start_t, stillness.asked_t
        marks = (start_t + REPORT_SECONDS, start_t + SPARE_SECONDS, stillness.limit_t)
        due_t = min([2 * asked_t - start_t, *(t for t in marks if t > asked_t)])
        due_t = max(due_t, asked_t + AGAIN_SECONDS, start_t + ASK_SECONDS)
        if now < due_t:
            return due_t
        stillness.asked_t = now
        # All witnesses have had the same signals, so the agents get one order.
        name = short_hash("still", state.key, *sorted(job.signals.values()))
        reason = f"nothing has moved for {now - start_t:.0f} s"
        self._request(CopyRequest(decision_id=name, job=state.key, reason=reason, stalled=True))
        return now + AGAIN_SECONDS

    def _judge(self, state: JobState, job: _Job, now: float) -> None:
        stillness = job.stillness
        answers, stillness.answers, stillness.judge_t = stillness.answers, {}, inf
        stacks = JobStacks(answers, state.size, now)
        if stacks.is_held:  # that time counts towards no limit, and is not learnt as a pause
            stillness.start_t = now
            return
        before, stillness.places = stillness.places, stacks.fixed_places()
        is_first = before is None
        if before is None:
            stillness.sites, before = sites_of(stacks.stall), {}
        if any(before.get(number, at) != at for number, at in stillness.places.items()):
            self._moved(state, job, now, now)
            return
        stillness.places |= before
        is_whole = len(answers) == len(state.node_ranks)
        # A stopped rank is no pause. JAX ends its job after 100 s, and does not say where it was.
        is_stopped = bool(stacks.stall.stopped_ranks())
        if (is_first and not is_stopped) or not stacks.looks_like_training(job.worked):
            return
        limit = self._limit(state, job, stacks) if is_whole else HangLimit()
        stillness.limit_t = stillness.start_t + limit.seconds
        stillness.is_over |= not is_first and limit.is_reached(stillness.start_t, now)
        pause = self._pauses.like(state.run, sites_of(stacks.stall), 0)
        report_seconds = max(REPORT_SECONDS, PAUSE_FACTOR * pause.seconds if pause else 0.0)
        if stillness.is_over or is_stopped or now >= stillness.start_t + report_seconds:
            self._suspect(state, stillness, stacks, limit, now)

    def _limit(self, state: JobState, job: _Job, stacks: JobStacks) -> HangLimit:
        """Return the limit of a stall; there is none unless someone has asked for one."""
        policy, stall = self.policy, stacks.stall
        selected = policy.selected_mode(state.name, state.user, state.owner)
        is_selected = selected is not None or state.name in policy.jobs
        if state.job.launcher:  # it has the limits of `HangRule`
            return HangLimit()
        if not (is_selected or stall.owner_seconds):
            return HangLimit(reason="no limit is set")
        has_trained = not TRAINING_SOURCES.isdisjoint(job.worked)
        limit = hang_limit(stall, stacks.size, job.stillness.start_t, is_training=has_trained)
        has_owners = stall.owner_seconds is not None
        if is_selected and chosen_limit(state, "train", policy, has_owners=has_owners):
            seconds = phase_limit(state, "train", policy, in_first_steps=not has_trained)
            return min(limit, HangLimit(seconds, "the site has set that limit", "chosen"))
        return limit

    def _suspect(
        self,
        state: JobState,
        stillness: _Stillness,
        stacks: JobStacks,
        limit: HangLimit,
        now: float,
    ) -> None:
        subject = Subject(job=state.key)
        hardware = self._hardware(state, stacks, stillness.start_t)
        text = f"{state.name} has not moved for {now - stillness.start_t:.0f} s: "
        text += "; ".join(filter(None, (stacks.sentence(), hardware, limit.text())))
        gpus = [self.cluster.gpus_of(state, node) for node in state.node_ranks]
        size = max(stacks.size, sum(len({*of.of_rank.values(), *of.others}) for of in gpus))
        notice = "page" if hardware or size >= LARGE_JOB else "watch"
        self.suspicions.suspect(
            UNREPORTED_STALL,
            subject,
            now=now,
            reason=text,
            reason_code="limit" if stillness.is_over else "after_fault" if hardware else "still",
            response="restart" if stillness.is_over else notice,
            evidence=(confirmation(now, "activity", subject, stacks.sentence()),),
            details=VoteDetails(attempt=state.attempt),
        )

    def _hardware(self, state: JobState, stacks: JobStacks, start_t: float) -> str:
        """Return what points at hardware, in words; empty: nothing does."""
        for node in state.node_ranks:
            for known in self.suspicions.of_node(node):
                is_near = (
                    known.verdict is Verdict.FAULTY and abs(known.since - start_t) <= FAULT_SECONDS
                )
                is_of_part = known.culprit in (*MACHINE_CULPRITS, "storage")
                if is_near and is_of_part and known.subject.job in (None, state.key):
                    return f"it stopped with {known.fault} on {node}"
        ranks = stacks.stall.ranks.values()
        if any(rank.use == "blocked" and rank.place.activity not in WAITING for rank in ranks):
            return "a process waits in the kernel, as for storage or a driver"
        return ""


def _is_unreported(state: JobState) -> bool:
    """Return whether a job runs, and reports no progress."""
    is_over = state.ended or state.has_no_ranks or state.outcome is not None
    return not (is_over or state.is_watched)
