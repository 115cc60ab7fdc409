"""What counts as a port, a port that is up, a mount that does not answer, and a GPU at work.

The agent reads the facts from the kernel, and the converter for Prometheus from node_exporter's
series. Both decide here. Sources: Linux, `Documentation/ABI/stable/sysfs-class-infiniband` and
`Documentation/networking/operstates.rst`; errno(3).
"""

from enum import Enum, auto
from typing import Final, Literal

from outrider.signals import SignalData

#: States of an RDMA port that carry traffic: active, and active deferred. In init (2) and armed (3)
#: the cable works, but no subnet manager has configured the port.
_RDMA_UP: Final = (4, 5)
#: The error of an operation that has not returned in time.
TIMED_OUT: Final = "hang"
#: Errors that show a wrong path or missing permission -> what they show of the path.
WRONG_PATH: Final = {
    "ENOENT": "does not exist",
    "ENOTDIR": "is not a folder",
    "EACCES": "is not writable",
}
_FULL: Final = ("no space", "enospc", "edquot", "disk quota", "quota exceeded", "full")


def is_port(*, is_named: bool, is_on_bus: bool, has_physical_function: bool) -> bool:
    """Return whether a network device has a link of its own, which can fail.

    Args:
        is_named: the site's configuration lists it.
        is_on_bus: it is hardware, and no bridge, tunnel or end of a veth pair.
        has_physical_function: it is a virtual function of a card of this machine. Those go up and
            down with the pods that get them. In a virtual machine, they are the only ports.
    """
    return is_named or (is_on_bus and not has_physical_function)


def is_rdma_up(state: float) -> bool:
    """Return whether an RDMA port carries traffic, by the number in its file `state`."""
    return state in _RDMA_UP


def is_interface_up(operstate: str, *, has_carrier: bool | None) -> bool:
    """Return whether an interface carries traffic. Some drivers leave `operstate` at `unknown`."""
    return operstate in ("up", "unknown") and has_carrier is not False


class MountState(Enum):
    """What the outcome of an operation shows of a mount."""

    ANSWERS = auto()
    FULL = auto()
    WRONG_PATH = auto()
    NO_ANSWER = auto()


def mount_state(error: str) -> MountState:
    """Return the state of a mount by an operation's error, such as `ESTALE`; empty: it had none."""
    if not error:
        return MountState.ANSWERS
    if any(word in error.lower() for word in _FULL):
        return MountState.FULL
    return MountState.WRONG_PATH if error in WRONG_PATH else MountState.NO_ANSWER


def mount_outcome(operation: str, error: str) -> SignalData:
    """Return the data of the signal `storage` for an operation; an empty `error` is a success."""
    return {"operation": operation, "ok": not error, "error": error or None}


GpuLoad = Literal["idle", "spinning", "working"]
#: A GPU that waits in a collective spins: it is busy, and draws less than this part of its power
#: limit. Kernels that compute, also those that only move memory, draw more; a waiting one about
#: 0.15 (H100) to 0.35 (A100).
SPINNING_UTIL, SPINNING_POWER = 90.0, 0.45
IDLE_UTIL = 20.0


def gpu_load(util: float | None, power_share: float) -> GpuLoad:
    """Return what a GPU does, by its utilisation and its power.

    Args:
        util: percent.
        power_share: part of its power limit that it draws, 0 to 1.
    """
    if util is None or util < IDLE_UTIL:
        return "idle"
    return "spinning" if util >= SPINNING_UTIL and power_share < SPINNING_POWER else "working"
