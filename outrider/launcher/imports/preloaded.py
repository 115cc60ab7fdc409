"""The modules that a standby has loaded, and the checks that its script may use them."""

import logging
import os
import sys
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from importlib.machinery import PathFinder
from types import FrameType

from outrider.launcher.imports import process_state
from outrider.launcher.imports.file_reads import Versions, first_changed
from outrider.launcher.imports.hooks import ImportObserver, with_packages
from outrider.launcher.imports.namespaces import Replacement
from outrider.launcher.imports.record import SECRET_NAME, ImportStep
from outrider.launcher.imports.variable_reads import is_scanned_for


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedStep:
    """An `ImportStep` as it ran in the standby.

    Attributes:
        libraries: the machine code that it has loaded.
        read: the variables that it has looked up; `before`: all variables at its beginning.
        scanned: the constants of its code that has gone through all variables.
        changes: the variables that it has set; `state_changes`: the parts of `shared_state`.
        patches: what it has replaced in other packages.
        filters: those of `warnings` after it, with None for earlier ones.
        removed_filters: earlier ones that it has removed.
        files: those that it has read or looked for.
        loggers: those that it has created.
        origins: top-level module -> where `sys.path` led for it.
        new_folders: what it has added to `sys.path`, with the positions.
    """

    modules: frozenset[str]
    recorded: ImportStep
    libraries: set[str]
    read: set[str]
    scanned: set[str]
    state_changes: list[str]
    before: dict[str, str]
    changes: dict[str, str | None]
    patches: list[Replacement]
    filters: list[object]
    removed_filters: list[object]
    files: Versions
    loggers: list[logging.Logger]
    origins: dict[str, str | None]
    new_folders: list[tuple[int, str]]

    @property
    def is_named(self) -> bool:
        """Whether a statement names it. Others, such as a lazy package's parts, give no sign."""
        names = self.recorded.statement
        return bool(names) and self.recorded.modules[0] in (*with_packages(names[0]), *names)

    @property
    def changes_filters(self) -> bool:
        """Whether it has added or removed filters of `warnings`."""
        return any(self.filters) or bool(self.removed_filters)

    def depends_on(self, variable: str) -> bool:
        """Return whether its Python code has looked for a variable."""
        return variable in self.read or is_scanned_for(variable, self.scanned)


class PreloadedImports(ImportObserver):
    """Lets a script's imports of preloaded modules have the effects that they would have had.

    Args:
        per_rank: the variables that the launcher sets, which the standby has checked.
        on_mismatch: called with a module that the script must not use, and the reason. It does not
            return.
        on_torch: called when the script has imported torch, if that is preloaded.
    """

    def __init__(
        self,
        steps: Sequence[LoadedStep],
        per_rank: Collection[str],
        on_mismatch: Callable[[str, str], None],
        on_torch: Callable[[], None],
    ) -> None:
        self._steps = steps
        self._step_of = {name: at for at, step in enumerate(steps) for name in step.modules}
        #: The names in an import statement -> the last step that it has led to.
        self._last_of = {tuple(step.recorded.statement): at for at, step in enumerate(steps)}
        self._per_rank = per_rank
        self._on_mismatch = on_mismatch
        self._on_torch = on_torch
        self._pending = set(range(len(steps)))
        self._state = process_state.shared_state()
        self._pid = os.getpid()
        self._lock = threading.RLock()

    @property
    def has_pending_effects(self) -> bool:
        """Whether a module that this rank has not imported yet would change something."""
        steps = (self._steps[index] for index in self._pending.copy())
        return any(
            step.changes or step.patches or step.new_folders or step.changes_filters
            for step in steps
        )

    def on_request(self, names: Sequence[str], caller: FrameType) -> None:
        wanted = {self._step_of.get(name, -1) for name in (*with_packages(names[0]), *names)}
        wanted.add(stated := self._last_of.get(tuple(names), -1))
        # In a fork, such as a data loader, the copy of the lock may be held.
        if self._pending.isdisjoint(wanted) or os.getpid() != self._pid:
            return
        with self._lock:
            indices = self._with_earlier(wanted & self._pending)
            self._pending.difference_update(indices)
            if stated in indices:
                self._check_state(self._steps[stated])
            self._reach(indices)
        if self._step_of.get("torch", -1) in indices:
            self._on_torch()

    def _with_earlier(self, wanted: set[int]) -> list[int]:
        """Return pending steps with those that they need, and those that have given no sign.

        Others stay pending: only a first start may import them.
        """
        steps = self._steps
        found = self._with_needed(wanted)
        for index in sorted(self._pending - found):
            if index < max(wanted, default=0) and not steps[index].is_named:
                top = self._step_of.get(steps[index].recorded.modules[0].partition(".")[0])
                if top == index or top in found or top not in self._pending:
                    found |= self._with_needed({index})
        return sorted(found)

    def _with_needed(self, indices: set[int]) -> set[int]:
        found: set[int] = set()
        while indices := (indices & self._pending) - found:
            found |= indices
            indices = {need for at in indices for need in self._steps[at].recorded.needs}
        return found

    def _check_state(self, step: LoadedStep) -> None:
        changed = process_state.changes(self._state, process_state.shared_state())
        module = step.recorded.modules[0]
        if both := {*step.state_changes, *process_state.surroundings(module)}.intersection(changed):
            self._on_mismatch(module, f"the script has changed {min(both)}")

    def _reach(self, indices: Sequence[int]) -> None:
        for index in indices:
            step = self._steps[index]
            last = self._steps[indices[-1]]
            if reason := self._mismatch(step, last):
                self._on_mismatch(step.recorded.modules[0], reason)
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
                    self._on_mismatch(
                        step.recorded.modules[0], f"{patch.full_name} was replaced before"
                    )
            for position, folder in step.new_folders:
                sys.path.insert(position, folder)
            if step.changes_filters:
                process_state.set_filters(step.filters, step.removed_filters)
            for log in step.loggers:  # `logging.config` disables those that exist
                log.disabled = False

    def _mismatch(self, step: LoadedStep, last: LoadedStep) -> str:
        """Return why a step would have run differently here; empty: it would not."""
        differing = [
            name
            for name, value in process_state.differences(
                step.before, process_state.variables()
            ).items()
            if name not in self._per_rank and value != last.before.get(name)
        ]
        read = filter(step.depends_on, differing)
        public = [name for name in differing if not SECRET_NAME.search(name)]
        if name := next(read, "") or process_state.named_in(step.libraries, public):
            return f"{name} has another value"
        if path := first_changed(step.files):
            return f"{path} has changed"
        for module, origin in step.origins.items():
            if origin_of(module, sys.path) != origin:
                return f"{module} is found in another place"
        return ""


def origin_of(module: str, path: Sequence[str]) -> str | None:
    """Return the file that a search path has for a top-level module; None: it has none."""
    spec = PathFinder.find_spec(module, list(path))
    return spec.origin if spec is not None else None
