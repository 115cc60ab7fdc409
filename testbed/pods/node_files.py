"""The script that boots a Kubernetes node in namespaces, and the settings of its programs."""

import json
import shlex
from pathlib import Path
from typing import Final

from outrider.cli.topology.in_cluster import SPARE_LABEL
from testbed.pods.cgroups import NodeGroups
from testbed.pods.images import archives, image_name
from testbed.pods.site import CONTROL_NODE, GPU_LABEL, POD_RANGE, PodSite

#: Where Debian, Fedora and the plugins' own releases have the CNI plugins.
CNI_FOLDERS: Final = ("/usr/lib/cni", "/usr/libexec/cni", "/opt/cni/bin")
#: Each node has its own; what the machine has there is hidden from it.
OWN_FOLDERS: Final = ("/run", "/dev/shm", "/var/lib", "/var/log")  # noqa: S108

# A kubelet sets these for the whole machine unless it reads that they have its values (Kubernetes,
# pkg/kubelet/cm/container_manager_linux.go, setupKernelTunables). So it reads private files.
_KUBELET_SYSCTLS: Final = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}

_BOOT: Final = """set -eu
echo {name} > /proc/sys/kernel/hostname
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mount --bind lib /var/lib
mount --bind {logs} /var/log
mount --bind {kernel_log} /dev/kmsg
for folder in /proc/sys/vm /proc/sys/kernel /proc/sys/fs /sys/module; do
    mount --bind $folder $folder
    mount -o remount,bind,ro $folder
done
{sysctls}
{cgroups}
mount --make-rshared /
start_containerd() {{
    containerd --config containerd.toml >> /var/log/containerd.log 2>&1 &
    until ctr version > /dev/null 2>&1; do sleep 0.2; done
}}
# An import takes ten times as long as a copy, so one node does it for all with the same images.
[ -e imported ] || (
    flock 9
    if [ -e {store} ]; then
        cp -a {store} lib/containerd
    else
        mkdir -p lib/containerd
        start_containerd
        for archive in {archives}; do ctr --namespace k8s.io images import "$archive"; done
        kill $!
        wait
        cp -a lib/containerd {store}
    fi
    touch imported
) 9> {store}.lock
start_containerd
kubelet --config=kubelet.json --kubeconfig={kubeconfig} --node-ip={address} \\
    --node-labels={labels} --housekeeping-interval=60s >> /var/log/kubelet.log 2>&1 &
kube-proxy --kubeconfig={kubeconfig} --cluster-cidr={pod_range} --oom-score-adj=0 \\
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 \\
    --conntrack-tcp-timeout-close-wait=0 >> /var/log/kube-proxy.log 2>&1 &
wait
"""

_CONTAINERD: Final = """version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{sandbox}"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{plugins}"
conf_dir = {networks}
"""


def cni_folder() -> str | None:
    """Return the folder of the CNI plugins; None: they are not installed."""
    return next((folder for folder in CNI_FOLDERS if Path(folder, "ptp").exists()), None)


def write_node_files(site: PodSite, name: str, folder: Path, groups: NodeGroups) -> None:
    """Write `boot.sh`, which runs in `folder` as the first process of the node's namespaces."""
    logs = site.folder / "logs" / name
    for path in (folder / "lib", folder / "cni", logs, site.kernel_log(name).parent):
        path.mkdir(parents=True, exist_ok=True)
    site.kernel_log(name).touch()
    routes = [{"dst": "0.0.0.0/0"}]
    addresses = {"type": "host-local", "subnet": site.pod_range(name), "routes": routes}
    plugins = [{"type": "ptp", "ipam": addresses}]
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": plugins}
    (folder / "cni" / "pods.conflist").write_text(json.dumps(network))
    containerd = _CONTAINERD.format(
        sandbox=image_name("base"), plugins=cni_folder(), networks=json.dumps(str(folder / "cni"))
    )
    (folder / "containerd.toml").write_text(containerd)
    (folder / "kubelet.json").write_text(json.dumps(_kubelet(site)))
    (folder / "boot.sh").write_text(boot_script(site, name, groups))


def boot_script(site: PodSite, name: str, groups: NodeGroups) -> str:
    """Return the script. It ends before the kubelet starts if the machine cannot be protected."""
    sysctls = [
        f"echo {value} > /run/{Path(key).name}\n"
        f"[ ! -e /proc/sys/{key} ] || mount --bind /run/{Path(key).name} /proc/sys/{key}"
        for key, value in _KUBELET_SYSCTLS.items()
    ]
    # Mounted again within the node's cgroup namespace, a hierarchy shows the node's group alone.
    cgroups = [
        f"umount {hierarchy.mount_point}\n"
        f"mount -t {hierarchy.file_system} -o {hierarchy.options} cgroup {hierarchy.mount_point}"
        for hierarchy in groups.hierarchies
    ]
    is_control = name == CONTROL_NODE
    parts = ("base", "witness" if is_control else "agent")
    return _BOOT.format(
        name=name,
        logs=shlex.quote(str(site.folder / "logs" / name)),
        kernel_log=shlex.quote(str(site.kernel_log(name))),
        sysctls="\n".join(sysctls),
        cgroups="\n".join(cgroups),
        archives=shlex.join(str(archives(site.images())[part]) for part in parts),
        store=shlex.quote(str(site.cluster_folder() / f"images-{parts[-1]}")),
        kubeconfig=shlex.quote(str(site.kubeconfig())),
        address=site.address(name),
        # As at the campaign's other sites, every node without a job may replace another.
        labels=f"{GPU_LABEL}=false" if is_control else f"{GPU_LABEL}=true,{SPARE_LABEL}=true",
        pod_range=POD_RANGE,
    )


def _kubelet(site: PodSite) -> dict[str, object]:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "enableServer": False,
        "authentication": {"webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "cgroupDriver": "cgroupfs",
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "evictionHard": {"memory.available": "1Mi"},
        "imageGCHighThresholdPercent": 100,
        "clusterDNS": [site.network.hub_address()],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    }
