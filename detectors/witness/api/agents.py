"""Routes for agents: `POST /v1/signals` and `GET /v1/orders`."""

import asyncio
from base64 import b64encode
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
from aiohttp import web

from detectors.witness.api.batch_scheduler import BatchScheduler, has_fault
from detectors.witness.api.server import HttpRoutes, Refusal, Role, answer, number
from detectors.witness.intake.job_descriptions import BatchDecoder
from detectors.witness.intake.node_rights import NodeRights
from detectors.witness.intake.routine_queue import RoutineQueue, may_wait
from detectors.witness.order_board import OrderBoard
from outrider.base.system.clock import Clock
from outrider.base.token_bucket import TokenBucket
from outrider.protocol import restart_summaries, step_summaries
from outrider.protocol.credentials import NAME_MAX
from outrider.protocol.wire import (
    BOOT_HEADER,
    FORMAT,
    FORMAT_HEADER,
    NODE_HEADER,
    SENT_HEADER,
    UNREADABLE,
    encode_acknowledgement,
    signal_number,
)
from outrider.signals import NUMBER, Signal

#: Longest long poll, seconds: below the idle limits of common proxies.
WAIT_MAX = 60.0
#: One node may send this part of the signals that a witness takes, but at least so many a second.
RATE_SHARES = 25
RATE_OF_NODE_MIN = 500.0
#: A node's batch counts as at least one signal for so many bytes; a usual signal has about 200.
SIGNAL_BYTES = 1024
#: Boots of a node with its own credential whose last signal is remembered.
BOOTS_MAX = 4
ACKNOWLEDGEMENT_HEADERS = {"Content-Type": "application/json", FORMAT_HEADER: str(FORMAT)}
#: Kind of a summary -> what checks it, and what returns its single signals.
_CHECK = {
    step_summaries.STEPS: step_summaries.check,
    restart_summaries.RANKS: restart_summaries.check,
}
#: Kind of a summary -> what returns the signals of its ranks.
EXPAND = {
    step_summaries.STEPS: step_summaries.expand,
    restart_summaries.RANKS: restart_summaries.expand,
}


class SignalIntake:
    """Decodes batches of signals, drops repeated ones, and converts times to this witness's clock.

    An agent numbers its signals in order, so the last number of each sender shows what is new.

    Args:
        senders_max: senders (node and boot) remembered that share a token. Signals of one that was
            forgotten may be taken twice, which the core tolerates.

    Attributes:
        counts: number of signals `taken` and `duplicate`.
    """

    def __init__(self, senders_max: int) -> None:
        #: Credential -> sender -> its last number.
        self._last: dict[str | None, OrderedDict[str, int]] = defaultdict(OrderedDict)
        self._senders_max = senders_max
        self._decoder = BatchDecoder()
        self.counts: Counter[str] = Counter()

    def decode(
        self,
        body: bytes,
        now: float,
        sent: float | None,
        boot: str | None,
        credential: str | None = None,
    ) -> tuple[list[Signal], str | None]:
        """Return the new signals in a batch, and the id of its last signal.

        Args:
            now: this witness's clock, seconds.
            sent: the sender's clock when it sent the batch, seconds; None: unknown.
            boot: the boot of the sender's machine to which `sent` belongs.
            credential: node whose own credential the sender has. Its numbers count apart, so that
                it cannot make signals of other nodes look repeated.

        Raises:
            msgspec.MsgspecError: the body is not a batch of signals.
        """
        fresh = []
        last = None
        signals = self._decoder.decode(body)
        for signal in signals:  # first, because a refusal must leave no trace
            if check := _CHECK.get(signal.kind):
                check(signal)
        for signal in signals:
            last = signal.id or last
            name = (signal.id or "").rsplit("/", 3)  # node, boot, start, number
            if len(name) == 4 and self._is_duplicate(name, credential):
                self.counts["duplicate"] += 1
                continue
            is_same_boot = boot is None or len(name) != 4 or name[1] == boot
            if signal.kind == restart_summaries.RANKS:
                fresh += _ranks_on_our_clock(signal, now, sent, is_same_boot)
            else:
                fresh.append(_on_our_clock(signal, now, sent, is_same_boot))
        self.counts["taken"] += len(fresh)
        return fresh, last

    def _is_duplicate(self, name: list[str], credential: str | None) -> bool:
        index = signal_number(name[3])
        if index is None:
            return False
        # Without the start: the numbers grow over restarts of the agent.
        sender, last = f"{name[0]}/{name[1]}", self._last[credential]
        known = last.get(sender)
        if known is not None and index <= known:
            return True
        last[sender] = index
        last.move_to_end(sender)
        if len(last) > (self._senders_max if credential is None else BOOTS_MAX):
            last.popitem(last=False)
        return False


def _age(made: float, now: float, sent: float | None, is_same_boot: bool) -> float:
    """Return the age of a signal, seconds. `made` and `sent` are on the sender's clock.

    The age of a signal from before the sender's last boot is unknown: it counts as made at time 0.
    """
    if sent is None:
        return 0.0
    return max(0.0, sent - made) if is_same_boot else now


def _ranks_on_our_clock(
    summary: Signal, now: float, sent: float | None, is_same_boot: bool
) -> list[Signal]:
    """Convert a summary's times to our clock. Expand it if its signals have `observed_s`."""
    table = summary.data
    if "observed_s" in table["same"] or "observed_s" in table["each"]:
        singles = restart_summaries.expand(summary)
        return [_on_our_clock(signal, now, sent, is_same_boot) for signal in singles]
    observed = [now - _age(made, now, sent, is_same_boot) for made in table["times"]]
    return [restart_summaries.on_other_clock(summary, now, observed)]


def _on_our_clock(signal: Signal, now: float, sent: float | None, is_same_boot: bool) -> Signal:
    """Set `t` to the arrival, and `data.observed_s` to when the signal was made, on our clock."""
    if sent is None:
        return msgspec.structs.replace(signal, t=now)
    age = _age(signal.t, now, sent, is_same_boot)
    earlier = signal.data.get("observed_s")
    if isinstance(earlier, NUMBER) and not isinstance(earlier, bool):
        age = max(age, sent - earlier) if age < now else now
    return msgspec.structs.replace(signal, t=now, data={**signal.data, "observed_s": now - age})


class NodeRates:
    """Limits each node with a credential of its own, so that none uses up the rate of all."""

    def __init__(self, rate_max: int) -> None:
        self.rate = max(RATE_OF_NODE_MIN, rate_max / RATE_SHARES)
        self._limits: dict[str, TokenBucket] = {}

    def allows(self, node: str, count: int, now: float) -> bool:
        """Return whether a node may send `count` more signals at `now`, seconds."""
        limit = self._limits.get(node)
        if limit is None:  # there are no more than credentials were issued for
            limit = self._limits[node] = TokenBucket(burst=self.rate, refill=self.rate, now=now)
        return limit.take_on_credit(count, now)


def _batch_length(body: bytes) -> int:
    """Return the length that a MessagePack array declares; 1 for anything else."""
    match body[:1]:
        case b"\xdc":
            return int.from_bytes(body[1:3])
        case b"\xdd":
            return int.from_bytes(body[1:5])
        case first:
            return first[0] & 0x0F if b"\x90" < first <= b"\x9f" else 1


def pass_on(
    sink: Callable[[Signal], None], rights: NodeRights | None, sender: str | None, signal: Signal
) -> None:
    """Give `sink` what an agent may report with a signal; of a summary, that of each rank."""
    expand = EXPAND.get(signal.kind)
    for single in expand(signal) if expand else (signal,):
        for admitted in rights.admit(sender, single, signal.t) if rights else (single,):
            sink(admitted)


#: Gets the acknowledgement of a batch, or why there is none.
Reply = Callable[[bytes | Exception], None]
#: Gets a node, and calls back once signals are durable, with whether those of the node are.
WhenStored = Callable[[str | None, Callable[[bool], None]], None]


class SignalBatch(msgspec.Struct, gc=False):
    """A request with signals.

    Attributes:
        sender: the node whose own credential the request has.
        node, boot, sent: its headers `NODE_HEADER`, `BOOT_HEADER` and `SENT_HEADER`.
    """

    body: bytes
    sender: str | None
    node: str | None
    boot: str | None
    sent: str | None


def _at_once(_node: str | None, then: Callable[[bool], None]) -> None:
    then(True)


class _Request(msgspec.Struct):
    """A batch on its way. `last`: the id of its last signal; `error`: why it was not taken."""

    batch: SignalBatch
    arrived_t: float
    reply: Reply
    signals: Sequence[Signal] = ()
    last: str | None = None
    error: Exception | None = None

    def acknowledge(self, is_stored: bool) -> None:
        if is_stored:
            self.reply(encode_acknowledgement(self.last))
        else:
            why = "neither the disk nor the ledger takes the signals"
            self.reply(Refusal(503, "storage", why, {"Retry-After": "1"}))


class AgentRoutes:
    """Handles the requests of agents, whichever server parsed them. See `add_routes`."""

    def __init__(
        self,
        intake: SignalIntake,
        sink: Callable[[Signal], None],
        board: OrderBoard,
        clock: Clock,
        rate_max: int,
        rights: NodeRights | None,
        when_stored: WhenStored,
        queue: RoutineQueue | None,
    ) -> None:
        self.board = board
        self._intake = intake
        self._add = partial(pass_on, sink, rights) if queue is None else queue.add
        self._clock = clock
        self._rate_max = rate_max
        self._when_stored = when_stored
        self._can_shed = queue is not None
        self._limit = TokenBucket(burst=rate_max, refill=rate_max, now=clock.monotonic())
        self._node_rates = NodeRates(rate_max)
        self._scheduler = BatchScheduler(self._process_requests)

    def submit(self, batch: SignalBatch, reply: Reply) -> None:
        """Pass on a batch of signals, and call `reply`.

        This uses a callback, because an asyncio task would cost as much as processing the batch.
        """
        request = _Request(batch, self._clock.monotonic(), reply)
        if has_fault(batch.body):
            self._process_requests([request])
        else:
            self._scheduler.add(request)

    async def receive(self, batch: SignalBatch) -> bytes:
        """Pass on a batch of signals, and return its acknowledgement. Raises Refusal."""
        replies: asyncio.Queue[bytes | Exception] = asyncio.Queue()
        self.submit(batch, replies.put_nowait)
        if isinstance(reply := await replies.get(), Exception):
            raise reply
        return reply

    def _process_requests(self, requests: list[_Request]) -> None:
        """Do each stage for all requests, while its code is in the processor's caches."""
        for stage in (self._decode, self._forward_signals):
            for request in requests:
                try:
                    stage(request)
                except Exception as error:  # it is raised or logged where the request is answered
                    request.error = error
        for request in requests:
            if request.error is not None:
                request.reply(request.error)
            else:
                self._when_stored(request.batch.sender or request.batch.node, request.acknowledge)

    def _decode(self, request: _Request) -> None:
        """Set the new signals of a request, and count them. Raises Refusal."""
        batch = request.batch
        body, sender, now = batch.body, batch.sender, self._clock.monotonic()
        count = _batch_length(body)
        self._charge(sender, count, len(body), now)
        try:
            # The signals have aged while they waited.
            sent_t = None if batch.sent is None else float(batch.sent) + (now - request.arrived_t)
            signals, request.last = self._intake.decode(body, now, sent_t, batch.boot, sender)
        except (ValueError, *UNREADABLE) as error:
            raise Refusal(400, "format", f"not a batch of signals: {error}") from None
        added = max(0, len(signals) - count)
        for signal in signals:
            if signal.kind in EXPAND:
                added += len(signal.data["ranks"]) - 1
        if self._can_shed:  # steps must not keep faults out
            self._limit.refund(sum(map(may_wait, signals)))
        if sender is not None and added:  # what summaries have added counts for the next batch
            self._node_rates.allows(sender, added, now)
        request.signals = signals

    def _forward_signals(self, request: _Request) -> None:
        for signal in request.signals:
            self._add(request.batch.sender, signal)

    def _charge(self, sender: str | None, count: int, size_bytes: int, now: float) -> None:
        """Count a batch before it is decoded. It may hold the signals of one second."""
        node_rates = self._node_rates
        count_max = max(node_rates.rate, self._rate_max if sender is None else 0)
        if count > count_max:
            raise Refusal(413, "size", f"at most {count_max:.0f} signals in a batch")
        cost = max(count, size_bytes // SIGNAL_BYTES)
        is_own_limit = sender is not None and not node_rates.allows(sender, cost, now)
        if is_own_limit or not self._limit.take_on_credit(count, now):
            rate = node_rates.rate if is_own_limit else self._rate_max
            why = f"more than {rate:.0f} signals a second"
            raise Refusal(503, "rate", why, {"Retry-After": "1"})


def add_routes(
    http_routes: HttpRoutes,
    intake: SignalIntake,
    sink: Callable[[Signal], None],
    board: OrderBoard,
    clock: Clock,
    rate_max: int,
    rights: NodeRights | None = None,
    when_stored: WhenStored = _at_once,
    queue: RoutineQueue | None = None,
) -> AgentRoutes:
    """Add the routes, and return what serves them.

    Args:
        sink: gets each new signal.
        rate_max: signals a second, apart from those that `queue` can shed.
        rights: limits nodes with credentials of their own; None: there are none.
        queue: decides when signals are passed on; None: at once.
    """
    routes = AgentRoutes(intake, sink, board, clock, rate_max, rights, when_stored, queue)

    async def post_signals(request: web.Request) -> web.Response:
        sender = http_routes.caller(request).node
        node, boot, sent = map(request.headers.get, (NODE_HEADER, BOOT_HEADER, SENT_HEADER))
        body = await routes.receive(SignalBatch(await request.read(), sender, node, boot, sent))
        return web.Response(body=body, headers=ACKNOWLEDGEMENT_HEADERS)

    async def get_orders(request: web.Request) -> web.Response:
        node = request.query.get("node", "")
        if not 0 < len(node) <= NAME_MAX:
            raise Refusal(400, "query", "node is missing or too long")
        if http_routes.caller(request).node not in (None, node):
            raise Refusal(403, "node", "this credential is another node's")
        after = int(number(request, "after", 0, 0, 2**53))
        wait = number(request, "wait", 0.0, 0.0, WAIT_MAX)
        body = await board.poll(node, after, wait)
        return web.Response(body=body, content_type="application/json")

    async def get_copy_key(request: web.Request) -> web.Response:
        """Answer with the key for copies of a rank that the caller's node has."""
        sender = http_routes.caller(request).node
        partner = request.query.get("node", "")
        job = request.query.get("job", "")
        rank = int(number(request, "rank", -1, 0, 2**31))
        credential = http_routes.newest_credential(partner)
        if sender is None or rights is None or not rights.may_copy(sender, partner, job, rank):
            raise Refusal(403, "node", "this credential is not of the rank's node")
        if credential is None:
            raise Refusal(404, "unknown", f"{partner} has shown no credential of its own")
        return answer({"key": credential.copy_key(sender, job, rank).hex()})

    async def get_launcher_keys(request: web.Request) -> web.Response:
        if (wrapped := http_routes.launcher_keys(request)) is None:
            raise Refusal(403, "node", "this needs a node's own credential")
        return answer({"keys": b64encode(wrapped).decode()})

    http_routes.add("GET", "/v1/launcher-keys", get_launcher_keys, Role.AGENT)
    http_routes.add("GET", "/v1/copy-key", get_copy_key, Role.AGENT)
    http_routes.add("POST", "/v1/signals", post_signals, Role.AGENT)
    http_routes.add("GET", "/v1/orders", get_orders, Role.AGENT)
    return routes
