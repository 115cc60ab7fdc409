"""Signals: single observations, with one typed payload for each kind.

Collectors make them, agents send them, witnesses evaluate them, and traces record them. On the wire
a payload is the dictionary `data`; `validate` decodes it. This module needs msgspec (extra `cli`),
so the SDK inside a training job does not import it.
"""

import math
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

import msgspec

from outrider.base.rank_environment import OWNER_CHARS_MAX
from outrider.base.system.nesting import (
    check_depth,
)
from outrider.model.job_keys import JobUser, job_key, own_id
from outrider.model.restart_phases import RestartPhases

Layer = Literal["hardware", "communication", "application", "operator"]

#: kind -> evidence layer. Signals of other kinds are counted as unknown and ignored.
KINDS: Final[dict[str, Layer]] = {
    "heartbeat": "hardware",
    "probe": "hardware",
    "power": "hardware",
    "xid": "hardware",
    "sxid": "hardware",
    "ecc": "hardware",
    "row_remap": "hardware",
    "nvlink": "hardware",
    "pcie": "hardware",
    "gpu_state": "hardware",
    "gpu_count": "hardware",
    "driver_call": "hardware",
    "link": "hardware",
    "port_counters": "hardware",
    "kernel": "hardware",
    "storage": "hardware",
    "reclaim": "hardware",
    # A node's parts of one kind; the value is `ports` or `gpus`.
    "inventory": "hardware",
    # A fan, a power supply or their redundancy; the value is `failed` or `ok`.
    "sensor": "hardware",
    # The result of an active test of a node: `passed`, `failed` or `unknown`.
    "node_check": "hardware",
    # What other tools report of a node; the value is `failed`, `warning` or `ok`.
    "node_report": "hardware",
    "collective_timeout": "communication",
    "collective_error": "communication",
    "flight_record": "communication",
    "step": "application",
    # A rank's own figures around a step that went wrong; the value is that step.
    "figures": "application",
    "phase": "application",
    "stacks": "application",
    # What an agent sees of a job that reports no steps; the value is a `Motion`.
    "activity": "application",
    "rank_gpus": "application",
    # What a rank has printed or raised that may say why it ends.
    "rank_error": "application",
    "process_exit": "application",
    "snapshot": "application",
    # A scheduler's word on a job without progress: `suspended`, or `resumed` at `observed_s`.
    "suspension": "operator",
    "maintenance": "operator",
    # All nodes that are empty, and that others have drained in their scheduler.
    "drained_nodes": "operator",
    # All nodes on which a scheduler runs several jobs.
    "shared_nodes": "operator",
    # All jobs that are over by the leader's records, and whose exits this witness lacks.
    "ended_jobs": "operator",
    # An operator has accepted a part as it is; the value is that of its `inventory`.
    "part_accepted": "operator",
    "witness": "operator",
    # Whether a witness can read the store that stands in for agents: `ok` or `failed`.
    "metrics_store": "operator",
    # Members of a job; the value is the attempt.
    "job": "operator",
    # A launcher's account of the time that a restart took. No rule judges by it.
    "restart_phases": "operator",
}

#: A signal's payload as it is on the wire. Collectors write it, and `validate` reads it into the
#: record of the signal's kind (`PAYLOADS`), which the rules use.
SignalData = dict[str, Any]

#: Longest name in a signal that an agent sends, such as that of a job or a mount.
NAME_CHARS_MAX: Final = 1024

PHASES: Final = ("init", "compile", "train", "data", "checkpoint", "eval", "idle", "end")


class Subject(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What a signal, a vote or an incident is about: every name of it that is known.

    Attributes:
        fleet: `all` or `agents`, if the monitoring itself fails.
        power, rack, rail: what several nodes or ports share.
    """

    node: str | None = None
    gpu: int | None = None
    pci: str | None = None
    uuid: str | None = None
    nic: str | None = None
    port: int | str | None = None
    link: int | None = None
    switch: str | None = None
    mount: str | None = None
    server: str | None = None
    job: str | None = None
    rank: int | None = None
    process: int | str | None = None
    snapshot: str | None = None
    witness: str | None = None
    fleet: str | None = None
    power: str | None = None
    rack: str | None = None
    rail: str | None = None

    def names(self) -> dict[str, int | str]:
        """Return the keys that are set, always in the same order."""
        values = msgspec.structs.astuple(self)
        return {
            key: value
            for key, value in zip(self.__struct_fields__, values, strict=True)
            if value is not None
        }

    def __or__(self, newer: Subject) -> Subject:
        """Return the names of both; those of `newer` replace older ones."""
        return msgspec.structs.replace(self, **newer.names())

    @staticmethod
    def of(key: str, name: str) -> Subject:
        """Return the subject with one name; `key` is a field."""
        return msgspec.structs.replace(Subject(), **{key: name})

    def without(self, *keys: str) -> Subject:
        """Return the subject without these keys."""
        return msgspec.structs.replace(self, **dict.fromkeys(keys))

    def __str__(self) -> str:
        return ",".join(f"{key}={value}" for key, value in self.names().items())


#: Sources of text that any program can print: a parsed file, and the agent's collector `logs`.
PRINTED: Final = frozenset({"log", "logs"})
#: Source of what is derived from the series of a metrics store. A series that is missing there may
#: have been dropped, relabelled or delayed on its way.
STORE: Final = "prometheus"
#: Reason code of a suspicion that rests on such a missing series alone. It pages, and no more.
NO_SERIES: Final = "no_series"


class Signal(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One observation, as it is sent and recorded. The subject keys say what it is about.

    Attributes:
        t: arrival at the observer, in seconds on the observer's monotonic clock.
        kind: a key of `KINDS`.
        data: the payload (see `PAYLOADS`).
        text: the raw line, kept as evidence.
    """

    t: float
    kind: str
    node: str | None = None
    gpu: int | None = None
    pci: str | None = None
    uuid: str | None = None
    nic: str | None = None
    port: int | str | None = None
    link: int | None = None
    switch: str | None = None
    mount: str | None = None
    server: str | None = None
    job: str | None = None
    rank: int | None = None
    process: int | str | None = None
    snapshot: str | None = None
    witness: str | None = None
    source: str | None = None
    value: float | int | str | None = None
    data: SignalData = msgspec.field(default_factory=dict)
    text: str | None = None
    #: Identifies duplicates: "<node>/<boot>/<agent start>/<number>"; absent in traces.
    id: str | None = None

    def subject(self) -> Subject:
        """Return what the signal is about."""
        return Subject(
            node=self.node,
            gpu=self.gpu,
            pci=self.pci,
            uuid=self.uuid,
            nic=self.nic,
            port=self.port,
            link=self.link,
            switch=self.switch,
            mount=self.mount,
            server=self.server,
            job=self.job,
            rank=self.rank,
            process=self.process,
            snapshot=self.snapshot,
            witness=self.witness,
        )


#: For `isinstance` on the path of each step; `int | float` builds a new object every time.
NUMBER: Final = (int, float)


def as_metric_value(value: Any) -> float | None:
    """Return a training metric, which may be text ("NaN", "2.31"), as a number.

    None if it is not a number.
    """
    if type(value) is float:
        return value
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        return None
    try:
        return float(value)
    except ValueError, OverflowError:
        return None


def json_number(value: float | None) -> float | str | None:
    """Return a number as JSON can represent it.

    "NaN", "Infinity" and "-Infinity" become text, as in protobuf's JSON mapping.
    """
    if value is None or math.isfinite(value):
        return value
    return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"


def encode_json(signal: Signal) -> bytes:
    """Return a signal as JSON, its numbers as `json_number` writes them.

    msgspec alone writes null for a number that is not finite; null means "unknown", and a NaN that
    was reported is not that.
    """
    body = _JSON_ENCODER.encode(signal)
    if b"null" not in body:
        return body
    value, data = _json_numbers(signal.value), _json_numbers(signal.data)
    return _JSON_ENCODER.encode(msgspec.structs.replace(signal, value=value, data=data))


def _json_numbers(value: Any) -> Any:
    match value:
        case float():
            return json_number(value)
        case dict():
            return {key: _json_numbers(item) for key, item in value.items()}
        case list() | tuple():
            return [_json_numbers(item) for item in value]
    return value


_JSON_ENCODER = msgspec.json.Encoder()
_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(list[Signal])


def encode_batch(signals: list[Signal]) -> bytes:
    """Encode a list of signals as MessagePack, the wire format."""
    return _ENCODER.encode(signals)


def decode_batch(body: bytes) -> list[Signal]:
    """Decode what `encode_batch` wrote.

    Raises:
        msgspec.MsgspecError: the bytes are not a list of signals.
        TooDeepError: the data of one is nested too deeply.
    """
    signals = _DECODER.decode(body)
    check_depth(*[signal.data for signal in signals])
    return signals


#: Numbers beyond this are dropped: sums and differences of smaller ones stay finite.
LARGEST: Final = 1e300
_INT64: Final = 2**63
#: A finite number. The bounds also keep out NaN and infinity.
Number = (
    Annotated[int, msgspec.Meta(ge=-_INT64, le=_INT64 - 1)]
    | Annotated[float, msgspec.Meta(ge=-LARGEST, le=LARGEST)]
)
_Positive = (
    Annotated[int, msgspec.Meta(gt=0, le=_INT64 - 1)]
    | Annotated[float, msgspec.Meta(gt=0, le=LARGEST)]
)
#: A figure of training: NaN and infinity are what the rules look for, and some programs write them
#: as text (`as_metric_value`). None: reported, and unknown; UNSET: not reported.
MetricValue = float | int | str | msgspec.UnsetType | None
#: What some sources report as a truth value and others as a count or a text.
Flag = bool | Number | str | None


class Payload(msgspec.Struct, kw_only=True, gc=False):
    """What `data` of a signal of any kind may hold.

    Each kind has a record of its own (`PAYLOADS`). Keys that a record does not declare are ignored.

    Attributes:
        attempt: start of the job that the signal belongs to, counted from 1.
        launch: submission of the job that the signal belongs to. Attempts count from 1 in each.
        boot: boot of the machine that the signal belongs to.
        observed_s: when it happened, on the clock of `t`, if it is reported late.
        sampled_s: when a metrics store first sampled it, on that clock. No rule judges by it.
    """

    attempt: int | None = None
    launch: str | None = None
    boot: str | int | None = None
    observed_s: Number | None = None
    sampled_s: Number | None = None


class HeartbeatPayload(Payload):
    """`start`: the agent's start, `seq`: number of the heartbeat since then."""

    seq: Number | None = None
    start: Number | None = None


#: `by` of a witness's own probe; no node has this name.
BY_WITNESS: Final = "the witness"


class ProbePayload(Payload):
    """`answer` of a node to a probe that the agent `by` sent, or the witness.

    The witness also reports `unsent` if it has no address to probe, and `stopping` for the last
    heartbeat of an agent that is being stopped.
    """

    answer: str | None = None
    by: str = "?"


class PowerPayload(Payload):
    """Power of a node as reported from outside; the signal's value is `on` or `off`."""


SensorPart = Literal["fan", "power_supply"]


class SensorPayload(Payload):
    """The kind of `part` that a sensor watches, and its `name` within its node and source."""

    part: SensorPart | None = None
    name: Annotated[str, msgspec.Meta(max_length=120)] = "a sensor"


NodeCheckResult = Literal["passed", "failed", "unknown"]
CheckOccasion = Literal["spare", "crash_loop", "repair", "preflight"]


class NodeCheckPayload(Payload):
    """Why a node was tested. `order`: identifies a test that the council has asked for."""

    occasion: CheckOccasion = "preflight"
    order: Annotated[str, msgspec.Meta(max_length=64)] = ""


class StepPayload(Payload):
    """Durations of a step in seconds, and its training metrics.

    Attributes:
        age_s: time since the step finished.
        pace_s: mean time from the end of one step to that of the next, since the last report.
            None: `step_s` and `data_s` together.
        wait_s: time in collectives.
        data_s: time until the data loader gave a batch.
        lr: learning rate.
        skipped: steps that the loss scaler left out; 0 if it left out none.
        scale: loss scale.
        total: number of steps that the job will make.
        unchanged: updates since a trained parameter of the rank was seen to change.
        stage: a number that the ranks with the same work share.
        reference_loss: of the run that the job names as its reference, near this step.
        moving_target: the loss need not fall, as that of a policy, a critic or a generator.
        overhead: share of the recent time that the SDK's code and copies cost the rank.
        rank_risk_steps, node_risk_steps: finished steps that the loss of the rank, or of its node,
            would cost.
    """

    step_s: Number | None = None
    age_s: Number | None = None
    pace_s: _Positive | None = None
    compute_s: Number | None = None
    wait_s: Number | None = None
    data_s: Number | None = None
    loss: MetricValue = msgspec.UNSET
    grad_norm: MetricValue = msgspec.UNSET
    lr: MetricValue = msgspec.UNSET
    skipped: Number | None = None
    scale: Number | None = None
    total: Number | None = None
    unchanged: int | None = None
    stage: int | None = None
    reference_loss: _Positive | None = None
    moving_target: bool | None = None
    overhead: Number | None = None
    rank_risk_steps: int | None = None
    node_risk_steps: int | None = None


_Number = Annotated[str, msgspec.Meta(max_length=32)] | None
_Samples = Annotated[str, msgspec.Meta(max_length=400)]


class RankMetricsPayload(Payload):
    """The local loss and gradient norm of a rank's last steps.

    Attributes:
        state: why they are sent. `odd`: the loss or the gradient norm is anomalous; `calm`: both
            are normal again; `replayed`: the rank has finished the steps of an ordered rerun.
        steps: step number, loss, gradient norm and samples of each. Loss and norm are text, so
            that they can be compared exactly.
        by_loss: in the first anomalous step the loss is affected, not only the gradient norm.
        can_skip: the script supports an order to skip steps.
    """

    state: str | None = None
    steps: Annotated[
        tuple[tuple[int, _Number, _Number, _Samples], ...], msgspec.Meta(max_length=16)
    ] = ()
    by_loss: bool = False
    can_skip: bool = False


class GpuPayload(Payload):
    """Names of a GPU that the signal's own keys lack."""

    pci: str | None = None
    uuid: str | None = None


class RecoveryAction(msgspec.Struct, gc=False):
    """The recovery that the driver requests in an Xid 154: its number in NVML, and the text."""

    to: int
    text: str


class XidPayload(GpuPayload):
    """Fields of an Xid or SXid, as `outrider.parsers.kernel.xid` reads them from the driver's line.

    `may_be_old`: it seems new only because its series was missing from a store before.
    """

    name: str | int | None = None
    pid: int | str | None = None
    detail: str | None = None
    severity: str | None = None
    reason: int | None = None
    unit: str | None = None
    address: str | int | None = None
    caused_by: int | None = None
    injected: Flag = None
    registers: tuple[int, ...] | None = None
    recovery: RecoveryAction | None = None
    reset: dict[str, Flag] = {}
    may_be_old: Flag = None


class EccPayload(GpuPayload):
    """Running counts of memory errors; `scope`: volatile or aggregate.

    `is_only_reading`: no other one will show their growth, so their values are judged.
    """

    is_only_reading: Flag = None
    scope: str = "volatile"
    where: str = ""
    corrected: Number | None = None
    uncorrected: Number | None = None


class RowRemapPayload(GpuPayload):
    """Memory rows remapped after errors; `failed`, `pending`: whether a row could not be yet.

    Attributes:
        worn: the driver calls the memory unrepairable, or its SRAM's errors too many.
        full_banks: banks without a spare row.
    """

    worn: Flag = None
    full_banks: Number | None = None
    corrected: Number | None = None
    uncorrected: Number | None = None
    failed: Flag = None
    pending: Flag = None


class NvlinkPayload(GpuPayload):
    """Running counts of events of one NVLink."""

    link: int | str = 0
    down: Number | None = None
    replay: Number | None = None
    recovery: Number | None = None
    crc: Number | None = None


class PciePayload(GpuPayload):
    """A PCIe link: lanes, Gb/s, running count of replays, and error reports.

    Attributes:
        aer: severity of a reported error: `corrected`, `nonfatal`, `fatal`, `link_down`, or
            `not_recovered` by the device's driver.
        is_only_reading: as in `EccPayload`.
        count: number of such errors in the report.
        driver: the kernel's driver of the device; `pcieport` for a port above devices.
        bus_first, bus_last: buses below a port.
        interface: network interface of the device.
    """

    is_only_reading: Flag = None
    replay: Number | None = None
    width: int | None = None
    width_max: int | None = None
    gbps: Number | None = None
    gbps_max: Number | None = None
    aer: str | None = None
    count: int = 1
    interface: str | None = None
    driver: str | None = None
    bus_first: int | None = None
    bus_last: int | None = None


class GpuStatePayload(GpuPayload):
    """Gauges of a GPU; `util` in percent, `recovery_action` as NVML numbers it (0: none).

    Attributes:
        fabric: what is wrong with its part in the NVLink fabric; empty: nothing.
        is_only_reading: as in `EccPayload`.
        clique: its NVLink domain, as `CLUSTER_UUID.CLIQUE_ID`.
        error: NVML's error, if the GPU answers with that in place of its gauges.
    """

    power_w: Number | None = None
    power_limit_w: Number | None = None
    util: Number | None = None
    throttle: tuple[Any, ...] | None = None
    sm_mhz: Number | None = None
    sm_mhz_max: Number | None = None
    temp_c: Number | None = None
    memory_temp_c: Number | None = None
    recovery_action: Number | None = None
    fabric: tuple[str, ...] | None = None
    clique: str | None = None
    is_only_reading: Flag = None
    error: str | None = None


class GpuCountPayload(GpuPayload):
    """`expected` number of GPUs, and those that were there before and are `lost`.

    `gpus`, once an hour: index, UUID, bus address, serial number, model and versions of each.
    `lacks_library`: the agent cannot ask the driver. `awaits_driver`: none has been loaded yet.
    """

    expected: Number | None = None
    lacks_library: Flag = None
    awaits_driver: Flag = None
    lost: tuple[Any, ...] | Flag = None
    gpus: tuple[Any, ...] | None = None


class DriverCallPayload(GpuPayload):
    """The `call` into the GPU driver that has not returned."""

    call: str = "a driver call"


class LinkPayload(Payload):
    """A network port: `state` up or down, rates in Gb/s, and the port at the other end.

    Attributes:
        was_up: whether a port that is down has been up since the agent started.
        interface: network interface of the device.
    """

    state: str | None = None
    was_up: Flag = True
    rate_gbps: Number | None = None
    rate_max_gbps: Number | None = None
    peer_node: str | None = None
    peer_nic: str | None = None
    interface: str | None = None


class ModuleIdentity(msgspec.Struct, gc=False):
    """Vendor, part and serial number of a cable or an optical module."""

    vendor: str | int | None = None
    part: str | int | None = None
    serial: str | int | None = None


class PortCountersPayload(Payload):
    """Running counters of a network port by their drivers' names, or alarms of its module."""

    module_alarms: tuple[Any, ...] | None = None
    module: ModuleIdentity | None = None
    up: Flag = None
    interface: str | None = None
    counters: dict[str, int | float] = {}

    def read_contents(self, data: SignalData) -> None:
        """Collect the counters: every key whose value is a finite number."""
        self.counters = {key: value for key, value in data.items() if _is_number(value)}


class KernelPayload(GpuPayload):
    """Fields of an `event` of the kernel log, as `outrider.parsers.kernel.kernel_log` reads them.

    Attributes:
        seconds: for how long a CPU was stuck or a task blocked.
        waits_for: what a blocked task waits for: `storage`, `driver` or `disk`.
        killed: process that ended because of a memory error.
        count: number of memory errors in the report.
        place: memory module that gave them.
        where: whose memory ran out: `host`, or `cgroup` for a limit of the process's own.
    """

    event: str | None = None
    name: str | int | None = None
    pid: int | str | None = None
    seconds: int = 0
    waits_for: str | None = None
    killed: Flag = None
    severity: str | None = None
    count: int = 1
    place: str | int | None = None
    controller: str | int | None = None
    command: str | int | None = None
    status: str | int | None = None
    interface: str | None = None
    where: str | int | None = None


#: The level of a part that works, at an unknown rate or width. It is below all real ones.
UNKNOWN_LEVEL: Final = 0.001


class InventoryPayload(Payload):
    """The best that each part has been since the agent's start.

    Attributes:
        parts: `device/port` -> its rate in Gb/s, 0 if it is down; or a GPU's address -> PCIe width.
    """

    boot: str = ""
    parts: dict[str, Number] = {}


class JobListPayload(Payload):
    """The keys of some jobs."""

    jobs: tuple[str, ...] = ()


class NodeListPayload(Payload):
    """The whole list, which replaces the one before."""

    nodes: tuple[str, ...] = ()


class StoragePayload(Payload):
    """Outcome of one `operation` on a file system or disk.

    Attributes:
        seconds: duration so far.
        interval_s: between the probes of this client; None: it does not probe.
        disk: name of a local disk; None for a remote file system.
        gone: whether the disk is lost or read-only.
        attached: the disk is a network volume or a pod's, and not the node's own.
    """

    ok: Flag = None
    operation: str = "an operation"
    seconds: Number | None = None
    interval_s: Number | None = None
    error: str | None = None
    server: str | None = None
    disk: str | None = None
    gone: Flag = None
    attached: Flag = None


class CollectiveTimeoutPayload(Payload):
    """What a rank's watchdog reports of a collective that timed out.

    Attributes:
        seq, op, numel_in, group: number, operation, elements and process group of the collective.
        last_enqueued, last_completed: numbers of the rank's last collectives.
        recovered: whether the operation succeeded after all.
        by: `ras` if nothing has timed out, and NCCL's RAS reports a process that is behind.
        peer, peer_gpu, peer_rank: address, GPU index and rank in the job of that process.
        waits: it is ahead of another process in another communicator.
    """

    seq: int | None = None
    op: str | None = None
    numel_in: int | str | None = None
    group: str | int | None = None
    last_enqueued: Number | None = None
    last_completed: Number | None = None
    elapsed_s: Number | None = None
    recovered: Flag = None
    by: str | None = None
    peer: str | None = None
    peer_gpu: int | None = None
    peer_rank: int | None = None
    waits: Flag = None


class CollectiveErrorPayload(Payload):
    """A transport error of a rank; `peer` and `peer_*` name the other end, `device` the port.

    Attributes:
        by: `ras` if NCCL's RAS cannot reach the peer.
        ranks_of: `job` if RAS's `peer_rank` is of the job. Older agents send the communicator's.
    """

    peer: str | int | None = None
    peer_node: str | None = None
    peer_rank: int | None = None
    device: str | None = None
    code: str | int = "error"
    recovered: Flag = None
    by: str | None = None
    ranks_of: str | None = None
    peer_gpu: int | None = None


class GroupRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """How far a rank is in the collectives of one process group. None: not reported.

    Attributes:
        enqueued, started, completed: numbers of its last ones.
        op: operation of the newest one enqueued, or of `seq`.
        shape: its sizes, as text or as the library gives them.
        seq: number of a collective that timed out.
        size: number of ranks in the group.
        first: its lowest rank; the groups of one dimension of a mesh may share their name.
        on_device: whether `completed` is what the rank's device has completed.
        peers: ranks with which sends or receives are not completed; empty: the record does not
            name them. The numbers above count no sends and receives.
        transferring: whether the device has started one of those; None: starts are not recorded.
    """

    enqueued: Number | None = None
    started: Number | None = None
    completed: Number | None = None
    op: str | None = None
    shape: str | int | list[Any] | None = None
    seq: int | None = None
    size: int | None = None
    first: int | None = None
    on_device: bool | None = None
    peers: tuple[int, ...] | None = None
    transferring: bool | None = None

    @property
    def is_pending(self) -> bool:
        """Whether an operation is not completed."""
        return self.peers is not None or (self.enqueued or 0) > max(self.completed or 0, 0)

    def __or__(self, newer: GroupRecord) -> GroupRecord:
        """Return the fields of both; `newer` counts where they differ."""
        fields = msgspec.structs.asdict(newer).items()
        return msgspec.structs.replace(self, **{k: v for k, v in fields if v is not None})


class FlightRecordPayload(Payload):
    """How far a rank is in its collectives, by process group."""

    groups: dict[str, GroupRecord] = {}

    def read_contents(self, data: SignalData) -> None:
        """Collect the groups: every key that holds a record."""
        self.groups = {
            str(name): _read_group(record)
            for name, record in data.items()
            if isinstance(record, dict)
        }


def _read_group(record: Mapping[str, Any]) -> GroupRecord:
    try:
        return msgspec.convert(record, GroupRecord)
    except msgspec.ValidationError:
        return msgspec.convert(valid_part(GroupRecord, record), GroupRecord)


class PhasePayload(Payload):
    """What a rank does beside finishing steps.

    Attributes:
        progress: any value that changes while the phase goes on.
        situation: `running`; `stalled` if the rank has not finished a step for several usual ones.
        open_step: the step that the rank is in; None: it is between two steps.
    """

    progress: Any = None
    situation: str | None = None
    open_step: int | None = None


class StackLocation(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Ranks whose training threads have the same stack.

    Attributes:
        activity: a `stack_activity.Activity`, `backward`, `requests` if they wait for those, or
            `silent` if they gave no stack.
        frames: the innermost one, and those of the user's own code that led to it.
    """

    ranks: tuple[int, ...]
    activity: Annotated[str, msgspec.Meta(max_length=20)]
    frames: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=200)], ...], msgspec.Meta(max_length=8)
    ] = ()


_CallName = Annotated[str, msgspec.Meta(max_length=100)]


class PendingCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An unfinished operation of `size` ranks, which `ranks` lists if they are few.

    `number` is 0 for a send or a receive.
    """

    group: _CallName
    number: int
    size: int
    op: _CallName
    ranks: Annotated[tuple[int, ...], msgspec.Meta(max_length=16)] = ()


class RankWaits(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What a rank reads from PyTorch about its own stall.

    Attributes:
        is_marked, in_step: by the SDK, it is in another phase than training; it is in a step.
        calls: a number that grows whenever a collective begins or ends; None: unknown.
        is_pending: an operation is unfinished. The rest is known if `calls` has not changed.
        still_s: since one began or ended; `timeout_s`: the longest of the unfinished ones.
        joined: group -> number of its newest collective; `pending`: the oldest of each group.
        has_threads: another thread runs the script's own code, and may still make a missing call.
    """

    rank: int = 0
    compiles: bool = False
    is_marked: bool = False
    in_step: bool = False
    calls: int | None = None
    is_pending: bool = False
    still_s: Number = 0.0
    timeout_s: Number = 0.0
    joined: Annotated[dict[_CallName, int], msgspec.Meta(max_length=16)] = {}
    pending: Annotated[tuple[PendingCall, ...], msgspec.Meta(max_length=16)] = ()
    has_threads: bool = False


class DevicesAt(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Ranks whose devices are at the same `outrider.protocol.device_position.DevicePosition`."""

    ranks: tuple[int, ...]
    stage: int
    marks: int
    step: int
    passed: int
    is_own_work: bool
    has_more: bool


#: What a rank's processes do. `blocked`: one waits in the kernel, or its counters are unreadable.
ProcessUse = Literal["idle", "cpu", "io", "blocked", "stopped", "traced"]


class StacksPayload(Payload):
    """The stacks of one node's ranks, and the positions of their devices.

    Attributes:
        uses: a `ProcessUse` -> the ranks that have shown it in the `uses_s` before the stacks.
        hang_s: the limit that the job's owner has set; 0: off.
        resumes: see `JobDescription`.
    """

    waits: tuple[RankWaits, ...] = ()
    hang_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    resumes: bool | None = None
    places: tuple[StackLocation, ...] = ()
    devices: tuple[DevicesAt, ...] = ()
    uses: dict[str, tuple[int, ...]] = {}
    uses_s: Number = 0.0


Motion = Literal["moving", "still", "unknown"]


class ActivityPayload(StacksPayload):
    """What one node shows of a job that reports no steps.

    A rank's further workers, as on a node of Ray, have its number plus multiples of `WORLD_MAX`.

    Attributes:
        sources: what each says now; `worked`: those that have moved for long.
        still_s: time since one has moved.
        is_answer: the stacks were asked for; `children`: those of the ranks' child processes.
    """

    sources: Annotated[dict[_CallName, Motion], msgspec.Meta(max_length=16)] = {}
    worked: Annotated[tuple[_CallName, ...], msgspec.Meta(max_length=16)] = ()
    still_s: Annotated[float, msgspec.Meta(ge=0, le=LARGEST)] = 0.0
    is_answer: bool = False
    children: tuple[StackLocation, ...] = ()


class RankGpusPayload(Payload):
    """`uuids`: ranks of one node, each with the UUID of its GPU; `others`: more that they use."""

    uuids: tuple[tuple[int, Annotated[str, msgspec.Meta(max_length=80)]], ...] = ()
    others: tuple[Annotated[str, msgspec.Meta(max_length=80)], ...] = ()


class SuspensionPayload(Payload):
    """`ran_s`: how long the job has run so far, without the time in which it was suspended."""

    ran_s: Number | None = None


_OwnerName = Annotated[str, msgspec.Meta(max_length=OWNER_CHARS_MAX)]


class JobOwner(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Whose job it is, as its own environment has it. Empty: unknown."""

    user: _OwnerName = ""
    account: _OwnerName = ""
    partition: _OwnerName = ""
    namespace: _OwnerName = ""
    #: What its owner has called it in the scheduler.
    job_name: _OwnerName = ""
    #: The JobSet that owns its pods.
    jobset: _OwnerName = ""


class JobPayload(Payload):
    """Members and limits of a job; keys that are absent stay as they were.

    Attributes:
        slots: node and GPU index of each rank.
        groups: dimension (`dp`, `tp`, ..) -> ranks of each of its process groups.
        limits: `<phase>_s` -> seconds without progress that the job allows itself.
        synchronous: whether no rank finishes a step without all others.
        launcher: whether `outrider run` starts the ranks.
        spares: nodes of the job's allocation that have no rank.
        batch_host: the node without which the allocation ends; empty: there is none.
        fence: under which `outrider run` started the attempt.
        epoch: how often the submission has begun to count its attempts again. A witness adds it.
        over: whether the job has ended.
        user: number of the user that it runs as; the agent has it from the kernel.
        tenant: whose job it is (`JobUser`); agents of 0.5.0 report none.
        nodes_min: with how few nodes its launchers can continue; 0: it needs all.
        requests_nodes: its launchers ask the scheduler for a node in place of one that they lose.
        fast_start: the attempt uses standbys or received caches on the reporting node.
        lacks_agent: its ranks' variables name a folder for the SDK, but no agent.
        in_script: a process of the job waits for its ranks, and may have work left after them.
    """

    slots: tuple[tuple[str, int], ...] | None = None
    groups: dict[str, tuple[tuple[int, ...], ...]] | None = None
    limits: dict[str, _Positive] | None = None
    synchronous: bool | None = None
    launcher: bool = False
    spares: tuple[str, ...] = ()
    batch_host: str = ""
    fence: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)] = 0
    epoch: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)] | None = None
    over: Flag = None
    user: int | None = None
    tenant: int | str | None = None
    owner: JobOwner | None = None
    nodes_min: int = 0
    requests_nodes: bool = False
    fast_start: bool = False
    lacks_agent: bool = False
    in_script: bool = False


class RankErrorPayload(Payload):
    """An error of a rank. `message`: its entry in the catalogue; None: the text is looked up.

    Attributes:
        last_words: the entry of a complaint with which the rank's log ends. It explains only an
            exit without another error.
        withdrawn: the log has gone on after that complaint.
    """

    message: str | None = None
    last_words: str | None = None
    withdrawn: bool = False


class ProcessExitPayload(Payload):
    """The end of a rank.

    Attributes:
        reason: what the scheduler or launcher says.
        asked_to_stop: it had received SIGTERM: schedulers kill what has not ended some time later.
        error: the exception with which its output ends, as its launcher has read it.
        launcher_leaves: its launcher got a signal, and ends too.
        fence: under which `outrider run` started it; 0: unknown.
    """

    reason: str | None = None
    error: str | None = None
    asked_to_stop: Flag = None
    launcher_leaves: Flag = None
    fence: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)] = 0


class RestartPhasesPayload(Payload):
    """The time from a fault to the first step of `attempt`."""

    phases: RestartPhases | None = None


class SnapshotPayload(Payload):
    """A snapshot: its `state`, why it failed, and in `contents` all keys of `data`."""

    state: str | None = None
    cause: str | None = None
    reason: str | None = None
    error: str | None = None
    contents: SignalData = {}

    def read_contents(self, data: SignalData) -> None:
        """Keep all keys except integers that no float can hold: they cannot be compared."""
        self.contents = {
            key: value
            for key, value in data.items()
            if type(value) is not int or -LARGEST < value < LARGEST
        }


def is_writing(signal: Signal) -> bool:
    """Return whether a signal only reports that a snapshot is still being written."""
    return signal.kind == "snapshot" and signal.data.get("state") == "writing"


def needs_disk(signal: Signal) -> bool:
    """Return whether the rank of a `writing` signal may lose steps if it cannot finish writing."""
    return signal.source != "agent" and signal.data.get("in_memory") is not True


class WitnessPayload(Payload):
    """`up`: whether the witness answers."""

    up: bool | None = None


class CommandPayload(Payload):
    """Who gave an operator's command, and why. Recorded signals hold such commands too."""

    who: str = ""
    reason: str = ""


#: kind -> record of its `data`; other kinds are operators' commands.
PAYLOADS: Final[dict[str, type[Payload]]] = {
    "heartbeat": HeartbeatPayload,
    "probe": ProbePayload,
    "power": PowerPayload,
    "xid": XidPayload,
    "sxid": XidPayload,
    "ecc": EccPayload,
    "row_remap": RowRemapPayload,
    "nvlink": NvlinkPayload,
    "pcie": PciePayload,
    "gpu_state": GpuStatePayload,
    "gpu_count": GpuCountPayload,
    "driver_call": DriverCallPayload,
    "link": LinkPayload,
    "port_counters": PortCountersPayload,
    "kernel": KernelPayload,
    "storage": StoragePayload,
    "reclaim": Payload,
    "sensor": SensorPayload,
    "node_check": NodeCheckPayload,
    "node_report": Payload,
    "collective_timeout": CollectiveTimeoutPayload,
    "collective_error": CollectiveErrorPayload,
    "flight_record": FlightRecordPayload,
    "step": StepPayload,
    "figures": RankMetricsPayload,
    "phase": PhasePayload,
    "stacks": StacksPayload,
    "activity": ActivityPayload,
    "rank_gpus": RankGpusPayload,
    "rank_error": RankErrorPayload,
    "process_exit": ProcessExitPayload,
    "snapshot": SnapshotPayload,
    "drained_nodes": NodeListPayload,
    "shared_nodes": NodeListPayload,
    "ended_jobs": JobListPayload,
    "inventory": InventoryPayload,
    "part_accepted": Payload,
    "suspension": SuspensionPayload,
    "maintenance": Payload,
    "witness": WitnessPayload,
    "metrics_store": Payload,
    "job": JobPayload,
    "restart_phases": RestartPhasesPayload,
}
#: Kinds whose keys are themselves data: names of counters, of process groups, of saved values.
_OPEN: Final = frozenset({"port_counters", "flight_record", "snapshot"})
#: Kinds whose `value` must be a finite number or absent.
_NUMERIC: Final = frozenset(
    {
        "step",
        "figures",
        "xid",
        "sxid",
        "gpu_count",
        "driver_call",
        "process_exit",
        "snapshot",
        "job",
        "reclaim",
        "ecc",
        "row_remap",
    }
)


def validate(signal: Signal) -> tuple[Signal, Payload | None, int]:
    """Decode a signal's `data` into the record of its kind.

    Returns:
        The signal without the parts that are malformed, its payload, and the number of parts left
        out. The payload is None if the signal is meaningless without them.
    """
    kind = signal.kind
    if signal.value is not None and kind in _NUMERIC and not _is_number(signal.value):
        return signal, None, 1
    data = signal.data
    record = PAYLOADS.get(kind, CommandPayload)
    left_out = 0
    try:
        payload = msgspec.convert(data, record)
    except msgspec.ValidationError:
        data = valid_part(record, data)
        left_out = len(signal.data) - len(data)
        signal = msgspec.structs.replace(signal, data=data)
        payload = msgspec.convert(data, record)
    if kind in _OPEN:
        payload.read_contents(data)  # type: ignore[attr-defined]
    return signal, payload, left_out


def valid_part(record: type[msgspec.Struct], data: Mapping[str, Any]) -> SignalData:
    """Return the keys of a JSON object that fit a record whose fields all have defaults."""
    return {key: value for key, value in data.items() if _is_valid(record, key, value)}


def _is_valid(record: type[msgspec.Struct], key: str, value: Any) -> bool:
    try:
        msgspec.convert({key: value}, record)
    except msgspec.ValidationError:
        return False
    return True


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and -LARGEST < value < LARGEST


def reported_key(signal: Signal) -> str:
    """Return the key of the job whose name and id a signal has; empty: it names no job."""
    return job_key(signal.job, signal.data.get("launch")) if signal.job else ""


def own_key(signal: Signal) -> str:
    """Return the key of a signal's job with its user, as far as the signal names them."""
    launch, user = signal.data.get("launch"), JobUser.of(signal.data)
    if signal.job and launch and user is not None:
        return job_key(signal.job, own_id(str(launch), user.key))
    return reported_key(signal)
