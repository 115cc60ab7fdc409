"""Prepare each Python that has this folder on its path, as its variables ask."""

import gc
import os
import sys
from importlib.machinery import PathFinder


def hide(packages):
    from importlib.metadata import Distribution, PackageNotFoundError

    installed = Distribution.from_name

    def from_name(name):
        if name in packages:
            raise PackageNotFoundError(name)
        return installed(name)

    Distribution.from_name = staticmethod(from_name)
    sys.modules.update(dict.fromkeys(packages))


def set_limit(module, name, seconds, replace=setattr):
    """Replace a constant, or with `CLASS.NAME` a class's attribute or its argument's default."""
    kind, _, name = name.rpartition(".")
    owner = getattr(module, kind) if kind else module
    init = getattr(owner.__init__, "__wrapped__", owner.__init__)
    if name in (getattr(init, "__kwdefaults__", None) or ()):
        replace(init, "__kwdefaults__", init.__kwdefaults__ | {name: seconds})
    elif hasattr(owner, name):
        replace(owner, name, seconds)
    else:
        is_last_argument = kind and name == init.__code__.co_varnames[init.__code__.co_argcount - 1]
        assert is_last_argument, f"{module.__name__} has no limit {name}"
        replace(init, "__defaults__", (*init.__defaults__[:-1], seconds))


class LimitSetter:
    """Sets a module's limits when it is loaded, before another module can import them."""

    def __init__(self, text):
        self._limits = {}
        for module, name, seconds in (word.split(":") for word in text.split()):
            self._limits.setdefault(module, {})[name] = float(seconds)

    def find_spec(self, name, path=None, target=None):
        if name == "torch":
            gc.set_threshold(100_000)  # collections slow its import, and free little
        if name not in self._limits:
            return None
        spec = PathFinder.find_spec(name, path)
        load = spec.loader.exec_module

        def load_with_limits(module):
            load(module)
            for limit, seconds in self._limits[name].items():
                set_limit(module, limit, seconds)

        spec.loader.exec_module = load_with_limits
        return spec


if __name__ == "sitecustomize":
    if hidden := os.environ.get("HIDDEN_PACKAGES"):
        hide(hidden.split())
    sys.meta_path.insert(0, LimitSetter(os.environ.get("TIME_LIMITS", "")))
    exec(os.environ.get("STARTUP_CODE", ""), {})
