"""The leader's incidents: open, merge, update and close them according to the votes.

There is one incident for each cause, however many signals, ranks or collectors report it.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Protocol

import msgspec

from detectors.core.causality import (
    affects_many_nodes,
    can_follow_from_job,
    explains,
    explains_in_record,
    is_exit,
)
from detectors.core.quorum import Ballot, Quorum, Tally, VoteOutcome, VoteTable
from detectors.core.recovery import Recovery
from detectors.core.state import ClusterState, JobState
from detectors.core.thresholds import LIVE, Thresholds
from outrider.catalogue import FAULTS, RESPONSES
from outrider.config.policy import Policy
from outrider.incidents import (
    OPEN,
    WITHOUT_EFFECT,
    Decision,
    Incident,
    OperatorEvent,
    Progress,
    State,
    Verdict,
    Vote,
    confirmation,
    nodes_to_remove,
    open_incident,
    short_hash,
    vote_key,
)
from outrider.signals import NO_SERIES, Subject

#: Incidents kept; the oldest closed ones are dropped first.
INCIDENTS_MAX = 4_000
#: Ids of dropped incidents remembered: a fault that returns needs a new id, or no one is notified.
PAST_MAX = 4_000
#: A node may be released so long before its agent sends the first heartbeat.
RELEASED_EARLY_SECONDS = 30.0


class OpenIndex:
    """Finds open incidents by node and job, so that not all are compared with each new one.

    A job's entries may include incidents that it has left.
    """

    def __init__(self) -> None:
        self.on_node: dict[str, dict[str, None]] = {}
        self._by_job: dict[str, dict[str, None]] = {}
        self._effects_on_job: dict[str, dict[str, None]] = {}
        self._multi_node: dict[str, None] = {}
        #: Incident -> its number, which grows, and the nodes and jobs that have an entry of it.
        self._numbers: dict[str, int] = {}
        self._nodes: dict[str, list[str]] = {}
        self._jobs: dict[str, set[str]] = {}
        self._next = 0

    def update(self, incident: Incident) -> None:
        """Add an open incident, or follow its nodes and jobs."""
        name = incident.id
        if name not in self._numbers:
            self._numbers[name] = self._next
            self._next += 1
            if affects_many_nodes(incident):
                self._multi_node[name] = None
        known = self._nodes.get(name, [])
        if known != incident.nodes:
            self._leave(self.on_node, known, name)
            self._nodes[name] = list(incident.nodes)
            for node in incident.nodes:
                self.on_node.setdefault(node, {})[name] = None
        jobs = self._jobs.setdefault(name, set())
        for job in incident.jobs.keys() - jobs:
            jobs.add(job)
            self._by_job.setdefault(job, {})[name] = None
            if can_follow_from_job(incident):
                self._effects_on_job.setdefault(job, {})[name] = None

    def remove(self, incident: Incident) -> None:
        """Remove an incident that is over."""
        name = incident.id
        if self._numbers.pop(name, None) is None:
            return
        self._multi_node.pop(name, None)
        self._leave(self.on_node, self._nodes.pop(name, []), name)
        jobs = self._jobs.pop(name)
        self._leave(self._by_job, jobs, name)
        self._leave(self._effects_on_job, jobs, name)

    @staticmethod
    def _leave(table: dict[str, dict[str, None]], keys: Iterable[str], name: str) -> None:
        for key in keys:
            entries = table.get(key, {})
            entries.pop(name, None)
            if not entries:
                table.pop(key, None)

    def of_job(self, job: str) -> list[str]:
        """Return the incidents that touch a job, or did."""
        return list(self._by_job.get(job, ()))

    def causes(self, incident: Incident) -> list[str]:
        """Return the incidents that may explain one (see `causality.explains`), oldest first."""
        found = dict(self._multi_node)
        for node in incident.nodes:
            found |= self.on_node.get(node, {})
        if can_follow_from_job(incident):
            for job in incident.jobs:
                found |= self._by_job.get(job, {})
        return sorted(found, key=self._numbers.__getitem__)

    def effects(self, incident: Incident) -> list[str]:
        """Return the incidents that one may explain, oldest first."""
        if affects_many_nodes(incident):
            return list(self._numbers)
        found: dict[str, None] = {}
        for node in incident.nodes:
            found |= self.on_node.get(node, {})
        for job in {*incident.jobs, *incident.restarted}:
            found |= self._effects_on_job.get(job, {})
        return sorted(found, key=self._numbers.__getitem__)


class JobObserver(Protocol):
    """What the store needs of the jobs' controller before it orders an incident's actions."""

    def note_incident(self, incident: Incident, now: float) -> None:
        """Take note of a confirmed incident."""

    def waiting_jobs(self, incident: Incident, now: float) -> set[str]:
        """Return the incident's jobs that a restart could not help now."""
        ...


class IncidentStore:
    """All incidents that are known.

    Args:
        recovery: orders the actions that an incident asks for.
        thresholds: those of a live witness, or of a finished record.

    Attributes:
        open: incidents that are not over, oldest first.
        by_key: key of a vote -> id of its incident.
        past: ids of dropped incidents, oldest first.
        unsaved: something changed that no decision reports and the next leader could not learn.
        spares_moved: a node was released or is no longer suspected: it may be a missing spare.
        jobs: the controller of the jobs, which sets itself.
    """

    jobs: JobObserver

    def __init__(
        self,
        cluster: ClusterState,
        policy: Policy,
        recovery: Recovery,
        thresholds: Thresholds = LIVE,
    ) -> None:
        self.cluster = cluster
        self.thresholds = thresholds
        self.policy = policy
        self.recovery = recovery
        self.incidents: dict[str, Incident] = {}
        self.open: dict[str, Incident] = {}
        self._index = OpenIndex()
        self.by_key: dict[str, str] = {}
        self.past: dict[str, None] = {}
        self.unsaved = False
        self.spares_moved = False

    # --- lookup ---

    def of_key(self, key: str) -> Incident | None:
        """Return the incident that a vote's key belongs to."""
        return self.incidents.get(self.by_key.get(key, ""))

    def open_of(self, key: str) -> Incident | None:
        """Return the incident that a vote's key belongs to, if it is not over."""
        return self.open.get(self.by_key.get(key, ""))

    def open_on_job(self, job: str) -> list[Incident]:
        """Return the open incidents that touch a job."""
        incidents = map(self.open.__getitem__, self._index.of_job(job))
        return [incident for incident in incidents if job in incident.jobs]

    def open_on_node(self, node: str) -> list[Incident]:
        """Return the open incidents about a node."""
        return [self.open[name] for name in self._index.on_node.get(node, ())]

    def is_handled(self, key: str) -> bool:
        """Return whether the incident of a vote's key is over, or has had a node released.

        Such a vote opens another incident only if its suspicion began later.
        """
        incident = self.of_key(key)
        if incident is None:
            return False
        return incident.state not in OPEN or bool(incident.details.released)

    def is_settled(self, vote: Vote) -> bool:
        """Return whether a vote must not open an incident.

        It concerns nodes that are out of service already, or an attempt that is over.
        """
        members = vote.details.members
        if members and all(node in self.recovery.quarantined for node in members):
            return True
        if vote.subject.node in self.recovery.quarantined and (
            vote.subject.job is None or vote.fault.startswith("gpu.")
        ):
            return True
        released_t = self.recovery.nodes.released_t.get(str(vote.subject.node))
        if vote.fault == "node.reboot" and (vote.details.since or vote.t) < (released_t or 0.0):
            return True  # that was its repair
        silent_since = vote.details.silent_since
        if released_t is not None and silent_since is not None and silent_since < released_t:
            return vote.t < released_t + RELEASED_EARLY_SECONDS
        state = self.cluster.jobs.get(str(vote.subject.job))
        attempt = vote.details.attempt
        if state is None or attempt is None:
            return False
        return state.has_replaced(vote.incarnation, attempt)

    def restart_ordered(self, incident: Incident) -> bool:
        """Return whether a restart was ordered for the incident."""
        actions = self.recovery.actions
        return any(
            actions[action_id].action == "restart"
            for action_id in incident.actions
            if action_id in actions
        )

    def jobs_on_faulty_gpu(self, incident: Incident) -> dict[str, int]:
        """Return the incident's jobs that still use the node of its GPU, with their attempts."""
        nodes = nodes_to_remove(incident) if incident.fault.startswith("gpu.") else []
        jobs = (job for node in nodes for job in self.cluster.jobs_on(node))
        return {job.name: job.attempt for job in jobs if job.name in incident.jobs}

    # --- opening and updating ---

    def add(self, incident: Incident, now: float) -> None:
        """Add a new incident."""
        if incident.id in self.incidents or incident.id in self.past:
            # The same fault of the same part in the same attempt was closed before and returned.
            incident.id = short_hash(incident.id, now)
        self._drop_oldest()
        self.incidents[incident.id] = incident
        self.open[incident.id] = incident
        self._index.update(incident)
        for key in incident.keys:
            self.by_key[key] = incident.id

    def refresh(self, incident: Incident, vote: Vote, tally: Tally) -> None:
        """Update an incident from the most complete vote."""
        incident.votes = tally.votes
        incident.explanation = vote.reason
        incident.reason_code = vote.reason_code
        incident.response = vote.response
        incident.asked = vote.response
        incident.culprit = vote.culprit
        incident.repair = vote.repair
        incident.subject = vote.subject
        incident.decisive = vote.decisive
        incident.add(vote.evidence)
        self.locate(incident, vote)

    def locate(self, incident: Incident, vote: Vote) -> None:
        """Find the jobs and nodes that the incident touches, and take over the vote's details."""
        node = incident.subject.node
        named = vote.details.nodes or ([str(node)] if node in self.cluster.row else [])
        if incident.state is State.SUSPECTED or not incident.nodes:
            incident.nodes = sorted(named)
        names = {incident.subject.job, *(vote.details.jobs or ())}
        named_job = self.cluster.jobs.get(str(incident.subject.job))
        if named_job is not None and self.thresholds.sees_jobs and _has_left(named_job, incident):
            names.discard(named_job.name)
        # A fault of one job on a machine does not touch another job's ranks there.
        if not incident.fault.startswith("job.") and not is_exit(vote):
            for name in incident.nodes:
                names |= {state.name for state in self.cluster.jobs_on(name)}
                names |= {state.name for state in self.recovery.planner.moving_to(name)}
        attempt = vote.details.attempt
        for job in sorted(name for name in names if name in self.cluster.jobs):
            current = self.cluster.jobs[job].attempt
            incident.jobs.setdefault(job, current if attempt is None else attempt)
        incident.details.update(vote.details)
        rule = self.policy.faults.get(incident.fault)
        if (
            rule is not None
            and rule.response is not None
            and RESPONSES.index(incident.response) > RESPONSES.index("watch")
            and not (vote.reason_code == NO_SERIES and rule.response in ("drain", "restart"))
        ):
            incident.response = rule.response
        if incident.id in self.open:
            self._index.update(incident)

    # --- one incident for each cause ---

    def cause_of(self, incident: Incident, vote: Vote | None) -> Incident | None:
        """Return the oldest confirmed, open incident that explains this one.

        An incident that the vote replaces is not its cause.
        """
        replaced = self._replaced_by(vote)
        others = self.open if self.thresholds.counts_parts else self._index.causes(incident)
        for other in map(self.open.__getitem__, others):
            if (
                other is not incident
                and other.state is not State.SUSPECTED
                and other.id not in replaced
                and self._explains(other, incident)
            ):
                return other
        return None

    def _replaced_by(self, vote: Vote | None) -> list[str]:
        """Return the ids of incidents whose own votes this one replaces, in the vote's order."""
        keys = vote.replaces() if vote is not None else ()
        return [
            incident.id
            for key in keys
            if (incident := self.of_key(key)) is not None and incident.keys[0] == key
        ]

    def is_after_repair(self, earlier: Incident, later: Incident | Vote, began_t: float) -> bool:
        """Return whether a node's fault began after the node was released from an earlier one.

        An incident stays open until all of its jobs train again, which may be long after that.
        """
        node = later.subject.node
        released_t = self.recovery.nodes.released_t.get(str(node))
        if released_t is None or later.fault.startswith("job."):
            return False
        return earlier.opened_t < released_t < began_t and node in earlier.nodes

    def _explains(self, cause: Incident, effect: Incident) -> str | None:
        earlier, later = (cause, effect) if cause.opened_t < effect.opened_t else (effect, cause)
        if self.is_after_repair(earlier, later, later.opened_t):
            return None
        return (explains_in_record if self.thresholds.counts_parts else explains)(cause, effect)

    def consequences_of(self, incident: Incident, vote: Vote | None) -> list[Incident]:
        """Return the open incidents that this one explains or replaces."""
        replaced = self._replaced_by(vote)
        names = self.open if self.thresholds.counts_parts else self._index.effects(incident)
        others = [
            self.open[name]
            for name in {**dict.fromkeys(names), **dict.fromkeys(replaced)}
            if name in self.open and name != incident.id
        ]
        return [
            other for other in others if other.id in replaced or self._explains(incident, other)
        ]

    def merge(self, cause: Incident, incident: Incident) -> None:
        """Make an incident part of its cause, which gets its votes and evidence from now on."""
        rule = self._explains(cause, incident) or "more_precise_finding"
        incident.merged_into = cause.id
        incident.details.explained_by = rule
        cause.details.explains = {**(cause.details.explains or {}), incident.fault: rule}
        cause.keys += incident.keys
        for key in incident.keys:
            self.by_key[key] = cause.id
        cause.add(incident.evidence)
        self.unsaved = True

    def outgrows(self, cause: Incident, vote: Vote) -> bool:
        """Return whether a merged vote now asks for more than its cause explains."""
        asks_for_more = RESPONSES.index(vote.response) > RESPONSES.index(cause.response)
        if not (asks_for_more or self.thresholds.counts_parts) or self.is_settled(vote):
            return False
        incident = open_incident(vote, {}, vote.t)
        # Both began together when they were merged; what explains what depends on that time.
        incident.opened_t = cause.opened_t
        self.locate(incident, vote)
        return not self._explains(cause, incident)

    def split(self, cause: Incident, key: str) -> None:
        """Take a vote's key out of the incident that it was merged into."""
        cause.keys.remove(key)
        self.by_key.pop(key, None)
        self.unsaved = True

    # --- actions ---

    def confirmed(self, incident: Incident, now: float) -> list[Decision]:
        """Publish a confirmed incident and order its actions."""
        if _is_blinding(incident):
            self.recovery.limiter.blind = True
        self.jobs.note_incident(incident, now)
        suspected = self._suspected_nodes(incident)
        self.recovery.limit_to_spares(incident, suspected, now)
        return [incident.change(now, "confirmed"), *self._order(incident, suspected, now)]

    def act(self, incident: Incident, now: float) -> list[Decision]:
        """Order the actions that an incident asks for now."""
        suspected = self._suspected_nodes(incident)
        self.recovery.limit_to_spares(incident, suspected, now)
        return self._order(incident, suspected, now)

    def restart(self, incident: Incident, state: JobState, now: float) -> list[Decision]:
        """Order the restart of one job on behalf of an incident, also if it has done so before."""
        incident.jobs[state.name] = state.attempt
        self._index.update(incident)
        return self._order(incident, self._suspected_nodes(incident), now, only=state)

    def unfit_spares(self, incident: Incident, now: float) -> set[str]:
        """Return the nodes that must not take a slot in a recovery from an incident."""
        return self.recovery.unfit(incident, self._suspected_nodes(incident), now)

    def _order(
        self, incident: Incident, suspected: set[str], now: float, only: JobState | None = None
    ) -> list[Decision]:
        """Order actions; from the first one that is carried out the incident is `acting`."""
        waiting = self.jobs.waiting_jobs(incident, now)
        actions = self.recovery.act(
            incident, suspected, now, self.incidents, waiting=waiting, only=only
        )
        decisions: list[Decision] = [*actions]
        if any(action.is_carried_out for action in actions):
            decisions += self.progress(incident, State.ACTING, now)
        return decisions

    def progress(self, incident: Incident, state: State, now: float) -> list[Decision]:
        """Move an incident to `acting` or `recovering`; do nothing if it is there already."""
        if incident.state is state:
            return []
        incident.move(state, now)
        return [Progress(t=now, incident=incident.id, state=state)]

    def retry_with_spares(self, now: float) -> list[Decision]:
        """Order actions that were refused because spares were missing, if enough are free now."""
        if self.recovery.limiter.paused:
            return []
        self.spares_moved = False
        decisions: list[Decision] = []
        waiting = [
            incident
            for incident in self.open.values()
            if incident.details.short_of_spares is not None
        ]
        draining = self._count_draining() if waiting else 0
        for incident in waiting:
            if self._is_still_wanted(incident) and not self.recovery.missing_spares(
                incident, self._suspected_nodes(incident), now, draining
            ):
                incident.explanation += "; spares are free again"
                decisions += self.confirmed(incident, now)
                draining = self._count_draining()
        return decisions

    def _count_draining(self) -> int:
        """Return the number of incidents whose nodes are being drained."""
        return sum(
            incident.response == "drain" and not incident.held_back
            for incident in self.open.values()
        )

    def _is_still_wanted(self, incident: Incident) -> bool:
        """Return whether refused actions still apply: a job that runs again needs no restart."""
        jobs = [(self.cluster.jobs.get(name), attempt) for name, attempt in incident.jobs.items()]
        return incident.response == "drain" or all(
            job is not None and job.attempt == attempt for job, attempt in jobs
        )

    def _suspected_nodes(self, incident: Incident) -> set[str]:
        """Return the spares that other open incidents are about: they take no slot now.

        A fault of a mount does not count if the job's own nodes have it too.
        """
        by_node = self._index.on_node
        spares = by_node.keys() & self.recovery.possible_spares(incident)
        on_jobs = (other for job in incident.jobs if spares for other in self.open_on_job(job))
        shared = {(other.fault, other.subject.mount) for other in on_jobs if other.subject.mount}
        return {
            node
            for node in spares
            for other in self.open_on_node(node)
            if other is not incident and (other.fault, other.subject.mount) not in shared
        }

    # --- jobs that come and go ---

    def submitted_again(self, state: JobState, how: str, now: float) -> list[Decision]:
        """Follow a job that counts its attempts again: what was open is about an earlier start.

        An incident about a machine stays open until the job steps.

        Args:
            how: `submitted`, or `started` for a new epoch of the same submission.
        """
        self.unsaved |= self.recovery.forget(state.name)
        reason = f"{state.name} was {how} again"
        return self.leave_job([*self.open.values()], state.name, reason, state.attempt - 1, now)

    def job_over(self, job: str, now: float) -> list[Decision]:
        """Close the incidents of a job that has ended or sent no signals for a long time."""
        self.unsaved |= self.recovery.forget(job)
        return self.leave_job([*self.open.values()], job, f"{job} is over", None, now)

    def leave_job(
        self,
        incidents: list[Incident],
        job: str,
        reason: str,
        attempt: int | None,
        now: float,
    ) -> list[Decision]:
        """Close incidents about one start of a job alone; take the job out of the others.

        Args:
            incidents: some of the open ones.
            attempt: the attempt to take for it in incidents about machines; None: none.
        """
        decisions: list[Decision] = []
        for incident in incidents:
            if incident.state not in OPEN or (
                job not in incident.jobs and incident.subject.job != job
            ):
                continue
            self.unsaved = True
            incident.jobs.pop(job, None)
            was_restarted = incident.restarted.pop(job, None) is not None
            is_own = incident.fault.startswith("job.") or is_exit(incident)
            is_done = is_own or (was_restarted and attempt is None)
            if is_done and not incident.jobs:
                state = State.REFUTED if incident.state is State.SUSPECTED else State.RESOLVED
                decisions += self.close(incident, state, reason, now)
            elif attempt is not None:
                incident.jobs[job] = attempt
        return decisions

    # --- closing ---

    def close(self, incident: Incident, state: State, reason: str, now: float) -> list[Decision]:
        """Close an incident as resolved or refuted."""
        incident.move(state, now)
        self.open.pop(incident.id, None)
        self._index.remove(incident)
        self.spares_moved = True
        if _is_blinding(incident):
            self.recovery.limiter.blind = any(
                _is_blinding(incident) for incident in self.open.values()
            )
        if reason:
            because = f": {reason}" if reason not in incident.explanation else ""
            incident.explanation = f"{incident.explanation}; {state.value}{because}"
        return [incident.change(now, state.value), *self._return_suspect(incident, now)]

    def _return_suspect(self, incident: Incident, now: float) -> list[Decision]:
        """Release the node that a job left for a rerun, unless something is known against it.

        Until then the job's launchers do not use it, not even as a spare.
        """
        node = incident.details.replay.node if incident.details.replay else None
        recovery = self.recovery
        if node is None or node in recovery.quarantined or recovery.limiter.maintained((), [node]):
            return []
        restarts = [
            recovery.actions[action_id]
            for action_id in incident.actions
            if action_id in recovery.actions
        ]
        has_left = any(item.from_ == node for action in restarts for item in action.replace)
        others = self.open_on_node(node)
        if not has_left or any(other.response in ("drain", "restart") for other in others):
            return []
        reason = "nothing was found against it"
        event = OperatorEvent(kind="release", target=node, who="the replay", reason=reason)
        return [replace(recovery.release(event, {}, now), incident=incident.id)]

    def _drop_oldest(self) -> None:
        if len(self.incidents) < max(INCIDENTS_MAX, len(self.open) + INCIDENTS_MAX // 4):
            return
        closed = [incident for incident in self.incidents.values() if incident.state not in OPEN]
        for incident in sorted(closed, key=lambda incident: incident.changed_t)[
            : INCIDENTS_MAX // 4
        ]:
            del self.incidents[incident.id]
            self.past[incident.id] = None
            for key in incident.keys:
                if self.by_key.get(key) == incident.id:  # else the fault has returned since
                    del self.by_key[key]
            for decision in incident.actions:
                self.recovery.actions.pop(decision, None)
        for name in list(self.past)[: max(0, len(self.past) - PAST_MAX)]:
            del self.past[name]

    # --- incidents without votes ---

    def witness_fault(
        self, fault: str, witness: str, others: tuple[str, ...], reason: str, now: float
    ) -> list[Decision]:
        """Open a confirmed incident about a witness, found by comparing it with the others."""
        incident = self.open_confirmed(fault, Subject(witness=witness), "page", reason, now)
        incident.votes = dict.fromkeys(others, "faulty")
        suspected = incident.change(now, "suspected", response="watch")
        return [suspected, *self.confirmed(incident, now)]

    def open_confirmed(
        self, fault: str, subject: Subject, response: str, reason: str, now: float
    ) -> Incident:
        """Open an incident that needs no votes: a finding of the council itself, or a command."""
        incident = self.open_suspected(fault, subject, response, reason, now)
        incident.move(State.CONFIRMED, now)
        incident.confirmed_t = now
        return incident

    def open_suspected(
        self, fault: str, subject: Subject, response: str, reason: str, now: float
    ) -> Incident:
        """Open an incident on which no witness votes; the caller confirms or refutes it."""
        piece = confirmation(now, "witness" if subject.witness else "job", subject, reason)
        vote = Vote(
            key=vote_key(fault, subject, ""),
            witness="council",
            verdict=Verdict.FAULTY,
            fault=fault,
            culprit=FAULTS[fault].culprit,
            subject=subject,
            incarnation="",
            response=response,
            repair=FAULTS[fault].repair if subject.node else "none",
            layers=("operator",),
            evidence=(piece,),
            reason=reason,
            reason_code="views",
            t=now,
            expires_seconds=0.0,
        )
        incident = open_incident(vote, {}, now)
        if subject.job is not None:
            incident.jobs[subject.job] = self.cluster.jobs[subject.job].attempt
        incident.nodes = [subject.node] if subject.node else []
        self.add(incident, now)
        return incident

    # --- the next leader ---

    def snapshot(self, *, encoded: bool = False) -> list[Any]:
        """Return all incidents as JSON-able data. `encoded`: open ones as `msgspec.Raw`."""
        encode = msgspec.json.Encoder().encode
        return [
            msgspec.Raw(encode(incident))
            if encoded and name in self.open
            else msgspec.to_builtins(incident)
            for name, incident in self.incidents.items()
        ]

    def restore(self, stored: list[Any]) -> None:
        """Read what `snapshot` returned."""
        self.incidents = {record["id"]: msgspec.convert(record, Incident) for record in stored}
        self.open = {
            incident.id: incident for incident in self.incidents.values() if incident.state in OPEN
        }
        for incident in self.open.values():
            self._index.update(incident)
        self.by_key = {
            key: incident.id for incident in self.incidents.values() for key in incident.keys
        }

    def correct_states(self) -> None:
        """Correct the states of open incidents that an earlier version stored.

        It stored `acting` for every confirmed incident, also where nothing was done, and
        `recovering` only once the job had started again.
        """
        for incident in self.open.values():
            if incident.state is not State.ACTING:
                continue
            actions = [self.recovery.actions.get(decision) for decision in incident.actions]
            if not any(action and action.action not in WITHOUT_EFFECT for action in actions):
                incident.state = State.CONFIRMED
            elif (incident.details.results or {}).get("restart") == "done":
                incident.state = State.RECOVERING


def _has_left(job: JobState, incident: Incident) -> bool:
    """Return whether a job has no rank on a faulty machine any more: the vote on it is older."""
    if incident.fault.startswith("job.") or is_exit(incident) or not (job.slots and incident.nodes):
        return False
    return job.node_ranks.keys().isdisjoint(incident.nodes)


def _is_blinding(incident: Incident) -> bool:
    """Return whether no node can be judged while this incident lasts."""
    return incident.fault == "monitor.blind" and incident.subject.fleet == "all"


class IncidentLifecycle:
    """Counts ballots, and opens, updates and closes incidents by the result.

    Attributes:
        recount_at: key of a ballot -> when it must be counted again, because votes expire or an
            operator's command may have changed the result.
    """

    def __init__(self, quorum: Quorum, vote_table: VoteTable, store: IncidentStore) -> None:
        self.quorum = quorum
        self.vote_table = vote_table
        self.store = store
        self.recount_at: dict[str, float] = {}

    def recount(self, now: float) -> list[Decision]:
        """Count the ballots again that are due."""
        decisions: list[Decision] = []
        for key in sorted(key for key, due in self.recount_at.items() if now >= due):
            del self.recount_at[key]
            if key in self.vote_table.ballots:
                decisions += self.count(self.vote_table.ballots[key], now)
        return decisions

    def count(self, ballot: Ballot, now: float) -> list[Decision]:
        """Count one ballot and return what follows."""
        tally = self.quorum.tally(ballot, now)
        if tally.wait_until is not None:
            self.recount_at[ballot.key] = tally.wait_until
        elif (ends := ballot.changes_at(now)) is not None:
            self.recount_at[ballot.key] = ends
        incident = self.store.of_key(ballot.key)
        if incident is None:
            return self._open(tally, now)
        if incident.state not in OPEN:
            if ballot.opened > incident.changed_t:
                return self._open(tally, now)  # suspected again after it was over
            return self._outlives(incident, ballot, tally, now)
        if tally.newest and self.store.is_after_repair(incident, tally.newest, ballot.opened):
            return self._open(tally, now)
        if ballot.key != incident.keys[0]:
            return self._merged(incident, ballot, tally, now)
        if incident.state is State.SUSPECTED:
            return self._suspected(incident, tally, now)
        return self._confirmed(incident, tally, now)

    def _open(self, tally: Tally, now: float) -> list[Decision]:
        """Open an incident, unless a known one explains it."""
        vote = tally.newest
        if vote is None or tally.outcome not in (VoteOutcome.SUSPECTED, VoteOutcome.CONFIRMED):
            return []
        if vote.response == "ignore" or self.store.is_settled(vote):
            return []
        incident = open_incident(vote, tally.votes, now)
        self.store.locate(incident, vote)
        cause = self.store.cause_of(incident, vote)
        if cause is not None:
            self.store.merge(cause, incident)
            return []
        self.store.add(incident, now)
        incident.details.unconfirmed = tally.unconfirmed
        decisions: list[Decision] = [incident.change(now, "suspected", response="watch")]
        if tally.outcome is VoteOutcome.CONFIRMED:
            decisions += self._confirm(incident, tally, now)
        return decisions

    def _outlives(
        self, cause: Incident, ballot: Ballot, tally: Tally, now: float
    ) -> list[Decision]:
        """Open an incident for a merged vote that still asks for more after its cause is over."""
        vote = tally.newest
        if (
            ballot.key == cause.keys[0]
            or vote is None
            or tally.outcome is not VoteOutcome.CONFIRMED
            or vote.t < cause.changed_t
        ):
            return []
        asks_for_more = RESPONSES.index(vote.response) > RESPONSES.index(cause.asked)
        if not asks_for_more or self.store.restart_ordered(cause):
            return []
        self.store.split(cause, ballot.key)
        return self._open(tally, now)

    def revive(self, keys: list[str], now: float) -> list[Decision]:
        """Open incidents for votes that continue after the cause that explained them is over."""
        decisions: list[Decision] = []
        for key in keys:
            cause = self.store.of_key(key)
            ballot = self.vote_table.ballots.get(key)
            if cause is None or ballot is None or cause.state in OPEN or cause.keys[0] == key:
                continue
            tally = self.quorum.tally(ballot, now)
            if tally.outcome is VoteOutcome.CONFIRMED:
                self.store.split(cause, key)
                decisions += self._open(tally, now)
        return decisions

    def _merged(self, cause: Incident, ballot: Ballot, tally: Tally, now: float) -> list[Decision]:
        """Add evidence to the cause, or split the vote off if the cause no longer explains it."""
        vote = tally.newest
        if vote is None:
            return []
        if tally.outcome is VoteOutcome.CONFIRMED and self.store.outgrows(cause, vote):
            self.store.split(cause, ballot.key)
            return self._open(tally, now)
        if tally.outcome is not VoteOutcome.REFUTED:
            cause.add(vote.evidence)
        return []

    def _suspected(self, incident: Incident, tally: Tally, now: float) -> list[Decision]:
        """Confirm or refute a suspected incident."""
        vote = tally.newest
        incident.details.unconfirmed = tally.unconfirmed
        if vote is not None:
            self.store.refresh(incident, vote, tally)
        if tally.outcome is VoteOutcome.CONFIRMED:
            return self._confirm(incident, tally, now)
        still_suspected = self.vote_table.ballots[incident.keys[0]].is_suspected(now)
        if tally.outcome in (VoteOutcome.REFUTED, VoteOutcome.NOTHING) and not still_suspected:
            reason = vote.reason if vote else "no witness suspects it any longer"
            return self.store.close(incident, State.REFUTED, reason, now)
        return []

    def _confirmed(self, incident: Incident, tally: Tally, now: float) -> list[Decision]:
        """Resolve or update a confirmed incident."""
        vote = tally.newest
        if tally.outcome is VoteOutcome.REFUTED:
            # Once its job is being restarted elsewhere there is no way back.
            if self.store.restart_ordered(incident):
                return []
            return self.store.close(incident, State.RESOLVED, vote.reason if vote else "", now)
        if vote is not None and tally.outcome in (VoteOutcome.SUSPECTED, VoteOutcome.CONFIRMED):
            incident.votes.update(tally.votes)
            incident.add(vote.evidence)
            if not self.store.thresholds.is_ongoing and vote.response == incident.asked:
                self.store.refresh(incident, vote, tally)
            if tally.outcome is VoteOutcome.CONFIRMED:
                return self._escalate(incident, vote, tally, now)
        return []

    def _escalate(self, incident: Incident, vote: Vote, tally: Tally, now: float) -> list[Decision]:
        """Publish a confirmed incident again if it asks for more or is located more exactly."""
        asks_for_more = RESPONSES.index(vote.response) > RESPONSES.index(incident.asked)
        is_located = tally.agreed and (
            vote.culprit != incident.culprit
            or vote.subject.names().keys() > incident.subject.names().keys()
        )
        if not asks_for_more and not is_located and not _has_spread(incident, vote):
            return []
        before = set(nodes_to_remove(incident))
        self.store.refresh(incident, vote, tally)
        takes_more = incident.response == "restart" and set(nodes_to_remove(incident)) - before
        if asks_for_more or takes_more:
            return self._publish(incident, vote, now)
        return [incident.change(now, "confirmed")]

    def _confirm(self, incident: Incident, tally: Tally, now: float) -> list[Decision]:
        """Confirm an incident, or merge it into its cause."""
        cause = self.store.cause_of(incident, tally.newest)
        if cause is not None:
            self.store.merge(cause, incident)
            return self.store.close(incident, State.REFUTED, _consequence(cause), now)
        if tally.newest is not None:
            self.store.refresh(incident, tally.newest, tally)
        incident.move(State.CONFIRMED, now)
        incident.confirmed_t = now
        return self._publish(incident, tally.newest, now)

    def _publish(self, incident: Incident, vote: Vote | None, now: float) -> list[Decision]:
        """Publish a confirmed incident, order its actions, and merge what it explains now."""
        consequences = self.store.consequences_of(incident, vote)
        for other in consequences:
            self.store.merge(incident, other)
        decisions = self.store.confirmed(incident, now)
        for other in consequences:
            state = State.REFUTED if other.state is State.SUSPECTED else State.RESOLVED
            decisions += self.store.close(other, state, _consequence(incident), now)
        return decisions


def _has_spread(incident: Incident, vote: Vote) -> bool:
    """Return whether a fault has reached so many more nodes that its text changes."""
    known, now = incident.details.clients or 0, vote.details.clients or 0
    return known > 0 and now > known + known // 8


def _consequence(cause: Incident) -> str:
    return f"a consequence of {cause.fault} ({cause.id})"
