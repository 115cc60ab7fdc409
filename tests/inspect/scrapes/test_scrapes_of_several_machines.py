"""Pages and reports as people collect them: many files, stamps, other text after them."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.errors import InputError

XID = "[900.0] NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.\n"
XML = '<nvidia_smi_log><gpu id="0000:1B:00.0"><serial>1</serial></gpu></nvidia_smi_log>\n'
QUERY = "=====NVSMI LOG=====\nGPU 00000000:1B:00.0\n    VBIOS Version   : 96.00\n"
PROCESSES = "    Processes   : None\n"


class Answer(NamedTuple):
    status: int
    subjects: list[dict[str, Any]]
    notes: str


def answer(folder: Path, **files: str) -> Answer:
    for name, text in files.items():
        (folder / f"{name}.txt").write_text(text, encoding="utf-8")
    done = CliRunner().invoke(inspect, ["--json", str(folder)], standalone_mode=False)
    assert done.exception is None or isinstance(done.exception, InputError), done.exception
    subjects = [json.loads(line)["subject"] for line in done.stdout.splitlines()]
    status = 2 if done.exception else done.return_value
    return Answer(status, subjects, f"{done.stderr}{done.exception or ''}")


def ascend(broken: int | None = None, labels: str = "") -> str:
    return "".join(
        f'npu_chip_info_health_status{{id="{chip}"{labels}}} {int(chip != broken)}\n'
        for chip in range(4)
    )


def test_healthy_page_does_not_hide_that_of_another_machine(tmp_path: Path) -> None:
    said = answer(tmp_path, atlas1=ascend(2), atlas2=ascend(), atlas3=ascend(2))
    assert said.subjects == [{"node": "atlas1", "gpu": 2}, {"node": "atlas3", "gpu": 2}]
    assert "named by their files" in said.notes


def test_counters_of_two_machines_are_no_growth(tmp_path: Path) -> None:
    page = 'node_infiniband_link_downed_total{{device="mlx5_0",port="1"}} {}\n'
    assert answer(tmp_path, gpu1=page.format(0), gpu2=page.format(9))[:2] == (0, [])


@pytest.mark.parametrize(
    "text",
    [ascend() + ascend(2), ascend(None, ',cluster="a"') + ascend(2, ',cluster="b"')],
)
def test_machines_that_nothing_tells_apart_are_not_called_healthy(
    tmp_path: Path, text: str
) -> None:
    said = answer(tmp_path, pages=text)
    assert said.status == 2
    assert "a second value at one time" in said.notes


@pytest.mark.parametrize("label", ["host", "nodename", "node_name", "kubernetes_node"])
def test_usual_labels_name_the_machine(tmp_path: Path, label: str) -> None:
    text = ascend(2, f',{label}="a1"') + ascend(None, f',{label}="a2"')
    assert answer(tmp_path, pages=text).subjects == [{"node": "a1", "gpu": 2}]


def test_chips_of_one_card_are_judged_each(tmp_path: Path) -> None:
    said = answer(tmp_path, page=ascend(0, ',pcie_bus_info="0000:81:00.0"'))
    assert [subject["gpu"] for subject in said.subjects] == [0]


def test_amd_exporter_may_have_any_prefix(tmp_path: Path) -> None:
    said = answer(tmp_path, page='site_gpu_health{gpu_id="3",hostname="mi1"} 0\n')
    assert said.subjects == [{"node": "mi1", "gpu": 3}]


@pytest.mark.parametrize("unit", ["", "000"])
def test_stamps_of_samples_tell_scrapes_apart(tmp_path: Path, unit: str) -> None:
    line = 'npu_chip_info_link_status{{id="0"}} {} {}{}\n'
    text = line.format(1, 1771000000, unit) + line.format(0, 1771000030, unit)
    said = answer(tmp_path, page=text)
    assert (said.status, said.notes) == (1, "")


def test_spellings_of_a_host_are_one_machine(tmp_path: Path) -> None:
    first = ascend(2, ',node="GPU1"')
    second = ascend(None, ',node="gpu1.example.org"')
    assert answer(tmp_path, page=f"# t=0\n{first}# t=30\n{second}").status == 0


def test_damaged_sample_of_a_device_is_not_healthy(tmp_path: Path) -> None:
    said = answer(tmp_path, page=ascend() + 'npu_chip_info_health_status{id="4')
    assert said.status == 2
    assert "line 5 is cut off or damaged" in said.notes


@pytest.mark.parametrize("report", [XML, (QUERY + PROCESSES) * 1000], ids=["xml", "long"])
def test_lines_after_a_report_are_not_passed_over(tmp_path: Path, report: str) -> None:
    assert answer(tmp_path, report=report + "root@gpu1:~# \n").status == 0
    said = answer(tmp_path, report=report + XID)
    assert said.status == 2
    assert "is no part of the report" in said.notes


def test_full_report_that_is_cut_off_is_not_healthy(tmp_path: Path) -> None:
    said = answer(tmp_path, report=QUERY)
    assert said.status == 2
    assert "is cut off" in said.notes


@pytest.mark.parametrize("gap", ["\t", "\xa0 \xa0"])
def test_any_blanks_may_precede_the_value_of_a_field(tmp_path: Path, gap: str) -> None:
    rows = f"    Remapped Rows\n        Pending{gap}: Yes\n"
    assert answer(tmp_path, report=QUERY + rows + PROCESSES).status == 1


@pytest.mark.parametrize("value", ["-1", "NaN"])
def test_unknown_health_is_not_healthy(tmp_path: Path, value: str) -> None:
    said = answer(tmp_path, page=f'{ascend()}npu_chip_info_health_status{{id="4"}} {value}\n')
    assert said.status == 2
    assert "line 5 does not say whether" in said.notes


@pytest.mark.parametrize("failed", [0, 1])
def test_exporter_that_reads_nvidia_smi_is_judged(tmp_path: Path, failed: int) -> None:
    page = f'nvidia_smi_remapped_rows_failure{{uuid="1f"}} {failed}\n'
    assert answer(tmp_path, page=page).status == failed


def test_kernel_line_above_a_report_is_not_passed_over(tmp_path: Path) -> None:
    said = answer(tmp_path, report=XID + XML)
    assert said.status == 2
    assert "line 1 is the kernel's" in said.notes


def test_scrapes_without_times_blame_no_port(tmp_path: Path) -> None:
    line = 'node_infiniband_link_downed_total{{device="mlx5_0",instance="gpu1:9100"}} {}\n'
    said = answer(tmp_path, page=line.format(0) + line.format(9))
    assert said[:2] == (2, [])
    assert "# t=SECONDS" in said.notes


@pytest.mark.parametrize("month", ["Feb", "2月", "févr."])
def test_echoes_of_an_nvlink_are_joined_in_any_locale(tmp_path: Path, month: str) -> None:
    line = (
        "{} 02 03:11:1{} tray{} kernel: NVRM: Xid (PCI:0008:01:00): 145, RLW_RXPIPE  Fatal   XC0 "
        "i0 Link {} (0x00000003 0x00000010 0x00000000 0x00000000 0x00000000 0x00000000)\n"
    )
    echoes = "".join(line.format(month, 1, tray, -1) for tray in (2, 3))
    said = answer(tmp_path, journal=line.format(month, 0, 1, "09") + echoes)
    assert [subject["node"] for subject in said.subjects] == ["tray1"]
