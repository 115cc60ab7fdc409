"""Ensure that every job that is down has an open incident and exactly one alert.

An outage begins when a majority of witnesses report a stop that `job_states.is_outage` accepts. It
lasts until a majority see the job progress or end on purpose, or another attempt starts. Usually
the outage is attached to the open incident of its cause. If there is none, for whatever reason, a
`job.standing` incident is opened: suspected at once, and confirmed when the job has had time for a
step. If attempts fail before their first step, the outage stays with the first incident.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.job_stops import pause_seconds
from detectors.core.leader.council_state import Outage
from detectors.core.leader.incidents.causality import is_exit
from detectors.core.leader.incidents.lifecycle import IncidentLifecycle
from detectors.core.leader.incidents.quorum import ReceivedView
from detectors.core.leader.jobs.job_ends import lacks_exits, unheard_end
from detectors.core.leader.jobs.job_states import CAUSE_SECONDS, VIEW_LAG_SECONDS
from detectors.core.leader.modes import mode_of
from detectors.core.leader.nodes.node_table import NodeTable
from detectors.core.leader.scheduler_view import ListedJob, ScheduledJob
from outrider.base.rank_environment import attempt_text
from outrider.catalogue.faults import FAULTS, with_symptom
from outrider.incidents import (
    CONFIRMED,
    OUTAGE_FAULT,
    PROGRAM_FAILED,
    RESTARTING,
    Decision,
    Incident,
    JobCondition,
    JobOutage,
    JobStop,
    OutageChange,
    State,
    StopKind,
    vote_key,
)
from outrider.model.job_keys import name_of
from outrider.model.node_conditions import ServiceState
from outrider.signals import Subject

#: Faults of a job that does not run.
STOP_FAULTS: Final = with_symptom("stall", "exit", "stop")
STALL_FAULTS: Final = with_symptom("stall")
#: How long a job that hangs gets no incident after an operator called `job.standing` a false alarm.
DISMISSED_SECONDS: Final = 60.0
#: How much longer a plain job waits for its cause while the failures of a sweep come in, seconds.
SWEEP_WAIT_SECONDS: Final = 120.0
_WORDS: Final = {
    "hang": "it makes no progress",
    "failed": "a rank has failed",
    "dead": "its ranks have ended after a failure",
    "stopped": "its ranks were stopped, and it was not started again",
    "cancelled": "its ranks were stopped, and it was not started again",
    "finished": "its training is over, and some ranks do not exit",
}

#: Whether a stop that a witness reports is an outage.
StopTest = Callable[[JobStop], bool]


class Outages:
    """The jobs that are down."""

    def __init__(self, lifecycle: IncidentLifecycle, nodes: NodeTable) -> None:
        self._nodes = nodes
        self._lifecycle = lifecycle
        self._quorum = lifecycle.quorum
        self._store = lifecycle.store
        self._known = lifecycle.store.known
        self._policy = lifecycle.store.policy

    @property
    def jobs(self) -> dict[str, Outage]:
        """The outages, by the keys of their jobs."""
        return self._known.outages

    def of(self, state: JobState) -> Outage | None:
        """Return the outage of a job's present attempt, also one that was given up."""
        outage = self.jobs.get(state.key)
        return outage if outage is not None and outage.incarnation == state.incarnation else None

    def is_down(self, state: JobState) -> bool:
        """Return whether a job's present attempt is down, and is wanted back."""
        return (outage := self.of(state)) is not None and not outage.given_up

    def is_given_up(self, state: JobState) -> bool:
        """Return whether no one wants a job's present attempt back."""
        return (outage := self.of(state)) is not None and outage.given_up

    def causes_of_attempt(self, state: JobState) -> list[Incident]:
        """Return the confirmed causes of this attempt's stop."""
        own = (cause for cause in self._causes(state) if cause.jobs[state.key] >= state.attempt)
        return [cause for cause in own if cause.fault != OUTAGE_FAULT]

    def job_over(self, job: str, reason: str, now: float) -> list[Decision]:
        """Forget a job's outage."""
        return self._end(job, reason, now) if job in self.jobs else []

    def give_up(
        self, job: str, reason: str, now: float, *, has_failed: bool = False
    ) -> list[Decision]:
        """Note that no one wants a job's present attempt back. `has_failed`: by its own error."""
        state = self._store.cluster.jobs.get(job)
        if state is None:
            return []
        left_t = outage.left_to_owner_t if (outage := self.of(state)) else None
        decisions = self.job_over(job, reason, now)
        self.jobs[job] = Outage(
            incarnation=state.incarnation,
            kind="dead",
            since=now,
            given_up=True,
            left_to_owner_t=now if has_failed else left_t,
        )
        return decisions

    def request_restart(self, state: JobState) -> None:
        """Undo `give_up`: an operator has asked for a restart."""
        if self.is_given_up(state):
            del self.jobs[state.key]

    def dismissed(self, incident: Incident, now: float) -> list[Decision]:
        """Handle a false alarm: one of `job.standing` gives up a job that has no ranks left."""
        job = str(incident.subject.job)
        outage = self.jobs.get(job)
        if incident.fault != OUTAGE_FAULT or outage is None:
            return []
        if outage.kind in ("dead", "stopped"):
            return self.give_up(job, "", now)
        outage.quiet_until = now + DISMISSED_SECONDS
        return []

    # --- whether a job is down ---

    def follow(self, state: JobState, is_outage: StopTest, now: float) -> list[Decision]:
        """Begin or end a job's outage by the witnesses' views, and have an incident carry it."""
        decisions: list[Decision] = []
        outage = self.jobs.get(state.key)
        if outage is not None and (reason := self._why_over(state, outage, is_outage, now)):
            decisions += self._end(state.key, reason, now)
            outage = None
        stop = self._agreed_outage(state, is_outage, now)
        if outage is None:
            # While monitoring is blind, steps are as invisible as heartbeats.
            if (
                stop is None
                or state.ended
                or (stop.kind == "hang" and self._known.recovery.guard.blind)
            ):
                return decisions
            outage = self.jobs[state.key] = Outage(
                incarnation=state.incarnation, kind=stop.kind, since=now - stop.seconds
            )
        if outage.given_up:
            return decisions
        if stop is not None and stop.kind != outage.kind:
            outage.kind = stop.kind
        return decisions + self._cover(state, outage, is_outage, now)

    def agreed_stop(self, state: JobState, now: float) -> JobStop | None:
        """Return why a job makes no progress, if most witnesses see a reason."""
        return self._most_informative(self._stops(state, now))

    def first_stop_t(self, state: JobState, now: float) -> float:
        """Return the earliest time at which a witness has seen a job's ranks fail, or `now`."""
        stops = (stop for stop in self._stops(state, now) if stop.kind in ("failed", "dead"))
        return now - max((stop.seconds for stop in stops), default=0.0)

    def _agreed_outage(
        self, state: JobState, is_outage: StopTest, now: float, since: float = float("-inf")
    ) -> JobStop | None:
        """Return how a job is down, if most witnesses agree in views that came after `since`."""
        stop = self._most_informative(list(filter(is_outage, self._stops(state, now, since))))
        if stop is None or stop.kind != "quiet":
            return stop
        restart = self._known.job(state.key).restart_of(state.attempt)
        seconds = min(stop.seconds, now - restart.decided_t) if restart else stop.seconds
        return msgspec.structs.replace(stop, kind="hang", seconds=seconds)

    def _most_informative(self, stops: list[JobStop]) -> JobStop | None:
        if len(stops) < self._quorum.needed:
            return None
        return max(stops, key=lambda stop: (stop.kind != "quiet", stop.seconds))

    def _stops(self, state: JobState, now: float, since: float = float("-inf")) -> list[JobStop]:
        """Return what fresh views report of the job's present attempt, as of now.

        Where they have missed its ranks' exits, its scheduler's word counts for them.
        """
        stops = self._heard_stops(state, now, since)
        end = self._unheard_end(state, stops, now)
        return stops if end is None else [end] * self._quorum.needed

    def _heard_stops(
        self, state: JobState, now: float, since: float = float("-inf")
    ) -> list[JobStop]:
        """Return the stops in fresh views. They leave out an end that the job's record has."""
        stops = []
        for witness, received in self._quorum.views.items():
            t, stop = received.arrived, received.view.stops.get(state.key)
            if stop is None and state.key not in received.moving:
                t, stop = self._known.job(state.key).end or (t, None)
            if (
                stop is not None
                and stop.incarnation == state.incarnation
                and received.arrived > since
                and self._quorum.is_up(witness, now)
                and (stop.kind != "failed" or self._needs_all_ranks(state))
            ):
                stops.append(msgspec.structs.replace(stop, seconds=stop.seconds + now - t))
        return stops

    def record_end(self, state: JobState, now: float) -> None:
        """Record how the ranks of a job that is over have ended: views will not repeat that."""
        record = self._known.job(state.key)
        if record.end is not None and self._is_moving(state, now):
            record.end = None
        stop = self._most_informative(self._heard_stops(state, now)) if state.is_inactive else None
        if stop is not None and stop.is_end:
            end = msgspec.structs.replace(stop, seconds=0.0)
            if record.end is None or record.end[1] != end:
                record.end = (now - stop.seconds, end)

    def _unheard_end(self, state: JobState, stops: list[JobStop], now: float) -> JobStop | None:
        """Return how a job has ended, if most witnesses have neither its exits nor its steps."""
        record = self._known.job(state.key)
        restart = record.restart_of(state.attempt)
        lost = [stop.seconds for stop in stops if stop.kind == "stopped" and stop.is_unseen]
        kind: StopKind | None
        if record.listed is not None:
            kind = "dead" if self._listed_failure(record.listed, record.began_t) else None
        else:
            kind = unheard_end(
                self.scheduled(state, now),
                restart,
                is_attached=record.is_attached,
                has_lost_ranks=len(lost) >= self._quorum.needed
                and not self._nodes.schedulers.is_still_awaited(state, min(lost)),
                is_training_over=state.phase == "end",
            )
        if kind is None:
            return None
        up = self._views_up(now)
        has_exits = 2 * sum(not lacks_exits(stop) for stop in stops) > len(up)
        if has_exits or self._is_moving(state, now) or (state.reported and not up):
            return None
        known_seconds = now - (
            restart.decided_t if restart else max(state.attempt_start_t, state.phase_t)
        )
        return JobStop(
            kind=kind,
            incarnation=state.incarnation,
            seconds=min((stop.seconds for stop in stops), default=known_seconds),
            ranks_left=0,
            is_unseen=bool(lost) or kind == "finished",
        )

    def scheduled(self, state: JobState, now: float) -> ScheduledJob | None:
        """Return what its scheduler says of a job.

        A webhook receiver is not asked again, so its `running` is outdated once the ranks end.
        """
        job = self._nodes.schedulers.job(state)
        if job is None or job.reported_t is None or job.state != "running":
            return job
        ends = [now - end.seconds for end in self._heard_stops(state, now) if end.ranks_left == 0]
        return None if ends and min(ends) >= job.reported_t else job

    def _listed_failure(self, job: ListedJob, listed_t: float) -> str:
        """Return how a job without ranks has failed, unless that can only be its own error."""
        if job.state == "failed_to_start":
            return "it has failed to start"
        if job.state != "failed":
            return ""
        for node in job.nodes:
            faults = self._store.faults_of(node)
            if any((fault.details.silent_since or fault.since) <= listed_t for fault in faults):
                return f"it has failed on {node}, which is broken"
        return ""

    def _needs_all_ranks(self, state: JobState) -> bool:
        """Return whether one failed rank is an outage, although the others may be independent."""
        if state.synchronous or self._known.job(state.key).restart_of(state.attempt):
            return True
        if self.first_cause(state):  # it has not been back since, and no other alert is sent
            return True
        rows = self._nodes.among(state.node_ranks.keys()).values()
        return any(row.state is ServiceState.BROKEN for row in rows)

    def _why_over(self, state: JobState, outage: Outage, is_outage: StopTest, now: float) -> str:
        """Return why a job's outage is over; empty: it is not, or nothing is known."""
        if state.incarnation != outage.incarnation:
            return f"{state.name} was started again"
        if outage.given_up:
            return ""
        if self._is_moving(state, now):
            return "the job moves again"
        wanted = [stop.kind for stop in self._stops(state, now) if not is_outage(stop)]
        if len(wanted) >= self._quorum.needed:
            return "the job has moved since" if "quiet" in wanted else f"{state.name} has ended"
        return ""

    def _is_moving(self, state: JobState, now: float) -> bool:
        """Return whether most witnesses see progress. They take an idle job's for granted."""
        job = self._nodes.schedulers.job(state)
        if job is not None and job.has_no_ranks and not state.is_busy:
            return False
        return sum(state.key in seen.moving for seen in self._views_up(now)) >= self._quorum.needed

    def _views_up(self, now: float) -> list[ReceivedView]:
        views = self._quorum.views.items()
        return [received for witness, received in views if self._quorum.is_up(witness, now)]

    def _end(self, job: str, reason: str, now: float) -> list[Decision]:
        outage = self.jobs.pop(job)
        decisions = _withdrawn(job, outage, now)
        incident = self._store.open.get(outage.incident)
        if incident is not None and incident.fault == OUTAGE_FAULT:
            end = State.REFUTED if incident.state is State.SUSPECTED else State.RESOLVED
            decisions += self._store.close(incident, end, reason, now)
        return decisions

    # --- its incident ---

    def _cover(
        self, state: JobState, outage: Outage, is_outage: StopTest, now: float
    ) -> list[Decision]:
        """See to it that an open incident carries an outage."""
        own = self._store.open.get(outage.incident)
        if own is not None and self._is_spent(own, state):
            own, outage.incident = None, ""
        if own is not None and own.state in CONFIRMED:
            return []
        if (cause := self._cause(state)) is not None:
            return self._hand_over(state.key, outage, cause, now)
        closed = self._store.incidents.get(outage.incident) if own is None else None
        if closed is not None and closed.details.released and not self._store.is_wanted_back(state):
            job = self.scheduled(state, now)  # its failure was told with its node's fault
            if job is not None and job.has_ended:
                return self.give_up(state.key, f"{state.name} has ended", now, has_failed=True)
        if outage.uncovered_t is None:
            outage.uncovered_t = now
        stop = self._agreed_outage(state, is_outage, now, outage.uncovered_t + VIEW_LAG_SECONDS)
        is_unseen = stop is not None and stop.kind == "hang" and self._known.recovery.guard.blind
        if stop is None or is_unseen or now < outage.quiet_until:
            return []
        busy_t = min(self._store.counted_t, outage.uncovered_t + SWEEP_WAIT_SECONDS)
        if now < busy_t + CAUSE_SECONDS and not self._store.is_wanted_back(state):
            return []  # the votes on its exit may wait behind those on a sweep
        if own is None:
            record = self._known.job(state.key)
            listed = record.listed
            why = self._listed_failure(listed, record.began_t) if listed else _WORDS[stop.kind]
            reason = f"{self._name(state)} is down: {why}"
            response = "restart" if self.keeps_restart(state) else self._response()
            own = self._store.open_suspected(
                OUTAGE_FAULT, Subject(job=state.key), response, reason, now
            )
            own.votes = {
                witness: "faulty"
                for witness, received in sorted(self._quorum.views.items())
                if state.key in received.view.stops
            }
            outage.incident = own.id
            return [own.change(now, "suspected", response="watch")]
        if now < outage.uncovered_t + self._grace_seconds(stop):
            return []
        # A hang that was merged into the closed cause is a fault of its own, and is restarted.
        decisions = self._lifecycle.revive(self._hang_keys(state), now)
        if (cause := self._cause(state)) is not None:
            return decisions + self._hand_over(state.key, outage, cause, now)
        outage.uncovered_t = None
        if self._has_crashed_unseen(state, stop, now):
            own.asked = "restart"
        self._store.confirm(own, now)
        return decisions

    def _has_crashed_unseen(self, state: JobState, stop: JobStop, now: float) -> bool:
        """Return whether ranks have ended early, and their scheduler, if any, says `failed`."""
        job = self.scheduled(state, now)
        has_failed = job.state == "failed" if job else not self._nodes.schedulers.is_awaited(state)
        is_early = stop.kind == "dead" and stop.is_unseen and state.phase != "end"
        return is_early and has_failed and self._response() == "page"

    def keeps_restart(self, state: JobState) -> bool:
        """Return whether a job that has lost ranks still gets the restart of a closed incident."""
        cause = self._store.incidents.get(self._known.job(state.key).stopped_by)
        if cause is None or cause.details.false_alarm:
            return False
        modes = {mode_of(self._policy, fault, [state]) for fault in (cause.fault, OUTAGE_FAULT)}
        is_declined = self._known.orders_of(cause.id).approval == "expired"
        is_intact = FAULTS[cause.fault].training_state != "corrupted"
        return modes in ({"act"}, {"advise"}) and is_intact and not is_declined

    def _hand_over(self, job: str, outage: Outage, cause: Incident, now: float) -> list[Decision]:
        """Let a confirmed incident carry an outage, in place of a suspected one."""
        decisions: list[Decision] = []
        if (own := self._store.open.get(outage.incident)) is not None:
            own.merged_into = cause.id
            reason = f"{cause.fault} ({cause.id}) is open for {name_of(job)}"
            decisions += self._store.close(own, State.REFUTED, reason, now)
        outage.incident = cause.id
        outage.uncovered_t = None
        return decisions

    def first_cause(self, state: JobState) -> Incident | None:
        """Return the incident that ended an earlier attempt, if the job has made no step since."""
        first_step = self._known.job(state.key).failures.first_step
        trained_in = first_step.attempt if first_step else 0
        earlier = (
            incident
            for incident in self._causes(state)
            if trained_in <= incident.jobs[state.key] < state.attempt
        )
        return next(earlier, None)

    def _cause(self, state: JobState) -> Incident | None:
        """Return the incident that should carry a job's outage."""
        restart = self._known.job(state.key).restart_of(state.attempt)
        found = self._causes(state)
        decided = (incident for incident in found if restart and incident.id == restart.incident)
        ranked = filter(None, (self.first_cause(state), *decided, *found))
        return next((cause for cause in ranked if not self._is_spent(cause, state)), None)

    def _is_spent(self, incident: Incident, state: JobState) -> bool:
        """Return whether an earlier attempt's incident cannot ask for the restart that is kept."""
        return (
            incident.jobs.get(state.key, state.attempt) < state.attempt
            and self._known.job(state.key).stopped_by not in self._store.open
            and self.keeps_restart(state)
        )

    def _causes(self, state: JobState) -> list[Incident]:
        """Return the confirmed incidents that are about the job's stop and notify operators."""
        of_job = f"|job={state.name}"
        return [
            incident
            for incident in self._store.open_on_job(state.key)
            if incident.state in CONFIRMED
            and incident.response in ("page", "drain", "restart")
            and (
                "restart" in (incident.asked, incident.response)
                or incident.fault in STOP_FAULTS
                or is_exit(incident)
                or any(
                    key.partition("|")[0] in STOP_FAULTS and of_job in key for key in incident.keys
                )
            )
        ]

    def _hang_keys(self, state: JobState) -> list[str]:
        subject = Subject(job=state.key)
        return [vote_key(fault, subject, state.incarnation) for fault in sorted(STALL_FAULTS)]

    def _grace_seconds(self, stop: JobStop) -> float:
        """Return how long a job may go without a confirmed incident: its cause may be repaired."""
        if stop.kind != "hang":
            return CAUSE_SECONDS
        return pause_seconds(self._policy, stop.step_seconds)

    def _response(self) -> str:
        """Return whether the site wants pages for outages: `page`, or `watch`."""
        rule = self._policy.faults.get(OUTAGE_FAULT)
        return "watch" if rule is not None and rule.response in ("ignore", "watch") else "page"

    # --- what operators see ---

    def show(self, state: JobState, condition: JobCondition, now: float) -> list[Decision]:
        """Return the change of the incident's note on a job that is down, if there is one."""
        outage = self.of(state)
        if outage is None or outage.given_up:
            return []
        incident = self._store.open.get(outage.incident)
        carrier = ""
        if incident is not None and incident.state in CONFIRMED:
            carrier = incident.details.counted_in or incident.id
        shown = JobOutage(
            job=self._name(state),
            launch=state.launch,
            attempt=state.attempt,
            gpus=state.size,
            since=outage.since,
            reason_code=condition.reason_code,
            why=condition.why + self._newest_failure(state, outage),
            advice=condition.advice,
            incident=carrier,
            state=condition.state,
            until=condition.until,
        )
        if shown == outage.shown:
            return []
        outage.shown = shown
        if incident is None or carrier != incident.id:
            return []
        is_observed = (
            mode_of(self._policy, OUTAGE_FAULT, [state]) == "observe" and not self._policy.notify
        )
        # Without any restart, the incident's own page has told the owner.
        is_known = shown.reason_code == PROGRAM_FAILED and incident.details.left_to_owner
        should_page = (
            shown.reason_code != RESTARTING
            and self._response() == "page"
            and not (is_observed or is_known)
        )
        return [
            OutageChange(
                t=now, incident=shown.incident, job=state.key, standstill=shown, pages=should_page
            )
        ]

    def _name(self, state: JobState) -> str:
        listed = self._known.job(state.key).listed
        return listed.name if listed else state.name

    def _newest_failure(self, state: JobState, outage: Outage) -> str:
        """Return a sentence on the failure of this attempt, if the carrier is about an earlier."""
        for incident in self._store.open_on_job(state.key):
            is_later = incident.details.outage == outage.incident
            if is_later and incident.jobs[state.key] == state.attempt:
                errors = (piece.text for piece in incident.evidence if piece.kind == "rank_error")
                error = next((text for text in errors if text not in incident.explanation), "")
                text = f"{incident.explanation.rstrip('.')}{f' ({error})' if error else ''}"
                return f". Attempt {attempt_text(state.attempt)} has failed too: {text}"
        return ""


def _withdrawn(job: str, outage: Outage, now: float) -> list[Decision]:
    """Return the change by which an incident stops reporting that a job is down."""
    if outage.shown is None or not outage.shown.incident:
        return []
    return [OutageChange(t=now, incident=outage.shown.incident, job=job)]
