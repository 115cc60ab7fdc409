"""The optimizers of DeepSpeed and Megatron core, which train master copies of the parameters.

A rank saves its own part of the masters and moments. The model's weights are left out: with ZeRO-1
on a thousand ranks they would be nearly all of every shard, and ZeRO-3 and Megatron move them
during the forward pass. A restore has the framework compute them, as it does after each step.

Neither framework is imported. Classes are known by their exact names, because a subclass may keep
state elsewhere.
"""

import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from outrider.sdk.state.optimizers import AttachedOptimizer, load_with_saved_types, wrapper_chain
from outrider.snapshots.manifest import Fragment
from outrider.snapshots.shard import StateDict

#: Attributes of DeepSpeed's optimizers that are set if state is elsewhere, or changes outside step.
_DEEPSPEED_REFUSED: Final = {
    "swap_optimizer": "NVMe offload",
    "params_in_nvme_and_cpu": "NVMe offload",
    "backup_optimizer": "partial offload",
    "zenflow": "ZenFlow",
    "torch_autocast_gradscaler": "torch_autocast in float16",
    "zero_quantized_nontrainable_weights": "quantized frozen weights",
}
#: The same for Megatron's configurations of the optimizer and of data parallelism.
_MEGATRON_REFUSED: Final = (
    "use_precision_aware_optimizer",
    "optimizer_cpu_offload",
    "use_megatron_fsdp",
    "fp8_param_gather",
)


def adapt_optimizer(given: Any) -> list[AttachedOptimizer]:
    """Return the adapter of an optimizer; several for a chain of Megatron's."""
    for wrapper in wrapper_chain(given):
        if _class_of(wrapper) == "megatron.ChainedOptimizer":
            parts = (
                part
                for part in wrapper.chained_optimizers
                if not getattr(part, "is_stub_optimizer", False)
            )
            return [adapter for part in parts for adapter in adapt_optimizer(part)]
        if _class_of(wrapper).startswith(("deepspeed.", "megatron.")) and hasattr(
            wrapper, "optimizer"
        ):
            return [_ADAPTERS.get(_class_of(wrapper), _Unknown)(wrapper)]
    return [AttachedOptimizer(given)]


def _class_of(value: Any) -> str:
    return f"{type(value).__module__.partition('.')[0]}.{type(value).__name__}"


class PlainAttributes:
    """Numbers of an object that has no `state_dict`: the named ones, or all."""

    def __init__(self, target: Any, *names: str) -> None:
        self._values = vars(target)
        self._names = names

    def state_dict(self) -> dict[str, float]:
        """Return the numbers by name."""
        found = ((name, self._values.get(name)) for name in self._names or self._values)
        return {name: value for name, value in found if isinstance(value, int | float)}

    def load_state_dict(self, state: Mapping[str, float]) -> None:
        """Set the numbers."""
        self._values.update(state)


class _Unknown(AttachedOptimizer):
    def why_not_saved(self, parameters: Collection[int]) -> str:
        return f"the optimizer {_class_of(self.outer)} is not supported"


class _WithMasters(AttachedOptimizer):
    """What both frameworks have in common."""

    #: Method of the outer optimizer with which a step begins. The loss scale changes before the
    #: inner optimizer runs, and after an overflow that does not run at all.
    _first_call = "step"

    def _scaler(self) -> Any:
        """Return the loss scaler, with `state_dict`; None: there is none."""
        raise NotImplementedError

    def _compute_weights(self) -> None:
        """Compute the derived parameters from the masters. May be collective."""
        raise NotImplementedError

    def may_skip(self) -> bool:
        return self._scaler() is not None

    def before_change(self, call: Callable[[], None]) -> Callable[[], None]:
        plain = getattr(self.outer, self._first_call)
        calls = [call]

        @functools.wraps(plain)
        def announced(*args: Any, **kwargs: Any) -> Any:
            for callback in calls:
                callback()
            return plain(*args, **kwargs)

        setattr(self.outer, self._first_call, announced)
        return calls.clear  # others may have wrapped the method since

    def state_dict(self) -> StateDict:
        """Pack the state as torch does; the frameworks' own methods move or gather tensors."""
        trained = self.trained()
        index = {id(parameter): at for at, parameter in enumerate(trained)}
        state = self.inner.state
        scaler = self._scaler()
        return {
            "state": {
                at: state[parameter] for at, parameter in enumerate(trained) if parameter in state
            },
            "param_groups": [
                {**group, "params": [index[id(tensor)] for tensor in tensors]}
                for group, tensors in zip(self.inner.param_groups, self.groups(), strict=False)
            ],
            "loss_scaler": scaler and scaler.state_dict(),
        }

    def load_state_dict(self, saved: StateDict) -> None:
        import torch

        before = [group["params"] for group in self.inner.param_groups]
        self._set_groups(self.groups())
        load_with_saved_types(self.inner, {key: saved[key] for key in ("state", "param_groups")})
        self._set_groups(before)
        if scaler := self._scaler():
            scaler.load_state_dict(saved["loss_scaler"])
        with torch.no_grad():
            self._compute_weights()

    def _set_groups(self, groups: list[list[Any]]) -> None:
        for group, tensors in zip(self.inner.param_groups, groups, strict=True):
            group["params"] = tensors


class _DeepSpeed(_WithMasters):
    """Mixed precision without ZeRO: every rank has, and saves, all masters and weights."""

    def why_not_saved(self, parameters: Collection[int]) -> str:
        used = [text for key, text in _DEEPSPEED_REFUSED.items() if getattr(self.outer, key, None)]
        if "Muon" in type(self.inner).__name__:  # its momentum changes in the backward pass
            used.append("Muon")
        return f"DeepSpeed with {used[0]} is not supported" if used else ""

    def _scaler(self) -> Any:
        for name in ("loss_scaler", "loss_scale_config"):
            if (scaler := getattr(self.outer, name, None)) is not None:
                return PlainAttributes(scaler)
        return PlainAttributes(self.outer, "cur_scale", "cur_iter", "last_overflow_iter")

    def _compute_weights(self) -> None:
        return None


class _Zero(_DeepSpeed):
    """ZeRO-1 and 2: one flat master for each parameter group."""

    is_partitioned = True

    def _weights(self) -> list[list[Any]]:
        """Return the parameters that each master has values of."""
        return list(getattr(self.outer, "bit16_groups", None) or self.outer.bf16_groups)

    def derived(self) -> list[Any]:
        return [parameter for group in self._weights() for parameter in group]

    def _ranges(self, weights: list[Any]) -> Iterator[tuple[Any, int, int, int]]:
        """Yield parameter, first value in it, first value in the master, and count."""
        for parameter in weights:
            if (mapping := getattr(parameter, "_hp_mapping", None)) is not None:
                own = mapping.lp_fragment_address
                yield parameter, own.start, mapping.hp_fragment_address.start, own.numel

    def fragments(self, models: Collection[Any]) -> list[Fragment]:
        if getattr(self.outer, "has_moe_layers", False) or _splits_tensors(self.outer):
            return []  # ranks have different parameters under one name
        names = {
            id(parameter): name for model in models for name, parameter in model.named_parameters()
        }
        found = []
        for master, weights in enumerate(self._weights()):
            for weight, start, at, count in self._ranges(weights):
                if count > 0 and id(weight) in names:
                    found.append(
                        Fragment(names[id(weight)], *_whole(weight), start, count, master, at)
                    )
        return found

    def _compute_weights(self) -> None:
        self.outer.update_lp_params()
        if hasattr(self.outer, "_lazy_init_hp_params_optimizer_state"):
            # DeepSpeed's views of each parameter's moments must be those of the loaded ones.
            self.outer._hp_optimizer_states_linked = False
            if self.inner.state:
                self.outer._lazy_init_hp_params_optimizer_state()


def _whole(parameter: Any) -> tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]:
    """Return shape, offset and size for a rank that computes with the whole parameter."""
    shape = tuple(getattr(parameter, "ds_shape", parameter.shape))
    return shape, (0,) * len(shape), shape


def _splits_tensors(optimizer: Any) -> bool:
    group = getattr(optimizer, "model_parallel_group", None)
    return bool(group.size() > 1 if group is not None else getattr(optimizer, "mpu", None))


class _Zero3(_Zero):
    """ZeRO-3: the inner optimizer is given each master only while it steps."""

    def groups(self) -> list[list[Any]]:
        found: list[list[Any]] = [[] for _ in self.inner.param_groups]
        for index, master in enumerate(self.outer.fp32_partitioned_groups_flat):
            found[self.outer.sub_group_to_group_id[index]].append(master)
        return found

    def _weights(self) -> list[list[Any]]:
        return list(self.outer.fp16_groups)

    def _ranges(self, weights: list[Any]) -> Iterator[tuple[Any, int, int, int]]:
        import torch.distributed as dist

        at = 0
        for parameter in weights:
            size = parameter.partition_numel()
            start = dist.get_rank(parameter.ds_process_group) * size
            yield parameter, start, at, min(size, parameter.ds_numel - start)
            at += size

    def fragments(self, models: Collection[Any]) -> list[Fragment]:
        """Add frozen parameters, which are partitioned too."""
        found = super().fragments(models)
        derived = set(map(id, self.derived()))
        for model in models if found else ():
            for name, parameter in model.named_parameters():
                if id(parameter) not in derived and hasattr(parameter, "ds_tensor"):
                    ((_, start, at, count),) = self._ranges([parameter])
                    found.append(Fragment(name, *_whole(parameter), start, max(0, count), None, at))
        return found

    def _compute_weights(self) -> None:
        self.outer.checkpoint_event_prologue()  # releases gathered parameters
        for index in range(len(self.outer.fp16_groups)):
            self.outer._reassign_or_swap_out_partitioned_parameters(index)
        self.outer.checkpoint_event_epilogue()


class _Megatron(_WithMasters):
    """Megatron's optimizers with a whole master for each parameter; in float32, the parameter."""

    _first_call = "prepare_grads"  # a chain does not call the `step` of its members

    def why_not_saved(self, parameters: Collection[int]) -> str:
        for config in (self.outer.config, getattr(self.outer, "ddp_config", None)):
            for option in _MEGATRON_REFUSED:
                if getattr(config, option, False):
                    return f"Megatron with {option} is not supported"
        if any(hasattr(parameter, "device_mesh") for parameter in self.trained()):
            return "Megatron with torch's FSDP2 is not supported"
        return ""

    def _masters(self) -> Iterator[tuple[Any, Any, int]]:
        """Yield parameter, its master, and the parameter's first value that the master has."""
        halves = getattr(self.outer, "float16_groups", ())
        weights = {id(parameter.main_param): parameter for group in halves for parameter in group}
        for master in self.trained():
            yield weights.get(id(master), master), master, 0

    def derived(self) -> list[Any]:
        return [parameter for parameter, _, _ in self._masters()]

    def fragments(self, models: Collection[Any]) -> list[Fragment]:
        """Use the names and offsets of Megatron's own distributed checkpoints."""
        blocks: dict[int, list[Any]] = {}
        for model in models:
            for shard in model.sharded_state_dict().values():
                blocks[id(shard.data)] = shard.build() if hasattr(shard, "build") else [shard]
        index = {id(parameter): at for at, parameter in enumerate(self.trained())}
        found = []
        for parameter, master, first in self._masters():
            own = blocks.get(id(parameter))
            if not isinstance(own, list) or not all(shard.data.is_contiguous() for shard in own):
                return []
            for block in own:
                begin = block.data.storage_offset() - parameter.storage_offset()
                low = max(first, begin)
                high = min(first + master.numel(), begin + block.data.numel())
                # Else another pipeline stage or tensor rank has the same block.
                if low < high and block.replica_id[:2] == (0, 0):
                    size = (1,) * block.prepend_axis_num + tuple(block.local_shape)
                    region = (tuple(block.global_shape), tuple(block.global_offset), size)
                    values = (low - begin, high - low, index[id(master)], low - first)
                    found.append(Fragment(block.key, *region, *values))
        return found

    def _scaler(self) -> Any:
        return getattr(self.outer, "grad_scaler", None)

    def _compute_weights(self) -> None:
        if hasattr(self.outer, "_copy_main_params_to_model_params"):
            self.outer._copy_main_params_to_model_params()


class _MegatronDistributed(_Megatron):
    """Megatron's distributed optimizer: data-parallel ranks have ranges of the masters."""

    is_partitioned = True

    def _masters(self) -> Iterator[tuple[Any, Any, int]]:
        outer = self.outer
        weights = (*outer.model_fp32_groups, *outer.model_float16_groups)
        masters = (*outer.shard_fp32_groups, *outer.shard_fp32_from_float16_groups)
        for pair in zip(weights, masters, strict=True):
            for parameter, master in zip(*pair, strict=True):
                yield parameter, master, outer._get_model_param_range_map(parameter)["param"].start

    def derived(self) -> list[Any]:
        return [parameter for buffer in self.outer.buffers for parameter in buffer.params]

    def _compute_weights(self) -> None:
        super()._compute_weights()
        for chunk in self.outer.model_chunks:
            chunk.start_param_sync(force_sync=True)


_ADAPTERS: Final[Mapping[str, type[AttachedOptimizer]]] = {
    "deepspeed.FP16_Optimizer": _DeepSpeed,
    "deepspeed.FP16_UnfusedOptimizer": _DeepSpeed,
    "deepspeed.BF16_Optimizer": _Zero,
    "deepspeed.DeepSpeedZeroOptimizer": _Zero,
    "deepspeed.DeepSpeedZeroOptimizer_Stage3": _Zero3,
    "megatron.FP32Optimizer": _Megatron,
    "megatron.Float16OptimizerWithFloat16Params": _Megatron,
    "megatron.DistributedOptimizer": _MegatronDistributed,
}
