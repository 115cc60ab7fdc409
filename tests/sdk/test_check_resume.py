"""`outrider check-resume` on scripts with and without faults.

Most tests fork the script from this process, which has torch loaded. One runs a real command.
"""

import copy
import json
import os
import random
import subprocess
import sys
import traceback
from pathlib import Path

import pytest
import torch
from support.forked_attempts import fork
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider
from outrider.check_resume import starts
from outrider.cli.shell import main
from outrider.sdk import attaching, log

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("ignore")]


def train(*faults):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))
    average = copy.deepcopy(model)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    kind = torch.utils.data.DataLoader if "plain loader" in faults else StatefulDataLoader
    loader = kind(torch.rand(8, 2), 2, shuffle=True)
    extra = None if "average" in faults else average
    scale = -1 if "bad option" in faults else 1
    run = outrider.attach(
        model=model, optimizer=optimizer, data=loader, extra=extra, lr_scale=scale
    )
    if "no restore" not in faults:
        run.restore()
    Path("own file").touch()
    for epoch in run.epochs(3):
        losses = []
        for index, batch in (enumerate if "index" in faults else run.enumerate)(loader):
            with run.step():
                optimizer.param_groups[0]["lr"] = 0.05 / (1 + 4 * epoch + index)
                seed = f"{Forked.starts} {epoch} {index}"
                noise = random.Random(seed).random() * 1e-4 if "noise" in faults else 0
                losses.append(model(batch).square().mean() * (1 + noise))
                optimizer.zero_grad()
                losses[-1].backward()
                optimizer.step()
                for kept, parameter in zip(average.parameters(), model.parameters(), strict=True):
                    kept.data.lerp_(parameter.data, 0.5)
        if "mean of epoch" in faults:
            torch.stack(losses)
        with torch.no_grad():
            model(torch.rand(1, 2))
    run.close()


class Forked:
    """Stands in for `subprocess.Popen`; the command's arguments are those of `train`."""

    #: Gives each start its own noise, and the same one whenever a test runs.
    starts = 0

    def __init__(self, command, cwd, env, stdout, **_):
        Forked.starts += 1
        self.returncode = None
        self.pid = fork(lambda: self._run(command, cwd, env, stdout))

    def _run(self, command, cwd, env, stdout):
        try:
            os.chdir(cwd)
            os.environ.clear()
            os.environ.update(env)
            torch.set_num_threads(1)
            attaching.runs.clear()
            log._logged.clear()
            train(*command[1:])
            os._exit(0)
        except BaseException:
            os.write(stdout.fileno(), traceback.format_exc().encode())
        finally:
            os._exit(1)

    def poll(self, flags=os.WNOHANG):
        if self.returncode is None and (found := os.waitpid(self.pid, flags))[0]:
            self.returncode = os.waitstatus_to_exitcode(found[1])
        return self.returncode

    def wait(self):
        return self.poll(0)


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Return a function that runs the check, and returns its status and output."""

    def run(*arguments):
        with pytest.raises(SystemExit) as exit_:
            main(["check-resume", *arguments])
        return exit_.value.code, capsys.readouterr()

    monkeypatch.chdir(tmp_path)
    return run


@pytest.fixture
def check(command, monkeypatch):
    def run(*faults):
        status, output = command("--json", "train", *faults)
        assert status != 2, output.err
        report = json.loads(output.out)
        assert status == (not report["passed"])
        return report, {kill["place"]: kill for kill in report["kills"]}

    monkeypatch.setattr(starts.subprocess, "Popen", Forked)
    monkeypatch.setattr(Forked, "starts", 0)
    return run


def test_a_script_that_resumes_exactly_passes_and_leaves_no_file(check, tmp_path, monkeypatch):
    monkeypatch.setenv("OUTRIDER_SNAPSHOTS", str(tmp_path / "real"))
    report, kills = check()
    assert (report["passed"], report["deterministic"], report["steps"]) == (True, True, 12)
    assert [(kill["after_step"], kill["result"]) for kill in kills.values()] == [
        (step, "exact") for step in (4, 3, 3, 3)
    ]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("fault", "place", "step", "part", "cause"),
    [
        ("average", "within an epoch", 5, "unattached `average`", "`average` is not attached"),
        ("plain loader", "within an epoch", 5, "loss", "other batches"),
        ("index", "within an epoch", 5, "learning rate", "run.enumerate"),
        ("mean of epoch", "in an evaluation", 4, "exit status", "without that epoch's batches"),
        ("no restore", "at an epoch's end", 0, "step number", "run.restore()"),
    ],
)
def test_a_fault_is_reported_with_its_step_part_and_cause(check, fault, place, step, part, cause):
    report, kills = check(fault)
    difference = kills[place]["difference"]
    assert (report["passed"], difference["step"]) == (False, step)
    assert part in difference["parts"] and cause in difference["cause"], difference


def test_with_noisy_kernels_the_restored_state_is_still_compared_exactly(check):
    report, kills = check("noise")
    assert (report["passed"], report["deterministic"]) == (True, False)
    assert 0 < report["loss_noise"] < 0.01
    assert {kill["result"] for kill in kills.values()} == {"within noise"}
    difference = check("noise", "average")[1]["within an epoch"]["difference"]
    assert difference["parts"] == ["unattached `average`"]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["no-such-program"], "cannot be started"),
        (["true"], "without calling outrider.attach"),
        (["false"], "exited with status 1"),
        (["--timeout", "0.1", "sleep", "600"], "not called outrider.attach for 0.1 s"),
    ],
)
def test_a_command_that_cannot_be_tested_gets_one_line(command, arguments, reason):
    status, output = command(*arguments)
    assert (status, output.out) == (2, "")
    assert reason in output.err.splitlines()[-1]


def test_a_job_whose_state_is_not_saved_is_stopped_with_the_reason(check, command):
    status, output = command("train", "bad option")
    assert status == 2 and "lr_scale is -1" in output.err


SCRIPT = """
import torch, outrider
torch.manual_seed(int(open("../seed").read()))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = outrider.attach(model=model, optimizer=optimizer)
run.restore()
penalty = 0
while True:
    with run.step():
        penalty += 1
        (model(torch.rand(2)) * penalty).backward()
        optimizer.step()
"""


def test_a_wrapper_that_starts_the_launcher_for_the_real_job_is_kept_from_its_folder(tmp_path):
    (tmp_path / "seed").write_text("1")
    (tmp_path / "project").mkdir()
    (tmp_path / "project/train.py").write_text(SCRIPT)
    shell = [sys.executable, "-m", "outrider.cli.shell"]
    wrapper = ["env", "OUTRIDER_JOB=llm", f"OUTRIDER_SNAPSHOTS={tmp_path}/real"]
    done = subprocess.run(
        [*shell, "check-resume", "--steps", "6", "--", *wrapper, *shell, "run", "train.py"],
        cwd=tmp_path / "project",
        capture_output=True,
        text=True,
        timeout=500,
    )
    assert done.returncode == 1, done.stderr
    assert "within an epoch, after step 4: DIFFERS at step 5" in done.stdout
    assert "the loss depends on a value that is not saved" in done.stdout
    assert not (tmp_path / "real").exists()
