"""The Trainers of transformers and Lightning, stopped after each step in turn, in one process.

With epochs, accumulated gradients, evaluations, and checkpoints of their own.
"""

import contextlib
import shutil
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.real,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.xdist_group("frameworks"),
]


class CrashError(Exception):
    pass


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that runs one attempt of a job; it returns None after a crash."""
    from outrider.sdk import attaching

    def attempt(train, name, crash_after=None, **options):
        def between_steps(done):
            attaching.runs[-1].writer.wait()
            trained.append(done)
            if done == crash_after:
                raise CrashError

        trained = []
        folder = tmp_path / str(name)
        monkeypatch.setenv("OUTRIDER_SNAPSHOTS", str(folder / "snapshots"))
        result = None
        with contextlib.suppress(CrashError):
            result = train(folder, between_steps, **options)
        attaching.runs.pop().close()
        return result, trained

    monkeypatch.setenv("OUTRIDER_JOB", "j")
    monkeypatch.setattr("outrider.sdk.overhead.FIRST_SECONDS", 600.0)
    monkeypatch.setattr("outrider.sdk.log._logged", set())
    return attempt


UNDISTURBED = {}


@pytest.fixture
def undisturbed(start):
    """Return a function that gives the result and the steps of a job without a crash."""

    def run_once(train, **options):
        key = (train, *options.items())
        if key not in UNDISTURBED:
            UNDISTURBED[key] = start(train, "whole", **options)
        return UNDISTURBED[key]

    return run_once


def network():
    import torch

    torch.manual_seed(1)
    layers = torch.nn.Sequential(torch.nn.Linear(2, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
    return layers, torch.rand(10, 2)


def with_transformers(folder, between_steps, batch=2, callbacks=(), collator=None, **options):
    import torch
    import transformers

    from outrider.integrations.transformers import attach

    layers, data = network()

    class Model(torch.nn.Sequential):
        def forward(self, labels):
            # Training makes the evaluation worse, so the first checkpoint stays the best.
            return {"loss": layers(labels).mean() * (1 if self.training else -1)}

    class Between(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            between_steps(state.global_step)

    rows = [{"labels": labels} for labels in data]
    arguments = transformers.TrainingArguments(
        output_dir=str(folder),
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=2,
        num_train_epochs=3,
        logging_steps=0.3,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        save_total_limit=2,
        metric_for_best_model="loss",
        disable_tqdm=True,
    )
    stopping = transformers.EarlyStoppingCallback(100)
    trainer = transformers.Trainer(
        Model(layers),
        arguments,
        data_collator=collator,
        train_dataset=rows,
        eval_dataset=rows,
        callbacks=[stopping, *callbacks],
    )
    checkpoint = attach(trainer, save_every_steps=1, **options)
    trainer.add_callback(Between())
    output = trainer.train(resume_from_checkpoint=checkpoint)
    return {
        "weights": [parameter.tolist() for parameter in layers.parameters()],
        "best": Path(trainer.state.best_model_checkpoint).name,
        "evaluations without gain": stopping.early_stopping_patience_counter,
        "train_loss": round(output.training_loss, 5),
    }


@pytest.mark.slow(quick=["6"])
@pytest.mark.sampled(count=3)
@pytest.mark.parametrize("done", range(1, 9))
def test_transformers(start, undisturbed, tmp_path, caplog, done):
    expected, steps = undisturbed(with_transformers)
    assert steps == list(range(1, 10))
    start(with_transformers, done, done)
    if done == 6:  # killed while it wrote a checkpoint of its own
        (tmp_path / "6/checkpoint-6").mkdir()
    assert start(with_transformers, done) == (expected, steps[done:])
    assert "the resume is" not in caplog.text


@pytest.mark.slow
def test_transformers_names_a_collator_that_draws_random_numbers(start, caplog):
    import torch

    def noisy(rows):
        return {"labels": torch.stack([row["labels"] for row in rows]) + torch.rand(2)}

    expected, _ = start(with_transformers, "whole", collator=noisy)
    start(with_transformers, "job", 1, collator=noisy)
    assert start(with_transformers, "job", collator=noisy)[0] != expected
    assert "the data set and its collator drew" in caplog.text


@pytest.mark.slow
def test_a_rollback_abandons_the_trainers_own_checkpoints(start, tmp_path, monkeypatch):
    from transformers import trainer_utils

    from outrider.cli.shell import main

    # Storage without times of files: the Trainer takes the highest step for its newest checkpoint.
    monkeypatch.setattr("os.path.getmtime", lambda _: 0.0)
    # An attempt that crashes does not put the function back.
    monkeypatch.setattr(trainer_utils, "sort_checkpoints", trainer_utils.sort_checkpoints)
    _, steps = start(with_transformers, "job", keep=9)
    root = str(tmp_path / "job/snapshots")
    with pytest.raises(SystemExit, match=r"^0$"):
        main(["snapshots", "rollback", "--root", root, "--job", "j", "--step", "2"])
    assert start(with_transformers, "job", 4)[1] == [4]
    assert (tmp_path / "job/checkpoint-9").is_dir()
    assert start(with_transformers, "job", 7)[1] == [5, 6, 7]
    for folder in (tmp_path / "job/snapshots/j").glob("step-*.t1"):
        shutil.rmtree(folder)
    assert start(with_transformers, "job")[1] == steps[6:], "from its own new checkpoint"


def test_trackers_get_the_same_run_in_every_start(start, tmp_path, monkeypatch):
    import os

    import transformers

    class Board(transformers.TrainerCallback):
        """Has the two attributes of the Trainer's callback for TensorBoard."""

        tb_writer = logging_dir = None

        def on_train_begin(self, *_, **__):
            names.add(Path(self.logging_dir).name)

    (tmp_path / "wandb.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    names = set()

    def tracked(folder, between_steps):
        def note(done):
            names.add(os.environ["WANDB_RUN_ID"])
            between_steps(done)

        return with_transformers(folder, note, callbacks=[Board()])

    start(tracked, "job", 3)
    del os.environ["WANDB_RUN_ID"]  # as in a new process
    start(tracked, "job")
    assert len(names) == 1 and "WANDB_RUN_ID" not in os.environ


@pytest.mark.slow
def test_transformers_refuses_another_global_batch(start):
    from outrider.snapshots.errors import RestoreError

    start(with_transformers, "job", 1)
    with pytest.raises(RestoreError, match=r"was 4, and is 2.* gradient_accumulation_steps"):
        start(with_transformers, "job", batch=1)


def with_lightning(folder, between_steps, accumulate, interval, loader, callbacks=()):
    import lightning
    import torch
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
    from torchdata.stateful_dataloader import StatefulDataLoader
    from torchdata.stateful_dataloader.sampler import RandomSampler

    from outrider.integrations.lightning import OutriderCallback

    layers, data = network()

    class Model(lightning.LightningModule):
        def training_step(self, batch):
            return layers(batch).square().mean()

        def validation_step(self, batch):
            self.log("error", self.training_step(batch))

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters())
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
            return [optimizer], [{"scheduler": scheduler, "interval": interval}]

    class Between(lightning.Callback):
        def on_train_batch_end(self, trainer, *arguments):
            between_steps(5 * trainer.current_epoch + arguments[-1] + 1)

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(data)

    loaders = {
        "shuffled": {"dataset": data, "shuffle": True},
        "distributed": {
            "dataset": data,
            "sampler": torch.utils.data.DistributedSampler(data, 1, 0),
        },
        "stream": {"dataset": Stream()},
    }
    # With several ranks, Lightning wraps samplers like this.
    for name, sampler in (
        ("own generator", RandomSampler(data)),
        ("global generator", torch.utils.data.SubsetRandomSampler(range(len(data)))),
    ):
        loaders[name] = {"dataset": data, "sampler": DistributedSamplerWrapper(sampler, 1, 0)}
    stopping = lightning.pytorch.callbacks.EarlyStopping("error", patience=100)
    model = Model()
    model.layers = layers
    trainer = lightning.Trainer(
        max_epochs=3,
        accumulate_grad_batches=accumulate,
        default_root_dir=folder,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[OutriderCallback(save_every_steps=1), Between(), stopping, *callbacks],
    )
    trainer.fit(model, StatefulDataLoader(batch_size=2, **loaders[loader]), data[:1])
    return [parameter.tolist() for parameter in layers.parameters()], trainer.global_step


@pytest.mark.slow(quick=["1-epoch-shuffled-5", "2-step-distributed-8"])
@pytest.mark.sampled
@pytest.mark.parametrize("done", range(4, 11))
@pytest.mark.parametrize(
    ("accumulate", "interval", "loader"),
    [
        (1, "epoch", "shuffled"),
        (2, "step", "distributed"),
        (1, "step", "stream"),
        (1, "step", "own generator"),
        (1, "step", "global generator"),
    ],
)
def test_lightning(start, undisturbed, caplog, accumulate, interval, loader, done):
    options = {"accumulate": accumulate, "interval": interval, "loader": loader}
    expected, steps = undisturbed(with_lightning, **options)
    start(with_lightning, done, done, **options)
    rest = steps[done - done % 5 % accumulate :]
    assert start(with_lightning, done, **options) == (expected, rest)
    assert "the resume is" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("done", [2, 3])
def test_lightning_names_a_checkpoint_only_if_it_was_due_after_the_saved_step(start, caplog, done):
    from lightning.pytorch.callbacks import ModelCheckpoint

    for crash_after in (done, done + 1):
        saving = ModelCheckpoint(monitor="step", every_n_train_steps=3)
        options = {"accumulate": 1, "interval": "step", "loader": "shuffled", "callbacks": [saving]}
        start(with_lightning, "job", crash_after, **options)
    assert ("no checkpoint to write" in caplog.text) == (done == 3)


@pytest.mark.slow
def test_lightning_refuses_ranks_that_train_separately(tmp_path, monkeypatch):
    from outrider.sdk import attaching
    from outrider.snapshots import RestoreError

    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("OUTRIDER_SNAPSHOTS", str(tmp_path / "snapshots"))
    with pytest.raises(RestoreError, match="train separately"):
        with_lightning(tmp_path, lambda _: None, 1, "epoch", "shuffled")
    attaching.runs.pop().end()


@pytest.mark.parametrize("library", ["torch", "numpy", "python", "torchdata"])
def test_ranks_share_the_samples_of_a_wrapped_sampler_without_overlap(library):
    import random

    import numpy as np
    import torch
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
    from torchdata.stateful_dataloader.sampler import RandomSampler

    from outrider.integrations.lightning import _draw_by_epoch

    class Shuffled(list):
        def __iter__(self):
            orders = {
                "torch": torch.randperm(40).tolist(),
                "numpy": np.random.permutation(40),
                "python": random.sample(range(40), 40),
            }
            return iter(orders[library])

    def share(rank, epoch):
        sampler = (RandomSampler if library == "torchdata" else Shuffled)(range(40))
        wrapper = DistributedSamplerWrapper(sampler, 2, rank, shuffle=False)
        list(wrapper)  # moves the generators, so that no two ranks have the same state
        _draw_by_epoch(wrapper)
        wrapper.set_epoch(epoch)
        return list(wrapper)

    assert sorted(share(0, 1) + share(1, 1)) == list(range(40))
    assert share(0, 1) == share(0, 1) != share(0, 2)


def test_transformers_refuses_the_checkpoints_of_another_job(start, tmp_path, caplog, monkeypatch):
    from outrider.snapshots import RestoreError

    start(with_transformers, "folder", 5)
    monkeypatch.setenv("OUTRIDER_JOB", "second")
    with pytest.raises(RestoreError, match=r"checkpoint-4 was written by job 'j'.*output_dir"):
        start(with_transformers, "folder")
    assert "checkpoint-4" not in caplog.text
    monkeypatch.setenv("OUTRIDER_CONTINUE", "1")
    assert start(with_transformers, "folder")[1][0] == 5
    assert f"continues from {tmp_path}/folder/checkpoint-4" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "variable"),
    [("llm-1", "llm-2", "SLURM_ARRAY_TASK_ID"), ("llm7b-1", "llm7b-2", "SLURM_JOB_ID")],
)
def test_transformers_continues_the_checkpoint_of_the_submission_before(
    start, monkeypatch, first, second, variable
):
    from outrider.snapshots import RestoreError

    monkeypatch.setenv("OUTRIDER_JOB", first)
    start(with_transformers, "folder", 5)
    monkeypatch.setenv(variable, "2")
    monkeypatch.setenv("OUTRIDER_JOB", "other-2")
    with pytest.raises(RestoreError, match="was written by job"):
        start(with_transformers, "folder")
    monkeypatch.setenv("OUTRIDER_JOB", second)
    assert start(with_transformers, "folder", 5)[1] == [5]


@pytest.mark.slow
def test_transformers_neither_evaluates_nor_saves_where_a_callback_calls_it_off(start):
    import transformers

    class CallsOff(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 4:
                control.should_evaluate = control.should_save = False

        def on_evaluate(self, args, state, control, **_):
            calls.append(state.global_step)

        on_save = on_evaluate

    calls = []
    start(with_transformers, "job", 4, callbacks=[CallsOff()])
    assert start(with_transformers, "job", 7, callbacks=[CallsOff()])[1] == [5, 6, 7]
    assert set(calls) == {2, 6}


def with_save_hooks(folder, between_steps, calls, checkpoint=None, **options):
    import lightning
    import torch
    from torchdata.stateful_dataloader import StatefulDataLoader

    from outrider.integrations.lightning import OutriderCallback

    layers, data = network()

    class Module(lightning.LightningModule):
        count = 0

        def training_step(self, batch):
            between_steps(self.global_step)
            self.count += 1
            return self.layers(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

        def on_save_checkpoint(self, checkpoint):
            calls.append("module")
            checkpoint["count"] = self.count

        def on_load_checkpoint(self, checkpoint):
            self.count = checkpoint["count"]

    class Export(lightning.Callback):
        def on_save_checkpoint(self, *_):
            calls.append("export")

    module = Module()
    module.layers = layers
    trainer = lightning.Trainer(
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[Export(), OutriderCallback(save_every_steps=1, **options)],
    )
    trainer.fit(module, StatefulDataLoader(data, 2), ckpt_path=checkpoint)
    trainer.save_checkpoint(folder / "last.ckpt")
    return module.count


def test_lightning_calls_no_save_hook_unless_it_is_asked_to(start):
    from outrider.snapshots import RestoreError

    calls = []
    with pytest.raises(RestoreError, match=r"call_save_hooks=\[Module\]"):
        start(with_save_hooks, "refused", calls=calls)
    start(with_save_hooks, "job", calls=calls, call_save_hooks=False)
    assert calls == ["export", "module"], "only for the script's own checkpoint"


def test_lightning_refuses_a_state_that_cannot_be_read(start):
    from outrider.snapshots import RestoreError

    with pytest.raises(RestoreError, match="the module Module is not saved: it cannot be read"):
        start(with_save_hooks, "job", calls=None, call_save_hooks=True)


def test_lightning_refuses_a_resume_from_a_step_whose_hook_has_failed(start):
    from outrider.snapshots import RestoreError

    class FailsOnce(list):
        def append(self, call):
            super().append(call)
            assert len(self) != 3

    start(with_save_hooks, "job", 3, calls=FailsOnce(), call_save_hooks=True)
    with pytest.raises(RestoreError, match="the module Module is lost: it cannot be read"):
        start(with_save_hooks, "job", calls=[], call_save_hooks=True)
    assert start(with_save_hooks, "job", calls=[], call_save_hooks=False)[0] == 2


def with_monitor(folder, between_steps, monitor):
    import lightning
    import torch
    import torchmetrics

    from outrider.integrations.lightning import OutriderCallback

    layers, data = network()

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            between_steps(self.global_step)
            loss = self.layers(batch).square().mean()
            self.mean(loss)
            self.log_dict({"object": self.mean, "tensor": loss}, on_step=False, on_epoch=True)
            return loss

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters())
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
            return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": monitor}

    module = Module()
    module.layers = layers
    module.mean = torchmetrics.MeanMetric()
    lightning.Trainer(
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[OutriderCallback(save_every_steps=1)],
    ).fit(module, torch.utils.data.DataLoader(data, 2))
    return module.lr_schedulers().best


def test_lightning_refuses_a_resume_that_loses_part_of_a_monitored_metric(start):
    from outrider.snapshots import RestoreError

    start(with_monitor, "job", 2, monitor="object")
    with pytest.raises(RestoreError, match="monitors object, which lacks"):
        start(with_monitor, "job", monitor="object")


def test_lightning_restores_a_monitored_metric_on_a_device(start, monkeypatch):
    import torch
    from lightning.pytorch.trainer.connectors.logger_connector.result import _ResultMetric

    class OnDevice(torch.Tensor):
        is_cpu = False

        def cpu(self):
            return self.as_subclass(torch.Tensor)

    def update(metric, *arguments, plain=_ResultMetric.update):
        plain(metric, *arguments)
        if metric.is_tensor:
            metric.value = metric.value.as_subclass(OnDevice)

    monkeypatch.setattr(_ResultMetric, "update", update)
    start(with_monitor, "job", 2, monitor="tensor")
    best, steps = start(with_monitor, "job", monitor="tensor")
    assert (best, steps) == (start(with_monitor, "whole", monitor="tensor")[0], [2, 3, 4])


@pytest.mark.slow
def test_lightning_restores_a_saved_hook_state_and_loses_it_only_on_request(start):
    from outrider.snapshots import RestoreError

    calls = []
    for name in ("once", "twice"):
        start(with_save_hooks, name, 2, calls=calls, call_save_hooks=True)
    assert set(calls) == {"module"}
    start(with_save_hooks, "once", 4, calls=[])
    assert start(with_save_hooks, "once", calls=[])[0] == 5
    start(with_save_hooks, "twice", 4, calls=[], call_save_hooks=False)
    with pytest.raises(RestoreError, match=r"call_save_hooks=\[Module\]"):
        start(with_save_hooks, "twice", calls=[])
    assert start(with_save_hooks, "twice", calls=[], call_save_hooks=False)[0] == 1


def test_lightning_refuses_a_checkpoint_that_a_rollback_has_abandoned(start, tmp_path):
    from outrider.snapshots import RestoreError
    from outrider.snapshots.rollback import record_rollback

    start(with_save_hooks, "job", calls=[], keep=9, call_save_hooks=False)
    record_rollback(tmp_path / "job/snapshots/j", 1)
    with pytest.raises(RestoreError, match="rolled back to step 1"):
        start(with_save_hooks, "job", calls=[], checkpoint=tmp_path / "job/last.ckpt")


@pytest.mark.slow
@pytest.mark.parametrize("why", ["the scheduler names the job", "the checkpoint names no job"])
def test_transformers_names_a_checkpoint_that_may_be_another_jobs(
    start, tmp_path, caplog, monkeypatch, why
):
    start(with_transformers, "folder", 5)
    monkeypatch.setenv("OUTRIDER_JOB", "slurm-8")
    if why == "the scheduler names the job":
        monkeypatch.setenv("SLURM_JOB_ID", "8")
    else:
        (tmp_path / "folder/checkpoint-4/outrider_job.json").unlink()
    assert start(with_transformers, "folder")[1][0] == 5
    assert f"continues from {tmp_path}/folder/checkpoint-4" in caplog.text


def test_lightning_saves_its_last_step_before_it_moves_the_model(start, tmp_path, monkeypatch):
    from lightning.pytorch.strategies import Strategy

    from outrider.snapshots.restore import newest_step

    def move_to_cpu(strategy):
        for parameter in strategy.lightning_module.parameters():
            parameter.data = parameter.data.clone()

    def train(folder, _):
        import framework_scripts

        network = framework_scripts.Network(lambda _: None, None)
        framework_scripts.train_lightning(network, folder, True, "shuffled")

    monkeypatch.setattr(Strategy, "teardown", move_to_cpu)
    start(train, "job")
    assert newest_step(tmp_path / "job/snapshots", "j") == 11


def test_lightning_saves_the_step_before_a_stop_moves_the_model(start, tmp_path, monkeypatch):
    from lightning.pytorch.strategies import Strategy
    from lightning.pytorch.utilities.exceptions import SIGTERMException

    from outrider import attach
    from outrider.snapshots.restore import newest_step

    def move_to_cpu(strategy):
        for parameter in strategy.lightning_module.parameters():
            parameter.data = parameter.data.clone()

    def stop(step):
        if step == 5:
            raise SIGTERMException

    def train(folder, _):
        with pytest.raises(SIGTERMException):
            with_lightning(folder, stop, 1, "step", "shuffled")

    monkeypatch.setattr(Strategy, "teardown", move_to_cpu)
    monkeypatch.setattr(
        "outrider.attach", lambda **given: attach(**given | {"save_every_steps": 99})
    )
    start(train, "job")
    assert newest_step(tmp_path / "job/snapshots", "j") == 4


@pytest.mark.slow
def test_transformers_continues_from_the_agents_copy(start, undisturbed, tmp_path, monkeypatch):
    from outrider.sdk import attaching
    from outrider.sdk.save.launcher_area import RankArea
    from tests.sdk.sdk_fakes import FakeAgent, until

    def copied(folder, between_steps):
        def after_copy(done):
            copier = attaching.runs[-1].copier
            if done == 1:  # until the agent has answered, copies go to the rank's own memory
                until(lambda: copier._area and not isinstance(copier._area, RankArea))
            else:
                until(lambda: copier.newest(done - 1))
            between_steps(done)

        return with_transformers(folder, after_copy)

    expected, steps = undisturbed(with_transformers)
    agent = FakeAgent(tmp_path / "agent").start()
    try:
        monkeypatch.setenv("OUTRIDER_AGENT", agent.socket)
        start(copied, "job", 3)
        shutil.rmtree(tmp_path / "job/snapshots")
        agent.answer = {"previous": shutil.copy(agent.copy_path(0), f"{tmp_path}/previous")}
        monkeypatch.setenv("OUTRIDER_ATTEMPT", "2")
        monkeypatch.setattr(attaching, "runs", [])
        found, rest = start(with_transformers, "job")
    finally:
        agent.stop()
    assert (rest, found) == (steps[3:], expected)


def with_hooks_that_change_weights(folder, between_steps):
    import lightning
    import torch
    from lightning.pytorch.callbacks import EMAWeightAveraging
    from torchdata.stateful_dataloader import StatefulDataLoader

    from outrider.integrations.lightning import OutriderCallback
    from outrider.sdk import attaching

    layers, data = network()

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.layers(batch).square().mean()

        def on_train_batch_end(self, *_):
            for parameter in self.parameters():
                parameter.data.mul_(0.9)
            weights[:] = [parameter.tolist() for parameter in self.parameters()]

        def validation_step(self, batch):
            if self.global_step == 5:
                attaching.runs[-1].save_last_step()  # while the average is swapped in
            between_steps(self.global_step)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    weights = []
    module = Module()
    module.layers = layers
    lightning.Trainer(
        max_epochs=2,
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        callbacks=[EMAWeightAveraging(), OutriderCallback()],
    ).fit(module, StatefulDataLoader(data, 2), torch.utils.data.DataLoader(data[:1]))
    return weights


def test_lightning_resumes_exactly_although_hooks_change_and_swap_weights(start, tmp_path, caplog):
    from outrider.snapshots.restore import newest_step

    weights, _ = start(with_hooks_that_change_weights, "whole")
    assert newest_step(tmp_path / "whole/snapshots", "j") == 9
    start(with_hooks_that_change_weights, "job", 5)
    assert newest_step(tmp_path / "job/snapshots", "j") == 4
    assert start(with_hooks_that_change_weights, "job")[0] == weights
    assert "what the script changes" not in caplog.text
