"""Name the module in which the kernel had an oops or a lock-up."""

import re
from dataclasses import replace
from typing import Final, NamedTuple

from detectors.inspect.findings import EVIDENCE_MAX, EvidenceLine, Finding
from outrider.parsers.text.prefixes import origin

#: Lines between the first line of an oops and the end of its call trace.
_TRACE_LINES_MAX: Final = 80
#: `RIP: 0010:function+0x1/0x2 [module]`, or a frame. One after `? ` is a stale word of the stack.
_FRAME: Final = re.compile(r"(?<![\w.])(?<!\? )[\w.]{1,120}\+0x\w{1,8}/0x\w{1,8} \[(\w{1,60})[] ]")
_ENDS: Final = ("end trace", "cut here", "Linux version", "blocked for more than")


class ModuleFrame(NamedTuple):
    """A frame of a trace that is in a module."""

    module: str
    line: EvidenceLine


def module_frame(block: bytes, first: int, oops: EvidenceLine) -> ModuleFrame | None:
    """Return the innermost frame of a module below an oops, in a block that begins at `first`."""
    start = oops.line - first + 1
    below = block.split(b"\n", start + _TRACE_LINES_MAX)[start : start + _TRACE_LINES_MAX]
    node = origin(oops.text).node
    for number, raw in enumerate(below, oops.line + 1):
        text = raw.decode("utf-8", "replace").strip()
        if origin(text).node != node:
            continue
        if any(end in text for end in _ENDS):
            break
        if match := _FRAME.search(text):
            return ModuleFrame(match[1], replace(oops, line=number, text=text))
    return None


def with_module(found: Finding, frame: ModuleFrame) -> Finding:
    """Add the module in the trace to the finding about an oops or a lock-up."""
    step = f"If it returns, try another version of the module {frame.module} or of the kernel."
    return replace(
        found,
        explanation=f"{found.explanation.rstrip('.')}; its trace is in the module {frame.module}",
        evidence=(*found.evidence[:1], frame.line, *found.evidence[1:])[:EVIDENCE_MAX],
        next_steps=(*found.next_steps[:1], step, *found.next_steps[1:]),
    )
