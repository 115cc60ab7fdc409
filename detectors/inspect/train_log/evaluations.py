"""Use evaluation results to check whether a rise of the training loss has harmed the model.

A curriculum, stronger augmentation or a growing weight of a penalty raise the training loss alone.
A divergence corrupts the weights, so it raises the loss of an evaluation too.
"""

import math
import re
from typing import Final, NamedTuple

from detectors.core.rules.analysis.loss_trend import HEALING_SHARE, LASTING_RISE
from outrider.parsers.text.rules import Record

#: An evaluation has followed a rise if it rose by this part of the training loss's relative rise.
FOLLOWS_SHARE: Final = 0.25
#: An accuracy up to this may be chance, with two classes.
ACCURACY_MIN: Final = 0.6
#: Kinds of evaluations that are compared, each with itself.
KINDS_MAX: Final = 32

_LOSS: Final = re.compile(
    r"(?<![a-z])(?:val(?:id(?:ation)?)?|eval(?:uation)?|test)[ _/]loss['\"]?[ :=]{1,8}"
    r"(\d{1,18}\.\d{1,18}(?:e[-+]?\d{1,3})?)"
)
_ACCURACY: Final = re.compile(
    r"(?<![a-z])(?:val(?:id(?:ation)?)?|eval(?:uation)?|test)[ _/]acc(?:uracy)?['\"]?[ :=]{1,8}"
    r"(\d{1,2}\.\d{1,18})( ?%)?"
)
#: The best loss so far, and that in a progress bar, are of earlier weights.
_STALE_LOSS_PATTERN: Final = re.compile(r"best|lowest|(?<![a-z])m(?:in|ax)(?![a-z])|prev|%\|")
_NO_LETTERS: Final = re.compile(r"[^a-z]+")


class EvaluationResult(NamedTuple):
    """The loss of an evaluation, and the letters of its line, which tell data sets apart."""

    kind: str
    loss: float


def read_result(record: Record) -> EvaluationResult | None:
    """Return the loss that a line, which is no step of the training, reports of an evaluation."""
    words = record.text.lower()
    loss = record.step.metrics.loss if record.step else None
    if match := _LOSS.search(words):
        words = words[: match.start(1)]
        loss = float(match[1])
    if type(loss) is not float or _STALE_LOSS_PATTERN.search(words):
        return None
    return EvaluationResult(_NO_LETTERS.sub("", words), loss)


def read_accuracy(record: Record) -> EvaluationResult | None:
    """Return an evaluation's share of wrong answers as its loss.

    That of a model which may only guess is infinite: it does not show that a rise did no harm.
    """
    words = record.text.lower()
    match = _ACCURACY.search(words) if "acc" in words else None
    if match is None or _STALE_LOSS_PATTERN.search(words, 0, match.start(1)):
        return None
    share = float(match[1]) / (100 if match[2] or float(match[1]) > 1 else 1)
    kind = _NO_LETTERS.sub("", words[: match.start(1)])
    return EvaluationResult(kind, 1 - share if share > ACCURACY_MIN else math.inf)


class _Evaluation(NamedTuple):
    """The level of the training loss at an evaluation, and the evaluation's own loss."""

    level: float
    loss: float


class Evaluations:
    """Of each kind of evaluation, the newest and the one at the lowest training loss."""

    def __init__(self) -> None:
        self._kinds: dict[str, tuple[_Evaluation, _Evaluation]] = {}

    def add(self, result: EvaluationResult, level: float) -> None:
        """Add an evaluation that was made while the training loss was at `level`."""
        kind, loss = result
        if level <= 0 or loss <= 0:
            return  # such a loss has no scale
        new = _Evaluation(level, loss)
        if kind in self._kinds:
            self._kinds[kind] = (min(self._kinds[kind][0], new), new)
        elif len(self._kinds) < KINDS_MAX:
            self._kinds[kind] = (new, new)

    def has_risen_with_loss(self, level: float) -> bool:
        """Return whether one of them has followed the training loss up to `level`."""
        return any(
            not after.loss / before.loss - 1
            < min(LASTING_RISE, FOLLOWS_SHARE * (after.level / before.level - 1))
            for before, after in self._around_rise(level)
        )

    def may_be_chance(self) -> bool:
        """Return whether the newest accuracy of one of them is no better than a guess may be."""
        return any(math.isinf(after.loss) for _, after in self._kinds.values())

    def why_rise_is_harmless(self, level: float) -> str:
        """Return a sentence if they did not follow the training loss up to `level`; else empty."""
        pairs = self._around_rise(level)
        if not pairs or self.has_risen_with_loss(level):
            return ""
        before, after = pairs[-1]
        return (
            f"The loss or error of evaluations has not followed ({before.loss:.4g} before, "
            f"{after.loss:.4g} now): the training has become harder, and the model no worse."
        )

    def _around_rise(self, level: float) -> list[tuple[_Evaluation, _Evaluation]]:
        """Return the evaluations that were made on both sides of a rise up to `level`."""
        return [
            (before, after)
            for before, after in self._kinds.values()
            if math.isfinite(before.loss)
            and after.level / before.level - 1
            >= max(LASTING_RISE, HEALING_SHARE * (level / before.level - 1))
        ]
