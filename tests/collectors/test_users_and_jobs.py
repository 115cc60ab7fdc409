"""What users on one node can do to the jobs of others: nothing."""

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank, NodeSlots
from collectors.agent.base.state import set_aside_foreign
from collectors.agent.jobs.local_socket import LocalSocketServer
from collectors.agent.jobs.lost_ranks import LostRankWriter
from collectors.processes import RANKS_MAX, ProcessInfo, RankProcess, within_quota
from collectors.runtime.process_tree import ProcessTree
from outrider.base.system.clock import ManualClock
from outrider.config.agent import AgentSection
from outrider.launcher.agent_link import AgentLink
from outrider.protocol.wire import Order
from testbed.fake_witness import AgentClient

OTHER = 65534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")


@pytest.mark.parametrize("given", [{}, {"OUTRIDER_LAUNCH": "user-61001"}])
@pytest.mark.parametrize("user", [61002, 0])
def test_plain_jobs_of_two_users_share_a_name(given: dict[str, str], user: int) -> None:
    environment = {"OUTRIDER_JOB": "train", "RANK": "0"}
    first = ProcessInfo(10, 1, 5, "python", environment | given, user=user)
    second = ProcessInfo(20, 1, 9, "python", environment, user=61001)
    keys = [rank.job_key for rank in ProcessTree([first, second]).ranks]
    assert keys == [f"train@user-{user}", "train@user-61001"]


@pytest.mark.parametrize("given", ["7", "7.user-1000"])
@pytest.mark.parametrize("known", [{10}, {20}])
def test_plain_jobs_of_two_users_share_a_name_and_an_id(given: str, known: set[int]) -> None:
    environment = {"OUTRIDER_JOB": "j", "OUTRIDER_LAUNCH": "7", "RANK": "0"}
    own = ProcessInfo(20, 1, 500, "python", environment, user=1000)
    other = ProcessInfo(10, 1, 5, "python", environment | {"OUTRIDER_LAUNCH": given}, user=1001)
    keys = [rank.job_key for rank in ProcessTree([other, own], known).ranks]
    assert keys == ["j@7.user-1001", "j@7.user-1000"]


@pytest.mark.parametrize(("parent", "selected"), [(1, [10, 20]), (10, [20])])
def test_another_users_torchrun_workers_replace_only_their_ancestors(
    parent: int, selected: list[int]
) -> None:
    slurm = {"SLURM_JOB_ID": "42", "SLURM_PROCID": "0"}
    task = ProcessInfo(10, 1, 5, "python", slurm, user=1000)
    torchrun = slurm | {"RANK": "0", "TORCHELASTIC_RUN_ID": "x"}
    worker = ProcessInfo(20, parent, 9, "python", torchrun, user=1001)
    assert [process.pid for process in ProcessTree([task, worker]).ranks] == selected


def test_the_lines_of_one_user_do_not_delay_heartbeats(tmp_path: Path) -> None:
    clock = ManualClock(0.0)
    loop = EventLoop(print, clock)
    handler = Mock()
    handler.on_rank_hello.side_effect = lambda *_: clock.advance(1.0)
    beats = []
    with contextlib.ExitStack() as resources:
        resources.callback(loop.close)
        resources.callback(LocalSocketServer(loop, tmp_path / "s", "n1", (), handler).close)
        clients = [AgentClient(tmp_path / "s") for _ in range(20)]
        for client in clients:
            resources.callback(client.close)
            loop.post(loop.stop)
            loop.run()  # one turn, which accepts it
        for client in clients:
            client.send({"hello": "rank", "job": "j", "slot": 0, "rank": 0})
        loop.every(1.0, lambda: beats.append(clock.monotonic()))
        loop.call_at(len(clients), loop.stop)
        loop.run()
    assert handler.on_rank_hello.call_count == len(clients)
    assert set(beats) >= set(range(1, len(clients)))


@as_root
@pytest.mark.parametrize(
    ("users", "is_allowed"),
    [((), False), ((1,), False), (("@78",), False), (("@77",), True), (AgentSection().users, True)],
)
async def test_a_launcher_is_allowed_by_its_group_or_learns_why_not(users, is_allowed) -> None:
    loop = EventLoop(print)
    groups = os.getgroups()
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o711)
        server = LocalSocketServer(loop, Path(folder, "s"), "n1", users, Mock())
        link = AgentLink(f"{folder}/s", Mock(), Mock())
        link.on_refused = Mock()
        try:
            os.setgroups([77])
            os.seteuid(OTHER)
            connecting = asyncio.create_task(link.connect(""))
            while not connecting.done():
                loop.post(loop.stop)
                loop.run()
                await asyncio.sleep(0)
        finally:
            os.seteuid(0)
            os.setgroups(groups)
            await link.close()
            server.close()
            loop.close()
    assert (connecting.result() == "n1") == (OTHER in server.users) == is_allowed
    assert ("[agent] users" in str(link.on_refused.call_args)) != is_allowed


def test_a_user_who_holds_the_output_of_his_writer_does_not_block_the_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writer of a lost rank's snapshot runs as that user, who can take its descriptors."""
    script = "import os, sys; os.fork() or os.read(int(sys.argv[1]), 1)"
    held, release = os.pipe()
    popen = subprocess.Popen

    def start(_command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-S", "-c", script, str(held)]
        return popen(command, **options | {"pass_fds": [held]})

    monkeypatch.setattr(subprocess, "Popen", start)
    loop = EventLoop(print)
    (tmp_path / "copy").touch()
    rank = ConnectedRank(job="j", slot=0, rank=0, snapshots=str(tmp_path), uid=os.getuid())
    writer = LostRankWriter(loop, Mock(), Mock())
    assert writer._start(rank, tmp_path / "copy", 0.0, Order(number=1, id="o", order="publish"))
    loop.every(0.01, lambda: None if writer._running else loop.stop())
    running = threading.Thread(target=loop.run)
    running.start()
    running.join(120)
    was_blocked = running.is_alive()
    os.close(release)
    os.close(held)
    running.join()
    loop.close()
    assert not was_blocked and not loop.failed


def test_one_user_cannot_take_all_memory_for_copies(tmp_path: Path) -> None:
    free = os.statvfs(tmp_path)
    most = int(free.f_blocks * free.f_frsize * 0.45)  # two copies: 90 %
    refused: list[str] = []
    table = NodeSlots(tmp_path, "b")
    rank = ConnectedRank(job="j", slot=0, rank=0, copy_bytes=most, uid=OTHER)
    table.assign(rank, lambda slot, reason: refused.append(reason))
    assert len(table) == 0
    assert "this user's ranks may keep" in refused[0] or "no room" in refused[0]


@as_root
def test_a_folder_that_a_user_made_first_does_not_keep_the_agent_from_starting() -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        shared = Path(name)
        shared.chmod(0o1777)
        for make in (
            lambda path: path.mkdir(),
            lambda path: path.write_text("mine"),
            lambda path: path.symlink_to("/etc"),
        ):
            folder = shared / "outrider"
            make(folder)
            os.chown(folder, OTHER, OTHER, follow_symlinks=False)
            set_aside_foreign(folder)
            assert not os.path.lexists(folder)
        assert len(list(shared.glob("outrider.of-65534.*"))) == 3, "nothing is deleted"
        (shared / "outrider").mkdir()
        set_aside_foreign(shared / "outrider")
        assert (shared / "outrider").exists(), "root's own folder stays"


def test_the_many_processes_of_one_user_hide_no_rank_of_another() -> None:
    many = [RankProcess("a", rank, pid=100 + rank, start_ticks=5, user=1001) for rank in range(999)]
    own = [RankProcess("z", rank, pid=10 + rank, start_ticks=9, user=1000) for rank in range(8)]
    assert within_quota([*many, *own]) == [*many[: RANKS_MAX - len(own)], *own]
