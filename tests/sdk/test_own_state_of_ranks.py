"""What differs between ranks stays with its rank, and what they have in common is written once."""

import json
import os
import time

import numpy
import pytest
import torch
import torch.distributed as dist
from support.forked_attempts import start
from support.time_limits import LONG
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import WeightedRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider
from outrider.snapshots import work_lease
from outrider.snapshots.export import export_safetensors
from outrider.snapshots.fixed_size import read_fixed_size
from outrider.snapshots.restore import usable_sets
from outrider.snapshots.validation import why_invalid

pytestmark = pytest.mark.real

WIDTH = 192


class OwnFile(torch.utils.data.IterableDataset):
    def __init__(self, rank):
        self.position = {"file": rank, "row": 0}

    def __iter__(self):
        while True:
            self.position["row"] += 1
            yield self.position["file"] * 100 + self.position["row"]

    def state_dict(self):
        return dict(self.position)

    def load_state_dict(self, state):
        self.position = dict(state)


class Queue:
    """An object that is too large to be recorded with the random state."""

    def __init__(self, rank):
        self.items = torch.full((20_000,), rank)

    def state_dict(self):
        return {"items": self.items}

    def load_state_dict(self, state):
        self.items = state["items"]


def objects(kind, rank, world):
    """Return the arguments of `attach` for a job whose ranks differ in this kind of state."""
    torch.manual_seed(rank if kind == "experts" else 0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH))
    if kind in ("buffer", "ordinary"):
        model.register_buffer("seen", torch.tensor(rank))
    if kind == "hsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2, world // 2), mesh_dim_names=("r", "s")))
    elif kind != "experts":
        model = nn.parallel.DistributedDataParallel(
            model, find_unused_parameters=True, broadcast_buffers=kind != "buffer"
        )
    optimizer = torch.optim.AdamW(model.parameters())
    if kind == "owner":
        optimizer.register_step_post_hook(
            lambda *_: next(iter(optimizer.state.values())).update(owned=torch.tensor([rank, 0]))
        )
    torch.manual_seed(100 + rank)
    samples = range(64)
    data = {
        "files": lambda: StatefulDataLoader(OwnFile(rank), 2),
        "hsdp": lambda: StatefulDataLoader(OwnFile(rank), 2),
        "shuffled": lambda: StatefulDataLoader(samples, 2, shuffle=True),
        "weighted": lambda: StatefulDataLoader(
            samples, 2, sampler=WeightedRandomSampler([1] * 64, 64)
        ),
    }.get(kind, lambda: None)()
    extra = {
        "generator": {"offsets": numpy.random.default_rng(rank)},
        "counter": {"tokens": rank},
        "queue": {"queue": Queue(rank)},
        "ordinary": {"mixture": numpy.random.default_rng(0), "best": 1.0, "queue": Queue(0)},
    }.get(kind)
    return {"model": model, "optimizer": optimizer, "data": data, "extra": extra}


def job(folder, number, kind, world, steps, *, without=None, **variables):
    """Run one attempt; return each rank's status, records and lines."""

    def train(record):
        rank = int(os.environ["RANK"])
        dist.init_process_group(
            "gloo", f"file://{folder}/store-{number}", rank=rank, world_size=world
        )
        given = objects(kind, rank, world)
        run = outrider.attach(**{key: given[key] for key in given if key != without})
        run.restore()
        model = given["model"]
        batches = iter(
            [torch.tensor([rank, 7])] * steps if given["data"] is None else given["data"]
        )
        while run.next_step < steps:
            batch = next(batches)
            with run.step():
                given["optimizer"].zero_grad()
                model(torch.randn(2, WIDTH) + batch[:, None]).sin().mean().backward()
                given["optimizer"].step()
        while world > 1 and run._parts.saving.holders.found.step < 0:
            time.sleep(0.01)
        run.close()
        values = (getattr(x, "to_local", x.detach)() for x in model.state_dict().values())
        record([batch.tolist(), [value.double().sum().item() for value in values]])
        dist.barrier()

    variables["WORLD_SIZE"] = str(world)
    waits = [start(folder, train, number, RANK=str(rank), **variables) for rank in range(world)]
    return [wait() for wait in waits]


def records(results):
    assert not any(status for status, _, _ in results), results
    return [found for _, found, _ in results]


@pytest.mark.slow(quick=["counter-2-1-tokens) differs"])
@pytest.mark.parametrize(
    ("kind", "old", "new", "named"),
    [
        ("generator", 3, 2, "`extra` (offsets) differs"),
        ("generator", 1, 2, "`extra` (offsets) differs"),
        ("counter", 2, 1, "tokens) differs"),
        ("queue", 2, 1, "`extra` (queue"),
        ("queue", 1, 2, "`extra` (queue"),
        ("buffer", 1, 2, "but `model` ("),
        ("buffer", 2, 1, "but `model` ("),
        ("owner", 2, 3, "but `optimizer` ("),
        ("experts", 2, 1, "but `model` ("),
        ("experts", 1, 2, "`model` differs"),
        ("files", 2, 1, "but `data` "),
        ("shuffled", 2, 1, "`data` differs"),
        ("shuffled", 1, 2, "`data` has its position in an order"),
        ("weighted", 2, 1, "the order of its samples"),
    ],
)
def test_another_number_of_ranks_is_refused_and_the_launchers_know(tmp_path, kind, old, new, named):
    records(job(tmp_path, 1, kind, old, 2))
    folder = tmp_path / "snapshots/job"
    assert old == 1 or read_fixed_size(folder).world == old
    (folder / "SIZE.json").unlink(missing_ok=True)  # as after an earlier release
    for status, _, lines in job(tmp_path, 2, kind, new, 4):
        assert status == 1 and named in lines[-1] and "start the job with as many" in lines[-1]
    assert read_fixed_size(folder).world == old


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "argument"), [("generator", "extra"), ("files", "data")])
def test_the_way_that_a_refusal_names_leads_on(tmp_path, kind, argument):
    records(job(tmp_path, 1, kind, 2, 2))
    results = job(tmp_path, 2, kind, 1, 4, without=argument)
    assert records(results) and any("continues on 1" in line for line in results[0][2])
    records(job(tmp_path, 3, kind, 1, 6))


@pytest.mark.slow
def test_statistics_seeds_and_common_objects_do_not_fix_the_size(tmp_path):
    for number, world in enumerate((2, 3, 1), 1):
        records(job(tmp_path, number, "ordinary", world, 2 * number))
        assert read_fixed_size(tmp_path / "snapshots/job") is None


@pytest.mark.slow(quick=["files-3-1"])
@pytest.mark.parametrize(("kind", "world", "whole"), [("files", 3, 1), ("hsdp", 4, 2)])
def test_replicas_with_files_of_their_own_write_their_model_once(
    tmp_path, monkeypatch, kind, world, whole
):
    monkeypatch.setattr(work_lease, "STALE_SECONDS", 600.0)  # or a slow writer is replaced
    expected = records(job(tmp_path / "undisturbed", 1, kind, world, 4))
    records(job(tmp_path, 1, kind, world, 2, limits=LONG))
    (snapshot,) = usable_sets(tmp_path / "snapshots", "job").sets
    shards = snapshot.manifest["shards"]
    assert sum("base" not in shard for shard in shards) == whole
    assert sum(shard["bytes"] for shard in shards) < 1.3 * 12 * WIDTH**2
    assert json.loads(snapshot.manifest_path.read_text())["format"] == 4
    assert export_safetensors(snapshot, tmp_path / "model.safetensors") == 7
    for path in tmp_path.glob("outrider-ranks-*/*"):  # as on other nodes
        path.unlink()
    assert records(job(tmp_path, 2, kind, world, 4)) == expected

    slot, base = next((shard["slot"], shard["base"]) for shard in shards if "base" in shard)
    (snapshot.folder / shards[base]["file"]).write_bytes(b"damaged")
    assert shards[base]["file"] in why_invalid(snapshot, [slot])


@pytest.mark.slow
def test_deltas_are_restored_from_the_archive(tmp_path):
    expected = records(job(tmp_path / "undisturbed", 1, "files", 2, 4))
    archive = {"OUTRIDER_ARCHIVE": str(tmp_path / "archive")}
    records(job(tmp_path, 1, "files", 2, 2, **archive))
    (tmp_path / "snapshots").rename(tmp_path / "lost")
    results = job(tmp_path, 2, "files", 2, 4, **archive)
    assert records(results) == expected
    assert any("restored step 1 from archive" in line for line in results[0][2])
