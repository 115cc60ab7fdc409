"""Wrap a script's own random generators as objects with a `state_dict`."""

from typing import Any, Final

from outrider.snapshots.shard import StateDict

#: Module and name of each class, and the methods that return and set its state.
_METHODS: Final = {
    ("torch._C", "Generator"): ("get_state", "set_state"),
    ("numpy.random.mtrand", "RandomState"): ("get_state", "set_state"),
    ("random", "Random"): ("getstate", "setstate"),
}
_NUMPY_GENERATOR: Final = ("numpy.random._generator", "Generator")


def _class_name(value: object) -> tuple[str, str]:
    return type(value).__module__, type(value).__name__


def is_generator(value: object) -> bool:
    """Return whether this is a random generator of torch, numpy or Python."""
    name = _class_name(value)
    return name in _METHODS or name == _NUMPY_GENERATOR


class GeneratorState:
    """Reads and sets the state of a generator for which `is_generator` holds."""

    def __init__(self, generator: Any) -> None:
        self.generator = generator
        self._methods = _METHODS.get(_class_name(generator))

    def state_dict(self) -> StateDict:
        """Return the generator's state."""
        if self._methods is None:
            return {"state": self.generator.bit_generator.state}
        return {"state": getattr(self.generator, self._methods[0])()}

    def load_state_dict(self, saved: StateDict) -> None:
        """Set the generator's state."""
        if self._methods is None:
            self.generator.bit_generator.state = saved["state"]
        else:
            getattr(self.generator, self._methods[1])(saved["state"])
