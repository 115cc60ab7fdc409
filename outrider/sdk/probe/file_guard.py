"""See a script's writes before they happen: refuse those to the user's files, record the others.

Python reports its own file operations as audit events. torch and safetensors write from native
code, so their writers are patched.
"""

import os
import sys
import threading
import traceback
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from outrider.protocol.resume_trace import TraceEvent, has_tensors
from outrider.sdk import torch_patches
from outrider.sdk.probe.rank_trace import RankTrace
from outrider.sdk.torch_patches import Function, Patch

#: They may have forked the script, by other calls in each start.
_STARTERS: Final = ("outrider.launcher", "outrider.cli.check_resume")
_WRITES: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_REPLACES: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC


class FileGuard:
    """Follows the writes of one process."""

    def __init__(self, trace: RankTrace) -> None:
        self._trace = trace
        #: `is_busy`: the guard itself opens a file.
        self._thread = threading.local()

    def on_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Check an operation that Python is about to carry out. For any thread."""
        match event:
            case "open" if arguments[2] & _WRITES and not isinstance(arguments[0], int):
                self._before_open(_resolved(arguments[0]), arguments[2])
            case "os.truncate" if not isinstance(arguments[0], int):
                self._protect(_resolved(arguments[0]), destroys=True)
            case "os.remove" | "os.rmdir" | "shutil.rmtree":
                if os.path.lexists(path := _entry(*arguments)):
                    self._protect(path, destroys=True)
            case "os.mkdir" | "os.symlink" | "os.link":
                path = _entry(arguments[event != "os.mkdir"], arguments[-1])
                if not os.path.lexists(path):
                    self._protect(path)
            case "os.rename":
                source, target = _entry(*arguments[::2]), _entry(*arguments[1::2])
                self._protect(source, destroys=True)
                self._protect(target, destroys=True)
                if self._is_recorded(target):
                    self._trace.record(TraceEvent("move", text=str(target), source=str(source)))

    def patch_torch(self) -> None:
        """Follow `torch.save`."""

        def wrap(plain: Function) -> Function:
            def open_writer(target: Any, *arguments: Any, **named: Any) -> Any:
                if isinstance(target, str | os.PathLike):
                    self._before_tensors(_resolved(target), _REPLACES)
                elif isinstance(name := getattr(target, "name", None), str) and os.path.isfile(
                    name
                ):
                    self._protect(_resolved(name), writes_tensors=True)
                return plain(target, *arguments, **named)

            return open_writer

        torch_patches.install(Patch.SAVE_CHECK, wrap, again=True)

    def patch_safetensors(self) -> None:
        """Follow safetensors, whose newer versions write to a temporary file first."""

        def wrap(plain: Function) -> Function:
            def serialize(tensors: Any, filename: Any, *arguments: Any, **named: Any) -> Any:
                self._before_tensors(_resolved(filename))
                return plain(tensors, filename, *arguments, **named)

            return serialize

        torch_patches.install(Patch.SAFETENSORS_CHECK, wrap, again=True)

    def _before_open(self, path: Path, flags: int) -> None:
        if path.parent == self._trace.folder or getattr(self._thread, "is_busy", False):
            return
        self._protect(path, destroys=bool(flags & os.O_TRUNC))
        if not flags & os.O_APPEND and not path.is_dir():
            self._record_write(path, flags)

    def _before_tensors(self, path: Path, flags: int | None = None) -> None:
        self._protect(path, writes_tensors=True)
        self._record_write(path, flags)

    def _is_recorded(self, path: Path) -> bool:
        trace = self._trace
        return not trace.uses_sdk and path.is_relative_to(trace.folder) and trace.has_begun

    def _record_write(self, path: Path, flags: int | None) -> None:
        """Record a file. If the plan says so, open it with `flags`, and stop."""
        trace = self._trace
        if not self._is_recorded(path):
            return
        site = _call_site()
        number = trace.count_write(site)
        if (trace.rank, site, number) == tuple(trace.plan.interrupt):
            if flags is not None:
                self._thread.is_busy = True
                os.close(os.open(path, flags, 0o666))
            trace.stop("interrupted", str(path))
        trains = trace.training_thread == (os.getpid(), threading.get_ident())
        event = TraceEvent("write" if trains else "background write", text=str(path))
        trace.record(event._replace(site=site, number=number))

    def _protect(self, path: Path, *, destroys: bool = False, writes_tensors: bool = False) -> None:
        """Stop the process if it may not change this path."""
        trace = self._trace
        if _is_below(path, [trace.folder, *trace.plan.allowed]) or "__pycache__" in path.parts:
            return
        if str(path).startswith("/memfd:"):  # a file in memory, opened through /proc
            return
        if _is_below(path, trace.plan.caches) and not (
            trace.has_begun and (writes_tensors or (destroys and self._has_old_tensors(path)))
        ):
            return
        trace.stop(
            "refused",
            f"the script was stopped before it changed {path}: give it {{scratch}} as its output "
            "folder, or name a relative path with --output, or allow it with --allow-write",
        )

    def _has_old_tensors(self, top: Path) -> bool:
        """Return whether a file or folder in a cache may be a checkpoint of the user's."""
        return any(
            has_tensors(path) and path.stat().st_mtime < self._trace.plan.began_t
            for path in (top.rglob("*") if top.is_dir() else [top])
        )


def _call_site() -> int:
    """Return a checksum of the running lines, from the script's entry on."""
    lines = []
    for frame, line in traceback.walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).startswith(_STARTERS):
            break
        lines.append((frame.f_code.co_name, line))
    return zlib.crc32(repr(lines).encode()) or 1


def _is_below(path: Path, folders: Iterable[str | Path]) -> bool:
    return any(map(path.is_relative_to, folders))


def _resolved(name: Any) -> Path:
    return Path(os.path.realpath(os.fsdecode(name)))


def _entry(name: Any, descriptor: int | None) -> Path:
    """Return the real path of a directory entry, which may itself be a link."""
    base = "" if descriptor is None or descriptor < 0 else f"/proc/self/fd/{descriptor}"
    path = Path(base, os.fsdecode(name))
    return _resolved(path.parent) / path.name
