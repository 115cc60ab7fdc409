"""Find the rank for which all others wait, from records of their collectives."""

import random

from detectors.core.rules.analysis.collective_waits import head_of_chain
from outrider.signals import GroupRecord


def layout(tensor: int, pipeline: int, data: int) -> tuple[int, dict[str, list[list[int]]]]:
    """Return the number of ranks, in the order tensor, data, pipeline, and their groups."""
    size = tensor * pipeline * data

    def rank(t: int, p: int, d: int) -> int:
        return (p * data + d) * tensor + t

    groups = {
        "tp": [
            [rank(t, p, d) for t in range(tensor)] for p in range(pipeline) for d in range(data)
        ],
        "dp": [
            [rank(t, p, d) for d in range(data)] for p in range(pipeline) for t in range(tensor)
        ],
        "pp": [
            [rank(t, p, d) for p in range(pipeline)] for d in range(data) for t in range(tensor)
        ],
    }
    return size, groups


def hang(
    size: int, groups: dict[str, list[list[int]]], culprit: int
) -> dict[int, dict[str, GroupRecord]]:
    """Return records of a hang: one rank misses a collective of its tensor group."""
    stuck = set(next(group for group in groups["tp"] if culprit in group))
    records: dict[int, dict[str, GroupRecord]] = {}
    for rank in range(size):
        tp = GroupRecord(enqueued=500, completed=500, op="all_reduce")
        dp = GroupRecord(enqueued=40, completed=39, op="reduce_scatter")
        if rank in stuck:
            dp = GroupRecord(enqueued=39, completed=39, op="reduce_scatter")
            if rank != culprit:
                tp = GroupRecord(enqueued=501, completed=500, op="all_reduce")
        records[rank] = {"tp": tp, "dp": dp}
    return records


def test_finds_the_missing_rank_among_16384() -> None:
    size, groups = layout(8, 16, 128)
    assert size == 16_384
    culprit = random.Random(7).randrange(size)
    assert head_of_chain(hang(size, groups, culprit), groups, size).ranks == (culprit,)


def test_rank_without_a_record_is_reported_as_missing() -> None:
    size, groups = layout(4, 2, 2)
    records = hang(size, groups, 5)
    del records[5]
    head = head_of_chain(records, groups, size)
    assert head is not None and head.ranks == (5,) and head.missing


def test_rank_in_another_collective_is_a_desync() -> None:
    records = {
        r: {"dp": GroupRecord(enqueued=9, completed=8, op="all_gather" if r == 2 else "all_reduce")}
        for r in range(8)
    }
    head = head_of_chain(records, {"dp": [list(range(8))]}, 8)
    assert head is not None and head.ranks == (2,) and head.desync


def test_suspects_no_rank_if_all_wait_in_the_same_collective() -> None:
    records = {r: {"dp": GroupRecord(enqueued=9, completed=8, op="all_reduce")} for r in range(8)}
    assert head_of_chain(records, {"dp": [list(range(8))]}, 8) is None
