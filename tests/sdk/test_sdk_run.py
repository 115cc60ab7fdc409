"""`attach`, `step` and `restore` in one process, with a fake agent or without one."""

import contextlib
import dataclasses
import json
import logging
import math
import os
import signal
import socket
import sys
import threading
import time
import warnings
from types import SimpleNamespace

import pytest
import torch
from sdk_fakes import FakeAgent, other_ranks_hold_the_same, until
from support.time_limits import LONG

import outrider
from outrider.protocol.area import CopyArea
from outrider.sdk import overhead
from outrider.sdk.save import missing_copies
from outrider.sdk.save.copier import StateChangingError
from outrider.sdk.save.recorder import Recorder
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.side_thread import SideThread
from outrider.sdk.state.state_check import ReplicaCheck
from outrider.sdk.watch.failures import StallDetector
from outrider.snapshots import RestoreError, StaleFenceError, raise_fence, replicas
from outrider.snapshots.restore import newest_step
from outrider.snapshots.shard import read_shard

FAST = dataclasses.replace(LONG, poll_seconds=0.005, hold_seconds=3600, reconnect_seconds=0.05)


class Loader:
    """A data loader that counts its batches."""

    def __init__(self) -> None:
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Job:
    """A small job: `train(n)` makes n steps."""

    def __init__(
        self, identity, *, restore=False, seed=3, buffers=False, weights=0, **options
    ) -> None:
        torch.manual_seed(weights)
        layers = [torch.nn.Linear(4, 8), torch.nn.Dropout(0.5), torch.nn.Linear(8, 1)]
        if buffers:
            layers.insert(1, torch.nn.BatchNorm1d(8))
        self.model = torch.nn.Sequential(*layers)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2, 0.5)
        self.data = Loader()
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            scheduler=self.scheduler,
            data=self.data,
            place=identity,
            plan=RunOptions(seed=seed, **{"limits": FAST} | options),
        )
        self.restored = self.run.restore() if restore else None

    def train(self, steps, inside=None):
        losses = []
        for _ in range(steps):
            self.data.position += 1
            inputs = torch.rand(6, 4)
            with self.run.step() as step:
                self.optimizer.zero_grad()
                loss = self.model(inputs).square().mean()
                loss.backward()
                if inside is not None:
                    inside(step)
                self.optimizer.step()
                self.scheduler.step()
                step.report(loss=loss.item())
            losses.append(loss.item().hex())
        return losses

    def until_checked(self):
        """Wait until the side thread has made a whole check."""
        for _ in range(2):
            last = self.run._side._last_check
            until(lambda last=last: self.run._side._last_check > last)

    def stall_after(self, seconds):
        self.run._side._stall = StallDetector(0, seconds)


@pytest.fixture
def job(monkeypatch):
    monkeypatch.setattr(overhead, "FIRST_SECONDS", 600.0)
    made = []

    def make(*args, **kwargs):
        made.append(Job.__new__(Job))
        made[-1].__init__(*args, **kwargs)
        return made[-1]

    yield make
    for script in made:
        script.run.close()


@pytest.fixture
def agent(tmp_path):
    fake = FakeAgent(tmp_path / "agent").start()
    yield fake
    fake.stop()


def rank(tmp_path, agent=None, **fields):
    return RankIdentity(
        job="j", root=tmp_path / "snapshots", agent=agent.socket if agent else None, **fields
    )


def test_trains_without_agent_and_snapshots(job):
    script = job(RankIdentity())
    script.train(3)
    assert script.run.finished == 2


def test_counts_on_from_a_checkpoint_of_the_scripts_own(job, tmp_path):
    undisturbed = job(rank(tmp_path / "a"))
    expected = undisturbed.train(5)
    again = job(rank(tmp_path / "b"))
    again.train(3)
    other = job(rank(tmp_path / "c"))
    other.model.load_state_dict(again.model.state_dict())
    other.optimizer.load_state_dict(again.optimizer.state_dict())
    other.scheduler.load_state_dict(again.scheduler.state_dict())
    other.run.continue_from(3)
    assert other.train(2) == expected[3:]
    assert other.run.next_step == 5


@pytest.mark.parametrize(("gradient", "saved"), [(math.nan, 4), (math.inf, 4), (0.0, None)])
def test_saves_the_last_step_before_gradients_spoil_it(job, tmp_path, gradient, saved):
    identity = RankIdentity(root=tmp_path)
    script = job(identity)
    script.train(5)

    def diverge(step):
        step.report(grad_norm=math.nan)
        next(script.model.parameters()).grad.fill_(gradient)  # 0: the script has mended it

    script.train(3, diverge)
    script.run.close()
    resumed = job(identity, restore=True)
    assert resumed.restored == saved
    if saved is not None:
        assert resumed.train(3) == job(RankIdentity()).train(8)[5:]


@pytest.mark.parametrize(
    "figure", ["loss", "grad_norm", "lr", "tokens", "data_s", "compute_s", "wait_s"]
)
def test_a_second_report_replaces_a_number_by_nan_and_nan_by_a_number(job, agent, tmp_path, figure):
    script = job(rank(tmp_path, agent))
    until(lambda: agent.hellos)

    def report(*numbers):
        with script.run.step() as step:
            for number in numbers:
                step.report(**{figure: number})
            step.report()
        until(lambda: reader.trainer().step == script.run.finished)
        return getattr(reader.trainer(), figure)

    reader = agent.page(0)
    assert math.isnan(report(1.5, math.nan)) and math.isnan(report(1.5, math.nan, None))
    assert report(math.nan, 1.5) == 1.5 and report(math.nan, -math.inf) == -math.inf


def test_agent_reads_steps_phases_and_figures(job, agent, tmp_path):
    script = job(rank(tmp_path, agent))
    until(lambda: agent.hellos)
    script.train(3, lambda step: step.report(compute_s=0.25, loss=-1.0))
    reader = agent.page(0)
    until(lambda: reader.trainer().step == 2)
    assert reader.trainer().compute_s == 0.25, (
        "a second report replaces only the figures that it names"
    )
    cell = reader.trainer()
    assert (cell.phase, cell.open, cell.motion & 1) == ("train", -1, 0)
    assert cell.loss > 0 and cell.lr == pytest.approx(0.0005)
    assert cell.data_s is None, "the time between two steps need not be a loader's"
    script.run.phase("eval")
    assert reader.trainer().phase == "eval"
    script.train(1)
    assert reader.trainer().phase == "train"
    script.run.close()
    assert (reader.trainer().phase, reader.side().farewell) == ("end", "end")
    assert agent.hellos[0] | {"pid": 0, "copy_bytes": 0} == {
        "node_ranks": 1,
        "hello": "rank",
        "job": "j",
        "attempt": 1,
        "slot": 0,
        "rank": 0,
        "world": 1,
        "fence": 0,
        "snapshots": str(tmp_path / "snapshots"),
        "pid": 0,
        "copy_bytes": 0,
    }


def test_makes_and_drops_a_copy_on_command(job, agent, tmp_path):
    script = job(rank(tmp_path, agent, world=2))  # a single rank copies each step by itself
    script.train(3)
    until(lambda: agent.hellos)
    number = agent.command(0, "copy", incident="i1")
    side = until(lambda: (cell := agent.page(0).side()).ack == number and cell)
    assert side.ack_state == "done" and 2 in side.labels
    assert until(lambda: agent.events_of("snapshot", state="staged"))[0]["value"] == 2
    number = agent.command(0, "drop")
    until(lambda: agent.page(0).side().ack == number)
    assert agent.area(0).whole() == []


def test_the_copy_of_a_single_ranks_last_step_is_not_dropped(job, agent, tmp_path):
    script = job(rank(tmp_path, agent), restore=True)
    script.train(1)
    copies = until(lambda: agent.area(0).whole())
    number = agent.command(0, "drop")
    until(lambda: agent.page(0).side().ack == number)
    assert agent.area(0).whole() == copies
    assert [(label.step, label.cause) for label in copies] == [(0, "each step")]


def test_a_published_snapshot_holds_the_last_finished_step(job, agent, tmp_path):
    script = job(rank(tmp_path, agent))
    script.train(4)
    until(lambda: agent.hellos)
    number = agent.command(0, "publish", fence=7, incident="i1", ranks=[0])
    until(lambda: (cell := agent.page(0).side()).ack == number and cell.ack_state == "done")
    committed = until(lambda: agent.events_of("snapshot", state="committed"))[0]
    assert (
        committed["value"] == 3
        and committed["data"]["fence"] == 7
        and committed["data"]["incident"] == "i1"
    )
    folder = tmp_path / "snapshots/j/step-00000003"
    manifest = json.loads((folder / "MANIFEST.json").read_text())
    assert (manifest["cause"], manifest["incident"], manifest["fence"]) == ("emergency", "i1", 7)
    assert (manifest["data"], manifest["scheduler_step"]) == ({"position": 4}, 4)
    assert manifest["rng_kinds"] == ["numpy", "python", "torch"]
    tree = read_shard(folder / manifest["shards"][0]["file"]).tree
    for name, value in script.model.state_dict().items():
        assert torch.equal(tree["model"]["main"][name], value)


@pytest.mark.parametrize("swaps", [False, True])
def test_a_resume_says_that_parameters_were_overwritten_before_the_copy(
    job, tmp_path, sdk_log, swaps
):
    """Earlier releases made such copies, and marked them."""
    script = job(rank(tmp_path), saves_at_end=True)
    if swaps:
        facts = script.run.copier._facts
        script.run.copier._facts = lambda: facts() | {"overwritten": True}
    script.train(3)
    script.run.close()
    again = job(rank(tmp_path), restore=True)
    again.train(1)
    assert again.restored == 2
    assert any("swapped in an average" in line for line in sdk_log()) == swaps


def test_a_copy_made_during_a_step_holds_the_step_before(job, agent, tmp_path):
    script = job(rank(tmp_path, agent))
    script.train(3)
    before = {name: value.clone() for name, value in script.model.state_dict().items()}
    until(lambda: agent.hellos)

    def publish(_step):
        script.run.phase("train")
        number = agent.command(0, "publish", fence=7)
        until(lambda: (cell := agent.page(0).side()).ack == number and cell.ack_state == "done")

    script.train(1, inside=publish)
    manifest = json.loads((tmp_path / "snapshots/j/step-00000002/MANIFEST.json").read_text())
    assert manifest["data"] == {"position": 3}
    tree = read_shard(tmp_path / "snapshots/j/step-00000002" / manifest["shards"][0]["file"]).tree
    assert all(torch.equal(tree["model"]["main"][name], value) for name, value in before.items())


def test_a_step_that_was_just_restored_is_not_saved_again(job, agent, tmp_path):
    """A rank that dies at its start has recorded nothing: that snapshot would fail, and page."""
    first = job(rank(tmp_path), save_every_steps=3)
    first.train(3)
    first.run.close()
    assert job(rank(tmp_path, agent, attempt=2), restore=True).restored == 2
    until(lambda: agent.hellos)
    agent.command(0, "publish", fence=7)
    assert until(lambda: agent.events_of("snapshot", state="skipped"))


def test_makes_no_copy_while_the_optimizer_changes_the_state(job, tmp_path):
    script = job(rank(tmp_path))
    script.train(2)
    script.run._progress.progress_page.begin_update()
    with pytest.raises(outrider.snapshots.SnapshotError, match="kept changing"):
        script.run.copier.copy("test", seconds=0.05)
    script.run._progress.progress_page.motion += 1
    assert script.run.copier.copy("test", seconds=120).step == 1


def test_repeats_a_copy_if_the_state_changed_meanwhile(job, tmp_path):
    script = job(rank(tmp_path))
    script.train(2)
    device, copies = script.run.copier._device, []

    class ChangesOnce:
        def settled(self):
            return True

        def prepare(self, area):
            return None

        def reading(self):
            return contextlib.nullcontext()

        def finish(self):
            return None

        def launch(self, pairs):
            copies.append(1)
            device.launch(pairs)
            if len(copies) == 1:
                script.run._progress.progress_page.motion += 2

    script.run.copier._device = ChangesOnce()
    assert script.run.copier.copy("test", seconds=120).step == 1
    assert len(copies) == 2


def test_the_training_thread_copies_a_state_too_large_to_be_copied_beside_it(
    job, agent, tmp_path, monkeypatch
):
    monkeypatch.setattr("outrider.sdk.save.snapshotter._COPY_SECONDS", 120.0)
    script = job(rank(tmp_path, agent, world=2))  # a single rank copies each step anyway
    script.train(2)
    until(lambda: agent.hellos)
    take = script.run.copier.copy

    def too_slow_beside(cause, **waits):
        if threading.current_thread() is not threading.main_thread():
            raise StateChangingError("too fast")
        return take(cause, **waits)

    script.run.copier.copy = too_slow_beside
    number = agent.command(0, "copy")
    while (cell := agent.page(0).side()).ack != number or cell.ack_state != "done":
        script.train(1)
    assert agent.area(0).whole()[0].cause == "copy"


def test_a_command_that_raises_is_answered_as_failed(job, agent, tmp_path):
    script = job(rank(tmp_path, agent, world=2))
    script.train(2)
    until(lambda: agent.hellos)
    script.run.copier.copy = lambda cause, **waits: 1 / 0
    number = agent.command(0, "copy")
    until(lambda: agent.page(0).side().ack == number)
    assert agent.page(0).side().ack_state == "failed"


def test_copies_the_state_at_a_stall_in_the_phase_train_only(job, agent, tmp_path):
    script = job(rank(tmp_path, agent, world=2))  # a single rank copies each step anyway
    script.train(5)
    until(lambda: agent.hellos)
    script.run.phase("eval")
    script.stall_after(0)
    script.until_checked()
    assert not agent.events_of("snapshot", state="staged")
    script.run.phase("train")
    assert (
        until(lambda: agent.events_of("snapshot", state="staged", cause="stall"))[0]["value"] == 4
    )
    until(lambda: agent.page(0).side().situation == "stalled")
    script.stall_after(0.05)
    until(lambda: script.train(1) and agent.page(0).side().situation == "running")


def _break(script, error):
    with pytest.raises(type(error)), script.run.step():
        raise error


def test_a_rank_that_raised_reports_copies_and_waits_for_the_command_to_publish(
    job, agent, tmp_path
):
    script = job(rank(tmp_path, agent, world=2))
    script.train(3)
    other_ranks_hold_the_same(tmp_path / "snapshots/j", 1)
    until(lambda: agent.hellos)
    error = RuntimeError(
        "[/gloo/transport/tcp/pair.cc:1] Connection closed by peer [127.0.0.4]:14547"
    )
    thread = threading.Thread(target=_break, args=(script, error), daemon=True)
    thread.start()
    event = until(lambda: agent.events_of("collective_error"))[0]
    assert event["data"] == {
        "library": "gloo",
        "peer": "127.0.0.4",
        "port": 14547 if sys.byteorder == "big" else 54072,
        "step": 3,
    }
    assert "Connection closed" in event["text"]
    assert until(lambda: agent.events_of("snapshot", state="staged", cause="exception"))
    script.until_checked()
    assert newest_step(tmp_path / "snapshots", "j") is None
    assert thread.is_alive() and agent.page(0).side().situation == "exception"
    agent.command(0, "publish", fence=7, ranks=[0])
    thread.join(120)
    assert not thread.is_alive()
    assert newest_step(tmp_path / "snapshots", "j") == 2


def test_a_forked_child_does_not_act_for_its_parent(job, agent, tmp_path):
    """A data loader's worker inherits the run; its SIGTERM is not the rank's."""
    script = job(rank(tmp_path, agent))
    script.train(3)
    until(lambda: agent.hellos)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if pid == 0:
        script.run.close()
        os.kill(os.getpid(), signal.SIGTERM)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGTERM
    script.train(1)
    script.until_checked()
    assert agent.page(0).side().situation == "running" and agent.page(0).trainer().phase == "train"


def test_a_rank_that_raised_saves_without_a_command_after_the_hold_time(job, agent, tmp_path):
    script = job(
        rank(tmp_path, agent, fence=4), limits=dataclasses.replace(FAST, hold_seconds=0.05)
    )
    script.train(3)
    until(lambda: agent.hellos)
    _break(script, RuntimeError("NCCL error: remote process exited"))
    manifest = json.loads((tmp_path / "snapshots/j/step-00000002/MANIFEST.json").read_text())
    assert (manifest["fence"], manifest["cause"]) == (4, "emergency")


def test_a_program_error_is_not_delayed_and_not_saved(job, agent, tmp_path):
    script = job(rank(tmp_path, agent))
    script.train(3)
    until(lambda: agent.hellos)
    _break(script, ValueError("loss is NaN"))
    assert newest_step(tmp_path / "snapshots", "j") is None
    assert until(lambda: agent.events_of("rank_error"))[0]["text"] == "ValueError: loss is NaN"
    assert not agent.events_of("collective_error")


@pytest.mark.parametrize("is_ordered", [False, True], ids=["stalled", "copied on an order"])
def test_a_replica_that_fails_saves_what_may_be_the_only_copy(job, agent, tmp_path, is_ordered):
    script = job(rank(tmp_path, agent, world=2))
    script.train(3)
    other_ranks_hold_the_same(tmp_path / "snapshots/j", 1)
    until(lambda: replicas.read_holders(tmp_path / "snapshots/j").step >= 0)
    until(lambda: agent.hellos)
    if is_ordered:
        number = agent.command(0, "copy")
        until(lambda: agent.page(0).side().ack == number)
    else:
        script.stall_after(0)
        until(lambda: agent.page(0).side().situation == "stalled")
    _break(script, RuntimeError("CUDA error: unspecified launch failure"))
    assert newest_step(tmp_path / "snapshots", "j") == 2


@pytest.mark.parametrize("buffers", [False, True], ids=["plain", "batch-norm"])
def test_a_resumed_run_continues_bit_for_bit(job, tmp_path, buffers):
    whole = job(RankIdentity(), buffers=buffers)
    losses = whole.train(12)
    first = job(rank(tmp_path), save_every_steps=5, buffers=buffers)
    assert first.train(7) == losses[:7]
    first.run.close()
    raise_fence(tmp_path / "snapshots", "j", 3)
    second = job(rank(tmp_path, attempt=2, fence=3), restore=True, buffers=buffers)
    assert (second.restored, second.data.position, second.run.next_step) == (4, 5, 5)
    assert second.train(7) == losses[5:]
    for name, value in whole.model.state_dict().items():
        assert torch.equal(value, second.model.state_dict()[name])


def test_saves_the_batch_statistics_of_the_finished_step(job, agent, tmp_path):
    """Buffers change in the forward pass, before the optimizer sets the motion mark."""
    script = job(rank(tmp_path, agent), buffers=True)
    script.train(3)
    before = script.model[1].running_mean.clone()
    until(lambda: agent.hellos)

    def publish(_step):
        number = agent.command(0, "publish", fence=7)
        until(lambda: (cell := agent.page(0).side()).ack == number and cell.ack_state == "done")

    script.train(1, inside=publish)
    tree = read_shard(tmp_path / "snapshots/j/step-00000002/slot-00000.f7.safetensors").tree
    assert torch.equal(tree["model"]["main"]["1.running_mean"], before)


def test_saves_and_restores_random_state_without_reseeding(job, tmp_path):
    torch.manual_seed(5)
    whole = job(RankIdentity(), reseed=False)
    losses = whole.train(8)
    first = job(rank(tmp_path), save_every_steps=5, reseed=False)
    assert first.train(6) == losses[:6]
    first.run.close()
    second = job(rank(tmp_path, attempt=2), restore=True, reseed=False)
    assert second.train(3) == losses[5:]


def _saved(job, tmp_path, **fields):
    script = job(rank(tmp_path, **fields), save_every_steps=2)
    for _ in range(2):
        script.train(2)
        until(lambda: not script.run.writer.busy())
    script.run.close()


def test_restore_returns_none_without_snapshots(job, tmp_path):
    assert job(rank(tmp_path), restore=True).restored is None


@pytest.mark.parametrize(
    ("fields", "options", "message"),
    [
        ({"world": 2}, {}, "this job has 2, but without a process group"),
        ({"rank": 1}, {}, "slot 0 was rank 0, here 1"),
        ({}, {"seed": 9}, "seed"),
        ({}, {"reseed": False}, "reseed"),
        ({}, {"shards": 2}, "shards"),
    ],
    ids=["world", "rank", "seed", "reseed", "shards"],
)
def test_restore_refuses_a_snapshot_of_a_job_of_another_shape(
    job, tmp_path, fields, options, message
):
    _saved(job, tmp_path)
    with pytest.raises(RestoreError, match=message):
        job(rank(tmp_path, **fields), restore=True, **options)


def test_restore_refuses_another_thread_count(job, tmp_path):
    _saved(job, tmp_path)
    threads = torch.get_num_threads()
    torch.set_num_threads(threads + 1)
    try:
        with pytest.raises(RestoreError, match="threads"):
            job(rank(tmp_path), restore=True)
    finally:
        torch.set_num_threads(threads)


def test_restore_refuses_another_model_in_one_line(job, tmp_path):
    _saved(job, tmp_path)
    with pytest.raises(RestoreError, match="model does not fit") as caught:
        job(rank(tmp_path), restore=True, buffers=True)
    assert "\n" not in str(caught.value)


def test_a_restore_is_logged_although_only_warnings_are_shown(job, tmp_path, sdk_log):
    _saved(job, tmp_path)
    job(rank(tmp_path), restore=True)
    assert any("restored step 3" in line for line in sdk_log())


def test_restore_skips_a_damaged_snapshot(job, agent, tmp_path):
    _saved(job, tmp_path)
    shard = tmp_path / "snapshots/j/step-00000003/slot-00000.f0.safetensors"
    body = bytearray(shard.read_bytes())
    body[-1] ^= 1
    shard.write_bytes(body)
    assert job(rank(tmp_path, agent), restore=True).restored == 1
    assert (
        until(lambda: agent.events_of("snapshot", state="failed", cause="restore"))[0]["value"] == 3
    )
    assert until(lambda: agent.events_of("snapshot", state="restored"))[0]["value"] == 1


def test_restore_raises_if_all_snapshots_are_damaged(job, tmp_path):
    _saved(job, tmp_path)
    for shard in tmp_path.glob("snapshots/j/*/*.safetensors"):
        shard.write_bytes(shard.read_bytes()[:-10])
    with pytest.raises(RestoreError, match="all snapshots are damaged"):
        job(rank(tmp_path), restore=True)


def test_restore_refuses_a_superseded_attempt(job, tmp_path):
    _saved(job, tmp_path)
    raise_fence(tmp_path / "snapshots", "j", 9)
    with pytest.raises(StaleFenceError):
        job(rank(tmp_path, fence=8), restore=True)


def test_periodic_snapshot_outlasts_an_agent_that_connects_during_its_copy(job, tmp_path):
    script = job(rank(tmp_path), save_every_steps=3)
    copier = script.run.copier
    copy = copier.copy

    def copy_and_connect(*arguments, **options):
        label = copy(*arguments, **options)
        agent = threading.Thread(target=copier.use_area, args=(CopyArea.private(label.length),))
        agent.start()
        agent.join(0.1)
        return label

    copier.copy = copy_and_connect
    script.train(3)
    script.run.close()
    assert newest_step(tmp_path / "snapshots", "j") == 2


def test_broken_storage_does_not_stop_a_restart(job, tmp_path, caplog):
    (tmp_path / "snapshots").write_text("not a folder")
    with caplog.at_level(logging.WARNING, "outrider"):
        script = job(rank(tmp_path, attempt=2), save_every_steps=1)
        script.run._progress.finished = 0  # as after a restore from memory
        script.train(4)
        script.run.close()
    assert script.run.finished == 4
    assert len([record for record in caplog.records if "failed" in record.message]) == 1


def test_a_failing_data_position_does_not_stop_the_training(job, caplog):
    script = job(RankIdentity())
    script.data.state_dict = lambda: 1 / 0
    with caplog.at_level(logging.WARNING, "outrider"):
        script.train(3)
    assert script.run.finished == 2
    assert caplog.text.count("state_dict() failed") == 1


def test_reconnects_to_an_agent_that_starts_late_and_restarts(job, tmp_path):
    fake = FakeAgent(tmp_path / "agent")
    script = job(rank(tmp_path, fake))
    script.train(2)
    fake.start()
    until(lambda: fake.hellos)
    until(lambda: fake.page(0).trainer().step == 1)
    fake.stop()
    script.train(1)
    assert fake.page(0).trainer().step == 2
    fake.start()
    until(lambda: len(fake.hellos) >= 2)
    agent_number = fake.command(0, "copy")
    until(lambda: fake.page(0).side().ack == agent_number)
    fake.stop()


def test_logs_a_refusal_once_and_tries_again(job, agent, tmp_path, caplog):
    agent.refusal = "no room"
    with caplog.at_level(logging.WARNING, "outrider"):
        script = job(rank(tmp_path, agent))
        script.train(2)
        until(lambda: "no room" in caplog.text)
        agent.refusal = ""
        until(lambda: agent.hellos)
    assert caplog.text.count("no room") == 1


def test_requests_a_larger_copy_area_for_a_grown_state(job, agent, tmp_path):
    script = job(rank(tmp_path, agent, world=2))  # a single rank has copied the step already
    script.train(2)
    until(lambda: agent.hellos)
    script.run._state.others["extra"]["big"] = SimpleNamespace(
        state_dict=lambda: {"average": torch.zeros(1000, 1000)}
    )
    agent.command(0, "copy")
    until(lambda: agent.events_of("snapshot", state="failed"))
    script.run._side._check_area_at = 0.0
    until(lambda: len(agent.hellos) == 2)
    until(lambda: agent.page(0).side().pid)
    number = agent.command(0, "copy")
    until(lambda: (cell := agent.page(0).side()).ack == number and cell.ack_state == "done")
    assert agent.area(0).whole()[0].length > 4_000_000


def test_a_new_connection_keeps_the_copies_of_a_state_that_still_fits(job, agent, tmp_path):
    """Each rank connects again when it learns of its partner, soon after its first step."""
    script = job(rank(tmp_path, agent, world=2))
    until(lambda: script.run._side.agent_files())
    script.train(1)
    agent.command(0, "copy")
    until(lambda: agent.area(0).whole())
    script.run._side.set_partners(("n2", ""), "ab")
    until(lambda: len(agent.hellos) == 2)
    assert agent.hellos[1]["copy_bytes"] == agent.hellos[0]["copy_bytes"]
    assert [label.step for label in agent.area(0).whole()] == [0]


def test_ends_the_process_on_command_and_reports_why(job, agent, tmp_path):
    script = job(rank(tmp_path, agent))
    codes = []
    script.run._side._end_process = codes.append
    script.train(2)
    until(lambda: agent.hellos)
    agent.command(0, "exit", incident="i1")
    assert until(lambda: codes) == [75]
    side = agent.page(0).side()
    assert (side.farewell, side.exit_code) == ("told", 75)


def test_says_that_a_snapshot_failed_for_the_missing_record_of_a_lost_rank(job, agent, tmp_path):
    script = job(rank(tmp_path, agent, world=2))
    script.train(1)
    until(lambda: agent.hellos)
    agent.command(0, "publish", deadline_ns=time.monotonic_ns())
    failed = {"state": "failed", "cause": "emergency", "reason": "unknown_replica"}
    assert until(lambda: agent.events_of("snapshot", **failed))


def test_a_superseded_rank_writes_nothing_and_exits(job, agent, tmp_path):
    script = job(rank(tmp_path, agent, fence=3))
    codes = []
    script.run._side._end_process = codes.append
    script.train(2)
    until(lambda: agent.hellos)
    raise_fence(tmp_path / "snapshots", "j", 9)
    agent.command(0, "publish", fence=0)
    assert until(lambda: codes)[0] == 77
    until(lambda: agent.events_of("snapshot", state="failed", reason="fenced"))
    assert newest_step(tmp_path / "snapshots", "j") is None


def test_an_unresponsive_agent_does_not_delay_close(job, tmp_path, monkeypatch):
    for limit in ("_CLOSE_SECONDS", "_LAST_EVENTS_SECONDS"):
        monkeypatch.setattr(f"outrider.sdk.side_thread.{limit}", 0.1)
    with socket.socket(socket.AF_UNIX) as deaf:
        deaf.bind(str(tmp_path / "agent.sock"))
        deaf.listen()
        limits = dataclasses.replace(FAST, publish_seconds=86_400)
        script = job(RankIdentity(job="j", agent=str(tmp_path / "agent.sock")), limits=limits)
        script.train(2)
        script.run._side.notify_snapshot("begin", 1)
        script.run.close()
        assert not script.run._side.thread.is_alive()


def test_saves_every_few_seconds(job, agent, tmp_path):
    script = job(rank(tmp_path, agent), save_every_seconds=0.05)
    until(lambda: script.train(1) and newest_step(tmp_path / "snapshots", "j") is not None)
    script.run.close()
    until(lambda: agent.events_of("snapshot", state="committed", cause="periodic"))


def test_saves_and_restores_a_state_sharded_over_two_ranks(job, tmp_path):
    spread = {"world": 2, "attempt": 1}
    losses = [
        job(RankIdentity(slot=slot, rank=slot, **spread), shards=2, weights=slot).train(8)
        for slot in (0, 1)
    ]
    assert losses[0] != losses[1], "or one rank would write for both"
    for slot in (0, 1):
        assert newest_step(tmp_path / "snapshots", "j") is None, (
            "an incomplete snapshot must not count"
        )
        script = job(
            rank(tmp_path, slot=slot, rank=slot, **spread),
            shards=2,
            weights=slot,
            save_every_steps=4,
        )
        script.train(5)
        until(lambda slot=slot: list(tmp_path.glob(f"snapshots/j/*/slot-0000{slot}.f0.json")))
    until(lambda: newest_step(tmp_path / "snapshots", "j") == 3)
    for slot in (0, 1):
        again = job(
            rank(tmp_path, slot=slot, rank=slot, world=2, attempt=2),
            shards=2,
            weights=slot,
            restore=True,
        )
        assert again.train(4) == losses[slot][4:]


def test_a_rank_whose_agent_has_no_room_is_still_watched_and_saved(job, agent, tmp_path, sdk_log):
    agent.room_bytes = 0
    script = job(rank(tmp_path, agent))
    script.train(3)
    assert until(lambda: agent.hellos)[0]["saves"]
    until(lambda: script.run._side.agent_files())
    agent.command(0, "publish", fence=1, ranks=(0,))
    assert until(lambda: agent.events_of("snapshot", state="committed"))[0]["value"] == 2
    assert agent.page(0).trainer().step == 2


def test_a_refused_rank_reports_that_and_asks_until_it_gets_its_copies(
    job, agent, tmp_path, sdk_log, monkeypatch
):
    monkeypatch.setattr(missing_copies, "MISSING_SECONDS", 0.0)
    agent.room_bytes = 0
    script = job(rank(tmp_path, agent))
    until(lambda: script.run._side.agent_files())

    def train_until(state):
        def is_reported():
            script.train(1)
            return agent.events_of("snapshot", state=state)

        return until(is_reported)[0]

    assert "no room" in train_until("not_copied")["text"]
    assert any("keeps no copies" in line for line in sdk_log())
    agent.room_bytes = 1 << 60
    train_until("copied")
    script.train(1)
    until(lambda: agent.area(0).whole())


@pytest.mark.parametrize("in_memory", [None, True], ids=["torchrun", "outrider run"])
def test_a_slow_snapshot_outlasts_its_deadline_and_says_that_it_is_writing(
    job, agent, tmp_path, monkeypatch, in_memory
):
    go_on = threading.Event()
    plain = os.fsync

    def fsync(file):
        if "safetensors" in os.readlink(f"/proc/self/fd/{file}"):
            go_on.wait(300)
        plain(file)

    monkeypatch.setattr(os, "fsync", fsync)
    (tmp_path / "copies").touch()
    script = job(rank(tmp_path, agent, copies=str(tmp_path / "copies") if in_memory else ""))
    until(lambda: script.run._side.agent_files())
    script.train(3)
    agent.command(0, "publish", fence=1, ranks=(0,), deadline_ns=time.monotonic_ns() + 10**8)
    until(lambda: len(agent.events_of("snapshot", state="writing", fence=1)) >= 2)
    assert agent.events_of("snapshot", state="writing")[0]["data"].get("in_memory") is in_memory
    go_on.set()
    assert until(lambda: agent.events_of("snapshot", state="committed"))[0]["value"] == 2


@pytest.mark.parametrize("thread", [SideThread, Recorder, ReplicaCheck])
@pytest.mark.parametrize("call", ["restore", "step", "close"])
def test_the_script_gets_the_error_of_a_thread_that_has_died(
    job, agent, tmp_path, monkeypatch, thread, call
):
    logged = []
    monkeypatch.setattr(threading, "excepthook", logged.append)
    monkeypatch.setattr(thread, "run", lambda _: 1 // 0)
    limits = dataclasses.replace(FAST, patience_seconds=0.1)
    script = job(dataclasses.replace(rank(tmp_path, agent), world=2, attempt=2), limits=limits)
    until(lambda: logged)
    calls = {
        "restore": script.run.restore,
        "step": lambda: script.train(1),
        "close": script.run.close,
    }
    with pytest.raises(RuntimeError, match=r"thread '\w+' has failed") as raised:
        calls[call]()
    assert isinstance(raised.value.__cause__, ZeroDivisionError)
