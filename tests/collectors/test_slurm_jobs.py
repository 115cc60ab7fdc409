"""Which id and which user the agent gives to the job of a process on its socket."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.removed_areas import RemovedAreas
from collectors.agent.base.slots import ConnectedRank, NodeSlots, Slot
from collectors.agent.jobs import local_socket
from collectors.agent.jobs.local_socket import Connection, LocalSocketServer
from collectors.agent.jobs.ranks import RankManager
from collectors.runtime.pidfd import process_start_ticks
from collectors.runtime.slurm_jobs import slurm_job_of
from outrider.signals import Signal, own_key

OWNER = 65533
OTHER = 65534


@pytest.mark.parametrize(
    ("cgroups", "job"),
    [
        ("0::/system.slice/slurmstepd.scope/job_42/step_0/user/task_1\n", "42"),
        ("0::/system.slice/gpu1_slurmstepd.scope/job_42/step_batch/user/task_0\n", "42"),
        ("5:pids:/system.slice/slurmd.service\n4:freezer:/slurm/uid_1000/job_42/step_0\n", "42"),
        ("0::/user.slice/user-1000.slice/system.slice/slurmstepd.scope/job_42/step_0\n", ""),
        ("0::/\n", ""),
    ],
)
def test_only_slurms_own_groups_name_a_job(tmp_path: Path, cgroups: str, job: str) -> None:
    (tmp_path / "7").mkdir()
    (tmp_path / "7/cgroup").write_text(cgroups)
    assert (slurm_job_of(7, tmp_path), slurm_job_of(8, tmp_path)) == (job, "")
    (tmp_path / "self").symlink_to("7")
    assert not slurm_job_of(7, tmp_path), "the agent runs in that job too"


class Node:
    """An agent's socket and ranks, whose clients have any user and Slurm job."""

    def __init__(self, folder: Path, resources: contextlib.ExitStack) -> None:
        self.loop = EventLoop(pytest.fail)
        resources.callback(self.loop.close)
        self.signals: list[Signal] = []
        self.table = NodeSlots(folder, "b")
        resources.callback(lambda: [self.table.drop(slot) for slot in self.table])
        ranks = RankManager(
            loop=self.loop,
            node="n1",
            boot="b",
            table=self.table,
            emit=self.signals.append,
            step_seconds=0.0,
            launchers=int,
            partner=Mock(partners=1, resolve=str, kept=list),
            on_change=Mock(),
        )
        self.server = LocalSocketServer(self.loop, folder / "s", "n1", (), ranks)
        resources.callback(self.server.close)
        self._resources = resources

    def send(self, user: int, slurm_job: str, *lines: dict[str, Any]) -> bool:
        """Send lines on a new connection, and return whether all were accepted."""
        client, channel = map(self._resources.enter_context, socket.socketpair())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(local_socket, "slurm_job_of", lambda _: slurm_job)
            connection = Connection(self.server, channel, (os.getpid(), user, user))
        before = self.server.bad_lines
        client.sendall("".join(f"{json.dumps(line)}\n" for line in lines).encode())
        connection.read()
        return self.server.bad_lines == before


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with contextlib.ExitStack() as resources:
        yield Node(tmp_path, resources)


def as_rank(**launch: str) -> list[dict[str, Any]]:
    return [{"hello": "rank", "job": "j", "slot": 0, "rank": 0, **launch}]


def as_launcher(**launch: str) -> list[dict[str, Any]]:
    job = {"job": "j", "attempt": 1, "slots": [["n1", 0]], "launcher": True, **launch}
    return [{"hello": "launcher"}, {"job": job}]


@pytest.mark.parametrize("first", [as_rank, as_launcher])
@pytest.mark.parametrize("second", [as_rank, as_launcher])
@pytest.mark.parametrize("elsewhere", ["41", ""])
@pytest.mark.parametrize("given", ["42", f"42.user-{OWNER}"])
def test_who_gives_an_id_first_keeps_no_other_user_from_it(node, first, second, elsewhere, given):
    assert node.send(OTHER, elsewhere, *first(launch=given))
    assert node.send(OWNER, "", *second(launch="42"))
    slots = [slot.rank.job_key for slot in node.table]
    assert sorted({*slots, *map(own_key, node.signals)}) == [
        f"j@42.user-{OWNER}",
        f"j@42.user-{OTHER}",
    ]


def test_a_slot_with_an_earlier_releases_file_names_is_adopted(tmp_path: Path) -> None:
    rank = ConnectedRank(job="j", slot=0, rank=0, launch="42", uid=OWNER, boot="b")
    earlier = Slot(tmp_path, rank, RemovedAreas(), "j@42.0.1")
    earlier.create()
    (slot,) = NodeSlots(tmp_path, "b").adopt()
    assert (slot.copy, slot.rank.job_key) == (earlier.copy, f"j@42.user-{OWNER}")
    slot.remove()
    earlier.remove()


@pytest.mark.parametrize("lines", [as_rank, as_launcher])
def test_a_job_without_an_id_gets_slurms_and_leaves_its_name_free(node: Node, lines) -> None:
    assert node.send(OTHER, "41", *lines()) and node.send(OWNER, "42", *lines())
    launches = [slot.rank.launch for slot in node.table]
    assert (launches or [signal.data["launch"] for signal in node.signals]) == ["41", "42"]


@pytest.mark.parametrize("lines", [as_rank, as_launcher])
@pytest.mark.parametrize("given", [{}, {"launch": f"user-{OWNER}"}])
@pytest.mark.parametrize("other", [OTHER, 0])
def test_outside_slurm_each_user_has_his_own_job_of_a_name(node: Node, lines, given, other) -> None:
    assert node.send(other, "", *lines(**given)) and node.send(OWNER, "", *lines())
    launches = [slot.rank.launch for slot in node.table]
    reported = launches or [signal.data["launch"] for signal in node.signals]
    assert reported == [f"user-{other}", f"user-{OWNER}"]


def test_a_rank_that_was_stored_without_an_id_keeps_one_slot(node: Node) -> None:
    pid = os.getpid()
    stored = ConnectedRank(job="j", slot=0, rank=0, pid=pid, start_ticks=process_start_ticks(pid))
    node.table.assign(stored, lambda *_: None)
    assert node.send(0, "", *as_rank())
    assert [slot.rank.job_key for slot in node.table] == ["j@user-0"]


def test_a_connection_whose_process_has_ended_is_refused(node: Node, tmp_path: Path) -> None:
    script = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"
    subprocess.run([sys.executable, "-S", "-c", script, tmp_path / "s"], check=True)
    node.loop.post(node.loop.stop)
    node.loop.run()
    assert node.server.refused == 1
