"""The dumps of the hang benchmark, against those of torch's recorder for the same operations.

The benchmark simulates the backend before nccl2, which torch's wheels no longer contain. nccl2
records the same of each collective, but not its start. It counts a group's status from 0, and
records a pipeline's transfers in another way, so those are not compared.
"""

import pickle
import time
from pathlib import Path

import pytest
import stub_control
import torch
import torch.distributed as dist
from own_process import fork, status_of

from testbed.hangs.model import ParallelLayout
from testbed.hangs.stalled_jobs import Operation, StalledJob

pytestmark = pytest.mark.real
VICTIM = 2
#: The watchdog updates the entries every 0.1 s.
WATCHDOG_SECONDS = 120.0
LAYOUTS = {
    "ddp": ("ddp", ParallelLayout(tensor=1, pipeline=1, data=4)),
    "fsdp2": ("fsdp2", ParallelLayout(tensor=1, pipeline=1, data=4)),
}


def issue(operation: Operation, group: dist.ProcessGroup) -> None:
    """Call what the frameworks do."""
    part, whole = (torch.empty(size, device="cuda") for size in (2, 2 * group.size()))
    if operation.name == "all_reduce":
        dist.all_reduce(part, group=group, async_op=True)
    elif "gather" in operation.name:
        dist.all_gather_single(whole, part, group=group, async_op=True)
    else:
        dist.reduce_scatter_single(part, whole, group=group, async_op=True)


def play(job: StalledJob, rank: int) -> None:
    """Queue a rank's operations, so that each comes as far as it has in the simulated job."""
    groups = {}
    for kind in job.groups[rank]:
        for members in sorted({tuple(of_rank[kind]) for of_rank in job.groups}):
            group = dist.new_group(members, group_desc=f"mesh_{kind}")
            if rank in members:
                groups[kind] = group
    with torch.cuda.stream(held := torch.cuda.Stream()):
        stub_control.Hold()
    for at, operation in enumerate(job.programs[rank][: job.host[rank]]):
        if operation.group:
            is_completed = at in job._completed[rank]
            stub_control.pass_collectives() if is_completed else stub_control.hang_collectives()
            with torch.cuda.stream(None if at in job._started[rank] else held):
                issue(operation, groups[operation.group])


def comparable(dump: dict, fields: list[str]) -> dict:
    """Return a dump with its groups named by their descriptions; their numbers are arbitrary."""
    names = {str(entry["pg_id"]): entry["process_group"][1] for entry in dump["entries"]}
    used = [group for group in dump["pg_config"].values() if group["desc"] in names.values()]
    return {
        "version": dump["version"],
        "ranks": {group["desc"]: group["ranks"] for group in used},
        "entries": [
            (entry["process_group"][1], *(entry[field] for field in fields))
            for entry in dump["entries"]
        ],
    }


@pytest.mark.parametrize("device", [None, "stuck"])
@pytest.mark.parametrize("name", LAYOUTS)
def test_every_simulated_field_is_as_the_recorder_writes_it(
    tmp_path: Path, name: str, device: str | None
) -> None:
    style, layout = LAYOUTS[name]
    job = StalledJob(style, layout, range(0), queue=12)
    stops = [at for at, op in enumerate(job.programs[VICTIM]) if op.group and op.step == 1]
    job.run(VICTIM, stops[len(stops) // 2], device)

    def run_rank(rank: int) -> None:
        torch.cuda.set_device(rank % 2)
        dist.init_process_group("nccl", f"file://{tmp_path}/store", rank=rank, world_size=4)
        play(job, rank)
        simulated = job.dump(rank, timing=False)
        fields = sorted(simulated["entries"][0].keys() - {"pg_id", "process_group"})
        expected = comparable(simulated, fields)
        deadline = time.monotonic() + WATCHDOG_SECONDS
        while True:
            dump = torch._C._distributed_c10d._dump_fr_trace(True, False, False, "nccl2")
            dump = pickle.loads(dump)
            for entry in dump["entries"]:
                entry["profiling_name"] = entry["profiling_name"].replace("nccl2:", "nccl:")
            found = comparable(dump, fields)
            if found == expected or time.monotonic() > deadline:
                break
            time.sleep(0.05)
        pairs = [
            *zip(found.pop("entries"), expected.pop("entries"), strict=True),
            *zip(found.values(), expected.values(), strict=True),
        ]
        differing = [f"{real} is simulated as {ours}" for real, ours in pairs if real != ours]
        assert not differing, "\n".join([f"rank {rank}, {fields}", *differing])

    pids = [fork(lambda rank=rank: run_rank(rank)) for rank in range(4)]
    assert [status_of(pid) for pid in pids] == [0] * 4
