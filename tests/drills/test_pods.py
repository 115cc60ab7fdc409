"""The campaign in pods, as far as it can be checked without kubelets."""

import os
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from drills.drill.campaign.command import choose_kinds
from drills.drill.campaign.in_pods import load_pods
from drills.faults import KINDS
from drills.harness.network import Loopback, Namespaces
from drills.harness.processes import until
from drills.job.options import JobOptions
from outrider.base.errors import InputError
from testbed.pods.cgroups import NodeGroups, read_hierarchies
from testbed.pods.cluster import PodCluster
from testbed.pods.images import DOCKERFILE
from testbed.pods.manifests import FAILURE_POLICY, chart_values, job_object
from testbed.pods.needs import CHART, NOT_IN_PODS, check_images, check_machine
from testbed.pods.node import PodNode
from testbed.pods.node_files import write_node_files
from testbed.pods.site import PodSite

#: Notes what a kubelet would find, and changes nothing.
KUBELET = """#!/bin/sh
cd /proc/sys
cat vm/overcommit_memory kernel/panic kernel/panic_on_oops kernel/hostname /dev/kmsg
for file in vm/swappiness kernel/pid_max fs/file-max; do [ -w $file ] || echo read-only; done
cut -d: -f3 /proc/self/cgroup | sort -u
echo started
exec sleep infinity
"""


def may_isolate() -> bool:
    """Return whether this process may make namespaces and control groups."""
    groups = NodeGroups("n1").folders
    tried = subprocess.run(["unshare", "--mount", "--cgroup", "true"], capture_output=True)
    return tried.returncode == 0 and all(os.access(group.parent, os.W_OK) for group in groups)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[PodSite]:
    made = PodSite(tmp_path / "campaign", Loopback())
    made.prepare()
    yield made
    shutil.rmtree(made.run_dir)


def test_the_command_finds_the_pods_and_their_sources_in_a_clone(site: PodSite) -> None:
    pods = load_pods()
    built = site.folder / "built"
    made = pods.site(site.folder, Loopback(), 7.0, built)
    assert (made.images(), made.hung_after_seconds, made.slurm) == (built, 7.0, False)
    assert isinstance(pods.cluster(site, 1, JobOptions(), None), PodCluster)
    assert DOCKERFILE.is_file() and CHART.is_dir()


def test_one_line_names_all_that_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "helm").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(InputError, match=r"needs kube-apiserver, .*kubectl, etcd, .*containerd"):
        check_machine(tmp_path)


def test_images_that_the_nodes_cannot_import_are_refused(tmp_path: Path) -> None:
    (tmp_path / "agent.tar").touch()
    with pytest.raises(InputError, match=r"lacks base.tar, witness.tar; python -m testbed\."):
        check_images(tmp_path)
    with pytest.raises(InputError, match="each node has its own /var/lib"):
        check_images(Path("/var/lib/images"))


def test_faults_that_pods_cannot_have_are_left_out_or_refused() -> None:
    assert set(NOT_IN_PODS) <= set(KINDS)
    everywhere = choose_kinds((), Namespaces(), True, JobOptions())
    in_pods = choose_kinds((), Namespaces(), True, JobOptions(), in_pods=True)
    assert set(everywhere) - set(in_pods) == set(NOT_IN_PODS)
    with pytest.raises(InputError, match=r"clock-step needs .*not in pods"):
        choose_kinds(("clock-step",), Namespaces(), True, JobOptions(), in_pods=True)


def test_the_chart_gets_the_rules_of_every_campaign_and_restarts_by_itself(site: PodSite) -> None:
    usual = tomllib.loads(site.config_path().read_text())
    in_pods = tomllib.loads(chart_values(site)["config"])
    assert (in_pods["policy"], in_pods["detection"]) == (usual["policy"], usual["detection"])
    assert "job.restart.requested" not in in_pods["alerts"]["targets"][0]["types"]


def test_the_job_has_the_defaults_of_kubernetes_and_the_shipped_failure_policy(
    site: PodSite,
) -> None:
    spec = job_object(site, ["outrider", "run"], {})["spec"]
    assert set(spec) == {
        "parallelism",
        "completions",
        "completionMode",
        "template",
        *FAILURE_POLICY,
    }


def test_finds_own_group_in_hierarchies_of_both_versions() -> None:
    mounts = (
        "tmpfs /sys/fs/cgroup tmpfs rw 0 0\n"
        "cgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\n"
        "cgroup /sys/fs/cgroup/systemd cgroup rw,name=systemd 0 0\n"
        "cgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n"
    )
    groups = "2:name=systemd:/a:b\n1:cpu,cpuacct:/\n0::/user.slice\n"
    assert [str(hierarchy.own) for hierarchy in read_hierarchies(mounts, groups)] == [
        "/sys/fs/cgroup/cpu,cpuacct",
        "/sys/fs/cgroup/systemd/a:b",
        "/sys/fs/cgroup/unified/user.slice",
    ]


@pytest.mark.real
@pytest.mark.skipif(not may_isolate(), reason="no right to make a namespace")
async def test_a_kubelet_cannot_change_the_machine_and_leaves_nothing(
    site: PodSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    daemons = {"kubelet": KUBELET, "containerd": "#!/bin/sh\nexec sleep infinity\n"}
    for name in (*daemons, "ctr", "kube-proxy"):
        (programs / name).write_text(daemons.get(name, "#!/bin/sh\n"))
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    site.kernel_log("n1").write_text("emulated\n")
    groups = NodeGroups("n1")
    write_node_files(site, "n1", site.cluster_folder() / "n1", groups)
    node = PodNode(site, "n1")
    log = site.folder / "logs" / "n1" / "kubelet.log"
    try:
        await node.start_agent()
        await until(lambda: log.exists() and "started" in log.read_text(), "it does not boot")
        assert len(node.pids()) >= 3
    finally:
        await node.close()
    seen = log.read_text().split()
    assert seen == ["1", "10", "1", "n1", "emulated", *["read-only"] * 3, "/", "started"]
    assert not any(folder.exists() for folder in groups.folders)
