"""Find the attributes of loaded modules that other code has replaced."""

import operator
import sys
from types import ModuleType
from typing import NamedTuple


class Replacement(NamedTuple):
    """An attribute of a module that has another value. `new` is None also if it was deleted."""

    module: str
    namespace: dict[str, object]
    name: str
    old: object
    new: object

    @property
    def full_name(self) -> str:
        """The attribute's name after that of its module."""
        return f"{self.module}.{self.name}"


class Namespaces:
    """Keeps a shallow copy of each module's attributes."""

    def __init__(self) -> None:
        self._copies: dict[str, tuple[dict[str, object], dict[str, object]]] = {}
        self.take_added()

    def take_added(self) -> dict[str, object]:
        """Return the entries of `sys.modules` that are new since the last call."""
        modules = sys.modules.copy()
        added: dict[str, object] = {name: modules[name] for name in modules.keys() - self._copies}
        for name, module in added.items():
            namespace = namespace_of(module) if module is not modules["__main__"] else {}
            self._copies[name] = (namespace, namespace.copy())
        return added

    def take_replaced(self) -> list[Replacement]:
        """Return the attributes that have got other values since the last call."""
        found = []
        for module in self._changed():
            namespace, copy = self._copies[module]
            self._copies[module] = (namespace, namespace.copy())
            for name, old in copy.items():
                if (new := namespace.get(name)) is not old:
                    found.append(Replacement(module, namespace, name, old, new))
        return found

    def _changed(self) -> list[str]:
        # Through lists: another thread may add an attribute meanwhile.
        return [
            name
            for name, (namespace, copy) in self._copies.items()
            if len(namespace) != len(copy)
            or not all(map(operator.is_, list(namespace.values()), copy.values(), strict=False))
        ]


def namespace_of(module: object) -> dict[str, object]:
    """Return a module's attributes without running its code: a lazy one would import itself."""
    if not issubclass(type(module), ModuleType):
        return {}
    namespace: dict[str, object] = object.__getattribute__(module, "__dict__")
    return namespace
