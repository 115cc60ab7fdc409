"""The arithmetic of another number of ranks, and what fixes a job's size."""

import itertools
import math

import pytest

from outrider.sdk.restore.old_shards import old_slots, overlapping_slots
from outrider.snapshots import fixed_size, replicas
from outrider.snapshots.errors import SnapshotError


def test_the_new_ranks_check_every_old_slot_and_each_only_its_share():
    for old, new in itertools.product((*range(1, 13), 10_000), repeat=2):
        shares = [old_slots(slot, new, old) for slot in range(new)]
        assert set().union(*shares) == set(range(old))
        assert all(1 <= len(share) <= old // new + 2 for share in shares)


def test_a_new_part_is_read_from_the_old_parts_that_overlap_it():
    for rows, old in itertools.product(range(1, 12), range(1, 7)):
        chunk = math.ceil(rows / old)
        for start, stop in itertools.combinations(range(rows + 1), 2):
            slots = overlapping_slots((3, rows), (3, chunk), (0, start), (3, stop - start))
            assert set(slots) == {row // chunk for row in range(start, stop)}


@pytest.mark.parametrize(
    ("descriptions", "why"),
    [
        ([{"data": "a"}] * 3, ""),
        ([{"data": "a"}, {"data": "a"}, {"data": "b"}], "`data` differs between the ranks"),
        ([{}, {"extra/a/b": "a"}], "`extra` (a: b) differs between the ranks"),
        ([{fixed_size.STREAM: ""}] * 2, fixed_size.explain(fixed_size.STREAM)),
    ],
)
def test_the_ranks_records_show_why_their_number_is_fixed(tmp_path, descriptions, why):
    for slot, description in enumerate(descriptions):
        info = replicas.RankInfo(described={3: description, 7: {"data": str(slot)}})
        replicas.record(tmp_path, slot, replicas.StateRecord(3, "same"), info)
    assert replicas.compare(tmp_path, len(descriptions)).why_fixed_size == why


def test_the_record_is_read_back_removed_and_never_guessed(tmp_path):
    for size in (fixed_size.FixedSize(8, "why"), None):
        fixed_size.write_fixed_size(tmp_path, size)
        assert fixed_size.read_fixed_size(tmp_path) == size
    (tmp_path / fixed_size.NAME).write_text('{"format": 2, "world": 8, "reason": ""}')
    with pytest.raises(SnapshotError, match="format 2"):
        fixed_size.read_fixed_size(tmp_path)
