"""Host and storage: values and errors; missing or invalid data is never shown as healthy."""

import os
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from support.launchers import until

from collectors import storage as storage_module
from collectors.host import Host, parse_field, parse_memory, parse_pressure
from collectors.runtime.types import CallTracker, CollectorContext, NotSupported, Outcome, Readings
from collectors.storage import Storage
from outrider.config.collectors import CollectorsSection, MountEntry

# Formats: Documentation/accounting/psi.rst and filesystems/proc.rst of the kernel.
PRESSURE = (
    "some avg10=0.00 avg60=0.00 avg300=0.00 total=1500000\n"
    "full avg10=0.00 avg60=0.00 avg300=0.00 total=250000"
)
MEMINFO = (
    "MemTotal:       2113572 kB\nMemFree: 1 kB\nMemAvailable:    1500000 kB\n"
    "SwapTotal: 0 kB\nSwapFree: 0 kB\n"
)


def make_context(folder: Path, **fields: object) -> CollectorContext:
    return CollectorContext(
        node="n1", boot="b", state_dir=str(folder), section=CollectorsSection(**fields)
    )  # type: ignore[arg-type]


def samples(outcome: Outcome) -> dict[tuple[str, ...], float]:
    assert isinstance(outcome, Readings)
    return {(s.name, *s.labels.values()): s.value for s in outcome.samples or []}


def host_tree(folder: Path) -> tuple[Path, Path]:
    proc = folder / "proc"
    sys = folder / "sys"
    controller = sys / "devices/system/edac/mc/mc0"
    for path in (proc / "pressure", controller):
        path.mkdir(parents=True)
    (proc / "loadavg").write_text("3.50 1.00 0.50 2/300 999\n")
    (proc / "uptime").write_text("100.5 50.0\n")
    (proc / "pressure/io").write_text(PRESSURE)
    (proc / "meminfo").write_text(MEMINFO)
    (proc / "vmstat").write_text("nr_free_pages 1\noom_kill 3\n")
    (controller / "ce_count").write_text("7\n")
    (controller / "ue_count").write_text("0\n")
    return proc, sys


def test_reads_host_values(tmp_path: Path) -> None:
    proc, sys = host_tree(tmp_path)
    host = Host(make_context(tmp_path, proc_root=str(proc), sysfs_root=str(sys)), CallTracker())
    assert host.supported() is None
    found = samples(host.read(1.0))
    assert found["outrider_host_load",] == 3.5
    assert found["outrider_host_pressure_seconds_total", "io", "some"] == 1.5
    assert found["outrider_host_memory_bytes", "available"] == 1_500_000 * 1024
    assert found["outrider_host_oom_kills_total",] == 3.0
    assert found["outrider_host_edac_errors_total", "mc0", "corrected"] == 7.0


def test_reports_memory_errors_when_they_increase(tmp_path: Path) -> None:
    proc, sys = host_tree(tmp_path)
    host = Host(make_context(tmp_path, proc_root=str(proc), sysfs_root=str(sys)), CallTracker())
    first = host.read(1.0)
    (sys / "devices/system/edac/mc/mc0/ue_count").write_text("2\n")
    second = host.read(2.0)
    assert isinstance(first, Readings) and not first.signals
    assert isinstance(second, Readings)
    assert [(s.kind, s.data["event"], s.data["count"]) for s in second.signals] == [
        ("kernel", "memory_uncorrected", 2)
    ]


@pytest.mark.parametrize(
    "junk", ["", "nonsense", "some total=x\nMemTotal: kB\noom_kill -", "\x00" * 50]
)
def test_invalid_files_give_no_values(tmp_path: Path, junk: str) -> None:
    proc, sys = host_tree(tmp_path)
    for name in ("loadavg", "pressure/io", "meminfo", "vmstat", "uptime"):
        (proc / name).write_text(junk)
    (sys / "devices/system/edac/mc/mc0/ce_count").write_text(junk)
    found = samples(
        Host(make_context(tmp_path, proc_root=str(proc), sysfs_root=str(sys)), CallTracker()).read(
            1.0
        )
    )
    assert not any(
        name.startswith(("outrider_host_load", "outrider_host_mem", "outrider_host_press"))
        for name, *_ in found
    )
    assert (
        parse_pressure(junk) == {}
        and parse_memory(junk) == {}
        and parse_field(junk, "oom_kill") is None
    )


def test_counts_steps_of_the_wall_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    proc, sys = host_tree(tmp_path)
    host = Host(make_context(tmp_path, proc_root=str(proc), sysfs_root=str(sys)), CallTracker())
    monkeypatch.setattr(time, "monotonic", lambda: 5.0)
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    assert samples(host.read(1.0))["outrider_host_clock_steps_total",] == 0.0
    monkeypatch.setattr(time, "time", lambda: 1300.0)
    assert samples(host.read(2.0))["outrider_host_clock_steps_total",] == 1.0
    assert samples(host.read(3.0))["outrider_host_clock_steps_total",] == 1.0


@pytest.mark.real
def test_reads_this_machine(tmp_path: Path) -> None:
    found = samples(Host(make_context(tmp_path), CallTracker()).read(time.monotonic()))
    assert found["outrider_host_memory_bytes", "total"] > 1e6
    assert found["outrider_host_boot_seconds",] > 0


def mounts(*paths: Path, deadline: float = 60.0) -> tuple[MountEntry, ...]:
    return tuple(
        MountEntry(path=str(path), server="nas1", deadline_seconds=deadline) for path in paths
    )


def test_storage_is_not_supported_without_mounts(tmp_path: Path) -> None:
    assert isinstance(Storage(make_context(tmp_path), CallTracker()).supported(), NotSupported)


@pytest.mark.real
@pytest.mark.forks
def test_reports_working_mount_once_and_removes_probe_files(tmp_path: Path) -> None:
    target = tmp_path / "mount"
    target.mkdir()
    probe = Storage(make_context(tmp_path, mounts=mounts(target)), CallTracker())
    first = probe.read(1.0)
    second = probe.read(2.0)
    assert isinstance(first, Readings) and isinstance(second, Readings)
    (signal,) = first.signals
    assert (signal.kind, signal.mount, signal.server) == ("storage", str(target), "nas1")
    assert signal.data["ok"] and signal.data["error"] is None
    assert not second.signals
    assert samples(second)["outrider_storage_probe_ok", str(target)] == 1.0
    assert os.listdir(target) == []


@pytest.mark.real
@pytest.mark.forks
def test_agents_with_the_same_pids_do_not_share_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Agents in containers often have the same pids, and all nodes mount the same folder."""
    monkeypatch.setattr(os, "getpid", lambda: 7)
    mount = tmp_path / "shared"
    mount.mkdir()
    context = make_context(Path("/state"), mounts=mounts(mount))
    nodes = [msgspec.structs.replace(context, node=f"n{number}") for number in range(4)]
    collectors = [Storage(context, CallTracker()) for context in nodes]
    names = {collector._file_name for collector in collectors}
    assert len(names) == 4
    (mount / collectors[0]._file_name).write_text("left by a probe that was killed")
    for collector in collectors:
        outcome = collector.read(1.0)
        assert isinstance(outcome, Readings)
        assert [signal.data["ok"] for signal in outcome.signals] == [True]
    assert list(mount.iterdir()) == []


@pytest.mark.parametrize(
    ("blocks", "available", "error"), [(10**6, 6, "ENOSPC"), (10**6, 1000, None), (0, 0, None)]
)
@pytest.mark.forks
def test_a_mount_with_room_for_little_more_than_the_probe_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blocks: int, available: int, error: str | None
) -> None:
    size = os.statvfs_result((4096, 4096, blocks, blocks // 20, available, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: size)
    context = make_context(tmp_path, mounts=mounts(tmp_path))
    outcome = Storage(context, CallTracker()).read(1.0)
    assert isinstance(outcome, Readings)
    assert [signal.data["error"] for signal in outcome.signals] == [error]


@pytest.mark.forks
def test_missing_mount_is_an_error_with_its_errno(tmp_path: Path) -> None:
    probe = Storage(make_context(tmp_path, mounts=mounts(tmp_path / "gone")), CallTracker())
    outcome = probe.read(1.0)
    assert isinstance(outcome, Readings)
    (signal,) = outcome.signals
    assert (signal.data["ok"], signal.data["error"], signal.data["operation"]) == (
        False,
        "ENOENT",
        "open",
    )
    assert ("outrider_storage_probe_seconds", str(tmp_path / "gone")) not in samples(outcome)


@pytest.mark.forks
def test_a_pause_of_the_whole_machine_is_no_hung_mount(tmp_path: Path, monkeypatch) -> None:
    plain = storage_module.select.select
    later = SimpleNamespace(monotonic=lambda: time.monotonic() + 86_400)

    def select(*arguments):
        if storage_module.time is later:
            return plain(*arguments)
        monkeypatch.setattr(storage_module, "time", later)
        return [], [], []

    monkeypatch.setattr(storage_module, "select", SimpleNamespace(select=select))
    outcome = Storage(make_context(tmp_path, mounts=mounts(tmp_path)), CallTracker()).read(1.0)
    assert [signal.data["ok"] for signal in outcome.signals] == [True]


@pytest.mark.real
@pytest.mark.forks
def test_reports_hung_mount_with_a_single_probe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = tmp_path / "good"
    bad = tmp_path / "bad"
    good.mkdir()
    bad.mkdir()
    real = storage_module._run_probe
    starts = tmp_path / "starts"

    def hang(path: Path, answer: int) -> None:
        if path.parent != bad:
            real(path, answer)
        with open(starts, "a") as file:
            file.write("x")
        while True:  # like state D, but ends by SIGKILL
            time.sleep(60)

    monkeypatch.setattr(storage_module, "_run_probe", hang)
    monkeypatch.setattr(storage_module.os, "kill", lambda *_: None)
    both = mounts(bad, deadline=0.2) + mounts(good)
    probe = Storage(make_context(tmp_path, mounts=both), CallTracker())
    outcomes = [probe.read(1.0), probe.read(2.0), probe.read(3.0)]
    for outcome in outcomes:
        assert isinstance(outcome, Readings)
        hangs = [signal for signal in outcome.signals if signal.data["error"] == "hang"]
        assert [signal.mount for signal in hangs] == [str(bad)]
        assert samples(outcome)["outrider_storage_probe_ok", str(bad)] == 0.0
        assert samples(outcome)["outrider_storage_probe_ok", str(good)] == 1.0
    assert until(lambda: starts.exists() and starts.read_text()) == "x"
    again = Storage(make_context(tmp_path, mounts=mounts(bad)), CallTracker())  # a restarted agent
    outcome = again.read(4.0)
    assert isinstance(outcome, Readings) and outcome.signals[0].data["error"] == "hang"
    assert starts.read_text() == "x"
    (stuck,) = probe._hung.values()
    monkeypatch.undo()
    os.kill(stuck.pid, 9)
    os.waitpid(stuck.pid, 0)
    freed = again.read(5.0)
    assert isinstance(freed, Readings) and freed.signals[0].data["ok"] is True
    probe.close()
