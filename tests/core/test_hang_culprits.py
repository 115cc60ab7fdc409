"""A stalled job is asked where its ranks are; who is named, and what is done to its node."""

import random
from dataclasses import replace

import msgspec
import pytest

from detectors.core.rules.analysis.device_positions import DevicePositions, LastDevices
from detectors.core.rules.analysis.rank_positions import name_ranks
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.parsers.dumps.flight import make_dump
from outrider.parsers.dumps.flight_progress import summarize
from outrider.protocol.device_position import DevicePosition
from outrider.signals import CollectiveErrorPayload, DevicesAt, Signal
from testbed.hangs.model import ParallelLayout
from testbed.hangs.stalled_cluster import Stall, in_step, play
from testbed.hangs.stalled_jobs import StalledJob

LAYOUTS = {
    "ddp": ParallelLayout(1, 1, 4),
    "fsdp2": ParallelLayout(2, 1, 2),
    "pipeline": ParallelLayout(1, 4, 1, 6),
}


def stall(style: str, victim: int, at: str, kind: str = "", **fields) -> Stall:
    job = StalledJob(style, LAYOUTS[style], range(1), 1000)
    stop = in_step(job, victim, lambda operation: operation.location == at and not operation.group)[
        -1
    ]
    return Stall(kind, job, victim, stop, gpus=1, **fields)


def standing(**fleet) -> Cluster:
    cluster = Cluster(small_fleet(**fleet))
    cluster.run(5)
    cluster.stepping = False
    return cluster


def device_at(rank: int, passed: int, stage: int = 0, has_more: bool = True) -> DevicesAt:
    at = DevicePosition(stage, 8, 5, passed, bool(passed % 2), has_more)
    return DevicesAt(ranks=(rank,), **at._asdict())


def last_of(*answers: list[DevicesAt]) -> LastDevices | None:
    positions = DevicePositions()
    for number, places in enumerate(answers):
        positions.add(places, range(4), 5.0 * number)
    return positions.last(4)


def actions(cluster: Cluster) -> set[str]:
    return {action.action for action in cluster.actions()}


def send_counts(cluster: Cluster, counts, name: str = "all_reduce", size: int = 4) -> None:
    """Send dumps without timing. `counts`: operations that each rank has enqueued and completed."""
    for rank, (enqueued, completed) in enumerate(counts):
        status = {"last_enqueued_collective": enqueued, "last_completed_collective": completed}
        entry = {
            "pg_id": 0,
            "is_p2p": False,
            "collective_seq_id": 0 if name == "coalesced" else enqueued,
            "p2p_seq_id": enqueued if name == "coalesced" else 0,
            "profiling_name": f"nccl:{name}",
            "state": "completed" if enqueued == completed else "scheduled",
        }
        config = {"0": {"ranks": list(range(size))}}
        raw = {"pg_config": config, "pg_status": {"0": status}, "entries": [entry]}
        data = msgspec.to_builtins(summarize(make_dump(raw)))
        cluster.signal("flight_record", job="j1", rank=rank, data=data)


def test_all_witnesses_ask_twice_before_the_report_and_then_ever_less_often() -> None:
    cluster = standing()
    cluster.run(16)
    assert cluster.copies() == []
    cluster.run(12)
    assert (
        len({request.decision_id for request in cluster.copies()}) == 2 and not cluster.confirmed()
    )
    cluster.run(200)
    assert len({request.decision_id for request in cluster.copies()}) == 8
    assert all(request.stalled for request in cluster.copies())


@pytest.mark.parametrize("style", LAYOUTS)
@pytest.mark.parametrize("has_lock", [False, True])
def test_a_host_that_stops_is_named_with_its_stack(style: str, has_lock: bool) -> None:
    outcome = play(
        stall(style, 2, "backward", location="loop", has_lock=has_lock), random.Random(1), lost=0
    )
    assert (outcome.fault, outcome.rank, outcome.quarantined) == ("job.hang", 2, set())
    assert (
        "stacks: rank 2: forward (job/model.py:17) < main (job/train.py:14)" in outcome.explanation
    )
    assert not outcome.restarted_early


@pytest.mark.parametrize("style", LAYOUTS)
def test_a_rank_in_its_loader_is_a_loader_stall(style: str) -> None:
    outcome = play(stall(style, 0, "load"), random.Random(1), lost=0, seconds=35)
    assert (outcome.fault, outcome.rank) == ("job.dataloader_stall", 0)


@pytest.mark.parametrize("style", LAYOUTS)
@pytest.mark.parametrize("timing", [False, True])
def test_without_marks_a_device_in_a_kernel_is_named_only_with_timing(style, timing) -> None:
    stuck = stall(style, 1, "forward", device="stuck")
    stuck.job.is_marked = False
    outcome = play(stuck, random.Random(1), timing=timing, lost=0, seconds=45)
    assert (outcome.rank, outcome.quarantined) == ((1, {"n2"}) if timing else (None, set()))
    assert ("TORCH_NCCL_ENABLE_TIMING" in outcome.explanation) is not timing


def stuck_in_own_work(style: str, layout: ParallelLayout, victim: int, gpus: int) -> Stall:
    job = StalledJob(style, layout, range(1), 1000)
    stop = in_step(
        job, victim, lambda operation: operation.location == "backward" and operation.events
    )[0]
    return Stall("", job, victim, stop, device="stuck", gpus=gpus)


@pytest.mark.parametrize("style", LAYOUTS)
def test_a_device_that_is_behind_is_named_and_taken_out_at_the_limit(style: str) -> None:
    outcome = play(
        stuck_in_own_work(style, replace(LAYOUTS[style], tensor=1), 1, 1), random.Random(1)
    )
    assert (outcome.rank, outcome.quarantined, outcome.restarted_early) == (1, {"n2"}, False)
    assert "the GPU of rank 1 is behind the others" in outcome.explanation


@pytest.mark.parametrize("style", ["fsdp2", "pipeline"])
def test_devices_that_share_a_layer_are_told_apart(style: str) -> None:
    layout = ParallelLayout(2, 2, 2, 4) if style == "pipeline" else ParallelLayout(2, 1, 4)
    outcome = play(stuck_in_own_work(style, layout, 3, 2), random.Random(1), lost=0)
    assert (outcome.rank, outcome.quarantined) == (3, {"n2"})


@pytest.mark.parametrize(("gpus", "nodes"), [(2, {"n2"}), (1, set())])
def test_without_marks_at_their_collectives_only_their_node_is_named(gpus: int, nodes: set) -> None:
    stuck = stuck_in_own_work("fsdp2", ParallelLayout(2, 1, 4), 3, gpus)
    for program in stuck.job.programs:
        for collective in (operation for operation in program if operation.group):
            collective.events.clear()
    outcome = play(stuck, random.Random(1), lost=0)
    assert (outcome.rank, outcome.quarantined) == (None, nodes)
    assert "the GPUs of 2 ranks (2-3) are behind" in outcome.explanation


def test_a_device_that_waits_for_its_peer_in_a_layer_is_not_blamed() -> None:
    """Its peer waits for the stage before, and is therefore outside its own work."""
    passed = {0: 4, 1: 4, 2: 2, 3: 3}
    places = [device_at(rank, count, stage=rank // 2) for rank, count in passed.items()]
    assert last_of(places, places) is None


def test_devices_count_only_if_all_have_answered_the_same_twice() -> None:
    places = [device_at(rank, count) for rank, count in enumerate([4, 3, 4, 4])]
    assert last_of(places, places) == LastDevices([1], is_stuck=True)
    assert last_of(places) is None
    assert last_of(places, places[:3]) is None
    assert last_of(places, [*places[:3], device_at(3, 6)]) is None


def test_a_device_that_waits_for_its_host_is_not_stuck() -> None:
    places = [device_at(rank, 4 if rank else 2, has_more=bool(rank)) for rank in range(4)]
    assert last_of(places, places) == LastDevices([0], is_stuck=False)


@pytest.mark.parametrize("stacks", [True, False])
@pytest.mark.parametrize("place", ["save", "evaluate"])
def test_rank_zero_that_works_alone_is_no_faulty_node(stacks: bool, place: str) -> None:
    """Its GPU idles and it has not joined. Even past the job's limit its node stays."""
    outcome = play(stall("ddp", 0, "load", location=place), random.Random(1), stacks=stacks, lost=0)
    assert outcome.fault == "job.hang"
    assert not outcome.restarted_early and not outcome.quarantined


def test_a_device_that_alone_has_not_completed_is_taken_out_after_the_second_look() -> None:
    cluster = standing()
    cluster.run(31)
    counts = [(510, 500), (510, 500), (510, 499), (510, 500)]
    send_counts(cluster, counts)
    cluster.run(5)
    assert cluster.changes()[-1].subject.rank == 2 and "restart" not in actions(cluster)
    send_counts(cluster, counts)
    cluster.run(10)
    assert [
        action.target.node for action in cluster.actions() if action.action == "quarantine"
    ] == ["n3"]


def test_records_that_move_show_a_job_that_works() -> None:
    cluster = standing()
    for base in (500, 900):
        cluster.run(10)
        send_counts(cluster, [(base + 9, base + ahead) for ahead in (4, 0, 7, 5)])
    cluster.run(20)
    (change,) = cluster.changes("confirmed")
    assert change.subject.rank is None and "collectives continue" in change.explanation
    assert "restart" not in actions(cluster)


@pytest.mark.parametrize(
    ("counts", "rank"),
    [
        ([(101, 100), (203, 201), (199, 199), (99, 98)], 2),
        ([(100, 100), (201, 200), (201, 200), (101, 100)], 0),
    ],
)
def test_numbers_of_sends_and_receives_are_not_compared(counts, rank: int) -> None:
    cluster = standing()
    cluster.run(25)
    send_counts(cluster, counts, "coalesced")
    cluster.run(15)
    assert cluster.changes("confirmed")[0].subject.rank == rank
    assert actions(cluster).isdisjoint({"quarantine", "restart"})


@pytest.mark.parametrize(("outside", "activity"), [(0, None), (1, "gpu")])
def test_a_host_that_waits_for_its_device_between_steps_is_not_loading(outside, activity) -> None:
    cluster = standing()
    cluster.run(3)
    for rank in range(4):
        data = {"situation": "stalled", "open_step": None if rank == outside else cluster.step}
        cluster.signal("phase", job="j1", value="train", rank=rank, data=data)
    if activity:
        places = [{"ranks": [outside], "activity": activity}]
        cluster.signal("stacks", node=f"n{outside + 1}", job="j1", data={"places": places})
    cluster.run(30)
    assert [(change.fault, change.subject.rank) for change in cluster.changes("confirmed")] == [
        ("job.hang", None)
    ]


def test_a_host_that_stays_between_steps_is_named_where_all_stacks_look_alike() -> None:
    cluster = standing()
    cluster.run(3)
    for rank in range(4):
        data = {"situation": "stalled", "open_step": None if rank == 2 else cluster.step}
        cluster.signal("phase", job="j1", value="train", rank=rank, data=data)
        places = [{"ranks": [rank], "activity": "unknown"}]
        cluster.signal("stacks", node=f"n{rank + 1}", job="j1", data={"places": places})
    cluster.run(30)
    assert [(change.fault, change.subject.rank) for change in cluster.changes("confirmed")] == [
        ("job.hang", 2)
    ]
    assert "quarantine" not in actions(cluster)


@pytest.mark.parametrize(("node", "fault"), [(None, "job.dataloader_stall"), ("n5", "job.hang")])
def test_all_ranks_in_their_loaders_if_their_own_nodes_say_so(node: str | None, fault: str) -> None:
    cluster = standing()
    cluster.run(20)
    for rank in range(4):
        places = [{"ranks": [rank], "activity": "data", "frames": ["get (queues.py:1)"]}]
        cluster.signal("stacks", node=node or f"n{rank + 1}", job="j1", data={"places": places})
    cluster.run(12)
    assert cluster.confirmed() == [fault]


@pytest.mark.parametrize(
    ("fields", "rank"),
    [
        ({"data": {"peer": "192.168.7.2", "peer_rank": 5}}, 5),
        ({"data": {"peer": "10.0.0.3", "peer_gpu": 1}}, 5),
        ({"rank": 1, "data": {}}, None),  # the rank within a communicator
    ],
)
def test_a_process_that_ras_finds_behind_is_named_and_no_more(
    fields: dict, rank: int | None
) -> None:
    cluster = standing(gpus=2)
    cluster.run(25)
    data = fields["data"] | {"by": "ras", "group": "0xa", "last_enqueued": 7}
    cluster.signal("collective_timeout", job="j1", **fields | {"data": data})
    cluster.run(20)
    assert cluster.changes("confirmed")[0].subject.rank == rank
    assert "restart" not in actions(cluster)


@pytest.mark.parametrize(("ranks_of", "node"), [("job", "n2"), (None, None)])
def test_a_rank_within_a_communicator_names_no_node(ranks_of: str | None, node: str | None) -> None:
    payload = CollectiveErrorPayload(peer="192.168.7.2", peer_rank=1, by="ras", ranks_of=ranks_of)
    signal = Signal(t=0, kind="collective_error", job="j1")
    assert Cluster().engines["w1"].cluster.failed_peer(signal, payload) == node


def test_many_ranks_are_named_in_a_few_words() -> None:
    assert name_ranks(set(range(10_000)) - {77}) == "9999 ranks (0-76, 78-9999)"
    assert name_ranks(range(0, 10_000, 2)) == "5000 ranks (0, 2, 4, 6, ..)"


def test_a_hung_job_that_begins_to_save_is_not_said_to_move_again() -> None:
    cluster = standing()
    cluster.run(45)
    (hang,) = cluster.council.open.values()
    cluster.signal("phase", job="j1", rank=0, value="checkpoint")
    cluster.run(3)
    assert "resolved: a rank is active again, without a new step" in hang.explanation
