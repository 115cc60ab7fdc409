"""What the SDK does on the training thread in each step.

It is little: a few words in shared memory, and the rank's RNG and loader state (`loop_state`). The
side thread does everything else. An error in monitoring is logged once and never stops the
training.
"""

import math
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from outrider.protocol import cells, start_times
from outrider.sdk.devices.device import StreamEvents
from outrider.sdk.log import info, warn_for_job, warn_once
from outrider.sdk.rank_parts import RankParts
from outrider.sdk.restore.resume_check import probe_output
from outrider.sdk.save.periodic import OwnRecord
from outrider.sdk.state.between_steps import read_changes
from outrider.sdk.state.optimizers import AttachedOptimizer, has_hooks
from outrider.sdk.state.rate_scale import scale_rate
from outrider.sdk.watch.compute_timer import ComputeTimer
from outrider.sdk.watch.parameter_changes import ParameterChanges
from outrider.sdk.watch.progress import Boundary
from outrider.sdk.watch.reference_run import ReferenceRun
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import job_folder
from outrider.snapshots.node_files import CommonSnapshot
from outrider.snapshots.node_poller import folder_topic, wait_until
from outrider.snapshots.restore import newest_step

#: More steps than gradients are accumulated over.
_STEPS_WITHOUT_OPTIMIZER: Final = 1000
#: After so many steps without an optimizer, and then twice as many, the state is looked at.
_IDLE_STEPS_FIRST: Final = 8
_LOSS: Final = cells.METRICS.index("loss")
_NORM: Final = cells.METRICS.index("grad_norm")


class StepLoop:
    """Records when each step begins, when its optimizer runs, and when it ends.

    Attributes:
        changes: counts the updates that leave the trained parameters unchanged.
        in_step: the script is inside `run.step()`.
        has_trained: a step has ended in this process, in a job with a folder for snapshots.
        samples: as reported for the step in flight.
    """

    def __init__(self, parts: RankParts) -> None:
        self._parts = parts
        self._identity = parts.identity
        self._options = parts.options
        self._state = parts.training.state
        self._device = parts.training.device
        self._runs_behind = parts.training.runs_behind
        self._random = parts.training.random
        self._progress = parts.training.progress
        self._loop = parts.training.loop
        self._copier = parts.saving.copier
        self._redundancy = parts.redundancy
        self._folder = parts.folder
        self._saving = parts.saving
        self._watching = parts.watching
        self._device_steps = parts.training.device_steps
        self._budget = parts.training.budget
        self._pid = os.getpid()
        self.steps_begun = 0
        self.in_step = False
        self.has_trained = False
        self.samples: object = None
        #: The optimizer was captured in a graph, whose launches call no hook.
        self._is_graph_captured = False
        #: The last step is in a snapshot, which still needs its RNG and loader state.
        self._publishes = False
        #: The last step's copies, while they wait for the update of an average.
        self._held_copies: Callable[[], None] | None = None
        self._loop.before_fetch = self.make_held_copies
        self._has_stepped = False
        self._optimizer_ran = False
        self._idle_steps_checked = _IDLE_STEPS_FIRST
        self._scaler_updates = 0
        self._diverged = False
        options = parts.options
        every = options.probe_every_steps or options.save_every_steps
        self._probe_every = int(every or 0) if options.probe else 0
        if options.probe and not every:
            warn_for_job("probe", "probe is not used without save_every_steps or probe_every_steps")
        self._hooks: list[Callable[[], None]] = []
        optimizers = self._hook_optimizers()
        self.changes = ParameterChanges(
            lambda: (tensor for optimizer in optimizers for tensor in optimizer.trained()),
            parts.training.device,
        )
        self._compute_timer = ComputeTimer(parts.training.device)
        # One of the two has the loss, also in a pipeline.
        is_outer = parts.identity.slot in (0, parts.identity.world - 1)
        self._reference = ReferenceRun(parts.identity.reference if is_outer else "")

    def _hook_optimizers(self) -> list[AttachedOptimizer]:
        """Observe the optimizers and scale their rates; return those that are observed."""
        attached = observed = list(self._state.optimizers.values())
        hook = self._before_optimizer
        if self._copier.not_saved:
            hook = self._note_update
            if not all(
                has_hooks(optimizer.outer) and optimizer.outer is optimizer.inner
                for optimizer in attached
            ):
                observed = []
        counted = partial(self._budget.count, hook)
        self._hooks += [optimizer.before_change(counted) for optimizer in observed]
        if (scale := self._options.lr_scale) != 1:
            scaled = (optimizer.inner for optimizer in attached if has_hooks(optimizer.inner))
            self._hooks += [scale_rate(optimizer, scale) for optimizer in scaled]
        return observed

    def close(self) -> None:
        """Stop observing the script's objects."""
        for remove in self._hooks:
            remove()
        self._held_copies = None
        self._loop.close()
        self.changes.close()
        self._compute_timer.stop()

    def begin(self) -> None:
        """Record that a step begins."""
        self.make_held_copies()
        self._budget.count(self._begin)

    def _begin(self) -> None:
        try:
            if self._folder is not None:
                self._folder.dropped_work.step_begins()
                if not self.steps_begun:
                    self._folder.resumer.begin_training()
            if self.steps_begun and not self._copier.not_saved:
                self._loop.guarded(self._check_for_changes)
            self._loop.step_begins()
            if self._publishes:
                self.publish_state("periodic")
            if self._progress.ending:  # another step would only be lost
                self._saving.writer.join(
                    self._watching.side.thread, 2 * self._options.limits.publish_seconds
                )
            now = time.monotonic_ns()
            if not self._progress.training:
                self._enter_train(now)
            if self._random.reseeds:
                self._random.seed_step(self._progress.finished + 1)
            self._progress.begin_step(now)
            if self._is_graph_captured:
                self._before_optimizer()
        except Exception as error:  # monitoring must not stop the training
            warn_once("begin", f"error in monitoring of steps, training continues: {error!r}")
        self.steps_begun += 1

    def end(self) -> None:
        """Record that the step has ended, and save it if that is due."""
        self._budget.count(self._end)

    def _end(self) -> None:
        progress = self._progress
        step = progress.finished + 1
        try:
            if not progress.progress_page.is_updating:  # no optimizer ran
                self._redundancy.before_optimizer()
                self._mark_state_changing()
            if not (self._has_stepped or self._copier.not_saved):
                self._check_for_new_state()
            self._observe(step)
            metrics, nans = progress.pop_metrics(self._learning_rate)
            ended = None
            if not self._copier.not_saved:
                loss = _reported(metrics, nans, _LOSS)
                ended = self._record_boundary(step, loss)
                if self._watching.side.wants_metrics and self._folder is not None:
                    self._record_metrics(step, loss, _reported(metrics, nans, _NORM))
            if self._runs_behind:
                progress.end_step(metrics, nans, ended or self._device.record_events())
                progress.update()
            else:
                progress.end_step(metrics, nans)
            start_times.note_step(step)
            if self._random.reseeds:
                self._random.seed_all(step + 1)
            if not self._copier.not_saved and progress.boundary.step == step:
                self._save_if_due(step)
                if self._runs_behind:
                    self._device_steps.catch_up(self._progress.durations)
            elif self._folder is not None:
                self._folder.states.note_step(step)
            if self._folder is not None and not self.has_trained:
                self.has_trained = True
                progress.update()  # the rank's file in memory has only now been made
                self._folder.recorder.record_now()
        except SnapshotError as error:
            progress.finished = step
            self._copier.stop(str(error))
        except Exception as error:  # monitoring must not stop the training
            progress.finished = step
            warn_once("end", f"error in monitoring of steps, training continues: {error!r}")

    def set_phase(self, name: cells.Phase) -> None:
        """Record a phase; copy the last step if an evaluation begins."""
        self.make_held_copies()
        now = time.monotonic_ns()
        if name == "train" and not self._progress.training:
            self._enter_train(now)
            return
        begins_evaluation = name == "eval" and self._progress.training and not self.in_step
        self._progress.set_phase(name, now)
        if begins_evaluation:
            self._copy_early()

    def _copy_early(self) -> None:
        if (
            self._folder is None
            or self._copier.not_saved
            or self._redundancy.is_closed
            or os.getpid() != self._pid
        ):
            return
        try:
            self._saving.early_copies.copy(self._redundancy.step_copier)
        except Exception as error:  # monitoring must not stop the training
            warn_once("early copy", f"error in copying, training continues: {error!r}")

    def is_skipped(self) -> bool:
        """Return whether a rerun has shown the batch of the step in flight to be bad."""
        self._watching.anomalous_steps.can_skip = True
        step = self._progress.finished + 1
        skipped = self._folder.resumer.skipped if self._folder is not None else ()
        if not any(first <= step <= last for first, last in skipped):
            return False
        info(f"step {step} is skipped: it has a bad batch", always=self._identity.slot == 0)
        return True

    def publish_state(self, snapshot: CommonSnapshot | None = None) -> None:
        """Have the RNG and loader state of the last savable step written beside its snapshot.

        Args:
            snapshot: for which the node's other ranks do the same; None: they do not.
        """
        self._publishes = False
        boundary = self._progress.boundary
        if self._folder is not None and self.has_trained:
            states = self._folder.states
            arguments = (boundary.step, self._redundancy.proof, dict(boundary.parts))
            write = self._folder.state_writer(boundary.step, snapshot)
            recorder = self._folder.recorder
            recorder.add(lambda: states.publish(*arguments, self._progress.timeline, write))

    def own_record(self, step: int) -> OwnRecord | None:
        """Return this rank's fingerprint at a step; None: it has not recorded one."""
        fingerprint = self._redundancy.held.get(str(step))
        folder = self._folder
        return OwnRecord(fingerprint, folder.recorder.add) if fingerprint and folder else None

    def _check_for_changes(self) -> None:
        """Record what the script has changed since the last step's end."""
        progress = self._progress
        step = progress.boundary.step
        stamp = progress.boundary.stamp
        if stamp is None or step != progress.finished or self._device.is_capturing():
            return
        why = ""
        # A later copy finds changed parameters by itself, but cannot tell when `extra` changed.
        has_copy = self._publishes or self._redundancy.step_copier or self._copier.newest(step)
        if has_copy or self._state.has_averages or self.steps_begun.bit_count() == 1:
            groups = self._state.tensor_groups()
            why = stamp.why_replaced(groups) or stamp.why_written(groups, ignored=())
            stamp.before_optimizer = why
            why = why or ("" if self._runs_behind else stamp.why_other_values(groups))
            self._copier.changes_between_steps |= bool(why) and progress.training
        if self._folder is not None:
            changes = read_changes(self._state, has_other_changes=bool(why))
            if any(changes) or self._copier.changes_between_steps:
                self._loop.add_to_end({"changes": (changes.buffers, changes.sums)})

    def _check_for_new_state(self) -> None:
        """Stop saving if the first step has given a module state that no copy would have."""
        if not self._device.is_capturing() and (why := self._state.why_not_listed()):
            self._copier.stop(why)

    def _learning_rate(self) -> float:
        return self._state.learning_rate() * self._options.lr_scale

    def _record_metrics(self, step: int, loss: float | None, norm: float | None) -> None:
        samples = self.samples
        self.samples = None
        boundary = self._progress.boundary
        try:
            position = boundary.data if boundary.step == step else None
            self._watching.anomalous_steps.add(step, loss, norm, samples, position)
        except Exception as error:  # the script may report anything as its samples
            warn_once("figures", f"the figures of step {step} were not reported: {error!r}")

    def _observe(self, step: int) -> None:
        """Add to a step's metrics what the SDK measures itself."""
        progress = self._progress
        work = self._compute_timer
        if not self._has_stepped:
            self._has_stepped = True
            work.start(self._state.models.values(), self.changes.trained)
        if (seconds := work.pop_seconds()) is not None:
            if progress.has_reported("compute_s") or progress.has_reported("wait_s"):
                work.stop()  # the script's own measure cannot be compared with another
            else:
                progress.report(
                    [seconds if name == "compute_s" else None for name in cells.METRICS]
                )
        self.changes.step_ended(self._state.scaler_updates())
        progress.observe(self.changes.unchanged, work.stage, self._reference.loss_at(step))

    def _save_if_due(self, step: int) -> None:
        due = self._saving.periodic.may_be_due(step)
        common = due and self._saving.periodic.is_common(step)
        self._redundancy.step_ended(step, is_saved_by_all=common)
        self._loop.keep(self._redundancy.proof)
        if self._probe_every and (step + 1) % self._probe_every == 0:
            try:
                self._progress.boundary = self._progress.boundary._replace(probe=self._probe())
            except Exception as error:  # the script's own code
                warn_once("probe", f"probe failed, snapshots are saved without it: {error!r}")
        copies = partial(self._make_copies, step, due=due, common=common)
        if (stamp := self._progress.boundary.stamp) is not None and stamp.awaits_extra:
            self._held_copies = copies
        else:
            copies()

    def make_held_copies(self) -> None:
        """Copy an engine's last step, now that the script has updated the averages after it."""
        if (copies := self._held_copies) is None or os.getpid() != self._pid:
            return
        self._held_copies = None
        try:
            if (stamp := self._progress.boundary.stamp) is not None:
                stamp.renew_extra(self._state.tensor_groups())
            self._budget.count(copies)
        except SnapshotError as error:
            self._copier.stop(str(error))
        except Exception as error:  # monitoring must not stop the training
            warn_once("copies", f"error in copying, training continues: {error!r}")

    def _make_copies(self, step: int, *, due: bool, common: bool) -> None:
        if due and not self._copier.not_saved and not self._progress.ending:
            self._budget.exclude(partial(self._save, step, common=common))
        if self._copier.changes_between_steps:
            self._budget.exclude(self._copy_early)
        self._budget.settle(time.monotonic())
        if self._redundancy.step_copier is not None and not self._copier.not_saved:
            self._redundancy.step_copier.step_ended(step)
        if self._copier.requested:
            self._copier.make_requested()

    def _save(self, step: int, *, common: bool) -> None:
        self._publishes = self._saving.periodic.save(step, common=common, own=self.own_record(step))

    def _probe(self) -> list[float]:
        assert self._options.probe is not None
        return probe_output(self._options.probe, self._state.models.values(), self._random)

    def _record_boundary(self, step: int, loss: float | None) -> StreamEvents | None:
        """Record what a copy of this step needs and the next step changes.

        A step in which no optimizer ran leaves gradients that the next one needs and no copy has.
        Parameters and moments are still those of the step before, which remains the one to save.

        Returns:
            The end of a step that can be saved, on a device.
        """
        self._saving.periodic.step_ended(loss)
        if loss is not None and (why := self._parts.training.losses.add(step, loss)):
            is_near = self._parts.training.losses.is_near(loss)
            self._parts.report_mismatch(why, reason="near_loss" if is_near else "loss")
        before = self._scaler_updates
        self._scaler_updates = self._state.scaler_updates()
        changed = (
            self._optimizer_ran or self._scaler_updates != before or not self._state.optimizers
        )
        self._optimizer_ran = False
        if (end := self._loop.step_ended(step, can_be_saved=changed)) is not None:
            losses = tuple(self._parts.training.losses.recent)
            stamp = self._state.stamp(end.small, samples=not self._device.is_capturing())
            stamp.awaits_extra = self._state.may_await_average and not self._loop.framework
            ended = self._device.record_events() if self._runs_behind else None
            if ended is not None:
                self._device_steps.step_ended(step, ended)
            self._progress.boundary = Boundary(step, *end, loss, losses, stamp)
            return ended
        if step - self._progress.boundary.step >= self._idle_steps_checked:
            self._idle_steps_checked *= 2
            self._report_unseen_updates()
        if step >= _STEPS_WITHOUT_OPTIMIZER and self._progress.boundary.step < 0:
            warn_once(
                "no optimizer",
                f"nothing was saved yet: the attached optimizer has not run in {step + 1} steps",
            )
        return None

    def _report_unseen_updates(self) -> None:
        """Warn if steps without an optimizer do more than accumulate gradients."""
        boundary = self._progress.boundary
        if boundary.stamp is None or self._device.is_capturing():
            return
        groups = self._state.tensor_groups()
        stamp = boundary.stamp
        if why := stamp.why_written(groups) or stamp.why_other_values(groups):
            warn_once(
                "unseen updates",
                f"the steps after step {boundary.step} are not saved: {why}. Capture a graph of "
                "the optimizer after `attach`, and attach every optimizer",
            )

    def _enter_train(self, now_ns: int) -> None:
        """Begin the phase `train`; reseed, so that draws in an evaluation do not affect it."""
        self._progress.enter_train(now_ns)
        if self._random.reseeds:
            self._random.seed_all(self._progress.finished + 1)

    def _before_optimizer(self) -> None:
        if self._device.is_capturing():
            self._is_graph_captured = True
            return
        self._optimizer_ran = True
        self._note_update()
        self._begin_update()

    def _note_update(self) -> None:
        may_skip = any(optimizer.may_skip() for optimizer in self._state.optimizers.values())
        self.changes.optimizer_runs(may_skip=may_skip)

    def _begin_update(self) -> None:
        """Mark that the state changes from now on, after the copy of the last step is made."""
        if self._progress.progress_page.is_updating:
            return
        self._redundancy.before_optimizer()
        if not self._diverged and self._progress.has_diverged():
            self._save_before_nan()
        try:
            self._device_steps.state_changes(self._progress.boundary)
        except Exception as error:  # monitoring must not stop the training
            warn_once("device", f"error in monitoring of the device, training continues: {error!r}")
        self._mark_state_changing()

    def _mark_state_changing(self) -> None:
        self._progress.progress_page.begin_update()
        if self._redundancy.had_step_copier:
            # After the state is marked as changing: a copy that was launched until then may count
            # as whole, also one that the training thread has given up waiting for.
            self._device.order_after_copy()

    def _save_before_nan(self) -> None:
        """Save the last step, once, if the optimizer is about to apply gradients with NaN.

        The training waits, for at most `publish_seconds`: it has nothing left to lose, and the
        restart that follows this step's report would end the writing. A loss scaler skips such
        steps by itself.
        """
        root = self._identity.root
        if self._state.has_scaler or root is None:
            return
        try:
            parameters = [
                parameter
                for optimizer in self._state.optimizers.values()
                for parameter in optimizer.trained()
            ]
            if all(
                parameter.grad is None or _is_finite(parameter.grad) for parameter in parameters
            ):
                return  # the script has fixed them
            self._diverged = True
            step = self._progress.boundary.step
            now = time.monotonic()
            deadline = now + self._options.limits.publish_seconds
            if all(map(_is_finite, parameters)):
                if self._saving.snapshotter.write_unordered(now):
                    self._saving.writer.wait(deadline)
            elif self._identity.world > 1 and step >= 0:  # a replica may still be healthy
                job = self._identity.job
                wait_until(
                    f"{folder_topic(job_folder(root, job))} snapshot of step {step}",
                    lambda: newest_step(root, job) == step,
                    deadline - time.monotonic(),
                    self._options.limits.poll_seconds,
                )
        except Exception as error:  # monitoring must not stop the training
            warn_once("before nan", f"the step before NaN was not saved: {error!r}")


def _reported(metrics: tuple[float, ...], nans: int, index: int) -> float | None:
    """Return one of a step's metrics; None: it was not reported."""
    return metrics[index] if nans >> index & 1 or not math.isnan(metrics[index]) else None


def _is_finite(tensor: Any) -> bool:
    """Return whether this rank's part of a tensor is finite, without a collective."""
    local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return bool(local.isfinite().all())
