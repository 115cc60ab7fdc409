"""The whole agent on an emulated node: faults reach the witness, a hung driver blocks nothing."""

import contextlib
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from agent_site import Site
from support.launchers import SECONDS, until

from drills.harness.emulated_node import EmulatedNode

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler"),
]


@pytest.fixture
def limits():
    return {}


@pytest.fixture
def site(make_site: Callable[..., Site], tmp_path: Path, limits) -> Site:
    made = make_site(1, node=EmulatedNode(tmp_path / "node", gpus=4, ports=2, exporter=True))
    made.start(limits=limits)
    made.witnesses[0].first("gpu_state", gpu=3, source="nvml")
    made.witnesses[0].first("link", nic="mlx5_1")
    return made


def page_with(site: Site, *lines: str) -> str:
    return until(lambda: (text := site.metrics()) and all(line in text for line in lines) and text)


def test_faults_reach_the_witness(site: Site) -> None:
    assert site.node is not None
    witness = site.witnesses[0]
    site.node.xid(3, 79)
    xid = witness.first("xid", source="kmsg")
    assert (xid.value, xid.gpu, xid.pci, xid.node) == (79, 3, "0000:4b:00", "n1")
    assert str(xid.uuid).endswith("03")
    assert witness.first("xid", source="nvml").gpu == 3
    site.node.link("mlx5_1", up=False)
    witness.wait(lambda w: any(s.kind == "link" and s.data["state"] == "down" for s in w.signals))
    site.node.count("mlx5_0", symbol_error=500)
    witness.wait(
        lambda w: any(
            s.kind == "port_counters" and s.data.get("symbol_error") == 500 for s in w.signals
        )
    )
    page_with(
        site,
        'outrider_gpu_xid_errors_total{node="n1",pci="0000:4b:00",xid="79"} 1.0',
        'outrider_collector_success{collector="nvml",node="n1"} 1.0',
        'outrider_port_up{nic="mlx5_1",node="n1",port="1"} 0.0',
        'outrider_collector_supported{collector="provider",node="n1"} 0.0',
    )


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{"collectors.nvml:Nvml.deadline_seconds": 8}])
def test_reports_hung_driver_call_without_blocking_heartbeats(site: Site) -> None:
    assert site.node is not None
    witness = site.witnesses[0]
    site.node.gpus.set(2, hang=1)
    assert witness.first("driver_call", SECONDS, gpu=2).data["returned"] is False
    beats = len(witness.heartbeats)
    witness.wait(lambda w: len(w.heartbeats) > beats + 3)
    text = page_with(site, 'outrider_collector_success{collector="nvml",node="n1"} 0.0')
    assert "outrider_gpu_temperature_celsius{" not in text
    assert "outrider_port_up{" in text
    site.node.gpus.set(2, hang=0)
    witness.wait(lambda w: any(s.kind == "driver_call" and s.data["returned"] for s in w.signals))


@pytest.mark.slow
def test_agent_uses_less_than_60_mib(
    make_site: Callable[..., Site], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Proportional memory of all its processes, with compiled modules as in an installation."""
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", str(tmp_path / "cache"))
    site = make_site(1, node=EmulatedNode(tmp_path / "node"))
    warm = site.start()
    site.witnesses[0].first("gpu_state", gpu=7)
    warm.terminate()
    warm.wait(SECONDS)
    site.start()
    site.witnesses[0].wait(
        lambda w: (
            len({s.id.split("/")[2] for s in w.signals if s.kind == "gpu_state" and s.id}) == 2
        )
    )
    group = [site.processes[-1].pid]
    for folder in sorted(Path("/proc").iterdir(), key=lambda path: (len(path.name), path.name)):
        if folder.name.isdecimal():
            try:
                parent = int((folder / "stat").read_text().rpartition(")")[2].split()[1])
            except OSError, IndexError, ValueError:
                continue
            if parent in group:
                group.append(int(folder.name))
    total = 0
    for pid in group:
        with contextlib.suppress(OSError):  # a probe of storage or disks may come and go
            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
            total += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    assert len(group) >= 5
    assert total < 60 * 1024, f"{total} kB in {len(group)} processes"


@pytest.mark.slow
def test_broken_sources_do_not_affect_other_collectors(site: Site) -> None:
    assert site.node is not None and site.node.exporter is not None
    site.node.exporter.behaviour = "junk"
    state = site.folder / "node/sys/class/infiniband/mlx5_0/ports/1/state"
    state.write_bytes(bytes(range(156, 256)))
    site.node.xid(1, 48)
    site.witnesses[0].first("xid", value=48)
    text = page_with(site, 'outrider_collector_success{collector="dcgm",node="n1"} 0.0')
    assert 'outrider_collector_success{collector="ports",node="n1"} 1.0' in text


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="no promtool")
def test_promtool_accepts_the_metrics_page(site: Site) -> None:
    assert site.node is not None
    site.node.xid(2, 79)
    site.witnesses[0].first("xid", value=79)
    done = subprocess.run(
        ["promtool", "check", "metrics"],
        input=site.metrics(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
