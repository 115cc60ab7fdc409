"""By default a script is not started from scratch over its own checkpoint."""

from pathlib import Path

import pytest
from support.launchers import Start, end

from outrider.launcher.checkpoint_use import CheckpointEvidence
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
        (f"if os.path.exists('ckpt.txt'): os.remove('ckpt.txt')\n{SAVES}", (), 3, "no sign"),
        (f"import glob\nfor f in glob.glob('ckpt*'):\n os.unlink(f)\n{SAVES}", (), 3, "no sign"),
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


@pytest.mark.parametrize(("is_watch", "attempts"), [(True, 1), (False, 2)])
def test_only_the_site_of_watch_is_refused(is_watch: bool, attempts: int) -> None:
    job = SimulatedJob(guards_checkpoints=True, guards_orders=is_watch)
    job.send("n1", Ping(checkpoints=Checkpoints(CheckpointEvidence.WRITES, "ckpt.pt")))
    job.send("n0", RestartOrder(attempt=1, fence=9))
    job.wait(1)
    assert len(job.launchers["n0"].starts) == attempts
    assert job.coordinator.exit_code == (1 if is_watch else None)
    assert "from scratch" in job.coordinator.log[-1]
