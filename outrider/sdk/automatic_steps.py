"""Report the steps of a script that does not call `attach`; `outrider run` turns this on.

A step ends when the optimizer has run. The next one begins when a batch has arrived from a
`DataLoader`, or at once where the script has none. A rank's own work is the forward pass of its
DistributedDataParallel model, which waits for no other rank. The loss is the one that the trainers
of transformers and Lightning log. Nothing is saved, no number generator is touched, and nothing
waits for a GPU.
"""

import functools
import math
import os
import sys
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Mapping
from typing import Any, Final

from outrider.sdk import attaching, graph_captures
from outrider.sdk.device import CopyDevice, Mark, device_of
from outrider.sdk.log import warn_once
from outrider.sdk.run import Run
from outrider.snapshots.errors import SnapshotError

#: Module, class and method that get the logged figures as their first argument.
_LOGGERS: Final = (
    ("transformers.trainer", "Trainer", "log"),
    ("lightning.pytorch.trainer.connectors.logger_connector", "_LoggerConnector", "log_metrics"),
    ("pytorch_lightning.trainer.connectors.logger_connector", "_LoggerConnector", "log_metrics"),
)
_LOSS_NAMES: Final = ("loss", "train_loss", "train/loss", "train_loss_step")
#: After so many runs of another optimizer, the script has left its first one for good.
_OTHER_STEPS_MAX: Final = 16
#: Forward passes on a GPU whose times are not read yet.
_PASSES_MAX: Final = 1024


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
        self._run: Run | None = None
        self._begun = False
        #: Batches since the last step, and those of the two steps before.
        self._batches = 0
        self._batches_before = (0, 0)
        self._forward = _ForwardTimer()
        self._is_off = False

    def install(self) -> None:
        """Begin to watch all optimizers and data loaders. Needs a loaded torch."""
        from torch.optim.optimizer import register_optimizer_step_post_hook
        from torch.utils.data import dataloader

        os.register_at_fork(after_in_child=self._stop)  # a loader's worker makes no steps
        register_optimizer_step_post_hook(self._safe(self._after_optimizer))
        self._call_after(getattr(dataloader, "_BaseDataLoaderIter", None), "__next__", self._batch)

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
                warn_once("automatic", f"steps are not watched, training goes on: {error!r}")

        # Within compiled code, too, it runs as it stands.
        untraced: Callable[..., None] = getattr(torch, "_disable_dynamo", lambda same: same)(call)
        return untraced

    def _call_after(self, owner: Any, name: str, function: Callable[..., None]) -> None:
        """Call `function` after each call of a method, if this version of its library has it."""
        plain = getattr(owner, name, None)
        if plain is None:
            return
        after = self._safe(function)

        @functools.wraps(plain)
        def method(*arguments: Any, **named: Any) -> Any:
            result = plain(*arguments, **named)
            after(*arguments)
            return result

        setattr(owner, name, method)

    def _start(self, optimizer: Any) -> None:
        """Attach, after the first step: the process group and all frameworks are there now."""
        from torch._dynamo.utils import counters
        from torch.nn.parallel import DistributedDataParallel

        self._on_first_step()
        if attaching.runs:
            self._is_off = True
            return
        trained = [one for group in optimizer.param_groups for one in group["params"]]
        self._run = attaching.watch(trained)
        attaching.before_attach.append(self._stop)
        for module, owner, name in _LOGGERS:
            self._call_after(getattr(sys.modules.get(module), owner, None), name, self._logged)
        if not counters.get("stats"):  # compiled code would be compiled again
            self._call_after(DistributedDataParallel, "_pre_forward", self._forward.begin)
            self._call_after(DistributedDataParallel, "_post_forward", self._forward.end)

    def _after_optimizer(self, optimizer: Any, *_: Any) -> None:
        if self._first is None:
            self._start(optimizer)
        if self._run is None or not self._counts(optimizer):
            return
        if graph_captures.is_active():
            raise RuntimeError("the optimizer is replayed from a graph: mark steps with run.step()")
        self._begin(self._run)
        self._run.report(compute_s=self._forward.pop_seconds())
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
            self._run.close()  # without effect in a forked process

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

    def _logged(self, logger: Any, figures: object = None, *_: Any) -> None:
        """Report a logged loss with the step in flight. The framework has read it already."""
        is_read = getattr(getattr(logger, "trainer", None), "loggers", True)
        if self._run is not None and is_read and isinstance(figures, Mapping):
            loss = next((figures[name] for name in _LOSS_NAMES if name in figures), None)
            self._run.report(loss=None if loss is None else float(loss))


class _ForwardTimer:
    """Measures forward passes of data-parallel models: by the clock, on a device by marks."""

    def __init__(self) -> None:
        self._began: Any = None
        self._passes: deque[tuple[Any, Any]] = deque(maxlen=_PASSES_MAX)
        self._count = 0
        self._devices: dict[Any, CopyDevice | None] = {}

    def begin(self, model: Any, *_: Any) -> None:
        self._began = self._mark(model)

    def end(self, model: Any, *_: Any) -> None:
        if self._began is not None and (ended := self._mark(model)) is not None:
            self._passes.append((self._began, ended))
            self._count += 1

    def pop_seconds(self) -> float | None:
        """Return the time of this step's passes, from the newest ones that have ended."""
        times = []
        while self._passes:
            began, ended = self._passes[0]
            if isinstance(ended, float):
                times.append(ended - began)
            elif ended.has_passed() and math.isfinite(seconds := ended.seconds_since(began)):
                times.append(seconds)
            else:
                break
            self._passes.popleft()
        count = self._count
        self._count = 0
        return count * sum(times) / len(times) if times else None

    def _mark(self, model: Any) -> Mark | float | None:
        """Return the time, or a mark on the device; None for a pass that is not compared."""
        torch = sys.modules["torch"]
        # Ranks of different groups, as in a pipeline, have different work.
        is_whole = model.process_group.size() == torch.distributed.get_world_size()
        if not (is_whole and torch.is_grad_enabled()) or graph_captures.is_active():
            return None
        if model.device_type == "cpu":
            return time.monotonic()
        if model.device not in self._devices:
            try:
                self._devices[model.device] = device_of([model])
            except SnapshotError:  # the host's times would say nothing about it
                self._devices[model.device] = None
        device = self._devices[model.device]
        return None if device is None else device.mark()
