"""Every fault class of jobs and of the monitoring itself can be raised live: one sequence each."""

from collections.abc import Callable

import pytest
from rerun_job import ReplayedJob

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from testbed.hangs.plain_job import UPLOAD, PlainJob


def train(cluster: Cluster, losses: list[float], first: int = 0, **data: object) -> None:
    """Report one step for each loss."""
    cluster.stepping = False
    for number, loss in enumerate(losses, first):
        figures = {"attempt": 1, "step_s": 0.5, "loss": loss, **data}
        cluster.signal("step", job="j1", value=number, data=figures)
        cluster.run(0.1)


def usual(count: int, level: float = 2.5) -> list[float]:
    return [level + (number * 7 % 5) / 200 for number in range(count)]


def rank_exit(cluster: Cluster) -> None:
    cluster.signal("process_exit", job="j1", rank=2, value=1, data={"attempt": 1})


def hang(cluster: Cluster) -> None:
    cluster.stepping = False
    cluster.run(40)


def desync(cluster: Cluster) -> None:
    cluster.stepping = False
    for rank in range(8):
        record = {"enqueued": 9, "completed": 8, "op": "all_gather" if rank == 5 else "all_reduce"}
        cluster.signal("flight_record", job="j1", rank=rank, data={"attempt": 1, "dp": record})
    cluster.run(40)


def straggler(cluster: Cluster) -> None:
    cluster.stepping = False
    for number in range(100, 110):
        for rank in range(8):
            compute = 5.2 if rank == 5 else 3.6
            data = {"attempt": 1, "step_s": 5.3, "compute_s": compute, "wait_s": 5.3 - compute}
            cluster.signal("step", job="j1", rank=rank, value=number, data=data)
        cluster.run(1)


def out_of_memory(cluster: Cluster) -> None:
    data = {"attempt": 1, "reason": "oom"}
    cluster.signal("process_exit", job="j1", rank=2, value=-9, data=data)


def app_error(cluster: Cluster) -> None:
    cluster.signal("xid", node="n2", value=31, data={"pci": "0000:3b:00"})
    cluster.run(5)


def loss_nan(cluster: Cluster) -> None:
    train(cluster, [*usual(5), float("nan")], first=100)


def loss_spike(cluster: Cluster) -> None:
    train(cluster, [*usual(30), 9.0], first=100)


def loss_stagnant(cluster: Cluster) -> None:
    train(cluster, [*usual(20), *[2.48123] * 8], first=100)


def dataloader_stall(cluster: Cluster) -> None:
    cluster.stepping = False
    cluster.signal("phase", job="j1", rank=5, value="data", data={"attempt": 1})
    cluster.run(40)


def resume_mismatch(cluster: Cluster) -> None:
    for state, cursor in (("committed", 4000), ("restored", 0)):
        data = {"state": state, "data_cursor": cursor}
        cluster.signal("snapshot", job="j1", value=100, data=data)


def snapshot_failed(cluster: Cluster) -> None:
    data = {"state": "failed", "cause": "periodic"}
    cluster.signal("snapshot", job="j1", value=100, data=data, text="disk quota exceeded")


def steps_lost(cluster: Cluster) -> None:
    data = {"state": "lost", "steps": 7}
    cluster.signal("snapshot", job="j1", rank=0, value=100, data=data, text="7 steps are lost")


def copies_missing(cluster: Cluster) -> None:
    data = {"state": "not_copied"}
    cluster.signal("snapshot", job="j1", rank=0, value=100, data=data, text="no room")


def planned_stop(cluster: Cluster) -> None:
    data = {"attempt": 1, "reason": "time_limit"}
    cluster.signal("process_exit", job="j1", rank=0, value=-15, data=data)


def start_failed(cluster: Cluster) -> None:
    data = {"attempt": 1, "reason": "start_failed"}
    cluster.signal("process_exit", job="j1", rank=0, value=1, data=data)


def witness_lost(cluster: Cluster) -> None:
    cluster.signal("witness", witness="w3", data={"up": False})


def blind(cluster: Cluster) -> None:
    for number in range(1, 9, 2):
        cluster.silence(f"n{number}")
    cluster.run(20)


def standing(cluster: Cluster) -> None:
    cluster.kill(0)
    cluster.run(1)
    (cause,) = cluster.council.open
    cluster.command("false_alarm", cause)
    cluster.out.clear()
    cluster.run(15)


def gpus_idle(cluster: Cluster) -> None:
    PlainJob(cluster).stall(105, {1: UPLOAD})


SEQUENCES: dict[str, Callable[[Cluster], None]] = {
    "job.rank_exit": rank_exit,
    "job.hang": hang,
    "job.gpus_idle": gpus_idle,
    "job.standing": standing,
    "job.desync": desync,
    "job.straggler": straggler,
    "job.oom": out_of_memory,
    "job.app_error": app_error,
    "job.loss_nan": loss_nan,
    "job.loss_spike": loss_spike,
    "job.loss_stagnant": loss_stagnant,
    "job.dataloader_stall": dataloader_stall,
    "job.resume_mismatch": resume_mismatch,
    "job.snapshot_failed": snapshot_failed,
    "job.steps_lost": steps_lost,
    "job.copies_missing": copies_missing,
    "job.planned_stop": planned_stop,
    "job.start_failed": start_failed,
    "monitor.witness_lost": witness_lost,
    "monitor.blind": blind,
}


def test_covers_every_class() -> None:
    of_jobs = {name for name in FAULTS if name.startswith(("job.", "monitor."))}
    assert {*SEQUENCES, "job.bad_batch"} == of_jobs


def test_a_bad_batch_is_confirmed_live_after_its_replay() -> None:
    job = ReplayedJob(Policy(mode="act", verdict_by_replay=True), can_skip=False)
    job.spoil(by_gpu=False)
    job.train(60)
    assert job.cluster.confirmed()[-1] == "job.bad_batch"


@pytest.mark.parametrize("fault", SEQUENCES)
def test_fault_is_confirmed_live(fault: str) -> None:
    cluster = Cluster(fleet=small_fleet(nodes=9, gpus=1))
    cluster.run(12)
    SEQUENCES[fault](cluster)
    cluster.run(1)
    if FAULTS[fault].response == "ignore":  # witnesses agree on it, and no incident is opened
        suspected = [
            suspicion.fault for suspicion in cluster.engines["w1"].suspicions.by_key.values()
        ]
        assert (cluster.changes(), suspected) == ([], [fault])
    else:
        assert cluster.confirmed() == [fault]


def test_a_rank_that_finds_another_loss_after_a_restore_raises_an_incident() -> None:
    cluster = Cluster()
    cluster.run(1)
    cluster.signal("snapshot", job="j1", value=9, data={"state": "mismatch"}, text="another loss")
    cluster.run(1)
    assert cluster.confirmed() == ["job.resume_mismatch"]


@pytest.mark.parametrize(
    ("step", "cause", "reason", "response"),
    [
        (101, "emergency", "unknown_replica", "watch"),
        (102, "emergency", "unknown_replica", "page"),
        (101, "periodic", "unknown_replica", "page"),
        (101, "emergency", None, "page"),
    ],
)
def test_only_the_missing_record_of_the_first_step_pages_nobody(step, cause, reason, response):
    cluster = Cluster()
    cluster.run(1)
    cluster.signal("snapshot", job="j1", value=100, data={"state": "restored", "attempt": 1})
    failed = {"state": "failed", "attempt": 1, "cause": cause, "reason": reason}
    cluster.signal("snapshot", job="j1", value=step, data=failed)
    found = [(change.fault, change.response) for change in cluster.changes("confirmed")]
    assert found == [("job.snapshot_failed", response)]


def test_a_job_without_snapshots_has_no_failed_one() -> None:
    cluster = Cluster()
    cluster.run(1)
    data = {"state": "failed", "cause": "emergency"}
    cluster.signal("snapshot", job="j1", value=100, data=data, text="OUTRIDER_SNAPSHOTS is not set")
    cluster.run(5)
    assert not cluster.changes()


def test_snapshot_failure_names_the_reason_of_the_sdk() -> None:
    cluster = Cluster()
    cluster.run(1)
    snapshot_failed(cluster)
    assert "disk quota exceeded" in cluster.changes("confirmed")[0].explanation
