"""Measure commits of the etcd ledger on a cluster of three, and a failure of etcd's leader.

Starts three etcd processes on loopback, commits for 12 s, and kills the leading member, to which
this client is connected, after 4 s. Prints the number of commits, the median, the longest gap, and
whether two replicas agree.
"""

import asyncio
import contextlib
import json
import shutil
import signal
import statistics
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

from detectors.ledger.etcd import EtcdLedger
from detectors.ledger.protocol import Commit, LedgerError
from drills.harness.etcd import EtcdCluster
from drills.harness.processes import ChildProcesses
from outrider.config.ledger import LedgerSection

SECONDS, KILL_AFTER = 12.0, 4.0
OPTIONS = ("--unsafe-no-fsync", "--heartbeat-interval=50", "--election-timeout=500")


def leads(client: str) -> bool:
    request = urllib.request.Request(f"{client}/v3/maintenance/status", data=b"{}")
    with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=2) as answer:
        status: dict[str, Any] = json.loads(answer.read())
        return bool(status.get("leader")) and status["header"]["member_id"] == status["leader"]
    return False


async def measure(members: ChildProcesses, urls: dict[str, str]) -> None:
    leader, *_ = members.until(
        lambda: [name for name, url in urls.items() if leads(url)], "etcd has no leader", 30.0
    )
    endpoints = (urls[leader], *(url for name, url in urls.items() if name != leader))
    section = LedgerSection(backend="etcd", endpoints=endpoints, prefix="/bench/")
    ledger, other = EtcdLedger(section), EtcdLedger(section)
    await ledger.open()
    await other.open()
    took, longest, refused, fence = [], 0.0, 0, 0
    began = last = time.monotonic()
    while (now := time.monotonic()) < began + SECONDS:
        if now > began + KILL_AFTER and members.is_running(leader):
            members.end(leader, number=signal.SIGKILL)
        try:
            lease = await ledger.acquire("leader", "w1")
            assert lease is not None
            await ledger.commit(Commit(term=lease.term, fence_before=fence, fence=fence + 1), "w1")
        except LedgerError:
            refused += 1
            fence = (await ledger.leader_state()).fence
            continue
        fence += 1
        took.append(time.monotonic() - now)
        longest, last = max(longest, time.monotonic() - last), time.monotonic()
    await other._follower.reach(ledger._follower.replica.revision)
    agree = (await ledger.leader_state()).fence == (await other.leader_state()).fence == fence
    print(
        f"{len(took)} commits, median {statistics.median(took) * 1000:.1f} ms,"
        f" longest gap {longest:.2f} s (etcd's leader killed), {refused} refused,"
        f" replicas {'agree' if agree else 'DISAGREE'}"
    )
    await ledger.close()
    await other.close()
    if not agree:
        raise SystemExit(1)


def main() -> int:
    if shutil.which("etcd") is None:
        print("witness_etcd: no etcd here; nothing measured")
        return 0
    with tempfile.TemporaryDirectory() as folder, ChildProcesses(Path(folder)) as members:
        cluster = EtcdCluster(Path(folder), 3, *OPTIONS)
        for name, command in cluster.commands.items():
            members.start(name, *command)
        asyncio.run(measure(members, cluster.endpoints))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
