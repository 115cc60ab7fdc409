"""When `attach_pretrain` resumes and when it stands aside. Megatron's module is a fake here.

`tests/megatron_pretrain` runs the real one, which needs another Python.
"""

import functools
import sys
from types import SimpleNamespace

import pytest
import torch

from outrider.integrations import megatron, megatron_pretrain
from outrider.sdk.settings import RankIdentity


class FakeTraining:
    """The functions of `megatron.training.training`, with a loop of two steps."""

    def __init__(self, loader=None, chosen_step=None):
        self.state = SimpleNamespace(**dict.fromkeys(megatron_pretrain._COUNTERS, 0))
        self.config = SimpleNamespace(
            data=SimpleNamespace(dataloader=SimpleNamespace(dataloader_type=loader)),
            checkpoint=SimpleNamespace(ckpt_step=chosen_step),
        )

    def setup_model_and_optimizer(self):
        model = torch.nn.Linear(2, 2)
        return [model], torch.optim.SGD(model.parameters()), None

    def get_run_config(self):
        return self.config

    def get_train_state(self):
        return self.state

    def train_step(self, optimizer):
        optimizer.step()

    def training_log(self, loss_dict, skipped_iter, grad_norm):
        pass

    def unused(self, *_):
        pass

    backfill_consumed_samples_from_iteration = update_num_microbatches = unused
    train = dummy_train_step = evaluate = get_moe_metrics_tracker = normalize_callbacks = unused
    save_checkpoint_and_time = maybe_finalize_async_save = unused


def two_steps(training, **_):
    """Return the samples that were consumed before them."""
    _, optimizer, _ = training.setup_model_and_optimizer()
    before = training.state.consumed_train_samples
    for _ in range(2):
        training.train_step(optimizer)
        training.state.iteration += 1
        training.state.consumed_train_samples += 8
        training.training_log({}, 0, None)
    return before


@pytest.fixture
def pretrain(tmp_path, monkeypatch):
    monkeypatch.setattr("outrider.sdk.log._logged", set())

    def call(training, **named):
        monkeypatch.setitem(sys.modules, "megatron.training.training", training)
        place = RankIdentity(job="j", root=tmp_path)
        return megatron.attach_pretrain(two_steps, place=place)(training, **named)

    return call


def test_resumes_with_its_counts_and_leaves_megatrons_functions_as_they_were(pretrain):
    training = FakeTraining()
    step = training.train_step
    assert [pretrain(training), pretrain(FakeTraining())] == [0, 16]
    assert training.train_step == step


def test_restores_nothing_over_an_iteration_that_the_user_has_chosen(pretrain):
    assert [pretrain(FakeTraining()), pretrain(FakeTraining(chosen_step=0))] == [0, 0]


@pytest.mark.parametrize(
    ("loader", "named"), [("external", {}), (None, {"next_train_iterator": 1})]
)
def test_only_watches_a_job_whose_data_has_a_position_of_its_own(pretrain, caplog, loader, named):
    assert [pretrain(FakeTraining(loader), **named) for _ in range(2)] == [0, 0]
    assert "watched, not saved" in caplog.text and "external data loader" in caplog.text


def test_another_version_trains_without_the_hook(pretrain, caplog, monkeypatch):
    monkeypatch.delattr(FakeTraining, "get_train_state")
    assert [pretrain(FakeTraining()) for _ in range(2)] == [0, 0]
    assert "not supported" in caplog.text and "get_train_state" in caplog.text


def test_megatron_bridge_trains_without_the_hook(pretrain, caplog):
    bridge = functools.partial(two_steps)
    bridge.__module__ = "megatron.bridge.training.pretrain"
    assert megatron.attach_pretrain(bridge) is bridge
    assert "Megatron-Bridge is not supported" in caplog.text
