"""The spool: order, restarts, bounds, and signals that do not fit."""

from pathlib import Path

import msgspec
import pytest

from collectors.agent.uplink import spool as module
from collectors.agent.uplink.spool import Spool, SpoolEntry
from outrider.signals import Signal


def make(
    folder: Path, witnesses: tuple[str, ...] = ("w1", "w2"), bytes_max: int = 1 << 20
) -> Spool:
    return Spool(folder, witnesses, node="n1", boot="b", start=1, bytes_max=bytes_max)


def close(spool: Spool) -> None:
    spool.close()
    spool._writer.join()  # however slow the disk is


def signal(number: int) -> Signal:
    return Signal(t=float(number), kind="step", value=number)


def values(entries: list[SpoolEntry]) -> list[int]:
    return [msgspec.msgpack.decode(entry.body, type=Signal).value for entry in entries]


def take(spool: Spool, witness: str, count: int = 500, size: int = 1 << 20) -> list[SpoolEntry]:
    """Return everything available; an empty answer skips a gap, so ask twice."""
    return spool.next_batch(
        witness, count_max=count, bytes_max=size, wait_seconds=0.0
    ) or spool.next_batch(witness, count_max=count, bytes_max=size, wait_seconds=0.0)


def test_each_witness_reads_in_order_at_its_own_pace(tmp_path: Path) -> None:
    spool = make(tmp_path)
    for number in range(10):
        spool.add(signal(number))
    first = take(spool, "w1", count=4)
    assert values(first) == [0, 1, 2, 3]
    spool.acknowledge("w1", first[-1].number)
    assert values(take(spool, "w1")) == [4, 5, 6, 7, 8, 9]
    assert values(take(spool, "w2")) == list(range(10))
    assert spool.waiting() == {"w1": 6, "w2": 10}


def test_unencodable_signal_does_not_block_others(tmp_path: Path) -> None:
    """Also while a witness is away, for which all signals are kept."""
    spool = make(tmp_path, ("away", "w"))
    for number in range(5):
        spool.add(signal(number))
        with pytest.raises(OverflowError):
            spool.add(signal(10**30))
        entries = take(spool, "w")
        assert values(entries) == [number]
        spool.acknowledge("w", entries[-1].number)


def test_limits_batch_size_but_never_returns_it_empty(tmp_path: Path) -> None:
    spool = make(tmp_path)
    spool.add(Signal(t=0.0, kind="kernel", text="x" * 10_000))
    spool.add(signal(1))
    assert len(take(spool, "w1", size=100)) == 1


def test_keeps_unacknowledged_signals_across_a_restart(tmp_path: Path) -> None:
    spool = make(tmp_path)
    names = [spool.add(signal(number)) for number in range(5)]
    spool.start()
    close(spool)
    again = make(tmp_path)
    entries = take(again, "w2")
    assert values(entries) == [0, 1, 2, 3, 4]
    name = again.add(signal(5))
    assert int(name.rpartition("/")[2]) > int(names[-1].rpartition("/")[2])
    again.acknowledge("w2", entries[-1].number)
    assert values(take(again, "w2")) == [5]


def test_numbers_increase_even_if_the_folder_is_lost(tmp_path: Path) -> None:
    """A witness drops numbers that it has seen in this boot, so they must not repeat."""
    before = make(tmp_path / "a").add(signal(0))
    after = make(tmp_path / "b").add(signal(1))
    assert int(after.rpartition("/")[2]) > int(before.rpartition("/")[2])


def test_reads_complete_entries_of_a_truncated_segment(tmp_path: Path) -> None:
    spool = make(tmp_path)
    for number in range(5):
        spool.add(signal(number))
    spool.start()
    close(spool)
    (segment,) = tmp_path.glob("*.signals")
    segment.write_bytes(segment.read_bytes()[:-3])
    assert values(take(make(tmp_path), "w1")) == [0, 1, 2, 3]


def test_drops_only_the_oldest_signals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MEMORY_SIGNALS_MAX", 3)
    spool = make(tmp_path)
    for number in range(10):
        spool.add(signal(number))
    assert values(take(spool, "w1")) == [7, 8, 9]
    assert spool.dropped == 7


def test_bounds_disk_usage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SEGMENT_BYTES", 200)
    spool = make(tmp_path, bytes_max=1_000)
    for number in range(200):
        entry = signal(number)
        spool.add(entry)
        with spool._changed:
            fresh = [entry for entry in spool._memory if entry.number > spool._stored]
        spool._write(fresh)
    spool._remove_segments(0)
    assert spool.disk_bytes() <= 1_200
    assert spool.dropped > 100
    assert sum(path.stat().st_size for path in tmp_path.glob("*.signals")) <= 1_200


def test_shortens_long_signals(tmp_path: Path) -> None:
    spool = make(tmp_path)
    spool.add(
        Signal(
            t=0.0,
            kind="flight_record",
            job="j",
            text="x" * 300_000,
            data={"attempt": 2, "big": "y" * 300_000},
        )
    )
    (entry,) = take(spool, "w1")
    kept = msgspec.msgpack.decode(entry.body, type=Signal)
    assert (kept.kind, kept.job, kept.data["attempt"]) == ("flight_record", "j", 2)
    assert len(entry.body) < 5_000


def test_removes_segments_after_acknowledgement(tmp_path: Path) -> None:
    spool = make(tmp_path, ("w1",))
    for number in range(5):
        spool.add(signal(number))
    spool.start()
    spool.acknowledge("w1", take(spool, "w1")[-1].number)
    close(spool)
    spool._remove_segments(spool._acknowledged["w1"])
    assert not list(tmp_path.glob("*.signals"))
