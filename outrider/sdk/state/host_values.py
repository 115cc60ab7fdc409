"""The part of a GPU job's state that is in the host's memory, such as Adam's counts of steps.

The host changes it when it queues an optimizer, and the device its part only when that runs. A copy
of a step that the host has left therefore needs these values as they were.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from outrider.sdk.state.optimizers import AttachedOptimizer
from outrider.sdk.state.stamp import StateStamp
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.shard import StateDict


class _Locations(NamedTuple):
    """Where the values are.

    Attributes:
        tensors: of one number each, by their type.
        plain: a parameter's state in an optimizer, and the key of a Python value in it.
        states: by `id`, all states of parameters.
    """

    tensors: Sequence[Sequence[Any]]
    plain: Sequence[tuple[StateDict, str]]
    states: Mapping[int, StateDict]


class HostValues(NamedTuple):
    """The values at one moment. `groups`: the settings of each optimizer's parameter groups."""

    locations: _Locations
    tensors: Sequence[Any]
    plain: Sequence[Any]
    groups: Mapping[str, Sequence[StateDict]]

    def put_into(self, tree: StateDict) -> None:
        """Set a tree of `TrainingState` back to that moment; the job's objects stay as they are."""
        earlier = {
            id(live): value
            for found, stacked in zip(self.locations.tensors, self.tensors, strict=True)
            for live, value in zip(found, stacked, strict=True)
        }
        plain: dict[int, StateDict] = {}
        for (state, key), plain_value in zip(self.locations.plain, self.plain, strict=True):
            plain.setdefault(id(state), {})[key] = plain_value

        def before(table: StateDict) -> StateDict:
            return {key: earlier.get(id(value), value) for key, value in table.items()}

        for kind in ("model", "extra"):
            tree[kind] = {name: before(table) for name, table in tree[kind].items()}
        for name, optimizer in tree["optimizer"].items():
            optimizer["state"] = {
                index: before(state) | plain.get(id(state), {})
                for index, state in optimizer["state"].items()
                if id(state) in self.locations.states  # others were made by a later step
            }
            for group, settings in zip(optimizer["param_groups"], self.groups[name], strict=False):
                group.update(settings, params=group["params"])


class HostValuesReader:
    """Reads them on the training thread. Where they are is searched when the tensors are others."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._layout: object = None
        self._locations: _Locations | None = None

    def read(self, stamp: StateStamp) -> HostValues | None:
        """Return the present values; None: the host holds more of the state than single numbers."""
        import torch

        optimizers = self._state.optimizers
        if stamp.layout != self._layout:
            self._layout = stamp.layout
            self._locations = self._search()
        if (locations := self._locations) is None:
            return None
        return HostValues(
            locations,
            [torch.stack(list(found)) for found in locations.tensors],
            [state[key] for state, key in locations.plain],
            {
                name: list(map(dict, optimizer.inner.param_groups))
                for name, optimizer in optimizers.items()
            },
        )

    def _search(self) -> _Locations | None:
        import torch

        optimizers = self._state.optimizers.values()
        tables = self._state.module_tensors()
        if tables is None or not all(
            type(optimizer) is AttachedOptimizer
            and type(optimizer.inner).state_dict is torch.optim.Optimizer.state_dict
            for optimizer in optimizers
        ):
            return None
        states = [
            state for optimizer in optimizers for state in optimizer.inner.state.values() if state
        ]
        tensors: dict[Any, list[Any]] = {}
        plain = []
        for table in (*tables, *states):
            for key, value in table.items():
                if isinstance(value, int | float | None):
                    plain.append((table, key))
                elif not isinstance(value, torch.Tensor) or (value.is_cpu and value.dim()):
                    return None
                elif value.is_cpu:
                    tensors.setdefault(value.dtype, []).append(value)
        return _Locations(list(tensors.values()), plain, {id(state): state for state in states})
