"""Judge the NVLink 5 errors of all nodes of a domain together.

When a link or a GPU fails, each GPU that was sending to it loses packets. It logs a nonfatal error,
and the driver ends its processes (Xid 45). Such echoes show nothing about their own node.
Source: NVIDIA's Xid catalog, WORKFLOW_NVLINK5_ERR.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from math import inf
from typing import Final

from detectors.core.cluster.engine_memory import EngineMemory, KnownNvlinkFault
from detectors.core.cluster.gpu_index import Gpu
from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.rules.base import Rule, RuleContext
from outrider.catalogue.codes import CodeMeaning
from outrider.incidents import Evidence, VoteDetails, confirmation
from outrider.signals import Subject

NVLINK5_XIDS: Final = range(144, 151)
#: The error of a GPU's own link or its firmware, also where the line has no link's number.
LINK_DOWN: Final = 149
#: All lines of one fault come within this time, seconds; most of them within the second one.
ECHO_SECONDS: Final = 30.0
SETTLE_SECONDS: Final = 3.0
#: So many nodes whose own links fail at once share a switch.
FABRIC_NODES: Final = 3
#: A job that stops later has another reason, seconds.
STOP_SECONDS: Final = 120.0
#: A fault is over so long after its last line, or the last state that it explains, seconds.
LASTS_SECONDS: Final = 600.0
#: The driver's recovery action that is about the IMEX domain, and not about the GPU.
RECOVER_IMEX: Final = 5
#: The Xid of a program that has read poisoned data, which a lost packet also is.
_CONTAINED: Final = 94
_EVIDENCE_MAX: Final = 8


def is_own_error(reading: CodeMeaning, link: int | None) -> bool:
    """Return whether a line reports that an NVLink 5 of its own GPU has failed."""
    code = reading.code.code
    is_fatal = code in NVLINK5_XIDS and reading.response == "restart"
    return is_fatal and (link is not None or code == LINK_DOWN or bool(reading.code.overridden))


def fabric_text(failed: Collection[str], nodes: Collection[str]) -> str:
    """Return why a fabric is blamed. `failed`: those of the nodes whose own links have failed."""
    if len(failed) >= FABRIC_NODES:
        return f"NVLinks of {len(failed)} nodes have failed at once: check their NVLink switches"
    whose, advice = f"{len(nodes)} nodes", "check the NVLink switches and the domain's other nodes"
    if len(nodes) == 1:
        whose = min(nodes)
        advice = (
            "if it has its own switches (HGX), read its fabric manager's log, and reboot it if "
            f"collectives still hang; in a rack such as NVL72, {advice}"
        )
    return f"GPUs of {whose} have lost NVLink packets, and none reports a failed link: {advice}"


def domain_subject(cluster: ClusterState, node: str) -> Subject | None:
    """Return a node's NVLink domain; if that is unknown, its rack."""
    name = cluster.nvlink.of(node) or cluster.node[node].rack
    return Subject(rack=name) if name else None


def suspect_imex(rule: Rule, node: str, piece: Evidence) -> None:
    """Report that a node's driver asks for a recovery of its IMEX domain."""
    domain = domain_subject(rule.cluster, node)
    rule.suspicions.suspect(
        "node.fabric",
        domain or Subject(node=node),
        now=piece.t,
        evidence=(piece,),
        reason="the driver asks for a recovery of the IMEX domain: check nvidia-imex on its nodes",
        reason_code="imex",
        culprit="switch" if domain else None,
        response="page",
        repair="investigate",
        decisive=False,
        lasts=LASTS_SECONDS,
    )


@dataclass(slots=True)
class _Burst:
    """The errors of one domain that follow each other closely.

    Attributes:
        causes: nodes with a fault of their own; `failed`: those where that is a link.
        verdicts: the driver's requests for a reset, which count if no other node is involved.
        unproven: nodes whose requests have counted.
        showing: GPUs whose states it explains; `shown_t`: when a peer's was last read.
    """

    first_t: float
    last_t: float
    echoes: set[str] = field(default_factory=set)
    causes: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    verdicts: dict[tuple[Gpu, str], Callable[[float], None]] = field(default_factory=dict)
    unproven: set[str] = field(default_factory=set)
    showing: set[Gpu] = field(default_factory=set)
    shown_t: float = -inf
    jobs: set[str] = field(default_factory=set)
    evidence: list[Evidence] = field(default_factory=list)
    has_stopped_job: bool = False
    is_settled: bool = False

    @property
    def culprits(self) -> Collection[str]:
        """The nodes to blame; none: the fabric."""
        return () if len(self.failed) >= FABRIC_NODES else sorted(self.causes)


class NvlinkErrors(Rule):
    """Takes the lines that are about a fabric from the rule for Xids.

    Args:
        drop_case: retracts the failed links of a node since a time, now and with a reason.
    """

    def __init__(
        self, context: RuleContext, drop_case: Callable[[str, float, float, str], None]
    ) -> None:
        super().__init__(context)
        self._drop_case = drop_case
        self._bursts: dict[Subject, _Burst] = {}
        #: Node -> when it last wrote a nonfatal error, or any echo that was old on arrival.
        self._lossy_t: dict[str, float] = {}

    def takes(
        self,
        gpu: Gpu,
        reading: CodeMeaning,
        link: int | None,
        piece: Evidence,
        *,
        written_t: float,
        follows: int | None,
        read_later: Callable[[float], None],
    ) -> bool:
        """Return whether an Xid is no evidence against its node, at least for now.

        Args:
            written_t: when the driver wrote the line, which may be long before it arrives.
            follows: the code that an Xid 45 names, unless that is a known fault of the node.
            read_later: has the line judged for its node after all.
        """
        node, now, code = gpu.node, piece.t, reading.code.code
        is_lossy = self._is_lossy(node, written_t)
        is_link = is_own_error(reading, link) or (follows == LINK_DOWN and not is_lossy)
        is_lost = reading.fault == "gpu.fallen_off_bus"
        is_fabric = code in NVLINK5_XIDS or follows in NVLINK5_XIDS
        is_old = now - written_t > LASTS_SECONDS  # its burst is over, and it is no part of another
        if is_fabric and not is_link and (is_old or (not follows and reading.response == "ignore")):
            self._lossy_t[node] = written_t
        is_verdict = reading.role == "verdict" and not reading.recovered
        if is_old:
            return not is_link and (is_fabric or (is_lossy and (is_verdict or code == _CONTAINED)))
        if is_lost or is_fabric:
            self._continue_burst(node, written_t, now, is_cause=is_link or is_lost)
        if is_link or is_lost:
            return self._note_cause(gpu, piece, is_link=is_link)
        burst = self._recent(node, now)
        is_poison = code == _CONTAINED and (node not in burst.causes if burst else is_lossy)
        if is_poison or follows in NVLINK5_XIDS or (is_fabric and reading.response == "restart"):
            self._note_echo(gpu, piece)
            return True
        return is_verdict and self._takes_verdict(gpu, piece, read_later, is_lossy=is_lossy)

    def takes_reset_line(
        self, gpu: Gpu, piece: Evidence, *, written_t: float, read_later: Callable[[float], None]
    ) -> bool:
        """Return whether a call that was refused until a reset is no evidence against its node.

        The driver logs that for as long as the state lasts. Arguments: as in `takes`.
        """
        is_lossy = self._is_lossy(gpu.node, written_t)
        if piece.t - written_t > LASTS_SECONDS:
            return is_lossy
        burst = self._bursts.get(self._domain(gpu.node))
        if burst and gpu.node not in burst.culprits and self.explains_state(gpu, piece.t):
            return True
        return self._takes_verdict(gpu, piece, read_later, is_lossy=is_lossy)

    def may_be_echo(self, node: str) -> bool:
        """Return whether a node is blamed only because no other of its domain has reported yet."""
        burst = self._bursts.get(self._domain(node))
        return bool(
            burst and self.cluster.nvlink.of(node) and node in burst.unproven - burst.failed
        )

    def _takes_verdict(
        self, gpu: Gpu, piece: Evidence, read_later: Callable[[float], None], *, is_lossy: bool
    ) -> bool:
        node, now = gpu.node, piece.t
        burst = self._recent(node, now)
        is_peer = (
            node not in burst.culprits and (is_lossy or node in burst.echoes) if burst else is_lossy
        )
        if not is_peer:
            return False
        if len(self.cluster.row) == 1 or (burst and burst.is_settled and self._is_alone(burst)):
            self._note_cause(gpu, piece, is_link=False)
            self._burst(node, now).unproven.add(node)
            return False
        self._note_echo(gpu, piece).verdicts[gpu, piece.kind] = read_later
        return True

    def culprits_of(self, node: str, now: float) -> Collection[str]:
        """Return the nodes whose faults a node has just echoed."""
        burst = self._recent(node, now)
        return burst.culprits if burst and node in burst.echoes else ()

    def explains_state(self, gpu: Gpu, now: float) -> bool:
        """Return whether a GPU's bad state is part of its domain's fault; that prolongs it."""
        burst = self._bursts.get(self._domain(gpu.node)) if self._bursts else None
        if not (burst and burst.echoes and (burst.culprits or len(burst.echoes) > 1)):
            return False
        if now - burst.last_t <= (LASTS_SECONDS if gpu.node in burst.echoes else STOP_SECONDS):
            burst.showing.add(gpu)
            if not burst.evidence:  # it was recalled, and this shows that it lasts
                self.wake_at(now)
        if gpu in burst.showing and gpu.node not in burst.culprits:
            burst.shown_t = now
        return gpu in burst.showing

    def remember(self, memory: EngineMemory) -> None:
        memory.nvlink_domains.update(self.cluster.nvlink.reported())
        for burst in self._bursts.values():
            if burst.showing:
                nodes = (burst.echoes, burst.causes, burst.failed)
                memory.nvlink_faults.append(KnownNvlinkFault(*map(sorted, nodes)))

    def recall(self, memory: EngineMemory, now: float) -> None:
        """Let the faults explain the states that remain, but no new lines."""
        ended_t = now - 2 * ECHO_SECONDS
        for node, name in (memory.nvlink_domains | self.cluster.nvlink.reported()).items():
            if node in self.cluster.row:
                self.cluster.nvlink.note(node, name)
        for known in memory.nvlink_faults:
            nodes = set(known.echoes), set(known.causes), set(known.failed)
            burst = _Burst(ended_t, ended_t, *nodes)
            self._bursts.setdefault(self._domain(known.echoes[0]), burst)
            self.wake_at(now)

    def job_stalled(self, job: str, now: float, text: str) -> None:
        if self._bursts and (state := self.cluster.jobs.get(job)):
            self.note_stop(state, confirmation(now, "step", Subject(job=job), text))

    def _is_lossy(self, node: str, written_t: float) -> bool:
        return abs(written_t - self._lossy_t.get(node, -inf)) <= ECHO_SECONDS

    def _domain(self, node: str) -> Subject:
        jobs = (Subject(job=state.key) for state in self.cluster.latest_on(node))
        return domain_subject(self.cluster, node) or next(jobs, Subject(node=node))

    def _recent(self, node: str, now: float) -> _Burst | None:
        burst = self._bursts.get(self._domain(node)) if self._bursts else None
        return burst if burst and now - burst.last_t <= ECHO_SECONDS else None

    def _continue_burst(self, node: str, written_t: float, now: float, *, is_cause: bool) -> None:
        """Let a late line join its burst: it was written then, or is the cause that was missing."""
        burst = self._bursts.get(self._domain(node))
        if burst is not None and ECHO_SECONDS < now - burst.last_t <= LASTS_SECONDS:
            was_missing = is_cause and burst.causes <= burst.unproven
            if was_missing or written_t - burst.last_t <= ECHO_SECONDS:
                burst.last_t = now

    def _burst(self, node: str, now: float) -> _Burst:
        burst = self._bursts[self._domain(node)] = self._recent(node, now) or _Burst(now, now)
        burst.last_t = now
        self.wake_at(now + LASTS_SECONDS)
        return burst

    def _note_echo(self, gpu: Gpu, piece: Evidence) -> _Burst:
        burst = self._burst(gpu.node, piece.t)
        if gpu.node not in burst.echoes and len(burst.evidence) < _EVIDENCE_MAX:
            burst.evidence.append(piece)
        burst.echoes.add(gpu.node)
        self.wake_at(max(piece.t, burst.first_t + SETTLE_SECONDS))
        if job := self.cluster.rank_on(gpu.node, gpu.index, gpu.uuid).job:
            burst.jobs.add(job)
        return burst

    def _note_cause(self, gpu: Gpu, piece: Evidence, *, is_link: bool) -> bool:
        """Note a fault of a node. Return whether it is one of so many that it is the fabric's."""
        node, now = gpu.node, piece.t
        burst = self._burst(node, now)
        is_reported = burst.is_settled and not burst.culprits
        burst.causes.add(node)
        if is_link:
            burst.failed.add(node)
            for other in sorted(burst.unproven - burst.failed):
                burst.causes.discard(other)
                self._drop_case(other, burst.first_t, now, f"it follows from a fault of {node}")
        if burst.culprits and is_reported:
            why = f"it follows from a fault of {node}"
            self.suspicions.retract_subject("gpu.nvlink", self._domain(node), now, why)
        if burst.culprits or not is_link:
            return False
        self._note_echo(gpu, piece)
        burst.echoes |= burst.failed
        for other in sorted(burst.failed):
            self._drop_case(other, burst.first_t, now, fabric_text(burst.failed, ()))
        return True

    def note_stop(self, state: JobState, piece: Evidence) -> bool:
        """Return whether a fabric has stopped a job, and ask for a restart.

        The incident of errors from before this attempt may be closed, and would restart nothing.
        """
        for subject, burst in self._bursts.items():
            known = self.suspicions.find("gpu.nvlink", subject)
            since = known.since if known and known.verdict == "faulty" else burst.first_t
            is_hit = since >= state.attempt_start_t and not state.node_ranks.keys().isdisjoint(
                burst.echoes
            )
            went_on = state.last_progress_t > burst.last_t + SETTLE_SECONDS
            if is_hit and not (burst.culprits or went_on or piece.t > burst.last_t + STOP_SECONDS):
                if state.key not in burst.jobs or not burst.has_stopped_job:
                    burst.evidence.append(piece)
                burst.jobs.add(state.key)
                burst.has_stopped_job = True
                self._report(subject, burst, piece.t)
                return True
        return False

    def advance(self, now: float) -> None:
        """Blame the fabrics in which no node has turned out to be the cause."""
        for subject, burst in list(self._bursts.items()):
            if now < (due := burst.first_t + SETTLE_SECONDS):
                self.wake_at(due)
                continue
            burst.is_settled = True
            verdicts, burst.verdicts = burst.verdicts, {}
            for read in verdicts.values() if self._is_alone(burst) else ():
                read(now)
            if now < (due := max(burst.last_t, burst.shown_t) + LASTS_SECONDS):
                self._report(subject, burst, now)
                self.wake_at(due)
            elif self.thresholds.is_ongoing:
                self.suspicions.retract_subject("gpu.nvlink", subject, now, "no more errors come")
                del self._bursts[subject]

    def _report(self, subject: Subject, burst: _Burst, now: float) -> None:
        if burst.is_settled and not burst.culprits and (burst.evidence or burst.showing):
            self.suspicions.suspect(
                "gpu.nvlink",
                subject,
                now=now,
                evidence=tuple(burst.evidence),
                reason=fabric_text(burst.failed, burst.echoes),
                reason_code="fabric_errors",
                response="restart" if burst.has_stopped_job else "page",
                culprit="switch",
                repair="investigate",
                decisive=False,
                details=VoteDetails(jobs=sorted(burst.jobs) or None),
            )

    def _is_alone(self, burst: _Burst) -> bool:
        """Return whether one node is involved. Saved logs may lack others, or have other clocks."""
        return self.thresholds.sees_nodes and len(burst.echoes | burst.causes) == 1
