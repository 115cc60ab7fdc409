"""Formats between agents and witnesses: signed heartbeats, probes and orders.

A heartbeat is one UDP datagram: a MessagePack array, followed by 16 bytes of keyed BLAKE2s (about
60 bytes). An order is one JSON object in the answer to an agent's long poll. This module does no
I/O; it needs msgspec (extra `cli`).
"""

from collections.abc import Callable, Iterable
from hashlib import blake2s
from hmac import compare_digest
from typing import Annotated, Final, Literal

import msgspec

from outrider.base.system.nesting import (
    TooDeepError,
)

#: First element of every heartbeat; another number is another format and is refused.
HEARTBEAT_VERSION: Final = 1
#: First byte of a heartbeat with a generation: a MessagePack array of eight elements.
_WITH_GENERATION: Final = 0x98
#: Bytes of the tag behind a heartbeat: 128 bits, so the chance of a forged one is 2**-128 a try.
TAG_BYTES: Final = 16
#: A longer datagram is never a heartbeat: name and boot id take up to 128 bytes each, the numbers
#: less than 40.
HEARTBEAT_BYTES_MAX: Final = 512
#: `lag_s` of the last heartbeat of an agent that is being stopped.
STOPPING_LAG: Final = -1.0
#: Before a heartbeat, makes it a trial: a witness verifies it, but takes it for no sign of life.
TRIAL_PREFIX: Final = b"trial:"
TRIAL_ACCEPTED: Final = "accepted"


PROBE_QUESTION: Final = b"OUTRIDER?"
PROBE_ANSWER: Final = b"OUTRIDER!"
NONCE_BYTES: Final = 16

#: HTTP header of a signal batch: the agent's monotonic clock when it was sent, so a signal's age is
#: `sent - t`.
SENT_HEADER: Final = "Outrider-Sent"
#: HTTP header of every request of an agent: the name of its node.
NODE_HEADER: Final = "Outrider-Node"
#: HTTP header of a signal batch: the boot id that the clock of `SENT_HEADER` belongs to.
BOOT_HEADER: Final = "Outrider-Boot"
#: Format of signals and orders. 2 adds what large jobs need: ranges of ranks in orders, and one
#: signal for the steps of a node's ranks. Peers of 0.5.0 use it only if the other side names it.
FORMAT: Final = 2
#: HTTP header of a witness's acknowledgement: the format that it reads.
FORMAT_HEADER: Final = "Outrider-Format"
#: Errors that decoding untrusted bytes may raise. msgspec skips an unknown field whatever it holds,
#: and raises RecursionError if that exhausts the stack.
UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, TooDeepError, RecursionError)


class WireError(ValueError):
    """An invalid datagram. `reason` has few values, so it can be a metric's label."""

    def __init__(self, reason: Literal["size", "signature", "format", "version"]) -> None:
        super().__init__(reason)
        self.reason = reason


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A sign of life of an agent. Heartbeats are ordered by (boot, start, seq).

    Attributes:
        version: HEARTBEAT_VERSION.
        start: grows by one with each start of the agent on this node.
        seq: counts from 1 within a start.
        sent_s: the agent's monotonic clock.
        lag_s: how late this heartbeat is against its own schedule (>= 0), or `STOPPING_LAG`.
        generation: of the node's own credential, which signs it; 0: the nodes' shared key does.
    """

    version: int
    node: str
    boot: str
    start: int
    seq: int
    sent_s: float
    lag_s: float
    generation: int = 0


_Rank = Annotated[int, msgspec.Meta(ge=0, le=1 << 20)]
OrderName = Literal[
    "probe", "copy", "publish", "drop", "stop", "restart", "hold", "release", "unknown"
]


class Placement(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What launchers and schedulers need of the site's decision on a restart.

    Launchers keep it, and use it for the restarts that they decide on while no order comes.

    Attributes:
        moves: node whose ranks move -> the spare that takes them.
        avoided: nodes of the allocation that are not quarantined, but on which no rank may start.
        suspects: those that were first to fail too often; they are the last choice.
        failures: of the job in a row, without progress between them.
        graceful: its last step may not be saved yet, so its ranks get the time for that.
        attempt_fence: under which the attempt to end was started; 0: unknown. Pods that are all
            started again count their attempts from an earlier number, under a higher fence.
        unwanted: those of `suspects` that have not failed first: they are drained, maintained, or
            broken and still in service. Also those of `avoided` that an operator has the ranks
            leave: once they have left, such a node is the last choice.
        in_allocation: whether the launchers carry the order out; None: the order does not say.
        shrinks: no node is to be had, so the job continues with fewer at once.
        has_launchers: they outlive the nodes that the job leaves, and take in new ones. So a
            scheduler that can replace single nodes need not end the others.
        can_stay: the job can go on without a new node: it still trains, leaves only suspects, or
            may shrink. That is better than to give up its nodes and wait.
    """

    moves: dict[str, str] = {}
    avoided: tuple[str, ...] = ()
    suspects: tuple[str, ...] = ()
    failures: int = 0
    graceful: bool = False
    attempt_fence: int = 0
    unwanted: tuple[str, ...] = ()
    in_allocation: bool | None = None
    shrinks: bool = False
    has_launchers: bool = False
    can_stay: bool = False


class RerunPlan(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Steps that a job's next attempt runs again or `skips`, from a state before them.

    Attributes:
        first, last: the steps that went wrong.
        earliest: the job does not roll back to an older snapshot than that of this step.
        node: whose slots move to a spare; None: no node is suspected.
    """

    first: int
    last: int
    earliest: int
    node: str | None = None
    skips: bool = False


class Order(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request from a witness to one node's agent.

    Attributes:
        number: the witness's running number, which never decreases, not even over its restart. The
            agent asks for those after the last it saw.
        id: identity of the order, the same at every witness that sends it. The agent executes each
            once.
        job: None: all jobs.
        ranks: empty: all ranks of `job` on the node.
        rank_ranges: in place of `ranks`, the first rank and the end of each run of them.
        attempt: None: any. `drop` with an attempt: no later one may resume from its copies.
        fence: the cluster's fencing number; 0: none. An agent drops an order whose fence is below
            the highest that it has seen for that job.
        without: nodes that must not take part in the job's next attempt (`restart`).
        placement: the rest of the decision, for launchers (`restart`).
        deadline_s: of `hold`, how long the launchers do not restart the attempt by themselves.
        resume: the rule of the snapshot that the next attempt resumes from (`restart`).
        stalled: take the ranks' stacks and flight records in place of a copy (`copy`).
        replay: what the job's later attempts do (`drop`).
        launch: the job's id; None: any job of that name.
        user, tenant: whose job it is (`JobUser`); both None: anybody's.
        broken: whether this node is broken, for its launchers (in a `hold` of no job).
    """

    number: int
    id: str
    order: OrderName
    node: str | None = None
    address: str | None = None
    port: int | None = None
    closed_port: int | None = None
    job: str | None = None
    ranks: tuple[int, ...] = ()
    attempt: int | None = None
    step: int | None = None
    fence: int = 0
    incident: str | None = None
    deadline_s: float | None = None
    reason: str | None = None
    without: tuple[str, ...] = ()
    resume: str | None = None
    stalled: bool = False
    rank_ranges: tuple[tuple[_Rank, _Rank], ...] = ()
    replay: RerunPlan | None = None
    launch: str | None = None
    user: int | None = None
    tenant: int | str | None = None
    placement: Placement | None = None
    broken: bool | None = None

    def with_listed_ranks(self) -> Order:
        """Return the order with `ranks` in place of `rank_ranges`."""
        if not self.rank_ranges:
            return self
        ranks = tuple(rank for first, end in self.rank_ranges for rank in range(first, end))
        return msgspec.structs.replace(self, ranks=ranks, rank_ranges=())


def rank_ranges(ranks: Iterable[int]) -> tuple[tuple[int, int], ...]:
    """Return the first rank and the end of each run of consecutive ranks."""
    ranges: list[tuple[int, int]] = []
    for rank in ranks:
        first = ranges.pop()[0] if ranges and ranges[-1][1] == rank else rank
        ranges.append((first, rank + 1))
    return tuple(ranges)


_heartbeat_encoder = msgspec.msgpack.Encoder()
_heartbeat_decoder = msgspec.msgpack.Decoder(Heartbeat)
_order_encoder = msgspec.json.Encoder()
_order_decoder = msgspec.json.Decoder(list[Order])


def pack_heartbeat(beat: Heartbeat, keys: tuple[bytes, ...]) -> bytes:
    """Return a datagram, signed with the first of `keys` (16 to 32 bytes each)."""
    body = _heartbeat_encoder.encode(beat)
    return body + blake2s(body, key=keys[0], digest_size=TAG_BYTES).digest()


def unpack_heartbeat(
    datagram: bytes,
    keys: tuple[bytes, ...],
    node_keys: Callable[[str, int], tuple[bytes, ...]] | None = None,
) -> Heartbeat:
    """Verify and decode a datagram.

    Args:
        keys: shared by all nodes. Any may have signed it, so that keys can be rotated.
        node_keys: returns the keys of a node's credential of one generation; None: nodes have no
            credentials of their own.

    Raises:
        WireError: wrong size, signature, format or version.
    """
    if not TAG_BYTES < len(datagram) <= HEARTBEAT_BYTES_MAX:
        raise WireError("size")
    body = datagram[:-TAG_BYTES]
    tag = datagram[-TAG_BYTES:]
    if node_keys is not None and body[0] == _WITH_GENERATION:
        beat = _decode_heartbeat(body)  # identifies whose key it is
        _verify(body, tag, node_keys(beat.node, beat.generation))
        return beat
    _verify(body, tag, keys)
    return _decode_heartbeat(body)


def trial_id(datagram: bytes) -> str:
    """Return the id by which a witness is asked for the outcome of a trial heartbeat."""
    return blake2s(datagram, digest_size=16).hexdigest()


def _verify(body: bytes, tag: bytes, keys: tuple[bytes, ...]) -> None:
    for key in keys:
        if compare_digest(blake2s(body, key=key, digest_size=TAG_BYTES).digest(), tag):
            return
    raise WireError("signature")


def _decode_heartbeat(body: bytes) -> Heartbeat:
    try:
        beat = _heartbeat_decoder.decode(body)
    except UNREADABLE:
        raise WireError("format") from None
    if beat.version != HEARTBEAT_VERSION:
        raise WireError("version")
    return beat


def probe_question(nonce: bytes) -> bytes:
    """Return the datagram that probes an agent; `nonce` has NONCE_BYTES."""
    return PROBE_QUESTION + nonce


def probe_answer(datagram: bytes) -> bytes | None:
    """Return the answer to a probe, or None if `datagram` is not one.

    It is as long as the question, so agents cannot be used to amplify traffic.
    """
    if len(datagram) != len(PROBE_QUESTION) + NONCE_BYTES or not datagram.startswith(
        PROBE_QUESTION
    ):
        return None
    return PROBE_ANSWER + datagram[len(PROBE_QUESTION) :]


def encode_orders(orders: list[Order]) -> bytes:
    """Return the body of an answer to `GET /v1/orders`."""
    return _order_encoder.encode(orders)


def decode_orders(body: bytes) -> list[Order]:
    """Decode what `encode_orders` returned.

    Unknown fields are ignored, and an order that cannot be read is returned as `unknown`, with its
    number: an older agent may talk to a newer witness.

    Raises:
        msgspec.MsgspecError: the body is not a list of orders.
    """
    try:
        return _order_decoder.decode(body)
    except msgspec.ValidationError:
        return [_decode_order(raw) for raw in msgspec.json.decode(body, type=list[msgspec.Raw])]


class _Numbered(msgspec.Struct):
    number: int
    id: str


def _decode_order(text: msgspec.Raw) -> Order:
    try:
        return msgspec.json.decode(text, type=Order)
    except msgspec.ValidationError:
        known = msgspec.json.decode(text, type=_Numbered)
        return Order(number=known.number, id=known.id, order="unknown")


def signal_id(node: str, boot: str, start: int, number: int) -> str:
    """Return a signal's identity, for deduplication.

    `number` keeps growing over restarts of the agent.
    """
    return f"{node}/{boot}/{start}/{number}"


def signal_number(identity: str | None) -> int | None:
    """Return the number in an identity made by `signal_id`, or None if there is none."""
    tail = (identity or "").rpartition("/")[2]
    return int(tail) if tail.isdecimal() else None


def encode_acknowledgement(last: str | None) -> bytes:
    """Return the body of an answer to `POST /v1/signals`.

    `last` is the identity of the last signal that the witness has stored.
    """
    return msgspec.json.encode({"last": last})


def decode_acknowledgement(body: bytes) -> str | None:
    """Decode what `encode_acknowledgement` returned.

    Raises:
        msgspec.MsgspecError: the body is not an acknowledgement.
    """
    last: str | None = msgspec.json.decode(body, type=dict[str, str | None]).get("last")
    return last
