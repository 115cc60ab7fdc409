"""See whether a script decides anything by a value that its resume loses.

A sum that is only printed and a counter with a distant threshold both leave a short run as it is.
So in one further run each is replaced by an equal value that reports when it is compared.
"""

import ast
import ctypes
import functools
import operator
import re
import sys
from collections.abc import Callable, Iterable
from typing import Any, Final

from torch.utils._pytree import tree_leaves, tree_map

from outrider.protocol.resume_trace import EventKind
from outrider.sdk.probe.live_state import script_roots
from outrider.sdk.state.script_objects import script_frames

_COMPARISONS: Final = ("lt", "le", "eq", "ne", "ge", "gt")
_ARITHMETIC: Final = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow")


class _Watched:
    """A number or text. What arithmetic makes of it is watched too, and a copy is plain."""

    __array_priority__ = 1.0  # numpy leaves its operators to this class
    plain: Any
    reports: dict[str, Callable[[], None]]

    def __reduce_ex__(self, _: Any) -> tuple[Any, ...]:
        return type(self.plain), (self.plain,)

    @classmethod
    def __torch_function__(cls, function: Any, _: Any, operands: Any, named: Any = None) -> Any:
        decides = function.__name__.strip("_") in _COMPARISONS
        return _operator(function, decides=decides)(*operands, **named or {})


def _plain(value: Any) -> Any:
    return value.plain if isinstance(value, _Watched) else value


def _watched(value: Any, reports: dict[str, Callable[[], None]]) -> Any:
    if type(value) not in _CLASSES:
        return value
    watched = _CLASSES[type(value)](value)
    vars(watched).update(plain=value, reports=reports)
    return watched


def _operator(function: Any, *, decides: bool = False, order: int = 1) -> Callable[..., Any]:
    def apply(*operands: Any, **named: Any) -> Any:
        watched = (leaf for leaf in tree_leaves(operands) if isinstance(leaf, _Watched))
        reports = {name: report for leaf in watched for name, report in leaf.reports.items()}
        result = function(*tree_map(_plain, operands[::order]), **tree_map(_plain, named))
        if not decides:
            return _watched(result, reports)
        caller = str(sys._getframe(1).f_globals.get("__name__"))
        package = caller.partition(".")[0]
        # These compare a number only to format or record it.
        if caller == __name__ or package not in (*sys.stdlib_module_names, "outrider"):
            for report in reports.values():
                report()
        return result

    return apply


def _subclass(base: type) -> type:
    tests = {name: getattr(operator, name) for name in _COMPARISONS} | {"bool": bool, "hash": hash}
    methods = {f"__{name}__": _operator(test, decides=True) for name, test in tests.items()}
    if base is not str:
        for name in (*_ARITHMETIC, "neg", "abs"):
            methods[f"__{name}__"] = _operator(getattr(operator, name))
        for name in _ARITHMETIC:
            methods[f"__r{name}__"] = _operator(getattr(operator, name), order=-1)
    return type(base.__name__, (_Watched, base), methods)


_CLASSES: Final = {base: _subclass(base) for base in (int, float, str)}


def watch(names: Iterable[str], report: Callable[[EventKind, str], None]) -> None:
    """Replace the values that `read_state` has just found under these names."""
    roots = dict(script_roots()[0])
    for name in names:
        try:
            _replace(name, roots, functools.partial(report, "decision", name))
        except Exception:  # also of the script's own classes
            report("unwatched", name)


def _replace(name: str, roots: dict[str, Any], report: Callable[[], None]) -> None:
    root = max((key for key in roots if re.match(rf"{re.escape(key)}($|[.\[])", name)), key=len)
    path = ast.parse("root" + name.removeprefix(root), mode="eval").body
    old, assign = _find(path, roots[root])
    if (new := _watched(old, {name: report})) is old:
        raise TypeError(type(old))
    if assign is not None:
        assign(new)
        return
    module, _, key = name.rpartition(":")[2].rpartition(".")
    if (variables := vars(sys.modules[module or "__main__"])).get(key) is old:
        variables[key] = new
    for frame in () if module else script_frames():
        if frame.f_globals.get(key) is old:
            frame.f_globals[key] = new
        if frame.f_locals.get(key) is old:
            frame.f_locals[key] = new
            if sys.version_info < (3, 13):  # `f_locals` is a copy (PEP 667)
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)


def _find(path: ast.expr, root: Any) -> tuple[Any, Callable[[Any], None] | None]:
    """Return a value and what replaces it. A name is never run: it may hold any text."""
    if isinstance(path, ast.Name):
        return root, None
    if not isinstance(path, ast.Attribute | ast.Subscript):
        raise TypeError(type(path))
    outer, _ = _find(path.value, root)
    if isinstance(path, ast.Attribute):
        return getattr(outer, path.attr), functools.partial(setattr, outer, path.attr)
    key = ast.literal_eval(path.slice)
    if isinstance(outer, dict) and key not in outer:  # a `defaultdict` would add it
        raise KeyError(key)
    return outer[key], functools.partial(operator.setitem, outer, key)
