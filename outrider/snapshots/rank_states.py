"""Store a rank's RNG and loader state (`loop_state`) so that it outlives the process.

The training thread writes it after each step into a file in the node's memory, which has a cell for
each part of the last few steps. For a snapshot the parts of its step are copied to the shared
folder, one name for each rank, and the survivors of a fault do that for their dead neighbours too.

    entry   magic and format, step, proof, part, wall time, length; in the shared folder a CRC-32;
            then the bytes

The proof is a digest of the parameters and moments that the rank recorded last. An entry is used
only with a shard that has the same, so that of another run, or of steps that were given up, is not.
"""

import contextlib
import hashlib
import mmap
import os
import stat
import struct
import tempfile
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from outrider.snapshots import files, node_files, replicas
from outrider.snapshots.layout import rank_states_folder

#: The parts of a step's state, in the order of their cells. `finished` is empty.
PARTS: Final = ("end", "next", "pass", "finished")
CELL_BYTES: Final = 1 << 20
#: Part -> its bytes.
Parts = dict[str, bytes]

_MEMORY: Final = "/dev/shm"  # noqa: S108 - in a folder whose owner is checked
_MAGIC: Final = b"OUTRANK1"
_HEAD: Final = struct.Struct("<8sq16sIqI")
_CRC: Final = struct.Struct("<I")
#: After the cells, for a job on a device: magic and the last step that the device has finished.
_DEVICE_STEP: Final = struct.Struct("<8sq")
#: Devices are at most a step apart, a copy may be one more behind, and a host eight ahead.
_STEPS_KEPT: Final = 12
#: Where the host is never ahead. Fewer cells stay in the processor's caches.
_STEPS_KEPT_ON_CPU: Final = 4
_CELLS: Final = _STEPS_KEPT * len(PARTS)
#: The file of a job that failed for good is removed by the user's next job after this time.
_KEPT_SECONDS: Final = 7 * 86400.0


class _Entry(NamedTuple):
    step: int
    proof: bytes
    part: int
    wall_ns: int
    data: bytes

    def pack(self) -> bytes:
        head = _HEAD.pack(_MAGIC, self.step, self.proof, self.part, self.wall_ns, len(self.data))
        return head + _CRC.pack(zlib.crc32(self.data, zlib.crc32(head))) + self.data


def proof_of(held: Mapping[str, str]) -> bytes:
    """Return the proof for a rank's fingerprints by step: a digest of the newest."""
    newest = max(held, key=int, default="")
    return hashlib.blake2b(f"{newest}:{held.get(newest)}".encode(), digest_size=16).digest()


def local_folder(purpose: str) -> Path:
    """Return the name of one of this user's folders in the node's memory."""
    base = os.environ.get("OUTRIDER_LOCAL_DIR") or _MEMORY
    base = base if base != _MEMORY or os.path.isdir(base) else tempfile.gettempdir()
    return Path(base, f"outrider-{purpose}-{os.geteuid()}")


def check_own_folder(folder: Path) -> None:
    """Raise OSError for a folder that another user has made under this name."""
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
        raise PermissionError(0, "belongs to another user")


class RankStates:
    """The small states of one slot.

    Args:
        job_folder: `<root>/<job>`.
        runs_ahead: the host may be steps ahead of its device.
        warn: called once if the node's memory cannot be written.
    """

    def __init__(
        self,
        job_folder: Path,
        slot: int,
        *,
        runs_ahead: bool = False,
        warn: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._warn = warn
        self._steps_kept = _STEPS_KEPT if runs_ahead else _STEPS_KEPT_ON_CPU
        self._job_folder = job_folder
        self._slot = slot
        self._folder = local_folder("ranks")
        name = os.fsencode(os.path.abspath(job_folder))
        self._job = hashlib.blake2b(name, digest_size=12).hexdigest()
        self._path = self._folder / f"{self._job}.{slot}"
        self._descriptor = -1
        self._memory: mmap.mmap | None = None
        #: Start of a cell -> its bytes that are allocated.
        self._reserved: dict[int, int] = {}
        self._device_step: int | None = None
        self._is_off = False

    def write(self, step: int, proof: bytes, part: str, data: bytes) -> None:
        """Keep a part of a step's state in the node's memory. For the training thread."""
        if self._is_off:
            return
        index = PARTS.index(part)
        start = (step % self._steps_kept * len(PARTS) + index) * CELL_BYTES
        size = _HEAD.size + len(data)
        if size > CELL_BYTES:
            return
        try:
            if size > self._reserved.get(start, 0):
                self._reserve(start, size)
            memory = self._memory
            assert memory is not None
            # The head comes last, so the cell is whole or empty whenever the process dies.
            memory[start] = 0
            memory[start + _HEAD.size : start + size] = data
            _HEAD.pack_into(
                memory, start, b"\0" + _MAGIC[1:], step, proof, index, time.time_ns(), len(data)
            )
            memory[start] = _MAGIC[0]
        except OSError as error:
            self._is_off = True
            self._warn(
                f"{self._folder}: {error.strerror}: this rank's random state does not outlive it; "
                "set OUTRIDER_LOCAL_DIR to a folder in the node's memory"
            )

    def note_step(self, step: int) -> None:
        """Note a finished step that has no state to keep, for `last_step`."""
        self.write(step, b"", "finished", b"")

    def note_device_step(self, step: int) -> None:
        """Note the last step that a device has finished. For any thread, one at a time."""
        if step != self._device_step and self._memory is not None and not self._is_off:
            self._device_step = step
            with contextlib.suppress(OSError):
                os.pwrite(self._descriptor, _DEVICE_STEP.pack(_MAGIC, step), _CELLS * CELL_BYTES)

    def find(self, step: int, held: Mapping[str, str], timeline: int = 0) -> Parts:
        """Return this slot's parts of a step, whose shard has these fingerprints and timeline."""
        return self._find(step, held, timeline, list(self._local(self._path)))

    def published(self, step: int, held: Mapping[str, str], timeline: int = 0) -> Parts:
        """Return what `find` would on another node."""
        return self._find(step, held, timeline, [])

    def _find(
        self, step: int, held: Mapping[str, str], timeline: int, found: list[_Entry]
    ) -> Parts:
        proofs = {proof_of({at: data}) for at, data in held.items()}
        for proof in proofs:
            with contextlib.suppress(OSError):
                path = self._published(self._slot, step, proof, timeline)
                found += _unpack_all(node_files.read(path))
        return _parts([entry for entry in found if entry.step == step and entry.proof in proofs])

    def last_step(self) -> int | None:
        """Return the step that this slot finished last on this node; None: it is not known."""
        newest = max(self._local(self._path), key=lambda entry: entry.wall_ns, default=None)
        if newest is None:
            return None
        with contextlib.suppress(OSError, struct.error), self._path.open("rb") as file:
            raw = os.pread(file.fileno(), _DEVICE_STEP.size, _CELLS * CELL_BYTES)
            return int(_DEVICE_STEP.unpack(raw)[1])
        return newest.step

    def publish(
        self,
        step: int,
        proof: bytes,
        parts: Parts,
        timeline: int = 0,
        write: node_files.Replace = files.replace,
    ) -> None:
        """Write this slot's parts of a step to the shared folder. Raises OSError."""
        now = time.time_ns()
        entries = [_Entry(step, proof, PARTS.index(part), now, parts[part]) for part in parts]
        path = self._published(self._slot, step, proof, timeline)
        path.parent.mkdir(parents=True, exist_ok=True)
        write(path, _pack_all(entries))

    def is_published(self, slot: int, step: int, timeline: int = 0) -> bool:
        """Return whether the shared folder has another slot's state of a step."""
        held = replicas.records(self._job_folder, slot)  # a listing would grow with the job
        proofs = (proof_of({str(at): fingerprint}) for at, fingerprint in held.items())
        return any(self._published(slot, step, proof, timeline).exists() for proof in proofs)

    def publish_node(self, node: node_files.NodeFiles, steps: range, timeline: int = 0) -> None:
        """Write what the job's ranks on this node have of these steps, unless one of them has.

        Raises:
            OSError, StaleFenceError: it was not written.
        """
        node.replace_missing("states", lambda: self._unpublished(steps, timeline))

    def _unpublished(self, steps: range, timeline: int) -> dict[Path, bytes]:
        """Return the node's files that the shared folder lacks, and this slot's that have grown."""
        found = {}
        for path in self._folder.glob(f"{self._job}.*"):
            slot = int(path.suffix[1:])
            by_file: dict[Path, list[_Entry]] = {}
            for entry in self._local(path):
                if entry.step in steps:
                    target = self._published(slot, entry.step, entry.proof, timeline)
                    by_file.setdefault(target, []).append(entry)
            for target, entries in by_file.items():
                content = _pack_all(entries)
                if not (_has_content(target, content) if slot == self._slot else target.exists()):
                    found[target] = content
        return found

    def close(self, *, remove: bool) -> None:
        """Write no more; `remove`: nothing in the node's memory is needed again."""
        self._is_off = True
        if self._memory is not None:
            self._memory.close()
            self._memory = None
            os.close(self._descriptor)
        if remove:
            with contextlib.suppress(OSError):
                self._path.unlink()

    def _published(self, slot: int, step: int, proof: bytes, timeline: int) -> Path:
        folder = rank_states_folder(self._job_folder, step, timeline)
        return folder / f"slot-{slot:05d}.{proof[:6].hex()}"

    def _reserve(self, start: int, size: int) -> None:
        """Allocate a cell's memory: to write to a mapping in a full file system would be fatal."""
        if self._memory is None:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            check_own_folder(self._folder)
            old = time.time() - _KEPT_SECONDS
            for path in self._folder.iterdir():
                with contextlib.suppress(OSError):
                    # Writes through a mapping need not change the time of a file.
                    times = (entry.wall_ns / 1e9 for entry in self._local(path))
                    if path.stat().st_mtime < old and all(entry < old for entry in times):
                        path.unlink()
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.ftruncate(self._descriptor, _CELLS * CELL_BYTES)  # drops an earlier device's step
            self._memory = mmap.mmap(self._descriptor, 0)
        size = min(CELL_BYTES, size + mmap.PAGESIZE)
        os.posix_fallocate(self._descriptor, start, size)
        self._reserved[start] = size

    def _local(self, path: Path) -> Iterator[_Entry]:
        with contextlib.suppress(OSError):
            check_own_folder(self._folder)
            with path.open("rb", buffering=0) as file:
                for start in range(0, _CELLS * CELL_BYTES, CELL_BYTES):
                    head = os.pread(file.fileno(), _HEAD.size, start)
                    if len(head) < _HEAD.size or not head.startswith(_MAGIC):
                        continue
                    _, step, proof, part, wall_ns, length = _HEAD.unpack(head)
                    data = os.pread(file.fileno(), min(length, CELL_BYTES), start + _HEAD.size)
                    # Its rank may be writing the cell again.
                    if os.pread(file.fileno(), _HEAD.size, start) == head and part < len(PARTS):
                        yield _Entry(step, proof, part, wall_ns, data)


def _parts(entries: Iterable[_Entry]) -> Parts:
    return {
        PARTS[entry.part]: entry.data for entry in sorted(entries, key=lambda entry: entry.wall_ns)
    }


def _unpack_all(raw: bytes) -> Iterator[_Entry]:
    """Yield the entries up to the first that is partially written, damaged or of another format."""
    while len(raw) >= (start := _HEAD.size + _CRC.size):
        magic, step, proof, part, wall_ns, length = _HEAD.unpack_from(raw)
        entry = _Entry(step, proof, part, wall_ns, raw[start : start + length])
        if magic != _MAGIC or part >= len(PARTS) or not raw.startswith(entry.pack()):
            return
        yield entry
        raw = raw[start + length :]


def _pack_all(entries: Iterable[_Entry]) -> bytes:
    return b"".join(entry.pack() for entry in entries)


def _has_content(path: Path, content: bytes) -> bool:
    try:
        return node_files.read(path) == content
    except OSError:
        return False
