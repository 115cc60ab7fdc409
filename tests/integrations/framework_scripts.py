"""Small trainings with Lightning, transformers and Accelerate, each attempt in a fork."""

import os
import signal
import time

import lightning
import torch
import transformers
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.state import AcceleratorState
from accelerate.utils import extract_model_from_parallel
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from support.forked_attempts import attempt, kill_after_copy
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import RandomSampler

from outrider.integrations import accelerate as with_accelerate
from outrider.integrations import transformers as with_transformers
from outrider.integrations.lightning import OutriderCallback
from outrider.sdk import attaching

# Lets Accelerate import DeepSpeed once, and not in each attempt.
extract_model_from_parallel(torch.nn.Identity())


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, data):
        self._data = data

    def __iter__(self):
        return iter(self._data[torch.randperm(8)])


class Network(torch.nn.Sequential):
    """Records each batch and loss, and dies at the fault."""

    def __init__(self, record, fault):
        torch.manual_seed(1)
        super().__init__(torch.nn.Linear(2, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
        self.data = torch.rand(8, 2)
        self._record = self.record_result = record
        self._fault = fault

    def forward(self, labels, input_ids=None):
        moment = "in a step" if self.training else "between epochs"
        if self._fault and self._fault == (moment, attaching.runs[-1].next_step):
            kill_after_copy(attaching.runs[-1])
        loss = super().forward(labels).square().mean()
        if self.training:
            self._record([labels.tolist(), loss.item()])
        return {"loss": loss}


def loader_of(data, sampler):
    if sampler == "stream":
        return StatefulDataLoader(Stream(data), 2)
    if sampler.startswith("plain"):
        is_stream = sampler == "plain stream"
        return torch.utils.data.DataLoader(Stream(data) if is_stream else data, 2, not is_stream)
    options = {
        "shuffled": lambda: {"shuffle": True},
        "weighted": lambda: {"sampler": torch.utils.data.WeightedRandomSampler([1] * 8, 8)},
        "wrapped": lambda: {"sampler": DistributedSamplerWrapper(RandomSampler(data), 1, 0)},
        "wrapped subset": lambda: {
            "sampler": DistributedSamplerWrapper(
                torch.utils.data.SubsetRandomSampler(range(8)), 1, 0
            )
        },
    }
    return StatefulDataLoader(data, 2, **options[sampler]())


def train_lightning(network, folder, attached, sampler, estimates=False, callbacks=()):
    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return network(batch)["loss"]

        def validation_step(self, batch):
            self.log("error", network(batch)["loss"])

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters())
            if not estimates:
                return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]
            steps = self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module()
    module.network = network
    lightning.Trainer(
        max_epochs=3,
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[OutriderCallback(call_save_hooks=True), *callbacks]
        if attached
        else list(callbacks),
    ).fit(module, loader_of(network.data, sampler), torch.utils.data.DataLoader(network.data[:1]))


def train_estimating(*arguments):
    train_lightning(*arguments, estimates=True)


def train_transformers(network, folder, attached, sampler):
    rows = [
        {"labels": labels, "input_ids": [0] * (at % 3)} for at, labels in enumerate(network.data)
    ]
    trainer = transformers.Trainer(
        network,
        transformers.TrainingArguments(
            output_dir=str(folder),
            per_device_train_batch_size=2,
            max_steps=12,
            train_sampling_strategy=sampler,
            eval_strategy="epoch",
            save_strategy="no",
            disable_tqdm=True,
        ),
        data_collator=lambda batch: {"labels": torch.stack([sample["labels"] for sample in batch])},
        train_dataset=rows,
        eval_dataset=rows[:1],
    )
    trainer.train(resume_from_checkpoint=with_transformers.attach(trainer) if attached else None)


def train_accelerate(network, folder, attached, sampler):
    settings = DataLoaderConfiguration(
        use_stateful_dataloader="plain" not in sampler, use_seedable_sampler="seedable" in sampler
    )
    accelerator = Accelerator(dataloader_config=settings)
    loader = loader_of(network.data, "plain stream" if "stream" in sampler else "plain")
    model, optimizer, loader = accelerator.prepare(
        network, torch.optim.Adam(network.parameters()), loader
    )
    if attached:
        with_accelerate.attach(accelerator, data=loader)
    for _ in range(loader.iteration, 3):
        for batch in loader:
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
        model.eval()
        model(next(iter(torch.utils.data.DataLoader(network.data))))
        model.train()


def train_validating(network, folder, attached, variant):
    accelerator = Accelerator(
        dataloader_config=DataLoaderConfiguration(use_stateful_dataloader=True)
    )
    optimizer = torch.optim.Adam(network.parameters())
    model, optimizer, scheduler, loader, validation = accelerator.prepare(
        network,
        optimizer,
        torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5),
        torch.utils.data.DataLoader(network.data, 2, shuffle=True),
        torch.utils.data.DataLoader(network.data, 4),
    )
    if attached:
        with_accelerate.attach(accelerator, data=loader, seed=1 if variant == "seed" else None)
    for _ in range(loader.iteration, 3):
        for batch in loader:
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
            if variant != "each epoch":
                scheduler.step()
            optimizer.zero_grad()
        model.eval()
        for batch in validation:
            model(batch)
        model.train()
        if variant == "each epoch":
            scheduler.step()


def add_noise(rows):
    return torch.stack(rows) + torch.rand(1)


def train_in_a_range(network, folder, attached, variant):
    """Validate and step a scheduler after each epoch, in a loop that begins at 0."""
    settings = DataLoaderConfiguration(use_stateful_dataloader="stateful" in variant)
    accelerator = Accelerator(dataloader_config=settings)
    optimizer = torch.optim.Adam(network.parameters())
    workers = {"num_workers": 2, "multiprocessing_context": "fork"} if "workers" in variant else {}
    model, optimizer, scheduler, loader, validation = accelerator.prepare(
        network,
        optimizer,
        torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5),
        torch.utils.data.DataLoader(network.data, 2, True, collate_fn=add_noise, **workers),
        torch.utils.data.DataLoader(network.data, 4),
    )
    steps = with_accelerate.attach(accelerator, data=loader).next_step if attached else 0
    if "looks" in variant:
        next(iter(loader))
    for _ in range(3 - loader.iteration if "rest" in variant else 3):
        for batch in loader:
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
        model.eval()
        for batch in validation:
            model(batch)
        model.train()
        scheduler.step()


class Referenced(transformers.Trainer):
    """Has a reference model that follows the trained one, as TRL's trainers have."""

    def training_step(self, model, *arguments, **named):
        pairs = list(zip(self.ref_model.parameters(), model.parameters(), strict=True))
        with torch.no_grad():
            for reference, parameter in pairs:
                if self.state.global_step % 2:
                    reference.lerp_(parameter, 0.5)
        loss = super().training_step(model, *arguments, **named)
        for reference, parameter in pairs:
            parameter.grad += (parameter - reference).detach()
        return loss


def train_with_reference(network, folder, attached, is_declared):
    arguments = transformers.TrainingArguments(
        str(folder), per_device_train_batch_size=2, save_strategy="no", disable_tqdm=True
    )
    arguments.sync_ref_model = is_declared
    rows = [{"labels": labels} for labels in network.data]
    trainer = Referenced(network, arguments, train_dataset=rows)
    trainer.ref_model = Network(None, None).requires_grad_(False)
    trainer.train(resume_from_checkpoint=with_transformers.attach(trainer) if attached else None)


def run_job(folder, train, sampler, *, attached=True, fault=None):
    def training(fault):
        return lambda record: train(Network(record, fault), folder, attached, sampler)

    folder.mkdir(exist_ok=True)
    copies = folder / "copies"
    copies.touch()
    status, steps, lines = attempt(folder, training(fault), 1, copies)
    assert status == (-signal.SIGKILL if fault else 0), lines
    if fault:
        status, rest, lines = attempt(folder, training(None), 2, copies)
        assert status == 0, lines
        steps += rest
    return steps, lines


def train_with_two_loaders(network, folder, attached, use):
    accelerator = Accelerator(
        dataloader_config=DataLoaderConfiguration(use_stateful_dataloader=True)
    )
    shuffles = (True, use != "in extra, in order")
    loaders = [torch.utils.data.DataLoader(network.data, 2, shuffle=x) for x in shuffles]
    model, optimizer, first, second = accelerator.prepare(
        network, torch.optim.Adam(network.parameters()), *loaders
    )
    if attached:
        with_accelerate.attach(
            accelerator, data=first, extra={"b": second} if "extra" in use else None
        )
    for _ in range(first.iteration, 3):
        for batch, other in zip(first, second, strict=False):
            rows = batch if use == "validation" else batch + other
            optimizer.zero_grad()
            accelerator.backward(model.train()(rows)["loss"])
            optimizer.step()
            if use == "validation":
                model.eval()(other)


class Noise(lightning.Callback):
    """Shifts each batch by a count that it keeps."""

    def on_train_start(self, *_):
        self.count = 0

    def on_train_batch_start(self, trainer, module, batch, index):
        self.count += 1
        batch += self.count

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


class LateNoise(Noise):
    def on_train_batch_end(self, *_):
        self.count += 1


class LargeNoise(Noise):
    def state_dict(self):
        return {"count": self.count, "table": torch.zeros(1 << 16)}


def train_with_callback(network, folder, attached, make):
    train_lightning(network, folder, attached, "shuffled", callbacks=[make()])


def stops_early():
    return lightning.pytorch.callbacks.EarlyStopping("error", min_delta=100, patience=1)


class SlowHook(lightning.Callback):
    def on_save_checkpoint(self, *_):
        end = time.thread_time() + 0.1
        while time.thread_time() < end:
            pass

    def on_load_checkpoint(self, *_):
        pass


class UnknownValue(lightning.Callback):
    def state_dict(self):
        return {"value": object()}


class Collects(lightning.Callback):
    def __init__(self):
        self.losses = []

    def on_before_backward(self, trainer, module, loss):
        self.losses.append(loss.detach())

    def on_train_epoch_end(self, *_):
        torch.stack(self.losses)
        self.losses.clear()


def train_with_checkpoint_hooks(network, folder, attached, _):
    """Keep state in each way that Lightning has, and follow the epoch's loss with the rate."""

    class Module(lightning.LightningModule):
        penalty = 0.0

        def training_step(self, batch):
            self.penalty += 0.1
            loss = network(batch * self.penalty)["loss"]
            self.log("train_loss", loss, on_step=False, on_epoch=True)
            return loss

        def validation_step(self, batch):
            network(batch)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), 0.05)
            plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
            return [optimizer], [{"scheduler": plateau, "monitor": "train_loss"}]

        def on_save_checkpoint(self, checkpoint):
            checkpoint["penalty"] = self.penalty

        def on_load_checkpoint(self, checkpoint):
            self.penalty = checkpoint["penalty"]

    class Data(lightning.LightningDataModule):
        seen = 0

        def train_dataloader(self):
            return loader_of(network.data, "shuffled")

        def val_dataloader(self):
            return torch.utils.data.DataLoader(network.data[:1])

        def on_before_batch_transfer(self, batch, _):
            self.seen += self.trainer.training
            return batch + self.seen

        def state_dict(self):
            return {"seen": self.seen}

        def load_state_dict(self, state):
            self.seen = state["seen"]

    class Average(lightning.pytorch.callbacks.WeightAveraging):
        def on_validation_epoch_start(self, *_):  # it would swap in a second `network`
            pass

        on_validation_epoch_end = on_validation_epoch_start

    module = Module()
    module.network = network
    trainer = lightning.Trainer(
        max_epochs=3,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[OutriderCallback(call_save_hooks=[Module]), Average()]
        if attached
        else [Average()],
    )
    trainer.fit(module, Data())
    best = trainer.lr_scheduler_configs[0].scheduler.best
    network.record_result([best, *(parameter.tolist() for parameter in network.parameters())])


class MovingAverage:
    def __init__(self, model):
        self.values = [parameter.detach().clone() for parameter in model.parameters()]

    def step(self, model):
        for value, parameter in zip(self.values, model.parameters(), strict=True):
            value.lerp_(parameter.detach(), 0.1)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


def train_with_average_in_hook(network, folder, attached, _):
    accelerator = Accelerator(
        dataloader_config=DataLoaderConfiguration(use_stateful_dataloader=True)
    )
    average = MovingAverage(network)
    augmented = torch.utils.data.DataLoader(
        network.data, 2, collate_fn=lambda rows: torch.stack(rows) + torch.rand(1)
    )
    accelerator.register_save_state_pre_hook(
        lambda models, weights, path: torch.save(average.state_dict(), f"{path}/average.pt")
    )
    model, optimizer, loader = accelerator.prepare(
        network, torch.optim.Adam(network.parameters()), augmented
    )
    if attached:
        with_accelerate.attach(accelerator, data=loader)
    for _ in range(loader.iteration, 3):
        for batch in loader:
            optimizer.zero_grad()
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
            average.step(model)
    network.record_result([value.tolist() for value in average.values])


def train_on_ranks(record, steps):
    AcceleratorState._reset_state(reset_partial_state=True)  # earlier tests had one process
    loading = DataLoaderConfiguration(use_stateful_dataloader=True)
    accelerator = Accelerator(cpu=True, dataloader_config=loading)
    linear = torch.nn.Linear(1, 1)
    model, optimizer, loader = accelerator.prepare(
        linear, torch.optim.Adam(linear.parameters()), torch.utils.data.DataLoader(range(12), 2)
    )
    run = with_accelerate.attach(accelerator, data=loader)
    for batch in loader:
        accelerator.backward(model(batch[:, None].float()).sum())
        optimizer.step()
        record(batch.tolist())
        if run.next_step == steps:
            break
    run.end()
    accelerator.wait_for_everyone()


class Carrying(transformers.Trainer):
    """Trains on each batch twice, if `reuses`."""

    reuses = False
    _buffered_inputs = None

    def _prepare_inputs(self, inputs):
        if not (self.reuses and self.state.global_step % 2 and self._buffered_inputs):
            self._buffered_inputs = [inputs]
        return self._buffered_inputs[0]


def train_with_subclass(network, folder, _, reuses):
    arguments = transformers.TrainingArguments(
        output_dir=str(folder), per_device_train_batch_size=2, max_steps=6, disable_tqdm=True
    )
    trainer = Carrying(network, arguments, train_dataset=[{"labels": row} for row in network.data])
    trainer.reuses = reuses
    trainer.train(with_transformers.attach(trainer))


def train_like_grpo(network, folder, attached, _):
    arguments = transformers.TrainingArguments(
        output_dir=str(folder), per_device_train_batch_size=2, max_steps=6, disable_tqdm=True
    )
    arguments.steps_per_generation = 1
    arguments.num_iterations = 2
    trainer = Carrying(network, arguments, train_dataset=[{"labels": row} for row in network.data])
    trainer.reuses = True
    trainer.train(with_transformers.attach(trainer) if attached else None)


def train_on_a_stream(network, folder, attached, _):
    class Rows(torch.utils.data.IterableDataset):
        epoch = 0

        def set_epoch(self, epoch):
            self.epoch = epoch

        def __iter__(self):
            return ({"labels": row, "input_ids": row} for row in network.data.roll(self.epoch, 0))

    arguments = transformers.TrainingArguments(
        output_dir=str(folder),
        per_device_train_batch_size=2,
        max_steps=10,
        save_strategy="no",
        disable_tqdm=True,
        include_num_input_tokens_seen="all",
    )
    trainer = transformers.Trainer(network, arguments, train_dataset=Rows())
    output = trainer.train(with_transformers.attach(trainer) if attached else None)
    network.record_result([trainer.state.num_input_tokens_seen, round(output.training_loss, 5)])


def train_ordinary_job(record, framework, folder, world, steps):
    """Train with seeds, losses and timers that differ between the ranks."""
    AcceleratorState._reset_state(reset_partial_state=True)
    network = Network(lambda _: None, None)
    data = torch.rand(48, 2)
    torch.manual_seed(int(os.environ["RANK"]))
    if framework == "transformers":
        arguments = transformers.TrainingArguments(
            output_dir=str(folder),
            per_device_train_batch_size=2,
            max_steps=steps,
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
        )
        trainer = transformers.Trainer(
            network, arguments, train_dataset=[{"labels": row} for row in data]
        )
        trainer.train(with_transformers.attach(trainer))
    elif framework == "accelerate":
        loading = DataLoaderConfiguration(use_stateful_dataloader=True)
        accelerator = Accelerator(cpu=True, dataloader_config=loading)
        model, optimizer, loader = accelerator.prepare(
            network,
            torch.optim.Adam(network.parameters()),
            torch.utils.data.DataLoader(data, 2, shuffle=True),
        )
        run = with_accelerate.attach(accelerator, data=loader)
        for batch in loader:
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
            if run.next_step == steps:
                break
        run.end()
    else:

        class Module(lightning.LightningModule):
            def training_step(self, batch):
                self.log("loss", loss := network(batch)["loss"], on_epoch=True)
                return loss

            def configure_optimizers(self):
                return torch.optim.Adam(self.parameters())

        module = Module()
        module.network = network
        lightning.Trainer(
            max_steps=steps,
            max_time="01:00:00:00",
            devices=world,
            strategy="ddp",
            default_root_dir=folder,
            logger=False,
            enable_progress_bar=False,
            callbacks=[OutriderCallback()],
        ).fit(module, StatefulDataLoader(data, 2))
    record([attaching.runs[-1].next_step])
    attaching.runs[-1].close()
    torch.distributed.barrier()
