"""Reader of traces: a header that describes the site, then one signal per line.

Each error names file, line and key.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from outrider.base.errors import InputError
from outrider.base.host_names import HostNames
from outrider.base.system.nesting import (
    TOO_DEEP,
    TooDeepError,
    check_depth,
    load_json,
)
from outrider.base.unknown_keys import Note, Shape, UnknownKeys, quiet, shape_of, unknown_keys
from outrider.model.fleet import Fleet, Node, name_cable_ends
from outrider.model.fleet_change import FLEET_CHANGE, FleetChange
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal

#: Longer lines are refused: a dump inside a trace must not fill the memory.
LINE_BYTES_MAX = 4 * 1024 * 1024
#: A shorter interval of automatic signals is a mistake, and its replay would never end.
STEP_MIN_SECONDS = 0.001
#: A trace with automatic signals may last this long.
AUTOMATIC_SECONDS_MAX: Final = 31 * 86_400.0
AUTOMATIC_HEARTBEATS_MAX: Final = 1e9
AUTOMATIC_TOO_LONG: Final = (
    "is after 31 days or a billion heartbeats, too late in a trace with automatic signals"
)
#: A longer gap shows times in another unit. Far beyond it, a float cannot count single seconds.
GAP_SECONDS_MAX: Final = 1000 * 365 * 86_400.0


class TraceSignal(
    Signal, frozen=True, kw_only=True, omit_defaults=True, gc=False, forbid_unknown_fields=True
):
    """A signal of a trace; `to` names the witnesses that received it (None: all)."""

    to: tuple[str, ...] | None = None


class _Header(Fleet, frozen=True, kw_only=True):
    kind: str = ""


_SIGNAL = msgspec.json.Decoder(TraceSignal)
_HEADER = msgspec.json.Decoder(_Header)
_HEADER_SHAPE = shape_of(_Header)
_SIGNAL_SHAPE = shape_of(TraceSignal)
_KEYS = frozenset(TraceSignal.__struct_fields__)
#: Keys in the `data` of a pause; any signal may have `attempt`, `boot` and `observed_s`.
_PAUSE_DATA: dict[str, Shape] = dict.fromkeys(
    ("heartbeats", "steps", "kernel", "attempt", "boot", "observed_s")
)
_PATH = re.compile(r" - at `\$\.?([^`]*)`$")


def read_header(line: bytes, file: str, number: int = 1, note: Note = quiet) -> Fleet:
    """Return the site that a trace's header describes.

    Args:
        line: the header.
        file: the name of the trace, for errors.
        number: the line's number.
        note: called with a message for each unknown key: the format may grow, and a typing error
            must not pass unnoticed.

    Raises:
        InputError: it is not a header, or it contradicts itself.
    """
    try:
        raw = load_json(line)
    except TooDeepError:
        raise InputError(TOO_DEEP, file=file, line=number) from None
    except ValueError as error:
        raise InputError(f"is not JSON: {error}", file=file, line=number) from None
    if not isinstance(raw, dict) or raw.get("kind") != "fleet":
        raise InputError(
            'must be a trace\'s header, {"kind": "fleet", "nodes": [..], ..}',
            file=file,
            line=number,
            key="kind",
        )
    if raw.get("links"):
        raw["links"] = _name_ends(raw["links"])
        line = json.dumps(raw).encode()
    try:
        header = _HEADER.decode(line)
    except UNREADABLE as error:
        raise _convert_error(error, file, number) from None
    check_header(header, file, number)
    unknown = UnknownKeys(file, note)
    unknown.report(unknown_keys(raw, _HEADER_SHAPE), number)
    return header


def _name_ends(links: Any) -> Any:
    """Return cables with their ends as `from` and `to`, without those that do not name two."""
    if not isinstance(links, list) or not all(isinstance(link, dict) for link in links):
        return links  # the decoder reports what is wrong
    return [cable for link in links if (cable := name_cable_ends(link)) is not None]


def check_header(fleet: Fleet, file: str, line: int) -> None:
    """Refuse a header that contradicts itself.

    Raises:
        InputError: names the key.
    """

    def wrong(key: str, text: str) -> InputError:
        return InputError(text, file=file, line=line, key=key)

    if not fleet.nodes:
        raise wrong("nodes", "must name at least one node")
    nodes = {node.node: node for node in fleet.nodes}
    _once([node.node for node in fleet.nodes], "nodes", wrong)
    _once(list(fleet.witnesses), "witnesses", wrong)
    _once(list(fleet.spares), "spares", wrong)
    _once([job.job for job in fleet.jobs], "jobs", wrong)
    if not fleet.witnesses:
        raise wrong("witnesses", "must name at least one witness")
    for spare in fleet.spares:
        if spare not in nodes:
            raise wrong("spares", f"unknown node {spare!r}")
    for node in fleet.nodes:
        if node.gpus < 0:
            raise wrong(f"nodes.{node.node}.gpus", "must be 0 or more")
    taken: dict[tuple[str, int], str] = {}
    for job in fleet.jobs:
        _check_job(job, nodes, taken, set(fleet.spares), wrong)
    names = {job.job for job in fleet.jobs}
    for name, seconds in fleet.auto.step_s.items():
        if name not in names:
            raise wrong("auto.step_s", f"unknown job {name!r}")
        if not STEP_MIN_SECONDS <= seconds < math.inf:
            raise wrong(f"auto.step_s.{name}", f"must be at least {STEP_MIN_SECONDS}")
    if (
        fleet.auto.heartbeat_s is not None
        and not STEP_MIN_SECONDS <= fleet.auto.heartbeat_s < math.inf
    ):
        raise wrong("auto.heartbeat_s", f"must be at least {STEP_MIN_SECONDS}")
    if fleet.until is not None and (fleet.until < 0 or not math.isfinite(fleet.until)):
        raise wrong("until", "must be 0 or more")
    if fleet.until is not None and fleet.until > _last_second(fleet):
        raise wrong("until", AUTOMATIC_TOO_LONG)


def _last_second(fleet: Fleet) -> float:
    """Return until when a trace may last: each automatic signal takes time to replay."""
    automatic = fleet.auto.heartbeat_s is not None or fleet.auto.step_s
    beats = (
        AUTOMATIC_HEARTBEATS_MAX * (fleet.auto.heartbeat_s or math.inf) / max(1, len(fleet.nodes))
    )
    return min(AUTOMATIC_SECONDS_MAX, beats) if automatic else math.inf


def _once(names: list[str], key: str, wrong: Any) -> None:
    twice = [name for name, count in Counter(names).items() if count > 1]
    if twice:
        raise wrong(key, f"{twice[0]!r} is named twice")


def _check_job(
    job: Any,
    nodes: dict[str, Node],
    taken: dict[tuple[str, int], str],
    spares: set[str],
    wrong: Any,
) -> None:
    where = f"jobs.{job.job}"
    for rank, (node, gpu) in enumerate(job.slots):
        key = f"{where}.slots[{rank}]"
        if node not in nodes:
            raise wrong(key, f"unknown node {node!r}")
        if node in spares:
            raise wrong(key, f"{node!r} is a spare and cannot hold a slot")
        if gpu < 0 or (nodes[node].gpus and gpu >= nodes[node].gpus):
            raise wrong(key, f"{node!r} has no GPU {gpu} (it has {nodes[node].gpus})")
        if (node, gpu) in taken:
            raise wrong(key, f"GPU {gpu} of {node!r} is already the slot of {taken[node, gpu]}")
        taken[node, gpu] = f"rank {rank} of {job.job!r}"
    for name, groups in job.groups.items():
        for group in groups:
            outside = [rank for rank in group if not 0 <= rank < len(job.slots)]
            if outside and job.slots:
                raise wrong(
                    f"{where}.groups.{name}",
                    f"rank {outside[0]} is not in the job (it has {len(job.slots)} slots)",
                )
    for name, seconds in job.limits.items():
        if not seconds > 0:
            raise wrong(f"{where}.limits.{name}", "must be more than 0")


def read_signals(
    lines: Iterable[bytes], fleet: Fleet, file: str, first: int = 2, note: Note = quiet
) -> Iterator[tuple[int, TraceSignal]]:
    """Yield the signals of a trace with their line numbers; blank lines are skipped.

    Args:
        lines: the lines after the header.
        fleet: the header.
        file: the name of the trace, for errors.
        first: the number of the first line.
        note: see `read_header`.

    Raises:
        InputError: a line is not a signal, time runs backwards, or a line names a witness or (in a
            `pause`) a node that is not in the header.
    """
    decode = _SIGNAL.decode
    unread = UnknownKeys(file, note)
    last = float("-inf")
    witnesses = frozenset(fleet.witnesses)
    nodes = {node.node for node in fleet.nodes}
    spellings = HostNames(nodes)
    automatic = frozenset(fleet.auto.step_s)
    end = _last_second(fleet)
    for number, line in enumerate(lines, first):
        try:
            signal = decode(line)
            check_depth(signal.data)
        except UNREADABLE:
            if not line.strip():
                continue
            signal = _read_leniently(line, file, number, unread)
        _check_delivery(signal, last, witnesses, file, number)
        if signal.t > end:
            raise InputError(AUTOMATIC_TOO_LONG, file=file, line=number, key="t")
        if signal.t - last > GAP_SECONDS_MAX and last > -math.inf:
            reason = "is more than 1,000 years after the line before: times are in seconds"
            raise InputError(reason, file=file, line=number, key="t")
        last = signal.t
        if signal.node not in nodes and signal.node and (same := spellings.find(signal.node)):
            signal = msgspec.structs.replace(signal, node=same)
        if signal.kind == "pause":
            _check_pause(signal, nodes, file, number)
            unread.report(unknown_keys({"data": signal.data}, {"data": _PAUSE_DATA}), number)
        elif signal.kind == "job":
            _check_slots(signal, nodes, file, number)
        elif signal.kind == "step" and signal.job in automatic:
            raise InputError(
                f"job {signal.job!r} has automatic steps; it cannot have explicit ones",
                file=file,
                line=number,
                key="kind",
            )
        elif signal.kind == FLEET_CHANGE:
            for node in _read_change(signal, file, number).nodes:
                nodes.add(node.node)
                spellings.add(node.node)
        elif signal.kind == "fleet":
            raise InputError("a second header", file=file, line=number, key="kind")
        yield number, signal
    if (fleet.until or 0.0) - max(last, 0.0) > GAP_SECONDS_MAX:
        reason = "is more than 1,000 years after the last line: times are in seconds"
        raise InputError(reason, file=file, line=first - 1, key="until")


def _check_delivery(
    signal: TraceSignal, last: float, witnesses: frozenset[str], file: str, number: int
) -> None:
    """Check time and receivers of a signal. `last`: time of the signal before it."""
    if not math.isfinite(signal.t):
        raise InputError(
            f"must be a finite number of seconds, not {signal.t}", file=file, line=number, key="t"
        )
    if signal.t < last:
        raise InputError(
            f"time runs backwards ({signal.t} after {last})", file=file, line=number, key="t"
        )
    if signal.to is not None and not witnesses.issuperset(signal.to):
        strange = sorted(set(signal.to) - witnesses)
        raise InputError(f"unknown witness {strange[0]!r}", file=file, line=number, key="to")


def _read_leniently(line: bytes, file: str, number: int, unread: UnknownKeys) -> TraceSignal:
    """Return the signal of a line with unknown keys or with NaN and Infinity.

    Python writes NaN and Infinity, though JSON does not have them.
    """
    if len(line) > LINE_BYTES_MAX:
        raise InputError(f"is longer than {LINE_BYTES_MAX} bytes", file=file, line=number)
    try:
        raw = load_json(line)
    except TooDeepError:
        raise InputError(TOO_DEEP, file=file, line=number) from None
    except ValueError as problem:
        raise InputError(f"is not JSON: {problem}", file=file, line=number) from None
    if not isinstance(raw, dict):
        raise InputError("must be a JSON object", file=file, line=number)
    try:
        signal = msgspec.convert(
            {key: value for key, value in raw.items() if key in _KEYS}, TraceSignal
        )
    except UNREADABLE as problem:
        raise _convert_error(problem, file, number) from None
    unread.report(unknown_keys(raw, _SIGNAL_SHAPE), number)
    return signal


def _convert_error(error: Exception, file: str, line: int) -> InputError:
    """Convert an error of msgspec, with its key if it names one."""
    text = str(error)
    if match := _PATH.search(text):
        return InputError(text[: match.start()], file=file, line=line, key=match[1] or None)
    if match := re.search(r"required field `(\w+)`", text):
        return InputError("is missing", file=file, line=line, key=match[1])
    return InputError(text, file=file, line=line)


def _read_change(signal: TraceSignal, file: str, line: int) -> FleetChange:
    try:
        return msgspec.convert(signal.data, FleetChange)
    except UNREADABLE as error:
        raise InputError(str(error), file=file, line=line, key="data") from None


def _check_pause(signal: TraceSignal, nodes: set[str], file: str, line: int) -> None:
    def wrong(key: str, text: str) -> InputError:
        return InputError(text, file=file, line=line, key=key)

    if signal.node not in nodes:
        raise wrong(
            "node", f"unknown node {signal.node!r}" if signal.node else "a pause must name a node"
        )
    value = signal.value
    if value is not None and (isinstance(value, str) or not value > 0 or not math.isfinite(value)):
        raise wrong("value", f"must be seconds, more than 0, or null (is {value!r})")
    for key in ("heartbeats", "steps", "kernel"):
        if not isinstance(signal.data.get(key, True), bool):
            raise wrong(f"data.{key}", "must be true or false")


def _check_slots(signal: TraceSignal, nodes: set[str], file: str, line: int) -> None:
    slots = signal.data.get("slots")
    if slots is not None and not isinstance(slots, list):
        raise InputError("must be a list of [node, gpu]", file=file, line=line, key="data.slots")
    for rank, slot in enumerate(slots or ()):
        key = f"data.slots[{rank}]"
        if (
            not isinstance(slot, list | tuple)
            or len(slot) != 2
            or not isinstance(slot[0], str)
            or not isinstance(slot[1], int)
        ):
            raise InputError("must be [node, gpu]", file=file, line=line, key=key)
        # A witness may hear of a job before it has all of its nodes.
        if slot[0] not in nodes and signal.to is None:
            raise InputError(f"unknown node {slot[0]!r}", file=file, line=line, key=key)
