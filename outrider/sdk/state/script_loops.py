"""Read from the source of a script what the loops around its running line do."""

import ast
import functools
import linecache
import types
from collections.abc import Iterator
from typing import Any, NamedTuple

from outrider.sdk.state.script_objects import frame_variables, own_frames


class ScriptLoop(NamedTuple):
    """A loop that is running, and the frame of its function."""

    node: ast.For | ast.While
    frame: types.FrameType

    @property
    def range_call(self) -> ast.Call | None:
        """The call of `range` or its like that it counts with, also inside a progress bar."""
        call = without_progress_bar(self.node.iter) if isinstance(self.node, ast.For) else None
        is_range = isinstance(call, ast.Call) and called(call) in ("range", "trange", "count")
        return call if is_range and isinstance(call, ast.Call) else None

    @property
    def takes_items(self) -> bool:
        """Whether it is a `for` over anything but numbers."""
        return isinstance(self.node, ast.For) and self.range_call is None

    @property
    def counts_from_zero(self) -> bool:
        """Whether it is a `for` over numbers that begin with 0 in every run of the script."""
        call = self.range_call
        if call is None:
            return False
        has_start = len(call.args) > (called(call) != "count")
        return not has_start or ast.unparse(call.args[0]) in ("0", "1")

    @property
    def after_step(self) -> list[ast.stmt] | None:
        """The statements that follow `with run.step():`; None: its body has no such statement."""
        body = self.node.body
        steps = [index for index, statement in enumerate(body) if _is_step(statement)]
        return body[steps[0] + 1 :] if steps else None

    @property
    def evaluates(self) -> bool:
        """Whether its file has a call of `phase("eval")`."""
        nodes = ast.walk(source_tree(self.frame.f_code.co_filename))
        calls = (node for node in nodes if isinstance(node, ast.Call) and called(node) == "phase")
        return any(ast.unparse(call).endswith("'eval')") for call in calls)

    def sets_in_each_turn(self, attribute: str) -> bool:
        """Return whether each turn assigns an attribute of this name before the running line."""
        return any(
            isinstance(target, ast.Attribute) and target.attr == attribute
            for statement in self.node.body
            if isinstance(statement, ast.Assign) and statement.lineno < self.frame.f_lineno
            for target in statement.targets
        )

    def carried_values(self) -> dict[str, Any]:
        """Return the variables that one turn assigns and the next one reads."""
        assigned: set[str] = set()
        read_first: set[str] = set()
        for name in _names_in_order(self.node):
            if isinstance(name.ctx, ast.Store):
                assigned.add(name.id)
            elif name.id not in assigned:
                read_first.add(name.id)
        variables = dict(frame_variables(self.frame))
        return {name: variables[name] for name in assigned & read_first if name in variables}


def running_loops() -> list[ScriptLoop]:
    """Return the running loops of the script, the innermost first; none without source."""
    loops: list[ScriptLoop] = []
    for frame in own_frames():
        first, line = frame.f_code.co_firstlineno, frame.f_lineno
        nodes = reversed(_loops_in(frame.f_code.co_filename))
        around = (node for node in nodes if first <= node.lineno <= line <= (node.end_lineno or 0))
        loops += [ScriptLoop(node, frame) for node in around]
    return loops


@functools.lru_cache(maxsize=32)
def source_tree(file: str) -> ast.Module:
    """Return the statements of a file; none if it has no source."""
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # the file has been edited since
        return ast.Module([], [])


@functools.lru_cache(maxsize=32)
def _loops_in(file: str) -> list[ast.For | ast.While]:
    """Return the loops of a file, each before those inside it."""
    return [node for node in ast.walk(source_tree(file)) if isinstance(node, ast.For | ast.While)]


def called(call: ast.Call) -> str:
    """Return the name of the function, without its module or object."""
    return ast.unparse(call.func).rpartition(".")[2]


def without_progress_bar(items: ast.expr) -> ast.expr:
    """Return what a loop iterates over, without the calls of `tqdm` around it."""
    while isinstance(items, ast.Call) and called(items) == "tqdm" and items.args:
        items = items.args[0]
    return items


def _is_step(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.With) and any(
        isinstance(item.context_expr, ast.Call) and called(item.context_expr) == "step"
        for item in statement.items
    )


def _names_in_order(node: ast.AST) -> Iterator[ast.Name]:
    """Yield the uses of variables in the order in which they run."""
    if isinstance(node, ast.Name):
        yield node
        return
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
        yield ast.Name(node.target.id, ast.Load())
    if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.NamedExpr):
        children.sort(key=lambda child: child is not node.value)
    for child in children:
        yield from _names_in_order(child)
