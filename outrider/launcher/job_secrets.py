"""Find the shared secrets with which the launchers of a multi-node job authenticate each other.

A launcher cannot know what its node shares with the others. So it takes a secret from each source
that they may share: the snapshot folder, the site and the user's home folder. Any one that both
sides of a connection have is enough. A secret that the user gives is the only one.

Each source is read in a thread of its own, so one that hangs delays neither the others, nor the
launcher's loop, nor its exit.
"""

import asyncio
import contextlib
import math
import os
import socket
import stat
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from outrider.base.system.atomic_files import temporary_beside
from outrider.base.system.safe_paths import check_listener
from outrider.model.formats import refusal
from outrider.protocol.local_socket.launcher import LauncherAnswer, LauncherHello, encode
from outrider.protocol.wire import UNREADABLE
from outrider.snapshots.layout import job_folder

#: The variable of `--secret-file`, and its two values that name no file.
SECRET_VARIABLE: Final = "OUTRIDER_SECRET_FILE"  # noqa: S105 - not a secret
AUTO: Final = "auto"
NONE: Final = "none"
#: Of the file that launchers create.
FORMAT: Final = 1
SECRET_BYTES: Final = 32
#: Least time between two reads of a source, which every failed handshake asks for, seconds.
REFRESH_SECONDS: Final = 2.0
#: How long the agent may take to answer, seconds.
AGENT_SECONDS: Final = 5.0
#: Longest file, and longest answer of the agent.
_BYTES_MAX: Final = 1 << 16
_POLL_SECONDS: Final = 0.005

#: Returns secrets, and may block. Raises OSError; `TimeoutError`: it may have one soon.
ReadSecrets = Callable[[], tuple[bytes, ...]]


@dataclass(slots=True)
class _Source:
    """One source of secrets.

    Attributes:
        first, newest: what it gave first, which the running launchers have, and what it gave last,
            which a late spare gets if the file was replaced meanwhile.
        problem: why the last read gave nothing.
    """

    read: ReadSecrets
    first: tuple[bytes, ...] = ()
    newest: tuple[bytes, ...] = ()
    problem: str = "no answer yet"
    is_pending: bool = True
    is_reading: bool = False
    read_t: float = -math.inf

    def update(self) -> None:
        try:
            self.newest = self.read()
        except OSError as error:
            self.problem = error.strerror or str(error)
            self.is_pending = isinstance(error, TimeoutError)
        else:
            self.first = self.first or self.newest
            self.problem = ""
            self.is_pending = False
        self.read_t = time.monotonic()
        self.is_reading = False


class JobSecrets:
    """The secrets that one launcher has so far.

    Args:
        sources: by their names for the user.
    """

    def __init__(self, job: str, sources: Mapping[str, ReadSecrets]) -> None:
        self.job = job
        self._sources = {name: _Source(read) for name, read in sources.items()}

    @property
    def values(self) -> tuple[bytes, ...]:
        """The secrets."""
        found = (
            secret for source in self._sources.values() for secret in source.first + source.newest
        )
        return tuple(dict.fromkeys(found))

    @property
    def is_pending(self) -> bool:
        """Whether a source has yet to answer."""
        return any(source.is_pending for source in self._sources.values())

    def describe(self) -> str:
        """Return where this launcher has looked, and with which result."""
        return "; ".join(
            f"{name}: {source.problem or 'has a secret'}" for name, source in self._sources.items()
        )

    def refresh(self) -> None:
        """Begin to read the sources again, except those that are being read or just were."""
        for source in self._sources.values():
            if not source.is_reading and time.monotonic() - source.read_t >= REFRESH_SECONDS:
                source.is_reading = True
                threading.Thread(target=source.update, name="secret", daemon=True).start()

    async def load(self, seconds: float) -> None:
        """Read the sources, and wait at most `seconds` for them."""
        self.refresh()
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if not any(source.is_reading for source in self._sources.values()):
                return
            await asyncio.sleep(_POLL_SECONDS)


def default_sources(job: str, snapshots: str, agent: str) -> dict[str, ReadSecrets]:
    """Return the sources that nodes may share. `snapshots`, `agent`: paths; empty: none."""
    folders = []
    if snapshots:
        try:
            folders.append(job_folder(snapshots, job))
        except ValueError:  # the job's name cannot be a folder's
            folders.append(Path(snapshots))
    if (home := Path(os.path.expanduser("~"))).is_absolute():
        folders.append(home / ".outrider")
    paths = (folder / f".launcher-secret-{os.geteuid()}" for folder in folders)
    sources: dict[str, ReadSecrets] = {str(path): partial(secret_in_file, path) for path in paths}
    if agent:
        sources["the site"] = partial(secrets_of_site, agent, job)
    return sources


class _StoredSecret(msgspec.Struct):
    format: int
    secret: bytes = b""


def secret_in_file(path: Path) -> tuple[bytes]:
    """Return the secret in a file, which the first launcher that comes creates.

    Raises:
        OSError: the file cannot be made or read, or another user may know its content.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    if not os.path.lexists(path):
        with temporary_beside(path, private=True) as (file, name):
            file.write(msgspec.json.encode(_StoredSecret(FORMAT, os.urandom(SECRET_BYTES))))
            file.flush()
            os.fsync(file.fileno())
            with contextlib.suppress(FileExistsError):  # another launcher was faster
                os.link(name, path)
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        _check_private(path, os.fstat(descriptor))
        stored = msgspec.json.decode(os.read(descriptor, _BYTES_MAX), type=_StoredSecret)
    except UNREADABLE:
        raise OSError("is damaged: remove it") from None
    finally:
        os.close(descriptor)
    if reason := refusal(stored.format, FORMAT):
        raise OSError(reason)
    if len(stored.secret) != SECRET_BYTES:
        raise OSError("is damaged: remove it")
    return (stored.secret,)


def _check_private(path: Path, status: os.stat_result) -> None:
    """Raise OSError if a file is another user's, or if others can open it."""
    if status.st_uid != os.geteuid():
        # A file server may store this user's files under another one, as NFS does with root's.
        with temporary_beside(path, private=True) as (file, _):
            if status.st_uid != os.fstat(file.fileno()).st_uid:
                raise OSError(f"belongs to user {status.st_uid}: remove it")
    # Kubernetes opens all files of a volume to the pod's fsGroup. A group that may write to the
    # folder can stop the job anyway, by its fence.
    allowed = stat.S_IRWXG if path.parent.stat().st_mode & stat.S_IWGRP else 0
    if status.st_mode & (stat.S_IRWXG | stat.S_IRWXO) & ~allowed:
        mode = stat.S_IMODE(status.st_mode)
        raise OSError(f"is open to other users (mode {mode:04o}): remove it")


def secrets_of_site(agent: str, job: str) -> tuple[bytes, ...]:
    """Return the secrets that the node's agent derives for this user and job. Raises OSError."""
    hello = LauncherHello(pid=os.getpid(), job=job, secrets=True)
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(AGENT_SECONDS)
        connection.connect(agent)
        check_listener(connection)
        connection.sendall(encode(hello))
        with connection.makefile("rb") as lines:
            line = lines.readline(_BYTES_MAX)
    try:
        answer = msgspec.json.decode(line, type=LauncherAnswer)
    except UNREADABLE:
        raise OSError("its agent does not accept this user") from None
    if answer.secrets:
        return answer.secrets
    if answer.pending:
        raise TimeoutError("no witness has answered its agent yet")
    raise OSError(answer.error or "its agent has no secret for it")
