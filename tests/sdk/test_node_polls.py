"""One rank of a node polls the shared folder, and the others do if it ends or stops."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from sdk_fakes import until

import outrider
from outrider.base.system import node_peers
from outrider.sdk import step_loop
from outrider.sdk.save import archiver
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots import holders_watch, replicas, work_lease
from outrider.snapshots.commit_watch import CommitWatch, NodeCommitWatch
from outrider.snapshots.divergence import needs_shard
from outrider.snapshots.errors import LeftOutError
from outrider.snapshots.node_poller import NodePoller, wait_until
from outrider.snapshots.publish import LEFT_OUT, SnapshotSpec, write_skipped

STEP = 20


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Let the ranks find each other, however busy the machine is."""
    monkeypatch.setattr(node_peers, "_PAUSES_SECONDS", (0.01,) * 10_000)


class CountedWatch(CommitWatch):
    polls = 0

    def poll(self, now, *, timed_out):
        self.polls += 1
        return super().poll(now, timed_out=timed_out)


@pytest.fixture(params=[8, 64], ids=["small job", "large job"])
def node(request, tmp_path):
    """Return a snapshot, and the waits of eight ranks for it: their own and through the node."""
    slots = frozenset(range(request.param))
    spec = SnapshotSpec(
        root=tmp_path, job="j", fence=1, world=len(slots), expected=slots, step=STEP
    )
    spec.step_folder(STEP).mkdir(parents=True)
    own = [CountedWatch(spec, STEP, "periodic") for _ in range(8)]
    ranks = [NodeCommitWatch(watch, spec, STEP, "periodic") for watch in own]
    yield spec, own, ranks
    for rank in ranks:
        rank.close()


def poll(ranks, now, *, timed_out=False, at_once=False):
    return [rank.poll(now, timed_out=timed_out, at_once=at_once) for rank in ranks]


def test_one_rank_polls_and_all_learn_what_it_finds(node):
    spec, own, ranks = node
    for second in range(30):
        assert not any(state.error for state in poll(ranks, second))
    write_skipped(spec, f"{LEFT_OUT}rank 3: no memory")
    errors = [state.error for state in poll(ranks, 30)]
    assert all(isinstance(error, LeftOutError) and "no memory" in str(error) for error in errors)
    assert [watch.polls for watch in own] == [31] + [0] * 7


def test_a_rank_looks_for_itself_after_its_write_and_when_its_patience_ends(node):
    _, own, ranks = node
    poll(ranks, 0, at_once=True)
    for second in range(1, 5):
        poll(ranks, second, timed_out=True)
    assert [watch.polls for watch in own] == [5] + [2] * 7


def test_one_other_rank_takes_over_at_once_from_one_that_ends(node):
    _, own, ranks = node
    poll(ranks, 0)
    ranks[0].close()
    for _ in range(3):
        poll(ranks[1:], 0)
    assert [watch.polls for watch in own[1:]] == [3] + [0] * 6


def test_the_others_poll_while_that_rank_is_stopped(node):
    _, own, ranks = node
    poll(ranks, 0)
    poll(ranks[1:], work_lease.STALE_SECONDS)
    assert [watch.polls for watch in own[1:]] == [1] * 7


def test_one_replica_of_a_node_reads_the_record_of_their_writer(tmp_path, monkeypatch):
    monkeypatch.setattr(work_lease, "STALE_SECONDS", 300.0)
    spec = SnapshotSpec(root=tmp_path, job="j", fence=1, world=9, expected=frozenset(), step=STEP)
    readers = set()
    waiting = set()
    records = replicas.records
    wait = NodePoller.wait

    def read(folder, slot):
        readers.add(threading.get_ident())
        return {STEP: "same"} if len(waiting) == 8 else records(folder, slot)

    monkeypatch.setattr(replicas, "records", read)
    monkeypatch.setattr(NodePoller, "wait", lambda own, _: waiting.add(own) or wait(own, 0.01))
    with ThreadPoolExecutor(8) as pool:
        fingerprints = ["same"] * 7 + ["diverged"]
        needs = list(pool.map(lambda own: needs_shard(spec, own, 0, 300.0), fingerprints))
    assert needs == [False] * 7 + [True]
    assert len(readers) == 1


@pytest.fixture
def pauses(monkeypatch):
    """Return how often each poller has paused. None is taken for stopped."""
    monkeypatch.setattr(work_lease, "STALE_SECONDS", 300.0)
    counts = {}
    wait = NodePoller.wait

    def counted(poller, _):
        counts[poller] = counts.get(poller, 0) + 1
        wait(poller, 0.01)

    monkeypatch.setattr(NodePoller, "wait", counted)
    return counts


def test_one_rank_of_a_node_checks_a_condition_for_all(tmp_path, pauses):
    checkers = set()

    def is_done():
        checkers.add(threading.get_ident())
        return len(pauses) == 8

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: wait_until(str(tmp_path), is_done, 300.0, 0.01), range(8)))
    assert len(pauses) == 8 and len(checkers) == 1


def test_a_rank_with_nan_waits_with_its_node_for_a_replicas_snapshot(tmp_path, monkeypatch, pauses):
    (tmp_path / "j").mkdir()
    answers = [None, None, 0]
    monkeypatch.setattr(step_loop, "newest_step", lambda *_: answers.pop(0))
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    identity = RankIdentity(job="j", root=tmp_path, rank=1, slot=1, world=2)
    plan = RunOptions(limits=Limits(publish_seconds=300.0, patience_seconds=0.01))
    with outrider.attach(model=model, optimizer=optimizer, place=identity, plan=plan) as run:
        for weight in (1.0, torch.nan):
            with run.step():
                model.weight.data.fill_(weight)
                loss = model(torch.ones(2)).square().sum()
                loss.backward()
                run.report(loss=loss.item())
                optimizer.step()
        assert (answers, list(pauses.values())) == ([], [2])


def test_one_rank_of_a_node_polls_for_the_snapshot_to_archive(tmp_path, monkeypatch, pauses):
    folder = tmp_path / "j" / f"step-{STEP:08d}"
    folder.mkdir(parents=True)
    slots = range(1, 5)
    looks = []
    # It opens only when all ranks upload at the same time.
    uploads = threading.Barrier(len(slots) + 1, timeout=120)

    def read_set(*_, slot):
        looks.append(slot)
        return SimpleNamespace(folder=folder, owner=int, shard=lambda _: {"file": "shard"})

    monkeypatch.setattr(archiver, "read_set", read_set)
    monkeypatch.setattr(archiver.Archive, "upload", lambda *_: uploads.wait())
    progress = SimpleNamespace(timeline=0, restored_on_disk=-1)
    ranks = []
    for slot in slots:
        identity = RankIdentity(job="j", slot=slot, world=5, archive=f"{tmp_path}/archive")
        context = SimpleNamespace(identity=identity, progress=progress)
        ranks.append(archiver.Archiver(context, tmp_path))
        ranks[-1].add(STEP)
        ranks[-1].thread.start()
    until(lambda: len(pauses) == len(slots) and min(pauses.copy().values()) > 5)
    before_mark = looks.copy()
    (folder / archiver.ARCHIVING).touch()
    uploads.wait()
    for rank in ranks:
        rank.close(120)
        rank.thread.join()
    assert sorted(map(before_mark.count, slots))[:-1] == [1] * (len(slots) - 1)


def test_ranks_that_wait_for_different_things_each_poll(tmp_path):
    pollers = [NodePoller(f"{tmp_path} {topic}") for topic in ("a", "b", "a")]
    assert [poller.should_poll(0) for poller in pollers] == [True, True, False]
    for poller in pollers:
        poller.close()


def test_one_rank_of_a_node_polls_for_a_comparison_and_each_reads_its_row_once(
    tmp_path, monkeypatch
):
    reads = []

    def read(folder, *, slot):
        reads.append(slot)
        return replicas.read_holders(folder, slot=slot)

    monkeypatch.setattr(holders_watch, "read_holders", read)
    (tmp_path / "replicas").mkdir()
    watches = [holders_watch.HoldersWatch(tmp_path, slot, 1) for slot in range(8, 16)]
    found = [replicas.Holders()] * 8
    for second in range(30):
        if second == 20:
            replicas.write_holders(tmp_path, replicas.Holders(step=STEP, first=(0,) * 16))
        found = [
            watch.look(second, known, is_due=True)
            for watch, known in zip(watches, found, strict=True)
        ]
    for watch in watches:
        watch.close()
    assert {known.step for known in found} == {STEP}
    assert [reads.count(slot) for slot in range(8, 16)] == [30] + [1] * 7
