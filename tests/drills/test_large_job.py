"""What a start and a recovery cost grows with the job, not with its square. Counts, never times."""

import pytest
from support.time_limits import NEVER_SECONDS, PATIENT_DETECTION, patient

from testbed.large_job.scenario import LargeJob
from testbed.large_job.site import LargeSite

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]

#: Figure -> the most that it may be for each node. One list of all ranks or nodes for each node
#: would be several times as much with 150 nodes. Both sizes are compared with these bounds, not
#: with each other: on a slow machine, a count may be lower because a deadline has passed.
BOUNDS = {
    "start_descriptions": 4,
    "start_description_bytes": 3_000,
    "restart_descriptions": 3,
    "restart_description_bytes": 3_000,
    "restart_coordinator_bytes": 5_000,
    "snapshot_order_bytes": 1_000,
    "ledger_bytes_an_incident": 2_000,
    "failed_ranks_ledger_bytes": 2_000,
}
#: The ledger grows by pages, also for an incident of a small job.
LEDGER_BYTES_FIXED = 100_000


@pytest.mark.parametrize("nodes", [15, 150])
async def test_the_cost_for_each_node_does_not_grow_with_the_job(tmp_path, monkeypatch, nodes):
    for name, value in patient().items():
        monkeypatch.setenv(name, value)
    site = LargeSite(tmp_path, nodes, 1, NEVER_SECONDS, etcd=False)
    config = tmp_path / "site.toml"
    settings = config.read_text().replace("[detection]\n", PATIENT_DETECTION)
    config.write_text(settings.replace("[ledger]\n", "[ledger]\nlease_seconds = 60\n"))
    async with site.running():
        job = LargeJob(site, 0.5)
        async with job.running():
            await job.start()
            await job.xid()
            await job.failed_ranks()
            assert await job.finish() == []
    figures = job.figures
    assert figures["restart_descriptions"] > nodes and figures["ledger_bytes_an_incident"] > 0
    figures["ledger_bytes_an_incident"] -= LEDGER_BYTES_FIXED
    figures["failed_ranks_ledger_bytes"] -= LEDGER_BYTES_FIXED
    over = {name: figures[name] for name, most in BOUNDS.items() if figures[name] > most * nodes}
    assert over == {}
