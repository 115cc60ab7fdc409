"""How the state of an attached optimizer is read and loaded.

A wrapper around a PyTorch optimizer, such as Accelerate's, is accepted if its state is the
optimizer's. Those of DeepSpeed and Megatron train master copies:
see `outrider.sdk.state.master_weights`.
"""

import contextlib
import textwrap
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from outrider.sdk.state import live_types, sharding
from outrider.sdk.state.stamp import tensors_in
from outrider.snapshots.manifest import Fragment
from outrider.snapshots.shard import StateDict
from outrider.snapshots.value_types import take_apart, with_content

_WRAPPERS_MAX: Final = 8
ADD_GROUPS: Final = (
    "add all groups before restore(); parameters that are frozen do not change in an optimizer"
)


def wrapper_chain(optimizer: Any) -> Iterator[Any]:
    """Yield an optimizer and those inside it, the outermost first."""
    for _ in range(_WRAPPERS_MAX):
        yield optimizer
        optimizer = getattr(optimizer, "optimizer", None)
        if optimizer is None:
            return


def has_hooks(optimizer: Any) -> bool:
    """Return whether this is a PyTorch optimizer, whose steps can be observed."""
    return "_optimizer_step_pre_hooks" in getattr(optimizer, "__dict__", {})


class AttachedOptimizer:
    """A PyTorch optimizer that trains parameters directly, in a model or outside.

    Attributes:
        outer: as the script attached it.
        inner: the PyTorch optimizer.
        is_partitioned: each rank has another part of the state.
    """

    is_partitioned = False

    def __init__(self, outer: Any) -> None:
        self.outer = outer
        self.inner = next(filter(has_hooks, wrapper_chain(outer)), outer)

    def groups(self) -> list[list[Any]]:
        """Return the tensors that it changes, by parameter group."""
        return [group["params"] for group in self.inner.param_groups]

    def trained(self) -> list[Any]:
        """Return the tensors that it changes, in the order of its state."""
        return [parameter for group in self.groups() for parameter in group]

    def derived(self) -> list[Any]:
        """Return the parameters that are not saved, because `load_state_dict` computes them."""
        return []

    def fragments(self, models: Collection[Any]) -> list[Fragment]:
        """Return where the values of derived parameters lie in the trained tensors."""
        return []

    def may_skip(self) -> bool:
        """Return whether a loss scaler may leave the step that begins without effect.

        torch's scaler calls a fused optimizer also after an overflow, and sets `found_inf` on it.
        """
        return hasattr(self.inner, "found_inf")

    def why_not_saved(self, parameters: Collection[int]) -> str:
        """Return why its state cannot be saved; empty: it can.

        Args:
            parameters: `id` of each parameter of the attached modules.
        """
        inner = self.inner
        if not has_hooks(inner):
            return f"{type(inner).__name__} has no step hooks, so its updates cannot be seen"
        if not parameters:
            return "the optimizer's model is not attached: pass it as `model=`"
        if why := _computes_its_state(inner):
            return why
        if self.outer is not inner and self.outer.state_dict().keys() != inner.state_dict().keys():
            return f"{type(self.outer).__name__} keeps additional state beside the optimizer's"
        return ""

    def before_change(self, call: Callable[[], None]) -> Callable[[], None]:
        """Have `call` called before each step changes the state; return what undoes this.

        PyTorch's own optimizers change nothing before their closure returns, and a rank that waits
        for a lost one hangs in the closure: there the call follows it.
        """
        import torch

        # `torch.compile` of the optimizer's step must not trace the SDK.
        untraced = torch._disable_dynamo

        def call_plainly() -> None:  # torch sets an attribute, which a method cannot have
            call()

        announce = untraced(call_plainly)

        def hook(optimizer: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
            closure: Any = args[1] if len(args) > 1 else kwargs.get("closure")
            if not callable(closure) or not _is_torch_step(optimizer):
                call()
                return None

            def computed() -> Any:
                result = closure()
                announce()
                return result

            if len(args) > 1:
                return (args[0], computed, *args[2:]), kwargs
            return args, {**kwargs, "closure": computed}

        remove: Callable[[], None] = self.inner.register_step_pre_hook(untraced(hook)).remove
        return remove

    def state_dict(self) -> StateDict:
        """Return the state without copying a tensor. For any thread."""
        state: StateDict = self.inner.state_dict()
        return state

    def load_state_dict(self, saved: StateDict) -> None:
        """Load a state from a shard, after the trained tensors. All ranks call it."""
        if (count := len(saved.get("param_groups", ()))) > len(self.groups()):
            raise ValueError(
                f"it had {count} parameter groups, and has {len(self.groups())}: {ADD_GROUPS}"
            )
        saved = sharding.join_optimizer_state(self.trained(), saved)
        if live_types.is_incomplete(saved):
            saved = live_types.completed("optimizer", saved, None, self.trained())
        load_with_saved_types(self.inner, saved)


def load_with_saved_types(optimizer: Any, saved: StateDict) -> None:
    """Load an optimizer's state, and undo the conversions of torch's `load_state_dict`.

    That garbles containers and strings. In torch 2.15 it also casts every tensor but `step` to the
    type of its parameter.
    """
    import torch

    is_typed = _has_named_tuple(saved.get("state"))
    with getattr(torch.optim, "preserve_state_dtype_on_load", contextlib.nullcontext)():
        optimizer.load_state_dict({**saved, "state": _plain(saved["state"])} if is_typed else saved)
    for group, saved_group in zip(
        optimizer.param_groups, saved.get("param_groups", ()), strict=False
    ):
        for parameter, index in zip(group["params"], saved_group["params"], strict=False):
            state = optimizer.state.get(parameter, {})
            for key, value in saved.get("state", {}).get(index, {}).items():
                if key in state and key != "step":
                    state[key] = _as_saved(state[key], value)


def _has_named_tuple(value: Any) -> bool:
    if isinstance(value, dict | list) or type(value) is tuple:
        return any(map(_has_named_tuple, value.values() if isinstance(value, dict) else value))
    return isinstance(value, tuple)


def _plain(value: Any) -> Any:
    """Return nested containers without named tuples, which torch fails to rebuild."""
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(map(_plain, value))
    return value


def _as_saved(loaded: Any, saved: Any) -> Any:
    """Return a loaded value with the saved tensors in place of those that have another type."""
    import torch

    if torch.is_tensor(loaded) and torch.is_tensor(saved):
        return loaded if loaded.dtype == saved.dtype else saved.to(loaded.device)
    if type(saved) not in (dict, list, tuple) and isinstance(saved, dict | list | tuple | deque):
        typed = take_apart(saved)
        if typed and (held := take_apart(loaded)):
            return with_content(typed, lambda items: _as_saved(held.content, items))
    if isinstance(loaded, dict) and isinstance(saved, dict):
        loaded.update({key: _as_saved(loaded[key], saved[key]) for key in loaded if key in saved})
    elif type(loaded) is type(saved) in (list, tuple) and len(loaded) == len(saved):
        return type(loaded)(map(_as_saved, loaded, saved, strict=False))
    return saved if type(loaded) is type(saved) is str else loaded


def _is_torch_step(optimizer: Any) -> bool:
    return bool(type(optimizer).step.__module__.startswith("torch.optim."))


def _computes_its_state(optimizer: Any) -> str:
    """Return why `state_dict` must not be called beside the training.

    One that only packs its tensors returns the same ones each time, and may be called. One that
    makes new tensors may have gathered them from other ranks.
    """
    import torch

    if type(optimizer).state_dict is torch.optim.Optimizer.state_dict:
        return ""
    kind = type(optimizer).__name__
    try:
        first = optimizer.state_dict()
        second = optimizer.state_dict()
    except RuntimeError as error:  # ZeroRedundancyOptimizer: "has not been consolidated"
        reason = textwrap.shorten(str(error).partition(". ")[0], 100, placeholder=" ..")
        return f"{kind}.state_dict() cannot be called at any time: {reason}"
    if [x.data_ptr() for x in tensors_in([first])] == [x.data_ptr() for x in tensors_in([second])]:
        return ""
    return f"{kind}.state_dict() computes new tensors"
