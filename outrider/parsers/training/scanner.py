"""Parser of training logs: lines in, records and signals out.

`parse_line` and `Scanner` serve `outrider inspect` and the agent's log collector; `to_signal`
converts a record for the witness. The rules are in the `*_rules.py` modules, one for each group of
programs that print the lines. What a line means is in the catalogue of messages.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from outrider.catalogue.message_book import MESSAGES, MessageBook
from outrider.parsers.kernel.service_messages import HOST_GATES, host_signal
from outrider.parsers.text.line_filter import LineFilter
from outrider.parsers.text.prefixes import YEAR_UNKNOWN, last_message
from outrider.parsers.text.rules import (
    LINE_CHARS_MAX,
    Details,
    Gate,
    Gates,
    Record,
    first_record,
)
from outrider.parsers.training.error_rules import CUDA_GATES, ERROR_GATES
from outrider.parsers.training.job_messages import with_entry
from outrider.parsers.training.launcher_rules import LAUNCHER_GATES
from outrider.parsers.training.nccl_rules import NCCL_GATES
from outrider.parsers.training.progress_rules import (
    LIFE_GATES,
    NAN_GATES,
    RERUN_GATES,
    RESULT_GATES,
    UNNAMED_LOSS_WORDS,
    StepParser,
    parse_step,
    parse_unnamed_loss,
)
from outrider.parsers.training.scheduler_rules import SCHEDULER_GATES
from outrider.parsers.training.torch_rules import TORCH_GATES
from outrider.signals import Signal, SignalData

#: The order matters where a line matches several rules: those that name a cause come before those
#: that only report a failure.
GATES: Final[Gates] = (
    HOST_GATES
    + RERUN_GATES
    + LAUNCHER_GATES
    + CUDA_GATES
    + TORCH_GATES
    + NCCL_GATES
    + SCHEDULER_GATES
    + ERROR_GATES
    + NAN_GATES
    + LIFE_GATES
    + RESULT_GATES
)

#: A line with one of these may be a step line, which `parse_step` tries before the rules.
_STEP_WORDS: Final = ("loss", "Loss", "grad", "iteration")


#: Short texts that several gates share: a line is searched for these instead of each literal. None
#: may contain a digit.
_SHARED_TEXTS: Final = (
    *(
        "rror",
        "xception",
        " signal",
        "ollective",
        "oined ",
        " memory",
        "orker group",
        "exit",
        "CUDA",
        "_STATUS_",
        "imed out",
        "imeout",
    ),
    *(" failed", "SIG", "oader", "Killed", "Evict", "heckpoint"),
)
_SEARCHED: Final = tuple(
    dict.fromkeys(
        (
            *_STEP_WORDS,
            *UNNAMED_LOSS_WORDS,
            *(
                next((shared for shared in _SHARED_TEXTS if shared in literal), literal)
                for literal, _ in GATES
            ),
        )
    )
)


_NO_DIGITS: Final = str.maketrans("", "", "0123456789")
#: The literal of each gate without its digits, and the gate.
_BARE_GATES: Final = tuple((gate[0].translate(_NO_DIGITS), gate) for gate in GATES)
#: Forms of lines (without their digits) whose gates are remembered, and the longest of them.
_FORMS_MAX: Final = 2000
_FORM_CHARS_MAX: Final = 400
#: Lines above an error in which its traceback is looked for.
_LINES_ABOVE: Final = 25


class Scanner:
    """Finds the records in blocks of a log at the speed of a plain search."""

    def __init__(self, year: int = YEAR_UNKNOWN, book: MessageBook = MESSAGES) -> None:
        self._year = year
        self._book = book
        self._filter = LineFilter(_SEARCHED + book.literals("job", "service"))
        self._steps = StepParser()
        self._gates: dict[str, Gates] = {}

    def feed(self, block: bytes, before: bytes = b"") -> list[tuple[int, Record]]:
        """Return the records of a block of whole lines, each with its line number from 0.

        Args:
            before: the block before it, in which a traceback may begin.
        """
        found = []
        lines: list[bytes] = []

        def above(number: int) -> str:
            if not lines:
                lines.extend(block.split(b"\n"))
            near = lines[max(number - _LINES_ABOVE, 0) : number]
            if missing := _LINES_ABOVE - len(near):
                near = before.rsplit(b"\n", missing + 1)[-missing - 1 :] + near
            return b"\n".join(near).decode("utf-8", "replace")

        parse = self._steps.parse
        has_bars = b"\r" in block or b"%" in block
        for number, line in self._filter.lines(block):
            text = line.decode("utf-8", "replace")
            if has_bars or len(text) > LINE_CHARS_MAX:
                text = _both_ends(last_message(text))
            record = _parse_step(text, self._year, parse)
            if record is None:
                form = first_record(text, self._gates_of(text), self._year)
                record = with_entry(form, text, self._book, self._year, partial(above, number))
            if record is not None:
                found.append((number, record))
        return found

    def outline(self) -> bytes:
        """Return the different lines of the last block, without their digits."""
        return self._filter.outline()

    def _gates_of(self, line: str) -> Gates:
        """Return the gates that a line of this form can pass."""
        if len(line) > _FORM_CHARS_MAX:
            return GATES
        form = line.translate(_NO_DIGITS)
        gates = self._gates.get(form)
        if gates is None:
            gates = _without_repeats([gate for literal, gate in _BARE_GATES if literal in form])
            if len(self._gates) < _FORMS_MAX:
                self._gates[form] = gates
        return gates


def _without_repeats(gates: list[Gate]) -> Gates:
    """Leave out gates to a rule that a line has already failed.

    One rule may have a gate for each of several words, of which a line can have two.
    """
    kept: dict[object, Gate] = {}
    for literal, rules in gates:
        first = rules[0]
        is_one_of_several = len(rules) == 1 and first.literal == literal
        own = literal if not is_one_of_several else first.convert
        kept.setdefault((first.kind, first.expression, own), (literal, rules))
    return tuple(kept.values())


def parse_line(line: str, year: int = YEAR_UNKNOWN, book: MessageBook = MESSAGES) -> Record | None:
    """Return the record that a line gives, or None.

    Args:
        line: one line, without its newline.
        year: the year of time stamps without one.
        book: the catalogue of messages.
    """
    line = _both_ends(last_message(line))
    step = _parse_step(line, year, parse_step)
    return step or with_entry(first_record(line, GATES, year), line, book, year)


def _parse_step(line: str, year: int, parse: Callable[[str, int], Record | None]) -> Record | None:
    for word in _STEP_WORDS:
        if word in line:
            return parse(line, year)
    return parse_unnamed_loss(line)


#: Record -> signal kind, for the records that the witness uses.
_KINDS: Final = {
    "step": "step",
    "watchdog_timeout": "collective_timeout",
    "watchdog_status": "collective_timeout",
    "dump_signal": "flight_record",
    "nccl_error": "collective_error",
    "ib_completion": "collective_error",
    "ib_async": "collective_error",
    "ib_recovery": "collective_error",
    "peer_closed": "collective_error",
    "peer_reset": "collective_error",
    "gloo_closed": "collective_error",
    "elastic_exit": "process_exit",
    "task_exit": "process_exit",
    "pod_exit": "process_exit",
}


def to_signal(
    record: Record, t: float, *, node: str | None = None, job: str | None = None
) -> Signal | None:
    """Return the signal of a record, or None if the witness does not use it.

    Args:
        record: a result of `parse_line` or `Scanner.feed`.
        t: when the agent read the line, in seconds on its clock.
        node: where the agent runs; used if the line does not name a node.
        job: the job whose log it is.
    """
    if record.kind in ("gpu_report", "host_report"):
        signal = host_signal(record, t)
        return signal and msgspec.structs.replace(signal, node=signal.node or node)
    if record.kind in ("start_failed", "port_in_use"):
        return Signal(
            t=t,
            kind="process_exit",
            node=record.node or node,
            job=job,
            rank=record.rank,
            value=1,
            data={"reason": "start_failed"},
            text=record.text,
            source="log",
        )
    kind = _KINDS.get(record.kind)
    if kind is None:
        return None
    if record.step is not None:
        if record.step.is_evaluation or record.step.number is None or record.step.is_bare_count:
            return None
        metrics: SignalData = msgspec.to_builtins(record.step.metrics)
        data = {key: value for key, value in metrics.items() if value is not None}
    else:
        details = record.details
        if kind == "flight_record" and details.enqueued is None:
            return None
        data = _payload(kind, record.kind, details)
    return Signal(
        t=t,
        kind=kind,
        node=record.node or node,
        gpu=record.gpu,
        job=job,
        rank=record.rank,
        process=record.pid,
        nic=record.details.nic,
        port=record.details.port,
        value=record.step.number if record.step is not None else record.details.exitcode,
        data=data,
        text=record.text,
        source="log",
    )


#: Fields that are keys of the signal itself.
_SUBJECT: Final = ("nic", "port")
_RENAMED: Final = {"enqueued": "last_enqueued", "completed": "last_completed"}


def _payload(kind: str, record_kind: str, details: Details) -> SignalData:
    """Return the payload of a signal about collectives or the end of a process."""
    if kind == "flight_record":
        # On another rank's request, a rank's watchdog reports its progress.
        progress = {"enqueued": details.enqueued, "completed": details.completed}
        return {_group(details): progress}
    detail_fields: SignalData = msgspec.to_builtins(details)
    for key in _SUBJECT:
        detail_fields.pop(key, None)
    if kind == "process_exit":
        detail_fields.pop("exitcode", None)
    elif kind == "collective_timeout":
        detail_fields = {_RENAMED.get(key, key): value for key, value in detail_fields.items()}
        detail_fields["group"] = _group(details)
        if (elapsed := detail_fields.pop("elapsed_ms", None)) is not None:
            detail_fields["elapsed_s"] = elapsed / 1000
    else:
        detail_fields["library"] = "gloo" if record_kind.startswith("gloo") else "nccl"
    return detail_fields


def _group(details: Details) -> str:
    """Return the name of a process group.

    Versions of PyTorch give the default group no name or different ones.
    """
    group = details.group
    is_default = group in (None, "0", "default_pg", "0_default_pg")
    return "default" if is_default or details.desc == "default_pg" else str(group)


def _both_ends(line: str) -> str:
    """Shorten a long line in its middle: an error may follow output without a newline."""
    tail = LINE_CHARS_MAX // 8
    return line if len(line) <= LINE_CHARS_MAX else line[: LINE_CHARS_MAX - tail] + line[-tail:]
