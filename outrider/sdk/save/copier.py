"""Copy the training state into host memory, in the background or between two steps.

A copy needs no collective, and no lock that the training thread would wait for. The progress page's
`motion` counter is read before and after: if the optimizer changed the state meanwhile, the copy is
made again. Both halves of the copy area hold complete copies most of the time. The half that is
being written to disk is never overwritten, nor is the newest copy otherwise. Changes that no
optimizer has announced are found by the step's stamp (`outrider.sdk.state.stamp`), and the copy is
refused.

An unverified step (`device_steps`) is copied like every other by a rank that copies each step, but
its half stays labelled `writing` until a later step has verified it.
"""

import contextlib
import json
import sys
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any, Final

from outrider.protocol.area import EACH_STEP, CopyArea, Label
from outrider.protocol.progress_page import is_updating
from outrider.sdk.devices.device import CopyDevice
from outrider.sdk.log import NOT_SAVED_REMEDY, warn_once
from outrider.sdk.save import launcher_area
from outrider.sdk.save.device_steps import DeviceSteps, LeftBehind
from outrider.sdk.save.launcher_area import AreaOnDisk, RankArea
from outrider.sdk.save.memory_claims import NoMemoryError
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state import small_objects
from outrider.sdk.state.frozen import byte_tensor
from outrider.sdk.state.host_values import HostValues
from outrider.sdk.state.stamp import Role
from outrider.sdk.state.state_check import position_digest
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.watch.progress import Boundary, RankProgress
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import job_folder
from outrider.snapshots.layout_cache import LayoutCache, TargetCache
from outrider.snapshots.manifest import RankFacts, ShardFacts
from outrider.snapshots.shard import ShardLayout, StateDict

#: A longer data position is in the shard only, not in the MANIFEST, which operators read.
_DATA_TEXT_MAX: Final = 4096
#: Pause between two attempts while the optimizer runs: its step takes milliseconds.
_CHANGING_PAUSE_SECONDS: Final = 0.002
#: Attempts to copy a step that a device still holds, while the host continues.
_ATTEMPTS: Final = 8
#: The training thread waits for a device for this time, and for that of some steps.
_DEVICE_SECONDS: Final = 30.0
_DEVICE_STEPS: Final = 8
#: Causes of copies that are written at once. Others are made in case they will be needed.
_FOR_SNAPSHOTS: Final = ("periodic", "final", "publish", "alone")
#: What a run's last copy takes as the script has left it: an average is often updated after a step.
_AVERAGES: Final[tuple[Role, ...]] = ("untrained", "extra")


class AreaTooSmallError(SnapshotError):
    """The state has grown beyond the capacity of the copy area."""


class StateChangingError(SnapshotError):
    """The training changes the state too often for a copy beside it."""


class StateChangedError(StateChangingError):
    """The tensors no longer hold the last finished step."""

    def __init__(self, step: int, why: str) -> None:
        super().__init__(
            f"after step {step} {why}, so that step cannot be copied any more. Change the state "
            "inside `run.step()`, after the attached optimizer's `step()`"
        )


class UnverifiedStepError(SnapshotError):
    """The step may come from an aborted collective. After a slow step that is no failure."""


class Copier:
    """Copies of one rank's state.

    Args:
        state: what is copied.
        progress: gives the `motion` counter (odd: the state is changing) and the last step
            boundary.
        device: how tensors are copied.
        steps: which of them the device holds.
        facts: describes this rank, for the entry beside a shard.
        identity: of this rank.

    Attributes:
        requested: cause of a copy that the training thread shall make at the end of its next step
            by calling `make_requested`; empty: none.
        not_saved: why this job's state is not saved; empty: it is.
        each_step_error: why the last copy after a step failed; empty: a later copy has succeeded.
        changes_between_steps: the script was seen to change the state outside a step, and not for
            an evaluation.
        same_area: while it is held, the area is not replaced. A label describes one area only.
    """

    def __init__(
        self,
        *,
        state: TrainingState,
        progress: RankProgress,
        device: CopyDevice,
        steps: DeviceSteps,
        facts: Callable[[], RankFacts],
        identity: RankIdentity,
    ) -> None:
        self._identity = identity
        self._state = state
        self._progress = progress
        self._device = device
        self.steps = steps
        self._facts = facts
        self._attempt = identity.attempt
        self._area: CopyArea | None = None
        self._lock = threading.Lock()
        self.same_area = threading.Lock()
        self._pinned: dict[int, int] = {}
        #: Held while a half is pinned, or chosen for a new copy.
        self._pin_lock = threading.Lock()
        #: By half, the `taken_ns` of the last copy that was begun in it.
        self._begun_ns: dict[int, int] = {}
        #: By half: name, offset and version of the buffers in it, which need no new copy.
        self._buffers: dict[int, set[tuple[str, int, int]]] = {}
        self._layouts = LayoutCache()
        self._targets: dict[int, TargetCache] = {}
        #: The last copy that is complete, but of an unverified step.
        self._unverified: Label | None = None
        self.requested = ""
        self._request_done = threading.Event()
        self.not_saved = ""
        self.each_step_error = ""
        #: The area that the agent's has replaced, until that has a copy.
        self._replaced: RankArea | None = None
        self.changes_between_steps = False

    @property
    def area(self) -> CopyArea | None:
        return self._area

    @property
    def last_step(self) -> int:
        """The newest step that a copy can have: the device's, where that runs behind the host."""
        newest = None
        with contextlib.suppress(SnapshotError):  # the attempt to copy reports that it is broken
            newest = self.steps.newest_trusted()
        return self._progress.boundary.step if newest is None else newest

    def patience_seconds(self) -> float:
        """Return how long the training thread may wait for a device that perhaps hangs."""
        return _DEVICE_SECONDS + _DEVICE_STEPS * max(self._progress.durations() or [0]) / 1e9

    def stop(self, why: str) -> None:
        """Save nothing from now on, and log the reason once. For any thread."""
        if self.not_saved:
            return
        self.not_saved = why
        self.drop()
        warn_once("not saved", f"this job is watched, not saved: {why}. {NOT_SAVED_REMEDY}")

    def size_bytes(self) -> int:
        """Return the size of a copy now.

        Raises:
            SnapshotError: the state cannot be saved.
        """
        return self._lay_out(self._progress.boundary).total_bytes

    def required_bytes(self) -> int:
        """Return the capacity to request from the agent for one copy.

        Before the first step it includes the optimizer's future moments, and always some margin.
        """
        size = self.size_bytes()
        if self._progress.boundary.step < 0:  # two moments of 4 bytes for each value
            size += 8 * self._state.trained_count()
        return _with_margin(size)

    def use_area(self, area: CopyArea) -> None:
        """Write copies to this area from now on."""
        try:
            self._device.prepare(area)
        except Exception as error:
            warn_once("prepare", f"the copy area could not be prepared: {error!r}")
        with self.same_area, self._lock:
            if isinstance(self._area, RankArea):
                self._replaced = self._area
            self._set_area(self._without_earlier_run(area))

    def leave_area(self) -> None:
        """Find another area for the next copy: the agent has no room for the state."""
        with self.same_area, self._lock:
            self._replaced = None
            self._set_area(None)

    def _set_area(self, area: CopyArea | None) -> None:
        with self._pin_lock:
            self._area = area
            self._buffers = {}
            self._targets = {}
            self._begun_ns = {}

    def _without_earlier_run(self, area: CopyArea) -> CopyArea:
        """Discard what another `attach` of this process has left in an area."""
        for label in area.whole():
            if label.attempt == self._attempt:
                area.set_label(Label(half=label.half))
        return area

    def copy(
        self,
        cause: str,
        *,
        seconds: float,
        queue_seconds: float = 0.0,
        is_last: bool = False,
        charge: Callable[[float], None] = lambda _: None,
    ) -> Label:
        """Return a complete copy of the last finished step, made now unless there is one.

        Beside the training, that is the last step that the device has finished.

        Args:
            cause: for the label; at most 32 characters.
            seconds: how long to try while the state is changing. 0, for the training thread: once.
            queue_seconds: how much longer to wait for another thread's copy.
            is_last: the run ends, and the training thread calls.
            charge: gets the seconds that it took, without the wait for a device that had work.

        Raises:
            SnapshotError: there is nothing to save yet, the state kept changing, or it cannot be
                saved.
        """
        # Not under the lock: if the device hangs, the side thread has to copy the step before.
        if not (
            seconds or self.steps.wait_for(self._progress.boundary.step, self.patience_seconds())
        ):
            raise SnapshotError("the device has not finished the step")
        if is_last and not self._device.record_events().wait(self.patience_seconds()):
            raise SnapshotError("the device has not finished what followed the step")
        began = time.monotonic()
        deadline = began + seconds
        if not self._lock.acquire(timeout=seconds + queue_seconds):
            charge(time.monotonic() - began)
            raise SnapshotError("another copy is being made")
        try:
            self._accept_unverified()
            while True:
                # A rank may hang in a collective of its optimizer, with a copy from before.
                if (label := self.newest(self._progress.boundary.step)) is not None:
                    return label
                motion = self._progress.progress_page.motion
                if not is_updating(motion) and self.steps.settled():
                    label = self._copy_once(cause, motion, ignored=_AVERAGES if is_last else ())
                elif seconds and (left := self.steps.left_behind()) is not None:
                    label = self._copy_left_behind(cause, left)
                if label is not None:
                    return label
                if time.monotonic() >= deadline:
                    raise StateChangingError(
                        "the state kept changing, or the device lags behind: no copy was made"
                    )
                time.sleep(_CHANGING_PAUSE_SECONDS)
        finally:
            self._lock.release()
            charge(time.monotonic() - began)

    def copy_after_step(
        self, step: int, cause: str, on_launched: Callable[[], None]
    ) -> Label | None:
        """Copy the state at the end of a step while the next one computes gradients.

        Args:
            step: which the device has finished.
            cause: as for `copy`.
            on_launched: called when the optimizer may change the state, after
                `CopyDevice.order_after_copy`.

        Returns:
            The copy; None if the next optimizer came first.

        Raises:
            SnapshotError: the state cannot be saved.
        """
        with self._lock:
            self._accept_unverified()
            for _ in range(_ATTEMPTS):
                motion = self._progress.progress_page.motion
                label = self.newest(step)
                if (
                    label is None
                    and not is_updating(motion)
                    and self._progress.boundary.step == step
                ):
                    label = self._copy_once(cause, motion, on_launched)
                elif label is None and (left := self.steps.left_behind()) is not None:
                    if left.boundary.step != step:
                        return None
                    label = self._copy_left_behind(cause, left, outliving=True)
                if label is not None and label.cause != cause and self._area is not None:
                    label = replace(label, cause=cause)  # or `drop` would discard it
                    self._area.set_label(label)
                if label is not None or not self.steps.holds(step):
                    return label
                time.sleep(_CHANGING_PAUSE_SECONDS)
            return None

    def request_copy(self, cause: str, *, seconds: float) -> Label | None:
        """Let the training thread make a copy at the end of its step; wait for it.

        For a state that is too large to be copied beside the training.

        Args:
            cause: as for `copy`.
            seconds: how long to wait.

        Returns:
            The newest copy; None if the training thread did not come to the end of a step.
        """
        self._request_done.clear()
        self.requested = cause
        done = self._request_done.wait(seconds)
        self.requested = ""
        return self.newest() if done else None

    def make_requested(self) -> None:
        """Make the requested copy. For the training thread, at the end of a step."""
        cause = self.requested
        self.requested = ""
        try:
            self.copy(cause, seconds=0)
        finally:
            self._request_done.set()

    def newest(self, step: int | None = None) -> Label | None:
        """Return the newest complete copy of this attempt, or the one of a given step."""
        area = self._area
        labels = area.whole() if area else []
        own = [
            label
            for label in labels
            if label.attempt == self._attempt and step in (None, label.step)
        ]
        return own[0] if own else None

    def drop(self) -> None:
        """Discard the copies, except those of each step and one that is being written to disk."""
        area = self._area
        for half in (0, 1):
            if area and half not in self._pinned and area.label(half).cause != EACH_STEP:
                area.set_label(Label(half=half))

    def end_each_step(self) -> None:
        """Discard the copies of each step, when no newer ones will follow.

        Otherwise the agent would have them written for this rank, however much later it is lost.
        """
        with self.same_area, self._lock:
            self._unverified = None
            self.each_step_error = ""
            if (area := self._area) is not None:
                for label in area.whole():
                    if label.cause == EACH_STEP:
                        is_pinned = label.half in self._pinned
                        kept = replace(label, cause="copy") if is_pinned else Label(half=label.half)
                        area.set_label(kept)

    def pin(self, half: int) -> None:
        """Protect a half from being overwritten."""
        self._pinned[half] = self._pinned.get(half, 0) + 1

    def pin_copy(self, label: Label) -> CopyArea | None:
        """Pin a copy's half and return its area; None: a newer copy is replacing it."""
        with self._pin_lock:
            if self._area is None or self._begun_ns.get(label.half) != label.taken_ns:
                return None
            self.pin(label.half)
            return self._area

    def unpin(self, half: int) -> None:
        """Undo one `pin`."""
        self._pinned[half] -= 1
        if not self._pinned[half]:
            del self._pinned[half]

    def _copy_once(
        self,
        cause: str,
        motion: int,
        on_launched: Callable[[], None] | None = None,
        ignored: tuple[Role, ...] = (),
    ) -> Label | None:
        """Return a complete copy; None if the state changed meanwhile."""
        boundary = self._progress.boundary
        if boundary.step < 0:
            raise SnapshotError("no step is finished yet: nothing to save")
        if (existing := self.newest(boundary.step)) is not None:
            return existing
        if not self.steps.settled():  # the host has ended another step since the caller looked
            return None
        self._check_worth_copying(boundary.step, each_step=on_launched is not None)
        try:
            layout = self._lay_out(boundary)
        except RuntimeError:  # a dict grew during iteration: the optimizer made its first moments
            return None
        if not self._is_untouched(boundary, motion, ignored):
            return None
        area = self._area_for(layout.total_bytes, cause, outliving=on_launched is not None)
        if (
            self._progress.progress_page.motion != motion
        ):  # the older copy need not be given up for this
            return None
        label = self._begin(area, boundary.step, layout, cause)
        half = label.half
        versions = self._state.buffer_versions()
        buffers = {
            (placement.name, len(layout.head) + placement.offset, versions[placement.name])
            for placement in layout.placements
            if placement.name in versions
        }
        unchanged = {name for name, _, _ in buffers.intersection(self._buffers.pop(half, ()))}
        self._launch(layout, area, half, without=unchanged)
        if on_launched is None:
            self._device.finish()
        try:
            if not self._is_untouched(boundary, motion, ignored):
                return None
            if on_launched is not None:
                on_launched()
        finally:
            if on_launched is not None:
                self._device.finish()  # also of an invalid copy, whose bytes would land in the next
        if on_launched is not None and self._device.first is not None:
            self._is_untouched(boundary, motion)  # only the optimizer was ordered after the copy
        self._check_values(boundary, layout, area.view(label), ignored)
        whole = self._complete(area, label)
        self._buffers[half] = buffers
        return whole

    def _launch(
        self, layout: ShardLayout, area: CopyArea, half: int, without: Collection[str] = ()
    ) -> None:
        """Begin to copy the tensors into a half, except those that are named."""
        if half not in self._targets:
            self._targets[half] = TargetCache(area.memory, area.start(half))
        targets = self._targets[half].prepare(layout)
        self._device.launch(
            (target, source)
            for placement, target, source in zip(
                layout.placements, targets, layout.sources, strict=True
            )
            if placement.size and placement.name not in without
        )

    def _is_untouched(
        self, boundary: Boundary, motion: int, ignored: tuple[Role, ...] = ()
    ) -> bool:
        """Return whether no optimizer has begun since `motion` was read.

        Raises:
            StateChangedError: something else has changed the state since the step's end.
        """
        why = ""
        if (stamp := boundary.stamp) is not None:
            if stamp.awaits_extra and not ignored:
                return False
            try:
                groups = self._state.tensor_groups()
            except RuntimeError:  # a dict grew during iteration
                return False
            written = ignored if self._progress.in_flight is None else ("extra",)
            why = stamp.why_replaced(groups, ignored) or stamp.why_written(groups, written)
        if self._progress.progress_page.motion != motion:
            return False
        if why:
            raise self._refusal(boundary.step, why)
        return True

    def _refusal(self, step: int, why: str) -> StateChangedError:
        self.changes_between_steps |= self._progress.training
        return StateChangedError(step, why)

    def _check_values(
        self,
        boundary: Boundary,
        layout: ShardLayout,
        copy: memoryview,
        ignored: tuple[Role, ...] = (),
    ) -> None:
        """Raise StateChangedError unless a finished copy has the values of the step's end."""
        if (stamp := boundary.stamp) is not None:
            with copy, self._device.reading():
                why = stamp.before_optimizer or stamp.why_other_copy(layout, copy, ignored)
            if why:
                raise self._refusal(boundary.step, why)

    def _copy_left_behind(
        self, cause: str, left: LeftBehind, *, outliving: bool = False
    ) -> Label | None:
        """Return a complete copy; None if the device has come to the next optimizer meanwhile."""
        step = left.boundary.step
        if (existing := self.newest(step)) is not None:
            return existing
        self._check_worth_copying(step, each_step=outliving)
        try:
            layout = self._lay_out(left.boundary, left.values)
            groups = self._state.tensor_groups()
        except RuntimeError:  # as in `_copy_once`
            return None
        # The layout holds its tensors, so one that is replaced from now on does no harm.
        if left.boundary.stamp is not None and (why := left.boundary.stamp.why_replaced(groups)):
            raise SnapshotError(
                f"after step {step} {why}, and the device has not computed its new values: only a "
                "state that is updated in place can be copied while the host is ahead"
            )
        area = self._area_for(layout.total_bytes, cause, outliving=outliving)
        if left.touched.is_reached():
            return None
        label = self._begin(area, step, layout, cause)
        self._buffers.pop(label.half, None)  # their versions are the host's
        self._launch(layout, area, label.half)
        self._device.finish()
        if left.touched.is_reached():
            return None
        self._check_values(left.boundary, layout, area.view(label))
        return self._complete(area, label)

    def _begin(self, area: CopyArea, step: int, layout: ShardLayout, cause: str) -> Label:
        with self._pin_lock:
            label = Label(
                half=self._free_half(area),
                state="writing",
                attempt=self._attempt,
                step=step,
                length=layout.total_bytes,
                taken_ns=time.monotonic_ns(),
                cause=cause,
            )
            self._begun_ns[label.half] = label.taken_ns
        area.set_label(label)
        return label

    def _complete(self, area: CopyArea, label: Label) -> Label:
        self._unverified = label if label.cause == EACH_STEP else None
        self._check_trusted(label.step)  # the stall may have come while the copy waited
        self._unverified = None
        whole = replace(label, state="whole")
        area.set_label(whole)
        self.each_step_error = ""
        if self._replaced is not None and not self._pinned:
            self._replaced.release()
            self._replaced = None
        return whole

    def _accept_unverified(self) -> None:
        """Label the copy of an unverified step as whole if it is trusted now. Under the lock."""
        label = self._unverified
        if label is not None and self.steps.trusts(label.step):
            self._unverified = None
            if self._area is not None and self._area.label(label.half) == label:
                self._area.set_label(replace(label, state="whole"))

    def _check_worth_copying(self, step: int, *, each_step: bool) -> None:
        if not (each_step and self.steps.may_be_trusted(step)):
            self._check_trusted(step)

    def _check_trusted(self, step: int) -> None:
        if not self.steps.trusts(step):
            raise UnverifiedStepError(
                "the last step ended after a stall or an error, perhaps by an aborted collective: "
                "it is not saved until later steps have shown that the ranks still work together"
            )

    def check_groups(self) -> None:
        """Note which steps a device has finished before any error of a collective."""
        if self._device.first is not None:
            with contextlib.suppress(SnapshotError):  # nothing is copied from a broken device
                self.steps.check_groups()
                if self._unverified is not None and self._lock.acquire(blocking=False):
                    try:
                        self._accept_unverified()
                    finally:
                        self._lock.release()

    def note_stall(self) -> None:
        """In a job with collectives, treat steps that a device ends from now on as unverified."""
        dist = sys.modules.get("torch.distributed")  # a script need not use torch
        if dist is not None and dist.is_available() and dist.is_initialized():
            with contextlib.suppress(SnapshotError):  # nothing is copied from a broken device
                self.steps.note_stall(self._progress.in_flight)

    def _area_for(self, size: int, cause: str, *, outliving: bool) -> CopyArea:
        """Return an area with memory for the next copy.

        Args:
            outliving: the copy is of use only if it survives this process.

        Raises:
            SnapshotError: there is none.
        """
        area = self._area
        if area is None or isinstance(area, AreaOnDisk):
            area = self._new_area(size, cause, outliving=outliving)
            self._set_area(area)
        if size > area.room:
            raise AreaTooSmallError(f"the state needs {size} bytes, the copy area has {area.room}")
        if isinstance(area, RankArea):
            try:
                self._allocate(area, 2 if outliving else area.spare() + 1)
            except NoMemoryError:
                if outliving or not area.halves:
                    raise
        return area

    def _new_area(self, size: int, cause: str, *, outliving: bool) -> CopyArea:
        identity = self._identity
        # A second optimizer may make its moments later.
        later = 8 * self._state.trained_count() if len(self._state.optimizers) > 1 else 0
        room = _with_margin(size + later)
        area = None
        if identity.copies:
            try:
                area = launcher_area.open_area(
                    identity.copies, identity.job, size_bytes=size, room_bytes=room
                )
            except SnapshotError:
                if outliving:
                    raise
        try:
            area = area or launcher_area.private_area(identity.job, room)
            self._allocate(area, 2 if outliving else 1)
        except NoMemoryError as error:
            is_written = cause in _FOR_SNAPSHOTS or (cause == EACH_STEP and not outliving)
            if not is_written or identity.root is None:
                raise
            warn_once(
                "on disk", f"snapshots are copied to storage while the training waits: {error}"
            )
            folder = job_folder(identity.root, identity.job)
            return launcher_area.area_on_disk(folder, size)
        return self._without_earlier_run(area)

    def _allocate(self, area: RankArea, halves: int) -> None:
        if halves > area.halves:
            area.allocate(halves)
            self._device.prepare(area)

    def _free_half(self, area: CopyArea) -> int:
        """Return the half to write; with memory for one only, the older copy is given up."""
        spare = area.spare()
        for half in (spare, 1 - spare):
            if half < area.halves and half not in self._pinned:
                return half
        raise SnapshotError("every copy is being written to disk")

    def _lay_out(self, boundary: Boundary, earlier: HostValues | None = None) -> ShardLayout:
        with self._device.reading():
            tree = self._state.tree()
        if earlier is not None:
            earlier.put_into(tree)
        tree["data"] = boundary.data
        small_objects.put_into(tree, boundary.small)
        tree["loop"] = {name: byte_tensor(part) for name, part in dict(boundary.parts).items()}
        facts: ShardFacts = {
            **self._facts(),  # type: ignore[typeddict-item]  # `loss` and `buffers` follow
            "step": boundary.step,
            "data": _short(boundary.data),
            "position": position_digest(boundary.data),
            "sampler_epoch": boundary.epoch,
            "scheduler_step": _scheduler_step(tree),
            "scaler": self._state.has_scaler,
            "parameters": self._state.parameter_names,
        }
        if boundary.loss is not None:
            facts["loss"] = boundary.loss
        if boundary.losses:
            facts["losses"] = list(boundary.losses)
        if boundary.probe is not None:
            facts["probe"] = boundary.probe
        if buffers := self._state.buffer_names:
            facts["buffers"] = buffers
        if frozen := self._state.frozen_count():
            facts["frozen"] = frozen
        if self._state.most_parts < self._identity.world:
            facts["is_replicated"] = True
        if aliases := self._state.aliases:
            facts["aliases"] = aliases
        if renamed := self._state.renamed:
            facts["renamed"] = renamed
        if fragments := self._state.fragments:
            facts["fragments"] = fragments
        return self._layouts.lay_out(tree, facts)


def _with_margin(size: int) -> int:
    """Leave room for what grows beside the tensors: data position, losses, fingerprints."""
    return size + size // 16 + (1 << 20)


def _scheduler_step(tree: StateDict) -> int | None:
    """Return the step count of the first scheduler in a shard's tree, if it has one."""
    state = next(iter(tree["scheduler"].values()), None)
    count = state.get("last_epoch") if isinstance(state, dict) else None
    return count if count is None or not hasattr(count, "item") else int(count)  # numpy's


def _short(data: Any) -> Any:
    """Return the data's position if it is plain and short, else None."""
    try:
        return data if len(json.dumps(data)) <= _DATA_TEXT_MAX else None
    except TypeError, ValueError:
        return None
