"""Report a rank's loss and gradient norm around an anomalous step, and again in its rerun.

Agents see only some steps of a fast job, and a verdict needs the first wrong one of each rank. This
decides nothing: `detectors.core.rules.jobs.reruns` does. It runs only where the site allows
reruns.
"""

import collections
import math
import os
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from outrider.base.redaction import redact, secret_values

#: Steps in a report; those after a jump that are reported too; and the normal ones that end it.
_STEPS_KEPT: Final = 12
_STEPS_AFTER: Final = 3
_NORMAL_STEPS: Final = 4
#: After so many steps a higher level is the usual one.
_ANOMALOUS_STEPS_MAX: Final = 5000
#: Steps before a jump is known as one, and the weight of a step in the running means.
_FIRST_STEPS: Final = 8
_WEIGHT: Final = 1 / 8
#: A loss jumps if it exceeds its mean by this share, and by so many mean deviations. That is less
#: than the witnesses' default for a spike. A gradient norm jumps to so many times its mean.
_LOSS_SHARE: Final = 0.1
_LOSS_DEVIATIONS: Final = 6.0
_NORM_TIMES: Final = 5.0
#: Samples of a step that are named, and the length of their text.
_SAMPLES_MAX: Final = 64
_TEXT_MAX: Final = 400


class _Step(NamedTuple):
    step: int
    loss: float | None
    norm: float | None
    samples: Any
    position: Any


class AnomalousSteps:
    """Watches the loss and the gradient norm of one rank. For the training thread.

    Args:
        notify: sends the signal `figures` with a step and its data.
        has_scaler: gradients overflow by design.

    Attributes:
        rerun_steps: the steps that this attempt runs again, until they are reported.
        can_skip: the script asks whether a step is skipped.
    """

    def __init__(self, notify: Callable[..., None], *, has_scaler: bool) -> None:
        self._notify = notify
        self._has_scaler = has_scaler
        self._steps: collections.deque[_Step] = collections.deque(maxlen=_STEPS_KEPT)
        self._count = 0
        self._loss = 0.0
        self._deviation = 0.0
        self._norm = 0.0
        #: First step that was wrong, and whether by its loss; None: the steps are normal.
        self._onset: int | None = None
        self._by_loss = False
        self._has_nan = False
        self._normal_steps = 0
        self.rerun_steps: range | None = None
        self.can_skip = False

    def add(
        self, step: int, loss: float | None, norm: float | None, samples: Any, position: Any
    ) -> None:
        """Add a finished step. None: not reported. `position`: of the data after the step."""
        if self._has_scaler and not math.isfinite(norm or 0.0):
            norm = None
        self._steps.append(_Step(step, loss, norm, samples, position))
        is_nan = not math.isfinite((loss or 0.0) + (norm or 0.0))
        if self.rerun_steps is not None and (is_nan or step >= self.rerun_steps.stop - 1):
            self._report("replayed", self.rerun_steps.start, can_skip=self.can_skip)
            self.rerun_steps = None
        if loss is None and norm is None:
            return
        by_loss = loss is not None and (not math.isfinite(loss) or self._is_high(loss))
        is_high = self._count >= _FIRST_STEPS and (norm or 0.0) > _NORM_TIMES * self._norm > 0
        if is_nan or by_loss or is_high:
            self._on_anomalous(step, by_loss=by_loss, is_nan=is_nan)
        else:
            self._on_normal(step, loss, norm)

    def _is_high(self, loss: float) -> bool:
        allowed = max(_LOSS_SHARE * abs(self._loss), _LOSS_DEVIATIONS * self._deviation)
        return self._count >= _FIRST_STEPS and loss > self._loss + allowed

    def _on_anomalous(self, step: int, *, by_loss: bool, is_nan: bool) -> None:
        self._normal_steps = 0
        is_first_nan = is_nan and not self._has_nan
        self._has_nan |= is_nan
        if self._onset is None or (is_first_nan and step > self._onset + _STEPS_AFTER):
            self._onset = step
            self._by_loss = by_loss
        age = step - self._onset
        if age == 0 or is_first_nan or (age == _STEPS_AFTER and not self._has_nan):
            self._report("odd", self._onset, by_loss=self._by_loss)
        elif age > _ANOMALOUS_STEPS_MAX and not is_nan:
            self._count = 0

    def _on_normal(self, step: int, loss: float | None, norm: float | None) -> None:
        self._count += 1
        weight = max(1 / self._count, _WEIGHT)
        if loss is not None:
            change = abs(loss - self._loss) if self._count > 1 else 0.0
            self._deviation += weight * (change - self._deviation)
            self._loss += weight * (loss - self._loss)
        if norm is not None:
            self._norm += weight * (norm - self._norm)
        if self._onset is None:
            return
        self._normal_steps += 1
        if self._normal_steps >= _NORMAL_STEPS:
            self._onset = None
            self._has_nan = False
            self._notify(step, state="calm")
        elif step == self._onset + _STEPS_AFTER:
            self._report("odd", self._onset, by_loss=self._by_loss)

    def _report(self, state: str, first: int, **data: bool) -> None:
        """Send the metrics as text, which is exact and can be NaN."""
        steps = [
            (
                step.step,
                None if step.loss is None else repr(step.loss),
                None if step.norm is None else repr(step.norm),
                _describe(step.samples, step.position) if step.step >= first else "",
            )
            for step in self._steps
        ]
        self._notify(first, state=state, steps=steps, **data)


def _describe(samples: Any, position: Any) -> str:
    """Return the samples of a step as text; else the numbers in the data's position."""
    if samples is None or getattr(getattr(samples, "device", None), "type", "cpu") != "cpu":
        items = position.items() if isinstance(position, Mapping) else ()
        numbers = ", ".join(f"{key}={value}" for key, value in items if type(value) is int)
        return f"the batch before the position {numbers}"[:_TEXT_MAX] if numbers else ""
    if hasattr(samples, "tolist"):
        samples = samples.tolist()
    if isinstance(samples, list | tuple | range):
        names = ", ".join(map(str, islice(samples, _SAMPLES_MAX)))
        samples = names + (", ..." if len(samples) > _SAMPLES_MAX else "")
    text = " ".join(redact(f"the samples {samples}", secret_values(os.environ)).split())
    return text if len(text) <= _TEXT_MAX else f"{text[: _TEXT_MAX - 3]}..."
