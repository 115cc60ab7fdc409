"""Let observers follow the imports of this process.

A finder in `sys.meta_path` is not asked for a module that is loaded already, and does not learn
when a load ends. So three functions of the import system are wrapped, until `remove` is called.
"""

import builtins
import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import FrameType
from typing import Any, Final

#: `warnings` and tracebacks skip frames of this file name, as they must skip the wrappers.
IMPORT_SYSTEM: Final = "<frozen importlib._bootstrap>"
_BOOTSTRAP: Final[Any] = importlib._bootstrap


class ImportObserver:
    """Is called in the thread that imports."""

    def on_request(self, names: Sequence[str], caller: FrameType) -> None:
        """Note that code asks for modules, loaded or not. Some names may be attributes."""

    def before_load(self, spec: ModuleSpec) -> None:
        """Note that a module is about to be executed."""

    def after_load(self, spec: ModuleSpec, *, is_loaded: bool) -> None:
        """Note that its execution has ended, or has raised."""


class ImportHooks:
    """The wrappers. An observer that raises is dropped, and the import continues."""

    def __init__(self, observers: Sequence[ImportObserver]) -> None:
        self._observers = tuple(observers)
        self._replaced: list[tuple[object, str, object, object]] = []

    def install(self) -> None:
        """Begin to call the observers."""
        plain_import = builtins.__import__
        plain_by_name = _BOOTSTRAP._gcd_import
        plain_load = _BOOTSTRAP._load_unlocked

        def import_statement(
            name: str,
            globals: Any = None,
            locals: Any = None,
            fromlist: Any = (),
            level: int = 0,
        ) -> Any:
            if self._observers:
                self._on_request(name, globals, fromlist, level, sys._getframe(1))
            return plain_import(name, globals, locals, fromlist, level)

        def import_by_name(name: str, package: str | None = None, level: int = 0) -> Any:
            if self._observers:
                self._on_request(name, {"__package__": package}, (), level, sys._getframe(1))
            return plain_by_name(name, package, level)

        def load(spec: ModuleSpec) -> Any:
            self._notify(lambda observer: observer.before_load(spec))
            is_loaded = False
            try:
                module = plain_load(spec)
                is_loaded = True
                return module
            finally:
                self._notify(lambda observer: observer.after_load(spec, is_loaded=is_loaded))

        self._replace(builtins, "__import__", import_statement)
        self._replace(_BOOTSTRAP, "_gcd_import", import_by_name)
        self._replace(_BOOTSTRAP, "_load_unlocked", load)

    def remove(self) -> None:
        """Stop calling the observers. A wrapper that a library has wrapped in turn stays."""
        self._observers = ()
        for owner, name, plain, wrapper in self._replaced:
            if getattr(owner, name) is wrapper:
                setattr(owner, name, plain)

    def _replace(self, owner: object, name: str, wrapper: Any) -> None:
        wrapper.__code__ = wrapper.__code__.replace(co_filename=IMPORT_SYSTEM)
        self._replaced.append((owner, name, getattr(owner, name), wrapper))
        setattr(owner, name, wrapper)

    def _on_request(
        self, name: str, namespace: Any, members: Any, level: int, caller: FrameType
    ) -> None:
        try:
            if level:
                name = importlib.util.resolve_name("." * level + name, namespace["__package__"])
            names = [name + "", *(f"{name}.{member}" for member in members or ())]
        except ImportError, KeyError, TypeError:
            return  # the import itself reports what is wrong
        self._notify(lambda observer: observer.on_request(names, caller))

    def _notify(self, call: Callable[[ImportObserver], None]) -> None:
        for observer in self._observers:
            try:
                call(observer)
            except Exception as error:
                self._observers = tuple(kept for kept in self._observers if kept is not observer)
                print(f"outrider: imports are not followed: {error!r}", file=sys.stderr)


def with_packages(name: str) -> Iterator[str]:
    """Yield a module's name, and those of the packages above it."""
    while name:
        yield name
        name = name.rpartition(".")[0]
