"""Rules for the progress of a training: steps, losses, NaNs, checkpoints, evaluation.

Sources: log forms of Megatron-LM and Megatron-Core (with its rerun state machine, which finds the
GPU that computed a NaN), NeMo 1 and 2, DeepSpeed, HF Trainer, torchtitan, Lightning, nanoGPT and
JSON lines. Megatron leaves the loss out when it is NaN on the last stage, so a step line may have
no `loss`.
"""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from operator import itemgetter
from typing import Final, NamedTuple

from outrider.parsers.text.prefixes import RANK_TAG, stamp, visible_text
from outrider.parsers.text.rules import (
    TEXT_CHARS_MAX,
    Gates,
    Record,
    StepLine,
    adding,
    gate,
    gated,
    rule,
)
from outrider.parsers.training.loss_names import has_moving_target
from outrider.signals import LARGEST, StepPayload

_NUM: Final = (
    r"(?P<v>[-+]?(?:nan(?![a-z])|inf(?:inity)?(?![a-z])|\d{1,18}(?:\.\d{0,18})?(?:e[-+]?\d{1,4})?))"
)
_SEP: Final = r"['\"]?\s{0,3}(?:[:=]\s{0,12}|\s)['\"\[(]?"
_I: Final = re.IGNORECASE

# What may follow a keyword, in lower case. The keyword itself is found by a plain search, which is
# much faster.
_AFTER_STEP: Final = re.compile(
    r"s?['\"]?\s{0,3}[:=#]?\s{0,12}['\"]?(?P<v>\d{1,12})(?![\d.]*[a-z])"
    r"(?:\s{0,8}(?:/|of)\s{0,12}(?P<total>\d{1,12}))?"
)
#: A count without a keyword: `(30/500)`, `[ 30/500]`, or `30/500` at the start of the line. Of
#: several the last one is the finest.
_COUNT: Final = re.compile(
    r"(?:.{0,200}[(\[] {0,8}|\s{0,8})(?P<v>\d{1,12})/(?P<total>\d{1,12})(?:[)\]]|\s)"
)
_NOT_TRAINING: Final = re.compile(r"(?<![a-z])(?:val|eval|test)")
_AFTER_LOSS: Final = re.compile(r"(?:_step|/total|/global_avg_loss| value)?" + _SEP + _NUM)
_AFTER: Final = re.compile(_SEP + _NUM)
_AFTER_TIME: Final = re.compile(
    r"(?: per (?:iteration|step))?(?: ?\((?P<unit>ms|s)\))?"
    + _SEP
    + _NUM
    + r"(?:\s?(?P<unit2>ms|s)\b)?"
)
#: A letter or digit before these makes another word; `global_step` and `train_step` are steps.
_STEP_KEYS: Final = ("iteration", "step", "iter")
_TIME_KEYS: Final = (
    "elapsed time",
    "timing in s",
    "step_time",
    "step time",
    "iter time",
    "iter_time",
    "iteration time",
    "step_s",
)
_FIELDS: Final = (
    ("lr", "learning rate"),
    ("lr", "learning_rate"),
    ("lr", "lr"),
    ("scale", "loss scale"),
    ("scale", "loss_scale"),
    ("skipped", "skipped iterations"),
    ("nans", "nan iterations"),
)
_EVAL: Final = re.compile(
    r"\b(?:valid(?:ation)?|eval(?:uation)?|test|val)(?:[_ /]|(?:: |\])(?!.*train))"
    r"|\b(?:testing|validating|evaluating)\b(?!.*train)|\bdev loss"
)
#: Words before a loss that is of earlier steps, and before one that is only a term of the whole.
_EARLIER_LOSS_WORDS: Final = ("best ", "lowest ", " min ", "minimum ", "previous ")
_LOSS_TERM_WORDS: Final = re.compile(
    r"(?<![a-z])(?:reg|regulari[sz]ation|kld?|aux|auxiliary|penalty|sparsity|commit(?:ment)?|vq"
    r"|codebook|entropy(?<!cross.entropy)|balanc(?:e|ing)|decay|z) $"
)
#: What may precede `loss`. Partial losses and other quantities (`aux_loss`, `load_balancing loss`,
#: `stop_loss`) are not the training loss.
_LOSS_BEFORE: Final = re.compile(
    r"(?:^|[^\w])(?:lm[ _]|reduced_train_|train(?:ing)?[_ /]|total[_ ]|avg[_ ]|average_"
    r"|global_avg_|ce[_ ]|loss/train/|loss_metrics/|mean[_ ])?$"
)
#: A small learning rate that was printed with a fixed number of decimals.
_ROUNDED_RATE: Final = re.compile(r"(?:lr|rate)" + _SEP + r"0\.0{2,5}(?![\de])", _I)
#: Only the head of a line is searched for its prefix: a search through the whole line would cost as
#: much as all the other work.
STEP_HEAD_CHARS: Final = 64
_PREFIX_HINT: Final = re.compile(r"ank|:\d+:\d")
#: A step that has lost its newline must not hide an exception behind it.
_EXCEPTION: Final = re.compile(r"\wError: [^\d\s]")
#: Occurrences of a keyword that are tried in one line.
_TRIES_MAX: Final = 8


def _after(
    low: str, word: str, pattern: re.Pattern[str], *, whole: bool = True
) -> re.Match[str] | None:
    """Return the first match of `pattern` right after `word`.

    `whole`: skip words after a letter or digit.
    """
    at = low.find(word)
    length = len(word)
    tries = 0
    while at >= 0 and tries < _TRIES_MAX:
        if (not whole or at == 0 or not low[at - 1].isalnum()) and (
            match := pattern.match(low, at + length)
        ):
            return match
        at = low.find(word, at + 1)
        tries += 1
    return None


def _first(
    low: str, words: tuple[str, ...], pattern: re.Pattern[str], *, whole: bool
) -> re.Match[str] | None:
    """Return the match of `pattern` after the first of the words that has one."""
    for word in words:
        if word in low and (match := _after(low, word, pattern, whole=whole)):
            return match
    return None


def _loss(low: str) -> re.Match[str] | None:
    """Return the first loss that is more than a term of the whole, else such a term."""
    at = low.find("loss")
    term = None
    for _ in range(_TRIES_MAX):
        if at < 0:
            break
        start = max(0, at - 24)
        if (
            (match := _AFTER_LOSS.match(low, at + 4))
            and (at == 0 or low[at - 1] in "|{,('\"" or _LOSS_BEFORE.search(low, start, at))
            and not low.endswith(_EARLIER_LOSS_WORDS, 0, at)
        ):
            if not _LOSS_TERM_WORDS.search(low, start, at):
                return match
            term = term or match
        at = low.find("loss", at + 1)
    return term


class _MetricSpan(NamedTuple):
    """Where a line has a metric."""

    name: str
    start: int
    end: int


#: Metrics of a step line, in the order of `_Values`.
_NAMES: Final = (
    "step",
    "total",
    "loss",
    "grad_norm",
    "lr",
    "scale",
    "skipped",
    "nans",
    "step_s",
)
#: The text of each; None: the line does not have it.
_Values = tuple[str | None, ...]
_ABSENT: Final = (None,)


@dataclass(frozen=True, slots=True)
class _StepMetrics:
    """All metrics of a line; of what step, and in which unit the step's duration is.

    `may_have_prefix`: the line has something that may be a rank's tag or a time stamp.
    """

    spans: tuple[_MetricSpan, ...]
    is_evaluation: bool
    is_in_milliseconds: bool
    is_bare_count: bool
    may_have_prefix: bool
    has_moving_target: bool


def parse_step(line: str, year: int) -> Record | None:
    """Return a record `step`, or None if the line reports no step.

    A step line has a step number and a loss, a gradient norm or a step time, or it is a metrics
    dictionary with a loss. NaN and infinity are floats.
    """
    if "Error: " in line and _EXCEPTION.search(line):
        return None
    line = visible_text(line)
    low = line.lower()
    found = _find_metrics(low)
    if found is None:
        return None
    values = {field.name: low[field.start : field.end] for field in found.spans}
    return _step_record(line, tuple(map(values.get, _NAMES)), year, found)


#: The `log.txt` of build-nanogpt, which does not name its losses. Below 1, such a value may as well
#: be an accuracy.
_UNNAMED_LOSS: Final = re.compile(
    r"(\d{1,12}) (?:train (nan|inf|[1-9]\d{0,17}\.\d{6})|val (nan|inf|[1-9]\d{0,17}\.\d{4}))"
)
UNNAMED_LOSS_WORDS: Final = (" train ", " val ")


def parse_unnamed_loss(line: str) -> Record | None:
    """Return the record `step` of a line such as `40 train 7.502100`, or None."""
    if (match := _UNNAMED_LOSS.fullmatch(line)) is None:
        return None
    number, training, evaluation = match.groups()
    step = StepLine(
        number=int(number),
        metrics=StepPayload(loss=float(training or evaluation)),
        is_evaluation=training is None,
        is_bare_count=True,
    )
    return Record(kind="step", text=line, step=step)


def _find_metrics(low: str) -> _StepMetrics | None:
    """Return the metrics of a step line in lower case; None: it has no step.

    Which characters they are depends on the line without its digits alone, as long as no number
    has more digits than the patterns above allow.
    """
    loss = _loss(low)
    grad = _after(low, "norm", _AFTER, whole=False) if "grad" in low else None
    seconds = (
        _first(low, _TIME_KEYS, _AFTER_TIME, whole=False)
        if "time" in low or "timing" in low or "step_s" in low
        else None
    )
    if loss is None and grad is None and seconds is None:
        return None
    step = _first(low, _STEP_KEYS, _AFTER_STEP, whole=True)
    if "train_runtime" in low:
        return None  # the summary of transformers, whose `train_loss` is the mean of the whole run
    if step is None and loss and not _NOT_TRAINING.search(low, 0, loss.start()):
        step = _COUNT.match(low, 0, loss.start())
    if step is None and not (loss and _is_in_metrics(low, loss.start())):
        return None
    found: dict[str, _MetricSpan] = {}
    if step:
        found["step"] = _MetricSpan("step", *step.span("v"))
        if step["total"]:
            found["total"] = _MetricSpan("total", *step.span("total"))
    for key, match in (("loss", loss), ("grad_norm", grad), ("step_s", seconds)):
        if match:
            found[key] = _MetricSpan(key, *match.span("v"))
    for key, word in _FIELDS:
        if key not in found and (match := _after(low, word, _AFTER)):
            found[key] = _MetricSpan(key, *match.span("v"))
    is_evaluation = loss is not None and ("val" in low or "test" in low or "dev " in low)
    is_evaluation = is_evaluation and loss is not None and bool(_EVAL.search(low, 0, loss.end()))
    in_milliseconds = seconds is not None and "ms" in (seconds["unit"], seconds["unit2"])
    is_bare_count = step is not None and step.re is _COUNT
    may_have_prefix = _PREFIX_HINT.search(low) is not None
    fields = tuple(found.values())
    moves = loss is not None and has_moving_target(low, low[: loss.start()].removesuffix("loss"))
    return _StepMetrics(
        fields, is_evaluation, in_milliseconds, is_bare_count, may_have_prefix, moves
    )


def _is_in_metrics(low: str, at: int) -> bool:
    """Return whether a position is in a dictionary of metrics, and not after one of settings."""
    is_inside = low.count("{", 0, at) > low.count("}", 0, at)
    return is_inside and ("learning_rate" in low or "epoch" in low or "grad_norm" in low)


def _step_record(line: str, values: _Values, year: int, form: _StepMetrics) -> Record:
    number, total, loss, norm, rate, scale, skipped, nans, seconds = values
    metrics = StepPayload()
    if loss is not None:
        metrics.loss = float(loss)
    elif nans is not None and float(nans):
        metrics.loss = math.nan  # Megatron counts steps that are not finite, and prints no loss
    if form.has_moving_target:
        metrics.moving_target = True
    if norm is not None:
        metrics.grad_norm = float(norm)
    if rate is not None and ((lr := float(rate)) or not _ROUNDED_RATE.search(line)):
        metrics.lr = lr
    if seconds is not None:
        metrics.step_s = _finite(float(seconds) / (1000 if form.is_in_milliseconds else 1))
    if skipped is not None:
        metrics.skipped = _finite(float(skipped))
    if scale is not None:
        metrics.scale = _finite(float(scale))
    if total is not None:
        metrics.total = int(total)
    rank, wall, yearless = _prefix(line, year) if form.may_have_prefix else (None, None, False)
    return Record(
        kind="step",
        text=line[:TEXT_CHARS_MAX],
        rank=rank,
        wall=wall,
        yearless=yearless,
        step=StepLine(
            number=None if number is None else int(number),
            metrics=metrics,
            is_evaluation=form.is_evaluation,
            is_bare_count=form.is_bare_count,
        ),
    )


def _prefix(line: str, year: int) -> tuple[int | None, float | None, bool]:
    """Return the rank and the time at the head of a line, and whether its year is a guess."""
    head = line[:STEP_HEAD_CHARS]
    rank = RANK_TAG.search(head) if "ank" in head else None
    wall, yearless = _stamp(head, year) or (None, False)
    return int(rank[1]) if rank else None, wall, yearless


#: Minutes and seconds, which each time stamp has.
_SECONDS: Final = re.compile(r":\d\d:(\d\d)(?:[.,](\d{1,9}))?")


def _stamp(head: str, year: int) -> tuple[float, bool] | None:
    """Return what `stamp` returns, but faster for lines of one minute or without a time."""
    match = _SECONDS.search(head)
    if match is None:
        return None
    if (minute := _minute(head[: match.start(1)])) is None:
        return stamp(head, year)
    whole, fraction = match.groups()
    part = float(f"0.{fraction}") if fraction else 0.0
    return minute + (float(whole) if whole < "59" else 59.0) + part, False


@lru_cache(maxsize=64)
def _minute(head: str) -> float | None:
    """Return when the minute began that a line's head ends with; None: its year is not known."""
    found = stamp(f"{head}00")
    return None if found is None or found.yearless else found.seconds


def _finite(value: float) -> float | None:
    return value if -LARGEST < value < LARGEST else None


#: Forms of step lines that are learned from one log, the longest of them, and lines remembered to
#: find those that occur again.
_FORMS_MAX: Final = 32
_FORM_CHARS_MAX: Final = 1000
_SEEN_MAX: Final = 256
_DIGITS: Final = re.compile(r"[0-9]+")
_NO_DIGITS: Final = str.maketrans("", "", "0123456789")


class StepParser:
    """Parses the step lines of one log; gives the same records as `parse_step`, but faster.

    A job prints step lines that differ in their digits only. Once such a form has occurred twice,
    one pattern reads all metrics of a line.
    """

    def __init__(self) -> None:
        #: Pattern of a form, what puts its numbers (and None) in order, and its other traits.
        self._forms: list[tuple[re.Pattern[str], Callable[[_Values], _Values], _StepMetrics]] = []
        self._seen: set[str] = set()

    def parse(self, line: str, year: int) -> Record | None:
        """Return what `parse_step` returns."""
        forms = self._forms
        for known in forms:
            pattern, in_order, form = known
            if match := pattern.fullmatch(line):
                if known is not forms[0]:
                    forms.remove(known)
                    forms.insert(0, known)
                return _step_record(line, in_order(match.groups() + _ABSENT), year, form)
        record = parse_step(line, year)
        if record is not None and len(self._forms) < _FORMS_MAX and len(line) <= _FORM_CHARS_MAX:
            self._learn(line)
        return record

    def _learn(self, line: str) -> None:
        form = line.translate(_NO_DIGITS)
        if form not in self._seen:
            if len(self._seen) < _SEEN_MAX:
                self._seen.add(form)
            return
        if not line.isascii() or "\x1b" in line or "\r" in line or "\n" in line:
            return
        found = _find_metrics(line.lower())
        assert found is not None
        fields = sorted(found.spans, key=lambda field: field.start)
        parts = []
        at = 0
        for name, start, end in fields:
            if start < at or line[start - 1 : start].isdigit() or line[end : end + 1].isdigit():
                return  # metrics overlap, or a number is longer than the patterns allow
            mantissa, exponent, power = line[start:end].partition(
                "e" if "e" in line[start:end] else "E"
            )
            whole = name in ("step", "total")
            parts += [
                _any_digits(line[at:start], 18),
                "(",
                _any_digits(mantissa, 12 if whole else 18),
                exponent,
                _any_digits(power, 4),
                ")",
            ]
            at = end
        parts.append(_any_digits(line[at:], 18))
        index_of = {field.name: number for number, field in enumerate(fields)}
        in_order = itemgetter(*(index_of.get(name, -1) for name in _NAMES))
        self._forms.insert(0, (re.compile("".join(parts)), in_order, found))


def _any_digits(text: str, most: int) -> str:
    """Return a pattern of the text with other digits, at most so many in a row."""
    return f"[0-9]{{1,{most}}}+".join(map(re.escape, _DIGITS.split(text)))


_RANK_AND_NODE: Final = (
    r"(?:Rank (?P<rank>\d{1,7}), node (?P<node>[\w.-]{1,120}), device (?P<gpu>\d{1,3}), )?"
    r"(?:iteration #(?P<step>\d{1,12}): )?"
)
_RESULTS: Final = r"(?:.{0,80}?\((?P<result>.{1,120}?)\)\s*$)?"


RERUN_GATES: Final[Gates] = (
    gate(
        "nexpected result",
        rule(
            "rerun_unexpected",
            "Unexpected result",
            r"Unexpected result (?P<result>\S{1,60}) on rank (?P<rank>\d{1,7}) at iteration #?"
            r"(?P<step>\d{1,12})(?:.{0,60}?message='(?P<message>[^']{0,200}))?",
        ),
        rule(
            "rerun",
            "First rerun",
            _RANK_AND_NODE + r"First rerun: unexpected result is not reproducible" + _RESULTS,
            convert=adding(verdict="transient"),
        ),
        rule(
            "rerun",
            "First rerun",
            _RANK_AND_NODE + r"First rerun: unexpected result is reproducible" + _RESULTS,
            convert=adding(verdict="repeats_here"),
        ),
        rule(
            "rerun",
            "Second rerun",
            _RANK_AND_NODE + r"Second rerun: unexpected result is not reproducible" + _RESULTS,
            convert=adding(verdict="persistent"),
        ),
        rule(
            "rerun",
            "Second rerun",
            _RANK_AND_NODE + r"Second rerun: unexpected result is reproducible" + _RESULTS,
            convert=adding(verdict="correct"),
        ),
    ),
    gate(
        "Possible ",
        rule(
            "rerun",
            "transient error",
            _RANK_AND_NODE + r"Possible transient error",
            convert=adding(verdict="transient"),
        ),
        rule(
            "rerun",
            "persistent error",
            _RANK_AND_NODE + r"Possible persistent error",
            convert=adding(verdict="persistent"),
        ),
    ),
    gated(
        "rerun",
        "Correct result (but",
        _RANK_AND_NODE + r"Correct result \(but possible [Aa]pplication error",
        convert=adding(verdict="correct"),
    ),
    gated(
        "rerun",
        "rerun on a different GPU",
        _RANK_AND_NODE + r"Need to rerun on a different GPU",
        convert=adding(verdict="repeats_here"),
    ),
    gated("rerun_same_gpu", "rescheduled on the same GPU"),
    gated(
        "nan_local",
        "found ",
        r"(?:[Rr]ank (?P<rank>\d{1,7}): )?found "
        r"(?P<what_number>NaN|Inf|nan|inf) in (?P<where>local [\w ]{2,60}"
        r"|input[\w ]{0,40}|batch[\w ]{0,40}|gradients?[\w ]{0,40}|loss[\w ]{0,40})"
        r"(?:.{0,120}?[Dd]evice:? (?P<gpu>\d{1,3}),? node:? (?P<node>[\w.-]{1,120}))?",
    ),
)

#: Words between `loss` and its value: `so far:`, `at step 9 is`, `(avg)`. Settings, such as
#: `loss weight`, have others.
_LOSS_IN_WORDS: Final = (
    r"(?: (?:so far|now|value|is|was|of|avg|average|mean|\((?:avg|average|mean|ema|train|running)\)"
    r"|(?:at|after|for|in|on|over|per|this|the|last|current)(?: \d{1,9})?"
    r"|(?:step|epoch|iter|iteration|batch|batche|sample|token|round)s?(?: #?[\d/]{1,19})?)){1,6}"
    r" ?[:=]?"
)

#: A check that finds no NaN, or the cleaning of a table, in a line without a NaN as a value.
_NO_NAN_FOUND: Final = (
    r"^(?!.*(?:error: |(?:[:=]| is|loss) *nan\b)).{0,200}?(?:\b(?:no|zero|without|found 0) nan"
    r"|\bnans?\b(?:(?!step|iter|epoch|batch|rank)[^:=]){0,60}[:=?]"
    r" *(?:0|false|no|none)\b(?!\.\d)(?<!cuda:0)(?: found)?\W*$"
    r"|\b(?:check(?:ing)? for|fill(?:ed|ing)|imput\w{1,5}|rows|columns?)\b.{0,40}\bnan"
    r"|\bnans? values\b.{0,40}\b(?:columns?|confusion matrix))"
)
#: The hash of a file or a commit says nothing about a GPU's arithmetic.
_NOT_FILE_HASH: Final = r"^(?!.*(?:download|\bfiles?\b|\bgit\b|commit|cache|https?:|package)).*?"

NAN_GATES: Final[Gates] = (
    gated(
        "overflow",
        "OVERFLOW!",
        r"OVERFLOW! Rank (?P<rank>\d{1,7}) Skipping step\.(?:.{0,40}?loss scale: "
        r"(?P<scale>[\d.]{1,20}))?(?:.{0,40}?[Rr]educing to (?P<next_scale>[\d.]{1,20}))?",
    ),
    gate(
        "loss scale",
        rule(
            "scale_minimum",
            "inimum",
            r"loss scale already at minimum|[Mm]inimum loss scale reached",
        ),
        rule("scale_minimum", "reducing", r"loss scale to (?:0\.0\b|[\d.]{1,20}e-\d)"),  # Apex
        rule("scale_minimum", "loss scale to: 0.000"),  # fairseq
    ),
    *(
        gated(
            "nan_text",
            word,
            # The first alternative takes source code and checks of data, which are dropped.
            rf"(?P<source>^.{{0,40}}  (?:raise|assert|if) |{_NO_NAN_FOUND})|"
            r"(?:\brank[ :=]?(?P<rank>\d{1,7})\b.{0,80}?)?(?:loss|grad\w{0,6}|norm"
            r"|weights?|logits|activations?|output|param\w{0,6}|batch|input|sample|tensor)"
            r"\b[^|\n]{0,60}?\b(?:is|are|became|becomes|was|contains?|has|have|=|:|of|went"
            r"|turned|to|non-finite|not finite)\b[^|\n]{0,30}?\b(?:nans?|infs?|non-finite)\b"
            r"(?![_(=])|\b(?:nans?|infs?|non-finite)\b (?:\w{1,12} ){0,2}?"
            r"(?:detected|found|encountered|in|loss|gradients?|grads?|values?)\b.{0,80}",
            flags=_I,
            convert=lambda groups: None if "source" in groups else groups,
        )
        for word in ("NaN", " nan", "non-finite")
    ),
    # A progress bar, or any other line without the number of a step.
    gate(
        "nan",
        rule(
            "nan_text",
            "oss",
            rf"(?<!val_)(?<!best[ _])loss(?:['\"]? ?[:=]|{_LOSS_IN_WORDS}) {{0,8}}"
            r"(?:tensor\()?nan\b",
            flags=_I,
        ),
        rule(
            "nan_text",
            "oss",
            r"(?:^|[\t:|,(] ?|train(?:ing)?[ _])loss\s{1,8}-?nan(?:\s*$|[\t,)]| [(|])"
            r"|\d: -?nan, -?nan avg loss",  # Darknet
            flags=_I,
        ),
        rule(
            "nan_text",
            "poch",
            r"epoch\W{1,4}\d.{0,200}?(?<!val[ _])(?<!best[ _])loss\s{1,8}nan\b",
            flags=_I,
        ),
    ),
    *(
        gated(
            "replica_mismatch",
            word,
            _NOT_FILE_HASH
            + r"(?:(?:weight|param\w{0,6}|gradient|replica|result|determinism|output)"
            r"[\w ]{0,40} )?(?:hash\w{0,3}|checksums?|digests?|check)\b.{0,80}?"
            r"(?:mismatch|do(?:es)? not match|don't match|differs?|failed)"
            r"(?:.{0,80}?\brank[ =:]?(?P<rank>\d{1,7})\b)?",
            flags=_I,
        )
        for word in (" hash", "hecksum", "eterminism")
    ),
)

#: A list of settings names `resume_from_checkpoint=False` in a run that resumes nothing, and a
#: switch that is on says only what the program would do.
_NOT_SWITCHED_OFF: Final = r"(?!\w{0,20}['\"]?[ .:=]{1,60}(?:[Ff]alse|[Tt]rue|None|null)\b)"

LIFE_GATES: Final[Gates] = (
    gate(
        "heckpoint",
        rule(
            "resumed",
            "load",
            r"(?i:(?:successfully )?"
            r"(?:loaded|loading|resum\w{2,3}|restor\w{2,3})[^\n]{0,60}checkpoint)"
            rf"{_NOT_SWITCHED_OFF}(?:.{{0,160}}?"
            r"(?:at|iteration|step|iter_|step_|global_step)[ _=-]{0,2}(?P<step>\d{1,12}))?",
        ),
        rule(
            "resumed",
            "esum",
            rf"[Rr]esum\w{{2,3}}[^\n]{{0,60}}checkpoint{_NOT_SWITCHED_OFF}"
            r"(?:.{0,160}?(?:at|iteration|step|iter_|step_)[ _=-]{0,2}(?P<step>\d{1,12}))?",
        ),
        rule("fresh_start", "random", r"will not load any checkpoints and will start from random"),
        rule(
            "saved",
            "sav",
            r"(?i:successfully saved|saved)[^\n]{0,20}checkpoint"
            r"(?:.{0,120}?(?:iteration|step|iter_|step_)[ _=:-]{0,2}\s{0,6}(?P<step>\d{1,12}))?",
        ),
        rule(
            "saved",
            "omplete",
            r"checkpoint (?:step|iter)?_?(?P<step>\d{1,12})? ?(?:complete|committed|saved)",
        ),
        rule(
            "phase_checkpoint",
            "sav",
            r"(?i:saving|writing|start\w{0,3} (?:to )?sav\w{1,3}|flushing|uploading)"
            r"[^\n]{0,40}checkpoint",
        ),
        rule("phase_checkpoint", "writing", r"writing[^\n]{0,40}checkpoint"),
    ),
    gated(
        "resumed",
        "esuming from",
        r"esuming from (?:iteration|step|checkpoint)?\S{0,120}?(?P<step>\d{1,12})?\b",
    ),
    gated(
        "phase_eval",
        "valuati",
        r"(?i:(?:start\w{0,3}|begin\w{0,4}|running|evaluating)\b.{0,30}(?:evaluat|validat)"
        r"|\bevaluating\b|evaluation started)",
    ),
    gated(
        "phase_compile",
        "ompil",
        r"(?i:compiling|recompil|torch\.compile|compilation (?:start|of|took))",
    ),
)

#: A named result with its decimal value: `Train Loss: 0.07`, `val_acc=0.9`.
_RESULT: Final = (
    r"(?:loss|(?<![a-z])(?:acc(?:uracy)?|ppl|perplexity|f1|auc|map|m?iou|dice|psnr|bleu|wer|r?mse"
    r"|mae|reward|recall|ndcg))(?:[_@/(][\w)]{1,12})?['\"]?[ \t:=\[(]{1,8}-?\d{1,9}\.\d"
)
#: Settings name epochs and losses too, and a line with a NaN or a failure shows no progress.
_NOT_SETTINGS_OR_FAILURE: Final = (
    r"^(?!.*(?:namespace\(|\b(?:nan|inf|fail\w{0,3}|error|exception)\b))"
)
_EPOCH_LINE: Final = (
    _NOT_SETTINGS_OR_FAILURE + r"(?!.*%\|).*?(?<![a-z_])ep(?:och)?\W{1,4}\d.{0,200}?" + _RESULT
)
_LOSS_LINE: Final = (
    _NOT_SETTINGS_OR_FAILURE
    + r"(?!.*(?<!100)%\|).*?(?<![a-z])loss"
    + rf"(?:['\"]? ?[:=]|{_LOSS_IN_WORDS}) {{0,8}}(?:tensor\()?-?\d{{1,9}}\.\d{{2}}"
)
#: A loss under any name, with more digits than a setting has: `g_loss_avg=0.1853`, `loss 0.1853`.
_ANY_LOSS_LINE: Final = (
    _NOT_SETTINGS_OR_FAILURE
    + r"(?!.*%\|).*?loss[\w/]{0,24}['\"]?[ \t:=\[(]{1,8}-?\d{1,9}\.0{0,9}[1-9]\d{3}"
)
_TEST_LINE: Final = (
    _NOT_SETTINGS_OR_FAILURE
    + r".*?\b(?:test|val(?:id(?:ation)?)?|final)[ _]"
    + r"(?:(?:instance|class|overall|mean|avg|average|balanced|set|top-?\d)[ _])?"
    + _RESULT
)

#: Lines that are no steps, and whose metrics are not judged. `progress`: an epoch has a result.
#: `loss_line` only shows a training: a bar is drawn once more after the error that ends its run.
#: `script_end`: scripts print these words after a failed command too, so they excuse no error.
RESULT_GATES: Final[Gates] = (
    *(
        gated("script_end", text, rf"{text}(?i:ed?)?\W{{0,80}}$")
        for text in (
            "Finished Training",
            "Finished training",
            "Training Finished",
            "TRAINING FINISHED",
            "End of training",
            "End of Training",
            "Training Complet",
            "TRAINING COMPLET",
        )
    ),
    gated("progress", "poch", _EPOCH_LINE, flags=_I),
    *(gated("progress", word, _EPOCH_LINE, flags=_I) for word in ("EPOCH", "Ep ")),
    *(
        gated("loss_line", word, _TEST_LINE, flags=_I)
        for word in ("ccuracy", " Acc", "_acc", "RMSE")
    ),
    *(
        gate(
            word,
            rule("loss_line", word, _LOSS_LINE, flags=_I),
            rule("loss_line", word, _ANY_LOSS_LINE, flags=_I),
        )
        for word in ("loss", "Loss")
    ),
)
