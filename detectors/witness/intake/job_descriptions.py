"""Decode batches of signals, caching the description of a large job so that it is decoded once.

Several launchers of a job send the same description. It is
recognized by its bytes, and all its signals share one `Slots`, which later steps compare by
identity and need not check again.
"""

from collections import deque
from collections.abc import Iterator, Sized
from functools import cached_property
from typing import Annotated, Any, Final

import msgspec

from outrider.base.rank_environment import WORLD_MAX
from outrider.base.system.nesting import check_depth
from outrider.signals import NAME_CHARS_MAX, Signal, SignalData, decode_batch

#: Characters of a signal's text that are kept: an agent's, with its note that it was cut.
TEXT_CHARS_MAX: Final = 4096
#: A batch with fewer bytes is decoded at once: it has a description of some hundred ranks at most.
LARGE_BYTES: Final = 4096
#: Descriptions remembered: large jobs that start at the same time.
REMEMBERED: Final = 8
#: Ranks on one node.
MEMBERS_MAX: Final = 1024

_SLOTS: Final = tuple[tuple[str, int], ...]
_NODES: Final = list[tuple[str, Annotated[int, msgspec.Meta(ge=1, le=MEMBERS_MAX)]]]


class Slots(tuple[tuple[str, int], ...]):
    """Node and GPU of each rank, known to have these types."""

    @cached_property
    def ranks_of(self) -> dict[str, list[int]]:
        """Node -> its ranks."""
        ranks: dict[str, list[int]] = {}
        for rank, (node, _) in enumerate(self):
            ranks.setdefault(node, []).append(rank)
        return ranks

    @cached_property
    def nodes(self) -> frozenset[str]:
        """The nodes that have ranks."""
        return frozenset(self.ranks_of)


_split = msgspec.msgpack.Decoder(list[dict[str, msgspec.Raw]]).decode
_JOB: Final = msgspec.Raw(msgspec.msgpack.encode("job"))
_KIND_JOB: Final = msgspec.msgpack.encode("kind") + bytes(_JOB)


class BatchDecoder:
    """Decodes what agents send."""

    def __init__(self) -> None:
        self._encoded: deque[tuple[msgspec.Raw, SignalData]] = deque(maxlen=REMEMBERED)
        self._listed: deque[tuple[Any, Slots]] = deque(maxlen=REMEMBERED)

    def decode(self, body: bytes) -> list[Signal]:
        """Return the signals of a batch; a job's `nodes` have become its `slots`.

        Raises:
            msgspec.MsgspecError: the body is not a batch of signals, or has values that JSON lacks,
                a name that is too long, or too many ranks.
        """
        signals = self._decode(body)
        return signals if len(body) <= NAME_CHARS_MAX else list(map(_within_limits, signals))

    def _decode(self, body: bytes) -> list[Signal]:
        if len(body) < LARGE_BYTES or _KIND_JOB not in body:
            return [self._with_slots(signal) for signal in _checked(decode_batch(body))]
        fields = _split(body)
        large = {
            index: entry.pop("data")
            for index, entry in enumerate(fields)
            if entry.get("kind") == _JOB and len(entry.get("data", b"")) >= LARGE_BYTES
        }
        signals = _checked(decode_batch(msgspec.msgpack.encode(fields)))
        return [
            msgspec.structs.replace(signal, data=self._description(large[index]))
            if index in large
            else self._with_slots(signal)
            for index, signal in enumerate(signals)
        ]

    def _description(self, encoded: msgspec.Raw) -> SignalData:
        for known, data in self._encoded:
            if known == encoded:
                return data
        data = msgspec.msgpack.decode(encoded, type=SignalData)
        _check_world(data.get("slots"))
        check_depth(data)
        _checked(data)
        if "nodes" in data:
            data = self._from_nodes(data)
        elif "slots" in data:
            try:
                data["slots"] = Slots(msgspec.convert(data["slots"], _SLOTS))
            except msgspec.ValidationError:
                return data  # refused and counted as malformed later
        self._encoded.appendleft((encoded.copy(), data))
        return data

    def _with_slots(self, signal: Signal) -> Signal:
        if signal.kind != "job" or "nodes" not in signal.data:
            return signal
        return msgspec.structs.replace(signal, data=self._from_nodes(signal.data))

    def _from_nodes(self, data: SignalData) -> SignalData:
        nodes = msgspec.convert(data["nodes"], _NODES)
        slots = next((slots for known, slots in self._listed if known == nodes), None)
        if slots is None:
            _check_world(range(sum(count for _, count in nodes)))
            slots = Slots((node, gpu) for node, count in nodes for gpu in range(count))
            self._listed.appendleft((nodes, slots))
        return {key: value for key, value in data.items() if key != "nodes"} | {"slots": slots}


def _check_world(slots: object) -> None:
    if isinstance(slots, Sized) and len(slots) > WORLD_MAX:
        raise msgspec.ValidationError(f"a job has at most {WORLD_MAX} ranks")


def _within_limits(signal: Signal) -> Signal:
    """Return a signal with its text cut, which is still evidence. Raise for a name or its ranks."""
    _check_world(signal.data.get("slots"))
    _check_world(signal.data.get("spares"))
    names = _names_in(signal.data) if signal.kind == "job" else [signal.data.get("launch")]
    for name in (*msgspec.structs.astuple(signal), *names):
        if type(name) is str and len(name) > NAME_CHARS_MAX and name is not signal.text:
            raise msgspec.ValidationError(f"a name has at most {NAME_CHARS_MAX} characters")
    if signal.text is not None and len(signal.text) > TEXT_CHARS_MAX:
        return msgspec.structs.replace(signal, text=signal.text[:TEXT_CHARS_MAX])
    return signal


def _names_in(data: SignalData) -> Iterator[object]:
    """Yield the keys and values of a job's description, its nodes, and those of its tables."""
    for key, value in data.items():
        yield from (key, value)
        if isinstance(value, Slots):
            yield max(value.nodes, key=len, default="")
        elif isinstance(value, dict):
            yield from (*value, *value.values())
        elif key == "spares" and isinstance(value, list):
            yield from value


def _checked[Decoded](decoded: Decoded) -> Decoded:
    try:
        msgspec.json.encode(decoded)  # as journal and ledger will
    except TypeError as error:
        raise msgspec.ValidationError(str(error)) from None
    return decoded
