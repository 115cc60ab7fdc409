"""Detect that this rank fails: a stall, an exception that leaves a step, or SIGTERM.

This module also sets time-outs on the rank's TCP connections, so that a lost host shows as a
transport error in seconds.

By default TCP notices a lost peer after 15 minutes or more, and a rank that only waits never does.
A shorter time-out also ends the connections of a healthy job whose network is cut for longer, so it
is off unless the job sets `OUTRIDER_PEER_TIMEOUT`.

Source: tcp(7), `TCP_KEEPIDLE`, `TCP_USER_TIMEOUT`.
"""

import math
import os
import re
import signal
import socket
import stat
import statistics
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

from outrider.base.redaction import redact, secret_values
from outrider.sdk.log import warn_once

#: The first steps compile and warm up: a median of fewer steps is not meaningful.
_MEDIAN_STEPS_MIN: Final = 3

#: Texts of failed collectives: gloo, NCCL, the c10d store.
#: Source: messages of torch 2.13 and gloo in real runs.
_COMMUNICATION = re.compile(
    r"gloo|NCCL|ProcessGroup|process group|Connection (?:reset|closed|refused)|Timed out waiting"
    r"|Broken pipe|Socket Timeout|sendBytes failed|recvValue failed|failed to recv"
    r"|wait timeout after|Application timeout caused pair closure|Read (?:error|timeout)"
    r"|Write timeout|monitoredBarrier|DistBackendError|DistNetworkError|DistStoreError",
    re.IGNORECASE,
)
#: gloo names its peer as [address]:port, and prints the port in the network's byte order (seen with
#: torch 2.13: the swapped number is the connection's port).
_PEER = re.compile(r"\[([0-9A-Fa-f.:]+)\]:(\d+)")
#: The rest is general advice ("This is typically caused by ..").
_TEXT_MAX = 1000
_CAUSES_MAX: Final = 8

VARIABLE: Final = "OUTRIDER_PEER_TIMEOUT"
#: Shortest time-out, seconds: one keep-alive probe a second, and two of them lost.
SECONDS_MIN: Final = 3
#: How often new connections are looked for, seconds: some are made at the first collective.
CHECK_SECONDS: Final = 5.0


def peer_timeout(environment: Mapping[str, str]) -> int:
    """Return the configured time-out, seconds; 0: none."""
    text = environment.get(VARIABLE, "")
    if not text:
        return 0
    if text.isdecimal() and SECONDS_MIN <= int(text) <= 3600:
        return int(text)
    warn_once(VARIABLE, f"{VARIABLE}={text!r} is not {SECONDS_MIN} to 3600 seconds: ignored")
    return 0


def limit_silence(seconds: int) -> None:
    """Set the time-out of all TCP connections of this process.

    A stopped process at the other end causes no error, because its kernel still answers.
    """
    options = {
        socket.TCP_KEEPIDLE: seconds - 2,
        socket.TCP_KEEPINTVL: 1,
        socket.TCP_KEEPCNT: 2,
        socket.TCP_USER_TIMEOUT: 1000 * seconds,
    }
    for name in os.listdir("/proc/self/fd"):
        try:
            # The duplicate of another kind of file would stay open.
            if not stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                continue
            with socket.socket(fileno=os.dup(int(name))) as connection:
                if connection.type == socket.SOCK_STREAM and connection.family in (
                    socket.AF_INET,
                    socket.AF_INET6,
                ):
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                    for option, value in options.items():
                        connection.setsockopt(socket.IPPROTO_TCP, option, value)
        except OSError:  # already closed
            continue


class PeerTimeout:
    """Sets the job's time-out on connections as they are made."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._seconds = peer_timeout(environment)
        self._due = 0.0 if self._seconds else math.inf

    def check(self, now: float) -> None:
        """Look for new connections, if it is time. `now`: monotonic seconds."""
        if now >= self._due:
            self._due = now + CHECK_SECONDS
            limit_silence(self._seconds)


class StallDetector:
    """A rank is stalled if no step finishes for several median steps in the phase `train`.

    Args:
        steps: how many median steps (>= 2).
        seconds: the least time, whatever the median is.

    Attributes:
        median_ns: median duration of the last steps; 0: not known yet.
    """

    def __init__(self, steps: float, seconds: float) -> None:
        self._steps = steps
        self._floor_ns = int(seconds * 1e9)
        self.median_ns = 0
        self._measured_at = -1

    def stalled(
        self, *, now_ns: int, training: bool, step: int, since_ns: int, durations: Sequence[int]
    ) -> bool:
        """Return whether the rank is stalled.

        Args:
            now_ns: the time.
            training: whether the phase is `train`.
            step: the last finished step.
            since_ns: when it finished, or when the phase began if that was later.
            durations: of the last steps, nanoseconds from end to end; in any order.
        """
        if step != self._measured_at and len(durations) >= _MEDIAN_STEPS_MIN:
            self._measured_at = step
            self.median_ns = int(statistics.median(durations))
        if not training or not self.median_ns:
            return False
        return now_ns - since_ns > max(self._floor_ns, int(self._steps * self.median_ns))


@dataclass(frozen=True, slots=True, kw_only=True)
class StepFailure:
    """An exception that left a step.

    Attributes:
        communication: whether a collective failed.
        library: `gloo`, `nccl` or `c10d`.
        peer: address that the message blames; None: it names none.
        port: port at that address.
    """

    text: str
    communication: bool
    library: str | None = None
    peer: str | None = None
    port: int | None = None


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and those it was raised from: a pipeline stage wraps that of a collective."""
    for _ in range(_CAUSES_MAX):
        yield error
        if error.__cause__ is None:
            return
        error = error.__cause__


def _is_communication(error: BaseException) -> bool:
    return isinstance(error, RuntimeError | OSError) and bool(_COMMUNICATION.search(_text(error)))


def _text(error: BaseException) -> str:
    text = redact(f"{type(error).__name__}: {error}", secret_values(os.environ))
    return " ".join(text.split())[:_TEXT_MAX]


def describe_failure(error: BaseException) -> StepFailure:
    """Distinguish a failed collective from a program error, and find the blamed peer."""
    error = next(filter(_is_communication, _causes(error)), error)
    text = _text(error)
    if not _is_communication(error):
        return StepFailure(text=text, communication=False)
    match = _PEER.search(text)
    lower = text.lower()
    return StepFailure(
        text=text,
        communication=True,
        library="nccl" if "nccl" in lower else "gloo" if "gloo" in lower else "c10d",
        peer=match[1].removeprefix("::ffff:") if match else None,
        port=socket.ntohs(int(match[2]) & 0xFFFF) if match else None,
    )


class SigtermListener:
    """SIGTERM as the side thread sees it, also while the training thread is stuck.

    Python runs signal handlers on the main thread only. The C half of its signal handling writes
    the signal's number into a file descriptor at once, which the side thread reads. The script's
    own handler is called as before.
    """

    def __init__(self) -> None:
        self._before: Any = None
        self._descriptors: tuple[int, int] | None = None

    @property
    def ends_process(self) -> bool:
        """Whether the side thread has to end the process: the script has set no handler so far."""
        return self._before == signal.SIG_DFL and signal.getsignal(signal.SIGTERM) == self._handle

    def install(self) -> None:
        """Begin to listen. Without effect outside the main thread or beside an event loop."""
        if threading.current_thread() is not threading.main_thread():
            warn_once("sigterm", "attached outside the main thread: SIGTERM is not handled")
            return
        reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        taken = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        if taken != -1:
            signal.set_wakeup_fd(taken, warn_on_full_buffer=False)
            os.close(reader)
            os.close(writer)
            warn_once(
                "sigterm",
                "signal.set_wakeup_fd is in use (by an event loop?): SIGTERM is not handled",
            )
            return
        self._descriptors = (reader, writer)
        self._before = signal.getsignal(signal.SIGTERM)
        signal.signal(signal.SIGTERM, self._handle)
        # SIGTERM to a data loader's worker process is not meant for its parent.
        os.register_at_fork(after_in_child=self.uninstall)

    def received(self) -> bool:
        """Return whether SIGTERM has arrived since the last call. For the side thread."""
        descriptors = self._descriptors
        if descriptors is None:
            return False
        try:
            return signal.SIGTERM in os.read(descriptors[0], 64)
        except BlockingIOError:
            return False

    def uninstall(self, *, still_read: bool = False) -> None:
        """Restore the handler and the descriptor from before.

        Args:
            still_read: the side thread may be reading the descriptor, so it stays open. Otherwise
                the next file that the script opens could get its number, and the thread would take
                bytes out of that file.
        """
        if self._descriptors is None or threading.current_thread() is not threading.main_thread():
            return
        if signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, self._before)
        signal.set_wakeup_fd(-1)
        for descriptor in () if still_read else self._descriptors:
            os.close(descriptor)
        self._descriptors = None

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if callable(self._before):
            self._before(number, frame)
        elif self.ends_process and callable(signal.getsignal(signal.SIGCHLD)):
            # Slurm signals every process of a step. torch's handler would raise for a loader's dead
            # worker anywhere in the training thread, also halfway through the optimizer.
            signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
