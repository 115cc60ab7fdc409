"""Schedulers, learning rates and counters, recorded by the training thread at a given moment.

A script may change them between two steps (a scheduler that is stepped after each epoch), so their
values at the time of a copy need not belong to the step that is copied.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from outrider.sdk.log import warn_once
from outrider.sdk.state.frozen import freeze, thaw
from outrider.sdk.state.optimizers import ADD_GROUPS, AttachedOptimizer
from outrider.snapshots.shard import StateDict

#: (kind, name) -> frozen state. The kinds are `scheduler`, `extra` and `optimizer`.
SmallValues = Mapping[tuple[str, str], bytes]

#: An object with a larger state is read when a copy is made, as parameters are.
_BYTES_MAX: Final = 1 << 15
_IMMUTABLE: Final = (float, int, tuple, type(None))
#: What schedulers change in an optimizer's parameter groups.
_SCHEDULED: Final = ("lr", "momentum", "betas", "weight_decay")


class SmallObjects:
    """The attached objects whose state is small and in the CPU's memory."""

    def __init__(
        self, others: Mapping[str, Mapping[str, Any]], optimizers: Mapping[str, AttachedOptimizer]
    ) -> None:
        self._objects: dict[tuple[str, str], Any] = {
            (kind, name): stateful
            for kind in ("scheduler", "extra")
            for name, stateful in others[kind].items()
            if not hasattr(stateful, "named_parameters")
        }
        for name, optimizer in optimizers.items():
            self._objects["optimizer", name] = _Rates(optimizer)

    def capture(self) -> SmallValues:
        """Return their states. An object that turns out not to be small is left out for good."""
        values = {}
        for key, stateful in self._objects.items():
            try:
                frozen = (
                    stateful.frozen() if type(stateful) is _Rates else freeze(stateful.state_dict())
                )
            except Exception:  # the copy reads it, and reports if it cannot be saved
                frozen = b""
            if 0 < len(frozen) <= _BYTES_MAX:
                values[key] = frozen
        if len(values) < len(self._objects):
            self._objects = {key: self._objects[key] for key in values}
        return values

    def apply(
        self,
        values: SmallValues,
        keys: Collection[tuple[str, str]],
        load: Callable[[str, str, Any, Any], None],
    ) -> None:
        """Set these of the objects, each by `load(kind, name, object, state)`."""
        for key, frozen in values.items():
            if key in keys and key in self._objects:
                load(*key, self._objects[key], thaw(frozen))


def put_into(tree: StateDict, values: SmallValues) -> None:
    """Replace the states in a shard's tree by recorded ones."""
    for (kind, name), frozen in values.items():
        if kind != "optimizer":
            tree[kind][name] = thaw(frozen)
        elif name in tree[kind]:
            groups = tree[kind][name]["param_groups"]
            for group, rates in zip(groups, thaw(frozen), strict=False):
                group.update(rates)


class _Rates:
    """The scheduled settings of an optimizer's parameter groups."""

    def __init__(self, optimizer: AttachedOptimizer) -> None:
        self._optimizer = optimizer
        self._last: list[tuple[Any, ...]] | None = None
        self._frozen = b""
        self._groups = 0

    def frozen(self) -> bytes:
        groups = self._optimizer.inner.param_groups
        now = [tuple(map(group.get, _SCHEDULED)) for group in groups]
        if now != self._last:
            if self._groups and len(groups) > self._groups:
                warn_once(
                    "groups",
                    f"the optimizer has a new parameter group that restarts may lack: {ADD_GROUPS}",
                )
            self._groups = len(groups)
            rates = [{key: group[key] for key in _SCHEDULED if key in group} for group in groups]
            self._frozen = freeze(rates)
            # A tensor or a list may change in place.
            is_fixed = all(type(value) in _IMMUTABLE for values in now for value in values)
            self._last = now if is_fixed else None
        return self._frozen

    def load_state_dict(self, saved: list[StateDict]) -> None:
        for group, rates in zip(self._optimizer.inner.param_groups, saved, strict=False):
            group.update(rates)
