"""Tell whether a rank works in code that a restarted script would skip.

Such code follows the step in a loop, as an evaluation or an upload does. Standard library only.
"""

import dis
import traceback
from functools import lru_cache
from itertools import takewhile
from types import CodeType, FrameType
from typing import NamedTuple

from outrider.sdk.watch.failures import describe_failure
from outrider.sdk.watch.rank_waits import has_pending_calls
lazy from outrider.parsers.dumps.stack_activity import thread_activity
lazy from outrider.parsers.dumps.stacks import Thread, read_frames


class _Call(NamedTuple):
    code: CodeType
    offset: int


#: The calls of a stack, the outermost first.
type Calls = list[_Call]


def calls_of(frame: FrameType | None) -> Calls:
    """Return the calls that have led to a frame."""
    calls = []
    while frame is not None:
        calls.append(_Call(frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return calls[::-1]


def is_skipped(calls: Calls, step: Calls) -> bool:
    """Return whether a stack is below the step in a loop.

    A restarted script comes by the lines above the step again, and by those after its loops.
    """
    is_in_loop = False
    for call, step_call in zip(calls, step, strict=False):
        if call.code is not step_call.code:
            return False
        line, step_line = _line(call), _line(step_call)
        is_in_loop |= any(line in loop and step_line in loop for loop in _loops(call.code))
        if line != step_line:
            return is_in_loop and line > step_line
    return False


@lru_cache
def _loops(code: CodeType) -> list[range]:
    """Return the lines of each loop. Handlers of exceptions come last, and jump back anywhere."""
    body = list(takewhile(lambda op: op.opname != "PUSH_EXC_INFO", dis.get_instructions(code)))
    loops = (
        [
            op.line_number
            for op in body
            if jump.argval <= op.offset <= jump.offset and op.line_number
        ]
        for jump in body
        if jump.opname == "JUMP_BACKWARD"
    )
    return [range(min(lines), max(lines) + 1) for lines in loops if lines]


def _line(call: _Call) -> int:
    return next(line or 0 for _, end, line in call.code.co_lines() if call.offset < end)


def failed_work(error: BaseException, step: Calls) -> str:
    """Return the stack of skipped code that an exception has ended; empty: it has ended none.

    A fault of a peer or of the device shows wherever a rank waits, such as in `loss.item()`.
    """
    calls = []
    trace = error.__traceback__
    while trace is not None:
        calls.append(_Call(trace.tb_frame.f_code, trace.tb_lasti))
        trace = trace.tb_next
    # A traceback begins where the exception was caught.
    codes = [call.code for call in step]
    if not calls or calls[0].code not in codes or not isinstance(error, Exception):
        return ""
    is_foreign = describe_failure(error).communication or type(error).__name__ == "AcceleratorError"
    code, offset = calls[-1]
    gives_up = code in codes and dis.opname[code.co_code[offset]] == "RAISE_VARARGS"
    if is_foreign or gives_up or not is_skipped(calls, step[codes.index(calls[0].code) :]):
        return ""
    frames = list(traceback.walk_tb(error.__traceback__))[::-1]
    return "".join(
        f'  File "{frame.f_code.co_filename}", line {line} in {frame.f_code.co_name}\n'
        for frame, line in frames
    )


def only_waits(stack: str) -> bool:
    """Return whether a rank waits for its peers, its device, its next batch or the SDK."""
    frames = [frame for frame, _ in read_frames(stack.splitlines())]
    activity, _ = thread_activity(Thread("", frozenset(), frames))
    return (
        activity in ("collective", "gpu", "data")
        or "sdk/step_loop.py" in stack
        or has_pending_calls()
    )
