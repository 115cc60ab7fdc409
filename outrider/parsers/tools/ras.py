"""Answers of NCCL RAS (`ncclras`, or a connection to port 28028), as text or JSON.

Source: NCCL 2.24 to 2.31 (ras/client_support.cc) and its documentation. RAS counts *launched*
operations, so healthy ranks may differ for a moment: only the same lag in two polls is evidence. A
rank below the count that most ranks reached lags; one above it does not.
"""

import re
from dataclasses import dataclass, field
from typing import Any, Final

from outrider.base.json_types import JsonObject
from outrider.base.system.nesting import load_json_at

RANKS_MAX: Final = 200_000
LINE_CHARS_MAX: Final = 1000

#: Address of the host, and pid.
Process = tuple[str | None, int | None]


@dataclass(slots=True)
class RasRank:
    """A rank or process that RAS names.

    `count` is the number of operations that it launched, None if the line does not say.
    `rank` is within a communicator of `size` ranks. `gpu` is CUDA's index, `nvml_gpu` the node's.
    """

    line: int
    text: str
    rank: int | None = None
    node: str | None = None
    pid: int | None = None
    gpu: int | None = None
    count: int | None = None
    size: int | None = None
    nvml_gpu: int | None = None

    @property
    def process(self) -> Process:
        """What identifies it in all communicators."""
        return self.node, self.pid


@dataclass(slots=True)
class RasPoll:
    """One answer of RAS.

    `lagging`, `front` (the count that most ranks reached) and `operation` have an entry for each
    communicator and operation. `dead`, `missing` and `failed` are the ranks or processes that RAS
    names as such. Only JSON names the other processes: `members` has all of each communicator,
    `pids` those that answered, and `ahead` those that wait for one that lags.
    """

    line: int
    lagging: dict[str, list[RasRank]] = field(default_factory=dict)
    front: dict[str, int] = field(default_factory=dict)
    operation: dict[str, str] = field(default_factory=dict)
    dead: list[RasRank] = field(default_factory=list)
    missing: list[RasRank] = field(default_factory=list)
    failed: list[RasRank] = field(default_factory=list)
    ranks: int = 0
    #: The operations that all ranks have launched together; only JSON has them.
    launched: int = 0
    members: list[RasRank] = field(default_factory=list)
    pids: set[int] = field(default_factory=set)
    ahead: set[Process] = field(default_factory=set)
    #: Group of communicators, as the text numbers it -> ranks in each.
    sizes: dict[str, int] = field(default_factory=dict)

    def job_ranks(self, world: int) -> dict[Process, int]:
        """Return the ranks in a job of `world` ranks: those in a communicator of all."""
        named = (self.members, self.missing, self.dead, *self.lagging.values())
        return {
            ras_rank.process: ras_rank.rank
            for some in named
            for ras_rank in some
            if ras_rank.size == world and ras_rank.rank is not None and ras_rank.node is not None
        }


_COMMUNICATOR: Final = re.compile(
    r"#(?P<id>\d{1,6}-\d{1,6}) \((?P<hash>[0-9a-f]{4,20})\) (?P<words>[A-Z, ]{2,60})"
)
_WHO: Final = re.compile(
    r"\s*(?:Rank (?P<rank>\d{1,7})(?: has (?:launched up to operation (?P<count>\d{1,18})"
    r"|not launched any operations?))?(?P<error>[^-]{0,120}?) ?--? )?"
    r"(?:(?:GPU (?P<gpu>\d{1,3})(?: \(NVML (?P<nvml>\d{1,3})\))? managed by process|[Pp]rocess) "
    r"(?P<pid>\d{1,9}) on node (?P<node>[\w.:-]{1,120})(?: managing GPUs? (?P<gpu2>\d{1,3}))?"
    r"|(?P<nowhere>\[process information not found\]))"
)
_RANK_GROUP: Final = re.compile(
    r"\s*(?P<ranks>\d{1,7}) ranks? have (?:launched up to operation (?P<count>\d{1,18})"
    r"|not launched any)"
)
#: A row of the table of communicators: group, communicators, nodes, ranks per node, ranks in each.
_GROUP_ROW: Final = re.compile(
    r"\s*(?P<group>\d{1,6})\s+\d{1,7}\s+\d{1,7}\s+[\d-]{1,9}\s+(?P<size>\d{1,7})\s+\d{1,9}\s+[A-Z]"
)
_OPERATION: Final = re.compile(r"\s*Communicator ranks have different (\w{1,40}) operation counts")
_STATUS: Final = re.compile(
    r"\s*Communicator ranks have different status|\s*\d{1,7} ranks have status "
)
#: ncclResult_t values that are not errors: success, and an operation in progress (non-blocking
#: communicators).
_NO_ERRORS: Final = (0, 7)
_HEADINGS: Final = ("DEAD", "INCOMPLETE", "TIMEOUT", "MISMATCH")


def is_ras(head: str) -> bool:
    """Return whether a text is an answer of RAS."""
    return (
        ("Job summary" in head and "Communicators..." in head)
        or '"communicators_count"' in head
        or bool(_COMMUNICATOR.search(head) and "operation" in head)
    )


def parse_ras(text: str) -> list[RasPoll]:
    """Return all answers in a text, in order; JSON answers may follow each other."""
    start = text.lstrip()[:1]
    if start in ("{", "["):
        return _parse_json(text)
    polls: list[RasPoll] = []
    section = ""
    communicator = "0-0"
    group_count: int | None = None
    for number, whole in enumerate(text.splitlines(), 1):
        line = whole[:LINE_CHARS_MAX]
        heading = line.strip()
        if line.startswith("NCCL version") or (
            line.startswith("Job summary") and (not polls or polls[-1].line < number - 4)
        ):
            polls.append(RasPoll(number))
            section = ""
        if not polls:
            polls.append(RasPoll(number))
        poll = polls[-1]
        if match := _COMMUNICATOR.match(heading):
            communicator = f"{match['id']} {match['hash']}"
            group_count = None
            section = next((word for word in _HEADINGS if word in match["words"]), "ERROR")
        elif not section and (match := _GROUP_ROW.match(line)):
            poll.sizes[match["group"]] = int(match["size"])
        elif heading in ("Errors", "Warnings"):
            section = ""
        elif heading in _HEADINGS:
            section = heading
            communicator = "job"
        elif section in ("MISMATCH", "STATUS") and (match := _OPERATION.match(line)):
            section = "MISMATCH"
            communicator = f"{' '.join(communicator.split()[:2])} {match[1]}"
            group_count = None
            poll.operation[communicator] = match[1]
        elif section == "MISMATCH" and _STATUS.match(line):
            section = "STATUS"  # ranks that start or finish do not lag; operation counts may follow
        elif section == "MISMATCH" and (match := _RANK_GROUP.match(line)):
            group_count = int(match["count"] or 0)
            if communicator not in poll.front:  # RAS lists the group with the most ranks first
                poll.front[communicator] = group_count
                poll.lagging.setdefault(communicator, [])
            poll.ranks = max(poll.ranks, int(match["ranks"]))
        else:
            _add_rank(poll, section, communicator, line, number, group_count)
    return polls


def _add_rank(
    poll: RasPoll, section: str, communicator: str, line: str, number: int, group_count: int | None
) -> None:
    """Add the rank or process that a line names to `poll`.

    `group_count`: operations launched by the group of ranks that is being listed.
    """
    if match := _WHO.match(line):
        count = group_count
        if match["count"]:
            count = _int(match["count"])
        elif "not launched any" in line:
            count = 0
        who = RasRank(
            number,
            line.strip(),
            _int(match["rank"]),
            match["node"],
            _int(match["pid"]),
            _int(match["gpu"] or match["gpu2"]),
            count if section == "MISMATCH" else None,
            poll.sizes.get(communicator.partition("-")[0]),
            _int(match["nvml"] or match["gpu"]),
        )
        kinds = {"DEAD": poll.dead, "INCOMPLETE": poll.missing, "ERROR": poll.failed}
        if section == "MISMATCH":
            front = poll.front.get(communicator)
            if (
                count is not None
                and (front is None or count < front)
                and len(poll.lagging.get(communicator, ())) < RANKS_MAX
            ):
                poll.lagging.setdefault(communicator, []).append(who)
        elif section in kinds and len(kinds[section]) < RANKS_MAX:
            kinds[section].append(who)
    elif section == "INCOMPLETE" and (
        match := re.match(r"\s*The missing ranks?: ([\d, -]{1,2000})", line)
    ):
        poll.missing += [
            RasRank(number, line.strip(), rank=int(rank))
            for rank in re.findall(r"\d{1,7}", match[1])
        ]


def _parse_json(text: str) -> list[RasPoll]:
    polls = []
    at = 0
    while at < len(text):
        while at < len(text) and text[at] in " \t\r\n,[]":
            at += 1
        if at >= len(text):
            break
        try:
            raw, end = load_json_at(text, at)
        except ValueError:
            break
        if isinstance(raw, dict):
            polls.append(_make_poll(raw, text.count("\n", 0, at) + 1))
        at = end
    return polls


def _make_poll(raw: JsonObject, line: int) -> RasPoll:
    poll = RasPoll(line)
    for index, communicator in enumerate(_list(raw.get("communicators"))):
        if not isinstance(communicator, dict):
            continue
        name = f"{index} {communicator.get('hash', '')}"
        ranks = [rank for rank in _list(communicator.get("ranks")) if isinstance(rank, dict)]
        ranks = ranks[:RANKS_MAX]
        poll.ranks = max(poll.ranks, len(ranks))
        _add_lagging(poll, name, ranks, line)
        lost = [item for item in _list(communicator.get("missing_ranks")) if isinstance(item, dict)]
        size = _int(communicator.get("size"))
        poll.members += [_json_rank(rank, line, "", size=size) for rank in ranks + lost]
        poll.pids.update(pid for rank in ranks if (pid := _int(rank.get("pid"))) is not None)
        for rank in ranks:
            status = _table(rank.get("status"))
            for key in ("init_state", "async_error"):
                error = _int(status.get(key))
                if error is not None and error not in _NO_ERRORS:
                    poll.failed.append(_json_rank(rank, line, f"{key.replace('_', ' ')} {error}"))
                    break
        for rank in lost:
            status = _table(rank.get("status"))
            if status.get("considered_dead"):
                poll.dead.append(_json_rank(rank, line, "considered dead"))
            elif not status or status.get("unresponsive", True):
                # A process that answers but is not a member (any more) is not missing.
                poll.missing.append(_json_rank(rank, line, "missing"))
    return poll


def _add_lagging(poll: RasPoll, name: str, ranks: list[JsonObject], line: int) -> None:
    """Add the ranks of a communicator that launched fewer operations than most."""
    launched = [(_table(rank.get("collective_counts")), rank) for rank in ranks]
    for operation in sorted({key for counts, _ in launched for key in counts}):
        counts = [(_int(by_operation.get(operation)) or 0, rank) for by_operation, rank in launched]
        poll.launched += sum(count for count, _ in counts)
        front = max(count for count, _ in counts)
        behind = [(count, rank) for count, rank in counts if count < front]
        if behind:
            poll.ahead.update(
                _json_rank(rank, line, "").process for n, rank in counts if n == front
            )
        if behind and len(behind) * 2 <= len(counts):
            key = f"{name} {operation}"
            poll.front[key] = front
            poll.operation[key] = operation
            poll.lagging[key] = [
                _json_rank(rank, line, f"launched {count} of {front} {operation}", count)
                for count, rank in behind
            ]


def _json_rank(
    raw: JsonObject, line: int, text: str, count: int | None = None, size: int | None = None
) -> RasRank:
    host = raw.get("host")
    return RasRank(
        line,
        text,
        _int(raw.get("rank")),
        host if isinstance(host, str) else None,
        _int(raw.get("pid")),
        _int(raw.get("cuda_dev")),
        count,
        size,
        _int(raw.get("nvml_dev")),
    )


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


def _table(value: Any) -> JsonObject:
    return value if isinstance(value, dict) else {}


def _int(value: Any) -> int | None:
    if isinstance(value, bool) or value is None:
        return None
    return (
        int(value)
        if isinstance(value, int) or (isinstance(value, str) and re.fullmatch(r"\d{1,18}", value))
        else None
    )
