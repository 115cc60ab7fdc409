"""Record a rank's imports, up to the first that must not run before the script.

Only the outermost import of an installed module is examined, so that a start stays cheap.
"""

import os
import sys
import threading
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import FrameType

from outrider.base.redaction import redact
from outrider.launcher.imports import process_state
from outrider.launcher.imports.hooks import ImportObserver, with_packages
from outrider.launcher.imports.namespaces import Namespaces, namespace_of
from outrider.launcher.imports.own_code import OwnCode
from outrider.launcher.imports.record import SECRET_NAME, ImportRecord, ImportStep


class ImportRecorder(ImportObserver):
    """Follows the imports of the main thread.

    Args:
        report: the file of the rank's `ImportRecord`.
    """

    def __init__(self, own: OwnCode, report: str) -> None:
        self._own = own
        self._report = report
        self._owner: tuple[int, int] | None = (os.getpid(), threading.get_ident())
        #: The project's modules, and what the script has put into `sys.modules`.
        self._own_modules: set[str] = set()
        self._statement: tuple[FrameType, int, list[str]] | None = None
        self._own_line: tuple[str, int] | None = None
        self._step: ImportStep | None = None
        self._requested: set[str] = set()
        self._step_of: dict[str, int] = {}
        self._step_count = 0
        self._changed_by_script: set[str] = set()
        self._replaced: list[str] = []  # attributes, since the last step
        self._namespaces = Namespaces()
        self._note_state()

    def on_request(self, names: Sequence[str], caller: FrameType) -> None:
        if not self._is_followed():
            return
        if self._step is not None:
            self._requested.update(names)
        elif self._is_own(caller.f_globals.get("__name__")):
            self._statement = (caller, caller.f_lasti, list(names))

    def before_load(self, spec: ModuleSpec) -> None:
        if not self._is_followed():
            return
        if self._own.includes(spec) or self._is_own(type(spec.loader).__module__):
            self._own_modules.add(spec.name)
        elif self._step is None:
            self._step = self._begin_step(spec.name)
        elif spec.name.startswith("outrider."):  # the launcher's hooks, at the end of torch
            self._step.modules.append(spec.name)

    def after_load(self, spec: ModuleSpec, *, is_loaded: bool) -> None:
        step = self._step
        if step is None or spec.name != step.modules[0] or not self._is_followed():
            return
        self._step = None
        if not is_loaded:  # the script will try it again, so its effects count as the script's
            return
        state, size_bytes = self._state, self._size_bytes
        self._note_state()
        step.changes = process_state.changes(state, self._state)
        step.size_bytes = max(0, self._size_bytes - size_bytes)
        requested = {package for name in self._requested for package in with_packages(name)}
        step.needs = sorted({self._step_of[name] for name in requested & self._step_of.keys()})
        if reason := self._objection(step, requested):
            ImportRecord(end=f"{spec.name} {reason}").append_to(self._report)
            self._owner = None
            return
        ImportRecord(steps=[step]).append_to(self._report)
        self._step_of |= dict.fromkeys(self._namespaces.take_added(), self._step_count)
        self._step_count += 1
        self._replaced = []

    def _is_followed(self) -> bool:
        return self._owner == (os.getpid(), threading.get_ident())

    def _is_own(self, module: object) -> bool:
        return module == "__main__" or module in self._own_modules

    def _note_state(self) -> None:
        self._state = process_state.shared_state()
        self._variables = process_state.variables()
        self._native_variables = process_state.native_variables()
        self._path = list(sys.path)
        self._size_bytes = process_state.private_bytes()

    def _begin_step(self, module: str) -> ImportStep:
        """Return a step with what the script has done since the last one."""
        before, self._state = self._state, process_state.shared_state()
        self._changed_by_script.update(process_state.changes(before, self._state))
        self._size_bytes = process_state.private_bytes()
        self._requested = {module}
        for name, added in self._namespaces.take_added().items():
            spec = namespace_of(added).get("__spec__")
            if not isinstance(spec, ModuleSpec) or spec.name != name or self._own.includes(spec):
                self._own_modules.add(name)
        step = ImportStep(modules=[module], replaced=self._replaced_attributes())
        variables = process_state.variables()
        native = process_state.differences(self._native_variables, process_state.native_variables())
        step.hidden = [name for name, value in native.items() if variables.get(name) != value]
        for name, value in process_state.differences(self._variables, variables).items():
            if SECRET_NAME.search(name) or (value and redact(value) != value):
                step.hidden.append(name)
            else:
                step.variables[name] = value
        if sys.path != self._path:
            step.path = [folder for folder in sys.path if isinstance(folder, str)]
        if self._statement is not None and self._statement[0].f_lasti == self._statement[1]:
            step.statement = self._statement[2]
        return step

    def _replaced_attributes(self) -> list[str]:
        """Compare all modules, which takes milliseconds, once for each line of the project."""
        frame = sys._getframe()
        while frame.f_back is not None and not self._is_own(frame.f_globals.get("__name__")):
            frame = frame.f_back
        if (line := (frame.f_code.co_filename, frame.f_lineno)) != self._own_line:
            self._own_line = line
            self._replaced += [
                change.full_name
                for change in self._namespaces.take_replaced()
                if change.module not in self._own_modules and change.name != "__import__"
            ]
        return self._replaced

    def _objection(self, step: ImportStep, requested: set[str]) -> str:
        """Return why a standby must not repeat a step; empty: it may."""
        if process_state.GPU_MEMORY in step.changes:
            return "takes GPU memory"
        if own := requested & self._own_modules:
            return f"imports the project's {min(own)}"
        used = {*step.changes, *process_state.surroundings(step.modules[0])}
        if both := self._changed_by_script & used:
            return f"follows the script's change of {min(both)}"
        if process_state.FOLDER in step.changes:
            return f"changes {process_state.FOLDER}"
        return ""
