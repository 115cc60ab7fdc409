"""GPUs through NVML, with a fake library that is compiled from C."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pynvml
import pytest

from collectors.nvml import Nvml
from collectors.runtime.gpu_inventory import GpuInventory
from collectors.runtime.gpu_users import GpuUsers
from collectors.runtime.types import (
    CallTracker,
    CollectorContext,
    FoundRank,
    LocalRank,
    NotSupported,
    Outcome,
    RankUpdate,
    Readings,
)
from detectors.core.witness.engine import Engine
from drills.harness.emulated_node import FakeGpus, build_library
from outrider.config.collectors import CollectorsSection
from outrider.config.policy import Policy
from outrider.model.fleet import Fleet, Node
from outrider.signals import Signal

pytestmark = pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler")

UUID = "GPU-00000000-0000-0000-0000-000000000003"


class Bench:
    """A separate fake library, its GPUs, and a collector on them."""

    def __init__(self, folder: Path, library: Path, gpus: int = 8) -> None:
        self.folder = folder
        self.library = folder / "libnvidia-ml.so.1"
        shutil.copy(library, self.library)  # another file means another library with separate state
        self.gpus = FakeGpus(folder / "gpus", gpus)
        self.collector = self.start()
        self.now = 0.0

    def start(self, expected: int = 0) -> Nvml:
        section = CollectorsSection(
            nvml_library=str(self.library),
            sysfs_root=str(self.folder),
            proc_root=str(self.folder / "proc"),
        )
        context = CollectorContext(
            node="n1", boot="b1", state_dir=str(self.folder), section=section, gpus=expected
        )
        self.collector = Nvml(context, CallTracker())
        return self.collector

    def read(self, seconds: float = 10.0) -> list[Signal]:
        assert self.collector.supported() is None
        self.now += seconds
        outcome: Outcome = self.collector.read(self.now)
        assert isinstance(outcome, Readings)
        if outcome.samples is not None:
            self.page = {(s.name, *s.labels.values()): s.value for s in outcome.samples}
        return outcome.signals

    def of(self, signals: list[Signal], kind: str) -> list[Signal]:
        return [signal for signal in signals if signal.kind == kind]


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_library(tmp_path_factory.mktemp("nvml"))


@pytest.fixture
def bench(tmp_path: Path, library: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    monkeypatch.setenv("OUTRIDER_FAKE_NVML", str(tmp_path / "gpus"))
    # pynvml keeps each function of the first library in which it was looked up.
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})
    made = Bench(tmp_path, library)
    yield made
    made.collector.close()


def test_reads_all_values_of_every_gpu(bench: Bench) -> None:
    signals = bench.read()
    states = bench.of(signals, "gpu_state")
    assert [signal.gpu for signal in states] == list(range(8))
    third = states[3]
    assert (third.uuid, third.pci, third.node) == (UUID, "0000:4b:00", "n1")
    assert third.data == {
        "sm_mhz": 1980,
        "sm_mhz_max": 1980,
        "temp_c": 55,
        "power_w": 600.0,
        "power_limit_w": 700.0,
        "util": 99,
        "throttle": [],
        "recovery_action": 0,
    }
    assert bench.of(signals, "gpu_count")[0].value == 8
    assert len(bench.of(signals, "ecc")) == 8 * 4
    assert bench.page["outrider_gpu_memory_used_bytes", "3", UUID] == 6e10
    assert bench.page["outrider_gpu_nvlinks_down", "3", UUID] == 0.0
    assert bench.page["outrider_gpus",] == 8.0


def test_reports_counters_when_they_change(bench: Bench) -> None:
    bench.read()
    assert {signal.kind for signal in bench.read()} == {"gpu_state"}
    bench.gpus.set(3, ecc__volatile__uncorrected__dram=2, remap__pending=1, pcie__width=8)
    signals = bench.read()
    (ecc,) = bench.of(signals, "ecc")
    assert (ecc.gpu, ecc.data) == (
        3,
        {"corrected": 0, "uncorrected": 2, "scope": "volatile", "where": "dram"},
    )
    assert bench.of(signals, "row_remap")[0].data["pending"] == 1
    assert bench.of(signals, "pcie")[0].data["width"] == 8


def test_reports_changed_nvlink_with_previous_values(bench: Bench) -> None:
    bench.read()
    bench.gpus.set(2, nvlink5__down=1)
    links = bench.of(bench.read(), "nvlink")
    assert [(signal.gpu, signal.link, signal.data["down"]) for signal in links] == [
        (2, 5, 0),
        (2, 5, 1),
    ]
    bench.gpus.set(2, nvlink7__replay=900, field52=900)
    links = bench.of(bench.read(), "nvlink")
    assert [(signal.link, signal.data["replay"]) for signal in links] == [(7, 0), (7, 900)]


def test_names_throttle_reasons(bench: Bench) -> None:
    bench.gpus.set(1, throttle=0x8 | 0x40, sm_mhz=600)
    state = bench.of(bench.read(), "gpu_state")[1]
    assert (state.data["throttle"], state.data["sm_mhz"]) == (["hw_slowdown", "hw_thermal"], 600)
    assert bench.page["outrider_gpu_throttled", "1", UUID[:-1] + "1", "hw_thermal"] == 1.0


def test_reports_serial_numbers_and_versions_once_an_hour(bench: Bench) -> None:
    (count,) = bench.of(bench.read(), "gpu_count")
    assert count.data["gpus"][3] == {
        "gpu": 3,
        "uuid": UUID,
        "pci": "0000:4b:00",
        "serial": "1650000003",
        "model": "NVIDIA H100 80GB HBM3",
        "vbios": "96.00.74.00.01",
        "driver": "570.124.06",
    }
    later = [bench.of(bench.read(1800.0), "gpu_count")[0] for _ in range(2)]
    assert ["gpus" in signal.data for signal in later] == [False, True]


def test_reports_xid_event_once(bench: Bench) -> None:
    bench.read()
    bench.gpus.xid(3, 79)
    (event,) = bench.read(seconds=1.0)
    assert (event.kind, event.value, event.gpu, event.uuid, event.pci) == (
        "xid",
        79,
        3,
        UUID,
        "0000:4b:00",
    )
    assert bench.read(seconds=1.0) == []


def test_lost_gpu_is_named_and_has_no_series(bench: Bench) -> None:
    bench.read()
    bench.gpus.set(3, lost=1)
    signals = bench.read()
    (count,) = bench.of(signals, "gpu_count")
    assert (count.value, count.data) == (7, {"expected": 8, "lost": [UUID]})
    assert not any(UUID in key for key in bench.page)
    again = bench.of(bench.read(), "gpu_count")[0]
    assert (again.value, again.data["expected"]) == (7, 8)
    known = GpuInventory(str(bench.folder)).by_pci("00000000:4B:00.0")
    assert known is not None and known.uuid == UUID


def test_missing_gpu_is_reported_after_a_restart(
    bench: Bench,
) -> None:
    bench.read()
    bench.gpus.set_count(7)
    assert bench.of(bench.read(), "gpu_count")[0].value == 7
    bench.collector.close()
    bench.start()
    assert bench.of(bench.read(), "gpu_count")[0].data["expected"] == 8


def test_returning_gpu_is_counted_again(bench: Bench) -> None:
    bench.read()
    bench.gpus.set(3, lost=1)
    bench.read()
    bench.gpus.set(3, lost=0)
    bench.read()
    assert bench.of(bench.read(), "gpu_count") == [] or bench.page["outrider_gpus",] == 8.0


def test_a_series_joins_the_address_of_xids_with_the_gpu(bench: Bench) -> None:
    gpu = bench.of(bench.read(), "gpu_state")[0]
    assert bench.page["outrider_gpu_info", str(gpu.gpu), gpu.uuid, gpu.pci] == 1.0


def test_omits_unsupported_values(
    tmp_path: Path, library: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTRIDER_FAKE_NVML", str(tmp_path / "gpus"))
    bench = Bench(tmp_path, library)
    bench.gpus.path.write_text("count 1\ngpu0.temp_c 40\n")
    signals = bench.read()
    assert [(signal.kind, signal.data) for signal in signals if signal.kind == "gpu_state"] == [
        ("gpu_state", {"temp_c": 40})
    ]
    assert {name for name, *_ in bench.page} == {
        "outrider_gpu_temperature_celsius",
        "outrider_gpu_processes",
        "outrider_gpu_info",
        "outrider_gpus",
        "outrider_gpus_expected",
    }
    bench.collector.close()


def test_missing_driver_means_all_expected_gpus_are_missing(bench: Bench) -> None:
    bench.gpus.set_init(9)
    bench.start(expected=8)
    (count,) = bench.of(bench.read(), "gpu_count")
    assert (count.value, count.data["expected"]) == (0, 8)
    assert "Driver Not Loaded" in count.data["reason"]
    bench.gpus.set_init(0)
    assert len(bench.of(bench.read(), "gpu_state")) == 8


def test_not_supported_without_library_and_expected_gpus(tmp_path: Path) -> None:
    section = CollectorsSection(nvml_library=str(tmp_path / "none.so"))
    absent = Nvml(
        CollectorContext(node="n1", boot="b", state_dir=str(tmp_path), section=section),
        CallTracker(),
    ).supported()
    assert isinstance(absent, NotSupported) and "none.so" in absent.reason


def test_an_agent_without_the_library_does_not_drain_its_node(tmp_path):
    section = CollectorsSection(nvml_library=str(tmp_path / "none.so"))
    context = CollectorContext(
        node="n1", boot="b", state_dir=str(tmp_path), section=section, gpus=8
    )
    [signal] = Nvml(context, CallTracker()).read(1.0).signals
    engine = Engine(Fleet(nodes=(Node(node="n1", gpus=8),)), Policy(), "w", ("w",))
    [vote] = engine.observe(signal, 1.0)
    assert (vote.fault, vote.response) == ("gpu.missing", "page")


def judged(bench: Bench, readings: int, engine: Engine | None = None) -> set[tuple]:
    """Return fault, GPU and response of what a witness suspects after so many readings."""
    engine = engine or Engine(Fleet(nodes=(Node(node="n1", gpus=8),)), Policy(), "w", ("w",))
    for _ in range(readings):
        for signal in bench.read():
            engine.observe(signal, bench.now)
        engine.advance(bench.now + 2)
    return {
        (suspicion.fault, suspicion.subject.gpu, suspicion.response)
        for suspicion in engine.suspicions.by_key.values()
        if suspicion.verdict == "faulty" and suspicion.fault.startswith(("gpu.", "node.fabric"))
    }


@pytest.fixture
def engine(bench: Bench) -> Engine:
    made = Engine(Fleet(nodes=(Node(node="n1", gpus=8),)), Policy(), "w", ("w",))
    assert judged(bench, 1, made) == set()
    return made


@pytest.mark.parametrize(
    ("code", "readings", "fault"),
    [
        (4, 5, None),
        (16, 1, "gpu.other"),
        (999, 2, None),
        (999, 3, "gpu.other"),
        (28, 2, "gpu.missing"),
    ],
)
def test_a_gpu_that_answers_with_errors_is_a_fault(
    bench: Bench, engine: Engine, code: int, readings: int, fault: str | None
) -> None:
    bench.gpus.set(3, broken=code)
    assert {verdict[0] for verdict in judged(bench, readings, engine)} == {fault} - {None}
    assert {key[1] for key in bench.page if key[0] == "outrider_gpu_power_watts"} == set("0124567")
    bench.gpus.set(3, broken=0)
    assert judged(bench, 2, engine) == set()


#: All four flags of the health mask are false, and the configuration is correct.
HEALTHY_MASK = 0x1AA


@pytest.mark.parametrize(
    ("values", "readings", "found"),
    [
        ({}, 40, None),
        ({"fabric__state": 0}, 40, None),
        ({"fabric__mask": 0x19A, "fabric__summary": 2}, 3, ("gpu.nvlink", 3, "page")),
        ({"fabric__mask": 0x1A9, "fabric__version": 2}, 3, ("gpu.nvlink", 3, "page")),
        ({"fabric__mask": 0x4AA}, 3, ("gpu.nvlink", 3, "page")),
        ({"fabric__status": 999, "fabric__version": 1}, 3, ("gpu.nvlink", 3, "page")),
        ({"fabric__mask": 0x61AA}, 3, ("gpu.nvlink", 3, "page")),
        ({"fabric__mask": 0x91AA}, 3, ("gpu.nvlink", 3, "page")),
        ({"fabric__mask": 0x51AA}, 3, None),
        ({"fabric__mask": 0x1A6}, 2, None),
        ({"fabric__state": 2}, 20, None),
        ({"fabric__state": 2}, 32, ("node.fabric", None, "page")),
    ],
)
def test_the_fabric_is_judged(
    bench: Bench, values: dict, readings: int, found: tuple | None
) -> None:
    bench.gpus.set_count(4)
    bench.gpus.set(fabric__state=3, fabric__mask=HEALTHY_MASK, fabric__summary=1)
    bench.gpus.set(3, **values)
    assert judged(bench, readings) == {found} - {None}


def test_reads_the_link_counters_of_blackwell(bench: Bench) -> None:
    bench.gpus.set(blackwell=1, field208=0, field214=0, field215=0, field221=0)
    bench.read()
    bench.gpus.set(2, field215__7=4, field214__7=1, field221__7=30)
    before, after = bench.of(bench.read(), "nvlink")
    assert (after.gpu, after.link, after.data) == (2, 7, {"crc": 30, "down": 1, "recovery": 4})
    assert not any(before.data.values()) and not bench.of(bench.read(), "nvlink")


def test_a_slow_gpu_with_hot_memory_is_a_matter_of_heat(bench: Bench) -> None:
    bench.gpus.set(field82=60)
    bench.gpus.set(3, field82=99, sm_mhz=1000)
    assert judged(bench, 4) == {("gpu.thermal", 3, "page")}
    assert bench.page["outrider_gpu_memory_temperature_celsius", "3", UUID] == 99


def test_a_rank_that_names_no_gpu_is_on_the_one_where_it_has_most_memory(bench: Bench) -> None:
    bench.gpus.set(0, pid=77, pid_memory=500 << 20)
    bench.gpus.set(3, pid=77, pid_memory=60 << 30)
    rank = LocalRank(job="j1", rank=9, slot=9, attempt=1, pid=77)
    bench.collector.on_update(RankUpdate(ranks=[rank]))
    (signal,) = bench.of(bench.read(), "rank_gpus")
    assert (signal.job, signal.data) == ("j1", {"uuids": [(9, UUID)], "others": [f"{UUID[:-1]}0"]})
    assert not bench.of(bench.read(), "rank_gpus")
    bench.collector.on_update(RankUpdate(ranks=[rank], witnesses_lost=1))
    assert [again.data for again in bench.of(bench.read(), "rank_gpus")] == [signal.data]


def test_jobs_without_the_sdk_get_their_gpus_by_their_ids(bench: Bench) -> None:
    bench.gpus.set(3, pid=78, pid_memory=1 << 30)
    found = [FoundRank("a@1", 0, 77), FoundRank("a@2", 0, 78)]
    bench.collector.on_update(RankUpdate(found=found))
    (signal,) = bench.of(bench.read(), "rank_gpus")
    assert (signal.job, signal.data) == ("a", {"uuids": [(0, UUID)], "launch": "2"})


def test_the_gpus_of_a_ranks_children_are_its_own(tmp_path: Path) -> None:
    for pid, parent in {77: 1, 78: 77, 79: 78, 80: 1}.items():
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/stat").write_text(f"{pid} (python) S {parent} {'0 ' * 20}")
    users = GpuUsers(str(tmp_path))
    users.set_ranks(RankUpdate(found=[FoundRank("a@1", 0, 77)]))
    for pid in (78, 79, 80):
        users.set_processes(f"GPU-{pid}", {pid: pid << 20})
    assert users.reports() == [
        ("a", {"uuids": [(0, "GPU-79")], "others": ["GPU-78"], "launch": "1"})
    ]


def plug_in(root, number, driver="nvidia", model="0x2330", *, is_virtual=False):
    address = f"0000:{number:02x}:00.0"
    folder = root / "bus/pci/devices" / address
    folder.mkdir(parents=True)
    (folder / "vendor").write_text("0x10de\n")
    (folder / "device").write_text(f"{model}\n")
    if is_virtual:
        (folder / "physfn").mkdir()
    if driver:
        (root / "bus/pci/drivers" / driver / address).mkdir(parents=True)
        (folder / "driver").symlink_to(root / "bus/pci/drivers" / driver)


@pytest.mark.parametrize("configured", [0, 20, 56])
@pytest.mark.parametrize(
    ("ninth", "expected"),
    [
        ({}, 9),
        ({"driver": None}, 9),
        ({"driver": "vfio-pci"}, 8),
        ({"driver": None, "model": "0x128b"}, 8),
        ({"is_virtual": True}, 8),
    ],
)
def test_the_bus_shows_a_gpu_that_was_lost_before_the_start(bench, configured, ninth, expected):
    for number in range(8):
        plug_in(bench.folder, number)
    plug_in(bench.folder, 8, **ninth)
    bench.start(expected=configured)
    (count,) = bench.of(bench.read(), "gpu_count")
    assert (count.value, count.data["expected"]) == (8, expected)


@pytest.mark.parametrize(
    ("ninth", "expected"), [("broken", 9), ("unlisted", 8), ("no_device", 8), ("excluded", 8)]
)
def test_a_gpu_that_is_withheld_from_the_agent_is_not_missing(bench, monkeypatch, ninth, expected):
    monkeypatch.setattr("collectors.runtime.gpu_inventory.DEVICE_FOLDER", str(bench.folder))
    for number in range(9):
        plug_in(bench.folder, number)
        case = ninth if number == 8 else None
        if case != "no_device":
            (bench.folder / f"nvidia{number}").touch()
        if case != "unlisted":
            folder = bench.folder / f"proc/driver/nvidia/gpus/0000:{number:02x}:00.0"
            folder.mkdir(parents=True)
            excluded = "Yes" if case == "excluded" else "No"
            text = f"Device Minor: \t {number}\nGPU Excluded:\t {excluded}\n"
            (folder / "information").write_text(text)
    (count,) = bench.of(bench.read(), "gpu_count")
    assert (count.value, count.data["expected"]) == (8, expected)


@pytest.mark.parametrize(("driver", "expected"), [("vfio-pci", 7), (None, 8), ("nouveau", 8)])
def test_a_known_gpu_that_goes_to_a_virtual_machine_is_not_missing(bench, driver, expected):
    bench.read()
    plug_in(bench.folder, 0x8B, driver)
    bench.gpus.set_count(7)
    (count,) = bench.of(bench.read(), "gpu_count")
    assert (count.value, count.data["expected"]) == (7, expected)


@pytest.mark.parametrize(("configured", "expected"), [(32, 8), (16, 16)])
def test_a_configured_number_is_expected_unless_no_machine_has_it(
    bench, monkeypatch, configured, expected
):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    bench.start(expected=configured)
    assert bench.of(bench.read(), "gpu_count")[0].data["expected"] == expected
