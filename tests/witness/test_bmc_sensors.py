"""Where the parts of GPU servers are found, and how witnesses share the BMCs."""

from collections import Counter
from types import SimpleNamespace

import msgspec
import pytest
from support.fake_redfish import CHASSIS, WELL, chassis_resources

from detectors.ledger.protocol import Control
from detectors.ledger.sqlite import SqliteLedger
from detectors.ledger.views import read_leader_state
from detectors.witness.sources.bmc_sensors import CONTROL_KIND, BmcSensors
from detectors.witness.sources.redfish import RedfishClient
from detectors.witness.status.fleet_coverage import FleetCoverage
from detectors.witness.status.metrics import coverage_readings
from detectors.witness.status.recent_state import RecentState
from outrider.base.system.clock import ManualClock
from outrider.config.ledger import LedgerSection
from outrider.config.power import PowerSection
from outrider.model.fleet import Fleet, Node

FAILED = {"State": "Enabled", "Health": "Critical"}
NODES = [f"n{index}" for index in range(12)]
FLEET = Fleet(nodes=tuple(Node(node=node) for node in NODES))


@pytest.fixture
async def site(monkeypatch, tmp_path):
    """Three witnesses, whose BMCs all have the same resources."""
    site = SimpleNamespace(resources={}, requests=Counter(), cut_off="", clock=ManualClock())
    site.ledger = SqliteLedger(LedgerSection(path=str(tmp_path / "ledger")))
    site.signals = {name: [] for name in ("w1", "w2", "w3")}
    site.readers = {
        name: BmcSensors(PowerSection(), lambda: FLEET, site.clock, own.append, site.ledger, name)
        for name, own in site.signals.items()
    }

    async def get(_client, node, path, kind):
        if site.reading == site.cut_off:
            raise TimeoutError
        site.requests[node] += 1
        if path not in site.resources:
            raise ValueError(f"{path}: status 404")
        return msgspec.convert(site.resources[path], kind)

    monkeypatch.setattr(RedfishClient, "get", get)
    await site.ledger.open()
    yield site
    await site.ledger.close()


async def read_round(site):
    """Return the distinct sequences of signals that a witness gets about a node."""
    site.requests.clear()
    site.clock.advance(60)
    for signals in site.signals.values():
        signals.clear()
    await exchange(site)
    for name, reader in site.readers.items():
        site.reading = name
        await reader.read_all()
    await exchange(site)
    return {
        tuple((own.value, own.data["name"]) for own in site.signals[name] if own.node == node)
        for name in site.readers
        for node in NODES
    }


async def exchange(site):
    for reader in [*site.readers.values()] * 2:
        await reader.exchange()


def add_sensors(resources, reading_types):
    """Add failed sensors, on the second page of their collection."""
    path = f"{CHASSIS}/Sensors"
    resources[CHASSIS]["Sensors"] = {"@odata.id": path}
    resources[path] = {"Members": [], "Members@odata.nextLink": f"{path}?$skip=1"}
    members = [{"@odata.id": f"{path}/{name}"} for name in reading_types]
    resources[f"{path}?$skip=1"] = {"Members": members}
    for name, reading_type in reading_types.items():
        resources[f"{path}/{name}"] = {"ReadingType": reading_type, "Status": FAILED}


async def test_supplies_are_found_as_a_dgx_lists_them(site):
    statuses = {"PSU0": None, "PSU1": None, "PSUs": FAILED}
    site.resources = chassis_resources(statuses, has_subsystems=True)
    for name, body in {"Power": {}, "Thermal": {"Fans": [{"Status": WELL}]}}.items():
        site.resources[CHASSIS][name] = {"@odata.id": f"{CHASSIS}/{name}"}
        site.resources[f"{CHASSIS}/{name}"] = body
    add_sensors(
        site.resources, {"PWR_PSU0": "Power", "PWR_CPU0": "Power", "FAN_PSU0": "Rotational"}
    )
    for _ in range(2):
        assert await read_round(site) == {(("failed", "1 redundancy 0"), ("failed", "1 PWR_PSU0"))}
    assert site.requests == dict.fromkeys(NODES, 3)


async def test_fans_are_found_as_a_gb200_lists_them_and_its_supplies_are_not_watched(site):
    site.resources = chassis_resources({}, has_subsystems=True) | {CHASSIS: {}}
    add_sensors(site.resources, {"FAN_1_FRONT": "Rotational", "FAN_1_PWM": "Percent"})
    assert await read_round(site) == {(("failed", "1 FAN_1_FRONT"),)}
    (gap,) = site.readers["w1"].gaps("n0")
    assert not gap.is_blind and "no power supply" in gap.reason


async def test_a_bmc_without_parts_is_a_blind_spot_of_every_witness(site):
    site.resources = chassis_resources({}, has_subsystems=True) | {CHASSIS: {}}
    await read_round(site)
    for reader in site.readers.values():
        coverage = FleetCoverage(RecentState(FLEET, site.clock), site.clock)
        coverage.sensor_gaps = reader.gaps
        readings = coverage_readings(coverage.summary(read_leader_state(None)))
        assert ("outrider_coverage_nodes", ("sensors", "blind"), len(NODES)) in readings
    await read_round(site)
    assert not site.requests


async def test_a_broken_resource_hides_no_other_and_is_tried_again(site):
    site.resources = chassis_resources({"PSU1": FAILED}, has_subsystems=False)
    thermal = site.resources.pop(f"{CHASSIS}/Thermal")
    for _ in range(2):
        assert await read_round(site) == {(("failed", "1 PSU1 [1]"),)}
        assert "404" in site.readers["w1"].gaps("n0")[0].reason
    site.resources[f"{CHASSIS}/Thermal"] = thermal
    site.clock.advance(900)
    await read_round(site)
    assert site.readers["w1"].warnings() == []


@pytest.mark.parametrize("is_down", [True, False])
async def test_others_read_the_bmcs_of_a_witness_that_is_down_or_cannot_reach_them(site, is_down):
    site.resources = chassis_resources({"Fan0": FAILED}, has_subsystems=False)
    await read_round(site)
    if is_down:
        del site.readers["w2"]
        expired = Control(kind=CONTROL_KIND, key="w2", body=msgspec.Raw(b"{}"), seconds_left=0)
        await site.ledger.put_control(expired)
    else:
        site.cut_off = "w2"
        await read_round(site)
    site.resources = chassis_resources({}, has_subsystems=False)
    assert await read_round(site) == {(("ok", "1 Fan0 [0]"),)}
    assert await read_round(site) == {()}
    assert site.requests == dict.fromkeys(NODES, 2)
    assert not any(reader.warnings() for reader in site.readers.values())
