"""Report the steps of a script that does not call `attach`; `outrider run` turns this on.

A step ends when the optimizer has run. The next one begins when a batch has arrived from a
`DataLoader`, or at once where the script has none. The loss is the one that the trainers of
transformers and Lightning log. Nothing is saved, no number generator is touched, and nothing waits
for a GPU.
"""

import os
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

from outrider.sdk import attaching, torch_patches
from outrider.sdk.devices import graph_captures
from outrider.sdk.log import warn_once
from outrider.sdk.run import Run
from outrider.sdk.state.optimizers import AttachedOptimizer
from outrider.sdk.torch_patches import Patch

#: Methods that get the logged metrics as their first argument.
_LOGGERS: Final = (Patch.TRANSFORMERS_LOG, Patch.LIGHTNING_LOG, Patch.PYTORCH_LIGHTNING_LOG)
_LOSS_NAMES: Final = ("loss", "train_loss", "train/loss", "train_loss_step")
#: After so many runs of another optimizer, the script has left its first one for good.
_OTHER_STEPS_MAX: Final = 16


class AutomaticSteps:
    """Counts the steps of this process.

    Args:
        on_first_step: called once, when an optimizer has run.
    """

    def __init__(self, on_first_step: Callable[[], None]) -> None:
        self._on_first_step = on_first_step
        self._first: weakref.ref[Any] | None = None
        #: Runs of each other optimizer since the first one ran.
        self._others: Counter[int] = Counter()
        self._optimizers: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()
        self._run: Run | None = None
        self._begun = False
        #: Batches since the last step, and those of the two steps before.
        self._batches = 0
        self._batches_before = (0, 0)
        self._is_off = False

    def install(self) -> None:
        """Begin to watch all optimizers and data loaders. Needs a loaded torch."""
        from torch.optim.optimizer import register_optimizer_step_post_hook

        os.register_at_fork(after_in_child=self._stop)  # a loader's worker makes no steps
        register_optimizer_step_post_hook(self._safe(self._after_optimizer))
        torch_patches.call_after(Patch.LOADER_STEPS, self._safe(self._batch))

    def _safe(self, function: Callable[..., None]) -> Callable[..., None]:
        """Return `function` such that an error ends the monitoring, and not the training."""
        import torch

        def call(*arguments: Any) -> None:
            if self._is_off:
                return
            try:
                function(*arguments)
            except Exception as error:
                self._is_off = True
                if self._run is not None:
                    self._run.phase("idle")  # without steps it would count as hanging
                warn_once("automatic", f"steps are not watched, training continues: {error!r}")

        # Within compiled code, too, it runs uncompiled.
        untraced: Callable[..., None] = torch._disable_dynamo(call)
        return untraced

    def _start(self, optimizer: Any) -> None:
        """Attach, after the first step: the process group and all frameworks are there now."""
        self._on_first_step()
        if attaching.runs:
            self._is_off = True
            return
        trained = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        self._run = attaching.watch(trained)
        self._run.changes.trained = self._trained
        attaching.before_attach.append(self._stop)
        for patch in _LOGGERS:
            torch_patches.call_after(patch, self._safe(self._logged))

    def _trained(self) -> list[Any]:
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        return [parameter for group in groups for parameter in group["params"]]

    def _after_optimizer(self, optimizer: Any, *_: Any) -> None:
        self._optimizers[optimizer] = None
        if self._first is None:
            self._start(optimizer)
        if self._run is None or not self._counts(optimizer):
            return
        if graph_captures.is_active():
            raise RuntimeError("the optimizer is replayed from a graph: mark steps with run.step()")
        self._begin(self._run)
        self._run.changes.optimizer_runs(may_skip=AttachedOptimizer(optimizer).may_skip())
        self._run.step().__exit__(None, None, None)
        self._begun = False
        if not self._batches:
            self._begin(self._run)
        self._batches_before = (self._batches_before[1] or self._batches, self._batches)
        self._batches = 0

    def _counts(self, optimizer: Any) -> bool:
        """Return whether this optimizer ends steps: of several, the first one while it runs."""
        first = self._first() if self._first is not None else None
        if first is not None and first is not optimizer:
            self._others[id(optimizer)] += 1
            if self._others[id(optimizer)] <= _OTHER_STEPS_MAX:
                return False
        self._first = weakref.ref(optimizer)
        self._others.clear()
        return True

    def _stop(self) -> None:
        self._is_off = True
        if self._run is not None:
            self._run.end(finished=True)  # without effect in a forked process

    def _batch(self, *_: Any) -> None:
        self._batches += 1
        if self._run is None:
            return
        if (
            self._batches > min(self._batches_before) + 1
            or not sys.modules["torch"].is_grad_enabled()
        ):
            # More batches than a step has, or no gradients: an evaluation, which is not a hang.
            self._run.phase("eval")
            self._begun = False
        else:
            self._begin(self._run)

    def _begin(self, run: Run) -> None:
        if not self._begun:
            self._begun = True
            run.step().__enter__()

    def _logged(self, logger: Any, metrics: object = None, *_: Any) -> None:
        """Report a logged loss with the step in flight. The framework has read it already."""
        is_read = getattr(getattr(logger, "trainer", None), "loggers", True)
        if self._run is not None and is_read and isinstance(metrics, Mapping):
            loss = next((metrics[name] for name in _LOSS_NAMES if name in metrics), None)
            self._run.report(loss=None if loss is None else float(loss))
