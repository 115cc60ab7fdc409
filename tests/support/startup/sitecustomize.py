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
        defaults = list(getattr(init, "__defaults__", None) or ())
        names = init.__code__.co_varnames[: init.__code__.co_argcount] if defaults else ()
        assert name in names[-len(defaults) :], f"{module.__name__} has no limit {name}"
        defaults[names.index(name) - len(names)] = seconds
        replace(init, "__defaults__", tuple(defaults))


def set_default(loader, section, key, seconds):
    """Give a key a value in each site file that has none for it."""
    read = loader.read_toml

    def read_with_default(path):
        table, text = read(path)
        if "witness" in table:
            table.setdefault(section, {}).setdefault(key, seconds)
        return table, text

    loader.read_toml = read_with_default


class LimitSetter:
    """Sets a module's limits when it is loaded, before another module can import them.

    Args:
        text: words `MODULE:NAME:SECONDS`, and `[SECTION]:KEY:SECONDS` for site files.
        changes: module -> a function that changes it besides.
    """

    def __init__(self, text, changes):
        self._changes = {module: [(change,)] for module, change in changes.items()}
        for owner, name, seconds in (word.split(":") for word in text.split()):
            change = (set_limit, name, float(seconds))
            if owner.startswith("["):
                change = (set_default, owner.strip("[]"), name, float(seconds))
                owner = "outrider.config.loader"
            self._changes.setdefault(owner, []).append(change)

    def find_spec(self, name, path=None, target=None):
        if name == "torch":
            gc.set_threshold(100_000)  # collections slow its import, and free little
        if name not in self._changes:
            return None
        spec = PathFinder.find_spec(name, path)
        load = spec.loader.exec_module

        def load_with_limits(module):
            load(module)
            for change, *arguments in self._changes[name]:
                change(module, *arguments)

        spec.loader.exec_module = load_with_limits
        return spec


if __name__ == "sitecustomize":
    if hidden := os.environ.get("HIDDEN_PACKAGES"):
        hide(hidden.split())
    held = __import__("held_limits").CHANGES if os.environ.get("FAULTS_FOLDER") else {}
    sys.meta_path.insert(0, LimitSetter(os.environ.get("TIME_LIMITS", ""), held))
    exec(os.environ.get("STARTUP_CODE", ""), {})
