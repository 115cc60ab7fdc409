"""Linux calls that Python does not wrap, or not in every build.

conda's and uv's builds are made for an old C library, and have neither memory files nor pidfds.
"""

import contextlib
import ctypes
import fcntl
import os
import signal
import socket
import struct
from collections.abc import Iterable, Iterator

PR_SET_PDEATHSIG = 1  # linux/prctl.h
F_ADD_SEALS, F_GET_SEALS = 1033, 1034  # linux/fcntl.h
F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW, F_SEAL_WRITE = 1, 2, 4, 8
_FIXED_SIZE = F_SEAL_SEAL | F_SEAL_SHRINK | F_SEAL_GROW
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2  # linux/memfd.h
#: asm-generic/unistd.h; x86-64 has the same numbers.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_LANDLOCK_CREATE_RULESET, _LANDLOCK_ADD_RULE, _LANDLOCK_RESTRICT_SELF = 444, 445, 446
_PR_SET_CHILD_SUBREAPER = 36
_PR_SET_NO_NEW_PRIVS = 38
_MS_REC_PRIVATE = 0x4000 | 1 << 18  # linux/mount.h
#: linux/landlock.h: write to a file; remove, make and move entries; truncate, from version 3 on.
_WRITE_FILE, _CHANGE_ENTRIES, _TRUNCATE = 0x2, 0x3FF0, 0x4000
_IN_ACCESS, _IN_CLOSE_NOWRITE, _IN_ONESHOT = 0x1, 0x10, 0x80000000  # linux/inotify.h

_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def _system_call(*arguments: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, arguments)))


def memory_file(name: str, *, sealable: bool = False) -> int:
    """Return the descriptor of a new file in memory; programs that are started do not get it."""
    flags = _MFD_CLOEXEC | (_MFD_ALLOW_SEALING if sealable else 0)
    return _checked(_libc.memfd_create(os.fsencode(name), flags))


def fix_size(descriptor: int) -> None:
    """Seal a memory file, so that nobody can change its size or add another seal."""
    fcntl.fcntl(descriptor, F_ADD_SEALS, _FIXED_SIZE)


def has_fixed_size(descriptor: int) -> bool:
    """Return whether a file was sealed by `fix_size`. Raises OSError if it cannot have seals."""
    return fcntl.fcntl(descriptor, F_GET_SEALS) & _FIXED_SIZE == _FIXED_SIZE


def pidfd_open(pid: int) -> int:
    """Return a descriptor of a process, which is readable once it has ended. Raises OSError."""
    return _system_call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Send a signal to the process of a descriptor. Raises OSError."""
    _system_call(_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


@contextlib.contextmanager
def network_namespace(path: str) -> Iterator[None]:
    """Run this thread in the namespace of a /proc/PID/ns/net. Raises OSError."""
    with open("/proc/thread-self/ns/net", "rb") as own, open(path, "rb") as other:
        if is_foreign := not os.path.sameopenfile(own.fileno(), other.fileno()):
            os.setns(other)
        try:
            yield
        finally:
            if is_foreign:
                os.setns(own)


def unshare_mounts() -> None:
    """Give this process mounts of its own, which end with it and its children. Raises OSError."""
    os.unshare(os.CLONE_NEWNS)
    _checked(_libc.mount(None, b"/", None, _MS_REC_PRIVATE, None))


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Have the kernel send this process a signal when its parent ends.

    Args:
        parent: its pid; this process ends at once if the parent is gone already.
        number: the signal; 0: none any more.
    """
    _libc.prctl(PR_SET_PDEATHSIG, number, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def adopt_orphans() -> None:
    """Become the parent of descendants whose parent ends. A container's init may not reap them."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def landlock_version() -> int:
    """Return the version of the kernel's Landlock; 0: it has none, or does not allow its use."""
    try:
        return _system_call(_LANDLOCK_CREATE_RULESET, 0, 0, 1)
    except OSError:
        return 0


def restrict_writes(paths: Iterable[str]) -> None:
    """Let this thread and its children write only below those of these paths that exist.

    Without Landlock 2 (Linux 5.19) it does nothing: version 1 forbids all moves between folders.
    """
    if (version := landlock_version()) < 2:
        return
    of_file = _WRITE_FILE | (_TRUNCATE if version > 2 else 0)
    handled = ctypes.c_uint64(of_file | _CHANGE_ENTRIES)
    ruleset = _system_call(_LANDLOCK_CREATE_RULESET, ctypes.addressof(handled), 8, 0)
    for path in filter(os.path.exists, paths):
        descriptor = os.open(path, os.O_PATH)
        access = handled.value if os.path.isdir(path) else of_file
        rule = ctypes.create_string_buffer(struct.pack("=Qi", access, descriptor))
        _system_call(_LANDLOCK_ADD_RULE, ruleset, 1, ctypes.addressof(rule), 0)
        os.close(descriptor)
    _checked(_libc.prctl(*map(ctypes.c_ulong, (_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))))
    _system_call(_LANDLOCK_RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


@contextlib.contextmanager
def watch_reads(files: Iterable[str]) -> Iterator[set[str]]:
    """Yield a set that gets, at the end, those files that any process has read. Raises OSError."""
    read: set[str] = set()
    mask = ctypes.c_uint32(_IN_ACCESS | _IN_CLOSE_NOWRITE | _IN_ONESHOT)
    with open(_checked(_libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)), "rb", 0) as events:
        watches = {
            path: _checked(_libc.inotify_add_watch(events.fileno(), os.fsencode(path), mask))
            for path in files
        }
        yield read
        data = b"".join(iter(lambda: events.read(1 << 16), None))
    seen = {watch for watch, bits, _, _ in struct.iter_unpack("iIII", data) if bits & mask.value}
    read.update(path for path, watch in watches.items() if watch in seen)


def show_command_line(words: list[str]) -> None:
    """Have `ps` and `pkill -f` see this command line; cut to the length of the real one.

    The kernel reads it from the memory in which it put the arguments. Source: proc_pid_stat(5),
    fields 48 and 49; the command's name in field 2 may contain spaces and brackets.
    """
    with open("/proc/self/stat", encoding="ascii", errors="replace") as file:
        fields = file.read().rpartition(") ")[2].split()
    start, end = int(fields[45]), int(fields[46])
    if 0 < start < end:
        text = "\0".join(words).encode(errors="surrogateescape")[: end - start - 1]
        ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def free_ports(count: int) -> list[int]:
    """Return different TCP ports that are free now."""
    with contextlib.ExitStack() as held:
        probes = [held.enter_context(socket.socket()) for _ in range(count)]
        for probe in probes:
            probe.bind(("", 0))
        return [probe.getsockname()[1] for probe in probes]
