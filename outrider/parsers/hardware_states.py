"""What counts as a port, as a port that is up, and as a mount that does not answer.

The agent reads the facts from the kernel, and the converter for Prometheus from node_exporter's
series. Both decide here. Sources: Linux, `Documentation/ABI/stable/sysfs-class-infiniband` and
`Documentation/networking/operstates.rst`; errno(3).
"""

from enum import Enum, auto
from typing import Final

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
