"""Observe which files and folders Python code depends on, also those that do not exist."""

import contextlib
import os
import posix
import stat
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

#: Path -> its `version`. A path that ends with a slash stands for the names in a folder.
Versions = dict[str, object]
_VOLATILE: Final = ("/proc/", "/sys/", "/dev/fd/", "/dev/std")
#: They search `sys.path`, whose first folder usually gets the script's output too.
_PACKAGE_FINDERS: Final = ("importlib", "_frozen_importlib", "pkg_resources", "pkgutil")


def version(path: str) -> object:
    """Return a value that changes with a file, or with a folder's names; None: there is none."""
    try:
        if path.endswith("/"):
            return set(os.listdir(path))
        found = posix.stat(path)
    except OSError, ValueError:
        return None
    return found.st_ino, stat.S_ISREG(found.st_mode) and (found.st_size, found.st_mtime_ns)


def first_changed(files: Versions) -> str:
    """Return a path that has another version now; empty: none has."""
    return next((path for path, known in files.items() if version(path) != known), "")


class FileReads:
    """Notes each path as it is at the first look, except those that the code itself creates."""

    def __init__(self) -> None:
        self._files: Versions = {}
        self._ignored: tuple[str, ...] = _VOLATILE

    @contextlib.contextmanager
    def observed(self) -> Iterator[Versions]:
        """Yield the paths of a block, in which the functions that raise no audit event do."""
        self._files = {}
        plain = {name: getattr(os, name) for name in ("stat", "lstat", "access", "readlink")}
        own = {name: _audited(function) for name, function in plain.items()}
        vars(os).update(own)
        try:
            yield self._files
        finally:
            vars(os).update({name: plain[name] for name in own if vars(os)[name] is own[name]})

    def on_event(self, event: str, path: str, flags: int, caller: str) -> None:
        """Note an audit event of the module `caller`. `flags`: those of `open`."""
        is_listed = event in ("os.listdir", "os.scandir")
        is_search = is_listed and caller.startswith((*_PACKAGE_FINDERS, __name__))
        if is_search or ".pyc" in os.path.basename(path) or f"{path}/".startswith(self._ignored):
            return
        if (event == "os.mkdir" or flags & os.O_CREAT) and version(path) is None:
            self._ignored += (f"{path}/",)
            self._files.pop(path, None)
        elif not flags & (os.O_WRONLY | os.O_TRUNC):
            path += "/" * is_listed
            if path not in self._files:
                self._files[path] = version(path)


def _audited(function: Callable[..., object]) -> Callable[..., object]:
    def call(path: Any, *arguments: Any, **named: Any) -> object:
        sys.audit("os.stat", path)
        return function(path, *arguments, **named)

    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        functions.update([call] if function in functions else [])
    return call
