"""Remove text that only mentions a message: a search for it, source code, advice, a commit.

Job scripts run with `set -x`, tracebacks quote source lines, and sudo logs its commands. All of
them can contain the exact words of a fault that did not happen.
"""

import re
from functools import cache
from typing import Final

_STRING: Final = r"""(?:"[^"]{1,400}"|'[^']{1,400}')"""
_MENTIONS: Final = (
    # grep -i "Xid 79"
    rf"\b(?:[ezf]?grep|rg|awk|sed)(?: -[\w=-]{{1,30}}(?: \d{{1,4}})?){{0,6}} "
    rf"{_STRING}(?: -e {_STRING}){{0,20}}",
    # raise RuntimeError("GPU is lost"), logger.error("GPU is lost")
    rf"\b(?:raise [\w.]{{1,80}}|print|(?:log\w{{0,4}}|warnings|re)\.\w{{1,12}})\([frb]?{_STRING}",
    # if "out of memory" in str(error):
    rf"\b(?:if|elif|assert|or|and) {_STRING} (?:not )?in [\w.(]{{1,60}}(?=[:)]| or | and )",
    # If you see "Driver/library version mismatch", reboot.
    rf"\b[Ii]f you (?:see|get|hit|encounter)[\w :]{{1,30}}{_STRING}",
    # retry_on: ['CUDA out of memory']
    r"""(?:retry|retriable|ignore|pattern|keyword)\w{0,30}['"]? ?[:=] ?\[['"][^\]]{1,2000}""",
    r" ; COMMAND=/.*",
    r"(?:\b[Cc]ommit:?|HEAD is now at) [0-9a-f]{7,40} .*",
)
#: A banner such as `# Done #` is no comment.
_CODE: Final = re.compile(
    r"""(?:^\s*|\S  )# [^#]*$|^\s*(?:[\w.]{1,80}\([frb]?|echo )["']|^\s+(?:\"{3}|'{3})"""
)
#: A line without any of these has no mention.
_MENTION_MARKERS: Final = ('"', "'", "COMMAND=", "ommit", "HEAD is")


def without_mentions(line: str) -> str:
    """Return a line with two dots in place of each mention."""
    if not any(map(line.__contains__, _MENTION_MARKERS)):
        return line
    return _pattern().sub("..", line)


def is_source_code(line: str) -> bool:
    """Return whether a line has a comment, or is a call with a string, as a printed script has."""
    return _CODE.search(line) is not None


@cache
def _pattern() -> re.Pattern[str]:
    return re.compile("|".join(_MENTIONS))
