"""`outrider drill` with real processes, and its error messages."""

import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest
from support.time_limits import patient_drill

from drills.harness.processes import OUTRIDER

pytestmark = pytest.mark.real
DRILL = [*OUTRIDER, "drill"]


def drill(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    env = os.environ | variables
    # Linux can share the processors out by session, and each of a drill's programs has its own.
    return subprocess.run(
        [*DRILL, *arguments], env=env, capture_output=True, text=True, start_new_session=True
    )


def processes_in(folder: Path) -> list[str]:
    """Return the command lines of processes that name the folder."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode()
            except OSError:
                continue
            if str(folder) in line:
                found.append(line)
    return found


def credentials_in(folder: Path) -> list[Path]:
    """Return the folders of secrets, and the logs with the console's token."""
    logs = [
        path for path in folder.rglob("*.log") if re.search(rb"token=[0-9a-f]", path.read_bytes())
    ]
    return [*folder.rglob("*secret*"), *logs]


@pytest.mark.site
@pytest.mark.slow
def test_recovers_from_a_killed_rank_with_identical_training(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    limits = patient_drill(tmp_path / "faults")
    done = drill("--fault", "kill", "--json", "--out", str(tmp_path / "drill"), **limits)
    (line,) = done.stdout.splitlines()
    result = json.loads(line)
    assert result["failures"] == [] and result["ok"], done.stderr
    assert done.returncode == 0
    assert (result["fault"], result["kind"]) == ("kill", "rank-killed")
    assert result["incident"]["fault"] == "job.rank_exit"
    assert result["loss_equal"] and result["digest_equal"] and result["steps_compared"] >= 20
    assert result["lost_steps"] <= 1
    assert (
        result["detect_s"]
        <= result["confirm_s"]
        <= result["snapshot_s"]
        <= result["load_s"]
        <= result["first_step_s"]
    )
    assert [action["type"] for action in result["actions"]][:1] == ["job.snapshot.requested"]
    report = (tmp_path / "drill" / "report.html").read_text()
    assert "kill" in report and "<svg" in report
    assert credentials_in(tmp_path) == []
    assert processes_in(tmp_path) == []


@pytest.mark.site
@pytest.mark.slow
def test_an_interrupted_drill_leaves_no_process(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    child = subprocess.Popen(
        [*DRILL, "--fault", "kill", "--out", str(tmp_path / "drill")],
        env=os.environ | patient_drill(tmp_path / "faults"),
        stderr=subprocess.PIPE,
        text=True,
    )
    assert child.stderr is not None
    deadline = time.monotonic() + 120
    # While the job starts. The campaign's test interrupts a site whose job trains.
    while not (tmp_path / "drill/undisturbed/logs/launcher-n5.log").exists():
        assert time.monotonic() < deadline and child.poll() is None
        time.sleep(0.2)
    child.send_signal(signal.SIGINT)
    _, messages = child.communicate(timeout=60)
    assert child.returncode == 130
    assert "interrupted" in messages and "Traceback" not in messages
    assert credentials_in(tmp_path) == []
    assert processes_in(tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        (["--fault", "flood"], "flood"),
        (["--out", "/proc/nowhere"], "--out"),
        (["--network", "moon"], "moon"),
    ],
    ids=["unknown fault", "folder that cannot be made", "unknown network"],
)
def test_rejects_bad_options_in_one_line(arguments: list[str], word: str) -> None:
    done = drill(*arguments)
    assert done.returncode == 2
    assert word in done.stderr and len(done.stderr.strip().splitlines()) == 1


@pytest.mark.slow
def test_does_not_empty_a_folder_of_other_files(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("mine")
    done = drill("--out", str(tmp_path))
    assert done.returncode == 2 and "not a drill's folder" in done.stderr
    assert (tmp_path / "thesis.txt").read_text() == "mine"


@pytest.mark.slow
def test_reports_missing_torch_in_one_line(tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('No module named torch')\n")
    done = drill("--out", str(tmp_path / "drill"), PYTHONPATH=str(tmp_path))
    assert (
        done.returncode == 2
        and "torch" in done.stderr
        and len(done.stderr.strip().splitlines()) == 1
    )
