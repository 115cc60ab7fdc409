"""Index, UUID and bus address of each GPU, remembered from when it last worked.

A GPU that fell off the bus answers nothing, so its index and UUID must be known from before. The
NVML collector writes one small file; collectors that see only bus addresses read it.
"""

import os
import re
from pathlib import Path
from typing import TypedDict

import msgspec

from collectors.runtime.files import list_folder, read_text, replace_file
from outrider.base.pci_addresses import normal_pci
from outrider.protocol.wire import UNREADABLE

FILE = "gpus.json"
DEVICE_FOLDER = "/dev"


class GpuNames(TypedDict):
    """What signals about a GPU name."""

    gpu: int | None
    uuid: str | None
    pci: str | None


class InstalledGpu(msgspec.Struct, frozen=True, kw_only=True):
    """One GPU: the driver's index, UUID, bus address `dddd:bb:dd`, serial number."""

    gpu: int
    uuid: str
    pci: str
    serial: str = ""


_decode_gpus = msgspec.json.Decoder(list[InstalledGpu]).decode


def is_passed_through(sysfs_root: str, pci: str) -> bool:
    """Return whether the GPU at `dddd:bb:dd` is set aside for a virtual machine."""
    return "vfio" in Path(sysfs_root, "bus/pci/devices", f"{pci}.0", "driver").resolve().name


def _is_withheld(proc_root: str, address: str) -> bool:
    """Return whether NVML may not see a GPU: it is excluded, or was not given to this container."""
    folder = Path(proc_root, "driver/nvidia/gpus")
    listed = list_folder(folder)
    if listed and address not in listed:  # the container runtime mounts only the visible ones
        return True
    text = read_text(folder / address / "information") or ""
    if re.search(r"(?m)^GPU Excluded:\s+Yes", text):
        return True
    minor = re.search(r"(?m)^Device Minor:\s+(\d+)", text)
    return minor is not None and not os.access(f"{DEVICE_FOLDER}/nvidia{minor[1]}", os.R_OK)


def count_on_bus(sysfs_root: str, proc_root: str) -> int:
    """Return how many GPUs the PCI bus has for NVIDIA's driver, whether they work or not.

    A failed probe leaves a GPU without a driver, so those of a model that the driver has count
    too. Virtual functions do not, nor GPUs that are passed to a virtual machine or withheld.
    """
    bus = Path(sysfs_root, "bus/pci")

    def model(address: str) -> tuple[str | None, ...]:
        return tuple(read_text(bus / "devices" / address / name) for name in ("vendor", "device"))

    bound = {name for name in list_folder(bus / "drivers/nvidia") if ":" in name}
    usable = {name for name in bound if not _is_withheld(proc_root, name)}
    models = set(map(model, usable))
    return sum(
        (name in usable or not (bus / "devices" / name / "driver").exists())
        and model(name) in models
        and not (bus / "devices" / name / "physfn").exists()
        for name in (list_folder(bus / "devices") if bound else ())
    )


class GpuInventory:
    """The inventory file in `folder`, read again when it changes."""

    def __init__(self, folder: str) -> None:
        self._path = Path(folder) / FILE
        self._modified_ns = -1
        self._gpus: dict[str, InstalledGpu] = {}

    def by_pci(self, pci: str | None) -> InstalledGpu | None:
        """Return the GPU that was last seen at a bus address."""
        self._refresh()
        return self._gpus.get(normal_pci(pci)) if pci else None

    def by_uuid(self, uuid: str | None) -> InstalledGpu | None:
        """Return the GPU with that UUID."""
        self._refresh()
        return next((gpu for gpu in self._gpus.values() if gpu.uuid == uuid), None)

    def all(self) -> list[InstalledGpu]:
        """Return every GPU that ever worked on this node, by index."""
        self._refresh()
        return sorted(self._gpus.values(), key=lambda gpu: gpu.gpu)

    def update(self, gpus: list[InstalledGpu]) -> None:
        """Add or replace GPUs by bus address; GPUs that are missing now are kept."""
        self._refresh()
        fresh = {**self._gpus, **{gpu.pci: gpu for gpu in gpus}}
        if fresh != self._gpus:
            self._gpus = fresh
            replace_file(self._path, msgspec.json.encode(list(fresh.values())))

    def _refresh(self) -> None:
        try:
            modified_ns = self._path.stat().st_mtime_ns
            if modified_ns == self._modified_ns:
                return
            gpus = _decode_gpus(self._path.read_bytes())
        except (OSError, *UNREADABLE):
            return
        self._modified_ns = modified_ns
        self._gpus = {gpu.pci: gpu for gpu in gpus}
