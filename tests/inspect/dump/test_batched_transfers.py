"""Batches in flight records, written as PyTorch 2.14 writes them, read live and by `inspect`."""

import pickle
import random
from pathlib import Path
from typing import Any

import pytest
from inspect_cases import findings_of

from detectors.core.rules.analysis.collective_waits import head_of_chain
from detectors.inspect.context import make_context
from detectors.inspect.input.sources import Source
from outrider.parsers.dumps.flight import make_dump
from outrider.parsers.dumps.flight_progress import summarize
from outrider.signals import GroupRecord
from testbed.hangs.stalled_cluster import HANGS, PAUSES, draw_hang, draw_pause, play

Dump = dict[str, Any]


class Recorder:
    """The recorder of one of four ranks with one group."""

    def __init__(self, rank: int, *, timing: bool = False) -> None:
        self._rank = rank
        self._timing = timing
        self._entries: list[Dump] = []
        self._counts = {"collective_seq_id": 0, "p2p_seq_id": 0}
        self._status = dict.fromkeys(("enqueued", "started", "completed"), -1)

    def collective(self, state: str = "completed", name: str = "all_reduce") -> Recorder:
        self._counts["collective_seq_id"] += 1
        if name == "ALLGATHER_coalesced":
            self._add("_broadcast_oop")
        return self._work(name, state, "collective_seq_id")

    def single(self, peer: int, state: str = "completed") -> Recorder:
        self._counts["p2p_seq_id"] += 1
        return self._work(f"recv {self._rank}<-{peer}", state, "p2p_seq_id")

    def batch(self, *peers: int, state: str = "completed", reduces: bool = False) -> Recorder:
        self._counts["p2p_seq_id"] += 1
        for peer in peers:
            self._add(f"send {self._rank}->{peer}")
            self._add(f"recv {self._rank}<-{peer}")
        self._counts["collective_seq_id"] += reduces
        return self._work("coalesced", state, "p2p_seq_id")

    def _work(self, name: str, state: str, counter: str) -> Recorder:
        if state == "started" and not self._timing:
            state = "scheduled"
        self._add(name, state)
        number = self._status["enqueued"] = self._counts[counter]
        if self._timing and state != "scheduled":
            self._status["started"] = number
        if state == "completed":
            self._status["completed"] = number
        return self

    def _add(self, name: str, state: str = "scheduled") -> None:
        entry = {
            "record_id": len(self._entries),
            "pg_id": 0,
            "process_group": ("0", "default_pg"),
            "profiling_name": f"nccl:{name}",
            "is_p2p": name.startswith(("send", "recv")),
            "state": state,
            "retired": state == "completed",
        }
        self._entries.append(entry | self._counts)

    def dump(self, last: int = 2000, *, only_active: bool = False) -> Dump:
        return {
            "pg_config": {"0": {"desc": "default_pg", "ranks": "[0, 1, 2, 3]"}},
            "pg_status": {"0": {f"last_{k}_collective": v for k, v in self._status.items()}},
            "entries": [x for x in self._entries[-last:] if not (only_active and x["retired"])],
        }


def record(dump: Dump) -> GroupRecord:
    return summarize(make_dump(dump))["0"]


def pipeline(timing: bool) -> list[Recorder]:
    """Return four stages that have finished three steps. The inner ones have more batches."""
    stages = [Recorder(rank, timing=timing) for rank in range(4)]
    for _ in range(3):
        for rank, stage in enumerate(stages):
            for peer in {rank - 1, rank + 1} & {0, 1, 2, 3}:
                stage.batch(peer)
            stage.collective()
    return stages


def verdicts(folder: Path, dumps: list[Dump]) -> list[tuple[int | None, bool] | None]:
    """Return the rank that a witness and `inspect` name, and whether they blame its GPU."""
    records = {rank: summarize(make_dump(raw)) for rank, raw in enumerate(dumps)}
    head = head_of_chain(records, {}, len(dumps))
    sources = []
    for rank, raw in enumerate(dumps):
        (folder / f"rank_{rank}").write_bytes(pickle.dumps(raw))
        sources.append(Source(folder / f"rank_{rank}", file=f"rank_{rank}"))
    found = findings_of("dump", sources, make_context({}))
    return [
        (head.ranks[0], head.stuck) if head else None,
        (found[0].subject.rank, found[0].culprit == "gpu") if found else None,
    ]


@pytest.mark.parametrize("last", range(1, 13))
@pytest.mark.parametrize("timing", [False, True])
def test_finished_batches_leave_nothing_pending_wherever_the_buffer_begins(
    timing: bool, last: int
) -> None:
    found = record(pipeline(timing)[1].batch(0, 2).dump(last))
    assert not found.is_pending
    assert (found.enqueued, found.op) in [(None, None), (3, "all_reduce")]


@pytest.mark.parametrize(("state", "transferring"), [("scheduled", False), ("started", True)])
def test_an_unfinished_batch_names_its_peers_and_is_no_collective(
    state: str, transferring: bool
) -> None:
    found = record(pipeline(True)[1].batch(0, 2, state=state).dump())
    assert (found.peers, found.transferring) == ((0, 2), transferring)
    assert (found.enqueued, found.completed, found.op) == (3, 3, "all_reduce")


def test_a_finished_batch_does_not_finish_an_earlier_single_receive() -> None:
    assert record(Recorder(1).single(0, "scheduled").batch(2).dump()).peers == (0,)


def test_batches_with_collectives_count_as_collectives() -> None:
    stage = Recorder(1).collective(name="ALLGATHER_coalesced").batch(0, reduces=True)
    assert {call.state for call in make_dump(stage.dump()).calls} == {"completed"}
    found = record(stage.collective("scheduled", "coalesced").dump())
    assert (found.enqueued, found.completed, found.peers) == (3, 2, None)


def test_a_dump_of_active_entries_shows_only_unfinished_transfers() -> None:
    stage = pipeline(True)[1].batch(0)
    assert record(stage.dump(only_active=True)).peers is None
    assert record(stage.batch(2, state="started").dump(only_active=True)).peers == (2,)


@pytest.mark.parametrize("timing", [False, True])
def test_a_healthy_pipeline_has_no_culprit(tmp_path: Path, timing: bool) -> None:
    stages = pipeline(timing)
    stages[1].batch(2, state="started")
    stages[2].batch(1, state="started")
    assert verdicts(tmp_path, [stage.dump() for stage in stages]) == [None, None]


@pytest.mark.parametrize("waits_in", ["collective", "batch"])
@pytest.mark.parametrize("timing", [False, True])
def test_a_stage_that_pauses_is_named_and_its_gpu_is_not_blamed(
    tmp_path: Path, timing: bool, waits_in: str
) -> None:
    stages = pipeline(timing)
    for rank, peer in {0: 1, 1: 2, 3: 2}.items():
        if waits_in == "batch":
            stages[rank].batch(peer, state="started")
        else:
            stages[rank].collective("started")
    assert verdicts(tmp_path, [stage.dump() for stage in stages]) == [(2, False)] * 2


def test_a_gpu_that_does_not_start_its_batch_is_blamed(tmp_path: Path) -> None:
    stages = pipeline(True)
    for rank, peer in {0: 1, 1: 2, 2: 1, 3: 2}.items():
        stages[rank].batch(peer, state="scheduled" if rank == 2 else "started")
    assert verdicts(tmp_path, [stage.dump() for stage in stages]) == [(2, True)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("timing", [False, True])
def test_inspect_names_no_other_rank_of_a_simulated_pipeline(tmp_path: Path, timing: bool) -> None:
    rng = random.Random(1)
    for number in range(12):
        stall = draw_hang(rng, "pipeline", HANGS[number % 2])
        stall.job.run(stall.victim, stall.stop)
        dumps = [stall.job.dump(rank, timing=timing) for rank in range(len(stall.job.programs))]
        assert verdicts(tmp_path, dumps) == [(stall.victim, False)] * 2


def test_a_pause_of_a_timed_pipeline_costs_no_restart() -> None:
    rng = random.Random(1)
    stall = draw_pause(rng, "pipeline", PAUSES[2])
    outcome = play(stall, rng, timing=True)
    entries = stall.job.dump(0, timing=True)["entries"]
    assert {x["is_p2p"] for x in entries if x["profiling_name"] == "nccl:coalesced"} == {False}
    assert not outcome.restarted_early
    assert not outcome.quarantined
