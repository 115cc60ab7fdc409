"""Collect the dumps of PyTorch's flight recorder, which logs each rank's collectives.

A rank writes its dump to a file when a collective times out, and when a byte arrives in its pipe.
The collector sends that byte when a job is stalled. It finds pipe and file by the rank's
environment, else by `flight_pipe` and `flight_dir`. The file that a rank reports comes first:
torchtitan sets the variable after the start. Faults: `job.hang`, `job.desync`. Cost: the status of
one file for each rank and second. Privileges: to read the files and write to the pipes.
Source: PyTorch's flight recorder; `outrider/parsers/dumps/flight.py` reads the pickles without
executing anything.
"""

import contextlib
import os
import re
import stat
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from collectors.runtime.files import list_folder
from collectors.runtime.rank_files import open_own_file, rank_path, rank_variables
from collectors.runtime.types import (
    CallTracker,
    Collector,
    CollectorContext,
    LocalRank,
    NotSupported,
    Outcome,
    RankUpdate,
    Readings,
)
from outrider.base.errors import InputError
from outrider.base.rank_environment import DUMP_FILES, DUMP_PIPE, dump_prefix
from outrider.base.system.safe_paths import open_users_file, open_users_pipe
from outrider.parsers.dumps.flight import RankDump, make_dump, read_json, read_pickle
from outrider.parsers.dumps.flight_progress import summarize
from outrider.signals import Signal

LIST_SECONDS = 1.0
#: A dump of 2,000 entries with stacks has some MB.
DUMP_BYTES_MAX = 32 << 20
#: A dump is read when its size and time have not changed for this long; before, it is being
#: written.
UNCHANGED_SECONDS = 0.5
#: Shortest time between two requests for a job's dumps.
REQUEST_SECONDS = 3.0
#: A folder with more names is listed less often: all nodes may share it.
NAMES_PER_SECOND = 1024
#: After this time, further dumps wait for the next reading.
READING_SECONDS = 3.0
_RANK = re.compile(r"(\d{1,9})(?:\.json|\.pickle|\.pkl)?$")


@dataclass(slots=True)
class _DumpFile:
    """A path where a dump may appear.

    Attributes:
        owner: the rank whose environment names it; None: it is in `flight_dir`.
        done: modification time and size of the dump that was read last, or was there before.
        absent_t: when it was last seen without a new dump. A dump is dated by that, because its
            file's time is on the file server's clock, and a later date would hide progress since.
        pending: time and size of a dump that is being written; `unchanged_t`: since when.
    """

    rank: int
    owner: LocalRank | None
    done: tuple[int, int] | None
    absent_t: float
    pending: tuple[int, int] | None = None
    unchanged_t: float = 0.0


class Flight(Collector):
    """Collector `flight`."""

    name: ClassVar[str] = "flight"
    group: ClassVar[str] = "collectives"
    interval_seconds: ClassVar[float] = LIST_SECONDS

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self._files: dict[str, _DumpFile] = {}
        #: The local ranks as of the last reading, with their variables.
        self._variables: dict[LocalRank, dict[str, str]] = {}
        #: When the files were checked last; None: never.
        self._checked_t: float | None = None
        self._check_at = 0.0
        self._update = RankUpdate()
        self._stalled_jobs: set[str] = set()
        self._requested_at: dict[str, float] = {}
        self.requests = 0

    def supported(self) -> NotSupported | None:
        folder = self.context.section.flight_dir
        if folder and not Path(folder).is_dir():
            return NotSupported(f"{folder} does not exist")
        return None

    def on_update(self, update: RankUpdate) -> None:
        self._update = update
        if update.suspected_job is not None and update.stalled:
            self._stalled_jobs.add(update.suspected_job)

    def read(self, now: float) -> Outcome:
        self.track_call("flight record")
        is_due = now >= self._check_at or self._variables.keys() != set(self._update.ranks)
        if is_due:
            self._find_files(now)
        while self._stalled_jobs:
            self._request_dumps(self._stalled_jobs.pop(), now)
        signals = []
        deadline = time.monotonic() + READING_SECONDS
        for path, file in self._files.items():
            if time.monotonic() > deadline:
                break
            if (is_due or file.pending) and self._is_complete(path, file, now):
                self.track_call("flight record")
                signals += self._read_dump(path, file, now)
        return Readings(signals=signals)

    def _find_files(self, now: float) -> None:
        """Update the paths of dumps. What is there when a rank appears is of an earlier run."""
        section = self.context.section
        known = self._variables
        self._variables = {
            rank: known[rank]
            if rank in known
            else rank_variables(section.proc_root, rank, (DUMP_PIPE, *DUMP_FILES))
            for rank in self._update.ranks
        }
        rank_by_path: dict[str, tuple[int, LocalRank | None]] = {}
        for rank, variables in self._variables.items():
            if prefix := rank.dump_prefix or dump_prefix(variables):
                rank_by_path[rank_path(section.proc_root, rank, f"{prefix}{rank.rank}")] = (
                    rank.rank,
                    rank,
                )
        without_path = {process.rank for process in self._variables} - {
            rank for rank, _ in rank_by_path.values()
        }
        takes_all = not self._variables and bool(section.train_job)
        names = (
            list_folder(section.flight_dir)
            if section.flight_dir and (without_path or takes_all)
            else []
        )
        for name in names:
            if (match := _RANK.search(name)) and (takes_all or int(match[1]) in without_path):
                rank_by_path[f"{section.flight_dir}/{name}"] = int(match[1]), None
        watched = {process.rank for process in known if process in self._variables}
        was_taking_all = takes_all and not known and self._checked_t is not None
        files = {}
        for path, (number, owner) in rank_by_path.items():
            is_new = was_taking_all or number in watched
            files[path] = self._files.get(path) or _DumpFile(
                number, owner, None if is_new else _version(path), self._checked_t or 0.0
            )
        self._files = files
        self._checked_t = now
        self._check_at = now + len(names) // NAMES_PER_SECOND

    @staticmethod
    def _is_complete(path: str, file: _DumpFile, now: float) -> bool:
        """Return whether a new dump has been written to its end."""
        version = _version(path)
        if version is None or version == file.done:
            file.absent_t = now
            file.pending = None
        elif version != file.pending:
            file.pending = version
            file.unchanged_t = now
        elif now - file.unchanged_t >= UNCHANGED_SECONDS:
            file.done = version
            file.pending = None
            return 0 < version[1] <= DUMP_BYTES_MAX
        return False

    def _read_dump(self, path: str, file: _DumpFile, now: float) -> list[Signal]:
        made_t = file.absent_t
        file.absent_t = now
        try:
            descriptor = (
                open_users_file(path)
                if file.owner is None
                else open_own_file(path, file.owner.uid, stat.S_ISREG, os.O_RDONLY)
            )
            with open(descriptor, "rb") as opened:
                content = opened.read(DUMP_BYTES_MAX)
            dumps = [make_dump(raw, file.rank, path) for raw in _parse(content, path)]
        except OSError, InputError:
            return []  # no dump, or a partial one: the complete one has another time stamp
        return [self._dump_signal(dump, file.owner, made_t, now) for dump in dumps]

    def _dump_signal(
        self, dump: RankDump, owner: LocalRank | None, made_t: float, now: float
    ) -> Signal:
        local = owner or next(
            (process for process in self._variables if process.rank == dump.rank), None
        )
        data = msgspec.to_builtins(summarize(dump))
        data["observed_s"] = made_t
        if local is not None:
            data["attempt"] = local.attempt
            data |= {"launch": local.launch} if local.launch else {}
        job = local.job if local else self.context.section.train_job or None
        rank = local.rank if local else dump.rank
        return self.signal(now, "flight_record", job=job, rank=rank, data=data)

    def _request_dumps(self, job: str, now: float) -> None:
        recent = {name: t for name, t in self._requested_at.items() if now - t < REQUEST_SECONDS}
        if job in recent:
            return
        self._requested_at = recent | {job: now}
        for rank, variables in self._variables.items():
            if rank.job == job:
                # A rank without NCCL has no pipe open.
                with contextlib.suppress(OSError):
                    self._request_dump(rank, variables.get(DUMP_PIPE))

    def _request_dump(self, rank: LocalRank, own_prefix: str | None) -> None:
        """Write one byte into a rank's pipe. Raises OSError."""
        section = self.context.section
        if own_prefix is not None:
            path = rank_path(section.proc_root, rank, f"{own_prefix}{rank.rank}.pipe")
            descriptor = open_own_file(path, rank.uid, stat.S_ISFIFO, os.O_WRONLY)
        elif section.flight_pipe:
            descriptor = open_users_pipe(f"{section.flight_pipe}{rank.rank}.pipe", rank.uid)
        else:
            return
        try:
            self.requests += os.write(descriptor, b"1")
        finally:
            os.close(descriptor)


def _version(path: str) -> tuple[int, int] | None:
    """Return modification time and size of a regular file; None if there is none."""
    try:
        status = os.stat(path)
    except OSError, ValueError:  # ValueError: a rank has reported a text that is no path
        return None
    return (status.st_mtime_ns, status.st_size) if stat.S_ISREG(status.st_mode) else None


def _parse(content: bytes, path: str) -> list[Any]:
    if content[:1] in b"{[":
        return list(read_json(content.decode("utf-8", "replace")))
    return [read_pickle(content, path)]
