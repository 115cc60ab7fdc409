"""Parse stack dumps of py-spy and faulthandler, and kernel text, in sections.

A section begins with `==> NODE rank R pid P state S <==`. A file without sections is one process
after another, each with py-spy's `Process PID:` or faulthandler's first thread at its start.
Sources: py-spy 0.3 and 0.4 (`py-spy dump`, with and without native frames), CPython's faulthandler.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

#: Bounds on frames of a thread, threads of a process, lines of a kernel section, and processes: far
#: above real dumps.
FRAMES_MAX: Final = 256
THREADS_MAX: Final = 512
KERNEL_LINES_MAX: Final = 20_000
PROCESSES_MAX: Final = 200_000
LINE_CHARS_MAX: Final = 2000


class Frame(NamedTuple):
    """One frame of a stack; `file` may be a library for native frames."""

    function: str
    file: str


@dataclass(slots=True)
class Thread:
    """One thread; `frames` begins with the innermost.

    `flags` are py-spy's: idle, active, gil, gc.
    """

    name: str
    flags: frozenset[str]
    frames: list[Frame] = field(default_factory=list)


@dataclass(slots=True)
class ProcessStack:
    """One process; `line` is where it begins, from 1.

    `state` is the kernel's letter (R S D T Z ..) if the section has it.
    """

    line: int
    node: str | None = None
    rank: int | None = None
    pid: int | None = None
    state: str | None = None
    threads: list[Thread] = field(default_factory=list)
    text: str = ""

    @property
    def main(self) -> Thread | None:
        """Return the main thread.

        Without a thread named so, it is the one whose id is the process's, else the last:
        faulthandler prints the main thread last.
        """
        for thread in self.threads:
            if thread.name in ("MainThread", str(self.pid)):
                return thread
        return self.threads[-1] if self.threads else None


@dataclass(slots=True)
class KernelSection:
    """Kernel text of one node, with line numbers from 1."""

    node: str | None
    lines: list[tuple[int, str]] = field(default_factory=list)


@dataclass(slots=True)
class StackDump:
    """All sections of a file."""

    processes: list[ProcessStack] = field(default_factory=list)
    kernels: list[KernelSection] = field(default_factory=list)


_SECTION: Final = re.compile(
    r"==> (?P<node>\S{1,253}) (?:(?P<kernel>kernel)|rank (?P<rank>\d{1,7}|\?)"
    r"(?: pid (?P<pid>\d{1,9}|\?))?(?: state (?P<state>\w\S{0,3}|\?))?)[^<]{0,60}<=="
)
_PROCESS: Final = re.compile(r"Process (?P<pid>\d{1,9}): (?P<command>.{0,400})")
_THREAD: Final = re.compile(
    r"Thread (?:0x)?(?P<id>[0-9a-fA-F]{1,18})(?: \((?P<flags>[\w+ ]{1,40})\))?"
    r'(?:: "(?P<name>[^"]{0,120})")?\s*$'
)
_FAULT_THREAD: Final = re.compile(
    r"(?P<current>Current thread|Thread) 0x(?P<id>[0-9a-fA-F]{1,18})"
    r"(?: \[(?P<name>[^\]]{0,60})\])? \(most recent call first\):"
)
_FRAME: Final = re.compile(
    r"\s{2,8}(?P<function>\S.{0,300}?) \((?P<file>[^()]{1,400}?)(?::\d{1,7})?\)\s*$"
)
_FAULT_FRAME: Final = re.compile(
    r'\s{2}File "(?P<file>[^"]{1,400})", line (?P<line>\d{1,7}|\?\?\?) in (?P<function>.{1,200})'
)


def read_frames(lines: Iterable[str]) -> list[tuple[Frame, int]]:
    """Return the frames in faulthandler's lines of one thread, each with its line number."""
    return [
        (Frame(match["function"].strip(), match["file"]), _number(match["line"]) or 0)
        for line in lines
        if (match := _FAULT_FRAME.match(line))
    ]


def parse_stacks(lines: Iterable[str]) -> StackDump:
    """Parse the lines of a stack dump."""
    dump = StackDump()
    process: ProcessStack | None = None
    kernel: KernelSection | None = None
    for number, whole in enumerate(lines, 1):
        line = whole[:LINE_CHARS_MAX]
        if match := _SECTION.match(line):
            process = kernel = None
            if match["kernel"]:
                kernel = KernelSection(match["node"])
                dump.kernels.append(kernel)
            elif len(dump.processes) < PROCESSES_MAX:
                process = ProcessStack(
                    line=number,
                    node=match["node"],
                    rank=_number(match["rank"]),
                    pid=_number(match["pid"]),
                    state=_state(match["state"]),
                    text=line,
                )
                dump.processes.append(process)
        elif kernel is not None:
            if len(kernel.lines) < KERNEL_LINES_MAX and line.strip():
                kernel.lines.append((number, line))
        else:
            process = _process_line(dump, process, line, number)
    return dump


def _process_line(
    dump: StackDump, process: ProcessStack | None, line: str, number: int
) -> ProcessStack | None:
    """Parse one line of a process's text; return the process that it belongs to.

    A line may begin a new process if the file has no sections.
    """
    if match := _PROCESS.match(line):
        if process is None or process.threads or (process.pid not in (None, int(match["pid"]))):
            process = ProcessStack(line=number, pid=int(match["pid"]), text=line)
            dump.processes.append(process)
        else:
            process.pid = int(match["pid"])
        return process
    if match := _FAULT_THREAD.match(line) or _THREAD.match(line):
        if process is None:
            process = ProcessStack(line=number, text=line)
            dump.processes.append(process)
        if len(process.threads) < THREADS_MAX:
            groups = match.groupdict()
            flags = frozenset(re.split(r"[+ ]", groups.get("flags") or "")) - {""}
            name = groups.get("name") or (groups["id"] if "current" not in groups else "")
            process.threads.append(Thread(name, flags))
        return process
    if (
        process is not None
        and process.threads
        and (match := _FAULT_FRAME.match(line) or _FRAME.match(line))
    ):
        frames = process.threads[-1].frames
        if len(frames) < FRAMES_MAX:
            frames.append(Frame(match["function"].strip(), match["file"]))
    return process


def _number(text: str | None) -> int | None:
    return int(text) if text and text.isdecimal() else None


def _state(text: str | None) -> str | None:
    return text[0].upper() if text and text != "?" else None
