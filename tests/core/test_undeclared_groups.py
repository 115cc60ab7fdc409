"""Members of process groups that a job has not declared are inferred from their size."""

import pytest

from detectors.core.rules.analysis.collective_waits import head_of_chain
from outrider.signals import GroupRecord

IDLE = GroupRecord(enqueued=3, started=3, completed=3, size=8)


def waiting(number: int, size: int) -> dict[str, GroupRecord]:
    record = GroupRecord(enqueued=number, started=number, completed=number - 1, size=size)
    return {"0": IDLE, "1": record}


def test_names_the_rank_that_never_used_a_group_of_all() -> None:
    records = dict.fromkeys(range(8), waiting(1, 8)) | {2: {"0": IDLE}}
    assert "rank 2 " in str(head_of_chain(records, {}, 8))


@pytest.mark.parametrize(("number", "is_blamed"), [(1, False), (5, True)])
def test_silent_rank_is_a_member_only_if_no_other_can_be(number: int, is_blamed: bool) -> None:
    records = {rank: {"0": IDLE} for rank in range(7)} | {0: waiting(number, 2)}
    assert ("rank 7" in str(head_of_chain(records, {}, 8))) is is_blamed
