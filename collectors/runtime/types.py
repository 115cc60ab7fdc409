"""The collector interface, and filters that decide which values are reported as signals.

A reading ends as `Readings`, `NoData`, `NotSupported` or a `CollectorError`. A source that cannot
be read never shows up as a healthy-looking zero.
"""

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, ClassVar

import msgspec

from outrider.base.token_bucket import TokenBucket
from outrider.config.catalogue import CatalogueSection
from outrider.config.collectors import CollectorsSection
from outrider.protocol.pod_jobs import PodJob
from outrider.signals import Signal

#: The group that runs in a thread of the agent: for collectors that read the kernel's memory only,
#: and call no library that could crash.
IN_AGENT = "agent"


class CollectorError(Exception):
    """The source exists but cannot be read now; `str(error)` is one line for an operator."""


class MetricSample(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One value for `/metrics`.

    `name` is listed in `outrider.metrics`; label values are bounded in number.
    """

    name: str
    value: float
    labels: dict[str, str] = {}


class FoundRank(msgspec.Struct, frozen=True, array_like=True):
    """A process that a collector takes for a rank of the job with a key.

    `program`: the pid of what it runs, perhaps below a wrapper; 0: unknown, or it uses the SDK.
    `secrets`: the values of its secret variables. `uid`, `world`: as in `LocalRank`.
    `hang_seconds`: as `hang_timeout` returns it.
    `workers`: the pids of Ray's busy workers below it; None: it runs no Ray.
    """

    job: str
    rank: int = 0
    program: int = 0
    secrets: tuple[str, ...] = ()
    uid: int = -1
    world: int = 0
    hang_seconds: int | None = None
    workers: tuple[int, ...] | None = None

    @property
    def processes(self) -> tuple[int, ...]:
        """The pids that may run the user's training."""
        return (self.program, *(self.workers or ()))


class Readings(msgspec.Struct, frozen=True, kw_only=True, tag="readings"):
    """What one reading found.

    `samples` replace the collector's previous ones; None keeps them (a reading of events only).
    `ranks` tell the agent whose jobs run here. `note` names a source that replaces the usual one.
    `pods`: uids of the pods whose jobs the agent is to look up; None: the collector has none.
    `launcher_users`: those who run `outrider run` here. Only the launcher itself reports its job.
    `gap`: why the reading is incomplete; empty: it is not.
    """

    signals: list[Signal] = []
    samples: list[MetricSample] | None = None
    ranks: list[FoundRank] = []
    note: str = ""
    pods: list[str] | None = None
    launcher_users: list[int] = []
    gap: str = ""


class NoData(msgspec.Struct, frozen=True, tag="no_data"):
    """The source exists and has nothing to report now."""

    reason: str


class NotSupported(msgspec.Struct, frozen=True, tag="not_supported"):
    """This node has no such source. Checked again periodically: devices come and go."""

    reason: str


Outcome = Readings | NoData | NotSupported


class LocalRank(msgspec.Struct, frozen=True, kw_only=True):
    """A rank on this node that is connected to the agent.

    `uid` is its user as reported by the kernel; -1: not known. `world`: ranks of its job; 0: not
    known. `gpu_uuid` and `dump_prefix`, that of its flight recorder's dumps: empty if the rank does
    not report them.
    """

    job: str
    rank: int
    slot: int
    attempt: int
    pid: int
    uid: int = -1
    world: int = 0
    gpu_uuid: str = ""
    launch: str = ""
    dump_prefix: str = ""


class RankUpdate(msgspec.Struct, frozen=True, kw_only=True):
    """Sent to every collector: the current local ranks, and a job that is suspected to hang.

    `stalled`: False if the job may well be running, and only one of its nodes is late.
    `pods`: uid -> job, for those of `Readings.pods` that a witness has answered about.
    `found`: the ranks without the SDK.
    `witnesses_lost`: how often a witness has stopped answering; it may have lost its state.
    """

    ranks: list[LocalRank] = []
    suspected_job: str | None = None
    stalled: bool = True
    pods: dict[str, PodJob] = {}
    found: list[FoundRank] = []
    witnesses_lost: int = 0


class CollectorContext(msgspec.Struct, frozen=True, kw_only=True):
    """Node, folders and configuration of a collector.

    `state_dir` is in memory and survives a restart of the agent; with `[agent] state_dir` its
    `*.json` files also survive a reboot. `gpus` and `nics` are what `[fleet]` lists for the
    node (0 and empty: nothing listed).
    """

    node: str
    boot: str
    state_dir: str
    section: CollectorsSection
    gpus: int = 0
    nics: dict[str, str] = {}
    catalogue: CatalogueSection | None = None


class CallTracker:
    """Records the call that a collector is about to make, so that the agent can name a hung one.

    This base class records nothing; tests use it.
    """

    def __call__(self, call: str, **subject: Any) -> None:
        """Record a call. `subject`: keys of a signal (`gpu`, `uuid`, `nic`, `mount`, ..)."""


class Collector(ABC):
    """One source of data about a node. Runs in a worker process, one call at a time.

    name: of the entry point, the switch in `[agent] collectors`, and the label of its metrics.
    interval_seconds: time between readings.
    deadline_seconds: a `read` that takes longer is reported as hung. At most 9, so that the report
        arrives within 10 s.
    group: collectors of one group share a worker process, and wait while one of them
        blocks. Empty: a separate process. `IN_AGENT`: no process.
    kill_safe: whether the process may be killed during a call. False where that could harm a
        device.
    """

    name: ClassVar[str]
    interval_seconds: ClassVar[float] = 10.0
    deadline_seconds: ClassVar[float] = 8.0
    group: ClassVar[str] = ""
    kill_safe: ClassVar[bool] = True

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        self.context = context
        self.track_call = track_call

    @classmethod
    def configured(cls, section: CollectorsSection) -> NotSupported | None:
        """Return why the configuration does not enable this collector, or None if it does.

        A collector that is not enabled costs no process. By default no setting is needed.
        """
        return None

    @classmethod
    def preload(cls) -> None:
        """Import large libraries before the agent forks, so that all processes share the memory.

        A worker that imports for itself pays twice: for what it loads, and for the shared pages
        that loading modifies.
        """
        return

    def supported(self) -> NotSupported | None:
        """Return why this node lacks the source, or None if it has it. Must be cheap.

        By default a source that is configured is there.
        """
        return self.configured(self.context.section)

    @abstractmethod
    def read(self, now: float) -> Outcome:
        """Read the source once. `now`: monotonic seconds. Raises CollectorError."""

    def fileno(self) -> int | None:
        """Return a descriptor whose readiness triggers `read`; None: read at the interval only."""
        return None

    def on_delivered(self) -> None:
        """Handle delivery of the last reading to the agent: a cursor may advance. Must be cheap."""
        return

    def on_update(self, update: RankUpdate) -> None:
        """Handle a change of the local ranks. Must be cheap."""
        return

    def close(self) -> None:
        """Release open resources."""
        return

    def signal(
        self, now: float, kind: str, value: float | int | str | None = None, **fields: Any
    ) -> Signal:
        """Create a signal with this node and collector as its origin."""
        return Signal(
            t=now, kind=kind, value=value, node=self.context.node, source=self.name, **fields
        )


class ChangeFilter:
    """Passes values that are new or changed, and repeats unchanged ones after `refresh_seconds`.

    The repetition informs a witness that started later.
    """

    def __init__(self, refresh_seconds: float = 300.0) -> None:
        self._refresh_seconds = refresh_seconds
        self._sent: dict[Hashable, tuple[Any, float]] = {}

    def is_due(self, key: Hashable, value: Any, now: float) -> bool:
        """Return whether to send `value` of `key` now. If so, it counts as sent."""
        before = self._sent.get(key)
        if before is not None and before[0] == value and now - before[1] < self._refresh_seconds:
            return False
        self._sent[key] = (value, now)
        return True

    def retain(self, keys: set[Hashable]) -> None:
        """Forget all other keys, so that memory stays bounded and a returning key is new."""
        for key in self._sent.keys() - keys:
            del self._sent[key]


class Counters:
    """Increases of running counters.

    `resets` counts values that went backwards: a device was reset or a register wrapped.
    """

    def __init__(self) -> None:
        self._last: dict[Hashable, int] = {}
        self._devices: dict[Hashable, dict[str, int]] = {}
        self.resets = 0

    def grown(self, device: Hashable, values: dict[str, int]) -> list[str]:
        """Return the names of a device's counters that grew since its last reading."""
        before = self._devices.get(device, {})
        self._devices[device] = before | values
        changed = [name for name, value in values.items() if before.get(name, value) != value]
        self.resets += sum(values[name] < before[name] for name in changed)
        return [name for name in changed if values[name]]

    def increase(self, key: Hashable, value: int) -> int:
        """Return the growth since the last reading: 0 at first, the new value after a reset."""
        before = self._last.get(key)
        self._last[key] = value
        if before is None:
            return 0
        if value < before:
            self.resets += 1
            return value
        return value - before


@dataclass
class _Bucket:
    tokens: TokenBucket
    held: int = 0
    last: Signal | None = None


class RateLimiter:
    """Token bucket for each key: `burst` signals at once, then one per `seconds_each`.

    `suppressed` counts all signals that were held back. At most `keys_max` keys are kept; the least
    recently used one is dropped first.
    """

    def __init__(self, burst: int = 5, seconds_each: float = 10.0, keys_max: int = 1_000) -> None:
        self._burst = float(burst)
        self._seconds_each = seconds_each
        self._keys_max = keys_max
        self._buckets: OrderedDict[Hashable, _Bucket] = OrderedDict()
        self.suppressed = 0

    def allow(self, key: Hashable, signal: Signal, now: float) -> bool:
        """Return whether to send the signal now; otherwise it is counted for `summaries`."""
        bucket = self._buckets.get(key)
        if bucket is None:
            tokens = TokenBucket(
                burst=self._burst, refill=1, period_seconds=self._seconds_each, now=now
            )
            bucket = self._buckets[key] = _Bucket(tokens)
            if len(self._buckets) > self._keys_max:
                self._buckets.popitem(last=False)
        self._buckets.move_to_end(key)
        if bucket.tokens.take(1, now):
            return True
        bucket.held += 1
        bucket.last = signal
        self.suppressed += 1
        return False

    def summaries(self, now: float) -> list[Signal]:
        """Return the latest held signal of each key that may send again.

        `data.count` is the number of signals that it stands for.
        """
        signals = []
        for bucket in self._buckets.values():
            if bucket.last is not None and bucket.tokens.take(1, now):
                data = {**bucket.last.data, "count": bucket.held}
                signals.append(msgspec.structs.replace(bucket.last, data=data))
                bucket.held = 0
                bucket.last = None
        return signals
