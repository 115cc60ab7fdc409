"""Read the Python stacks of other processes with py-spy, without stopping them.

py-spy opens files whose paths the process chooses, so it never runs with more rights to files than
that process has. It keeps one capability, without which Yama refuses the read.
Source: py-spy 0.4 (`dump --nonblocking` only calls process_vm_readv); setpriv(1); prlimit(1).
"""

import contextlib
import os
import shutil
import subprocess
import sysconfig
import time
from collections.abc import Iterable
from itertools import batched
from typing import Final

import msgspec

from collectors.runtime.files import read_text
from collectors.runtime.pidfd import process_start_ticks
from outrider.base.system.linux import memory_file
from outrider.parsers.dumps.stacks import FRAMES_MAX, THREADS_MAX, Frame

#: The frames of one thread with their line numbers, the innermost first.
type Frames = list[tuple[Frame, int]]

AT_ONCE: Final = 16
OUTPUT_BYTES_MAX: Final = 4 << 20
_LIMITS: Final = ("prlimit", f"--fsize={OUTPUT_BYTES_MAX}", f"--data={256 << 20}", "--core=0")
_CAPABILITY: Final = ("--inh-caps=-all,+sys_ptrace", "--ambient-caps=+sys_ptrace", "--no-new-privs")


class _SpyFrame(msgspec.Struct):
    name: str
    filename: str
    line: int

    def as_frame(self) -> tuple[Frame, int]:
        """Return it as faulthandler would, which does not name a method's class."""
        return Frame(self.name.rpartition(".")[2][:200], self.filename[-400:]), self.line


class _SpyThread(msgspec.Struct):
    frames: list[_SpyFrame]
    os_thread_id: int | None = None
    thread_name: str | None = None


def read_threads(pids: Iterable[int], uid: int, seconds: float) -> dict[int, list[Frames]]:
    """Return the threads of a user's processes, the main one first.

    Those that cannot be read within `seconds`, or that are another user's, are left out.
    """
    deadline = time.monotonic() + seconds
    program = shutil.which("py-spy", path=sysconfig.get_path("scripts")) or shutil.which("py-spy")
    found = {}
    for batch in batched(pids if program else (), AT_ONCE, strict=False):
        with contextlib.ExitStack() as stack:
            started = []
            for pid in batch if time.monotonic() < deadline else ():
                with contextlib.suppress(OSError):
                    ticks = process_start_ticks(pid)
                    command = dump_command(str(program), pid, uid)
                    output = stack.enter_context(open(memory_file("stacks"), "rb"))
                    quiet = subprocess.DEVNULL
                    spy = subprocess.Popen(
                        command, stdin=quiet, stdout=output, stderr=quiet, cwd="/", env=_path()
                    )
                    stack.callback(spy.wait)
                    stack.callback(spy.kill)
                    started.append((pid, ticks, spy, output))
            for pid, ticks, spy, output in started:
                with contextlib.suppress(subprocess.TimeoutExpired, ValueError):
                    spy.wait(max(0.0, deadline - time.monotonic()))
                    threads = _threads(os.pread(output.fileno(), OUTPUT_BYTES_MAX, 0), pid)
                    if threads and process_start_ticks(pid) == ticks:
                        found[pid] = threads
    return found


def dump_command(program: str, pid: int, uid: int) -> list[str]:
    """Return the command that reads a process. Raises PermissionError if it is not this user's."""
    lines = (line.partition(":") for line in (read_text(f"/proc/{pid}/status") or "").split("\n"))
    status = {name: value.split() for name, _, value in lines}
    if set(status.get("Uid", ())) != {str(uid)}:
        raise PermissionError(f"process {pid} is not one of user {uid}")
    dump = [program, "dump", "--nonblocking", "--json", "--full-filenames", f"--pid={pid}"]
    if os.geteuid() != 0:
        return [*_LIMITS, *dump]
    gid = status["Gid"][0]
    user = [f"--reuid={uid}", f"--regid={gid}", f"--groups={','.join([gid, *status['Groups']])}"]
    # The root of a container would get all capabilities back at the start of a program.
    return [*_LIMITS, "setpriv", *user, "--securebits=+noroot", *_CAPABILITY, *dump]


def _path() -> dict[str, str]:
    """Return py-spy's environment. Its user must not get that of the agent."""
    return {"PATH": os.defpath}


def _threads(output: bytes, pid: int) -> list[Frames]:
    threads = msgspec.json.decode(output, type=list[_SpyThread])[::-1]  # it lists the oldest last
    threads.sort(key=lambda one: one.os_thread_id != pid and one.thread_name != "MainThread")
    return [
        [at.as_frame() for at in thread.frames[:FRAMES_MAX]]
        for thread in threads[:THREADS_MAX]
        if thread.frames
    ]
