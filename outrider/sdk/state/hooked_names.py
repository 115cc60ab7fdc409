"""Find the names that hooks or an overridden `state_dict` give the tensors of a sharded module.

That module is never asked (`outrider.sdk.state.sharding`). A stand-in is: a copy of the modules
with a placeholder for each tensor, in which no operation of torch may run, and so no collective.
"""

from collections.abc import Mapping
from typing import Any

from outrider.sdk.state.sharding import holds_nothing
from outrider.snapshots.tensor_names import plain_name


def hooked_names(module: Any) -> dict[str, str]:
    """Return each key of the `state_dict` -> its tensor's plain name; empty: there is no hook.

    Raises:
        Exception: they cannot be known; any that the user's code raises.
    """
    import torch

    if not any(map(_may_rename, module.modules())):
        return {}
    placeholders: dict[str, Any] = {}
    stand_in = _stand_in(module, "", placeholders)
    with _without_operations():
        state = stand_in.state_dict()
    names = {tensor.data_ptr(): name for name, tensor in placeholders.items()}
    found = {}
    for key, value in state.items():
        if torch.is_tensor(value) and value.data_ptr() in names:
            found[plain_name(key)] = names[value.data_ptr()]
        elif not holds_nothing(value):
            raise ValueError(f"{key} is neither a parameter nor a saved buffer")
    return found


def _may_rename(module: Any) -> bool:
    import torch

    return (
        type(module).state_dict is not torch.nn.Module.state_dict
        or "state_dict" in vars(module)
        or any(
            getattr(hook, "__qualname__", "") != "ActivationWrapper._post_state_dict_hook"
            for hook in module._state_dict_hooks.values()
        )
    )


def _stand_in(module: Any, prefix: str, placeholders: dict[str, Any]) -> Any:
    """Return a copy of a module and of those in it; add the placeholders by their plain names."""
    import torch

    if "state_dict" in vars(module) or hasattr(type(module), "__del__"):
        raise ValueError(f"{type(module).__name__} cannot be asked without side effects")

    def replaced(tensors: Mapping[str, Any]) -> dict[str, Any]:
        found = dict(tensors.items())
        for key, tensor in tensors.items():
            if tensor is not None and key not in module._non_persistent_buffers_set:
                found[key] = torch.zeros((), dtype=tensor.dtype, device="cpu").expand(tensor.shape)
                placeholders[plain_name(prefix + key)] = found[key]
        return found

    copy = object.__new__(type(module))
    vars(copy).update(
        vars(module),
        _parameters=replaced(module._parameters),
        _buffers=replaced(module._buffers),
        _modules={
            key: None if inner is None else _stand_in(inner, f"{prefix}{key}.", placeholders)
            for key, inner in module._modules.items()
        },
        _state_dict_pre_hooks={},  # FSDP2's move the real parameters
    )
    return copy


def _without_operations() -> Any:
    """Return a context in which this thread can do nothing with a tensor but detach it."""
    import torch
    from torch.utils._python_dispatch import TorchDispatchMode

    class Refusing(TorchDispatchMode):  # type: ignore[misc]
        def __torch_dispatch__(
            self, operation: Any, _: Any, arguments: Any = (), options: Any = None
        ) -> Any:
            if operation is not torch.ops.aten.detach.default:
                raise ValueError(f"its state_dict() calls {operation}")
            return operation(*arguments)

    return Refusing()
