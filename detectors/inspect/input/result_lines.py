"""Recognize result lines that a training script prints in a custom format at the end of a log.

Their values are not evaluated. They only show that training continued, or that it finished.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice, takewhile
from typing import Final

from detectors.inspect.input.sources import Source
from outrider.parsers.text.prefixes import visible_text
from outrider.parsers.training.trailing_errors import LINE_CHARS_MAX, reports_failure

#: Characters that a process holds back when its output goes to a file (`io.DEFAULT_BUFFER_SIZE`).
#: What exceeds that after an error was printed by a process that lived on.
BUFFER_CHARS: Final = 8192
#: Different results of one form that make a series.
SERIES_MIN: Final = 3
_LINES_MAX: Final = 2000
#: Lines at the end in which a script's final messages are looked for; wandb's summary is long.
_END_LINES_MAX: Final = 200

# All patterns are for lines in lower case.
_MEASURE: Final = (
    r"(?:loss|损失|准确率|(?<![a-z])(?:acc(?:y|uracy)?|top-?[15]|prec@|ppl|perplexity|f1|auc|auroc"
    r"|map|m?iou|dice|psnr|ssim|fid|bleu|rouge|[wc]er|eer|r?mse|mae|nll|elbo|bp[bcd]|rewards?|rew"
    r"|recall|precision|ndcg|mrr)(?![a-z]))"
)
_COUNT: Final = r"(?<![a-z])(?:epoch|episode|iter(?:ation)?|轮次)"
_VALUE: Final = r"(?<![\w.])\d{1,9}\.\d{2,}(?![\d.])"
_RESULT: Final = re.compile(
    rf"{_MEASURE}[^,;]{{0,40}}?{_VALUE}"
    rf"|^(?>.*?{_COUNT}\W{{1,4}}\d).{{0,200}}?[^\d\s] ?[:=] *{_VALUE}"
    rf"|{_VALUE} (?:\w{{1,12}} )?{_MEASURE}"
)
_HEADER: Final = re.compile(rf"^(?>.*?(?:{_COUNT}|step)).{{0,200}}{_MEASURE}")
_ROW: Final = re.compile(r"(?=.*\d\.\d)\W{0,40}\d[\W\de]{4,400}")
#: The best value so far begins as infinite.
_NOT_FINITE: Final = re.compile(r"\bnan\b|^(?!.*(?:best|最[佳优]|from inf|inf -+>)).*\binf\b")
#: Results in the words of a failure: an error as a measure, the score of a class without samples.
_IS_MEASURE: Final = re.compile(
    r"\berror ?[:=]? *\d{1,9}\.\d+(?:e[-+]?\d+)?%?(?=$|[,;|)]| [(|±])"
    r"|\b(?:iou|ap[sml]?|dice)\b[\w ]{0,30}[:=] *nan"
    r"|failed to improve|patience(?: of)?[\W\d]{1,9}exceeded|^\W*error (?:file|path) *[:=]"
)
_EPOCH: Final = re.compile(r"\bepoch\W{1,4}(\d{1,9})")
_OPEN_BAR: Final = re.compile(r"(?<!100)%\|")
_NUMBERS_PATTERN: Final = re.compile(r"[\d\s.+-]+")
_LAST_COUNT: Final = re.compile(r"(?:step|iter|iteration|epoch)\W{1,4}(\d{2,12}) ?/ ?\1\b")
#: What a training script prints only if it has left its loop in the regular way.
_OWN_END: Final = re.compile(
    r"early[ _]stop(?:ping|ped)?(?: (?:triggered|at|after)\b|[.!]*$)|stopp(?:ing|ed)[ _]early"
    rf"|(?<![a-z])final[ _](?:\w{{1,20}}[ _]){{0,2}}{_MEASURE}\W{{1,4}}\d"
    r"|final (?:model|checkpoint|weights) saved|saved (?:the )?final|训练(?:完成|结束)\W*$"
    r"|optimization (?:done|finished)|total training time|training took|done training"
)
#: A stop with its reason, in either order: the metric is good enough, or improves no more.
_STOP: Final = re.compile(r"early[ _-]?stop|\bstopp(?:ing|ed)(?: (?:the )?training\b|\W*$)")
_CONVERGED: Final = re.compile(
    r"(?:\bno|\bnot|n't|without|failed to|stopped) (?:\w{1,20} ){0,2}(?:improv|decreas|increas)"
    r"|\bplateau|\bconverged|\bbest (?:iteration|epoch) (?:is|was)"
    r"|(?:patience|stopping (?:criteri|condition)).{0,30}\b(?:reached|met|exceeded|exhausted)"
)
#: The same words announce a stop, or count the evaluations up to it: `2/5`, but not `5/5`.
_NOT_YET: Final = re.compile(
    r"\b(?:if|when|unless|until|will|would|yet|left|remaining|counter|continuing|enabled|disabled)\b"
    r"|\bnot (?:reached|met|exceeded|exhausted|converged|triggered|stopping)|\d more\b"
    r"|(?<!epoch )(?<!step )(?<![\d/])(\d{1,4}) ?(?:/|of|out of) ?(?!\1\b)\d{1,4}(?![\d/]| \d\d:)"
)
#: Reasons for leaving the loop that make it no regular end.
_GAVE_UP: Final = re.compile(r"\b(?:diverg(?:ed|ing)|divergence detected|explod(?:ed|ing))\b")
#: What a job script or a logger prints when the process has ended, in whatever way.
_ANY_END: Final = re.compile(
    r"(?:^|[-:\]] )\W*(?:all |job |run |experiment )?(?:done|finished|completed?|ended)"
    r"(?: successfully)?(?:\W*$| at\b)|run summary:|find logs at|exits successfully"
)


def _last_lines(source: Source, after: int = 0, most: int = _LINES_MAX) -> Iterator[str]:
    """Yield the lines below line `after` in lower case, the last one first."""
    lines = takewhile(lambda item: item[0] > after, islice(source.last_lines(), most))
    texts = (visible_text(text.rstrip()[-LINE_CHARS_MAX:]).strip().lower() for _, text in lines)
    return filter(None, texts)


def has_series(lines: list[str]) -> bool:
    """Return whether lines in lower case repeat a result with other values, all of them finite."""
    has_table = any(map(_HEADER.search, lines))
    results = {
        line for line in lines if _RESULT.search(line) or (has_table and _ROW.fullmatch(line))
    }
    forms = Counter(_NUMBERS_PATTERN.sub("", result.partition("%|")[0]) for result in results)
    is_series = max(forms.values(), default=0) >= SERIES_MIN
    return is_series and not any(map(_NOT_FINITE.search, lines))


def ends_with_results(source: Source) -> bool:
    """Return whether a log has a series of results, and neither stops in a bar nor gives up."""
    lines = list(_last_lines(source))
    return has_series(lines) and not (_OPEN_BAR.search(lines[0]) or _GAVE_UP.search(lines[0]))


def continues_after(source: Source, line: int) -> bool:
    """Return whether more results follow a line than a buffer holds, epochs, or the last step."""
    lines = list(_last_lines(source, line))
    results = [line for line in lines if _RESULT.search(line)]
    if not results or not has_series(lines):
        return False
    epochs = {found[1] for found in map(_EPOCH.search, lines) if found}
    is_long = len(epochs) >= SERIES_MIN or sum(map(len, results)) > BUFFER_CHARS
    return is_long or _LAST_COUNT.search(results[0]) is not None


def is_only_a_result(line: str) -> bool:
    """Return whether a line has the words of a failure only as the name of what it reports."""
    rest, count = _IS_MEASURE.subn("", line.lower())
    return count > 0 and not reports_failure(rest)


def script_reports_end(source: Source, after: int) -> bool:
    """Return whether the training script reports its regular end below line `after`."""
    return _last_lines_match(_is_own_end, source, after)


def _is_own_end(line: str) -> bool:
    has_converged = _STOP.search(line) and _CONVERGED.search(line) and not _NOT_FINITE.search(line)
    return bool(_OWN_END.search(line) or (has_converged and not _NOT_YET.search(line)))


def wrapper_reports_end(source: Source, after: int) -> bool:
    """Return whether a job script or a logger reports an end below line `after`."""
    return _last_lines_match(_ANY_END.search, source, after)


def _last_lines_match(is_end: Callable[[str], object], source: Source, after: int) -> bool:
    lines = list(_last_lines(source, after, _END_LINES_MAX))
    if any(map(_GAVE_UP.search, lines)):
        return False
    return any(map(is_end, lines)) and all(map(is_only_a_result, filter(reports_failure, lines)))
