"""Distinguish a loss jump at the start of a new stage, task or fold from a divergence.

Losses of different data or objectives cannot be compared. But a new stage may also damage a run, so
its jump counts as a spike until the loss falls again.
"""

import math
import re
from collections import deque
from statistics import median
from typing import Final

from detectors.core.rules.analysis.loss_trend import FALL_MIN, LASTING_RISE
from outrider.parsers.text.line_filter import LineFilter
from outrider.parsers.text.prefixes import last_message, visible_text
from outrider.parsers.text.rules import Details, Record
from outrider.parsers.training.progress_rules import STAGE_WORDS

#: Losses whose median is the first level of a stage, or its newest. A stage may have few lines.
LEVEL_REPORTS: Final = 3

_EPOCH: Final = re.compile(r"epoch['\"]: ['\"]?(\d{1,9}(?:\.\d{1,18})?)")
#: `=== Fold 2/5 ===`, `INFO - Starting stage 2: all layers`; not `ZeRO stage 2` or `srun: task 2`.
_HEADING: Final = re.compile(
    r"(?:\W{0,80}|.{0,200}?(?:[-=*#>|\]] {1,3}|INFO:(?:[\w.]{1,60}:)? {0,3}))"
    r"(?:(?:start(?:ing)?|begin(?:ning)?|entering|switching|training|running|curriculum|of|on|to) )"
    rf"{{0,4}}({'|'.join(STAGE_WORDS)})[ :#\[]{{1,3}}(\d{{1,4}})(?!\w|\.\d)",
    re.IGNORECASE,
)
_HEADING_CHARS_MAX: Final = 400
_SPELLINGS: Final = tuple(
    spelling for word in STAGE_WORDS for spelling in (word, word.title(), word.upper())
)


def with_headings(
    block: bytes, outline: bytes, records: list[tuple[int, Record]]
) -> list[tuple[int, Record]]:
    """Add a record `stage` for each line of a block that names one, and is no step line.

    No rule of the parser reads these lines: `Task 2 was killed` must stay an unknown failure.

    Args:
        outline: the block's different lines without their digits.
    """
    lower = outline.lower()
    if not any(word.encode() in lower for word in STAGE_WORDS):
        return records
    steps = {offset for offset, record in records if record.step is not None}
    added = []
    for offset, line in LineFilter(_SPELLINGS).lines(block):
        if offset in steps:
            continue
        text = visible_text(last_message(line.decode("utf-8", "replace"))[:_HEADING_CHARS_MAX])
        if match := _HEADING.match(text):
            details = Details(section=match[1].lower(), number=int(match[2]))
            added.append((offset, Record(kind="stage", text=text, details=details)))
    return sorted(added + records, key=lambda item: item[0]) if added else records


class StageBoundaries:
    """Finds the lines of one file with which another stage begins."""

    def __init__(self) -> None:
        self._highest: dict[str, int] = {}
        self._epoch = 0.0

    def is_new(self, heading: Record) -> bool:
        """Return whether a heading names a stage for the first time.

        An evaluation may list all earlier tasks, and a restarted job repeats its heading.
        """
        word, number = heading.details.section or "", heading.details.number or 0
        is_new = number > self._highest.get(word, -1)
        if is_new:
            self._highest[word] = number
        return is_new

    def counts_epochs_again(self, text: str) -> bool:
        """Return whether the epoch in a dictionary of metrics has gone back towards the start."""
        if (match := _EPOCH.search(text)) is None:
            return False
        before = self._epoch
        self._epoch = float(match[1])
        return self._epoch < before / 2


class StageStart:
    """The losses of a new stage, until they show that it is learnt from a higher level.

    Args:
        before: the level of the loss at the end of the stage before.
    """

    def __init__(self, before: float) -> None:
        self._before = before
        self._first: float | None = None
        self._newest: deque[float] = deque(maxlen=LEVEL_REPORTS)

    def add(self, loss: float) -> bool:
        """Add a loss; return whether the stage began with a jump, and its loss has fallen since."""
        if not math.isfinite(loss):
            return False
        self._newest.append(loss)
        if self._first is None:
            if len(self._newest) == LEVEL_REPORTS:
                self._first = median(self._newest)
            return False
        has_jumped = self._first - self._before > LASTING_RISE * abs(self._before)
        return has_jumped and self._first - max(self._newest) > FALL_MIN * abs(self._first)
