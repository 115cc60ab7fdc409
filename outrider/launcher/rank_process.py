"""What a rank's process does around its script.

Standard library only, because the script inherits all that is loaded here.
"""

import builtins
import contextlib
import gc
import importlib
import os
import runpy
import signal
import socket
import sys
import threading
import time
import types
from collections.abc import Iterator, Mapping
from typing import Any, Final, NoReturn

from outrider.base.system.linux import show_command_line
from outrider.launcher.checkpoint_use import CheckpointUse
from outrider.launcher.compile_caches import folders_in_use
from outrider.launcher.imports.hooks import IMPORT_SYSTEM, ImportHooks, ImportObserver
from outrider.launcher.imports.own_code import ImportAccount, OwnCode
from outrider.launcher.imports.preloaded import LoadedStep, PreloadedImports
from outrider.launcher.imports.record import ImportRecord
from outrider.launcher.imports.recorder import ImportRecorder
from outrider.launcher.rank_start import Preparation, RankStart
from outrider.model.timeout_order import SiteTimeouts, collective_warnings
from outrider.protocol.start_times import Mark, begin_marks, set_mark
from outrider.sdk import torch_patches

#: Asks a rank for its stack. A process without a handler ignores it, and no terminal sends it
#: to a rank, which is in a session of its own. The agent's signal is another one.
STACK_SIGNAL: Final = signal.SIGWINCH
#: How long a rank looks for the store of rank 0 before it leaves that to PyTorch, seconds.
STORE_SECONDS: Final = 2.0


def become_script(preparation: Preparation) -> None:
    """Give this process the script's `sys.argv`, `sys.path` and `__main__`, which is still empty.

    Libraries keep references to those when they are imported.
    """
    main = types.ModuleType("__main__")
    arguments = preparation.arguments
    path = os.path.join(os.getcwd(), arguments[0]) if preparation.kind == "script" else None
    main.__dict__.update(__builtins__=builtins, __file__=path)
    sys.modules["__main__"] = main
    sys.argv = list(arguments)
    sys.path.insert(0, preparation.folder)


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Collect no garbage in imports: their objects stay, and each collection would visit them."""
    gc.disable()
    yield
    gc.freeze()
    gc.enable()


class RankProcess:
    """Runs the script as `python SCRIPT ARGUMENTS` would.

    Args:
        preloaded: what this process has loaded from a record.
    """

    def __init__(
        self, preparation: Preparation, start: RankStart, preloaded: list[LoadedStep]
    ) -> None:
        self._preparation = preparation
        self._start = start
        self._preloaded = preloaded
        self._checkpoints = CheckpointUse(start.evidence, start.trained_t)
        self._until_first_step = contextlib.ExitStack()
        self._has_stepped = False

    def run(self) -> NoReturn:
        """Become the rank."""
        start = self._start
        kind = self._preparation.kind
        arguments = self._preparation.arguments
        show_command_line(["python", *(["-m"] if kind == "module" else []), *arguments])
        if kind == "command":
            _run_command(arguments)
        _report_stacks_from_the_start(start)
        for name in self._preparation.modules:
            with collector_paused():
                self._import_named(name)
        if "torch" in sys.modules and not any("torch" in step.modules for step in self._preloaded):
            self._watch_torch()
        self._checkpoints.install()
        self._follow_imports()
        try:
            _run_script(kind, arguments)
        except SystemExit:
            raise
        except BaseException as error:
            self._checkpoints.work.on_error(error)
            trace = _without_own_frames(error.__traceback__)
            sys.excepthook(type(error), error.with_traceback(trace), trace)
            sys.exit(130 if isinstance(error, KeyboardInterrupt) else 1)
        sys.exit(0)

    def _import_named(self, name: str) -> None:
        try:
            importlib.import_module(name)
        except (Exception, SystemExit) as error:  # the script may not need it
            if self._start.environment["RANK"] == "0":
                print(f"outrider: warning: --preload {name} raises {error!r}", file=sys.stderr)

    def _follow_imports(self) -> None:
        """Time the imports until the first step; record them, or check the preloaded ones."""
        start = self._start
        preparation = self._preparation
        package = preparation.arguments[0].partition(".")[0] if preparation.kind == "module" else ""
        own = OwnCode(preparation.folder, package)
        account = ImportAccount(own, start.report, self._watch_torch)
        begin_marks(lambda: account.spent_ns)
        set_mark(Mark.PROCESS)
        observers: list[ImportObserver] = [account]
        checks = None
        if self._preloaded:
            checks = PreloadedImports(
                self._preloaded, start.environment, self._on_mismatch, self._watch_torch
            )
            observers.append(checks)
        elif start.records:
            observers.append(ImportRecorder(own, start.report))
        hooks = ImportHooks(observers)
        hooks.install()

        @self._until_first_step.callback
        def stop() -> None:
            if checks is None or not checks.has_pending_effects:
                hooks.remove()

    def _on_mismatch(self, module: str, reason: str) -> NoReturn:
        """End this process, so that the job starts cold: a module cannot be unloaded."""
        ImportRecord(unfit=module).append_to(self._start.report)
        with contextlib.suppress(OSError):
            os.write(2, f"outrider: {module} was imported in advance, but {reason}\n".encode())
        os._exit(1)

    def _watch_torch(self) -> None:
        """Install the hooks in torch, as soon as the script has imported it."""
        start = self._start
        try:
            _connect_without_backoff(start.environment)
            self._checkpoints.install_in_torch()
            torch_patches.call_after(torch_patches.Patch.NEW_OPTIMIZER, self._on_optimizer)
            # torch keeps its wrapper in an attribute, which a method cannot have.
            hook = sys.modules["torch"]._disable_dynamo(lambda *_: self._on_step())
            sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(hook)
            if start.watch_steps:
                from outrider.sdk.automatic_steps import AutomaticSteps

                AutomaticSteps(self._on_step).install()
        except Exception as error:  # another version of torch must not stop the training
            print(f"outrider: steps are not watched: {error!r}", file=sys.stderr)

    def _on_optimizer(self, *_: Any) -> None:
        if not self._has_stepped:
            set_mark(Mark.OPTIMIZER)

    def _on_step(self, *_: Any) -> None:
        """Note a run of an optimizer. A script that fails before one is not restarted for ever."""
        set_mark(Mark.LAST_STEP)
        self._checkpoints.work.on_step()
        if self._has_stepped:
            return
        self._has_stepped = True
        self._until_first_step.close()
        ImportRecord(cache_folders=folders_in_use(), has_stepped=True).append_to(self._start.report)
        set_mark(Mark.FIRST_STEP)
        self._checkpoints.on_first_step()
        if self._start.timeouts is not None:
            _check_process_group(SiteTimeouts(**self._start.timeouts))


def _run_command(arguments: list[str]) -> NoReturn:
    try:
        os.execvp(arguments[0], arguments)  # noqa: S606 - the user's program
    except OSError as error:
        print(f"outrider: {arguments[0]}: {error.strerror}", file=sys.stderr, flush=True)
        os._exit(127 if isinstance(error, FileNotFoundError) else 126)


def _run_script(kind: str, arguments: list[str]) -> None:
    if kind == "module":
        runpy._run_module_as_main(arguments[0])  # type: ignore[attr-defined]  # `python -m`
        return
    namespace = sys.modules["__main__"].__dict__
    with open(namespace["__file__"], "rb") as file:
        code = compile(file.read(), namespace["__file__"], "exec", dont_inherit=True)
    exec(code, namespace)  # noqa: S102 - the user's script


def _without_own_frames(trace: types.TracebackType | None) -> types.TracebackType | None:
    """Return a traceback as the interpreter shows it: without this module and the import hooks."""
    kept = []
    while trace is not None:
        if trace.tb_frame.f_code.co_filename not in (__file__, IMPORT_SYSTEM):
            kept.append(trace)
        trace = trace.tb_next
    for entry in reversed(kept):
        entry.tb_next = trace
        trace = entry
    return trace


def _report_stacks_from_the_start(start: RankStart) -> None:
    """Let launcher and agent ask where this rank is: it may hang before it attaches."""
    from outrider.protocol.local_socket.rank import StackHello
    from outrider.sdk.watch.stack_reporter import report_stacks

    if start.stack:
        report_stacks(f"\0{start.stack}", threading.get_ident(), StackHello(), STACK_SIGNAL)
    if not start.watch_steps:
        return
    hello = StackHello(
        job=os.environ["OUTRIDER_JOB"],
        launch=os.environ.get("OUTRIDER_LAUNCH", ""),
        attempt=int(os.environ["OUTRIDER_ATTEMPT"]),
        rank=int(os.environ["RANK"]),
    )
    report_stacks(os.environ["OUTRIDER_AGENT"], threading.get_ident(), hello)


def _connect_without_backoff(variables: Mapping[str, str]) -> None:
    """Let a rank wait until rank 0 has opened the store before PyTorch connects to it.

    PyTorch pauses for about half a second after a refused connection, and ranks that start
    together nearly always meet one. torchrun has none, because its agent keeps the store.
    """
    rendezvous: Any = sys.modules.get("torch.distributed.rendezvous")
    create = getattr(rendezvous, "_create_c10d_store", None)
    if create is None or variables["RANK"] == "0":
        return
    master = (variables["MASTER_ADDR"], int(variables["MASTER_PORT"]))

    def create_when_open(*arguments: Any, **keywords: Any) -> Any:
        began = time.monotonic()
        while arguments[:2] == master and (waited := time.monotonic() - began) < STORE_SECONDS:
            with contextlib.suppress(OSError), socket.create_connection(master, STORE_SECONDS):
                break
            time.sleep(0.005 + waited / 10)
        return create(*arguments, **keywords)

    rendezvous._create_c10d_store = create_when_open


def _check_process_group(site: SiteTimeouts) -> None:
    """Warn if the collectives' time-out does not fit. Only a rank can read it, by private names."""
    with contextlib.suppress(AttributeError, RuntimeError, ValueError):
        distributed = sys.modules["torch"].distributed
        group = distributed.group.WORLD
        seconds = min(
            group._get_backend(device).options._timeout.total_seconds()
            for device in group._device_types
        )
        for text in collective_warnings(site, distributed.get_backend(), seconds):
            print(f"outrider: warning: {text}", file=sys.stderr)
