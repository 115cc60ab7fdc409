"""Series of ordinary things open no incident, those of faults do, and frozen ones are blind."""

import json
from collections.abc import Callable

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.parsers.scrapes.dcgm import gpu_measure

T0 = 1_772_323_200
#: When things change, and when the record ends, seconds after `T0`.
CHANGE, END = 3600, 7200
Value = float | None | Callable[[int], float | None]


def series(name: str, value: Value, **labels: str) -> dict:
    values = ((t, value(t) if callable(value) else value) for t in range(0, END, 60))
    samples = [[T0 + t, str(number)] for t, number in values if number is not None]
    return {"metric": {"__name__": name, "instance": "n1:1", **labels}, "values": samples}


def step(before: float | None, after: float | None) -> Value:
    return lambda t: before if t < CHANGE else after


def gpu(index: int, **fields: Value) -> list[dict]:
    usual: dict[str, Value] = {
        "GPU_TEMP": 60,
        "MEMORY_TEMP": lambda t: 66 + t // 60 % 3,
        "POWER_USAGE": 600,
        "GPU_UTIL": 100,
        "SM_CLOCK": 1980,
    }
    labels = {"gpu": str(index), "UUID": f"GPU-{index}"}
    return [series(f"DCGM_FI_DEV_{name}", x, **labels) for name, x in (usual | fields).items()]


def node(**fields: Value) -> list[dict]:
    return [series for index in range(4) for series in gpu(index, **fields)]


def read(result: list[dict]) -> tuple[int, list[tuple[str, object]], dict]:
    answer = {"status": "success", "data": {"resultType": "matrix", "result": result}}
    done = CliRunner().invoke(
        inspect, ["-", "--json"], input=json.dumps(answer), standalone_mode=False
    )
    *found, last = map(json.loads, done.stdout.splitlines())
    parts = [
        (finding["fault"], finding["subject"].get("nic", finding["subject"].get("gpu")))
        for finding in found
    ]
    return done.return_value, parts, last["summary"]


def interface(name: str, **properties: float) -> list[dict]:
    values: dict[str, Value] = {"carrier": step(1, 0), "carrier_down_changes_total": step(1, 2)}
    return [series(f"node_network_{x}", v, device=name) for x, v in (values | properties).items()]


@pytest.mark.parametrize(
    ("name", "properties", "is_port"),
    [
        ("podman0", {}, False),
        ("eth1", {"iface_id": 7, "iface_link": 9}, False),
        ("eth1", {"address_assign_type": 1}, False),
        ("uplink", {"address_assign_type": 0, "protocol_type": 768}, False),
        ("bridge7", {"address_assign_type": 3, "protocol_type": 1}, False),
        ("rail0", {"address_assign_type": 0, "iface_id": 7, "iface_link": 7}, True),
        ("rail0", {"address_assign_type": 3, "speed_bytes": 5e10}, True),
        ("ens1f0", {}, True),
    ],
)
def test_an_interface_is_a_port_by_its_properties(
    name: str, properties: dict[str, float], is_port: bool
) -> None:
    assert read([*node(), *interface(name, **properties)])[1] == [("nic.down", name)] * is_port


@pytest.mark.parametrize("name", ["ibp24s0", "ens1np0"])
def test_one_cable_is_one_port(name: str) -> None:
    rdma = series("node_infiniband_state_id", step(4, 1), device="mlx5_1", port="1")
    assert read([*node(), rdma, *interface(name)])[1] == [("nic.down", "mlx5_1")]


@pytest.mark.parametrize(("readonly", "faults"), [(1, []), (0, ["storage.full"])])
def test_only_a_writable_file_system_fills_up(readonly: int, faults: list[str]) -> None:
    values = {"size_bytes": 3e8, "avail_bytes": 0, "readonly": readonly}
    root = [series(f"node_filesystem_{x}", v, mountpoint="/") for x, v in values.items()]
    assert [fault for fault, _ in read([*node(), *root])[1]] == faults


@pytest.mark.parametrize(("boot", "fault"), [(9000, "node.reboot"), (0, "link.flapping")])
def test_links_that_go_down_in_a_boot_do_not_flap(boot: int, fault: str) -> None:
    downed = series("node_infiniband_link_downed_total", step(0, 1), device="mlx5_0", port="1")
    found = read([*node(), downed, series("node_boot_time_seconds", step(0, boot))])[1]
    assert [name for name, _ in found] == [fault]


@pytest.mark.parametrize("limit", [{}, {"ENFORCED_POWER_LIMIT": 700}])
@pytest.mark.parametrize(("peers_watts", "found"), [(300, []), (690, [("gpu.slow", 0)])])
def test_a_gpu_at_its_power_limit_is_slow_only_beside_peers_with_its_load(
    limit: dict[str, float], peers_watts: int, found: list
) -> None:
    peers = [series for at in (1, 2, 3) for series in gpu(at, POWER_USAGE=peers_watts, **limit)]
    assert read([*gpu(0, POWER_USAGE=698, SM_CLOCK=1590, **limit), *peers])[1] == found


@pytest.mark.parametrize(
    ("fields", "is_fault"),
    [
        ({"SM_CLOCK": step(1980, 1400)}, True),
        ({"SM_CLOCK": step(1980, 600), "CLOCKS_EVENT_REASONS": step(0, 0x40)}, True),
        ({"SM_CLOCK": 600}, True),
        ({}, False),
    ],
)
def test_a_whole_node_that_overheats_is_one_incident(fields: dict, is_fault: bool) -> None:
    found = read(node(GPU_TEMP=step(60, 92), **fields))[1]
    assert found == [("gpu.thermal", None)] * is_fault


@pytest.mark.parametrize(("util", "status"), [(100, 2), (0, 0)])
def test_gauges_that_do_not_move_under_load_are_a_blind_spot(util: int, status: int) -> None:
    found, _, summary = read(node(GPU_UTIL=util, MEMORY_TEMP=lambda t: min(t, CHANGE) % 7))
    gaps = [(gap["start_t"] - T0, "frozen" in gap["reason"]) for gap in summary["gaps"]]
    assert (found, gaps) == (status, [(CHANGE, True)] * bool(status))


def test_a_record_without_gpus_is_no_success() -> None:
    status, _, summary = read([series("node_boot_time_seconds", 1)])
    assert (status, summary["coverage"]["blind"]["gpus"]) == (2, 1)


def test_gpus_without_an_index_are_counted_and_missed() -> None:
    name = "nvidia_smi_temperature_gpu"
    result = [series(name, step(60, 60 if at else None), uuid=f"u{at}") for at in range(4)]
    _, found, summary = read(result)
    assert (found, summary["gpus"]) == ([("gpu.missing", None)], 4)


def test_a_smaller_machine_that_takes_over_the_name_has_lost_no_gpu() -> None:
    name = "DCGM_FI_DEV_GPU_TEMP"
    before = [series(name, step(60, None), gpu=str(at), UUID=f"a{at}") for at in range(8)]
    after = [series(name, step(None, 60), gpu=str(at), UUID=f"b{at}") for at in range(4)]
    assert read([*before, *after])[1] == []


@pytest.mark.parametrize(
    ("new", "old"),
    [
        ("dcgm_fi_dev_xid_error", "DCGM_FI_DEV_XID_ERRORS"),
        ("DCGM_FI_DEV_ROW_REMAP_FAILED", "DCGM_FI_DEV_ROW_REMAP_FAILURE"),
        ("DCGM_FI_DEV_NVLINK_REPLAY_ERROR_L12_TOTAL", "DCGM_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_L12"),
        (
            "DCGM_FI_DEV_NVLINK_CRC_FLIT_ERROR_TOTAL",
            "DCGM_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL",
        ),
    ],
)
def test_a_new_field_name_continues_the_old_one(new: str, old: str) -> None:
    assert gpu_measure(new, {}) == gpu_measure(old, {}) is not None


def port(value: Value, number: int = 0, name: str = "state_id") -> dict:
    return series(f"node_infiniband_{name}", value, device=f"mlx5_{number}", port="1")


@pytest.mark.parametrize(("seconds", "is_fault"), [(120, False), (600, True)])
def test_what_a_shutdown_takes_down_is_no_fault(seconds: int, is_fault: bool) -> None:
    def rebooted(usual: float, last: float, after: float) -> Value:
        states = [(CHANGE - seconds, usual), (CHANGE, last), (CHANGE + 600, None), (END, after)]
        return lambda t: next(value for until, value in states if t < until)

    machine = [
        series("node_boot_time_seconds", rebooted(0, 0, 9000)),
        port(rebooted(4, 4, 4)),
        port(rebooted(4, 1, 4), 1),
        port(rebooted(0, 1, 0), 1, "link_downed_total"),
        series("node_filesystem_readonly", rebooted(0, 1, 0), mountpoint="/"),
    ]
    faults = {fault for fault, _ in read([*node(), *machine])[1]} - {"node.reboot"}
    assert faults == ({"nic.down", "storage.errors"} if is_fault else set())


def test_ports_that_all_go_down_in_the_last_scrapes_are_no_fault() -> None:
    def state(t: int) -> int | None:
        return 4 if t < CHANGE - 120 else 1 if t < CHANGE else None

    assert read([*node(), port(state), port(state, 1)])[1] == []


@pytest.mark.parametrize(("before", "status"), [(1e12, 0), (1e10, 1), (None, 1)])
def test_a_kill_pages_unless_the_machine_had_memory_to_spare(
    before: float | None, status: int
) -> None:
    memory = [
        series("node_vmstat_oom_kill", step(0, 1)),
        series("node_memory_MemTotal_bytes", 2e12),
        series("node_memory_MemAvailable_bytes", step(before, 1e12)),
    ]
    assert read([*node(), *memory])[:2] == (status, [("job.oom", None)])


def collector(name: str, value: Value) -> dict:
    return series("node_scrape_collector_success", value, collector=name)


def statfs(value: Value, fstype: str, **labels: str) -> dict:
    return series("node_filesystem_device_error", value, mountpoint="/m", fstype=fstype, **labels)


DENIED = {"device_error": "permission denied"}
PARTS = {
    "a port's series ends": ([port(4), port(step(4, None), 1)], "port 1 of mlx5_1"),
    "a port has no value": ([port(4), port(step(4, float("nan")), 1)], "port 1 of mlx5_1"),
    "a port without a cable is removed": ([port(4), port(step(1, None), 1)], None),
    "a port is added": ([port(4), port(step(None, 4), 1)], None),
    "a collector begins to fail": (
        [port(step(4, None)), collector("infiniband", step(1, 0))],
        "RDMA ports: its collector infiniband fails",
    ),
    "a collector has always failed": (
        [series("node_network_carrier", 1, device="ib0"), collector("infiniband", 0)],
        "RDMA ports: its collector infiniband fails",
    ),
    "a machine has no RDMA devices": ([collector("infiniband", 0)], None),
    "a remote mount has never been read": ([statfs(1, "nfs4")], "the mount /m: statfs fails"),
    "a mount refuses the exporter": (
        [statfs(step(0, None), "xfs"), statfs(step(None, 1), "xfs", **DENIED)],
        "the mount /m: statfs fails",
    ),
    "a user's mount is private": ([statfs(1, "fuse.portal", **DENIED)], None),
}


@pytest.mark.parametrize("case", PARTS)
def test_a_part_without_values_is_a_blind_spot(case: str) -> None:
    parts, lacking = PARTS[case]
    status, found, summary = read([*node(), series("node_boot_time_seconds", 1), *parts])
    reasons = [gap["reason"].partition("no values of ")[2] for gap in summary["gaps"]]
    assert (status, found, reasons) == ((2, [], [lacking]) if lacking else (0, [], []))
