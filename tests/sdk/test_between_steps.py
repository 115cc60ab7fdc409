"""A rare change between two steps is restored, or the restart that would lose it is refused."""

import os
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.forked_attempts import attempt, kill_after_copy
from torch.optim.swa_utils import AveragedModel

import outrider
from outrider.sdk.state import between_steps
from outrider.sdk.state.training_state import TrainingState

pytestmark = pytest.mark.real


def training(change, where, fault=None, **options):
    """Return three epochs of three steps, with a change after the sixth or after each."""

    def train(record):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(1, 2), torch.nn.BatchNorm1d(2))
        optimizer = torch.optim.Adam(model.parameters(), 0.1)
        loader = torch.utils.data.DataLoader(torch.arange(6.0)[:, None], 2, shuffle=True)
        s = SimpleNamespace(model=model, optimizer=optimizer, extra={"swa": AveragedModel(model)})
        run = outrider.attach(
            model=model, optimizer=optimizer, data=loader, extra=s.extra, **options
        )
        run.restore()

        def at(place):
            if place == where and run.next_step == 6:
                run.phase("eval")  # the step is copied before the change
                change(s)

        for _ in run.epochs(3):
            for batch in loader:
                at("before a step")
                with run.step():
                    if run.next_step == fault:
                        run.writer.wait()
                        run._folder.recorder.add(lambda: kill_after_copy(run))
                        threading.Event().wait()
                    optimizer.zero_grad()
                    (model(batch) - batch).square().mean().backward()
                    optimizer.step()
                if where == "after each step":
                    change(s)
                at("after a step")
            at("after an epoch")
        record([x.tolist() for part in (model, s.extra["swa"]) for x in part.state_dict().values()])

    return train


def resumed(folder, change, where, *, from_disk=False):
    """Return the result of a restart after a kill in the step that follows the change."""
    (copies := folder / "copies").touch()
    options = {"save_every_steps": 6} if from_disk else {}
    assert attempt(folder, training(change, where, 6, **options), 1, str(copies))[0] == -9
    if from_disk:
        copies.write_bytes(b"")
        shutil.rmtree(folder / f"outrider-ranks-{os.geteuid()}")
    return attempt(folder, training(change, where, **options), 2, str(copies))


def statistics(s):
    s.model(torch.tensor([[3.0], [9.0]]))


def average(s):
    s.extra["swa"].update_parameters(s.model)


def clip(s):
    s.model[0].weight.data.mul_(0.5)


def reset(s):
    s.optimizer.state.clear()


def swap(s):
    s.model.load_state_dict({key: x.clone() for key, x in s.model.state_dict().items()})


@pytest.mark.parametrize(
    ("change", "where", "from_disk"),
    [
        (statistics, "after a step", False),
        (statistics, "after a step", True),
        (statistics, "after an epoch", False),
        (average, "after an epoch", False),
        (clip, "before a step", False),
        (swap, "after a step", False),
    ],
)
def test_a_resume_is_exact_without_a_warning(tmp_path, change, where, from_disk):
    status, state, lines = resumed(tmp_path, change, where, from_disk=from_disk)
    assert (status, state) == attempt(tmp_path / "whole", training(change, where))[:2]
    assert "restored step 5" in lines[0] and not any("exact" in x for x in lines[1:])


@pytest.mark.parametrize(
    ("change", "name"),
    [(clip, "model/main"), (reset, "optimizer/main"), (average, "extra/swa"), (statistics, "/1.")],
)
def test_a_resume_that_lacks_the_change_is_refused(tmp_path, monkeypatch, change, name):
    monkeypatch.setattr(between_steps, "_BUFFER_BYTES_MAX", 0)
    status, _, lines = resumed(tmp_path, change, "after a step", from_disk=change is clip)
    assert status == 1 and name in lines[-1] and "into `run.step()`" in lines[-1], lines
    if change is clip:
        again = training(change, "after a step")
        assert attempt(tmp_path, again, 3)[0] == 1
        assert attempt(tmp_path, again, 4, OUTRIDER_CONTINUE="1")[0] == 0


@pytest.mark.parametrize("where", ["after each step", "after an epoch"])
def test_a_snapshot_of_master_weights_has_the_average_of_its_step(tmp_path, monkeypatch, where):
    monkeypatch.setattr(TrainingState, "has_masters", True)
    status, state, lines = resumed(tmp_path, average, where, from_disk=True)
    assert (status, state) == attempt(tmp_path / "whole", training(average, where))[:2]
    assert "restored step 5" in lines[0] and not any("exact" in x for x in lines[1:])


def test_a_resume_that_lacks_a_value_of_extra_is_refused(tmp_path):
    def train(record):
        extra = {"best": None}
        with outrider.attach(model=torch.nn.Linear(1, 1), extra=extra) as run:
            run.restore()
            for value in (1, Path()):
                with run.step():
                    extra["best"] = value

    assert attempt(tmp_path, train)[0] == 0
    status, _, lines = attempt(tmp_path, train, 2)
    assert status == 1 and "`extra['best']` could not be saved" in lines[-1]
    assert attempt(tmp_path, train, 3, OUTRIDER_CONTINUE="1")[0] == 0


def test_a_resume_is_refused_if_an_object_does_not_take_its_later_state(tmp_path):
    class Counter:
        value = 0

        def state_dict(self):
            return {"value": self.value}

        def load_state_dict(self, state):
            assert not state["value"]

    def train(record):
        counter = Counter()
        run = outrider.attach(model=torch.nn.Linear(1, 1), extra=counter)
        is_first = run.restore() is None
        for _ in range(2):
            with run.step():
                if run.next_step and is_first:
                    kill_after_copy(run)
            counter.value = 1

    (copies := tmp_path / "copies").touch()
    attempt(tmp_path, train, 1, str(copies))
    status, _, lines = attempt(tmp_path, train, 2, str(copies))
    assert status == 1 and "could not be set" in lines[-1], lines
