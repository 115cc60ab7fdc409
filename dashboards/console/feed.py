"""Stream updates to open browser tabs: incidents, status, and the state of each node.

The ledger is read when it changes, and only differences are sent. Without clients nothing is
read.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Container, Iterable, Mapping
from typing import Final

import msgspec
import structlog
from msgspec import UNSET, UnsetType
from msgspec.structs import asdict

from detectors.ledger.protocol import LedgerError, StoredIncident, wait_and_clear
from detectors.ledger.sweeps import split_sweeps
from detectors.ledger.views import (
    ApprovalView,
    CouncilView,
    IncidentView,
    SiteStatus,
    read_leader_state,
)
from detectors.witness.api.server import HttpRoutes, Refusal
from detectors.witness.api.teams import WHOLE_SITE, JobScope
from detectors.witness.status.node_states import NodeStates
from outrider.incidents import OPEN
from outrider.model.fleet import Fleet

log = structlog.get_logger()

#: Longest time between two updates, seconds. Missing heartbeats do not change the ledger, and
#: clients use the updates to notice that the witness is alive.
UPDATE_SECONDS: Final = 1.0
#: Shortest pause between two updates, seconds, and the pause in multiples of an update's CPU time:
#: updates use a fifth of the event loop's time at most.
PAUSE_SECONDS: Final = 0.1
PAUSE_FACTOR: Final = 4.0
#: Newest incidents that a client gets besides all open ones; it requests older ones.
INCIDENTS_MAX: Final = 500
#: Incidents that the first update searches for open ones, and open ones that are kept.
ALL_MAX: Final = 10_000
OPEN_MAX: Final = 2_000
#: Messages queued for a client. A slower client is disconnected and connects again.
QUEUE_MAX: Final = 30
#: State -> its letter in the client's string of states, the worst first.
LETTERS: Final[dict[str, str]] = {
    "lost": "l",
    "quarantined": "q",
    "fault": "f",
    "recovering": "r",
    "maintenance": "m",
    "suspect": "s",
    "unstable": "n",
    "silent": "i",
    "unknown": "u",
    "agentless": "a",
    "spare": "p",
    "healthy": "h",
}


class _Jobs(msgspec.Struct, frozen=True):
    jobs: msgspec.Raw | UnsetType = UNSET
    job_keys: msgspec.Raw | UnsetType = UNSET
    counted_in: msgspec.Raw | UnsetType = UNSET


class IncidentListItem(msgspec.Struct, frozen=True, kw_only=True):
    """Fields of an incident in lists, as stored; the client requests the others by its id."""

    incident: msgspec.Raw | UnsetType = UNSET
    fault: msgspec.Raw | UnsetType = UNSET
    culprit: msgspec.Raw | UnsetType = UNSET
    subject: msgspec.Raw | UnsetType = UNSET
    state: msgspec.Raw | UnsetType = UNSET
    response: msgspec.Raw | UnsetType = UNSET
    repair: msgspec.Raw | UnsetType = UNSET
    explanation: msgspec.Raw | UnsetType = UNSET
    opened: msgspec.Raw | UnsetType = UNSET
    wall: msgspec.Raw | UnsetType = UNSET
    layers: msgspec.Raw | UnsetType = UNSET
    votes: msgspec.Raw | UnsetType = UNSET
    acknowledged: msgspec.Raw | UnsetType = UNSET
    approved: msgspec.Raw | UnsetType = UNSET
    false_alarm: msgspec.Raw | UnsetType = UNSET
    restarts: msgspec.Raw | UnsetType = UNSET
    standstills: msgspec.Raw | UnsetType = UNSET
    alerts: msgspec.Raw | UnsetType = UNSET
    extra: _Jobs | UnsetType | None = UNSET


_summary_decoder = msgspec.json.Decoder(IncidentListItem)


class _Approval(msgspec.Struct, frozen=True):
    incident: str
    approval: ApprovalView | None = None


_approval_decoder = msgspec.json.Decoder(_Approval)


def incident_summary(incident: StoredIncident) -> IncidentListItem:
    """Return the fields of an incident that lists show."""
    return _summary_decoder.decode(incident.json)


class FeedHello(msgspec.Struct, frozen=True, kw_only=True):
    """What a client receives about its witness when it connects, and when the fleet changes."""

    build: str
    role: str
    witnesses: list[str]
    fleet: str


class Holds(msgspec.Struct, frozen=True, kw_only=True):
    """What holds actions back.

    Attributes:
        quarantined: nodes in quarantine.
        hold_s: time left of a hold after a mass failure, seconds.
        approvals: incident -> seconds left to approve its actions.
    """

    quarantined: list[str]
    blind: bool
    hold_s: float
    approvals: dict[str, float]


class ConsoleStatus(SiteStatus, frozen=True, kw_only=True):
    """The status of the site, with the fencing number and what holds actions back.

    Attributes:
        waiting: incident -> its actions that wait for approval, with their deadline and default.
    """

    fence: int
    waiting: dict[str, ApprovalView] = msgspec.field(default_factory=dict)
    quarantined: list[str]
    blind: bool
    hold_s: float
    approvals: dict[str, float]


class Update(msgspec.Struct, frozen=True, kw_only=True):
    """A message to the clients: the whole state, what changed, or why it is unknown.

    Attributes:
        hello: with the whole state.
        states: a letter for each node, or the changed letters with their positions.
        status: status of the site, with what the leader holds back.
    """

    hello: FeedHello | UnsetType = UNSET
    states: str | list[tuple[int, str]] | UnsetType = UNSET
    incidents: list[IncidentListItem] | UnsetType = UNSET
    status: ConsoleStatus | UnsetType = UNSET
    trouble: str | UnsetType = UNSET

    def within(self, scope: JobScope) -> Update:
        """Return the message without other teams' jobs and incidents."""
        if scope.is_site:
            return self
        own = [
            incident
            for incident in self.incidents or ()
            if scope.is_touched_by(msgspec.Raw(msgspec.json.encode(incident)))
        ]
        status: ConsoleStatus | UnsetType = UNSET
        if self.status is not UNSET:
            waiting = {
                incident: approval
                for incident, approval in self.status.waiting.items()
                if any(
                    scope.has_job(action.partition(" of job ")[2]) for action in approval.actions
                )
            }
            status = msgspec.structs.replace(scope.of_status(self.status), waiting=waiting)
        return msgspec.structs.replace(self, incidents=own, status=status)

    def without_sweeps(self) -> Update:
        """Return the message without the jobs of sweeps, but for one of each that is down."""
        if self.status is UNSET:
            return self
        jobs, others, sweeps = split_sweeps(self.status.jobs, self.status.other_jobs)
        down = {id(sweep.first_down) for sweep in sweeps}
        jobs |= {label: job for label, job in self.status.jobs.items() if id(job) in down}
        status = msgspec.structs.replace(self.status, jobs=jobs, other_jobs=others)
        return msgspec.structs.replace(self, status=status)


class Feed:
    """Updates for the connected clients of one witness."""

    def __init__(self, routes: HttpRoutes, subscribers_max: int) -> None:
        self._routes = routes
        #: The fleet in whose order the letters are.
        self._fleet = routes.recent_state.fleet
        self._subscribers_max = subscribers_max
        #: Each with the names of its teams; none: it sees the whole site.
        self._subscribers: dict[asyncio.Queue[Update | None], set[str]] = {}
        self._task: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()
        #: Incident -> its summary, as sent to the clients.
        self._summaries: dict[str, IncidentListItem] = {}
        #: Open incidents as last read.
        self._open: dict[str, StoredIncident] = {}
        self._letters = ""
        self._status: ConsoleStatus | UnsetType = UNSET

    def _has_room(self, teams: set[str]) -> bool:
        """Return whether a client may connect; a team may have as many as are free for others."""
        own = sum(not teams.isdisjoint(other) for other in self._subscribers.values())
        return own < self._subscribers_max - len(self._subscribers)

    async def subscribe(self, scope: JobScope = WHOLE_SITE) -> AsyncIterator[Update]:
        """Yield the whole state, then one message an update. Ends if the reader is too slow.

        Raises:
            LedgerError: the first read failed.
            Refusal: too many clients are connected.
        """
        teams = {team.name for team in scope.teams or ()}
        async with self._starting:  # clients that connect together share the first read
            if not self._has_room(teams):
                reason = "too many pages are connected to this witness"
                raise Refusal(503, "streams", reason, {"Retry-After": "10"})
            if self._task is None or self._task.done():
                self._summaries = {}
                self._open = {}
                await self._update()
                self._task = asyncio.create_task(self._run())
            queue: asyncio.Queue[Update | None] = asyncio.Queue(QUEUE_MAX)
            self._subscribers[queue] = teams
        try:
            yield self._whole_state()
            while (message := await queue.get()) is not None:
                yield message
        finally:
            self._subscribers.pop(queue, None)

    def _whole_state(self) -> Update:
        incidents = list(self._summaries.values())
        return Update(states=self._letters, incidents=incidents, status=self._status)

    async def _run(self) -> None:
        """Send updates while there are subscribers."""
        cost = 0.0
        while self._subscribers:
            await asyncio.sleep(max(PAUSE_SECONDS, PAUSE_FACTOR * cost))
            await self._wait_for_change()
            started = time.thread_time()  # CPU time, which a busy machine does not inflate
            try:
                message = await self._update()
            except LedgerError as error:
                message = Update(trouble=str(error))
            except Exception:  # a bug here must not end the witness
                log.exception("console_error")
                message = Update(trouble="internal error; see the witness's log")
            cost = time.thread_time() - started
            for queue in list(self._subscribers):
                if queue.qsize() >= QUEUE_MAX - 1:
                    self._subscribers.pop(queue, None)
                    queue.put_nowait(None)
                else:
                    queue.put_nowait(message)

    async def _wait_for_change(self) -> None:
        """Wait until the ledger changes, at most `UPDATE_SECONDS`."""
        await wait_and_clear(self._routes.news, UPDATE_SECONDS)

    async def _update(self) -> Update:
        """Read the present state. Return what has changed; all of it if the fleet has."""
        ledger = self._routes.ledger
        recent = self._routes.recent_state
        before = self._open
        limit = INCIDENTS_MAX if self._summaries else ALL_MAX
        incidents = self._with_open(await ledger.incidents(limit))
        state = await ledger.leader_state()
        leader = read_leader_state(state.council)
        site = await self._routes.status()
        listed = map(_approval_decoder.decode, site.open or ())
        status = ConsoleStatus(
            **asdict(msgspec.structs.replace(site, open=UNSET)),
            waiting={found.incident: found.approval for found in listed if found.approval},
            **asdict(holds(leader, ledger.clock.monotonic())),
            fence=state.fence,
        )
        views = [incident.view() for incident in self._open.values()]
        letters = state_letters(
            recent.fleet,
            views,
            leader,
            recent.heard,
            recent.now(),
            recent.busy_spares(leader.conditions),
            recent.agentless,
        )
        summaries = {incident.incident: self._summary(incident, before) for incident in incidents}
        changed = [
            summary
            for name, summary in summaries.items()
            if (old := self._summaries.get(name)) is not summary and old != summary
        ]
        changed_letters = _changes(self._letters, letters)
        self._summaries = summaries
        self._letters = letters
        self._status = status
        if self._fleet is not recent.fleet:
            self._fleet = recent.fleet
            return self._whole_state()
        return Update(states=changed_letters, incidents=changed, status=status)

    def _summary(
        self, incident: StoredIncident, before: dict[str, StoredIncident]
    ) -> IncidentListItem:
        """Return the summary of an incident, the present one if the incident was not read again."""
        name = incident.incident
        present = self._summaries.get(name) if before.get(name) is incident else None
        return present if present is not None else incident_summary(incident)

    def _with_open(self, incidents: list[StoredIncident]) -> list[StoredIncident]:
        """Return the newest incidents, and all open ones that are older."""
        newest = incidents[:INCIDENTS_MAX]
        names = {incident.incident for incident in incidents}
        older = [incident for incident in incidents[INCIDENTS_MAX:] if incident.state in OPEN]
        older += [incident for name, incident in self._open.items() if name not in names]
        result = [*newest, *older[:OPEN_MAX]]
        self._open = {incident.incident: incident for incident in result if incident.state in OPEN}
        return result


def _changes(before: str, after: str) -> list[tuple[int, str]]:
    """Return the changed letters with their positions."""
    if before == after:
        return []
    if len(before) != len(after):
        return list(enumerate(after))
    pairs = enumerate(zip(before, after, strict=True))
    return [(position, new) for position, (old, new) in pairs if old != new]


def event(message: Update) -> bytes:
    """Encode a message as a server-sent event."""
    return b"data: " + msgspec.json.encode(message) + b"\n\n"


def holds(state: CouncilView, now: float) -> Holds:
    """Return what holds actions back. `now`: the ledger's clock, seconds."""
    recovery = state.recovery
    return Holds(
        quarantined=sorted(recovery.quarantined),
        blind=recovery.guard.blind,
        hold_s=max(0.0, (recovery.guard.hold_until or now) - now),
        approvals={
            incident: max(0.0, deadline - now)
            for incident, deadline in recovery.safety.approvals.items()
        },
    )


def state_letters(
    fleet: Fleet,
    incidents: Iterable[IncidentView],
    leader: CouncilView,
    heard: Mapping[str, float],
    now: float,
    busy: Container[str] = (),
    agentless: Container[str] = (),
) -> str:
    """Return one letter for each node, in the order of the fleet. Arguments: `NodeStates`."""
    states = NodeStates(fleet, incidents, leader, heard, now, busy, agentless)
    return "".join(LETTERS[states.of(node.node)] for node in fleet.nodes)
