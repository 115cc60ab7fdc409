"""A job in the shape of a real one: two nodes with eight ranks each and a spare, on a whole site.

The site runs in a process of its own, which moves into a network namespace where that is allowed.
Each rank costs eight CPU seconds, so `--suite slow` has three on a node.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.time_limits import NO_AGENT, patient, patient_drill

from drills.harness.network import make_network
from drills.harness.processes import OUTRIDER, until
from drills.harness.training.cluster import DrillCluster
from drills.harness.training.scheduler import LocalScheduler
from drills.harness.training.site import JOB, NODES, Site
from drills.job import MODULES, SPLIT_MODULES
from outrider.protocol.area import CopyArea
from outrider.snapshots.holders import read_holders

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]

SCRIPT = Path(__file__).parents[1] / "support/jobs/own_files_train.py"
STEPS = 12
SECONDS = 240.0
PRELOAD = f"--preload={','.join((*MODULES, *SPLIT_MODULES, 'torchdata.stateful_dataloader'))}"


class SeveralRanks(LocalScheduler):
    ranks = 8

    def launcher_command(self, *options):
        node = next(word for word in options if word.startswith("--node=")).partition("=")[2]
        return [
            *("env", f"OUTRIDER_LOCAL_DIR={self.site.run_dir / node}", *OUTRIDER, "run", PRELOAD),
            *("--nnodes=2", f"--nproc-per-node={self.ranks}"),
            *(f"--status-file={self.site.status_file()}", *options, str(SCRIPT)),
        ]


def lines(folder, attempt, rank):
    path = folder / f"{attempt}-{rank}.steps"
    return path.read_text().splitlines() if path.exists() else []


def attempts(folder):
    return sorted({int(path.name.partition("-")[0]) for path in folder.glob("*.steps")})


async def train_until(site, world, step):
    """Let the newest attempt finish the step before `step`, and wait until its copies are safe."""
    records = site.records()

    def has_finished(last):
        newest = max(attempts(records), default=0)
        ends = (lines(records, newest, rank)[-1:] for rank in range(world))
        return all(end and end[0].split()[0] == str(last) for end in ends)

    def agents_know_partners():
        key = read_holders(site.snapshots() / JOB).copies_key
        slots = site.run_dir.glob("*/slots/*.json")
        return bool(key) and sum(key in path.read_text() for path in slots) == world

    def partners_have_copies():
        kept = site.run_dir.glob("*/partner/*.copy")
        return sum(step - 1 in CopyArea.open(path).steps() for path in kept) == world

    await until(lambda: has_finished(step - 2), "the job does not train", SECONDS)
    await until(agents_know_partners, "the ranks are not compared", SECONDS)
    (records / f"hold-{step - 1}").unlink()
    await until(lambda: has_finished(step - 1), "the job does not continue", SECONDS)
    await until(partners_have_copies, "the copies do not arrive", SECONDS)


async def run_site(folder, world):
    SeveralRanks.ranks = world // 2
    site = Site(folder, make_network()[0], 600.0, NODES[:3], world=2)
    site.prepare()
    records = site.records()
    for step in (3, 4, 7, 8):
        (records / f"hold-{step}").touch()
    async with DrillCluster(site, 1, scheduler=SeveralRanks, steps=STEPS) as cluster:
        await cluster.scheduler.submit(cluster.job_environment())
        await train_until(site, world, 4)
        os.kill(int((records / f"1-{world - 2}.pid").read_text()), signal.SIGKILL)
        (records / "hold-4").unlink()

        await train_until(site, world, 8)
        pid = int((records / f"{attempts(records)[-1]}-{world // 2}.pid").read_text())
        (lost,) = (node for node in cluster.nodes.values() if node.find_rank(pid))
        lost.lose()
        shutil.rmtree(site.run_dir / lost.name)
        (records / "hold-8").unlink()

        await until(lambda: cluster.exit_status() is not None, "the job does not end", SECONDS)
        await until(lambda: not any(site.run_dir.glob("*/*/*.copy")), "copies are left", SECONDS)
        faults = [record.view().fault for record in await cluster.incidents()]
        (folder / "outcome.json").write_text(json.dumps([cluster.exit_status(), faults]))


def test_a_killed_rank_and_a_lost_node_change_no_bit_and_cost_no_step(tmp_path, pytestconfig):
    pytest.importorskip("torchdata")
    world = 6 if pytestconfig.getoption("suite") else 16
    undisturbed = tmp_path / "undisturbed"
    undisturbed.mkdir()
    variables = {"DRILL_OUT": str(undisturbed), "DRILL_STEPS": str(STEPS), "OMP_NUM_THREADS": "1"}
    command = [*OUTRIDER, "run", PRELOAD, f"--nproc-per-node={world}", str(SCRIPT)]
    variables |= patient(NO_AGENT) | {"GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run(command, env=os.environ | variables, check=True)

    limits = patient_drill(tmp_path / "faults")
    limits["PYTHONPATH"] += f":{Path(__file__).parents[1]}"  # this file imports from `support`
    command = [sys.executable, __file__, tmp_path / "site", str(world)]
    subprocess.run(command, env=os.environ | limits, check=True)
    status, faults = json.loads((tmp_path / "site/outcome.json").read_text())
    records = tmp_path / "site/records"
    assert status == 0 and len(attempts(records)) == 3
    assert "job.rank_exit" in faults and not {"job.steps_lost", "job.copies_missing"} & set(faults)
    logs = "".join(path.read_text() for path in (tmp_path / "site/logs").glob("launcher-*.log"))
    assert "restored step 7" in logs and "exact" not in logs
    expected = [lines(undisturbed, 1, rank) for rank in range(world)]
    assert len({own[0] for own in expected}) == world, "each rank has data of its own"
    for rank in range(world):
        found = [line for attempt in attempts(records) for line in lines(records, attempt, rank)]
        assert found == expected[rank] and len(found) == STEPS + 1


if __name__ == "__main__":
    asyncio.run(run_site(Path(sys.argv[1]), int(sys.argv[2])))
