"""Infer from a traceback which training feature raised an unrecognized exception.

The frames show only where it happened. So the advice describes how to check or avoid that feature,
and never changes the fault class of the finding.
"""

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from outrider.catalogue.libraries import TrainingFeature, libraries
from outrider.parsers.training.tracebacks import TracebackFrame

#: Frames through which a part's own calls pass.
_PASS_THROUGH_FRAME_PATTERN: Final = re.compile(
    r"/torch/(?:_ops|_tensor|nn/modules/module|utils/_\w+)\.py"
)


def advice_on_feature(frames: Sequence[TracebackFrame]) -> tuple[str, ...]:
    """Return a step for the feature in which a library raised; `frames`: the innermost first."""
    inside = list(takewhile(lambda frame: not frame.is_own, frames))
    raising = [frame for frame in frames if not _PASS_THROUGH_FRAME_PATTERN.search(frame.path)][:1]
    # Trainers such as Megatron-LM run from their source, where they look like the program's own.
    loading = [frame for frame in frames if frame.function == "load_checkpoint"]
    known = libraries()
    feature = _first_among(known.phases, inside + loading) or _first_among(
        known.components, raising
    )
    return (f"It was raised {feature.place}: {feature.step}.",) if feature else ()


def _first_among(
    features: Sequence[TrainingFeature], frames: Sequence[TracebackFrame]
) -> TrainingFeature | None:
    locations = [f"{frame.path}:{frame.function}" for frame in frames]
    return next(
        (
            feature
            for location in locations
            for feature in features
            if re.search(feature.frame, location)
        ),
        None,
    )
