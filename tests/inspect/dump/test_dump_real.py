"""Flight records of a real PyTorch: four gloo ranks in pairs, one of them late."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from inspect_cases import findings_of

from detectors.core.rules.analysis.collective_waits import head_of_chain
from detectors.inspect.context import make_context
from detectors.inspect.input.sources import Source
from drills.harness.ports import free_port
from outrider.parsers.dumps.flight import make_dump, read_pickle
from outrider.parsers.dumps.flight_progress import summarize

SCRIPT = """
import os, sys, time
from datetime import timedelta
folder = sys.argv[1]
os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=sys.argv[2])
os.environ.update(WORLD_SIZE="4", GLOO_SOCKET_IFNAME="lo")
import torch
import torch.distributed as dist
torch.set_num_threads(1)
children = []
for rank in range(4):
    child = os.fork()
    if not child:
        os.environ["RANK"] = str(rank)
        dist.init_process_group("gloo", timeout=timedelta(seconds=60))
        pair = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])][rank // 2]
        dist.all_reduce(torch.ones(4))
        for _ in range(1 if rank < 2 else 3):
            dist.all_reduce(torch.ones(4), group=pair)
        if rank == 3:
            waiting = dist.all_reduce(torch.ones(4), group=pair, async_op=True)
        with open(f"{folder}/trace_rank_{rank}", "wb") as out:
            out.write(torch._C._distributed_c10d._dump_fr_trace())
        open(f"{folder}/done_{rank}", "w").close()
        while len([name for name in os.listdir(folder) if name.startswith("done")]) < 4:
            time.sleep(0.05)
        os._exit(0)
    children.append(child)
for child in children:
    os.waitpid(child, 0)
"""


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.skipif(find_spec("torch") is None, reason="torch is not installed")
def test_flight_records_of_real_pytorch_name_the_late_rank(tmp_path: Path) -> None:
    subprocess.run(
        [sys.executable, "-c", SCRIPT, str(tmp_path), str(free_port())], check=True, timeout=120
    )
    sources = [Source(path, file=str(path)) for path in sorted(tmp_path.glob("trace_rank_*"))]
    found = findings_of("dump", sources, make_context(json.loads('{"job": "j1"}')))
    assert [(finding.fault, finding.subject.rank, finding.response) for finding in found] == [
        ("job.hang", 2, "restart")
    ]
    assert found[0].explanation.startswith("Rank 2 never came to all_reduce 4 of group 2")
    dumps = [make_dump(read_pickle(source.read(1 << 20))) for source in sources]
    live = head_of_chain(dict(enumerate(map(summarize, dumps))), {}, 4)
    assert live is not None and live.ranks == (2,)
