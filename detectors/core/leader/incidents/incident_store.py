"""The leader's incidents: open, merge, update and close them according to the votes.

There is one incident for each cause, however many signals, ranks or collectors report it. It is
a fact with evidence and a diagnosis: the controllers read it, and it orders nothing.
"""

from detectors.core.cluster.job_starts import is_of_earlier_epoch
from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.thresholds import LIVE, Thresholds
from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.incidents.causality import (
    JOB_EFFECTS,
    REPORT_DELAY_SECONDS,
    explains,
    explains_in_record,
    is_about_job,
)
from detectors.core.leader.incidents.open_index import OpenIndex
from detectors.core.leader.incidents.quorum import Tally
from detectors.core.leader.modes import mode_of
from outrider.catalogue import FAULTS, RESPONSES
from outrider.catalogue.faults import PASSING_FAULTS, named_response
from outrider.config.policy import Policy
from outrider.incidents import (
    OPEN,
    STORAGE_HANGS,
    Decision,
    Incident,
    Progress,
    State,
    Verdict,
    Vote,
    confirmation,
    is_bystander,
    is_spent,
    nodes_to_remove,
    not_released,
    open_incident,
    short_hash,
    vote_key,
    with_job_name,
)
from outrider.metrics import TENANT_LABELS
from outrider.model.recovery.failure_record import FailureRecord
from outrider.signals import NO_SERIES, Subject

#: Ids of dropped incidents remembered: a fault that returns needs a new id, or no one is notified.
PAST_MAX = 4_000
#: A node may be released so long before its agent sends the first heartbeat.
RELEASED_EARLY_SECONDS = 30.0
#: Reason codes of the council's own findings and of commands, whose response no policy changes.
_WITHOUT_VOTES = ("views", "command", "save")
#: Faults that are news even after their job was given up.
_LOST_WORK = ("job.snapshot_failed", "job.steps_lost")


class IncidentStore:
    """All incidents that are known.

    Args:
        thresholds: those of a live witness, or of a finished record.

    Attributes:
        open: incidents that are not over, oldest first.
        by_key: key of a vote -> id of its incident.
        unannounced: incidents that were just confirmed, each with those that it explains.
        just_closed: the council empties both lists before it returns.
    """

    def __init__(
        self,
        known: CouncilState,
        cluster: ClusterState,
        policy: Policy,
        thresholds: Thresholds = LIVE,
    ) -> None:
        self.known = known
        self.cluster = cluster
        self.thresholds = thresholds
        self.policy = policy
        self.incidents = known.incidents
        self.open = {name: found for name, found in self.incidents.items() if found.state in OPEN}
        self.by_key = {
            key: incident.id
            for incident in self.incidents.values()
            if incident.merged_into is None
            for key in incident.keys
        }
        self.unannounced: list[tuple[Incident, list[Incident]]] = []
        self.just_closed: list[Incident] = []
        counting = (found.details for found in self.open.values() if found.details.is_sweep)
        #: When the incident of a sweep last counted a further failure.
        self.counted_t = max(
            (found.sweep.last_t for found in counting if found.sweep), default=float("-inf")
        )
        #: Drains for failures that have since followed their jobs to other nodes.
        self.disproved: set[str] = set()
        self._ordered = known.recovery
        self._with_failures = {key for key, job in known.jobs.items() if job.first_failures}
        self._index = OpenIndex()
        for incident in self.open.values():
            self._index.update(incident)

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

    def is_open_on(self, job: str) -> bool:
        """Return whether an open incident may touch a job."""
        return self._index.has_job(job)

    def open_on_node(self, node: str) -> list[Incident]:
        """Return the open incidents about a node."""
        return [self.open[name] for name in self._index.on_node.get(node, ())]

    def faults_of(self, node: str) -> list[Incident]:
        """Return the incidents that keep a node broken, also the closed ones."""
        return list(filter(None, map(self.incidents.get, self.known.node_faults.get(node, ()))))

    def gpu_faults(self, node: str) -> list[Incident]:
        """Return those that are about its GPUs."""
        return [fault for fault in self.faults_of(node) if fault.culprit == "gpu"]

    def gpu_faults_at(self, node: str, t: float) -> list[Incident]:
        """Return those too that began before `t`, if the node has been released since."""
        is_released = self._ordered.released_t.get(node, t) > t
        return self.gpu_faults(node) + [
            fault
            for fault in (self.incidents.values() if is_released else ())
            if fault.culprit == "gpu" and fault.confirmed_t is not None and fault.since <= t
            if node in (fault.details.released or ())
        ]

    def is_plain(self, state: JobState) -> bool:
        """Return whether a job has been plain in all its attempts."""
        return state.is_plain and not self.known.job(state.key).is_attached

    def is_wanted_back(self, state: JobState) -> bool:
        """Return whether a job's owner or the site's policy has asked for it to be restarted."""
        return (
            not self.is_plain(state)
            or state.name in self.policy.jobs
            or self.policy.selected_mode(state.name, state.user, state.owner) is not None
        )

    def may_go_on(self, state: JobState, incident: Incident) -> bool:
        """Return whether a plain job may get on by itself: its hosts live, and it is not stuck."""
        if self.is_wanted_back(state) or FAULTS[incident.fault].loses_host:
            return False
        rule = self.policy.faults.get(incident.fault)
        restart = self.known.job(state.key).restart_of(state.attempt)
        is_asked = is_about_job(incident) and rule is not None and rule.response == "restart"
        needs_approval = incident.details.may_stop_jobs  # only then is a restart its response
        if incident.fault == "domain.lost" or is_asked or needs_approval:
            return False
        if restart and restart.causes:
            return False
        outage = self.known.outages.get(state.key)
        is_stuck = outage and (outage.incarnation, outage.kind) == (state.incarnation, "hang")
        return not is_stuck or incident.fault == "gpu.ecc_contained"

    def failure_record(self, job: str) -> FailureRecord:
        """Return which nodes of a job have failed first. Its record begins with this call."""
        record = self.known.job(job)
        record.first_failures = record.first_failures or FailureRecord()
        self._with_failures.add(job)
        return record.first_failures

    def failure_records(self) -> dict[str, FailureRecord]:
        """Return those of all jobs that have one."""
        jobs = self.known.jobs
        self._with_failures = {key for key in self._with_failures if key in jobs}
        keys = sorted(self._with_failures)
        return {key: found for key in keys if (found := jobs[key].first_failures)}

    def moving_to(self, node: str) -> list[JobState]:
        """Return the jobs whose restart under way moves a slot to a node."""
        return [
            state
            for key, record in self.known.jobs.items()
            if record.restart and any(move.to == node for move in record.restart.moves)
            if (state := self.cluster.jobs.get(key)) and record.restart_of(state.attempt)
        ]

    def handled_keys(self) -> list[str]:
        """Return the keys of votes whose incident is over, or has had a node released.

        Such a vote opens another incident only if its suspicion began later.
        """
        handled = {
            name
            for name, incident in self.incidents.items()
            if incident.state not in OPEN or incident.details.released
        }
        return [key for key, name in self.by_key.items() if name in handled] if handled else []

    def is_settled(self, vote: Vote) -> bool:
        """Return whether a vote must not open an incident.

        It concerns nodes that are out of service already, or an attempt that is over.
        """
        members = vote.details.members
        if members and all(node in self._ordered.quarantined for node in members):
            return True
        is_of_gpu = vote.fault.startswith("gpu.")
        if vote.subject.node in self._ordered.quarantined and (
            vote.subject.job is None or is_of_gpu
        ):
            # A node that would open by itself needs the incident that keeps it out.
            faults = {fault.fault for fault in self.faults_of(str(vote.subject.node))}
            return not (is_of_gpu and vote.decisive and faults and faults <= PASSING_FAULTS)
        released_t = self._ordered.released_t.get(str(vote.subject.node))
        is_older = (vote.details.since or vote.t) < (released_t or 0.0)
        if is_older and vote.fault in ("node.reboot", "gpu.missing"):
            return True  # that was its repair, or a reading from before; see `released_nodes`
        silent_since = vote.details.silent_since
        if released_t is not None and silent_since is not None and silent_since < released_t:
            return vote.t < released_t + RELEASED_EARLY_SECONDS
        job = str(vote.subject.job)
        state = self.cluster.jobs.get(job)
        attempt = vote.details.attempt
        if state is None or attempt is None:
            return job in self.cluster.replaced and is_about_job(vote)
        if is_of_earlier_epoch(vote.incarnation, state.launch, attempt, state.epoch):
            return True
        outage = self.known.outages.get(job)
        if attempt < state.attempt or outage is None or outage.incarnation != vote.incarnation:
            return attempt < state.attempt
        if outage.kind == "dead" and vote.decisive and FAULTS[vote.fault].symptom == "stall":
            return True  # time alone shows no hang of a job without ranks
        is_of_attempt = vote.fault in JOB_EFFECTS or is_about_job(vote)
        return outage.given_up and is_of_attempt and vote.fault not in _LOST_WORK

    def continued_by(self, vote: Vote) -> Incident | None:
        """Return the incident for which a node is out, if a vote only shows its return."""
        incident = self.of_key(vote.key)
        if incident is None or vote.response == "restart":
            return None
        return (
            incident if self._ordered.drained.get(str(vote.subject.node)) == incident.id else None
        )

    def restart_ordered(self, incident: Incident) -> bool:
        """Return whether a restart was ordered for the incident."""
        actions = self._ordered.actions
        return any(
            actions[action_id].action == "restart"
            for action_id in incident.actions
            if action_id in actions
        )

    def _deferred_jobs(self, incident: Incident) -> list[str]:
        """Return its jobs that have lost ranks, and whose restart waits for their storage."""
        known = self.known
        return [
            job
            for job in (incident.jobs if incident.response == "restart" else ())
            if (condition := known.trouble_of(job)) and condition.reason_code == STORAGE_HANGS
            if (outage := known.outages.get(job)) and outage.kind != "hang"
        ]

    # --- opening and updating ---

    def add(self, incident: Incident, now: float) -> None:
        """Add a new incident."""
        if incident.id in self.incidents or incident.id in self.known.past:
            # The same fault of the same part in the same attempt was closed before and returned.
            incident.id = short_hash(incident.id, now)
        self.incidents[incident.id] = incident
        self.open[incident.id] = incident
        self._index.update(incident)
        for key in incident.keys:
            self.by_key[key] = incident.id

    def add_key(self, incident: Incident, key: str) -> None:
        """Count the votes with this key for an incident from now on."""
        incident.keys.append(key)
        self.by_key[key] = incident.id

    def move_to(self, incident: Incident, other: Incident) -> None:
        """Give an incident the subject and the nodes of another."""
        incident.subject, incident.nodes = other.subject, list(other.nodes)
        self._index.update(incident)

    def add_job(self, incident: Incident, job: str, attempt: int) -> None:
        """Note that an open incident concerns this attempt of a job."""
        incident.jobs[job] = attempt
        self._index.update(incident)

    def release_unharmed_jobs(self, incident: Incident) -> bool:
        """Let the jobs of a retracted fault continue, but for those that still need a restart.

        Jobs that have to leave its nodes all do. Return whether a restart is still deferred.
        """
        deferred = self._deferred_jobs(incident)
        if deferred and not nodes_to_remove(incident):
            needed = {*deferred, *incident.restarted}
            incident.jobs = {job: at for job, at in incident.jobs.items() if job in needed}
        return bool(deferred)

    def refresh(self, incident: Incident, vote: Vote, tally: Tally) -> None:
        """Update an incident from the most complete vote."""
        incident.votes = tally.votes
        incident.explanation = vote.reason
        incident.reason_code = vote.reason_code
        incident.asked = vote.response
        incident.culprit = vote.culprit
        incident.repair = "replace_part" if incident.details.has_faulty_part else vote.repair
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
            names.discard(named_job.key)
        # A fault of one job on a machine does not touch another job's ranks there.
        if vote.culprit != "gpu":  # several GPUs have failed, so it is a part that all jobs use
            incident.details.bystanders = None
        # A bystander stays one when the job that was hit has left, and it has the node to itself.
        # The node's fault outlasts its incident, and witnesses may report it again.
        faults = self.gpu_faults(str(node)) if vote.culprit == "gpu" else ()
        same = (fault for fault in faults if _gpu_of(fault.subject) == _gpu_of(vote.subject))
        known = (vote.details, incident.details, *(fault.details for fault in same))
        bystanders = {job for details in known for job in details.bystanders or ()}
        if vote.culprit == "gpu" and _gpu_of(vote.subject) is not None:
            # As in `note_start`, for the starts that the leader has heard before this vote. One
            # that a restarted witness casts again is new, but names the jobs of the fault's time.
            since = vote.t if vote.details.since is None else vote.details.since
            later = (job for job in self.cluster.jobs_on(str(node)) if job.attempt_start_t > since)
            beside = {job.key for job in later if self._starts_beside(job, str(node))}
            bystanders |= beside - names - incident.jobs.keys()
        if not is_about_job(vote):
            for name in incident.nodes:
                on_node = (job for job in self.cluster.jobs_on(name) if job.key not in bystanders)
                names |= {job.key for job in on_node if not self._was_over_before(job, incident)}
                names |= {state.key for state in self.moving_to(name)}
        attempt = vote.details.attempt
        for job in sorted(name for name in names if name in self.cluster.jobs):
            current = self.cluster.jobs[job].attempt
            incident.jobs.setdefault(job, current if attempt is None else attempt)
        if incident.fault == "storage.hang":  # it blocks processes, and ends none
            incident.jobs = {
                job: at for job, at in incident.jobs.items() if not self._is_left_to_owner(job, at)
            }
        incident.details.update(vote.details)
        incident.details.bystanders = sorted(bystanders) or None
        self.derive_response(incident)
        if incident.id in self.open:
            self._index.update(incident)

    def derive_response(self, incident: Incident) -> None:
        """Set the response from the votes, the site's policy and the incident's details."""
        response = incident.asked
        rule = self.policy.faults.get(incident.fault)
        if (
            rule is not None
            and rule.response is not None
            and incident.reason_code not in _WITHOUT_VOTES
            and RESPONSES.index(response) > RESPONSES.index("watch")
            and not (incident.reason_code == NO_SERIES and rule.response in ("drain", "restart"))
        ):
            response = named_response(rule.response)
        elif response == "drain" and self._offers_restart(incident):
            response = "restart"
        details = incident.details
        lacks_spares = incident.fault == "domain.lost" and details.short_of_spares
        if response == "restart" and (details.left_to_owner or lacks_spares):
            response = "page"
        incident.response = "restart" if details.leaves_suspect else response

    def _offers_restart(self, incident: Incident) -> bool:
        """Return whether a person's approval stands in for the stall that its jobs cannot show."""
        if not incident.details.may_stop_jobs or self.policy.approval_default == "act":
            return False
        jobs = list(filter(None, map(self.cluster.jobs.get, incident.jobs)))
        modes = {mode_of(self.policy, incident.fault, [job], incident.nodes) for job in jobs}
        is_offered = modes == {"advise"} and not any(job.is_watched for job in jobs)
        return is_offered or self.restart_ordered(incident)

    def _is_left_to_owner(self, job: str, attempt: int) -> bool:
        own = (other for other in self.open_on_job(job) if other.details.left_to_owner)
        return any(other.jobs.get(job) == attempt for other in own)

    def _was_over_before(self, job: JobState, incident: Incident) -> bool:
        """Return whether a job had ended for good too long ago for a fault to be the reason."""
        outage = self.known.outages.get(job.key)
        ended_t = outage.since if outage is not None and job.is_inactive else incident.opened_t
        return ended_t < incident.opened_t - REPORT_DELAY_SECONDS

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
        released_t = self._ordered.released_t.get(str(node))
        if released_t is None or later.fault.startswith("job."):
            return False
        return earlier.opened_t < released_t < began_t and node in earlier.nodes

    def _explains(self, cause: Incident, effect: Incident) -> str | None:
        earlier, later = (cause, effect) if cause.opened_t < effect.opened_t else (effect, cause)
        if self.is_after_repair(earlier, later, later.opened_t):
            return None
        if FAULTS[effect.fault].loses_host and any(is_bystander(cause, job) for job in effect.jobs):
            return None  # it stops jobs that the first fault has spared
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
        needs_part = incident.repair == "replace_part" and incident.asked in ("drain", "restart")
        is_on_its_node = cause.subject.node == incident.subject.node
        if needs_part and incident.decisive and is_on_its_node and self.thresholds.is_ongoing:
            cause.repair = "replace_part"
            cause.details.has_faulty_part = True
        if incident.asked == "restart" and nodes_to_remove(incident):
            for job in sorted(incident.jobs.keys() & (cause.details.bystanders or ())):
                self.add_job(cause, job, incident.jobs[job])
        for key in incident.keys:
            self.add_key(cause, key)
        cause.add(incident.evidence)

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

    # --- confirming ---

    def confirm(self, incident: Incident, now: float, vote: Vote | None = None) -> None:
        """Confirm an incident, or its stronger response. One with a vote takes in its effects."""
        if incident.state is State.SUSPECTED:
            incident.move(State.CONFIRMED, now)
            incident.confirmed_t = now
        jobs = list(filter(None, map(self.cluster.jobs.get, incident.jobs)))
        incident.details.tenant = _tenant_of(jobs) or None
        self._ordered.guard.blind |= _is_blinding(incident)
        consequences = self.consequences_of(incident, vote) if vote is not None else []
        for other in consequences:
            self.merge(incident, other)
        self.unannounced.append((incident, consequences))

    def close_consequences(
        self, cause: Incident, consequences: list[Incident], now: float
    ) -> list[Decision]:
        """Close the incidents that one has taken in, once that is announced."""
        decisions: list[Decision] = []
        for other in consequences:
            if other.state in OPEN:
                state = State.REFUTED if other.state is State.SUSPECTED else State.RESOLVED
                decisions += self.close(other, state, consequence_text(cause), now)
        return decisions

    def progress(self, incident: Incident, state: State, now: float) -> list[Decision]:
        """Move an incident to `acting` or `recovering`, unless it is there already, or over."""
        if incident.state is state or incident.state not in OPEN:
            return []
        incident.move(state, now)
        return [Progress(t=now, incident=incident.id, state=state)]

    # --- jobs that come and go ---

    def note_start(self, state: JobState) -> None:
        """Take a job that starts beside a broken GPU for a bystander: it fails if it has that."""
        for node in state.node_ranks.keys() & self.known.node_faults.keys():
            is_spared = self._starts_beside(state, node)
            for incident in [*self.open_on_node(node), *self.gpu_faults(node)] if is_spared else ():
                if incident.culprit == "gpu":
                    known = self.known.jobs.keys() & (incident.details.bystanders or ())
                    incident.details.bystanders = sorted({*known, state.key})

    def _starts_beside(self, state: JobState, node: str) -> bool:
        """Return whether a job that starts after the fault of a GPU may work on its node."""
        obeys_stops = state.job.launcher or self.known.job(state.key).is_attached
        if node not in self.cluster.row or (obeys_stops and node in self._ordered.quarantined):
            return False
        return len(state.node_ranks[node]) < self.cluster.node[node].gpus

    def leave_job(
        self, job: str, reason: str, now: float, successor: JobState | None = None
    ) -> list[Decision]:
        """Close the incidents about a job alone, and take the job out of the others.

        Args:
            successor: what has started in its place. Incidents about machines wait for its steps.
        """
        decisions: list[Decision] = []
        for incident in map(self.open.__getitem__, self._index.about_job(job)):
            if job not in incident.jobs and incident.subject.job != job:
                continue
            incident.jobs.pop(job, None)
            was_restarted = incident.restarted.pop(job, None) is not None
            is_released = bool(incident.nodes) and not not_released(incident, incident.nodes)
            is_handled = (was_restarted or is_released or is_spent(incident)) and successor is None
            is_done = (is_about_job(incident) or is_handled) and not incident.details.is_sweep
            if is_done and not incident.jobs:
                state = State.REFUTED if incident.state is State.SUSPECTED else State.RESOLVED
                decisions += self.close(incident, state, reason, now)
            elif successor is not None:
                self.add_job(incident, successor.key, successor.attempt - 1)
        return decisions

    # --- closing ---

    def close(self, incident: Incident, state: State, reason: str, now: float) -> list[Decision]:
        """Close an incident as resolved or refuted."""
        incident.move(state, now)
        self.open.pop(incident.id, None)
        self._index.remove(incident)
        self.just_closed.append(incident)
        if _is_blinding(incident):
            self._ordered.guard.blind = any(
                _is_blinding(incident) for incident in self.open.values()
            )
        if reason and not incident.details.counted_in:
            because = f": {reason}" if reason not in incident.explanation else ""
            incident.explanation = f"{incident.explanation}; {state.value}{because}"
        return [incident.change(now, state.value)]

    def drop_oldest(self, closed_max: int) -> None:
        """Keep only the ids of older closed incidents, unless a node or a vote still needs them.

        A failure that was left to a job's owner goes with that job, and displaces no other.
        """
        known = self.known
        needed = {name for names in known.node_faults.values() for name in names}
        needed.update(self.by_key.get(key, "") for key in known.outlived)
        needed.update(release.incident for release in known.releases.values())
        closed = [
            found
            for name, found in self.incidents.items()
            if name not in self.open and name not in needed
        ]
        dropped = [
            found
            for found in closed
            if found.details.left_to_owner and found.subject.job not in known.jobs
        ]
        if not dropped and len(closed) > closed_max:
            dropped = sorted(closed, key=_worth)[: -(closed_max * 3 // 4)]
        if not dropped:
            return
        for incident in dropped:
            del self.incidents[incident.id]
            known.past.append(incident.id)
            for key in incident.keys:
                if self.by_key.get(key) == incident.id:  # else the fault has returned since
                    del self.by_key[key]
        del known.past[:-PAST_MAX]
        needed.update(self.incidents, (repair.incident for repair in known.repairs.values()))
        ordered = self._ordered
        for name, action in list(ordered.actions.items()):
            if action.incident not in needed:
                del ordered.actions[name]
        for name in ordered.requests.keys() - needed:
            del ordered.requests[name]

    # --- incidents without votes ---

    def witness_fault(
        self, fault: str, witness: str, others: tuple[str, ...], reason: str, now: float
    ) -> list[Decision]:
        """Open a confirmed incident about a witness, found by comparing it with the others."""
        incident = self.open_confirmed(fault, Subject(witness=witness), "page", reason, now)
        incident.votes = dict.fromkeys(others, "faulty")
        return [incident.change(now, "suspected", response="watch")]

    def open_confirmed(
        self, fault: str, subject: Subject, response: str, reason: str, now: float
    ) -> Incident:
        """Open an incident that needs no votes: a finding of the council itself, or a command."""
        incident = self.open_suspected(fault, subject, response, reason, now)
        self.confirm(incident, now)
        return incident

    def open_suspected(
        self, fault: str, subject: Subject, response: str, reason: str, now: float
    ) -> Incident:
        """Open an incident on which no witness votes; the caller confirms or refutes it."""
        piece = confirmation(
            now, "witness" if subject.witness else "job", with_job_name(subject), reason
        )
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


def _worth(closed: Incident) -> tuple[bool, float]:
    return closed.details.counted_in is None, closed.changed_t


def _gpu_of(subject: Subject) -> str | int | None:
    return subject.uuid or subject.pci or subject.gpu


def _tenant_of(jobs: list[JobState]) -> dict[str, str]:
    found = {label: {getattr(job.owner, label) for job in jobs} for label in TENANT_LABELS}
    return {label: min(names) for label, names in found.items() if len(names) == 1 and all(names)}


def _has_left(job: JobState, incident: Incident) -> bool:
    """Return whether a job has no rank on a faulty machine any more: the vote on it is older."""
    if is_about_job(incident) or not (job.slots and incident.nodes):
        return False
    return job.node_ranks.keys().isdisjoint(incident.nodes)


def _is_blinding(incident: Incident) -> bool:
    """Return whether no node can be judged while this incident lasts."""
    return incident.fault == "monitor.blind" and incident.subject.fleet == "all"


def consequence_text(cause: Incident) -> str:
    """Return why an incident that another one explains is closed."""
    return f"a consequence of {cause.fault} ({cause.id})"
