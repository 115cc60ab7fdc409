"""Pages of dcgm-exporter: XID events, failures of the exporter, invalid lines."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from collectors import dcgm as module
from collectors.dcgm import Dcgm, parse_scrape
from collectors.runtime import http_fetcher
from collectors.runtime.gpu_inventory import GpuInventory, InstalledGpu
from collectors.runtime.types import (
    CallTracker,
    CollectorContext,
    CollectorError,
    NotSupported,
    Readings,
)
from drills.harness.fake_dcgm_exporter import FakeDcgmExporter
from outrider.config.collectors import CollectorsSection
from outrider.parsers.scrapes.exposition import ExpositionReader
from outrider.signals import Signal


class Bench:
    def __init__(self, folder: Path, exporter: FakeDcgmExporter) -> None:
        self.folder = folder
        self.exporter = exporter
        self.now = 0.0
        section = CollectorsSection(dcgm_url=exporter.url)
        self.collector = Dcgm(
            CollectorContext(node="n1", boot="b1", state_dir=str(folder), section=section),
            CallTracker(),
        )

    def read(self) -> list[Signal]:
        self.now += 10.0
        outcome = self.collector.read(self.now)
        assert isinstance(outcome, Readings)
        return outcome.signals


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    monkeypatch.setattr(module, "FETCH_SECONDS", 120.0)
    exporter = FakeDcgmExporter()
    made = Bench(tmp_path, exporter)
    yield made
    made.collector.close()
    exporter.close()


def test_reports_new_xid_codes_only(bench: Bench) -> None:
    bench.exporter.values["DCGM_FI_DEV_XID_ERRORS", 2] = 31
    assert [s for s in bench.read() if s.kind == "xid"] == []
    assert [s for s in bench.read() if s.kind == "xid"] == []
    bench.exporter.values["DCGM_FI_DEV_XID_ERRORS", 3] = 79
    (event,) = [s for s in bench.read() if s.kind == "xid"]
    assert (event.value, event.gpu, event.pci) == (79, 3, "0000:4b:00")
    assert str(event.uuid).endswith("000000000003")
    assert [s for s in bench.read() if s.kind == "xid"] == []


def test_reports_state_and_counters_without_nvml(bench: Bench) -> None:
    first = bench.read()
    states = [s for s in first if s.kind == "gpu_state"]
    assert len(states) == 8 and states[0].data["temp_c"] == 55.0
    bench.exporter.values["DCGM_FI_DEV_ECC_DBE_VOL_TOTAL", 5] = 1
    changed = [s for s in bench.read() if s.kind != "gpu_state"]
    assert [(s.kind, s.gpu, s.data["uncorrected"], s.data["scope"]) for s in changed] == [
        ("ecc", 5, 1, "volatile")
    ]


def test_reports_only_xids_when_nvml_is_read(bench: Bench) -> None:
    GpuInventory(str(bench.folder)).update([InstalledGpu(gpu=0, uuid="GPU-x", pci="0000:1b:00")])
    assert bench.read() == []
    bench.exporter.values["DCGM_FI_DEV_XID_ERRORS", 0] = 79
    assert [s.kind for s in bench.read()] == ["xid"]


@pytest.mark.parametrize(
    ("behaviour", "reason"),
    [
        ("stuck", "no answer within"),
        ("trickle", "did not end within"),
        ("endless", "longer than"),
        ("cut", "IncompleteRead|Broken"),
        ("junk", "invalid lines"),
        ("error", "status 500"),
    ],
)
def test_misbehaving_exporter_is_an_error_with_its_reason(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, behaviour: str, reason: str
) -> None:
    bench.read()
    bench.exporter.behaviour = behaviour  # type: ignore[assignment]
    with monkeypatch.context() as patch, pytest.raises(CollectorError, match=reason):
        if behaviour == "stuck":
            patch.setattr(bench.collector._fetcher, "_seconds", 0.02)
        if behaviour == "trickle":  # each packet takes 50 s
            patch.setattr(http_fetcher, "time", Mock(monotonic=itertools.count(0, 50).__next__))
        bench.read()
    bench.exporter.behaviour = "well"
    assert any(s.kind == "gpu_state" for s in bench.read())


def test_stopped_exporter_is_an_error(bench: Bench) -> None:
    bench.read()
    bench.exporter.close()
    bench.collector.close()
    with pytest.raises(CollectorError, match="refused"):
        bench.read()


def test_reads_complete_lines_of_a_truncated_page(bench: Bench) -> None:
    text = bench.exporter.render()
    gpus, series, bad = parse_scrape(text[: len(text) // 2 + 7], ExpositionReader())
    whole = text[: len(text) // 2 + 7].count("\n")
    assert (series, bad) == (whole, 0)
    assert gpus


def test_skips_invalid_lines(bench: Bench) -> None:
    text = bench.exporter.render()
    _, series, bad = parse_scrape("{{{ junk\n" + text + 'broken{a="b} 1\n', ExpositionReader())
    assert (series, bad) == (text.count("\n"), 2)


def test_not_supported_without_address(tmp_path: Path) -> None:
    absent = Dcgm(
        CollectorContext(node="n1", boot="b", state_dir=str(tmp_path), section=CollectorsSection()),
        CallTracker(),
    ).supported()
    assert isinstance(absent, NotSupported)


def test_reports_memory_temperature_and_throttle_reasons(bench: Bench, monkeypatch) -> None:
    page = "".join(
        f'DCGM_FI_DEV_{name}{{gpu="0",UUID="GPU-a"}} {value}\n'
        for name, value in (("MEMORY_TEMP", 97), ("CLOCKS_EVENT_REASONS", 0x49))
    )
    monkeypatch.setattr(module.HttpFetcher, "get", lambda *_: page)
    (state,) = bench.read()
    assert state.data == {"memory_temp_c": 97, "throttle": ["hw_slowdown", "hw_thermal"]}
