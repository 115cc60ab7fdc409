"""Read a node's RDMA ports from sysfs, and its NVLinks from NVML."""

import contextlib
import ctypes
import os
import re
from pathlib import Path
from typing import Final

RDMA_DEVICES: Final = Path("/sys/class/infiniband")


def is_rdma_device(nic: str) -> bool:
    """Return whether `NAME` or `NAME:PORT` is an RDMA device of this node."""
    return (RDMA_DEVICES / nic.partition(":")[0]).exists()


def active_rates_gbps(nic: str = "", devices: Path = RDMA_DEVICES) -> tuple[float, ...]:
    """Return the rates of the active ports of `NAME` or `NAME:PORT`, or of all devices."""
    rates = []
    for port in sorted(devices.glob("*/ports/*")):
        device = port.parent.parent.name
        with contextlib.suppress(OSError, ValueError):
            is_active = re.search(r"\bACTIVE\b", (port / "state").read_text())
            if is_active and nic in ("", device, f"{device}:{port.name}"):
                rates.append(float((port / "rate").read_text().partition(" ")[0]))
    return tuple(rates)


def read_nvlinks() -> tuple[str, float | None]:
    """Return `nvlink_domain` and `nvlink_speed` of an `Inventory`, as far as NVML has them.

    Only links to NVSwitches count: with bridges or a mesh, a collective cannot use all links.
    The domain is formed as in NCCL's `src/mnnvl.cc`.
    """
    try:
        import pynvml
    except ImportError:
        return "", None
    domain = ""
    speed = None
    unsupported = (pynvml.NVMLError, AttributeError)  # the job may have an older binding
    try:
        pynvml.nvmlInit()
        gpu = pynvml.nvmlDeviceGetHandleByIndex(0)
    except unsupported:
        return "", None
    with contextlib.suppress(*unsupported):
        fabric = pynvml.c_nvmlGpuFabricInfo_t()
        pynvml.nvmlDeviceGetGpuFabricInfo(gpu, ctypes.byref(fabric))
        cluster = bytes(fabric)[:16]  # as an attribute, `clusterUuid` may be decoded as text
        is_registered = fabric.state == pynvml.NVML_GPU_FABRIC_STATE_COMPLETED and any(cluster)
        if is_registered and os.environ.get("NCCL_MNNVL_ENABLE") != "0":
            domain = f"{cluster.hex()}.{fabric.cliqueId}"
    with contextlib.suppress(*unsupported):
        fields = [
            pynvml.NVML_FI_DEV_NVSWITCH_CONNECTED_LINK_COUNT,
            pynvml.NVML_FI_DEV_NVLINK_SPEED_MBPS_COMMON,
        ]
        links, megabytes = pynvml.nvmlDeviceGetFieldValues(gpu, fields)
        if links.nvmlReturn == megabytes.nvmlReturn == pynvml.NVML_SUCCESS:
            speed = links.value.uiVal * megabytes.value.uiVal * 1e6 or None
    return domain, speed
