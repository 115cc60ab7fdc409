"""Deprecation warnings for names of earlier releases that still work."""

import functools
import importlib
import operator
import warnings
from collections.abc import Callable
from typing import Any


def warn_renamed(old: str, new: str) -> None:
    """Warn the caller's caller, or the importer of the calling module."""
    warnings.warn(f"{old} is deprecated: use {new}", DeprecationWarning, stacklevel=3)


def renamed_names(module: str, **new_names: str | tuple[str, str]) -> Callable[[str], Any]:
    """Return a `__getattr__` with which a module still offers names under their old spelling.

    Args:
        new_names: each is a name in the module, or `other.module:name`, which is imported on first
            use. Of a pair, the first is returned and the second is recommended in the warning.
    """

    def get(name: str) -> Any:
        if name not in new_names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        new = new_names[name]
        returned, recommended = (new, new) if isinstance(new, str) else new
        warn_renamed(f"{module}.{name}", recommended.replace(":", "."))
        home, _, attribute = returned.rpartition(":")
        return getattr(importlib.import_module(home or module), attribute)

    return get


def renamed_fields[Class: type](**new_names: str) -> Callable[[Class], Class]:
    """Return a decorator that lets a dataclass take and give fields under their old names."""

    def decorate(kind: Class) -> Class:
        init = vars(kind)["__init__"]

        @functools.wraps(init)
        def with_old_names(self: object, **fields: Any) -> None:
            for old in fields.keys() & new_names.keys():
                warn_renamed(f"{kind.__name__}.{old}", new_names[old])
                fields[new_names[old]] = fields.pop(old)
            init(self, **fields)

        setattr(kind, "__init__", with_old_names)  # noqa: B010 - type checkers refuse the assignment
        for old, new in new_names.items():
            setattr(kind, old, property(operator.attrgetter(new)))
        return kind

    return decorate
