"""Files of several kinds: a kernel report and its effects in the ranks' logs are one incident."""

import json
from pathlib import Path

import pytest
from inspect_cases import findings_of

from detectors.inspect.context import make_context
from detectors.inspect.findings import EvidenceLine, Finding, finding
from detectors.inspect.input.sources import Source
from detectors.inspect.joining import join
from outrider.signals import Subject


def one(fault: str, response: str | None = None, **subject: object) -> Finding:
    line = EvidenceLine(line=1, text=fault, file="f")
    return finding(fault, Subject(**subject), f"about {fault}.", evidence=[line], response=response)  # type: ignore[arg-type]


def test_lost_gpu_explains_rank_exits_on_its_machine() -> None:
    lost = one("gpu.fallen_off_bus", node="n7", pci="0000:3b:00", gpu=3)
    ended = one("job.rank_exit", node="n7", rank=59, job="j1")
    (joined,) = join({"kmsg": [lost], "train_log": [ended]})
    assert joined.fault == "gpu.fallen_off_bus" and joined.decisive
    assert joined.subject == Subject(node="n7", pci="0000:3b:00", gpu=3, rank=59, job="j1")
    assert set(joined.layers) == {"hardware", "application"} and len(joined.evidence) == 2


def test_fault_of_another_machine_explains_nothing() -> None:
    found = join(
        {
            "kmsg": [one("gpu.fallen_off_bus", node="n8", pci="p")],
            "train_log": [one("job.rank_exit", node="n7", rank=1)],
        }
    )
    assert {each.fault for each in found} == {"gpu.fallen_off_bus", "job.rank_exit"}


def test_program_error_is_not_blamed_on_a_gpu() -> None:
    for fault in ("job.app_error", "job.loss_nan", "job.oom"):
        found = join(
            {
                "kmsg": [one("gpu.nvlink", node="n7", pci="p")],
                "train_log": [one(fault, node="n7", rank=1)],
            }
        )
        assert len(found) == 2, fault


def test_oom_killer_explains_the_killed_rank() -> None:
    (joined,) = join(
        {
            "kmsg": [one("job.oom", node="n7", process=4411)],
            "train_log": [one("job.rank_exit", "page", node="n7", rank=1)],
        }
    )
    assert joined.fault == "job.oom" and joined.response == "page" and joined.culprit == "app"


def test_joins_kernel_log_and_metrics_of_one_gpu_only() -> None:
    kernel = one("gpu.ecc_uncontained", node="n7", pci="0000:3b:00", gpu=3)
    same = one("gpu.row_remap_pending", node="n7", pci="0000:3b:00", uuid="GPU-3", gpu=3)
    other = one("gpu.thermal", node="n7", pci="0000:4c:00", gpu=4)
    found = join({"kmsg": [kernel], "metrics": [same, other]})
    assert sorted(each.fault for each in found) == ["gpu.ecc_uncontained", "gpu.thermal"]


def test_healed_fault_explains_nothing() -> None:
    healed = finding("gpu.gsp_hang", Subject(node="n7"), "was", response="watch", state="resolved")
    assert len(join({"kmsg": [healed], "train_log": [one("job.hang", node="n7", rank=1)]})) == 2


@pytest.mark.parametrize(
    ("xid", "fault", "culprit"),
    [
        ("79, GPU has fallen off the bus.", "gpu.fallen_off_bus", "gpu"),
        ("119, pid=7, name=python, Timeout after 6s of waiting for RPC", "gpu.gsp_hang", "gpu"),
        ("31, pid=7, name=python, Ch 00000008, intr 10000000. MMU Fault", "job.app_error", "app"),
    ],
)
def test_report_of_the_driver_explains_a_rank_that_stopped_on_its_gpu(
    tmp_path: Path, xid: str, fault: str, culprit: str
) -> None:
    context = make_context({"job": "j", "ranks": {str(n): [f"n{n}", 0] for n in range(4)}})
    log, dump = tmp_path / "kernel.log", tmp_path / "dump.json"
    log.write_text(f"Nov 12 10:00:00 n2 kernel: NVRM: Xid (PCI:0000:4e:00): {xid}\n")
    records = [
        {
            "rank": rank,
            "pg_config": {"0": {"name": "0", "desc": "default_pg", "ranks": "[0, 1, 2, 3]"}},
            "pg_status": {
                "0": {
                    "last_enqueued_collective": 12,
                    "last_started_collective": started,
                    "last_completed_collective": started - 1,
                }
            },
            "entries": [],
        }
        for rank, started in enumerate((11, 11, 10, 11))
    ]
    dump.write_text("".join(json.dumps(record) + "\n" for record in records))
    (joined,) = join(
        {
            "kmsg": findings_of("kmsg", [Source(log)], context),
            "dump": findings_of("dump", [Source(dump)], context),
        }
    )
    assert (joined.fault, joined.culprit, joined.response) == (fault, culprit, "restart")
    assert joined.subject.rank == 2 and joined.subject.node == "n2"
    assert "not the program" not in joined.explanation
