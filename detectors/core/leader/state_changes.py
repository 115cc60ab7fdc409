"""Find what a commit must write of the council's state: a small one whole, else its changes.

A large state is stored in rows, with one member of a JSON object in each. A row's name is the path
of its object and a number, which keeps the members in order.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import count
from typing import Any, Final

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.incidents.causality import is_about_job
from detectors.core.leader.jobs.job_agenda import ALL_JOBS_MAX, Rotation
from detectors.core.leader.stored_state import encode_state

#: Up to this size, some hundred incidents or jobs, a state is written whole.
WHOLE_BYTES_MAX: Final = 256 << 10
#: The objects outside the tables of records that have a row for each member.
_SPLIT: Final = ("doubted", "unvoted", "nodes", "node_faults", "recovery")

_encode = msgspec.json.Encoder().encode
_members = msgspec.json.Decoder(dict[str, Raw]).decode


class WatchedTable[T](dict[str, T]):
    """Notes the keys that are used, since whoever has a record may change it.

    Records that are reached by iteration, or kept beyond a turn, must only be read.
    """

    def __init__(self, table: Mapping[str, T]) -> None:
        super().__init__(table)
        self.used = dict.fromkeys(table)

    def __getitem__(self, key: str) -> T:
        self.used[key] = None
        return super().__getitem__(key)

    def __setitem__(self, key: str, record: T) -> None:
        self.used[key] = None
        super().__setitem__(key, record)

    def __delitem__(self, key: str) -> None:
        self.used[key] = None
        super().__delitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default

    def setdefault(self, key: str, default: Any = None) -> Any:
        self.used[key] = None
        return super().setdefault(key, default)

    def pop(self, key: str, *default: Any) -> Any:
        self.used[key] = None
        return super().pop(key, *default)


class StateChanges:
    """Follows one council's state. Each result must be stored before the next is asked for.

    Attributes:
        whole: what is stored outside the rows.
        rows: by name. A state that has been large stays in rows.
    """

    def __init__(self, state: CouncilState) -> None:
        self._state = state
        self.whole = encode_state(state)
        self.rows: dict[str, str] = {}
        #: Path of an object -> key of a member -> the name of its row, and its value.
        self._known: defaultdict[str, dict[str, tuple[str, Raw]]] = defaultdict(dict)
        self._numbers = count()
        self._watched: dict[str, WatchedTable[Any]] = {}
        self._turns = Rotation(ALL_JOBS_MAX)

    def take(self, decided: Iterable[str]) -> tuple[bytes | None, dict[str, str]]:
        """Return what replaces all that is stored, if anything, and the rows that have changed.

        A deleted row is empty. `decided`: the incidents with decisions since the last call.
        """
        state, recovery = self._state, self._state.recovery
        whole = None
        if not self._watched:
            before, self.whole = self.whole, encode_state(state)
            if len(self.whole) <= WHOLE_BYTES_MAX:
                return (None if self.whole == before else self.whole), {}
            whole = self.whole = _encode({"version": state.version})  # earlier releases refuse it
            state.jobs = self._watched["/jobs"] = WatchedTable(state.jobs)
            state.outages = self._watched["/standstills"] = WatchedTable(state.outages)
            recovery.requests = self._watched["/recovery/requests"] = WatchedTable(
                recovery.requests
            )
            recovery.actions = self._watched["/recovery/actions"] = WatchedTable(recovery.actions)
        rows = dict(self._of_records("/incidents", state.incidents, self._incidents(decided)))
        for path, table in self._watched.items():
            rows.update(self._of_records(path, table, list(table.used)))
            table.used.clear()
        recovery = replace(recovery, requests={}, actions={})
        others = replace(state, incidents={}, jobs={}, outages={}, recovery=recovery)
        rows.update(self._of_object("", _members(_encode(others))))
        return whole, rows

    def _incidents(self, decided: Iterable[str]) -> list[str]:
        """Return those that may have changed. Those of jobs that nobody has used take turns."""
        incidents, known = self._state.incidents, self._known["/incidents"]
        used = self._watched["/jobs"].used
        own = (
            name
            for name, found in incidents.items()
            if name not in known
            or (not found.details.counted_in and found.subject.job in used)
            or found.details.is_sweep  # other jobs change its count
            or not is_about_job(found)
        )
        return [*own, *decided, *self._turns.take(known), *(known.keys() - incidents.keys())]

    def _of_records(
        self, path: str, table: Mapping[str, object], keys: Iterable[str]
    ) -> Iterator[tuple[str, str]]:
        for key in keys:
            yield from self._row(path, key, Raw(_encode(table[key])) if key in table else None)

    def _of_object(self, path: str, members: dict[str, Raw]) -> Iterator[tuple[str, str]]:
        for name in list(members) if path in ("", "/recovery") else ():
            if f"{path}/{name}" in ("/incidents", *self._watched):
                del members[name]
            elif name in _SPLIT:
                yield from self._of_object(f"{path}/{name}", _members(members.pop(name)))
        known = self._known[path]
        changed = [key for key, now in members.items() if key not in known or known[key][1] != now]
        for key in (*changed, *(known.keys() - members.keys())):
            yield from self._row(path, key, members.get(key))

    def _row(self, path: str, key: str, value: Raw | None) -> Iterator[tuple[str, str]]:
        """Yield the row of a member, if that has changed."""
        known = self._known[path]
        name, before = known.get(key, ("", None))
        if value == before:
            return
        name = name or f"{path}/{next(self._numbers):012}"
        if value is None:
            del known[key], self.rows[name]
        else:
            known[key] = (name, value.copy())
            self.rows[name] = (_encode(key) + b":" + value).decode()
        yield name, self.rows.get(name, "")


def join_rows(rows: Mapping[str, str]) -> bytes:
    """Return the JSON of a state that is stored in rows; empty if there are none."""
    members: defaultdict[str, list[str]] = defaultdict(list)
    for name, text in rows.items():
        members[name.rpartition("/")[0]].append(text)
    for path in sorted(filter(None, members), reverse=True):
        parent, _, name = path.rpartition("/")
        members[parent].append(f'"{name}":{{{",".join(members[path])}}}')
    return f"{{{','.join(members[''])}}}".encode() if rows else b""
