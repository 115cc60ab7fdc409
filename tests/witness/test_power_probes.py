"""Sources outside a node: "power off" is evidence, every other answer proves nothing."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from support.fake_redfish import CHASSIS, LOGIN, FakeBmc, chassis_resources
from support.time_limits import NEVER_SECONDS

from detectors.witness.sources import bmc_parts
from detectors.witness.sources.bmc_parts import SEARCH_SECONDS
from detectors.witness.sources.bmc_sensors import BmcSensors
from detectors.witness.sources.power import PowerProbes
from outrider.base.system.clock import ManualClock
from outrider.config.power import PowerSection
from outrider.model.fleet import Fleet, Node
from outrider.signals import Signal


@pytest.fixture
async def bmc() -> AsyncIterator[tuple[FakeBmc, int]]:
    fake = FakeBmc()
    runner = web.AppRunner(fake.application(), shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    yield fake, runner.addresses[0][1]
    await runner.cleanup()


async def ask(
    section: PowerSection, seconds: float = NEVER_SECONDS
) -> list[tuple[str | None, object, str | None]]:
    """Ask about the node n1, and return what the engine receives within `seconds`."""
    msgspec.structs.force_setattr(section, "timeout_seconds", seconds)  # a site may set at most 30
    found: list[Signal] = []
    probes = PowerProbes(section, ManualClock(), found.append)
    probes.ask("n1")
    probes.ask("n1")  # the second request while the first is under way does nothing
    await asyncio.gather(*probes._asking.values())
    await probes.close()
    assert all(signal.kind == "power" for signal in found)
    return [(signal.node, signal.value, signal.source) for signal in found]


@pytest.mark.parametrize(
    ("state", "mode", "reported"),
    [
        ("Off", "ok", "off"),
        ("On", "ok", "on"),
        ("PoweringOff", "ok", None),
        ("Paused", "ok", None),
        ("Off", "slow", None),
        ("Off", "error", None),
        ("Off", "garbage", None),
        ("Off", "empty", None),
    ],
)
async def test_asks_a_bmc(
    bmc: tuple[FakeBmc, int], tmp_path: Path, state: str, mode: str, reported: str | None
) -> None:
    fake, port = bmc
    fake.state, fake.mode = state, mode
    login = tmp_path / "login"
    login.write_bytes(LOGIN + b"\n")
    section = PowerSection(redfish=f"http://127.0.0.1:{port}/{{node}}", login_file=str(login))
    found = await ask(section, 0.2 if mode == "slow" else NEVER_SECONDS)
    assert found == ([("n1", reported, "redfish")] if reported else [])
    assert fake.requests <= 2


async def test_a_wrong_login_or_no_bmc_proves_nothing(bmc: tuple[FakeBmc, int]) -> None:
    fake, port = bmc
    fake.state = "Off"
    assert await ask(PowerSection(redfish=f"http://127.0.0.1:{port}/{{node}}")) == []
    assert await ask(PowerSection(redfish="http://127.0.0.1:1/{node}", login_file="/none")) == []


@pytest.mark.parametrize(
    ("code", "reported"),
    [
        ("print('off')", "off"),
        ("print('on')", "on"),
        ("print('no idea')", None),
        ("print('off'); sys.exit(1)", None),
        ("print('off' if sys.argv[1] == 'n1' else 'on')", "off"),
    ],
)
async def test_asks_a_command_of_the_site(code: str, reported: str | None) -> None:
    command = (sys.executable, "-c", f"import sys; {code}", "{node}")
    expected = [("n1", reported, "command")] if reported else []
    assert await ask(PowerSection(command=command)) == expected


@pytest.mark.parametrize(
    "fields", [{"redfish": "bmc"}, {"redfish": "https://bmc"}, {"command": ("x",)}]
)
def test_settings_that_cannot_work_are_refused(fields: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"redfish|command"):
        PowerSection(**fields)  # type: ignore[arg-type]


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
async def sensors(
    bmc: tuple[FakeBmc, int], clock: ManualClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[FakeBmc, BmcSensors, list[Signal]]]:
    monkeypatch.setattr(bmc_parts, "ANSWER_SECONDS", NEVER_SECONDS)
    fake, port = bmc
    (tmp_path / "login").write_bytes(LOGIN)
    section = PowerSection(
        redfish=f"http://127.0.0.1:{port}/{{node}}",
        login_file=str(tmp_path / "login"),
        sensors_seconds=60,
    )
    found: list[Signal] = []
    fleet = Fleet(nodes=(Node(node="n1"),))
    reader = BmcSensors(section, lambda: fleet, clock, found.append)
    yield fake, reader, found
    await reader.close()


@pytest.mark.parametrize("has_subsystems", [False, True])
async def test_failed_parts_and_lost_redundancy_are_reported_until_they_are_well(
    sensors: tuple[FakeBmc, BmcSensors, list[Signal]], has_subsystems: bool
) -> None:
    fake, reader, found = sensors
    statuses = {
        "Fan0": {"State": "Absent", "Health": "Critical"},
        "Fan1": {"State": "Enabled", "Health": "Critical"},
        "PSU0": "OK",
        "PSU1": {"State": "Enabled", "Health": None},
        "PSUs": {"State": "Enabled", "Health": "Warning"},
    }
    fake.resources = chassis_resources(statuses, has_subsystems=has_subsystems)
    await reader.read_all()
    fan, supplies = found
    assert (fan.node, fan.value, fan.text) == ("n1", "failed", "health Critical")
    assert fan.data["part"] == "fan" and fan.data["name"].startswith("1 Fan1")
    assert supplies.data["part"] == "power_supply" and "redundancy" in supplies.data["name"]
    fake.resources = chassis_resources({}, has_subsystems=has_subsystems)
    await reader.read_all()
    await reader.read_all()
    assert [(signal.value, signal.data) for signal in found[2:]] == [
        ("ok", fan.data),
        ("ok", supplies.data),
    ]
    assert reader.warnings() == []


@pytest.mark.parametrize("problem", ["error", "garbage", "no sensors", "a link to another host"])
async def test_a_bmc_that_cannot_be_read_is_a_warning_and_clears_nothing(
    sensors: tuple[FakeBmc, BmcSensors, list[Signal]], clock: ManualClock, problem: str
) -> None:
    fake, reader, found = sensors
    fake.resources = chassis_resources({"Fan0": {"Health": "Critical"}}, has_subsystems=False)
    await reader.read_all()
    fake.mode = problem
    if problem == "no sensors":
        fake.resources |= {f"{CHASSIS}/Thermal": {}, f"{CHASSIS}/Power": {}}
    elif problem == "a link to another host":
        fake.resources[CHASSIS]["Thermal"] = {"@odata.id": "@127.0.0.1/"}
        del fake.resources[f"{CHASSIS}/Thermal"]
        clock.advance(SEARCH_SECONDS)
    await reader.read_all()
    assert [signal.value for signal in found] == ["failed"]
    assert [gap.is_blind for gap in reader.gaps("n1")] == [True]
    (warning,) = reader.warnings()
    assert warning.startswith("fans and power supplies of 1 node are not read; the BMC of n1: ")
    assert ("is not a path" in warning) == (problem == "a link to another host")


@pytest.mark.parametrize(("redfish", "seconds"), [("", 60), ("https://{node}", 301)])
def test_sensors_need_a_bmc_and_an_interval_in_range(redfish: str, seconds: float) -> None:
    with pytest.raises(ValueError, match="sensors_seconds"):
        PowerSection(redfish=redfish, sensors_seconds=seconds)
