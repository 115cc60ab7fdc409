"""Progress of one rank: written by the training thread, read by the side thread.

No locks: each attribute has one writer and is replaced as a whole.
"""

import collections
import math
import mmap
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from outrider.protocol import cells, progress_page
from outrider.sdk.devices.device import StreamEvents
from outrider.sdk.log import warn_once
from outrider.sdk.state import loader_time
from outrider.sdk.state.small_objects import SmallValues
from outrider.sdk.state.stamp import StateStamp
from outrider.sdk.watch.device_progress import DeviceProgress, QueuedPhase, QueuedStep
from outrider.sdk.watch.failures import StepFailure

#: Durations from which the median step is computed.
_DURATIONS_MAX: Final = 64
_TRAIN: Final = cells.PHASE_CODES.index("train")
_NO_METRICS: Final = (math.nan,) * len(cells.METRICS)
_GRADIENT_METRICS: Final = (cells.METRICS.index("loss"), cells.METRICS.index("grad_norm"))
_LR: Final = cells.METRICS.index("lr")
_DATA_SECONDS: Final = cells.METRICS.index("data_s")


class Boundary(NamedTuple):
    """What a copy needs from the end of the last step in which the optimizer ran.

    The training thread records it, because the next step changes it. `step` is -1 before the first.
    `small` and `parts` are described in `outrider.sdk.state.loop_state`, `stamp` in
    `outrider.sdk.state.stamp`.
    """

    step: int = -1
    data: Any = None
    epoch: int | None = None
    small: SmallValues = frozendict()
    parts: Mapping[str, bytes] = frozendict()
    loss: float | None = None
    losses: tuple[float, ...] = ()
    stamp: StateStamp | None = None
    probe: list[float] | None = None


class RankProgress:
    """Steps, phase, reported metrics and failure of one rank.

    Attributes:
        progress_page: writer of the host's progress; on the CPU that is the one that the agent
            sees.
        finished: the host's last step, also if an earlier attempt finished it; -1: none.
        restored_on_disk: the restored step, if the shared folder has its snapshot; -1: none.
        restored_timeline: of that snapshot.
        own_checkpoint: the last step in the script's checkpoint that was loaded; -1: none.
        timeline: on which this attempt trains (`outrider.snapshots.rollback`).
        boundary: state at the end of the last step that can be saved.
        failure: the exception that left a step.
        released: set when the training thread may let that exception end the process.
        ending: the last snapshot after SIGTERM is being written; then the process ends.
    """

    def __init__(self) -> None:
        self.memory: mmap.mmap = progress_page.private_progress_page()
        self.progress_page = progress_page.ProgressWriter(self.memory)
        self.finished = -1
        self.restored_on_disk = -1
        self.restored_timeline = 0
        self.own_checkpoint = -1
        self.timeline = 0
        self.boundary = Boundary()
        self.failure: StepFailure | None = None
        self.ending = False
        self.released = threading.Event()
        self._durations: collections.deque[int] = collections.deque(maxlen=_DURATIONS_MAX)
        self._begin_ns = 0
        #: End of the step before; 0 after another phase.
        self._previous_end_ns = 0
        self._metrics: tuple[float, ...] = _NO_METRICS
        self._nans = 0
        self._device: DeviceProgress | None = None
        self._shown = self.progress_page

    def follow_device(self, on_update: Callable[[int], None]) -> None:
        """Show a device's progress in place of the host's. Call it before anything else.

        Args:
            on_update: called with `completed` whenever the device was asked.
        """
        self._device = DeviceProgress(
            self.memory, self._durations, lambda: on_update(self.completed)
        )
        self._shown = self._device.progress_page
        self.progress_page = progress_page.ProgressWriter(progress_page.private_progress_page())

    def update(self) -> None:
        """Show what a device has finished meanwhile. For any thread."""
        if self._device is not None:
            self._device.update()

    @property
    def completed(self) -> int:
        """The last step that the device has finished, as of the last `update`."""
        finished = self.finished
        unfinished = None if self._device is None else self._device.unfinished()
        return finished if unfinished is None else unfinished - 1

    @property
    def shows_training(self) -> bool:
        """Whether the device is in the phase `train`."""
        return self._shown.phase == _TRAIN

    @property
    def training(self) -> bool:
        """Whether the host is in the phase `train`."""
        return self.progress_page.phase == _TRAIN

    @property
    def last_progress_ns(self) -> int:
        """When the device ended its last step or began its phase, whichever was later."""
        return max(self._shown.end_ns, self._shown.phase_ns)

    @property
    def in_flight(self) -> int | None:
        """The step that has begun and not ended."""
        return self.finished + 1 if self._begin_ns > self.progress_page.end_ns else None

    def durations(self) -> Sequence[int]:
        """Return the durations of the last steps of this attempt, in nanoseconds."""
        return list(self._durations.copy())

    def move_to(self, memory: mmap.mmap) -> None:
        """Continue on the agent's progress page. Called by the side thread."""
        self._shown.move_to(memory)
        self.memory = memory

    def set_phase(self, phase: cells.Phase, now_ns: int) -> None:
        """Record another phase, or progress within the same one."""
        self.progress_page.set_phase(phase, now_ns)
        if self._device is not None:
            self._device.host_step = None
            self._device.add(QueuedPhase(phase, now_ns))
            self._device.update()

    def end_run(self, now_ns: int) -> None:
        """Record the phase `end`, also if a device hangs."""
        self.progress_page.set_phase("end", now_ns)
        if self._device is not None:
            self._device.close(now_ns)

    def enter_train(self, now_ns: int) -> None:
        """Record that the phase `train` begins."""
        self.set_phase("train", now_ns)
        self._previous_end_ns = 0

    def begin_step(self, now_ns: int) -> None:
        """Record that the next step begins."""
        self._begin_ns = now_ns
        self.progress_page.begin(self.finished + 1, now_ns)
        if self._device is not None:
            self._device.host_step = self.finished + 1, now_ns
            self._device.update()

    def report(self, values: Sequence[Any]) -> None:
        """Add metrics of the step in flight, in the order of `cells.FIGURES`."""
        self._metrics, self._nans = merge_metrics(self._metrics, self._nans, values)

    def has_reported(self, name: str) -> bool:
        """Return whether the step in flight has a number for one of `cells.FIGURES`."""
        return not math.isnan(self._metrics[cells.METRICS.index(name)])

    def observe(self, unchanged: int | None, stage: int, reference_loss: float) -> None:
        """Show what the SDK has observed itself with the next finished step."""
        self._shown.observe(unchanged, stage, reference_loss)

    def has_diverged(self) -> bool:
        """Return whether the step in flight has reported a loss or a norm that is not finite."""
        metrics = self._metrics
        return metrics is not _NO_METRICS and any(
            self._nans >> index & 1 or math.isinf(metrics[index]) for index in _GRADIENT_METRICS
        )

    def pop_metrics(self, learning_rate: Callable[[], float]) -> tuple[tuple[float, ...], int]:
        """Return and reset the step's metrics; measure `lr` if it was not reported.

        Returns:
            The metrics, and the bits of those that were reported as NaN.
        """
        metrics = self._metrics
        nans = self._nans
        self._metrics = _NO_METRICS
        self._nans = 0
        if math.isnan(metrics[_LR]) and not nans >> _LR & 1:
            metrics = (*metrics[:_LR], learning_rate(), *metrics[_LR + 1 :])
        return metrics, nans

    def end_step(
        self, metrics: tuple[float, ...], nans: int, ended: StreamEvents | None = None
    ) -> None:
        """Record that the host has ended its step; measure `data_s` if it was not reported.

        Args:
            figures, nans: from `pop_metrics`.
            ended: where the step ends on a device.
        """
        step = self.finished + 1
        now = time.monotonic_ns()
        previous = self._previous_end_ns
        fetches = []
        has_fetched = 0 < previous < loader_time.last_end_ns
        if has_fetched and math.isnan(metrics[_DATA_SECONDS]) and not nans >> _DATA_SECONDS & 1:
            fetches = loader_time.fetches_since(previous)
        if self._device is not None and ended is not None:
            self._device.add(
                QueuedStep(step, self._begin_ns, now, bool(previous), ended, metrics, nans, fetches)
            )
            self._device.host_step = None
        else:
            self._durations.append(now - (previous or self._begin_ns))
            if fetches:
                seconds = loader_time.seconds_after(fetches, previous)
                metrics = (*metrics[:_DATA_SECONDS], seconds, *metrics[_DATA_SECONDS + 1 :])
        self.finished = step
        self.progress_page.end(step, self._begin_ns, now, metrics, nans)
        self._previous_end_ns = now


def merge_metrics(
    metrics: tuple[float, ...], nans: int, values: Sequence[Any]
) -> tuple[tuple[float, ...], int]:
    """Return a step's metrics, and which are a reported NaN, after another report.

    Args:
        figures: those reported before; NaN: none.
        nans: bits of the metrics that were reported as NaN.
        values: in the order of `cells.FIGURES`; None leaves a metric as it is.
    """
    numbers = list(metrics)
    for index, value in enumerate(values):
        if value is None:
            continue
        number = to_number(cells.METRICS[index], value)
        if number is not None:
            numbers[index] = number
            nans = nans | 1 << index if math.isnan(number) else nans & ~(1 << index)
    return tuple(numbers), nans


def to_number(name: str, value: Any) -> float | None:
    """Return a reported value as a number; None and a warning if it is not one.

    NaN and infinity are numbers. A tensor of one number in the CPU's memory is read. One on a
    device
    is refused: to read it would hold up the training until the device has computed it.
    """
    if type(value) is float:
        return value
    device = getattr(value, "device", None)
    if getattr(device, "type", "cpu") != "cpu":
        warn_once(
            "device",
            f"step.report({name}=..): a tensor on {device} is not read, because the training would "
            f"have to wait for it; report a plain number, such as {name}.item() where the script "
            "waits for it anyway",
        )
        return None
    try:
        return float(value.detach() if hasattr(value, "detach") else value)
    except TypeError, ValueError, RuntimeError, OverflowError:
        warn_once(
            f"figure {name}",
            f"step.report({name}=..): ignored: a {type(value).__name__} is not a single number",
        )
        return None
