"""Keep an open incident for every job that stands, and know why nothing brings the job back.

A job stands when most witnesses see it hang, or see that a rank has failed, and until most see it
move or end on purpose, or another attempt starts. After a fault that calls for a restart, the limit
of a slow phase is not awaited. Usually the incident of the cause is open and
carries that fact. Where none is, whatever closed it, `job.standing` is opened: suspected at once,
and confirmed when the job has had the time for a step.

The cost is that of the jobs that stand, and does not depend on their number of ranks.
"""

from dataclasses import dataclass
from typing import Final

import msgspec

from detectors.core.causality import is_exit
from detectors.core.incident_store import IncidentLifecycle
from detectors.core.job_stops import pause_seconds
from detectors.core.recovery import NewestRestart
from detectors.core.state import JobState
from outrider.catalogue.faults import with_symptom
from outrider.incidents import (
    CONFIRMED,
    NEEDS_APPROVAL,
    OBSERVED,
    RESTARTING,
    Decision,
    Incident,
    JobStop,
    Standstill,
    StandstillChange,
    State,
)
from outrider.signals import Subject
from outrider.standstill_text import refusal_kind, restart_advice

STANDING: Final = "job.standing"
#: Faults of a job that does not run.
STOP_FAULTS: Final = with_symptom("stall", "exit", "stop")
STALL_FAULTS: Final = with_symptom("stall")
#: Views that arrive within this time of an incident's end may be older than what ended it.
VIEW_LAG_SECONDS: Final = 1.0
#: How long the cause of a failed rank may take to be confirmed: the life of a vote.
CAUSE_SECONDS: Final = 10.0
#: Ranks that are stopped within this time of a refused restart were stopped for the same fault.
TEARDOWN_SECONDS: Final = 15.0
#: How long a job that hangs gets no incident after an operator called `job.standing` a false alarm.
DISMISSED_SECONDS: Final = 60.0
_WORDS: Final = {
    "hang": "it makes no progress",
    "failed": "a rank has failed",
    "dead": "its ranks have ended after a failure",
    "stopped": "its ranks were stopped, and it was not started again",
}


class StandingJob(msgspec.Struct, kw_only=True):
    """One attempt of a job that stands. Times are the leader's clock, seconds.

    Attributes:
        kind: as in `JobStop`.
        shown: what operators see of it; None: nothing yet, or it is dismissed.
        incident: the open incident that carries it; empty: none.
        uncovered_t: since when no confirmed incident carries it; None: one does.
        given_up: no one wants this attempt back; `quiet_until`: the same for a while.
    """

    incarnation: str
    kind: str
    since: float
    shown: Standstill | None = None
    incident: str = ""
    uncovered_t: float | None = None
    given_up: bool = False
    quiet_until: float = 0.0


@dataclass(frozen=True, slots=True)
class _Obstacle:
    """Why a job is not back: one word, a sentence, and what helps."""

    reason_code: str
    why: str
    advice: str = ""


class Standstills:
    """The jobs that stand.

    Attributes:
        jobs: by name; the next leader continues with them.
    """

    def __init__(self, lifecycle: IncidentLifecycle) -> None:
        self.jobs: dict[str, StandingJob] = {}
        self._lifecycle = lifecycle
        self._quorum = lifecycle.quorum
        self._store = lifecycle.store
        self._recovery = lifecycle.store.recovery
        self._policy = lifecycle.store.policy

    def advance(self, now: float) -> list[Decision]:
        """Follow the witnesses' views; open, update and close what carries a standstill."""
        views = self._quorum.views.values()
        names = {*self.jobs, *(name for one in views for name in one.view.stops)}
        decisions: list[Decision] = []
        for name in sorted(names):
            state = self._store.cluster.jobs.get(name)
            if state is not None:
                decisions += self._follow(state, now)
        return decisions

    def job_over(self, job: str, now: float) -> list[Decision]:
        """Forget a job that the witnesses have forgotten."""
        return self._end(job, f"{job} is over", now) if job in self.jobs else []

    def give_up(self, job: str, reason: str, now: float) -> list[Decision]:
        """Note that no one wants the present attempt of a job back."""
        state = self._store.cluster.jobs.get(job)
        if state is None:
            return []
        decisions = self._end(job, reason, now) if job in self.jobs else []
        self.jobs[job] = StandingJob(
            incarnation=state.incarnation, kind="dead", since=now, given_up=True
        )
        self._store.unsaved = True
        return decisions

    def dismissed(self, incident: Incident, now: float) -> list[Decision]:
        """Handle a false alarm: one of `job.standing` gives up a job that has no ranks left."""
        job = str(incident.subject.job)
        standing = self.jobs.get(job)
        if incident.fault != STANDING or standing is None:
            return []
        if standing.kind in ("dead", "stopped"):
            return self.give_up(job, "", now)
        standing.quiet_until = now + DISMISSED_SECONDS
        return []

    def started(self, state: JobState, now: float) -> list[Decision]:
        """Give up dead jobs whose GPUs another job has got: their allocation is over."""
        dead = {
            name for name, one in self.jobs.items() if one.kind == "dead" and not one.given_up
        } - {state.name}
        if not dead:
            return []
        cluster = self._store.cluster
        beside = {name for node in state.node_ranks for name in cluster.node_jobs.get(node, ())}
        decisions: list[Decision] = []
        for name in sorted(dead & beside):
            other = cluster.jobs[name]
            restart = self._recovery.newest_restart(other)
            is_queued = restart is not None and restart.refused is None
            if not is_queued and not set(other.slots).isdisjoint(state.slots):
                decisions += self.give_up(name, f"{state.name} has got its GPUs", now)
        return decisions

    # --- whether a job stands ---

    def _follow(self, state: JobState, now: float) -> list[Decision]:
        decisions: list[Decision] = []
        standing = self.jobs.get(state.name)
        if standing is not None and (reason := self._why_over(state, standing, now)):
            decisions += self._end(state.name, reason, now)
            standing = None
        stop = self._agreed_stop(state, now, float("-inf"))
        if standing is None:
            # While monitoring is blind, steps are as invisible as heartbeats.
            if stop is None or state.ended or (stop.kind == "hang" and self._recovery.guard.blind):
                return decisions
            standing = self.jobs[state.name] = StandingJob(
                incarnation=state.incarnation, kind=stop.kind, since=now - stop.seconds
            )
            self._store.unsaved = True
        if standing.given_up:
            return decisions
        if stop is not None and stop.kind != standing.kind:
            standing.kind = stop.kind
            self._store.unsaved = True
        decisions += self._cover(state, standing, now)
        return decisions + self._show(state, standing, now)

    def _agreed_stop(self, state: JobState, now: float, since: float) -> JobStop | None:
        """Return how a job stands, if most witnesses say so in views that came after `since`."""
        stops = [stop for stop in self._stops(state, now, since) if self._stands(state, stop, now)]
        if len(stops) < self._quorum.needed:
            return None
        stop = max(stops, key=lambda stop: (stop.kind != "quiet", stop.seconds))
        if stop.kind == "quiet" and (restart := self._recovery.newest_restart(state)) is not None:
            seconds = min(stop.seconds, now - restart.decided_t)
            return msgspec.structs.replace(stop, kind="hang", seconds=seconds)
        return stop

    def _stops(self, state: JobState, now: float, since: float) -> list[JobStop]:
        """Return what fresh views say of the job's present attempt, as of now."""
        return [
            msgspec.structs.replace(stop, seconds=stop.seconds + now - received.arrived)
            for witness, received in self._quorum.views.items()
            if (stop := received.view.stops.get(state.name)) is not None
            and stop.incarnation == state.incarnation
            and received.arrived > since
            and self._quorum.is_up(witness, now)
        ]

    def _stands(self, state: JobState, stop: JobStop, now: float) -> bool:
        """Return whether a stop is unwanted. Ranks that Outrider had stopped must come back."""
        if stop.kind not in ("stopped", "quiet"):
            return stop.kind in _WORDS
        restart = self._recovery.newest_restart(state)
        if restart is None:
            return False
        stopped_t = now - stop.seconds
        if stop.kind == "quiet":
            return stopped_t <= restart.decided_t + VIEW_LAG_SECONDS
        if restart.refused is None:
            return restart.outcome is None or stopped_t <= self._recovery.effect_due_t(restart)
        quarantined = self._recovery.quarantined
        is_ours = state.job.launcher or any(node in state.node_ranks for node in quarantined)
        return is_ours and stopped_t <= restart.decided_t + TEARDOWN_SECONDS

    def _why_over(self, state: JobState, standing: StandingJob, now: float) -> str:
        """Return why a job stands no longer; empty: it still does, or nothing is known."""
        if state.incarnation != standing.incarnation:
            return f"{state.name} was started again"
        needed = self._quorum.needed
        moving = sum(
            state.name in received.view.moving and self._quorum.is_up(witness, now)
            for witness, received in self._quorum.views.items()
        )
        if moving >= needed and not standing.given_up:
            return "the job moves again"
        stops = self._stops(state, now, float("-inf"))
        wanted = [stop.kind for stop in stops if not self._stands(state, stop, now)]
        if len(wanted) >= needed:
            return "the job has moved since" if "quiet" in wanted else f"{state.name} has ended"
        return ""

    def _end(self, job: str, reason: str, now: float) -> list[Decision]:
        standing = self.jobs.pop(job)
        self._store.unsaved = True
        decisions = _withdrawn(job, standing, now)
        incident = self._store.open.get(standing.incident)
        if incident is not None and incident.fault == STANDING:
            end = State.REFUTED if incident.state is State.SUSPECTED else State.RESOLVED
            decisions += self._store.close(incident, end, reason, now)
        return decisions

    # --- its incident ---

    def _cover(self, state: JobState, standing: StandingJob, now: float) -> list[Decision]:
        """See to it that an open incident carries a standstill."""
        own = self._store.open.get(standing.incident)
        if own is not None and own.state in CONFIRMED:
            return []
        if (cause := self._cause(state)) is not None:
            return self._hand_over(state.name, standing, cause, now)
        if standing.uncovered_t is None:
            standing.uncovered_t = now
            self._store.unsaved = True
        stop = self._agreed_stop(state, now, standing.uncovered_t + VIEW_LAG_SECONDS)
        is_unseen = stop is not None and stop.kind == "hang" and self._recovery.guard.blind
        if stop is None or is_unseen or now < standing.quiet_until:
            return []
        if own is None:
            reason = f"{state.name} stands: {_WORDS[stop.kind]}"
            own = self._store.open_suspected(STANDING, Subject(job=state.name), "page", reason, now)
            own.votes = {
                witness: "faulty"
                for witness, received in sorted(self._quorum.views.items())
                if state.name in received.view.stops
            }
            standing.incident = own.id
            return [own.change(now, "suspected", response="watch")]
        if now < standing.uncovered_t + self._patience(stop):
            return []
        # A hang that was merged into the closed cause is a fault of its own, and is restarted.
        decisions = self._lifecycle.revive(self._hang_keys(state), now)
        if (cause := self._cause(state)) is not None:
            return decisions + self._hand_over(state.name, standing, cause, now)
        standing.uncovered_t = None
        own.move(State.CONFIRMED, now)
        own.confirmed_t = now
        own.response = self._response()
        return decisions + self._store.confirmed(own, now)

    def _hand_over(
        self, job: str, standing: StandingJob, cause: Incident, now: float
    ) -> list[Decision]:
        """Let a confirmed incident carry a standstill, in place of a suspected one."""
        decisions: list[Decision] = []
        if (own := self._store.open.get(standing.incident)) is not None:
            own.merged_into = cause.id
            reason = f"{cause.fault} ({cause.id}) is open for {job}"
            decisions += self._store.close(own, State.REFUTED, reason, now)
        standing.incident = cause.id
        standing.uncovered_t = None
        self._store.unsaved = True
        return decisions

    def _cause(self, state: JobState) -> Incident | None:
        """Return the confirmed incident that is about the job's stop and notifies operators."""
        of_job = f"|job={state.name}"
        restart = self._recovery.newest_restart(state)
        found = [
            incident
            for incident in self._store.open_on_job(state.name)
            if incident.state in CONFIRMED
            and incident.response in ("page", "drain", "restart")
            and (
                incident.asked == "restart"
                or incident.fault in STOP_FAULTS
                or is_exit(incident)
                or any(
                    key.partition("|")[0] in STOP_FAULTS and of_job in key for key in incident.keys
                )
            )
        ]
        decided = [one for one in found if restart is not None and one.id == restart.incident]
        return next(iter(decided or found), None)

    def _hang_keys(self, state: JobState) -> list[str]:
        subject = Subject(job=state.name)
        return [f"{fault}|{subject}|{state.incarnation}" for fault in sorted(STALL_FAULTS)]

    def _patience(self, stop: JobStop) -> float:
        """Return how long a job may go without a confirmed incident: its cause may be mended."""
        if stop.kind != "hang":
            return CAUSE_SECONDS
        return pause_seconds(self._policy, stop.step_seconds)

    def _response(self) -> str:
        """Return whether the site wants pages for jobs that stand: `page`, or `watch`."""
        rule = self._policy.faults.get(STANDING)
        return "watch" if rule is not None and rule.response in ("ignore", "watch") else "page"

    # --- what operators see ---

    def _show(self, state: JobState, standing: StandingJob, now: float) -> list[Decision]:
        """Return the change of what the incident says of the job, if there is one."""
        incident = self._store.open.get(standing.incident)
        obstacle = self._obstacle(state, incident, now)
        shown = Standstill(
            job=state.name,
            attempt=state.attempt,
            gpus=state.size,
            since=standing.since,
            reason_code=obstacle.reason_code,
            why=obstacle.why,
            advice=obstacle.advice,
            incident=incident.id if incident is not None and incident.state in CONFIRMED else "",
        )
        if shown == standing.shown:
            return []
        standing.shown = shown
        self._store.unsaved = True
        if not shown.incident:
            return []
        is_observed = self._recovery.guard.mode(STANDING, [state.name], []) == "observe"
        pages = shown.reason_code != RESTARTING and self._response() == "page" and not is_observed
        return [
            StandstillChange(
                t=now, incident=shown.incident, job=state.name, standstill=shown, pages=pages
            )
        ]

    def _obstacle(self, state: JobState, incident: Incident | None, now: float) -> _Obstacle:
        """Return why the job is not back."""
        restart = self._recovery.newest_restart(state)
        if restart is not None and restart.refused is None:
            return self._progress_of(state.name, restart, now)
        guard = self._recovery.guard
        if guard.mode("job.planned_stop", [state.name], []) == "observe":
            why = "Outrider does not restart it (mode observe)"
            return _Obstacle("observe", why, restart_advice(state.name, "", OBSERVED))
        # An operator's restart is refused only by what holds now.
        holds = "paused" if guard.paused else ""
        if guard.maintained([state.name], []):
            holds = holds or f"maintenance of {state.name}"
        advice = restart_advice(state.name, "", holds)
        if restart is not None and (refused := restart.refused) is not None:
            is_open = restart.incident in self._store.open
            if is_open and not holds and refused.startswith((NEEDS_APPROVAL, "maintenance")):
                advice = restart_advice(state.name, restart.incident, refused)
            return _Obstacle(refusal_kind(refused), f"Its restart was refused ({refused})", advice)
        if incident is not None and incident.fault in STALL_FAULTS and incident.asked == "page":
            why = "Outrider waits for the limit of its phase before a restart: it may only be slow"
            return _Obstacle("waiting", why, advice)
        why = "No open incident asks for a restart"
        if incident is not None and incident.fault != STANDING:
            why = f"No restart is ordered for {incident.fault}"
        return _Obstacle("not_ordered", why, advice)

    def _progress_of(self, job: str, restart: NewestRestart, now: float) -> _Obstacle:
        """Return what has become of a restart that was ordered."""
        advice = restart_advice(job, restart.incident)
        if restart.outcome in ("failed", "timed_out"):
            error = restart.error or restart.outcome.replace("_", " ")
            return _Obstacle("failed", f"Its restart was ordered and failed ({error})", advice)
        if now < self._recovery.effect_due_t(restart):
            return _Obstacle(RESTARTING, "A restart is under way")
        fate = "accepted" if restart.outcome == "done" else "ordered"
        why = f"Its restart was {fate}, and no new attempt has started"
        return _Obstacle("no_effect", why, f"look for it in the scheduler's queue, or {advice}")


def _withdrawn(job: str, standing: StandingJob, now: float) -> list[Decision]:
    """Return the change by which an incident says no more that a job stands."""
    if standing.shown is None or not standing.shown.incident:
        return []
    return [StandstillChange(t=now, incident=standing.shown.incident, job=job)]
