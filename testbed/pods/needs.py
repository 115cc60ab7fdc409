"""Check a machine's prerequisites for a campaign in pods; list the faults that it cannot cause."""

import os
import shutil
from pathlib import Path
from typing import Final

from outrider.base.errors import InputError
from testbed.pods.images import SOURCE, archives
from testbed.pods.node_files import OWN_FOLDERS, cni_folder

CHART: Final = SOURCE / "deploy" / "helm" / "outrider"
PROGRAMS: Final = (
    *("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy"),
    *("kubectl", "helm", "etcd", "coredns", "containerd", "ctr", "runc", "buildah"),
    *("iptables", "openssl"),
)
#: Kind of fault -> what it needs that the chart's pods do not have.
NOT_IN_PODS: Final = {
    "heartbeats-repeated": "relays between agents and witnesses",
    "heartbeats-lost": "relays between agents and witnesses",
    "clock-step": "a clock that the drill sets",
    "disk-hung": "a deadline of its own for a mount",
    "maintenance": "an agent that stays down until the drill starts it",
}


def missing_on_machine() -> list[str]:
    """Return all that this machine lacks to run pods."""
    missing = [name for name in PROGRAMS if shutil.which(name) is None]
    if cni_folder() is None:
        missing.append("the CNI plugins")
    if os.geteuid() != 0:
        missing.append("root")
    return missing


def check_machine(folder: Path) -> None:
    """Raise InputError, with all that is missing, unless pods can run with files in `folder`."""
    if missing := missing_on_machine():
        raise InputError(f"kubernetes needs {', '.join(missing)}", key="--scheduler")
    _check_visible(folder, "--out")


def check_images(folder: Path) -> None:
    """Raise InputError unless the nodes can import all images from `folder`."""
    _check_visible(folder, "--images")
    if missing := [archive.name for archive in archives(folder).values() if not archive.is_file()]:
        advice = f"python -m {archives.__module__} DIR builds them"
        raise InputError(f"lacks {', '.join(missing)}; {advice}", file=str(folder), key="--images")


def _check_visible(folder: Path, option: str) -> None:
    for own in OWN_FOLDERS:
        if folder.resolve().is_relative_to(own):
            raise InputError(f"each node has its own {own}: name a folder elsewhere", key=option)
