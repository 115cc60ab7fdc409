"""Machines stay apart, and the exit status is 0 only for what was read and is healthy."""

import json
from itertools import chain
from pathlib import Path

import pytest
from click.testing import CliRunner
from scrape_cases import always
from test_scrapes_of_several_machines import XID, Answer, answer, ascend

from detectors.inspect.command import inspect

PCI = "0000:3b:00"
TABLE = """+---------------------------------------------------------------+
| NVIDIA-SMI 550.54   Driver Version: 550.54   CUDA Version: 12.4 |
|   0  NVIDIA H100       On  | 00000000:3B:00.0 Off |           0 |
| N/A   99C    P0  70W / 700W |    0MiB / 81559MiB  |  0% Default |
+---------------------------------------------------------------+
"""


def query(uuid: str = "a", failed: str = "Yes", attached: int = 1) -> str:
    return (
        f"\n=====NVSMI LOG=====\n\nAttached GPUs      : {attached}\nGPU 00000000:3B:00.0\n"
        f"    GPU UUID   : GPU-{uuid}\n"
        f"    Remapped Rows\n        Remapping Failure Occurred   : {failed}\n"
    )


def xml(uuid: str = "a", failed: str = "Yes", attached: int = 1) -> str:
    return (
        f'<?xml version="1.0" ?>\n<nvidia_smi_log>\n<attached_gpus>{attached}</attached_gpus>\n'
        f'<gpu id="00000000:3B:00.0">\n<uuid>GPU-{uuid}</uuid>\n<remapped_rows>\n'
        f"<remapped_row_failure>{failed}</remapped_row_failure>\n</remapped_rows>\n</gpu>\n"
        "</nvidia_smi_log>\n"
    )


def pdsh(**outputs: str) -> str:
    hosts = ([f"{host}: {line}\n" for line in text.splitlines()] for host, text in outputs.items())
    return "".join(chain.from_iterable(zip(*hosts, strict=True)))


def clush(**outputs: str) -> str:
    return "".join(f"{'-' * 15}\n{host}\n{'-' * 15}\n{text}" for host, text in outputs.items())


def ansible(**outputs: str) -> str:
    return "".join(f"{host} | CHANGED | rc=0 >>\n{text}" for host, text in outputs.items())


def syslog(host: str) -> str:
    return f"Mar  3 10:00:00 {host} kernel: {XID}"


def nodes(said: Answer) -> list[str]:
    return sorted(subject.get("node", "") for subject in said.subjects)


def with_context(folder: Path, text: str, **context: object) -> tuple[int, list[str]]:
    (folder / "site.json").write_text(json.dumps(context))
    (folder / "input").write_text(text)
    arguments = ["--json", "--context", str(folder / "site.json"), str(folder / "input")]
    done = CliRunner().invoke(inspect, arguments, standalone_mode=False)
    return done.return_value, [json.loads(line)["fault"] for line in done.stdout.splitlines()]


@pytest.mark.parametrize("command", ["", "$ nvidia-smi -q\n", "------\n", "### next\n"])
def test_two_reports_in_one_file_are_of_two_machines(tmp_path: Path, command: str) -> None:
    said = answer(tmp_path, smi=command + query("a") + command + query("b"))
    assert len(set(nodes(said))) == 2
    assert "named by their files" in said.notes


@pytest.mark.parametrize("text", [TABLE * 2, f"{query('a')}and the other:\n{query('b')}"])
def test_reports_that_are_taken_for_one_machine_get_a_warning(tmp_path: Path, text: str) -> None:
    assert "name no machine" in answer(tmp_path, smi=text).notes


def test_tables_of_a_parallel_shell_keep_machine_and_gpu(tmp_path: Path) -> None:
    text = pdsh(gpu1=TABLE.replace("99C", "60C"), gpu2=TABLE)
    assert answer(tmp_path, all=text) == (1, [{"node": "gpu2", "pci": PCI}], "")


def test_reports_with_the_same_gpus_are_of_one_machine(tmp_path: Path) -> None:
    assert answer(tmp_path, smi=query() + query()) == (1, [{"pci": PCI}], "")


def test_kernel_log_does_not_join_the_reports_of_two_machines(tmp_path: Path) -> None:
    assert nodes(answer(tmp_path, gpu1=xml("a"), gpu2=xml("b"), log=XID)) == ["", "gpu1", "gpu2"]
    assert nodes(answer(tmp_path, log=syslog("gpu2"))) == ["gpu1", "gpu2"]


@pytest.mark.parametrize("host", ["localhost", "localhost.localdomain"])
def test_localhost_names_no_machine(tmp_path: Path, host: str) -> None:
    assert answer(tmp_path, one=syslog(host)).notes == ""
    assert "name no machine" in answer(tmp_path, other=syslog(host)).notes


@pytest.mark.parametrize(
    ("hosts", "count"),
    [
        (("gpu1", "GPU1", "gpu1.example.org"), 1),
        (("gpu1.example.org", "gpu1"), 1),
        (("gpu1.a.org", "gpu1.b.org"), 2),
        (("gpu1", "gpu1.a.org", "gpu1.b.org"), 2),
    ],
)
def test_spellings_of_a_host_are_one_machine(
    tmp_path: Path, hosts: tuple[str, ...], count: int
) -> None:
    assert len(answer(tmp_path, log="".join(map(syslog, hosts))).subjects) == count


@pytest.mark.parametrize("report", [query, xml])
def test_report_is_compared_with_the_number_of_gpus(tmp_path: Path, report) -> None:
    of_one_gpu = report(failed="No", attached=8)  # as `nvidia-smi -q -i 0` prints it
    said = answer(tmp_path, smi=of_one_gpu)
    assert said[:2] == (0, [])
    assert "lists 1 of 8 GPUs" in said.notes
    assert with_context(tmp_path, of_one_gpu, expected={"gpus": 8}) == (2, [])
    healthy = report(failed="No")
    assert with_context(tmp_path, healthy, expected={"gpus": 1}) == (0, [])
    assert with_context(tmp_path, healthy, expected={"gpus": 2}) == (1, ["gpu.missing"])


@pytest.mark.parametrize(("state", "status"), [("unk", 2), ("unknown", 2), ("mix", 0), ("drng", 1)])
def test_unknown_state_of_a_node_is_not_healthy(tmp_path: Path, state: str, status: int) -> None:
    assert answer(tmp_path, sinfo=f"NODELIST STATE\ngpu1 {state}\ngpu2 idle\n").status == status


def test_job_that_somebody_cancelled_is_read(tmp_path: Path) -> None:
    table = "JobID State ExitCode\n7 CANCELLED by 1001 0:0\n8 FAILED 1:0\n"
    said = answer(tmp_path, sacct=table)
    assert {"job": "8"} in said.subjects
    assert said.notes == ""


@pytest.mark.parametrize("known", [ascend(), query(failed="No")])
def test_unknown_page_beside_a_known_file_is_named(tmp_path: Path, known: str) -> None:
    said = answer(tmp_path, known=known, other='tpu_broken{chip="0"} 1\n')
    assert said.status == 2
    assert "other.txt: has no series" in said.notes


@pytest.mark.parametrize(
    ("watch", "value", "status"),
    [("MEM", 0, 0), ("PCIE", 10, 1), ("MEM", 20, 1), ("POWER", 10, 2), ("MEM", 30, 2)],
)
def test_health_watches_of_dcgm_are_read(
    tmp_path: Path, watch: str, value: int, status: int
) -> None:
    row = 'DCGM_EXP_GPU_HEALTH_STATUS{{gpu="3",UUID="GPU-a",health_watch="{}"}} {}\n'
    said = answer(tmp_path, page=row.format(watch, value) + row.format("SM", 0))
    assert said.status == status
    assert [subject["gpu"] for subject in said.subjects] == [3] * (status == 1)


@pytest.mark.parametrize(("rate", "status"), [(0, 0), (20, 2)])
def test_losses_need_the_switches_of_their_ports(tmp_path: Path, rate: int, status: int) -> None:
    row = 'node_infiniband_packet_seq_err_total{{device="mlx5_0",instance="n{}:9100"}} {}'
    page = always(lambda t: [row.format(n, t * rate * (n < 4)) for n in range(8)])
    said = answer(tmp_path, page=page)
    assert said[:2] == (status, [])
    assert ("topology.nics" in said.notes) == bool(status)


@pytest.mark.parametrize("shell", [pdsh, clush, ansible])
@pytest.mark.parametrize("report", [query, xml])
def test_reports_of_a_parallel_shell_keep_machine_and_gpu(tmp_path: Path, shell, report) -> None:
    text = shell(gpu1=report("a"), gpu2=report("b", "No"), gpu3=report("c"))
    subjects = [{"node": "gpu1", "pci": PCI}, {"node": "gpu3", "pci": PCI}]
    assert answer(tmp_path, all=text) == (1, subjects, "")
    healthy = "$ pdsh -a nvidia-smi -q\n" + shell(gpu1=report("a", "No"), gpu2=report("b", "No"))
    assert answer(tmp_path, all=healthy) == (0, [], "")


@pytest.mark.parametrize("shell", [pdsh, clush, ansible])
def test_pages_of_a_parallel_shell_keep_machine_and_gpu(tmp_path: Path, shell) -> None:
    said = answer(tmp_path, all=shell(atlas1=ascend(2), atlas2=ascend()))
    assert said == (1, [{"node": "atlas1", "gpu": 2}], "")


@pytest.mark.parametrize("output", [ascend(), query(failed="No")])
def test_machine_that_did_not_answer_the_shell_is_named(tmp_path: Path, output: str) -> None:
    said = answer(tmp_path, all=pdsh(gpu1=output) + "gpu2: ssh: No route to host\n")
    assert said.status == 2
    assert "gpu2" in said.notes
