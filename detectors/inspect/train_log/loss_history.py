"""Apply the rules about steps to loss histories: `trainer_state.json`, CSV, TensorBoard events."""

from collections.abc import Sequence
from dataclasses import replace

from msgspec import UNSET

from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import Finding
from detectors.inspect.input.sources import Source
from detectors.inspect.train_log.loss_regressions import RunEnding
from detectors.inspect.train_log.step_metrics import LogStepMetrics
from outrider.base.errors import InputError
from outrider.parsers.text.rules import Record, StepLine
from outrider.parsers.training.loss_history import (
    HISTORY_BYTES_MAX,
    Point,
    is_finished,
    read_histories,
)
from outrider.signals import StepPayload


def analyze(sources: Sequence[Source], context: Context) -> FileBatch:
    """Return for each run the finding that explains its others.

    Raises:
        InputError: no file has a training loss.
    """
    found = []
    errors = []
    for source in sources:
        try:
            content = source.read(HISTORY_BYTES_MAX)
            runs = read_histories(content, source.name)
        except InputError as error:
            errors.append(error)
            continue
        end = RunEnding.REACHED if is_finished(content) else RunEnding.UNKNOWN
        for name, points in runs.items():
            found += _judge(name, points, end, source, context)
    if len(errors) == len(sources):
        raise errors[0]
    for parse_error in errors:
        sources[0].note(f"skipped: {parse_error}")
    return FileBatch("loss_history", sources, found)


def _judge(
    name: str, points: list[Point], end: RunEnding, source: Source, context: Context
) -> list[Finding]:
    metrics = LogStepMetrics(context, "history")
    for point in points:
        metrics.step(_record(point), point.line, source.file)
    prefix = f"Run {name}: " if name else ""
    return [
        replace(found, explanation=prefix + found.explanation) for found in metrics.findings(end)
    ]


def _record(point: Point) -> Record:
    payload = StepPayload(
        loss=point.loss,
        grad_norm=UNSET if point.grad_norm is None else point.grad_norm,
        lr=UNSET if point.lr is None else point.lr,
        moving_target=point.has_moving_target,
    )
    text = f"step {point.step}: {point.name} {point.loss:.6g}"
    if point.grad_norm is not None:
        text += f", gradient norm {point.grad_norm:.4g}"
    step = StepLine(number=point.step, metrics=payload)
    return Record(kind="step", text=text, step=step)
