"""The training state of a rank: model, optimizer, scheduler, scaler, data position and sampler.

The random generators belong to it too (`outrider.sdk.state.randomness`).
"""

import math
import operator
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property
from itertools import chain, compress
from typing import Any, Final

from outrider.sdk.log import info
from outrider.sdk.state import live_types, loader_hooks, module_names, sharding, state_check
from outrider.sdk.state.counted_loader import counted
from outrider.sdk.state.fabric_loaders import unwrapped_loader
from outrider.sdk.state.loader_positions import length_of
from outrider.sdk.state.master_weights import PlainAttributes, adapt_optimizer
from outrider.sdk.state.optimizers import AttachedOptimizer, has_hooks, load_with_saved_types
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX, PLAIN, extra_objects
from outrider.sdk.state.randomness import SeedSource, megatron_tracker
from outrider.sdk.state.sharding import is_sharded
from outrider.sdk.state.small_objects import SmallObjects, SmallValues
from outrider.sdk.state.stamp import StateStamp, TensorGroup, are_small, tensors_in
from outrider.snapshots import replicas
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.manifest import Fragment
from outrider.snapshots.shard import StateDict, lay_out
from outrider.snapshots.tensor_names import plain_name
from outrider.snapshots.value_types import take_apart, with_content

#: Smaller buffers are copied at every step; that is cheaper than to find out whether they changed.
_LARGE_BYTES: Final = 1 << 20
#: Steps in which a large buffer is compared with its copy, value by value.
_COMPARED_STEPS: Final = 3
#: Values that are compared in each later step.
_COMPARED_VALUES: Final = 4096
#: Of a data position, longer lists and arrays are not copied: they are orders of samples.
_POSITION_VALUES_MAX: Final = 1 << 16
#: Nor are the items of longer lists and dicts: they are samples that wait in a buffer.
_POSITION_ITEMS_MAX: Final = 256
_IMMUTABLE: Final = frozenset({int, bool, float, str, type(None)})


class BufferCopies:
    """Copies of buffers (batch statistics, attention masks) at the end of each step.

    Unlike parameters, buffers change in the forward pass, when a copy beside the training may be
    made. Large ones are mostly masks that never change: to copy 100 MB takes 46 ms.

    PyTorch counts a tensor's changes, but not those made by some kernels (batch normalisation) or
    through `.data`. In the first steps every large buffer is compared with its copy, later another
    piece of it in each step. If it changed without being counted, it is always copied from then on.

    Args:
        buffers: (module, key in `module._buffers`) of each one.
        earlier: the copies that these replace; no value of its `copied_at` is used again.

    Attributes:
        copied_at: for each copy, the call of `update` that changed it last.
    """

    def __init__(
        self, buffers: Iterable[tuple[Any, str]], earlier: BufferCopies | None = None
    ) -> None:
        self._first_step: int = earlier._first_step + earlier._steps + 1 if earlier else 0
        self._buffers = list(buffers)
        self.copies: list[Any] = []
        self.copied_at = [self._first_step] * len(self._buffers)
        #: Kept, so that no buffer that replaces one of them gets the same address.
        self._live: list[Any] = []
        self._seen: list[tuple[int, int]] = []
        self._uncounted: set[int] = set()
        self._steps: int = 0

    def update(self) -> None:
        """Copy what may have changed since the last call."""
        import torch

        live = self._live = [module._buffers[key].detach() for module, key in self._buffers]
        seen = [(tensor.data_ptr(), tensor._version) for tensor in live]
        if not self.copies:
            self.copies = [tensor.clone() for tensor in live]
            self._seen = seen
            return
        self._steps += 1
        changed = [index for index in range(len(live)) if self._changed(index, live[index], seen)]
        self._seen = seen
        for index in changed:
            self.copied_at[index] = self._first_step + self._steps
            kept = self.copies[index]
            if kept.shape != live[index].shape or kept.dtype != live[index].dtype:
                self.copies[index] = torch.empty_like(live[index])
        if changed:
            torch._foreach_copy_(
                [self.copies[index] for index in changed], [live[index] for index in changed]
            )

    def differing(self, live: list[Any]) -> list[bool]:
        """Return for each buffer whether it differs from its copy; empty: none was written."""
        if [(tensor.data_ptr(), tensor._version) for tensor in live] == self._seen:
            return []
        pairs = zip(live, self.copies, strict=False)
        return [not (is_sharded(x) or x.equal(kept.to(x.device))) for x, kept in pairs]

    def _changed(self, index: int, buffer: Any, seen: list[tuple[int, int]]) -> bool:
        # On a device the copy is cheap, and comparing values would make the training wait.
        is_small = buffer.numel() * buffer.element_size() < _LARGE_BYTES
        if is_small or buffer.device.type != "cpu" or index in self._uncounted:
            return True
        kept = self.copies[index]
        if seen[index] != self._seen[index] or is_sharded(buffer):  # its `equal` is a collective
            return True
        if self._steps > _COMPARED_STEPS:
            if not (buffer.is_contiguous() and kept.is_contiguous()):
                return False
            at = self._steps * _COMPARED_VALUES % buffer.numel()
            buffer, kept = (
                tensor.view(-1)[at : at + _COMPARED_VALUES] for tensor in (buffer, kept)
            )
        if not buffer.equal(kept):
            self._uncounted.add(index)
        return index in self._uncounted


#: What DeepSpeed's engines count.
_ENGINE_COUNTERS: Final = ("global_steps", "global_samples", "micro_steps", "skipped_steps")


class TrainingState:
    """The job's objects. Each argument may be one object, a list or a dict of them, or None.

    Parameters, moments and scaler should change only from the optimizer to the step's end, so they
    are read when a copy is made; `stamp` shows any other change. What changes at other times is
    recorded on the training thread: data position, sampler's epoch and buffers (batch statistics)
    by `record_step_end`, the rest through `small`.

    Modules are asked for their tensors on the training thread only, by `list_tensors`; the side
    thread reads that list. Calling a module's `state_dict` elsewhere would move the parameters of a
    sharded one, or start collectives.

    Attributes:
        given_models: the models in their wrappers, such as DDP.
        left_out: why values in `extra` are not saved.
        skips_batches: see `attach`.
        transient: the `TransientBuffer`s in `extra`.
        outdated: the optimizer has parameters that are not listed yet. The training thread lists
            them at the end of the next step.
        fragments: of each optimizer whose masters are saved in place of the parameters.
        aliases: `module_names.aliases` of each model that has any.
        renamed: `module_names.renamed` of each sharded model that has any.
        most_parts: into which a tensor is divided among the ranks; infinite: one for each.
        is_wrapped_in_ddp: a framework has attached the models without their DDP wrappers.
        ends_with_optimizer: a step does, so the script can update an average only after it.
        before_other_fetch: called before the first fetch from a restored loader in `extra`.
        not_in_snapshot: names in the script's `extra` for which the loaded state had nothing.
    """

    def __init__(
        self,
        *,
        model: Any,
        optimizer: Any,
        scheduler: Any,
        scaler: Any,
        data: Any,
        sampler: Any,
        extra: Any,
        skips_batches: bool | None = None,
    ) -> None:
        self.given_models = _by_name(model)
        self.models = {name: unwrapped(module) for name, module in self.given_models.items()}
        self.optimizers = {
            f"{name}.{index}" if index else name: adapter
            for name, given in _by_name(optimizer).items()
            for index, adapter in enumerate(adapt_optimizer(given))
        }
        self.left_out: list[str] = []
        self.others = {
            "scheduler": _by_name(scheduler),
            "scaler": _by_name(scaler),
            "extra": extra_objects(extra, self.left_out),
        }
        self._counters = {
            name: PlainAttributes(model, *_ENGINE_COUNTERS)
            for name, model in self.given_models.items()
            if type(model).__name__ in module_names.ENGINES
        }
        #: Their values at the end of the last step.
        self._counts: StateDict = {}
        data = unwrapped_loader(data)
        self.given_data = data
        self.skips_batches = skips_batches
        self._data = data if skips_batches else counted(data)
        if not hasattr(self._data, "state_dict"):
            self._data = None
        self._sampler = _sampler_of(data) if sampler is None else sampler
        self.small = SmallObjects(self.others, self.optimizers)
        self._tensors: dict[tuple[str, str], StateDict] = {}
        self._buffers = self._list_buffers()
        self._buffer_copies = BufferCopies((module, key) for module, key, _, _ in self._buffers)
        self.transient: list[Any] = []
        self._names: dict[int, str] = {}
        self._saved_names: dict[tuple[str, str], dict[str, str]] = {}
        self.aliases: dict[str, dict[str, str]] = {}
        self.renamed: dict[str, dict[str, str] | str] = {}
        #: Tensors that an optimizer trains and no attached module has, such as master copies.
        self._masters: dict[str, Mapping[str, Any]] = {}
        #: Modules whose tensors are listed and loaded without their `state_dict`.
        self._in_place: set[tuple[str, str]] = set()
        #: Columns: a module's dict, a key in it, and its tensor or submodule when it was listed.
        self._members: list[tuple[Any, ...]] = []
        self._listed: list[TensorGroup] = []
        #: Large objects in `extra` other than modules: whether `state_dict` returns live tensors.
        self._shares_tensors: dict[str, bool] = {}
        self.fragments: dict[str, list[Fragment]] = {}
        self.most_parts: float = 1
        self.is_wrapped_in_ddp = self.ends_with_optimizer = False
        self.before_other_fetch: Callable[[], None] = lambda: None
        self.not_in_snapshot: list[str] = []
        self.outdated = False

    @property
    def data(self) -> Any:
        """What has the data's position; None: nothing has."""
        return self._data

    @property
    def sampler(self) -> Any:
        """The attached sampler, or else the loader's if it has an epoch; None: there is none."""
        return self._sampler

    def data_length(self) -> int:
        """Return the batches in a pass over the data, also without a position; 0: unknown."""
        return length_of(self.given_data) or 0

    def optimizers_with_state(self) -> int:
        """Return how many optimizers have moments or other state."""
        return sum(bool(getattr(item.inner, "state", None)) for item in self.optimizers.values())

    def why_not_saved(self) -> str:
        """Return why this rank's state cannot be saved; empty: it can.

        Lists the tensors as well. For the training thread only.
        """
        why = state_check.why_not_saved(self._modules().values(), self.optimizers.values())
        if why:
            return why
        for kind, objects in self.others.items():
            for holder in objects.values():
                if not hasattr(holder, "state_dict"):
                    return f"`{kind}` has a {type(holder).__name__}, which has no state_dict"
        try:
            self.list_tensors()
        except SnapshotError as error:
            return str(error)
        return ""

    def add_transient_buffers(self) -> None:
        """Save the buffers that are not persistent too. Call it once, before a restore."""
        from outrider.sdk.state.transient_buffers import transient_buffers  # imports torch

        if found := dict(transient_buffers(self.given_models)):
            self.others["extra"] |= found
            self.transient = list(found.values())
            self.list_tensors()

    def why_not_listed(self) -> str:
        """Return what a module saves now beside its listed tensors; empty: nothing.

        It may have made such state in its first forward pass. For the training thread only.
        """
        modules = (module for key, module in self._modules().items() if key in self._in_place)
        return next(filter(None, map(sharding.why_not_listed, modules)), "")

    def list_tensors(self) -> None:
        """List parameters and buffers by name, for copies beside the training.

        For the training thread only.

        Raises:
            SnapshotError: a module computes values in its `state_dict`, which must not be called
                beside the training.
        """
        tensors = {}
        derived = {
            id(parameter)
            for optimizer in self.optimizers.values()
            for parameter in optimizer.derived()
        }
        for key, module in self._modules().items():
            if any(
                is_sharded(parameter) or id(parameter) in derived or hasattr(parameter, "ds_tensor")
                for parameter in sharding.named_parameters(module).values()
            ):
                self._in_place.add(key)
                tensors[key] = sharding.list_tensors(module, derived)
                continue
            own = {id(tensor) for tensor in (*module.parameters(), *module.buffers())}
            tensors[key] = dict(module.state_dict(keep_vars=True))
            for name, tensor in tensors[key].items():
                if id(tensor) not in own and not sharding.holds_nothing(tensor):
                    raise SnapshotError(
                        f"{name} is computed by the model's state_dict(), "
                        "which is not called beside the training"
                    )
        self._tensors = tensors
        self._list_names()
        parts = (sharding.count_parts(x) for table in tensors.values() for x in table.values())
        is_partitioned = any(optimizer.is_partitioned for optimizer in self.optimizers.values())
        self.most_parts = math.inf if is_partitioned else max(parts, default=1)
        # Of shared parameters the first name counts, as in torch's `get_optimizer_state_dict`.
        self._names = {
            id(tensor): f"model/{model}/{name}"
            for (kind, model), table in reversed(tensors.items())
            if kind == "model"
            for name, tensor in reversed(table.items())
        }
        listed = {id(tensor) for table in tensors.values() for tensor in table.values()}
        self._masters = {
            name: {
                str(index): parameter
                for index, parameter in enumerate(optimizer.trained())
                if id(parameter) not in listed
            }
            for name, optimizer in self.optimizers.items()
        }
        self.fragments = {
            name: self._fragments_of(optimizer)
            for name, optimizer in self.optimizers.items()
            if optimizer.derived()
        }
        if (buffers := self._list_buffers()) != self._buffers:
            self._buffers = buffers
            pairs = ((module, key) for module, key, _, _ in buffers)
            self._buffer_copies = BufferCopies(pairs, self._buffer_copies)
            self._buffer_copies.update()
        self._list_roles()
        self.outdated = False

    def _list_names(self) -> None:
        self._saved_names = {
            key: module_names.saved_names(
                module, self._tensors[key], in_place=key in self._in_place
            )
            for key, module in self._modules().items()
        }
        aliases = {
            model: module_names.aliases(names)
            for (kind, model), names in self._saved_names.items()
            if kind == "model"
        }
        self.aliases = {model: names for model, names in aliases.items() if names}
        self.renamed = {
            name: names
            for name, model in self.models.items()
            if ("model", name) in self._in_place
            and (names := module_names.renamed(model, self._saved_names["model", name]))
        }

    def tensor_saved_as(self, module: tuple[str, str], name: str) -> Any:
        """Return the live tensor for a name in a snapshot; None: the module has no such one."""
        tensors = self._tensors[module]
        return tensors.get(name, tensors.get(self._saved_names[module].get(plain_name(name), "")))

    def _list_buffers(self) -> list[tuple[Any, str, str, str]]:
        """Return module, key, full name and the model's name of each buffer that is saved."""
        return [
            (*buffer, name)
            for name, model in self.models.items()
            for buffer in module_names.named_buffers(model, self._tensors.get(("model", name), {}))
        ]

    def _list_roles(self) -> None:
        """Sort the listed tensors for `tensor_groups`, and note where the modules hold them."""
        trained = {
            id(tensor): tensor
            for optimizer in self.optimizers.values()
            for tensor in optimizer.trained()
        }
        buffers = {(("model", name), full) for _, _, full, name in self._buffers}
        others: dict[str, dict[int, Any]] = {"model": {}, "extra": {}}
        for key, table in self._tensors.items():
            for name, member in table.items():
                if member is not None and id(member) not in trained and (key, name) not in buffers:
                    others["model" if key[0] == "model" else "extra"][id(member)] = member
        self._listed = [
            TensorGroup("trained", list(trained.values())),
            TensorGroup("untrained" if trained else "trained", list(others["model"].values())),
            TensorGroup("extra", list(others["extra"].values())),
        ]
        members = []
        for key, root in self._modules().items():
            for module in root.modules():
                tables = [module._modules]
                if key not in self._in_place:  # FSDP2 swaps parameters in every pass
                    tables.append(module._parameters)
                if key[0] != "model":  # `BufferCopies` reads a model's by their keys
                    tables.append(module._buffers)
                members += [(table, *item) for table in tables for item in table.items()]
        self._members = list(zip(*members, strict=True))

    def _has_other_members(self) -> bool:
        """Return whether a module holds another tensor or submodule than was listed."""
        tables, keys, members = self._members or ((), (), ())
        try:
            return any(
                map(
                    operator.is_not,
                    map(operator.getitem, tables, keys, strict=False),
                    members,
                    strict=False,
                )
            )
        except KeyError:
            return True

    def tensor_groups(self) -> list[TensorGroup]:
        """Return the live tensors that a copy reads. For any thread."""
        groups = [*self._listed, TensorGroup("buffers", self._buffer_copies.copies, (), True)]
        for optimizer in self.optimizers.values():
            states = list(getattr(optimizer.inner, "state", {}).values())
            # Reading `optimizer.state[parameter]` is enough to add an empty one.
            filled = [state for state in states if isinstance(state, dict) and state]
            tables = list(chain.from_iterable(zip(map(id, filled), map(len, filled), strict=True)))
            groups.append(TensorGroup("moments", tensors_in(states), tables))
        shared = [name for name, is_shared in list(self._shares_tensors.items()) if is_shared]
        live = tensors_in(self.others["extra"][name].state_dict() for name in shared)
        return [*groups, TensorGroup("extra", live, (), are_small(live))]

    def stamp(self, small: SmallValues, *, samples: bool = True) -> StateStamp:
        """Return the stamp of the step that has just ended, whose small objects are given."""
        for name, stateful in self.others["extra"].items():
            key = ("extra", name)
            if not (key in small or key in self._tensors or name in self._shares_tensors):
                self._shares_tensors[name] = _returns_live_tensors(stateful)
        return StateStamp(self.tensor_groups(), samples=samples)

    def _fragments_of(self, optimizer: AttachedOptimizer) -> list[Fragment]:
        try:
            return optimizer.fragments(self.models.values())
        except Exception as error:  # only the export needs them
            info(f"snapshots of this job cannot be exported: {error!r}")
            return []

    def _modules(self) -> dict[tuple[str, str], Any]:
        """Return models, and modules such as averages, by kind and name."""
        objects = {"model": self.models, **self.others}
        return {
            (kind, name): stateful
            for kind, named in objects.items()
            for name, stateful in named.items()
            if kind == "model" or hasattr(stateful, "named_parameters")
        }

    @property
    def buffer_names(self) -> list[str]:
        """Names, as in a shard, of the models' tensors that are not trained."""
        return [f"model/{name}/{full}" for _, _, full, name in self._buffers]

    def live_buffers(self) -> StateDict:
        """Return the models' buffers by `buffer_names`."""
        return {f"model/{name}/{full}": x._buffers[key] for x, key, full, name in self._buffers}

    def changed_buffers(self) -> StateDict:
        """Return those of them that have changed since the end of the last step."""
        differing = self._buffer_copies.differing([x._buffers[key] for x, key, *_ in self._buffers])
        return dict(compress(self.live_buffers().items(), differing)) if differing else {}

    @property
    def has_averages(self) -> bool:
        """Whether `extra` has modules or large tensors of the script."""
        modules = sum(kind == "extra" for kind, _ in self._tensors)
        return modules > len(self.transient) or any(self._shares_tensors.values())

    @property
    def may_await_average(self) -> bool:
        """Whether the script can update a large object in `extra` only after a step's end."""
        is_early = self.ends_with_optimizer or self.has_masters
        return is_early and (bool(self._shares_tensors) or self.has_averages)

    def buffer_versions(self) -> dict[str, int]:
        """Return a number for each of `buffer_names` that changes whenever its values do."""
        return dict(zip(self.buffer_names, self._buffer_copies.copied_at, strict=False))

    @property
    def parameter_names(self) -> dict[str, list[str]]:
        """For each optimizer, the names of its parameters as in a shard, in the order of its state.

        Programs that read a snapshot without the model need them.
        """
        return {
            name: [self._names.get(id(parameter), "") for parameter in optimizer.trained()]
            for name, optimizer in self.optimizers.items()
        }

    @property
    def is_sharded(self) -> bool:
        """Whether this rank has parts of parameters (DTensor) or of their masters only."""
        partitioned = any(optimizer.is_partitioned for optimizer in self.optimizers.values())
        return partitioned or any(map(sharding.has_sharded_parameters, self.models.values()))

    @cached_property
    def has_masters(self) -> bool:
        """Whether an optimizer trains master copies in place of the parameters."""
        return any(
            optimizer.is_partitioned or optimizer.derived()
            for optimizer in self.optimizers.values()
        )

    def broadcasts_buffers(self) -> list[str]:
        """Return the models whose buffers DDP overwrites with rank 0's in each forward pass."""
        return [
            name
            for name, model in self.given_models.items()
            if getattr(model, "broadcast_buffers", self.is_wrapped_in_ddp)
        ]

    def large_objects(self, small: SmallValues) -> dict[tuple[str, str], Any]:
        """Return the state of each scheduler and object in `extra` that is not among `small`.

        Raises:
            SnapshotError, RuntimeError: the `state_dict` of one has failed.
        """
        return {
            (kind, name): self._state_of(kind, name)
            for kind in ("scheduler", "extra")
            for name in self.others[kind]
            if (kind, name) not in small
        }

    def _state_of(self, kind: str, name: str) -> Any:
        if (kind, name) in self._tensors:
            return dict(self._tensors[kind, name])
        return _state_of(kind, name, self.others[kind][name])

    @property
    def listed_tensors(self) -> Mapping[tuple[str, str], StateDict]:
        """The tensors of each attached module, by its kind and name."""
        return self._tensors

    def seed_source(self, world: int) -> SeedSource:
        """Return from what the seeds of each step are derived in this job.

        Args:
            world: ranks of the job.
        """
        if megatron_tracker() is not None:
            return "saved"
        models = self.given_models.values()
        if world == 1 or all(sharding.is_data_parallel(model, world) for model in models):
            return "slot"
        return "saved" if any(map(sharding.is_tensor_parallel, self.models.values())) else "rank"

    @property
    def needs_every_rank(self) -> bool:
        """Whether ranks share a layer, so that none may continue with another random state."""
        parallel = any(map(sharding.is_tensor_parallel, self.models.values()))
        return parallel or megatron_tracker() is not None

    @property
    def has_scaler(self) -> bool:
        return bool(self.others["scaler"])

    def scaler_updates(self) -> int:
        """Return a number that grows with each update of a gradient scaler.

        A scaler may skip the optimizer's step, but never its own update.
        """
        if not self.others["scaler"]:
            return 0
        scales = (getattr(scaler, "_scale", None) for scaler in self.others["scaler"].values())
        return sum(getattr(scale, "_version", 0) for scale in scales)

    def trained_count(self) -> int:
        """Return how many values of this rank may get moments; frozen parameters get none."""
        masters = {
            id(parameter) for table in self._masters.values() for parameter in table.values()
        }
        trained = (
            parameter for optimizer in self.optimizers.values() for parameter in optimizer.trained()
        )
        found = (
            parameter
            for parameter in trained
            if parameter.requires_grad or id(parameter) in masters
        )
        return sum(
            (parameter._local_tensor if is_sharded(parameter) else parameter).numel()
            for parameter in found
        )

    def module_tensors(self) -> list[StateDict] | None:
        """Return the tensors of each module; None: another large object has a state of its own."""
        known = {*self._tensors, *self.small.capture()}
        others = ((kind, name) for kind in ("scheduler", "extra") for name in self.others[kind])
        if self._counters or not known.issuperset(others):
            return None
        extra = (table for (kind, _), table in self._tensors.items() if kind != "model")
        return [*self._model_tables().values(), *extra]

    def _model_tables(self) -> dict[str, StateDict]:
        """Return the tensors of each model, with the buffers of the last step's end."""
        models = {name: dict(self._tensors["model", name]) for name in self.models}
        for (_, _, full, name), copy in zip(
            self._buffers, self._buffer_copies.copies, strict=False
        ):
            models[name][full] = copy
        return models

    def frozen_count(self) -> int:
        """Return how many of the optimizers' tensors get no gradient."""
        trained = (
            parameter for optimizer in self.optimizers.values() for parameter in optimizer.trained()
        )
        return sum(not parameter.requires_grad for parameter in trained)

    def scheduler_step(self) -> int | None:
        """Return the first scheduler's step count, if it has one."""
        for scheduler in self.others["scheduler"].values():
            return getattr(scheduler, "last_epoch", None)
        return None

    def learning_rate(self) -> float:
        """Return the first optimizer's first learning rate.

        NaN if it is not a plain number: reading a tensor may wait for the device.
        """
        for optimizer in self.optimizers.values():
            groups = getattr(optimizer.inner, "param_groups", None)
            rate = groups[0].get("lr") if groups else None
            return rate if isinstance(rate, float) else math.nan
        return math.nan

    def record_step_end(self) -> tuple[Any, int | None]:
        """Copy the buffers; return the data's position and the sampler's epoch."""
        if self.outdated or self._has_other_members():
            self.list_tensors()
        if self._buffers:
            self._buffer_copies.update()
        if self.transient:
            import torch

            sources = [buffer.source() for buffer in self.transient]
            torch._foreach_copy_([buffer.last for buffer in self.transient], sources)
        if self._counters:
            self._counts = {name: counter.state_dict() for name, counter in self._counters.items()}
        data = None
        # torchdata would make an iterator, and draw a seed for it.
        if self._data is not None and not _has_no_iterator(self._data):
            data = detached(_state_of("data", type(self._data).__name__, self._data))
        return data, getattr(self._sampler, "epoch", None)

    def tree(self) -> StateDict:
        """Return the state as a tree of tensors and plain values.

        No tensor is copied and no module is called.
        """
        tree = self.trained()
        tree["counters"] = self._counts
        for kind, objects in self.others.items():
            tree[kind] = {name: self._state_of(kind, name) for name in objects}
        return tree

    def tensor_tree(self) -> StateDict:
        """Return the part of the tree with the modules and optimizers. Raises as `trained` does."""
        extra = {name: table for (kind, name), table in self._tensors.items() if kind == "extra"}
        return {**self.trained(), "extra": extra}

    def trained(self) -> StateDict:
        """Return the models' and optimizers' part of the tree.

        Raises:
            SnapshotError: the optimizer has new parameters that are not listed yet.
        """
        tables = [*self._tensors.values(), *self._masters.values()]
        listed = {id(tensor) for table in tables for tensor in table.values()}
        optimizers = self.optimizers.values()
        if not all(
            id(parameter) in listed for optimizer in optimizers for parameter in optimizer.trained()
        ):
            self.outdated = True
            raise SnapshotError(
                "the model has new parameters; they are saved from the next step on"
            )
        tree: StateDict = {"model": self._model_tables()}
        tree["optimizer"] = {
            name: optimizer.state_dict() for name, optimizer in self.optimizers.items()
        }
        tree["masters"] = {name: dict(table) for name, table in self._masters.items() if table}
        return tree

    def fingerprint(self, data: Any, others: Mapping[str, str] | None = None) -> str:
        """Return a digest that ranks share only if they hold the same state.

        It covers parameters, moments and data position.

        Args:
            others: digests of what else a replica must have.

        Raises:
            SnapshotError: the state has values that cannot be saved.
        """
        tree = {**self.trained(), "data": replicas.shared_position(data), **(others or {})}
        return state_check.fingerprint(lay_out(tree), self.buffer_names)

    def load(self, tree: Mapping[str, Any], data: Any, epoch: int | None) -> None:
        """Load a saved state into the job's objects. The tree gets the names that they have now.

        Raises:
            RestoreError: the state does not fit the objects.
        """
        for (kind, name), listed in self._tensors.items():
            if name in tree[kind]:
                names = self._saved_names[kind, name]
                tree[kind][name] = module_names.fitted(tree[kind][name], listed, names)
        for name, masters in self._masters.items():
            sharding.load_tensors(masters, tree.get("masters", {}).get(name, {}))
        kinds: Mapping[str, Mapping[str, Any]] = {
            "model": self.models,
            "optimizer": self.optimizers,
            **self.others,
        }
        for kind, objects in kinds.items():
            added = objects.keys() - tree[kind].keys() if kind == "extra" else set()
            differing = (tree[kind].keys() ^ objects.keys()) - added - {PLAIN}
            if any(not str(name).startswith(FRAMEWORK_PREFIX) for name in differing):
                saved = ", ".join(tree[kind]) or "none"
                attached = ", ".join(objects) or "none"
                raise RestoreError(f"the snapshot has as {kind}: {saved}; attached are: {attached}")
            for name, stateful in objects.items():
                if name in added:
                    if name != PLAIN and not str(name).startswith(FRAMEWORK_PREFIX):
                        self.not_in_snapshot.append(name)
                    continue
                try:
                    self._load_one(kind, name, stateful, tree[kind][name])
                except (RuntimeError, ValueError, KeyError, TypeError) as error:
                    reason = " ".join(str(error).split())[:300]
                    raise RestoreError(
                        f"the snapshot's {kind} does not fit the attached one: {reason}"
                    ) from None
        for name, counters in self._counters.items():
            counters.load_state_dict(tree["counters"][name])
        if self._sampler is not None and epoch is not None:
            self._sampler.set_epoch(epoch)
        if self._data is not None and data is not None:
            try:
                if live_types.is_incomplete(data):  # asking a loader for its state begins a pass
                    data = live_types.completed("data", data, None, ())
                self._data.load_state_dict(data)
            except (AssertionError, RuntimeError, ValueError, KeyError, TypeError) as error:
                reason = " ".join(str(error).split())[:300]
                raise RestoreError(
                    f"`data` does not accept its saved position: {reason}"
                ) from error
        self._counts = tree.get("counters", {})
        if self._has_other_members():
            self.list_tensors()
        self._buffer_copies.update()  # the next forward pass changes them

    def copied_in(self) -> tuple[str, ...]:
        """Return the prefixes of the saved tensors that `load` neither keeps nor changes."""
        return tuple(
            f"model/{name}/"
            for name, model in self.models.items()
            if ("model", name) in self._in_place or all(map(_is_loaded_by_torch, model.modules()))
        )

    def model_tensors(self) -> list[Any]:
        """Return the listed tensors of all models."""
        return [tensor for name in self.models for tensor in self._tensors["model", name].values()]

    def load_small(self, values: SmallValues, keys: Collection[tuple[str, str]]) -> None:
        """Set some of the schedulers, learning rates and counters to recorded values."""
        self.small.apply(values, keys, self._load_one)

    def _load_one(self, kind: str, name: str, stateful: Any, saved: Any) -> None:
        if (kind, name) in self._tensors:
            _retype_buffers(self._tensors[kind, name], saved)
        elif kind != "optimizer" and live_types.is_incomplete(saved):
            live = live_types.state_before_load(stateful)
            saved = live_types.completed(f"{kind}/{name}", saved, live, self.model_tensors())
        if has_hooks(stateful):  # an optimizer in `extra`
            load_with_saved_types(stateful, saved)
            return
        if (kind, name) in self._in_place:
            sharding.drop_gathered(stateful)
            sharding.load_tensors(self._tensors[kind, name], saved)
            return
        if loader_hooks.can_observe(stateful):
            loader_hooks.load_in_place(stateful, saved, self.before_other_fetch)
            return
        if type(stateful).__name__ == "OptimizerParamScheduler":
            stateful.num_steps = 0  # Megatron's adds the saved steps to those it has
        stateful.load_state_dict(saved)


def _is_loaded_by_torch(module: Any) -> bool:
    """Return whether a module's saved tensors reach no hook or method that could keep them."""
    methods = (module.load_state_dict, module._load_from_state_dict, module.set_extra_state)
    tensors = (*module.parameters(recurse=False), *module.buffers(recurse=False))
    owners = (str(getattr(item, "__module__", "")) for item in (*methods, *map(type, tensors)))
    is_plain = all(name == "torch" or name.startswith("torch.nn.") for name in owners)
    return is_plain and not module._load_state_dict_pre_hooks


def _retype_buffers(listed: Mapping[str, Any], saved: Mapping[str, Any]) -> None:
    """Give buffers their saved types: a forward pass may have replaced them by wider ones."""
    import torch

    for name, live in listed.items():
        value: Any = saved.get(name)
        if type(live) is type(value) is torch.Tensor and live.dtype != value.dtype:
            live.data = live.data.to(value.dtype)


def _state_of(kind: str, name: str, stateful: Any) -> Any:
    """Return an attached object's state. Raises SnapshotError, or RuntimeError for a new try."""
    try:
        return stateful.state_dict()
    except RuntimeError:  # a dict grew during iteration, or the device has failed
        raise
    except Exception as error:  # the script's own code
        raise SnapshotError(f"`{kind}` ({name}): state_dict() failed: {error!r}") from None


def _returns_live_tensors(stateful: Any) -> bool:
    """Return whether an object's `state_dict` has tensors, and makes no new ones."""
    try:
        first, second = (tensors_in([stateful.state_dict()]) for _ in range(2))
        return bool(first) and [x.data_ptr() for x in first] == [x.data_ptr() for x in second]
    except Exception:  # the copy calls it too, and reports the error
        return False


def detached(position: Any) -> Any:
    """Return a data position that stays as it is: a loader may hand out its live counters."""
    if type(position) in _IMMUTABLE:
        return position
    if type(position) in (set, frozenset):
        return position.copy()
    if type(position) not in (dict, list, tuple, bytes) and (typed := take_apart(position)):
        return with_content(typed, detached)
    if isinstance(position, dict):
        if len(position) > _POSITION_ITEMS_MAX:
            return dict(position)
        return {
            key: value if type(value) in _IMMUTABLE else detached(value)
            for key, value in position.items()
        }
    if isinstance(position, list | tuple):
        if len(position) <= _POSITION_ITEMS_MAX:
            return (list if isinstance(position, list) else tuple)(map(detached, position))
        return position[:] if len(position) <= _POSITION_VALUES_MAX else position
    if hasattr(position, "shape") and math.prod(position.shape) <= _POSITION_VALUES_MAX:
        return position.clone() if hasattr(position, "clone") else position.copy()
    return position


def unwrapped(module: Any) -> Any:
    """Return the module inside DistributedDataParallel and the like, or compile."""
    while True:
        if hasattr(module, "_orig_mod"):
            module = module._orig_mod
        elif type(module).__name__ in module_names.WRAPPERS:
            module = module.module
        else:
            return module


def _has_no_iterator(loader: Any) -> bool:
    attributes = getattr(loader, "__dict__", {})
    return "next_iter_state" in attributes and attributes.get("_iterator") is None


def _sampler_of(loader: Any) -> Any:
    attributes = getattr(loader, "__dict__", {})
    batches = attributes.get("batch_sampler")
    for sampler in (attributes.get("sampler"), batches, getattr(batches, "sampler", None)):
        if hasattr(sampler, "set_epoch") and isinstance(getattr(sampler, "epoch", None), int):
            return sampler
    return None


def _by_name(objects: Any) -> dict[str, Any]:
    if objects is None:
        return {}
    if isinstance(objects, Mapping):
        return dict(objects)
    if isinstance(objects, Sequence):
        return {str(index): item for index, item in enumerate(objects)}
    return {"main": objects}
