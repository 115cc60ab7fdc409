"""Record what a script changes in its tensors between two steps, for a resume from the first.

Such code may follow a step or precede the next, and only a restart shows whether it runs again.
So changed buffers are recorded and set again, and of all other tensors, sums are compared.
"""

from collections.abc import Collection
from typing import Any, Final, NamedTuple

from outrider.sdk.state.checksums import sum_of_bits
from outrider.sdk.state.frozen import byte_tensor, tensor_bytes
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX
from outrider.sdk.state.stamp import are_small, plain_tensors, tensors_in
from outrider.sdk.state.training_state import TrainingState

#: Of all recorded buffers: half of the room for a step's RNG and loader state.
_BUFFER_BYTES_MAX: Final = 1 << 19


class Changes(NamedTuple):
    """The state as the next step begins, by name: bytes of changed buffers, and sums."""

    buffers: dict[str, bytes]
    sums: dict[str, int]


def read_changes(state: TrainingState, *, has_other_changes: bool) -> Changes:
    """Return the changes since the step's end. If there are any, it waits for the device."""
    changed = state.changed_buffers()
    if sum(buffer.nbytes for buffer in changed.values()) <= _BUFFER_BYTES_MAX:
        buffers = {name: tensor_bytes(x.cpu().contiguous()) for name, x in changed.items()}
        return Changes(buffers, read_sums(state) if has_other_changes else {})
    return Changes({}, read_sums(state, changed))


def read_sums(state: TrainingState, buffers: Collection[str] = ()) -> dict[str, int]:
    """Return a sum for each attached object that is not small, and for these buffers."""
    tree = state.trained()
    objects = {(kind, name): part for kind in tree for name, part in tree[kind].items()}
    for key, part in state.large_objects(state.small.capture()).items():
        if key in state.listed_tensors or not are_small(tensors_in([part])):
            objects[key] = part
    parts: dict[str, Any] = {
        f"{kind}/{name}": part
        for (kind, name), part in objects.items()
        if not str(name).startswith(FRAMEWORK_PREFIX)
    }
    parts |= {name: live for name, live in state.live_buffers().items() if name in buffers}
    return {name: sum_of_bits(plain_tensors(tensors_in([part]))) for name, part in parts.items()}


def set_buffers(state: TrainingState, saved: dict[str, bytes]) -> None:
    """Set the buffers to recorded values, except a cache that had another size."""
    for name, live in state.live_buffers().items():
        if name in saved and len(saved[name]) == live.nbytes:
            live.data.copy_(byte_tensor(saved[name]).view(live.dtype).view(live.shape))
