"""The names that a model's tensors have without wrappers, as in torch's `get_model_state_dict`."""

from typing import Final

#: The attributes in which compilation, activation checkpointing and offloading keep a module.
_WRAPPED: Final = frozenset({"_orig_mod", "_checkpoint_wrapped_module"})


def plain_name(name: str) -> str:
    """Return a tensor's name without the parts that wrappers of blocks add to it."""
    return ".".join(part for part in name.split(".") if part not in _WRAPPED)
