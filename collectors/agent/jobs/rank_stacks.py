"""Take the Python stacks of a job's local ranks, and send them grouped in one signal.

Ranks that are at the same location share one entry of a few frames, so a node sends a few hundred
bytes however many ranks it has. The ranks' side is `outrider.sdk.watch.stack_reporter`.
"""

import contextlib
import os
import signal
from collections.abc import Callable, Iterable
from typing import Any

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank
from collectors.agent.jobs.local_socket import Connection
from collectors.runtime.pidfd import open_pidfd
from outrider.protocol.local_socket.rank import StackRequest, encode
from outrider.signals import Signal
from outrider.system.linux import pidfd_send_signal

#: A rank that has not answered in this time cannot run Python, and is asked by a signal.
ANSWER_SECONDS = 2.0
#: Time for the answer to the signal.
SIGNAL_SECONDS = 1.0
#: `stack_reporter.SIGNAL`.
STACK_SIGNAL = signal.SIGURG


class StackSampler:
    """Runs in the agent's loop.

    Args:
        loop: the agent's loop.
        node: name of the node.
        emit: called with each signal.
    """

    def __init__(self, loop: EventLoop, node: str, emit: Callable[[Signal], Any]) -> None:
        self._loop = loop
        self._node = node
        self._emit = emit
        self._asking: set[str] = set()

    def sample(self, ranks: Iterable[ConnectedRank], connections: Iterable[Connection]) -> None:
        """Ask the running ranks of one job. Those without a connection for stacks are left out."""
        by_process = {
            (connection.pid, connection.uid): connection
            for connection in connections
            if connection.pid > 0
        }
        asked = {
            rank: connection
            for rank in ranks
            if (connection := by_process.get((rank.pid, rank.uid))) is not None
        }
        if not asked or (job := next(iter(asked)).job) in self._asking:
            return
        self._asking.add(job)
        for connection in asked.values():
            connection.stack_lines.clear()
            connection.reply(encode(StackRequest()))
        began = self._loop.clock.monotonic()
        self._loop.call_later(ANSWER_SECONDS, lambda: self._signal_the_rest(asked, began))

    def _signal_the_rest(self, asked: dict[ConnectedRank, Connection], began: float) -> None:
        silent = [rank for rank, connection in asked.items() if not connection.stack_lines]
        for rank in silent:
            if (descriptor := open_pidfd(rank.pid, rank.start_ticks)) is not None:
                with contextlib.suppress(OSError):
                    pidfd_send_signal(descriptor, STACK_SIGNAL)
                os.close(descriptor)
        self._loop.call_later(SIGNAL_SECONDS if silent else 0.0, lambda: self._send(asked, began))

    def _send(self, asked: dict[ConnectedRank, Connection], began: float) -> None:
        from outrider.parsers.dumps.stack_locations import stacks_data  # most agents never need it

        first = next(iter(asked))
        self._asking.discard(first.job)
        data = stacks_data(
            {rank.rank: connection.stack_lines for rank, connection in asked.items()}
        )
        data["observed_s"] = began
        if first.base is None:
            data["attempt"] = first.attempt
        if first.launch:
            data["launch"] = first.launch
        now = self._loop.clock.monotonic()
        self._emit(
            Signal(t=now, kind="stacks", node=self._node, job=first.job, source="agent", data=data)
        )
