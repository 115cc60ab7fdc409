"""The checks of `outrider drill --device cuda`, as far as they run without a GPU."""

import asyncio
import contextlib
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pynvml
import pytest
from support.time_limits import patient

from collectors.nvml import NvmlReader
from drills.drill.assumptions import Assumption, ask_nvml, check_assumptions
from drills.harness.emulated_node import FakeGpus, build_library
from drills.job.findings import ASSUMPTIONS, read_finding

pytestmark = pytest.mark.real


@pytest.mark.slow
def test_every_probe_runs_on_the_simulated_device_and_no_line_claims_a_gpu(tmp_path: Path) -> None:
    with patch.dict(os.environ, patient()):
        found = asyncio.run(check_assumptions("simulated", tmp_path, print))
    assert [result.name for result in found] == list(ASSUMPTIONS)
    assert all(result.ok for result in found), [result.line() for result in found]
    assert all("(simulated, not a GPU)" in result.line() for result in found)
    left = {name: read_finding(tmp_path, name).verdict for name in ASSUMPTIONS}
    assert left == dict.fromkeys(ASSUMPTIONS, "holds") | {"nvlink": "unknown"}


def test_a_probe_without_a_result_does_not_pass(tmp_path: Path) -> None:
    found = Assumption("hang", "cuda", read_finding(tmp_path, "hang"))
    assert not found.ok
    assert found.line().startswith("unknown: the last step can be copied")


@pytest.mark.slow
def test_without_gpus_one_line_says_so_and_nothing_is_written(tmp_path: Path) -> None:
    words = ["drill", "--device", "cuda", "--out", str(tmp_path / "out")]
    done = subprocess.run(
        [sys.executable, "-m", "outrider.cli.shell", *words],
        env=os.environ | {"CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
        timeout=200,
    )
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2
    assert "cuda needs 2 GPUs" in line and "finds 0 GPUs" in line
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("values", "is_known", "verdicts"),
    [
        ({}, True, ["holds", "holds"]),
        ({}, False, ["fails", "unknown"]),
        ({"nvlinks": 0}, True, ["holds", "does not apply"]),
    ],
)
def test_nvml_is_asked_for_the_gpu_and_its_links(tmp_path, monkeypatch, values, is_known, verdicts):
    monkeypatch.setenv("OUTRIDER_FAKE_NVML", str(tmp_path / "gpus"))
    FakeGpus(tmp_path / "gpus").set(**values)
    library = str(build_library(tmp_path))
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})  # of another test's library
    with contextlib.closing(NvmlReader(library)) as reader:
        uuid = reader.identify(1).uuid if is_known else "GPU-other"
    assert [result.verdict for result in ask_nvml(uuid, library)] == verdicts
