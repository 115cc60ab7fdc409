"""A node's parts are compared with its past and its peers, and each has its own incident."""

import pytest

from collectors.agent.inventory_reports import InventoryReports
from collectors.agent.supervisor import CollectorState
from collectors.runtime.block_devices import is_attached
from collectors.runtime.types import MetricSample
from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.parsers.kernel.host_kernel_messages import read_file_system


@pytest.fixture
def cluster():
    cluster = Cluster(small_fleet(gpus=2), step_s=5.0)
    cluster.run(5)
    return cluster


def start_agent(cluster, node="n5", boot="next", widths=(16, 16), **rates):
    samples = []
    for nic, rate in ({"a": 400, "b": 400} | rates).items():
        if rate is not None:
            labels = {"nic": nic, "port": "1"}
            samples.append(MetricSample("outrider_port_up", bool(rate), labels))
            samples.append(MetricSample("outrider_port_rate_bytes_per_second", rate / 8e-9, labels))
    for gpu, width in enumerate(widths):
        labels = {"uuid": f"{boot}{gpu}", "pci": f"0000:0{gpu}:00"}
        samples.append(MetricSample("outrider_gpu_info", 1, labels))
        samples.append(MetricSample("outrider_gpu_pcie_width", width, labels))
    states = dict.fromkeys(("ports", "nvml"), CollectorState(None, samples=samples))
    InventoryReports(node, boot, states, cluster.deliver).check(cluster.now)


def faults_after(cluster, seconds=35):
    cluster.run(seconds)
    return [incident.fault for incident in cluster.council.open.values()]


def release(cluster):
    cluster.release("n5")
    cluster.signal("maintenance", node="n5", value="off")


@pytest.mark.parametrize(
    ("change", "faults"),
    [
        ({"b": 0}, ["nic.down"]),
        ({"b": None}, ["nic.down"]),
        ({"b": 200}, ["nic.degraded"]),
        ({"widths": [16, 8]}, ["gpu.slow"]),
        ({"widths": [16]}, ["gpu.missing"]),
        ({"b": None, "renamed": 400, "unused": 0}, []),
        ({"b": None, "boot": "first"}, []),
    ],
)
def test_a_part_that_is_worse_after_a_reboot_is_reported_until_it_is_well(cluster, change, faults):
    start_agent(cluster, boot="first")
    cluster.restart(*WITNESSES)
    start_agent(cluster, **change)
    assert faults_after(cluster) == faults
    release(cluster)
    assert faults_after(cluster, 20) == faults
    start_agent(cluster, boot="third")
    assert faults_after(cluster, 1) == []


def test_a_node_differs_from_its_peers_until_that_part_is_accepted(cluster):
    for node in ("n1", "n2", "n3"):
        start_agent(cluster, node, c=400, unused=0)
    start_agent(cluster, "n4", a=200, b=200, c=200, unused=0)  # an older model
    start_agent(cluster, b=0, c=100, unused=0)
    assert faults_after(cluster) == ["nic.down", "nic.degraded"]
    cluster.signal("part_accepted", node="n5", nic="b", port="1", value="ports")
    start_agent(cluster, boot="third", b=0, c=100, unused=0)
    assert faults_after(cluster) == ["nic.degraded"]


@pytest.mark.parametrize(
    ("change", "fault", "part"),
    [
        ({"b": None}, "nic.down", {"value": "ports", "nic": "b"}),
        ({"b": 0, "unused": None}, "nic.down", {"value": "ports", "nic": "b"}),  # names have moved
        ({"widths": [16]}, "gpu.missing", {"value": "gpus", "pci": "0000:01:00"}),
    ],
)
def test_a_card_that_only_the_peers_ever_had_is_missing_until_accepted(
    cluster, change, fault, part
):
    for node in ("n1", "n2", "n3"):
        start_agent(cluster, node, unused=0)
    start_agent(cluster, **{"unused": 0} | change)
    assert faults_after(cluster) == [fault]
    cluster.signal("part_accepted", node="n5", **part)
    start_agent(cluster, boot="third", **{"unused": 0} | change)
    assert faults_after(cluster) == []


def test_a_rate_that_was_accepted_while_the_agent_ran_is_expected_after_a_reboot(cluster):
    start_agent(cluster, boot="first")
    data = {"state": "up", "rate_gbps": 200, "rate_max_gbps": 400}
    cluster.signal("link", node="n5", nic="b", port="1", data=data)
    cluster.signal("part_accepted", node="n5", nic="b", port="1", value="ports")
    cluster.signal("link", node="n5", nic="b", port="1", data=data | {"rate_max_gbps": 200})
    start_agent(cluster, b=200)
    assert faults_after(cluster) == []
    start_agent(cluster, boot="third", b=100)
    assert faults_after(cluster) == ["nic.degraded"]


def test_accepting_that_a_node_has_fewer_gpus_does_not_accept_a_narrow_one(cluster):
    start_agent(cluster, boot="first")
    start_agent(cluster, widths=[8])
    assert faults_after(cluster) == ["gpu.slow", "gpu.missing"]
    cluster.signal("part_accepted", node="n5", value="gpus")
    assert faults_after(cluster) == ["gpu.slow"]


def test_several_nodes_with_fewer_cards_are_another_model():
    cluster = Cluster(small_fleet(12), step_s=5.0)
    for index in range(12):
        start_agent(cluster, f"n{index + 1}", b=400 if index >= 3 else None)
    assert faults_after(cluster) == []


@pytest.mark.parametrize("codes", [(95, 95), (95, 64), (79, 95), (95, 119), (119, 95), (119, 79)])
def test_two_gpus_keep_their_own_incidents(cluster, codes):
    for gpu, code in enumerate(codes):
        cluster.run(65 * gpu)
        cluster.signal("xid", node="n5", gpu=gpu, value=code)
    cluster.run(2)
    assert [incident.subject.gpu for incident in cluster.council.open.values()] == [0, 1]


def test_a_gpu_does_not_explain_the_link_of_a_disk(cluster):
    cluster.signal("pcie", node="n5", pci="0000:c1:00", data={"aer": "fatal", "driver": "nvme"})
    cluster.signal("xid", node="n5", gpu=1, value=79)
    assert faults_after(cluster, 2) == ["node.pcie", "gpu.fallen_off_bus"]


@pytest.mark.parametrize(("code", "repairs"), [(95, 1), (64, 0)])
def test_no_repair_returns_a_node_on_which_another_part_must_be_replaced(code, repairs):
    cluster = Cluster(small_fleet(gpus=2), Policy(mode="act", repairs=("reboot_node",)))
    cluster.signal("xid", node="n5", gpu=0, value=79)
    cluster.signal("xid", node="n5", gpu=1, value=code)
    for action in cluster.actions():
        cluster.result(action, "done")
    cluster.run(3)
    assert [action.action for action in cluster.actions()].count("repair") == repairs


@pytest.mark.parametrize("node", ["n1", "n5"])
@pytest.mark.parametrize(
    ("kind", "value"), [("xid", 94), ("xid", 119), ("xid", 74), ("gpu_count", 1)]
)
def test_a_busy_node_is_drained_as_soon_as_an_idle_one(cluster, node, kind, value):
    cluster.signal(kind, node=node, gpu=0, value=value)
    if value == 74:
        cluster.run(19)
        assert cluster.actions() == []
        cluster.run(2)
    assert {action.action for action in cluster.actions()} - {"snapshot"} == {"drain"}


@pytest.mark.parametrize("node", ["n1", "n5"])
def test_a_machine_check_drains_a_busy_node_and_an_idle_one(cluster, node):
    cluster.signal("kernel", node=node, data={"event": "machine_check", "severity": "fatal"})
    assert ordered(cluster, "drain") == [node]


def ordered(cluster, name):
    return [one.node for one in cluster.actions() if one.action == name and not one.refusal]


@pytest.mark.parametrize("node", ["n1", "n5"], ids=["busy", "idle"])
def test_busy_and_idle_nodes_get_the_same_responses_to_a_port_and_a_machine_check(node):
    cluster = Cluster(None, Policy(mode="act"))
    cluster.run(5)
    cluster.signal("link", node=node, nic="b", port=1, data={"state": "down", "was_up": True})
    cluster.run(59)
    assert cluster.actions() == []
    cluster.run(2)
    assert [action.action for action in cluster.actions()] == ["drain"]
    cluster.signal("kernel", node=node, data={"event": "machine_check"})
    cluster.run(2)
    assert (ordered(cluster, "drain"), ordered(cluster, "restart")) == ([node, node], [])


@pytest.mark.parametrize("code", [74, 109, 119])
def test_an_unproven_xid_of_all_nodes_drains_only_the_first(code):
    cluster = Cluster(small_fleet(9), Policy(mode="act", cluster_actions_per_hour=6))
    cluster.run(10)
    for number in range(1, 9):
        cluster.signal("xid", node=f"n{number}", gpu=0, value=code)
    cluster.run(65)
    assert (ordered(cluster, "drain"), len(ordered(cluster, "page"))) == (["n1", "n2", "n3"], 5)
    cluster.signal("xid", node="n9", gpu=0, value=code)
    cluster.run(21)
    assert ordered(cluster, "drain")[3:] == ["n9"]
    cluster.kill(7)
    cluster.run(15)
    assert (ordered(cluster, "quarantine"), len(ordered(cluster, "restart"))) == (["n8"], 1)


@pytest.mark.parametrize(("first", "quarantined"), [(1, ["n1", "n2", "n3"]), (6, [])])
def test_a_stall_after_such_an_xid_restarts_the_job_and_takes_no_further_node(first, quarantined):
    cluster = Cluster(small_fleet(8, spares=3), Policy(mode="act", train_seconds=30.0))
    cluster.run(10)
    for number in (*range(first, 9), *range(1, first)):
        cluster.signal("xid", node=f"n{number}", gpu=0, value=109)
    cluster.stepping = False
    cluster.run(90)
    assert ordered(cluster, "quarantine") == quarantined
    assert ordered(cluster, "restart")


def test_the_end_of_all_ranks_after_such_an_xid_takes_no_further_node():
    cluster = Cluster(small_fleet(8, spares=3), Policy(mode="act"))
    cluster.run(10)
    for number in range(1, 9):
        cluster.signal("xid", node=f"n{number}", gpu=0, value=109)
    for rank in range(8):
        cluster.kill(rank)
    cluster.run(90)
    assert ordered(cluster, "quarantine") == ["n1", "n2", "n3"]
    assert ordered(cluster, "restart")


def test_a_drain_that_reaches_a_limit_does_not_hold_back_its_own_restart():
    cluster = Cluster(None, Policy(mode="act", rack_actions_per_hour=1))
    cluster.run(10)
    cluster.signal("xid", node="n2", gpu=0, value=119)
    assert ordered(cluster, "drain") == ["n2"]
    cluster.kill(1)
    cluster.run(15)
    assert (ordered(cluster, "quarantine"), len(ordered(cluster, "restart"))) == (["n2"], 1)


def test_a_port_that_went_down_before_the_reboot_keeps_its_one_incident(cluster):
    start_agent(cluster, boot="first")
    cluster.signal("link", node="n5", nic="b", port="1", data={"state": "down"})
    start_agent(cluster, b=0)
    assert faults_after(cluster) == ["nic.down"]


@pytest.mark.parametrize(("width", "faults"), [(8, ["gpu.slow"]), (16, [])])
def test_a_narrow_link_outlasts_another_gpus_fault_and_the_release(cluster, width, faults):
    cluster.signal("pcie", node="n5", gpu=0, data={"width": 8, "width_max": 16})
    cluster.run(5)
    cluster.signal("xid", node="n5", gpu=1, value=95)
    assert faults_after(cluster, 5) == ["gpu.slow", "gpu.ecc_uncontained"]
    cluster.signal("pcie", node="n5", gpu=0, data={"width": width, "width_max": 16})
    release(cluster)
    assert faults_after(cluster, 20) == faults


@pytest.mark.parametrize(("kind", "is_disk_attached"), [("CRYPT-LUKS2", True), ("LVM", False)])
def test_a_pods_volume_is_found_behind_the_device_mapper(tmp_path, kind, is_disk_attached):
    block = tmp_path / "class/block"
    for folder in (block / "sdc/holders/dm-2", block / "dm-2/dm", tmp_path / "1"):
        folder.mkdir(parents=True)
    (block / "dm-2/dm/name").write_text("pvc-7\n")
    (block / "dm-2/dm/uuid").write_text(f"{kind}-1234\n")
    mount = "/var/lib/kubelet/pods/1/volumes/kubernetes.io~csi/pvc-7/mount"
    (tmp_path / "1/mounts").write_text(f"/dev/mapper/pvc-7 {mount} ext4\n")
    assert is_attached("dm-2", str(tmp_path), str(tmp_path))
    assert is_attached("sdc", str(tmp_path), str(tmp_path)) is is_disk_attached


@pytest.mark.parametrize("device", ["sda", "dm-0", "pxd!pxd812", "rbd0", "sdb", "dm-1", "nvme3n1"])
def test_only_its_own_disk_drains_a_node(cluster, tmp_path, device):
    block = tmp_path / "class/block"
    for folder in (block / "dm-0/slaves/sda", block / "dm-1/slaves/sdb", tmp_path / "1"):
        folder.mkdir(parents=True)
    (block / "sdb").symlink_to("../../devices/platform/host3/session1/target3:0:0/block/sdb")
    mount = "/var/lib/kubelet/pods/1/volumes/kubernetes.io~csi/pvc-1/mount"
    (tmp_path / "1/mounts").write_text(f"/dev/sda / ext4\n/dev/nvme3n1 {mount} ext4\n")
    data = read_file_system(f"EXT4-fs ({device}): Remounting filesystem read-only").data
    attached = is_attached(data["disk"], str(tmp_path), str(tmp_path))
    cluster.signal("storage", node="n5", data=data | {"attached": attached})
    expected = "drain" if device in ("sda", "dm-0") else "page"
    assert [action.action for action in cluster.actions()] == [expected]
