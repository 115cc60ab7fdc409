"""The agent's `/metrics` page, and the metrics of the jobs on this node.

The page is rendered from values in memory, at most once per interval and on request. It is served
on loopback, or on another address to clients with a viewer token. A scrape never reads a device.
"""

import contextlib
import functools
import http.server
import ipaddress
import math
import socket
import socketserver
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from hmac import compare_digest
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from collectors.agent.loop import EventLoop
from outrider.errors import InputError
from outrider.gzip_pages import accepts_gzip, to_gzip
from outrider.metrics import METRICS
from outrider.signals import PHASES, Signal, SignalData, as_figure

if TYPE_CHECKING:
    from outrider.tls import ReloadingContext

#: Concurrent scrapes; two Prometheus servers and an operator are three. For a further one, the
#: address with most connections loses its oldest.
SCRAPES_MAX = 8
#: Threads of scrapes, with those of displaced connections that have not ended yet.
THREADS_MAX = 4 * SCRAPES_MAX
#: A connection is closed after this time, however slowly its request arrives.
REQUEST_SECONDS = 5.0
#: Jobs kept; a node runs a few at a time.
JOBS_MAX = 64
#: How long a job without ranks is shown: a restart takes less, and a scrape each minute sees its
#: end.
ENDED_SECONDS = 600.0
#: Parts of a step: label -> key in the data of a `step` signal.
STEP_PARTS = {"step": "step_s", "data": "data_s", "compute": "compute_s", "wait": "wait_s"}
_SNAPSHOT_STATES = ("begin", "staged", "committed", "failed", "restored")
_SNAPSHOT_CAUSES = ("periodic", "emergency", "restore")
#: Parts of a snapshot: label -> key in the data of a `snapshot` signal.
_SNAPSHOT_PARTS = {"copy": "seconds", "verify": "verify_s", "load": "load_s"}
_MEANS = {
    "outrider_job_loss": "loss",
    "outrider_job_gradient_norm": "grad_norm",
    "outrider_job_learning_rate": "lr",
    "outrider_job_reference_loss": "reference_loss",
}
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_NOT_FINITE = {"nan": "NaN", "inf": "+Inf", "-inf": "-Inf"}
_Reading = tuple[str, dict[str, str], float]


class MetricFamily(NamedTuple):
    """One metric with its samples (labels, value). A counter's `name` lacks `_total`."""

    name: str
    kind: Literal["counter", "gauge"]
    help: str
    samples: list[tuple[dict[str, str], float]]


def metric_family(name: str, samples: list[tuple[dict[str, str], float]]) -> MetricFamily:
    """Return the family of a metric that `outrider.metrics` lists."""
    entry = METRICS[name]
    if entry.type == "counter":
        return MetricFamily(name.removesuffix("_total"), "counter", entry.help, samples)
    return MetricFamily(name, "gauge", entry.help, samples)


class MetricsPage:
    """The page's text. `sources` are called for families when it is rendered.

    A source that fails is left out and counted in `failures`.

    Args:
        seconds: shortest time between two renderings.
    """

    def __init__(self, seconds: float) -> None:
        self.sources: list[Callable[[], Iterable[MetricFamily]]] = []
        self.failures = 0
        self._seconds = seconds
        self._lock = threading.Lock()
        self._body = b""
        self._fresh_until = 0.0
        self._rendered: dict[str, tuple[MetricFamily, bytes]] = {}

    def render(self) -> bytes:
        """Return the page. Families without a change are not rendered again."""
        with self._lock:
            now = time.monotonic()
            if now >= self._fresh_until:
                self._rendered = {
                    one.name: (one, self._render_family(one)) for one in self._families()
                }
                self._body = b"".join(body for _, body in self._rendered.values())
                self._fresh_until = now + self._seconds
            return self._body

    def _families(self) -> list[MetricFamily]:
        """Collect all families; merge those with the same name."""
        merged: dict[str, MetricFamily] = {}
        for source in self.sources:
            try:
                for one in source():
                    known = merged.setdefault(one.name, one)
                    if known is not one:
                        merged[one.name] = known._replace(samples=known.samples + one.samples)
            except Exception:
                self.failures += 1
        return list(merged.values())

    def _render_family(self, one: MetricFamily) -> bytes:
        before = self._rendered.get(one.name)
        if before is not None and before[0] == one:
            return before[1]
        try:
            return _exposition(one).encode()
        except Exception:
            self.failures += 1  # an invalid sample costs its family, not the page
            return b""


def _exposition(family: MetricFamily) -> str:
    """Return a family in Prometheus's text format 0.0.4.

    The client library would take three times as long, and 2 MB on every node.
    """
    name = family.name + ("_total" if family.kind == "counter" else "")
    help_text = family.help.replace("\\", r"\\").replace("\n", r"\n")
    lines = [f"# HELP {name} {help_text}\n# TYPE {name} {family.kind}\n"]
    for labels, value in family.samples:
        pairs = ",".join(map(_label, sorted(labels.items())))
        number = repr(float(value))
        series = f"{name}{{{pairs}}}" if pairs else name
        lines.append(f"{series} {_NOT_FINITE.get(number, number)}\n")
    return "".join(lines)


@functools.lru_cache(maxsize=1024)
def _label(pair: tuple[str, str]) -> str:
    name, value = pair
    if not (name.isascii() and name.isidentifier()):
        raise ValueError(f"{name!r} is not a name of a label")
    escaped = value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
    return f'{name}="{escaped}"'


class MetricsServer:
    """Serves the page, each scrape in its own thread.

    Args:
        page: what to serve.
        address, port: where to listen.
        tokens: viewer tokens; may be empty on loopback only.
        tls: certificate; None: plain HTTP.

    Raises:
        InputError: no token although the address is not loopback, or the port is in use.
    """

    def __init__(
        self,
        page: MetricsPage,
        address: str,
        port: int,
        tokens: tuple[str, ...],
        tls: "ReloadingContext | None" = None,
    ) -> None:
        if not tokens and not _is_loopback(address):
            raise InputError(
                f"is {address}, which is not loopback: set security.viewer_token_file",
                key="agent.metrics_address",
            )
        try:
            self._server = _Server((address, port), _handler(page, tokens), tls)
        except OSError as error:
            raise InputError(
                f"port {port} at {address}: {error.strerror}", key="agent.metrics_port"
            ) from None
        self.port: int = self._server.server_address[1]

    def start(self, loop: EventLoop) -> None:
        """Accept connections from the loop."""
        self._server.loop = loop
        loop.watch(self._server, self._server.handle_request)

    def close(self, loop: EventLoop) -> None:
        """Stop serving."""
        loop.unwatch(self._server)
        self._server.server_close()


class _Server(socketserver.ThreadingTCPServer):
    """Bounds its connections. Not `http.server.HTTPServer`, which looks up the host's name."""

    allow_reuse_address = True
    daemon_threads = True
    block_on_close = False
    #: Never wait in `handle_request`: the client may have disconnected already.
    timeout = 0
    request_queue_size = 128
    loop: EventLoop

    def __init__(
        self,
        address: tuple[str, int],
        handler: type[socketserver.StreamRequestHandler],
        tls: "ReloadingContext | None",
    ) -> None:
        self._tls = tls
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._free = threading.BoundedSemaphore(THREADS_MAX)
        #: Connections, oldest first -> their address, and a duplicate, as TLS detaches the socket.
        self._open: dict[socket.socket, tuple[str, socket.socket]] = {}
        super().__init__(address, handler)
        self.socket.setblocking(False)

    def process_request(self, request: Any, client_address: Any) -> None:
        self._open[request] = (client_address[0], request.dup())
        self.loop.call_later(REQUEST_SECONDS, lambda: self._disconnect(request))
        self._make_room()
        if not self._free.acquire(blocking=False):
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except RuntimeError:  # no thread can be started
            self._free.release()
            self.shutdown_request(request)

    def shutdown_request(self, request: Any) -> None:
        self._disconnect(request)
        super().shutdown_request(request)

    def _make_room(self) -> None:
        addresses = {one: address for one, (address, _) in self._open.copy().items()}
        if len(addresses) > SCRAPES_MAX:
            counts = Counter(addresses.values())
            self._disconnect(max(addresses, key=lambda one: counts[addresses[one]]))

    def _disconnect(self, request: socket.socket) -> None:
        """End a connection, and so wake its thread. Called by the loop and by that thread."""
        with contextlib.suppress(KeyError, OSError), self._open.pop(request)[1] as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Do the TLS handshake in the scrape's thread, where a silent client blocks nothing."""
        if self._tls is None:
            super().finish_request(request, client_address)
            return
        request.settimeout(REQUEST_SECONDS)
        with self._tls.wrap_socket(request, server_side=True) as wrapped:
            super().finish_request(wrapped, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore clients that disconnect during a request, or do not speak HTTP."""


def _handler(page: MetricsPage, tokens: tuple[str, ...]) -> type[socketserver.StreamRequestHandler]:
    allowed = [f"Bearer {token}".encode() for token in tokens]

    class Handler(http.server.BaseHTTPRequestHandler):
        timeout = REQUEST_SECONDS

        def do_GET(self) -> None:
            given = self.headers.get("Authorization", "").encode("latin-1")
            if allowed and not any(compare_digest(given, one) for one in allowed):
                self._reply(401, b"a viewer's token is needed\n", {"WWW-Authenticate": "Bearer"})
            elif self.path.partition("?")[0] != "/metrics":
                self._reply(404, b"the page is /metrics\n", {})
            elif accepts_gzip(self.headers.get("Accept-Encoding", "")):
                self._reply(200, to_gzip(page.render()), {"Content-Encoding": "gzip"})
            else:
                self._reply(200, page.render(), {})

        def _reply(self, status: int, body: bytes, headers: dict[str, str]) -> None:
            self.send_response_only(status)
            self.send_header("Content-Type", CONTENT_TYPE if status == 200 else "text/plain")
            self.send_header("Content-Length", str(len(body)))
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Log no requests."""

    return Handler


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return address == "localhost"


class _Rank:
    def __init__(self, phase: str, since: float) -> None:
        self.phase = phase
        self.since = since
        self.step: int | None = None
        self.data: SignalData = {}


class _Job:
    def __init__(self) -> None:
        self.attempt = 0
        self.updated_at = 0.0
        self.ranks: dict[int, _Rank] = {}
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.exits: Counter[str] = Counter()
        self.snapshots: Counter[tuple[str, str]] = Counter()
        self.snapshot_step: int | None = None
        self.snapshot_seconds: dict[str, float] = {}
        self.snapshot_begins: dict[int, float] = {}

    def enter_phase(self, number: int, phase: str, t: float) -> _Rank:
        """Return the rank, in `phase` since `t`; earlier time counts for its previous phase."""
        rank = self.ranks.get(number)
        if rank is None:
            rank = self.ranks[number] = _Rank(phase, t)
        elif rank.phase != phase:
            self.end_phase(rank, t)
            rank.phase = phase
            rank.since = t
        return rank

    def end_phase(self, rank: _Rank, t: float) -> None:
        self.seconds[rank.phase] += max(0.0, t - rank.since)


class JobMetrics:
    """Metrics of the jobs on this node, from the signals of local ranks.

    Steps, loss, time by phase, snapshots. Bounded: ranks and steps are not labels, a job disappears
    ten minutes after its last rank, and at most 64 are kept. The values are those of the job's
    newest attempt. The agent's loop and the scrapes' threads both call this, hence the lock.

    Args:
        node: name of this node.
        clock: returns monotonic seconds.
    """

    def __init__(self, node: str, clock: Callable[[], float]) -> None:
        self._node = node
        self._clock = clock
        self._jobs: dict[str, _Job] = {}
        self._lock = threading.Lock()

    def observe(self, signal: Signal) -> None:
        """Add a signal of a local rank; others are ignored."""
        if signal.job is None or signal.rank is None or signal.kind not in _OBSERVERS:
            return
        with self._lock:
            job = self._job(signal.job)
            attempt = signal.data.get("attempt")
            if isinstance(attempt, int) and attempt != job.attempt:
                if attempt < job.attempt:
                    return
                for rank in job.ranks.values():
                    job.end_phase(rank, signal.t)
                job.attempt = attempt
                job.ranks = {}
            job.updated_at = signal.t
            _OBSERVERS[signal.kind](job, signal.rank, signal)

    def families(self) -> Iterable[MetricFamily]:
        """Return the current metrics of all jobs."""
        now = self._clock()
        with self._lock:
            self._jobs = {
                name: job
                for name, job in self._jobs.items()
                if job.ranks or now - job.updated_at < ENDED_SECONDS
            }
            samples: dict[str, list[tuple[dict[str, str], float]]] = {}
            for name, job in self._jobs.items():
                for metric, labels, value in _readings(job, now):
                    all_labels = {"node": self._node, "job": name, **labels}
                    samples.setdefault(metric, []).append((all_labels, value))
        return [metric_family(metric, found) for metric, found in samples.items()]

    def _job(self, name: str) -> _Job:
        if name not in self._jobs:
            while len(self._jobs) >= JOBS_MAX:
                del self._jobs[min(self._jobs, key=lambda known: self._jobs[known].updated_at)]
            self._jobs[name] = _Job()
        return self._jobs[name]


def _on_step(job: _Job, number: int, signal: Signal) -> None:
    if not isinstance(signal.value, int):
        return
    phase = job.ranks[number].phase if number in job.ranks else "train"
    rank = job.enter_phase(number, "train" if phase in ("init", "compile") else phase, signal.t)
    rank.step = signal.value
    rank.data = signal.data


def _on_phase(job: _Job, number: int, signal: Signal) -> None:
    stalled = signal.data.get("situation") == "stalled"
    phase = "stalled" if stalled else str(signal.value)
    if stalled or phase in PHASES:
        job.enter_phase(number, phase, signal.t)


def _on_exit(job: _Job, number: int, signal: Signal) -> None:
    rank = job.ranks.pop(number, None)
    if rank is not None:
        job.end_phase(rank, signal.t)
    if isinstance(signal.value, int):
        job.exits["good" if signal.value == 0 else "bad"] += 1
    else:
        job.exits["unknown"] += 1


def _on_snapshot(job: _Job, number: int, signal: Signal) -> None:
    data = signal.data
    state = str(data.get("state"))
    cause = str(data.get("cause"))
    if state not in _SNAPSHOT_STATES:
        return
    job.snapshots[state, cause if cause in _SNAPSHOT_CAUSES else "other"] += 1
    if state == "begin":
        job.snapshot_begins[number] = signal.t
    elif state in ("committed", "failed") and number in job.snapshot_begins:
        job.snapshot_seconds["write"] = signal.t - job.snapshot_begins.pop(number)
    for part, key in _SNAPSHOT_PARTS.items():
        if isinstance(data.get(key), int | float):
            job.snapshot_seconds[part] = float(data[key])
    if state == "committed" and isinstance(signal.value, int):
        job.snapshot_step = max(job.snapshot_step or 0, signal.value)


_OBSERVERS: dict[str, Callable[[_Job, int, Signal], None]] = {
    "step": _on_step,
    "phase": _on_phase,
    "process_exit": _on_exit,
    "snapshot": _on_snapshot,
}


def _readings(job: _Job, now: float) -> Iterator[_Reading]:
    yield "outrider_job_attempt", {}, float(job.attempt)
    seconds = defaultdict(float, job.seconds)
    for rank in job.ranks.values():
        seconds[rank.phase] += max(0.0, now - rank.since)
    for phase, count in Counter(rank.phase for rank in job.ranks.values()).items():
        yield "outrider_job_ranks", {"phase": phase}, float(count)
    for phase, total in seconds.items():
        yield "outrider_job_phase_seconds_total", {"phase": phase}, total
    for outcome, count in job.exits.items():
        yield "outrider_job_exits_total", {"outcome": outcome}, float(count)
    yield from _step_readings([rank for rank in job.ranks.values() if rank.step is not None])
    for (state, cause), count in job.snapshots.items():
        yield "outrider_job_snapshots_total", {"state": state, "cause": cause}, float(count)
    if job.snapshot_step is not None:
        yield "outrider_job_snapshot_step", {}, float(job.snapshot_step)
    for part, value in job.snapshot_seconds.items():
        yield "outrider_job_snapshot_seconds", {"part": part}, value


def _step_readings(ranks: list[_Rank]) -> Iterator[_Reading]:
    if not ranks:
        return
    yield "outrider_job_step", {}, float(min(rank.step for rank in ranks if rank.step is not None))
    for part, key in STEP_PARTS.items():
        finite = [seconds for seconds in _values(ranks, key) if math.isfinite(seconds)]
        if finite:
            yield "outrider_job_step_seconds", {"part": part}, max(finite)
    for metric, key in _MEANS.items():
        # One rank's NaN makes the mean NaN, which is a valid sample for Prometheus.
        if values := _values(ranks, key):
            yield metric, {}, sum(values) / len(values)
    if counts := _values(ranks, "unchanged"):
        yield "outrider_job_unchanged_updates", {}, min(counts)
    rates = [
        rank.data["tokens"] / rank.data["step_s"]
        for rank in ranks
        if rank.data.get("tokens") and rank.data.get("step_s")
    ]
    if rates and math.isfinite(total := float(sum(rates))):
        yield "outrider_job_tokens_per_second", {}, total


def _values(ranks: list[_Rank], key: str) -> list[float]:
    return [value for rank in ranks if (value := as_figure(rank.data.get(key))) is not None]
