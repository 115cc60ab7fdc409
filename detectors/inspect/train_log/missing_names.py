"""Identify the two incompatible sides of a failed import or call, from the traceback."""

import re
import sys
from collections.abc import Sequence
from typing import Final

from outrider.catalogue.libraries import libraries
from outrider.parsers.training.tracebacks import TracebackFrame

_NAME: Final = r"(?P<name>\w{1,80})"
_MODULE: Final = r"(?P<module>(?P<package>\w{1,80})[\w.]{0,200})"
_NOT_IN_MODULE: Final = (
    re.compile(rf"cannot import name '{_NAME}' from '{_MODULE}'"),
    re.compile(rf"^module '{_MODULE}' has no attribute '{_NAME}'"),
    # Python names the first part of a path that it does not find, so the parts before it exist.
    re.compile(rf"No module named '{_MODULE}\.{_NAME}'"),
)
_NO_PACKAGE: Final = re.compile(rf"No module named '{_NAME}'")
_NO_KEYWORD: Final = re.compile(
    rf"(?P<function>[\w.]{{1,120}}\(\)) got an unexpected keyword argument '{_NAME}'"
)
#: Functions that only pass on a look-up or a call.
_PASS_THROUGH_FUNCTION_PATTERN: Final = re.compile(
    r"__getattr__|getattr|import_module|.*(?:wrap|decorat|call_impl).*"
)


def advice_on_names(message: str, frames: Sequence[TracebackFrame]) -> tuple[str, ...]:
    """Return which package lacks a name and which code wants it; nothing for other errors."""
    callers = (frame for frame in frames if frame.is_own or frame.package)
    caller = next(
        (
            frame
            for frame in callers
            if not _PASS_THROUGH_FUNCTION_PATTERN.fullmatch(frame.function)
        ),
        None,
    )
    user = caller.package if caller and caller.package else "the program"
    if found := next(filter(None, (pattern.search(message) for pattern in _NOT_IN_MODULE)), None):
        return (_not_in_module(found, user),)
    if found := _NO_PACKAGE.search(message):
        package = libraries().distributions.get(
            found["name"], f"the package that has `{found['name']}`"
        )
        return (
            f"Install {package} for the Python that the ranks run, or put its folder on "
            f"PYTHONPATH: {user} imports it.",
        )
    if found := _NO_KEYWORD.search(message):
        return (
            f"Remove or rename `{found['name']}` in the call or the settings; if "
            f"{found['function']} is a library's, install the version that {user} was written for.",
        )
    return ()


def _not_in_module(found: re.Match[str], user: str) -> str:
    package = found["package"]
    lacks = f"{found['module']} has no `{found['name']}` here"
    if "is not a package" in found.string or "(unknown location)" in found.string:
        return f"Look for a file or folder named {package} that hides the real package: {lacks}."
    if package == user:
        return f"Uninstall all copies of {package}, and install one again: its own {lacks}."
    if successor := libraries().successors.get(package, {}).get(found["name"]):
        return (
            f"Install the older {package} that {user} requires, or update {user} to use "
            f"{successor}: {lacks}."
        )
    if package in sys.stdlib_module_names:
        return f"Use the Python that {user} requires, and no own module named {package}: {lacks}."
    return f"Use the version of {package} that {user} requires, or update {user}: {lacks}."
