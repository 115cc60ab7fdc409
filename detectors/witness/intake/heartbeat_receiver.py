"""Receive and verify the heartbeats of all nodes."""

import asyncio
import socket
from collections import Counter, OrderedDict
from collections.abc import Callable

from outrider.base.errors import OutriderError
from outrider.base.system.clock import Clock, next_multiple
from outrider.protocol.credentials import NodeKeys
from outrider.protocol.wire import (
    HEARTBEAT_BYTES_MAX,
    TRIAL_ACCEPTED,
    TRIAL_PREFIX,
    Heartbeat,
    WireError,
    trial_id,
    unpack_heartbeat,
)

#: Datagrams read before the event loop continues with other work (about 2 ms).
DATAGRAMS_PER_ITERATION = 256
#: Waking for a datagram costs more than handling it. So while they follow each other within the
#: shortest of these pauses, reads are the longest pause apart in which at most so many arrive.
READ_TOGETHER = 160
READ_PAUSE_SECONDS = (0.01, 0.02, 0.05, 0.1)
#: Requested size of the kernel's buffer: two seconds of 12,500 nodes; the kernel may grant less.
BUFFER_BYTES = 8 << 20
#: Datagrams read at once after a stall: what the buffer can hold, so that reading ends.
DRAIN_MAX = 1 << 17
#: Trial heartbeats whose outcome is kept.
TRIALS_MAX = 4096


class HeartbeatReceiver:
    """Turns datagrams into heartbeats, and gives `sink` those that were read together.

    The UDP socket never blocks. asyncio's datagram protocol is not used: a datagram costs ten times
    as much there, and at 40,000 a second most of them are lost.

    Attributes:
        received: number of valid heartbeats; `refused`: of others, by reason.
        forged_t: when the last one with a wrong signature arrived, monotonic seconds.
        shared_t: the same for the last one that was signed with the key that all nodes share.
        trials: id of a trial heartbeat -> `TRIAL_ACCEPTED`, or why it was refused.
    """

    def __init__(
        self,
        address: str,
        port: int,
        keys: tuple[bytes, ...],
        sink: Callable[[list[Heartbeat]], None],
        clock: Clock,
        node_keys: NodeKeys | None = None,
    ) -> None:
        self._keys = keys
        self._node_keys = node_keys.heartbeat_keys if node_keys is not None else None
        self._sink = sink
        self._clock = clock
        self.received = 0
        self.refused: Counter[str] = Counter()
        self.forged_t = float("-inf")
        self.shared_t = float("-inf")
        self.trials: OrderedDict[str, str] = OrderedDict()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._read_t = float("-inf")
        #: Datagrams that were read since the pause began.
        self._paused_count = 0
        self._pause: asyncio.TimerHandle | None = None
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._socket = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        try:
            self._socket.bind((address, port))
        except OSError as error:
            self._socket.close()
            raise OutriderError(
                f"heartbeats cannot be received on {address}:{port}/udp: {error.strerror}"
            ) from None

    @property
    def port(self) -> int:
        """The UDP port on which it listens."""
        number: int = self._socket.getsockname()[1]
        return number

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Read datagrams as they arrive."""
        self._loop = loop
        loop.add_reader(self._socket.fileno(), self._on_readable, loop)

    def _on_readable(self, loop: asyncio.AbstractEventLoop) -> None:
        before, self._read_t = self._read_t, loop.time()
        shortest = READ_PAUSE_SECONDS[0]
        if (
            self.read(DATAGRAMS_PER_ITERATION) < DATAGRAMS_PER_ITERATION
            and self._read_t - before < shortest
        ):
            loop.remove_reader(self._socket.fileno())
            self._pause_until(loop, loop.time() + shortest)

    def _pause_until(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        self._paused_count = 0
        self._pause = loop.call_at(due, self._after_pause, loop, due - loop.time())

    def _after_pause(self, loop: asyncio.AbstractEventLoop, seconds: float) -> None:
        shortest = READ_PAUSE_SECONDS[0]
        has_more = self.read(DATAGRAMS_PER_ITERATION) == DATAGRAMS_PER_ITERATION
        rate = self._paused_count / max(seconds, shortest)
        if has_more or rate * shortest <= 1:
            self.start(loop)
            return
        fitting = (pause for pause in READ_PAUSE_SECONDS if rate * pause <= READ_TOGETHER)
        self._pause_until(loop, next_multiple(loop.time(), max(fitting, default=shortest)))

    def close(self) -> None:
        """Stop reading and close the socket."""
        if self._pause is not None:
            self._pause.cancel()
        if self._loop is not None:
            self._loop.remove_reader(self._socket.fileno())
        self._socket.close()

    def drain(self) -> int:
        """Read all waiting datagrams, as needed after a stall. Return how many."""
        return self.read(DRAIN_MAX)

    def read(self, limit: int) -> int:
        """Read at most `limit` datagrams. Return how many."""
        datagrams = self._receive(limit)
        self._paused_count += len(datagrams)
        if beats := self._verify(datagrams):
            self.received += len(beats)
            self._sink(beats)
        return len(datagrams)

    def _receive(self, limit: int) -> list[bytes]:
        receive = self._socket.recv
        datagrams = []
        for _ in range(limit):
            try:
                datagrams.append(receive(HEARTBEAT_BYTES_MAX + 1))
            except BlockingIOError:
                break
            except OSError as error:  # a stray ICMP error, or a full kernel table
                self.refused[f"os_{error.errno}"] += 1
        return datagrams

    def _verify(self, datagrams: list[bytes]) -> list[Heartbeat]:
        keys, node_keys = self._keys, self._node_keys
        now = self._clock.monotonic()
        beats = []
        for datagram in datagrams:
            try:
                beat = unpack_heartbeat(datagram, keys, node_keys)
            except WireError as error:
                if datagram.startswith(TRIAL_PREFIX):
                    self._note_trial(datagram)
                    continue
                self.refused[error.reason] += 1
                self.forged_t = now if error.reason == "signature" else self.forged_t
                continue
            if not beat.generation:
                self.shared_t = now
            beats.append(beat)
        return beats

    def _note_trial(self, datagram: bytes) -> None:
        outcome = TRIAL_ACCEPTED
        try:
            unpack_heartbeat(datagram.removeprefix(TRIAL_PREFIX), self._keys, self._node_keys)
        except WireError as error:
            outcome = error.reason
        self.trials[trial_id(datagram)] = outcome
        if len(self.trials) > TRIALS_MAX:
            self.trials.popitem(last=False)
