"""Rank maps: a slot keeps its rank whichever node it runs on.

These files describe the next attempt of a job:

- `<job>.ranks.json`: `{"job", "attempt", "fence", "ranks": [{"rank", "slot", "node"}, ..]}`.
- `<job>.hosts`: one node a line in rank order, for `srun --distribution=arbitrary`
  (SLURM_HOSTFILE) and `mpirun`. It is absent while the scheduler has yet to choose a node.
- `<job>.slots`: the same, but always there. A slot that gets a new node has its former one.
- `<job>.env`: variables that are equal for all ranks, for a shell's `.` or systemd's
  `EnvironmentFile=`.
"""

import hashlib
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

import msgspec

from alerts.schedulers.base import SchedulerError
from alerts.webhook_schema import Data
from outrider.base.rank_environment import start_environment
from outrider.base.system.atomic_files import replace_file
from outrider.incidents import Replace
from outrider.protocol.wire import UNREADABLE


class UnwritableError(SchedulerError):
    """The folder of the rank maps is full, missing or not writable."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, "unwritable", again=True)


class DamagedError(SchedulerError):
    """A file that Outrider wrote has other contents now.

    Attributes:
        path: the file.
        why: what is wrong with it.
    """

    def __init__(self, path: Path, why: object, more: str = "") -> None:
        super().__init__(f"{path} is damaged ({why}){more}", "damaged", again=False)
        self.path = path
        self.why = why


class RankPlacement(msgspec.Struct, frozen=True, kw_only=True):
    """The node of one rank. Rank and slot are the same number."""

    rank: int
    slot: int
    node: str


class RankMap(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes of all ranks in one attempt of a job.

    `launch`: the submission that it belongs to; empty: unknown. A later one starts afresh.
    """

    job: str
    attempt: int
    fence: int
    ranks: tuple[RankPlacement, ...]
    launch: str = ""

    @property
    def nodes(self) -> tuple[str, ...]:
        """The node of each slot, in slot order."""
        return tuple(placement.node for placement in self.ranks)

    def common_environment(self) -> dict[str, str]:
        """Return the variables that are equal for all ranks."""
        return start_environment(self.job, self.launch, self.attempt, self.fence, self.nodes)

    def environment(self, rank: int) -> dict[str, str]:
        """Return all variables of one rank.

        LOCAL_RANK is its number on its node, GROUP_RANK the number of the node.
        """
        nodes = self.nodes
        return self.common_environment() | {
            "RANK": str(rank),
            "LOCAL_RANK": str(nodes[:rank].count(nodes[rank])),
            "GROUP_RANK": str(list(dict.fromkeys(nodes)).index(nodes[rank])),
            "OUTRIDER_SLOT": str(rank),
        }


def make_map(job: str, attempt: int, fence: int, nodes: Sequence[str], launch: str = "") -> RankMap:
    """Return the rank map of an attempt; `nodes[slot]` is the node of each slot."""
    ranks = tuple(RankPlacement(rank=slot, slot=slot, node=node) for slot, node in enumerate(nodes))
    return RankMap(job=job, attempt=attempt, fence=fence, ranks=ranks, launch=launch)


def nodes_before(order: Data) -> list[str]:
    """Return the node of each slot before the restart; empty if the order lacks it."""
    nodes = [node or "" for node in order.slots]
    for item in order.replace:
        if item.slot < len(nodes):
            nodes[item.slot] = item.from_
    return nodes if all(nodes) else []


def replace_nodes(
    nodes: Sequence[str], replace: Sequence[Replace], free: Sequence[str]
) -> list[str]:
    """Return the node of each slot after the replacement (pure).

    A slot that is already on another node is kept: the order is a repeat.

    Args:
        free: nodes to use, best first, where the order names none (`to` is null).

    Raises:
        SchedulerError: a slot does not exist, or there is no node for it.
    """
    result = with_named_nodes(nodes, replace)
    taken = set(result)
    unused = (node for node in free if node not in taken)
    chosen: dict[str, str] = {}
    for item in replace:
        if item.to is None and result[item.slot] == item.from_:
            if not (target := chosen.get(item.from_) or next(unused, None)):
                raise SchedulerError(f"no free node for slot {item.slot}", "no_spare", again=False)
            result[item.slot] = chosen[item.from_] = target
    return result


def with_named_nodes(nodes: Sequence[str], replace: Sequence[Replace]) -> list[str]:
    """Return the node of each slot after those replacements that name a node (pure).

    Raises:
        SchedulerError: a slot does not exist.
    """
    result = list(nodes)
    for item in replace:
        if item.slot >= len(result):
            raise SchedulerError(f"the job has no slot {item.slot}", "strange_answer", again=False)
        if item.to and result[item.slot] == item.from_:
            result[item.slot] = item.to
    return result


def safe_name(job: str, allowed: str, replaced: str, size_max: int) -> str:
    """Return a job's name in a restricted character set.

    A name that matches `allowed` is kept. Any other loses what `replaced` matches and gets a hash
    of the original, so that different jobs never share a name.
    """
    if len(job) <= size_max and re.fullmatch(allowed, job, re.ASCII):
        return job
    digest = hashlib.blake2s(job.encode("utf-8", "backslashreplace"), digest_size=4).hexdigest()
    name = re.sub(replaced, "-", job.lower())[: size_max - len(digest) - 1].strip(".-")
    return f"{name or 'job'}-{digest}"


def file_name(job: str) -> str:
    """Return a job's name as a file name that stays inside its folder.

    The limit of 200 characters leaves space for `.ranks.json` and a temporary name.
    """
    return safe_name(job, r"[A-Za-z0-9_-][A-Za-z0-9._-]*", r"[^a-z0-9._-]+", 200)


def write_map(folder: Path, ranks: RankMap, *, is_final: bool = True) -> Path:
    """Write the files and return the path of the rank map.

    Args:
        is_final: False if the scheduler has yet to replace some of its nodes.

    Raises:
        UnwritableError: the folder is not writable.
    """
    name = file_name(ranks.job)
    variables = ranks.common_environment().items()
    environment = "".join(f"{key}={shlex.quote(value)}\n" for key, value in variables)
    hosts = "".join(f"{node}\n" for node in ranks.nodes)
    path = folder / f"{name}.ranks.json"
    write_file(folder / f"{name}.env", environment.encode())
    write_file(folder / f"{name}.slots", hosts.encode())
    if is_final:
        write_file(folder / f"{name}.hosts", hosts.encode())
    else:  # some batch scripts use any host file that they find
        (folder / f"{name}.hosts").unlink(missing_ok=True)
    write_file(path, msgspec.json.format(msgspec.json.encode(ranks), indent=1) + b"\n")
    return path


def read_map(folder: Path, job: str) -> RankMap | None:
    """Return the rank map last written for a job; None if there is none.

    Raises:
        DamagedError: the file is not a rank map of this job.
        SchedulerError: the file cannot be read now.
    """
    path = folder / f"{file_name(job)}.ranks.json"
    try:
        ranks = msgspec.json.decode(path.read_bytes(), type=RankMap)
    except FileNotFoundError:
        return None
    except OSError as error:
        reason = f"{path}: the rank map cannot be read: {error.strerror}"
        raise SchedulerError(reason, "unreadable", again=True) from None
    except UNREADABLE as error:
        raise DamagedError(path, error) from None
    in_order = all(entry.slot == slot and entry.node for slot, entry in enumerate(ranks.ranks))
    if ranks.job != job or not ranks.ranks or not in_order:
        raise DamagedError(path, f"it is not a rank map of {job}")
    return ranks


def read_hosts(folder: Path, job: str) -> list[str]:
    """Return the node of each slot by the host file; empty if it cannot be read."""
    try:
        return (folder / f"{file_name(job)}.hosts").read_text(encoding="utf-8").split()
    except OSError, UnicodeDecodeError:
        return []


def is_consistent(slots: Sequence[str], nodes: Sequence[str], replace: Sequence[Replace]) -> bool:
    """Return whether `slots` can be the placement that an order refers to (pure).

    Args:
        nodes: of the job's attempt; empty if not known.
        replace: the order's replacements, carried out or not.
    """
    if not slots or (nodes and set(slots) != set(nodes)):
        return False
    return all(
        item.slot < len(slots) and slots[item.slot] in (item.from_, item.to) for item in replace
    )


def write_file(path: Path, content: bytes) -> None:
    """Write a file by temporary name, sync and rename; create its folder if needed.

    Raises:
        UnwritableError: the folder is not writable. An existing file is unchanged.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, content, durable=True)
    except OSError as error:
        reason = f"{error.filename or path}: cannot be written: {error.strerror}"
        raise UnwritableError(reason) from None
