"""The kernel log: no duplicates, gaps, rate limits. Lines have the format of /dev/kmsg."""

import select
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from collectors.kmsg import Kmsg
from collectors.runtime.gpu_inventory import GpuInventory, InstalledGpu
from collectors.runtime.types import CallTracker, CollectorContext, CollectorError, Readings
from outrider.config.collectors import CollectorsSection
from outrider.signals import Signal

XID = "NVRM: Xid (PCI:0000:3b:00): {code}, pid=4242, name=python, GPU has fallen off the bus."


class Log:
    """A file that replaces /dev/kmsg, and a collector on it."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "kmsg"
        self.state = folder / "state"
        self.state.mkdir()
        self.path.touch()
        self.number = 0
        self.collector = self.start()

    def start(self, boot: str = "b1") -> Kmsg:
        section = CollectorsSection(kmsg_path=str(self.path))
        if hasattr(self, "collector"):
            self.collector.close()
        context = CollectorContext(node="n1", boot=boot, state_dir=str(self.state), section=section)
        self.collector = Kmsg(context, CallTracker())
        return self.collector

    def write(self, text: str, *, priority: int = 3, seconds: float = 99.0) -> None:
        self.number += 1
        with open(self.path, "a", encoding="utf-8") as file:
            file.write(f"{priority},{self.number},{int(seconds * 1e6)},-;{text}\n")

    def read(self, now: float = 100.0) -> list[Signal]:
        assert self.collector.supported() is None
        outcome = self.collector.read(now)
        self.collector.on_delivered()
        assert isinstance(outcome, Readings)
        self.samples = {(s.name, *s.labels.values()): s.value for s in outcome.samples or []}
        return outcome.signals


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    made = Log(tmp_path)
    yield made
    made.collector.close()


def test_adds_gpu_identity_to_an_xid(log: Log) -> None:
    GpuInventory(str(log.state)).update([InstalledGpu(gpu=3, uuid="GPU-abc", pci="0000:3b:00")])
    log.write("usb 1-1: new device")
    log.write(XID.format(code=79))
    (signal,) = log.read()
    assert (signal.kind, signal.value, signal.pci, signal.gpu, signal.uuid) == (
        "xid",
        79,
        "0000:3b:00",
        3,
        "GPU-abc",
    )
    assert (signal.node, signal.source, signal.data["boot"], signal.data["sequence"]) == (
        "n1",
        "kmsg",
        "b1",
        2,
    )
    assert "observed_s" not in signal.data
    assert log.samples["outrider_gpu_xid_errors_total", "0000:3b:00", "79"] == 1.0
    assert log.samples["outrider_kernel_log_lines_total",] == 2.0


def test_reports_earlier_messages_with_their_time(log: Log) -> None:
    log.write(XID.format(code=79), seconds=12.0)
    (signal,) = log.read(now=100.0)
    assert signal.t == 100.0 and signal.data["observed_s"] == 12.0


def test_continues_at_the_cursor_after_a_restart(log: Log) -> None:
    log.write(XID.format(code=79))
    assert len(log.read()) == 1
    log.start()
    log.write(XID.format(code=48))
    assert [signal.value for signal in log.read()] == [48]


def test_starts_from_the_beginning_in_another_boot(log: Log) -> None:
    log.write(XID.format(code=79))
    log.read()
    log.start(boot="b2")
    assert [signal.value for signal in log.read()] == [79]


def test_repeats_signals_that_were_not_delivered(log: Log) -> None:
    log.write(XID.format(code=79))
    assert log.collector.supported() is None
    log.collector.read(100.0)  # the child dies before it could send
    log.start()
    assert [signal.value for signal in log.read()] == [79]


def test_counts_gaps_in_sequence_numbers(log: Log) -> None:
    log.write("one")
    log.number += 41
    log.write("two")
    log.read()
    assert log.samples["outrider_kernel_log_gaps_total",] == 41.0


def test_limits_a_flood_and_reports_its_count(log: Log) -> None:
    signals = []
    for turn in range(20):
        for _ in range(500):
            log.write(XID.format(code=31))
        signals += log.read(now=100.0 + turn * 0.01)
    assert len(signals) <= 6
    assert log.samples["outrider_gpu_xid_errors_total", "0000:3b:00", "31"] == 10_000.0
    later = log.read(now=120.0)
    assert [signal.data["count"] for signal in later] == [10_000 - len(signals)]
    assert log.read(now=200.0) == []


def test_repeated_message_has_its_own_time(log: Log) -> None:
    log.write(XID.format(code=79), seconds=99.0)
    log.write(XID.format(code=79), seconds=5000.0)
    first, second = log.read(now=5001.0)
    assert first.data["observed_s"] == 99.0 and "observed_s" not in second.data


def test_flood_does_not_hide_other_messages(log: Log) -> None:
    for _ in range(100):
        log.write(XID.format(code=31))
    log.write(XID.format(code=79))
    assert 79 in [signal.value for signal in log.read()]


def test_ignores_records_written_by_processes(log: Log) -> None:
    log.write(XID.format(code=79), priority=11)
    assert log.read() == []


@pytest.mark.parametrize(
    "junk",
    ["", "no number at all", "3,x,y,-;text", "\x00\xff", "3," + "9" * 50 + ",1,-;x", "a" * 100_000],
    ids=["empty", "prose", "letters", "bytes", "huge number", "long line"],
)
def test_survives_invalid_records(log: Log, junk: str) -> None:
    with open(log.path, "a", encoding="latin-1") as file:
        file.write(junk + "\n")
    log.write(XID.format(code=79))
    log.read()
    log.write(XID.format(code=48))
    values = [signal.value for signal in log.read()]
    assert 48 in values or junk.startswith("3,999")


def test_waits_for_the_end_of_a_partial_line(log: Log) -> None:
    line = "3,1,99000000,-;" + XID.format(code=79) + "\n"
    with open(log.path, "a") as file:
        file.write(line[:30])
    assert log.read() == []
    with open(log.path, "a") as file:
        file.write(line[30:])
    assert [signal.value for signal in log.read()] == [79]


def test_invalid_cursor_file_counts_as_a_first_start(log: Log) -> None:
    log.write(XID.format(code=79))
    (log.state / "kmsg.json").write_bytes(b"\x00junk")
    assert len(log.read()) == 1


def test_missing_kernel_log_is_not_supported_with_reason(tmp_path: Path) -> None:
    section = CollectorsSection(kmsg_path=str(tmp_path / "none"), journalctl="")
    collector = Kmsg(
        CollectorContext(node="n1", boot="b", state_dir=str(tmp_path), section=section),
        CallTracker(),
    )
    absent = collector.supported()
    assert absent is not None and "No such file" in absent.reason


@pytest.mark.real
def test_uses_the_journal_without_a_kernel_log(tmp_path: Path) -> None:
    entry = {
        "__CURSOR": "s=1;i=2",
        "_TRANSPORT": "kernel",
        "MESSAGE": XID.format(code=79),
        "__REALTIME_TIMESTAMP": "1700000000000000",
    }
    program = tmp_path / "journalctl"
    program.write_text(f"#!/bin/sh\necho '{msgspec.json.encode(entry).decode()}'\nexec sleep 600\n")
    program.chmod(0o755)
    section = CollectorsSection(kmsg_path=str(tmp_path / "none"), journalctl=str(program))
    collector = Kmsg(
        CollectorContext(node="n1", boot="b", state_dir=str(tmp_path), section=section),
        CallTracker(),
    )
    assert collector.supported() is None
    select.select([collector.fileno()], [], [], 120)
    outcome = collector.read(100.0)
    collector.on_delivered()
    assert isinstance(outcome, Readings) and [signal.value for signal in outcome.signals] == [79]
    assert "s=1;i=2" in (tmp_path / "kmsg.json").read_text()
    collector.close()


@pytest.mark.real
@pytest.mark.parametrize(
    ("path", "script", "reason"),
    [
        ("none", "exec sleep 600", "the journal shows no kernel message"),
        ("/dev/null", "exit 1", "the device is empty"),
    ],
)
def test_an_empty_source_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, script: str, reason: str
) -> None:
    monkeypatch.setattr("collectors.kmsg.JOURNAL_START_SECONDS", 0.0)
    program = tmp_path / "journalctl"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    section = CollectorsSection(kmsg_path=str(tmp_path / path), journalctl=str(program))
    collector = Kmsg(
        CollectorContext(node="n1", boot="b", state_dir=str(tmp_path), section=section),
        CallTracker(),
    )
    assert collector.supported() is None
    with pytest.raises(CollectorError, match=reason):
        collector.read(100.0)
    collector.close()
