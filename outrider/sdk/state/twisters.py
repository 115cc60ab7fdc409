"""States of the CPU's random generators, read only when they have changed.

To ask one for its state takes 30 to 100 microseconds with cold caches, and most training steps on a
GPU use none of them. To compare the memory of its Mersenne Twister with an earlier copy takes one.
"""

import ctypes
import random
import struct
from typing import Any, Final

from outrider.sdk.state.frozen import byte_tensor, freeze, tensor_bytes

#: 624 words and the position in them.
_TWISTER_BYTES: Final = 625 * 4
#: In torch's `CPUGeneratorImpl`, seed and position come before the words, and two normal deviates
#: that may wait come after them (`ATen/CPUGeneratorImpl.h`, `ATen/core/MT19937RNGEngine.h`).
_TORCH_BEFORE_BYTES: Final = 20
_TORCH_BYTES: Final = _TORCH_BEFORE_BYTES + 624 * 4 + 28


def _view(address: int, size: int = _TWISTER_BYTES) -> memoryview:
    return memoryview((ctypes.c_char * size).from_address(address))


class TorchState:
    """The state of a `torch.Generator`."""

    def __init__(self, generator: Any) -> None:
        self.generator = generator
        self._seen = b""
        self._frozen = b""
        self._memory: memoryview | None = None
        if generator.device.type == "cpu" and hasattr(generator, "_cdata"):
            seed, _, _, _, *words = struct.unpack_from("=QiiQ624Q", self.frozen())
            start = _view(generator._cdata).tobytes().find(struct.pack("=4I", *words[:4]))
            if start >= _TORCH_BEFORE_BYTES:
                memory = _view(generator._cdata + start - _TORCH_BEFORE_BYTES, _TORCH_BYTES)
                if struct.unpack_from("=Q12x624I", memory) == (seed, *words):
                    self._memory = memory

    def frozen(self) -> bytes:
        """Return the bytes of `get_state()`."""
        seen = b"" if self._memory is None else self._memory.tobytes()
        if not seen or seen != self._seen:
            self._seen = seen
            self._frozen = tensor_bytes(self.generator.get_state())
        return self._frozen

    def load(self, frozen: bytes) -> None:
        """Set the generator to what `frozen` has returned."""
        self.generator.set_state(byte_tensor(frozen))


class PythonState:
    """The state of the module `random`."""

    def __init__(self) -> None:
        self._generator: Any = random.getstate.__self__  # type: ignore[attr-defined]
        self._seen: object = None
        self._frozen = b""
        # CPython's `RandomObject` is the object's head, the position, and the words.
        self._memory: memoryview | None = None
        if type(self._generator).__basicsize__ >= object.__basicsize__ + _TWISTER_BYTES:
            memory = _view(id(self._generator) + object.__basicsize__)
            *words, position = self._generator.getstate()[1]
            if memory.tobytes() == struct.pack("=625I", position, *words):
                self._memory = memory

    def frozen(self) -> bytes:
        """Return `random.getstate()`, frozen."""
        seen = self._memory and (self._memory.tobytes(), self._generator.gauss_next)
        if not seen or seen != self._seen:
            self._seen = seen
            self._frozen = freeze(random.getstate())
        return self._frozen


class NumpyState:
    """The state behind the functions of `numpy.random`."""

    def __init__(self, numpy: Any) -> None:
        self._random = numpy.random
        self._bits: Any = None
        self._memory: memoryview | None = None
        self._seen = b""
        self._frozen = b""

    def frozen(self) -> bytes:
        """Return `numpy.random.get_state()` with its words as bytes, frozen."""
        if (bits := self._random.mtrand._rand._bit_generator) is not self._bits:
            self._bits = bits
            is_twister = type(bits).__name__ == "MT19937"
            self._memory = _view(bits.ctypes.state_address) if is_twister else None
        if self._memory is None:
            return freeze(self._random.get_state(legacy=False))
        if (seen := self._memory.tobytes()) != self._seen:
            name, words, position, has_gauss, gauss = self._random.get_state()
            self._frozen = freeze((name, words.tobytes(), position, has_gauss, gauss))
            # A normal deviate that waits is handed out without a change of the words.
            self._seen = b"" if has_gauss else seen
        return self._frozen
