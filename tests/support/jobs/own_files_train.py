"""FSDP2 with a stream of its own on each rank. Records each loss, and the state at the end.

The ranks pause before step N while the file `hold-N` exists in `DRILL_OUT`.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider
from drills.job.train import gather_peers, join_process_group, state_digest
from outrider.sdk import overhead
from outrider.snapshots import copy_intervals

WIDTH = 32


class OwnFile(torch.utils.data.IterableDataset):
    def __init__(self, rank):
        self.rows = torch.randn(64, WIDTH, generator=torch.Generator().manual_seed(rank))
        self.position = {"file": f"part-{rank}", "row": rank}

    def __iter__(self):
        while True:
            self.position["row"] += 1
            yield self.rows[self.position["row"] % len(self.rows)]

    def state_dict(self):
        return dict(self.position)

    def load_state_dict(self, state):
        self.position = dict(state)


def main():
    overhead.FIRST_SECONDS = 600.0  # each step is copied, however busy the machine is
    copy_intervals.INTERVAL_MAX = 1
    out = Path(os.environ["DRILL_OUT"])
    torch.set_num_threads(1)
    join_process_group(os.environ, 300.0)
    rank = dist.get_rank()
    torch.manual_seed(1)
    model = nn.Sequential(
        nn.Linear(WIDTH, 2 * WIDTH), nn.Tanh(), nn.Dropout(0.1), nn.Linear(2 * WIDTH, WIDTH)
    )
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    loader = StatefulDataLoader(OwnFile(rank), batch_size=4)
    torch.manual_seed(1000 + rank)
    peers = gather_peers(os.environ.get("DRILL_ADDRESS"))
    run = outrider.attach(model=model, optimizer=optimizer, data=loader, peers=peers)
    run.restore()
    attempt = run.place.attempt
    (out / f"{attempt}-{rank}.pid").write_text(str(os.getpid()))
    with run, (out / f"{attempt}-{rank}.steps").open("w", buffering=1) as record:
        for batch in loader:
            with run.step() as step:
                number = step.number
                while (out / f"hold-{number}").exists():
                    time.sleep(0.05)
                optimizer.zero_grad()
                loss = (model(batch) - batch.flip(1)).square().mean()
                loss.backward()
                optimizer.step()
            print(number, loss.item().hex(), file=record)
            if run.next_step == int(os.environ["DRILL_STEPS"]):
                break
        print("end", state_digest(model, optimizer), file=record)
        dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
