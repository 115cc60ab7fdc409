"""Attribute many simultaneously silent nodes to a failure domain, or to a monitoring failure.

- A rack, switch or power feed explains them: `domain.lost`, or `path.broken` if their jobs
  continue. Operators are notified, and a job that the nodes took down is restarted (`outage_of`).
- Nothing explains them, and they are very many: `monitor.blind`. Operators are notified, and no
  verdict on a node follows.

Verdicts on single nodes wait for a moment if either is possible: the nodes of a rack become late
within one heartbeat of each other, and the first must not be quarantined before the last is late.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Any, Protocol

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.window import Arrivals
from detectors.core.rules.base import Handler, LateNode, Rule, RuleContext
from detectors.core.rules.hosts.silent_nodes import HOLD_SECONDS, SilenceCase, SilenceRule
from outrider.incidents import Evidence, VoteDetails, confirmation
from outrider.signals import NodeListPayload, Signal, Subject

#: Neighbours without a recent heartbeat that delay the verdict on a node: number, and share of the
#: rack.
QUIET_MIN = 3
HOLD_SHARE = 0.5
#: Nodes behind one failure become late within one heartbeat of each other, plus jitter. Only then
#: their common cause is searched.
SETTLE_SECONDS = 1.0
#: A verdict waits at most this long for other nodes to fall silent.
LONGEST_HOLD_SECONDS = 5.0
#: With so many common causes at once, and many nodes, it is the monitoring that fails.
CAUSES_MAX = 3
#: Agents that fell silent together reach the hard limit within this time of each other.
NEAR_SECONDS = 3.0
#: A domain has recovered when at most this share of it is still silent.
BACK_SHARE = 0.4
#: While more nodes are silent, those that return are counted together after so many seconds.
FEW_SILENT = 32
RETURN_SECONDS = 0.25


class DomainCause(Protocol):
    """A common cause, as `locate` returns it."""

    level: str
    name: str
    parts: tuple[tuple[str, ...], ...]
    share: float


Locate = Callable[[set[tuple[str, ...]], set[tuple[str, ...]]], Sequence[Any]]


#: Whether a job has made no progress for longer than its step time, or its phase, allows.
IsHung = Callable[[JobState, float], bool]

#: Nodes to which the job's other ranks must have lost their transport: one alone may have failed by
#: itself, in a rack that is only unreachable for the witnesses.
FAILED_PEERS_MIN = 2


@dataclass(frozen=True, slots=True)
class DomainOutage:
    """Jobs that a domain took down, and `members`: its nodes on which they run."""

    members: list[str]
    jobs: list[str]
    code: str
    text: str
    evidence: tuple[Evidence, ...]

    def details(self, cluster: ClusterState) -> VoteDetails:
        """Return the nodes to replace and the ranks whose memory is lost."""
        ranks = {job: cluster.jobs[job].node_ranks for job in self.jobs if job in cluster.jobs}
        dead = {
            job: sorted(rank for node in self.members for rank in ranks[job].get(node, ()))
            for job in ranks
        }
        return VoteDetails(members=self.members, dead_ranks=dead)


def outage_of(
    nodes: list[str], cluster: ClusterState, silence: SilenceRule, is_hung: IsHung, now: float
) -> DomainOutage | None:
    """Return which jobs were lost with the silent `nodes` of one domain, or None if unknown.

    Their jobs then continue elsewhere, as after the loss of one node. But the domain may work and
    only be unreachable for the witnesses, so three things are required: no peer gets an answer from
    the nodes that the job uses, the job makes no progress, and either its other ranks lost their
    transport to at least two of the nodes, or all of these are past the hard limit and the job is
    past its own.
    """
    members = [node for node in nodes if cluster.running_on(node)]
    cases = [silence.cases.get(node) for node in members]
    known = [case for case in cases if case is not None]
    if (
        not members
        or len(known) < len(members)
        or any(case.is_alive or case.answered for case in known)
    ):
        return None
    states = sorted(
        {state.key: state for node in members for state in cluster.running_on(node)}.items()
    )
    peer = [
        case
        for case in known
        if case.is_lost and silence.newest_complaint(case.node) > _moved(cluster, case.node)
    ]
    if len(peer) >= FAILED_PEERS_MIN and all(case.unanswered for case in known):
        code, why = (
            "lost_and_accused",
            f"the other ranks lost their transport to {len(peer)} of them",
        )
        layer, kind = "communication", "collective_error"
    elif all(case.is_lost for case in known) and all(is_hung(state, now) for _, state in states):
        code, why = "lost_past_limit", "all are past the hard limit"
        layer, kind = "application", "step"
    else:
        return None
    names = ", ".join(name for name, _ in states)
    text = (
        f"no peer reaches the {len(members)} of them that {names} needs, {names} makes no "
        f"progress, and {why}"
    )
    piece = Evidence(
        t=now,
        kind=kind,
        subject=Subject(job=states[0][0]),
        effect="confirm",
        text=text,
        layer=layer,
    )
    return DomainOutage(members, [name for name, _ in states], code, text, (piece,))


def _moved(cluster: ClusterState, node: str) -> float:
    """Return when any job of the node last made progress."""
    return max(state.hang_clock_start_t for state in cluster.running_on(node))


class DomainRule(Rule):
    """Detects common causes of silent nodes, for one witness.

    Args:
        arrivals: the heartbeats of all nodes.
        silence: the cases of single nodes, whose verdicts this rule may hold back.
        locate: failing and working parts -> common causes.
        is_hung: see `IsHung`.
    """

    def __init__(
        self,
        context: RuleContext,
        arrivals: Arrivals,
        silence: SilenceRule,
        locate: Locate,
        is_hung: IsHung,
    ) -> None:
        super().__init__(context)
        self.arrivals = arrivals
        self.silence = silence
        silence.holds = self.holds
        self.locate = locate
        self._is_hung = is_hung
        # Built now, not when the first node falls silent.
        self._topology = self.cluster.topology
        #: (fault, vertex) -> (subject, nodes).
        self._suspected: dict[tuple[str, tuple[str, str]], tuple[Subject, list[str]]] = {}
        #: Suspected vertices: they explain all silent nodes below them.
        self._vertices: set[tuple[str, str]] = set()
        self._settles_at: float | None = None
        #: When to check whether a suspected vertex took jobs down.
        self._outage_due = float("inf")
        #: When to count the nodes that have returned.
        self._returns_due = float("inf")
        #: Whether so many nodes are silent that the monitoring itself must have failed.
        self.blind = False
        self._blind_since = 0.0
        #: Whether many agents are silent while the jobs on their nodes keep running.
        self._agents_lost = False

    def reads(self) -> Mapping[str, Handler]:
        return {"drained_nodes": self._drained_nodes}

    def _drained_nodes(self, signal: Signal, payload: NodeListPayload, now: float) -> None:
        """Retract the common causes of nodes whose silence has turned out to be a maintenance."""
        self._retract_recovered(now, "send heartbeats again or are drained in their scheduler")
        self._retract_blind(now)

    def _above(self, node: str) -> tuple[tuple[str, str], ...]:
        return self._topology.above(("node", node))

    def fleet_changed(self, rows_before: Sequence[int | None], now: float) -> None:
        """Retract the common causes of nodes that have left the fleet."""
        self._topology = self.cluster.topology
        self._retract_recovered(now, "send heartbeats again or were removed from the fleet")
        self._retract_blind(now)
        if self._agents_lost:
            self._check_agents(now)

    @property
    def blind_nodes(self) -> int:
        """Silent nodes without a common cause from which the monitoring is assumed to fail."""
        return max(
            self.policy.brake_nodes + 1,
            ceil(self.policy.blind_ratio * self.arrivals.judged.count(1)),
        )

    @property
    def agents_lost_min(self) -> int:
        """Silent agents on working nodes from which one page is sent for all of them."""
        return max(
            self.policy.brake_nodes + 1,
            ceil(self.policy.brake_nodes_ratio * self.arrivals.judged.count(1)),
        )

    def holds(self, case: SilenceCase, now: float) -> str | None:
        """Return why a verdict on a single node must wait, or None."""
        for vertex in self._above(case.node):
            if vertex in self._vertices:
                self._outage_due = min(self._outage_due, now)
                return f"it is one of those behind {vertex[0]} {vertex[1]}"
        if self.blind:
            return "too many nodes are silent at once to decide on any of them"
        if case.is_presumed_up and (
            self._agents_lost or len(self._living(now)) >= self.agents_lost_min
        ):
            return "many agents are silent while their jobs keep running"
        if self._settles_at is not None and now < case.opened + LONGEST_HOLD_SECONDS:
            return "more nodes are falling silent"
        if now >= case.opened + HOLD_SECONDS:
            return None
        since = now - self.policy.heartbeat_timeout / 2
        quiet = set(self.arrivals.quiet(since))
        for vertex in self._above(case.node):
            rows = self._topology.members[vertex]
            if len(quiet.intersection(rows)) >= max(QUIET_MIN, HOLD_SHARE * len(rows)):
                return "its neighbours are falling silent too"
        if len(quiet) >= self.blind_nodes:
            return "many nodes are falling silent at once"
        return None

    def next_due(self) -> float:
        """Return when `advance` has something to do."""
        due = self._outage_due if self._outage_due < self._returns_due else self._returns_due
        return self._settles_at if self._settles_at is not None and self._settles_at < due else due

    def advance(self, now: float) -> None:
        """Search for common causes once no more nodes fall silent, and for jobs that they ended."""
        if self._returns_due < float("inf"):
            self._count_returns(now)
        if self._settles_at is not None and now >= self._settles_at:
            self._check(now)
        if now >= self._outage_due:
            self._check_outages(now)

    def nodes_late(self, nodes: Sequence[LateNode], now: float) -> None:
        self._check(now)

    def silence_past_limit(self, now: float) -> None:
        self._check(now)

    def _check(self, now: float) -> None:
        """Search for common causes."""
        cases = self.silence.cases
        self._retract_recovered(now)
        if len(cases) < QUIET_MIN:
            self._settles_at = None
            self._retract_blind(now)
            return
        newest = max(case.opened for case in cases.values())
        if now < newest + SETTLE_SECONDS:
            # More nodes may follow: a rack must not be suspected before its switch could be.
            self._settles_at = newest + SETTLE_SECONDS
            return
        held = self._settles_at is not None
        self._settles_at = None
        dead: set[tuple[str, ...]] = {
            ("node", node) for node, case in cases.items() if not case.is_presumed_up
        }
        causes = self.locate(dead, set()) if len(dead) >= QUIET_MIN else []
        if len(causes) >= CAUSES_MAX and len(cases) >= self.blind_nodes:
            self._suspect_monitoring(
                sorted(cases), f"{len(cases)} nodes in {len(causes)} places", now
            )
            return
        for cause in causes:
            self._suspect("domain.lost", cause, now)
        living = (
            [] if self.blind else [node for node in self._living(now) if not cases[node].is_stopped]
        )
        for cause in (
            self.locate({("node", node) for node in living}, set())
            if len(living) >= QUIET_MIN
            else ()
        ):
            self._suspect("path.broken", cause, now)
        self._check_monitoring(now)
        self._check_agents(now)
        if held:
            self._judge_again([node for node in sorted(cases) if self._cause_of(node) is None], now)

    def is_unexplained(self, node: str) -> bool:
        """Return whether neither a common cause nor the monitoring explains a node's silence."""
        return not self.blind and not self._agents_lost and self._cause_of(node) is None

    def _cause_of(self, node: str) -> tuple[str, str] | None:
        """Return the suspected vertex above a node."""
        return next((vertex for vertex in self._above(node) if vertex in self._vertices), None)

    def node_returned(self, node: str, now: float) -> None:
        """Handle a heartbeat of a silent node: a common cause may be over."""
        if len(self.silence.cases) <= FEW_SILENT:
            self._count_returns(now)
        elif self._returns_due == float("inf"):
            self._returns_due = now + RETURN_SECONDS
            self.wake_at(self._returns_due)  # `next_due` is not asked after a heartbeat

    def _count_returns(self, now: float) -> None:
        self._returns_due = float("inf")
        if self._suspected:
            self._retract_recovered(now)
        if self.blind:
            self._retract_blind(now)
        if self._agents_lost:
            self._check_agents(now)

    def _suspect(self, fault: str, cause: DomainCause, now: float) -> None:
        vertex = self._nearest(fault, (cause.level, cause.name))
        nodes = sorted(part[1] for part in cause.parts)
        known = self._suspected.get((fault, vertex))
        if (known is not None and known[1] == nodes) or any(
            self._cause_of(node) not in (None, vertex) for node in nodes[:1]
        ):
            return
        subject = Subject.of("switch" if vertex[0] == "spine" else vertex[0], vertex[1])
        self._suspected[fault, vertex] = (subject, nodes)
        self._vertices.add(vertex)
        pieces = tuple(
            confirmation(now, "heartbeat", Subject(node=node), f"{node} is silent")
            for node in nodes[:8]
        )
        text = (
            f"{len(nodes)} nodes behind {vertex[0]} {vertex[1]} fell silent together, "
            f"{cause.share:.0%} of it"
        )
        self.suspicions.suspect(
            fault,
            subject,
            now=now,
            evidence=pieces,
            reason=text,
            reason_code="common_cause",
            response="page",
            decisive=True,
            details=VoteDetails(nodes=nodes, silence_group=True),
        )
        self._judge_again(nodes, now)

    def _nearest(self, fault: str, vertex: tuple[str, str]) -> tuple[str, str]:
        """Return the vertex to name if a switch and a rack have the same nodes.

        That is the rack if the nodes are lost, and the switch if they are only unreachable.
        """
        members = self._topology.members
        rows = members.get(vertex, [])
        if fault != "domain.lost" or vertex[0] != "switch" or not rows:
            return vertex
        rack = self.cluster.rack.get(self.cluster.nodes[rows[0]])
        return ("rack", rack) if rack and members.get(("rack", rack)) == rows else vertex

    def _check_outages(self, now: float) -> None:
        """Restart the jobs that a lost domain took down."""
        self._outage_due = float("inf")
        for (fault, vertex), (subject, nodes) in (
            list(self._suspected.items()) if not self.blind else ()
        ):
            found = (
                outage_of(nodes, self.cluster, self.silence, self._is_hung, now)
                if fault == "domain.lost"
                else None
            )
            if found is not None:
                text = f"{len(nodes)} nodes behind {vertex[0]} {vertex[1]} are silent: {found.text}"
                self.suspicions.suspect(
                    fault,
                    subject,
                    now=now,
                    evidence=found.evidence,
                    reason=text,
                    reason_code=found.code,
                    response="restart",
                    decisive=True,
                    details=found.details(self.cluster),
                )

    def _retract_recovered(self, now: float, why: str = "send heartbeats again") -> None:
        """Retract domains of which most nodes send heartbeats again."""
        for key, (subject, nodes) in list(self._suspected.items()):
            silent = [node for node in nodes if node in self.silence.cases]
            if len(silent) <= BACK_SHARE * len(nodes):
                del self._suspected[key]
                self._vertices = {vertex for _, vertex in self._suspected}
                self.suspicions.retract_subject(
                    key[0],
                    subject,
                    now,
                    f"{len(nodes) - len(silent)} of its nodes {why}",
                )
                self._judge_again(silent, now)

    def _unexplained(self) -> list[str]:
        """Return the silent nodes without a common cause, but for those of a stopped agent."""
        cases = self.silence.cases.items()
        return [
            node
            for node, case in cases
            if not case.lacks_agent_only and self._cause_of(node) is None
        ]

    def _check_monitoring(self, now: float) -> None:
        """Suspect the monitoring if very many nodes are silent without a common cause."""
        alone = self._unexplained()
        if len(alone) >= self.blind_nodes:
            self._suspect_monitoring(
                sorted(alone),
                f"{len(alone)} of {len(self.cluster.nodes)} nodes, which share nothing,",
                now,
            )
        self._retract_blind(now)

    def _living(self, now: float) -> list[str]:
        """Return the silent nodes near the hard limit that work, or whose agent was stopped."""
        since = now - self.policy.hard_limit_seconds + NEAR_SECONDS
        return [
            node
            for node, case in self.silence.cases.items()
            if case.is_presumed_up and case.since <= since
        ]

    def _check_agents(self, now: float) -> None:
        """Open one incident, not one per node, if many agents are silent and their nodes work."""
        alone = [node for node in self._living(now) if self._cause_of(node) is None]
        if not self.blind and not self._agents_lost and len(alone) >= self.agents_lost_min:
            self._agents_lost = True
            text = f"{len(alone)} agents are silent, and the jobs on their nodes keep running"
            if all(self.silence.cases[node].is_stopped for node in alone):
                text = f"{len(alone)} agents were stopped, and have not started again"
            self._suspect_blind("agents", text, "mass_agents", sorted(alone), now)
        elif self._agents_lost and len(alone) < self.agents_lost_min / 2:
            self._agents_lost = False
            self.suspicions.retract_subject(
                "monitor.blind", Subject(fleet="agents"), now, "most agents send heartbeats again"
            )

    def _suspect_monitoring(self, nodes: list[str], who: str, now: float) -> None:
        if self.blind:
            return
        self.blind, self._blind_since = True, now
        text = f"{who} are silent at once: probably the monitoring itself fails"
        self._suspect_blind("all", text, "mass_silence", nodes, now)
        self._judge_again(nodes, now)

    def _suspect_blind(
        self, fleet: str, text: str, code: str, nodes: list[str], now: float
    ) -> None:
        """Suspect the monitoring of the whole fleet, or all agents."""
        piece = Evidence(
            t=now,
            kind="heartbeat",
            subject=Subject(),
            effect="confirm",
            text=text,
            layer="operator",
        )
        self.suspicions.suspect(
            "monitor.blind",
            Subject(fleet=fleet),
            now=now,
            evidence=(piece,),
            reason=text,
            reason_code=code,
            details=VoteDetails(nodes=nodes[:2000], silence_group=True),
        )

    def _retract_blind(self, now: float) -> None:
        """Retract `monitor.blind` once most nodes send heartbeats again."""
        alone = self._unexplained() if self.blind else []
        if self.blind and len(alone) < self.blind_nodes / 2:
            self.blind = False
            # No heartbeat could arrive in that time, so it does not count as silence.
            self.silence.shift(now - self._blind_since, now)
            self.suspicions.retract_subject(
                "monitor.blind", Subject(fleet="all"), now, "most nodes send heartbeats again"
            )
            self._judge_again(alone, now)

    def _judge_again(self, nodes: list[str], now: float) -> None:
        for node in nodes:
            if (case := self.silence.cases.get(node)) is not None:
                self.silence.judge(case, now)
