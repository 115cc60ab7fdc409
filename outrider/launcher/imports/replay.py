"""Repeat a rank's imports in its standby, and note what each depends on."""

import contextlib
import importlib
import os
import posix
import sys
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator
from inspect import CO_OPTIMIZED
from types import CodeType
from typing import Any, Final, NoReturn

from outrider.launcher.imports import process_state
from outrider.launcher.imports.file_reads import FileReads, Versions, version
from outrider.launcher.imports.namespaces import Namespaces, Replacement, namespace_of
from outrider.launcher.imports.preloaded import LoadedStep, origin_of
from outrider.launcher.imports.record import SECRET_NAME, ImportStep
from outrider.launcher.imports.variable_reads import is_scanned_for, variable_reads

_FILE_EVENTS: Final = frozenset({"open", "os.stat", "os.listdir", "os.scandir", "os.mkdir"})


class _NeverIssuedWarning(Warning):
    """Its filter stands for those of the script, so that a reset shows even if there are none."""


class Replay:
    """Loads steps one after the other.

    Args:
        unknown: the variables whose values are known only at the start.
        give_up: called with the index of a step that must not run in advance, and the reason.

    Attributes:
        steps: those that are loaded.
        files: their modules and native libraries.
    """

    def __init__(self, unknown: Collection[str], give_up: Callable[[int, str], NoReturn]) -> None:
        self.steps: list[LoadedStep] = []
        self.files: Versions = {}
        self._file_reads = FileReads()
        self._unknown = set(unknown)
        self._give_up = give_up
        self._namespaces = Namespaces()
        self._hidden: set[str] = set()
        self._replaced_by_imports: set[str] = set()
        self._replaced_by_script: dict[str, set[str]] = {}  # full name -> its words
        self._read: set[str] = set()
        self._scanned: set[str] = set()
        self._loading_pid = 0
        self._before_module: Callable[[], None] = lambda: None
        sys.addaudithook(self._audit)

    def load_named(self, steps: Iterable[ImportStep]) -> None:
        """Import the modules of `--preload`, whose effects precede the script."""
        for step in steps:
            self.steps.append(self.load(step))
        del self._namespaces

    def load_recorded(self, steps: Iterable[ImportStep], before_module: Callable[[], None]) -> None:
        """Repeat imports, and take back the effects that `PreloadedImports` puts in their place."""
        self._before_module = before_module
        variables = process_state.variables()
        path = list(sys.path)
        filters = list(warnings.filters)
        for step in steps:
            self._set_conditions(step)
            warnings.simplefilter("ignore", _NeverIssuedWarning, append=True)
            loaded = self.load(step)
            if other := set(loaded.state_changes).difference(step.changes):
                self._object(f"changes {min(other)} only if it precedes the script")
            self.steps.append(loaded)
        self.files |= {f"{at}/": version(f"{at}/") for at in sys.path if at.endswith("-packages")}
        process_state.set_filters(filters)
        process_state.set_variables(process_state.differences(process_state.variables(), variables))
        sys.path[:] = path
        for loaded in reversed(self.steps):
            for patch in loaded.patches:
                patch.namespace[patch.name] = patch.old
        del self._namespaces  # an audit hook cannot be removed, and would keep the copies

    def _set_conditions(self, step: ImportStep) -> None:
        process_state.set_variables(step.variables)
        if step.path is not None:
            sys.path[:] = step.path
        self._unknown.update(step.hidden)
        self._hidden.update(name for name in step.hidden if not SECRET_NAME.search(name))
        for name in set(step.replaced) - self._replaced_by_imports:
            self._replaced_by_script[name] = set(name.split("."))

    def load(self, step: ImportStep) -> LoadedStep:
        """Import a step, and leave its effects in place."""
        path = list(sys.path)
        before = process_state.variables()
        libraries = process_state.native_libraries()
        state = process_state.shared_state()
        loggers = set(process_state.loggers())
        filters = {id(item): item for item in warnings.filters}  # one that is set again is new
        self._read = set()
        self._scanned = set()
        self._loading_pid = os.getpid()
        try:
            with variable_reads(self._on_read, self._on_scan), self._file_reads.observed() as files:
                for name in step.modules:
                    importlib.import_module(name)
        except (Exception, SystemExit) as error:
            self._object(f"raises {error!r}")
        self._loading_pid = 0
        added = self._namespaces.take_added()
        loaded = LoadedStep(
            modules=frozenset({*added, *step.modules}),
            recorded=step,
            libraries=process_state.native_libraries() - libraries,
            read=self._read,
            scanned=self._scanned,
            before=before,
            changes=process_state.differences(before, process_state.variables()),
            state_changes=process_state.changes(state, process_state.shared_state()),
            patches=self._patches(added),
            files=files,
            filters=[None if id(item) in filters else item for item in warnings.filters],
            removed_filters=[item for item in filters.values() if item not in warnings.filters],
            loggers=[log for log in set(process_state.loggers()) - loggers if not log.disabled],
            origins={name: origin_of(name, path) for name in added if "." not in name},
            new_folders=[(at, folder) for at, folder in enumerate(sys.path) if folder not in path],
        )
        self._check(loaded, [namespace_of(module) for module in added.values()])
        return loaded

    def _check(self, step: LoadedStep, namespaces: list[dict[str, object]]) -> None:
        if process_state.GPU_MEMORY in step.state_changes:
            self._object("takes GPU memory")
        if name := process_state.named_in(step.libraries, self._hidden):
            self._object(f"loads native code that may read {name}")
        self.files |= {path: version(path) for path in step.libraries}
        for namespace in namespaces:
            if isinstance(file := namespace.get("__file__"), str):
                self.files[file] = version(file)
            values = list(namespace.values()) if step.scanned else ()
            if any(type(value) is dict and "OUTRIDER_LAUNCHER" in value for value in values):
                self._object("keeps a copy of all variables")

    def _patches(self, modules: Iterable[str]) -> list[Replacement]:
        """Return the functions and classes that new modules have replaced in other packages."""
        packages = {name.partition(".")[0] for name in modules}
        replaced = self._namespaces.take_replaced()
        self._replaced_by_imports.update(change.full_name for change in replaced)
        return [
            change
            for change in replaced
            if callable(change.old)
            and callable(change.new)
            and change.module.partition(".")[0] not in packages
        ]

    def _object(self, reason: str) -> NoReturn:
        self._loading_pid = 0
        self._give_up(len(self.steps), reason)

    def _on_read(self, name: str) -> None:
        self._read.add(name)
        if name in self._unknown and self._loading_pid == os.getpid():
            self._object(f"reads {name}")

    def _on_scan(self, constants: set[str]) -> None:
        self._scanned |= constants
        for name in self._unknown:
            if is_scanned_for(name, constants):
                self._on_read(name)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._loading_pid or self._loading_pid != os.getpid():
            return
        if event == "exec" and isinstance(arguments[0], CodeType):
            self._before_module()
            self._on_code(arguments[0])
        elif event in _FILE_EVENTS:
            flags = arguments[2] if event == "open" else 0
            with contextlib.suppress(OSError, ValueError, TypeError):  # a descriptor has no path
                path = os.path.abspath(os.fsdecode(arguments[0] or "."))
                caller = sys._getframe(1).f_globals.get("__name__", "")
                self._file_reads.on_event(event, path, flags, caller)
                if flags & os.O_TRUNC and posix.stat(path).st_size:  # the running rank may use it
                    self._object(f"overwrites {path}")

    def _on_code(self, code: CodeType) -> None:
        if self._replaced_by_script:
            # The folders are the packages that a relative import does not name.
            used = {*_names_at_import(code), *code.co_filename.split("/"), "builtins"}
            for name, words in self._replaced_by_script.items():
                if words <= used:
                    self._object(f"uses {name}, which the script has replaced")


def _names_at_import(code: CodeType) -> Iterator[str]:
    """Yield the names in a module's code and in its classes, but not those in its functions."""
    for name in code.co_names:
        yield from name.split(".")
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and not constant.co_flags & CO_OPTIMIZED:
            yield from _names_at_import(constant)
