"""The progress page and the copy area: readers get complete data or none."""

import math
import os
import random
import struct
import threading

import pytest

from outrider.protocol import area, cells, progress_page
from outrider.protocol.area import CopyArea, Label


@pytest.fixture
def path(tmp_path):
    target = tmp_path / "progress"
    progress_page.create(target, attempt=3, slot=2)
    return target


def test_a_new_page_reads_as_unknown(path):
    reader = progress_page.ProgressReader(progress_page.open_progress_page(path))
    assert (reader.attempt, reader.slot) == (3, 2)
    assert reader.side() == cells.SideCell()
    cell = reader.trainer()
    assert (cell.step, cell.open, cell.phase) == (-1, -1, "init")
    assert cell.loss is None


def test_reads_a_step_in_flight_and_then_finished(path):
    writer, reader = (
        progress_page.ProgressWriter(progress_page.open_progress_page(path)),
        progress_page.ProgressReader(progress_page.open_progress_page(path)),
    )
    writer.set_phase("train", 5)
    writer.begin(7, 100)
    writer.begin_update()
    cell = reader.trainer()
    assert (cell.open, cell.open_begin_ns, cell.step, cell.motion & 1, cell.phase) == (
        7,
        100,
        -1,
        1,
        "train",
    )
    writer.end(7, 100, 200, (1.5, 0.5, 0.1, 512.0, 0.01, math.nan, math.nan), nans=1 << 5)
    cell = reader.trainer()
    assert (cell.open, cell.step, cell.begin_ns, cell.end_ns, cell.motion & 1) == (
        -1,
        7,
        100,
        200,
        0,
    )
    assert (cell.loss, cell.tokens, cell.wait_s) == (1.5, 512.0, None) and math.isnan(
        cell.compute_s
    )


def test_a_cell_whose_writer_died_while_writing_reads_as_unknown(path):
    memory = progress_page.open_progress_page(path)
    struct.pack_into("<Q", memory, progress_page.TRAINER_AT, 41)
    assert progress_page.ProgressReader(memory).trainer() is None


def test_invalid_codes_read_as_unknown(path):
    memory = progress_page.open_progress_page(path)
    memory[progress_page.TRAINER_AT : progress_page.COMMAND_AT] = b"\xfe" * (
        progress_page.COMMAND_AT - progress_page.TRAINER_AT
    )
    assert progress_page.ProgressReader(memory).trainer() is None
    assert progress_page.ProgressReader(memory).side() is None


def test_a_command_arrives_once_with_its_ranks(path):
    agent, side = (
        progress_page.CommandWriter(progress_page.open_progress_page(path)),
        progress_page.SideWriter(progress_page.open_progress_page(path)),
    )
    assert side.command(0) is None
    number = agent.write(
        "publish", step=41, fence=7, deadline_ns=9, incident="ab12", ranks=[0, 3, 9000]
    )
    command = side.command(0)
    assert command == cells.CommandCell(
        number=number,
        command="publish",
        step=41,
        fence=7,
        deadline_ns=9,
        incident="ab12",
        ranks=(0, 3, 9000),
    )
    assert side.command(number) is None


def test_a_new_agent_continues_the_command_numbers(path):
    progress_page.CommandWriter(progress_page.open_progress_page(path)).write("copy")
    assert progress_page.CommandWriter(progress_page.open_progress_page(path)).write("drop") == 2


def test_ignores_a_damaged_command(path):
    memory = progress_page.open_progress_page(path)
    progress_page.CommandWriter(memory).write("exit", fence=3)
    memory[progress_page.COMMAND_AT + 24] ^= 1
    assert progress_page.SideWriter(memory).command(0) is None


@pytest.mark.parametrize("world", [16_384, 16_385, 40_000, 100_000])
def test_a_command_names_the_survivors_of_a_large_job_and_packs_them_once(path, world):
    lost_nodes = set(random.Random(1).sample(range(world // 8), 1000))
    ranks = tuple(rank for rank in range(world) if rank // 8 not in lost_nodes)
    memory = progress_page.open_progress_page(path)
    progress_page._pack_ranks.cache_clear()
    for _ in range(8):
        progress_page.CommandWriter(memory).write("publish", ranks=ranks)
    assert progress_page.SideWriter(memory).command(0).ranks == ranks
    assert progress_page.can_name(ranks) and progress_page._pack_ranks.cache_info().misses == 1
    # With any other count, a released SDK would read the compressed bytes as a bitmap.
    (count,) = struct.unpack_from("<I", memory, progress_page.COMMAND_AT + 20)
    assert count == (0 if world > progress_page.RANKS_MAX else len(ranks))


@pytest.mark.parametrize(
    "ranks", [(0, -1), (0, 1 << 60), tuple(random.Random(1).sample(range(100_000), 50_000))]
)
def test_ranks_without_room_in_a_command_mean_every_rank(path, ranks):
    memory = progress_page.open_progress_page(path)
    progress_page.CommandWriter(memory).write("publish", ranks=ranks)
    assert not progress_page.can_name(ranks)
    assert progress_page.SideWriter(memory).command(0).ranks == ()


def test_moving_to_another_page_keeps_the_state(path):
    writer = progress_page.ProgressWriter(progress_page.private_progress_page())
    writer.set_phase("train", 5)
    writer.end(4, 1, 2, (math.nan,) * 7, nans=1)
    memory = progress_page.open_progress_page(path)
    writer.move_to(memory)
    cell = progress_page.ProgressReader(memory).trainer()
    assert cell.step == 4 and math.isnan(cell.loss)


def test_a_page_created_again_is_another_inode(path):
    before = os.stat(path).st_ino
    old = progress_page.open_progress_page(path)
    progress_page.create(path, attempt=4, slot=2)
    assert os.stat(path).st_ino != before
    progress_page.ProgressWriter(old).end(99, 1, 2, (0.0,) * 7)
    assert progress_page.ProgressReader(progress_page.open_progress_page(path)).trainer().step == -1


def test_refuses_a_file_that_is_not_a_page(tmp_path):
    (tmp_path / "x").write_bytes(b"\0" * progress_page.PAGE_BYTES)
    with pytest.raises(ValueError, match="not a progress page"):
        progress_page.open_progress_page(tmp_path / "x")


def test_readers_never_see_two_steps_mixed(path):
    memory, done = progress_page.open_progress_page(path), threading.Event()

    def write() -> None:
        writer = progress_page.ProgressWriter(memory)
        for step in range(20_000):
            writer.end(step, step, step, (float(step),) * 7)
        done.set()

    thread = threading.Thread(target=write)
    thread.start()
    reader = progress_page.ProgressReader(progress_page.open_progress_page(path))
    while not done.is_set():
        cell = reader.trainer()
        if cell is not None and cell.step >= 0:
            assert cell.step == cell.begin_ns == cell.end_ns == cell.loss
    thread.join()


def test_finds_the_newest_complete_copy_in_either_half(tmp_path):
    area.create(tmp_path / "copy", copy_bytes=5000)
    mine, agent = CopyArea.open(tmp_path / "copy"), CopyArea.open(tmp_path / "copy")
    assert (agent.whole(), agent.steps(), agent.spare()) == ([], (-1, -1), 0)
    mine.set_label(Label(half=0, state="whole", step=4, length=7, cause="stall"))
    mine.set_label(Label(half=1, state="writing", step=5, length=7))
    assert [label.step for label in agent.whole()] == [4]
    assert agent.spare() == 1
    mine.set_label(Label(half=1, state="whole", step=5, length=7))
    assert [label.step for label in agent.whole()] == [5, 4]
    assert len(agent.view(agent.whole()[0])) == 7
    mine.drop()
    assert agent.whole() == []


def test_a_damaged_label_reads_as_empty(tmp_path):
    area.create(tmp_path / "copy", copy_bytes=100)
    mine = CopyArea.open(tmp_path / "copy")
    mine.set_label(Label(half=0, state="whole", step=4, length=7))
    mine.memory[80] ^= 255
    assert mine.whole() == []
