"""Read and set the RNG states of Python, numpy and torch as bytes, by their own functions."""

import random
from typing import Any

from outrider.sdk.state.frozen import byte_tensor, freeze, tensor_bytes


class TorchState:
    """The state of a `torch.Generator`."""

    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def frozen(self) -> bytes:
        """Return the bytes of `get_state()`."""
        return tensor_bytes(self.generator.get_state())

    def load(self, frozen: bytes) -> None:
        """Set the generator to what `frozen` has returned."""
        self.generator.set_state(byte_tensor(frozen))


def python_state() -> bytes:
    """Return `random.getstate()`, frozen."""
    return freeze(random.getstate())


def numpy_state(numpy: Any) -> bytes:
    """Return the state behind the functions of `numpy.random`, frozen.

    That of the default generator is the tuple of `get_state()`, with its words as bytes.
    """
    state = numpy.random.get_state(legacy=False)
    if (name := state["bit_generator"]) != "MT19937":
        return freeze(state)
    words, position = state["state"]["key"], state["state"]["pos"]
    return freeze((name, words.tobytes(), position, state["has_gauss"], state["gauss"]))
