"""Read from the source of a script whether what a restart loses is more than logged.

That is the index of `enumerate(loader)`, the number of the epoch, and the code after a step. What
cannot be read counts.
"""

import ast
import re
import types
from collections.abc import Iterator
from typing import Final

from outrider.sdk.state.script_loops import (
    ScriptLoop,
    called,
    running_loops,
    source_tree,
    without_progress_bar,
)
from outrider.sdk.state.script_objects import frame_variables, own_frames, script_frames

#: Names of functions that print or log their arguments.
_LOGS: Final = re.compile(
    r"\w*print\w*|debug|info|warn(ing)?|error|write|flush|log(_(metrics?|dict|scalars?))?"
    r"|add_(scalars?|text|histogram)|set_(description|postfix)(_str)?"
)
#: Names of functions that change nothing.
_READS: Final = re.compile(
    r"str|repr|format|join|int|float|round|len|abs|min|max|sum|mean|exp|dict|item|tolist|detach|cpu"
    r"|size|time|perf_counter|monotonic|now|get_last_lr|get_rank|(max_)?memory_allocated"
)
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


def uses_batch_index() -> bool:
    """Return whether the running line enumerates, and the index may be more than logged."""
    # A progress bar or a prefetcher may be between the loop and the loader.
    try:
        return any(map(_uses_index, {*script_frames()[:2], *own_frames()}))
    except RecursionError:
        return True


def counts_epochs(saved_epoch: int) -> bool:
    """Return whether the loops around a fetch may be in another epoch than the saved one."""
    loops = [loop for depth, loop in enumerate(running_loops()) if not _only_fetches(loop, depth)]
    if saved_epoch == 0 and len(loops) == 1 and loops[0].counts_from_zero:
        return False
    try:
        return not loops or not all(map(_counts_steps, loops)) or any(map(_has_counter, loops))
    except RecursionError:
        return True


def only_logs_after_step() -> bool:
    """Return whether the script's only loop does nothing but log after `with run.step()`."""
    loops = running_loops()
    statements = loops[0].after_step if len(loops) == 1 else None
    return statements is not None and all(_assigned_by(each) is not None for each in statements)


def loops_of_steps() -> list[ScriptLoop]:
    """Return the running loops, without those around one that runs from the restored step."""
    loops = running_loops()
    for depth, loop in enumerate(loops):
        if loop.range_call is not None and _counts_steps(loop):
            return loops[: depth + 1]
    return loops


def deciding_counters() -> dict[str, int]:
    """Return the whole numbers that the running loops carry along for more than their log."""
    return {name: count for loop in running_loops() for name, count in _deciding(loop).items()}


def _only_fetches(loop: ScriptLoop, depth: int) -> bool:
    """Return whether this loop is asking for the batch, and counts none beyond the pass."""
    if not isinstance(loop.node, ast.For) or loop.frame.f_lineno >= loop.node.body[0].lineno:
        return False
    calls = (called(node) for node in ast.walk(loop.node.iter) if isinstance(node, ast.Call))
    return depth == 0 or all(name == "tqdm" for name in calls)


def _counts_steps(loop: ScriptLoop) -> bool:
    """Return whether a loop is endless, or runs from the restored step to a last one."""
    call = loop.range_call
    match call or loop.node:
        case ast.While(test=ast.Constant()):
            return True
        case ast.While(test=ast.Compare(left=step)) | ast.Call(args=[step, _]):
            variables = dict(frame_variables(loop.frame))
            name = ast.unparse(step).removesuffix(" + 1")
            return name.endswith(".next_step") or _is_restored_step(variables.get(name))
    return False


def _has_counter(loop: ScriptLoop) -> bool:
    """Return whether a loop counts anything but steps, other than for its log."""
    updated = (node.target for node in ast.walk(loop.node) if isinstance(node, ast.AugAssign))
    return not all(isinstance(target, ast.Name) for target in updated) or bool(_deciding(loop))


def _deciding(loop: ScriptLoop) -> dict[str, int]:
    scope = _scope(_statements_around(loop.frame), loop.frame)
    return {
        name: value
        for name, value in loop.carried_values().items()
        if type(value) is int and not _is_only_logged(name, scope, loop.node)
    }


def _is_restored_step(value: object) -> bool:
    return type(value).__name__ == "StepCount"  # its module imports this one


def _is_only_logged(name: str, scope: ast.AST, loop: ast.AST) -> bool:
    """Return whether a loop's variable, and what is computed from it, is at most logged."""
    names = [name]
    for tracked in names:
        for path in _reads(tracked, scope, loop):
            assigned = _assigned_from(path)
            if assigned is None:
                return False
            names += assigned.difference(names)
    return True


def _uses_index(frame: types.FrameType) -> bool:
    if "enumerate" not in frame.f_code.co_names:
        return False
    around = _statements_around(frame)
    if not around:
        return True
    statement = next((node for node in around if node.lineno == frame.f_lineno), around[-1])
    head = [node for node in ast.iter_child_nodes(statement) if not isinstance(node, ast.stmt)]
    calls = [node for part in head for node in ast.walk(part) if _begins_again(node)]
    if not calls:
        return False
    match statement:
        case ast.For(target=ast.Tuple(elts=[ast.Name(id=index), _]), iter=items):
            items = without_progress_bar(items)
            return calls != [items] or not _is_only_logged(index, _scope(around, frame), statement)
    return True


def _statements_around(frame: types.FrameType) -> list[ast.stmt]:
    """Return the statements that contain the running line, the outermost first."""
    return [
        node
        for node in ast.walk(source_tree(frame.f_code.co_filename))
        if isinstance(node, ast.stmt) and node.lineno <= frame.f_lineno <= (node.end_lineno or 0)
    ]


def _scope(around: list[ast.stmt], frame: types.FrameType) -> ast.AST:
    functions = [node for node in around if isinstance(node, _SCOPES)]
    return functions[-1] if functions else source_tree(frame.f_code.co_filename)


def _begins_again(node: ast.AST) -> bool:
    """Return whether this calls the built-in `enumerate`, with the same start in each run."""
    if not isinstance(node, ast.Call) or ast.unparse(node.func) != "enumerate":
        return False
    starts = [*node.args[1:], *(keyword.value for keyword in node.keywords)]
    return all(isinstance(start, ast.Constant) for start in starts)


def _reads(name: str, node: ast.AST, loop: ast.AST) -> Iterator[list[ast.AST]]:
    """Yield for each read of a variable the nodes from it outwards."""
    if isinstance(node, ast.Global | ast.Nonlocal) and name in node.names:
        yield [node]
    is_read = isinstance(getattr(node, "ctx", None), ast.Load)
    if is_read and getattr(node, "id", None) in (name, "locals", "globals"):
        yield [node]
    for child in ast.iter_child_nodes(node):
        if not _has_own(name, child, loop):
            yield from ([*path, node] for path in _reads(name, child, loop))


def _has_own(name: str, node: ast.AST, loop: ast.AST) -> bool:
    """Return whether this is another loop or function, with its own variable of this name."""
    if isinstance(node, _SCOPES):
        code = list(ast.walk(node))
        own = {inner.arg for inner in ast.walk(node.args) if isinstance(inner, ast.arg)}
        if not any(isinstance(inner, (ast.Global, ast.Nonlocal, *_SCOPES)) for inner in code[1:]):
            own |= _assigned(node)
        return name in own - _names(node.args)
    if not isinstance(node, (ast.For, *_COMPREHENSIONS)) or loop in ast.walk(node):
        return False
    head = node if isinstance(node, ast.For) else node.generators[0]
    return name in _names(head.target) - _names(head.iter)


def _assigned_from(path: list[ast.AST]) -> set[str] | None:
    """Return the variables that a read has an effect on; None: it may have any other effect."""
    statement = next(node for node in path if isinstance(node, ast.stmt))
    if not isinstance(statement, ast.Expr):
        return _assigned_by(statement)
    # Other arguments of the same `print` are evaluated whatever the value is.
    inside = path[: path.index(statement)]
    branches = [
        node for node in inside if isinstance(node, (ast.IfExp, ast.BoolOp, *_COMPREHENSIONS))
    ]
    affected = [*inside, *(inner for node in branches for inner in ast.walk(node))]
    return set() if all(map(_is_harmless, affected)) else None


def _assigned_by(statement: ast.stmt) -> set[str] | None:
    """Return the variables that a statement sets; None: it does more than that and logging."""
    return _assigned(statement) if all(map(_is_harmless, ast.walk(statement))) else None


def _assigned(node: ast.AST) -> set[str]:
    names = (inner for inner in ast.walk(node) if isinstance(inner, ast.Name))
    return {name.id for name in names if isinstance(name.ctx, ast.Store)}


def _is_harmless(node: ast.AST) -> bool:
    if isinstance(node, ast.stmt):
        return isinstance(node, ast.If | ast.Expr | ast.Assign | ast.Pass)
    if isinstance(node, ast.Call):
        return bool(_LOGS.fullmatch(called(node)) or _READS.fullmatch(called(node)))
    if isinstance(node, ast.Attribute | ast.Subscript):
        return isinstance(node.ctx, ast.Load)
    return not isinstance(node, ast.Yield | ast.YieldFrom | ast.Await | ast.NamedExpr)


def _names(node: ast.AST) -> set[str]:
    return {inner.id for inner in ast.walk(node) if isinstance(inner, ast.Name)}
