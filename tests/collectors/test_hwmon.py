"""Fans and power supplies. The files follow `sysfs-interface.rst` and `pmbus.rst` of Linux."""

from pathlib import Path

from collectors.hwmon import Hwmon
from collectors.runtime.types import CallTracker, CollectorContext, NoData, NotSupported
from outrider.config.collectors import CollectorsSection


def make(folder: Path) -> Hwmon:
    section = CollectorsSection(sysfs_root=str(folder))
    context = CollectorContext(node="n1", boot="b", state_dir=str(folder), section=section)
    return Hwmon(context, CallTracker())


def write(folder: Path, **files: object) -> None:
    chip = folder / "class/hwmon/hwmon2"
    if not chip.exists():
        chip.mkdir(parents=True)
        (chip / "device").symlink_to("../../../3-0058")
    for name, value in files.items():
        (chip / name).write_text(f"{value}\n")


def reports(collector: Hwmon, *times: float) -> list[tuple[object, ...]]:
    return [
        (now, signal.value, signal.data["part"], signal.data["name"], signal.text)
        for now in times
        for signal in collector.read(now).signals
    ]


def test_a_chip_with_only_temperatures_and_voltages_is_no_source(tmp_path: Path) -> None:
    write(
        tmp_path, name="nct6775", temp1_input=40000, temp1_alarm=1, in0_label="Vcore", in0_alarm=1
    )
    assert isinstance(make(tmp_path).supported(), NotSupported)


def test_a_fan_that_stops_is_reported_also_by_the_next_agent_but_an_unused_header_is_not(
    tmp_path: Path,
) -> None:
    write(tmp_path, name="nct6775", fan1_input=6000, fan1_alarm=0, fan2_input=0, fan2_alarm=1)
    first = make(tmp_path)
    assert [(sample.name, sample.value) for sample in first.read(0).samples] == [
        ("outrider_host_fan_hertz", 100),
        ("outrider_host_sensor_alarm", 0),
    ]
    assert reports(first, 30) == []
    write(tmp_path, fan1_input=0, fan1_alarm=1)
    failure = ("failed", "fan", "nct6775@3-0058 fan1", "fan1_alarm")
    assert reports(make(tmp_path), 60, 90, 120, 390) == [(90, *failure), (390, *failure)]


def test_a_power_supply_is_reported_only_while_its_alarm_lasts(tmp_path: Path) -> None:
    write(tmp_path, name="pmbus", in1_label="vin", in1_lcrit_alarm=1, temp1_max_alarm=0)
    collector = make(tmp_path)
    assert reports(collector, 0) == []
    write(tmp_path, in1_lcrit_alarm=0)
    assert reports(collector, 30) == []
    write(tmp_path, in1_lcrit_alarm=1)
    supply = ("power_supply", "pmbus@3-0058")
    assert reports(collector, 60, 90) == [(90, "failed", *supply, "in1_lcrit_alarm")]
    write(tmp_path, in1_lcrit_alarm="")
    assert isinstance(collector.read(120), NoData)
    write(tmp_path, in1_lcrit_alarm=0)
    assert reports(collector, 150, 180) == [(150, "ok", *supply, None)]
