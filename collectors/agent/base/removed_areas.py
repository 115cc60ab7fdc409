"""Release the memory of copy areas that were unlinked, once no process has them open."""

import contextlib
import fcntl
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from outrider.model.job_keys import Tenant

#: In place of a user, for an area that the agent's process for partner copies may have mapped.
_PARTNER: Final = -1
#: That process unmaps it within a second. After this time something else holds it, such as the
#: writer of a lost rank's copy on storage that hangs.
UNMAP_SECONDS: Final = 3.0


def open_rank_file(path: Path) -> int:
    """Open a copy area for reading and writing, without waiting for a lease. Raises OSError."""
    return os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)


class RemovedAreas:
    """Copy areas without a name that a process may still have open.

    They count for their user until they are freed. Otherwise he could have memory reserved again
    and again, and keep it.
    """

    def __init__(self) -> None:
        #: Descriptor -> (tenant, bytes).
        self._areas: dict[int, tuple[Tenant, int]] = {}
        self._threads: list[threading.Thread] = []
        self._unmapped_by = 0.0

    def add(self, path: Path, tenant: Tenant, size_bytes: int) -> None:
        """Unlink an area, if it exists; `free` releases its memory."""
        with contextlib.suppress(OSError):
            descriptor = open_rank_file(path)
            self._areas[descriptor] = (tenant, size_bytes)
        path.unlink(missing_ok=True)

    def add_partner_area(self, path: Path) -> None:
        """Unlink an area with another node's copies, and begin to release its memory."""
        with contextlib.suppress(OSError):
            self.add(path, _PARTNER, path.stat().st_size)
        self._unmapped_by = time.monotonic() + UNMAP_SECONDS
        self.free()

    def is_freeing(self) -> bool:
        """Return whether memory is about to be released, whatever the ranks' users do."""
        self.free()
        is_being_unmapped = self.sizes(_PARTNER) and time.monotonic() < self._unmapped_by
        return bool(self._threads or is_being_unmapped)

    def sizes(self, tenant: Tenant) -> list[int]:
        """Return the bytes of each area of a user."""
        return [size for user, size in self._areas.values() if user == tenant]

    def files(self) -> list[tuple[Path, int]]:
        """Return a path to each area, and the bytes with which it is counted."""
        return [
            (Path(f"/proc/self/fd/{descriptor}"), size)
            for descriptor, (_, size) in self._areas.items()
        ]

    def free(self, *, wait: bool = False) -> None:
        """Free those that no process has open; in threads unless `wait`: gigabytes take long."""
        self._threads = [thread for thread in self._threads if thread.is_alive()]
        for descriptor, (tenant, _) in list(self._areas.items()):
            close: Callable[[int], None] = os.close
            if tenant not in (0, os.geteuid()):
                try:
                    # Granted only to a file's one user. The usual signal, SIGIO, ends a process.
                    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
                    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
                    close = _empty_and_close
                except BlockingIOError:
                    continue
                except OSError:
                    pass  # this system has no leases
            del self._areas[descriptor]
            if wait:
                close(descriptor)
            else:
                self._threads.append(
                    threading.Thread(target=close, args=(descriptor,), daemon=True)
                )
                self._threads[-1].start()


def _empty_and_close(descriptor: int) -> None:
    os.ftruncate(descriptor, 0)  # a descriptor with O_PATH hinders no lease, but keeps the file
    os.close(descriptor)
