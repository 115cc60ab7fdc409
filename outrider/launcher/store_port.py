"""Choose the port of an attempt's store, and keep it free until rank 0 listens there."""

import socket


class StorePort:
    """Holds the newest port by a socket that is bound and does not listen.

    The kernel then gives it to no other connection or server. PyTorch's store can still take it,
    because both sockets have SO_REUSEADDR.
    """

    def __init__(self) -> None:
        self._held: socket.socket | None = None

    def reserve(self) -> int:
        """Return a new port, and release the one before."""
        held = socket.socket()
        held.bind(("", 0))
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.release()
        self._held = held
        return int(held.getsockname()[1])

    def release(self) -> None:
        """Stop holding the port."""
        if self._held is not None:
            self._held.close()

    __del__ = release
