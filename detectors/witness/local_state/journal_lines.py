"""The line format of a journal: a trace in which the two most frequent kinds are packed.

Format 1 is a trace as it is. Format 2, which is declared in the header, has two more kinds of
lines: summaries of steps, and `beats` for heartbeats whose boot and start an earlier line of the
same file has. Those lose the sender's clock, which no rule reads, and a lag that is too small to
matter. Format 3 also has the changes of the fleet since the header, as a trace has them. Format 4
also has summaries of what the ranks of a node report at a restart.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from outrider.model.fleet_change import FLEET_CHANGE, FleetChange
from outrider.protocol import restart_summaries, step_summaries
from outrider.protocol.heartbeat_signals import as_signal
from outrider.protocol.wire import UNREADABLE, Heartbeat
from outrider.signals import Signal, encode_json

FORMAT: Final = 4
#: A heartbeat that was sent so late keeps its own line, seconds.
LAG_SECONDS: Final = 0.1
#: Nodes whose boot is remembered.
NODES_MAX: Final = 65_536
_FLEET_LINE_START: Final = f'{{"kind":"{FLEET_CHANGE}",'.encode()


class Line(msgspec.Struct, gc=False):
    """What readers need of any line. `nodes`, `seqs`: of a line of `beats`."""

    t: float
    kind: str = ""
    node: str | None = None
    job: str | None = None
    value: float | int | str | None = None
    nodes: list[str] = []
    seqs: list[int] = []


_decode_line = msgspec.json.Decoder(Line).decode
_decode_signal = msgspec.json.Decoder(Signal).decode


def line_end(witness: str) -> bytes:
    """Return what replaces the last brace of a signal: the witness that has received it."""
    return b',"to":' + msgspec.json.encode([witness]) + b"}\n"


def beats_line(t: float, nodes: list[str], seqs: list[int]) -> bytes:
    """Return the line of heartbeats that were received together."""
    return msgspec.json.encode({"t": t, "kind": "beats", "nodes": nodes, "seqs": seqs}) + b"\n"


def fleet_line(t: float, change: FleetChange, witness: str) -> bytes:
    """Return the line of a change of one witness's fleet."""
    line = {"kind": FLEET_CHANGE, "t": t, "data": change, "to": [witness]}
    return msgspec.json.encode(line) + b"\n"


def fleet_change_of(line: bytes) -> FleetChange | None:
    """Return the change in a line that `fleet_line` made; None for any other line."""
    if not line.startswith(_FLEET_LINE_START):
        return None
    return msgspec.convert(_decode_signal(line).data, FleetChange)


class LinePacker:
    """Turns signals into lines for `write`, in their order."""

    def __init__(self, witness: str, write: Callable[[bytes], None]) -> None:
        self._end = line_end(witness)
        self._write = write
        #: Node -> boot and start in its last whole line.
        self._starts: dict[str, tuple[object, object]] = {}
        #: Steps, or else heartbeats, that were received at `_t` and are not written yet.
        self._t = 0.0
        self._steps: list[Signal] = []
        self._nodes: list[str] = []
        self._seqs: list[int] = []

    def add(self, signal: Signal) -> None:
        """Add a signal. It may wait for others of its kind until `flush`."""
        if signal.t != self._t:
            self.flush()
            self._t = signal.t
        if signal.kind == "heartbeat" and (node := signal.node) is not None:
            data = signal.data
            start = (data.get("boot"), data.get("start"))
            is_usual = "seq" in data and data.get("lag_s", 0.0) < LAG_SECONDS
            if is_usual and not self._steps and self._starts.get(node) == start:
                self._nodes.append(node)
                self._seqs.append(data["seq"])
                return
            if len(self._starts) < NODES_MAX or node in self._starts:
                self._starts[node] = start
        elif signal.kind == "step" and not self._nodes and step_summaries.is_routine(signal):
            self._steps.append(signal)
            return
        self.flush()
        self._write(self.line(signal))

    def add_heartbeats(self, beats: list[Heartbeat], t: float) -> None:
        """Do what `add` does with the signal of each heartbeat."""
        self.flush()
        self._t = t
        for beat in beats:
            if beat.lag_s < LAG_SECONDS and self._starts.get(beat.node) == (beat.boot, beat.start):
                self._nodes.append(beat.node)
                self._seqs.append(beat.seq)
            else:
                self.add(as_signal(beat, t))

    def line(self, signal: Signal) -> bytes:
        """Return a signal as a line of a trace."""
        return encode_json(signal)[:-1] + self._end

    def flush(self) -> None:
        """Write the signals that wait."""
        if self._nodes:
            self._write(beats_line(self._t, self._nodes, self._seqs))
            self._nodes = []
            self._seqs = []
        if self._steps:
            steps, self._steps = self._steps, []
            for summary in step_summaries.summarize(steps):
                self._write(self.line(summary))

    def begin_file(self) -> None:
        """Write the next heartbeat of each node whole: earlier lines may not be read with it."""
        self._starts.clear()


def read_lines(lines: Iterable[bytes]) -> Iterator[tuple[Line, bytes]]:
    """Yield each line with its head; skip those that are incomplete."""
    for line in lines:
        try:
            yield _decode_line(line), line if line.endswith(b"\n") else line + b"\n"
        except UNREADABLE:
            continue


def trace_lines(lines: Iterable[bytes], witness: str) -> Iterator[tuple[float, bytes]]:
    """Yield time and line of a trace for each signal in the lines of one file."""
    end = line_end(witness)
    heartbeats: dict[str | None, bytes] = {}
    starts: dict[str, dict[str, object]] = {}
    for head, line in read_lines(lines):
        if head.kind == "beats":
            for node, seq in zip(head.nodes, head.seqs, strict=False):
                if node in heartbeats:
                    whole = _decode_signal(heartbeats.pop(node)).data
                    starts[node] = {key: whole[key] for key in ("start", "boot") if key in whole}
                if node in starts:
                    data = {"seq": seq, **starts[node]}
                    beat = Signal(t=head.t, kind="heartbeat", node=node, data=data)
                    yield head.t, encode_json(beat)[:-1] + end
        elif head.kind == step_summaries.STEPS:
            for step in step_summaries.expand(_decode_signal(line)):
                yield head.t, encode_json(step)[:-1] + end
        elif head.kind == restart_summaries.RANKS:
            for signal in restart_summaries.expand(_decode_signal(line)):
                yield head.t, encode_json(signal)[:-1] + end
        else:
            if head.kind == "heartbeat":
                heartbeats[head.node] = line
            yield head.t, line
