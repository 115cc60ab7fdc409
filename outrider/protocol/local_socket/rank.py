"""The messages between a rank and its node's agent.

These are dataclasses because ranks have only the standard library. The agent decodes them with
msgspec, which checks their types, and then calls `check_bounds`.
"""

import json
import re
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, Final, NamedTuple, Self

#: Marks a field that is sent even if it has its empty default (None, "" or False).
_ALWAYS_SENT: Final = object()

_COUNT: Final = range(1 << 31)
_BYTES: Final = range(1 << 62)
_Count = Annotated[int, _COUNT]
_Bytes = Annotated[int, _BYTES]
_OptionalCount = Annotated[int | None, _COUNT]
#: The longest identifier that a scheduler may give to a submission of a job.
LAUNCH_CHARS_MAX: Final = 64
_Launch = Annotated[str, re.compile(rf"(?s).{{,{LAUNCH_CHARS_MAX}}}")]


@dataclass(frozen=True, kw_only=True)
class RankHello:
    """The first line of a rank. The agent replies with a `RankAnswer`.

    Attributes:
        copy_bytes: size of one copy of its state; 0: it asks for no copy area.
        saves: it writes snapshots, even if the agent keeps no copies for it.
        gpu: its index on the node, if known.
        gpu_uuid: of the GPU that it trains on; empty: unknown.
        launch: which submission of the job it belongs to; empty: unknown.
        owner: the fields of `outrider.signals.JobOwner` that are known.
        base: the job's attempt, where torchrun's agents count restarts for each node and `attempt`
            includes them, so that the ranks of a job disagree on it. None: `attempt` is the job's.
        snapshots: folder of all snapshots, as the rank sees it; empty: none.
        dump_prefix: of its flight recorder's dumps; empty: unknown.
        partner, second_partner: nodes that are to keep copies of its state as well.
        copies_key: with which a later attempt fetches these copies, here or from a partner.
        node_ranks: the job's ranks on this node, whose copies are admitted together.
        partner_nodes: how many nodes may send copies of the same size, which are admitted with it.
        restores: it wants the last attempt's copies before its own area is allocated.
    """

    hello: str = "rank"
    job: Annotated[str, re.compile(r"(?s).{1,100}")]
    slot: _Count
    rank: _Count
    attempt: _Count = 1
    world: _Count = 0
    pid: int = 0
    fence: _Bytes = 0
    copy_bytes: _Bytes = 0
    saves: bool = False
    gpu: _OptionalCount = None
    gpu_uuid: Annotated[str, re.compile(r"(?s).{,80}")] = ""
    launch: _Launch = ""
    owner: dict[str, Any] | None = None
    base: _OptionalCount = None
    snapshots: str = ""
    dump_prefix: str = ""
    partner: str = ""
    second_partner: str = ""
    copies_key: Annotated[str, re.compile(r"[0-9a-f]{,32}")] = ""
    node_ranks: _OptionalCount = None
    partner_nodes: _OptionalCount = None
    restores: bool = False


@dataclass(frozen=True, kw_only=True)
class StackHello:
    """The first line of a rank's second connection, on which it then sends only stacks.

    A rank that has attached leaves all fields out, because the agent knows its process.
    `hang_seconds`: the limit that its owner has set; 0: off.
    """

    hello: str = "stack"
    job: str = ""
    launch: _Launch = ""
    attempt: _OptionalCount = None
    rank: _OptionalCount = None
    hang_seconds: _OptionalCount = None


@dataclass(frozen=True, kw_only=True)
class StackRequest:
    """The agent's request for one stack."""

    stack: bool = True


@dataclass(frozen=True, kw_only=True)
class RankEvent:
    """A signal that a rank sends about itself, under the key `event`. It is not answered."""

    kind: str
    value: Annotated[float | int | str | None, _ALWAYS_SENT] = None
    data: dict[str, Any] = field(default_factory=dict)
    text: str | None = None


class RerunOrder(NamedTuple):
    """An order to roll back to before step `first`; see `outrider.protocol.wire.RerunPlan`."""

    fence: int
    first: int
    last: int
    earliest: int
    skips: bool


@dataclass(frozen=True, kw_only=True)
class Rejection:
    """The agent's reply to a line of a rank or a launcher that it does not accept."""

    ok: Annotated[bool, _ALWAYS_SENT] = False
    error: str = "the agent refused"

    @classmethod
    def of_user(cls, uid: int) -> Rejection:
        """Return the reply to a user who may not connect."""
        return cls(error=f"user {uid} is not in [agent] users: ask the cluster's administrator")


@dataclass(frozen=True, kw_only=True)
class RankAnswer:
    """The agent's reply to a `RankHello`. It comes with the descriptors of the three files.

    Attributes:
        node: name of the agent's node.
        progress, copy: paths of the progress page and the copy area.
        previous: path of the copy area of this slot's last attempt; empty: there is none.
        gone: why the agent has no copies of the last attempt any more (`area.WhyGone`).
        rack, copies_at, partners: of the node, see `outrider.snapshots.replicas.RankInfo`.
        serves: the agent may have copies of this job for other nodes to fetch.
        stacks: the agent accepts a `StackHello`.
        node_files: always true. Without it, an SDK of 0.5.0 writes no node files.
        figures: the site allows reruns of this job, and needs the metrics of anomalous steps.
        replay: the site's order for this attempt.
        reserving: the copy area is still being allocated, and a second reply follows.
    """

    ok: bool = True
    node: str = ""
    progress: str = ""
    copy: str = ""
    previous: Annotated[str, _ALWAYS_SENT] = ""
    gone: str = ""
    rack: Annotated[str, _ALWAYS_SENT] = ""
    copies_at: Annotated[str, _ALWAYS_SENT] = ""
    partners: int = 1
    serves: bool = True
    stacks: bool = False
    node_files: bool = False
    figures: bool = False
    replay: RerunOrder | None = None
    reserving: bool = False

    @classmethod
    def decode(cls, line: bytes) -> Self | Rejection:
        """Read the agent's reply. Raises KeyError, TypeError or ValueError."""
        answer = dict(json.loads(line))
        if not answer.get("ok"):
            return Rejection(error=str(answer.get("error", Rejection.error)))
        values: dict[str, Any] = {
            name: type(default)(answer[name])
            for name, default in vars(cls()).items()
            if default is not None and answer.get(name) is not None
        }
        if order := answer.get("replay"):
            numbers = (int(order[name]) for name in ("fence", "first", "last", "earliest"))
            values["replay"] = RerunOrder._make([*numbers, bool(order.get("skips"))])
        return cls(**values)


Message = RankHello | StackHello | StackRequest | RankEvent | Rejection | RankAnswer


def sent_fields(message: Message) -> dict[str, Any]:
    """Return a message as a JSON object, without the fields that have their empty default."""
    sent = {}
    for entry in fields(message):
        value = getattr(message, entry.name)
        is_empty = value is None or value is False or value == ""
        if is_empty and value == entry.default and _ALWAYS_SENT not in _annotations(entry.type):
            continue
        sent[entry.name] = value._asdict() if isinstance(value, RerunOrder) else value
    return sent


def encode(message: Message) -> bytes:
    """Return the line of a message."""
    body = sent_fields(message)
    return json.dumps({"event": body} if isinstance(message, RankEvent) else body).encode() + b"\n"


def check_bounds(hello: RankHello | StackHello) -> None:
    """Raise ValueError if a field is outside the range or the pattern that its type names."""
    for entry in fields(hello):
        if (value := getattr(hello, entry.name)) is None:
            continue
        for bound in _annotations(entry.type):
            if isinstance(bound, range) and value not in bound:
                raise ValueError(f"`{entry.name}` must be between 0 and {bound[-1]}")
            if isinstance(bound, re.Pattern) and not bound.fullmatch(value):
                raise ValueError(f"`{entry.name}` must match {bound.pattern}")


def _annotations(kind: object) -> tuple[object, ...]:
    return getattr(kind, "__metadata__", ())
