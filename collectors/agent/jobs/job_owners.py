"""Track which user owns each job on this node, by its key.

The first user whose process is known under a key owns it: a launcher on the socket, or a rank that
the collector `processes` has found. Another user takes part only from within such a rank, as where
a container's entry point gives up root before it starts the trainer. The key is free again when
all its processes have ended: at once if the job was over, else after the time that a restart takes.

A process outside the Slurm job whose id it gives holds the key only until a member of that job
arrives. In another Slurm job it is a guest, which witnesses let only join a job of its user.
"""

import contextlib
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from collectors.runtime.files import replace_file
from collectors.runtime.pidfd import process_parent, process_start_ticks, process_state
from collectors.runtime.slurm_jobs import is_guest, is_member
from outrider.model.job_keys import id_for_user, id_of, job_key, name_of
from outrider.protocol.wire import UNREADABLE

#: Of the file that the next agent of this boot reads. Format 1 had no ids, 2 no guests, and
#: 3 no members and no id for root.
FORMAT: Final = 4
#: How long a job that has failed keeps its name without a process, seconds.
RESTART_SECONDS: Final = 600.0
#: Beyond so many names, the user who has most loses the oldest.
JOBS_MAX: Final = 1024
#: Processes remembered of one job.
PROCESSES_MAX: Final = 64
#: Parents that are followed upwards from another user's process.
ANCESTORS_MAX: Final = 16
#: Names that begin with the same so many characters are one name.
NAME_LENGTH_MAX: Final = 256


class _Owner(msgspec.Struct):
    """The owner of one name.

    Attributes:
        users: the first one, and those whose processes it has started.
        processes: pid -> start in clock ticks since boot.
        ranks: those of them that are ranks.
        seen_t: when one of them was last seen alive, monotonic seconds.
        is_over: the job's last exit was a success, or was asked for.
        is_guest: the first of them ran in another Slurm job than the key names.
        is_member: it ran in the one that the key names.
    """

    users: list[int]
    seen_t: float
    processes: dict[int, int] = {}
    ranks: set[int] = set()
    is_over: bool = False
    is_guest: bool = False
    is_member: bool = False


class _Stored(msgspec.Struct):
    format: int
    boot: str
    jobs: dict[str, _Owner]


class JobOwners:
    """The owners of the jobs on this node.

    Args:
        monotonic: the clock, which keeps running across restarts of the agent.
        path: a file in memory that outlasts the agent; None: there is none.
    """

    def __init__(self, boot: str, monotonic: Callable[[], float], path: Path | None = None) -> None:
        self._boot = boot
        self._monotonic = monotonic
        self._path = path
        self._jobs: dict[str, _Owner] = {}
        if path is not None:
            with contextlib.suppress(OSError, *UNREADABLE):
                stored = msgspec.json.decode(path.read_bytes(), type=_Stored)
                if stored.format <= FORMAT and stored.boot == boot:
                    for job, owner in stored.jobs.items():
                        key = job_key(job) if stored.format == 1 else job
                        launch = id_for_user(id_of(key), owner.users[0])
                        self._jobs[job_key(name_of(key), launch)] = owner
        for owner in self._jobs.values():  # they may have run until a moment ago
            if owner.processes:
                owner.seen_t = monotonic()

    def users(self, job: str) -> list[int]:
        """Return the users of a job; none: its name is free."""
        owner = self._owner(_bounded(job))
        return [*owner.users] if owner else []

    def has_process(self, job: str) -> bool:
        """Return whether a known launcher or rank of a job runs."""
        owner = self._jobs.get(_bounded(job))
        return owner is not None and _has_process(owner)

    def is_within_rank(self, job: str, pid: int) -> bool:
        """Return whether a process is a known rank of a job, or descends from one."""
        owner = self._jobs.get(_bounded(job))
        ranks = {rank: owner.processes[rank] for rank in owner.ranks} if owner else {}
        for _ in range(ANCESTORS_MAX):
            if pid <= 1:  # process 1 adopts the orphans of all users
                break
            if pid in ranks:
                return _is_alive(pid, ranks[pid])
            pid = process_parent(pid)
        return False

    def is_guest(self, job: str) -> bool:
        """Return whether a key is held by a guest."""
        owner = self._jobs.get(_bounded(job))
        return owner is not None and owner.is_guest

    def free_for_member(self, job: str) -> bool:
        """Free a key unless a member of its Slurm job holds it; return whether it is free."""
        if (owner := self._jobs.get(_bounded(job))) and not owner.is_member:
            del self._jobs[_bounded(job)]
        return _bounded(job) not in self._jobs

    def add(self, job: str, uid: int, pid: int, *, is_rank: bool, slurm_job: str = "") -> None:
        """Note a process that acts for a job, and whose user may do so."""
        name = _bounded(job)
        if (owner := self._jobs.get(name)) is None:
            self._make_room()
            owner = self._jobs[name] = _Owner([], self._monotonic())
            owner.is_guest = is_guest(id_of(job), slurm_job)
            owner.is_member = is_member(id_of(job), slurm_job)
        elif uid in owner.users and pid in owner.processes:
            return
        if uid not in owner.users:
            owner.users.append(uid)
        owner.processes = {pid: at for pid, at in owner.processes.items() if _is_alive(pid, at)}
        owner.ranks &= owner.processes.keys()
        if len(owner.processes) < PROCESSES_MAX:
            owner.processes[pid] = process_start_ticks(pid)
            owner.ranks |= {pid} if is_rank else set()
            owner.seen_t = self._monotonic()
            owner.is_over = False
            self._save()

    def set_over(self, job: str, *, is_over: bool) -> None:
        """Note whether a job has no restart to expect, should its processes end now."""
        if (owner := self._jobs.get(_bounded(job))) and owner.is_over != is_over:
            owner.is_over = is_over
            self._save()

    def refresh(self) -> dict[str, list[int]]:
        """Free the names whose time is over; return job -> users of the others."""
        return {key: [*owner.users] for key in list(self._jobs) if (owner := self._owner(key))}

    def _owner(self, name: str) -> _Owner | None:
        if (owner := self._jobs.get(name)) is None:
            return None
        now = self._monotonic()
        if _has_process(owner):
            owner.seen_t = now
            return owner
        if owner.is_over or now - owner.seen_t >= RESTART_SECONDS:
            del self._jobs[name]
            self._save()
            return None
        if owner.processes:
            owner.processes = {}
            owner.ranks = set()
            self._save()
        return owner

    def _make_room(self) -> None:
        if len(self._jobs) >= JOBS_MAX:
            firsts = {name: owner.users[0] for name, owner in self._jobs.items()}
            ((uid, _),) = Counter(firsts.values()).most_common(1)
            del self._jobs[next(name for name, first in firsts.items() if first == uid)]

    def _save(self) -> None:
        if self._path is not None:
            body = msgspec.json.encode(_Stored(FORMAT, self._boot, self._jobs))
            with contextlib.suppress(OSError):  # the next agent learns the owners again
                replace_file(self._path, body, private=True)


def _bounded(key: str) -> str:
    return job_key(name_of(key)[:NAME_LENGTH_MAX], id_of(key)[:NAME_LENGTH_MAX])


def _has_process(owner: _Owner) -> bool:
    return any(_is_alive(*known) for known in owner.processes.items())


def _is_alive(pid: int, start_ticks: int) -> bool:
    return process_start_ticks(pid) == start_ticks and process_state(pid) not in ("", "Z")
