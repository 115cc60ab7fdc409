"""Requirements for every collector, whatever happens to its source.

Covers every collector that has an entry point, so a new one is tested without a change here. With
invalid, truncated or endless data, lines of 10 MB, missing sources or a stepping clock, `read`
returns with readings, a reason or a `CollectorError`. Signals and metrics are listed in
their tables, no descriptor is leaked, and the collector recovers together with its source.
"""

import math
import os
import shutil
import time
from collections.abc import Callable, Iterator
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import pytest
from fake_ras import FakeRas
from support.launchers import SECONDS, until

from collectors import ras
from collectors.agent.supervisor import CHECK_SECONDS
from collectors.runtime import http_fetcher
from collectors.runtime.gpu_inventory import GpuInventory
from collectors.runtime.types import (
    CallTracker,
    Collector,
    CollectorContext,
    CollectorError,
    LocalRank,
    NoData,
    NotSupported,
    Outcome,
    RankUpdate,
    Readings,
)
from drills.harness.emulated_node import EmulatedNode
from outrider.config.collectors import CollectorsSection, LogEntry, MountEntry
from outrider.metrics import METRICS
from outrider.signals import KINDS, Signal

pytestmark = pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler")

POINTS = {point.name: point for point in entry_points(group="outrider.collectors")}
#: `storage` forks its probes, and so has a process without the threads of the fake servers.
PROCESSES = [
    pytest.param(sorted(POINTS.keys() - {"storage"}), id="others"),
    pytest.param(["storage"], id="storage", marks=pytest.mark.forks),
]
#: The collectors' time-outs while a source hangs. Otherwise they only end a hang of the test.
WAIT_SECONDS = 0.03
LONG = 10 << 20
#: Breaks the sources in one way.
Break = Callable[["Sources"], None]


class Sources:
    """All sources of a node, healthy at first. `change_files` changes every file of them."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self._monkeypatch = monkeypatch
        self.node = EmulatedNode(folder / "node", gpus=2, ports=2, exporter=True)
        self.ras = FakeRas()
        self.proc, self.logs, self.flight, self.board, self.mount = (
            folder / name for name in ("proc", "logs", "flight", "tb", "mount")
        )
        for made in (self.logs, self.flight, self.board, self.mount):
            made.mkdir()
        (self.proc / "1").mkdir(parents=True)
        (self.proc / "self").mkdir()
        self.write_valid_files()
        assert self.node.exporter is not None
        self.node.exporter.values["train_step", 0] = 7.0
        url = self.node.exporter.url
        self.section = CollectorsSection(
            **{**self.node.settings(), "dcgm_url": url},
            proc_root=str(self.proc),
            mounts=(MountEntry(path=str(self.mount), deadline_seconds=60.0),),
            train_page_url=url,
            rank_logs=(LogEntry(glob=f"{self.logs}/rank{{rank}}.log", job="j"),),
            ras_address=self.ras.address,
            provider="gcp",
            train_logs=(LogEntry(glob=f"{self.logs}/*.jsonl", job="j"),),
            flight_dir=str(self.flight),
            tensorboard_dir=str(self.board),
            train_job="j",
            provider_url=url.removesuffix("/metrics"),
        )
        self.saved = folder / "saved"
        self.set_behaviour("well", "well")

    def write_valid_files(self) -> None:
        stat = "1 (python) S 0 " + " ".join(["0"] * 17) + " 77 0"
        for name, text in {
            "1/stat": stat,
            "1/environ": "RANK=0",
            "1/cgroup": "0::/x",
            "loadavg": "0.1 0.2 0.3 1/99 7",
            "meminfo": "MemTotal: 1000 kB\nMemAvailable: 500 kB\n",
            "uptime": "1000.0 1.0",
            "mounts": "",
            "stat": "cpu 1 2 3\n",
            "vmstat": "oom_kill 0\n",
        }.items():
            (self.proc / name).write_text(text)
        chip = self.node.sysfs / "class/hwmon/hwmon0"
        chip.mkdir(parents=True, exist_ok=True)
        sensors = {"fan1_input": "6000", "fan1_alarm": "0", "in1_label": "vin", "in1_alarm": "0"}
        for name, text in sensors.items():
            (chip / name).write_text(text)
        (self.logs / "rank0.log").write_text("step 1\n")
        (self.logs / "t.jsonl").write_text('{"step": 1, "loss": 2.0}\n')
        (self.flight / "dump_0").write_bytes(b"x")
        (self.board / "events.out.tfevents.1").write_bytes(b"")

    def files(self) -> list[Path]:
        roots = (self.node.sysfs, self.proc, self.logs, self.flight, self.board, self.node.kmsg)
        return [
            path
            for root in roots
            for path in ([root] if root.is_file() else sorted(root.rglob("*")))
            if path.is_file()
        ]

    def change_files(self, change: Callable[[bytes], bytes]) -> None:
        for path in self.files():
            path.write_bytes(change(path.read_bytes()))

    def set_behaviour(self, page: str, mood: str) -> None:
        assert self.node.exporter is not None
        self.node.exporter.behaviour = page  # type: ignore[assignment]
        self.ras.mood = mood  # type: ignore[assignment]
        self.page_seconds = WAIT_SECONDS if page in ("stuck", "trickle") else SECONDS
        for name in ("GREETING_SECONDS", "READING_SECONDS", "ANSWER_SECONDS"):
            self._monkeypatch.setattr(ras, name, WAIT_SECONDS if mood == "silent" else SECONDS)

    def save(self) -> None:
        # Counters are kept open only in folders that have not just changed.
        for folder in self.node.sysfs.rglob("*/"):
            os.utime(folder, (0, 0))
        for root in (self.node.sysfs, self.proc, self.logs, self.flight, self.board):
            shutil.copytree(root, self.saved / root.name)

    def repair(self) -> None:
        for root in (self.node.sysfs, self.proc, self.logs, self.flight, self.board):
            shutil.rmtree(root, ignore_errors=True)
            shutil.copytree(self.saved / root.name, root)
        self.node.kmsg.touch()
        self.set_behaviour("well", "well")

    def close(self) -> None:
        self.ras.close()
        self.node.close()


def junk(sources: Sources) -> None:
    sources.change_files(lambda _: b"\x00\xff{[banana]}\x01 -1e999 \n\n=;:\xfe\n" * 3)
    sources.set_behaviour("junk", "junk")


def empty(sources: Sources) -> None:
    sources.change_files(lambda _: b"")
    sources.set_behaviour("error", "silent")


def halves(sources: Sources) -> None:
    sources.change_files(lambda body: body[: len(body) // 2])
    sources.set_behaviour("cut", "cut")


def endless(sources: Sources) -> None:
    """Serve pages that never end, and files far longer than any real one."""
    sources.change_files(lambda body: body * (1 << 12))
    sources.set_behaviour("endless", "endless")


def long_lines(sources: Sources) -> None:
    for path in (
        sources.node.kmsg,
        sources.logs / "rank0.log",
        sources.logs / "t.jsonl",
        sources.proc / "meminfo",
    ):
        with open(path, "ab") as file:
            file.write(b"x" * LONG + b"\n")
    sources.set_behaviour("trickle", "silent")


def removed(sources: Sources) -> None:
    for root in (
        sources.node.sysfs,
        sources.proc,
        sources.logs,
        sources.flight,
        sources.board,
        sources.mount,
    ):
        shutil.rmtree(root)
    sources.node.kmsg.unlink()
    sources.set_behaviour("stuck", "silent")


def folders(sources: Sources) -> None:
    """Replace every file by a folder."""
    for path in sources.files():
        if path != sources.node.kmsg:
            path.unlink()
            path.mkdir()
    sources.set_behaviour("error", "junk")


def huge_numbers(sources: Sources) -> None:
    sources.change_files(lambda _: b"9" * 400 + b"\n")
    sources.set_behaviour("junk", "junk")


BREAKS: tuple[Break, ...] = (
    junk,
    empty,
    halves,
    endless,
    long_lines,
    removed,
    folders,
    huge_numbers,
)


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sources]:
    made = Sources(tmp_path, monkeypatch)
    for name, value in made.node.environment().items():
        monkeypatch.setenv(name, value)
    fetch = http_fetcher.HttpFetcher._fetch

    def fetch_with_timeout(fetcher, *arguments, **options):
        fetcher._seconds = made.page_seconds
        return fetch(fetcher, *arguments, **options)

    monkeypatch.setattr(http_fetcher.HttpFetcher, "_fetch", fetch_with_timeout)
    monkeypatch.setattr(ras, "CONNECTIONS_MAX", 1)
    made.save()
    yield made
    made.close()


class Run:
    """One collector over time; each reading is checked against the contract."""

    def __init__(self, name: str, sources: Sources, state_name: str = "state") -> None:
        if name == "storage":
            sources.close()
            until(lambda: len(os.listdir("/proc/self/task")) == 1)
        kind: type[Collector] = POINTS[name].load()
        state = sources.folder / state_name / name
        state.mkdir(parents=True, exist_ok=True)
        self.collector = kind(
            CollectorContext(
                node="n1", boot="b1", state_dir=str(state), section=sources.section, gpus=2
            ),
            CallTracker(),
        )
        ranks = [LocalRank(job="j", rank=0, slot=0, attempt=1, pid=os.getpid())]
        self.collector.on_update(RankUpdate(ranks=ranks, suspected_job="j"))
        self.now = 1000.0

    def read(self) -> Outcome | CollectorError:
        self.now += max(self.collector.interval_seconds, 10.0)
        try:
            outcome = self.collector.supported() or self.collector.read(self.now)
        except CollectorError as error:
            assert str(error).strip() and "\n" not in str(error)
            return error
        match outcome:
            case NotSupported(reason=reason) | NoData(reason=reason):
                assert reason.strip()
            case Readings(signals=signals, samples=samples):
                assert len(signals) < 500
                for signal in signals:
                    self._check_signal(signal)
                for sample in samples or []:
                    metric = METRICS[sample.name]
                    assert math.isfinite(sample.value), sample
                    assert set(sample.labels) == set(metric.labels) - {"node"}, sample
        self.collector.on_delivered()
        return outcome

    def _check_signal(self, signal: Signal) -> None:
        assert signal.kind in KINDS and signal.node == "n1" and signal.source == self.collector.name
        assert signal.text is None or len(signal.text) < 20_000


def read_all(runs: list[Run], times: int = 1) -> dict[str, Outcome | CollectorError]:
    """Return the last outcome of each collector."""
    return {run.collector.name: run.read() for _ in range(times) for run in runs}


def errors_in(outcomes: dict[str, Outcome | CollectorError]) -> dict[str, CollectorError]:
    return {name: found for name, found in outcomes.items() if isinstance(found, CollectorError)}


@pytest.mark.slow(
    quick=[
        "storage-removed",
        *(f"others-{kind}" for kind in ("junk", "empty", "halves", "removed", "huge_numbers")),
    ]
)
@pytest.mark.parametrize("break_sources", BREAKS, ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("names", PROCESSES)
def test_collectors_survive_and_recover_from_broken_sources(
    break_sources: Break, names: list[str], sources: Sources
) -> None:
    runs = [Run(name, sources) for name in names]
    read_all(runs, 2)
    break_sources(sources)
    read_all(runs, 3)
    started_late = [Run(name, sources, "late") for name in names]
    read_all(started_late, 2)
    sources.repair()
    errors = errors_in(read_all(runs, 3))
    for run in (*runs, *started_late):
        run.collector.close()
    assert not errors


@pytest.mark.parametrize("names", PROCESSES)
def test_wall_clock_steps_do_not_affect_readings(
    names: list[str], sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock steps by a day in both directions; only the clock's own series may change."""
    runs = [Run(name, sources) for name in names]
    real = time.time
    kinds = []
    for step in (0.0, 86_400.0, -86_400.0, 0.0):
        monkeypatch.setattr(time, "time", lambda step=step: real() + step)
        outcomes = read_all(runs)
        assert not errors_in(outcomes)
        readings = [found for found in outcomes.values() if isinstance(found, Readings)]
        kinds.append({(sent.source, sent.kind) for found in readings for sent in found.signals})
    for run in runs:
        run.collector.close()
    assert all(later <= kinds[0] | kinds[1] for later in kinds[2:])


@pytest.mark.parametrize("name", sorted(POINTS))
def test_a_hung_reading_is_reported_within_ten_seconds(name: str) -> None:
    assert POINTS[name].load().deadline_seconds + CHECK_SECONDS < 10.0


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.forks] * (name == "storage"))
        for name in sorted(POINTS)
    ],
)
def test_broken_sources_leak_no_descriptors(name: str, sources: Sources) -> None:
    run = Run(name, sources)
    for _ in range(2):
        run.read()
    limit = math.inf
    for break_sources in (junk, removed):
        break_sources(sources)
        for _ in range(4):
            run.read()
        # The servers in this process close their sockets in threads, and keep a few open.
        until(lambda limit=limit: len(os.listdir("/proc/self/fd")) <= limit)
        limit = len(os.listdir("/proc/self/fd")) + 4
        sources.mount.mkdir(exist_ok=True)
        sources.repair()
        run.read()
    run.collector.close()


@pytest.mark.parametrize("names", PROCESSES)
def test_invalid_state_files_count_as_a_first_start(names: list[str], sources: Sources) -> None:
    for name in names:
        run = Run(name, sources)
        run.read()
        run.collector.close()
        for path in (sources.folder / "state" / name).rglob("*"):
            if path.is_file():
                path.write_bytes(b"\x00\xff{junk")
        again = Run(name, sources)
        assert not isinstance(again.read(), CollectorError), name
        again.collector.close()
    GpuInventory(str(sources.folder / "state" / "nvml")).all()


def test_every_collector_has_an_entry_point() -> None:
    """These tests cover the entry points; a collector class without one would be left out."""
    folder = Path(__file__).parents[2] / "collectors"
    classes: list[Any] = [
        path.stem for path in folder.glob("*.py") if "(Collector):" in path.read_text()
    ]
    assert {point.value.split(":")[0].rpartition(".")[2] for point in POINTS.values()} >= set(
        classes
    )
