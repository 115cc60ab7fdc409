"""Take the Python stacks of a job's local ranks, and send them grouped in one signal.

Ranks that are at the same location share one entry of a few frames, so a node sends a few hundred
bytes however many ranks it has. The ranks' side is `outrider.sdk.watch.stack_reporter`.
"""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank
from collectors.agent.jobs.local_socket import Connection
from collectors.agent.jobs.rank_work import TreeCounters, read_trees, use_between
from collectors.runtime.pidfd import open_pidfd
from outrider.base.system.linux import pidfd_send_signal
from outrider.protocol.local_socket.rank import StackRequest, encode
from outrider.signals import Signal, SignalData

#: A rank that has not answered in this time cannot run Python, and is asked by a signal.
ANSWER_SECONDS = 2.0
#: Time for the answer to the signal.
SIGNAL_SECONDS = 1.0
#: `stack_reporter.SIGNAL`.
STACK_SIGNAL = signal.SIGURG
#: Jobs whose counters are kept.
JOBS_MAX = 64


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
        #: Job -> the counters of its ranks after their last answer; None: they are being read.
        self._counters: dict[str, dict[int, TreeCounters] | None] = {}

    def sample(
        self,
        ranks: Iterable[ConnectedRank],
        connections: Iterable[Connection],
        resumes: bool | None = None,
    ) -> None:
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
        if not asked or (job := next(iter(asked)).job_key) in self._asking:
            return
        self._asking.add(job)
        for connection in asked.values():
            connection.stack_lines.clear()
            connection.reply(encode(StackRequest()))
        found: SignalData = {"observed_s": self._loop.clock.monotonic()}
        if resumes is not None:
            found["resumes"] = resumes
        if (before := self._counters.get(job, {})) is not None:
            self._counters.pop(job, None)
            for oldest in list(self._counters)[:-JOBS_MAX]:
                del self._counters[oldest]
            self._counters[job] = None
            pids = {rank.pid: rank.rank for rank in asked}
            threading.Thread(
                target=self._measure, args=(job, pids, before, found), daemon=True
            ).start()
        self._loop.call_later(ANSWER_SECONDS, lambda: self._signal_the_rest(asked, found))

    def _measure(
        self, job: str, pids: dict[int, int], before: dict[int, TreeCounters], found: SignalData
    ) -> None:
        """Add what ranks have done since their last answer. Their answers are not counted."""
        now = time.monotonic()
        uses: dict[str, list[int]] = {}
        for pid, counters in read_trees(pids, now).items():
            if use := use_between(before.get(pid), counters):
                uses.setdefault(use, []).append(pids[pid])
        if uses:
            found.update(uses=uses, uses_s=round(now - next(iter(before.values())).t, 3))
        time.sleep(max(0.0, now + ANSWER_SECONDS - time.monotonic()))
        self._counters[job] = read_trees(pids, time.monotonic())

    def _signal_the_rest(self, asked: dict[ConnectedRank, Connection], found: SignalData) -> None:
        silent = [rank for rank, connection in asked.items() if not connection.stack_lines]
        for rank in silent:
            if (descriptor := open_pidfd(rank.pid, rank.start_ticks)) is not None:
                with contextlib.suppress(OSError):
                    pidfd_send_signal(descriptor, STACK_SIGNAL)
                os.close(descriptor)
        self._loop.call_later(SIGNAL_SECONDS if silent else 0.0, lambda: self._send(asked, found))

    def _send(self, asked: dict[ConnectedRank, Connection], found: SignalData) -> None:
        from outrider.parsers.dumps.stack_locations import stacks_data  # most agents never need it

        first = next(iter(asked))
        self._asking.discard(first.job_key)
        data = stacks_data(
            {rank.rank: connection.stack_lines for rank, connection in asked.items()}
        )
        data |= found
        if (seconds := asked[first].hang_seconds) is not None:
            data["hang_s"] = seconds
        if first.base is None:
            data["attempt"] = first.attempt
        if first.launch:
            data |= {"launch": first.launch, **first.job_user.data()}
        now = self._loop.clock.monotonic()
        self._emit(
            Signal(t=now, kind="stacks", node=self._node, job=first.job, source="agent", data=data)
        )
