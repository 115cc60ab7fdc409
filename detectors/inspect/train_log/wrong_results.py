"""Find wrong results in a training log: losses, values that are not finite, repeated steps."""

import re
from itertools import islice
from typing import Final, NamedTuple

from detectors.inspect.context import Context
from detectors.inspect.findings import (
    EvidenceLine,
    Finding,
    finding,
    message_finding,
    strongest_first,
)
from detectors.inspect.input.sources import Source
from detectors.inspect.train_log.loss_regressions import RunEnding
from detectors.inspect.train_log.records import LOSSES_TO_RECOVER, LogRecord, TrainingLog
from detectors.inspect.train_log.step_metrics import CORRUPTED_STEPS
from outrider.catalogue import Repair, Response
from outrider.catalogue.libraries import libraries
from outrider.parsers.training.trailing_errors import LINE_CHARS_MAX
from outrider.signals import Subject

#: Repeats of a wrong answer on one device that make it a suspect worth leaving.
REPEATS_TO_DRAIN: Final = 2
_ON_DATA: Final = ("batch", "input", "sample", "shard", "data")
#: The entry of a warning that explains a loss of 0, and the last lines that are searched for it.
_DROPPED_LABELS: Final = "labels_dropped_by_mismatch"
_WARNING_LINES_MAX: Final = 200
#: A step of transformers, and one in which no label counted.
_STEP: Final = "{'loss': "
_ZERO_LOSS: Final = "{'loss': 0.0,"
#: A healthy fp16 run begins with overflows too, and settles at a scale in the hundreds or higher.
_COLLAPSED_SCALE: Final = 8.0
_HALVINGS_MIN: Final = 4
_AVOID_OVERFLOWS: Final = "Stop the job; resume it with bf16, or with a lower learning rate."
#: The newest steps that must agree: one alone may have had one bad sample.
_STEPS_TO_AGREE: Final = 2


def find_wrong_results(log: TrainingLog, context: Context) -> list[Finding]:
    """Return at most one finding about the metrics of a log.

    What the trainer found out by itself comes first.
    """
    attributed = _reruns(log, context)
    if attributed:
        return attributed
    if dropped := _dropped_labels(log, context):
        return dropped
    found = log.metrics.findings(log.end())
    if found and found[0].fault == "job.loss_nan" and found[0].severity:
        return found
    in_words = _reported_non_finite(log, context)
    if log.episodes:
        found = [candidate for candidate in found if candidate.fault != "job.straggler"]
    return strongest_first(in_words + found)[:1] or _corrupted_last_step(log, context)


def _newest_with(source: Source, words: str, count: int) -> list[EvidenceLine]:
    """Return up to `count` of a file's last lines that have these words, the newest first."""
    lines = islice(source.last_lines(), _WARNING_LINES_MAX)
    return [
        EvidenceLine(line=number, text=text[:LINE_CHARS_MAX].strip(), file=source.file)
        for number, text in islice((line for line in lines if words in line[1]), count)
    ]


def _corrupted_last_step(log: TrainingLog, context: Context) -> list[Finding]:
    """Judge the newest steps of an excerpt that is too short for the rules on losses."""
    for source in () if log.episodes or log.has_ended_well() else log.sources:
        for form in libraries().hidden_nans:
            steps = _newest_with(source, form.step, form.steps_to_agree)
            if steps and all(re.search(form.pattern, step.text) for step in steps):
                why = "The loss of the newest step is not finite."
                return [_non_finite_finding(None, steps[::-1], why, context)]
    return []


def _dropped_labels(log: TrainingLog, context: Context) -> list[Finding]:
    """Name the warning that explains why the newest losses are 0."""
    entry = log.messages.named(_DROPPED_LABELS)
    if entry is None or entry.role != "cause":
        return []
    for source in log.sources:
        steps = _newest_with(source, _STEP, _STEPS_TO_AGREE)
        if not steps or not all(_ZERO_LOSS in line.text for line in steps):
            continue
        for words in entry.literals:
            if warning := _newest_with(source, words, 1):
                return [message_finding(entry, context.job_subject, [*warning, steps[0]])]
    return []


def _reported_non_finite(log: TrainingLog, context: Context) -> list[Finding]:
    """Analyze lines that report values which are not finite.

    The step lines do not show them.
    """
    if (line := log.metrics.bad_evaluation) is not None:
        why = (
            "The loss of an evaluation is not finite, though the training loss is: the "
            "weights, or the evaluation's data or arithmetic, are corrupted."
        )
        return [_non_finite_finding(None, [line], why, context)]
    if lowest := [event.evidence() for event in log.results if event.kind == "scale_minimum"]:
        why = "Steps are skipped at the lowest loss scale: gradients overflow at every scale."
        return [_non_finite_finding(None, lowest[-6:], why, context)]
    if overflows := _collapse_of_loss_scale(log):
        why = (
            f"The loss scale has collapsed to {overflows[-1].details.scale:g} or less: "
            "gradients overflow in every step, and the steps are skipped."
        )
        evidence = [overflow.evidence() for overflow in overflows[-6:]]
        steps = (_AVOID_OVERFLOWS, *CORRUPTED_STEPS[1:])
        return [_non_finite_finding(None, evidence, why, context, next_steps=steps)]
    lines = [event for event in log.results if event.kind == "nan_text"]
    if not lines:
        return []
    ranks = {event.record.rank for event in lines if event.record.rank is not None}
    on_data = any(word in event.record.text.lower() for event in lines for word in _ON_DATA)
    return [
        finding(
            "job.loss_nan",
            context.rank_subject(ranks.pop() if len(ranks) == 1 else None),
            "A process reports values that are not finite."
            + (" They come with the data." if on_data else ""),
            evidence=[event.evidence() for event in lines],
            culprit="data" if on_data else "app",
            repair="fix_data" if on_data else "fix_app",
            response=_response_to_nan_reports(lines, log),
            next_steps=CORRUPTED_STEPS,
        )
    ]


def _collapse_of_loss_scale(log: TrainingLog) -> list[LogRecord]:
    """Return the newest overflows if they have driven the scale down, and no training follows."""
    streak: list[LogRecord] = []
    for overflow in log.overflows:
        scale = overflow.details.scale or 0.0
        if streak and scale > (streak[-1].details.scale or 0.0):
            streak.clear()  # the scale has grown in between, so steps have succeeded
        streak.append(overflow)
    scales = {overflow.details.scale or 0.0 for overflow in streak}
    has_collapsed = len(scales) >= _HALVINGS_MIN and min(scales) <= _COLLAPSED_SCALE
    return streak if has_collapsed and log.losses_since_overflow < LOSSES_TO_RECOVER else []


def _response_to_nan_reports(lines: list[LogRecord], log: TrainingLog) -> Response:
    """Judge reports of a NaN by the losses after them: corrupted weights give no finite one."""
    if log.losses_since_nan >= max(LOSSES_TO_RECOVER, len(lines)):
        return "ignore" if log.end() is RunEnding.REACHED else "watch"
    return "watch" if log.metrics.healthy_after(lines[-1].line) else "page"


def _reruns(log: TrainingLog, context: Context) -> list[Finding]:
    """Analyze the results of the rerun state machine, or else replicas that differ."""
    verdicts = [event for event in log.results if event.kind == "rerun"]
    if not verdicts:
        mismatch = [event for event in log.results if event.kind == "replica_mismatch"]
        return _mismatch(mismatch, context) if mismatch else []
    lines = [
        event.evidence()
        for event in log.results
        if event.kind in ("rerun", "rerun_unexpected", "rerun_same_gpu")
    ]
    by_verdict = {event.details.verdict: event for event in reversed(verdicts)}
    if "persistent" in by_verdict:
        # The line of the second rerun is printed by the other, good device: the suspect is the
        # device of the first.
        subject = _rerun_subject(by_verdict.get("repeats_here"), log, context)
        text = "The same step gives another answer on another GPU: the first GPU computes wrong."
        return [_sdc(subject, lines, text, "drain")]
    if "correct" in by_verdict:
        return [
            _non_finite_finding(
                _rerun_subject(by_verdict["correct"], log, context).rank,
                lines,
                "The unexpected result is the same on another GPU: the hardware computes right. "
                "The program or its data makes the NaN.",
                context,
            )
        ]
    transient = _transient(verdicts, log, context)
    if transient:
        return [_transient_errors(transient, lines)]
    return [
        _non_finite_finding(
            _rerun_subject(verdicts[0], log, context).rank,
            lines,
            "The unexpected result repeats on the same GPU. Only a rerun on another GPU "
            "separates a bad device from program or data.",
            context,
            repair="investigate",
            next_steps=(
                "Resume from the snapshot with this rank on another GPU; keep the node out of "
                "other jobs until then.",
            ),
        )
    ]


def _non_finite_finding(
    rank: int | None,
    lines: list[EvidenceLine],
    text: str,
    context: Context,
    *,
    repair: Repair | None = None,
    next_steps: tuple[str, ...] = CORRUPTED_STEPS,
) -> Finding:
    """Return a finding about a rank whose result is not finite.

    Its device is not proved bad.
    """
    return finding(
        "job.loss_nan",
        Subject(job=context.job_name, rank=rank),
        text,
        evidence=lines,
        response="page",
        repair=repair,
        next_steps=next_steps,
    )


class _Transient(NamedTuple):
    """A device with results that did not repeat, and the steps that had them."""

    subject: Subject
    steps: set[int | None]


def _transient_errors(transient: list[_Transient], lines: list[EvidenceLine]) -> Finding:
    """Analyze results that did not repeat.

    One device did so again and again, or only once.
    """
    subject, steps = max(transient, key=lambda transient: len(transient.steps))
    if len(steps) >= REPEATS_TO_DRAIN:
        text = (
            f"{len(steps)} times a repeated step gave another answer on this one GPU, with the "
            "same data and code: wrong arithmetic, not bad data."
        )
        return _sdc(subject, lines, text, "drain")
    text = (
        "One result that did not repeat on the same GPU. Once proves nothing; a second one on "
        "this GPU would."
    )
    return _sdc(subject, lines, text, "watch")


def _transient(verdicts: list[LogRecord], log: TrainingLog, context: Context) -> list[_Transient]:
    """Return devices with results that did not repeat, each with its steps."""
    devices: dict[Subject, _Transient] = {}
    for event in verdicts:
        if event.details.verdict != "transient":
            continue
        subject = _rerun_subject(event, log, context)
        is_known = subject.gpu is not None
        key = (
            Subject(node=subject.node, gpu=subject.gpu) if is_known else Subject(rank=subject.rank)
        )
        unexpected = _unexpected_before(event, log)
        step = event.details.step or (unexpected.details.step if unexpected else None)
        devices.setdefault(key, _Transient(subject, set())).steps.add(step)
    return list(devices.values())


def _unexpected_before(event: LogRecord, log: TrainingLog) -> LogRecord | None:
    """Return the newest unexpected result before a line."""
    before = [
        other
        for other in log.results
        if other.kind == "rerun_unexpected" and other.order < event.order
    ]
    return before[-1] if before else None


def _rerun_subject(event: LogRecord | None, log: TrainingLog, context: Context) -> Subject:
    """Return rank, node and GPU of a rerun line.

    One that names none belongs to the unexpected result before it.
    """
    if event is None:
        unexpected = next(
            (other for other in log.results if other.kind == "rerun_unexpected"), None
        )
        return context.rank_subject(unexpected.record.rank if unexpected else None)
    rank = event.record.rank
    if rank is None and (unexpected := _unexpected_before(event, log)) is not None:
        rank = unexpected.record.rank
    return context.rank_subject(rank) | Subject(node=event.record.node, gpu=event.record.gpu)


def _sdc(
    subject: Subject, lines: list[EvidenceLine], explanation: str, response: Response
) -> Finding:
    return finding(
        "gpu.sdc",
        subject,
        explanation,
        evidence=lines,
        response=response,
        next_steps=(
            "Move the job off this GPU at its next boundary.",
            "Run the vendor's diagnostics (long level) and a matrix-multiply check on it.",
        ),
    )


def _mismatch(lines: list[LogRecord], context: Context) -> list[Finding]:
    """Analyze replicas that should be equal and differ; a single named rank is the suspect."""
    ranks = {event.record.rank for event in lines if event.record.rank is not None}
    evidence = [event.evidence() for event in lines]
    if len(ranks) == 1:
        text = "One rank's weights differ from those of its replicas: a device that computes wrong."
        return [_sdc(context.rank_subject(ranks.pop()), evidence, text, "drain")]
    text = "Replicas that should hold equal weights differ; which one is wrong is not known."
    return [_sdc(context.job_subject, evidence, text, "page")]
