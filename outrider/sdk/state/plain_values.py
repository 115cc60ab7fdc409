"""Save and restore values in `extra` that have no `state_dict`, such as the best score.

They are read from the script's own dict or list, and a restore writes them back into it.
"""

from collections import deque
from collections.abc import Collection, Mapping, MutableMapping, Sequence
from typing import Any, Final, NamedTuple

from outrider.sdk.log import warn_once
from outrider.sdk.state.generator_state import GeneratorState, is_generator
from outrider.sdk.state.run_identity import unless_continued
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.shard import StateDict, lay_out
from outrider.snapshots.value_types import take_apart, with_content

#: Their name among the objects in `extra`.
PLAIN: Final = "(plain values)"
#: Begins the names of what an integration adds to `extra`. A snapshot may have more or fewer of
#: these than are attached: the integration reports what that means.
FRAMEWORK_PREFIX: Final = "framework: "


class FrameworkExtra(NamedTuple):
    """An integration's value for `extra`: its own objects by name, and the script's `extra`."""

    objects: Mapping[str, Any]
    script: Any = None


class PlainValues:
    """The items of a dict or list, except those with the keys `left_out`."""

    def __init__(self, container: Any, left_out: Collection[Any]) -> None:
        self._container = container
        self._left_out = left_out

    def state_dict(self) -> StateDict:
        """Return the items that can be saved now, also those that were added after `attach`."""
        items = {}
        lost = {}
        for key, value in _items(self._container).items():
            if key in self._left_out:
                continue
            if why := _why_not_plain(value):
                lost["lost"] = f"`extra[{key!r}]` could not be saved: {why}"
                warn_once(f"extra {key!r}", f"{lost['lost']}. So a restart is refused")
            else:
                items[key] = value
        return {"items": items, **lost}

    def load_state_dict(self, saved: StateDict) -> None:
        """Set the saved items. A key that the script has and the snapshot lacks is left alone."""
        if "lost" in saved and (why := unless_continued(saved["lost"])):
            raise RestoreError(why)
        container = self._container
        items = {key: item for key, item in saved["items"].items() if key not in self._left_out}
        has_gaps = self._left_out or list(items) != list(range(len(items)))
        if isinstance(container, list) and not has_gaps:
            _restored(container, list(items.values()))
            return
        present = _items(container)
        for key, saved_value in items.items():
            if isinstance(container, list) and key not in present:
                container.append(saved_value)
            else:
                container[key] = _restored(present.get(key), saved_value)


def extra_objects(extra: Any, reasons: list[str]) -> dict[str, Any]:
    """Return what is saved of `extra` by name; `reasons` gets why anything is not."""
    if extra is None:
        return {}
    if isinstance(extra, FrameworkExtra):
        return {**extra.objects, **extra_objects(extra.script, reasons)}
    if hasattr(extra, "state_dict") or is_generator(extra):
        return {"main": _with_state_dict(extra)}
    if not isinstance(extra, Mapping | Sequence) or isinstance(extra, str | bytes):
        reasons.append(f"`extra` is a {type(extra).__name__}, which has no state_dict")
        return {}
    is_mutable = isinstance(extra, MutableMapping | list)
    items = _items(extra)
    objects = {}
    left_out = set()
    for key, item in items.items():
        if hasattr(item, "state_dict") or is_generator(item):
            objects[key if isinstance(extra, Mapping) else str(key)] = _with_state_dict(item)
        elif not is_mutable:
            reasons.append(
                f"`extra[{key!r}]`: a restore cannot write into a {type(extra).__name__}"
            )
        elif why := _why_not_plain(item):
            reasons.append(f"`extra[{key!r}]`: {why}")
        else:
            continue
        left_out.add(key)
    if is_mutable and (len(left_out) < len(items) or not items):
        objects[PLAIN] = PlainValues(extra, left_out)
    return objects


def _with_state_dict(value: Any) -> Any:
    return GeneratorState(value) if is_generator(value) else value


def _items(container: Any) -> dict[Any, Any]:
    return dict(container if isinstance(container, Mapping) else enumerate(container))


def _why_not_plain(value: Any) -> str:
    if value is None or type(value) in (bool, int, float, str):  # it is asked in every step
        return ""
    try:
        lay_out({"value": value})
    except (SnapshotError, TypeError, RecursionError) as error:
        return str(error).removeprefix("value: ")
    return ""


def _restored(live: Any, saved: Any) -> Any:
    """Return the saved value, in the live object if that is mutable: the script may hold it."""
    # Earlier releases have saved each kind of dict, list and tuple as the plain one.
    is_alike = type(live) is type(saved) or (
        type(saved) in (dict, list, tuple) and isinstance(live, type(saved))
    )
    if is_alike and isinstance(live, dict):
        items = {key: _restored(live.get(key), item) for key, item in saved.items()}
        live.clear()
        for key, saved_value in items.items():
            live[key] = saved_value
        return live
    if is_alike and isinstance(live, list | tuple):
        merged = [*map(_restored, live, saved, strict=False), *saved[len(live) :]]
        if isinstance(live, list):
            live[:] = merged
            return live
        is_named = len(getattr(live, "_fields", ())) == len(saved)
        typed = take_apart(live if is_named else saved)
        return typed and with_content(typed, lambda _: merged)
    if is_alike and isinstance(live, set):
        live.clear()
        live.update(saved)
        return live
    if is_alike and isinstance(live, deque | bytearray):
        live.clear()
        live.extend(saved)
        return live
    if hasattr(live, "data_ptr") and hasattr(saved, "data_ptr"):
        if (live.shape, live.dtype) != (saved.shape, saved.dtype):
            return saved.to(live.device)
        live.detach().copy_(saved)
        return live
    is_array = type(live) is type(saved) and bool(getattr(live, "shape", ()))
    if is_array and (live.shape, live.dtype) == (saved.shape, saved.dtype):
        live[...] = saved
        return live
    return saved
