"""Observe in a rank whether its script looks for, and writes, checkpoints of its own.

A restart from scratch overwrites the checkpoint of a script that does not resume. The rank records
what it does with files in a file in memory, where its launcher reads it. A restarted rank ends
before it replaces a checkpoint without having read one. Standard library only.
"""

import contextlib
import functools
import os
import re
import sys
import tempfile
from enum import IntEnum
from types import FrameType
from typing import Any, Final

from outrider.launcher.earlier_checkpoints import CHECKPOINT_NAME, EarlierCheckpoints
from outrider.launcher.work_after_checkpoint import WorkAfterCheckpoint
from outrider.protocol.launcher_notes import NOTES_VARIABLE, read_notes
from outrider.sdk import torch_patches
from outrider.sdk.torch_patches import Function, Patch

#: Bytes for the path of each kind of evidence.
_RECORD_BYTES: Final = 512
#: Paths that are remembered from a script's start.
_LOOKUPS_MAX: Final = 10_000
_NO_RESULT: Final = re.compile(
    r"^/(?:proc|sys|dev(?!/shm))/|/(?:__pycache__|\.cache|\.triton|torchinductor_[^/]*)(?:/|$)"
)
#: Many modules have names like those of checkpoints.
_CODE: Final = re.compile(r"\.py$|-packages/")
#: Libraries that write files or objects without Python's `open`.
_NATIVE_WRITERS: Final = ("safetensors", "h5py", "tensorstore", "fsspec", "boto3", "google.cloud")
_EVENTS: Final = frozenset(
    {"open", "os.rename", "os.listdir", "os.scandir", "os.system", "subprocess.Popen", "import"}
    | {"os.remove", "os.truncate", "shutil.rmtree"}
)
#: What these packages read and write is not a checkpoint of the script's.
_OWN_PACKAGES: Final = (
    "outrider.sdk.",
    "outrider.snapshots.",
    "outrider.protocol.",
    "outrider.launcher.imports.",
    EarlierCheckpoints.__module__,
)


class CheckpointEvidence(IntEnum):
    """What is known of a script's checkpoints. Among the ranks of a job the highest counts."""

    NONE = 0  # it has written nothing that a restart could overwrite
    UNSEEN = 1  # it may write in ways that are not observed
    WRITES = 2
    LOOKS_UP = 3  # at its start it looked for a checkpoint that it wrote later
    SNAPSHOTS = 4  # it resumes from Outrider's snapshots
    UNREAD = 5  # after a restart it was about to replace a checkpoint, without having read one


#: The record of `WorkAfterCheckpoint` follows those of the evidence.
_WORK: Final = len(CheckpointEvidence)


def read_evidence(descriptor: int) -> tuple[CheckpointEvidence, str]:
    """Return the highest evidence in a rank's file, and what it is about."""
    for kind in reversed(CheckpointEvidence):
        if text := _read(descriptor, kind):
            return kind, text
    return CheckpointEvidence.NONE, ""


def read_work(descriptor: int) -> str:
    """Return where a rank works that a start from its checkpoint would skip; empty: nowhere."""
    return _read(descriptor, _WORK)


def clear_work(descriptor: int) -> None:
    """Forget that place, before another process begins."""
    os.ftruncate(descriptor, _WORK * _RECORD_BYTES)


def _read(descriptor: int, index: int) -> str:
    record = os.pread(descriptor, _RECORD_BYTES, index * _RECORD_BYTES)
    return record.rstrip(b"\0").decode(errors="replace")


class CheckpointUse:
    """Follows the file operations of this process.

    Args:
        path: the file that `read_evidence` reads.
        trained_t: see `EarlierCheckpoints`; None: no earlier attempt has written a file.
    """

    def __init__(self, path: str, trained_t: float | None) -> None:
        self._path = path
        self.work = WorkAfterCheckpoint(lambda place: self._write(_WORK, place))
        self._earlier = None if trained_t is None else EarlierCheckpoints(trained_t)
        self._looked_up: set[str] = set()
        self._listed: set[str] = set()
        self._is_starting = True
        self._has_stepped = False
        self._recorded: set[CheckpointEvidence] = set()
        self._names_checkpoint = False
        self._temporary = os.path.join(tempfile.gettempdir(), "tmp")

    def install(self) -> None:
        """Begin to observe. `os.stat`, which `exists` calls, raises no audit event."""
        plain = os.stat

        @functools.wraps(plain)
        def stat(path: Any, *arguments: Any, **named: Any) -> os.stat_result:
            if self._is_starting:
                self._on_lookup(path, self._looked_up)
            return plain(path, *arguments, **named)

        for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
            functions.add(stat)
        os.stat = stat

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS:
                with contextlib.suppress(Exception):  # it would fail the script's own call
                    self._on_event(event, arguments)

        sys.addaudithook(audit)
        self._install_in_safetensors()

    def install_in_torch(self) -> None:
        """Observe `torch.save` too, which opens its file in C++. Needs a loaded torch."""

        def wrap(plain: Function) -> Function:
            def open_writer(target: Any, *arguments: Any, **named: Any) -> Any:
                self._protect(target, follows_links=True)
                self._on_write(target)
                return plain(target, *arguments, **named)

            return open_writer

        torch_patches.install(Patch.SAVE, wrap, again=True)

    def _install_in_safetensors(self) -> None:
        """Guard its native writer, under each name that is loaded. A standby may have both."""

        def wrap(plain: Function) -> Function:
            def serialize(tensors: Any, filename: Any, *arguments: Any, **named: Any) -> Any:
                self._protect(filename)
                return plain(tensors, filename, *arguments, **named)

            return serialize

        for patch in (Patch.SAFETENSORS, Patch.SAFETENSORS_TORCH):
            if hasattr(sys.modules.get(patch.value.module), patch.value.path):
                torch_patches.install(patch, wrap)

    def on_first_step(self) -> None:
        """End the script's start: what it reads from here on is not what it resumes from."""
        self._is_starting = False
        self._has_stepped = True
        self._check_libraries()

    def _check_libraries(self) -> None:
        if name := next((name for name in _NATIVE_WRITERS if name in sys.modules), ""):
            self._record(CheckpointEvidence.UNSEEN, f"files written by {name}")

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._earlier:
            self._install_in_safetensors()
        match event:
            case "open":
                path, _, flags = arguments
                if flags & os.O_TRUNC:
                    self._protect(path, follows_links=True)
                elif self._earlier and not flags & os.O_WRONLY and self._is_load(path):
                    self._earlier = None  # it resumes, and may replace all its checkpoints
                if not flags & (os.O_WRONLY | os.O_RDWR):
                    self._on_lookup(path, self._looked_up)
                elif not flags & os.O_APPEND and flags & os.O_TMPFILE != os.O_TMPFILE:
                    self._on_write(path)
            case "os.rename":
                self._protect(arguments[1])
                self._on_write(arguments[1])
            case "os.remove" if arguments[1] >= 0:  # relative to a folder, as `rmtree` calls it
                pass
            case "os.remove" | "os.truncate" | "shutil.rmtree":
                self._protect(arguments[0], removes=True)
            case "os.listdir" | "os.scandir":
                # An import lists the script's folder, too.
                if self._is_starting and "importlib" not in sys._getframe(2).f_code.co_filename:
                    self._on_lookup(arguments[0] or ".", self._listed)
            case "import":
                # A library that is found imports its parts next, and is in `sys.modules` by then.
                if self._has_stepped:
                    self._check_libraries()
            case _ if self._has_stepped and not _is_own(_caller()):
                self._record(CheckpointEvidence.UNSEEN, "files written by programs that it starts")
            case _:
                pass

    def _is_load(self, target: object) -> bool:
        earlier = self._earlier
        path = _absolute(target)
        if not earlier or _NO_RESULT.search(path) or _CODE.search(path):
            return False
        return not _is_own(_caller()) and earlier.includes(path, has_stepped=self._has_stepped)

    def _protect(
        self, target: object, *, removes: bool = False, follows_links: bool = False
    ) -> None:
        """End this process if it is about to destroy the work of an earlier attempt."""
        path = _absolute(target)
        if not (self._earlier and path) or _NO_RESULT.search(path) or _is_own(_caller()):
            return
        with contextlib.suppress(OSError):
            unread = self._earlier.first_unread(
                os.path.realpath(path) if follows_links else path,
                may_precede_load=not (removes or self._has_stepped),
            )
            if unread and not read_notes(os.open(os.environ[NOTES_VARIABLE], os.O_RDONLY)).resumes:
                self._record(CheckpointEvidence.UNREAD, unread)
                os._exit(1)  # the script could catch an exception, or save in a handler
            if unread:
                self._earlier = None

    def _on_lookup(self, target: object, paths: set[str]) -> None:
        if self._is_starting and len(paths) < _LOOKUPS_MAX:
            path = _absolute(target)
            counts = paths is self._listed or CHECKPOINT_NAME.match(os.path.basename(path))
            if counts and not _is_own(_caller()):
                paths.add(path)

    def _on_write(self, target: object) -> None:
        path = _absolute(target)
        folder, name = os.path.split(path)
        if not path or _NO_RESULT.search(path) or _is_own(_caller()):
            return
        temporary = os.path.dirname(self._temporary)
        if path == temporary or (path.startswith(self._temporary) and folder == temporary):
            return  # of the module `tempfile`, which passes `open` the folder and then a name
        in_checkpoint = bool(CHECKPOINT_NAME.match(os.path.basename(folder)))
        if CHECKPOINT_NAME.match(name):
            self._is_starting = False
            listed = {folder, os.path.dirname(folder)} if in_checkpoint else {folder}
            if path in self._looked_up or listed & self._listed:
                self._record(CheckpointEvidence.LOOKS_UP, path)
                self.work.on_checkpoint()
            if not self._names_checkpoint:  # a better example than a log file
                self._names_checkpoint = True
                self._recorded.discard(CheckpointEvidence.WRITES)
        self._record(CheckpointEvidence.WRITES, path)

    def _record(self, kind: CheckpointEvidence, text: str) -> None:
        if kind not in self._recorded:
            self._recorded.add(kind)
            self._write(kind, text)

    def _write(self, index: int, text: str) -> None:
        record = os.fsencode(text)[-_RECORD_BYTES:].ljust(_RECORD_BYTES, b"\0")
        with contextlib.suppress(OSError), open(self._path, "r+b", buffering=0) as file:
            os.pwrite(file.fileno(), record, index * _RECORD_BYTES)


def _caller() -> FrameType:
    """Return the innermost frame that is neither this module's nor the standard library's."""
    frame = sys._getframe(1)
    while frame.f_back is not None:
        module = str(frame.f_globals.get("__name__"))
        if module != __name__ and module.partition(".")[0] not in sys.stdlib_module_names:
            break
        frame = frame.f_back
    return frame


def _is_own(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith(_OWN_PACKAGES)


def _absolute(target: Any) -> str:
    """Return the path that an argument names; empty: it is a descriptor or a buffer."""
    try:
        return os.path.abspath(os.fsdecode(target))
    except TypeError, ValueError, OSError:
        return ""
