"""Evaluate Xids in a log file on which live monitoring would wait for more evidence.

A witness sees whether a job exits and whether the GPU repeats the error. A file does not show that,
so such an Xid prevents a healthy verdict, and the result lists each possible cause.

Source: scope, action and notes of NVIDIA's Xid catalog, as collected in `xids.jsonl`.
"""

from dataclasses import replace
from typing import Final

from detectors.inspect.findings import Finding, XidOccurrence
from outrider.catalogue import FAULTS
from outrider.catalogue.codes import UNKNOWN_SOURCE, Code, CodeBook

_MOSTLY_PROGRAM: Final = (
    "A GPU reported an error that is mostly the program's, rarely the hardware's"
)
_AMBIGUOUS_CAUSE_TEXT: Final = (
    "A GPU reported an error that can come from the hardware or from software"
)
_COMPARE: Final = (
    "Run the program on another GPU, and another program on this one: an Xid that follows the "
    "program comes from software, one that stays with the GPU from the hardware."
)
#: A corrupt command stream, and a wrong checksum of one.
_BUS_XIDS: Final = (32, 80)
#: The driver has stopped a program after a fault, and has removed the channels of one that ended.
_STOPPED: Final = 43
_REMOVED: Final = 45
_CHECK_BUS: Final = "Look for errors of its PCIe link: dmesg -T | grep -E 'AER|PCIe Bus Error'"
_TEST_GPU: Final = "If it stays with the GPU, test that while it is idle: dcgmi diag -r 3"
_DEBUG: Final = "If it follows the program, run that under compute-sanitizer."
_ASK_VENDOR: Final = (
    "Test the GPU while it is idle (dcgmi diag -r 3), and give the vendor the file of "
    "nvidia-bug-report.sh."
)
_READ_END: Final = (
    "Read how that program ended, and look for an Xid before this one. After Ctrl-C or a kill, "
    "nothing is wrong."
)
_NO_FAULT: Final = "; by itself no fault"


def is_open_gpu_error(found: Finding) -> bool:
    """Return whether a finding is about an Xid, or AMD's like, that is neither over nor ignored."""
    is_of_gpu = _root(found) is not None or found.data.message == "amdgpu_page_fault"
    return is_of_gpu and found.state == "open" and found.response != "ignore"


def as_seen_in_file(found: Finding, codes: CodeBook) -> Finding:
    """Describe the possible causes of a finding's Xid, and how to distinguish them."""
    root = _root(found)
    if root is None or found.state != "open" or found.headline:
        return found
    code = codes.xid(root)
    if code.overridden:
        return found
    judged = replace(found, explanation=found.explanation.replace(_NO_FAULT, ""))
    if found.culprit == "app" and code.role == "app":
        return _with_both_causes(judged, code)
    if found.response != "watch":
        return found
    if root == _REMOVED:
        return replace(
            judged, headline="A program ended with work on a GPU", next_steps=(_READ_END,)
        )
    known = FAULTS[found.fault]
    headline = known.summary.rstrip(".")
    if code.action == "CONTACT_SUPPORT" or code.source == UNKNOWN_SOURCE:
        return replace(judged, headline=headline, next_steps=(_ASK_VENDOR,))
    return replace(judged, headline=headline, next_steps=known.advice)


def stopped_program(counted: Finding, numbers: list[int], codes: CodeBook) -> Finding:
    """Make a finding of counted Xids if one of them shows that a program was stopped."""
    code = codes.xid(_STOPPED)
    if _STOPPED not in numbers or code.overridden:
        return counted
    stopped = replace(
        counted,
        explanation=f"Xid {_STOPPED}: {code.meaning}",
        xids=(XidOccurrence(xid=_STOPPED, pci=counted.subject.pci, root=True),),
        culprit="app",
        response="watch",
        repair=code.repair,
    )
    return _with_both_causes(stopped, code)


def reports_only_stop(found: Finding) -> bool:
    """Return whether a finding explains less of a program's end than the program's own log does."""
    return _root(found) == _STOPPED


def _with_both_causes(found: Finding, code: Code) -> Finding:
    if code.scope == "app":
        return replace(found, headline=_MOSTLY_PROGRAM, next_steps=(_COMPARE, _DEBUG, _TEST_GPU))
    of_bus = (_CHECK_BUS,) if code.code in _BUS_XIDS else ()
    return replace(
        found,
        headline=_AMBIGUOUS_CAUSE_TEXT,
        culprit="none",
        response="page" if found.response == "watch" else found.response,
        next_steps=(_COMPARE, *of_bus, _TEST_GPU),
    )


def _root(found: Finding) -> int | None:
    return next((xid.xid for xid in found.xids if xid.root and not xid.sxid), None)
