"""`outrider snapshots rollback` takes a job back once, also one that is running."""

import os
import shutil
import signal

import pytest
import torch
from support.forked_attempts import attempt, kill_after_copy

import outrider
from outrider.cli.shell import main
from outrider.snapshots.archive import Archive
from outrider.snapshots.restore import newest_step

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
    assert (tmp_path / "snapshots/job/step-00000027/MANIFEST.json").exists()


@pytest.mark.slow
def test_each_rollback_trains_the_same_steps_anew_and_changes_no_earlier_file(tmp_path):
    start(tmp_path, 1, 12)
    record = tmp_path / "snapshots/job/ROLLBACK.json"
    for gradient, step, weight in [(10.0, 3, 4.0), (100.0, 7, 44.0)]:
        assert roll_back(tmp_path, step) == 0
        written = record.read_bytes()
        assert start(tmp_path, 1, 12, gradient=gradient)[:2] == (step, weight)
        assert start(tmp_path, 1, 0)[:2] == (11, weight + gradient * (11 - step))
        assert record.read_bytes() == written


@pytest.mark.slow
def test_later_runs_start_again_once_even_if_they_began_after_the_order(tmp_path):
    def phases(record, gradient, between=lambda: None):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        for value in (gradient, 1.0):
            optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
            with outrider.attach(model=model, optimizer=optimizer, save_every_steps=4) as run:
                restored = run.restore()
                for _ in run.epochs(1):
                    while run.next_step < 8:
                        with run.step():
                            model.weight.grad = torch.full((1, 1), value)
                            optimizer.step()
                        run.writer.wait()
            record([restored, -model.weight.item()])
            between()
            between = bool

    attempt(tmp_path, lambda record: phases(record, 1000.0, lambda: roll_back(tmp_path, 3)))
    again = attempt(tmp_path, lambda record: phases(record, 1.0))
    assert again[1] == [[3, 4004.0], [None, 4012.0]], again
    assert attempt(tmp_path, lambda record: phases(record, 1.0))[1] == [[7, 4004.0], [7, 4012.0]]


@pytest.mark.slow(quick=["resume"])
@pytest.mark.parametrize("method", ["resume", "continue_from"])
def test_an_abandoned_checkpoint_of_the_script_is_refused_and_a_new_one_is_not(tmp_path, method):
    def with_own(steps_done):
        def train(record):
            run = outrider.attach(model=torch.nn.Linear(1, 1, bias=False), optimizer=None)
            getattr(run, method)(steps_done)
            record([run.next_step])

        return attempt(tmp_path, train)

    start(tmp_path, 1, 12)
    assert roll_back(tmp_path, 3) == 0
    status, _, lines = with_own(5)
    assert status == 1 and "Remove its checkpoints with more than 4 steps" in lines[-1]
    assert with_own(4)[:2] == (0, [[4]])
    start(tmp_path, 1, 6)
    assert with_own(10)[:2] == (0, [[10]])


def test_the_archive_has_the_rollback_of_a_job_that_never_runs_again(tmp_path, monkeypatch):
    start(tmp_path, 1, 14)
    shutil.copytree(tmp_path / "snapshots", tmp_path / "archive")
    monkeypatch.setenv("OUTRIDER_ARCHIVE", f"{tmp_path}/archive")
    assert roll_back(tmp_path, 9) == 0
    assert Archive(f"{tmp_path}/archive", "job").rollbacks(tmp_path)[0].step == 7
    monkeypatch.setenv("OUTRIDER_ARCHIVE", f"{tmp_path}/copies/not-a-folder")
    assert roll_back(tmp_path, 3) == 2


@pytest.mark.slow
def test_the_archive_remembers_a_rollback_when_the_shared_folder_is_lost(tmp_path):
    def restored(record):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        record([outrider.attach(model=model, optimizer=optimizer).restore()])
        while not (tmp_path / "archive/job/ROLLBACK.json").exists():
            os.sched_yield()

    start(tmp_path, 1, 12)
    shutil.copytree(tmp_path / "snapshots", tmp_path / "archive")
    assert roll_back(tmp_path, 3) == 0
    for _ in range(2):
        assert attempt(tmp_path, restored, OUTRIDER_ARCHIVE=f"{tmp_path}/archive")[1] == [[3]]
        shutil.rmtree(tmp_path / "snapshots")


def test_a_step_before_all_snapshots_is_refused_and_changes_nothing(tmp_path, capsys):
    start(tmp_path, 1, 9)
    assert roll_back(tmp_path, 2) == 2
    assert "no valid snapshot up to step 2; it has: 3, 7" in capsys.readouterr().err
    assert start(tmp_path, 2, 0)[0] == 8


@pytest.mark.parametrize(("text", "why"), [("{", "damaged"), ('{"format": 3}', "has format 3")])
def test_a_request_that_cannot_be_read_is_not_ignored(tmp_path, text, why):
    start(tmp_path, 1, 5)
    (tmp_path / "snapshots/job/ROLLBACK.json").write_text(text)
    status, _, lines = attempt(
        tmp_path, lambda _: outrider.attach(model=torch.nn.Linear(1, 1)).restore(), 2
    )
    assert status == 1 and f"ROLLBACK.json: {why}" in lines[-1]


@pytest.mark.slow
def test_a_job_whose_rollback_has_lost_its_snapshot_continues_from_a_later_one(tmp_path):
    start(tmp_path, 1, 12)
    assert roll_back(tmp_path, 3) == 0
    shutil.rmtree(tmp_path / "snapshots/job/step-00000003")
    status, _, lines = attempt(
        tmp_path, lambda _: outrider.attach(model=torch.nn.Linear(1, 1)).restore(), 2
    )
    assert status == 1 and "`outrider snapshots rollback`" in lines[-1]
    assert roll_back(tmp_path, 9) == 0
    assert start(tmp_path, 3, 0)[:2] == (7, 8.0)


def test_an_export_names_finished_steps_that_it_lacks_and_a_start_repeats_them(tmp_path, capsys):
    def export(name, *options):
        where = [f"--root={tmp_path}/snapshots", "--job=job", f"--safetensors={tmp_path}/{name}"]
        with pytest.raises(SystemExit, match=r"^0$"):
            main(["snapshots", "export", *where, *options])
        return capsys.readouterr().err

    def train(record, last_snapshot_fails):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with outrider.attach(model=model, optimizer=optimizer, save_every_steps=4) as run:
            run.restore()
            for _ in run.epochs(1):
                while run.next_step < 7:
                    with run.step():
                        record([run.next_step])
                        optimizer.step()
                    run.writer.wait()
            if last_snapshot_fails:
                (tmp_path / "snapshots/job/step-00000006").touch()

    attempt(tmp_path, lambda record: train(record, True))
    (tmp_path / "snapshots/job/step-00000006").unlink()
    assert "ended with step 6, but its newest valid snapshot is of step 3" in export("newest")
    assert export("chosen", "--step=3") == ""
    assert attempt(tmp_path, lambda record: train(record, False), 2)[1] == [[4], [5], [6]]
    assert export("whole") == ""
    assert roll_back(tmp_path, 3) == 0
    assert export("rolled-back") == ""


def test_the_step_is_saved_that_ends_before_a_script_gives_sigterm_back(tmp_path):
    def train(_):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        run = outrider.attach(model=model, optimizer=optimizer)
        run.restore()
        ours = signal.signal(signal.SIGTERM, lambda *_: None)
        with run.step():
            optimizer.step()
        with run.step():
            signal.raise_signal(signal.SIGTERM)
            while not run._side._last_snapshot._is_over:
                os.sched_yield()
            optimizer.step()
        signal.signal(signal.SIGTERM, ours)
        signal.pause()

    assert attempt(tmp_path, train)[0] == 143
    assert newest_step(tmp_path / "snapshots", "job") == 1
