"""Exports and restores have the names and types of the user's objects."""

import os

import pytest
import torch
import torch.distributed as dist
from click.testing import CliRunner
from support.forked_attempts import attempt, start
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import outrider
from outrider.cli.snapshots import export
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.export import (
    _exported_names,
    export_dcp,
    export_safetensors,
    why_other_names,
)
from outrider.snapshots.restore import usable_sets

pytestmark = pytest.mark.real


def rename(state, old, new):
    for name in [name for name in state if name.startswith(old)]:
        state[new + name.removeprefix(old)] = state.pop(name)


class Overriding(nn.Sequential):
    def state_dict(self, *arguments, **options):
        state = super().state_dict(*arguments, **options)
        rename(state, "1.", "second.")
        return state

    def load_state_dict(self, state):
        rename(state, "second.", "1.")
        return super().load_state_dict(state)


def network(naming=""):
    shared = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    kind = Overriding if "override" in naming else nn.Sequential
    model = kind(nn.Linear(4, 4), nn.Linear(4, 4), shared, shared, nn.Linear(4, 4))
    if "hooks" in naming:
        shared.register_state_dict_post_hook(
            lambda _, state, at, __: rename(state, f"{at}1.", f"{at}norm.")
        )
        shared.register_load_state_dict_pre_hook(
            lambda _, state, at, *__: rename(state, f"{at}norm.", f"{at}1.")
        )
    if "computing" in naming:
        model.register_state_dict_post_hook(
            lambda _, state, *__: state.update(half=state.pop("1.bias").half())
        )
    if "collective" in naming:
        model.register_state_dict_post_hook(lambda *_: dist.barrier() or os._exit(3))
    model[4].weight = model[0].weight
    return model


NAMES = list(network().state_dict())


def wrapped_training(folder, wrappers, number, steps):
    def train(record):
        dist.init_process_group("gloo", f"file://{folder}/store-{number}", rank=0, world_size=1)
        torch.manual_seed(number)
        model = network(wrappers)
        leaves = [(name, *name.rpartition(".")[::2]) for name in NAMES]
        owners = {name: (model.get_submodule(path), key) for name, path, key in leaves}
        if "checkpoint" in wrappers:
            model[1] = checkpoint_wrapper(model[1])
        if "compile" in wrappers:
            model[1] = torch.compile(model[1], backend="eager")
            torch._dynamo.config.disable = True
        if "ddp" in wrappers:
            model[1] = nn.parallel.DistributedDataParallel(model[1])
        if "fsdp2" in wrappers:
            fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
        optimizer = torch.optim.AdamW(model.parameters(), 0.1)
        run = outrider.attach(model=model, optimizer=optimizer)
        run.restore()
        while run.next_step < steps:
            with run.step():
                model(torch.randn(3, 4)).square().mean().backward()
                optimizer.step()
        run.close()
        values = {name: getattr(*owner) for name, owner in owners.items()}
        record({name: getattr(x, "to_local", x.detach)().tolist() for name, x in values.items()})

    status, records, lines = attempt(folder, train, number)
    assert status == 0, lines
    return records[0]


@pytest.mark.slow(quick=["ddp"])
@pytest.mark.parametrize("wrappers", ["compile", "ddp", "fsdp2 checkpoint compile"])
def test_an_export_loads_strictly_into_the_unwrapped_model(tmp_path, wrappers):
    safetensors = pytest.importorskip("safetensors.torch")
    trained = wrapped_training(tmp_path, wrappers, 1, 2)
    (snapshot,) = usable_sets(tmp_path / "snapshots", "job").sets
    export_safetensors(snapshot, tmp_path / "model.safetensors")
    model = network()
    model.load_state_dict(safetensors.load_file(tmp_path / "model.safetensors"))
    assert {name: value.tolist() for name, value in model.state_dict().items()} == trained
    export_dcp(snapshot, tmp_path / "dcp")
    names = FileSystemReader(tmp_path / "dcp").read_metadata().state_dict_metadata
    assert {name for name in names if name.startswith("model.")} == {
        f"model.{name}" for name in trained
    }
    assert {name for name in names if name.endswith(".exp_avg")} == {
        f"optimizer.state.{name}.exp_avg" for name, _ in model.named_parameters()
    }


@pytest.mark.slow(quick=["hooks"])
@pytest.mark.parametrize("wrappers", ["hooks", "fsdp2 hooks checkpoint", "fsdp2 override compile"])
def test_an_export_has_the_names_that_the_models_state_dict_gives(tmp_path, wrappers):
    safetensors = pytest.importorskip("safetensors.torch")
    trained = wrapped_training(tmp_path, wrappers, 1, 2)
    (snapshot,) = usable_sets(tmp_path / "snapshots", "job").sets
    export_safetensors(snapshot, tmp_path / "model.safetensors")
    exported = safetensors.load_file(tmp_path / "model.safetensors")
    model = network(wrappers)
    assert exported.keys() == model.state_dict().keys() and not why_other_names(snapshot)
    model.load_state_dict(exported)
    plain = nn.Sequential(*model)
    plain[2]._state_dict_hooks.clear()
    assert {name: value.tolist() for name, value in plain.state_dict().items()} == trained
    assert wrapped_training(tmp_path, wrappers, 2, 2) == trained


@pytest.mark.slow
@pytest.mark.parametrize("hook", ["computing", "collective"])
def test_an_export_warns_if_the_names_cannot_be_known(tmp_path, hook):
    wrapped_training(tmp_path, f"fsdp2 {hook}", 1, 2)
    arguments = ["--root", tmp_path / "snapshots", "--job", "job", "--dcp", tmp_path / "dcp"]
    result = CliRunner().invoke(export, list(map(str, arguments)))
    (line,) = result.stderr.splitlines()
    assert result.exit_code == 0 and "names of named_parameters()" in line


@pytest.mark.parametrize("wrappers", ["", "checkpoint", "hooks"])
def test_each_name_of_a_buffer_has_its_value_at_the_end_of_the_step(wrappers):
    model = network(wrappers)
    if wrappers == "checkpoint":
        model[2] = model[3] = checkpoint_wrapper(model[2])
    objects = dict.fromkeys(("optimizer", "scheduler", "scaler", "data", "sampler", "extra"))
    state = TrainingState(model=model, **objects)
    state.list_tensors()
    state.record_step_end()
    expected = {name: value.tolist() for name, value in model.state_dict().items()}
    model(torch.randn(3, 4))
    assert {name: x.tolist() for name, x in state.tree()["model"]["main"].items()} == expected


def test_an_export_of_an_earlier_release_has_no_prefixes_of_wrappers():
    saved = "layers.0._orig_mod._checkpoint_wrapped_module.weight"
    assert _exported_names([saved], {}) == {"layers.0.weight": saved}


@pytest.mark.slow
def test_a_snapshot_is_restored_into_other_wrappers_of_blocks(tmp_path):
    trained = wrapped_training(tmp_path, "fsdp2 checkpoint", 1, 2)
    assert wrapped_training(tmp_path, "fsdp2 compile", 2, 2) == trained


class Mixed(torch.optim.Optimizer):
    """Has state of other types than its parameters."""

    def step(self):
        for weight in self.param_groups[0]["params"]:
            if not self.state[weight]:
                self.state[weight].update(
                    master=torch.rand(weight.shape),
                    codes=torch.full(weight.shape, 257),
                    scale=torch.tensor(1.0001),
                    factors=[torch.rand(2, dtype=torch.float64), {"mask": torch.ones(2) > 0}],
                    mode="warm",
                )


def typed_training(steps, dtype=torch.bfloat16):
    def train(record):
        torch.set_printoptions(precision=17)
        model = nn.Linear(2, 2).to(dtype)
        model.register_buffer("total", torch.zeros(2, dtype=dtype))
        optimizers = [Mixed(model.parameters(), {}), Mixed(model.parameters(), {})]
        run = outrider.attach(model=model, optimizer=optimizers[0], extra={"other": optimizers[1]})
        run.restore()
        while run.next_step < steps:
            with run.step():
                model.total = model.total + torch.rand(2, dtype=torch.float64)
                for optimizer in optimizers:
                    optimizer.step()
        run.close()
        record([repr([model.total, *(each.state_dict()["state"] for each in optimizers)])])

    return train


def test_a_restore_brings_back_the_saved_types(tmp_path):
    status, saved, lines = attempt(tmp_path, typed_training(2))
    assert status == 0, lines
    assert attempt(tmp_path, typed_training(2), 2)[:2] == (0, saved)
    status, _, lines = attempt(tmp_path, typed_training(2, torch.float16), 3)
    assert status == 1 and "was torch.bfloat16, and is torch.float16" in lines[-1]


@pytest.mark.slow(quick=["2"])
@pytest.mark.parametrize("world", [2, 3])
def test_all_ranks_raise_if_one_has_loaded_other_values(tmp_path, world):
    def job(number, world):
        def train(_):
            rank = int(os.environ["RANK"])
            store = f"file://{tmp_path}/store-{number}"
            dist.init_process_group("gloo", store, rank=rank, world_size=world)
            model = nn.parallel.DistributedDataParallel(nn.Linear(2, 2))
            optimizer = torch.optim.AdamW(model.parameters())
            if rank == 1:
                optimizer.register_load_state_dict_post_hook(lambda loaded: loaded.state.clear())
            run = outrider.attach(model=model, optimizer=optimizer)
            run.restore()
            with run.step():
                model(torch.ones(2)).sum().backward()
                optimizer.step()
            run.close()

        variables = [{"RANK": str(rank), "WORLD_SIZE": str(world)} for rank in range(world)]
        waits = [start(tmp_path, train, number, **each) for each in variables]
        return [wait() for wait in waits]

    assert [status for status, _, _ in job(1, 2)] == [0, 0]
    for status, _, lines in job(2, world):
        assert status == 1 and "is missing after loading" in lines[-1]
