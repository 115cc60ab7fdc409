"""From which state each rank resumes: a copy in memory, a partner, a replica, disk or archive.

Threads stand in for the ranks. Shards, copy areas and folders are real, but have no tensors.
"""

import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from test_fence import BOTH, make_unreadable, write_copies
from test_restore import rewrite
from test_snapshot_sets import entry

from outrider.protocol import area
from outrider.sdk.restore import (
    collectives,
    from_replicas,
    late_copies,
    memory_finder,
    state_finder,
    timeline,
)
from outrider.sdk.restore.late_copies import AgentStatus
from outrider.sdk.restore.state_finder import StateFinder, newest_valid_step
from outrider.sdk.restore.timeline import JobHistory, agreed_history
from outrider.sdk.settings import RankIdentity
from outrider.snapshots import StaleFenceError, raise_fence, replicas, validation
from outrider.snapshots.copy_wire import NoAnswerError
from outrider.snapshots.digest import digest
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.holders import LAST_HOLDERS, Holders, read_holders, write_holders
from outrider.snapshots.layout import INVALID_MARKER, MANIFEST, shard_name, step_name
from outrider.snapshots.publish import SnapshotSpec, try_complete, write_entry, write_shard
from outrider.snapshots.rollback import (
    NAME,
    Rollback,
    Rollbacks,
    read_rollbacks,
    record_rollback,
    write_rollbacks,
)
from outrider.snapshots.shard import lay_out, read_facts

KEY = "key of the last attempt"
FENCE = 7
NAN = float("nan")


class Job:
    """The files that a job's earlier attempts left, and the ranks of its next one.

    Attributes:
        has_group: whether the ranks can ask each other.
        identity: what differs from a rank of attempt 3.
        kept: node's address -> copies that it keeps; a node that is not listed is down.
        reported: (slot, step) of each damaged snapshot of which an agent was notified.
    """

    def __init__(self, root, world, monkeypatch):
        self.root = root
        self.folder = root / "j"
        self.world = world
        self.has_group = world > 1
        self.identity = {}
        self.kept = {}
        self.kept_facts = {}
        self.reported = []
        self._thread = threading.local()
        self._values = [None] * world
        self._barrier = threading.Barrier(world, timeout=60)
        for module in (collectives, from_replicas, late_copies, memory_finder, timeline):
            monkeypatch.setattr(module, "all_reduce_max", self._all_reduce_max)
        for module in (memory_finder, state_finder, timeline):
            monkeypatch.setattr(
                module, "has_process_group", lambda world: world > 1 and self.has_group
            )
        monkeypatch.setattr(memory_finder, "fetch_copy", self._fetch_copy)
        monkeypatch.setattr(from_replicas, "_transfer", self._transfer)
        monkeypatch.setattr(validation, "not_finite", self._not_finite)

    # --- what earlier attempts left ---

    def facts(self, slot, step=0, **changes):
        series = Holders(copies_key=KEY).series
        return entry(slot, step, world_size=self.world, attempt=2, series=series) | changes

    def shard(self, slot, step, **changes):
        return memoryview(lay_out({}, self.facts(slot, step, **changes)).head)

    def save(self, *steps, fence=FENCE, world=None, shared=False, **changes):
        """Commit snapshots. `shared`: slot 0 writes the only shard."""
        world = world or self.world
        changes |= {"world_size": world}
        for step in steps:
            slots = frozenset(range(world))
            spec = SnapshotSpec(
                root=self.root,
                job="j",
                fence=fence,
                world=world,
                expected=slots,
                step=step,
                timeline=changes.get("timeline", 0),
            )
            for slot in sorted(slots):
                data = self.shard(slot, step, **changes)
                written = self.facts(slot, step, **changes) | {
                    "fence": fence,
                    "file": "" if shared and slot else shard_name(slot, fence),
                    "bytes": len(data),
                    "digest": digest(data),
                    "same_as": "all",
                }
                if written["file"]:
                    write_shard(spec, written, data)
                else:
                    write_entry(spec, written)
            try_complete(spec, timed_out=False)

    def path(self, step, slot):
        return self.folder / step_name(step) / shard_name(slot, FENCE)

    def damage(self, step, slot):
        self.path(step, slot).write_bytes(b"damaged")

    def archive(self):
        """Move all snapshots to the archive."""
        (self.root / "archive").mkdir()
        self.folder.rename(self.root / "archive" / "j")
        self.identity["archive"] = str(self.root / "archive")

    def copy(self, slot, *steps, owner="agent", attempt=2, facts=None):
        """Leave copies of at most two steps in the area of a slot's agent or launcher."""
        path = self.root / f"{owner}-{slot}"
        area.create(path, copy_bytes=4096)
        copies = area.CopyArea.open(path)
        for half, step in enumerate(steps):
            data = self.shard(slot, step, attempt=attempt)
            if facts:
                data = memoryview(lay_out({}, read_facts(data) | facts).head)
            label = area.Label(
                half=half, state="whole", attempt=attempt, step=step, length=len(data)
            )
            copies.view(label)[:] = data
            copies.set_label(label)

    def compare(self, send_every=0, copied=()):
        """Record that all ranks made copies, and which nodes keep them."""
        slots = range(self.world)
        nodes = {slot: f"n{slot}" for slot in slots}
        holders = Holders(
            copied=frozenset(copied or slots),
            copies_key=KEY,
            send_every=send_every,
            nodes=nodes,
            partners=dict.fromkeys(nodes.values(), "partner"),
            partner_addresses=dict.fromkeys(slots, "partner"),
            second_partner_addresses=dict.fromkeys(slots, "second"),
            homes=dict.fromkeys(slots, "home"),
        )
        (self.folder / "replicas").mkdir(parents=True, exist_ok=True)
        write_holders(self.folder, holders)

    def record(self, fingerprints):
        for slot, fingerprint in enumerate(fingerprints):
            info = replicas.RankInfo(
                seeds={"torch": slot}, drawn={"torch": "alike", "numpy": str(slot)}
            )
            replicas.record(self.folder, slot, replicas.StateRecord(0, fingerprint), info)

    # --- the next attempt ---

    def on_ranks(self, function):
        """Return what a function of a rank's identity returns on each rank, or its error."""

        def run_rank(slot):
            self._thread.slot = slot
            given = {"attempt": 3, "fence": 9, "copies": str(self.root / f"launcher-{slot}")}
            identity = RankIdentity(
                job="j",
                root=self.root,
                slot=slot,
                rank=slot,
                world=self.world,
                **given | self.identity,
            )
            try:
                return function(identity)
            except (RestoreError, StaleFenceError) as error:
                return error
            finally:
                while any(values is not None for values in self._all_gather(None)):
                    pass  # a rank with a collective too many must fail, and not hang

        with ThreadPoolExecutor(self.world) as pool:
            return list(pool.map(run_rank, range(self.world)))

    def with_finders(self, function, *, idle=(), **facts):
        """Do as `on_ranks` with each rank's finder. `idle`: slots that load nothing."""

        def run_finder(identity):
            slot = identity.slot

            def notify(state, step, why, *, cause):
                assert (state, cause) == ("failed", "restore") and why
                self.reported.append((slot, step))

            here = None if slot in idle else self.facts(slot, **facts)
            rollbacks = read_rollbacks(self.folder)
            with StateFinder(
                identity, here, notify, self.root / f"agent-{slot}", rollbacks=rollbacks
            ) as finder:
                return function(finder)

        return self.on_ranks(run_finder)

    def states(self, limit=sys.maxsize, **options):
        return self.with_finders(lambda finder: finder.find(limit), **options)

    def resumes(self, limit=sys.maxsize, **options):
        """Return each rank's step and source, or the type of its error; None: from scratch."""
        return [
            type(state) if isinstance(state, Exception) else state and (state.step, state.source)
            for state in self.states(limit, **options)
        ]

    def newest_sound_steps(self):
        rollbacks = read_rollbacks(self.folder)
        return self.on_ranks(
            lambda rank: newest_valid_step(rank, lambda: self.agent_status(rank.slot), rollbacks)
        )

    # --- in place of torch and the network ---

    def agent_status(self, slot):
        return AgentStatus(f"n{slot}", self.root / f"agent-{slot}")

    def _all_gather(self, value):
        self._values[self._thread.slot] = value
        self._barrier.wait()
        values = list(self._values)
        self._barrier.wait()
        return values

    def _all_reduce_max(self, values, world):
        assert world == self.world
        rows = self._all_gather(values) if self.has_group else [values]
        assert None not in rows, "another rank has left out this collective"
        return [int(max(column)) for column in zip(*rows, strict=True)]

    def _transfer(self, identity, senders, own, lengths):
        return self._all_gather([own])[senders.get(identity.slot, identity.slot)][0]

    def _fetch_copy(self, place, key, job, slot, steps, seconds):
        assert (key, job) == (KEY, "j")
        if place not in self.kept:
            raise NoAnswerError(ConnectionRefusedError(), is_listening=False)
        step = max((step for step in self.kept[place] if step in steps), default=None)
        return None if step is None else self.shard(slot, step, **self.kept_facts)

    @staticmethod
    def _not_finite(data, prefix, *_, **__):
        """Find a NaN in the tensors that the shard's facts name under `nan_in`."""
        return prefix if read_facts(data).get("nan_in") == prefix else None


@pytest.fixture
def job(tmp_path, monkeypatch):
    return Job(tmp_path, 2, monkeypatch)


@pytest.fixture
def single(tmp_path, monkeypatch):
    return Job(tmp_path, 1, monkeypatch)


# --- snapshots on disk ---


def test_a_job_that_never_saved_starts_from_scratch(job):
    assert job.resumes() == job.newest_sound_steps() == [None, None]


@pytest.mark.parametrize(("limit", "step"), [(sys.maxsize, 20), (20, 20), (19, 0)])
def test_each_rank_loads_its_shard_of_the_newest_snapshot_up_to_the_limit(job, limit, step):
    job.save(0, 20)
    for slot, state in enumerate(job.states(limit)):
        assert state[:3] == (step, "disk", job.path(step, slot))
        assert state.snapshot.step == step and not state.is_resharded
    assert job.reported == []


@pytest.mark.parametrize("has_group", [True, False])
def test_one_damaged_shard_sends_all_ranks_to_the_snapshot_before(job, has_group):
    job.has_group = has_group
    job.save(0, 20)
    job.damage(20, 1)
    found = job.with_finders(lambda finder: (finder.find().step, finder.skipped))
    assert found == [(0, not has_group), (0, True)]
    assert sorted(job.reported) == ([(1, 20)] if has_group else [(0, 20), (1, 20)])
    assert "bytes" in (job.folder / step_name(20) / INVALID_MARKER).read_text()
    assert job.newest_sound_steps() == [0, 0]


def test_ranks_go_back_until_all_of_them_have_a_sound_shard(job):
    job.save(10, 20, 30)
    job.damage(30, 0)
    job.damage(20, 1)
    assert job.resumes() == [(10, "disk")] * 2
    assert job.newest_sound_steps() == [10, 10]


@pytest.mark.parametrize("name", [MANIFEST, shard_name(1, FENCE)])
def test_a_job_whose_snapshots_are_all_damaged_does_not_start_from_scratch(job, name):
    job.save(10)
    (job.folder / step_name(10) / name).write_text("{")
    errors = job.states()
    assert all(isinstance(error, RestoreError) for error in errors) and name in str(errors[1])


def test_the_first_rank_finds_damage_in_parts_of_a_manifest_that_no_other_reads(job):
    job.save(10, 20)
    path = job.folder / step_name(20) / MANIFEST
    path.write_bytes(path.read_bytes()[:-5])
    found = job.with_finders(lambda finder: (finder.find().step, finder.skipped))
    assert found == [(10, True), (10, False)]


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_job_resumes_and_warns_if_its_fence_is_damaged(job, monkeypatch, is_readable):
    job.save(10)
    write_copies(job.root, b"damaged")
    if not is_readable:
        make_unreadable(monkeypatch, *BOTH)
    warnings = []
    monkeypatch.setattr(state_finder, "warn_once", lambda _, message: warnings.append(message))
    assert job.resumes() == [(10, "disk")] * 2
    assert "FENCE" in warnings[0]


def test_a_superseded_attempt_restores_nothing(job):
    job.save(10)
    raise_fence(job.root, "j", 10)
    assert job.resumes() == [StaleFenceError] * 2


@pytest.mark.parametrize("change", [{"threads": 2}, {"rng_kinds": ["cuda"]}], ids=str)
def test_a_snapshot_that_does_not_fit_is_an_error_and_is_not_skipped(job, change):
    job.save(10)
    job.save(20, **change)
    assert job.resumes() == [RestoreError] * 2


def test_the_generators_of_python_torch_and_numpy_can_always_be_restored(job):
    job.save(10, rng_kinds=["python", "torch", "numpy", "cuda"])
    assert job.resumes(rng_kinds=["cuda"]) == [(10, "disk")] * 2


def test_no_rank_resumes_if_one_loads_nothing(job):
    job.record("aa")
    job.save(10)
    job.copy(0, 15)
    assert job.resumes(idle=[1]) == [None, None]


def test_a_smaller_job_checks_all_shards_of_a_larger_one_and_starts_with_its_share(job):
    job.save(10, 20, world=4)
    job.damage(20, 3)
    for old_slot, state in zip((0, 2), job.states(), strict=True):
        assert state[:3] == (10, "disk", job.path(10, old_slot))
        assert (
            state.is_resharded and state.snapshot.owner(old_slot) == old_slot and state.differs(0)
        )
    assert job.reported == [(1, 20)]
    assert "bytes" in (job.folder / step_name(20) / INVALID_MARKER).read_text()
    assert job.newest_sound_steps() == [10, 10]


def test_ranks_that_cannot_ask_each_other_check_all_shards_of_a_larger_job(job):
    job.has_group = False
    job.save(10, 20, world=4)
    job.damage(20, 3)
    assert job.newest_sound_steps() == [10, 10]


def test_a_job_of_the_same_size_is_not_resharded(job):
    job.save(10)
    assert not any(state.is_resharded for state in job.states())


@pytest.mark.parametrize(("fingerprints", "differs"), [("aa", False), ("ab", True)])
def test_a_state_tells_whether_a_slot_held_another_one_than_the_first(job, fingerprints, differs):
    job.record(fingerprints)
    job.save(10)
    state = job.states()[0]
    assert [state.differs(slot) for slot in range(3)] == [False, differs, False]
    assert (state.own_seeds(1), state.same_random(1)) == (None, [])


def test_a_snapshot_of_a_release_without_classes_has_no_slot_that_differs(single):
    single.save(10)
    rewrite(single.folder / step_name(10) / MANIFEST, lambda table: table.pop("classes"))
    assert not single.states()[0].differs(0)


def test_a_rank_that_was_lost_before_the_snapshot_gets_its_own_seeds_from_it(job):
    job.record("aa")
    spec = SnapshotSpec(root=job.root, job="j", fence=FENCE, world=2, expected=frozenset({0}))
    data = job.shard(0, 10, seeds={"torch": 0})
    write_shard(spec, entry(0, 10, body=data, world_size=2, seeds={"torch": 0}), data)
    try_complete(spec, timed_out=False)
    state = job.states()[1]
    assert state.shard == job.path(10, 0)
    assert (state.own_seeds(1), state.same_random(1)) == ({"torch": 1}, ["torch"])


# --- copies in memory ---


@pytest.mark.parametrize(("limit", "step"), [(sys.maxsize, 12), (12, 12), (11, 11)])
def test_the_newest_copy_that_all_ranks_have_comes_before_an_older_snapshot(job, limit, step):
    job.save(10)
    job.compare()
    job.copy(0, 11, 12)
    job.copy(1, 11, 12)
    job.copy(1, 13, owner="launcher")
    for slot, state in enumerate(job.states(limit)):
        assert state[:4] == (step, "memory", job.shard(slot, step), None)
        assert (state.own_seeds(slot), state.same_random(slot), state.differs(slot)) == (
            None,
            [],
            True,
        )


@pytest.mark.parametrize("step", [0, 5])
def test_a_single_process_resumes_from_its_copy_without_any_snapshot(single, step):
    single.copy(0, step, attempt=1)
    single.identity["attempt"] = 2
    assert single.resumes() == [(step, "memory")]
    assert single.newest_sound_steps() == [step]


def test_a_copy_older_than_the_snapshot_is_not_used(single):
    single.save(10)
    single.copy(0, 9)
    assert single.resumes() == [(10, "disk")]
    assert single.newest_sound_steps() == [10]


@pytest.mark.parametrize(
    ("copy", "identity"),
    [
        ({"facts": {"loss": NAN}}, {}),
        ({"facts": {"nan_in": "optimizer/"}}, {}),
        ({"facts": {"world_size": 2}}, {}),
        ({"facts": {"run": {"number": 2}}}, {}),
        ({}, {"run": 2}),
        ({"attempt": 3}, {}),
        ({"attempt": 0}, {"attempt": 1}),
    ],
    ids=str,
)
def test_a_copy_that_is_not_finite_or_of_another_run_or_attempt_is_not_used(single, copy, identity):
    single.save(10)
    single.copy(0, 15, **copy)
    single.identity = identity
    assert single.resumes() == [(10, "disk")]
    assert single.newest_sound_steps() == [10]


@pytest.mark.parametrize("facts", [{"rank": 0}, {"step": 14}, {"series": "another"}], ids=str)
def test_a_copy_of_another_rank_step_or_series_is_not_used(job, facts):
    job.save(10)
    job.compare()
    job.copy(0, 15)
    job.copy(1, 15, facts=facts)
    assert job.resumes() == [(10, "disk")] * 2


@pytest.mark.parametrize(
    "data",
    [b"\xff" * 64, b"\2" + bytes(7) + b"{}", lay_out({}, {"step": 15}).head],
    ids=["no header", "no metadata", "no facts"],
)
def test_a_copy_that_is_not_a_shard_is_skipped(single, monkeypatch, data):
    single.save(10)
    monkeypatch.setattr(single, "shard", lambda *_, **__: memoryview(data))
    single.copy(0, 15)
    assert single.resumes() == [(10, "disk")]


def test_a_job_resumes_although_the_record_of_its_copies_cannot_be_removed(job):
    job.save(10)
    (job.folder / "replicas" / LAST_HOLDERS).mkdir(parents=True)
    assert job.resumes() == [(10, "disk")] * 2


def test_a_file_that_is_no_copy_area_does_not_hide_the_other_area(single):
    (single.root / "agent-0").write_bytes(bytes(8192))
    single.copy(0, 15, owner="launcher", facts={"run": {"number": 1}})
    assert single.resumes() == [(15, "memory")]


def test_copies_of_the_last_attempt_count_before_later_steps_of_an_earlier_one(single):
    single.copy(0, 30, attempt=1)
    single.copy(0, 15, attempt=2, owner="launcher")
    assert single.resumes() == [(15, "memory")]


def test_ranks_that_cannot_ask_each_other_use_no_copies(job):
    job.has_group = False
    job.save(10)
    job.compare()
    job.copy(0, 15)
    assert job.resumes() == [(10, "disk")] * 2
    assert job.newest_sound_steps() == [10, 10]


def test_a_job_that_resumes_from_a_snapshot_never_returns_to_the_copies_that_it_left(job):
    job.save(10)
    job.compare()
    for slot in range(2):
        job.copy(slot, 15)
    assert job.resumes() == job.resumes() == [(15, "memory")] * 2
    assert job.resumes(limit=10) == [(10, "disk")] * 2
    assert not read_holders(job.folder, LAST_HOLDERS).copied
    assert job.resumes() == [(10, "disk")] * 2


@pytest.mark.parametrize("shared", [False, True])
def test_a_shard_is_not_read_from_disk_if_a_copy_has_its_bytes(job, shared):
    job.save(10, shared=shared)
    job.compare()
    job.copy(0, 10, facts={"wall_time": 2.0})
    job.copy(1, 10, 11)
    if not shared:
        job.damage(10, 1)
    states = job.states()
    assert [(state.source, state.snapshot.step) for state in states] == [
        ("disk", 10),
        ("memory", 10),
    ]


@pytest.mark.parametrize(
    "change", [{"nan_in": "model/"}, {"checksums": {"optimizer/": "same"}}], ids=str
)
def test_a_copy_does_not_make_an_unsound_snapshot_usable(single, change):
    single.save(10, checksums={"optimizer/": "same"})
    single.save(20, **change)
    single.copy(0, 20, facts=change)
    assert single.resumes() == [(10, "disk")]


@pytest.mark.parametrize(
    ("kept", "send_every", "step"),
    [
        ({"partner": [14, 15]}, 0, 15),
        ({"partner": [14, 16]}, 0, 14),
        ({"second": [15]}, 0, 15),
        ({"partner": [], "second": [15]}, 0, 15),
        ({"home": [15]}, 5, 15),
        ({"partner": [14], "home": [15]}, 2, 15),
        ({"partner": [14]}, 2, 14),
        ({"home": [15]}, 0, None),
    ],
    ids=str,
)
def test_a_rank_that_has_moved_gets_its_copy_from_a_node_that_keeps_it(job, kept, send_every, step):
    job.compare(send_every)
    job.copy(0, 14, 15)
    job.kept = kept
    assert job.resumes() == ([(step, "memory"), (step, "partner")] if step else [None, None])


def test_slots_that_copy_for_their_replicas_fetch_a_common_step(tmp_path, monkeypatch):
    job = Job(tmp_path, 4, monkeypatch)
    job.record("aabb")
    job.compare(copied=(0, 2))
    job.copy(0, 13, 14)
    job.kept = {"partner": [14, 15]}
    assert [state and state[0] for state in job.resumes()] == [14] * 4


@pytest.mark.parametrize(("older", "expected"), [(14, (14, "partner")), (9, (10, "disk"))])
def test_a_partner_is_asked_for_an_older_copy_if_its_newest_is_not_finite(
    job, monkeypatch, older, expected
):
    job.save(10)
    job.compare()
    job.kept = {"partner": [older, 15]}
    shard = job.shard
    monkeypatch.setattr(
        job, "shard", lambda slot, step: shard(slot, step, loss=NAN if step == 15 else 1.0)
    )
    assert job.resumes(limit=15) == [expected] * 2


@pytest.mark.parametrize(("limit", "step"), [(sys.maxsize, 12), (12, 12), (11, 11)])
def test_a_rank_without_a_copy_gets_that_of_its_replica_and_keeps_its_seeds(job, limit, step):
    job.record("aa")
    job.save(10)
    job.copy(0, 11, 12, attempt=1)
    own, received = job.states(limit)
    assert own[:2] == (step, "memory")
    assert received[:3] == (step, "replica", own.shard)
    assert (received.own_seeds(1), received.same_random(1)) == ({"torch": 1}, ["torch"])


@pytest.mark.parametrize(
    ("fingerprints", "step", "facts"),
    [("ab", 15, None), ("a", 15, None), ("aa", 9, None), ("aa", 15, {"loss": NAN})],
    ids=["no replica", "no record", "older than the snapshot", "not finite"],
)
def test_a_copy_is_handed_on_only_to_a_proven_replica_and_if_it_is_of_use(
    job, fingerprints, step, facts
):
    job.save(10)
    job.record(fingerprints)
    job.copy(0, step, facts=facts)
    assert job.resumes() == [(10, "disk")] * 2


def test_replicas_take_the_copy_of_the_latest_attempt(job):
    job.record("aa")
    job.copy(0, 30, attempt=1)
    job.copy(1, 15, attempt=2)
    states = job.states()
    assert [state[:2] for state in states] == [(15, "replica"), (15, "memory")]
    assert states[0].same_random(0) == ["torch"]


# --- the archive ---


@pytest.mark.parametrize("has_group", [True, False])
def test_the_archive_gives_its_newest_sound_snapshot_up_to_the_limit(job, has_group):
    job.has_group = has_group
    job.save(10, 20, 30, 40)
    job.damage(20, 1)
    (job.folder / step_name(30) / MANIFEST).write_text("{")
    job.archive()

    def load(finder):
        state = finder.find(30)
        return *state[:2], read_facts(state.shard.read_bytes())["slot"], finder.later_steps(30)

    assert job.with_finders(load) == [(10, "archive", slot, [40]) for slot in range(2)]
    assert {step for _, step in job.reported} == {20, 30}
    assert not list(job.folder.glob(".*"))


def test_an_archived_snapshot_is_downloaded_into_a_shared_folder_that_is_made_for_it(job):
    job.save(10)
    job.archive()
    job.root /= "replaced"
    assert all(state.shard.is_relative_to(job.root / "j") for state in job.states())


def test_the_shared_folder_comes_before_the_archive(job):
    job.save(20)
    job.archive()
    assert job.newest_sound_steps() == [20, 20]
    job.save(0)
    assert job.resumes() == [(0, "disk")] * 2
    assert job.newest_sound_steps() == [0, 0]


def test_a_job_starts_from_scratch_beside_an_empty_archive_but_not_an_unreadable_one(job):
    job.identity["archive"] = str(job.root / "archive")
    assert job.resumes() == job.newest_sound_steps() == [None, None]
    job.identity["archive"] = "no-such-protocol://archive"
    assert job.resumes() == [RestoreError] * 2


def test_an_archived_snapshot_of_another_size_is_not_resharded(job):
    job.save(10, world=4)
    job.archive()
    assert job.resumes() == [RestoreError] * 2


# --- rollbacks and replays ---


@pytest.mark.parametrize(
    "entries", [(), (Rollback(1, 1, -1),), (Rollback(1, 1, 0, False), Rollback(3, 2, 10))]
)
@pytest.mark.parametrize("has_group", [True, False])
def test_all_ranks_get_the_same_rollbacks(job, entries, has_group):
    job.has_group = has_group
    job.save(0)
    if entries:
        write_rollbacks(job.folder, entries)
    assert job.on_ranks(agreed_history) == [JobHistory(Rollbacks(1, entries), 0)] * 2


def test_an_unreadable_rollback_stops_all_ranks(job):
    job.save(10)
    (job.folder / NAME).write_text("{")
    first, second = job.on_ranks(agreed_history)
    assert "damaged" in str(first) and "rank 0" in str(second)


def test_after_a_rollback_no_later_step_counts_in_any_place(single):
    single.save(10, 20)
    single.archive()
    single.save(10, 20)
    single.copy(0, 15, 16)
    record_rollback(single.folder, 15)
    assert single.newest_sound_steps() == [15]
    record_rollback(single.folder, 10)
    assert single.newest_sound_steps() == [10]
    shutil.rmtree(single.folder / step_name(10))
    assert single.newest_sound_steps() == [10]


@pytest.mark.parametrize("place", ["memory", "partner"])
@pytest.mark.parametrize(("trained_on", "step"), [(0, 10), (1, 21)])
def test_a_copy_is_restored_only_if_it_is_of_the_new_timeline(job, place, trained_on, step):
    job.save(10, 20)
    record_rollback(job.folder, 10)
    job.compare()
    if place == "partner":
        job.kept = {"partner": [21]}
        job.kept_facts = {"timeline": trained_on}
    else:
        for slot in (0, 1):
            job.copy(slot, 21, facts={"timeline": trained_on})
    assert job.resumes() == [(step, place if trained_on else "disk")] * 2


def test_the_archive_gives_the_new_timeline_of_a_step_that_both_have(job):
    job.save(10, 20, 30)
    job.save(20, timeline=1)
    job.archive()
    write_rollbacks(job.folder, [Rollback(1, 1, 10)])
    assert [state.snapshot.folder.name for state in job.states()] == ["step-00000020.t1"] * 2


def test_the_steps_that_a_rollback_abandons_are_those_of_snapshots_and_copies(single):
    single.save(10, 20)
    single.copy(0, 25)
    assert single.with_finders(lambda finder: finder.find(10) and finder.later_steps(10)) == [
        [20, 25]
    ]


@pytest.mark.parametrize(
    ("steps", "fence", "expected"),
    [
        (range(10, 11), FENCE + 1, True),
        (range(10, 20), FENCE + 1, True),
        (range(10, 20), FENCE, False),
        (range(15, 21), FENCE, True),
        (range(11, 20), FENCE + 1, False),
        (range(-1, 10), FENCE + 1, False),
    ],
    ids=str,
)
def test_a_replay_needs_a_snapshot_among_its_steps_and_none_saved_since_its_order(
    job, steps, fence, expected
):
    job.save(10, 20)
    assert job.with_finders(lambda finder: finder.can_roll_back(steps, fence)) == [expected] * 2


@pytest.mark.parametrize(
    ("first", "archive", "expected"), [(-1, "", True), (0, "", False), (-1, "url", False)]
)
def test_a_replay_starts_from_scratch_only_in_a_job_that_cannot_have_saved(
    job, first, archive, expected
):
    job.identity["archive"] = archive
    assert (
        job.with_finders(lambda finder: finder.can_roll_back(range(first, 5), FENCE))
        == [expected] * 2
    )
