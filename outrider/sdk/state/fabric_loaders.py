"""See through the wrapper that Lightning Fabric puts around a data loader.

The wrapper counts its passes, and sets the sampler's epoch to that count before each. Source:
`_FabricDataLoader` in Lightning's `fabric/wrappers.py`.
"""

import ast
import linecache
import re
import sys
import traceback
import weakref
from typing import Any, Final

_INSTALLED: Final = re.compile(r"-packages/|/lib/python\d|^<frozen")
_wrappers: weakref.WeakKeyDictionary[Any, weakref.ref[Any]] = weakref.WeakKeyDictionary()


def unwrapped_loader(data: Any) -> Any:
    """Return the loader inside Fabric's wrapper; anything else as it is."""
    if type(data).__name__ != "_FabricDataLoader":
        return data
    _wrappers[data._dataloader] = weakref.ref(data)
    return data._dataloader


def is_wrapped(loader: Any) -> bool:
    """Return whether Fabric sets the epochs of this loader."""
    return loader in _wrappers


def continue_count(loader: Any, epoch: int) -> None:
    """Have Fabric count the pass that it has just begun as this epoch."""
    if (wrapper := _wrappers[loader]()) is not None:
        wrapper._num_iter_calls = epoch + 1


def loop_begins_at_zero() -> bool:
    """Return whether the source of the script's outermost running loop is like `range(N)`.

    Such a loop passes the earlier epochs again. Only the source shows it: Fabric sets epoch 0
    whichever epoch the script is in.
    """
    for frame, line in reversed(list(traceback.walk_stack(sys._getframe()))):
        code = frame.f_code
        if _INSTALLED.search(code.co_filename) or frame.f_globals.get("__name__", "").startswith(
            "outrider."
        ):
            continue
        try:
            tree = ast.parse("".join(linecache.getlines(code.co_filename)))
        except SyntaxError, ValueError:  # the file has been edited since
            continue
        for loop in (node for node in ast.walk(tree) if isinstance(node, ast.For | ast.While)):
            if code.co_firstlineno <= loop.lineno <= line <= (loop.end_lineno or 0):
                return isinstance(loop, ast.For) and _counts_from_zero(loop.iter)
    return False


def _counts_from_zero(items: ast.expr) -> bool:
    if not isinstance(items, ast.Call):
        return False
    name = ast.unparse(items.func).rpartition(".")[2]
    if name == "tqdm" and items.args:
        return _counts_from_zero(items.args[0])
    start = ast.unparse(items.args[0]) if len(items.args) > (name != "count") else "0"
    return name in ("range", "trange", "count") and start in ("0", "1")
