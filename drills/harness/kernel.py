"""Linux calls for network and mount namespaces, which Python 3.11 does not wrap."""

import ctypes
import os

CLONE_NEWNET = 0x40000000  # linux/sched.h
CLONE_NEWNS = 0x00020000
MS_REC_PRIVATE = 0x4000 | 1 << 18  # linux/mount.h

_libc = ctypes.CDLL(None, use_errno=True)


def unshare_network() -> None:
    """Move the calling process into a new, empty network namespace.

    Raises:
        OSError: the process has no CAP_SYS_ADMIN.
    """
    _check(_libc.unshare(CLONE_NEWNET))


def unshare_mounts() -> None:
    """Give the calling process mounts of its own, which end with it and its children.

    Raises:
        OSError: the process has no CAP_SYS_ADMIN.
    """
    _check(_libc.unshare(CLONE_NEWNS))
    _check(_libc.mount(None, b"/", None, MS_REC_PRIVATE, None))


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
