"""The `Run` used under `outrider check-resume`: it traces each step, and stops at a set one."""

import logging
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NoReturn

from outrider.protocol import resume_trace
from outrider.protocol.resume_trace import Moment, RecordedValue, TraceEvent, ValueKind
from outrider.sdk.probe.rank_trace import rank_trace
from outrider.sdk.run import Run
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.state.part_digests import attached_parts, unattached_parts
from outrider.sdk.state.training_state import TrainingState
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
        from outrider.sdk.probe.step_recorder import step_recorder  # imports torch

        self._trace = rank_trace(folder)
        self._trace.attached_rank = identity.rank
        self._record = self._trace.record
        self._check = self._trace.plan
        logging.getLogger("outrider").addHandler(_Lines(self._record))
        kill_after = self._check.kill_after
        every = None if kill_after is None else kill_after + 1
        options = replace(options, save_every_steps=every, save_every_seconds=None)
        if options.probe is not None and not options.probe_every_steps:
            options = replace(options, probe=None)
        super().__init__(state, identity, options, **arguments)
        self._record(TraceEvent("attached"))
        if self.not_saved:
            self._stop(self.not_saved)
        self._epoch_before: int | None = None
        self._evaluated_after = -1
        models = state.given_models.values()
        self._modules = {id(module) for model in models for module in model.modules()}
        self._recorder = step_recorder(self._trace)
        self._recorder.on_forward = self._before_forward

    def _before_forward(self, module: Any) -> None:
        import torch

        trains = self._steps.in_step or (torch.is_grad_enabled() and module.training)
        if id(module) in self._modules and not trains and self._evaluated_after < self.finished:
            self._evaluated_after = self.finished
            self._record(TraceEvent("evaluation", self.finished))
            self._reach("evaluation")

    def _restore(self, steps: range, **options: Any) -> int | None:
        step = super()._restore(steps, **options)
        if step is not None:
            self._record(TraceEvent("restored", step, _as_values(attached_parts(self._state))))
        return step

    def continue_from(self, step: int) -> None:
        """Record a script that takes its own checkpoint without asking for a snapshot."""
        super().continue_from(step)
        if not self.has_sought_snapshot:
            self._record(TraceEvent("continued", step - 1))

    def _begin_step(self) -> None:
        is_first = not self._steps.steps_begun
        super()._begin_step()
        is_killed = self.finished == self._check.kill_after
        if is_killed or (is_first and self.restored_from):
            self._record(TraceEvent("begin", self.finished + 1, _as_values(self._digests())))
        if is_killed:
            self._wait_for_snapshot()
            if self._check.moment != "next step":  # this rank takes no part in the evaluation
                self._stop()
        self._recorder.discard_state()
        is_handled = callable(signal.getsignal(signal.SIGTERM))
        if is_first and is_handled and not self._parts.watching.sigterm.ends_process:
            self._record(TraceEvent("handler"))
        self._trace.signal_if_planned(self.finished + 1)

    def _end_step(self) -> None:
        values, is_new_pass = self._recorder.finish_step()
        if self.finished == self._check.kill_after:  # the resumed job repeats this step
            self._record(TraceEvent("step", self.finished + 1, values))
            self._stop()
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
        parts[resume_trace.LEARNING_RATE] = ", ".join(map(repr, dict.fromkeys(rates)))
        if (epoch := self.loop.counted_epoch) is not None:
            parts[resume_trace.EPOCH] = str(epoch)
            is_new_pass = self._epoch_before not in (None, epoch)
        self._epoch_before = epoch
        can_be_saved = self._progress.boundary.step == step
        values |= _as_values(parts)
        self._record(TraceEvent("step", step, values, "", is_new_pass, can_be_saved))
        self._reach("step end")
        if step + 1 >= self._check.steps:
            if self._check.signal_in is not None:  # the script trains on, while the SDK saves
                self.end()
            self._stop()

    def end(self, *, finished: bool = False) -> None:
        """Stop where the training ends by itself: what follows it is not checked."""
        super().end(finished=finished)
        if finished and self.is_over and not self.has_failed:
            self._stop()

    def _digests(self) -> dict[str, str]:
        try:
            return attached_parts(self._state) | unattached_parts(self.unsaved.find())
        except SnapshotError as error:
            self._stop(str(error))

    def _reach(self, moment: Moment) -> None:
        if (self.finished, moment) == (self._check.kill_after, self._check.moment):
            self._wait_for_snapshot()
            self._stop()

    def _wait_for_snapshot(self) -> None:
        assert self.place.root is not None
        self._steps.publish_state()
        deadline = time.monotonic() + _SNAPSHOT_SECONDS
        while newest_step(self.place.root, self.place.job) != self.finished:
            if self.writer.progressing():
                deadline = time.monotonic() + _SNAPSHOT_SECONDS
            if time.monotonic() > deadline:
                self._stop(f"no snapshot of step {self.finished} was written")
            time.sleep(self.plan.limits.poll_seconds)

    def _stop(self, why_unsaved: str = "") -> NoReturn:
        self._trace.stop("unsaved" if why_unsaved else "stopped", why_unsaved)


def _as_values(parts: dict[str, str]) -> dict[str, RecordedValue]:
    return {
        f"the {part}": RecordedValue(ValueKind.PART, part, text) for part, text in parts.items()
    }


class _Lines(logging.Handler):
    """Records the SDK's warnings: they often name the cause of a difference."""

    def __init__(self, record: Callable[[TraceEvent], None]) -> None:
        super().__init__(logging.WARNING)
        self._record = record

    def emit(self, record: logging.LogRecord) -> None:
        """Record one line."""
        self._record(TraceEvent("log", text=record.getMessage().removeprefix("outrider: ")))
