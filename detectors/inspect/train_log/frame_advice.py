"""Report where an exception was raised, with advice based on its frames and its message."""

import re
from collections.abc import Sequence
from typing import Final

from outrider.parsers.training.tracebacks import TracebackFrame, call_site

#: A sentence of a message that tells its reader what to do. To report a bug repairs nothing.
_INSTRUCTION: Final = re.compile(
    r"(?:[.!,;:] +|^)(?P<said>(?:[Pp]lease|Try|Consider|Make sure|Ensure|Set|Use|Pass|Install"
    r"|Upgrade|Specify|Did you|To (?:fix|avoid|use|enable|solve|resolve)|HINT(?=:)"
    r"|Either|Disable|Enable|Increase|Decrease|Reduce|Remove|Downgrade|Reinstall|Provide|Run(?= `)"
    r"|(?<=[,;] )(?:try|use|set|pass|consider|make sure|you (?:can|should|must|need to))"
    r"|You (?:can|should|must|need to|have to|may (?:need|want)))\b"
    r"(?! (?:report|file|open|submit|contact|see|refer|not)\b)(?:(?![.?!] +[A-Z]).){8,300}[.?!]?)"
)
_MISSING_PACKAGE: Final = re.compile(r"No module named '(?P<name>\w{1,80})'")


def where_raised(frames: Sequence[TracebackFrame]) -> str:
    """Return sentences on the line that raised, and on the program's own line that led there."""
    if not frames:
        return ""
    last = frames[0]
    own = next((frame for frame in frames if frame.is_own), last)
    sentence = f" It was raised in {call_site(frames)}."
    if last.code and not last.code.startswith("raise "):  # that only repeats the message
        sentence += f" The line that failed is `{last.code}`."
    if own is not last and own.code:
        sentence += f" The program's own line is `{own.code}`."
    return sentence


def advice_in_message(message: str) -> tuple[str, ...]:
    """Return the sentence in which an exception explains how to avoid it, as a quotation."""
    found = _INSTRUCTION.search(message)
    return (f'Follow the message itself: "{found["said"].strip()}"',) if found else ()


def advice_on_import(message: str) -> str | None:
    """Return what to install if an exception names a package that is missing."""
    found = _MISSING_PACKAGE.search(message)
    return found and (
        f"Install the package that has `{found['name']}` for the Python that the ranks run, or "
        "put its folder on PYTHONPATH."
    )


def advice_on_packages(frames: Sequence[TracebackFrame]) -> tuple[str, ...]:
    """Return what to check if an installed package raised the exception."""
    if not frames or not (package := frames[0].package):
        return ()
    # PyTorch has frames between any two modules of a model.
    callers = (
        frame for frame in frames if frame.is_own or frame.package not in (package, "", "torch")
    )
    caller = next(callers, None)
    if caller is not None and not caller.is_own:
        return (
            f"It was raised in the package {package}, which {caller.package} called: check that "
            f"their versions fit each other.",
        )
    passed = f"what {caller.location} passes to it" if caller else "what it is given"
    return (
        f"It was raised in the package {package}: check {passed}, and that {package} has the "
        "version that the program was written for.",
    )
