"""Read and set the RNG states of Python, numpy and torch as bytes, by their own functions."""

import random
import sys
from collections.abc import Mapping
from typing import Any

from outrider.sdk.state.frozen import byte_tensor, freeze, tensor_bytes, thaw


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


def host_states() -> dict[str, bytes]:
    """Return the global generators of torch on the CPU, of Python, and of numpy if it is loaded."""
    states = {
        "torch": tensor_bytes(sys.modules["torch"].default_generator.get_state()),
        "python": freeze(random.getstate()),
    }
    if "numpy.random" in sys.modules:
        states["numpy"] = _numpy_state(sys.modules["numpy"])
    return states


def set_host_states(states: Mapping[str, bytes]) -> None:
    """Set the generators to what `host_states` has returned; those that it lacks stay."""
    if "torch" in states:
        sys.modules["torch"].default_generator.set_state(byte_tensor(states["torch"]))
    if "python" in states:
        random.setstate(thaw(states["python"]))
    if "numpy" in states:
        import numpy

        own = thaw(states["numpy"])
        if isinstance(own, tuple):
            own = (own[0], numpy.frombuffer(own[1], numpy.uint32), *own[2:])
        numpy.random.set_state(own)


def _numpy_state(numpy: Any) -> bytes:
    """Return the state behind the functions of `numpy.random`, frozen.

    That of the default generator is the tuple of `get_state()`, with its words as bytes.
    """
    state = numpy.random.get_state(legacy=False)
    if (name := state["bit_generator"]) != "MT19937":
        return freeze(state)
    words, position = state["state"]["key"], state["state"]["pos"]
    return freeze((name, words.tobytes(), position, state["has_gauss"], state["gauss"]))
