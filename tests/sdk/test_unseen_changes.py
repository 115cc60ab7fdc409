"""A copy holds the step that it names, or there is none."""

import contextlib

import pytest
import torch

import outrider
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.restore import newest_step
from outrider.snapshots.shard import read_shard


class Shadow:
    """An average that is no module, and too large to be recorded in each step."""

    def __init__(self):
        self.values = [torch.zeros(1 << 15)]

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


class Job:
    def __init__(self, root):
        self.model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
        self.frozen = self.model[0].bias.requires_grad_(False)
        self.weight = self.model[1].weight
        self.average = torch.nn.BatchNorm1d(2)
        self.shadow = Shadow()
        self.optimizer = torch.optim.Adam(x for x in self.model.parameters() if x.requires_grad)
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            extra=[self.average, self.shadow],
            place=RankIdentity(job="j", root=root),
            plan=RunOptions(saves_at_end=True, limits=Limits(stall_seconds=3600)),
        )
        self.run.restore()

    def step(self, in_the_end=lambda _: None):
        with self.run.step():
            self.model(torch.ones(2)).sum().backward()
            self.optimizer.step()
            in_the_end(self)

    def copy(self):
        label = self.run.copier.copy("test", seconds=120)
        return label.step, read_shard(self.run.copier.area.view(label)).tree

    @property
    def moments(self):
        return self.optimizer.state[self.weight]


def doubled(state):
    return {key: 2 * value for key, value in state.items()}


CHANGES = {
    "data =": lambda job: setattr(job.weight, "data", job.weight.data + 1),
    "set_": lambda job: torch.no_grad()(job.weight.set_)(job.weight.data + 1),
    "data.add_": lambda job: job.weight.data.add_(1),
    "load_state_dict": lambda job: job.model.load_state_dict(doubled(job.model.state_dict())),
    "untrained": lambda job: job.frozen.data.add_(1),
    "moment =": lambda job: job.moments.update(exp_avg=job.moments["exp_avg"] + 1),
    "moment.zero_": lambda job: job.moments["exp_avg"].zero_(),
    "state =": lambda job: job.optimizer.state.update({job.weight: doubled(job.moments)}),
    "state.clear": lambda job: job.optimizer.state.clear(),
    "average": lambda job: setattr(job.average.weight, "data", job.average.weight.data + 1),
    "average in place": lambda job: job.average.running_mean.add_(1),
    "shadow in place": lambda job: job.shadow.values[0].add_(1),
    "shadow": lambda job: setattr(job.shadow, "values", [job.shadow.values[0] + 1]),
}


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setenv("OUTRIDER_LOCAL_DIR", str(tmp_path))
    started = Job(tmp_path)
    started.step()
    started.step()
    yield started
    started.run.close()


@pytest.mark.parametrize("change", CHANGES)
def test_a_step_is_not_copied_after_a_change_outside_it(job, change):
    CHANGES[change](job)
    with pytest.raises(SnapshotError, match="after step 1 "):
        job.copy()
    assert job.run.copier.newest() is None
    job.step()
    assert job.copy()[0] == 2


@pytest.mark.parametrize("is_between", [False, True])
def test_a_step_is_copied_during_the_next_unless_an_average_has_changed_between(job, is_between):
    job.step()
    change = CHANGES["average in place"]
    if is_between:
        change(job)
    with job.run.step():
        change(job)
        with pytest.raises(SnapshotError) if is_between else contextlib.nullcontext():
            job.copy()
        job.optimizer.step()


@pytest.mark.parametrize("change", CHANGES)
def test_the_same_change_inside_a_step_is_saved(job, change):
    job.step(CHANGES[change])
    step, tree = job.copy()
    assert step == 2 and tree["model"]["main"]["1.weight"].equal(job.weight)


def test_tensors_that_a_module_has_exchanged_are_saved_with_their_new_values(job):
    def exchange(job):
        job.average.running_mean = job.average.running_mean + 3
        job.average.weight = torch.nn.Parameter(job.average.weight + 3)

    job.step(exchange)
    saved = job.copy()[1]["extra"]["0"]
    assert (saved["running_mean"].tolist(), saved["weight"].tolist()) == ([3, 3], [4, 4])


def test_updates_without_the_optimizer_are_reported_and_not_saved(job, tmp_path, sdk_log):
    for _ in range(8):
        with job.run.step():
            job.weight.data.add_(1)
    assert any("the steps after step 1 are not saved" in line for line in sdk_log())
    with pytest.raises(SnapshotError, match="the last step, 1, is not saved"):
        job.run.close()
    assert newest_step(tmp_path, "j") is None


def test_steps_that_only_accumulate_gradients_leave_the_last_update_to_be_saved(job, sdk_log):
    for _ in range(20):
        with job.run.step():
            job.model(torch.ones(2)).sum().backward()
    assert (job.copy()[0], sdk_log()) == (1, [])


def test_a_run_that_ends_saves_an_average_that_followed_its_last_step(job, tmp_path):
    CHANGES["average"](job)
    job.run.close()
    again = Job(tmp_path)
    with again.run:
        assert (again.run.finished, again.average.weight.tolist()) == (1, [2, 2])


@pytest.mark.parametrize("change", CHANGES)
def test_a_step_is_saved_whatever_an_evaluation_swaps_in(job, change):
    trained = job.weight.detach().clone()
    job.run.phase("eval")
    CHANGES[change](job)
    step, tree = job.copy()
    assert step == 1 and tree["model"]["main"]["1.weight"].equal(trained)


@pytest.mark.parametrize("change", ["data =", "data.add_", "load_state_dict", "untrained"])
def test_a_script_that_always_changes_its_state_between_steps_is_saved_and_told(
    job, tmp_path, change, sdk_log
):
    for _ in range(3):
        CHANGES[change](job)
        job.step()
    trained = job.weight.detach().clone()
    CHANGES[change](job)
    job.run.close()
    again = Job(tmp_path)
    with again.run:
        assert again.run.finished == 4 and again.weight.equal(trained)
        again.step()
    assert any("repeats any change of its tensors" in line for line in sdk_log())


def test_weights_that_were_swapped_for_an_evaluation_only_are_no_doubt(job, tmp_path, sdk_log):
    for _ in range(3):
        job.run.phase("eval")
        job.model.load_state_dict(job.model.state_dict())
        job.step()
    job.run.close()
    again = Job(tmp_path)
    with again.run:
        again.step()
    assert not any("its tensors" in line for line in sdk_log())
