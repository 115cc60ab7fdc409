"""Detect GPU faults from NVML status values: query errors and the state of the NVLink fabric.

Either pages the on-call person if it persists. If it makes the GPU unusable, a stall of the GPU's
job is the second layer of evidence.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from detectors.core.cluster.gpu_index import Gpu
from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Handler, Rule, RuleContext
from outrider.incidents import Evidence, Verdict, confirmation
from outrider.signals import GpuStatePayload, Signal, Subject

#: A suspicion ends by itself this long after its last reading.
LASTS_SECONDS: Final = 900.0
#: After a boot the fabric manager needs up to a few minutes to register all GPUs.
REGISTRATION_SECONDS: Final = 300.0
#: NVML's error that is a verdict of the driver; any other one may pass.
RESET_REQUIRED: Final = "reset_required"
#: States of the fabric in which traffic may still flow.
_SLOWER: Final = frozenset(
    {"degraded_bandwidth", "limited_capacity", "no_partition", "manager_disconnected"}
)
_CODES: Final = {"gpu.other": "nvml_error", "gpu.nvlink": "fabric", "node.fabric": "not_registered"}


@dataclass(slots=True)
class _Condition:
    """A state of one GPU. `stall`: the stall of a job that it explains."""

    since: float
    readings: int = 0
    text: str = ""
    stops_work: bool = True
    is_reported: bool = False
    stall: Evidence | None = None


class GpuStatusRule(Rule):
    """The rule for errors of NVML and the health of the fabric, of one witness."""

    def __init__(self, context: RuleContext) -> None:
        super().__init__(context)
        self._conditions: dict[tuple[str, Gpu], _Condition] = {}
        #: Job -> its stall, until it moves.
        self._stalls: dict[str, Evidence] = {}

    def reads(self) -> Mapping[str, Handler]:
        return {"gpu_state": self._state}

    def _state(self, signal: Signal, payload: GpuStatePayload, now: float) -> None:
        if not (payload.error or payload.fabric or self._conditions):
            return
        if (gpu := self.cluster.gpus.find(signal, payload)) is None:
            return
        readings = self.thresholds.gpu_readings
        if payload.error:
            text = f"NVML answers for the GPU with an error: {_join_names([payload.error])}"
            condition = self._note("gpu.other", gpu, text, now)
            if payload.error == RESET_REQUIRED or condition.readings >= readings:
                self._report("gpu.other", gpu, now)
        elif signal.source == "nvml":
            self._end("gpu.other", gpu, now)
        if payload.fabric is None:
            return
        if "not_registered" in payload.fabric:
            text = f"the GPUs of {gpu.node} have not been registered with the NVLink fabric"
            if now - self._note("node.fabric", gpu, text, now).since >= REGISTRATION_SECONDS:
                self._report("node.fabric", gpu, now)
            return
        self._end("node.fabric", gpu, now)
        if not payload.fabric:
            self._end("gpu.nvlink", gpu, now)
            return
        condition = self._note(
            "gpu.nvlink", gpu, f"its NVLink fabric: {_join_names(payload.fabric)}", now
        )
        condition.stops_work = not _SLOWER.issuperset(payload.fabric)
        if condition.readings >= readings:
            self._report("gpu.nvlink", gpu, now)

    def job_stalled(self, job: str, now: float, text: str) -> None:
        """Handle a stalled job: a GPU of it that cannot work is the reason."""
        self._stalls[job] = confirmation(now, "step", Subject(job=job), text)
        for (fault, gpu), condition in self._conditions.items():
            if condition.is_reported:
                self._report(fault, gpu, now)

    def job_advanced(self, state: JobState, now: float) -> None:
        if self._stalls:
            self._stalls.pop(state.key, None)

    def new_attempt(self, state: JobState, now: float) -> None:
        self._stalls.pop(state.key, None)

    def job_forgotten(self, state: JobState, now: float) -> None:
        self.new_attempt(state, now)

    def _note(self, fault: str, gpu: Gpu, text: str, now: float) -> _Condition:
        condition = self._conditions.setdefault((fault, gpu), _Condition(now))
        condition.readings += 1
        condition.text = text
        return condition

    def _report(self, fault: str, gpu: Gpu, now: float) -> None:
        condition = self._conditions[fault, gpu]
        subject = (
            Subject(node=gpu.node) if fault == "node.fabric" else self.cluster.gpu_subject(gpu)
        )
        if condition.stops_work and condition.stall is None:
            condition.stall = self._stalls.get(subject.job or "")
        known = self.suspicions.find(fault, _key(fault, gpu))
        if (
            known is not None
            and known.verdict is Verdict.FAULTY
            and known.response in ("drain", "restart")
            and known.reason_code != _CODES[fault]
        ):
            return  # an Xid has given more detail
        condition.is_reported = True
        piece = confirmation(now, "gpu_state", gpu.subject(), condition.text)
        self.suspicions.suspect(
            fault,
            subject,
            key_subject=_key(fault, gpu),
            now=now,
            evidence=(piece,) if condition.stall is None else (piece, condition.stall),
            reason=condition.text,
            reason_code=_CODES[fault],
            response="page" if condition.stall is None else "restart",
            repair="reset_gpu" if fault == "gpu.other" else None,
            decisive=False,
            lasts=LASTS_SECONDS,
        )

    def _end(self, fault: str, gpu: Gpu, now: float) -> None:
        condition = self._conditions.pop((fault, gpu), None)
        if condition is None or not condition.is_reported:
            return
        key = _key(fault, gpu)
        known = self.suspicions.find(fault, key)
        is_shared = any(_key(*other) == key for other in self._conditions if other[0] == fault)
        if known is not None and known.reason_code == _CODES[fault] and not is_shared:
            self.suspicions.retract_subject(fault, key, now, "NVML reports it as healthy again")


def _key(fault: str, gpu: Gpu) -> Subject:
    return Subject(node=gpu.node) if fault == "node.fabric" else gpu.key()


def _join_names(names: Iterable[str]) -> str:
    return ", ".join(names).replace("_", " ")[:200]
