"""Check that a job continues where it stopped, after a valid snapshot was loaded.

Intact bytes can still give another model: the code has changed, a part of the state was not
attached, or an optimizer converted what it loaded. Three things are compared with what was
recorded: the loaded tensors, the output for a fixed batch, and the first loss.
"""

import collections
import contextlib
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from outrider.sdk.state.randomness import RandomGenerators
from outrider.snapshots import node_files
from outrider.snapshots.shard import StateDict, TensorPart, encode

#: Relative difference that other kernels or another GPU may cause in 16-bit arithmetic.
TOLERANCE: Final = 0.02
#: Losses before a snapshot that are kept with it; fewer than half as many are not enough to
#: compare.
_LOSSES: Final = 16
#: How far the first loss may be above the highest of them: share of it, and times their range.
_LOSS_SHARE: Final = 0.2
_LOSS_RANGES: Final = 2.0
#: Values of a tensor that are compared.
_SAMPLES: Final = 32


def _samples(tensor: Any, device: str | None = None) -> Any:
    """Return evenly spaced values of a tensor as float64, converted on `device` or on its own."""
    import torch

    flat = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).reshape(-1)
    return flat[:: max(1, flat.numel() // _SAMPLES)].to(device=device).to(torch.float64)


def why_not_loaded(live: StateDict, saved: StateDict) -> str:
    """Return which tensor of the job is not what was loaded into it; empty: all are.

    Args:
        live, saved: trees of a shard. Only the keys of `live` are compared.
    """
    found = _tensors(live)
    for name, before in _tensors({kind: saved.get(kind) for kind in live}).items():
        tensor = found.get(name)
        if tensor is None:
            if name.startswith("optimizer/"):  # a module's hook may rename what it loads
                return f"{name} is missing after loading"
            continue
        is_count = name.startswith("optimizer/") and name.endswith("/step")
        if tensor.dtype != before.dtype and not is_count:  # optimizers convert their counts
            return f"{name} was {before.dtype}, and is {tensor.dtype} after loading"
        if not _samples(tensor, "cpu").nan_to_num().equal(_samples(before, "cpu").nan_to_num()):
            return f"{name} has other values after loading"
    return ""


def is_untouched(optimizer: Any) -> bool:
    """Return whether an optimizer has no state, and has not loaded an empty one from a file.

    `load_state_dict` adopts the keys of the loaded groups, which are not Python's interned strings.
    """
    keys = (key for group in optimizer.param_groups for key in group if key == "params")
    return not any(optimizer.state.values()) and all(key is sys.intern("params") for key in keys)


def _tensors(tree: StateDict) -> StateDict:
    """Return this rank's tensors and parts of tensors by their names in a shard."""

    def local(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: local(inner) for key, inner in value.items()}
        return value.local if isinstance(value, TensorPart) else value

    tensors: StateDict = {}
    encode(local(tree), "", tensors)
    return tensors


def probe_output(
    probe: Callable[[], Any], models: Iterable[Any], generators: RandomGenerators
) -> list[float]:
    """Return values of the output for the fixed batch; leave modes and generators as they are."""
    import torch

    modes = [(module, module.training) for model in models for module in model.modules()]
    state = {kind: was for kind, was in generators.capture().items() if "loader" not in kind}
    try:
        for module, _ in modes:
            module.training = False
        with torch.no_grad():
            output = probe()
    finally:
        for module, mode in modes:
            module.training = mode
        generators.apply(state)
    if output is None:  # a pipeline stage that is not the last
        return []
    local = output.to_local() if hasattr(output, "to_local") else torch.as_tensor(output)
    return list(_samples(local).nan_to_num(0.0, 0.0, 0.0).tolist())


def why_other_output(found: Sequence[float], recorded: Sequence[float]) -> str:
    """Return how two results of `probe_output` differ; empty: within the tolerance."""
    if len(found) != len(recorded):
        return "the output for the fixed batch has another size than was recorded"
    share = math.dist(found, recorded) / (math.hypot(*recorded) or 1.0)
    if share <= TOLERANCE:
        return ""
    return f"the output for the fixed batch differs by {share:.0%} from the recorded one"


class LossCheck:
    """The last losses of this rank, and what the first one after a restore should be."""

    def __init__(self) -> None:
        self.recent: collections.deque[float] = collections.deque(maxlen=_LOSSES)
        self._step = -1
        self._recorded: float | None = None

    def expect(self, step: int, before: Iterable[float], record: Path | None) -> None:
        """Prepare for the first step after a restore.

        Args:
            step: its number.
            before: losses of the steps before it.
            record: has its loss, if the job had run that step before it stopped.
        """
        self._step = step
        self.recent.extend(before)
        if record is not None:
            with contextlib.suppress(OSError, ValueError):
                self._recorded = float(node_files.read(record))

    def add(self, step: int, loss: float) -> str:
        """Add the loss of a step; return why it does not fit the restored state, or nothing."""
        why = self._compare(loss) if step == self._step else ""
        if math.isfinite(loss):
            self.recent.append(loss)
        return why

    def is_near(self, loss: float) -> bool:
        """Return whether the first loss is as close to the recorded one as another batch's is."""
        return self._recorded is not None and math.isclose(
            loss, self._recorded, rel_tol=_LOSS_SHARE
        )

    def _compare(self, loss: float) -> str:
        text = f"the loss of step {self._step} is {loss:.6g}"
        if self._recorded is not None and math.isfinite(self._recorded):
            same = math.isclose(loss, self._recorded, rel_tol=TOLERANCE, abs_tol=1e-6)
            return "" if same else f"{text}, and was {self._recorded:.6g} before the restart"
        if len(self.recent) < _LOSSES // 2:
            return ""
        low = min(self.recent)
        high = max(self.recent)
        if loss > high + max(_LOSS_SHARE * abs(high), _LOSS_RANGES * (high - low)):
            return f"{text}, and was {low:.4g} to {high:.4g} in the steps before"
        return ""
