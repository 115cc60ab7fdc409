"""`outrider snapshots rollback` takes a job back once, also one that is running."""

import signal

import pytest
import torch
from support.forked_attempts import attempt, kill_after_copy

import outrider
from outrider.cli.shell import main

pytestmark = pytest.mark.real


def roll_back(folder, step):
    with pytest.raises(SystemExit) as exit_:
        main(["snapshots", "rollback", f"--root={folder}/snapshots", "--job=job", f"--step={step}"])
    return exit_.value.code


def start(folder, number, steps, *, gradient=1.0, after_step=lambda run: None):
    """Train until `steps` and die; return the restored step, its weight, and the SDK's lines."""

    def train(record):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=4)
        record([run.restore(), -model.weight.item()])
        while run.next_step < steps:
            with run.step():
                model.weight.grad = torch.full((1, 1), gradient)
                optimizer.step()
            run.writer.wait()
            after_step(run)
        if run.is_over:
            kill_after_copy(run)

    (folder / "copies").touch()
    status, records, lines = attempt(folder, train, number, folder / "copies")
    assert status in (0, -signal.SIGKILL), lines
    return *records[0], lines


def test_a_rollback_happens_once_and_later_faults_resume_the_new_steps(tmp_path):
    start(tmp_path, 1, 14)
    assert roll_back(tmp_path, 9) == 0
    assert (tmp_path / "snapshots/job/retired/1/step-00000011/MANIFEST.json").exists()
    # A start that does not train leaves the request in force, and the old steps in memory.
    assert start(tmp_path, 2, 0)[:2] == (7, 8.0)
    step, weight, lines = start(tmp_path, 3, 11, gradient=100.0)
    assert (step, weight) == (7, 8.0)
    assert any("6 steps are lost: the job was rolled back to step 7" in line for line in lines)
    assert start(tmp_path, 4, 11)[:2] == (10, 308.0)


def test_a_running_job_keeps_the_chosen_snapshot_until_it_is_restarted(tmp_path):
    def ask(run):
        if run.finished == 8:
            assert roll_back(tmp_path, 3) == 0

    start(tmp_path, 1, 30, after_step=ask)
    assert start(tmp_path, 2, 6, gradient=100.0)[:2] == (3, 4.0)
    assert start(tmp_path, 3, 6)[:2] == (5, 204.0)
    retired = {path.name for path in tmp_path.glob("snapshots/job/retired/*/step-*")}
    assert {"step-00000007", "step-00000027"} <= retired


def test_a_step_before_all_snapshots_is_refused_and_changes_nothing(tmp_path, capsys):
    start(tmp_path, 1, 9)
    assert roll_back(tmp_path, 2) == 2
    assert "no valid snapshot up to step 2; it has: 3, 7" in capsys.readouterr().err
    assert start(tmp_path, 2, 0)[0] == 8


@pytest.mark.parametrize(("text", "why"), [("{", "damaged"), ('{"format": 2}', "has format 2")])
def test_a_request_that_cannot_be_read_is_not_ignored(tmp_path, text, why):
    start(tmp_path, 1, 5)
    (tmp_path / "snapshots/job/ROLLBACK.json").write_text(text)
    status, _, lines = attempt(
        tmp_path, lambda _: outrider.attach(model=torch.nn.Linear(1, 1)).restore(), 2
    )
    assert status == 1 and f"ROLLBACK.json: {why}" in lines[-1]
