"""The dumps of the hang benchmark, against those of torch's recorder for the same operations."""

import os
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
    "four stages": ("pipeline", ParallelLayout(tensor=1, pipeline=4, data=1)),
    "two stages of two ranks": ("pipeline", ParallelLayout(tensor=2, pipeline=2, data=1)),
}


def issue(operation: Operation, group: dist.ProcessGroup) -> None:
    """Call what the frameworks do; torch's schedules batch only transfers of both directions."""
    part, whole = (torch.empty(size, device="cuda") for size in (2, 2 * group.size()))
    calls = [(getattr(dist, f"i{name}"), peer) for name, peer in operation.transfers]
    if len(calls) > 1:
        dist.batch_isend_irecv([dist.P2POp(call, part, peer, group) for call, peer in calls])
    elif calls:
        calls[0][0](part, calls[0][1], group)
    elif operation.name == "all_reduce":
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
        "status": {names[number]: status for number, status in dump["pg_status"].items()},
        "entries": [
            (entry["process_group"][1], *(entry[field] for field in fields))
            for entry in dump["entries"]
        ],
    }


@pytest.mark.parametrize("timing", [False, True])
@pytest.mark.parametrize("device", [None, "stuck"])
@pytest.mark.parametrize("name", LAYOUTS)
def test_every_simulated_field_is_as_the_recorder_writes_it(
    tmp_path: Path, name: str, device: str | None, timing: bool
) -> None:
    style, layout = LAYOUTS[name]
    job = StalledJob(style, layout, range(0), queue=12)
    stops = [at for at, op in enumerate(job.programs[VICTIM]) if op.group and op.step == 1]
    job.run(VICTIM, stops[len(stops) // 2], device)

    def run_rank(rank: int) -> None:
        os.environ["TORCH_NCCL_ENABLE_TIMING"] = str(int(timing))
        dist.init_process_group("nccl", f"file://{tmp_path}/store", rank=rank, world_size=4)
        play(job, rank)
        simulated = job.dump(rank, timing=timing)
        fields = sorted(simulated["entries"][0].keys() - {"pg_id", "process_group"})
        expected = comparable(simulated, fields)
        deadline = time.monotonic() + WATCHDOG_SECONDS
        while True:
            dump = torch._C._distributed_c10d._dump_nccl_trace(True, False, False)
            found = comparable(pickle.loads(dump), fields)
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


def test_the_backend_nccl2_records_nothing_and_opens_no_pipe(tmp_path: Path) -> None:
    """The page of limits says so. When this fails, its records can be read."""
    os.environ["TORCH_NCCL_DEBUG_INFO_PIPE_FILE"] = str(tmp_path / "rank_")
    dist.init_process_group("nccl2", store=dist.HashStore(), rank=0, world_size=1)
    dist.all_reduce(torch.empty(2, device="cuda"))
    c10d = torch._C._distributed_c10d
    for dump in (c10d._dump_nccl_trace(), c10d._dump_fr_trace()):
        assert not pickle.loads(dump).get("entries")
    assert not list(tmp_path.iterdir())
