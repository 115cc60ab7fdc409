"""The agent's folders and lock, and the numbers that identify its run: boot and start."""

import contextlib
import fcntl
import os
import threading
import time
from pathlib import Path

from collectors.runtime.files import replace_file
from outrider.base.errors import InputError
from outrider.base.rank_environment import AGENT_LOCK, MEMORY_DIR
from outrider.base.system.safe_paths import check_folder, make_folder, set_aside_foreign
from outrider.config.agent import AgentSection

#: How long an agent that ends waits for its disk, seconds.
LAST_SAVE_SECONDS = 1.0
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boot_id(path: Path = BOOT_ID) -> str:
    """Return the first 8 characters of the kernel's random id of this boot."""
    return path.read_text(encoding="ascii").strip().replace("-", "")[:8]


class Folders:
    """The agent's folders, and a lock against a second agent of the same node.

    Their modes give ranks of other users access to the socket only. Collectors keep their files in
    `collectors`, in memory, so that a disk that hangs holds none of them up: it is then that the
    kernel log matters most. `save` copies these files to `state`, for the next boot.

    Args:
        section: the agent's settings.
        node: name of the node.

    Raises:
        InputError: a folder cannot be created or is not safe from other users, or another agent
            of this node is running.
    """

    def __init__(self, section: AgentSection, node: str) -> None:
        folders = section.folders(node)
        if folders["slots"][0].is_relative_to(MEMORY_DIR):  # every user can create it first
            set_aside_foreign(Path(MEMORY_DIR))
        for path, _, key in folders.values():  # check all before anything is written
            check_folder(path, key)
        for path, mode, key in folders.values():
            make_folder(path, key, mode)
        self.run, self.slots, self.state = (folders[name][0] for name in ("run", "slots", "state"))
        self.socket = self.run / "agent.sock"
        self._lock = self._acquire_lock(node)
        self.collectors = self.run / "state"
        make_folder(self.collectors, "agent.run_dir", 0o700)
        self._saved = _read_files(self.state)
        self._saving = threading.Thread()
        for name, body in self._saved.items():
            if not (self.collectors / name).exists():
                replace_file(self.collectors / name, body)

    def save(self) -> None:
        """Start to copy the collectors' files that have changed, unless the last copy hangs."""
        if self.collectors != self.state and not self._saving.is_alive():
            changed = dict(_read_files(self.collectors).items() - self._saved.items())
            if changed:
                self._saving = threading.Thread(target=self._write, args=(changed,), daemon=True)
                self._saving.start()

    def _write(self, files: dict[str, bytes]) -> None:
        for name, body in files.items():
            with contextlib.suppress(OSError):  # tried again
                replace_file(self.state / name, body)
                self._saved[name] = body

    def _acquire_lock(self, node: str) -> int:
        path = self.run / AGENT_LOCK
        try:
            lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise InputError(f"another agent of node {node!r} holds it", file=str(path)) from None
        except OSError as error:
            raise InputError(f"cannot be made: {error.strerror}", file=str(path)) from None
        return lock

    def close(self) -> None:
        """Save, remove the socket and release the lock."""
        self.save()
        if self._saving.is_alive():
            self._saving.join(LAST_SAVE_SECONDS)
        self.socket.unlink(missing_ok=True)
        os.close(self._lock)


def _read_files(folder: Path) -> dict[str, bytes]:
    found = {}
    for path in folder.glob("*.json"):
        with contextlib.suppress(OSError):
            found[path.name] = path.read_bytes()
    return found


def next_start(folder: Path) -> int:
    """Return this start's number, greater than any earlier one of this boot.

    Holds even if the file with the last number is lost: it is at least the seconds since boot.
    """
    path = folder / "start"
    try:
        before = int(path.read_text(encoding="ascii"))
    except OSError, ValueError:
        before = 0
    number = max(before + 1, int(time.monotonic()))
    replace_file(path, str(number).encode())
    return number


def lower_oom_score() -> None:
    """Ask the kernel to kill other processes first when memory runs out; ignore a refusal."""
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("-900", encoding="ascii")
