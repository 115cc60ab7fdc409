"""Detect GPU faults from status values: query errors, recovery actions and the NVLink fabric.

Each pages the on-call person if it persists. If it makes the GPU unusable, a stall of the GPU's job
is the second layer of evidence. A state that several nodes of an NVLink domain show is theirs.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from detectors.core.cluster.gpu_index import Gpu
from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Handler, Rule, RuleContext
from detectors.core.rules.gpus.nvlink_errors import (
    RECOVER_IMEX,
    NvlinkErrors,
    domain_subject,
    suspect_imex,
)
from outrider.catalogue.codes import recovery_wanted
from outrider.catalogue.faults import Repair, Response
from outrider.incidents import Evidence, Verdict, confirmation
from outrider.signals import GpuStatePayload, Signal, Subject

#: A suspicion ends by itself this long after its last reading.
LASTS_SECONDS: Final = 900.0
#: After a boot the fabric manager needs up to a few minutes to register all GPUs.
REGISTRATION_SECONDS: Final = 300.0
#: NVML's error that is a verdict of the driver; any other one may pass.
RESET_REQUIRED: Final = "reset_required"
_IMEX: Final = "the driver asks for a recovery of the IMEX domain"
#: States of the fabric in which traffic may still flow.
_SLOWER: Final = frozenset(
    {"degraded_bandwidth", "limited_capacity", "no_partition", "manager_disconnected"}
)
#: Reason code -> fault class.
_FAULTS: Final = {
    "nvml_error": "gpu.other",
    "recovery_action": "gpu.other",
    "fabric": "gpu.nvlink",
    "not_registered": "node.fabric",
}


class _State(NamedTuple):
    """What a reading shows.

    Attributes:
        readings, seconds: how long it must last.
        domain: what the node shares it with, if others show it too.
    """

    text: str
    readings: int = 1
    seconds: float = 0.0
    stops_work: bool = True
    response: Response = "page"
    repair: Repair | None = None
    domain: Subject | None = None


@dataclass(slots=True)
class _Condition:
    """A lasting state of one GPU. `stall`: the stall of a job that it explains."""

    state: _State
    since: float
    readings: int = 0
    is_reported: bool = False
    stall: Evidence | None = None


class GpuStatusRule(Rule):
    """The rule for what the driver says of a GPU, of one witness."""

    def __init__(self, context: RuleContext, fabrics: NvlinkErrors) -> None:
        super().__init__(context)
        self._fabrics = fabrics
        self._conditions: dict[tuple[str, Gpu], _Condition] = {}
        #: Domain -> node -> the number of its conditions that the domain may share.
        self._showing: dict[Subject, Counter[str]] = {}
        #: Node -> the GPU for which a state of its fabric is reported.
        self._first_of_node: dict[str, Gpu] = {}
        #: Job -> its stall, until it moves.
        self._stalls: dict[str, Evidence] = {}

    def reads(self) -> Mapping[str, Handler]:
        return {"gpu_state": self._state}

    def _state(self, signal: Signal, payload: GpuStatePayload, now: float) -> None:
        if payload.clique and signal.node in self.cluster.row:
            self.cluster.nvlink.note(str(signal.node), payload.clique[:80])
        if not (payload.error or payload.fabric or payload.recovery_action or self._conditions):
            return
        if (gpu := self.cluster.gpus.find(signal, payload)) is None:
            return
        if payload.error or signal.source == "nvml":
            self._follow("nvml_error", gpu, self._error(gpu, payload.error, now), now)
        if payload.recovery_action is not None:
            recovery = self._recovery(gpu, payload.recovery_action, now)
            self._follow("recovery_action", gpu, recovery, now)
        if (problems := payload.fabric) is None:
            return
        domain = domain_subject(self.cluster, gpu.node)
        if "not_registered" in problems:
            text = f"the GPUs of {gpu.node} have not been registered with the NVLink fabric"
            seconds = REGISTRATION_SECONDS if self.thresholds.is_ongoing else 0.0
            self._follow("not_registered", gpu, _State(text, 2, seconds, domain=domain), now)
            return
        self._follow("not_registered", gpu, None, now)
        state = _State(
            f"its NVLink fabric: {_join_names(problems)}",
            self.thresholds.gpu_readings,
            stops_work=not all(name in _SLOWER or name.startswith("unknown") for name in problems),
            repair="investigate" if "registration_failed" in problems else None,
            domain=domain,
        )
        is_new = ("fabric", gpu) not in self._conditions
        is_own = problems and not (is_new and self._fabrics.explains_state(gpu, now))
        self._follow("fabric", gpu, state if is_own else None, now)

    def _error(self, gpu: Gpu, error: str | None, now: float) -> _State | None:
        text = f"NVML answers for the GPU with an error: {_join_names([error or ''])}"
        if error == RESET_REQUIRED:
            response = self.thresholds.response_for_single_layer("drain")
            return self._request(gpu, _State(text, response=response, repair="reset_gpu"), now)
        return _State(text, self.thresholds.gpu_readings, repair="reset_gpu") if error else None

    def _recovery(self, gpu: Gpu, action: float, now: float) -> _State | None:
        if not action:
            return None
        if action == RECOVER_IMEX:
            state = _State(_IMEX, 2, domain=domain_subject(self.cluster, gpu.node))
            return self._request(gpu, state, now)
        response, repair = recovery_wanted(int(action))
        state = _State(
            f"the driver asks for a recovery of the GPU (action {action:.0f})",
            stops_work=False,
            response=self.thresholds.response_for_single_layer(response),
            repair=repair,
        )
        return self._request(gpu, state, now)

    def _request(self, gpu: Gpu, state: _State, now: float) -> _State | None:
        """Return a request of the driver as its domain may share it; None: a fault explains it."""
        if self._fabrics.explains_state(gpu, now):
            return None
        if not self.cluster.nvlink.of(gpu.node):
            return state
        # The other nodes are read before the second reading.
        return state._replace(readings=2, domain=domain_subject(self.cluster, gpu.node))

    def job_stalled(self, job: str, now: float, text: str) -> None:
        """Handle a stalled job: a GPU of it that cannot work is the reason."""
        self._stalls[job] = confirmation(now, "step", Subject(job=job), text)
        for (code, gpu), condition in self._conditions.items():
            if condition.is_reported:
                self._report(code, gpu, now)

    def job_advanced(self, state: JobState, now: float) -> None:
        if self._stalls:
            self._stalls.pop(state.key, None)

    def new_attempt(self, state: JobState, now: float) -> None:
        self._stalls.pop(state.key, None)

    def job_forgotten(self, state: JobState, now: float) -> None:
        self.new_attempt(state, now)

    def _follow(self, code: str, gpu: Gpu, state: _State | None, now: float) -> None:
        """Note a reading of one kind; None: it is healthy."""
        condition = self._conditions.get((code, gpu))
        before = condition.state.domain if condition else None
        if before != (domain := state.domain if state else None):
            self._count(domain, gpu.node, 1, now)
            self._count(before, gpu.node, -1, now)
        if state is None:
            self._end(code, gpu, now)
            return
        condition = self._conditions.setdefault((code, gpu), _Condition(state, now))
        condition.state = state
        condition.readings += 1
        if condition.readings >= state.readings and now - condition.since >= state.seconds:
            self._report(code, gpu, now)

    def _count(self, domain: Subject | None, node: str, change: int, now: float) -> None:
        if domain is None:
            return
        self._showing[domain] = self._showing.get(domain, Counter()) + Counter({node: change})
        if not self._showing[domain]:
            del self._showing[domain]
            self.suspicions.retract_subject(
                "node.fabric", domain, now, "all GPUs are healthy again"
            )

    def _report(self, code: str, gpu: Gpu, now: float) -> None:
        condition = self._conditions[code, gpu]
        state, fault = condition.state, _FAULTS[code]
        piece = confirmation(now, "gpu_state", gpu.subject(), state.text)
        if state.text == _IMEX:
            suspect_imex(self, gpu.node, piece)
            return
        if state.domain is not None and self._report_domain(state.domain, gpu, piece):
            self._retract(code, gpu, now, "other nodes of its NVLink domain show it too")
            return
        is_of_node = fault == "node.fabric"
        subject = Subject(node=gpu.node) if is_of_node else self.cluster.gpu_subject(gpu)
        if state.stops_work and condition.stall is None:
            condition.stall = self._stalls.get(subject.job or "")
        if code == "fabric" and condition.stall is None:
            first = self._conditions.get((code, self._first_of_node.get(gpu.node, gpu)))
            if first and first is not condition and first.state.text == state.text:
                return  # one incident for the GPUs of a node
            self._first_of_node[gpu.node] = gpu
        known = self.suspicions.find(fault, _key(code, gpu))
        if (
            known is not None
            and known.verdict is Verdict.FAULTY
            and known.response in ("drain", "restart")
            and known.reason_code != code
        ):
            return  # an Xid has given more detail
        condition.is_reported = True
        self.suspicions.suspect(
            fault,
            subject,
            key_subject=_key(code, gpu),
            now=now,
            evidence=(piece,) if condition.stall is None else (piece, condition.stall),
            reason=state.text,
            reason_code=code,
            response=state.response if condition.stall is None else "restart",
            repair=state.repair,
            decisive=False,
            lasts=LASTS_SECONDS,
        )

    def _report_domain(self, domain: Subject, gpu: Gpu, piece: Evidence) -> bool:
        """Suspect a domain if several of its nodes show a state, or did so; return whether."""
        known = self.suspicions.find("node.fabric", domain)
        count = len(self._showing[domain])
        if count < 2 and not (known and known.verdict is Verdict.FAULTY):
            return False
        self.suspicions.suspect(
            "node.fabric",
            domain,
            now=piece.t,
            evidence=(piece,),
            reason=f"{count} nodes of {domain.rack} at once, such as {gpu.node}: {piece.text}; "
            "check the NVLink switches, the fabric manager and IMEX",
            reason_code="whole_domain",
            response="page",
            culprit="switch",
            decisive=False,
            lasts=LASTS_SECONDS,
        )
        return True

    def _end(self, code: str, gpu: Gpu, now: float) -> None:
        condition = self._conditions.pop((code, gpu), None)
        if condition is None or not condition.is_reported:
            return
        if all(_key(*other) != _key(code, gpu) for other in self._conditions if other[0] == code):
            self._retract(code, gpu, now, "the driver reports it as healthy again")

    def _retract(self, code: str, gpu: Gpu, now: float, reason: str) -> None:
        known = self.suspicions.find(_FAULTS[code], _key(code, gpu))
        if known is not None and known.reason_code == code:
            self.suspicions.retract_subject(_FAULTS[code], _key(code, gpu), now, reason)


def _key(code: str, gpu: Gpu) -> Subject:
    return Subject(node=gpu.node) if code == "not_registered" else gpu.key()


def _join_names(names: Iterable[str]) -> str:
    return ", ".join(names).replace("_", " ")[:200]
