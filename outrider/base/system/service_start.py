"""Check a service's folders and ports at start-up, and whether a restart could fix a failure."""

import errno
import os
import socket
import tempfile
from pathlib import Path
from typing import Final

from outrider.base.errors import InputError, MissingExtraError, OutriderError

#: Exit status of a service that cannot start until its settings are changed.
BAD_SETTINGS: Final = 2
#: Exit status of one that may start later (`EX_TEMPFAIL`).
TRY_AGAIN: Final = 75
#: Another process still holds a port or a lock, or the network is not up yet.
_TRANSIENT_ERRORS: Final = frozenset({errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EAGAIN})
#: A full or failing disk is a fault of the machine, and not of the settings.
_DISK_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE})


def exit_status(error: OutriderError) -> int:
    """Return the status with which a service ends that could not start."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, socket.gaierror):
            return TRY_AGAIN
        if isinstance(cause, OSError) and cause.errno in _TRANSIENT_ERRORS | _DISK_ERRORS:
            return TRY_AGAIN
        cause = cause.__context__
    return BAD_SETTINGS if isinstance(error, InputError | MissingExtraError) else TRY_AGAIN


def write_error(folder: Path) -> OSError | None:
    """Return why no file can be made in a folder, or in the nearest one above it that exists."""
    folder = folder.absolute()
    existing = next(path for path in (folder, *folder.parents) if os.path.lexists(path))
    try:
        tempfile.TemporaryFile(dir=existing).close()
    except OSError as error:
        return error
    return None


def require_writable(folder: Path, key: str) -> None:
    """Raise InputError if the folder that a setting names is not one that may be written."""
    error = write_error(folder)
    if error is not None and error.errno not in _DISK_ERRORS:
        raise InputError(
            f"{folder} cannot be written: {error.strerror}. Run as a user who may write there, or"
            " choose another folder (`outrider config init --folder DIR` does)",
            key=key,
        )


def bind_error(address: str, port: int, kind: socket.SocketKind) -> OSError | None:
    """Return why this machine cannot listen at an address and port. Port 0: any."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind) as probe:
            if kind is socket.SOCK_STREAM:
                # As servers do. Without `listen`, it keeps no server from starting meanwhile.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address, port))
    except OSError as error:
        return error
    return None
