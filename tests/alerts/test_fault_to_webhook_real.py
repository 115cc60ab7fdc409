"""A real agent, witness and deliverer: from a line of the kernel log to signed webhooks."""

import pytest
from support.time_limits import PATIENT_DETECTION, patient

from drills.harness.emulated_node import EmulatedKernelLog
from drills.harness.ports import free_port
from drills.harness.settings import free_members, make_secrets, node_settings, watch_settings
from drills.harness.site_processes import SiteProcesses
from testbed.deliveries import until

pytestmark = [pytest.mark.real, pytest.mark.site]


async def test_a_gpu_that_falls_off_the_bus_is_reported_and_its_node_drained(
    tmp_path, serve, secret_file
):
    receiver = await serve()
    kernel = EmulatedKernelLog(tmp_path / "kmsg")
    make_secrets(tmp_path, ["n1"])
    (tmp_path / "site.toml").write_text(f"""
[site]
mode = "act"
{node_settings("n1", address="127.0.0.1")}
{watch_settings(tmp_path, free_members(1), "lease_seconds = 60", own_credentials=True)}
{PATIENT_DETECTION}
[agent]
run_dir = "run"
udp_port = {free_port()}
closed_port = {free_port()}
copies_port = 0
metrics_port = 0
collect = false
collectors = {{ kmsg = true }}
[collectors]
kmsg_path = "kmsg"
[[alerts.targets]]
name = "hook"
url = "{receiver.url}"
secret_files = ["{secret_file}"]
timeout_seconds = 60
""")

    def received(kind):
        messages = receiver.effects.values()
        about_gpu = (one for one in messages if one["data"].get("fault") == "gpu.fallen_off_bus")
        return [message["data"] for message in about_gpu if message["type"] == kind]

    with SiteProcesses(tmp_path / "site.toml", tmp_path) as site:
        site.environment |= patient()
        site.start_witness("w1")
        site.start_deliverer()
        site.start_agent("n1")
        site.until(lambda: (site.ask("/v1/status") or {}).get("heartbeats"))
        kernel.write("NVRM: Xid (PCI:0000:3b:00): 79, pid=4242, GPU has fallen off the bus.")
        await until(lambda: received("incident.confirmed") and received("node.drain.requested"))
        (confirmed,) = received("incident.confirmed")
        (order,) = received("node.drain.requested")
        assert "Xid 79" in confirmed["explanation"]
        assert (order["incident"], order["node"]) == (confirmed["incident"], "n1")
        site.until(lambda: "n1" in (site.ask("/v1/status") or {}).get("out_of_service", ()))
