"""The `Run` used under `outrider check-resume`: it traces each step, and stops at a set one.

A rank that stops only waits. The command kills all processes of the job at once, so that no
launcher starts it again and no exit handler saves more than a real fault would.
"""

import logging
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NoReturn

from outrider.protocol import resume_trace
from outrider.protocol.resume_trace import Moment, TraceEvent
from outrider.sdk.run import Run
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.state.part_digests import attached_parts, digest_of, unattached_parts
from outrider.sdk.state.stamp import tensors_in
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.torch_patches import Patch, call_after
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.restore import newest_step

#: How long a rank waits for a snapshot that nobody is writing.
_SNAPSHOT_SECONDS: Final = 30.0


class CheckedRun(Run):
    """A run that follows the plan in the check's folder."""

    def __init__(
        self,
        folder: Path,
        state: TrainingState,
        identity: RankIdentity,
        options: RunOptions,
        **arguments: Any,
    ) -> None:
        self._folder = folder
        self._check = resume_trace.read_plan(folder)
        self._rank = identity.rank
        logging.getLogger("outrider").addHandler(_Lines(self._record))
        kill_after = self._check.kill_after
        every = None if kill_after is None else kill_after + 1
        options = replace(options, save_every_steps=every, save_every_seconds=None)
        if options.probe is not None and not options.probe_every_steps:
            options = replace(options, probe=None)
        super().__init__(state, identity, options, **arguments)
        self._record(TraceEvent("attached", identity.world))
        if self.not_saved:
            self._stop(self.not_saved)
        self._inputs = ""
        self._loss: float | None = None
        #: The iterator that gave the last batch, and its count; the same at the last step's end.
        self._fetched = self._fetched_before = (0, 0)
        self._epoch_before: int | None = None
        self._evaluated_after = -1
        models = state.given_models.values()
        self._modules = {id(module) for model in models for module in model.modules()}
        self._install_hooks()

    def _install_hooks(self) -> None:
        import torch

        before_forward = torch.compiler.disable(self._before_forward)

        def hook(module: Any, arguments: Any) -> None:
            if not torch.compiler.is_compiling():
                before_forward(module, arguments)

        torch.nn.modules.module.register_module_forward_pre_hook(hook)
        call_after(Patch.BACKWARD_CHECK, self._after_backward)
        call_after(Patch.LOADER_CHECK, self._after_fetch)

    def _before_forward(self, module: Any, arguments: Any) -> None:
        import torch

        if id(module) not in self._modules:
            return
        if torch.is_grad_enabled() and (self._steps.in_step or module.training):
            if not self._inputs and (tensors := tensors_in(arguments)):
                self._inputs = digest_of([tensor for tensor in tensors if not tensor.is_sparse])
        elif not self._steps.in_step and self._evaluated_after < self.finished:
            self._evaluated_after = self.finished
            self._record(TraceEvent("evaluation", self.finished))
            self._reach("evaluation")

    def _after_backward(self, outputs: Any = None, *_: Any) -> None:
        for loss in tensors_in([outputs]):
            if loss.numel() == 1:
                self._loss = (self._loss or 0.0) + loss.item()

    def _after_fetch(self, iterator: Any) -> None:
        # Not `id`: the next pass's iterator may get the same address.
        number = vars(iterator).setdefault("_outrider_number", time.monotonic_ns())
        self._fetched = (number, iterator._num_yielded)

    def _restore(self, steps: range, **options: Any) -> int | None:
        step = super()._restore(steps, **options)
        if step is not None:
            self._record(TraceEvent("restored", step, attached_parts(self._state)))
        return step

    def _begin_step(self) -> None:
        is_first = not self._steps.steps_begun
        super()._begin_step()
        is_killed = self.finished == self._check.kill_after
        if is_killed or (is_first and self.restored_from):
            self._record(TraceEvent("begin", self.finished + 1, self._digests()))
        if is_killed:  # also a rank that takes no part in the evaluation
            self._stop_with_snapshot()

    def _end_step(self) -> None:
        rates = [
            float(group.get("lr") or 0.0)
            for optimizer in self._state.optimizers.values()
            for group in optimizer.inner.param_groups
        ]
        super()._end_step()
        step = self.finished
        if self.not_saved:
            self._stop(self.not_saved)
        parts = self._digests()
        parts[resume_trace.INPUTS] = self._inputs
        parts[resume_trace.LEARNING_RATE] = ", ".join(map(repr, dict.fromkeys(rates)))
        if self.loop.counted_epoch is not None:
            parts[resume_trace.EPOCH] = str(self.loop.counted_epoch)
        if self._loss is not None:
            parts[resume_trace.LOSS] = repr(self._loss)
        can_be_saved = self._progress.boundary.step == step
        self._record(TraceEvent("step", step, parts, "", self._begins_epoch(), can_be_saved))
        self._inputs = ""
        self._loss = None
        self._reach("step end")
        if step + 1 >= self._check.steps:
            self._stop()

    def end(self, *, finished: bool = False) -> None:
        """Stop where the training ends by itself: what follows it is not checked."""
        super().end(finished=finished)
        if finished and self.is_over and not self.has_failed:
            self._stop()

    def _begins_epoch(self) -> bool:
        (iterator, count), (iterator_before, count_before) = self._fetched, self._fetched_before
        epoch = self.loop.counted_epoch
        is_new_pass = bool(iterator_before) and (
            iterator != iterator_before or count < count_before
        )
        begins = is_new_pass if epoch is None else self._epoch_before not in (None, epoch)
        self._fetched_before = self._fetched
        self._epoch_before = epoch
        return begins

    def _digests(self) -> dict[str, str]:
        try:
            parts = attached_parts(self._state) | unattached_parts(self.unsaved.find())
        except SnapshotError as error:
            self._stop(str(error))
        random = self._parts.random.digests()
        return parts | {resume_trace.RANDOM_PREFIX + kind: random[kind] for kind in random}

    def _reach(self, moment: Moment) -> None:
        if (self.finished, moment) == (self._check.kill_after, self._check.moment):
            self._stop_with_snapshot()

    def _stop_with_snapshot(self) -> NoReturn:
        assert self.place.root is not None
        self._steps.publish_state()
        deadline = time.monotonic() + _SNAPSHOT_SECONDS
        while newest_step(self.place.root, self.place.job) != self.finished:
            if self.writer.progressing():
                deadline = time.monotonic() + _SNAPSHOT_SECONDS
            if time.monotonic() > deadline:
                self._stop(f"no snapshot of step {self.finished} was written")
            time.sleep(self.plan.limits.poll_seconds)
        self._stop()

    def _stop(self, why_unsaved: str = "") -> NoReturn:
        sys.stdout.flush()
        self._record(
            TraceEvent("unsaved", text=why_unsaved) if why_unsaved else TraceEvent("stopped")
        )
        # The folder is gone if the command has ended without killing this process.
        while self._folder.exists():
            time.sleep(0.2)
        sys.exit(1)

    def _record(self, event: TraceEvent) -> None:
        resume_trace.append_event(self._folder, self._check, self._rank, event)


class _Lines(logging.Handler):
    """Records the SDK's warnings: they often name the cause of a difference."""

    def __init__(self, record: Callable[[TraceEvent], None]) -> None:
        super().__init__(logging.WARNING)
        self._record = record

    def emit(self, record: logging.LogRecord) -> None:
        """Record one line."""
        self._record(TraceEvent("log", text=record.getMessage().removeprefix("outrider: ")))
