"""The launcher's fork server: a warm process that has imported torch and forks the ranks.

Importing torch takes seconds; forking takes milliseconds. The launcher starts this process as
`PROGRAM FD MODULES LEFT_OUT SCRIPT_FOLDER`, and both sides send JSON objects, one per
line, over the socket with that descriptor:

- to here: `{"start": {..}}` (see `RankStart`), `{"kill": SIGNAL}` for all ranks;
- from here: `{"ready": {"modules", "left_out", "seconds"}}`, `{"started": {"local_rank", "pid"}}`,
  `{"exit": {"local_rank", "code", "trained"}}`.

It never touches a GPU: a context that is opened before a fork is unusable in the child. A module
that opens a device, starts a thread or reads the rank when it is imported is left to the ranks.
This module needs the standard library only, because a rank inherits all that is loaded here.
"""

import atexit
import builtins
import contextlib
import faulthandler
import gc
import importlib
import json
import math
import mmap
import os
import random
import runpy
import select
import signal
import socket
import sys
import threading
import time
import types
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any, Final, NoReturn

from outrider.launcher.checkpoint_use import CheckpointUse
from outrider.system.linux import die_with_parent, show_command_line
from outrider.timeout_order import SiteTimeouts, collective_warnings

#: This program. `-P`: the current folder hides no module. `-u`: unbuffered, as under torchrun.
PROGRAM: Final = (sys.executable, "-u", "-P", "-m", "outrider.launcher.fork_server")
#: Slurm signals every process of a step. The ranks would die with this one, before they saved.
IGNORED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
#: Asks a rank for its stack. A process without a handler ignores it, and no terminal sends it
#: to a rank, which is in a session of its own. The agent's signal is another one.
STACK_SIGNAL: Final = signal.SIGWINCH
#: How often the children of a command that was asked to end are checked, seconds.
CHILDREN_SECONDS: Final = 0.05
#: How long the launcher may take to pass on a SIGTERM that has already ended a command, seconds.
SIGTERM_SECONDS: Final = 2.0
#: Longest accepted line; an environment may have hundreds of kilobytes.
LINE_BYTES_MAX: Final = 8 << 20
#: A rank that lived longer did not fail at its start, seconds.
START_SECONDS: Final = 60.0
#: How long a rank looks for the store of rank 0 before it leaves that to PyTorch, seconds.
STORE_SECONDS: Final = 2.0
#: A module that reads one of these when it is imported would take every rank for the first one.
RANK_NAMES: Final = frozenset({"RANK", "LOCAL_RANK"})
#: Packages that are known to do so. To find that out again would cost a second import of torch.
RANK_READERS: Final = ("lightning", "pytorch_lightning")
#: Devices of GPUs and other accelerators, which must not be open before a fork.
DEVICES: Final = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/accel", "/dev/habanalabs")
_TERMINATED: Final = (-signal.SIGTERM, 128 + signal.SIGTERM)


@dataclass(frozen=True, slots=True, kw_only=True)
class RankStart:
    """One rank to start.

    Attributes:
        arguments: the script (or, with `kind` `module`, the module's name; with `command`, any
            program) and its arguments.
        environment: variables that the rank has besides the launcher's.
        output, errors: files that its output is appended to; empty: the launcher's own.
        watch_steps: report the steps of a script that does not use the SDK.
        timeouts: the fields of `SiteTimeouts`, for the one rank that checks its process group.
        evidence: file that records its use of checkpoints; empty: that is not observed.
        stack: file that its stack is appended to on `STACK_SIGNAL`; empty: none.
        stepped: file that is touched after its steps; empty: none.
    """

    local_rank: int
    kind: str
    arguments: list[str]
    environment: dict[str, str] = field(default_factory=dict)
    output: str = ""
    errors: str = ""
    watch_steps: bool = False
    timeouts: Any = None
    evidence: str = ""
    stack: str = ""
    stepped: str = ""


@dataclass(slots=True)
class ForkedRank:
    """A rank whose end is not reported yet.

    Attributes:
        code: its exit status; None while it runs.
        children_until: until when the children of a command that was asked to end are waited for.
            A shell ends at once, while the trainer below it still saves. Monotonic seconds.
    """

    start: RankStart
    began_t: float
    code: int | None = None
    children_until: float = -math.inf


class ForkServer:
    """The loop of the warm process.

    Args:
        control: the socket to the launcher.
        step_flags: memory shared with all ranks: one byte for each, set when it finished a step.
    """

    def __init__(self, control: socket.socket, step_flags: mmap.mmap) -> None:
        self._control = control
        self._step_flags = step_flags
        self._buffer = b""
        self._ranks: dict[int, ForkedRank] = {}  # by pid
        self._wake_read, wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)

    def run(self) -> RankStart | None:
        """Serve until the launcher is gone. In a forked rank, return what it has to run."""
        while True:
            ending = any(rank.children_until > -math.inf for rank in self._ranks.values())
            seconds = CHILDREN_SECONDS if ending else None
            select.select([self._control.fileno(), self._wake_read], [], [], seconds)
            with contextlib.suppress(BlockingIOError):
                os.read(self._wake_read, 4096)
            self._reap()
            chunk = self._receive()
            if chunk is None:
                continue
            if not chunk:
                self._signal_all(signal.SIGKILL)
                return None
            self._buffer += chunk
            *lines, self._buffer = self._buffer.split(b"\n")
            for line in filter(None, lines):
                message = json.loads(line)
                if "kill" in message:
                    self._signal_all(message["kill"])
                    self._reap()
                elif (start := self._start(RankStart(**message["start"]))) is not None:
                    return start

    def _receive(self) -> bytes | None:
        """Return what has arrived; empty: the launcher is gone; None: nothing."""
        try:
            chunk = self._control.recv(1 << 16, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return None
        except OSError:
            return b""
        return b"" if len(self._buffer) > LINE_BYTES_MAX else chunk

    def _send(self, message: Mapping[str, object]) -> None:
        with contextlib.suppress(OSError):  # the next receive notices that the launcher is gone
            self._control.sendall(json.dumps(message).encode() + b"\n")

    def _start(self, start: RankStart) -> RankStart | None:
        """Fork a rank. Return `start` in the child."""
        parent = os.getpid()
        self._step_flags[start.local_rank] = 0
        # Blocked, they wait for the child's handlers; ignored, they would be lost.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, IGNORED_SIGNALS)
        pid = os.fork()
        if pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            self._ranks[pid] = ForkedRank(start, time.monotonic())
            self._send({"started": {"local_rank": start.local_rank, "pid": pid}})
            return None
        die_with_parent(parent)
        os.setsid()  # so that its own children can be ended with it
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, *IGNORED_SIGNALS):
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        self._control.close()
        return start

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if rank := self._ranks.get(ended[0]):
                    rank.code = os.waitstatus_to_exitcode(ended[1])
                    # Slurm signals the command itself, possibly before the launcher.
                    if rank.start.kind == "command" and rank.code in _TERMINATED:
                        soon = time.monotonic() + SIGTERM_SECONDS
                        rank.children_until = max(rank.children_until, soon)
        for pid, rank in list(self._ranks.items()):
            waits = time.monotonic() < rank.children_until
            if rank.code is None or (waits and _signal_group(pid, 0)):
                continue
            del self._ranks[pid]
            _signal_group(pid, signal.SIGKILL)  # data loaders and other children of the rank
            local_rank = rank.start.local_rank
            trained = (
                self._step_flags[local_rank] > 0 or time.monotonic() - rank.began_t > START_SECONDS
            )
            self._send({"exit": {"local_rank": local_rank, "code": rank.code, "trained": trained}})

    def _signal_all(self, number: int) -> None:
        """Signal every rank. SIGKILL and SIGINT reach its children, SIGTERM those of a command."""
        for pid, rank in self._ranks.items():
            ends_command = (
                number in (signal.SIGTERM, signal.SIGINT) and rank.start.kind == "command"
            )
            if ends_command or number in (signal.SIGKILL, signal.SIGINT):
                rank.children_until = math.inf if ends_command else -math.inf
                if _signal_group(pid, number):  # just after the fork it has no group of its own
                    continue
            if rank.code is None:
                os.kill(pid, number)


def _signal_group(leader: int, number: int) -> bool:
    """Signal a process group; return whether it exists."""
    try:
        os.killpg(leader, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


# --- loading ---


def preload(modules: list[str]) -> tuple[list[str], str | None]:
    """Import modules one by one.

    Returns:
        Those that are loaded, and the first that must not be loaded before a fork.
    """
    loaded = []
    for name in modules:
        # Whatever a module raises, the script that imports it shows to the user.
        with _variables_read() as read, contextlib.suppress(Exception, SystemExit):
            importlib.import_module(name)
            loaded.append(name)
        if read & RANK_NAMES or not _may_fork():
            return loaded, name
    return loaded, None


@contextlib.contextmanager
def _variables_read() -> Iterator[set[str]]:
    """Collect the names of the environment's variables that are looked up."""
    names: set[str] = set()
    encode = os.environ.encodekey

    def record(name: str) -> str:
        names.add(name)
        return encode(name)

    os.environ.encodekey = record
    try:
        yield names
    finally:
        os.environ.encodekey = encode


def _may_fork() -> bool:
    """Return whether a child of this process would work: no device is open, no thread runs.

    Threads of native libraries are not counted: OpenBLAS and OpenMP start theirs again.
    """
    if threading.active_count() > 1:
        return False
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{number}").startswith(DEVICES):
                return False
    return True


def _load(modules: list[str], left_out: list[str]) -> list[str]:
    """Load modules; if one prevents forks, start this process again without it."""
    loaded, unsafe = preload([name for name in modules if not _is_part_of(name, left_out)])
    if unsafe is not None:
        package = unsafe.partition(".")[0]
        unsafe = unsafe if package in loaded[:-1] else package  # its other modules import it, too
        arguments = [*sys.argv[1:3], ",".join([*left_out, unsafe]), *sys.argv[4:]]
        os.execv(sys.executable, [*PROGRAM, *arguments])  # noqa: S606 - this program again
    return loaded


def _is_part_of(module: str, packages: list[str]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


# --- a rank ---


def run_rank(start: RankStart, step_flags: mmap.mmap) -> NoReturn:
    """Become a rank: run the script as `python SCRIPT ARGUMENTS` would."""
    for path, number in ((start.output, 1), (start.errors, 2)):
        if path:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
            os.dup2(descriptor, number)
            os.close(descriptor)
    os.environ.update(start.environment)
    show_command_line(["python", *(["-m"] if start.kind == "module" else []), *start.arguments])
    if start.kind == "command":
        try:
            os.execvp(start.arguments[0], start.arguments)  # noqa: S606 - the user's program
        except OSError as error:
            print(f"outrider: {start.arguments[0]}: {error.strerror}", file=sys.stderr, flush=True)
            os._exit(127 if isinstance(error, FileNotFoundError) else 126)
    if start.stack:
        descriptor = os.open(start.stack, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        faulthandler.register(STACK_SIGNAL, descriptor, all_threads=False)
    if start.watch_steps:
        _report_stacks_from_the_start()
    checkpoints = CheckpointUse(start.evidence) if start.evidence else None
    _reseed()
    _connect_without_backoff()
    _AfterTorch(lambda: _watch_steps(step_flags, start, checkpoints)).install()
    if checkpoints is not None:
        checkpoints.install()
    try:
        _run_script(start.kind, start.arguments)
    except SystemExit:
        raise
    except BaseException as error:
        # Without the frames of this module, as the interpreter shows it.
        trace = error.__traceback__
        while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
            trace = trace.tb_next
        sys.excepthook(type(error), error.with_traceback(trace), trace)
        sys.exit(130 if isinstance(error, KeyboardInterrupt) else 1)
    sys.exit(0)


def _run_script(kind: str, arguments: list[str]) -> None:
    main = types.ModuleType("__main__")
    main.__dict__.update(__builtins__=builtins, __file__=None, __cached__=None)
    sys.modules["__main__"] = main
    sys.argv = list(arguments)
    if kind == "module":
        runpy._run_module_as_main(arguments[0])  # type: ignore[attr-defined]  # `python -m`
        return
    path = os.path.join(os.getcwd(), arguments[0])
    main.__file__ = path
    with open(path, "rb") as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, main.__dict__)  # noqa: S102 - the user's script


def _report_stacks_from_the_start() -> None:
    """Let the agent ask where this rank is, so that one that hangs before it attaches is named."""
    from outrider.sdk.watch.stack_reporter import report_stacks

    report_stacks(
        os.environ["OUTRIDER_AGENT"],
        threading.get_ident(),
        job=os.environ["OUTRIDER_JOB"],
        launch=os.environ.get("OUTRIDER_LAUNCH", ""),
        attempt=int(os.environ["OUTRIDER_ATTEMPT"]),
        rank=int(os.environ["RANK"]),
    )


def _connect_without_backoff() -> None:
    """Let a rank wait until rank 0 has opened the store before PyTorch connects to it.

    PyTorch pauses for about half a second after a refused connection, and ranks that are forked
    together nearly always meet one. torchrun has none, because its agent keeps the store.
    """
    rendezvous: Any = sys.modules.get("torch.distributed.rendezvous")
    create = getattr(rendezvous, "_create_c10d_store", None)
    if create is None or os.environ.get("RANK") == "0":
        return
    master = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))

    def create_when_open(*arguments: Any, **keywords: Any) -> Any:
        began = time.monotonic()
        while arguments[:2] == master and (waited := time.monotonic() - began) < STORE_SECONDS:
            with contextlib.suppress(OSError), socket.create_connection(master, STORE_SECONDS):
                break
            time.sleep(0.005 + waited / 10)
        return create(*arguments, **keywords)

    rendezvous._create_c10d_store = create_when_open


def _reseed() -> None:
    """Give the rank random numbers of its own, as a new interpreter has them."""
    random.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()  # of the CPU; a GPU's is made when it opens


def _watch_steps(
    step_flags: mmap.mmap, start: RankStart, checkpoints: CheckpointUse | None
) -> None:
    """Record the first run of an optimizer in shared memory; report every step if requested.

    A script that fails before its first step is not restarted for ever.
    """

    def on_step(*_: Any) -> None:
        if not step_flags[start.local_rank]:
            step_flags[start.local_rank] = 1
            if checkpoints is not None:
                checkpoints.on_first_step()
            if start.timeouts is not None:
                _check_process_group(SiteTimeouts(**start.timeouts))

    if checkpoints is not None:
        checkpoints.install_in_torch()
    if start.stepped:
        _touch_after_steps(start.stepped)
    if start.watch_steps:
        from outrider.sdk.automatic_steps import AutomaticSteps

        AutomaticSteps(on_step).install()
    else:
        hook = sys.modules["torch"]._disable_dynamo(on_step)
        sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(hook)


def _touch_after_steps(path: str) -> None:
    """Let a file's time be that of the last run of an optimizer, to within a second."""
    due_t = 0.0

    def touch(*_: Any) -> None:
        nonlocal due_t
        if (now := time.monotonic()) >= due_t:
            due_t = now + 1.0
            with contextlib.suppress(OSError), open(path, "ab") as file:
                os.utime(file.fileno())

    hook = sys.modules["torch"]._disable_dynamo(touch)
    sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(hook)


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


class _AfterTorch:
    """Calls a function as soon as torch is loaded: now, or when the script imports it."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def install(self) -> None:
        if "torch" in sys.modules:
            self._call()
        else:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "torch" else None
        if spec is None or spec.loader is None:
            return None
        load = spec.loader.exec_module

        def load_and_call(module: types.ModuleType) -> None:
            load(module)
            sys.meta_path.remove(self)
            self._call()

        spec.loader.exec_module = load_and_call  # type: ignore[method-assign]
        return spec

    def _call(self) -> None:
        try:
            self._function()
        except Exception as error:  # another version of torch must not stop the training
            print(f"outrider: steps are not watched: {error!r}", file=sys.stderr)


def main() -> None:
    """Load the modules, then fork ranks until the launcher is gone."""
    began = time.monotonic()
    die_with_parent(os.getppid())
    for number in IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    sys.path.insert(0, sys.argv[4])
    control = socket.socket(fileno=int(sys.argv[1]))
    os.set_inheritable(control.fileno(), True)  # for a start without an unsafe module
    left_out = [name for name in sys.argv[3].split(",") if name]
    modules = [name for name in sys.argv[2].split(",") if name]
    packages = {name.partition(".")[0] for name in modules}
    left_out += [name for name in RANK_READERS if name in packages and name not in left_out]
    gc.disable()  # imports make objects that stay, and each collection would visit them again
    loaded = _load(modules, left_out)
    os.set_inheritable(control.fileno(), False)
    # The collector would write to memory that is shared with the ranks. To run it once before would
    # take a third of a second after torch's import, and free 1 % of the objects.
    gc.freeze()
    gc.enable()
    seconds = round(time.monotonic() - began, 3)
    ready = {"ready": {"modules": loaded, "left_out": left_out, "seconds": seconds}}
    try:
        control.sendall(json.dumps(ready).encode() + b"\n")
    except ConnectionError:
        return  # the launcher has given up meanwhile, and logs why
    step_flags = mmap.mmap(-1, mmap.PAGESIZE)
    # From here the closed socket shows the launcher's end, and the ranks' children are ended too.
    die_with_parent(os.getppid(), 0)
    start = ForkServer(control, step_flags).run()
    if start is not None:
        run_rank(start, step_flags)
    # Modules may remove their temporary files; to take torch apart would cost half a second.
    atexit._run_exitfuncs()
    os._exit(0)


if __name__ == "__main__":
    main()
