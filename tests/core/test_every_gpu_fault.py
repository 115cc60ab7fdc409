"""Every fault class of GPUs can be raised live: one signal sequence for each.

Driver lines pass through the parser that the collector `kmsg` uses; gauges and counters are what
the collectors `nvml` and `dcgm` send. One layer of evidence never restarts a running job, unless
the signal is decisive.
"""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from detectors.replay.runner import Replay
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.incidents import IncidentChange
from outrider.model.fleet import Auto, Fleet, Job, Node
from outrider.parsers.kernel.kernel_log import KernelLog
from outrider.signals import Signal

NODES = ("n1", "n2", "n3")
GPUS = 8
START = 60.0
AFTER_SECONDS = 120.0


def live(
    given: Iterable[Signal], *, until: float | None = None, **auto: Any
) -> list[IncidentChange]:
    """Return the last change of each confirmed incident, of a job that goes on stepping.

    The job goes on for `AFTER_SECONDS` after the last signal, or until `until`.
    """
    signals = list(given)
    slots = tuple((node, gpu) for node in NODES for gpu in range(GPUS))
    fleet = Fleet(
        nodes=tuple(Node(node=node, gpus=GPUS) for node in NODES),
        jobs=(Job(job="j1", slots=slots),),
        witnesses=("w1", "w2", "w3"),
        auto=Auto(heartbeat_s=1.0, step_s=auto.get("step_s", {"j1": 4.0})),
        until=until or signals[-1].t + AFTER_SECONDS,
    )
    replay = Replay(fleet, Policy(mode="observe"))
    changes: dict[str, IncidentChange] = {}
    decisions = [decision for signal in signals for decision in replay.feed(signal)]
    for decision in [*decisions, *replay.finish()]:
        if isinstance(decision, IncidentChange):
            changes[decision.incident] = decision
    return [
        change
        for change in changes.values()
        if change.event == "confirmed" and change.response not in ("ignore", "watch")
    ]


def kernel(*lines: tuple[float, str]) -> list[Signal]:
    """Return what the kernel log of n2 says, `(seconds after the start, message)`."""
    log, found = KernelLog(), []
    for after, message in lines:
        signal = log.feed(f"[{START + after:.6f}] {message}")
        assert signal is not None, message
        found.append(_on_n2(signal, START + after))
    return found


def _on_n2(signal: Signal, t: float) -> Signal:
    fields = {name: getattr(signal, name) for name in signal.__struct_fields__}
    return Signal(**{**fields, "t": t, "node": "n2"})


def xid(
    code: int, text: str, pci: str = "3b", process: str = "pid='<unknown>', name=<unknown>"
) -> str:
    return f"NVRM: Xid (PCI:0000:{pci}:00): {code}, {process}, {text}"


def readings(
    kind: str, data: Callable[[int, int], dict[str, Any]], *, every: float = 30.0, times: int = 20
) -> list[Signal]:
    """Return readings of all GPUs of n2; `data(gpu, number)` is what one of them says."""
    return [
        Signal(
            t=START + every * number + gpu / 1000,
            kind=kind,
            node="n2",
            gpu=gpu,
            source="nvml",
            data=data(gpu, number),
        )
        for number in range(times)
        for gpu in range(GPUS)
    ]


def state(gpu: int, **odd: Any) -> dict[str, Any]:
    """Return the state of a GPU that works; GPU 3's is `odd`."""
    usual = {"sm_mhz": 1700, "sm_mhz_max": 1980, "temp_c": 62, "util": 99, "throttle": []}
    return usual | (odd if gpu == 3 else {})


def losses() -> list[Signal]:
    """Return steps of which rank 3's loss leaves the others' from step 20 on."""
    return [
        Signal(
            t=4.0 * (number + 1) + rank / 1000,
            kind="step",
            job="j1",
            rank=rank,
            value=number,
            data={"loss": 3.0 - 0.01 * number + 0.07 * (rank == 3 and number >= 20)},
        )
        for number in range(30)
        for rank in range(GPUS)
    ]


UNIT = "Graphics SM Warp Exception on (GPC 2, TPC 1, SM 0): Out Of Range Address"
REGISTERS = "NVLink: fatal error detected on link 11(0x10000, 0x0, 0x0, 0x0, 0x0, 0x0, 0x0)"

#: What happens -> (signals, fault, response of a live witness).
SEQUENCES: dict[str, tuple[list[Signal], str, str]] = {
    "a GPU falls off the bus": (
        kernel((0, xid(79, "GPU has fallen off the bus."))),
        "gpu.fallen_off_bus",
        "restart",
    ),
    "a 45 names a lost GPU whose own line is missing": (
        kernel((0, xid(45, "Ch 1 caused by previous Xid 79", process="pid=1, name=p"))),
        "gpu.fallen_off_bus",
        "drain",
    ),
    "an uncontained memory error": (
        kernel((0, xid(95, "Uncontained: LTC TAG (0x2, 0x1). RST: Yes, D-RST: No"))),
        "gpu.ecc_uncontained",
        "restart",
    ),
    "a new uncorrected memory error": (
        readings("ecc", lambda gpu, n: {"uncorrected": int(gpu == 3 and n > 2), "where": "dram"}),
        "gpu.ecc_contained",
        "page",
    ),
    "a flood of corrected memory errors": (
        readings("ecc", lambda gpu, n: {"corrected": 8000 * n * (gpu == 3), "where": "dram"}),
        "gpu.ecc_corrected",
        "page",
    ),
    "a row that waits for a reset": (
        readings("row_remap", lambda gpu, n: {"pending": int(gpu == 3), "failed": 0}, times=1),
        "gpu.row_remap_pending",
        "drain",
    ),
    "four remapped rows": (
        kernel(
            *(
                (n, xid(63, f"Row Remapper: New row (0x{n}) marked for remapping, reset gpu"))
                for n in range(1, 5)
            )
        ),
        "gpu.row_remap_pending",
        "page",
    ),
    "no spare rows": (
        kernel((0, xid(64, "Row Remapper Error: (0x1) - All reserved rows for bank are remapped"))),
        "gpu.row_remap_failed",
        "drain",
    ),
    "an NVLink error": (kernel((0, xid(74, REGISTERS))), "gpu.nvlink", "drain"),
    "an NVLink that trains again and again": (
        readings("nvlink", lambda gpu, n: {"link": 4, "recovery": n * (gpu == 3)}),
        "gpu.nvlink",
        "page",
    ),
    "a firmware that does not answer": (
        kernel((0, xid(119, "Timeout after 6s of waiting for RPC response from GPU1 GSP!"))),
        "gpu.gsp_hang",
        "drain",
    ),
    "a driver call that does not return": (
        [
            Signal(t=START + t, kind="driver_call", node="n2", gpu=3, value=t, data={"call": "c"})
            for t in (15.0, 45.0)
        ],
        "gpu.driver_hang",
        "drain",
    ),
    "a GPU that is not there": (
        [
            Signal(t=START + t, kind="gpu_count", node="n2", value=7, data={"expected": 8})
            for t in (0, 30)
        ],
        "gpu.missing",
        "drain",
    ),
    "a GPU that the driver cannot start": (
        kernel((0, "NVRM: GPU 0000:3b:00.0: RmInitAdapter failed! (0x26:0xffff:1482)")),
        "gpu.missing",
        "drain",
    ),
    "an error on the bus from which the driver does not recover": (
        kernel((0, "nvidia 0000:3b:00.0: AER: can't recover (no error_detected callback)")),
        "gpu.pcie",
        "page",
    ),
    "heat": (
        readings("gpu_state", lambda gpu, n: state(gpu, sm_mhz=1100, throttle=["hw_thermal"])),
        "gpu.thermal",
        "page",
    ),
    "a clock below that of its peers": (
        readings("gpu_state", lambda gpu, n: state(gpu, sm_mhz=1000)),
        "gpu.slow",
        "page",
    ),
    "half the PCIe lanes": (
        readings("pcie", lambda gpu, n: {"width": 8 if gpu == 3 else 16, "width_max": 16}, times=1),
        "gpu.slow",
        "page",
    ),
    "program errors of one unit of one GPU": (
        kernel(
            *((90.0 * n, xid(13, UNIT, process=f"pid={4000 + n}, name=job_{n}")) for n in range(4))
        ),
        "gpu.other",
        "page",
    ),
    "PCIe replays": (
        readings("pcie", lambda gpu, n: {"replay": 3000 * n * (gpu == 3)}),
        "gpu.other",
        "page",
    ),
    "a recovery that the driver asks for": (
        readings("gpu_state", lambda gpu, n: state(gpu, recovery_action=2), times=2),
        "gpu.other",
        "page",
    ),
}


@pytest.mark.parametrize("name", SEQUENCES)
def test_signals_raise_their_fault_live(name: str) -> None:
    signals, fault, response = SEQUENCES[name]
    assert [(change.fault, change.response) for change in live(signals)] == [(fault, response)]


def test_reports_a_replica_that_computes_wrongly() -> None:
    found = live(losses(), until=121.0, step_s={})
    assert [(change.fault, change.subject.rank) for change in found] == [("gpu.sdc", 3)]


def test_covers_every_class_of_gpu_faults() -> None:
    raised = {fault for _, fault, _ in SEQUENCES.values()} | {"gpu.sdc"}
    assert raised == {fault for fault in FAULTS if fault.startswith("gpu.")}


@pytest.mark.parametrize(
    "signals",
    [
        readings("ecc", lambda gpu, n: {"corrected": 5000 * n, "where": "dram"}),
        readings("ecc", lambda gpu, n: {"corrected": n // 9, "where": "dram"}),
        readings("gpu_state", lambda gpu, n: state(gpu, sm_mhz=300, util=0)),
        readings("gpu_state", lambda gpu, n: state(gpu, sm_mhz=1000 if n % 3 == 1 else 1700)),
        kernel(*((90.0 * n, xid(13, UNIT, f"{n}b", f"pid={n}, name=job_{n}")) for n in range(4))),
        kernel((0, xid(13, UNIT, process="pid=7, name=p")), (0.1, xid(43, "Ch 1"))),
    ],
    ids=[
        "errors of all GPUs",
        "a few corrected errors",
        "an idle GPU",
        "a clock that dips",
        "programs on several GPUs",
        "a program's own error",
    ],
)
def test_signals_of_healthy_gpus_raise_nothing(signals: list[Signal]) -> None:
    assert live(signals) == []


def test_driver_timeout_joins_the_incident_of_the_lost_gpu() -> None:
    lines = (
        (0, xid(119, "Timeout after 6s of waiting")),
        (30, xid(79, "GPU has fallen off the bus.")),
    )
    assert [change.fault for change in live(kernel(*lines))] == ["gpu.fallen_off_bus"]
