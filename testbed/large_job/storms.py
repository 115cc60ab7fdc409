"""Signal storms: all nodes of a large job report at once to the leading witness.

The rules have seen every GPU, port and mount beforehand, so one that searches the fleet for each
signal shows as a cost that grows with the square of the job.
"""

from collections.abc import Callable, Iterable, Iterator
from random import Random
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from detectors.core.leader.council import Council
from detectors.core.witness.engine import Engine
from outrider.config.policy import Policy
from outrider.incidents import Action, Decision, Verdict, Vote, WitnessView
from outrider.model.fleet import Fleet, Job, Node
from outrider.signals import Signal, SignalData
from testbed.large_job.healthy import GPUS, NICS, HealthyNode, leaves

#: Gets a node, its number and the time, and yields what the node reports.
Report = Callable[[HealthyNode, int, float], Iterable[Signal]]
#: Time between two reports of a node, seconds.
ROUND_SECONDS: Final = 10
#: The reports of all nodes are spread over a second, in which the rules get the time so often.
TICKS: Final = 8


def _per_rank(kind: str, source: str, data: SignalData, **more: Any) -> Report:
    def report(node: HealthyNode, number: int, t: float) -> Iterator[Signal]:
        for rank in range(number * GPUS, (number + 1) * GPUS):
            yield node.signal(t, kind, source, data | {"attempt": 1}, job="llm", rank=rank, **more)

    return report


def _per_node(kind: str, source: str, data: SignalData, **more: Any) -> Report:
    return lambda node, _, t: [node.signal(t, kind, source, data, **more)]


def _per_gpu(data: SignalData) -> Report:
    return lambda node, _, t: (
        replace(signal, data=signal.data | data) for signal in node.gpu_states(t)
    )


def _xids(code: int) -> Report:
    return lambda node, _, t: (replace(gpu, t=t, kind="xid", value=code) for gpu in node.gpus)


def _growing(counter: str, rate: int) -> Report:
    return lambda node, _, t: (
        replace(signal, data={counter: int(rate * t)}) for signal in node.port_counters(t)
    )


def _rail(state: str) -> Report:
    return _per_node("link", "ports", {"state": state}, nic=NICS[0], port="1")


def _mount(error: str | None) -> Report:
    data = {"operation": "probe", "seconds": 30 if error else 0, "ok": not error, "error": error}
    return _per_node("storage", "storage", data, mount="/ckpt", server="nfs1")


def _blocked(waits_for: str) -> Report:
    data = {"event": "hung_task", "name": "python", "seconds": 120, "waits_for": waits_for}
    return _per_node("kernel", "kmsg", data)


def _step(number: int, loss: float = 2.0) -> Report:
    return _per_rank("step", "page", {"step_s": 10.0, "compute_s": 3.0, "loss": loss}, value=number)


def _silence(node: HealthyNode, number: int, t: float) -> Iterable[Signal]:
    """Report nothing; in this round the nodes send no heartbeats either."""
    return ()


def _healthy(node: HealthyNode, _: int, t: float) -> Iterator[Signal]:
    for signals in (node.gpu_states, node.links, node.port_counters, node.storage):
        yield from signals(t)


def _next_node_is_lost(node: HealthyNode, number: int, t: float) -> Iterable[Signal]:
    data = {"peer_node": f"node-{number ^ 1}", "device": NICS[0], "code": 12}
    return _per_rank("collective_error", "logs", data)(node, number, t)


_EXITS: Final = _per_rank("process_exit", "launcher", {}, value=1)
_TIMEOUTS: Final = _per_rank("collective_timeout", "logs", {"seq": 7, "op": "ALLREDUCE"})
#: Name -> what each node reports, one round after the other.
STORMS: Final[dict[str, tuple[Report, ...]]] = {
    "ranks end": (_EXITS,),
    "collectives time out": (_TIMEOUTS, _EXITS),
    "peers are lost": (_next_node_is_lost, _EXITS),
    "a rail goes down": (_rail("down"), _next_node_is_lost, _EXITS, _rail("up")),
    "the fabric pauses": (_growing("rx_prio3_pause", 5000),) * 3,
    "the fabric loses packets": (_growing("local_ack_timeout_err", 20),) * 3,
    "the file server hangs": (_mount("hang"), _blocked("storage"), _TIMEOUTS, _EXITS, _mount(None)),
    "tasks block in a file system": (_blocked("storage"), _TIMEOUTS, _EXITS),
    "tasks block in the driver": (_blocked("driver"), _TIMEOUTS, _EXITS),
    "calls of the driver hang": (
        _per_gpu({"util": 0, "power_w": 70.0}),
        _per_node("driver_call", "nvml", {}, gpu=0, value=60),
        _TIMEOUTS,
        _EXITS,
    ),
    "NVLinks fail": (_xids(74), _EXITS),
    "the fabric manager fails": (_per_gpu({"fabric": ["route_unhealthy"]}),) * 3
    + (_TIMEOUTS, _EXITS),
    "ranks crash": (
        _per_node("kernel", "kmsg", {"event": "segfault", "name": "python", "pid": 7}),
        _EXITS,
    ),
    "the file system is full": (_mount("ENOSPC"), _EXITS, _mount(None)),
    "the cooling fails": (_per_gpu({"sm_mhz": 900, "temp_c": 92, "throttle": ["hw_thermal"]}),) * 4,
    "a kernel has a bug": (_xids(13), _xids(31), _xids(43), _EXITS, _xids(45)),
    "Xids follow the exits": (_EXITS, _xids(74)),
    "the job is terminated": (_per_rank("process_exit", "launcher", {}, value=-15), _xids(45)),
    "nodes fall silent and return": (_silence, _silence, _healthy),
    "snapshots fail": (_per_rank("snapshot", "sdk", {"state": "failed"}, value=2),),
    "hosts run out of memory": (
        _per_node("kernel", "kmsg", {"event": "oom", "name": "python", "pid": 7}),
        _per_rank("process_exit", "launcher", {}, value=-9),
    ),
    "GPUs run out of memory": (
        _per_rank("rank_error", "sdk", {}, text="torch.OutOfMemoryError: CUDA out of memory."),
        _EXITS,
    ),
    "the loss is not a number": (_step(3, float("nan")), _step(4, float("nan"))),
    "the provider takes the nodes": (_per_node("reclaim", "provider", {}, value=120), _EXITS),
}


class StormSite:
    """Rules and council, which have seen a job train on healthy nodes.

    Attributes:
        faults: those that the witness has voted for.
        vote_bytes: the size of all these votes.
        actions: what the council has ordered or refused.
    """

    def __init__(self, nodes: int) -> None:
        chance = Random(0)  # noqa: S311
        self._nodes = [HealthyNode(f"node-{number}", chance) for number in range(nodes)]
        machines = tuple(
            Node(node=machine.name, gpus=GPUS, rack=f"r{number // 8}", nics=leaves(number))
            for number, machine in enumerate(self._nodes)
        )
        slots = tuple((machine.node, gpu) for machine in machines for gpu in range(GPUS))
        fleet = Fleet(nodes=machines, jobs=(Job(job="llm", slots=slots),))
        self._engine = Engine(fleet, Policy(), "w1", ("w1",))
        self._council = Council(fleet, Policy(mode="act"), ("w1",))
        self._now = 1000.0
        self._live_nodes = nodes
        self.faults: set[str] = set()
        self.vote_bytes = 0
        self.actions: list[Action] = []
        self.play((_healthy, _step(1), _step(2)))

    @property
    def open_incidents(self) -> int:
        """The number of incidents that are not over."""
        return len(self._council.open)

    def play(self, reports: Iterable[Report]) -> None:
        """Let all nodes make each report, and send their heartbeats."""
        for report in reports:
            self._live_nodes = 0 if report is _silence else len(self._nodes)
            self._second(report)
            self.wait(ROUND_SECONDS - 1)

    def wait(self, seconds: int) -> None:
        """Let the nodes send nothing but heartbeats."""
        for _ in range(seconds):
            self._second(None)

    def _second(self, report: Report | None) -> None:
        beat = {"seq": round(self._now), "boot": "b", "start": 1}
        for tick in range(TICKS):
            self._note(self._engine.advance(self._now))
            self._note(self._council.advance(self._now))
            for number in range(tick, self._live_nodes, TICKS):
                node = self._nodes[number]
                signals = report(node, number, self._now) if report else ()
                for signal in (node.signal(self._now, "heartbeat", "agent", beat), *signals):
                    self._note(self._engine.observe(signal, self._now))
            self._now += 1 / TICKS

    def _note(self, decisions: list[Decision]) -> None:
        for decision in decisions:
            if isinstance(decision, Vote | WitnessView):
                self._note(self._council.observe(decision, self._now))
            elif isinstance(decision, Action):
                self.actions.append(decision)
            if isinstance(decision, Vote) and decision.verdict is Verdict.FAULTY:
                self.faults.add(decision.fault)
                self.vote_bytes += len(msgspec.json.encode(decision))
