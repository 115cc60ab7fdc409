"""The GPU and collective tests of a node check. Each runs in a short-lived process of its own."""

import contextlib
import os
import re
import socket
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist

from outrider.check_nodes.records import Inventory, Reduce, WorkOutcome

#: A test runs in batches, and starts none after the time is over. All runs are checked and the
#: fastest counts, because other load only ever adds time.
BATCH_RUNS: Final = 10
BATCHES_MAX: Final = 20
#: Runs in the first batch of a collective, which must end in time also on a slow link.
FIRST_RUNS: Final = 3
MEASURE_SECONDS: Final = 2.0
_RDMA_DEVICES: Final = Path("/sys/class/infiniband")
_DRIVER_VERSIONS: Final = (Path("/sys/module/nvidia/version"), Path("/sys/module/amdgpu/version"))


class _Load(NamedTuple):
    matrix_rows: int
    matrix_type: Any
    reduced_elements: int


#: Half precision uses the tensor cores. It holds integers up to 2,048 exactly, which is 34 standard
#: deviations of an element of the product.
_GPU_LOAD: Final = _Load(8192, torch.float16, 1 << 26)
#: A smaller all-reduce would time the wake-ups of gloo's threads instead of the link.
_SMALL_LOAD: Final = _Load(256, torch.float32, 1 << 20)


class _Timer:
    """Times operations on the device's own clock.

    The host does not wait between them. It so runs ahead of the device, and its own delays are not
    part of their times.
    """

    def __init__(self, device: Any) -> None:
        self._on_cpu = device.type == "cpu"
        self._end = time.monotonic() + MEASURE_SECONDS
        self._spans: list[tuple[Any, Any]] = []

    def run(self, operation: Callable[..., Any], *operands: Any) -> Any:
        """Queue an operation, and return its result."""
        began = self._now()
        result = operation(*operands)
        self._spans.append((began, self._now()))
        return result

    def is_over(self) -> bool:
        """Return whether the time for further runs is over."""
        return time.monotonic() >= self._end

    def best_seconds(self) -> float:
        """Wait for the device, and return the time of the fastest run."""
        if self._on_cpu:
            return float(min(ended - began for began, ended in self._spans))
        torch.accelerator.synchronize()
        return float(min(began.elapsed_time(ended) for began, ended in self._spans)) / 1e3

    def _now(self) -> Any:
        if self._on_cpu:
            return time.perf_counter()
        event = torch.Event(enable_timing=True)
        event.record()
        return event


def describe(on_cpu: bool, cpu_devices: int, nics: Sequence[str]) -> WorkOutcome:
    """Return this node's inventory, or a failure if it lacks one of the network devices."""
    interfaces = {name for _, name in socket.if_nameindex()}
    if missing := [nic for nic in nics if nic not in interfaces and not _is_rdma_device(nic)]:
        return WorkOutcome(failure=f"has no network device {', '.join(missing)} (--rails)")
    facts = {"torch": str(torch.__version__), "RDMA ports": active_ports(_RDMA_DEVICES)}
    for path in _DRIVER_VERSIONS:
        with contextlib.suppress(OSError):
            facts["driver"] = path.read_text().strip()
    if on_cpu:
        gpus = ["cpu"] * cpu_devices
    elif torch.cuda.is_available():
        gpus = [torch.cuda.get_device_name(gpu) for gpu in range(torch.cuda.device_count())]
        facts["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    elif torch.accelerator.is_available():
        gpus = [torch.accelerator.current_accelerator().type] * torch.accelerator.device_count()
    else:
        gpus = []
    return WorkOutcome(inventory=Inventory(tuple(gpus), facts))


def active_ports(devices: Path) -> str:
    """Return how many RDMA ports are active at each rate. Their names differ among equal nodes."""
    rates = []
    for port in devices.glob("*/ports/*"):
        with contextlib.suppress(OSError):
            if re.search(r"\bACTIVE\b", (port / "state").read_text()):
                rates.append((port / "rate").read_text().partition("(")[0].strip())
    return " + ".join(f"{rates.count(rate)} x {rate}" for rate in sorted(set(rates))) or "none"


def multiply(gpu: int, on_cpu: bool) -> WorkOutcome:
    """Multiply matrices of small integers, whose product is exact in any order of summation."""
    device, load = _open(gpu, on_cpu)
    rows = load.matrix_rows
    generator = torch.Generator().manual_seed(0)
    left, right = torch.randint(-1, 2, (2, rows, rows), generator=generator, dtype=torch.int8)
    # Freivalds' check: the host verifies the product in quadratic time.
    weights = torch.randint(1, 1 << 16, (rows,), generator=generator).double()
    expected = _times_vector(left, _times_vector(right, weights))
    factors = [matrix.to(load.matrix_type).to(device) for matrix in (left, right)]
    first = torch.mm(*factors)
    is_right = torch.equal(_times_vector(first.cpu(), weights), expected)
    timer = _Timer(device)
    for _ in range(BATCHES_MAX):
        matches = [(timer.run(torch.mm, *factors) == first).all() for _ in range(BATCH_RUNS)]
        is_right &= bool(torch.stack(matches).all().item())
        if timer.is_over():
            break
    best_seconds = timer.best_seconds()
    return (
        WorkOutcome(2 * rows**3 / best_seconds) if is_right else WorkOutcome(failure="wrong result")
    )


def reduce(
    work: Reduce, meeting: tuple[str, int], on_cpu: bool, timeout_seconds: float
) -> WorkOutcome:
    """Sum a known pattern over all ranks. The speed is the bus bandwidth, as in nccl-tests."""
    if work.nic:
        _choose_nic(work.nic)
    device, load = _open(work.gpu, on_cpu)
    timeout = timedelta(seconds=timeout_seconds)
    store = dist.TCPStore(*meeting, work.ranks, is_master=work.rank == 0, timeout=timeout)
    backend = dist.Backend.default_device_backend_map[device.type]
    dist.init_process_group(
        backend, store=store, rank=work.rank, world_size=work.ranks, timeout=timeout
    )
    pattern = (torch.arange(load.reduced_elements, dtype=torch.int32) % 8191).float().to(device)
    timer = _Timer(device)

    def sums_rightly(run: int) -> Any:
        values = (pattern + run) * (work.rank + 1)
        timer.run(dist.all_reduce, values)
        return (values == (pattern + run) * (work.ranks * (work.ranks + 1) // 2)).all()

    is_right = True
    for runs in (FIRST_RUNS, *[BATCH_RUNS] * (BATCHES_MAX - 1)):
        is_right &= bool(torch.stack([sums_rightly(run) for run in range(runs)]).all().item())
        ranks_out_of_time = torch.tensor([float(timer.is_over())]).to(device)
        dist.all_reduce(ranks_out_of_time)
        if ranks_out_of_time.item():
            break
    best_seconds = timer.best_seconds()
    _leave_together(store, work)
    moved_bytes = 4 * load.reduced_elements * 2 * (work.ranks - 1) / work.ranks
    return (
        WorkOutcome(moved_bytes / best_seconds) if is_right else WorkOutcome(failure="wrong result")
    )


def _open(gpu: int, on_cpu: bool) -> tuple[Any, _Load]:
    torch.set_num_threads(1)
    if on_cpu:
        return torch.device("cpu"), _SMALL_LOAD
    torch.accelerator.set_device_index(gpu)
    device = torch.device(torch.accelerator.current_accelerator().type, gpu)
    return device, _GPU_LOAD if device.type == "cuda" else _SMALL_LOAD


def _is_rdma_device(nic: str) -> bool:
    return (_RDMA_DEVICES / nic.partition(":")[0]).exists()


def _choose_nic(nic: str) -> None:
    if _is_rdma_device(nic):
        os.environ["NCCL_IB_HCA"] = f"={nic}"  # without "=", mlx5_1 also matches mlx5_10
    else:
        os.environ.update(NCCL_SOCKET_IFNAME=f"={nic}", NCCL_NET="Socket", GLOO_SOCKET_IFNAME=nic)


def _times_vector(matrix: Any, vector: Any) -> Any:
    return torch.cat([rows.double().mv(vector) for rows in matrix.split(512)])


def _leave_together(store: Any, work: Reduce) -> None:
    """Wait for all ranks: the exit of one would break the last collective of the others."""
    store.set(f"done/{work.rank}", "")
    with contextlib.suppress(RuntimeError):  # the store ends with rank 0, which has seen all keys
        store.wait([f"done/{rank}" for rank in range(work.ranks)])
