"""NCCL RAS: NCCL's own view of its ranks, available while kernels hang.

Asked when a job is suspected to hang, never periodically: each request costs the job a small
collective over RAS's own ring. Only the node of rank 0 asks (if that node is lost, the cause of the
hang is known), and a rank counts as behind only if two answers agree. The address is that of
`NCCL_RAS_ADDR` in the rank's environment, if it is on loopback, else `ras_address`. A job
without the SDK is asked once each time, also at NCCL's default address, and moves if its counts
have changed since the last time. Faults: `job.hang`, `job.desync`, `job.gpus_idle`.
 Privileges: to read the rank's environment. Source: NCCL's documentation
of RAS and its protocol version 2 (text; JSON from 2.28.7); `outrider/parsers/tools/ras.py`.
"""

import contextlib
import os
import socket
import time
from dataclasses import dataclass
from typing import ClassVar

from collectors.runtime.files import read_text
from collectors.runtime.rank_files import rank_variables
from collectors.runtime.types import (
    CallTracker,
    Collector,
    CollectorContext,
    CollectorError,
    LocalRank,
    NoData,
    Outcome,
    RankUpdate,
    Readings,
)
from outrider.base.rank_environment import RAS_ADDRESS
from outrider.model.job_keys import id_of, name_of
from outrider.parsers.tools.ras import RasPoll, RasRank, parse_ras
from outrider.signals import Signal, SignalData

DEFAULT_ADDRESS = "localhost:28028"
#: RAS gives up on silent processes after 10 s, and answers then.
ANSWER_SECONDS = 15.0
#: One reading waits this long for the answer; the next one continues.
READING_SECONDS = 2.0
#: A job's local ranks share the port, and the kernel also gives connections to a stopped one. So a
#: greeting is awaited this long, and on so many connections.
GREETING_SECONDS, CONNECTIONS_MAX = 1.0, 5
#: Time between the two requests. RAS counts launched operations, so healthy ranks may differ
#: briefly.
BETWEEN_SECONDS = 5.0
ANSWER_BYTES_MAX = 16 << 20
#: JSON has 590 bytes for each rank and communicator; the text lists only the ranks that differ.
JSON_RANKS_MAX = 1024
#: Signals from one answer; a rack with 1,000 lost ranks needs no more.
SIGNALS_MAX = 64


class _Request:
    """A request for the verbose status, whose answer is read in parts. Raises CollectorError."""

    def __init__(self, address: str, seconds: float, *, as_json: bool) -> None:
        self._address = address
        self._deadline = time.monotonic() + seconds
        self._answer = bytearray()
        try:
            self._channel = self._connect(min(seconds, GREETING_SECONDS), as_json)
        except (OSError, ValueError, OverflowError) as error:
            raise CollectorError(f"NCCL RAS at {address}: {error}") from None

    def _connect(self, seconds: float, as_json: bool) -> socket.socket:
        host, _, port = self._address.rpartition(":")
        for _ in range(CONNECTIONS_MAX):
            with contextlib.ExitStack() as opened, contextlib.suppress(TimeoutError):
                channel = opened.enter_context(socket.create_connection((host, int(port)), seconds))
                greeting = _exchange_line(channel, "CLIENT PROTOCOL 2", seconds)
                if not greeting.startswith("SERVER PROTOCOL"):
                    raise OSError("another program answers")
                if as_json:  # an older server answers with an error and continues with text
                    _exchange_line(channel, "SET FORMAT json", seconds)
                channel.sendall(b"VERBOSE STATUS\n")
                opened.pop_all()
                return channel
        raise TimeoutError("timed out")

    def answer(self, seconds: float) -> str | None:
        """Return the answer; None if it is not complete within `seconds`."""
        until = min(self._deadline, time.monotonic() + seconds)
        try:
            while True:
                self._channel.settimeout(max(0.01, until - time.monotonic()))
                if not (part := self._channel.recv(65536)):
                    self.close()
                    return self._answer.decode("utf-8", "replace")
                self._answer += part
                if len(self._answer) > ANSWER_BYTES_MAX:
                    raise OSError(f"the answer has more than {ANSWER_BYTES_MAX >> 20} MiB")
                if time.monotonic() > until:
                    raise TimeoutError("timed out")
        except OSError as error:
            if isinstance(error, TimeoutError) and until < self._deadline:
                return None
            self.close()
            raise CollectorError(f"NCCL RAS at {self._address}: {error}") from None

    def close(self) -> None:
        self._channel.close()


@dataclass(slots=True)
class _Inquiry:
    """The two requests about one job; `rank` is its rank 0."""

    rank: LocalRank
    first: RasPoll | None = None
    request_at: float = 0.0
    request: _Request | None = None
    requested_t: float = 0.0


class Ras(Collector):
    """Collector `ras`."""

    name: ClassVar[str] = "ras"
    group: ClassVar[str] = "collectives"
    interval_seconds: ClassVar[float] = 1.0
    deadline_seconds: ClassVar[float] = 9.0

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self._ranks: list[LocalRank] = []
        #: The processes of ranks without the SDK -> whether each is its rank's own.
        self._found: dict[LocalRank, bool] = {}
        #: Rank 0 of such a job -> the counts in its last answer.
        self._counts: dict[LocalRank, object] = {}
        #: By the job's rank 0; the first one is under way.
        self._inquiries: dict[LocalRank, _Inquiry] = {}

    def on_update(self, update: RankUpdate) -> None:
        self._found = {
            LocalRank(
                job=name_of(rank.job),
                launch=id_of(rank.job),
                rank=rank.rank,
                slot=rank.rank,
                attempt=0,
                pid=pid,
                uid=rank.uid,
                world=rank.world,
            ): pid == rank.program
            for rank in update.found
            for pid in rank.processes
        }
        self._ranks = [*update.ranks, *self._found]
        self._counts = {rank: last for rank, last in self._counts.items() if rank in self._found}
        for rank in self._inquiries.keys() - self._ranks:
            self._end(rank)
        for rank in (*update.ranks, *filter(self._found.get, self._found)):
            if rank.job == update.suspected_job and rank.rank == 0:
                self._inquiries.setdefault(rank, _Inquiry(rank))

    def close(self) -> None:
        for rank in list(self._inquiries):
            self._end(rank)

    def _end(self, rank: LocalRank) -> None:
        if (request := self._inquiries.pop(rank).request) is not None:
            request.close()

    def read(self, now: float) -> Outcome:
        inquiry = next(iter(self._inquiries.values()), None)
        if inquiry is None or now < inquiry.request_at:
            return Readings()
        self.track_call("NCCL RAS")
        try:
            return self._continue(inquiry, now)
        except CollectorError:
            self._end(inquiry.rank)
            if inquiry.rank in self._found:  # it need not use NCCL, or have the port to itself
                return Readings()
            raise

    def _continue(self, inquiry: _Inquiry, now: float) -> Outcome:
        rank = inquiry.rank
        if inquiry.request is None:
            if not (address := self._own_address(rank) or self.context.section.ras_address):
                self._end(rank)
                return NoData(f"{rank.job} has no RAS in the agent's network namespace")
            inquiry.request = _Request(
                address, ANSWER_SECONDS, as_json=rank.world <= JSON_RANKS_MAX
            )
            inquiry.requested_t = now
        if (answer := inquiry.request.answer(READING_SECONDS)) is None:
            return Readings()
        inquiry.request = None
        if not (polls := parse_ras(answer)):
            raise CollectorError("NCCL RAS gave no valid answer")
        poll = polls[-1]
        if poll.pids and poll.pids.isdisjoint(self._own_pids(rank)):
            raise CollectorError(f"NCCL RAS answers for another job than {rank.job}")
        if rank in self._found:
            self._end(rank)
            return Readings(signals=self._motion_signals(poll, rank, now))
        if inquiry.first is None:
            inquiry.first = poll
            inquiry.request_at = now + BETWEEN_SECONDS
            return Readings(signals=self._lost_rank_signals(poll, inquiry, now))
        self._end(rank)
        return Readings(signals=self._lagging_rank_signals(inquiry.first, poll, inquiry, now))

    def _motion_signals(self, poll: RasPoll, rank: LocalRank, now: float) -> list[Signal]:
        """Report whether a job without the SDK has launched operations since its last answer."""
        counts = (poll.launched, _counts(poll))
        before, self._counts[rank] = self._counts.get(rank), counts
        if before is None or (before == counts and not (poll.launched or poll.lagging)):
            return []
        motion = "still" if before == counts else "moving"
        return [self.signal(now, "activity", motion, job=rank.job, data={"launch": rank.launch})]

    def _own_address(self, rank: LocalRank) -> str:
        """Return the address that the rank names, if its user listens there; else nothing."""
        proc = self.context.section.proc_root
        address = rank_variables(proc, rank, (RAS_ADDRESS,)).get(RAS_ADDRESS, "")
        address = address or (DEFAULT_ADDRESS if rank in self._found else "")
        host, _, port = address.rpartition(":")
        if host not in ("127.0.0.1", "localhost") or not (port.isdecimal() and len(port) < 6):
            return ""
        wanted = [f"0100007F:{int(port):04X}", "0A", str(rank.uid)]  # proc_net_tcp(5); 0A: listens
        with contextlib.suppress(OSError), open(f"{proc}/self/net/tcp", encoding="ascii") as table:
            is_near = os.readlink(f"{proc}/{rank.pid}/ns/net") == os.readlink(f"{proc}/self/ns/net")
            rows = (line.split() for line in table)
            if is_near and any([row[1], row[3], row[7]] == wanted for row in rows):
                return f"127.0.0.1:{port}"
        return ""

    def _own_pids(self, of: LocalRank) -> set[int]:
        """Return the pids of a job's local ranks, also those that they have in a container."""
        pids = {rank.pid for rank in self._ranks if (rank.job, rank.launch) == (of.job, of.launch)}
        for pid in list(pids):
            status = read_text(f"{self.context.section.proc_root}/{pid}/status") or ""
            names = status.partition("\nNSpid:")[2].partition("\n")[0].split()
            pids.update(int(name) for name in names if name.isdecimal())
        return pids

    def _lost_rank_signals(self, poll: RasPoll, inquiry: _Inquiry, now: float) -> list[Signal]:
        """Report processes that RAS cannot reach, as errors that rank 0 has with its peers."""
        ranks = poll.job_ranks(inquiry.rank.world)
        found = {
            peer.process: (peer, status)
            for status, named in (("missing", poll.missing), ("dead", poll.dead))
            for peer in named
            if peer.node is not None
        }
        signals = []
        for lost_peer, status in list(found.values())[:SIGNALS_MAX]:
            data: SignalData = {"library": "nccl", "status": status, "ranks_of": "job"}
            signals.append(self._signal("collective_error", inquiry, lost_peer, ranks, data, now))
        return signals

    def _lagging_rank_signals(
        self, first: RasPoll, second: RasPoll, inquiry: _Inquiry, now: float
    ) -> list[Signal]:
        """Report processes that are behind, if none has launched anything between the answers."""
        if _counts(first) != _counts(second):
            return []
        ranks = second.job_ranks(inquiry.rank.world)
        found = {
            peer.process: (group, peer) for group, some in second.lagging.items() for peer in some
        }
        signals = []
        # Those first that wait for no other.
        for group, lagging_peer in sorted(
            found.values(), key=lambda item: item[1].process in second.ahead
        ):
            data: SignalData = {
                "group": group,
                "last_enqueued": lagging_peer.count,
                "front": second.front.get(group),
                "op": second.operation.get(group),
                "waits": lagging_peer.process in second.ahead,
            }
            signals.append(
                self._signal("collective_timeout", inquiry, lagging_peer, ranks, data, now)
            )
        return signals[:SIGNALS_MAX]

    def _signal(
        self,
        kind: str,
        inquiry: _Inquiry,
        about: RasRank,
        ranks: dict[tuple[str | None, int | None], int],
        data: SignalData,
        now: float,
    ) -> Signal:
        """Return what rank 0 has learned about a process; `ranks`: process -> rank in the job."""
        data |= {
            "by": "ras",
            "peer": about.node,
            "peer_gpu": about.nvml_gpu,
            "peer_rank": ranks.get(about.process),
            "attempt": inquiry.rank.attempt,
            "observed_s": inquiry.requested_t,
            **({"launch": inquiry.rank.launch} if inquiry.rank.launch else {}),
        }
        text = f"NCCL RAS: process {about.pid} on {about.node}: {about.text}"[:500]
        # A rank with a time-out would be taken for one that waits.
        rank = 0 if kind == "collective_error" else None
        job = inquiry.rank.job
        return self.signal(now, kind, job=job, rank=rank, process=about.pid, text=text, data=data)


def _counts(poll: RasPoll) -> object:
    behind = {
        key: {(peer.process, peer.count) for peer in some} for key, some in poll.lagging.items()
    }
    return poll.front, behind


def _exchange_line(channel: socket.socket, line: str, seconds: float) -> str:
    """Send one line and return the answer's line."""
    deadline = time.monotonic() + seconds
    channel.sendall(line.encode() + b"\n")
    answer = b""
    while not answer.endswith(b"\n") and len(answer) < 4096:
        if time.monotonic() > deadline:
            raise TimeoutError("timed out")
        part = channel.recv(1)
        if not part:
            raise OSError("it closed the connection")
        answer += part
    return answer.decode("utf-8", "replace").strip()
