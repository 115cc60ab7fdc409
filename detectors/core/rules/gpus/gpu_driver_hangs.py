"""Detect GPU driver hangs: stuck calls, blocked tasks, and ranks that exit on a suspect GPU."""

from collections.abc import Callable, Mapping

from detectors.core.cluster.gpu_index import Gpu, GpuIndex
from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import ExitCause, Handler, Rule, RuleContext
from outrider.incidents import Evidence, VoteDetails, confirmation
from outrider.signals import DriverCallPayload, Signal, Subject

#: A driver call that takes longer is stuck; the slowest healthy ones (a first NVML init with 8
#: GPUs) take some seconds.
CALL_SECONDS = 10.0
#: A call that is stuck for less long is only shown while nothing else is wrong: a driver under load
#: answers late.
CALL_SURE_SECONDS = 30.0
#: Faults of a GPU that end the rank on it, and the maximum age of the suspicion at that time.
ENDS_RANKS, FRESH_SECONDS = ("gpu.ecc_contained", "gpu.nvlink", "gpu.missing"), 120.0
#: Suspicions expire this long after the last report; those of a driver that hangs after three times
#: as long.
LASTS_SECONDS = 300.0


class GpuDriverRule(Rule):
    """The rule for the GPU driver of one witness.

    Args:
        gpus: the identities of the GPUs.
        odd_one: returns a text if a GPU idles while its peers spin in a collective, else None.
    """

    explains_stalls = ("driver_call", "kernel")

    def __init__(
        self, context: RuleContext, gpus: GpuIndex, odd_one: Callable[[Gpu, float], str | None]
    ) -> None:
        super().__init__(context)
        self.gpus = gpus
        self._find_outlier = odd_one
        #: Node -> its GPUs with a driver call that does not return -> (since when, call).
        self.stuck: dict[str, dict[Gpu, tuple[float, str]]] = {}
        #: node -> kernel message about a task that hangs in the GPU driver: (when, text).
        self.hung_tasks: dict[str, tuple[float, str]] = {}

    def reads(self) -> Mapping[str, Handler]:
        return {"driver_call": self._driver_call}

    def _driver_call(self, signal: Signal, payload: DriverCallPayload, now: float) -> None:
        """Handle a call into the driver that has not returned yet."""
        gpu = self.gpus.find(signal, payload)
        if gpu is None or not isinstance(signal.value, int | float):
            self.cluster.count("reading of an unknown card")
            return
        if signal.value < CALL_SECONDS:
            if self.stuck.get(gpu.node, {}).pop(gpu, None) is not None:
                self.suspicions.retract_subject(
                    "gpu.driver_hang", gpu.key(), now, "the driver answers again"
                )
            return
        self.stuck.setdefault(gpu.node, {})[gpu] = (now - float(signal.value), payload.call)
        self._judge_node(gpu.node, now, ())

    def blocked_task(self, node: str, seconds: int, piece: Evidence, now: float) -> None:
        """Handle a task that the kernel reports as blocked for `seconds` in the GPU driver."""
        self.hung_tasks[node] = (now, piece.text)
        if self.stuck.get(node):
            self._judge_node(node, now, ())
        else:
            self._hung(node, now, ())

    def node_repaired(self, node: str, now: float) -> None:
        """Forget a task that hung before its node was returned to service."""
        if self.hung_tasks.pop(node, None) is not None:
            reason = f"{node} was returned to service"
            self.suspicions.retract_subject("gpu.driver_hang", Subject(node=node), now, reason)

    def job_stalled(self, job: str, now: float, text: str) -> None:
        """Handle a stalled job: a GPU of it whose driver calls hang is the reason."""
        state = self.cluster.jobs.get(job)
        if state is None:
            return
        piece = confirmation(now, "step", Subject(job=job), text)
        known = {node for node, gpus in self.stuck.items() if gpus and node in state.node_ranks}
        for node in sorted(known):
            self._judge_node(node, now, (piece,))
        for node, (when, _) in sorted(self.hung_tasks.items()):
            if node in state.node_ranks and node not in known and now - when <= LASTS_SECONDS:
                self._hung(node, now, (piece,))

    def explain_exit(self, state: JobState, rank: int, text: str, now: float) -> ExitCause:
        """Return whether the rank's GPU was suspected already; the exit then confirms that."""
        node, index = self.cluster.slot_of(state, rank)
        piece = confirmation(now, "process_exit", Subject(job=state.key, rank=rank), text)
        gpu = self.gpus.at(node, index)
        if gpu is not None and gpu in self.stuck.get(node, ()):
            self._stuck(gpu, now, (piece,))
            return True
        if node in self.hung_tasks and now - self.hung_tasks[node][0] <= LASTS_SECONDS:
            self._hung(node, now, (piece,))
            return True
        keys = [Subject(node=node)] if gpu is None else [gpu.key(), Subject(node=node)]
        for fault, key in ((fault, key) for fault in ENDS_RANKS for key in keys):
            known = self.suspicions.find(fault, key)
            if (
                known is not None
                and known.verdict == "faulty"
                and known.response != "watch"
                and now - known.since <= FRESH_SECONDS
            ):
                self.suspicions.suspect(
                    fault,
                    known.subject,
                    key_subject=key,
                    now=now,
                    evidence=(piece,),
                    reason=known.reason,
                    reason_code=f"{known.reason_code}_and_exit",
                    decisive=known.decisive,
                    lasts=LASTS_SECONDS * 3,
                )
                return True
        return False

    def _hung(self, node: str, now: float, more: tuple[Evidence, ...]) -> None:
        """Suspect the driver of a node: a task hangs in it, on an unknown GPU."""
        when, text = self.hung_tasks[node]
        piece = confirmation(when, "kernel", Subject(node=node), text)
        self.suspicions.suspect(
            "gpu.driver_hang",
            Subject(node=node),
            now=now,
            evidence=(piece, *more),
            reason=f"a task of {node} hangs in the GPU driver",
            reason_code="hung_task",
            response="restart" if more else self.thresholds.hung_driver_response,
            culprit="node",
            lasts=LASTS_SECONDS * 3,
        )

    def _judge_node(self, node: str, now: float, more: tuple[Evidence, ...]) -> None:
        """Report each of a node's GPUs whose driver calls hang."""
        for gpu in self.stuck[node]:
            self._stuck(gpu, now, more)

    def _stuck(self, gpu: Gpu, now: float, more: tuple[Evidence, ...]) -> None:
        since, call = self.stuck[gpu.node][gpu]
        subject = gpu.subject()
        text = f"{call} has not returned for {now - since:.0f} s"
        pieces = [confirmation(now, "driver_call", subject, f"{call} does not return")]
        if gpu.node in self.hung_tasks:
            when, words = self.hung_tasks[gpu.node]
            pieces.append(confirmation(when, "kernel", Subject(node=gpu.node), words))
        if outlier := self._find_outlier(gpu, now):
            pieces.append(confirmation(now, "gpu_state", subject, outlier))
        known = self.suspicions.find("gpu.driver_hang", gpu.key())
        second = bool(more) or (known is not None and len(known.layers()) > 1)
        response = "restart" if second else "watch" if now - since < CALL_SURE_SECONDS else "drain"
        may_stop_jobs = response == "drain" and bool(self.cluster.jobs_on(gpu.node))
        self.suspicions.suspect(
            "gpu.driver_hang",
            self.cluster.gpu_subject(gpu),
            key_subject=gpu.key(),
            now=now,
            evidence=(*pieces, *more),
            reason=text,
            reason_code="stuck",
            response=response,
            decisive=True,
            details=VoteDetails(may_stop_jobs=may_stop_jobs or None),
            lasts=LASTS_SECONDS * 3,
        )
