"""Give values that a resume loses other contents, and report what the script does with them.

A number becomes a much larger `TracedNumber`, and is tested when all code that reads its name has
run. A generator gets another seed, and only data loaders may draw from it. The command compares the
training, which shows the uses that native code hides.
"""

import ast
import contextlib
import functools
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import CodeType
from typing import Any, Final

import torch

from outrider.protocol.resume_trace import EventKind, TraceEvent
from outrider.sdk.probe.live_state import DEFAULT_GENERATOR, is_own, is_own_module
from outrider.sdk.probe.rank_trace import RankTrace
from outrider.sdk.probe.traced_number import TracedNumber
from outrider.sdk.state.script_objects import script_frames

_MEMBER: Final = re.compile(r"\.(\w+)|\[('[^']*'|\d+)\]")
#: An id of `sys.monitoring` that PEP 669 assigns to no kind of tool.
_TOOL: Final = 4


class Variations:
    """Varies the values that the plan names. For the training thread."""

    def __init__(self, trace: RankTrace) -> None:
        self._trace = trace
        self._reported: set[tuple[EventKind, str]] = set()
        self._lines_run: set[tuple[str, int]] = set()
        #: The lines that read the name of a varied number.
        self._reading: set[tuple[str, int]] = set()
        #: By name: a generator from which only the seeds of loaders were drawn.
        self._twins: dict[str, torch.Generator] = {}
        if trace.plan.varied:
            sys.monitoring.use_tool_id(_TOOL, "outrider")
            sys.monitoring.register_callback(_TOOL, sys.monitoring.events.LINE, self._on_line)
            sys.monitoring.set_events(_TOOL, sys.monitoring.events.LINE)

    def _on_line(self, code: CodeType, line: int) -> object:
        self._lines_run.add((code.co_filename, line))
        if (code.co_filename, line) not in self._reading:
            return sys.monitoring.DISABLE
        self.vary(in_step=False)  # the script may have assigned one again, as a loop does
        return None

    def on_loader_seed(self, seed: int) -> None:
        """Note the seed that a loader has drawn for the workers of a pass."""
        for name, twin in self._twins.items():
            drawn = twin.clone_state()
            if torch.empty((), dtype=torch.int64, device="cpu").random_(generator=drawn) == seed:
                self._twins[name] = drawn
                self._report("varied", name)

    def vary(self, *, in_step: bool = True) -> None:
        """Vary the values, in each step. One that is out of reach stays untested."""
        for name in self._trace.plan.varied:
            with contextlib.suppress(LookupError, TypeError, AttributeError, OSError, SyntaxError):
                generator = (
                    torch.default_generator if name == DEFAULT_GENERATOR else self._vary(name)
                )
                if in_step and type(generator) is torch.Generator:
                    self._vary_generator(name, generator)

    def _vary(self, name: str) -> object:
        """Replace a value if it is a plain number, and return it."""
        variable = re.split(r"[.\[]", name)[0]
        holder, key, function = _find_variable(variable)
        identifier = key
        for attribute, index in _MEMBER.findall(name, len(variable)):
            owner = holder[key]
            if type(owner) is torch.utils.data.DataLoader or is_own(owner) or index:
                holder = vars(owner) if attribute else owner
                key = attribute or ast.literal_eval(index)
            else:
                return None  # a library's code is not followed
            if attribute:
                identifier, function = attribute, None
        if type(value := holder[key]) in (int, float):
            report = functools.partial(self._report, "used", name)
            holder[key] = TracedNumber(1024 * abs(value) + 1009, frozenset({report}))
        if type(holder[key]) is TracedNumber:
            if not (readers := _readers(identifier, function)) <= self._reading:
                self._reading |= readers
                sys.monitoring.restart_events()
            if readers <= self._lines_run:
                self._report("varied", name)
        return value

    def _vary_generator(self, name: str, generator: torch.Generator) -> None:
        if name not in self._twins:
            self._twins[name] = generator.manual_seed(generator.initial_seed() ^ 1).clone_state()
        if not torch.equal(self._twins[name].get_state(), generator.get_state()):
            self._report("used", name)

    def _report(self, kind: EventKind, name: str) -> None:
        if (kind, name) not in self._reported:
            self._reported.add((kind, name))
            self._trace.record(TraceEvent(kind, text=name))


def _find_variable(variable: str) -> tuple[Any, str, CodeType | None]:
    """Return the namespace and the key of a variable, and the function in which it is local."""
    function, _, key = variable.rpartition(":")
    if not function and key in vars(sys.modules["__main__"]):
        return vars(sys.modules["__main__"]), key, None
    for frame in reversed(script_frames()):
        is_named = function in ("", frame.f_code.co_name)
        if is_named and is_own_module(str(frame.f_globals.get("__name__"))):
            if key in frame.f_locals and frame.f_locals is not frame.f_globals:
                return frame.f_locals, key, frame.f_code
            if key in frame.f_globals:
                return frame.f_globals, key, None
    raise KeyError(variable)


@functools.cache
def _readers(identifier: str, function: CodeType | None) -> frozenset[tuple[str, int]]:
    """Return the lines that read a name, other than for text: in a function, or in the project."""
    own = (module for name, module in list(sys.modules.items()) if is_own_module(name))
    files = [function.co_filename] if function else [vars(module).get("__file__") for module in own]
    lines = set()
    for file in filter(None, files):
        tree: ast.AST = ast.parse(Path(file).read_bytes())
        if function:
            functions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef))
            tree = ast.Module([node for node in functions if node.name == function.co_name], [])
        lines |= {(file, line) for line in _reading_lines(tree, identifier)}
    return frozenset(lines)


def _reading_lines(node: ast.AST, identifier: str) -> Iterator[int]:
    match node:
        case ast.JoinedStr() | ast.Call(func=ast.Name("print")):
            return
        case ast.Name(name, ast.Load()) | ast.Attribute(_, name, ast.Load()) if name == identifier:
            yield node.lineno
    for child in ast.iter_child_nodes(node):
        yield from _reading_lines(child, identifier)
