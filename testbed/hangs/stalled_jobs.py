"""Simulate the flight recorder dumps and Python stacks of the ranks of a stalled NCCL job.

Each rank runs a program of a few steps. Its host queues operations ahead of the device until the
queue is full or it reads a value. Its device has one stream for kernels and one for each process
group. A collective ends when all members have started it, a send or receive when the other end has.
After one rank is stopped, everything else runs until nothing moves.

Sources: ProcessGroupNCCL.cpp (`collective`, `pointToPoint`, `endCoalescing`, `workEnqueue`) and
FlightRecorderDetail.hpp of PyTorch 2.13, and dumps of 2.14, for the dumps; `Schedule1F1B` and
`_batch_p2p` for pipelines; `FSDPParamGroup` for the order of gathers and reductions. The CUDA
events are where `outrider.sdk.watch.compute_timer` puts them. No rule is consulted.
"""

import contextlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from outrider.protocol.device_position import DevicePosition
from testbed.hangs.model import ParallelLayout

Style = Literal["ddp", "fsdp2", "pipeline"]
#: How a device stops in an operation: `finished` if the other members still complete it.
DeviceStop = Literal["stuck", "finished"]
#: A CUDA event of the SDK lies before an operation's wait, after it, or after the operation.
_Moment = Literal["reached", "started", "completed"]
STEPS: Final = 4
_TORCH: Final = "/venv/lib/python3.11/site-packages/torch"
_MAIN: Final = ("/job/train.py", "main")
_FORWARD: Final = (("/job/model.py", "forward"), (f"{_TORCH}/nn/modules/module.py", "_call_impl"))
_SCHEDULE: Final = ((f"{_TORCH}/distributed/pipelining/schedules.py", "_step_microbatches"),)
#: Location -> file and function of its frames, the innermost first.
STACKS: Final[dict[str, tuple[tuple[str, str], ...]]] = {
    "load": (
        ("/usr/lib/python3.11/selectors.py", "select"),
        ("/usr/lib/python3.11/multiprocessing/connection.py", "wait"),
        ("/usr/lib/python3.11/multiprocessing/queues.py", "get"),
        (f"{_TORCH}/utils/data/dataloader.py", "_try_get_data"),
        (f"{_TORCH}/utils/data/dataloader.py", "__next__"),
    ),
    "forward": ((f"{_TORCH}/nn/modules/linear.py", "forward"), *_FORWARD),
    "backward": ((f"{_TORCH}/autograd/graph.py", "_engine_run_backward"),),
    "optimizer": ((f"{_TORCH}/optim/adam.py", "_multi_tensor_adam"),),
    "communicate": ((f"{_TORCH}/distributed/distributed_c10d.py", "all_reduce"),),
    "read": (("/job/train.py", "item"),),
    "sleep": (("/job/model.py", "sleep"), *_FORWARD),
    "lock": (("/usr/lib/python3.11/threading.py", "wait"), ("/job/metrics.py", "log")),
    "loop": _FORWARD,
    "save": ((f"{_TORCH}/serialization.py", "_save"), (f"{_TORCH}/serialization.py", "save")),
    "evaluate": (("/job/train.py", "item"), ("/job/train.py", "evaluate")),
    "compile": ((f"{_TORCH}/_inductor/codecache.py", "load_by_key_path"), *_FORWARD),
}


@dataclass(slots=True)
class Operation:
    """One thing that a host does.

    Attributes:
        location: a key of `STACKS`. `load` and `read` queue nothing.
        group: of a collective or transfer; empty: a kernel.
        name: as the recorder writes it.
        transfers: `send` or `recv`, each with the other rank.
        awaits: index of an operation for whose end the kernels' stream waits here.
        keys: shared with the operations of other ranks that must start before this one ends.
        events: of the SDK, each with whether the rank's compute follows it.
    """

    step: int
    location: str
    group: str = ""
    name: str = ""
    transfers: tuple[tuple[str, int], ...] = ()
    awaits: int | None = None
    seq: int = 0
    keys: list[tuple[object, ...]] = field(default_factory=list)
    events: list[tuple[_Moment, bool]] = field(default_factory=list)


class _Program:
    """Builds the operations of one rank."""

    def __init__(self, rank: int, groups: dict[str, list[int]], layout: ParallelLayout) -> None:
        self.operations: list[Operation] = []
        self.step = 0
        self._rank = rank
        self._groups = groups
        self._layout = layout
        self._counts: Counter[object] = Counter()

    def add(self, location: str, awaits: int | None = None) -> None:
        self.operations.append(Operation(self.step, location, awaits=awaits))
        if awaits is not None and self.operations[awaits].transfers:
            self.operations[-1].events += [("reached", False), ("started", True)]

    @contextlib.contextmanager
    def compute(self, *, goes_on: bool = False) -> Iterator[None]:
        first = len(self.operations)
        yield
        kernels = [operation for operation in self.operations[first:] if not operation.group]
        kernels[0].events.append(("started", True))
        kernels[-1].events.append(("completed", goes_on))

    def _next(self, *key: object) -> int:
        self._counts[key] += 1
        return self._counts[key]

    def collective(self, group: str, name: str, location: str = "communicate") -> int | None:
        if len(self._groups[group]) == 1:
            return None
        seq = self._next(group)
        keys: list[tuple[object, ...]] = [(group, self._groups[group][0], seq)]
        self.operations.append(Operation(self.step, location, group, name, seq=seq, keys=keys))
        return len(self.operations) - 1

    def transfer(self, *wanted: tuple[str, int]) -> int | None:
        """Queue a batch. `wanted`: `send` or `recv`, each with the distance to the other stage."""
        members = self._groups["pp"]
        stage = members.index(self._rank)
        ends = tuple(
            (op, members[stage + by]) for op, by in wanted if 0 <= stage + by < len(members)
        )
        if not ends:
            return None
        pairs = [(self._rank, peer) if op == "send" else (peer, self._rank) for op, peer in ends]
        keys: list[tuple[object, ...]] = [(*pair, self._next(*pair)) for pair in pairs]
        seq = self._next("transfers")
        self.operations.append(Operation(self.step, "communicate", "pp", "", ends, None, seq, keys))
        return len(self.operations) - 1

    def ddp(self) -> None:
        with self.compute():
            for _ in range(self._layout.layers):
                self.add("forward")
        bucket = None
        with self.compute():
            for _ in range(self._layout.layers):
                self.add("backward")
                bucket = self.collective("dp", "all_reduce", "backward")
        self.add("backward", bucket)

    def fsdp2(self) -> None:
        reduced = None
        for location in ("forward", "backward"):
            gathered = self.collective("dp", "_all_gather_base", location)
            if location == "forward" and gathered is not None:  # the root's work before its gather
                self.operations[gathered].events += [("reached", True), ("reached", False)]
            for layer in range(self._layout.layers):
                self.add(location, gathered)
                if layer + 1 < self._layout.layers:
                    gathered = self.collective("dp", "_all_gather_base", location)
                self._compute(location)
                if location == "backward":
                    reduced = self.collective("dp", "_reduce_scatter_base", location)
        self.add("backward", reduced)

    def pipeline(self) -> None:
        count = self._layout.microbatches
        warmup = min(count, self._layout.pipeline - self._groups["pp"].index(self._rank))
        sent = None
        for number in range(warmup):
            self._compute("forward", self.transfer(("recv", -1)))
            self.add("forward", sent)
            sent = self.transfer(("send", 1)) if number + 1 < warmup else None
        for _ in range(count - warmup):
            self._compute("backward", self.transfer(("send", 1), ("recv", 1)))
            self._compute("forward", self.transfer(("send", -1), ("recv", -1)))
        self._compute("backward", self.transfer(("send", 1), ("recv", 1)))
        for _ in range(warmup - 1):
            sent = self.transfer(("send", -1))
            self._compute("backward", self.transfer(("recv", 1)))
            self.add("backward", sent)
        self.add("backward", self.transfer(("send", -1)))
        self.add("backward", self._peer_all_reduce("dp", "communicate"))
        self.operations[-1].events.append(("completed", False))
        # The norm of the gradients is summed over the stages, in the group of the transfers.
        self.add("optimizer", self.collective("pp", "all_reduce"))

    def _compute(self, location: str, awaits: int | None = None) -> None:
        with self.compute(goes_on=self._layout.pipeline > 1):
            self.add(location, awaits)
            self.add(location, self._peer_all_reduce("tp", location))

    def _peer_all_reduce(self, group: str, location: str) -> int | None:
        if (at := self.collective(group, "all_reduce", location)) is not None:
            self.operations[at].events.append(("reached", True))
        return at


class StalledJob:
    """The programs of all ranks, and how far they come.

    Args:
        readers: ranks that read the loss after each step.
        queue: operations that a host may be ahead of its device.

    Attributes:
        is_marked: the SDK supports the job's framework, and so records events around its compute.
    """

    def __init__(self, style: Style, layout: ParallelLayout, readers: range, queue: int) -> None:
        self.style = style
        self.is_marked = True
        self._queue = queue
        ranks = range(layout.size)
        width, stages = layout.tensor, layout.pipeline
        self.groups = [
            {
                "dp": list(ranks[rank % (width * stages) :: width * stages]),
                "tp": list(ranks[rank - rank % width :][:width]),
                "pp": list(ranks[rank - rank // width % stages * width :: width][:stages]),
            }
            for rank in ranks
        ]
        self.programs: list[list[Operation]] = []
        self._parties: Counter[tuple[object, ...]] = Counter()
        for rank in ranks:
            program = _Program(rank, self.groups[rank], layout)
            for program.step in range(STEPS):
                program.add("load")
                getattr(program, style)()
                with program.compute() if style == "pipeline" else contextlib.nullcontext():
                    program.add("optimizer")
                if rank in readers:
                    program.add("read")
            self.programs.append(program.operations)
            self._parties.update(key for operation in program.operations for key in operation.keys)
        #: For each rank: operations that its host has done, and those started and completed.
        self.host: list[int] = []
        self._started: list[set[int]] = []
        self._completed: list[set[int]] = []
        self._arrived: Counter[tuple[object, ...]] = Counter()

    def run(self, victim: int, stop: int, device: DeviceStop | None = None) -> None:
        """Run until nothing moves. The victim's host stops before `stop`, or its device in it."""
        self.host = [0] * len(self.programs)
        self._started = [set() for _ in self.programs]
        self._completed = [set() for _ in self.programs]
        self._arrived.clear()
        moved = True
        while moved:
            moved = False
            for rank, program in enumerate(self.programs):
                limit = stop if rank == victim and device is None else len(program)
                moved |= self._run_host(rank, limit)
                moved |= self._run_device(rank, stop if rank == victim and device else -1, device)

    def _run_host(self, rank: int, limit: int) -> bool:
        before = self.host[rank]
        while (at := self.host[rank]) < limit:
            queued = at - len(self._completed[rank])
            location = self.programs[rank][at].location
            if location != "load" and queued >= (1 if location == "read" else self._queue):
                break
            self.host[rank] += 1
        return self.host[rank] > before

    def _run_device(self, rank: int, stop: int, how: DeviceStop | None) -> bool:
        started, completed = self._started[rank], self._completed[rank]
        before = len(started) + len(completed)
        busy: set[str] = set()
        for at, operation in enumerate(self.programs[rank][: self.host[rank]]):
            if at in completed or operation.group in busy:
                continue
            if operation.awaits is not None and operation.awaits not in completed:
                break
            if at not in started:
                started.add(at)
                self._arrived.update(operation.keys if at != stop or how == "finished" else ())
            if at != stop and all(
                self._arrived[key] == self._parties[key] for key in operation.keys
            ):
                completed.add(at)
            elif operation.group:
                busy.add(operation.group)
            else:
                break  # all streams wait for the kernels that were queued before
        return len(started) + len(completed) > before

    def is_idle(self, rank: int) -> bool:
        """Return whether a rank's device has nothing to do."""
        return len(self._completed[rank]) == self.host[rank]

    def location(self, rank: int) -> Operation:
        """Return the operation at which a rank's host is blocked."""
        return self.programs[rank][min(self.host[rank], len(self.programs[rank]) - 1)]

    def stack(self, rank: int, location: str = "") -> list[str]:
        """Return a host's stack as faulthandler writes it; at `location`, if one is given."""
        location = location or self.location(rank).location
        in_model = location in ("forward", "backward", "communicate", "sleep", "loop", "compile")
        outer = _SCHEDULE if in_model and self.style == "pipeline" else ()
        frames = (*STACKS[location], *outer, _MAIN)
        return [f'  File "{file}", line {10 + len(name)} in {name}' for file, name in frames]

    def device_place(self, rank: int) -> DevicePosition | None:
        """Return the last of the SDK's events that a rank's device has passed."""
        events = []
        is_reached = True
        for at, operation in enumerate(self.programs[rank]):
            is_queued = at < self.host[rank]
            moments = {
                "reached": is_queued and is_reached,
                "started": at in self._started[rank],
                "completed": at in self._completed[rank],
            }
            events += [
                (operation.step, is_own, is_queued, moments[when])
                for when, is_own in operation.events
            ]
            is_reached = is_reached if operation.group else moments["completed"]
        passed = sum(has_passed for *_, has_passed in events)
        queued = sum(is_queued for _, _, is_queued, _ in events)
        if not (passed and self.is_marked):
            return None
        step, is_own, _, _ = events[passed - 1]
        count = len(events) // STEPS
        stage = self.groups[rank]["pp"].index(rank)
        return DevicePosition(stage, count, step, passed - step * count, is_own, queued > passed)

    def dump(self, rank: int, *, timing: bool) -> dict[str, Any]:
        """Return a rank's dump. `timing`: TORCH_NCCL_ENABLE_TIMING is set."""
        names = {group: str(number) for number, group in enumerate(self.groups[rank], 1)}
        config = {
            names[group]: {"name": names[group], "desc": f"mesh_{group}", "ranks": str(members)}
            for group, members in self.groups[rank].items()
        }
        status: dict[str, dict[str, int]] = {}
        entries: list[dict[str, Any]] = []
        counters: dict[str, dict[str, int]] = {}
        for at, operation in enumerate(self.programs[rank][: self.host[rank]]):
            if not operation.group:
                continue
            is_started = timing and at in self._started[rank]
            is_completed = at in self._completed[rank]
            # Collectives and transfers overwrite the same three numbers.
            group_status = status.setdefault(names[operation.group], {})
            for word, applies in (
                ("enqueued", True),
                ("started", is_started),
                ("completed", is_completed),
            ):
                key = f"last_{word}_collective"
                group_status[key] = operation.seq if applies else group_status.get(key, -1)
            state = "completed" if is_completed else "started" if is_started else "scheduled"
            # Every entry has both counters of its group.
            counts = counters.setdefault(operation.group, {"collective_seq_id": 0, "p2p_seq_id": 0})
            counts["p2p_seq_id" if operation.transfers else "collective_seq_id"] = operation.seq
            for name, has_events in self._titles(rank, operation):
                entries.append(
                    {
                        "record_id": len(entries),
                        "pg_id": int(names[operation.group]),
                        "process_group": [names[operation.group], f"mesh_{operation.group}"],
                        "is_p2p": name.startswith(("send", "recv")),
                        **counts,
                        "profiling_name": f"nccl:{name}",
                        "state": state if has_events else "scheduled",
                        "retired": has_events and is_completed,
                    }
                )
        return {"version": "2.10", "pg_config": config, "pg_status": status, "entries": entries}

    def _titles(self, rank: int, operation: Operation) -> Iterator[tuple[str, bool]]:
        """Yield the entries of an operation, and whether their state is ever updated."""
        members = self.groups[rank][operation.group]
        for op, peer in operation.transfers:
            arrow = "->" if op == "send" else "<-"
            yield (
                f"{op} {members.index(rank)}{arrow}{members.index(peer)}",
                len(operation.transfers) == 1,
            )
        if len(operation.transfers) != 1:
            yield operation.name or "coalesced", True
