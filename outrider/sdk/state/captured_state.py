"""State that a framework returns through its checkpoint hooks, read at the end of each step.

Such hooks are written for the training thread and for the time between two batches. So they are
called there, and a copy of the step reads what they have returned.
"""

from typing import Any, Final

from outrider.sdk.state.frozen import NotSmallError, freeze, thaw
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.shard import StateDict, lay_out
from outrider.snapshots.value_types import take_apart, with_content

#: A larger state refers to its live tensors, which are copied with the parameters.
_SMALL_BYTES_MAX: Final = 1 << 14
_PLAIN: Final = (bool, int, float, str, bytes, type(None))


class CapturedState:
    """An object for `extra` that holds the state it was given last.

    Attributes:
        is_restored: a snapshot had a state for it, which `value` returns until the next `set`.
    """

    def __init__(self) -> None:
        self._state: StateDict = {}
        self._is_large = False
        self.is_restored = False

    def set(self, value: Any) -> None:
        """Hold a state as it is now. Raises SnapshotError for a value that cannot be saved."""
        self._state = {}
        if not self._is_large:
            try:
                if len(frozen := freeze(value)) <= _SMALL_BYTES_MAX:
                    self._state = {"frozen": frozen}
                    return
            except NotSmallError:
                pass
        state = {"value": _with_live_tensors(value)}
        if not self._is_large:
            lay_out(state)  # raises now, and not in each copy
            self._is_large = True
        self._state = state

    def clear(self) -> None:
        """Hold no state."""
        self._state = {}

    def value(self) -> Any:
        """Return the state that is held."""
        return thaw(self._state["frozen"]) if "frozen" in self._state else self._state["value"]

    def state_dict(self) -> StateDict:
        """Return the state that is held. For any thread."""
        return self._state

    def load_state_dict(self, saved: StateDict) -> None:
        """Hold a saved state."""
        self._state = saved
        self.is_restored = bool(saved)


def _with_live_tensors(value: Any) -> Any:
    """Return a copy of nested lists and dicts that shares only their large tensors."""
    if type(value) in _PLAIN:
        return value
    if type(value) is dict:
        return {key: _with_live_tensors(inner) for key, inner in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_with_live_tensors, value))
    if hasattr(value, "data_ptr"):
        return value.detach().clone() if value.numel() == 1 else value.detach()
    if typed := take_apart(value):
        return with_content(typed, _with_live_tensors)
    if type(value).__module__ == "numpy":
        return value.copy()
    raise SnapshotError(f"a value of type {type(value).__qualname__} cannot be saved")
