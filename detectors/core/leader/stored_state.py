"""Encode the council's state for the ledger, and read that of any version.

Version 1 had no number, and other states of incidents. Version 2 lacked the outages of jobs and
their newest restarts. Version 3 lacked the states of jobs, their failure records, the drained
nodes and the tests of nodes. Version 4 had jobs by name, no table of nodes, and refusals as text.
Version 12 lacked the ends of jobs, which views repeated.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec import convert
from msgspec.structs import replace

from detectors.core.cluster.job_starts import incarnation_of
from detectors.core.cluster.stored_votes import renamed_details
from detectors.core.leader.council_state import (
    STATE_VERSION,
    Answer,
    CouncilState,
    NewestRestart,
    OrderedAction,
)
from outrider.base.json_types import JsonObject
from outrider.incidents import (
    CONFIRMED,
    WITHOUT_EFFECT,
    Incident,
    JobStop,
    Replace,
    State,
    StopKind,
)
from outrider.model.formats import check_format
from outrider.model.job_keys import by_key, id_of, job_key
from outrider.model.recovery.failure_record import FailureRecord
from outrider.model.recovery.restart_budget import FailureCount
from outrider.model.refusals import NEEDS_APPROVAL, ActionRefusal, RefusalKind, parse_refusal


class _Header(msgspec.Struct):
    version: Any = 1


def encode_state(state: CouncilState) -> bytes:
    """Return the JSON that the ledger stores."""
    return msgspec.json.encode(state)


def decode_state(stored: bytes) -> CouncilState:
    """Return a stored state. Raises LaterFormatError."""
    version = msgspec.json.decode(stored, type=_Header).version
    check_format(version, STATE_VERSION, "the council's state in the ledger")
    if version < 5:
        state = _migrated(msgspec.json.decode(stored), version)
    else:
        state = msgspec.json.decode(stored, type=CouncilState)
    if version < 6:
        for key, condition in by_key(state.older_conditions, lambda found: found.launch).items():
            state.job(key).condition = condition
        _note_finished_removals(state)
    state.older_conditions = {}
    state.version = STATE_VERSION
    state.outages = by_key(state.outages, lambda outage: outage.incarnation.rpartition("/")[0])
    if version < 13:
        _derive_ends(state)
    return state


def _derive_ends(state: CouncilState) -> None:
    """Find how the ranks of inactive jobs have ended in their outages and conditions."""
    for key, record in state.jobs.items():
        if record.is_inactive and not record.listed and (condition := record.condition):
            kind: StopKind = "finished" if condition.reason_code == "finished" else "stopped"
            end = JobStop(
                kind="dead" if key in state.outages else kind,
                incarnation=incarnation_of(id_of(key), record.attempt, max(0, record.epoch)),
                seconds=0.0,
                ranks_left=0,
            )
            record.end = (condition.since, end)


def _note_finished_removals(state: CouncilState) -> None:
    """Complete orders from before version 5, when only the incident kept their outcome.

    It kept one for each kind of action, which does not show how each of several orders ended.
    """
    for name, orders in state.recovery.requests.items():
        incident = state.incidents.get(name)
        results = (incident.details.results if incident else None) or {}
        for action in ("quarantine", "drain"):
            answers = [found for topic, found in orders.answers.items() if topic.startswith(action)]
            is_only_order = len(answers) == 1 and not answers[0].repeats
            if is_only_order and answers[0].is_under_way and results.get(action) == "done":
                answers[0].outcome = "done"


# --- versions 1 to 4 ---


def _migrated(old: JsonObject, version: int) -> CouncilState:
    recovery = old["recovery"]
    starts = old.get("starts", {})

    def key(name: str) -> str:
        return job_key(name, starts.get(name, ("",))[0])

    changed = {"version": STATE_VERSION, "incidents": {}, "recovery": recovery | {"actions": {}}}
    state = convert(old | changed, CouncilState)
    guard = state.recovery.guard
    guard.node_lost_t = recovery["guard"].get("node_lost_t", guard.hold_until)
    guard.maintenance = {name: True for name, is_on in guard.maintenance.items() if is_on}
    for decision, incident, action, target, t, fence in recovery.get("actions", ()):
        about = target.get("node") or key(target.get("job", ""))
        spares = tuple(filter(None, (move["to"] for move in target.get("replace", ()))))
        state.recovery.actions[decision] = OrderedAction(incident, action, about, t, fence, spares)
    for name in recovery["safety"]["expired"]:
        state.orders_of(name).approval = "expired"
    for name in recovery["guard"]["approved"]:
        state.orders_of(name).approval = "given"
    for name in recovery["counted"]:
        state.orders_of(name).is_counted = True
    for stored in old["incidents"]:
        _add_incident(state, stored, version, key, is_held=stored["id"] in recovery["held"])
    _add_jobs(state, old, key)
    return state


def _add_incident(
    state: CouncilState,
    stored: JsonObject,
    version: int,
    key: Callable[[str], str],
    *,
    is_held: bool,
) -> None:
    incident = state.incidents[stored["id"]] = convert(stored, Incident)
    incident.subject = replace(
        incident.subject, job=incident.subject.job and key(incident.subject.job)
    )
    incident.jobs = {key(name): attempt for name, attempt in incident.jobs.items()}
    incident.restarted = {key(name): attempt for name, attempt in incident.restarted.items()}
    incident.details = renamed_details(incident.details, key)
    if incident.state not in CONFIRMED:
        return
    was_refused = stored.get("held_back", True)
    actions = {
        name: action for name in incident.actions if (action := state.recovery.actions.get(name))
    }
    if version < 2:
        _correct_state(incident, actions)
    if version < 3:
        _derive_restarts(state, incident, actions, was_refused=was_refused)
    if version < 4:
        fences = state.recovery.released_fence
        released = [node for node in incident.nodes if fences.get(node, 0) > incident.fence > 0]
        incident.details.released = released or None
    # What was done must not be asked for again. What was refused is, and gets today's answer.
    orders = state.orders_of(incident.id)
    done = {action.action for action in actions.values()}
    orders.is_page_due = is_held and incident.response == "page" and "page" not in done
    for name, action in actions.items():
        attempt = incident.restarted.get(action.about, 0)
        orders.answers[f"{action.action} {action.about}"] = Answer(
            t=action.t, decision_id=name, attempt=attempt
        )
    if "snapshot" in done or not was_refused:
        for job, attempt in incident.jobs.items():
            orders.answers[f"snapshot {job}"] = Answer(t=incident.changed_t, attempt=attempt)
    if incident.response == "drain" and not was_refused and version < 4:
        for node in set(incident.nodes).difference(incident.details.released or ()):
            state.recovery.drained.setdefault(node, incident.id)


def _correct_state(incident: Incident, actions: Mapping[str, OrderedAction]) -> None:
    """Correct version 1, which had `acting` from the confirmation until the job's next start."""
    if incident.state is not State.ACTING:
        return
    if all(action.action in WITHOUT_EFFECT for action in actions.values()):
        incident.state = State.CONFIRMED
    elif (incident.details.results or {}).get("restart") == "done":
        incident.state = State.RECOVERING


def _derive_restarts(
    state: CouncilState,
    incident: Incident,
    actions: Mapping[str, OrderedAction],
    *,
    was_refused: bool,
) -> None:
    """Find the newest restarts in an open incident."""
    asks = incident.response == "restart"
    restart = NewestRestart(attempt=0, incident=incident.id, decided_t=incident.changed_t)
    if asks and was_refused:
        waits = incident.id in state.recovery.safety.approvals
        refusal = NEEDS_APPROVAL if waits else ActionRefusal(RefusalKind.POLICY, "see its history")
        for job, attempt in incident.jobs.items():
            record = state.job(job)
            record.restart = record.restart_of(attempt) or replace(
                restart, attempt=attempt, refusal=refusal
            )
    # Version 1 has no actions, and may not record which jobs were restarted.
    if asks and incident.actions and not was_refused:
        incident.restarted = incident.restarted or dict(incident.jobs)
    decisions = {action.about: name for name, action in actions.items()}
    for job, attempt in incident.restarted.items():
        state.job(job).restart = replace(
            restart,
            attempt=attempt,
            decision_id=decisions.get(job, ""),
            outcome=(incident.details.results or {}).get("restart"),
            causes=(incident.id,),
        )


def _add_jobs(state: CouncilState, old: JsonObject, key: Callable[[str], str]) -> None:
    recovery = old["recovery"]
    for name, (_, attempt) in old.get("starts", {}).items():
        state.job(key(name)).described = attempt
        state.job(key(name)).epoch = -1
    for name, (committed, failures, attempt) in recovery["loops"].items():
        state.job(key(name)).failures = FailureCount(committed, failures, attempt)
    for name, record in recovery.get("records", {}).items():
        state.job(key(name)).first_failures = convert(record, FailureRecord)
    for name, times in recovery["guard"]["restarts"].items():
        state.job(key(name)).restart_times = times
    for name, stored in recovery.get("restarts", {}).items():
        restart = state.job(key(name)).restart = convert(stored, NewestRestart)
        restart.lacks_nodes = restart.error_code == "no_spare"
        if stored.get("refused"):
            restart.refusal = parse_refusal(stored["refused"])
        else:
            restart.causes = restart.causes or (restart.incident,)
    for name, (attempt, moves) in recovery["replaced"].items():
        if (ordered := state.job(key(name)).restart_of(attempt)) is not None:
            ordered.moves = convert(moves, tuple[Replace, ...])
