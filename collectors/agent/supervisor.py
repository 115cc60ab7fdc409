"""Supervise the collectors' worker processes: start, results, hung calls, replacement.

A worker that hangs is left alone until its call returns, or killed where the collector allows it.
Its group gets no second worker in the meantime, so calls to a broken device do not pile up. Its
series are removed from `/metrics`.
"""

import math
import os
import signal as signals
import socket
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.metrics import MetricFamily, metric_family
from collectors.runtime.call_status import (
    ActiveCall,
    CallStatus,
    HungWorker,
    HungWorkerStore,
    create_status_memory,
)
from collectors.runtime.discovery import DiscoveredCollectors
from collectors.runtime.fork_server import (
    ChannelError,
    MessageChannel,
    ReadResult,
    SpawnRequest,
    WorkerExited,
    WorkerStarted,
    fork_server_channel,
    restart_fork_server,
    start_worker_thread,
)
from collectors.runtime.types import (
    IN_AGENT,
    Collector,
    CollectorContext,
    FoundRank,
    MetricSample,
    NoData,
    NotSupported,
    RankUpdate,
    Readings,
)
from outrider.metrics import METRICS
from outrider.model.coverage import CollectorCondition
from outrider.signals import Signal

#: Samples leave `/metrics` when they are older than this many intervals, but at least
#: AGE_SECONDS_MIN: a collector that reads every second may be late by more than three.
AGE_INTERVALS = 3.0
AGE_SECONDS_MIN = 60.0
#: Samples of one collector in a scrape: 16 GPUs with 100 values each are 1,600.
SAMPLES_MAX = 5_000
#: Time between checks for hung calls; with a deadline of at most 9 s they are reported within 10.
CHECK_SECONDS = 0.5
#: No more of the time between two checks counts towards a call's age. In the rest the agent did not
#: run, and neither did its workers if their virtual machine or container was paused.
GAP_SECONDS_MAX = 2.0
#: A hung call is reported again after the first interval (the rule for hung calls needs an age of
#: 10 s), then at the second.
HUNG_REPEAT_SECONDS = (2.5, 30.0)
#: First and longest wait before a lost worker is replaced.
BACKOFF_SECONDS = (1.0, 60.0)

_Samples = dict[str, list[tuple[dict[str, str], float]]]


@dataclass
class CollectorState:
    """Latest state of one collector. `kind` None: it is not loaded."""

    kind: type[Collector] | None
    supported: bool | None = None
    success: bool | None = None
    reason: str = "not read yet"
    seconds: float = 0.0
    good_at: float | None = None
    errors: int = 0
    samples: list[MetricSample] = field(default_factory=list)
    launcher_users: list[int] = field(default_factory=list)
    gap: str = ""
    #: The samples that were last asked for, and their families.
    _grouped: tuple[list[MetricSample], list[MetricFamily]] | None = None

    @property
    def condition(self) -> CollectorCondition:
        """Whether the collector reads its source, by its last result."""
        if self.supported is False:
            return "absent"
        return "broken" if self.success is False else "reads"

    def families(self, node: str) -> list[MetricFamily]:
        """Return the samples by metric, each with the label `node`."""
        samples = self.samples
        if self._grouped is None or self._grouped[0] is not samples:
            found: _Samples = {}
            for sample in samples:
                sample.labels.setdefault("node", node)
                found.setdefault(sample.name, []).append((sample.labels, sample.value))
            self._grouped = (samples, [metric_family(*item) for item in found.items()])
        return self._grouped[1]

    def update(self, result: ReadResult) -> list[Signal]:
        """Apply the result of a reading; return its signals."""
        self.seconds = result.seconds
        if result.same:
            self.good_at = result.now if self.success else self.good_at
            return []
        match result.outcome:
            case Readings(signals=found, samples=samples, note=note, launcher_users=users):
                self._mark_good(note, result.now)
                self.launcher_users = users
                self.gap = result.outcome.gap
                if samples is not None:
                    valid = [
                        sample
                        for sample in samples
                        if sample.name in METRICS and math.isfinite(sample.value)
                    ]
                    self.samples = valid[:SAMPLES_MAX]
                return found
            case NoData(reason=reason):
                self._mark_good(reason, result.now)
            case NotSupported(reason=reason):
                self.supported = False
                self.success = None
                self.reason = reason
            case None:
                self.supported = True
                self.success = False
                self.reason = result.error or "failed"
                self.errors += 1
        self.samples = []
        return []

    def _mark_good(self, reason: str, now: float) -> None:
        self.supported = True
        self.success = True
        self.reason = reason
        self.good_at = now


def collector_families(
    states: dict[str, CollectorState], node: str, now: float
) -> Iterator[MetricFamily]:
    """Yield the health of all collectors, and the samples of those that read recently.

    `now`: monotonic seconds.
    """
    found: _Samples = {}
    for name, state in states.items():
        _add_health(found, {"node": node, "collector": name}, state, now)
        if state.kind is None or state.good_at is None:
            continue
        age_max = max(AGE_SECONDS_MIN, AGE_INTERVALS * state.kind.interval_seconds)
        if now - state.good_at > age_max:
            continue
        yield from state.families(node)
    for name, samples in found.items():
        yield metric_family(name, samples)


def _add_health(found: _Samples, labels: dict[str, str], state: CollectorState, now: float) -> None:
    def add(name: str, value: float) -> None:
        found.setdefault(f"outrider_collector_{name}", []).append((labels, value))

    add("errors_total", state.errors)
    if state.supported is not None:
        add("supported", float(state.supported))
    if state.success is not None:
        add("success", float(state.success))
        add("duration_seconds", state.seconds)
    if state.good_at is not None:
        add("age_seconds", now - state.good_at)


@dataclass
class _Worker:
    number: int
    names: list[str]
    is_thread: bool
    channel: MessageChannel | None = None
    pid: int = 0
    status: CallStatus | None = None
    #: The call that was last seen, and for how long the agent was stalled during it.
    call: ActiveCall | None = None
    stalled_seconds: float = 0.0
    #: The call that was reported as hung, when, and how often.
    hung_call: ActiveCall | None = None
    reported_at: float | None = None
    reports: int = 0
    restart_at: float = 0.0
    backoff: float = BACKOFF_SECONDS[0]
    starts: int = 0
    #: A worker of an earlier agent that still hangs.
    inherited: HungWorker | None = None

    @property
    def group(self) -> str:
        return "+".join(self.names)

    @property
    def process(self) -> int:
        return self.inherited.pid if self.inherited is not None else self.pid

    def clear_hung_call(self) -> None:
        self.hung_call = None
        self.reported_at = None
        self.reports = 0


class Supervisor:
    """Runs in the agent's loop. `on_read` is called with every result.

    Args:
        loop: the agent's loop.
        fork_server: the agent's end of the fork server's socket.
        found: the collectors to run.
        context: passed to every collector.
        emit: called with each signal.
    """

    def __init__(
        self,
        loop: EventLoop,
        fork_server: socket.socket,
        found: DiscoveredCollectors,
        context: CollectorContext,
        emit: Callable[[Signal], Any],
    ) -> None:
        self._loop = loop
        self._targets = found.targets
        self._context = context
        self._emit = emit
        self._fork_server = fork_server_channel(fork_server)
        self.states = {name: CollectorState(kind) for name, kind in found.kinds.items()}
        for name, reason in found.broken.items():
            self.states[name] = CollectorState(
                None, supported=True, success=False, reason=reason, errors=1
            )
        for name, reason in found.not_configured.items():
            self.states[name] = CollectorState(None, supported=False, reason=reason)
        groups: dict[str, list[str]] = {}
        for name, kind in found.kinds.items():
            disabled = kind.configured(context.section)
            if disabled is not None:
                self.states[name].supported = False
                self.states[name].reason = disabled.reason
                continue
            groups.setdefault(kind.group or name, []).append(name)
        self._workers = [
            _Worker(number, names, group == IN_AGENT)
            for number, (group, names) in enumerate(groups.items())
        ]
        self._hung_workers = HungWorkerStore(context.state_dir, context.boot)
        for group, hung in self._hung_workers.read().items():
            for worker in self._workers:
                if worker.group == group:
                    worker.inherited = hung
        self._update = RankUpdate()
        self._checked_t = loop.clock.monotonic()
        self.restarts = 0
        #: Called with each rank that a collector has found, before the signals of that reading.
        self.on_ranks: Callable[[list[FoundRank]], object] = lambda ranks: None
        self.on_pods: Callable[[list[str]], object] = lambda pods: None
        self._pods: list[str] = []
        self.on_read: Callable[[ReadResult], None] = lambda result: None

    def start(self) -> None:
        """Start the workers and the periodic checks."""
        self._loop.watch(self._fork_server, self._on_fork_server_message)
        self._loop.every(CHECK_SECONDS, self.check)

    def notify(self, update: RankUpdate) -> None:
        """Send an update of the local ranks to every collector."""
        self._update = update
        for worker in self._workers:
            self._send_update(worker)

    def close(self) -> None:
        """Disconnect from all workers; they exit by themselves."""
        for worker in self._workers:
            if worker.channel is not None:
                self._disconnect(worker)
        self._loop.unwatch(self._fork_server)
        self._fork_server.close()

    def check(self) -> None:
        """Start workers that are due, and report calls that do not return."""
        now = self._loop.clock.monotonic()
        for worker in self._workers:
            if worker.inherited is not None:
                if worker.inherited.alive():
                    self._check_deadline(worker, worker.inherited.call, now)
                    continue
                self._on_returned(worker)
                worker.inherited = None
                self._hung_workers.remove(worker.group)
            if worker.channel is None and worker.pid and not _alive(worker.pid):
                self._on_lost(worker, "its process no longer exists")
            if worker.channel is None and not worker.pid and now >= worker.restart_at:
                self._spawn(worker, now)
            elif worker.status is not None:
                call = worker.status.read()
                if worker.hung_call is not None and call != worker.hung_call:
                    self._on_returned(worker)
                if call is not None and call.collector in self.states:
                    self._check_deadline(worker, call, now)
        self._checked_t = now

    def families(self) -> Iterable[MetricFamily]:
        """Return the collectors' health and their samples."""
        now = self._loop.clock.monotonic()
        return collector_families(self.states, self._context.node, now)

    def _spawn(self, worker: _Worker, now: float) -> None:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        status_memory = create_status_memory()
        targets = {name: self._targets[name] for name in worker.names}
        request = SpawnRequest(worker=worker.number, collectors=targets, context=self._context)
        try:
            if worker.is_thread:
                start_worker_thread(request, theirs, status_memory)
            else:
                self._fork_server.send(request, [theirs.fileno(), status_memory])
        except ChannelError:
            ours.close()
            os.close(status_memory)
            self._replace_fork_server()
            worker.restart_at = now + worker.backoff
            return
        finally:
            theirs.close()
        worker.starts += 1
        self.restarts += worker.starts > 1
        worker.clear_hung_call()
        worker.status = CallStatus(status_memory)
        os.close(status_memory)
        worker.channel = MessageChannel(ours, ReadResult)
        self._loop.watch(worker.channel, lambda: self._on_worker_message(worker))
        self._send_update(worker)

    def _replace_fork_server(self) -> None:
        """Start another fork server; the workers of the lost one continue without a parent."""
        self._loop.unwatch(self._fork_server)
        self._fork_server.close()
        self._fork_server = fork_server_channel(restart_fork_server())
        self._loop.watch(self._fork_server, self._on_fork_server_message)

    def _on_fork_server_message(self) -> None:
        try:
            messages, _ = self._fork_server.receive()
        except ChannelError:
            self._replace_fork_server()
            return
        for message in messages:
            worker = self._workers[message.worker]
            if isinstance(message, WorkerStarted):
                worker.pid = message.pid
            elif isinstance(message, WorkerExited):
                self._on_lost(worker, f"its process exited with {message.code}")

    def _on_worker_message(self, worker: _Worker) -> None:
        if worker.channel is None:
            return
        try:
            messages, _ = worker.channel.receive()
        except ChannelError:
            self._disconnect(worker)  # the fork server reports the exit of a process
            if worker.is_thread:
                self._on_lost(worker, "its thread ended")
            return
        self._on_returned(worker)
        for message in messages:
            worker.backoff = BACKOFF_SECONDS[0]
            self._on_result(message)

    def _on_result(self, result: ReadResult) -> None:
        state = self.states.get(result.collector)
        if state is None:
            return
        if isinstance(result.outcome, Readings) and result.outcome.pods is not None:
            self._pods = result.outcome.pods
            self.on_ranks(result.outcome.ranks)
        self.on_pods(self._pods)  # also if they are the same: their jobs may be known by now
        for signal in state.update(result):
            self._emit(signal)
        self.on_read(result)

    def _check_deadline(self, worker: _Worker, call: ActiveCall, now: float) -> None:
        kind = self.states[call.collector].kind
        if call != worker.call:
            worker.call = call
            worker.stalled_seconds = 0.0
        worker.stalled_seconds += max(0.0, now - max(call.now, self._checked_t) - GAP_SECONDS_MAX)
        age = now - call.now - worker.stalled_seconds
        if kind is None or age < kind.deadline_seconds:
            return
        repeat_seconds = HUNG_REPEAT_SECONDS[0 if worker.reports == 1 else 1]
        if worker.reported_at is None or now - worker.reported_at >= repeat_seconds:
            if worker.hung_call is None and worker.pid:
                self._hung_workers.add(worker.group, worker.pid, call)
            worker.reported_at = now
            worker.reports += 1
            worker.hung_call = call
            for name in worker.names:
                state = self.states[name]
                state.success = False
                state.samples = []
                state.reason = f"{call.collector}: {call.call} does not return"
            self._emit_driver_call(call, age, now, returned=False)
        if kind.kill_safe and age > 2 * kind.deadline_seconds and worker.process > 0:
            self._kill(worker)

    def _on_returned(self, worker: _Worker) -> None:
        """Report that a hung call has returned, if there was one."""
        if worker.hung_call is not None:
            now = self._loop.clock.monotonic()
            call = worker.hung_call
            self._emit_driver_call(call, now - call.now, now, returned=True)
            worker.clear_hung_call()
            self._hung_workers.remove(worker.group)

    def _emit_driver_call(
        self, call: ActiveCall, age: float, now: float, *, returned: bool
    ) -> None:
        seconds = round(age, 3)
        subject = {
            key: value for key, value in call.subject.items() if key in Signal.__struct_fields__
        }
        self._emit(
            Signal(
                t=now,
                kind="driver_call",
                node=self._context.node,
                source="agent",
                value=0.0 if returned else seconds,
                data={
                    "call": call.call,
                    "collector": call.collector,
                    "returned": returned,
                    "stuck_s": seconds,
                },
                **subject,
            )
        )

    def _kill(self, worker: _Worker) -> None:
        try:
            os.kill(worker.process, signals.SIGKILL)  # only the fork server reaps this pid
        except ProcessLookupError:
            return

    def _on_lost(self, worker: _Worker, why: str) -> None:
        """Schedule a replacement, with a wait that doubles each time."""
        self._on_returned(worker)
        self._disconnect(worker)
        worker.pid = 0
        worker.restart_at = self._loop.clock.monotonic() + worker.backoff
        worker.backoff = min(2 * worker.backoff, BACKOFF_SECONDS[1])
        for name in worker.names:
            state = self.states[name]
            if state.success is not False:
                state.success = False
                state.reason = why
                state.errors += 1
            state.samples = []

    def _disconnect(self, worker: _Worker) -> None:
        if worker.channel is not None:
            self._loop.unwatch(worker.channel)
            worker.channel.close()
            worker.channel = None
        if worker.status is not None:
            worker.status.close()
            worker.status = None

    def _send_update(self, worker: _Worker) -> None:
        if worker.channel is None or worker.hung_call is not None:
            return
        try:
            worker.channel.send(self._update)
        except ChannelError:
            self._disconnect(worker)


def _alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
