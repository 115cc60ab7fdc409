"""Open paths in folders that other users can write to, safe from symlink attacks on root.

A folder is accepted if only root and this process's user can make its path lead elsewhere. Each
component has to belong to one of the two, and only they may write to it. One that others may write
to (`/tmp`, `/dev/shm`) must have the sticky bit, which keeps them from renaming files of others.
Components are opened one by one, each by its parent's descriptor (O_NOFOLLOW), and checked by
fstat, so nothing can be exchanged between check and use. Afterwards no user can change any part of
the path, so later operations below the folder may use the path instead of a descriptor. A symbolic
link counts as a component, so the administrator's links work.

Files that users create (logs, dumps, pipes) are not in such a folder. `open_users_file` and
`open_users_pipe` follow a user's link only to files of the same user. Hard links are restricted by
the kernel (`fs.protected_hardlinks`). Standard library only.
"""

import contextlib
import errno
import os
import pwd
import socket
import stat
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from outrider.base.errors import InputError

#: Opens the name only: no permission to read is needed, and devices and pipes are not affected.
_NAME_ONLY: Final = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
#: Does not wait for a lease of the file's owner (F_SETLEASE), which takes up to 45 s.
_AT_ONCE: Final = os.O_NONBLOCK | os.O_CLOEXEC
#: The kernel's own limit.
_LINKS_MAX: Final = 40
#: Result of SO_PEERCRED: pid, uid, gid.
_CREDENTIALS: Final = struct.Struct("3i")
#: The kernel's number for a user that does not exist here (/proc/sys/kernel/overflowuid).
_OVERFLOW_UID: Final = 65534

_Visit = Callable[[int, str], None]


def check_folder(path: Path, key: str) -> None:
    """Check a folder of this process and all folders above it, as far as they exist.

    Args:
        path: of the folder. Only root and this process's user may write to it.
        key: setting that names it, for the message.

    Raises:
        InputError: another user can change it, or has; or it cannot be checked.
    """
    with (
        _errors(path, key),
        contextlib.suppress(FileNotFoundError),
        _walk(path, _guard(key)) as end,
    ):
        _check_own(end, path, key)


def make_folder(path: Path, key: str, mode: int) -> None:
    """Create a folder of this process after the checks of `check_folder`.

    Missing folders above it are created as well.

    Args:
        path, key: as for `check_folder`.
        mode: of the folder, whatever the umask is and whatever mode it has now.

    Raises:
        InputError: it fails a check, or cannot be created.
    """
    with _errors(path, key), _walk(path, _guard(key, repair=True), make=True) as end:
        _check_own(end, path, key)
        if stat.S_IMODE(os.fstat(end).st_mode) != mode:
            os.chmod(_by_descriptor(end), mode)


def set_aside_foreign(path: Path) -> None:
    """Rename what another user made at `path`, so that root can create its folder there.

    Does nothing for other users, and if it belongs to root or does not exist. What is renamed stays
    the user's. It is renamed by name within its folder, so no link is followed.
    """
    if os.geteuid() != 0:
        return
    with contextlib.suppress(OSError), _walk(path.parent, _guard("agent.run_dir")) as folder:
        status = os.stat(path.name, dir_fd=folder, follow_symlinks=False)
        if status.st_uid not in (0, os.stat("/").st_uid):
            aside = f"{path.name}.of-{status.st_uid}.{os.urandom(4).hex()}"
            os.rename(path.name, aside, src_dir_fd=folder, dst_dir_fd=folder)


def peer_of(connection: socket.socket) -> tuple[int, int]:
    """Return the process and the user at the other end of a Unix socket."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, _ = _CREDENTIALS.unpack(credentials)
    return pid, uid


def check_listener(connection: socket.socket) -> None:
    """Refuse an agent of another user.

    It would receive the training state, and its commands would be obeyed. The socket's folder may
    be in a folder where every user may write, so the path alone proves nothing.

    Raises:
        OSError: the listener belongs neither to root nor to this process's user.
    """
    _, uid = peer_of(connection)
    if uid in (0, os.getuid()):
        return
    # In a container with its own user namespace the node's root appears as the overflow user.
    with open("/proc/self/uid_map", encoding="ascii") as file:
        root_is_here = file.readline().split()[:2] == ["0", "0"]
    if root_is_here or uid != _OVERFLOW_UID:
        raise OSError(f"belongs to user {uid}, not to root")


def open_users_file(path: str | Path) -> int:
    """Open a regular file that a user may have created; return its descriptor.

    Raises:
        OSError: it cannot be opened, is not a regular file, or a user's link leads to another's.
    """
    with _walk_as_user(path, stat.S_ISREG) as end:
        return os.open(_by_descriptor(end), os.O_RDONLY | _AT_ONCE)


def open_users_pipe(path: str | Path, uid: int) -> int:
    """Open a pipe of a user, root or this process; return its descriptor.

    Raises:
        OSError: no process reads it, it is not such a pipe, or a user's link leads to another's.
    """
    with _walk_as_user(path, stat.S_ISFIFO) as end:
        if os.fstat(end).st_uid not in (0, os.geteuid(), uid):
            raise PermissionError(errno.EACCES, "another user's", str(path))
        return os.open(_by_descriptor(end), os.O_WRONLY | _AT_ONCE)


@contextlib.contextmanager
def _walk_as_user(path: str | Path, is_wanted: Callable[[int], bool]) -> Iterator[int]:
    """Open a file that a user may have created; refuse links to other users' files.

    Only a walk shows who owns the links. The path that the kernel reports for an open file belongs
    to the file's mount namespace, and every user may have one, accessible through /proc/PID/root.
    """
    makers = set()

    def note_link(descriptor: int, _place: str) -> None:
        status = os.fstat(descriptor)
        if stat.S_ISLNK(status.st_mode) and status.st_uid not in (0, os.geteuid()):
            makers.add(status.st_uid)

    os.stat(path)  # mounts the file system if needed (autofs); a walk does not
    with _walk(path, note_link) as end:
        status = os.fstat(end)
        if not is_wanted(status.st_mode) or makers - {status.st_uid}:
            why = "of another type, or another user's behind a link"
            raise PermissionError(errno.EACCES, why, str(path))
        yield end


@contextlib.contextmanager
def _walk(path: str | Path, visit: _Visit, *, make: bool = False) -> Iterator[int]:
    """Open `path` component by component; yield a descriptor (O_PATH) of the last one.

    Args:
        path: absolute, or relative to the current folder.
        visit: called with each folder and link on the way, before anything below it is opened.
        make: create missing folders.
    """
    with contextlib.ExitStack() as held:

        def enter(name: str, parent: int | None) -> int:
            descriptor = os.open(name, _NAME_ONLY, dir_fd=parent)
            held.callback(os.close, descriptor)
            return descriptor

        top = enter("/", None)
        here = top
        visit(top, "/")
        location = ""
        links = 0
        whole = str(path) if os.path.isabs(path) else f"{os.getcwd()}/{path}"
        waiting = whole.split("/")[::-1]
        while waiting:
            name = waiting.pop()
            if name in ("", "."):
                continue
            try:
                below = enter(name, here)
            except FileNotFoundError:
                if not make:
                    raise
                # Several agents on one machine may start at the same time.
                with contextlib.suppress(FileExistsError):
                    os.mkdir(name, 0o755, dir_fd=here)
                below = enter(name, here)
            visit(below, f"{location}/{name}")
            if not stat.S_ISLNK(os.fstat(below).st_mode):
                here = below
                location = f"{location}/{name}"
                continue
            target = os.readlink("", dir_fd=below)
            links += 1
            if links > _LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
            waiting += target.split("/")[::-1]
            if target.startswith("/"):
                here = top
                location = ""
        yield here


def _guard(key: str, *, repair: bool = False) -> _Visit:
    """Return the check of each folder and link above a folder of this process.

    Args:
        key: setting that names the folder, for the message.
        repair: add the sticky bit to folders that this process's user made without it.
    """
    # In a user namespace the machine's root has another number; the owner of `/` is trusted like
    # it.
    trusted = {0, os.geteuid(), os.stat("/").st_uid}

    def check(descriptor: int, location: str) -> None:
        status = os.fstat(descriptor)
        _check_owner(status, trusted, location, key)
        if not _others_write(status) or status.st_mode & stat.S_ISVTX:
            return
        # An agent with umask 0 creates its folder like this, without the sticky bit.
        if status.st_uid != os.geteuid() or _has_files_of_others(descriptor):
            mode = f"mode {stat.S_IMODE(status.st_mode):04o}"
            why = f"lets other users replace its files ({mode}): chmod go-w or +t"
            raise InputError(f"{why}, or set another folder", file=location, key=key)
        if repair:
            os.chmod(_by_descriptor(descriptor), stat.S_IMODE(status.st_mode) | stat.S_ISVTX)

    return check


def _check_own(end: int, path: Path, key: str) -> None:
    """Check a folder in which this process creates and deletes files.

    No other user may write to it, or may have written: files placed there remain when the folder
    itself is given back to root.
    """
    status = os.fstat(end)
    trusted = {0, os.geteuid()}
    if not stat.S_ISDIR(status.st_mode):
        raise InputError("is not a folder: remove it", file=str(path), key=key)
    _check_owner(status, trusted, str(path), key)
    if _others_write(status):
        why = f"is open to other users (mode {stat.S_IMODE(status.st_mode):04o}): remove it"
        raise InputError(why, file=str(path), key=key)
    if status.st_uid != os.geteuid():
        return  # root's: this process will not write there
    for folder, folders, files, descriptor in os.fwalk(".", dir_fd=end):
        for name in (*folders, *files):
            with contextlib.suppress(FileNotFoundError):
                below = os.stat(name, dir_fd=descriptor, follow_symlinks=False)
                if not stat.S_ISREG(below.st_mode):  # files may belong to ranks
                    _check_owner(below, trusted, os.path.normpath(path / folder / name), key)


def _check_owner(status: os.stat_result, trusted: set[int], location: str, key: str) -> None:
    if status.st_uid in trusted:
        return
    what = "is a symbolic link made by" if stat.S_ISLNK(status.st_mode) else "belongs to"
    wanted = " or ".join(_user(uid) for uid in sorted({0, os.geteuid()}))
    why = f"{what} user {_user(status.st_uid)}, not {wanted}"
    raise InputError(f"{why}: remove it, or set another folder", file=location, key=key)


def _others_write(status: os.stat_result) -> bool:
    """Return whether users may write other than the owner and our own groups."""
    if stat.S_ISLNK(status.st_mode):
        return False
    ours = status.st_gid in {0, os.getegid(), *os.getgroups()}
    return bool(status.st_mode & (stat.S_IWOTH if ours else stat.S_IWOTH | stat.S_IWGRP))


def _has_files_of_others(folder: int) -> bool:
    """Return whether anything in a folder belongs to another user than this process's."""
    with os.scandir(_by_descriptor(folder)) as entries:
        return any(entry.stat(follow_symlinks=False).st_uid != os.geteuid() for entry in entries)


def _by_descriptor(descriptor: int) -> str:
    """Return a path for an O_PATH descriptor, which chmod and open do not accept."""
    return f"/proc/self/fd/{descriptor}"


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


@contextlib.contextmanager
def _errors(path: Path, key: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        why = f"cannot be made: {error.strerror}"
        raise InputError(why, file=str(path), key=key) from None
