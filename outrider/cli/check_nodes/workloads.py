"""The GPU and collective tests of a node check. Each runs in a short-lived process of its own."""

import contextlib
import os
import socket
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist

from outrider.cli.check_nodes.link_inventory import active_rates_gbps, is_rdma_device, read_nvlinks
from outrider.cli.check_nodes.ports import PORTS_FACT, encode_ports
from outrider.cli.check_nodes.records import Inventory, Reduce, WorkOutcome

#: The warm-up and the least number of timed runs are those of NVSentinel's preflight. All runs are
#: checked and the fastest counts, because other load only ever adds time.
WARM_UP_RUNS: Final = 5
TIMED_RUNS_MIN: Final = 20
TIMED_RUNS_MAX: Final = 200
MEASURE_SECONDS: Final = 2.0
#: Runs that the host queues without waiting for the device.
BATCH_RUNS: Final = 5
_DRIVER_VERSIONS: Final = (Path("/sys/module/nvidia/version"), Path("/sys/module/amdgpu/version"))


class _Load(NamedTuple):
    matrix_rows: int
    matrix_type: Any
    reduced_elements: int


#: Half precision uses the tensor cores. It holds integers up to 2,048 exactly, which is 34 standard
#: deviations of an element of the product.
_GPU_LOAD: Final = _Load(8192, torch.float16, 1 << 26)
#: A smaller all-reduce would time the wake-ups of gloo's threads instead of the link.
_CPU_LOAD: Final = _Load(256, torch.float32, 1 << 20)
#: By device type. Other types get the load of a CPU.
LOADS: Final = {"cuda": _GPU_LOAD, "cpu": _CPU_LOAD}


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
        """Return whether enough runs are timed."""
        runs = len(self._spans)
        return runs >= TIMED_RUNS_MAX or (runs >= TIMED_RUNS_MIN and time.monotonic() >= self._end)

    def seconds(self) -> list[float]:
        """Wait for the device, and return the time of each run."""
        if self._on_cpu:
            return [ended - began for began, ended in self._spans]
        torch.accelerator.synchronize()
        return [began.elapsed_time(ended) / 1e3 for began, ended in self._spans]

    def _now(self) -> Any:
        if self._on_cpu:
            return time.perf_counter()
        event = torch.Event(enable_timing=True)
        event.record()
        return event


def describe(on_cpu: bool, cpu_devices: int, nics: Sequence[str]) -> WorkOutcome:
    """Return this node's inventory, or a failure if it lacks one of the network devices."""
    interfaces = {name for _, name in socket.if_nameindex()}
    if missing := [nic for nic in nics if nic not in interfaces and not is_rdma_device(nic)]:
        return WorkOutcome(failure=f"has no network device {', '.join(missing)} (--rails)")
    rates = {nic: active_rates_gbps(nic) for nic in nics if is_rdma_device(nic)}
    if down := [nic for nic in rates if not rates[nic]]:  # NCCL would use sockets instead
        return WorkOutcome(failure=f"has no active port on {', '.join(down)} (--rails)")
    facts = {"torch": str(torch.__version__), PORTS_FACT: encode_ports(active_rates_gbps())}
    for path in _DRIVER_VERSIONS:
        with contextlib.suppress(OSError):
            facts["driver"] = path.read_text().strip()
    uses_nccl = not on_cpu and torch.cuda.is_available()
    if on_cpu:
        gpus = ["cpu"] * cpu_devices
    elif uses_nccl:
        gpus = [torch.cuda.get_device_name(gpu) for gpu in range(torch.cuda.device_count())]
        facts["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    elif torch.accelerator.is_available():
        gpus = [torch.accelerator.current_accelerator().type] * torch.accelerator.device_count()
    else:
        gpus = []
    nvlink_domain, nvlink_speed = read_nvlinks() if uses_nccl else ("", None)
    return WorkOutcome(
        inventory=Inventory(tuple(gpus), facts, rates, nvlink_domain, nvlink_speed, uses_nccl)
    )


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
    is_right &= _all([(torch.mm(*factors) == first).all() for _ in range(WARM_UP_RUNS)])
    timer = _Timer(device)
    while not timer.is_over():
        is_right &= _all(
            [(timer.run(torch.mm, *factors) == first).all() for _ in range(BATCH_RUNS)]
        )
    best_seconds = min(timer.seconds())
    return (
        WorkOutcome(2 * rows**3 / best_seconds) if is_right else WorkOutcome(failure="wrong result")
    )


def reduce(
    work: Reduce, meeting: tuple[str, int], on_cpu: bool, timeout_seconds: float
) -> WorkOutcome:
    """Sum a known pattern over all ranks. The speed is the bus bandwidth, as in nccl-tests."""
    deadline = time.monotonic() + timeout_seconds
    if work.host and not work.over_nvlink:  # or a pair in one NVLink domain would test no NIC
        os.environ["NCCL_MNNVL_ENABLE"] = "0"
    if work.nic:
        _choose_nic(work.nic)
    device, load = _open(work.gpu, on_cpu)
    # The worker is ended first, so a hang reads the same with every library.
    timeout = timedelta(seconds=2 * timeout_seconds)
    store = dist.TCPStore(*meeting, work.ranks, is_master=work.rank == 0, timeout=timeout)
    backend = dist.Backend.default_device_backend_map[device.type]
    dist.init_process_group(
        backend, store=store, rank=work.rank, world_size=work.ranks, timeout=timeout
    )
    pattern = (torch.arange(load.reduced_elements, dtype=torch.int32) % 8191).float().to(device)
    own = pattern * (work.rank + 1)
    total = pattern * (work.ranks * (work.ranks + 1) // 2)

    def sums_rightly(run: int, timer: _Timer) -> Any:
        values = own + run
        timer.run(dist.all_reduce, values)
        return values.sub_(total).sub_(run * work.ranks).abs_().sum() == 0

    def on_any_rank(condition: bool) -> bool:
        count = torch.tensor([float(condition)]).to(device)
        dist.all_reduce(count)
        return bool(count.item())

    on_any_rank(False)  # NCCL sets its communicator up in the first collective
    # A very slow link gets fewer runs, so that its result is a speed and not a time-out.
    connected = time.monotonic()
    left_seconds = deadline - connected
    is_right = True
    batch_runs = BATCH_RUNS
    for run in range(WARM_UP_RUNS):
        is_right &= _all([sums_rightly(run, _Timer(device))])
        if on_any_rank(time.monotonic() > connected + left_seconds / 5):
            batch_runs = 1
            break
    timer = _Timer(device)
    while True:
        is_right &= _all([sums_rightly(run, timer) for run in range(batch_runs)])
        if on_any_rank(timer.is_over() or time.monotonic() > connected + left_seconds / 2):
            break
    best_seconds = min(timer.seconds())
    _leave_together(store, work)
    if not is_right:
        return WorkOutcome(failure="wrong result")
    moved_bytes = 4 * load.reduced_elements * 2 * (work.ranks - 1) / work.ranks
    return WorkOutcome(
        moved_bytes / best_seconds,
        transports=() if backend == "nccl" else (backend,),
    )


def _all(conditions: Sequence[Any]) -> bool:
    return bool(torch.stack(conditions).all().item())


def _open(gpu: int, on_cpu: bool) -> tuple[Any, _Load]:
    torch.set_num_threads(1)
    if on_cpu:
        return torch.device("cpu"), _CPU_LOAD
    torch.accelerator.set_device_index(gpu)
    device = torch.device(torch.accelerator.current_accelerator().type, gpu)
    return device, LOADS.get(device.type, _CPU_LOAD)


def _choose_nic(nic: str) -> None:
    if is_rdma_device(nic):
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
