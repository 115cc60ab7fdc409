"""Faults of storage, data and the application."""

import msgspec

from drills.simulate.cell import JOB
from drills.simulate.episode import Episode
from drills.simulate.faults.common import (
    NCCL_TIMEOUT_SECONDS,
    Victim,
    end_other_ranks,
    end_rank,
    fault_script,
    rank_of,
    record_fault,
    report_collective_timeouts,
    slow_down_rank,
)
from outrider.signals import GroupRecord


@fault_script("storage.hang")
def storage_hang(episode: Episode, victim: Victim, t: float) -> None:
    """Hang the shared file system: every node's test write, and the job in its next save."""
    record_fault(
        episode,
        "storage.hang",
        t,
        victim,
        location={"mount": "/data", "server": "fs1"},
        poisoned=True,
        nodes=tuple(episode.cell.members),
    )
    start = t + episode.uniform(5, 30)
    episode.send_direct(
        start, "phase", job=JOB, value="checkpoint", data={"attempt": episode.job.attempt}
    )
    episode.at(start, episode.job.hold, ("storage", ""))
    for node in episode.cell.members:
        for number in range(4):
            data = {
                "operation": "write",
                "seconds": 10.0 + 30 * number,
                "ok": False,
                "error": "deadline",
            }
            episode.send(
                t + episode.uniform(8, 12) + 30 * number,
                node,
                "storage",
                mount="/data",
                server="fs1",
                data=data,
                source="storage",
            )
    episode.extend(t + 240)


@fault_script("storage.full")
def storage_full(episode: Episode, victim: Victim, t: float) -> None:
    record_fault(
        episode,
        "storage.full",
        t,
        victim,
        accept=("job.snapshot_failed",),
        stops=False,
        location={"mount": "/data", "node": victim.node},
    )
    data = {"operation": "write", "seconds": 0.01, "ok": False, "error": "ENOSPC"}
    for number in range(3):
        episode.send(
            t + 10 * number + episode.uniform(0, 2),
            victim.node,
            "storage",
            mount="/data",
            data=data,
            source="storage",
        )


@fault_script("job.rank_exit")
def rank_exit(episode: Episode, victim: Victim, t: float) -> None:
    rank = rank_of(episode, victim)
    record_fault(
        episode,
        "job.rank_exit",
        t,
        victim,
        accept=("job.app_error",),
        location={"rank": rank, "node": victim.node},
    )
    end_rank(episode, victim, t, -11 if episode.rng.random() < 0.5 else 1)


@fault_script("job.app_error")
def app_error(episode: Episode, victim: Victim, t: float) -> None:
    """End all ranks within two seconds, as after a bug that every rank runs into."""
    record_fault(
        episode, "job.app_error", t, victim, accept=("job.rank_exit",), location={"job": JOB}
    )
    for rank in range(len(episode.cell.fleet.jobs[0].slots)):
        episode.rank_exit(t + episode.uniform(0, 2), rank, 1)


@fault_script("job.oom")
def oom(episode: Episode, victim: Victim, t: float) -> None:
    rank = rank_of(episode, victim)
    record_fault(
        episode,
        "job.oom",
        t,
        victim,
        accept=("job.rank_exit",),
        location={"rank": rank, "node": victim.node},
    )
    episode.send(
        t + 0.2,
        victim.node,
        "kernel",
        data={"event": "oom"},
        source="kmsg",
        text="Out of memory: Killed process 4242 (python) total-vm:98765432kB",
    )
    episode.rank_exit(t, rank, -9, "oom")
    end_other_ranks(episode, rank, t)


@fault_script("job.hang")
def hang(episode: Episode, victim: Victim, t: float) -> None:
    """Have one rank never enter a collective; no hardware signal explains it."""
    rank = rank_of(episode, victim)
    accept = ("job.desync", "job.dataloader_stall")
    record_fault(
        episode, "job.hang", t, victim, accept=accept, location={"rank": rank, "node": victim.node}
    )
    episode.at(t, episode.job.hold, ("app", ""))
    _send_flight_records(episode, rank, t + episode.uniform(30, 34))
    report_collective_timeouts(episode, t + NCCL_TIMEOUT_SECONDS)
    episode.extend(t + NCCL_TIMEOUT_SECONDS + 60)


def _send_flight_records(episode: Episode, missing: int, t: float) -> None:
    """Send every rank's flight record; `missing` has not enqueued what its group waits for."""
    job = episode.cell.fleet.jobs[0]
    for rank, (node, _) in enumerate(job.slots):
        same_group = missing in next(group for group in job.groups["dp"] if rank in group)
        behind = 1 if rank == missing else 0
        last = 500 - behind
        groups = {
            "dp": _all_reduces(last, last, 499) if same_group else _all_reduces(500, 500, 500),
            "tp": _all_reduces(9_000 if behind else 9_001, 9_000, 9_000),
        }
        episode.send(
            t + episode.uniform(0, 1),
            node,
            "flight_record",
            job=JOB,
            rank=rank,
            data={"attempt": episode.job.attempt, **msgspec.to_builtins(groups)},
            source="flight",
        )


def _all_reduces(enqueued: int, started: int, completed: int) -> GroupRecord:
    return GroupRecord(enqueued=enqueued, started=started, completed=completed, op="ALLREDUCE")


@fault_script("job.dataloader_stall")
def dataloader_stall(episode: Episode, victim: Victim, t: float) -> None:
    rank = rank_of(episode, victim)
    record_fault(
        episode,
        "job.dataloader_stall",
        t,
        victim,
        accept=("job.hang",),
        location={"rank": rank, "node": victim.node},
    )
    episode.at(t, episode.job.hold, ("app", ""))
    episode.send(
        t,
        victim.node,
        "phase",
        job=JOB,
        rank=rank,
        value="data",
        data={"attempt": episode.job.attempt, "progress": 17},
        source="sdk",
    )
    report_collective_timeouts(episode, t + NCCL_TIMEOUT_SECONDS)
    episode.extend(t + NCCL_TIMEOUT_SECONDS + 60)


@fault_script("job.straggler")
def straggler(episode: Episode, victim: Victim, t: float) -> None:
    """Have one rank compute 1.3 times as long as the others; no hardware signal explains it."""
    rank = rank_of(episode, victim)
    accept = ("gpu.slow", "gpu.thermal")
    record_fault(
        episode,
        "job.straggler",
        t,
        victim,
        accept=accept,
        stops=False,
        location={"rank": rank, "node": victim.node},
    )
    episode.at(t, slow_down_rank, episode, rank, 1.3)


@fault_script("job.loss_nan")
def loss_nan(episode: Episode, victim: Victim, t: float) -> None:
    record_fault(
        episode,
        "job.loss_nan",
        t,
        victim,
        accept=("job.loss_spike",),
        stops=False,
        location={"job": JOB},
        poisoned=True,
    )

    def spoil() -> None:
        episode.job.step_data = lambda _step: {"loss": float("nan"), "grad_norm": float("nan")}

    episode.at(t, spoil)


@fault_script("job.loss_spike")
def loss_spike(episode: Episode, victim: Victim, t: float) -> None:
    record_fault(
        episode,
        "job.loss_spike",
        t,
        victim,
        accept=("job.loss_nan",),
        stops=False,
        location={"job": JOB},
    )

    def spoil() -> None:
        episode.job.step_data = lambda step: {
            "loss": 9.0 - 0.4 * (step % 7),
            "grad_norm": 55.0 + step % 5,
        }

    episode.at(t, spoil)
