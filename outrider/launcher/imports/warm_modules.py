"""The modules that a warm process has loaded, and the checks that a rank may use them."""

import os
import random
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder
from types import FrameType

from outrider.launcher.imports import process_state
from outrider.launcher.imports.hooks import with_packages
from outrider.launcher.imports.loggers import LoggerChanges, WarmLoggers
from outrider.launcher.imports.namespaces import Replacement
from outrider.launcher.imports.record import SECRET_NAME, ImportStep, digest_of
from outrider.launcher.imports.variable_reads import is_scanned_for
from outrider.launcher.imports.warning_filters import FilterChanges


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedStep:
    """An `ImportStep` as it ran in the warm process.

    Attributes:
        files, libraries: of its modules, and the machine code that it has loaded.
        read: the variables that it has looked up; `before`: all variables at its beginning.
        scanned: the constants of its code that has gone through all variables.
        draws: it has drawn numbers from `random`, which was not seeded.
        changes: the variables that it has set.
        patches: what it has replaced in other packages.
        filters, loggers: what it has done to the filters of `warnings`, and to named loggers.
        origins: top-level module -> where `sys.path` led for it.
        new_folders: what it has added to `sys.path`, with the positions.
    """

    modules: frozenset[str]
    recorded: ImportStep
    files: list[str]
    libraries: set[str]
    read: set[str]
    scanned: set[str]
    draws: bool
    before: dict[str, str]
    changes: dict[str, str | None]
    patches: list[Replacement]
    filters: FilterChanges
    loggers: LoggerChanges
    origins: dict[str, str | None]
    new_folders: list[tuple[int, str]]

    @property
    def is_named(self) -> bool:
        """Whether a statement names it. Others, such as a lazy package's parts, give no sign."""
        names = self.recorded.statement
        return bool(names) and self.recorded.modules[0] in (*with_packages(names[0]), *names)


class WarmModules:
    """What a warm process has loaded from a record.

    Args:
        sources: path -> digest of the project's files that the recorded rank has run.
        files: those that the imports have read.
        loggers: repeats what they have done to loggers.
    """

    def __init__(
        self,
        steps: Sequence[LoadedStep],
        sources: Mapping[str, str],
        files: Iterable[str],
        loggers: WarmLoggers,
    ) -> None:
        self.steps = steps
        self.loggers = loggers
        self.step_of = {name: at for at, step in enumerate(steps) for name in step.modules}
        #: The names in an import statement -> the last step that it has led to.
        self.last_of = {tuple(step.recorded.statement): at for at, step in enumerate(steps)}
        self._sources = sources
        self._versions = {path: _version(path) for path in files}

    def changed_file(self) -> str:
        """Return a file that is no longer as it was; empty: there is none. Before each attempt.

        The project's own code is run anew in any case, but an edit can change what precedes an
        import.
        """
        edited = (path for path, digest in self._sources.items() if digest_of(path) != digest)
        replaced = (path for path, version in self._versions.items() if _version(path) != version)
        return next(edited, "") or next(replaced, "")


class WarmImports:
    """Lets a rank's imports of warm modules have the effects that they would have had.

    Args:
        per_rank: the variables that the launcher sets for this rank; no warm module reads one.
        on_mismatch: called with a step's index and the reason, if the rank must not use that step.
            It does not return.
        on_torch: called when the script has imported torch, if that is warm.
    """

    def __init__(
        self,
        warm: WarmModules,
        per_rank: Collection[str],
        on_mismatch: Callable[[int, str], None],
        on_torch: Callable[[], None],
    ) -> None:
        self._warm = warm
        self._per_rank = per_rank
        self._on_mismatch = on_mismatch
        self._on_torch = on_torch
        self._pending = set(range(len(warm.steps)))
        #: The steps whose filters and loggers are not set yet. They include the pending ones.
        self._unconfigured = set(self._pending)
        self._unseeded = {process_state.RANDOM: random.getstate()}
        self._pid = os.getpid()
        self._lock = threading.RLock()

    @property
    def has_pending_effects(self) -> bool:
        """Whether a module that this rank has not imported yet would change something."""
        steps = (self._warm.steps[index] for index in self._unconfigured.copy())
        return any(
            step.changes or step.patches or step.new_folders or step.filters or step.loggers
            for step in steps
        )

    def on_request(self, names: Sequence[str], caller: FrameType) -> None:
        step_of = self._warm.step_of
        named = {step_of.get(name, -1) for name in (*with_packages(names[0]), *names)}
        wanted = {*named, self._warm.last_of.get(tuple(names), -1)}
        if self._unconfigured.isdisjoint(wanted):
            return
        if os.getpid() != self._pid:  # such as a data loader, whose copy of the lock may be held
            self._configure(named)
            return
        with self._lock:
            indices = self._with_earlier(wanted & self._pending)
            self._pending.difference_update(indices)
            self._reach(indices)
            # An importer may set filters of its own first, or import within `catch_warnings`.
            steps = self._warm.steps
            self._configure(named | {at for at in indices if not steps[at].recorded.importer})
        if step_of.get("torch", -1) in indices:
            self._on_torch()

    def before_load(self, spec: ModuleSpec) -> None:
        """Do nothing: this module is not warm."""

    def after_load(self, spec: ModuleSpec, *, is_loaded: bool) -> None:
        """Complete the steps that this module has reached without a sign."""
        if os.getpid() == self._pid:
            with self._lock:
                steps = self._warm.steps
                reached = self._unconfigured - self._pending
                self._configure({at for at in reached if steps[at].recorded.importer == spec.name})

    def _with_earlier(self, wanted: set[int]) -> list[int]:
        """Return pending steps with those that they need, and those that have given no sign.

        Others stay pending: only the recorded rank, or only a first start, may import them.
        """
        steps = self._warm.steps
        found = self._with_needed(wanted, self._pending)
        for index in sorted(self._pending - found):
            if index < max(wanted, default=0) and not steps[index].is_named:
                top = self._warm.step_of.get(steps[index].recorded.modules[0].partition(".")[0])
                if top == index or top in found or top not in self._pending:
                    found |= self._with_needed({index}, self._pending)
        return sorted(found)

    def _with_needed(self, indices: set[int], among: set[int]) -> set[int]:
        found: set[int] = set()
        while indices := (indices & among) - found:
            found |= indices
            indices = {need for at in indices for need in self._warm.steps[at].recorded.needs}
        return found

    def _configure(self, indices: set[int]) -> None:
        """Set the filters and loggers of steps, and of those that they need."""
        for index in sorted(self._with_needed(indices, self._unconfigured)):
            self._unconfigured.discard(index)
            self._warm.steps[index].filters.apply()
            self._warm.loggers.apply(self._warm.steps[index].loggers)

    def _reach(self, indices: Sequence[int]) -> None:
        for index in indices:
            step = self._warm.steps[index]
            last = self._warm.steps[indices[-1]]
            if reason := self._mismatch(step, last):
                self._on_mismatch(index, reason)
            # Unless the script has set the variable again before the last of these steps.
            process_state.set_variables(
                {
                    name: value
                    for name, value in step.changes.items()
                    if step is last or last.before.get(name) == value
                }
            )
            for patch in step.patches:
                if patch.namespace.get(patch.name) is patch.old:
                    patch.namespace[patch.name] = patch.new
                elif step is last:
                    self._on_mismatch(index, f"{patch.module}.{patch.name} was replaced before")
            for position, folder in step.new_folders:
                sys.path.insert(position, folder)

    def _mismatch(self, step: LoadedStep, last: LoadedStep) -> str:
        """Return why a step would have run differently here; empty: it would not."""
        differing = [
            name
            for name, value in process_state.differences(
                step.before, process_state.variables()
            ).items()
            if name not in self._per_rank and value != last.before.get(name)
        ]
        read = (
            name for name in differing if name in step.read or is_scanned_for(name, step.scanned)
        )
        public = [name for name in differing if not SECRET_NAME.search(name)]
        if name := next(read, "") or process_state.named_in(step.libraries, public):
            return f"{name} has another value"
        now = {process_state.RANDOM: random.getstate()}
        if step.draws and step is last and not process_state.has_only_drawn(self._unseeded, now):
            return "`random` has a seed"
        for module, origin in step.origins.items():
            if origin_of(module, sys.path) != origin:
                return f"{module} is found in another place"
        return ""


def origin_of(module: str, path: Sequence[str]) -> str | None:
    """Return the file that a search path has for a top-level module; None: it has none."""
    spec = PathFinder.find_spec(module, list(path))
    return spec.origin if spec is not None else None


def _version(path: str) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns
