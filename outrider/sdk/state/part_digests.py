"""Digests of all values of a rank's state, part by part, for `outrider check-resume`."""

import hashlib
import os
from collections.abc import Iterable, Mapping
from typing import Any, Final

from outrider.protocol import resume_trace
from outrider.sdk.state.captured_state import CapturedState
from outrider.sdk.state.frozen import tensor_bytes
from outrider.sdk.state.generator_state import GeneratorState, is_generator
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX
from outrider.sdk.state.script_objects import ScriptObject, held_values
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.shard import lay_out

#: A larger tensor is reduced on its device to the sums of rows of `_ROW_WORDS` 32-bit words.
_HASHED_BYTES_MAX: Final = 1 << 20
_ROW_WORDS: Final = 256


def attached_parts(state: TrainingState) -> dict[str, str]:
    """Return the digest of each attached part. Raises SnapshotError."""
    tree = state.tree()
    optimizers = tree["optimizer"].values()
    parts = {
        resume_trace.MODEL: digest_of([tree["model"], tree["masters"]]),
        resume_trace.OPTIMIZER: digest_of([_moments(optimizer) for optimizer in optimizers]),
    }
    parts |= {kind: digest_of(tree[kind]) for kind in ("scheduler", "scaler") if tree[kind]}
    for name, saved in tree["extra"].items():
        holder = state.others["extra"][name]
        is_captured = saved and isinstance(holder, CapturedState)
        value = without_paths(holder.value()) if is_captured else saved
        is_own = not str(name).startswith(FRAMEWORK_PREFIX)
        parts[f"extra {name}" if is_own else name.removeprefix(FRAMEWORK_PREFIX)] = digest_of(value)
    return parts


def unattached_parts(objects: Iterable[ScriptObject]) -> dict[str, str]:
    """Return the digest of each of the script's other objects."""
    parts = {}
    for found in objects:
        values = [
            GeneratorState(value).state_dict() if is_generator(value) else value
            for value in held_values(found)
            if not getattr(value, "is_meta", False)
        ]
        parts[f"{resume_trace.UNATTACHED_PREFIX}`{found.name}`"] = digest_of(values)
    return parts


def without_paths(value: Any) -> Any:
    """Return a framework's state without paths: Lightning has a new log folder for each start."""
    if isinstance(value, dict):
        return {key: without_paths(inner) for key, inner in value.items()}
    return "" if isinstance(value, str) and os.sep in value else value


def _moments(optimizer: Mapping[str, Any]) -> object:
    """Return an optimizer's state in the order of its parameters, without their settings."""
    state = optimizer.get("state", {})
    return [state[key] for key in sorted(state, key=str)]


def digest_of(value: Any) -> str:
    """Return a digest of nested tensors and plain values. Raises SnapshotError."""
    layout = lay_out({"value": _sorted(value)})
    return digest_of_tensors([placed.tensor for placed in layout.tensors], layout.head)


def digest_of_tensors(tensors: Iterable[Any], head: bytes = b"") -> str:
    """Return a digest of the memory of plain tensors."""
    import torch

    digest = hashlib.blake2b(head, digest_size=12)
    for tensor in tensors:
        data = tensor.reshape(-1).contiguous()
        if data.nbytes > _HASHED_BYTES_MAX:
            data = data.view(torch.uint8)
            whole = data.nbytes - data.nbytes % (4 * _ROW_WORDS)
            rows = data[:whole].clone().view(torch.int32).view(-1, _ROW_WORDS)
            digest.update(tensor_bytes(rows.sum(1, dtype=torch.int32).cpu()))
            data = data[whole:]
        digest.update(tensor_bytes(data.cpu()))
    return digest.hexdigest()


def _sorted(value: Any) -> Any:
    """Return a value whose dicts do not depend on the order in which they were filled."""
    if isinstance(value, dict):
        return {key: _sorted(value[key]) for key in sorted(value, key=str)}
    return list(map(_sorted, value)) if isinstance(value, list | tuple) else value
