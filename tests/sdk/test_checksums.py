"""A checksum sees each byte of a tensor, and its place."""

import pytest
import torch

from outrider.sdk.state.checksums import checksums


@pytest.mark.parametrize(
    "dtype", [torch.bool, torch.bfloat16, torch.float32, torch.int64, torch.complex128]
)
def test_one_value_changes_the_checksum_wherever_it_is(dtype):
    table = torch.zeros((1 << 20) + 3, dtype=dtype)
    found = {tuple(checksums([table]).tolist())}
    places = (0, 1, 255, 77_777, 1 << 20, -1)
    for place in places:
        table[place] = 1
        found.add(tuple(checksums([table]).tolist()))
        table[place] = 0
    assert len(found) == len(places) + 1


def test_the_layout_in_memory_does_not_count():
    table = torch.arange(35.0).view(5, 7)
    views = [table.T, table[:, 2], table[1:2, 3], table[2, 2], table[0, 0].expand(4)]
    copies = [torch.tensor(view.tolist()) for view in views]
    assert checksums(views).equal(checksums(copies))


@pytest.mark.parametrize("distance", [1, 1021, 1024, 1021 * 512])
def test_a_value_that_has_moved_changes_the_checksum(distance):
    first, second = torch.zeros(2, 1 << 20)
    first[7] = second[7 + distance] = 1
    assert not checksums([first]).equal(checksums([second]))
