"""A snapshot belongs to its run, a rank's random state outlives it, and lost steps are said."""

import errno
import json
import os
import shutil
import signal
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from sdk_fakes import until
from support.forked_attempts import attempt, kill_after_copy, start

import outrider
from outrider.sdk.save import recorder
from outrider.sdk.state import frozen
from outrider.snapshots import writer
from outrider.snapshots.restore import newest_step
from outrider.snapshots.run_record import RunRecord

pytestmark = pytest.mark.real


def training(steps=10, *, lr=0.1, kill_at=None, close=True, **options):
    def train(record):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=lr)
        run = outrider.attach(model=model, optimizer=optimizer, **options)
        run.restore()
        while run.next_step < steps:
            with run.step():
                if run.next_step == kill_at:
                    run.writer.wait()
                    kill_after_copy(run)
                loss = model(torch.randn(8, 4)).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            run.writer.wait()
            record([run.finished, loss.item()])
        if close:
            run.close()

    return train


def said(lines, *parts):
    return any(all(part in line for part in parts) for line in lines)


@pytest.mark.parametrize(
    ("lr", "arguments", "difference"),
    [
        (0.001, ["--seed", "1"], "lr was 0.1, here 0.001"),
        (0.1, ["--seed", "2"], "the command line differs in --seed"),
    ],
)
def test_another_experiment_is_refused_and_told_how_to_choose(tmp_path, lr, arguments, difference):
    attempt(tmp_path, training(), arguments=["--seed", "1"])
    for number in (1, 2):  # also when a launcher tries again
        status, steps, lines = attempt(tmp_path, training(20, lr=lr), number, arguments=arguments)
        assert (status, steps) == (1, [])
        assert said(lines, difference, "OUTRIDER_JOB", "OUTRIDER_CONTINUE=1")
    status, steps, lines = attempt(
        tmp_path, training(20, lr=lr), arguments=arguments, OUTRIDER_CONTINUE="1"
    )
    assert (status, steps[0][0]) == (0, 10)
    assert said(lines, difference, "is continued")


def test_a_finished_run_repeats_no_step_and_can_be_extended(tmp_path):
    _, whole, _ = attempt(tmp_path / "whole", training(15))
    attempt(tmp_path, training(save_every_steps=4))
    record = json.loads((tmp_path / "snapshots/job/RUN.json").read_text())
    assert record == {"format": 2, "step": 9, "finished": True, "timeline": 0}
    status, steps, lines = attempt(tmp_path, training())
    assert (status, steps) == (0, [])
    assert said(lines, "had finished with step 9")
    assert attempt(tmp_path, training(15))[1] == whole[10:]


@pytest.mark.slow(quick=["True"])
@pytest.mark.parametrize("close", [True, False])
def test_folds_of_one_script_are_runs_of_their_own(tmp_path, close):
    def folds(kill_at=None):
        def train(record):
            training(5, close=close)(record)
            training(5, lr=0.2, kill_at=kill_at, close=close)(record)

        return train

    _, whole, lines = attempt(tmp_path / "whole", folds())
    assert ([step for step, _ in whole], lines) == ([*range(5), *range(5)], [])
    copies = tmp_path / "copies"
    copies.touch()
    status, before, _ = attempt(tmp_path, folds(3), 1, copies)
    assert status == -signal.SIGKILL
    assert before + attempt(tmp_path, folds(), 2, copies)[1] == whole


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "had finished step 6 and begins again at step 0: 7 steps are lost"),
        (
            {"save_every_steps": 4},
            "had finished step 6 and rolls back to before step 4: 3 steps are lost",
        ),
    ],
)
def test_a_start_that_goes_back_says_how_far_and_why(tmp_path, options, expected):
    attempt(tmp_path, training(kill_at=7, **options))
    lines = attempt(tmp_path, training(**options), 2)[2]
    assert said(lines, expected, "only under `outrider run` or an agent")


def test_on_another_node_the_lost_steps_are_a_lower_bound(tmp_path):
    def slowly(record):
        training(1, close=False)(record)
        until((tmp_path / "snapshots/job/RUN.json").exists)

    attempt(tmp_path, slowly)
    lines = attempt(tmp_path, training(), OUTRIDER_LOCAL_DIR=str(tmp_path / "other"))[2]
    assert said(lines, "at least 1 step is lost")


def test_a_new_start_after_the_snapshots_were_removed_says_nothing(tmp_path):
    attempt(tmp_path, training(kill_at=7, save_every_steps=4))
    shutil.rmtree(tmp_path / "snapshots")
    assert attempt(tmp_path, training())[2] == []


def test_a_job_without_an_interval_gets_periodic_snapshots(tmp_path, monkeypatch):
    monkeypatch.setattr("outrider.sdk.save.periodic.AUTO_SECONDS_MIN", 1e-6)
    attempt(tmp_path, training(kill_at=7))
    assert newest_step(tmp_path / "snapshots", "job") is not None


@pytest.mark.slow(quick=["default-then0"])
@pytest.mark.parametrize(
    ("stored", "then"), [("default", {"seed": 0}), ("not-reseeded", {"reseed": False})]
)
def test_a_snapshot_of_format_1_resumes_as_it_was_written(tmp_path, stored, then):
    """Release 0.1.0 wrote them, with `training(save_every_steps=4)` up to step 3."""
    shutil.copytree(Path(__file__).with_name("format-1") / stored, tmp_path / "snapshots")
    _, whole, _ = attempt(tmp_path / "whole", training(**then))
    _, rest, lines = attempt(tmp_path, training())
    assert [step for step, _ in rest] == list(range(4, 10)), lines
    assert [loss for _, loss in rest] == pytest.approx([loss for _, loss in whole[4:]], rel=1e-4)


def kill_when_all_are_here(run, folder, victim):
    """Kill a rank in step 7, when the last collective and the last comparison are over for all."""
    until(lambda: run._parts.saving.holders.found.step == 3)
    (folder / f"here-{run.place.rank}").touch()
    if run.place.rank == victim:
        until(lambda: len(list(folder.glob("here-*"))) == run.place.world)
        os.kill(os.getpid(), signal.SIGKILL)


def ranks(
    folder, number, *, seeds, kill_at=None, attached=True, local=None, optimizers=1, buckets="fixed"
):
    """Run one attempt of three ranks with DDP; rank 1 is killed."""

    def train(record):
        rank = int(os.environ["RANK"])
        store = f"file://{folder}/store-{number}"
        dist.init_process_group("gloo", store, timedelta(seconds=120), 3, rank)
        torch.manual_seed(0)
        parts = [torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 1)) for _ in range(2)]
        models = [
            torch.nn.parallel.DistributedDataParallel(
                model, find_unused_parameters=buckets == "fixed"
            )
            for model in parts[:optimizers]
        ]
        if buckets == "settled":
            models[0](torch.ones(2, 4)).sum().backward()
        steppers = [torch.optim.Adam(model.parameters()) for model in models]
        torch.manual_seed(seeds[rank])
        run = outrider.attach(model=models, optimizer=steppers) if attached else outrider.attach()
        run.restore()
        while run.next_step < 12:
            with run.step():
                for model, optimizer in zip(models, steppers, strict=True):
                    if run.next_step == kill_at and model is models[-1]:
                        kill_when_all_are_here(run, folder, 1)
                    batch = torch.randn(2, 4)
                    loss = model(batch).square().mean()
                    optimizer.zero_grad()
                    loss.backward()
                    optimizer.step()
            record([run.finished, batch[0, 0].item(), loss.item()])
        run.close()

    waits = [
        start(
            folder,
            train,
            number,
            RANK=str(rank),
            WORLD_SIZE="3",
            GLOO_SOCKET_IFNAME="lo",
            OUTRIDER_LOCAL_DIR=str(folder / (local[rank] if local else "node")),
        )
        for rank in range(3)
    ]
    return [wait() for wait in waits]


@pytest.mark.slow(quick=["moved-1"])
@pytest.mark.sampled
@pytest.mark.parametrize("optimizers", [1, 2])
@pytest.mark.parametrize("after", [None, ("new", "new", "new")], ids=["same node", "moved"])
def test_a_killed_rank_gets_its_own_random_state_back(tmp_path, after, optimizers):
    options = {"seeds": (1, 2, 3), "optimizers": optimizers}
    whole = ranks(tmp_path / "whole", 1, attached=False, **options)
    before = ranks(tmp_path, 1, kill_at=7, **options)
    rest = ranks(tmp_path, 2, local=after, **options)
    assert [a[1] + b[1] for a, b in zip(before, rest, strict=True)] == [
        result[1] for result in whole
    ]
    assert not said(rest[0][2], "not exact")


@pytest.mark.slow
@pytest.mark.parametrize("buckets", ["fixed", "settled", "regrouped"])
def test_ddp_that_regroups_its_gradients_after_a_restart_is_said(tmp_path, buckets):
    options = {"seeds": (1, 2, 3), "buckets": buckets}
    whole = ranks(tmp_path / "whole", 1, attached=False, **options)
    ranks(tmp_path, 1, kill_at=7, **options)
    rest = ranks(tmp_path, 2, **options)
    is_said = any("DDP groups the gradients" in line for line in rest[0][2])
    assert is_said == (buckets == "regrouped")
    assert is_said or rest[0][1] == whole[0][1][7:]


@pytest.mark.slow
@pytest.mark.parametrize("attached_as", ["scheduler", "extra", None])
def test_a_scheduler_has_to_be_attached(tmp_path, attached_as):
    def train(record, steps):
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters())
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
        options = {attached_as: scheduler} if attached_as else {}
        with outrider.attach(model=model, optimizer=optimizer, **options) as run:
            run.restore()
            for _ in range(run.next_step, steps):
                with run.step():
                    optimizer.step()

    status, _, lines = attempt(tmp_path, lambda record: train(record, 2))
    assert status == any("as `scheduler=`" in line for line in lines) == (attached_as is None)


@pytest.mark.slow
def test_rank_0_says_that_it_takes_a_replicas_batch_statistics(tmp_path):
    def train(record):
        rank = int(os.environ["RANK"])
        number = int(os.environ["OUTRIDER_ATTEMPT"])
        store = f"file://{tmp_path}/store-{number}"
        dist.init_process_group("gloo", store, timedelta(seconds=120), 2, rank)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.BatchNorm1d(2))
        optimizer = torch.optim.SGD(model.parameters())
        run = outrider.attach(model=model, optimizer=optimizer)
        run.restore()
        while run.next_step < 12:
            with run.step():
                if (number, run.next_step) == (1, 7):
                    kill_when_all_are_here(run, tmp_path, 0)
                model(torch.randn(4, 2) + rank).square().mean().backward()
                optimizer.step()
        run.close()

    for number in (1, 2):
        place = {"WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
        waits = [start(tmp_path, train, number, RANK=str(rank), **place) for rank in range(2)]
        lines = [wait()[2] for wait in waits]
    assert said(lines[0], "batch statistics: rank 0 takes those of rank 1")


@pytest.mark.slow(quick=["own seeds"])
@pytest.mark.parametrize("seeds", [(1, 2, 3), (1, 1, 1)], ids=["own seeds", "one seed"])
def test_a_lost_node_costs_no_step_and_its_random_state_is_said_to_be_gone(tmp_path, seeds):
    ranks(tmp_path, 1, seeds=seeds, kill_at=7, local=("a", "b", "c"))
    rest = ranks(tmp_path, 2, seeds=seeds, local=("a", "spare", "c"))
    assert [result[1][0][0] for result in rest] == [7, 7, 7]
    assert [sum("random state of" in line for line in result[2]) for result in rest] == [1, 0, 0]
    assert said(rest[0][2], "random state of rank 1")
    assert len({result[1][0][1] for result in rest}) == len(set(seeds)), "who drew alike still does"


def test_stored_small_values_call_nothing():
    value = {"t": torch.ones(2, dtype=torch.bfloat16), 1: (None, [2.5], b"x")}
    again = frozen.thaw(frozen.freeze(value))
    assert again["t"].equal(value["t"]) and again[1] == value[1]
    with pytest.raises(ValueError, match="not a stored value"):
        frozen.thaw(b"cos\ngetpid\n(tR.")
    with pytest.raises(frozen.NotSmallError):
        frozen.freeze(torch.ones(1 << 20))


@pytest.mark.parametrize(("signals", "saved"), [(1, 3), (2, None)])
def test_ctrl_c_after_the_optimizer_waits_for_the_end_of_the_step(tmp_path, signals, saved):
    def train(record):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with (
            pytest.raises(KeyboardInterrupt),
            outrider.attach(model=model, optimizer=optimizer) as run,
        ):
            for number in range(10):
                with run.step():
                    model(torch.ones(1)).backward()
                    optimizer.step()
                    for _ in range(signals * (number == 3)):
                        signal.raise_signal(signal.SIGINT)

    def with_default_handler(record):
        signal.signal(signal.SIGINT, signal.default_int_handler)
        train(record)

    assert attempt(tmp_path, with_default_handler)[0] == 0
    assert newest_step(tmp_path / "snapshots", "job") == saved
    assert not json.loads((tmp_path / "snapshots/job/RUN.json").read_text())["finished"]


def test_periodic_snapshots_go_on_where_the_launcher_has_no_memory(tmp_path, monkeypatch):
    monkeypatch.setattr("outrider.sdk.save.launcher_area.free_bytes", lambda: 0)
    copies = tmp_path / "copies"
    copies.touch()
    attempt(tmp_path, training(4, close=False, save_every_steps=4), 1, copies)
    assert newest_step(tmp_path / "snapshots", "job") == 3


def on_full_disk(full_from, *, has_room_for_records=False):
    """Return a training that leaves its loop after 10 steps, and cannot write from a step on."""

    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def train(record):
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=4)
        run.restore()
        for _ in run.epochs(100):
            if run.next_step == full_from:
                run.writer.wait()
                writer.write_shard = refuse
                if not has_room_for_records:
                    recorder.write_record(run.place.root / "job", RunRecord(3))
                    recorder.write_record = refuse
            with run.step():
                model(torch.randn(8, 4)).square().mean().backward()
                optimizer.step()
            run.writer.wait()
            record(run.finished)
            if run.next_step == 10:
                break
        run.close()

    return train


@pytest.mark.slow(quick=["False"])
@pytest.mark.parametrize("has_room_for_records", [False, True])
def test_steps_that_a_closed_run_could_not_write_are_counted_and_trained_again(
    tmp_path, has_room_for_records
):
    status, _, lines = attempt(tmp_path, on_full_disk(5, has_room_for_records=has_room_for_records))
    assert status == 1 and said(lines, "the last step, 9, is not saved", "No space left")
    status, steps, lines = attempt(tmp_path, on_full_disk(None))
    assert (status, steps) == (0, [*range(4, 10)])
    assert said(lines, "had finished step 9", ": 6 steps are lost")
    assert not list(tmp_path.glob("outrider-ranks-*/*"))
