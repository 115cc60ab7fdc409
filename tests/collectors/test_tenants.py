"""Pods that all run as root: each namespace has its own jobs, quotas, copies and secrets."""

import contextlib
import json
import math
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from test_job_membership import ELASTIC, FakeProc, read_jobs
from test_slurm_jobs import Node, as_launcher, as_rank

from collectors.agent.base import slots
from collectors.agent.base.removed_areas import RemovedAreas
from collectors.agent.base.slots import ConnectedRank, NodeSlots, Slot, user_share
from collectors.agent.collector_reports import CollectorReports
from collectors.agent.copies.partner_messages import CopyHeader
from collectors.agent.jobs import local_socket
from collectors.agent.jobs.lost_ranks import _matching_local_rank
from collectors.agent.supervisor import CollectorState
from collectors.processes import RANKS_MAX, Processes, RankProcess, within_quota
from collectors.runtime import tenants
from collectors.runtime.pidfd import process_start_ticks
from collectors.runtime.tenants import for_site, pod_tenant
from outrider.protocol.credentials import job_secret
from outrider.signals import own_key

POD = "1b4e28ba-2fa1-11d2-883f-0016d3cca427"
VICTIM = "6f1d0c52-93ab-4e0e-8a53-0b7c2f4d9e11"


@pytest.fixture
def pod_logs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in (f"a_llm-0_{POD}", f"b_llm-0_{VICTIM}"):
        (tmp_path / "logs" / name).mkdir(parents=True)
    monkeypatch.setattr(tenants, "POD_LOGS", str(tmp_path / "logs"))
    return tmp_path / "logs"


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr(local_socket, "USER_SLICE_SECONDS", math.inf)
    with contextlib.ExitStack() as resources:
        yield Node(tmp_path, resources)


def send(node: Node, namespace: str, *lines: dict[str, Any]) -> bool:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_socket, "pod_tenant", lambda *_: f"ns:{namespace}")
        return node.send(0, "", *lines)


@pytest.mark.parametrize(
    ("cgroup", "tenant"),
    [
        (f"0::/kubepods/burstable/pod{POD}/77", "ns:a"),
        (f"0::/../../kubepods-pod{POD.replace('-', '_')}.slice/cri-containerd-77.scope", "ns:a"),
        (f"1:name=systemd:/\n4:memory:/kubepods/pod{POD}/77", "ns:a"),
        (f"0::/kubepods/pod{POD}/77/pod{VICTIM}", "ns:a"),
        (f"0::/kubepods/pod{POD}/77/user.slice/pod{VICTIM}", "ns:a"),
        (f"0::/kubepods/pod{POD}/77/system.slice/slurmstepd.scope/job_4/step_0", "ns:a:5"),
        (f"0::/user.slice/user-5.slice/user@5.service/kubepods/pod{VICTIM}", ""),
        (f"0::/kubepods/pod{POD[:-1]}0/77", None),
    ],
)
def test_a_process_cannot_choose_its_namespace(tmp_path: Path, pod_logs, cgroup, tenant) -> None:
    (tmp_path / "7").mkdir()
    (tmp_path / "7/cgroup").write_text(cgroup)
    assert pod_tenant(7, 5, tmp_path) == tenant
    (tmp_path / "self").symlink_to("7")
    assert pod_tenant(7, 5, tmp_path) == "", "the agent runs in that pod too"


@pytest.mark.parametrize("lines", [as_rank, as_launcher])
def test_each_namespace_has_its_own_job_of_a_name_and_id(node: Node, lines) -> None:
    assert send(node, "a", *lines(launch=POD)) and send(node, "b", *lines(launch=POD))
    keys = {*(slot.rank.job_key for slot in node.table), *map(own_key, node.signals)}
    assert keys == {f"j@{POD}.user-ns:a", f"j@{POD}.user-ns:b"}
    assert len({slot.rank.job_at_partner for slot in node.table}) == len(node.table)


def test_a_pod_cannot_name_another_namespace(node: Node) -> None:
    (hello,) = as_rank(launch="7.user-ns:b")
    event = {"event": {"kind": "rank_error", "data": {"tenant": "ns:b"}}}
    assert send(node, "a", hello | {"world": 1, "owner": {"namespace": "b"}}, event)
    node.server.handler._track(*node.table)
    sent = {signal.kind: for_site(signal) for signal in node.signals}
    assert {own_key(sent["job"]), own_key(sent["rank_error"])} == {"j@7.user-ns:a"}
    assert sent["job"].data["owner"] == {"namespace": "a"}


def test_each_namespace_has_its_own_secret(node: Node) -> None:
    given: list[bytes] = []
    node.server.secrets = lambda tenant, job: given.append(job_secret(b"k", tenant, job))
    for namespace in "aba":
        assert send(node, namespace, {"hello": "launcher", "job": "j", "secrets": True})
    assert given[0] == given[2] and len({*given, job_secret(b"k", 0, "j")}) == 3


def test_a_namespace_leaves_slots_and_names_for_others(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(slots, "SLOTS_MAX", 4)
    monkeypatch.setattr(local_socket, "JOB_NAMES_MAX", 3)
    accepted = [send(node, "a", *as_rank(launch=str(number))) for number in range(4)]
    assert accepted == [True, True, True, False]
    for slot in range(1, 4):
        send(node, "a", as_rank(launch="2")[0] | {"slot": slot})
    assert send(node, "b", *as_rank(launch="9"))
    assert [slot.rank.tenant for slot in node.table] == ["ns:a", "ns:a", "ns:b"]


def test_a_namespace_leaves_connections_for_others(node: Node, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(local_socket, "CONNECTIONS_MAX", 4)
    namespaces = iter(["ns:a", "ns:a", "ns:a", "ns:b"])
    monkeypatch.setattr(local_socket, "pod_tenant", lambda *_: next(namespaces))
    with contextlib.ExitStack() as clients:
        for refused in (0, 0, 1, 1):
            clients.enter_context(socket.socket(socket.AF_UNIX)).connect(str(tmp_path / "s"))
            node.server._accept()
            assert node.server.refused == refused


def test_root_in_a_pod_has_a_share_of_memory_and_no_other_copies(tmp_path: Path) -> None:
    rank = ConnectedRank(job="j", slot=0, rank=0, launch="7", copy_bytes=64, pod_tenant="ns:a")
    assert user_share(rank, tmp_path, None) is not None
    slot = Slot(tmp_path, rank, RemovedAreas())
    slot.previous_bytes = 64
    assert slot.has_copies_for(replace(rank, attempt=2, uid=231072))
    assert not slot.has_copies_for(replace(rank, attempt=2, pod_tenant="ns:b"))


@pytest.mark.parametrize(
    ("uid", "sent", "here"),
    [
        (1000, "name:alice", 1001),
        (1000, "name:carol", "name:carol"),
        (2000, "name:carol", 2000),
        (1000, None, 1000),
        (1001, "ns:a", "ns:a"),
    ],
)
def test_a_partner_keeps_and_writes_a_copy_for_its_tenant(tmp_path, monkeypatch, uid, sent, here):
    (tmp_path / "accounts").write_text("bob:x:1000:1000::/:\nalice:x:1001:1001::/:\n")
    monkeypatch.setattr(tenants, "ACCOUNTS_FILE", str(tmp_path / "accounts"))
    rank = ConnectedRank(job="j", slot=0, rank=0, launch=f"user-{uid}", uid=uid, gid=uid)
    kept = CopyHeader(rank=rank, step=1, streamed=1, digest="", tenant=sent).rank_here()
    assert kept.job_at_partner == f"j@{here}"
    of_alice = Slot(tmp_path, replace(rank, launch="user-1001", uid=1001, gid=7), RemovedAreas())
    assert bool(_matching_local_rank(kept, [of_alice])) == (here == 1001)


def test_a_running_rank_of_an_earlier_release_gets_its_namespace(tmp_path: Path, monkeypatch):
    pid = os.getpid()
    rank = ConnectedRank(job="j", slot=0, rank=0, pid=pid, start_ticks=process_start_ticks(pid))
    earlier = Slot(tmp_path, rank, RemovedAreas())
    earlier.create()
    stored = json.loads(earlier.meta.read_text())
    del stored["pod_tenant"]
    earlier.meta.write_text(json.dumps(stored))
    monkeypatch.setattr(slots, "pod_tenant", lambda *_: "ns:a")
    (slot,) = NodeSlots(tmp_path, "").adopt()
    assert slot.rank.tenant == "ns:a"
    slot.remove()
    earlier.remove()


def test_found_ranks_have_a_quota_for_each_namespace() -> None:
    many = [RankProcess("a", rank, rank, 0, pod_tenant="ns:a") for rank in range(RANKS_MAX)]
    own = RankProcess("z", 0, 999, 0, pod_tenant="ns:b")
    assert own in within_quota([*many, own])


def test_found_ranks_belong_to_their_namespace(tmp_path: Path, pod_logs, monkeypatch) -> None:
    proc = FakeProc(tmp_path)
    for pid, pod in ((10, POD), (11, VICTIM)):
        proc.add(pid, cgroup=f"0::/kubepods/pod{pod}/77", **ELASTIC)
    collector, jobs = read_jobs(tmp_path, monkeypatch)
    assert sorted(job.data["tenant"] for job in jobs) == ["ns:a", "ns:b"]
    assert not collector.read(101.0).gap


def test_a_pod_without_a_known_namespace_is_a_blind_spot(tmp_path: Path, pod_logs, monkeypatch):
    FakeProc(tmp_path).add(10, cgroup=f"0::/kubepods/pod{POD[:-1]}0/77", **ELASTIC)
    collector, _ = read_jobs(tmp_path, monkeypatch)
    state = CollectorState(Processes, supported=True, success=True, gap=collector.read(101.0).gap)
    status = CollectorReports("n1", {}, print, ())._status(state)
    assert status.state == "broken" and "namespaces are not kept apart" in status.reason
