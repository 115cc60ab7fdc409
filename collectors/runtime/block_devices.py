"""Tell a node's own disks from volumes that are attached to it, which have the same names."""

import glob
import os
import re
from typing import Final

from collectors.runtime.files import list_folder, read_text

#: In the sysfs path of a device behind iSCSI, Fibre Channel or NVMe over Fabrics, or of one that a
#: driver provides without hardware.
_REMOTE: Final = re.compile(r"/session\d|/rport-|/nvme-fabrics/|/virtual/block/(?!dm-|md)|/rbd/")


def is_attached(name: str, sysfs_root: str, proc_root: str) -> bool:
    """Return whether a device is known to be a network volume, or the CSI volume of a pod."""
    if _is_remote(name, sysfs_root):
        return True
    names = "|".join(map(re.escape, _mounted_names(name, sysfs_root)))
    pattern = rf"/dev/({names})(n\d+)? \S*/kubernetes\.io[/~]csi/"
    try:
        with open(f"{proc_root}/1/mounts", errors="replace") as mounts:
            return any(re.match(pattern, line) for line in mounts)
    except OSError:
        return False


def _mounted_names(name: str, root: str) -> list[str]:
    """Return a device's names in /dev, and that of its decrypted view. LVM only shares a disk."""
    block = f"{root}/class/block"
    holders = list_folder(f"{block}/{name}/holders")
    views = (dm for dm in holders if (read_text(f"{block}/{dm}/dm/uuid") or "").startswith("CRYPT"))
    mapped = (read_text(f"{block}/{device}/dm/name") for device in (name, *views))
    return [name, *(f"mapper/{text}" for text in mapped if text)]


def _is_remote(name: str, root: str) -> bool:
    folder = f"{root}/class/block/{name}"
    controllers = glob.glob(f"{glob.escape(folder)}/device/nvme*")  # of a multipath name space
    paths = map(os.path.realpath, (folder, f"{root}/class/nvme/{name}", *controllers))
    below = (_is_remote(part, root) for part in list_folder(f"{folder}/slaves"))
    return any(map(_REMOTE.search, paths)) or any(below)
