"""Derive the state of a job, and its next step, from what is known about it now.

`RULES` is an ordered table, and the first rule that applies gives the state. No rule looks at the
state before, so the result does not depend on the order in which the facts became known.
docs/explanation/job-states.md shows the states.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from detectors.core.cluster.job_stops import pause_seconds
from detectors.core.leader.council_state import NewestRestart
from detectors.core.leader.scheduler_view import ScheduledJob
from outrider.base.hostlist import compress
from outrider.base.rank_environment import start_of_attempt
from outrider.base.shell_commands import outrider_command
from outrider.config.policy import Policy
from outrider.incidents import (
    BETWEEN_PROGRAMS,
    NO_START,
    OUTAGE_FAULT,
    PROGRAM_FAILED,
    RESTARTING,
    STORAGE_HANGS,
    UNSEEN,
    JobCondition,
    JobStop,
    Lifecycle,
    Turn,
)
from outrider.incidents.order_failures import JOB_COMPLETED, OrderFailure, fails_as
from outrider.incidents.outage_text import NO_DOMAIN_SPARE, SUBMIT_AGAIN, restart_advice
from outrider.model.refusals import ActionRefusal, RefusalKind

#: Views that arrive within this time of a decision may be older than it.
VIEW_LAG_SECONDS: Final = 1.0
#: How long the cause of a failed rank may take to be confirmed: the life of a vote.
CAUSE_SECONDS: Final = 10.0
#: Ranks that are stopped within this time of a refused restart were stopped for the same fault.
TEARDOWN_SECONDS: Final = 15.0
#: How long some pods of a job may hold their GPUs while others wait for a node, before operators
#: are notified. A drained pod is replaced within seconds, or after the pull of an image.
PARTIAL_SECONDS: Final = 300.0
#: A job without a step time is not reported as down before this time, however fast it has started.
SLOW_START_SECONDS: Final = 180.0
#: Refusals that do not pass by themselves.
_FINAL_REFUSALS: Final = frozenset({RefusalKind.CRASH_LOOP, RefusalKind.APPROVAL})
#: A restart has had no effect if no attempt starts within so many deadlines of an action after it
#: was accepted: Slurm holds a requeued job for two minutes.
EFFECT_DEADLINES: Final = 3
#: Least time before an order is repeated, seconds. It doubles with each order without effect.
REPEAT_SECONDS: Final = 30.0
#: How long launchers that get no order take to restart a job or to end it, seconds.
LAUNCHER_SECONDS: Final = 30.0
#: How long a job may be down before a person is woken, seconds. Launchers or schedulers often
#: bring it back within this time, whatever has become of Outrider's order.
SELF_RECOVERY_SECONDS: Final = 60.0
_UNBLOCK: Final = "remove that reason in its scheduler or wait for its end, and it starts by itself"
PODS_STARTING: Final = "pods_starting"
_ONLY_BY_OWNER: Final = (JOB_COMPLETED, "not_supported")
#: After these, an order is not repeated as it is.
_NOT_REPEATED: Final = OrderFailure.WAITS | OrderFailure.HOPELESS


class ControllerStep(Enum):
    """What the controller does next for a job."""

    NOTHING = auto()
    RESTART = auto()
    GIVE_UP = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class WantedRestart:
    """A restart that an open incident asks for, as it would be planned now.

    Attributes:
        refusal: why it would be refused; None: it is allowed.
        is_new: its incident, or one of that incident's nodes, has not had this answer yet.
        is_planned: no fault has hit the job.
        differs: its nodes, or who carries it out, are not those of the last order.
        has_lost_spare: that order names a spare that is unfit by now.
        lacking: nodes that the job must leave, and for which no spare is known.
        repairable: the first of these that is broken; empty: none is.
        domain: the NVLink domain in which a spare for them must be; empty: any.
    """

    refusal: ActionRefusal | None
    differs: bool
    is_new: bool = False
    is_planned: bool = False
    has_lost_spare: bool = False
    lacking: tuple[str, ...] = ()
    repairable: str = ""
    domain: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobFacts:
    """All that is known of the present attempt of a job. Times are the leader's clock, seconds.

    Attributes:
        job: how a command names it.
        since: when it last trained, or started.
        stop: why it makes no progress, as most witnesses see it; None: they see no reason.
        is_down: it has an outage; `is_given_up`: no one wants this attempt back.
        was_hung: its outage was a hang when the witnesses last reported it.
        is_starting: steps are expected of it, and it has not finished one yet.
        has_steps: it has finished one.
        should_step: it is in no phase that pauses its steps, such as an evaluation.
        lacks_nodes_until: until when the description that names its nodes is waited for.
        phase_seconds: the limit of its present phase.
        start_seconds: its slowest start so far; None: unknown, or it neither starts nor trains.
        scheduled: what its scheduler reports; None: nothing. `is_awaited`: it has yet to answer.
        listed_state: in its scheduler's list; empty: its ranks have described it.
        listed_reason: see `ListedJob.reason`.
        restart: the last decision on its restart; `is_saving`: that waits for a snapshot.
        restart_fault: the class of that decision's incident, if that is not about the job itself.
        effect_due_t: by when an ordered restart must have started the next attempt.
        wanted: None if no open incident asks for a restart.
        storage: the file system that hangs under it; empty: none does.
        fault: the class of the confirmed cause of its stop; empty: there is none.
        awaits_verdict: the witnesses have yet to decide whether one of its nodes is lost.
        holds: the refusal that an operator's restart would get.
        is_program_error: every confirmed cause of its stop is an error of its own.
        is_left_to_owner: it has not asked to be restarted after that, or was given up for it.
        node_approval: the incident whose approval takes a broken node of it out, and restarts it.
        approval_t: when the approval that its restart waits for expires; None: never.
        is_attached: it uses the SDK or `outrider run`.
        silent_node: one of its nodes that counts as lost, and on which it may still run.
        is_left_to_scheduler: a fault calls for restarts, and one could harm this job.
        is_small: its wait for nodes wakes nobody.
        is_stopped_by_outrider: it runs on a node that is quarantined, or has launchers: then
            Outrider's own actions end its ranks.
    """

    job: str
    launch: str
    attempt: int
    now: float
    since: float
    policy: Policy
    stop: JobStop | None = None
    is_down: bool = False
    is_given_up: bool = False
    was_hung: bool = False
    is_starting: bool = False
    has_steps: bool = False
    should_step: bool = False
    lacks_nodes_until: float = 0.0
    phase_seconds: float = 0.0
    start_seconds: float | None = None
    scheduled: ScheduledJob | None = None
    is_awaited: bool = False
    listed_state: str = ""
    listed_reason: str = ""
    restart: NewestRestart | None = None
    is_saving: bool = False
    restart_fault: str = ""
    effect_due_t: float = 0.0
    wanted: WantedRestart | None = None
    storage: str = ""
    fault: str = ""
    awaits_verdict: bool = False
    holds: ActionRefusal | None = None
    is_program_error: bool = False
    is_left_to_owner: bool = False
    node_approval: str = ""
    approval_t: float | None = None
    is_attached: bool = False
    silent_node: str = ""
    is_left_to_scheduler: bool = False
    is_small: bool = False
    has_launchers: bool = False
    has_pods: bool = False
    is_stopped_by_outrider: bool = False

    @property
    def scheduler_state(self) -> str:
        """The state of the job in its scheduler; empty: unknown."""
        job = self.scheduled
        return job.state if job is not None and job.state != "unknown" else ""

    @property
    def has_ended_in_scheduler(self) -> bool:
        """Whether its scheduler reports an end that no person has asked for."""
        return self.scheduled is not None and self.scheduled.has_ended

    @property
    def scheduler_failure(self) -> str:
        """Why its scheduler has ended it for good; empty: it has not, or does not list the job."""
        job = self.scheduled
        return job.reason if job is not None and job.state == "gone" else ""

    @property
    def keeps_launchers(self) -> bool:
        """Whether its scheduler still runs launchers of it, which may wait for each other."""
        is_same_start = self.scheduled and self.scheduled.start == start_of_attempt(self.attempt)
        if is_same_start and self.stop is not None and self.stop.launchers_left:
            return False  # only its allocation continues
        return self.has_launchers and self.scheduler_state in ("running", "partial", "starting")

    @property
    def is_stalled(self) -> bool:
        """Whether its ranks live and make no progress, as far as is known."""
        return self.was_hung if self.stop is None else self.stop.kind in ("hang", "quiet")

    @property
    def may_be_down(self) -> bool:
        """Whether nothing shows that it has survived a fault, nor that it has not."""
        is_unseen = self.stop is None and not (self.has_steps or self.has_ended_in_scheduler)
        return self.wanted is not None and not self.wanted.is_planned and is_unseen

    @property
    def order(self) -> NewestRestart | None:
        """The last decision on its restart, unless that was a refusal."""
        return self.restart if self.restart is not None and self.restart.refusal is None else None

    @property
    def was_ordered(self) -> bool:
        """Whether a restart was ordered. A later refusal does not undo what that order has done."""
        return self.order is not None or bool(self.restart and self.restart.causes)

    @property
    def advice(self) -> str:
        """What brings the job back, if nothing more specific is known."""
        order = self.order
        if self.scheduler_state == "gone" or (order and order.error_code == "job_failed"):
            return SUBMIT_AGAIN
        if order and fails_as(order.error_code, OrderFailure.OUT_OF_REACH):
            return (
                "delete its pods"
                if self.has_pods
                else "end it if it still runs, and submit it again"
            )
        return restart_advice(self.job, "", self.holds)


def is_outage(facts: JobFacts, stop: JobStop) -> bool:
    """Return whether a stop that a witness reports is one that operators must learn of."""
    overdue = 0 < facts.policy.queue_seconds < stop.seconds
    match facts.scheduler_state:
        case "cancelled":
            return False
        case "held" if facts.scheduled and facts.scheduled.is_by_scheduler:
            return True
        case "pending" if facts.scheduled and facts.scheduled.is_evicted and not facts.was_ordered:
            return overdue
        case "suspended" | "held" if not facts.was_ordered:
            return overdue
        case "ending" if not facts.was_ordered and stop.kind in ("stopped", "quiet"):
            return stop.seconds > PARTIAL_SECONDS
    if stop.kind == "finished":
        has_ranks = stop.ranks_left and not (facts.scheduled and facts.scheduled.has_no_ranks)
        return bool(has_ranks) and stop.seconds > facts.phase_seconds
    if stop.kind not in ("stopped", "quiet", "cancelled") or facts.scheduler_failure:
        return True
    if stop.kind != "cancelled" and _was_stopped_for_a_fault(facts, stop):
        return True
    if stop.kind == "stopped" and facts.keeps_launchers and facts.is_down:
        return True  # its launchers have ended the ranks that hung, and still wait
    if facts.scheduler_state == "partial" or (stop.kind == "stopped" and facts.keeps_launchers):
        return stop.seconds > PARTIAL_SECONDS
    if facts.scheduler_state == "pending":
        return overdue
    return stop.kind == "quiet" and _is_slower_than_its_starts(facts, stop)


def _is_slower_than_its_starts(facts: JobFacts, stop: JobStop) -> bool:
    """Return whether a job has made no progress for several times as long as it takes to start."""
    if facts.start_seconds is None or stop.is_unseen or stop.limit_reason:
        return False
    usual_seconds = max(facts.start_seconds, stop.step_seconds)
    return stop.seconds > max(SLOW_START_SECONDS, pause_seconds(facts.policy, usual_seconds))


def _was_stopped_for_a_fault(facts: JobFacts, stop: JobStop) -> bool:
    """Return whether ranks were stopped because of a fault, and so must come back."""
    restart = facts.restart
    if restart is None:
        return False
    stopped_t = facts.now - stop.seconds
    if stop.kind == "quiet":
        # If the witnesses report a hang by then, their time of its start is more accurate.
        hung_seconds = pause_seconds(facts.policy, stop.step_seconds) + VIEW_LAG_SECONDS
        has_stepped = stop.has_seen_progress and stopped_t > restart.decided_t + VIEW_LAG_SECONDS
        return stop.seconds > hung_seconds and not has_stepped
    if restart.refusal is None:
        is_open = restart.outcome is None or restart.error_code in ("no_spare", NO_START)
        return is_open or stopped_t <= facts.effect_due_t
    return facts.is_stopped_by_outrider and stopped_t <= restart.decided_t + TEARDOWN_SECONDS


@dataclass(frozen=True, slots=True)
class JobAssessment:
    """The answer of a rule: a `JobCondition` without the facts, and the next step."""

    state: Lifecycle
    reason_code: str = ""
    why: str = ""
    advice: str = ""
    until: float | None = None
    step: ControllerStep = ControllerStep.NOTHING
    #: None: the one whose turn it usually is in this state.
    turn: Turn | None = None


_USUAL_TURNS: Final = {
    Lifecycle.QUEUED: Turn.SCHEDULER,
    Lifecycle.STARTING: Turn.SITE,
    Lifecycle.STALLED: Turn.SITE,
    Lifecycle.SAVING: Turn.SITE,
    Lifecycle.RECOVERING: Turn.SITE,
    Lifecycle.WAITING: Turn.PERSON,
    Lifecycle.SUSPENDED: Turn.PERSON,
    Lifecycle.FAILED: Turn.PERSON,
}
_ORDER: Final = JobAssessment(
    Lifecycle.RECOVERING, RESTARTING, "A restart is under way", step=ControllerStep.RESTART
)
_PROGRAM_FAILED: Final = JobAssessment(
    Lifecycle.FAILED,
    PROGRAM_FAILED,
    "Its program has failed or was killed, and Outrider does not start it again",
    "remove the cause that its log or incident shows, and submit it again",
)
_FAILED_ON_BROKEN_NODE: Final = replace(
    _PROGRAM_FAILED,
    why="It has failed on a broken node, and Outrider does not start it again",
    advice=SUBMIT_AGAIN,
)


_LISTED_AS: Final = {
    "running": JobAssessment(Lifecycle.RUNNING),
    "pending": JobAssessment(Lifecycle.QUEUED),
    "held": JobAssessment(Lifecycle.SUSPENDED),
    "suspended": JobAssessment(Lifecycle.SUSPENDED),
    "ending": JobAssessment(Lifecycle.FINISHING, turn=Turn.SCHEDULER),
    "completed": JobAssessment(Lifecycle.FINISHED),
    "cancelled": JobAssessment(Lifecycle.FINISHED),
    "failed": JobAssessment(Lifecycle.FAILED),
}


# --- people and schedulers win ---


def _has_no_ranks(facts: JobFacts) -> JobAssessment | None:
    if facts.listed_state == "failed" and facts.is_down:
        return _FAILED_ON_BROKEN_NODE
    if facts.listed_state == "running" and facts.listed_reason:
        why = f"Only a part of it runs: {facts.listed_reason}"
        advice = "see what they wait for with `kubectl describe`"
        return JobAssessment(Lifecycle.RUNNING, "queued", why, advice, turn=Turn.SCHEDULER)
    return _LISTED_AS.get(facts.listed_state)


def _cancelled(facts: JobFacts) -> JobAssessment | None:
    if facts.is_given_up and facts.is_left_to_owner and facts.scheduler_state != "cancelled":
        return _left_to_owner(facts)
    job = facts.scheduled
    if job is not None and job.state == "cancelled":
        why = f"Its scheduler has ended it ({job.reason})" if job.reason else "It was cancelled"
    elif facts.stop is not None and facts.stop.kind == "finished" and facts.stop.is_unseen:
        why = "Its scheduler reports that it has ended"
    elif not facts.is_given_up:
        return None
    elif job is not None and job.has_failed:
        why = "It has failed, and Outrider does not start it again"
    else:
        why = "It is over, and Outrider does not start it again"
    step = ControllerStep.NOTHING if facts.is_given_up else ControllerStep.GIVE_UP
    return JobAssessment(Lifecycle.FINISHED, "cancelled", why, step=step)


def _failed_to_start(facts: JobFacts) -> JobAssessment | None:
    job = facts.scheduled
    if not (facts.listed_state == "failed_to_start" or (job and job.is_by_scheduler)):
        return None
    why = "Its scheduler holds it, because it has failed to start"
    why += f" ({job.reason})" if job and job.reason else ""
    advice = "see why a node was drained, and release the job with `scontrol release`"
    return JobAssessment(Lifecycle.WAITING, "held", why, advice, _queue_limit(facts))


def _suspended(facts: JobFacts) -> JobAssessment | None:
    state = facts.scheduler_state
    is_done = facts.order is not None and facts.order.outcome == "done"
    is_held_for_order = facts.was_ordered and (not is_done or _is_under_way(facts))
    if state != "suspended" and (state != "held" or is_held_for_order):
        return None
    reason = facts.scheduled.reason if facts.scheduled else ""
    why = f"It is {state} in its scheduler{f' ({reason})' if reason else ''}"
    advice = "release it there" if state == "held" else "resume it there"
    return JobAssessment(Lifecycle.SUSPENDED, state, why, advice, _queue_limit(facts))


# --- a fault asks for a restart ---


def _is_asked_for(facts: JobFacts) -> JobAssessment | None:
    """Get an order or a refusal for each cause; a second one amends the restart under way."""
    is_useless = facts.storage or (facts.is_down and facts.scheduler_failure)
    return _ORDER if facts.wanted and facts.wanted.is_new and not is_useless else None


def _program_has_failed(facts: JobFacts) -> JobAssessment | None:
    """Leave a program's error to its owner, unless a restart is still to come."""
    if not (facts.is_down and facts.is_program_error) or _is_under_way(facts):
        return None
    refusal = facts.wanted.refusal if facts.wanted else None
    is_final = refusal is not None and refusal.kind in (*_FINAL_REFUSALS, RefusalKind.OBSERVE)
    # An attempt that its scheduler has started can fail before any agent sees it.
    was_started = facts.order and facts.order.outcome == "done" and not facts.has_launchers
    may_restart = facts.wanted is not None and not (is_final or was_started)
    has_ended = facts.scheduler_state == "gone" if may_restart else facts.has_ended_in_scheduler
    return _left_to_owner(facts) if has_ended or facts.is_left_to_owner else None


def _left_to_scheduler(facts: JobFacts) -> JobAssessment | None:
    if not facts.is_left_to_scheduler or facts.wanted is not None:
        return None
    if facts.is_down and facts.scheduler_state == "failed":
        return _FAILED_ON_BROKEN_NODE if facts.fault or facts.restart_fault else _PROGRAM_FAILED
    if facts.order is not None or facts.has_ended_in_scheduler:
        return None
    if facts.silent_node and facts.scheduler_state in ("", "running", "ending"):
        why = f"{facts.silent_node} is silent and may still run it, so its scheduler decides"
        advice = f"once the node is known to be down, {facts.advice}"
        return JobAssessment(Lifecycle.RUNNING, UNSEEN, why, advice, turn=Turn.SCHEDULER)
    return _left_to_owner(facts) if facts.is_down and not facts.silent_node else None


def _only_owner_can_restart(facts: JobFacts) -> JobAssessment | None:
    """Leave a dead job to its owner if it is interactive, or if its script has exited with 0."""
    if not facts.is_down or facts.order is None:
        return None
    is_dead = facts.stop is not None and facts.stop.kind == "dead"
    expects_restart = facts.has_pods or (facts.is_attached and not facts.is_program_error)
    code = facts.order.error_code
    is_final = code == JOB_COMPLETED or (
        code == "not_supported" and is_dead and not expects_restart
    )
    return _left_to_owner(facts) if is_final else None


def _left_to_owner(facts: JobFacts) -> JobAssessment:
    """Return the state after a program's own error. A notebook or a script may start another."""
    if (job := facts.scheduled) and job.state in ("starting", "partial", "pending"):
        why = "A program in it has failed or was killed, and its scheduler starts it again"
        why += f" ({job.reason})" if job.reason else ""
        advice = "wait for that, and see its log or incident if it fails again"
        state = Lifecycle.RUNNING if job.state == "starting" else Lifecycle.QUEUED
        return JobAssessment(state, PROGRAM_FAILED, why, advice, turn=Turn.SCHEDULER)
    if facts.scheduler_state in ("suspended", "held", "ending"):
        why = f"A program in it has failed or was killed, and it is {facts.scheduler_state}"
        state = _LISTED_AS[facts.scheduler_state].state
        return JobAssessment(state, PROGRAM_FAILED, why, turn=Turn.SCHEDULER)
    has_ranks = facts.stop is not None and facts.stop.kind != "dead"
    if facts.scheduler_state == "running" and not has_ranks:
        why = "A program in it has failed or was killed, and its scheduler still runs the job"
        advice = "remove the cause that its log or incident shows"
        advice += ", and start the program again if need be"
        return JobAssessment(Lifecycle.RUNNING, PROGRAM_FAILED, why, advice, turn=Turn.PERSON)
    if (order := facts.order) and facts.restart_fault and order.error_code in _ONLY_BY_OWNER:
        why = "its script has exited with 0" if order.error_code == JOB_COMPLETED else order.error
        why = f"The fault {facts.restart_fault} has stopped it, and it cannot be restarted ({why})"
        return replace(_PROGRAM_FAILED, why=why, advice=SUBMIT_AGAIN)
    advice = "see its log or incident, and submit it again if need be"
    if facts.scheduler_state == "completed":
        why = "It has completed, but a program in it has failed or was killed"
        return JobAssessment(Lifecycle.FINISHED, PROGRAM_FAILED, why, advice)
    if facts.is_awaited or (job and job.problem):
        why = "A program in it has failed or was killed, and its scheduler has yet to answer"
        advice = "see its log or incident; its scheduler may start it again"
        return JobAssessment(Lifecycle.FINISHING, PROGRAM_FAILED, why, advice, turn=Turn.SCHEDULER)
    if facts.is_left_to_scheduler and not facts.has_ended_in_scheduler:
        why = "A fault has hit it. Its scheduler may restart it, and so may Outrider if it hangs"
        return replace(_PROGRAM_FAILED, why=why, advice="submit it again only if neither does")
    return _PROGRAM_FAILED


def _observed_only(facts: JobFacts) -> JobAssessment | None:
    is_observed = facts.holds is not None and facts.holds.kind is RefusalKind.OBSERVE
    if not facts.is_down or facts.order is not None or not is_observed:
        return None
    return JobAssessment(
        Lifecycle.FAILED, "observe", "Outrider does not restart it (mode observe)", facts.advice
    )


def _scheduler_is_unreachable(facts: JobFacts) -> JobAssessment | None:
    order = facts.order
    problem = facts.scheduled.problem if facts.scheduled else ""
    if not (problem and facts.is_down) or order is None or order.outcome == "done":
        return None
    is_recent = facts.now < order.decided_t + TEARDOWN_SECONDS  # its launchers may carry it out
    if (
        is_recent
        or fails_as(order.error_code, _NOT_REPEATED)
        or (facts.wanted and facts.wanted.differs)
    ):
        return None
    why = f"Its restart waits for its scheduler, which cannot be reached ({problem})"
    advice = "bring the scheduler back, and the restart follows by itself"
    return JobAssessment(Lifecycle.WAITING, "unreachable", why, advice, _wait_limit(facts))


def _restart_under_way(facts: JobFacts) -> JobAssessment | None:
    wanted = facts.wanted
    if not _is_under_way(facts) or (wanted and _supersedes(wanted, facts) and not wanted.refusal):
        return None
    turn = Turn.LAUNCHERS if facts.order and facts.order.in_allocation else Turn.SCHEDULER
    if facts.order is not None and facts.order.repeats:  # operators were paged for the first
        error = f" ({facts.order.error})" if facts.order.error else ""
        why = f"Its restart has had no effect{error}, and is ordered again"
        return JobAssessment(
            Lifecycle.RECOVERING, "no_effect", why, until=facts.effect_due_t, turn=turn
        )
    if facts.is_saving:
        why = "A restart is under way, and waits for the snapshot"
        return JobAssessment(Lifecycle.SAVING, RESTARTING, why, until=facts.effect_due_t)
    return JobAssessment(
        Lifecycle.RECOVERING,
        RESTARTING,
        "A restart is under way",
        until=facts.effect_due_t,
        turn=turn,
    )


def _supersedes(wanted: WantedRestart, facts: JobFacts) -> bool:
    """Return whether the last order can no longer bring the job back as it is wanted now."""
    is_open = facts.order is not None and facts.order.outcome in (None, "done")
    return wanted.has_lost_spare if is_open else wanted.differs and not facts.awaits_verdict


def _cannot_be_started(facts: JobFacts) -> JobAssessment | None:
    if not facts.is_down or not facts.scheduler_failure:
        return None
    why = f"Its scheduler has ended it for good ({facts.scheduler_failure})"
    return JobAssessment(Lifecycle.FAILED, "job_failed", why, facts.advice)


def _storage_hangs(facts: JobFacts) -> JobAssessment | None:
    keeps_nodes = facts.is_down and not facts.has_ended_in_scheduler
    if not facts.storage or not (facts.wanted or keeps_nodes):
        return None
    advice = "repair the storage, and the job continues by itself"
    if facts.stop is None and not facts.is_down and not facts.is_starting:
        state = Lifecycle.TRAINING if facts.has_steps else Lifecycle.RUNNING
        why = f"Its storage hangs ({facts.storage}), and it is not known to have stopped"
        return JobAssessment(state, STORAGE_HANGS, why, advice, turn=Turn.PERSON)
    why = f"It keeps its nodes and waits for storage that hangs ({facts.storage})"
    return JobAssessment(Lifecycle.WAITING, STORAGE_HANGS, why, advice, _wait_limit(facts))


def _needs_an_order(facts: JobFacts) -> JobAssessment | None:
    """Order a restart that nothing refuses: at once if something has changed, or after a pause."""
    wanted = facts.wanted
    if wanted is None or (wanted.refusal is not None and facts.restart is not None):
        return None
    if (order := facts.order) is None:
        return _ORDER
    differs = wanted.has_lost_spare if order.outcome == "done" else wanted.differs
    # It was resumed, or has lost the allocation in which it waited for a node. Only launchers can
    # use an allocation whose ranks have stopped.
    is_idle = facts.is_down and not facts.has_launchers and facts.scheduler_state == "running"
    waits_in_vain = (
        facts.scheduler_state in ("running", "pending", "failed")
        if order.error_code == "suspended"
        else order.error_code == "no_spare"
        and (facts.scheduler_state == "failed" or (is_idle and order.can_stay))
    )
    is_due = waits_in_vain and facts.now >= order.outcome_t + REPEAT_SECONDS
    return _ORDER if differs or is_due or is_repeat_due(facts) else None


def is_repeat_due(facts: JobFacts) -> bool:
    """Return whether an order has had no effect for so long that it is given again."""
    order = facts.order
    if order is None or fails_as(order.error_code, _NOT_REPEATED):
        return False
    # A pod on a lost node is not replaced before an order has removed it.
    may_be_stuck = order.outcome != "done" and facts.scheduler_state in ("starting", "partial")
    needs_order = may_be_stuck or facts.scheduler_state in ("", "running", "failed")
    if not needs_order or 0 < facts.policy.job_restarts_max <= order.repeats + 1:
        return False
    # One that has timed out has reached nobody whose work could still have an effect.
    since = order.outcome_t if order.outcome == "timed_out" else facts.effect_due_t
    return facts.now >= since + REPEAT_SECONDS * 2.0**order.repeats


def _restart_refused(facts: JobFacts) -> JobAssessment | None:
    restart = facts.restart
    if restart is None or (refusal := restart.refusal) is None:
        return None
    if not (facts.is_down or facts.may_be_down):
        return None
    kind = refusal.kind
    if kind is RefusalKind.PAUSED and not (facts.holds or facts.wanted):
        return None  # the pause is over, and nothing asks again
    advice = facts.advice
    if facts.wanted and not facts.holds and kind in (RefusalKind.ADVISE, RefusalKind.MAINTENANCE):
        advice = restart_advice(facts.job, facts.node_approval or restart.incident, refusal)
    why = f"Its restart was refused ({refusal.text})"
    if not facts.is_down:
        why = f"A fault has hit it, and it reports no steps. {why}"
        return JobAssessment(Lifecycle.RUNNING, kind.value, why, advice, turn=Turn.PERSON)
    if kind in _FINAL_REFUSALS:
        return JobAssessment(Lifecycle.FAILED, kind.value, why, advice)
    return JobAssessment(
        Lifecycle.WAITING, kind.value, why, advice, facts.approval_t or _wait_limit(facts)
    )


def _pods_are_starting(facts: JobFacts) -> JobAssessment | None:
    job = facts.scheduled
    if (
        job is None
        or job.state != "starting"
        or facts.stop is None
        or facts.stop.kind == "finished"
    ):
        return None
    why = f"Its pods are starting ({job.reason})"
    advice = "wait, or see what holds them up with `kubectl describe`"
    return JobAssessment(
        Lifecycle.RECOVERING, PODS_STARTING, why, advice, _wait_limit(facts), turn=Turn.SCHEDULER
    )


def _no_node_is_free(facts: JobFacts) -> JobAssessment | None:
    order = facts.order
    if order is None or order.error_code not in ("no_spare", "pending"):
        return None
    lacking = facts.wanted.lacking if facts.wanted else ()
    advice = "free a node for it, and it starts by itself"
    if node := facts.wanted.repairable if facts.wanted else "":
        release = outrider_command("release", node)
        advice = f"repair {node} and run `{release}`, or free another node for it"
    if len(lacking) > 1:
        advice += f"; it lacks {len(lacking)} nodes ({compress(lacking)})"
    if facts.wanted and facts.wanted.domain:
        advice += NO_DOMAIN_SPARE + facts.wanted.domain
    error = order.error
    if facts.scheduled is not None and facts.scheduled.is_blocked:
        error = facts.scheduled.reason
        advice = _UNBLOCK
    if order.error_code == "pending":
        why = f"It has given all its nodes back, and waits in its scheduler's queue ({error})"
        return JobAssessment(Lifecycle.QUEUED, "queued", why, advice, _queue_limit(facts))
    why = f"It keeps its other nodes, and waits for a free one ({error})"
    return JobAssessment(
        Lifecycle.WAITING, "no_node", why, advice, _wait_limit(facts), turn=Turn.SCHEDULER
    )


def _order_has_failed(facts: JobFacts) -> JobAssessment | None:
    order = facts.order
    if order is None or not (facts.is_down or facts.may_be_down):
        return None
    if facts.scheduler_state == "ending":
        why = "Its restart waits for its scheduler, which has not ended its processes yet"
        advice = "see in its scheduler which node holds that up"
        return JobAssessment(Lifecycle.WAITING, "ending", why, advice, _wait_limit(facts))
    advice = facts.advice
    if order.outcome in ("failed", "timed_out"):
        error = order.error or order.outcome.replace("_", " ")
        why = f"Its restart was ordered and failed ({error})"
        return JobAssessment(
            Lifecycle.FAILED, "no_effect" if order.repeats else "failed", why, advice
        )
    status = "accepted" if order.outcome == "done" else "ordered"
    why = f"Its restart was {status}, and no new attempt has started"
    advice = f"look for it in the scheduler's queue, or {advice}"
    return JobAssessment(Lifecycle.FAILED, "no_effect", why, advice)


# --- no fault is known ---


def _waits_in_scheduler(facts: JobFacts) -> JobAssessment | None:
    job = facts.scheduled
    if job is None or job.state not in ("pending", "partial"):
        return None
    reason = f" ({job.reason})" if job.reason else ""
    advice = _UNBLOCK if job.is_blocked else "free a node for it, and it starts by itself"
    if job.state == "pending":
        why = f"It waits in its scheduler's queue{reason}"
        return JobAssessment(Lifecycle.QUEUED, "queued", why, advice, _queue_limit(facts))
    why = f"It keeps its other nodes, and waits for a free one{reason}"
    return JobAssessment(
        Lifecycle.WAITING, "no_node", why, advice, _wait_limit(facts), turn=Turn.SCHEDULER
    )


def _is_between_programs(facts: JobFacts) -> JobAssessment | None:
    stop = facts.stop
    if stop is None or stop.ranks_left or facts.scheduler_state != "running" or facts.is_down:
        return None
    is_stopped = stop.kind in ("stopped", "cancelled") and not facts.keeps_launchers
    if not (is_stopped or stop.kind == "finished"):
        return None
    # A scheduler that stops ranks may need a while to show it, and is asked again.
    code = "stopped" if is_stopped and stop.seconds < SELF_RECOVERY_SECONDS else BETWEEN_PROGRAMS
    why = "Its ranks have ended, and its scheduler still runs the job"
    return JobAssessment(Lifecycle.RUNNING, code, why)


def _ends(facts: JobFacts) -> JobAssessment | None:
    stop = facts.stop
    if stop is None or stop.kind != "finished":
        return None
    if not stop.ranks_left:
        return _ended(facts, "finished", "All of its ranks have ended well")
    why = "Its training is over, but not all of its ranks have exited"
    advice = "end it in its scheduler, unless its program still works"
    return JobAssessment(
        Lifecycle.FINISHING, "finishing", why, advice, facts.since + facts.phase_seconds
    )


def _ended(facts: JobFacts, reason_code: str, why: str) -> JobAssessment:
    """Return the state of a job without ranks. Its scheduler may still run it, or queue it."""
    if facts.scheduled and facts.scheduled.has_failed:
        return _PROGRAM_FAILED  # another part of its script has
    if facts.is_awaited:
        why += ", and its scheduler has yet to report its end"
        return JobAssessment(Lifecycle.FINISHING, reason_code, why, turn=Turn.SCHEDULER)
    return JobAssessment(Lifecycle.FINISHED, reason_code, why)


def _is_down(facts: JobFacts) -> JobAssessment | None:
    if not facts.is_down:
        return None
    if facts.is_stalled:
        limit_t = facts.since + facts.phase_seconds
        if facts.stop is not None and facts.stop.limit_reason and not facts.stop.limit_seconds:
            why = f"It is left running: {facts.stop.limit_reason}"
            return JobAssessment(Lifecycle.STALLED, "waiting", why, facts.advice)
        if facts.now < limit_t + TEARDOWN_SECONDS:
            why = "Outrider waits with a restart: it may only be slow"
            if facts.stop is not None and facts.stop.limit_reason:
                why = (
                    f"It is restarted after {facts.phase_seconds:.0f} s: {facts.stop.limit_reason}"
                )
            elif facts.stop is not None and facts.stop.kind == "quiet":
                why = f"It takes much longer than its earlier starts. {why}"
            return JobAssessment(Lifecycle.STALLED, "waiting", why, facts.advice, limit_t)
    elif not facts.fault and facts.now < facts.since + CAUSE_SECONDS:
        why = "Its witnesses are confirming the cause"
        return JobAssessment(
            Lifecycle.RECOVERING, RESTARTING, why, until=facts.since + CAUSE_SECONDS
        )
    elif facts.now < facts.lacks_nodes_until:
        why = "Its witnesses are finding out on which nodes it ran"
        return JobAssessment(Lifecycle.RECOVERING, RESTARTING, why, until=facts.lacks_nodes_until)
    elif (
        facts.has_launchers
        and facts.is_program_error
        and facts.now < facts.since + LAUNCHER_SECONDS
    ):
        why = "Its launchers decide whether to try again"
        return JobAssessment(
            Lifecycle.RECOVERING,
            RESTARTING,
            why,
            until=facts.since + LAUNCHER_SECONDS,
            turn=Turn.LAUNCHERS,
        )
    why = f"The policy has no restart for {facts.fault or 'a stop whose cause is unknown'}"
    return JobAssessment(Lifecycle.FAILED, RefusalKind.POLICY.value, why, facts.advice)


def _was_stopped(facts: JobFacts) -> JobAssessment | None:
    if facts.stop is None or facts.stop.kind not in ("stopped", "cancelled"):
        return None
    if facts.stop.kind == "stopped" and facts.keeps_launchers:
        why = "Its ranks were stopped, and its scheduler still runs it"
        return JobAssessment(
            Lifecycle.WAITING,
            "stopped",
            why,
            until=facts.since + PARTIAL_SECONDS,
            turn=Turn.LAUNCHERS,
        )
    return _ended(facts, "stopped", "Its scheduler, its script or a person has stopped its ranks")


def _is_quiet(facts: JobFacts) -> JobAssessment | None:
    """Note a pause within the limit of its phase, so that the scheduler is asked about it."""
    if facts.stop is None or facts.is_starting:
        return None
    if facts.stop.is_unseen:
        return JobAssessment(
            Lifecycle.RUNNING, UNSEEN, "Its agents are silent, so its steps cannot be seen"
        )
    if facts.stop.is_expected:
        why = "It pauses between two steps: its ranks work, or it has paused like this before"
        return JobAssessment(Lifecycle.TRAINING, "quiet", why)
    state = Lifecycle.STALLED if facts.should_step else Lifecycle.TRAINING
    return JobAssessment(state, "quiet", "It has made no step for a while")


def _starts(facts: JobFacts) -> JobAssessment | None:
    limit_t = facts.since + facts.phase_seconds
    if not facts.is_starting or facts.now >= limit_t:
        return None
    return JobAssessment(
        Lifecycle.STARTING, "starting", "It has not finished a step yet", until=limit_t
    )


def _has_ended_silently(facts: JobFacts) -> JobAssessment | None:
    """Follow the scheduler for a plain job whose end is no outage. A failed one can be requeued."""
    if facts.has_steps or facts.is_attached or not facts.has_ended_in_scheduler:
        return None
    if facts.scheduler_failure:
        return replace(_PROGRAM_FAILED, step=ControllerStep.GIVE_UP)
    if facts.scheduled and facts.scheduled.has_failed:
        why = "Its scheduler reports that it has failed"
        return JobAssessment(Lifecycle.FAILED, "job_failed", why, SUBMIT_AGAIN)
    why = "Its scheduler reports that it has ended"
    return JobAssessment(Lifecycle.FINISHED, "cancelled", why, step=ControllerStep.GIVE_UP)


def _trains(facts: JobFacts) -> JobAssessment | None:
    return JobAssessment(Lifecycle.TRAINING) if facts.has_steps else None


RULES: Final[tuple[Callable[[JobFacts], JobAssessment | None], ...]] = (
    _has_no_ranks,
    _cancelled,
    _failed_to_start,
    _suspended,
    _is_asked_for,
    _program_has_failed,
    _only_owner_can_restart,
    _left_to_scheduler,
    _observed_only,
    _scheduler_is_unreachable,
    _restart_under_way,
    _cannot_be_started,
    _storage_hangs,
    _needs_an_order,
    _restart_refused,
    _pods_are_starting,
    _no_node_is_free,
    _waits_in_scheduler,
    _order_has_failed,
    _is_between_programs,
    _ends,
    _is_down,
    _was_stopped,
    _has_ended_silently,
    _is_quiet,
    _starts,
    _trains,
)


def derive(facts: JobFacts) -> tuple[JobCondition, ControllerStep]:
    """Return the state of a job and its next step. A state that outlasts its limit is `failed`."""
    found = next(filter(None, (rule(facts) for rule in RULES)), JobAssessment(Lifecycle.RUNNING))
    if not found.reason_code:
        turn = found.turn or _USUAL_TURNS.get(found.state, Turn.NOBODY)
        return JobCondition(state=found.state, attempt=facts.attempt, turn=turn), found.step
    is_overdue = found.until is not None and facts.now > found.until + TEARDOWN_SECONDS
    condition = JobCondition(
        state=Lifecycle.FAILED if is_overdue else found.state,
        launch=facts.launch,
        attempt=facts.attempt,
        reason_code=found.reason_code,
        why=found.why,
        advice=found.advice,
        since=facts.since,
        until=None if is_overdue else found.until,
        needs_person=_needs_person(facts, found, is_overdue),
        turn=_turn(facts, found, is_overdue),
        wanted_attempt=facts.attempt + 1 if _is_wanted_again(facts, found) else None,
    )
    return condition, found.step


def _turn(facts: JobFacts, found: JobAssessment, is_overdue: bool) -> Turn:
    """Return whose turn it is. One that has lapsed goes to a person."""
    if facts.scheduled and facts.scheduled.is_pinned and found.state is Lifecycle.QUEUED:
        return Turn.PERSON if facts.holds else Turn.SITE
    otherwise = Turn.PERSON if facts.is_down and found.advice else Turn.NOBODY
    return Turn.PERSON if is_overdue else found.turn or _USUAL_TURNS.get(found.state, otherwise)


def _is_wanted_again(facts: JobFacts, found: JobAssessment) -> bool:
    is_over = found.state is Lifecycle.FINISHED or found.reason_code == PROGRAM_FAILED
    return not is_over and bool(facts.wanted or facts.order or found.state is Lifecycle.QUEUED)


def _needs_person(facts: JobFacts, found: JobAssessment, is_overdue: bool) -> bool:
    """Return whether a job is down and will not come back by itself."""
    if (
        not facts.is_down
        or found.reason_code == PROGRAM_FAILED
        or found.state is Lifecycle.FINISHED
    ):
        return False
    is_queued = found.state is Lifecycle.QUEUED and not is_overdue
    if facts.is_small and (is_queued or not facts.is_attached):
        return False  # on a shared cluster, that is its owner's matter
    rule = facts.policy.faults.get(OUTAGE_FAULT)
    if rule is not None and rule.response in ("ignore", "watch"):
        return False  # the site wants no pages for outages
    if found.state is Lifecycle.STALLED and facts.stop and found.until is None:
        return facts.now >= facts.since + facts.phase_seconds  # no limit will end it
    if found.reason_code in (RESTARTING, "suspended") or found.state is Lifecycle.STALLED:
        return is_overdue
    may_be_slow = facts.is_stalled and found.reason_code == "observe" and facts.wanted is None
    seconds = max(SELF_RECOVERY_SECONDS, facts.phase_seconds if may_be_slow else 0.0)
    if found.reason_code == PODS_STARTING:
        seconds = PARTIAL_SECONDS
    since = facts.since
    if found.state is Lifecycle.QUEUED and facts.order is not None:
        since = facts.order.decided_t
    return facts.now >= since + seconds


def is_pending(restart: NewestRestart, policy: Policy, now: float) -> bool:
    """Return whether a restart is ordered and has no outcome yet: another order would not help."""
    is_open = restart.refusal is None and restart.outcome is None
    return is_open and now < effect_due_t(restart, policy)


def effect_due_t(restart: NewestRestart, policy: Policy) -> float:
    """Return by when an ordered restart must have started the next attempt."""
    # An order without an outcome may still wait for its snapshot.
    waits_until = restart.decided_t + policy.snapshot_wait_seconds_max
    since = waits_until if restart.outcome is None else max(restart.decided_t, restart.outcome_t)
    return since + EFFECT_DEADLINES * policy.action_deadline_seconds


def _is_under_way(facts: JobFacts) -> bool:
    order = facts.order
    is_open = order is not None and (
        order.outcome in (None, "done") or order.error_code == NO_START
    )
    return is_open and facts.now < facts.effect_due_t


def _wait_limit(facts: JobFacts) -> float:
    return facts.since + facts.policy.wait_seconds


def _queue_limit(facts: JobFacts) -> float | None:
    return facts.since + facts.policy.queue_seconds if facts.policy.queue_seconds else None
