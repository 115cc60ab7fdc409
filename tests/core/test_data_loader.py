"""A stalled data loader of one rank is reported like a hang; a job may load data as a whole."""

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy


def training(step_s: float = 2.0, nodes: int = 9, **policy) -> Cluster:
    cluster = Cluster(small_fleet(nodes=nodes, gpus=2), Policy(mode="act", **policy), step_s=step_s)
    cluster.run(30)
    cluster.stepping = False
    return cluster


def phase(
    cluster: Cluster, value: str, rank: int | None = None, progress: int | None = None
) -> None:
    data = {"attempt": 1} | ({"progress": progress} if progress is not None else {})
    cluster.signal("phase", job="j1", value=value, rank=rank, data=data)


def reported(cluster: Cluster) -> list[tuple[str, str, object, object]]:
    return [
        (change.fault, change.response, change.subject.node, change.subject.rank)
        for change in cluster.changes("confirmed")
    ]


def test_pages_for_one_rank_without_data_after_a_few_steps() -> None:
    cluster = training()
    phase(cluster, "data", rank=7)
    cluster.run(28)
    assert reported(cluster) == []
    cluster.run(4)
    assert reported(cluster) == [("job.dataloader_stall", "page", "n4", 7)]
    assert {action.action for action in cluster.actions()} == {"page"}
    assert cluster.changes("confirmed")[0].culprit == "data"


def test_restarts_only_after_a_limit_that_the_site_has_set() -> None:
    cluster = training(data_seconds=601.0)
    phase(cluster, "data", rank=7)
    cluster.run(590)
    assert "restart" not in {action.action for action in cluster.actions()}
    cluster.run(20)
    assert [action.action for action in cluster.actions()].count("restart") == 1
    assert "quarantine" not in {action.action for action in cluster.actions()}


def test_names_the_node_if_several_of_its_ranks_wait_for_data() -> None:
    cluster = training()
    for rank in (6, 7):
        phase(cluster, "data", rank=rank)
    cluster.run(32)
    assert reported(cluster) == [("job.dataloader_stall", "page", "n4", 6)]


def test_job_that_loads_data_as_a_whole_has_the_limit_of_the_phase() -> None:
    for ranks in ([None], range(16), range(0, 16, 2)):
        cluster = training()
        for rank in ranks:
            phase(cluster, "data", rank=rank)
        cluster.run(120)
        assert reported(cluster) == [], ranks


def test_data_loader_that_makes_progress_is_not_stalled() -> None:
    cluster = training()
    for count in range(6):
        phase(cluster, "data", rank=7, progress=count)
        cluster.run(20)
    assert reported(cluster) == []


def test_rank_that_loaded_data_for_an_earlier_step_is_not_suspected() -> None:
    cluster = training()
    phase(cluster, "data", rank=7)
    cluster.stepping, cluster.next_step = True, cluster.now + 2.0
    cluster.run(10)
    cluster.stepping = False
    cluster.run(32)
    assert reported(cluster) == [("job.hang", "page", None, None)]


def test_limit_of_loading_does_not_apply_once_a_rank_has_gone_on() -> None:
    cluster = training()
    phase(cluster, "data", rank=7)
    cluster.run(1)
    phase(cluster, "train", rank=7)
    cluster.run(33)
    assert reported(cluster) == [("job.hang", "page", None, None)]


def test_rank_without_data_in_the_records_causes_no_quarantine() -> None:
    cluster = training()
    phase(cluster, "data", rank=7)
    for rank in range(16):
        data = {
            "attempt": 1,
            "dp": {"enqueued": 8 if rank == 7 else 9, "completed": 8, "op": "all_reduce"},
        }
        cluster.signal("flight_record", job="j1", rank=rank, data=data)
    cluster.run(60)
    assert reported(cluster) == [("job.dataloader_stall", "page", "n4", 7)]


def test_a_stalled_job_that_is_cancelled_is_not_said_to_move_again() -> None:
    cluster = training()
    phase(cluster, "data", rank=7)
    cluster.run(32)
    phase(cluster, "end", rank=7)
    cluster.run(2)
    (ended,) = cluster.changes("resolved")
    assert "it is ending" in ended.explanation
