"""Reserve ports for test servers on one machine, so that they stay free until those start.

A port that the kernel picks is open to the next socket as soon as its probe is closed. These lie
below that range, each process draws on blocks of its own, and it gives no port twice.
"""

import contextlib
import os
import random
import socket
import threading

#: Below the kernel's own range, and below the ports of NCCL (28028) and torchrun (29400, 29500).
FIRST, END = 12_000, 28_000
BLOCK = 200

#: Process -> what is left of its newest block. A forked child begins without one.
_left: dict[int, range] = {}
_lock = threading.Lock()


def free_port() -> int:
    """Return a port that is free for TCP and UDP."""
    return free_ports(1)[0]


def free_ports(count: int) -> list[int]:
    """Return consecutive ports that are free for TCP and UDP.

    Raises:
        OSError: there are none.
    """
    if count > BLOCK:
        raise OSError(f"at most {BLOCK} ports in a row can be had, not {count}")
    with _lock:
        while True:
            left = _left.get(os.getpid(), range(0))
            if len(left) < count:
                left = _claim_block()
            ports, _left[os.getpid()] = left[:count], left[count:]
            if all(map(_is_free, ports)):
                return list(ports)


def _claim_block() -> range:
    """Claim a block through an abstract socket, which the kernel frees when the process ends."""
    starts = range(FIRST, END, BLOCK)
    for start in random.SystemRandom().sample(starts, len(starts)):
        with socket.socket(socket.AF_UNIX) as claim, contextlib.suppress(OSError):
            claim.bind(f"\0outrider-ports-{start}")
            claim.detach()
            return range(start, start + BLOCK)
    raise OSError(f"other trials hold all ports from {FIRST} to {END - 1}")


def _is_free(port: int) -> bool:
    try:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as probe:
                probe.bind(("", port))
    except OSError:
        return False
    return True
