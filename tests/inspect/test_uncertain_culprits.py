"""Reports that say less than they seem to: the answer names no culprit that they do not show."""

import io
import sys
from pathlib import Path

import pytest
from inspect_cases import findings_of

from detectors.inspect.context import make_context
from detectors.inspect.findings import Finding
from detectors.inspect.input.sources import Source
from detectors.inspect.output.progress import PROGRESS_FILES_MIN, reading_progress


def answer(tmp_path: Path, kind: str, text: str) -> Finding:
    file = tmp_path / "input.log"
    file.write_text(text)
    (finding,) = findings_of(kind, [Source(file)], make_context({}))
    return finding


PROTECTION = (
    "n1:77:99 [3] transport/net_ib.cc:1295 NCCL WARN NET/IB : Got completion from peer "
    "10.0.0.3<40001> with status={} opcode=0 len=0 vendor err 81 (Send) hca mlx5_1\n"
)


def test_refused_local_memory_is_neither_the_program_nor_the_link(tmp_path: Path) -> None:
    at_start = answer(tmp_path, "train_log", PROTECTION.format(4))
    assert (at_start.fault, at_start.culprit) == ("job.start_failed", "node")
    finding = answer(tmp_path, "train_log", "step 1 loss 2.0\n" + PROTECTION.format(4))
    assert (finding.fault, finding.culprit, finding.repair) == (
        "job.rank_exit",
        "none",
        "investigate",
    )
    both = answer(
        tmp_path, "train_log", "step 1 loss 2.0\n" + PROTECTION.format(4) + PROTECTION.format(12)
    )
    assert both.fault == "link.errors"


def test_halted_power_controller_is_a_fault_of_the_gpus_own_processors(tmp_path: Path) -> None:
    text = "[1.0] NVRM: Xid (PCI:0000:4e:00): 62, pid=1, name=python, 2067 00000000\n"
    finding = answer(tmp_path, "kmsg", text)
    assert (finding.fault, finding.repair) == ("gpu.gsp_hang", "reset_gpu")


def test_lost_carrier_alone_restarts_no_job(tmp_path: Path) -> None:
    carrier = "Nov 12 10:00:00 n1 systemd-networkd[811]: ens1f0np0: Lost carrier\n"
    kernel = "Nov 12 10:00:00 n1 kernel: mlx5_core 0000:17:00.0 ens1f0np0: Link down\n"
    assert answer(tmp_path, "kmsg", carrier).response == "page"
    assert answer(tmp_path, "kmsg", carrier + kernel).response == "restart"


class Terminal(io.StringIO):
    """Text that says that it is shown on a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("count", [PROGRESS_FILES_MIN - 1, PROGRESS_FILES_MIN])
def test_many_small_files_show_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    file = tmp_path / "rank.log"
    file.write_text("step 1 loss 2.0\n")
    screen = Terminal()
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", screen)
    with reading_progress([Source(file)] * count) as progress:
        progress(1)
    assert bool(screen.getvalue()) == (count >= PROGRESS_FILES_MIN)
