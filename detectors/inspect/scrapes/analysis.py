"""Analyze saved scrapes (kind `metrics`) of dcgm-exporter, node_exporter and Outrider's agent."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from detectors.core.rules.analysis.collective_waits import is_waiting
from detectors.core.rules.gpus.nvlink_errors import LINK_DOWN
from detectors.core.rules.network.port_counters import LOSSES_PER_SECOND, TOGETHER_MIN
from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import Finding, finding, part_finding
from detectors.inspect.input.sources import Source
from detectors.inspect.reports.analysis import Reported, by_subject
from detectors.inspect.scrapes.series_table import Device, SeriesTable, read_table
from detectors.inspect.scrapes.signals import (
    gpu_signal,
    gpu_signals,
    growth_per_second,
    signals,
    undated_xids,
)
from detectors.inspect.signal_replay import Recording
from outrider.catalogue import FAULTS, Culprit
from outrider.catalogue.codes import CodeBook, read_code
from outrider.parsers.hardware_states import GpuLoad, gpu_load
from outrider.parsers.scrapes.dcgm import HEALTH_STATUS
from outrider.signals import Subject


def analyze_scrapes(sources: Sequence[Source], context: Context) -> FileBatch:
    """Return the incidents of one scrape or several, and which files have a known series."""
    table = read_table(sources, context)
    found = _replayed(table, context) + _silent(table, context)
    found += by_subject(_fields(table, context), context)
    _note_unknown_health(table, sources, found)
    _note_unattributed_packet_loss(table, sources, context)
    broken = any(
        finding.fault.startswith("gpu.") and finding.response in ("drain", "restart")
        for finding in found
    )
    if not broken:  # a broken GPU is why the others wait
        found += find_hang(table, context) + _old_xids(table, context)
    return FileBatch("metrics", sources, found, understood=table.understood)


def _note_unknown_health(
    table: SeriesTable, sources: Sequence[Source], found: list[Finding]
) -> None:
    """Warn of devices whose health is neither good nor a finding: -1, no number, a new code."""
    by_file = {source.file: source for source in sources}
    shown = {line for finding in found for line in finding.evidence}
    for device in table.gpus.values():
        for (measure, name), series in device.series.items():
            healthy = 0 if name.startswith(HEALTH_STATUS) else 1
            if measure != "field" or "health" not in name.lower() or series.last == healthy:
                continue
            if (line := series.evidence()) not in shown:
                why = f"line {line.line} does not say whether a device is healthy: {line.text!r}"
                by_file[series.file].note_gap(why)


def _note_unattributed_packet_loss(
    table: SeriesTable, sources: Sequence[Source], context: Context
) -> None:
    """Warn of ports that lose packets, where only their switches could show a fault."""
    losing = [
        port
        for port in table.ports.values()
        if growth_per_second(port, "sequence_errors") >= LOSSES_PER_SECOND
        and port.names["nic"] not in context.nics.get(port.node or "", {})
    ]
    if len(nodes := {port.node for port in losing}) >= TOGETHER_MIN:
        line = losing[0].evidence("sequence_errors")[0]
        next(source for source in sources if source.file == line.file).note_gap(
            f"ports of {len(nodes)} machines lose packets (line {line.line}), which is a fault if "
            "they end at one switch: give their switches as `topology.nics` in --context"
        )


def _fields(table: SeriesTable, context: Context) -> Iterator[Reported]:
    """Yield the states that exporters report at the last scrape, and before it."""
    for device in table.gpus.values():
        for (measure, name), series in device.series.items():
            if measure != "field" or series.last is None:
                continue
            before = next(
                (value for value in reversed(series.values) if value != series.last), None
            )
            text = f"metrics {name}: {series.last:.0f}"
            text += "" if before is None else f" after {before:.0f}"
            text += f" ({reason})" if (reason := series.labels.get("health_error_code")) else ""
            match = context.messages.find("report", text)
            if match is not None and match.message.role == "cause":
                gpu = gpu_signal(device, 0.0, "gpu_state", {})
                subject = Subject(node=gpu.node, gpu=gpu.gpu, pci=gpu.pci, uuid=gpu.uuid)
                is_of_node = match.message.fault == "node.fabric"
                yield (
                    match.message,
                    Subject(node=gpu.node) if is_of_node else subject,
                    series.evidence(),
                )


def _old_xids(table: SeriesTable, context: Context) -> list[Finding]:
    """Return grave Xids that a gauge shows from its first scrape on: their age is unknown."""
    codes = CodeBook(context.overrides)
    found = []
    for device, series in undated_xids(table):
        signal = gpu_signal(device, 0.0, "xid", {}, int(series.values[-1]))
        reading = read_code(signal, codes)
        if reading.response not in ("drain", "restart") and signal.value != LINK_DOWN:
            continue
        why = (
            f"The last Xid of this GPU was {signal.value}. The gauge does not say when: "
            "inspect the kernel log of its machine."
        )
        subject = Subject(node=signal.node, gpu=signal.gpu, uuid=signal.uuid)
        old = part_finding(reading.fault, subject, why, [series.evidence()], context)
        found.append(replace(old, response="watch", repair="investigate", decisive=False))
    return found


def _replayed(table: SeriesTable, context: Context) -> list[Finding]:
    """Return what the core's rules find for GPUs, ports, machines and their disks."""
    found = gpu_signals(table, context) + signals(table, context)
    found.sort(key=lambda item: item[0].t)
    if not found:
        return []
    recording = Recording(sorted({signal.node or "" for signal, _ in found}), context)
    for signal, line in found:
        recording.add(signal, line)
    return [
        # A scrape shows that a machine was booted, but not whether this was intended.
        replace(finding, response="watch", decisive=False)
        if finding.fault == "node.reboot"
        else finding
        for finding in recording.findings()
    ]


def _silent(table: SeriesTable, context: Context) -> list[Finding]:
    """Return exporters that do not answer.

    The state behind them is unknown, which is not a fault of the machine.
    """
    found = []
    for host in table.hosts.values():
        silent = [
            (part, series)
            for (measure, part), series in host.series.items()
            if measure == "scrape_up" and series.last == 0
        ]
        if silent:
            names = ", ".join(part for part, _ in silent[:4])
            why = (
                f"{names} does not answer the scraper, so its metrics are unknown; the machine and "
                "its job may be healthy."
            )
            subject = Subject(node=host.node, job=context.job_name)
            evidence = [series.evidence() for _, series in silent]
            found.append(
                part_finding("agent.lost", subject, why, evidence, context, response="watch")
            )
    return found


#: Evaluation and snapshots leave ranks waiting for a minute or two; longer than this is worth a
#: page.
LASTING_SECONDS: Final = 180.0
#: More idle GPUs than this part of all belong to no job.
IDLE_PART_MAX: Final = 0.25


def find_hang(table: SeriesTable, context: Context) -> list[Finding]:
    """Return at most one finding: the job hangs, and the odd GPU if there is one.

    The input must have several scrapes and GPUs that compute at its beginning: a GPU that never
    computed has not stopped.
    """
    gpus = [
        device for device in table.gpus.values() if device.one("util") and device.one("power_w")
    ]
    since, spinning, idle = _hung_since(gpus)
    last = max(table.scrapes, default=0.0)
    if (
        since is None
        or last - since < LASTING_SECONDS
        or len(idle) > max(1, len(gpus) * IDLE_PART_MAX)
    ):
        return []
    evidence = [
        line for device in (idle or spinning[:2]) for line in device.evidence("util", "power_w")
    ]
    text = (
        f"{len(spinning)} GPUs have been busy at little power for {last - since:.0f} s, as in a "
        "collective that waits"
    )
    if idle:
        names = idle[0].names
        index = names.get("gpu")
        subject = context.gpu_subject(
            node=idle[0].node,
            index=index if isinstance(index, int) else None,
            uuid=str(names["uuid"]) if "uuid" in names else None,
            pci=str(names["pci"]) if "pci" in names else None,
        )
        text += f"; {len(idle)} do nothing: the others wait for them."
        culprit: Culprit = "gpu" if len(idle) == 1 else "node"
    else:
        nodes = {device.node for device in gpus}
        subject = Subject(job=context.job_name, node=nodes.pop() if len(nodes) == 1 else None)
        text += "; the one that they wait for is not on this page."
        culprit = "none"
    return [
        finding(
            "job.hang",
            subject,
            text,
            evidence=evidence,
            culprit=culprit,
            response="page",
            next_steps=FAULTS["job.hang"].first_commands,
            layers=("hardware",),
        )
    ]


@dataclass(slots=True)
class _Gpu:
    """One GPU's load by scrape."""

    device: Device
    util: dict[float, float | None]
    power: dict[float, float | None]
    full_w: float

    def load(self, t: float) -> GpuLoad | None:
        """Return what the GPU does at a scrape; None: not known."""
        util = self.util.get(t)
        power = self.power.get(t)
        return None if util is None or power is None else gpu_load(util, power / self.full_w)


def _gpu_series(device: Device) -> _Gpu:
    util = device.one("util")
    power = device.one("power_w")
    assert util and power, "only GPUs with both series are analyzed"
    return _Gpu(
        device,
        {t: value for t, value, _ in util.points},
        {t: value for t, value, _ in power.points},
        max([1.0, device.last("power_limit_w") or 0.0, *power.values]),
    )


def _hung_since(devices: list[Device]) -> tuple[float | None, list[Device], list[Device]]:
    """Return since when the GPUs have spun, those that spin, and those that idle."""
    gpus = [_gpu_series(device) for device in devices]
    since: float | None = None
    spinning: list[Device] = []
    idle: list[Device] = []
    for t in sorted({t for gpu in gpus for t in gpu.util}, reverse=True):
        loads = [gpu.load(t) for gpu in gpus]
        if None in loads or not is_waiting(loads.count("spinning"), loads.count("working")):
            return since, spinning, idle
        if since is None:
            pairs = list(zip(gpus, loads, strict=True))
            spinning = [gpu.device for gpu, load in pairs if load == "spinning"]
            idle = [gpu.device for gpu, load in pairs if load == "idle"]
        since = t
    return None, [], []  # it never computed in this file
