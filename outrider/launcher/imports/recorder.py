"""Record which of a rank's imports another process can do in its place.

An installed module is left out if its import depends on the rank or on what the script has done
before, or changes something that the script uses. So is each module that imports one that is left
out, or one of the project's own. What a module that is left out imports is judged by itself.
"""

import contextlib
import os
import sys
import threading
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from inspect import CO_OPTIMIZED
from types import CodeType, FrameType

from outrider.launcher.imports import process_state
from outrider.launcher.imports.hooks import with_packages
from outrider.launcher.imports.loggers import logger_changes, logger_settings
from outrider.launcher.imports.namespaces import Namespaces, namespace_of
from outrider.launcher.imports.own_code import OwnCode
from outrider.launcher.imports.record import SECRET_NAME, ImportRecord, ImportStep
from outrider.launcher.imports.variable_reads import is_scanned_for, variable_reads


@dataclass(slots=True)
class _Load:
    """The execution of one module.

    Attributes:
        before, after: the variables when it began and ended.
        statement: as in `ImportStep`.
        needs: the names that it has imported.
        is_checked: its code was compared with what the script has replaced in other modules.
        has_scanned: it has gone through all variables.
    """

    name: str
    parent: "_Load | None"
    path: list[str]
    before: dict[str, str]
    after: dict[str, str]
    is_native: bool
    statement: list[str]
    needs: set[str] = field(default_factory=set)
    is_loaded: bool = False
    is_checked: bool = False
    has_scanned: bool = False


class ImportRecorder:
    """Follows the imports of the main thread, and appends to the record after each outermost one.

    Args:
        report: the file of the rank's `ImportRecord`.
        per_rank: the variables that differ between ranks or attempts.
    """

    def __init__(self, own: OwnCode, report: str, per_rank: Collection[str]) -> None:
        self._own = own
        self._report = report
        self._thread = threading.get_ident()
        self._pid = os.getpid()
        self._per_rank = frozenset(per_rank)
        #: Whether one of those has been read. What the script sets after that may vary as well.
        self._knows_rank = False
        self._varying: set[str] = set()
        self._left_out = {"__mp_main__"}
        self._reasons: dict[str, str] = {}
        self._stack: list[_Load] = []
        self._loads: list[_Load] = []  # within the outermost one, in the order of their beginnings
        #: Import statements of code that each rank runs: frame, instruction and names.
        self._statements: list[tuple[FrameType, int, list[str]]] = []
        self._step_of: dict[str, int] = {}
        self._step_count = 0
        self._state = process_state.shared_state()
        self._surroundings = process_state.surroundings()
        self._moved: list[str] = []  # those of them that the script has changed
        self._streams = process_state.streams()
        self._loggers = logger_settings()
        self._is_unseeded = True  # the generator of `random`
        self._raw_variables = dict(process_state.raw_variables())
        self._variables = self._recorded_variables = process_state.variables()
        self._native_variables = process_state.native_variables()
        self._recorded_path = list(sys.path)
        self._libraries: set[str] = set()
        self._files: set[str] | None = None
        self._namespaces = Namespaces()
        #: Module -> its attributes that were replaced while no module was being imported.
        self._replaced: dict[str, set[str]] = defaultdict(set)
        self._reads = contextlib.ExitStack()
        self._reads.enter_context(variable_reads(self._on_variable, self._on_scan))

    def close(self) -> None:
        """Stop following the variables."""
        self._reads.close()
        self._statements = []

    def on_request(self, names: Sequence[str], caller: FrameType) -> None:
        if not self._is_followed():
            return
        if (module := caller.f_globals.get("__name__")) == "__main__" or module in self._left_out:
            self._drop_finished_statements()
            self._statements.append((caller, caller.f_lasti, list(names)))
        if not self._stack:
            return
        load = self._stack[-1]
        load.needs.update(with_packages(names[0]), names)
        if not self._left_out.isdisjoint((*with_packages(names[0]), *names)):
            self._leave_out()
        if self._replaced and not load.is_checked and caller.f_code.co_name == "<module>":
            load.is_checked = True
            used = set(_names_at_import(caller.f_code))
            for module, attributes in self._replaced.items():
                if module.rpartition(".")[2] in used and (found := attributes & used):
                    self._leave_out(f"uses {module}.{min(found)}, which was changed before")

    def before_load(self, spec: ModuleSpec) -> None:
        if not self._is_followed():
            return
        if is_own := self._own.includes(spec):
            self._left_out.add(spec.name)
            if not self._stack:
                return
        self._check_state()
        if not self._stack:
            self._begin_outermost()
        self._drop_finished_statements()
        load = _Load(
            name=spec.name,
            parent=self._stack[-1] if self._stack else None,
            path=list(sys.path),
            before=self._variables,
            after=self._variables,
            is_native=isinstance(spec.loader, ExtensionFileLoader),
            statement=self._statements[-1][2] if self._statements else [],
            needs=set(with_packages(spec.name)),
        )
        self._stack.append(load)
        self._loads.append(load)
        loader = type(spec.loader).__module__
        if is_own or not self._left_out.isdisjoint((*load.needs, loader)) or loader == "__main__":
            self._leave_out()
        elif any(process_state.torch_defaults()):
            self._leave_out("follows a change of torch's default type or device")
        elif process_state.streams() != self._streams:
            self._leave_out("follows a change of sys.stdout or sys.stderr")
        elif self._moved:
            self._leave_out(f"follows a change of {self._moved[0]}")

    def after_load(self, spec: ModuleSpec, *, is_loaded: bool) -> None:
        if not self._stack or not self._is_followed():
            return
        self._check_state()
        load = self._stack[-1]
        load.after = self._variables
        load.is_loaded = is_loaded
        values = list(namespace_of(sys.modules.get(load.name)).values()) if load.has_scanned else []
        if any(type(value) is dict and "LOCAL_RANK" in value for value in values):
            self._knows_rank = True
            self._leave_out("keeps a copy of all variables")
        if len(self._stack) == 1:
            self._end_outermost()
        self._stack.pop()

    def _is_followed(self) -> bool:
        return threading.get_ident() == self._thread and os.getpid() == self._pid

    def _drop_finished_statements(self) -> None:
        self._statements = [entry for entry in self._statements if entry[0].f_lasti == entry[1]]

    def _leave_out(self, reason: str = "") -> None:
        """Leave out the module that is being executed, and those that are importing it."""
        if reason and self._stack[-1].name not in self._left_out:
            self._reasons[self._stack[-1].name] = reason
        self._left_out.update(load.name for load in self._stack)

    def _on_variable(self, name: str) -> None:
        if not self._is_followed():
            return
        self._check_variables()
        if name in self._per_rank or name in self._varying:
            self._knows_rank = True
            if self._stack:
                self._leave_out(f"reads {name}")

    def _on_scan(self, constants: set[str]) -> None:
        if not self._is_followed():
            return
        self._check_variables()
        if not self._stack:
            self._knows_rank = True
            return
        self._stack[-1].has_scanned = True
        for name in self._per_rank | self._varying:
            if is_scanned_for(name, constants):
                self._on_variable(name)

    def _check_variables(self) -> None:
        if self._raw_variables == process_state.raw_variables():
            return
        self._raw_variables = dict(process_state.raw_variables())
        before = self._variables
        self._variables = process_state.variables()
        if not self._stack or self._stack[-1].name in self._left_out:
            changed = process_state.differences(before, self._variables)
            self._varying.update(
                name for name in changed if self._knows_rank or SECRET_NAME.search(name)
            )

    def _check_state(self) -> None:
        """Attribute what has changed since the last call to the module that is being executed."""
        self._check_variables()
        before = self._state
        self._state = process_state.shared_state()
        for change in process_state.changes(before, self._state):
            if change == process_state.RANDOM:
                is_draw = process_state.has_only_drawn(before, self._state)
                if is_draw and self._is_unseeded:
                    continue  # no later number is any more or less random for it
                self._is_unseeded = False
            if self._stack:
                self._leave_out(change)

    def _begin_outermost(self) -> None:
        self._moved = process_state.changes(self._surroundings, process_state.surroundings())
        self._loggers = logger_settings()
        native = process_state.native_variables()
        for name, value in process_state.differences(self._native_variables, native).items():
            if self._variables.get(name) != value:  # set by `os.putenv`, or by native code
                self._varying.add(name)
        self._libraries = process_state.native_libraries() if self._varying else set()
        for change in self._namespaces.replaced():
            if change.name != "__import__":  # by `ImportHooks`
                self._replaced[change.module].add(change.name)
        for name, module in self._namespaces.added():
            spec = namespace_of(module).get("__spec__")
            if not isinstance(spec, ModuleSpec) or self._own.includes(spec):
                self._left_out.add(name)  # the script has put it into `sys.modules`
        # Other threads open files at any time. The warm process checks all imports again.
        self._files = None if self._knows_rank else process_state.open_files()

    def _end_outermost(self) -> None:
        opened = process_state.open_files() - self._files if self._files is not None else set()
        if threading.active_count() > 1:  # such as the one that connects to the agent
            opened = {name for name in opened if not name.startswith(("socket:", "/proc/"))}
        if opened:
            self._leave_out(f"keeps {min(opened)} open")
        if not self._moved:  # OpenMP may bind the thread that loads it
            self._surroundings = process_state.surroundings()
        if self._libraries:
            libraries = process_state.native_libraries() - self._libraries
            if name := process_state.named_in(libraries, self._varying):
                self._leave_out(f"loads native code that may read {name}")
                self._left_out.update(load.name for load in self._loads if load.is_native)
        self._leave_out_importers()
        left_out = [load.name for load in self._loads if load.name in self._left_out]
        record = ImportRecord(steps=self._steps(), left_out=left_out, reasons=self._reasons)
        record.logger_changes = [change.key for change in logger_changes(self._loggers).changes]
        record.append_to(self._report)
        self._loads = []
        self._reasons = {}
        self._native_variables = process_state.native_variables()
        self._namespaces.refresh()

    def _leave_out_importers(self) -> None:
        """Follow circular imports: a module may have ended before one that it needs is left out."""
        importers: dict[str, list[str]] = defaultdict(list)
        for load in self._loads:
            for name in load.needs:
                importers[name].append(load.name)
            if load.parent is not None:
                importers[load.name].append(load.parent.name)
        pending = [name for name in importers if name in self._left_out]
        while pending:
            found = set(importers[pending.pop()]) - self._left_out
            self._left_out |= found
            pending += found

    def _steps(self) -> list[ImportStep]:
        """Return a step for each load that is kept, unless it is part of another that is kept."""
        steps = []
        step_of: dict[int, ImportStep] = {}
        for load in self._loads:
            is_kept = load.is_loaded and load.name not in self._left_out
            is_kept &= load.name in sys.modules
            if (step := step_of.get(id(load.parent))) is not None:
                step_of[id(load)] = step
                if is_kept:
                    step.modules.append(load.name)
            elif is_kept:
                changed = process_state.differences(self._recorded_variables, load.before)
                hidden = self._per_rank | self._varying
                step = step_of[id(load)] = ImportStep(
                    modules=[load.name],
                    variables={name: changed[name] for name in changed if name not in hidden},
                    path=load.path if load.path != self._recorded_path else None,
                    statement=load.statement,
                    importer=load.parent.name if load.parent is not None else "",
                )
                steps.append(step)
                self._step_count += 1
                self._recorded_variables = load.after
                self._recorded_path = load.path
            else:
                continue
            index = self._step_count - 1
            self._step_of[load.name] = index
            needed = {self._step_of.get(name, index) for name in load.needs}
            step.needs.extend(sorted(needed.difference(step.needs, [index])))
        return steps


def _names_at_import(code: CodeType) -> Iterator[str]:
    """Yield the names in a module's code and in its classes, but not those in its functions."""
    for name in code.co_names:
        yield from name.split(".")
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and not constant.co_flags & CO_OPTIMIZED:
            yield from _names_at_import(constant)
