"""Going back, the places of snapshots, plain values in `extra`, and what the files show."""

import os
import shutil
from dataclasses import replace

import pytest
import torch
from click.testing import CliRunner
from support.forked_attempts import attempt, start
from support.time_limits import LONG

import outrider
from outrider.cli.snapshots import snapshots
from outrider.sdk.settings import RankIdentity
from outrider.snapshots import lost_ranks, raise_fence
from outrider.snapshots.archive import Archive, ArchiveError

pytestmark = pytest.mark.real


def training(steps, *, rate=None, restore=lambda run: run.restore(), close=True, **options):
    """Return a training that records the restored step, and its weights at the start and end."""

    def train(record):
        torch.manual_seed(0)
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=4, **options)
        record([restore(run), model.weight.tolist()])
        optimizer.param_groups[0]["lr"] = rate or 0.1
        while run.next_step < steps:
            with run.step():
                model(torch.ones(2)).backward()
                optimizer.step()
            run.writer.wait()
        record([run.finished, model.weight.tolist()])
        if close:
            run.close()

    return train


def up_to(step):
    return lambda run: run.restore(up_to=step)


def said(lines, *parts):
    return any(all(part in line for part in parts) for line in lines)


@pytest.mark.parametrize("place", ["folder", "archive"])
def test_going_back_further_than_any_snapshot_raises(tmp_path, place):
    archive = {"OUTRIDER_ARCHIVE": f"file://{tmp_path}/archive"} if place == "archive" else {}
    assert attempt(tmp_path, training(18, restore=up_to(2)), **archive)[0] == 0, "a first start"
    if archive:
        shutil.rmtree(tmp_path / "snapshots")
    status, found, lines = attempt(tmp_path, training(18, restore=up_to(2)), **archive)
    assert (status, found) == (1, [])
    assert said(lines, "RestoreError", "up_to=2", "the oldest is of step")


@pytest.mark.slow(quick=["14"])
@pytest.mark.parametrize("steps", [14, 16])
def test_training_after_going_back_abandons_the_later_snapshots(tmp_path, steps):
    archive = {"OUTRIDER_ARCHIVE": f"file://{tmp_path}/archive"}
    attempt(tmp_path, training(16, keep=9), **archive)
    for number in (1, 2):
        again = training(steps, rate=0.01, restore=up_to(7), keep=9)
        _, (first, last), lines = attempt(tmp_path, again, **archive)
        assert first[0] == 7 and said(lines, "steps are lost", "up_to=7")
        assert (tmp_path / f"snapshots/job/step-00000011.t{number}/MANIFEST.json").exists()
    assert (tmp_path / "snapshots/job/step-00000015/MANIFEST.json").exists()
    assert attempt(tmp_path, training(0))[1][0] == last
    shutil.rmtree(tmp_path / "snapshots")
    assert attempt(tmp_path, training(0), **archive)[1][0] == last


@pytest.mark.slow
def test_a_finished_run_that_goes_back_trains_its_epochs_again(tmp_path):
    def train(record, restore):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with outrider.attach(model=model, optimizer=optimizer, save_every_steps=1, keep=9) as run:
            restore(run)
            for epoch in run.epochs(4):
                if run.next_step == epoch:
                    with run.step():
                        model(torch.ones(1)).backward()
                        optimizer.step()
                    run.writer.wait()
                    record([epoch])

    attempt(tmp_path, lambda record: train(record, up_to(9)))
    assert attempt(tmp_path, lambda record: train(record, up_to(1)))[1] == [[2], [3]]


@pytest.mark.slow
def test_looking_at_an_earlier_state_abandons_nothing(tmp_path):
    attempt(tmp_path, training(16, keep=9))
    assert attempt(tmp_path, training(0, restore=up_to(7)))[1][0][0] == 7
    assert attempt(tmp_path, training(0))[1][0][0] == 15


@pytest.mark.slow(quick=["GS://bucket"])
@pytest.mark.parametrize(
    "url", ["s3://me:MADEUP@bucket/runs", "GS://bucket", "file:///runs", "simplecache::s3://bucket"]
)
def test_a_url_is_no_folder_for_snapshots(tmp_path, monkeypatch, url):
    monkeypatch.chdir(tmp_path)
    status, _, lines = attempt(tmp_path, training(4), OUTRIDER_SNAPSHOTS=url)
    assert status == 1 and said(lines, "RestoreError", "OUTRIDER_ARCHIVE")
    without_restore = training(4, restore=lambda _: None)
    status, _, more = attempt(tmp_path, without_restore, OUTRIDER_SNAPSHOTS=url)
    assert status == 1 and said(more, "RestoreError", "OUTRIDER_ARCHIVE")
    assert not said(lines + more, "MADEUP")
    assert RankIdentity(root=url).root is None
    with pytest.raises(ValueError, match="OUTRIDER_ARCHIVE"):
        raise_fence(url, "job", 1)
    refused = CliRunner().invoke(snapshots, ["list", "--root", url])
    assert "OUTRIDER_ARCHIVE" in str(refused.exception)
    assert not list(tmp_path.glob("*:*"))


@pytest.mark.slow(quick=["False"])
@pytest.mark.parametrize("archived_at_first", [True, False])
def test_the_archive_gets_the_last_step(tmp_path, archived_at_first):
    archive = {"OUTRIDER_ARCHIVE": f"file://{tmp_path}/archive"}
    if not archived_at_first:
        attempt(tmp_path, training(10))
    last = attempt(tmp_path, training(10), **archive)[1][1]
    shutil.rmtree(tmp_path / "snapshots")
    _, found, lines = attempt(tmp_path, training(0), **archive)
    assert found[0] == last and not said(lines, "lost")


@pytest.mark.slow
@pytest.mark.parametrize("states", ["equal", "different"])
def test_two_ranks_archive_their_last_step_and_refuse_together_to_go_too_far(tmp_path, states):
    def job(number, steps, **options):
        def train(record):
            rank = int(os.environ["RANK"])
            store = f"file://{tmp_path}/store-{number}"
            torch.distributed.init_process_group("gloo", store, world_size=2, rank=rank)
            training(steps, rate=0.1 + rank * (states == "different"), **options)(record)

        variables = {"WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
        variables["OUTRIDER_ARCHIVE"] = f"file://{tmp_path}/archive"
        # A run that ends without a step has no comparison to wait for.
        limits = replace(LONG, patience_seconds=86_400)
        waits = [start(tmp_path, train, limits=limits, RANK=rank, **variables) for rank in "01"]
        return [wait() for wait in waits]

    first = job(1, 3)
    assert not any(said(lines, "not archived") for _, _, lines in first)
    assert all(said(lines, "up_to=1") for _, _, lines in job(2, 0, restore=up_to(1)))
    shutil.rmtree(tmp_path / "snapshots")
    restored = [(status, found[0]) for status, found, _ in job(3, 0)]
    assert restored == [(0, found[1]) for _, found, _ in first]


def test_a_restore_from_an_archive_that_may_be_behind_says_so(tmp_path):
    archive = {"OUTRIDER_ARCHIVE": f"file://{tmp_path}/archive"}
    attempt(tmp_path, training(8), **archive)
    shutil.rmtree(tmp_path / "snapshots")
    assert said(attempt(tmp_path, training(0), **archive)[2], "after step 7, they are lost")


def test_errors_of_the_archive_have_no_credentials(monkeypatch):
    def fail(url):
        raise OSError(f"cannot open {url}")

    monkeypatch.setattr("fsspec.core.url_to_fs", fail)
    with pytest.raises(ArchiveError, match="cannot open") as caught:
        Archive("cache::made-up://me:MADEUP@host/runs?sig=MADEUP", "job").steps()
    assert "MADEUP" not in str(caught.value)


def test_a_new_job_that_begins_from_a_loaded_checkpoint_says_so(tmp_path):
    def resumed(steps_done):
        return training(steps_done + 2, restore=lambda run: run.resume(steps_done))

    assert said(attempt(tmp_path, resumed(8))[2], "no step of job 'job'", "after 8 steps")
    assert not said(attempt(tmp_path, resumed(12))[2], "no step of job")
    assert said(attempt(tmp_path, resumed(14), OUTRIDER_JOB="new")[2], "no step of job 'new'")


def test_plain_values_in_extra_come_back_in_the_scripts_own_objects(tmp_path):
    def train(record):
        losses = []
        seen = torch.zeros(1)
        extra = {"best": 0.0, "more": {"losses": losses, "seen": seen}, "ema": torch.nn.ReLU()}
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with outrider.attach(model=model, optimizer=optimizer, extra=extra) as run:
            run.restore()
            for _ in range(2):
                extra["best"] += 0.5
                with run.step() as step:
                    optimizer.step()
                    losses.append(step.number)
                    seen += 1
                    extra["added"] = extra.get("added", "") + "x"
        record([extra["best"], extra["added"], losses, seen.item()])

    attempt(tmp_path, train)
    assert attempt(tmp_path, train)[:2] == (0, [[2.0, "xxxx", [0, 1, 2, 3], 4.0]])


@pytest.mark.slow(quick=["text-`extra` "])
@pytest.mark.parametrize(
    ("extra", "named"),
    [
        (0.5, "`extra` "),
        ("text", "`extra` "),
        ((1, 2), "`extra[0]`"),
        ({"best": 1.0, "log": [object()]}, "`extra['log']`"),
    ],
)
def test_what_cannot_be_saved_of_extra_is_refused(tmp_path, extra, named):
    status, _, lines = attempt(tmp_path, training(2, extra=extra))
    assert status == 1 and said(lines, named, "cannot be saved")


def test_a_state_dict_that_fails_is_refused(tmp_path):
    class Broken:
        def state_dict(self):
            raise KeyError("made up")

    status, _, lines = attempt(tmp_path, training(6, extra=Broken()))
    assert status == 1 and said(lines, "RestoreError", "`extra` (main)", "made up")


@pytest.mark.slow
@pytest.mark.parametrize("umask", [0o077, 0o007])
def test_files_follow_the_umask_and_hold_no_argument(tmp_path, umask):
    def train(record):
        os.umask(umask)
        (tmp_path / "snapshots").mkdir()
        (tmp_path / "snapshots").chmod(0o2777 & ~umask)
        raise_fence(tmp_path / "snapshots", "job", 1)
        training(10)(record)
        os.umask(0o022)  # that of the agent, which writes the copy of a lost rank
        lost_ranks._adopt_umask(tmp_path / "snapshots/job")
        record([os.umask(0)])

    options = {"OUTRIDER_FENCE": "1"}
    status, found, lines = attempt(tmp_path, train, arguments=["--x", "MADEUP1x"], **options)
    assert (status, found[-1]) == (0, [umask]), lines
    for path in (tmp_path / "snapshots").rglob("*"):
        assert path.stat().st_mode & 0o777 == (0o777 if path.is_dir() else 0o666) & ~umask
        assert path.is_dir() or b"MADEUP" not in path.read_bytes()
    _, found, lines = attempt(tmp_path, training(0), arguments=["--x", "ROTATED1x"], **options)
    assert not found and said(lines, "differs in --x")
    assert not said(lines, "MADEUP") and not said(lines, "ROTATED")


def test_a_value_in_extra_that_stops_being_plain_is_refused_or_costs_only_itself(tmp_path):
    def train(record):
        extra = {"best": None, "count": 0}
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with outrider.attach(model=model, optimizer=optimizer, extra=extra) as run:
            run.restore()
            record(extra["count"])
            with run.step():
                optimizer.step()
                extra.update(best=tmp_path, count=7)

    assert said(attempt(tmp_path, train)[2], "`extra['best']`", "could not be saved")
    status, found, lines = attempt(tmp_path, train)
    assert status != 0 and not found and said(lines, "`extra['best']`", "OUTRIDER_CONTINUE")
    assert attempt(tmp_path, train, OUTRIDER_CONTINUE="1")[:2] == (0, [7])
