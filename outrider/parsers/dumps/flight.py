"""Flight-recorder dumps of PyTorch's process groups, from JSON or from pickles.

Pickles are read without executing anything. Sources: dump formats 2.0 to 2.10 of PyTorch 2.2 to
2.13 (keys `pg_config`, `pg_status`, `entries`) and the bare list of late 2023. gloo uses the same
recorder, but its calls stay `scheduled` and only `retired` changes. JSON dumps hold 0 where pickles
hold None.

Groups are known by their name, the key of `pg_config`, which all members share. `pg_id`, the key of
`pg_status`, only counts the groups of one rank.

A batch (`batch_isend_irecv`, an all-gather of unequal sizes) has one entry for each of its calls,
which stay `scheduled` for ever, and then one named `coalesced` or `..._coalesced` with its state.
That last entry has `is_p2p: False` whatever it holds, and repeats both counters of its group.
Sources: `ProcessGroupNCCL::endCoalescing`, and dumps of PyTorch 2.14.
"""

import io
import pickle
import pickletools
import re
import struct
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise, takewhile
from typing import Any, ClassVar, Final

import msgspec
from msgspec.structs import replace

from outrider.base.errors import InputError
from outrider.base.system.nesting import (
    TOO_DEEP,
    TooDeepError,
    load_json,
)

#: Largest dump that is read: 2000 entries with frames are about 5 MB.
DUMP_BYTES_MAX: Final = 512 << 20
#: Entries read of one dump: ten times the recorder's default buffer.
ENTRIES_MAX: Final = 20_000
RANKS_MAX: Final = 200_000
#: The operation of the entry that ends a batch, or the end of its name.
_BATCH: Final = "coalesced"

#: Opcodes that call or import something, or refer to data outside the file. A flight record needs
#: none of them.
_CODE_OPCODES: Final = (
    "GLOBAL",
    "STACK_GLOBAL",
    "REDUCE",
    "BUILD",
    "INST",
    "OBJ",
    "NEWOBJ",
    "NEWOBJ_EX",
    "EXT1",
    "EXT2",
    "EXT4",
    "PERSID",
    "BINPERSID",
    "NEXT_BUFFER",
    "READONLY_BUFFER",
)
#: Allocates memory for the size that it claims before the data is read.
_ALLOCATING_OPCODES: Final = ("BYTEARRAY8",)
_NAMES: Final = {opcode.code.encode("latin-1")[0]: opcode.name for opcode in pickletools.opcodes}


class RecordedCall(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One collective or point-to-point call of one rank.

    `state` is scheduled, started or completed.
    """

    group: str
    seq: int
    op: str
    state: str
    shape: str = ""
    p2p: bool = False
    #: `nccl`, `gloo`, ..; empty where the record does not say.
    backend: str = ""
    #: Sender and receiver of a point-to-point call, as ranks inside the group.
    source: int | None = None
    target: int | None = None


class Status(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Last collective of a group that a rank enqueued, started and completed.

    -1 means none or unknown.
    """

    enqueued: int
    started: int
    completed: int


class RankDump(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One rank's dump.

    `members`: group -> global ranks; `names`: group -> description.
    """

    rank: int | None
    members: dict[str, tuple[int, ...]]
    names: dict[str, str]
    status: dict[str, Status]
    calls: tuple[RecordedCall, ...]


class _DataUnpickler(pickle._Unpickler):
    """Unpickler for plain data, without the opcodes that can call or import."""

    dispatch: ClassVar[dict[int, Any]] = {
        code: method
        for code, method in pickle._Unpickler.dispatch.items()
        if _NAMES.get(code) not in _CODE_OPCODES + _ALLOCATING_OPCODES
    }

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"names {module}.{name}")


def read_pickle(content: bytes, file: str | None = None) -> Any:
    """Return the plain data of a pickle; nothing in it is executed.

    Raises:
        InputError: the pickle contains code, is truncated or is damaged.
    """
    try:
        return _DataUnpickler(io.BytesIO(content)).load()
    except KeyError as error:
        code = error.args[0] if error.args else None
        name = _NAMES.get(code) if isinstance(code, int) else None
        if name in _CODE_OPCODES:
            raise InputError(
                f"is a pickle with code in it ({name}): refused, nothing was executed", file=file
            ) from None
        raise InputError("is a damaged pickle", file=file) from None
    except (
        pickle.UnpicklingError,
        EOFError,
        ValueError,
        TypeError,
        IndexError,
        AttributeError,
        AssertionError,
        OverflowError,
        UnicodeError,
        MemoryError,
        struct.error,
    ) as error:
        raise InputError(
            f"is a damaged pickle: {str(error) or 'it ends too early'}", file=file
        ) from None


def read_json(
    text: str, file: str | None = None, invalid: Callable[[str], Any] | None = None
) -> list[Any]:
    """Return the dumps of a JSON text: an object, a list, or one object a line.

    Args:
        invalid: returns what stands for a line that is not JSON.

    Raises:
        InputError: a line is not JSON, and `invalid` is not given; or it is nested too deeply.
    """
    try:
        whole = load_json(text)
        return (
            whole
            if isinstance(whole, list)
            and whole
            and isinstance(whole[0], dict)
            and "entries" in whole[0]
            else [whole]
        )
    except TooDeepError:
        raise InputError(TOO_DEEP, file=file) from None
    except ValueError:
        pass
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip():
            continue
        try:
            found.append(load_json(line))
        except TooDeepError:
            raise InputError(TOO_DEEP, file=file, line=number) from None
        except ValueError:
            if invalid is None:
                raise InputError("is not JSON", file=file, line=number) from None
            found.append(invalid(line))
    return found


def make_dump(raw: Any, rank: int | None = None, file: str | None = None) -> RankDump:
    """Return a typed dump from the data of a pickle or of JSON.

    Args:
        raw: the dictionary, or the bare list of late 2023.
        rank: the rank to use if the dump names none.
        file: name of the file, for error messages.

    Raises:
        InputError: the data is not a flight record.
    """
    if isinstance(raw, list) and all(isinstance(entry, dict) for entry in raw):
        raw = {"entries": raw}
    if not isinstance(raw, dict) or not ({"entries", "pg_status", "pg_config"} & raw.keys()):
        raise InputError("is not a flight record: it has neither entries nor pg_status", file=file)
    members, names = _groups(_table(raw, "pg_config"))
    entries = [item for item in _list(raw.get("entries"))[-ENTRIES_MAX:] if isinstance(item, dict)]
    status = {
        _key(key): progress
        for key, value in _table(raw, "pg_status").items()
        if (progress := _status(value)) is not None
    }
    status = _by_name(status, entries, list(members))
    own_rank = _integer(raw.get("rank"))
    return RankDump(
        rank=rank if own_rank is None else own_rank,
        members=members,
        names=names,
        status=status,
        calls=_calls(entries, status),
    )


@dataclass(slots=True)
class _Entry:
    """A call, and the counters of its group when it was recorded. None: the entry lacks one."""

    call: RecordedCall
    collectives: int | None
    transfers: int | None

    def includes(self, earlier: _Entry) -> bool:
        """Return whether an entry that precedes this end of a batch belongs to the batch."""
        if earlier.transfers != self.transfers or earlier.call.op.endswith(_BATCH):
            return False
        return self.call.op == _BATCH if earlier.call.p2p else earlier.call.seq == self.collectives

    def ends_transfers(self, previous: _Entry | None) -> bool:
        """Return whether this ends a batch of sends and receives alone."""
        if self.call.op != _BATCH:
            return False
        if previous is None:  # its calls have left the buffer
            return bool(self.transfers)
        return previous.call.p2p and previous.collectives in (None, self.collectives)


def _calls(entries: list[dict[Any, Any]], status: dict[str, Status]) -> tuple[RecordedCall, ...]:
    """Return the calls of a dump. Those of a batch get the state of the batch."""
    numbers = [
        number for entry in entries if (number := _integer(entry.get("record_id"))) is not None
    ]
    # A dump with `onlyActive` leaves out the ends of completed batches, but not their calls.
    has_gaps = any(after > before + 1 for before, after in pairwise(numbers))
    found = []
    by_group: dict[str, list[_Entry]] = {}
    for raw in entries:
        if (call := _call(raw)) is None:
            continue
        at = status.get(call.group)
        is_over = at is not None and not at.completed < call.seq <= at.enqueued
        if has_gaps and is_over and call.p2p and call.state == "scheduled":
            call = replace(call, state="completed")
        entry = _Entry(call, _counter(raw, "collective_seq_id"), _counter(raw, "p2p_seq_id"))
        earlier = by_group.setdefault(call.group, [])
        if call.op.endswith(_BATCH):
            for member in takewhile(entry.includes, reversed(earlier)):
                if has_gaps or member.call.state == "scheduled":
                    member.call = replace(member.call, state=call.state)
            if entry.ends_transfers(earlier[-1] if earlier else None):
                entry.call = replace(call, p2p=True, seq=entry.transfers or 0)
        earlier.append(entry)
        found.append(entry)
    return tuple(record.call for record in found)


def _counter(entry: dict[Any, Any], key: str) -> int | None:
    """Return a counter of an entry. Before PyTorch 2.4, `seq_id` counted all calls."""
    number = _integer(entry.get(key))
    return _integer(entry.get("seq_id")) if number is None else number


def _groups(config: dict[Any, Any]) -> tuple[dict[str, tuple[int, ...]], dict[str, str]]:
    members = {}
    names = {}
    for key, value in config.items():
        if not isinstance(value, dict):
            continue
        ranks = value.get("ranks")
        if isinstance(ranks, str):
            found = tuple(int(number) for number in re.findall(r"\d{1,7}", ranks)[:RANKS_MAX])
        else:
            found = tuple(
                number
                for number in (_integer(rank) for rank in _list(ranks)[:RANKS_MAX])
                if number is not None
            )
        members[_key(key)] = found
        # torch describes a group as `undefined` unless its maker has given `group_desc`.
        description = _text(value.get("desc"))
        names[_key(key)] = (
            (description != "undefined" and description) or _text(value.get("name")) or _key(key)
        )
    return members, names


def _group_name(entry: dict[Any, Any]) -> str:
    named = _list(entry.get("process_group"))
    return _key(named[0] if named and named[0] != "" else entry.get("pg_id"))


def _by_name(
    status: dict[str, Status], entries: list[dict[Any, Any]], configured: list[str]
) -> dict[str, Status]:
    """Return the status by group name instead of `pg_id`, without groups of unknown name."""
    names = {_key(entry["pg_id"]): _group_name(entry) for entry in entries if "pg_id" in entry}
    # The entries of a group that is seldom used have left the recorder's buffer.
    ids = status.keys() - names.keys()
    free = set(configured) - set(names.values())
    if len(ids) == len(free) and all(key.isdecimal() for key in ids | free):
        # Both count up as groups are created.
        names.update(zip(sorted(ids, key=int), sorted(free, key=int), strict=True))
    elif "0" not in names.values():
        names.setdefault("0", "0")
    return {names[key]: group_status for key, group_status in status.items() if key in names}


def _call(entry: dict[Any, Any]) -> RecordedCall | None:
    name = _text(entry.get("profiling_name"))
    p2p = bool(entry.get("is_p2p")) or bool(re.search(r":(?:send|recv) \d", name))
    seq = _counter(entry, "p2p_seq_id" if p2p else "collective_seq_id")
    if seq is None:
        return None
    state = _text(entry.get("state")) or "scheduled"
    if entry.get("retired") is True:
        state = "completed"
    ends = re.search(r"(\d{1,7})\s*(->|<-)\s*(\d{1,7})", name)
    source = target = None
    if ends:
        source, target = (
            (int(ends[1]), int(ends[3])) if ends[2] == "->" else (int(ends[3]), int(ends[1]))
        )
    return RecordedCall(
        group=_group_name(entry),
        seq=seq,
        op=name.partition(":")[2].partition(" ")[0] or name,
        state=state,
        backend=name.partition(":")[0] if ":" in name else "",
        p2p=p2p,
        source=source,
        target=target,
        shape=_shape(entry),
    )


def _shape(entry: dict[Any, Any]) -> str:
    """Return sizes and types of inputs and outputs as a short text, to compare ranks."""
    parts = []
    for key in ("input_sizes", "input_dtypes", "output_sizes", "output_dtypes"):
        flat = [
            "x".join(str(length) for length in size[:16] if isinstance(length, int))
            if isinstance(size, list)
            else str(size)[:20]
            for size in _list(entry.get(key))[:8]
            if isinstance(size, list | int | str)
        ]
        parts.append(",".join(flat))
    return "/".join(parts)


def _status(value: Any) -> Status | None:
    if not isinstance(value, dict):
        return None
    numbers = [
        _integer(value.get(f"last_{name}_collective"))
        for name in ("enqueued", "started", "completed")
    ]
    return Status(
        **{
            name: -1 if number is None else number
            for name, number in zip(("enqueued", "started", "completed"), numbers, strict=True)
        }
    )


def _key(value: Any) -> str:
    """Return a group's key; gloo stores the default group as '', others as '0'."""
    return _text(value) or "0"


def _text(value: Any) -> str:
    return str(value)[:200] if isinstance(value, str) or _integer(value) is not None else ""


def _integer(value: Any) -> int | None:
    if isinstance(value, bool):
        return None
    if isinstance(value, int):
        return value if value.bit_length() <= 64 else None
    return int(value) if isinstance(value, str) and re.fullmatch(r"-?\d{1,18}", value) else None


def _list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else []


def _table(raw: dict[Any, Any], key: str) -> dict[Any, Any]:
    value = raw.get(key)
    return value if isinstance(value, dict) else {}
