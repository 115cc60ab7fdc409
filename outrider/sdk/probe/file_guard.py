"""See a script's writes before they happen: refuse those to the user's files, record checkpoints.

Python reports its own file operations as audit events. torch and safetensors write from native
code, so their writers are patched.
"""

import io
import itertools
import os
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from outrider.protocol.resume_trace import TraceEvent
from outrider.sdk import torch_patches
from outrider.sdk.probe.rank_trace import RankTrace
from outrider.sdk.torch_patches import Function, Patch

_CHECKPOINT_SUFFIXES: Final = frozenset(
    {".pt", ".pth", ".ckpt", ".pkl", ".pickle", ".npz", ".safetensors", ".distcp", ".metadata"}
)
_WRITES: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_REPLACES: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC


class FileGuard:
    """Follows the writes of one process."""

    def __init__(self, trace: RankTrace) -> None:
        self._trace = trace
        self._numbers = itertools.count()
        self._written: set[Path] = set()
        #: `is_busy`: the guard itself opens a file. `is_buffered`: `torch.save` has filled a
        #: buffer, so the next file is a checkpoint under any name, as in Lightning.
        self._thread = threading.local()

    def on_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Check an operation that Python is about to carry out. For any thread."""
        match event:
            case "open" if arguments[2] & _WRITES and not isinstance(arguments[0], int):
                self._before_open(_resolved(arguments[0]), arguments[2])
            case "os.truncate" if not isinstance(arguments[0], int):
                self._protect(_resolved(arguments[0]), affects_checkpoint=True)
            case "os.remove" | "os.rmdir":
                if os.path.lexists(path := _entry(*arguments)):
                    self._protect(path, affects_checkpoint=_is_checkpoint_name(path))
            case "os.mkdir" | "os.symlink" | "os.link":
                path = _entry(arguments[event != "os.mkdir"], arguments[-1])
                if not os.path.lexists(path):
                    self._protect(path, affects_checkpoint=False)
            case "shutil.rmtree":
                self._protect_checkpoints_in(_entry(*arguments))
            case "os.rename":
                source, target = _entry(*arguments[::2]), _entry(*arguments[1::2])
                self._protect_checkpoints_in(source)
                for path in (source, target):
                    self._protect(path, affects_checkpoint=_is_checkpoint_name(path))
                if _is_checkpoint_name(target) and source not in self._written:
                    self._record_write(target)

    def patch_torch(self) -> None:
        """Follow `torch.save`."""

        def wrap(plain: Function) -> Function:
            def open_writer(target: Any, *arguments: Any, **named: Any) -> Any:
                if isinstance(target, io.BytesIO):
                    self._thread.is_buffered = True
                elif isinstance(target, str | os.PathLike):
                    self._before_checkpoint(_resolved(target), _REPLACES)
                elif isinstance(name := getattr(target, "name", None), str | int):
                    path = _resolved(f"/proc/self/fd/{name}" if isinstance(name, int) else name)
                    if not _is_checkpoint_name(path):  # or it was recorded when it was opened
                        self._before_checkpoint(path)
                return plain(target, *arguments, **named)

            return open_writer

        torch_patches.install(Patch.SAVE_CHECK, wrap, again=True)

    def patch_safetensors(self) -> None:
        """Follow safetensors, whose newer versions write to a temporary file first."""

        def wrap(plain: Function) -> Function:
            def serialize(tensors: Any, filename: Any, *arguments: Any, **named: Any) -> Any:
                self._before_checkpoint(_resolved(filename))
                return plain(tensors, filename, *arguments, **named)

            return serialize

        torch_patches.install(Patch.SAFETENSORS_CHECK, wrap, again=True)

    def _before_open(self, path: Path, flags: int) -> None:
        is_buffered = vars(self._thread).pop("is_buffered", False)
        if path.parent == self._trace.folder or getattr(self._thread, "is_busy", False):
            return
        if not flags & os.O_APPEND and (is_buffered or _is_checkpoint_name(path)):
            self._before_checkpoint(path, flags)
        else:
            self._protect(path, affects_checkpoint=False)

    def _before_checkpoint(self, path: Path, flags: int | None = None) -> None:
        self._protect(path, affects_checkpoint=True)
        self._record_write(path, flags)

    def _record_write(self, path: Path, flags: int | None = None) -> None:
        """Record a file of a checkpoint. If the plan says so, open it with `flags`, and stop."""
        trace = self._trace
        if trace.uses_sdk or not path.is_relative_to(trace.folder) or not trace.has_begun:
            return
        self._written.add(path)
        if (trace.rank, next(self._numbers)) == tuple(trace.plan.interrupt):
            if flags is not None:
                self._thread.is_busy = True
                os.close(os.open(path, flags, 0o666))
            trace.stop("interrupted", str(path))
        trains = trace.training_thread == (os.getpid(), threading.get_ident())
        trace.record(TraceEvent("write" if trains else "background write", text=str(path)))

    def _protect_checkpoints_in(self, top: Path) -> None:
        """Stop before a folder with a checkpoint is moved, or loses its first file of any name."""
        if top.is_symlink() or _is_below(top, [self._trace.folder, *self._trace.plan.allowed]):
            return
        for folder, _, names in os.walk(top):
            for path in (Path(folder, name) for name in names):
                if _is_checkpoint_name(path) and self._is_old(path):
                    self._protect(path, affects_checkpoint=True)

    def _protect(self, path: Path, *, affects_checkpoint: bool) -> None:
        """Stop the process if it may not change this path."""
        trace = self._trace
        if _is_below(path, [trace.folder, *trace.plan.allowed]) or "__pycache__" in path.parts:
            return
        if str(path).startswith("/memfd:"):  # a file in memory, opened through /proc
            return
        if _is_below(path, trace.plan.caches) and not (affects_checkpoint and trace.has_begun):
            return
        # The SDK's snapshots are in the check's folder, so new files do not disturb the check.
        if trace.look_for_sdk() and not (affects_checkpoint and self._is_old(path)):
            if trace.plan.ends_at_sdk:
                trace.stop("attached")
            return
        trace.stop(
            "refused",
            f"the script was stopped before it changed {path}: give it {{scratch}} as its output "
            "folder, or name a relative path with --output, or a cache with --allow-write",
        )

    def _is_old(self, path: Path) -> bool:
        return path.exists() and path.stat().st_mtime < self._trace.plan.began_t


def _is_checkpoint_name(path: Path) -> bool:
    return any(f".{part}" in _CHECKPOINT_SUFFIXES for part in path.name.split(".")[1:])


def _is_below(path: Path, folders: Iterable[str | Path]) -> bool:
    return any(map(path.is_relative_to, folders))


def _resolved(name: Any) -> Path:
    return Path(os.path.realpath(os.fsdecode(name)))


def _entry(name: Any, descriptor: int | None) -> Path:
    """Return the real path of a directory entry, which may itself be a link."""
    base = "" if descriptor is None or descriptor < 0 else f"/proc/self/fd/{descriptor}"
    path = Path(base, os.fsdecode(name))
    return _resolved(path.parent) / path.name
