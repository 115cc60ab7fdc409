"""The files of a rack get the answer that its live site would give."""

import json

import pytest
from click.testing import CliRunner
from test_one_cause_many_reports import findings, loud

from detectors.inspect.command import inspect
from outrider.parsers.tools.report_fields import Field
from outrider.parsers.tools.smi_signals import SmiGpu

CLUSTER = "7b0e3f0a-1c2d-4e5f-8a9b-0c1d2e3f4a5b"
DEGRADED = "        Health\n            Bandwidth : Degraded\n"
IMEX = "    GPU Recovery Action : Recover IMEX Domain\n"


def tray(number, clique, state, widths=(16, 16)):
    gpus = (
        f"GPU 0000000{gpu}:01:00.0\n"
        f"    GPU UUID : GPU-0000000{number}-0000-0000-0000-00000000000{gpu}\n"
        "    PCI\n        GPU Link Info\n            Link Width\n"
        f"                Max : 16x\n                Current : {width}x\n"
        f"    Fabric\n        CliqueId : {clique}\n        ClusterUUID : {CLUSTER}\n{state}"
        for gpu, width in enumerate(widths)
    )
    return "======NVSMI LOG======\n" + "".join(gpus)


@pytest.mark.parametrize("state", [DEGRADED, IMEX])
@pytest.mark.parametrize(("cliques", "count"), [("1", 1), ("1111", 1), ("1122", 2)])
def test_a_state_of_a_domain_is_one_incident(tmp_path, state, cliques, count):
    for number, clique in enumerate(cliques):
        (tmp_path / f"t{number}.txt").write_text(tray(number, clique, state))
    done = CliRunner().invoke(inspect, ["--json", str(tmp_path)], standalone_mode=False)
    found = [json.loads(line) for line in done.stdout.splitlines()]
    assert [each["response"] for each in found] == ["page"] * count


@pytest.mark.parametrize(
    "series", ["FABRIC_HEALTH_MASK{} 1", "FABRIC_MANAGER_STATUS{} 4", "GPU_RECOVERY_ACTION{} 5"]
)
def test_a_state_of_all_scraped_machines_is_one_incident(series):
    labels = (f'{{gpu="{gpu}",Hostname="t{node}"}}' for node in range(4) for gpu in range(4))
    found = findings("".join(f"DCGM_FI_DEV_{series.format(own)}\n" for own in labels))
    assert [(each["fault"], each["culprit"]) for each in found] == [("node.fabric", "switch")]


@pytest.mark.parametrize(
    "lines",
    [
        ["154, GPU recovery action changed from 0x0 (None) to 0x5 (Recover IMEX Domain)"],
        [
            "145, RLW_SRC_TRACK Nonfatal XC1 i0 Link 05 (0x04080907 0x00000008)",
            "94, pid=7, name=python3, Contained: SM (0x1). RST: No, D-RST: No",
        ],
        ["149, NETIR_LINK_DOWN  Link-Fatal  XC0 i0 Link 35 (0x02508c91 0x00000025)"],
    ],
)
def test_lines_of_all_machines_take_none_out_of_service(lines):
    log = "".join(
        f"2026-10-02T03:01:42.0{node}0+00:00 t{node} kernel: NVRM: Xid (PCI:0008:01:00): {line}\n"
        for node in range(4)
        for line in lines
    )
    assert [(each["culprit"], each["response"]) for each in loud(log)] == [("switch", "page")]


def xid_lines(node):
    own = ["149, NETIR_LINK_DOWN Fatal XC0 i0 Link 11 (0x004505c6 0x00000000)"]
    echo = [
        "145, RLW_SRC_TRACK Nonfatal XC1 i0 Link 05 (0x04080907 0x00000008)",
        "45, pid=7, name=python3, channel 0x00000002 caused by previous Xid 145",
    ]
    reset = "154, GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)"
    return [f"NVRM: Xid (PCI:0008:01:00): {line}\n" for line in [*(echo, own)[node == 2], reset]]


@pytest.mark.parametrize(
    ("file", "prefix", "order"),
    [
        pytest.param("all.log", "t{0}: [{0}000.000000] ", 1, id="pdsh dmesg"),
        pytest.param("t{0}.dmesg", "[{0}000.000000] ", 1, id="a file for each"),
        pytest.param("t{0}/dmesg.txt", "[{0}000.000000] ", 1, id="a folder for each"),
        pytest.param("all.log", "2026-10-02T03:0{0}:42+00:00 t{0} kernel: ", 1, id="wrong clocks"),
        pytest.param("all.log", "2026-10-02T03:01:42+00:00 t{0} kernel: ", -1, id="reversed"),
    ],
)
def test_echoes_take_no_node_out_however_the_logs_were_collected(tmp_path, file, prefix, order):
    for node in range(1, 5):
        path = tmp_path / file.format(node)
        path.parent.mkdir(exist_ok=True)
        with path.open("a") as log:
            log.writelines(prefix.format(node) + line for line in xid_lines(node)[::order])
    done = CliRunner().invoke(inspect, ["--json", str(tmp_path)], standalone_mode=False)
    found = [json.loads(line) for line in done.stdout.splitlines()]
    grave = [each for each in found if each["response"] in ("drain", "restart")]
    assert {each["subject"]["node"] for each in grave} == {"t2"}


@pytest.mark.parametrize(("model", "status"), [("GB200", 2), ("H100 PCIe", 0)])
def test_a_gpu_of_a_rack_without_a_fabric_is_not_called_healthy(model, status):
    report = (
        f"======NVSMI LOG======\nGPU 00000008:01:00.0\n    Product Name : NVIDIA {model}\n"
        "    Fabric\n        State : N/A\n"
    )
    assert CliRunner().invoke(inspect, ["-"], report, standalone_mode=False).return_value == status


@pytest.mark.parametrize(("widths", "count"), [((2, 2, 2), 0), ((16, 2, 16), 1), ((8, 2, 8), 1)])
def test_few_lanes_on_all_gpus_of_a_machine_are_its_design(widths, count):
    assert len(loud(tray(0, 1, "", widths))) == count


def test_the_resets_that_a_failed_link_needs_on_other_gpus_are_its_incident():
    reset = "154, GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)"
    lines = ["149, NETIR_LINK_EVT Fatal XC0 i0 Link 01 (0x004505c6 0x00000000)", reset, reset]
    log = "".join(f"[9.{n}] NVRM: Xid (PCI:000{n}:01:00): {line}\n" for n, line in enumerate(lines))
    assert [(each["fault"], each["response"]) for each in loud(log)] == [("gpu.nvlink", "restart")]


@pytest.mark.parametrize("error", ["uncorrectable NVLink error detected", "220"])
def test_a_process_that_met_a_failed_link_does_not_show_its_node(error):
    (found,) = loud(f"RuntimeError: CUDA error: {error}\n")
    assert (found["fault"], found["culprit"], found["response"]) == ("gpu.nvlink", "none", "page")


@pytest.mark.parametrize("state", ["", DEGRADED])
def test_a_query_without_its_title_has_the_same_verdict(state):
    whole = tray(0, 1, state)
    found = [
        [each["fault"] for each in findings(text)] for text in (whole, whole.split("\n", 1)[1])
    ]
    assert found == [["gpu.nvlink"] * bool(state)] * 2


@pytest.mark.parametrize(
    ("line", "culprits"),
    [
        (
            "2026-10-02T03:01:42+00:00 t# kernel: NVRM: Xid (PCI:0008:01:00): 149, "
            "NETIR_LINK_DOWN Fatal XC0 i0 Link 11 (0x004505c6 0x00000000)",
            ["link"] * 4,
        ),
        ('DCGM_FI_DEV_FABRIC_HEALTH_MASK{gpu="0",Hostname="t#"} 1', ["switch"] * 2),
    ],
)
def test_the_context_tells_two_domains_apart(tmp_path, line, culprits):
    domains = {f"t{node}": "ab"[node // 2] for node in range(4)}
    context = tmp_path / "context.json"
    context.write_text(json.dumps({"topology": {"nvlink_domains": domains}}))
    text = "".join(f"{line.replace('t#', node)}\n" for node in domains)
    assert [each["culprit"] for each in loud(text, "--context", str(context))] == culprits


@pytest.mark.parametrize("names", [("cliqueId", "clusterUuid"), ("cliqueid", "clusteruuid")])
def test_the_xml_and_the_text_name_a_domain_alike(names):
    gpu = SmiGpu()
    for name, value in zip(names, (7, CLUSTER), strict=True):
        gpu.add(Field(f"nvidia-smi fabric/{name}: {value}", 1))
    assert gpu.clique == f"{CLUSTER}.7"


def test_the_summary_of_a_long_accounting_names_the_node_that_has_failed():
    rows = "".join(f"{job}|NODE_FAIL|1:0|gn-13\n" for job in range(1, 15))
    (found,) = findings(f"JobID|State|ExitCode|NodeList\n{rows}")
    assert found["subject"] == {"node": "gn-13"}
