"""A drill leaves no credentials, however it ends, and no address that is routed."""

import asyncio
import re
import signal
from ipaddress import ip_address, ip_network
from itertools import combinations
from pathlib import Path

import pytest

from drills.harness.network import PREFIX_BITS, Loopback, Namespaces
from drills.harness.processes import DrillError, cancel_on_interrupt
from drills.harness.site_secrets import remove_secrets
from drills.harness.training.campaign_site import NODES, SLURM_NODES, CampaignSite
from drills.harness.training.cluster import DrillCluster
from drills.harness.training.site import Site
from outrider.snapshots.holders import FOLDER, HOLDERS
from testbed.pods import site as pods

NEVER_ROUTED = [ip_network(text) for text in ("192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24")]


def contents(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())


class Idle(DrillCluster):
    """A cluster without processes, whose log quotes a token."""

    fails_in = ""

    async def _start(self) -> None:
        token = self.site.secret("operator").read_text().strip()
        (self.site.folder / "logs" / "up.log").write_text(f"console: /#token={token}\nready\n")
        if self.fails_in == "start":
            raise DrillError("no start")

    async def _stop(self) -> None:
        if self.fails_in == "stop":
            raise DrillError("no stop")
        if self.fails_in == "second signal":
            signal.raise_signal(signal.SIGINT)
            await asyncio.Event().wait()


@pytest.mark.parametrize(
    "end", ["success", "start", "run", "stop", "SIGINT", "SIGTERM", "SIGHUP", "second signal"]
)
def test_every_end_removes_the_secrets_and_keeps_the_logs(tmp_path: Path, end: str) -> None:
    site = Site(tmp_path, Loopback())
    site.prepare()
    values = re.findall(rb"[\w+/]{40,}", contents(tmp_path / "secrets"))
    assert len(values) >= 4

    async def run() -> None:
        cancel_on_interrupt()
        cluster = Idle(site, 1)
        cluster.fails_in = end
        async with cluster:
            if end == "run":
                raise DrillError("no job")
            if end.startswith("SIG"):
                signal.raise_signal(signal.Signals[end])
                await asyncio.Event().wait()

    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
    try:
        asyncio.run(run())
    except DrillError, asyncio.CancelledError:
        assert end != "success"
    finally:
        signal.signal(signal.SIGHUP, before)
    assert not site.run_dir.exists() and not (tmp_path / "secrets").exists()
    assert [value for value in values if value in contents(tmp_path)] == []
    assert (tmp_path / "logs" / "up.log").read_text().endswith("x\nready\n")


def test_keys_of_other_programs_go_too_and_no_link_is_followed(tmp_path: Path) -> None:
    token = "0123456789abcdef" * 2
    files = {
        "kubernetes/kubeconfig": f'{{"token": "{token}"}}',
        "kubernetes/tokens.csv": f"{token},admin",
        "slurm/munge.key": "key",
        "slurm/jwt.key": "key",
        "snapshots/drill/.launcher-secret-0": "key",
        "logs/kubectl.log": f"Bearer {token}",
        f"snapshots/drill/{FOLDER}/{HOLDERS}": f'{{"copies_key":"{token[::-1]}"}}',
        "../outside/own.key": token,
    }
    site = tmp_path / "site"
    for name, text in files.items():
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        (site / name).write_text(text)
    (site / "linked").symlink_to(tmp_path / "outside")
    remove_secrets(site)
    (site / "linked").unlink()
    kept = {path.name: path.read_text() for path in site.rglob("*") if path.is_file()}
    assert kept == {"kubectl.log": f"Bearer {'x' * 32}", HOLDERS: f'{{"copies_key":"{"x" * 32}"}}'}
    assert (tmp_path / "outside" / "own.key").read_text() == token


@pytest.mark.parametrize("kind", [Site, CampaignSite, pods.PodSite])
def test_the_files_of_a_site_name_no_routed_address(tmp_path: Path, kind: type[Site]) -> None:
    site = kind(tmp_path, Namespaces(), nodes=SLURM_NODES)
    site.prepare()
    site.clean_up()
    found = re.findall(r"\b\d+\.\d+\.\d+\.\d+\b", site.config_path().read_text())
    assert len(found) > len(SLURM_NODES)
    assert all(any(ip_address(address) in known for known in NEVER_ROUTED) for address in found)


def test_nodes_pods_and_services_have_ranges_of_their_own(tmp_path: Path) -> None:
    site = pods.PodSite(tmp_path, Namespaces(), nodes=NODES)
    names = (pods.CONTROL_NODE, *NODES)
    nodes = ip_network(f"{site.network.hub_address()}/{PREFIX_BITS}", strict=False)
    services = ip_network(pods.SERVICE_RANGE)
    of_pods = [ip_network(site.pod_range(name)) for name in names]
    ranges = [nodes, services, *of_pods]
    assert all(ip_address(site.address(name)) in nodes for name in names)
    assert all(network.subnet_of(ip_network(pods.POD_RANGE)) for network in of_pods)
    assert ip_address(pods.API_SERVICE) == services[1]
    assert not any(network.overlaps(other) for network, other in combinations(ranges, 2))
    assert all(any(network.subnet_of(known) for known in NEVER_ROUTED) for network in ranges)
