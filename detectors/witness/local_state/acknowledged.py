"""Persist the events that a witness has acknowledged on its local disk.

An agent deletes a signal once a witness has acknowledged it, and an Xid or an exit is reported only
once. The ledger is not enough to remember it: it may be full or get lost, and votes expire in it
while no witness leads. So such events, votes and jobs are appended to a file first. A witness that
starts again judges those events and casts those votes again. Readings, such as steps and counters,
are not kept: agents send newer ones.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from detectors.core.rules.suspicions import RENEW_PART
from outrider.base.system.atomic_files import replace_file
from outrider.base.system.clock import Clock
from outrider.incidents import Verdict, Vote
from outrider.protocol.restart_summaries import expand
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal, reported_key

log = structlog.get_logger()

#: Older lines are about a fault that may be repaired, or a job that may be over, seconds.
VOTE_KEPT_SECONDS: Final = 600.0
JOB_KEPT_SECONDS: Final = 3600.0
#: The line of a job is written again after this time, seconds.
JOB_REFRESH_SECONDS: Final = 300.0
#: How long a restarted witness renews a vote, so that it meets those of the others, seconds.
RECALLED_SECONDS: Final = 60.0
#: Evidence that no collector repeats.
REPORTED_ONCE: Final = frozenset({"xid", "sxid", "process_exit", "kernel", "reclaim"})
#: Signals that are kept themselves; `nvlink` and `pcie` only from the kernel log.
EVENTS: Final = REPORTED_ONCE | {"collective_timeout", "collective_error", "rank_error"}
KEPT_KINDS: Final = EVENTS | {"nvlink", "pcie", "phase", "snapshot"}
#: How long they are kept, seconds; a rule waits a minute at most for a cause or a second layer.
SIGNAL_KEPT_SECONDS: Final = 300.0
#: Signals kept of one node, the newest ones, and of all.
SIGNALS_OF_NODE_MAX: Final = 64
SIGNALS_MAX: Final = 100_000
#: The file is written again when it has so many outdated lines, and more than valid ones.
OUTDATED_LINES: Final = 100


class _Line(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of the file; without a vote, job or signal it deletes `key`.

    Attributes:
        wall: seconds since 1970.
        waits: it is not known yet whether the signal's node may report it.
        summary: that of ranks which report the same, of which `signal` is the first.
    """

    key: str
    wall: float
    vote: Vote | None = None
    job: Signal | None = None
    signal: Signal | None = None
    waits: bool = False
    summary: Signal | None = None

    @property
    def voted_job(self) -> str | None:
        """The job that its vote is about alone."""
        return self.vote.subject.job if self.vote and self.vote.fault.startswith("job.") else None

    def signals(self) -> list[Signal]:
        """Return its signals. Those of a summary are as much older as `signal` has become."""
        if self.signal is None or self.summary is None:
            return [] if self.signal is None else [self.signal]
        shift = self.signal.t - self.summary.t
        return [_shifted(signal, shift) for signal in expand(self.summary)]


@dataclass(slots=True)
class _Recalled:
    vote: Vote
    until: float


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(_Line)


class AcknowledgedStore:
    """The recent events of one witness, and no more votes and jobs than its engine has.

    Attributes:
        error: why the file cannot be written; empty: it can.
        signals: number of signals that are kept; a summary is one.
    """

    def __init__(
        self, path: Path, clock: Clock, key_of: Callable[[Signal], str] = reported_key
    ) -> None:
        self._key_of = key_of
        #: Key of a signal's line -> that of its job.
        self._jobs: dict[str, str] = {}
        self.error = ""
        self._path = path
        self._clock = clock
        self._lines: dict[str, _Line] = {}
        self.signals = 0
        #: Node, or job -> its signals by key, the oldest first.
        self._by_node: dict[str | None, dict[str, Signal]] = {}
        self._by_job: dict[str | None, dict[str, Signal]] = {}
        #: Job -> the keys of the votes on it alone.
        self._job_votes: dict[str, set[str]] = {}
        self._unwritten: dict[str, _Line] = {}
        #: Lines in the file; None: it must be written again, because its end may be partially
        #: written.
        self._length: int | None = None
        #: Key -> when its vote expires in the ledger, unless it is renewed.
        self._expires: dict[str, float] = {}
        self._recalled: dict[str, _Recalled] = {}
        self._writing: asyncio.Task[None] | None = None
        #: A write has not begun yet, and will take all lines that are added until then.
        self._is_queued = False
        #: `_unwritten` lacks changes, so the file must be written again.
        self._is_outdated = False

    def add_signal(self, signal: Signal, *, waits: bool = False) -> None:
        """Keep a signal of an agent if it is not reported again. `waits`: see `_Line`."""
        if signal.kind == "step":
            if signal.job is not None and self._key_of(signal) in self._by_job and not waits:
                self._forget_before(signal)
            return
        if signal.kind not in KEPT_KINDS or signal.id is None:
            return
        if signal.kind in EVENTS or signal.source == "kmsg":
            key = f"signal {signal.node} {signal.id}"
        elif not waits and (signal.kind == "phase" or signal.data.get("state") == "committed"):
            key = f"{signal.kind} {self._key_of(signal)}"  # all ranks report the same
            known = self._by_job.get(self._key_of(signal), {}).get(key)
            if known is not None and _job_state(known) == _job_state(signal):
                return
        else:
            return
        line = _Line(key, self._clock.wall(), signal=signal, waits=waits)
        with contextlib.suppress(TypeError, ValueError, RecursionError):
            _encoder.encode(line)  # MessagePack has values that JSON lacks
            self._keep_signal(line, signal)

    def add_ranks(self, first: Signal, summary: Signal) -> None:
        """Keep a received summary of ranks that report the same: whole if they are events."""
        if first.kind not in EVENTS:
            self.add_signal(first)
        elif first.id is not None:
            key = f"signal {first.node} {first.id}"
            self._keep_signal(_Line(key, self._clock.wall(), signal=first, summary=summary), first)

    def _keep_signal(self, line: _Line, signal: Signal) -> None:
        self._delete(line.key)
        if len(own := self._by_node.get(signal.node, {})) >= SIGNALS_OF_NODE_MAX:
            self._delete(next(iter(own)))
        if self.signals < SIGNALS_MAX:
            self.signals += 1
            self._by_node.setdefault(signal.node, {})[line.key] = signal
            job = self._jobs[line.key] = self._key_of(signal)
            self._by_job.setdefault(job, {})[line.key] = signal
            self._put(line)

    def _forget_before(self, step: Signal) -> None:
        """Forget what a job reported before a step began: without the step it would mislead."""
        took = _seconds(step, "age_s", 0.0) + _seconds(step, "step_s", 1.0)
        began = _seconds(step, "observed_s", step.t) - took
        kept = self._by_job[self._key_of(step)]
        while kept:
            key, oldest = next(iter(kept.items()))
            if _seconds(oldest, "observed_s", oldest.t) >= began:
                return
            self._delete(key)

    def kept_signals(self) -> list[tuple[Signal, bool]]:
        """Return the signals in their order, each with whether it waits.

        Those without a job's id are filed again, for the jobs are known by now.
        """
        for line in list(self._lines.values()):
            if line.signal is not None:
                self._keep_signal(line, line.signal)
        return [(signal, line.waits) for line in self._lines.values() for signal in line.signals()]

    def add_vote(self, vote: Vote, *, of_signal: bool) -> None:
        """Note a vote of the engine. `of_signal`: a signal caused it, not the time."""
        self._recalled.pop(vote.key, None)
        self._expires.pop(vote.key, None)
        if vote.verdict is not Verdict.FAULTY or vote.details.silence or vote.details.silence_group:
            self._delete(vote.key)
            return
        known = line.vote if (line := self._lines.get(vote.key)) else None
        is_new = known is None or known.response != vote.response
        if of_signal or (is_new and _is_reported_once(vote)):
            self._put(_Line(vote.key, self._clock.wall(), vote=vote))

    def note_in_ledger(self, vote: Vote) -> None:
        """Note that the ledger has a vote. That is enough if its evidence comes again."""
        line = self._lines.get(vote.key)
        if line is None or line.vote is None or line.vote.t > vote.t:
            return
        if _is_reported_once(vote):
            self._expires[vote.key] = self._clock.monotonic() + vote.expires_seconds
        else:
            self._delete(vote.key)

    def add_job(self, signal: Signal) -> None:
        """Keep where the ranks of a job are, and forget signals that may be of another attempt."""
        job = reported_key(signal)
        line = self._lines.get(f"job {job}")
        if line is None or line.job is None or _job_state(line.job) != _job_state(signal):
            before = line.job.data.get("epoch") if line is not None and line.job else None
            is_new_epoch = before != signal.data.get("epoch")
            for key, kept in list(self._by_job.get(job, {}).items()):
                if is_new_epoch or kept.data.get("attempt") != signal.value:
                    self._delete(key)
            # An Xid from before this start would be taken for a fault of it. Its vote stays.
            nodes = {
                str(slot[0])
                for slot in signal.data["slots"]
                if slot and isinstance(slot, list | tuple)
            }
            for node in nodes & self._by_node.keys():
                self._forget_events(node)
        self._put(_Line(f"job {job}", self._clock.wall(), job=signal))

    def forget_job(self, job: str) -> None:
        """Forget a job that is over, its signals, and the votes on it alone."""
        for key in [f"job {job}", *self._by_job.get(job, ()), *self._job_votes.get(job, ())]:
            self._delete(key)

    def _forget_events(self, node: str) -> None:
        for key, signal in list(self._by_node.get(node, {}).items()):
            if signal.job is None:
                self._delete(key)

    def forget_node(self, node: str) -> None:
        """Forget the events of a node that was repaired, and end the recalled votes on it."""
        self._forget_events(node)
        for key, recalled in list(self._recalled.items()):
            if recalled.vote.subject.node == node:
                self._delete(key)

    def advance(self) -> list[Vote]:
        """Forget suspicions that have ended. Return the recalled votes to cast now."""
        now = self._clock.monotonic()
        wall = self._clock.wall()
        votes = []
        for key, recalled in list(self._recalled.items()):
            if now >= recalled.vote.t + RENEW_PART * recalled.vote.expires_seconds:
                recalled.vote = replace(recalled.vote, t=now)
                votes.append(recalled.vote)
                self._expires.pop(key, None)
                if now >= recalled.until:
                    del self._recalled[key]
        for key in [key for key, expires in self._expires.items() if expires <= now]:
            self._delete(key)
        for line in list(self._lines.values()):
            if line.signal is not None and wall - line.wall > SIGNAL_KEPT_SECONDS:
                self._delete(line.key)
            elif line.job is not None and wall - line.wall >= JOB_REFRESH_SECONDS:
                self._put(replace(line, wall=wall))
        self.flush()
        return votes

    def _put(self, line: _Line) -> None:
        self._unwritten[line.key] = line
        self._hold(line)

    def _hold(self, line: _Line) -> None:
        self._lines[line.key] = line
        if job := line.voted_job:
            self._job_votes.setdefault(job, set()).add(line.key)

    def _delete(self, key: str) -> None:
        self._recalled.pop(key, None)
        self._expires.pop(key, None)
        if (line := self._lines.pop(key, None)) is None:
            return
        self._unwritten[key] = _Line(key, 0.0)
        if job := line.voted_job:
            self._job_votes[job].discard(key)
            if not self._job_votes[job]:
                del self._job_votes[job]
        if line.signal is not None:
            self.signals -= 1
            for index, name in (
                (self._by_node, line.signal.node),
                (self._by_job, self._jobs.pop(key)),
            ):
                del index[name][key]
                if not index[name]:
                    del index[name]
        if len(self._unwritten) > 2 * SIGNALS_MAX:  # the disk hangs
            self._unwritten = {key: self._unwritten[key]}
            self._is_outdated = True

    # --- the file ---

    def recall(self) -> list[Signal]:
        """Read what the process before this one kept, except old and damaged lines.

        Returns:
            The jobs. The votes come from `advance`, the signals from `kept_signals`.
        """
        now = self._clock.monotonic()
        for key, line in sorted(self._read().items(), key=lambda item: item[1].wall):
            age = max(0.0, self._clock.wall() - line.wall)
            if line.job is not None and age <= JOB_KEPT_SECONDS:
                job_line = replace(line, key=f"job {reported_key(line.job)}")
                self._lines[job_line.key] = job_line
            elif (signal := line.signal) is not None and age <= SIGNAL_KEPT_SECONDS:
                signal = _shifted(signal, now - age - signal.t)
                self._keep_signal(replace(line, signal=signal), signal)
            elif line.vote is not None and age <= VOTE_KEPT_SECONDS:
                vote = line.vote.shifted(now - age - line.vote.t)
                self._hold(replace(line, vote=vote))
                due = replace(vote, t=now - vote.expires_seconds)
                self._recalled[key] = _Recalled(due, now + RECALLED_SECONDS)
        return [line.job for line in self._lines.values() if line.job is not None]

    def _read(self) -> dict[str, _Line]:
        found = {}
        try:
            texts = self._path.read_bytes().splitlines()
        except OSError:
            return {}
        for text in texts:
            try:
                line = _decoder.decode(text)
            except UNREADABLE:
                log.warning("acknowledged_unreadable", path=str(self._path))
                continue
            found[line.key] = line
        return found

    def flush(self) -> asyncio.Task[None] | None:
        """Start to write. Return what ends once all is on disk, or has failed; None: all is."""
        if self._writing is not None and self._writing.done():
            self._writing = None
        if (self._unwritten or self.error) and not self._is_queued:
            self._is_queued = True
            self._writing = asyncio.create_task(self._write_after(self._writing))
        return self._writing

    async def _write_after(self, before: asyncio.Task[None] | None) -> None:
        if before is not None:
            await before
        self._is_queued = False
        length = None if self._is_outdated else self._length
        self._is_outdated = False
        if length is None or length > 2 * len(self._lines) + OUTDATED_LINES:
            length = 0
        lines = list((self._unwritten if length else self._lines).values())
        self._unwritten = {}
        self._length = None
        try:
            await asyncio.to_thread(self._write, _encoder.encode_lines(lines), append=length > 0)
        except OSError as error:
            if not self.error:
                log.warning("acknowledged_unwritable", error=error.strerror)
            self.error = f"{self._path}: {error.strerror}"
            return
        self.error = ""
        self._length = length + len(lines)

    def _write(self, text: bytes, *, append: bool) -> None:
        if not append:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self._path, text, private=True, durable=True)
            return
        with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_APPEND), "wb") as file:
            file.write(text)
            file.flush()
            os.fdatasync(file.fileno())


def _shifted(signal: Signal, seconds: float) -> Signal:
    observed = _seconds(signal, "observed_s", signal.t) + seconds
    return replace(signal, t=signal.t + seconds, data={**signal.data, "observed_s": observed})


def _seconds(signal: Signal, name: str, default: float) -> float:
    value = signal.data.get(name)
    return value if isinstance(value, int | float) else default


def _job_state(signal: Signal) -> tuple[object, ...]:
    """Return what all ranks or nodes of a job report identically in one kind of signal."""
    return (signal.value, *map(signal.data.get, ("launch", "epoch", "attempt", "fence")))


def _is_reported_once(vote: Vote) -> bool:
    return vote.details.sure is True and any(piece.kind in REPORTED_ONCE for piece in vote.evidence)
