"""Take a value such as a `Counter` or `np.float32` apart into plain ones, and rebuild it.

Shards and the small state both store the result. Nothing that a file names is imported or called:
a class of the script is looked up among the loaded subclasses of a standard type, and only that
standard type's own code makes and fills the instance.
"""

import collections
import enum
import functools
import logging
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, NoReturn

from outrider.snapshots.errors import RestoreError

#: By kind; a subclass comes before its base.
_CONTAINERS: Final[dict[str, Any]] = {
    base.__name__: base
    for base in (
        collections.OrderedDict,
        collections.Counter,
        collections.defaultdict,
        dict,
        collections.deque,
        list,
        tuple,
        set,
        frozenset,
    )
}
#: The factories of a `defaultdict` that are saved by name.
_FACTORIES: Final = _CONTAINERS | {kind.__name__: kind for kind in (bool, int, float, str)}
#: The classes that were saved or found last under their module and name.
_classes: Final = weakref.WeakValueDictionary[tuple[str, str], type]()


class TypedValue(NamedTuple):
    """A value in plain parts.

    Attributes:
        kind: how it is rebuilt; "plain": its class is lost.
        module, name: of its class.
        content: a dict, list or plain value. A container's items are as they were.
        detail: what else the kind needs, as JSON.
    """

    kind: str
    module: str
    name: str
    content: Any
    detail: Any = None


class UnknownFactory(NamedTuple):
    """Stands for the factory of a `defaultdict`, until a restore takes that of the live one."""

    name: str

    def __call__(self) -> NoReturn:
        raise RestoreError(f"a restored defaultdict has lost its factory {self.name}")


def take_apart(value: Any) -> TypedValue | None:
    """Return the parts of a value that is not exactly a plain one; None: it has no such type."""
    cls = type(value)
    typed = functools.partial(TypedValue, module=cls.__module__, name=cls.__qualname__)
    if isinstance(value, enum.Enum):
        _classes[cls.__module__, cls.__qualname__] = cls
        plain = value.value if type(value.value) in (bool, int, float, str) else value.name
        return typed("enum", content=plain, detail=value.name)
    if cls.__module__ == "numpy" and getattr(value, "shape", None) == ():
        if value.dtype.kind in "OV":
            return None
        kind = "array" if cls.__name__ == "ndarray" else "scalar"
        import numpy

        array = numpy.asarray(value)  # empty text has a size only in an array
        return typed(kind, content=array.tobytes(), detail=array.dtype.str)
    if (cls.__module__, cls.__name__) == ("torch", "Size"):
        return typed("size", content=list(value))
    if cls is bytearray:
        return typed("bytearray", content=bytes(value))
    if cls is complex:
        return typed("complex", content=[value.real, value.imag])
    for base in _CONTAINERS.values():
        if isinstance(value, base):
            return _take_container_apart(value, base)
    for base in (int, float, str, bytes):
        if isinstance(value, base):
            if not cls.__module__.startswith("outrider."):  # `run.next_step` is just a number
                _report(f"a {cls.__qualname__} is saved as a plain {base.__name__}")
            return typed("plain", content=base.__getnewargs__(value)[0])  # type: ignore[arg-type]
    return None


def _take_container_apart(value: Any, base: Any) -> TypedValue:
    cls = type(value)
    if cls is not base:
        attributes = getattr(value, "__dict__", None)
        if attributes or attributes is value or not _can_make(cls, base):
            _report(f"a {cls.__qualname__} is saved as a plain {base.__name__}, without attributes")
            cls = base
        _classes[cls.__module__, cls.__qualname__] = cls
    content: Any = dict(value) if isinstance(value, dict) else list(value)
    detail = None
    if base in (set, frozenset):
        content.sort(key=repr)  # the order of text differs between processes
    elif base is collections.deque:
        detail = value.maxlen
    elif base is collections.defaultdict:
        detail = _factory_name(value.default_factory)
    elif base is tuple:
        detail = list(getattr(cls, "_fields", ()))
    return TypedValue(base.__name__, cls.__module__, cls.__qualname__, content, detail)


def _factory_name(factory: Any) -> str | None:
    if factory is None:
        return None
    if isinstance(factory, UnknownFactory):
        return factory.name
    name = getattr(factory, "__qualname__", type(factory).__qualname__)
    return name if _FACTORIES.get(name) is factory else f"`{name}`"


def _can_make(cls: type, base: Any) -> bool:
    """Return whether the base's code alone makes a whole instance of a subclass."""
    if hasattr(cls, "__del__") or any(vars(each).get("__slots__") for each in cls.__mro__):
        return False
    try:
        base.__new__(cls)
    except TypeError:  # written in C
        return False
    return True


def with_content(typed: TypedValue, convert: Callable[[Any], Any]) -> Any:
    """Return a new value of the same type, whose content is converted."""
    return rebuild(*typed._replace(content=convert(typed.content)))


def rebuild(kind: str, module: str, name: str, content: Any, detail: Any) -> Any:
    """Return the value of a `TypedValue`. Raises KeyError, TypeError or ValueError."""
    match kind:
        case "plain":
            return content
        case "bytearray":
            return bytearray(content)
        case "complex":
            return complex(*content)
        case "size":
            import torch

            return torch.Size(content)
        case "scalar" | "array":
            import numpy

            array = numpy.frombuffer(content, detail)
            return array[0] if kind == "scalar" else array.reshape(()).copy()
        case "enum":
            return _member(module, name, content, detail)
    base = _CONTAINERS[kind]
    cls = base
    if (module, name) != (base.__module__, base.__qualname__):

        def fits(found: type) -> bool:
            has_fields = base is not tuple or list(getattr(found, "_fields", ())) == detail
            return has_fields and _can_make(found, base)

        if (cls := _find_class(base, module, name, fits)) is None:
            _report(f"a saved {name} comes back as a {kind}: {module} defines no such class now")
            cls = base
    return _filled(cls, base, content, detail)


def _filled(cls: type, base: Any, content: Any, detail: Any) -> Any:
    if base in (tuple, frozenset):
        return base.__new__(cls, content)
    value = base.__new__(cls)
    if base is collections.deque:
        base.__init__(value, content, detail)
    elif base is collections.defaultdict:
        factory: Any = detail and _FACTORIES.get(detail, UnknownFactory(detail))
        base.__init__(value, factory, content)
    elif base is collections.OrderedDict:
        for key, item in dict(content).items():
            base.__setitem__(value, key, item)
    else:
        (dict if base is collections.Counter else base).__init__(value, content)
    return value


def _member(module: str, name: str, plain: Any, member: str | None) -> Any:
    def fits(found: Any) -> bool:
        return member in found._member_map_ or issubclass(found, enum.Flag)

    if (cls := _find_class(enum.Enum, module, name, fits)) is None:
        _report(f"a saved {name}.{member} comes back as {plain!r}: {module} does not define it now")
        return plain
    if member in cls._member_map_:
        return cls._member_map_[member]
    return vars(enum.Flag)["_missing_"].__func__(cls, plain)  # several flags, or none


def _find_class(base: type, module: str, name: str, fits: Callable[[type], bool]) -> Any:
    """Return the loaded subclass of this name, also if a function has defined it; or None."""
    known = _classes.get((module, name))
    if known is not None and issubclass(known, base) and fits(known):
        return known
    for cls in _subclasses(base):
        if (cls.__module__, cls.__qualname__) == (module, name) and fits(cls):
            _classes[module, name] = cls
            return cls
    return None


def _subclasses(base: type) -> Iterable[type]:
    """Yield all subclasses, the latest first."""
    direct: list[type] = type.__subclasses__(base)
    for cls in reversed(direct):
        yield from _subclasses(cls)
        yield cls


@functools.cache
def _report(change: str) -> None:
    """Log a change of type, once."""
    logging.getLogger("outrider").warning("outrider: %s", change)
