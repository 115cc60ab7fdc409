"""The one way to an order: ask both controllers what is needed, and pass that through the gate.

    incidents ──> node controller ──> table of nodes ──> job controller
                        └─────────── wanted orders ───────────┘
                                          v
                                        gate ──> actions

Each job's next step is derived job by job. The orders for one incident pass the gate together,
because a node's quarantine must wait for the snapshots of all its jobs. That happens when a job
needs its restart, when the incident is confirmed or gets an answer, and for all incidents in turn.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import filterfalse
from typing import Final

from detectors.core.leader.incidents.causality import is_about_job
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.incidents.lifecycle import HOST_OUTAGE_FAULTS
from detectors.core.leader.jobs.job_agenda import ALL_JOBS_MAX, QUEUED_AT_ONCE, Rotation
from detectors.core.leader.jobs.job_controller import JobController
from detectors.core.leader.jobs.restart_needs import calls_for_restart
from detectors.core.leader.nodes.node_controller import NodeController
from detectors.core.leader.nodes.node_states import broken_nodes
from detectors.core.leader.orders.gate import OrderGate
from detectors.core.leader.orders.pages import wanted_page
from detectors.core.leader.orders.requests import WantedOrder
from outrider.incidents import CONFIRMED, Decision, Incident, State

#: Incidents in one pass. After a mass failure the others follow with the next passes.
INCIDENTS_AT_ONCE: Final = 500


class Reconciler:
    """Runs the controllers."""

    def __init__(
        self, store: IncidentStore, gate: OrderGate, nodes: NodeController, jobs: JobController
    ) -> None:
        self._store = store
        self._known = store.known
        self._gate = gate
        self._nodes = nodes
        self._jobs = jobs
        self._queue: deque[str] = deque()
        #: Incidents that only wait, of which a pass takes a few in turn.
        self._waiting: dict[str, None] = {}
        self._turns = Rotation(QUEUED_AT_ONCE)

    def start_over(self) -> None:
        """Begin the next pass with the most urgent incidents: a hold on them has ended."""
        self._queue.clear()
        self._waiting = {}

    def run_pass(self, now: float) -> list[Decision]:
        """Compare what is with what should be, for all nodes and jobs."""
        store = self._store
        states = self._nodes.states
        decisions = self._nodes.release_deleted(now) + self._nodes.reopen(now)
        decisions += states.refresh(sorted(states.without_faults(now)), now)
        decisions += self._jobs.observe(now)
        decisions += self.settle(now)
        if not self._queue:
            faults = (name for names in self._known.node_faults.values() for name in names)
            others = filterfalse(self._waiting.__contains__, store.open)
            own = (name for name in others if not store.open[name].details.counted_in)
            names = dict.fromkeys([*own, *faults])
            self._queue += sorted(
                names, key=lambda name: not calls_for_restart(store.incidents[name])
            )
        due = dict.fromkeys(self._jobs.restart_causes[: INCIDENTS_AT_ONCE // 2])
        while self._queue and len(due) < INCIDENTS_AT_ONCE:
            due[self._queue.popleft()] = None
        due |= dict.fromkeys(found.id for found in self._next_waiting())
        decisions += self.settle(now, filter(None, map(store.incidents.get, due)))
        for repair in self._nodes.wanted_repairs(now):
            decisions += self._submit([repair], now)
        return decisions + self._jobs.publish(now) + self.settle(now)

    def _next_waiting(self) -> list[Incident]:
        """Return the waiting incidents of this pass.

        One that calls for a restart has its turn with its job. If the order came a pass later, the
        job would show as restarting until its next turn, and then be paged for again.
        """
        store = self._store
        if self._turns.has_ended:
            self._waiting = dict.fromkeys(filter(self._only_waits, store.open))
        in_turn = filter(None, map(store.open.get, self._turns.take(self._waiting)))
        on_jobs = (found for job in self._jobs.due for found in store.open_on_job(job))
        return [
            *filterfalse(calls_for_restart, in_turn),
            *(found for found in on_jobs if found.id in self._waiting and calls_for_restart(found)),
        ]

    def _only_waits(self, name: str) -> bool:
        """Return whether an incident is one of a crowd, and needs nothing by itself.

        The failures that a sweep counts wait for their end. Another incident about a job is woken
        when the job needs its restart.
        """
        incident, orders = self._store.open[name], self._known.recovery.requests.get(name)
        is_in_crowd = len(self._store.open) > ALL_JOBS_MAX and is_about_job(incident)
        is_told = incident.state in CONFIRMED and not (orders and orders.is_page_due)
        return bool(incident.details.counted_in) or (is_in_crowd and is_told)

    def settle(self, now: float, woken: Iterable[Incident] = ()) -> list[Decision]:
        """Look at the incidents that have changed, and at those that an event has `woken`."""
        store = self._store
        decisions: list[Decision] = []
        waiting = deque(woken)
        while store.unannounced or store.just_closed or waiting:
            if store.unannounced:
                incident, consequences = store.unannounced.pop(0)
                decisions += self._announce(incident, consequences, now)
                self._note_jobs(incident)
            elif store.just_closed:
                incident = store.just_closed.pop()
                self._nodes.note_closed(incident, now)
                decisions += self._jobs.sweeps.note_closed(
                    incident, self._nodes.table.schedulers, now
                )
                self._note_jobs(incident)
                decisions += self._refresh_nodes(incident, now)
            elif (incident := waiting.popleft()).confirmed_t is not None:
                decisions += self._reconcile(incident, now)
        for release in self._nodes.wanted_releases(now):
            decisions += self._submit([release], now)
        return decisions

    def _note_jobs(self, incident: Incident) -> None:
        listed_on = self._store.cluster.listed_on
        listed = (key for node in incident.nodes for key in sorted(listed_on.get(node, ())))
        self._jobs.agenda.note([*incident.jobs, *listed])

    def _announce(
        self, incident: Incident, consequences: list[Incident], now: float
    ) -> list[Decision]:
        if incident.state not in CONFIRMED:
            return []
        follow_ups = self._jobs.note_incident(incident, now)
        self._store.derive_response(incident)
        return [
            incident.change(now, "confirmed"),
            *self._reconcile(incident, now, is_announced=True),
            *self._store.close_consequences(incident, consequences, now),
            *follow_ups,
        ]

    def _reconcile(
        self, incident: Incident, now: float, *, is_announced: bool = False
    ) -> list[Decision]:
        if incident.state in CONFIRMED and incident.merged_into is None:
            if incident.details.may_stop_jobs:  # its response depends on the present mode
                self._store.derive_response(incident)
            self._nodes.states.note_incident(incident, now)
        decisions = self._refresh_nodes(incident, now)
        wanted = self._nodes.wanted_orders(incident, now) + self._jobs.orders.wanted(incident, now)
        if is_announced:
            self._known.orders_of(incident.id).is_page_due = self._needs_page(incident, wanted)
        page = wanted_page(incident, self._store, self._nodes.table.schedulers, now)
        if actions := self._submit(wanted + page, now):
            decisions += actions + self._refresh_nodes(incident, now)
        if incident.state in CONFIRMED:
            decisions += self._jobs.follow_incident(incident, now)
        return decisions

    def _refresh_nodes(self, incident: Incident, now: float) -> list[Decision]:
        nodes = dict.fromkeys([*incident.nodes, *(incident.details.members or ())])
        return self._nodes.states.refresh(nodes, now) if incident.confirmed_t is not None else []

    def _needs_page(self, incident: Incident, wanted: Sequence[WantedOrder]) -> bool:
        """Return whether the controllers leave something of an incident to people."""
        details = incident.details
        if incident.response in ("ignore", "watch") or details.outage or details.counted_in:
            return False  # the first incident of an outage or a sweep has the alert
        if incident.fault in HOST_OUTAGE_FAULTS and self._gate.answer(incident.id, "page", ""):
            return True  # they were told of a milder diagnosis
        if not calls_for_restart(incident):
            return not (incident.response == "drain" and broken_nodes(incident))
        restarted = {order.request.about for order in wanted if order.request.action == "restart"}
        restarted.update(incident.restarted)
        jobs = self._jobs.orders.affected_jobs(incident)
        left = (state for state in jobs if state.key not in restarted)
        return not (wanted or restarted) or any(
            not self._nodes.table.may_go_on(state, incident) for state in left
        )

    def _submit(self, wanted: Sequence[WantedOrder], now: float) -> list[Decision]:
        """Pass one incident's orders through the gate; with the first of them it is `acting`."""
        actions = self._gate.submit(wanted, now) if wanted else []
        for action in actions:
            if action.job_key is not None:
                self._jobs.orders.note_action(action, action.job_key)
            elif action.refusal is not None:
                continue
            elif action.node is not None:
                self._nodes.note_order(action, action.node)
            else:
                self._known.orders_of(action.incident).is_page_due = False
        acting = (
            action.incident
            for action in actions
            if action.is_carried_out and action.action != "repair"
        )
        incident = self._store.open.get(next(acting, ""))
        return [*actions, *(self._store.progress(incident, State.ACTING, now) if incident else ())]
