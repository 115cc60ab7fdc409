"""A GPU's fault names the rank that trains on it, whatever that rank's LOCAL_RANK is."""

import msgspec
import pytest

from drills.harness.core_cluster import Cluster, small_fleet


def half_of_each_node(uuids: bool) -> Cluster:
    """Return a job on GPUs 4 to 7 whose slots are its local ranks."""
    fleet = small_fleet(gpus=8)
    job = small_fleet(gpus=4).jobs[0]
    cluster = Cluster(msgspec.structs.replace(fleet, jobs=(job,)))
    if uuids:
        pairs = [(rank, f"GPU-{rank}") for rank in range(4, 8)]
        cluster.signal("rank_gpus", node="n2", job="j1", data={"uuids": pairs})
    for gpu in range(8):
        cluster.signal("gpu_state", node="n2", gpu=gpu, uuid=f"GPU-{gpu}", data={"temp_c": 40})
    cluster.run(5)
    return cluster


@pytest.mark.parametrize(
    ("uuids", "gpu", "rank"), [(True, 5, 5), (True, 1, None), (False, 5, None), (False, 1, None)]
)
def test_an_xid_names_a_rank_only_where_its_gpu_is_known(uuids: bool, gpu: int, rank) -> None:
    cluster = half_of_each_node(uuids)
    cluster.signal("xid", node="n2", gpu=gpu, value=79, source="kmsg", data={"boot": "b"})
    cluster.run(10)
    assert cluster.changes("confirmed")[0].subject.rank == rank


@pytest.mark.parametrize(("uuids", "names"), [(True, (6, "GPU-6")), (False, (None, None))])
def test_a_hung_rank_is_shown_with_its_own_gpu(uuids: bool, names: tuple) -> None:
    cluster = half_of_each_node(uuids)
    cluster.stepping = False
    cluster.signal("kernel", node="n2", job="j1", rank=6, data={"event": "process_stopped"})
    cluster.run(32)
    subject = cluster.changes("confirmed")[0].subject
    assert (subject.rank, subject.gpu, subject.uuid) == (6, *names)


@pytest.mark.parametrize(
    ("gpu", "status", "is_replaced"),
    [
        (5, {"error": "reset_required"}, True),
        (5, {"fabric": ["route_unhealthy"]}, True),
        (5, {"fabric": ["degraded_bandwidth"]}, False),
        (5, {"fabric": ["no_partition", "manager_disconnected"]}, False),
        (1, {"error": "reset_required"}, False),
    ],
)
def test_a_stall_confirms_its_own_gpu_that_cannot_work(
    gpu: int, status: dict, is_replaced: bool
) -> None:
    cluster = half_of_each_node(uuids=True)
    cluster.stepping = False
    for _ in range(4):
        cluster.signal("gpu_state", node="n2", gpu=gpu, source="nvml", data=status)
        cluster.run(10)
    assert ("quarantine" in {action.action for action in cluster.actions()}) is is_replaced
