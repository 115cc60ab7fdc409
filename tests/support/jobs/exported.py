"""Load an exported snapshot with torch's own calls, and compare it with what the job restored."""

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed import tensor as dtensor

from outrider.snapshots.export import export_dcp
from outrider.snapshots.restore import usable_sets


def held_tensors(model, optimizer):
    """Yield (name in the checkpoint, offset, values) for a job with DTensors."""
    for name, parameter in model.named_parameters():
        yield f"model.{name}", (), _whole(parameter)
        for key in ("exp_avg", "exp_avg_sq"):
            yield f"optimizer.state.{name}.{key}", (), _whole(optimizer.state[parameter][key])


def _whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, dtensor.DTensor) else tensor


def load_and_compare(folder, rank, world):
    """Be one of `world` ranks that load the snapshot that the job in `folder` restored."""
    torch.set_num_threads(1)
    store = dist.FileStore(str(folder / f"store-{world}"), world)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world)
    exported = folder / "exported"
    if rank == 0 and not exported.exists():
        sets = usable_sets(folder / "snapshots", folder.name).sets
        export_dcp(
            next(snapshot for snapshot in sets if snapshot.manifest["cause"] != "final"), exported
        )
    dist.barrier()
    held = [held for path in folder.glob("*.held") for held in torch.load(path)]
    names = {name for name, _, _ in held}
    entries = dcp.FileSystemReader(exported).read_metadata().state_dict_metadata
    assert names and names >= {name for name in entries if name.startswith("model.")}
    rows = {"device_mesh": dist.init_device_mesh("cpu", (world,)), "placements": [dtensor.Shard(0)]}
    state = {name: dtensor.zeros(entries[name].size, **rows) for name in sorted(names)}
    dcp.load(state, checkpoint_id=exported)
    whole = {name: tensor.full_tensor() for name, tensor in state.items()}
    for name, offset, values in held:
        place = tuple(slice(at, at + size) for at, size in zip(offset, values.shape, strict=False))
        assert whole[name][place].to(values.dtype).equal(values), name
    dist.barrier()
