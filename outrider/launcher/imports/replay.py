"""Load modules in the warm process: those of a rank's record, or those that the user names."""

import contextlib
import importlib
import os
import sys
import threading
from collections.abc import Iterator
from typing import Any, Final

from outrider.launcher.imports import process_state
from outrider.launcher.imports.loggers import WarmLoggers, logger_changes, logger_settings
from outrider.launcher.imports.namespaces import Namespaces, Replacement
from outrider.launcher.imports.record import ImportRecord, ImportStep
from outrider.launcher.imports.variable_reads import variable_reads
from outrider.launcher.imports.warm_modules import LoadedStep, WarmModules, origin_of
from outrider.launcher.imports.warning_filters import filter_changes, filters_restored

#: What `--preload torch` loads. The first optimizer imports `torch._dynamo`.
TORCH: Final = (
    "torch",
    "torch.distributed",
    "torch.nn.parallel",
    "torch._dynamo",
    "outrider.sdk.automatic_steps",
)
#: A module that reads one of these when it is imported would take every rank for the first one.
RANK_NAMES: Final = frozenset({"RANK", "LOCAL_RANK"})
#: Packages that are known to do so. To find that out again would cost a second import of torch.
RANK_READERS: Final = ("lightning", "pytorch_lightning")
#: Files whose content says nothing about the code.
_VOLATILE: Final = ("/proc/", "/sys/", "/dev/")


class UnsafeStepError(Exception):
    """Ranks must not be forked from this process, because of what a step of the record has done."""

    def __init__(self, index: int, reason: str) -> None:
        super().__init__(reason)
        self.index = index


def load_named(modules: list[str]) -> tuple[list[str], str | None]:
    """Import modules one by one.

    Returns:
        Those that are loaded, and the first that must not be loaded before a fork.
    """
    loaded = []
    for name in modules:
        read: set[str] = set()
        # Whatever a module raises, the script that imports it shows to the user.
        with variable_reads(read.add, lambda _: None), contextlib.suppress(Exception, SystemExit):
            importlib.import_module(name)
            loaded.append(name)
        # Threads of native libraries are not counted: OpenBLAS starts its own again.
        has_device = any(
            path.startswith(process_state.DEVICES) for path in process_state.open_files()
        )
        if read & RANK_NAMES or has_device or threading.active_count() > 1:
            return loaded, name
    return loaded, None


def replay(record: ImportRecord) -> WarmModules:
    """Repeat a rank's imports, and undo what they have changed outside their packages.

    Raises:
        UnsafeStepError: a step has failed, or has done what the rank could not observe.
    """
    variables = process_state.variables()
    path = list(sys.path)
    left_out = set(record.left_out).difference(*(step.modules for step in record.steps))
    steps = []
    namespaces = Namespaces()
    with _files_read() as files, _without_output(), filters_restored():
        for index, step in enumerate(record.steps):
            try:
                steps.append(_load_step(step, left_out, namespaces))
            except (Exception, SystemExit) as error:
                raise UnsafeStepError(index, f"{step.modules[0]}: {error}") from None
            files.update(folder for folder in sys.path if folder.endswith("-packages"))
    process_state.set_variables(process_state.differences(process_state.variables(), variables))
    sys.path[:] = path
    for loaded in reversed(steps):
        for patch in loaded.patches:
            patch.namespace[patch.name] = patch.old
        files.update(loaded.files, loaded.libraries)
    loggers = WarmLoggers([loaded.loggers for loaded in steps], record.logger_changes)
    return WarmModules(steps, record.sources, files, loggers)


def _load_step(step: ImportStep, left_out: set[str], namespaces: Namespaces) -> LoadedStep:
    process_state.set_variables(step.variables)
    if step.path is not None:
        sys.path[:] = step.path
    path = list(sys.path)
    before = process_state.variables()
    known = set(sys.modules)
    libraries = process_state.native_libraries()
    files = process_state.open_files()
    threads = _native_threads()
    state = process_state.shared_state()
    loggers = logger_settings()
    read: set[str] = set()
    scanned: set[str] = set()
    with variable_reads(read.add, scanned.update), filter_changes() as filters:
        for name in step.modules:
            if name not in sys.modules:
                importlib.import_module(name)
    new = sys.modules.keys() - known
    specs = (getattr(sys.modules[name], "__spec__", None) for name in step.modules)
    after = process_state.shared_state()
    changes = process_state.changes(state, after)
    if draws := process_state.RANDOM in changes and process_state.has_only_drawn(state, after):
        changes.remove(process_state.RANDOM)
    objections = [
        *(f"reads {name}" for name in read & RANK_NAMES),
        *(f"imports {name}" for name in new & left_out),
        *(f"keeps {name} open" for name in process_state.open_files() - files),
        *changes,
    ]
    if _native_threads() > threads and _native_threads(after_fork=True):
        objections.append("starts native threads")
    if objections:
        raise RuntimeError(f"its import {objections[0]}")
    return LoadedStep(
        modules=frozenset({*new, *step.modules}),
        recorded=step,
        files=[spec.origin for spec in specs if spec is not None and spec.has_location],
        libraries=process_state.native_libraries() - libraries,
        read=read,
        scanned=scanned,
        draws=draws,
        before=before,
        changes=process_state.differences(before, process_state.variables()),
        patches=_patches(step, namespaces),
        filters=filters,
        loggers=logger_changes(loggers),
        origins={name: origin_of(name, path) for name in step.modules if "." not in name},
        new_folders=[(at, folder) for at, folder in enumerate(sys.path) if folder not in path],
    )


def _patches(step: ImportStep, namespaces: Namespaces) -> list[Replacement]:
    """Return the functions and classes that a step has replaced in other packages."""
    packages = {name.partition(".")[0] for name in step.modules}
    found = [
        change
        for change in namespaces.replaced()
        if callable(change.old)
        and callable(change.new)
        and change.module.partition(".")[0] not in packages
    ]
    namespaces.refresh()
    return found


def _native_threads(*, after_fork: bool = False) -> int:
    """Return the number of other threads that have no name of their own, such as OpenMP's.

    A child would wait for those for ever. Libraries that are prepared for a fork, like OpenBLAS,
    end theirs before it. Named ones, like that of jemalloc, do background work.
    """
    if after_fork:
        if not (child := os.fork()):
            os._exit(0)
        os.waitpid(child, 0)
    names = []
    for thread in (str(os.getpid()), *os.listdir("/proc/self/task")):
        with contextlib.suppress(OSError), open(f"/proc/self/task/{thread}/comm", "rb") as file:
            names.append(file.read())
    return names.count(names[0]) - 2


@contextlib.contextmanager
def _files_read() -> Iterator[set[str]]:
    """Collect the files that imports read beside their code, such as a library's settings."""
    paths: set[str] = set()
    is_active = True

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if is_active and event == "open" and isinstance(arguments[0], str | os.PathLike):
            path = os.path.abspath(os.fsdecode(arguments[0]))
            is_read = not arguments[2] & (os.O_WRONLY | os.O_RDWR)
            is_code = path.endswith(".pyc") or path.startswith(_VOLATILE)
            if is_read and not is_code and not os.path.isdir(path):
                paths.add(path)

    sys.addaudithook(audit)
    try:
        yield paths
    finally:
        is_active = False


@contextlib.contextmanager
def _without_output() -> Iterator[None]:
    """Drop what modules print: the ranks of the first attempt have shown it."""
    kept = {number: os.dup(number) for number in (1, 2)}
    with open(os.devnull, "wb") as nowhere:
        for number in kept:
            os.dup2(nowhere.fileno(), number)
    try:
        yield
    finally:
        for number, descriptor in kept.items():
            os.dup2(descriptor, number)
            os.close(descriptor)
