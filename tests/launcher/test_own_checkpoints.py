"""By default a script is not started from scratch over its own checkpoint."""

import os
import pickle
import zipfile
from pathlib import Path

import pytest
from support.launchers import Start, end

from outrider.launcher.checkpoint_use import CheckpointEvidence
from outrider.launcher.earlier_checkpoints import EarlierCheckpoints
from outrider.launcher.messages import Checkpoints, Ping, RestartOrder
from tests.launcher.test_coordinator import SimulatedJob

SAVES = "open('ckpt.txt', 'w').write('9')"
LOADS_AND_REMOVES = "if os.path.exists('ckpt.txt'): open('ckpt.txt').read(); os.remove('ckpt.txt')"
STEPS = "import torch; torch.optim.SGD([torch.zeros(1)]).step()"
FAILS_ONCE = "raise SystemExit(3 if os.environ['OUTRIDER_ATTEMPT'] == '1' else 0)"


def with_torch(body, preload, status, line):
    return pytest.param(body, (f"--preload={preload}",), status, line, marks=pytest.mark.slow)


@pytest.mark.real
@pytest.mark.parametrize(
    ("body", "options", "status", "line"),
    [
        (SAVES, (), 3, "no sign of resuming"),
        with_torch("import torch; torch.save(1, 'a.pt')", "none", 3, "a.pt. To restart"),
        (f"os.path.exists('notes.txt'); {SAVES}", (), 3, "no sign of resuming"),
        (SAVES, ("--max-restarts=1",), 0, "may begin from scratch"),
        ("open('log', 'a').write('x')", (), 0, "may begin from scratch"),
        ("import tempfile; tempfile.NamedTemporaryFile().close()", (), 0, "may begin from scratch"),
        (f"os.path.exists('ckpt.txt'); {SAVES}", (), 0, "looked for"),
        (f"import glob; glob.glob('ckpt*'); {SAVES}", (), 0, "looked for"),
        (f"{LOADS_AND_REMOVES}\n{SAVES}", (), 0, "looked for"),
        with_torch(
            f"{STEPS}\nimport safetensors.torch", "torch", 3, "files written by safetensors"
        ),
        with_torch(f"{STEPS}\nimport xml.dom.minidom", "torch", 0, "may begin from scratch"),
        (
            f"import outrider.protocol.launcher_notes as n; n.note_resumes(); {SAVES}",
            ("--preload=none",),  # it needs no torch
            0,
            "1 of 3",
        ),
    ],
)
def test_restart_depends_on_what_the_script_has_shown(
    start: Start, body: str, options: tuple[str, ...], status: int, line: str
) -> None:
    found, _, errors = end(start(f"import os\n{body}\n{FAILS_ONCE}", *options))
    assert found == status, errors
    assert line in errors


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize(("own", "status"), [("", 0), (SAVES, 3)])
def test_the_files_of_the_sdk_are_no_checkpoint_of_the_script(
    start: Start, tmp_path: Path, own: str, status: int
) -> None:
    script = f"""
        import os, sys, outrider
        sys.modules["torch"] = None
        os.environ["OUTRIDER_LOCAL_DIR"] = "."
        with outrider.attach() as run, run.step():
            pass
        {own}
        {FAILS_ONCE}
    """
    found, _, errors = end(start(script, snapshots=tmp_path / "snapshots"))
    assert list(tmp_path.glob("outrider-ranks-*"))
    assert found == status, errors
    assert ("ckpt.txt" in errors) == bool(own)


#: Looks at its checkpoints, makes a step without torch, and saves. The first attempt then fails.
STEPS_AND_SAVES = """
import gc, os, pathlib, pickle, shutil, time
from outrider.launcher.rank_process import RankProcess
attempt = os.environ["OUTRIDER_ATTEMPT"]
def save(path): pathlib.Path(path).write_bytes(pickle.dumps(attempt))
def load(path): os.path.exists(path) and pathlib.Path(path).read_bytes()
os.path.exists("out/model.pt")
{start}
os.makedirs("out", exist_ok=True)
time.sleep(0.05)  # files' times are coarse
next(item for item in gc.get_objects() if type(item) is RankProcess)._on_step()
{saves}
time.sleep(0.05)
raise SystemExit(3 if attempt == "1" else 0)
"""
IN_PLACE = "save('out/model.pt')"
CACHES = "load('cache.pt'); os.path.exists('cache.pt') or save('cache.pt')"


@pytest.mark.real
@pytest.mark.slow(quick=["look"])
@pytest.mark.parametrize(
    ("begins", "saves", "is_kept"),
    [
        pytest.param("", IN_PLACE, True, id="look"),
        ("", "save('out/new'); os.replace('out/new', 'out/model.pt')", True),
        ("shutil.rmtree('out', ignore_errors=True)", IN_PLACE, True),
        ("os.path.exists('out/model.pt') and os.remove('out/model.pt')", IN_PLACE, True),
        (CACHES, IN_PLACE, True),
        ("", f"pathlib.Path('progress.txt').write_text('1'); {IN_PLACE}", True),
        ("load('out/model.pt')", f"save('out/best.pt'); {IN_PLACE}", False),
        ("save('options.pkl'); load('out/model.pt')", f"save('options.pkl'); {IN_PLACE}", False),
    ],
)
def test_restarted_script_replaces_checkpoints_only_after_it_has_read_one(
    start: Start, tmp_path: Path, begins: str, saves: str, is_kept: bool
) -> None:
    status, _, errors = end(start(STEPS_AND_SAVES.format(start=begins, saves=saves)))
    assert pickle.loads((tmp_path / "out/model.pt").read_bytes()) == ("1" if is_kept else "2")
    assert (status, f"would replace {tmp_path}/out/model.pt" in errors) == (is_kept, is_kept)


@pytest.mark.real
@pytest.mark.slow(quick=["look"])
@pytest.mark.parametrize(
    ("begins", "is_kept"),
    [
        pytest.param("", True, id="look"),
        ("shutil.rmtree('out', ignore_errors=True)", True),
        ("import xml.dom.minidom; load('.cache/model.pt')", True),
        ("save('first_weights.pt'); load('out/model.pt')", False),
    ],
)
def test_requeued_script_replaces_checkpoints_only_after_it_has_read_one(
    start: Start, tmp_path: Path, begins: str, is_kept: bool
) -> None:
    for name in ("out/model.pt", ".cache/model.pt", "first_weights.pt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(pickle.dumps("earlier"))
        os.utime(tmp_path / name, (5, 5))
    script = STEPS_AND_SAVES.format(start=begins, saves=IN_PLACE)
    requeued = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}
    status, _, errors = end(start(script, variables=requeued))
    assert (pickle.loads((tmp_path / "out/model.pt").read_bytes()) == "earlier") == is_kept
    assert (status, f"would replace {tmp_path}/out/model.pt" in errors) == (is_kept, is_kept)


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    "saves",
    [
        "torch.save(torch.tensor(int(attempt)), 'out/model.pt')",
        "from safetensors.torch import save_file\n"
        "save_file({attempt: torch.ones(1)}, 'out/model.safetensors'); save('out/model.pt')",
    ],
)
def test_native_writers_replace_no_unread_checkpoint(start: Start, tmp_path: Path, saves: str):
    script = STEPS_AND_SAVES.format(start="import torch", saves=saves)
    status, _, errors = end(start(script, "--preload=none"))
    first = min((tmp_path / "out").iterdir(), key=lambda path: path.stat().st_mtime_ns)
    assert (status, f"would replace {first}" in errors) == (1, True), errors


@pytest.mark.parametrize("is_whole", [False, True])
def test_an_archive_that_a_kill_has_cut_short_is_no_checkpoint(tmp_path: Path, is_whole: bool):
    path = tmp_path / "last.pt.tmp"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("data.pkl", "1")
    os.truncate(path, path.stat().st_size - (not is_whole))
    os.utime(path, (5, 5))
    assert bool(EarlierCheckpoints(1).first_unread(str(path), may_precede_load=False)) == is_whole


WRITES = Checkpoints(CheckpointEvidence.WRITES, "ckpt.pt", 5.0)


def test_a_sites_restart_is_ended_before_it_replaces_a_checkpoint() -> None:
    job = SimulatedJob(guards_checkpoints=True)
    job.send("n1", Ping(checkpoints=WRITES))
    job.send("n0", Ping(checkpoints=Checkpoints(CheckpointEvidence.WRITES, "other", 6.0)))
    job.send("n0", RestartOrder(attempt=1, fence=9))
    job.wait(1)
    assert job.launchers["n0"].starts[1].checkpoints == WRITES
    job.send("n0", Ping(checkpoints=Checkpoints(CheckpointEvidence.UNREAD, "ckpt.pt")))
    assert job.coordinator.exit_code == 1 and "would replace ckpt.pt" in job.coordinator.log[-1]


@pytest.mark.parametrize("has_failed", [False, True])
def test_watch_ends_no_running_job_that_it_will_not_restart(has_failed: bool) -> None:
    job = SimulatedJob(guards_checkpoints=True, guards_orders=True)
    job.send("n1", Ping(checkpoints=WRITES))
    if has_failed:
        job.exit("n1", 3)
    job.send("n0", RestartOrder(attempt=1, fence=9))
    job.wait(60)
    assert [start.attempt for start in job.launchers["n0"].starts] == [1]
    assert job.launchers["n0"].attempt == 1, "it got no order to stop"
    assert job.coordinator.exit_code == (3 if has_failed else None)
    assert "no sign of resuming" in job.coordinator.log[-1]
