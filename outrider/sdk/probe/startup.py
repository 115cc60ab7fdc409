"""Install the probe when Python starts, and its hooks when the script imports torch."""

import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from outrider.protocol import resume_trace
from outrider.sdk.probe.file_guard import FileGuard
from outrider.sdk.probe.rank_trace import rank_trace


def install() -> None:
    """Guard the user's files and record steps. The check's `sitecustomize` calls it."""
    if (folder := resume_trace.check_folder()) is None:
        return
    trace = rank_trace(folder)
    guard = FileGuard(trace)
    sys.addaudithook(guard.on_audit_event)

    def hook_torch() -> None:
        try:
            from outrider.sdk.probe.step_recorder import step_recorder

            guard.patch_torch()
            step_recorder(trace)
        except Exception as error:  # the script would exit, which counts against its resume
            trace.stop("refused", f"the check cannot load its probe into the script: {error!r}")

    _AfterImport("torch", hook_torch).install()
    _AfterImport("safetensors", guard.patch_safetensors).install()


class _AfterImport:
    """Calls a function once a package is loaded, whichever other finder loads it."""

    def __init__(self, name: str, function: Callable[[], None]) -> None:
        self._name = name
        self._function = function
        self._is_searching = False

    def install(self) -> None:
        if self._name in sys.modules:
            self._function()
        else:
            sys.meta_path.insert(0, self)
            sys.addaudithook(self._stay_first)

    def _stay_first(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Precede finders that were added later, such as that of `outrider run`."""
        if event == "import" and arguments[0] == self._name:
            sys.meta_path.sort(key=lambda finder: finder is not self)

    def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return None
        load = spec.loader.exec_module

        def load_and_call(module: ModuleType) -> None:
            load(module)
            self._function()

        spec.loader.exec_module = load_and_call  # type: ignore[method-assign]
        return spec
