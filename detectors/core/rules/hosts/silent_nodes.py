"""Probe nodes whose heartbeats have stopped, and decide whether they are lost or unreachable.

The evidence is, in this order: progress of the node's jobs, answers to probes sent by other nodes,
transport errors of other ranks, hardware reports, and the length of the silence. The witness's own
probe takes the path of the heartbeats, so it counts only where no other node probes.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import inf

from detectors.core.cluster.engine_memory import EngineMemory
from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.window import NEVER, Arrivals
from detectors.core.rules.analysis.common_cause import most_reported
from detectors.core.rules.base import Handler, LateNode, Rule, RuleContext
from outrider.config.policy import Policy
from outrider.incidents import (
    CopyRequest,
    Effect,
    Evidence,
    ProbeRequest,
    VoteDetails,
    confirmation,
    short_hash,
    spread,
    vote_key,
)
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import (
    BY_WITNESS,
    KINDS,
    CollectiveErrorPayload,
    NodeListPayload,
    Payload,
    PowerPayload,
    ProbePayload,
    Signal,
    StepPayload,
    Subject,
)

#: Probers whose answers must agree, if so many answered.
PROBES_AGREEING = 2
#: Results of a probe that show nothing of the node.
UNANSWERED = ("none", "unsent")
#: Rounds of probes at the configured interval; later ones take four times as long.
FAST_ROUNDS = 5
#: Probers are chosen among at most so many nodes; in a large fleet more make no difference.
CANDIDATES_MAX = 64


@dataclass(slots=True)
class SilenceCase:
    """Silence of one node.

    Attributes:
        since: the last heartbeat.
        seq: its number.
        probes: prober -> its newest answer, and when that came.
    """

    node: str
    since: float
    opened: float
    incarnation: str
    seq: float
    probes: dict[str, tuple[str, float]] = field(default_factory=dict)
    rounds: int = 0
    next_probe: float = 0.0
    fault: str = ""
    due: float = 0.0
    #: The newest sign of life of any kind, from which the silence counts.
    base: float = 0.0
    #: Whether the jobs of the node continue.
    is_alive: bool = False
    judged_t: float = 0.0
    #: Whether it counts as lost unless a common cause explains the silence.
    is_lost: bool = False
    #: Whether any prober got an answer; whether probers reported and none did.
    answered: bool = False
    unanswered: bool = False
    #: Whether its agent has announced its stop; and, for up to the hard limit, may be restarting.
    is_stopped: bool = False
    is_restarting: bool = False
    #: Whether it had a peer to probe it in the last round.
    has_probers: bool = True
    #: Whether ranks ran on it when it fell silent.
    had_ranks: bool = False
    #: Whether it has no job, and its scheduler still has time to report a maintenance.
    may_be_maintained: bool = False

    @property
    def lacks_agent_only(self) -> bool:
        """Whether its agent was stopped, and nothing suggests that the host has failed since."""
        return self.is_stopped and (self.may_be_maintained or not self.unanswered)

    @property
    def is_presumed_up(self) -> bool:
        """Whether its jobs continue, or only its agent was stopped."""
        return self.is_alive or self.lacks_agent_only


class Probing:
    """Requests probes of silent nodes, for one witness.

    Args:
        cluster, arrivals: racks of the nodes, and their last heartbeats.
        policy: number of probers, and interval.
    """

    def __init__(self, cluster: ClusterState, arrivals: Arrivals, policy: Policy) -> None:
        self.cluster, self.arrivals, self.policy = cluster, arrivals, policy
        self._living_rows: list[int] = []
        self._living_at = float("-inf")

    def ask(self, case: SilenceCase, now: float) -> ProbeRequest | None:
        """Ask peers to probe the node: one in its rack, the others elsewhere.

        Returns:
            The request; None if it is too early.
        """
        if now < case.next_probe:
            return None
        interval = self.policy.probe_interval_seconds * (1 if case.rounds < FAST_ROUNDS else 4)
        case.next_probe = now + interval
        case.rounds += 1
        living = [node for node in self._living(now, case.node) if node != case.node]
        living.sort(key=lambda node: (spread(case.node, node), node))
        rack = self.cluster.rack.get(case.node)
        near = [
            node for node in living if rack is not None and self.cluster.rack.get(node) == rack
        ][:1]
        probers = tuple(
            (near + [node for node in living if node not in near])[: self.policy.probers]
        )
        case.has_probers = bool(probers)
        return ProbeRequest(
            decision_id=short_hash("probe", case.node, case.incarnation, case.seq, case.rounds),
            node=case.node,
            probers=probers,
            reason=f"{case.node} has been silent for {now - case.since:.1f} s",
            by_witness=self._is_left_to_witness(case, now),
        )

    def _is_left_to_witness(self, case: SilenceCase, now: float) -> bool:
        has_waited = not case.has_probers or now >= case.opened + PROBE_ANSWER_SECONDS
        return has_waited and not self._answers_of_peers(case, now)

    def answers(self, case: SilenceCase, now: float) -> dict[str, str]:
        """Return the answers that count, by prober."""
        own = {BY_WITNESS: case.probes[BY_WITNESS][0]} if BY_WITNESS in case.probes else {}
        return self._answers_of_peers(case, now) or own

    def _answers_of_peers(self, case: SilenceCase, now: float) -> dict[str, str]:
        """Return the newest answer of each peer, unless it is older than two long rounds."""
        oldest = now - 8 * self.policy.probe_interval_seconds
        return {
            by: answer
            for by, (answer, when) in sorted(case.probes.items())
            if when >= oldest and by != BY_WITNESS
        }

    def _living(self, now: float, suspect: str) -> list[str]:
        """Return nodes with recent heartbeats; in a large fleet a few, neighbours included.

        The search is done once per point in time, because it passes over the whole fleet and half
        of that may fall silent at once.
        """
        if self._living_at != now:
            since = now - self.policy.heartbeat_timeout
            self._living_rows, self._living_at = self.arrivals.heard_since(since), now
        rows = self._living_rows
        if len(rows) > CANDIDATES_MAX:
            index = bisect_left(rows, self.cluster.row[suspect])
            start = spread(suspect) % (len(rows) - CANDIDATES_MAX // 2)
            beside = rows[max(0, index - CANDIDATES_MAX // 4) : index + CANDIDATES_MAX // 4]
            rows = list(dict.fromkeys(beside + rows[start : start + CANDIDATES_MAX // 2]))
        return [self.cluster.nodes[row] for row in rows]


#: Transport errors this long before the silence still belong to it: the last heartbeat may be sent
#: up to a second before a host crashes, and signals and heartbeats wait in different queues.
PEER_ERROR_LEAD_SECONDS = 3.0
#: Without any answer after this time, the node counts as not probed.
PROBE_ANSWER_SECONDS = 3.0


@dataclass(slots=True, frozen=True)
class SilenceVerdict:
    """Result of judging a silent node. `sure`: it may be acted upon."""

    fault: str
    sure: bool
    reason: str
    code: str
    response: str = "watch"
    evidence: tuple[Evidence, ...] = ()


@dataclass(slots=True, frozen=True)
class SilenceFacts:
    """All that is known of a silent node at the time `now`.

    Attributes:
        alive: sign of life that is newer than the last heartbeat.
        answers: prober -> `reply`, `refused` (no agent), `mute` (kernel only), `none`, or
            `unsent` (the witness has no address to probe).
        peer_errors: transport errors of other nodes with this one.
        hardware: report of another layer or device that the node is lost.
        jobs: jobs with ranks on the node.
        hung_after: seconds without progress after which they hang.
        hard: whether the silence is past the hard limit.
        jobs_hang: whether the silence, and the stall of each job, is past its `hang_seconds`.
    """

    case: SilenceCase
    now: float
    alive: Evidence | None
    answers: dict[str, str]
    peer_errors: tuple[Evidence, ...]
    hardware: Evidence | None
    jobs: list[JobState]
    hung_after: float
    hard: bool
    jobs_hang: bool = False

    @property
    def names(self) -> str:
        """First part of each reason."""
        return f"{self.case.node} has been silent for {self.now - self.case.since:.1f} s"

    def shown(self) -> tuple[Evidence, ...]:
        """Return the evidence of peers: answers to their probes, and their transport errors."""
        # A frozen host answers `mute`, never `refused`.
        effects: dict[str, Effect] = {"reply": "veto", "none": "confirm", "refused": "confirm"}
        probes = self.case.probes
        probe_evidence = (
            case_evidence(
                self.case,
                probes[by][1],
                "probe",
                effects.get(answer, "neutral"),
                f"probe by {by}: {answer}",
            )
            for by, answer in self.answers.items()
        )
        return (*probe_evidence, *self.peer_errors)


def case_evidence(case: SilenceCase, t: float, kind: str, effect: Effect, text: str) -> Evidence:
    """Return evidence about the silent node, with the layer of `kind`."""
    return Evidence(
        t=t, kind=kind, subject=Subject(node=case.node), effect=effect, text=text, layer=KINDS[kind]
    )


def classify(facts: SilenceFacts) -> SilenceVerdict:
    """Return the verdict on a silent node."""
    shown, names, answers = facts.shown(), facts.names, facts.answers
    if facts.alive is not None:
        return _alive(facts, facts.alive, (facts.alive, *shown))
    if "reply" in answers.values():
        return _unreachable(names + ", but its agent answers its peers", shown, facts.hard)
    count = Counter(answers.values())
    needed = min(PROBES_AGREEING, max(1, len(answers)))
    if count["refused"] >= needed:
        if facts.peer_errors:
            return SilenceVerdict(
                "node.lost",
                True,
                f"{names}; its agent does not run, and its peers have lost its ranks",
                "refused_and_complaints",
                "restart",
                shown,
            )
        return SilenceVerdict(
            "agent.lost",
            True,
            f"{names}; its kernel answers, and its agent does not run",
            "refused",
            "page",
            shown,
        )
    if count["mute"] >= needed:
        return _no_heartbeat_finding(facts, shown)
    return _lost(facts, count["none"], shown)


def _alive(facts: SilenceFacts, alive: Evidence, shown: tuple[Evidence, ...]) -> SilenceVerdict:
    names, words = facts.names, set(facts.answers.values())
    if words == {"refused"}:
        return SilenceVerdict(
            "agent.lost",
            True,
            f"{names}; its agent does not run, its ranks do",
            "refused",
            "page",
            shown,
        )
    if words == {"mute"} and facts.hard:
        return SilenceVerdict(
            "agent.lost",
            True,
            f"{names}; its agent is stuck, its job makes progress",
            "mute_job_steps",
            "page",
            shown,
        )
    return _unreachable(f"{names}, yet {alive.text}", shown, facts.hard)


def _unreachable(reason: str, shown: tuple[Evidence, ...], hard: bool) -> SilenceVerdict:
    if hard:
        return SilenceVerdict("path.broken", True, reason, "alive_unreachable", "page", shown)
    return SilenceVerdict("node.lost", False, reason, "alive", "watch", shown)


def _no_heartbeat_finding(facts: SilenceFacts, shown: tuple[Evidence, ...]) -> SilenceVerdict:
    names, now, jobs, hung_after = facts.names, facts.now, facts.jobs, facts.hung_after
    if facts.jobs_hang or (
        jobs
        and now >= facts.case.base + hung_after
        and all(now - state.hang_clock_start_t >= hung_after * 0.9 for state in jobs)
    ):
        still = tuple(
            confirmation(
                now,
                "step",
                Subject(job=state.key),
                f"{state.name} has made no progress since step {state.step}",
            )
            for state in jobs
        )
        probes = case_evidence(
            facts.case, now, "probe", "confirm", "the kernel answers, the processes do not"
        )
        return SilenceVerdict(
            "node.hung",
            True,
            f"{names}; its kernel answers, its processes do not, its job makes no progress",
            "mute_job_still",
            "restart",
            (probes, *still, *shown),
        )
    if not jobs and facts.hard:
        return SilenceVerdict(
            "agent.lost",
            True,
            f"{names}; its agent is stuck and no job runs there",
            "mute_idle",
            "page",
            shown,
        )
    reason = f"{names}; its kernel answers, its processes do not"
    if facts.hard:  # as on an idle node; only the restart waits
        return SilenceVerdict("node.hung", True, reason, "mute_busy", "page", shown)
    return SilenceVerdict("node.lost", False, reason, "mute", "watch", shown)


def _lost(facts: SilenceFacts, none: int, shown: tuple[Evidence, ...]) -> SilenceVerdict:
    case, now, names = facts.case, facts.now, facts.names
    if facts.hardware is not None:
        shown = (*shown, facts.hardware)
    unasked = case.probes.keys() <= {BY_WITNESS} and now >= case.opened + PROBE_ANSWER_SECONDS
    reporters = {piece.subject.node for piece in facts.peer_errors}
    if none >= PROBES_AGREEING and (facts.peer_errors or facts.hardware):
        return SilenceVerdict(
            "node.lost",
            True,
            f"{names}; no peer reaches it, and a second layer of evidence confirms it",
            "corroborated",
            "restart",
            shown,
        )
    if facts.hardware is not None or (unasked and len(reporters) >= 2):
        return SilenceVerdict(
            "node.lost",
            True,
            f"{names}; a second layer of evidence says that it is lost",
            "second_layer",
            "restart",
            shown,
        )
    if "unsent" in facts.answers.values() or case.lacks_agent_only:
        reason = f"{names}; no one could probe it, so it is not known whether its host is up"
        response = "page" if facts.hard else "watch"
        return SilenceVerdict("agent.lost", facts.hard, reason, "not_probed", response, shown)
    if facts.hard:
        shown = (
            *shown,
            case_evidence(case, now, "heartbeat", "confirm", "silent past the hard limit"),
        )
        return SilenceVerdict(
            "node.lost",
            True,
            f"{names}, longer than the hard limit",
            "hard_limit",
            "restart",
            shown,
        )
    if facts.jobs_hang:
        text = "silent for the hang_seconds of its job, which has made no progress since"
        return SilenceVerdict(
            "node.lost",
            True,
            f"{names}, and its job has made no progress for its hang_seconds",
            "job_limit",
            "restart",
            (*shown, case_evidence(case, now, "heartbeat", "confirm", text)),
        )
    return SilenceVerdict("node.lost", False, names, "silent", "watch", shown)


#: Faults that a silent node can have.
FAULTS_OF_SILENCE = ("node.lost", "agent.lost", "path.broken", "node.hung")
#: A verdict waits this long after the node became late, in case there is a common cause.
HOLD_SECONDS = 2.0
#: A silent node whose job continues is judged this often, not at every step.
JUDGE_AGAIN_SECONDS = 0.5
#: The check after the end of a job's sign of life is later by this, so that rounding does not
#: matter.
PROOF_MARGIN_SECONDS = 0.001
#: A node may have worked this long after its last heartbeat; that is not part of its hang.
UNSEEN_SECONDS = 1.0
#: Shares of the hard limit for which a scheduler may report the maintenance of an idle node, and
#: after which a common cause is searched for the nodes of which it has not.
MAINTENANCE_SHARE = 0.75
COMMON_CAUSE_SHARE = 0.9
#: Transport errors kept per node.
PEER_ERRORS_MAX = 16


class SilenceRule(Rule):
    """Detects lost, hung and unreachable nodes, for one witness.

    Args:
        arrivals: the heartbeats of all nodes.
        request: sends a request for probes of a node, or for copies of a job's state.
    """

    def __init__(
        self,
        context: RuleContext,
        arrivals: Arrivals,
        request: Callable[[ProbeRequest | CopyRequest], None],
    ) -> None:
        super().__init__(context)
        self.arrivals = arrivals
        self._request = request
        self.probing = Probing(self.cluster, arrivals, self.policy)
        self.cases: dict[str, SilenceCase] = {}
        #: node -> transport errors of its peers: (when, node of the peer, text).
        self.peer_errors: dict[str, list[tuple[float, str, str]]] = {}
        #: node -> hardware report that it is lost, not only frozen: (when, kind, text).
        self.hardware: dict[str, tuple[float, str, str]] = {}
        #: node -> when its agent announced its stop.
        self._stopped_t: dict[str, float] = {}
        #: Silent nodes that are not judged until their maintenance ends.
        self._excused: dict[str, SilenceCase] = {}
        self._recalled_t = NEVER
        #: Returns why a verdict on a single node must wait, for example for the rest of its rack.
        self.holds: Callable[[SilenceCase, float], str | None] = lambda case, now: None
        #: (time of the next check, node); outdated entries are skipped.
        self._checks: list[tuple[float, str]] = []

    # --- what comes in ---

    def reads(self) -> Mapping[str, Handler]:
        return {
            "probe": self._probe,
            "power": self._power,
            "collective_error": self._peer_error,
            "maintenance": self._maintenance,
            "drained_nodes": self._drained_nodes,
        }

    def nodes_late(self, nodes: Sequence[LateNode], now: float) -> None:
        for late in nodes:
            self._open(late.row, late.boot, late.seq, now)

    def _open(self, row: int, incarnation: str, seq: float, now: float) -> None:
        node = self.cluster.nodes[row]
        since = self.arrivals.last[row]
        case = self.cases[node] = SilenceCase(
            node, since, now, incarnation, seq, next_probe=now, base=since
        )
        case.is_stopped = self._stopped_t.pop(node, NEVER) >= since
        case.had_ranks = self.cluster.has_ranks_on(node)
        if self.cluster.is_maintained(node):
            self._excuse(case)
            return
        for state in self.cluster.running_on(node):
            self._request(
                CopyRequest(
                    decision_id=short_hash(
                        "copy", state.key, state.attempt, node, incarnation, seq
                    ),
                    job=state.key,
                    reason=f"{node} of this job has been silent for {now - since:.1f} s",
                )
            )
        self.judge(case, now)

    def node_returned(self, node: str, now: float) -> None:
        """Handle a heartbeat: retract what the node was suspected of."""
        self._excused.pop(node, None)
        self.cluster.shut_down.discard(node)
        case = self.cases.pop(node, None)
        if case is not None:
            evidence = case_evidence(
                case, now, "heartbeat", "veto", f"heartbeat again after {now - case.since:.1f} s"
            )
            self._retract(case, now, f"{node} sends heartbeats again", (evidence,))

    def _maintenance(self, signal: Signal, payload: Payload, now: float) -> None:
        """Close the case of a node whose maintenance begins."""
        if signal.value == "on" and signal.node is not None:
            self.node_returned(signal.node, now)

    def _drained_nodes(self, signal: Signal, payload: NodeListPayload, now: float) -> None:
        """Follow the maintenance of others. A drain does not excuse a node that had failed."""
        drained = self.cluster.drained = frozenset(payload.nodes)
        for case in [self.cases[node] for node in sorted(drained & self.cases.keys())]:
            if not case.had_ranks and now < case.since + self.policy.hard_limit_seconds:
                self._retract(case, now, f"{case.node} is drained in its scheduler, and empty", ())
                self._excuse(case)
        for node in sorted(self._excused.keys() - drained):
            old = self._excused.pop(node)
            if node in self.cluster.row:  # its agent may still be starting
                self.cases[node] = SilenceCase(
                    node, now, now, old.incarnation, old.seq, base=now, is_stopped=True
                )
                self.judge(self.cases[node], now)

    def _excuse(self, case: SilenceCase) -> None:
        self._excused[case.node] = self.cases.pop(case.node)
        self.cluster.shut_down.add(case.node)

    def recall(self, memory: EngineMemory, now: float) -> None:
        self._recalled_t = now

    def _probe(self, signal: Signal, payload: ProbePayload, now: float) -> None:
        """Handle the answer to a probe."""
        case = self.cases.get(signal.node or "")
        if payload.answer == "stopping":
            if payload.by == BY_WITNESS and signal.node in self.cluster.row:
                self._stopped_t[str(signal.node)] = now
        elif case is not None and payload.answer is not None:
            if not self._may_be_rate_limited(case, payload, now):
                case.probes[payload.by] = (payload.answer, now)
            self.judge(case, now)

    def _may_be_rate_limited(self, case: SilenceCase, payload: ProbePayload, now: float) -> bool:
        """Return whether the witness lacks an answer from a kernel that has just given one.

        A kernel sends one machine about one refusal a second, and witnesses may share a machine.
        """
        before, when = case.probes.get(BY_WITNESS, ("none", NEVER))
        has_answered = before not in UNANSWERED and now < when + self.policy.hard_limit_seconds
        return payload.by == BY_WITNESS and payload.answer in UNANSWERED and has_answered

    def _power(self, signal: Signal, payload: PowerPayload, now: float) -> None:
        """Handle the answer of a source outside a silent node. Only "off" proves anything."""
        if signal.value == "off" and signal.node in self.cases:
            text = f"its power is off ({signal.source or 'reported from outside'})"
            self.hardware[signal.node] = (now, "power", text)
            self.judge(self.cases[signal.node], now)

    def _peer_error(self, signal: Signal, payload: CollectiveErrorPayload, now: float) -> None:
        """Add a transport error that a rank had with another node."""
        node = None if payload.recovered else self.cluster.failed_peer(signal, payload)
        reporter = self.cluster.node_of(signal)
        if node is None or node == reporter:
            return
        text = signal.text or f"rank {signal.rank} lost its peer on {node} ({payload.code})"
        peer_errors = self.peer_errors.setdefault(node, [])
        peer_errors.append((now, reporter or f"rank {signal.rank}", text))
        del peer_errors[:-PEER_ERRORS_MAX]
        if (case := self.cases.get(node)) is not None:
            self.judge(case, now)

    def node_failed(self, node: str, text: str, now: float) -> None:
        """Add a report that the node is lost: a panic, a fatal code, or all ports down."""
        self.hardware[node] = (now, "kernel", text)
        if (case := self.cases.get(node)) is not None:
            self.judge(case, now)

    def step_reported(
        self, state: JobState, signal: Signal, payload: StepPayload, now: float
    ) -> None:
        if self.cases and (state.is_new_step or signal.node in self.cases):
            self._job_progressed(state, now)

    def can_record_steps_fast_path(self, state: JobState, steps: NodeSteps) -> bool:
        return steps.first.node not in self.cases

    def phase_reported(self, state: JobState, now: float) -> None:
        if self.cases:
            self._job_progressed(state, now)

    def _job_progressed(self, state: JobState, now: float) -> None:
        """Judge the silent nodes of a job again after it made progress."""
        for node, case in self.cases.items():
            if node in state.node_ranks and (
                not case.is_alive or now >= case.judged_t + JUDGE_AGAIN_SECONDS
            ):
                self.judge(case, now)

    def fleet_changed(self, rows_before: Sequence[int | None], now: float) -> None:
        """Retract the silence of nodes that have left the fleet."""
        self.probing = Probing(self.cluster, self.arrivals, self.policy)  # it remembers rows
        self._stopped_t = {
            node: t for node, t in self._stopped_t.items() if node in self.cluster.row
        }
        for node in [node for node in self.cases if node not in self.cluster.row]:
            self._retract(self.cases.pop(node), now, f"{node} was removed from the fleet", ())

    def witness_stalled(self, seconds: float, now: float) -> None:
        self.shift(seconds, now)
        self._stopped_t = {node: min(t + seconds, now) for node, t in self._stopped_t.items()}

    def shift(self, seconds: float, now: float) -> None:
        """Shorten all silences by `seconds` in which this witness could not receive heartbeats."""
        for case in self.cases.values():
            case.since, case.base = min(case.since + seconds, now), min(case.base + seconds, now)

    # --- time ---

    def advance(self, now: float) -> None:
        """Judge the nodes whose time has come."""
        limit = False
        while self._checks and self._checks[0][0] <= now:
            due, node = heappop(self._checks)
            case = self.cases.get(node)
            if case is not None and case.due == due:
                limit = limit or now >= case.since + self.policy.hard_limit_seconds
                limit = limit or due in self._maintenance_limits(case)[1:]
                self.judge(case, now)
        if limit:
            self.rules.silence_past_limit(now)

    def next_due(self) -> float:
        """Return when `advance` has something to do; infinity if never."""
        return self._checks[0][0] if self._checks else inf

    def _set_due(self, case: SilenceCase, now: float) -> None:
        """Schedule the next time at which the verdict may change without a signal."""
        limits = (
            case.next_probe,
            case.since + self.policy.hard_limit_seconds,
            case.base + self.policy.hard_limit_seconds,
            case.base + self._hung_after(case),
            self._jobs_hang_t(case),
            *self._maintenance_limits(case),
            case.opened + HOLD_SECONDS,
            case.opened + PROBE_ANSWER_SECONDS,
            *(
                state.hang_clock_start_t + self._proof_seconds(state) + PROOF_MARGIN_SECONDS
                for state in self.cluster.running_on(case.node)
            ),
        )
        due = min(limit for limit in limits if limit > now)
        if due != case.due:
            case.due = due
            heappush(self._checks, (due, case.node))

    def _maintenance_limits(self, case: SilenceCase) -> list[float]:
        """Return the times of both shares; none if no scheduler is waited for."""
        if self.cluster.drained is None or self.cluster.running_on(case.node):
            return []
        shares = (MAINTENANCE_SHARE, COMMON_CAUSE_SHARE)
        return [case.since + share * self.policy.hard_limit_seconds for share in shares]

    def _proof_seconds(self, state: JobState) -> float:
        """Return how long after its last progress a job proves that its nodes work."""
        return max(
            self.policy.heartbeat_timeout, self.policy.hang_steps * (state.steps.value or 0.0)
        )

    def _jobs_hang_t(self, case: SilenceCase) -> float:
        """Return when the node's jobs no longer wait for it by their own `hang_seconds`.

        That is infinity if one has no such limit, or is in a phase to which it does not apply: the
        node is taken from all its jobs.
        """
        ends = []
        for state in self.cluster.running_on(case.node):
            own = self.policy.jobs.get(state.name)
            trains = state.stepping and state.phase in (None, "train", "data")
            if own is None or own.hang_seconds is None or not trains:
                return inf
            ends.append(max(case.base, state.last_progress_t) + own.hang_seconds)
        return max(ends, default=inf)

    def _hung_after(self, case: SilenceCase) -> float:
        seconds = self.policy.hung_after_seconds
        for state in self.cluster.running_on(case.node):
            own = self.policy.jobs.get(state.name)
            if own is not None and own.hang_seconds is not None:
                seconds = own.hang_seconds
            elif own is not None and own.hung_after_seconds is not None:
                seconds = own.hung_after_seconds
            if (usual := state.steps.value) is not None:
                seconds = max(seconds, self.policy.hung_after_steps * usual)
        return seconds + max(0.0, case.since + UNSEEN_SECONDS - case.base)

    # --- the judgement ---

    def judge(self, case: SilenceCase, now: float) -> None:
        """Judge a silent node by all that is known of it, and update the suspicion."""
        case.judged_t = now
        if (request := self.probing.ask(case, now)) is not None:
            self._request(request)
        self._set_due(case, now)
        found = classify(self._facts(case, now))
        case.is_lost = found.sure and found.fault == "node.lost"
        if found.sure and (why := self._hold(case, found, now)) is not None:
            found = SilenceVerdict(
                found.fault, False, f"{found.reason}; {why}", "held", "watch", found.evidence
            )
        if case.fault and case.fault != found.fault:
            self._retract(
                case, now, f"it is {found.fault}: {found.reason}", found.evidence, keep=found.fault
            )
        case.fault = found.fault
        text = f"silent since {now - case.since:.1f} s (last seq {case.seq})"
        silence = case_evidence(case, now, "heartbeat", "neutral", text)
        old = self.suspicions.find(found.fault, Subject(node=case.node), case.incarnation)
        same = old is not None and (old.sure, old.reason_code) == (found.sure, found.code)
        evidence = found.evidence if same else (silence, *found.evidence)
        details = VoteDetails(
            silence=True,
            last_seq=case.seq,
            silent_since=case.since,
            dead_ranks=self._dead_ranks(case),
        )
        self.suspicions.suspect(
            found.fault,
            Subject(node=case.node),
            now=now,
            incarnation=case.incarnation,
            sure=found.sure,
            decisive=True,
            evidence=evidence,
            reason=found.reason,
            reason_code=found.code,
            response=found.response,
            details=details,
        )

    def _hold(self, case: SilenceCase, found: SilenceVerdict, now: float) -> str | None:
        if case.is_restarting and found.fault == "agent.lost":
            return "it may be starting again"
        if case.may_be_maintained and (case.is_stopped or found.fault == "agent.lost"):
            return "its scheduler may still report a maintenance"
        return self.holds(case, now)

    def _dead_ranks(self, case: SilenceCase) -> dict[str, list[int]]:
        return {
            state.key: list(state.node_ranks[case.node])
            for state in self.cluster.running_on(case.node)
        }

    def _facts(self, case: SilenceCase, now: float) -> SilenceFacts:
        alive = self._sign_of_life(case, now)
        case.is_alive = alive is not None
        answers = self.probing.answers(case, now)
        case.answered = any(answer not in UNANSWERED for answer in answers.values())
        case.unanswered = "none" in answers.values() and not case.answered
        is_young = now < case.since + self.policy.hard_limit_seconds
        case.may_be_maintained = any(now < t for t in self._maintenance_limits(case)[:1])
        # A witness that restarts together with an agent has missed the announcement of its stop.
        case.is_restarting = is_young and (case.lacks_agent_only or case.since <= self._recalled_t)
        # After a sign of life the silence counts from there, not from the last heartbeat.
        hard = now >= (case.since if case.is_alive else case.base) + self.policy.hard_limit_seconds
        return SilenceFacts(
            case=case,
            now=now,
            alive=alive,
            answers=answers,
            peer_errors=self._peer_errors_about(case, now),
            hardware=self._hardware_evidence(case, now),
            jobs=self.cluster.running_on(case.node),
            hung_after=self._hung_after(case),
            hard=hard,
            jobs_hang=now >= self._jobs_hang_t(case),
        )

    # --- evidence ---

    def _sign_of_life(self, case: SilenceCase, now: float) -> Evidence | None:
        """Return evidence that a job of the node continued after the last heartbeat.

        It is valid as long as the job continues.
        """
        for state in self.cluster.running_on(case.node):
            life = state.life_of(case.node)
            if life <= case.since:
                continue
            # The silence counts from here; a job that makes no progress now proves no more than
            # that.
            case.base = max(case.base, life)
            if now - state.hang_clock_start_t > self._proof_seconds(state):
                continue
            # A transport error after the job's last step outweighs it.
            if any(
                when > state.hang_clock_start_t
                for when, reporter, _ in self.peer_errors.get(case.node, ())
                if reporter != case.node
            ):
                continue
            return Evidence(
                t=now,
                kind="step",
                subject=Subject(job=state.key, node=case.node),
                effect="veto",
                layer="application",
                text=f"step {state.step} of {state.name} began and ended after {case.node} went "
                "silent",
            )
        return None

    def _peer_errors_about(self, case: SilenceCase, now: float) -> tuple[Evidence, ...]:
        peer_errors = self.peer_errors.get(case.node, ())
        return tuple(
            confirmation(when, "collective_error", Subject(node=reporter), text)
            for when, reporter, text in peer_errors
            if when >= case.base - PEER_ERROR_LEAD_SECONDS and reporter != case.node
        )

    def _hardware_evidence(self, case: SilenceCase, now: float) -> Evidence | None:
        report = self.hardware.get(case.node)
        if report is None or report[0] < case.base - PEER_ERROR_LEAD_SECONDS * 10:
            return None
        return case_evidence(case, now, report[1], "confirm", report[2])

    def newest_complaint(self, node: str) -> float:
        """Return when another node last lost its transport to this one, or NEVER."""
        return max(
            (when for when, reporter, _ in self.peer_errors.get(node, ()) if reporter != node),
            default=NEVER,
        )

    def _retract(
        self,
        case: SilenceCase,
        now: float,
        reason: str,
        evidence: tuple[Evidence, ...],
        keep: str = "",
    ) -> None:
        for fault in FAULTS_OF_SILENCE:
            if fault != keep:
                self.suspicions.retract(
                    vote_key(fault, Subject(node=case.node), case.incarnation),
                    now,
                    reason,
                    evidence,
                )

    def has_silent_node(self, state: JobState) -> bool:
        """Return whether a node of a job is silent."""
        return any(node in state.node_ranks for node in self.cases)

    def is_unseen(self, state: JobState, now: float) -> bool:
        """Return whether all agents that report a job's steps are silent, also in a maintenance."""
        since = now - self.policy.heartbeat_timeout
        arrivals = self.arrivals
        return bool(state.node_ranks) and all(
            row is not None and arrivals.count[row] > 0 and arrivals.last[row] < since
            for row in map(self.cluster.row.get, state.node_ranks)
        )

    def most_lost_peer(self, state: JobState, seconds: float, now: float) -> str | None:
        """Return the node that most transport errors of a job in the last `seconds` involve."""
        peer_errors = [
            (reporter, node)
            for node, errors in sorted(self.peer_errors.items())
            for when, reporter, _ in errors
            if node in state.node_ranks and now - when <= seconds
        ]
        return most_reported(peer_errors)

    def age(self, node: str, now: float) -> float | None:
        """Return the seconds for which a node has been silent, or None if it is not suspected."""
        case = self.cases.get(node)
        return now - case.since if case is not None else None
