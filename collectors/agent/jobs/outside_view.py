"""Read the progress of the jobs that report none, and take their stacks on request.

A witness hears when a job begins or ceases to move. Reads of /proc may wait for a process whose
file system hangs, so they run in threads; all state belongs to the agent's loop.
"""

import contextlib
import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, Final

import msgspec

from collectors.agent.base.loop import EventLoop
from collectors.agent.jobs.job_motion import GpuPower, JobMotion
from collectors.agent.jobs.rank_work import INTERVAL_SECONDS_MIN, TreeCounters, read_trees
from collectors.agent.supervisor import CollectorState
from collectors.runtime.files import read_text
from collectors.runtime.tcp_traffic import TcpTraffic
from collectors.runtime.types import ChangeFilter, FoundRank
from outrider.model.job_keys import addresses, id_of, name_of
from outrider.signals import ActivityPayload, Signal, reported_key
lazy from collectors.agent.jobs import outside_stacks

READ_SECONDS: Final = 10.0
#: Counters of data that an RDMA port has moved -> their unit in bytes: InfiniBand and RoCE; EFA.
_RDMA_COUNTERS: Final = {
    "port_xmit_data": 4,
    **dict.fromkeys(("send_bytes", "rdma_write_bytes", "rdma_read_bytes"), 1),
}

type _Counters = dict[str, dict[str, int] | None]


@dataclass(slots=True)
class _Job:
    """A job's part on this node. `trees`: its processes after the last stacks."""

    motion: JobMotion
    ranks: list[FoundRank] = field(default_factory=list)
    gpu_of_rank: dict[int, str] = field(default_factory=dict)
    gpus: set[str] = field(default_factory=set)
    trees: dict[int, TreeCounters] = field(default_factory=dict)
    is_asked: bool = False


def read_counters(pids: Iterable[int], traffic: TcpTraffic | None) -> _Counters:
    """Return the bytes that processes have printed, and moved on their sockets; None: unknown."""
    log: dict[str, int] = {}
    sockets: dict[str, int] | None = None
    for pid in pids:
        # What the main thread writes is counted for a pipe or a file alike, and opens neither.
        fields = (read_text(f"/proc/{pid}/task/{pid}/io") or "").split()
        if fields[2:3] == ["wchar:"]:
            log[str(pid)] = int(fields[3])
        with contextlib.suppress(OSError):
            if traffic is not None and os.access(f"/proc/{pid}/fd", os.R_OK):
                sockets = (sockets or {}) | traffic.of(pid)
    return {"log": log or None, "sockets": sockets}


def take_stacks(
    ranks: Sequence[FoundRank], before: Mapping[int, TreeCounters], spinning: Sequence[int] = ()
) -> tuple[ActivityPayload, dict[int, TreeCounters]]:
    """Return where a node's ranks are and what they have done since `before`, and new counters."""
    pids = [pid for rank in ranks for pid in rank.workers or (rank.program,)]
    began_t = time.monotonic()
    first = read_trees(pids, began_t)
    payload, numbers = outside_stacks.read_stacks(ranks, first, spinning)
    time.sleep(max(0.0, began_t + INTERVAL_SECONDS_MIN - time.monotonic()))
    after = read_trees(pids, time.monotonic())
    outside_stacks.add_uses(
        payload, numbers, before if before.keys() == after.keys() else first, after
    )
    return payload, after


class OutsideView:
    """Runs in the agent's loop.

    Args:
        collectors: whose samples have the GPUs' and ports' readings.
        emit: called with each signal, as if it were a collector's.
        sample_seconds: how often those collectors renew their counters.
    """

    def __init__(
        self,
        loop: EventLoop,
        node: str,
        collectors: Mapping[str, CollectorState],
        emit: Callable[[Signal], Any],
        sample_seconds: float,
    ) -> None:
        self._loop = loop
        self._node = node
        self._collectors = collectors
        self._emit = emit
        self._sample_seconds = sample_seconds
        self._jobs: dict[str, _Job] = {}
        self._is_alone = False
        self._is_reading = False
        self._changes = ChangeFilter()

    def set_ranks(self, ranks: Sequence[FoundRank]) -> None:
        """Replace the ranks of this node. A job with other processes starts without a past."""
        found: dict[str, list[FoundRank]] = defaultdict(list)
        for rank in ranks:
            found[rank.job].append(rank)
        known, self._jobs = self._jobs, {}
        for key, own in found.items():
            if all(rank.program for rank in own):
                job = self._jobs[key] = known.get(key) or _Job(JobMotion(self._now()))
                if not {rank.program for rank in own} <= {rank.program for rank in job.ranks}:
                    job.motion = JobMotion(self._now())
                job.ranks = own
        self._is_alone = len(found) == 1
        self._changes.retain(set(self._jobs))

    def on_signal(self, signal: Signal) -> None:
        """Take a job's GPUs, or what NCCL's RAS says of it, from a collector's signal."""
        if (job := self._jobs.get(reported_key(signal))) is None:
            return
        if signal.kind == "rank_gpus":
            job.gpu_of_rank = dict(signal.data.get("uuids", ()))
            job.gpus = {*job.gpu_of_rank.values(), *signal.data.get("others", ())}
        elif signal.kind == "activity":
            job.motion.note("ras", "moving" if signal.value == "moving" else "still", self._now())

    def send_again(self) -> None:
        """Repeat the state of all jobs after the next reading."""
        self._changes.retain(set())

    def check(self) -> None:
        """Begin a reading; called every `READ_SECONDS`."""
        if not self._jobs or self._is_reading:
            return
        self._is_reading = True
        jobs = [
            (job, [pid for rank in job.ranks for pid in rank.processes])
            for job in self._jobs.values()
        ]

        def read() -> None:
            traffic = TcpTraffic()
            found = []
            try:
                for job, pids in jobs:
                    is_busy = job.motion.sources.get("power") == "moving"  # sockets cost most
                    found.append((job, read_counters(pids, None if is_busy else traffic)))
            finally:
                self._loop.post(partial(self._add_reading, found))

        threading.Thread(target=read, daemon=True).start()

    def _add_reading(self, found: list[tuple[_Job, _Counters]]) -> None:
        self._is_reading = False
        now = self._now()
        gpus: dict[str, dict[str, float]] = defaultdict(dict)
        rdma: dict[str, int] = {}
        for name in self._collectors.keys() & ("nvml", "ports"):
            state = self._collectors[name]
            is_fresh = state.good_at is not None and now - state.good_at < 2 * READ_SECONDS
            for sample in state.samples if is_fresh else ():
                labels = sample.labels
                if uuid := labels.get("uuid"):
                    gpus[uuid][sample.name.removeprefix("outrider_gpu_")] = sample.value
                elif unit := _RDMA_COUNTERS.get(labels.get("counter", "")):
                    key = "/".join(labels[part] for part in ("nic", "port", "counter"))
                    rdma[key] = unit * int(sample.value)
        for job, counters in found:
            processes = sum(len(rank.processes) for rank in job.ranks)
            for source, values in counters.items():
                job.motion.add_counters(source, values, now, processes)
            _add_gpus(
                job.motion, {uuid: gpus[uuid] for uuid in job.gpus}, now, self._sample_seconds
            )
            # The traffic of a port that jobs share is nobody's.
            own = rdma if rdma and self._is_alone else None
            job.motion.add_counters("rdma", own, now, sample_seconds=self._sample_seconds)
        for key, job in self._jobs.items():
            if self._changes.is_due(key, job.motion.verdict(now), now):
                self._send(key, job, ActivityPayload())

    def sample(self, ordered: str) -> int:
        """Take the stacks of the job that an order names, and return the number of its ranks."""
        jobs = {key: job for key, job in self._jobs.items() if addresses(ordered, key)}
        for key, job in jobs.items():
            if not job.is_asked:
                job.is_asked = True
                job.motion.sources.pop("ras", None)  # it is asked again
                is_still = all(tree.t > job.motion.moved_t for tree in job.trees.values())
                spinning = [n for n, uuid in job.gpu_of_rank.items() if uuid in job.motion.spinning]
                arguments = (key, job, job.trees if is_still else {}, spinning)
                threading.Thread(target=self._take, args=arguments, daemon=True).start()
        return sum(len(job.ranks) for job in jobs.values())

    def _take(
        self, key: str, job: _Job, before: dict[int, TreeCounters], spinning: list[int]
    ) -> None:
        try:
            payload, trees = take_stacks(job.ranks, before, spinning)
            self._loop.post(partial(self._answer, key, job, payload, trees))
        finally:
            self._loop.post(partial(setattr, job, "is_asked", False))

    def _answer(
        self, key: str, job: _Job, payload: ActivityPayload, trees: dict[int, TreeCounters]
    ) -> None:
        job.trees = trees
        if payload.uses:
            job.motion.note("files", "moving" if "io" in payload.uses else "still", self._now())
        self._changes.is_due(key, job.motion.verdict(self._now()), self._now())
        self._send(key, job, payload)

    def _send(self, key: str, job: _Job, payload: ActivityPayload) -> None:
        now, motion = self._now(), job.motion
        payload.launch = id_of(key)
        payload.sources = dict(motion.sources)
        payload.worked = motion.worked()
        payload.still_s = round(now - motion.moved_t, 1)
        fields = msgspec.to_builtins(payload).items()
        self._emit(
            Signal(
                t=now,
                kind="activity",
                node=self._node,
                job=name_of(key),
                source="agent",
                value=motion.verdict(now),
                data={name: value for name, value in fields if value or name == "hang_s"},
            )
        )

    def _now(self) -> float:
        return self._loop.clock.monotonic()


def _add_gpus(
    motion: JobMotion, gpus: Mapping[str, Mapping[str, float]], now: float, sample_seconds: float
) -> None:
    """Add the samples of a job's GPUs, by UUID and metric."""
    power = {
        uuid: GpuPower(
            100 * of["utilization_ratio"], of["power_watts"], of.get("power_limit_watts") or inf
        )
        for uuid, of in gpus.items()
        if of.keys() >= {"utilization_ratio", "power_watts"}
    }
    motion.add_power(power, now)
    name = "nvlink_sent_bytes_total"
    sent = {uuid: int(of[name]) for uuid, of in gpus.items() if name in of}
    motion.add_counters("nvlink", sent or None, now, sample_seconds=sample_seconds)
