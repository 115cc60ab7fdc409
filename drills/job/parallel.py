"""The drill's model, split over the ranks in the ways of large jobs.

| kind | four ranks |
| --- | --- |
| `ddp` | four replicas |
| `fsdp2` | `fully_shard` over all ranks |
| `hsdp` | `fully_shard` over two ranks, two replicas |
| `tp` | the feed-forward layers split over all ranks (DTensor) |
| `fsdp2-tp` | feed-forward layers split over two ranks, then `fully_shard` over the other two |
| `pp` | two pipeline stages, two replicas of each |

Ranks that work on one replica of the model read the same data, and seed their generators alike.
"""

import math
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple, get_args

import torch
import torch.distributed as dist
from torch import nn

ParallelKind = Literal["ddp", "fsdp2", "hsdp", "tp", "fsdp2-tp", "pp"]
KINDS: Final[tuple[ParallelKind, ...]] = get_args(ParallelKind)
#: Ranks that one replica of the model is split over, where it is not all or one.
_SPLIT: Final = 2
_MICRO_BATCHES: Final = 2

ComputeGradients = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


class ParallelModel(NamedTuple):
    """One rank's part of the job.

    Attributes:
        module: what the optimizer trains.
        compute_gradients: runs forward and backward on (inputs, targets) and returns the loss.
        data_rank, data_ranks: which part of the data this rank reads, and of how many.
    """

    module: nn.Module
    compute_gradients: ComputeGradients
    data_rank: int
    data_ranks: int


def split(kind: ParallelKind, model: nn.Module) -> ParallelModel:
    """Split a model that every rank has built with the same parameters.

    Args:
        kind: see the module.
        model: returns the loss for (inputs, targets); has the layers of `CharacterModel`.
    """
    rank = dist.get_rank()
    world = dist.get_world_size()
    device = next(model.parameters()).device
    match kind:
        case "ddp":
            module = nn.parallel.DistributedDataParallel(model)
            return ParallelModel(module, _plain(module), rank, world)
        case "fsdp2":
            mesh = dist.init_device_mesh(device.type, (world,))
            return ParallelModel(_shard(model, mesh), _plain(model), rank, world)
        case "hsdp":
            mesh = dist.init_device_mesh(
                device.type, (world // _SPLIT, _SPLIT), mesh_dim_names=("replicate", "shard")
            )
            return ParallelModel(_shard(model, mesh), _plain(model), rank, world)
        case "tp":
            mesh = dist.init_device_mesh(device.type, (world,))
            return ParallelModel(_split_layers(model, mesh), _plain(model), 0, 1)
        case "fsdp2-tp":
            mesh = dist.init_device_mesh(
                device.type, (world // _SPLIT, _SPLIT), mesh_dim_names=("data", "tensor")
            )
            _shard(_split_layers(model, mesh["tensor"]), mesh["data"])
            return ParallelModel(model, _plain(model), rank // _SPLIT, world // _SPLIT)
        case "pp":
            return _pipeline(model, rank, world)


def clip(module: nn.Module, limit: float) -> torch.Tensor:
    """Clip the gradients of plain and sharded parameters together; return their norm.

    The host does not wait for the device.
    """
    gradients = [parameter.grad for parameter in module.parameters() if parameter.grad is not None]
    norm = _sum_of_squares(module, gradients).sqrt()
    factor = torch.where(norm > limit, torch.full_like(norm, limit) / norm, 1.0)
    for gradient in gradients:
        _local(gradient).mul_(factor)
    return norm


def _sum_of_squares(module: nn.Module, gradients: list[Any]) -> torch.Tensor:
    """Sum over local tensors: operations on DTensors take most of a small step's time."""
    total = torch.zeros((), dtype=torch.float64, device=next(module.parameters()).device)
    is_sharded = any(hasattr(gradient, "to_local") for gradient in gradients)
    for gradient in gradients:
        copies = _copies(gradient) if is_sharded else 1.0
        total += _local(gradient).double().square().sum() / copies
    if is_sharded:
        dist.all_reduce(total)
    return total


def _local(gradient: Any) -> torch.Tensor:
    return gradient._local_tensor if hasattr(gradient, "to_local") else gradient


def _copies(gradient: Any) -> float:
    """Return how many ranks of a job with sharded parameters hold each value."""
    if not hasattr(gradient, "to_local"):
        return float(dist.get_world_size())
    sizes = zip(gradient.placements, gradient.device_mesh.shape, strict=True)
    held = math.prod(size for placement, size in sizes if placement.is_replicate())
    return float(held * dist.get_world_size() / gradient.device_mesh.size())


def _plain(module: nn.Module) -> ComputeGradients:
    def compute(inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        loss: torch.Tensor = module(inputs, targets)
        loss.backward()
        return loss.detach()

    return compute


def _shard(model: Any, mesh: Any) -> Any:
    from torch.distributed.fsdp import fully_shard

    for block in model.blocks:
        fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh)
    return model


def _split_layers(model: Any, mesh: Any) -> Any:
    from torch.distributed.tensor.parallel import (
        ColwiseParallel,
        RowwiseParallel,
        parallelize_module,
    )

    for block in model.blocks:
        plan = {"feed_forward.0": ColwiseParallel(), "feed_forward.2": RowwiseParallel()}
        parallelize_module(block, mesh, plan)
    return model


class _Stage(nn.Module):  # type: ignore[misc]
    """Half of the model's layers, under their names in the whole model."""

    def __init__(self, model: Any, stage: int) -> None:
        super().__init__()
        half = len(model.blocks) // _SPLIT
        self.blocks = nn.Module()
        self._own = range(stage * half, (stage + 1) * half)
        for index in self._own:
            self.blocks.add_module(str(index), model.blocks[index])
        self._is_first = stage == 0
        if self._is_first:
            self.character_embedding = model.character_embedding
            self.position_embedding = model.position_embedding
        else:
            self.norm = model.norm
            self.head = model.head

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return activations of the first stage, characters' scores of the last."""
        if self._is_first:
            positions = torch.arange(x.shape[1], device=x.device)
            x = self.character_embedding(x) + self.position_embedding(positions)
        for index in self._own:
            x = getattr(self.blocks, str(index))(x)
        return x if self._is_first else self.head(self.norm(x))


def _pipeline(model: nn.Module, rank: int, world: int) -> ParallelModel:
    """Make stages of neighbouring replicas: ranks 0 and 1 have the first stage, 2 and 3 the last.

    So the stage is not the rank modulo their number.
    """
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    device = next(model.parameters()).device
    replicas = world // _SPLIT
    mesh = dist.init_device_mesh(device.type, (_SPLIT, replicas), mesh_dim_names=("stage", "data"))
    number = rank // replicas
    module = _Stage(model, number)
    stage = PipelineStage(module, number, _SPLIT, device, group=mesh.get_group("stage"))

    def loss_of(scores: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(scores.flatten(0, 1), targets.flatten())

    schedule = ScheduleGPipe(stage, _MICRO_BATCHES, loss_fn=loss_of)
    data = mesh.get_group("data")

    def compute(inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        losses: list[torch.Tensor] = []
        if number == 0:
            schedule.step(inputs)
        else:
            schedule.step(target=targets, losses=losses)
        for parameter in module.parameters():
            dist.all_reduce(parameter.grad, group=data)
            parameter.grad /= replicas
        loss = torch.stack(losses).mean().detach() if losses else torch.zeros((), device=device)
        dist.all_reduce(loss, group=mesh.get_group("stage"))
        return loss

    return ParallelModel(module, compute, rank % replicas, replicas)
