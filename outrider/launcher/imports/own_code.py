"""Tell a project's own modules from installed ones, and time the imports of the latter."""

import functools
import os
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import FrameType
from typing import Final

from outrider.launcher.imports.hooks import ImportObserver
from outrider.launcher.imports.record import ImportRecord, digest_of

_STANDARD: Final = os.path.dirname(os.__file__), sysconfig.get_path("platstdlib")


class OwnCode:
    """Decides what belongs to the project. A checkout does, also if it is installed as editable.

    Args:
        folder: that of the script.
        package: the one whose module is run with `-m`; empty: none.
    """

    def __init__(self, folder: str, package: str) -> None:
        self._folder = folder
        self._package = package

    def includes(self, spec: ModuleSpec) -> bool:
        """Return whether a module is the project's own."""
        top = spec.name.partition(".")[0]
        if top in (self._package, "outrider"):
            return top != "outrider"
        folders = spec.submodule_search_locations or ()
        location = next(iter(folders), spec.origin if spec.has_location else None)
        if location is None:
            return False
        root = location
        for _ in spec.name.split("."):
            root = os.path.dirname(root)
        if root == self._folder:
            return True
        is_in_site = "/site-packages/" in location or "/dist-packages/" in location
        return not (is_in_site or top == "torch" or _holds_libraries(root))


@functools.cache
def _holds_libraries(folder: str) -> bool:
    if any(f"{folder}/".startswith(f"{standard}/") for standard in _STANDARD):
        return True
    try:
        return any(name.endswith(".dist-info") for name in os.listdir(folder))
    except OSError:
        return False


class ImportAccount(ImportObserver):
    """Adds up the main thread's time in installed modules, and notes the project's own files.

    Args:
        report: the file of the rank's `ImportRecord`.
        on_torch: called when torch has been loaded.

    Attributes:
        spent_ns: the time so far. A module of the project may run the whole training.
    """

    def __init__(self, own: OwnCode, report: str, on_torch: Callable[[], None]) -> None:
        self._on_torch = on_torch
        self.spent_ns = 0
        self._own = own
        self._report = report
        self._noted: set[str] = set()
        self._main: str | None = None
        self._thread = threading.get_ident()
        self._outermost: ModuleSpec | None = None
        self._began_ns = 0

    def on_request(self, names: Sequence[str], caller: FrameType) -> None:
        if self._main is None:  # with `-m`, it is known after its packages are imported
            self._main = getattr(sys.modules["__main__"], "__file__", None)
            self._note(self._main)

    def before_load(self, spec: ModuleSpec) -> None:
        if self._own.includes(spec):
            self._note(spec.origin)
        elif self._outermost is None and threading.get_ident() == self._thread:
            self._outermost = spec
            self._began_ns = time.monotonic_ns()

    def after_load(self, spec: ModuleSpec, *, is_loaded: bool) -> None:
        if is_loaded and spec.name == "torch":
            self._on_torch()
        if spec is self._outermost:
            self._outermost = None
            self.spent_ns += time.monotonic_ns() - self._began_ns

    def _note(self, path: str | None) -> None:
        if path and path not in self._noted:
            self._noted.add(path)
            ImportRecord(sources={path: digest_of(path)}).append_to(self._report)
