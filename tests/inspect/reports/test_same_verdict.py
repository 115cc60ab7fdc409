"""One reading of a GPU or a port has one verdict, by whichever route it comes."""

import itertools
import json
import shutil
import tempfile
from pathlib import Path

import pynvml
import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st
from test_one_cause_many_reports import findings

from collectors.nvml import Nvml
from collectors.ports import Ports
from collectors.runtime.types import CallTracker, CollectorContext
from detectors.inspect.command import inspect
from detectors.inspect.context import Context
from detectors.inspect.signal_replay import Recording
from drills.harness.emulated_node import FakeGpus, build_library
from outrider.config.collectors import CollectorsSection

PCI = "00000000:18:00.0"
COUNTS = st.sampled_from([0, 1, 2, 40, 10**4, 10**7, 10**9])
FLAGS = st.sampled_from([0, 1])
NO_YES = ["No", "Yes"]
#: A value of NVML -> its values, its field in `nvidia-smi -q`, its words there, and its series.
GPU_VALUES = {
    "remap__failed": (
        FLAGS,
        "Remapped Rows/Remapping Failure Occurred",
        NO_YES,
        "ROW_REMAP_FAILED",
    ),
    "remap__pending": (FLAGS, "Remapped Rows/Pending", NO_YES, "ROW_REMAP_PENDING"),
    "remap__worn": (FLAGS, "ECC Errors/Unrepairable Memory", NO_YES, "MEMORY_UNREPAIRABLE"),
    "ecc__volatile__uncorrected__dram": (
        COUNTS,
        "ECC Errors/Volatile/DRAM Uncorrectable",
        None,
        "ECC_DBE_VOL_TOTAL",
    ),
    "ecc__volatile__corrected__dram": (
        COUNTS,
        "ECC Errors/Volatile/DRAM Correctable",
        None,
        "ECC_SBE_VOL_TOTAL",
    ),
    "pcie__replay": (COUNTS, "PCI/Replays Since Reset", None, "PCIE_REPLAY_COUNTER"),
    f"field{pynvml.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION}": (
        st.integers(0, 4),
        "GPU Recovery Action",
        ["None", "Reset", "Reboot", "Drain P2P", "Drain and Reset"],
        "GPU_RECOVERY_ACTION",
    ),
    "fabric__mask": (
        st.integers(1, 3),
        "Fabric/Health/Bandwidth",
        ["N/A", "Degraded", "Full", "Odd"],
        "FABRIC_HEALTH_MASK",
    ),
}
#: A counter in sysfs -> its series in node_exporter.
PORT_COUNTERS = {
    "link_downed": "link_downed_total",
    "link_error_recovery": "link_error_recovery_total",
    "symbol_error": "symbol_error_total",
    "port_rcv_errors": "port_errors_received_total",
    "port_xmit_discards": "port_discards_transmitted_total",
}
TIMES = (0.0, 30.0, 60.0, 90.0)


def of_text(text):
    return sorted((found["fault"], found["response"]) for found in findings(text))


def of_signals(signals):
    recording = Recording(["n1"], Context())
    for signal in signals:
        recording.add(signal)
    return sorted((found.fault, found.response) for found in recording.findings())


def start(kind, folder, **section):
    section = CollectorsSection(**section)
    context = CollectorContext(node="n1", boot="b1", state_dir=folder, section=section)
    collector = kind(context, CallTracker())
    assert collector.supported() is None
    return collector


def by_nvml(values):
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OUTRIDER_FAKE_NVML", f"{folder}/gpus")
        patch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})
        FakeGpus(Path(folder, "gpus"), 1).set(0, fabric__state=3, **values)
        collector = start(
            Nvml, folder, nvml_library=str(build_library(Path(folder))), sysfs_root=folder
        )
        signals = [signal for t in TIMES for signal in collector.read(t).signals]
        collector.close()
    for signal in signals:  # a file has no reading before or after
        signal.data["is_only_reading"] = True
    return of_signals(signals)


def by_nvidia_smi(values):
    lines = ["======NVSMI LOG======", f"GPU {PCI}"]
    for name, value in values.items():
        _, path, words, _ = GPU_VALUES[name]
        parts = f"{path} : {words[value] if words else value}".split("/")
        lines += ["    " * depth + part for depth, part in zip(itertools.count(1), parts)]
    return of_text("\n".join([*lines, ""]))


def by_dcgm_exporter(values):
    labels = f'{{gpu="0",pci_bus_id="{PCI}"}}'
    rows = (
        f"DCGM_FI_DEV_{GPU_VALUES[name][3]}{labels} {value}\n" for name, value in values.items()
    )
    return of_text("".join(rows))


@st.composite
def gpu_readings(draw):
    names = draw(st.lists(st.sampled_from([*GPU_VALUES]), min_size=1, max_size=3, unique=True))
    return {name: draw(GPU_VALUES[name][0]) for name in names}


@pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler")
@settings(max_examples=60)
@given(gpu_readings())
def test_each_route_gives_the_same_verdict_on_a_gpu(values):
    assert by_nvidia_smi(values) == by_dcgm_exporter(values) == by_nvml(values)


@pytest.mark.parametrize("prefix", ["", "Mar  3 10:00:00 n1 prolog[7]: "])
@pytest.mark.parametrize(
    "path",
    [
        "Remapped Rows/Remapping Failure Occurred   : Yes",
        "Remapped Rows/Pending   : Yes",
        "Retired Pages/Pending Page Blacklist   : Yes",
        *(
            f"Clocks Event Reasons/{name} Slowdown   : Active"
            for name in ("HW", "HW Thermal", "SW Thermal", "HW Power Brake")
        ),
        *(f"GPU Recovery Action   : {name}" for name in ("Reset", "Reboot", "Drain and Reset")),
        "ECC Errors/Unrepairable Memory   : Yes",
        "ECC Errors/Aggregate/SRAM Threshold Exceeded   : Yes",
        "ECC Errors/Volatile/DRAM Correctable   : 9600000000",
        "GPU Recovery Action   : Recover IMEX Domain",
        "Fabric/Health/Summary   : Unhealthy",
        "Fabric/Health/Bandwidth   : Degraded",
        "Fabric/Health/Route Unhealthy   : True",
        "Fabric/State   : In Progress",
        "Fabric/Status   : Insufficient Resources",
    ],
)
def test_a_line_that_is_cut_out_of_a_report_has_its_verdict(path, prefix):
    lines = ["    " * depth + part for depth, part in enumerate(path.split("/"), 1)]
    texts = ["\n".join(["======NVSMI LOG======", f"GPU {PCI}", *lines]), prefix + lines[-1]]
    whole, alone = (
        [(found["fault"], found["response"], found["repair"]) for found in findings(f"{text}\n")]
        for text in texts
    )
    assert whole and alone == whole


def test_a_job_that_ends_well_does_not_hide_a_gpu_that_needs_a_repair():
    steps = "".join(f"step {step} loss {3 - step / 30:.3f}\n" for step in range(1, 40))
    log = f"        Remapping Failure Occurred   : Yes\n{steps}Training completed\n"
    assert of_text(log) == [("gpu.row_remap_failed", "drain")]


STEPS = "".join(f" iteration {step} loss {3 - step / 30:.3f}\n" for step in range(1, 40))
ECC = "    ECC Errors\n" + "".join(
    f"        {scope}\n            DRAM Uncorrectable            : {{}}\n"
    for scope in ("Volatile", "Aggregate")
)
REPLAYS = "    PCI\n        Replays Since Reset               : 8800000\n"


@pytest.mark.parametrize("label", ["", "0: ", "[n1] "])
@pytest.mark.parametrize("steps_before", [False, True])
@pytest.mark.parametrize("fields", [ECC.format(2, 2), ECC.format(0, 2), REPLAYS])
def test_a_report_in_the_log_of_a_job_has_its_own_verdict(fields, steps_before, label):
    report = f"======NVSMI LOG======\n\nGPU {PCI}\n{fields}"
    labelled = "".join(label + line for line in report.splitlines(keepends=True))
    log = (STEPS + labelled if steps_before else labelled + STEPS) + "Training completed\n"
    assert of_text(log) == of_text(report)
    assert "ended well" in CliRunner().invoke(inspect, ["-"], input=log).output


@pytest.mark.parametrize("prefix", ["", "Mar  3 10:00:00 n1 prolog[7]: "])
@pytest.mark.parametrize("counts", [(2, 2), (0, 2)])
def test_an_uncorrectable_count_is_judged_by_its_heading(counts, prefix):
    fields = ECC.format(*counts)
    quoted = "".join(prefix + line for line in fields.splitlines(keepends=True))
    answer = CliRunner().invoke(inspect, ["--json", "-"], input=quoted, standalone_mode=False)
    found = [(x["fault"], x["response"]) for x in map(json.loads, answer.stdout.splitlines())]
    assert found == of_text(f"======NVSMI LOG======\nGPU {PCI}\n{fields}")


NEEDS_RESET = "prolog[7]:     GPU Recovery Action      : Reset"
ROW = f"prolog[7]: |   1  NVIDIA A100-SXM4-80GB  On   | {PCI} Off |                    2 |"
WAS_RESET = f"repair[8]: GPU {PCI} was successfully reset."
RECOVERED = (
    "kernel: NVRM: Xid (PCI:0000:18:00): 154, "
    "GPU recovery action changed from 0x1 (GPU Reset Required) to 0x0 (None)"
)
BOOT = "kernel: Linux version 6.8.0 (gcc) #1 SMP"


@pytest.mark.parametrize(
    ("lines", "response"),
    [
        ([ROW, WAS_RESET], "watch"),
        ([ROW, RECOVERED], "watch"),
        ([NEEDS_RESET, BOOT], "watch"),
        ([NEEDS_RESET, WAS_RESET], "page"),
        ([ROW, WAS_RESET.replace(":18:", ":19:")], "drain"),
        ([ROW, WAS_RESET, ROW], "drain"),
        (["prolog[7]:     Remapping Failure Occurred   : Yes", BOOT], "drain"),
    ],
)
def test_a_reset_ends_the_quoted_states_that_it_repairs(lines, response):
    log = "".join(f"Mar  3 10:0{at}:00 n1 {line}\n" for at, line in enumerate(lines))
    assert [asked for fault, asked in of_text(log) if fault.startswith("gpu.")] == [response]


def test_a_reset_in_the_log_of_a_job_is_no_error():
    reset = WAS_RESET.removeprefix("repair[8]: ")
    assert of_text(f"{STEPS}{reset}\n") == []


def test_the_table_and_the_report_agree_on_uncorrectable_errors():
    row = f"|   1  NVIDIA A100-SXM4-80GB  On   | {PCI} Off |                    2 |\n"
    assert of_text(row) == by_nvidia_smi({"ecc__volatile__uncorrected__dram": 2})


@pytest.mark.parametrize("name", GPU_VALUES)
def test_each_value_can_show_a_fault(name):
    assert by_nvidia_smi({name: 1 if GPU_VALUES[name][2] else 10**9})


@settings(max_examples=40)
@given(
    st.sampled_from([*PORT_COUNTERS]),
    st.sampled_from([0, 3, 255, 65535]),
    st.sampled_from([0, 1, 20, 5000]),
    st.booleans(),
)
def test_each_route_gives_the_same_verdict_on_a_port(counter, first, growth, goes_down):
    signals, scrapes = [], []
    labels = '{device="mlx5_0",port="1"}'
    with tempfile.TemporaryDirectory() as folder:
        port = Path(folder, "class/infiniband/mlx5_0/ports/1")
        (port / "counters").mkdir(parents=True)
        collector = None
        for index, t in enumerate(TIMES):
            state, physical = (
                ("1: DOWN", "2: Polling") if goes_down and t else ("4: ACTIVE", "5: LinkUp")
            )
            value = first + index * growth
            (port / "state").write_text(state)
            (port / "phys_state").write_text(physical)
            (port / "counters" / counter).write_text(f"{value}\n")
            collector = collector or start(Ports, folder, sysfs_root=folder)
            signals += collector.read(t).signals
            scrapes += [
                f"# t={t}",
                f"node_infiniband_state_id{labels} {state[0]}",
                f"node_infiniband_physical_state_id{labels} {physical[0]}",
                f"node_infiniband_{PORT_COUNTERS[counter]}{labels} {value}",
            ]
        collector.close()
    assert of_text("\n".join([*scrapes, ""])) == of_signals(signals)
