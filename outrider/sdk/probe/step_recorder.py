"""Record each step's batches, losses and state, and count the steps of a script without the SDK.

The state is read just before the optimizer's update. In a resumed run, parameters, optimizers and
schedulers then still have their restored values, and whatever each step assigns is assigned.
"""

import functools
import os
import signal
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from types import FunctionType
from typing import Any, Final

import torch
from torch.nn.modules import module as modules
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from outrider.protocol.resume_trace import LOSS, RecordedValue, TraceEvent, ValueKind
from outrider.sdk.probe.live_state import leaves, read_state
from outrider.sdk.probe.rank_trace import RankTrace
from outrider.sdk.probe.value_text import describe, plain_tensors, record
from outrider.sdk.probe.variations import Variations
from outrider.sdk.torch_patches import Function, Patch, call_after

_PASSES_MAX: Final = 256


class StepRecorder:
    """Hooks into all modules, optimizers and data loaders of this process.

    Attributes:
        on_forward: called with each module before it runs.
    """

    def __init__(self, trace: RankTrace) -> None:
        self.on_forward: Callable[[Any], None] = lambda _: None
        self._trace = trace
        self._steps = 0
        self._state: dict[str, RecordedValue] | None = None
        #: Batch and loss of each backward pass since the last step, and of the next one.
        self._passes: deque[dict[str, RecordedValue]] = deque(maxlen=_PASSES_MAX)
        self._batch: dict[str, RecordedValue] = {}
        #: The first trained module that ran for the next backward pass, and for the last one.
        self._model: Any = None
        self._last_model: Any = None
        self._updating: list[Any] = []
        self._updated: weakref.WeakSet[Any] = weakref.WeakSet()
        self._weights_before_first_step: set[str | None] = set()
        #: The iterator that gave the last batch, and its count; the same at the last step's end.
        self._fetched = self._fetched_before = (0, 0)
        self._loaded_buffers: dict[tuple[int, str], RecordedValue | None] = {}
        self._variations = Variations(trace)
        self._make_deterministic()
        modules.register_module_forward_pre_hook(self._eager_hook(self._before_forward))
        modules.register_module_forward_hook(
            self._eager_hook(self._after_forward), with_kwargs=True
        )
        register_optimizer_step_pre_hook(self._hook(self._before_update))
        register_optimizer_step_post_hook(self._hook(self._after_update))
        call_after(Patch.BACKWARD_CHECK, self._hook(self._after_backward))
        if trace.plan.signal_in is not None:
            modules.register_module_forward_pre_hook(self._signal)
            register_optimizer_step_pre_hook(self._signal)  # a compiled model runs no hook
        call_after(Patch.LOADER_CHECK, self._after_fetch)

    def _make_deterministic(self) -> None:
        """Choose deterministic kernels if the plan says so, whatever the script has chosen."""
        if self._trace.plan.is_deterministic:
            torch.backends.cudnn.benchmark = False
            if not torch.are_deterministic_algorithms_enabled():
                torch.use_deterministic_algorithms(True, warn_only=True)

    def discard_state(self) -> None:
        """Forget the state at an update that was not part of a step."""
        self._state = None

    def finish_step(self) -> tuple[dict[str, RecordedValue], bool]:
        """Return the step's values, and whether its batch began a later pass over a loader."""
        self._hook(self._read_state)()
        values = self._state or {}
        # Passes are numbered from the last, so one outside the step has no counterpart.
        passes = list(reversed(self._passes)) or [self._batch]
        for earlier, recorded in enumerate(passes if self._steps else passes[:1]):
            suffix = f" (pass {-1 - earlier} of the step)" if earlier else ""
            values |= {name + suffix: value for name, value in recorded.items()}
        (iterator, count), (iterator_before, count_before) = self._fetched, self._fetched_before
        self._fetched_before = self._fetched
        self._state = self._model = None
        self._batch = {}
        self._passes.clear()
        self._loaded_buffers.clear()
        self._steps += 1
        return values, bool(iterator_before) and (
            iterator != iterator_before or count < count_before
        )

    def _hook(self, function: Function) -> Function:
        """Return a function that is never compiled, and whose errors are not the script's."""

        def call(*arguments: Any) -> Any:
            try:
                return function(*arguments)
            except Exception as error:
                reason = " ".join(repr(error).split())[:300]
                self._trace.stop("refused", f"the script's state cannot be read: {reason}")

        uncompiled: Function = torch._disable_dynamo(call)
        return uncompiled

    def _eager_hook(self, function: Function) -> Function:
        """Return a hook that compiled code omits, so that it breaks no graph."""
        hook = self._hook(function)
        return lambda *arguments: None if torch.compiler.is_compiling() else hook(*arguments)

    def _before_forward(self, module: Any, _: Any) -> None:
        self.on_forward(module)
        if self._model is None and torch.is_grad_enabled() and _trained_weight(module) is not None:
            self._model = module
            self._make_deterministic()
            if not self._steps and _trained_weight(module).grad is None:  # after a dry run
                self._loaded_buffers.clear()
        for key, buffer in module._buffers.items() if self._model is not None else ():
            if (id(module), key) not in self._loaded_buffers:
                self._loaded_buffers[id(module), key] = record(ValueKind.LOADED_BUFFER, "", buffer)

    def _signal(self, *_: Any) -> None:
        """Send a planned SIGTERM in a step's first pass. The script's handler may raise."""
        if torch.compiler.is_compiling() or self._trace.uses_sdk:
            return
        if self._passes or (self._model is not None and self._model.training):
            self._trace.signal_if_planned(self._steps)

    def _after_forward(self, module: Any, arguments: Any, named: Any, *_: Any) -> None:
        if module is self._model and torch.is_grad_enabled():
            self._batch = {
                name: recorded
                for inputs in (arguments, named)
                for name, value in leaves("the model's batch", inputs)
                if isinstance(value, torch.Tensor)
                and (recorded := record(ValueKind.BATCH, "inputs", value))
            }

    def _after_backward(self, outputs: Any = None, *_: Any) -> None:
        for _name, loss in leaves(LOSS, outputs):
            if isinstance(loss, torch.Tensor) and loss.numel() == 1 and (text := describe(loss)):
                self._batch[LOSS] = RecordedValue(ValueKind.LOSS, LOSS, text)
        self._passes.append(self._batch)
        self._batch = {}
        if self._model is not None:
            self._last_model = self._model
        self._model = None
        if not self._steps and self._trace.attached_rank is None:
            self._require_optimizer()

    def _require_optimizer(self) -> None:
        """Stop a script that updates its weights in another way: it has no steps to count."""
        if self._trace.uses_sdk:
            return
        # Passes that accumulate gradients leave the weights as they are.
        weights = self._weights_before_first_step
        model = self._last_model
        weights.add(str(len(weights)) if model is None else describe(_trained_weight(model)))
        if len(weights) >= (_PASSES_MAX if model is None else max(3, self._trace.plan.steps)):
            self._trace.stop("refused", "the script trains without a torch.optim.Optimizer")

    def _after_fetch(self, iterator: Any) -> None:
        # Not `id`: the next pass's iterator may get the same address.
        if "_outrider_number" not in vars(iterator):
            iterator._outrider_number = time.monotonic_ns()
            self._variations.on_loader_seed(getattr(iterator, "_base_seed", -1))
        self._fetched = (iterator._outrider_number, iterator._num_yielded)

    def _before_update(self, optimizer: Any, arguments: Any, named: Any) -> Any:
        self._updating.append(optimizer)
        if len(self._updating) > 1:  # called by a wrapper or a subclass
            return None
        if callable(closure := named.get("closure")):
            return arguments, named | {"closure": self._then_read_state(closure)}
        if len(arguments) == 2 and isinstance(arguments[1], FunctionType):
            return (optimizer, self._then_read_state(arguments[1])), named
        if self._begins_step(optimizer):
            self._read_state()
        return None

    def _then_read_state(self, closure: Function) -> Function:
        def run(*arguments: Any, **named: Any) -> Any:
            loss = closure(*arguments, **named)
            if self._begins_step(self._updating[0]):
                self._hook(self._read_state)()
            return loss

        return run

    def _begins_step(self, optimizer: Any) -> bool:
        """Return False for a further optimizer of the same pass, and for a dummy update."""
        groups = optimizer.param_groups
        # torch.distributed.checkpoint creates an optimizer's state by an update with zeros.
        if not self._passes or not any(group.get("lr", 1) for group in groups):
            gradients = (weight.grad for group in groups for weight in group["params"])
            parts = [part for grad in gradients if grad is not None for part in plain_tensors(grad)]
            if parts and not any(part.any() for part in parts):
                return False
        return bool(self._passes) or not self._updated or optimizer in self._updated

    def _read_state(self) -> None:
        if self._state is None:
            models = [] if self._last_model is None else [self._last_model]
            self._state = read_state(self._updating, models, self._loaded_buffers)
            self._variations.vary()

    def _after_update(self, optimizer: Any, *_: Any) -> None:
        self._updating.pop()
        trace = self._trace
        if self._updating or trace.uses_sdk:
            return
        if self._state is not None:
            self._updated.clear()
            values, is_new_pass = self.finish_step()
            trace.training_thread = (os.getpid(), threading.get_ident())
            if trace.rank == 0:
                trace.record_changed_files()
            if callable(signal.getsignal(signal.SIGTERM)):
                trace.record(TraceEvent("handler"))
            trace.record(TraceEvent("step", self._steps - 1, values, begins_epoch=is_new_pass))
            if self._steps >= trace.plan.steps:
                trace.stop()
        self._updated.add(optimizer)


def _trained_weight(module: Any) -> Any:
    return next((weight for weight in module.parameters() if weight.requires_grad), None)


@functools.cache
def step_recorder(trace: RankTrace) -> StepRecorder:
    """Return the recorder of this process; the first call installs it."""
    return StepRecorder(trace)
