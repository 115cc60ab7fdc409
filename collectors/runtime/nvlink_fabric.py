"""A GPU's part in the NVLink fabric. Source: `nvmlDeviceGetGpuFabricInfoV` in nvml.h."""

import ctypes
from collections.abc import Callable
from typing import Any, NamedTuple

_NOT_SUPPORTED, _COMPLETED = 0, 3
#: Position of two bits in the health mask -> what is wrong, and their value then.
_MASK = {
    0: ("degraded_bandwidth", 1),
    2: ("route_recovery", 1),
    4: ("route_unhealthy", 1),
    6: ("access_timeout_recovery", 1),
    12: ("no_partition", 2),
    14: ("manager_disconnected", 2),
}
#: Four bits from here on name an incorrect configuration, if they are above 1.
_CONFIGURATION_SHIFT = 8
_SUMMARIES = {2: "unhealthy", 3: "limited_capacity"}


class Fabric(NamedTuple):
    """NVML's numbers. `status`: the result of the registration. 0: not reported by the driver."""

    state: int
    status: int
    mask: int
    summary: int


def read_fabric(nvml: Any, handle: Any, query: Callable[..., Any]) -> Fabric | None:
    """Ask in the newest version that binding and driver support; None: there is no answer.

    Args:
        nvml: the module pynvml.
        query: calls a function with arguments, and returns None if NVML refuses.
    """

    def ask(function: Callable[..., Any], info: Any) -> Fabric:
        function(handle, ctypes.byref(info))
        health = (int(getattr(info, name, 0)) for name in ("healthMask", "healthSummary"))
        return Fabric(int(info.state), int(info.status), *health)

    for function, record in (
        ("nvmlDeviceGetGpuFabricInfoV", "c_nvmlGpuFabricInfo_v3_t"),
        ("nvmlDeviceGetGpuFabricInfoV", "c_nvmlGpuFabricInfoV_t"),
        ("nvmlDeviceGetGpuFabricInfo", "c_nvmlGpuFabricInfo_t"),
    ):
        if hasattr(nvml, function) and hasattr(nvml, record):
            found: Fabric | None = query(ask, getattr(nvml, function), getattr(nvml, record)())
            if found is not None:
                return found
    return None


def fabric_problems(fabric: Fabric) -> list[str] | None:
    """Return what is wrong with the fabric; None: the GPU is in none."""
    if fabric.state == _NOT_SUPPORTED:
        return None
    if fabric.state != _COMPLETED:
        return ["not_registered"]
    problems = ["registration_failed"] if fabric.status else []
    problems += [name for shift, (name, bad) in _MASK.items() if fabric.mask >> shift & 3 == bad]
    if fabric.mask >> _CONFIGURATION_SHIFT & 0xF > 1:
        problems.append("incorrect_configuration")
    if fabric.summary in _SUMMARIES:
        problems.append(_SUMMARIES[fabric.summary])
    return problems
