"""Discover what a store contains: the metrics that the rules use, its labels, and its machines."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from detectors.prometheus.channels import (
    CONDITION,
    IPMI_SENSOR,
    Form,
    channel_of,
    is_for_scrapes_only,
)
from detectors.prometheus.client import Store, StoreError
from detectors.prometheus.exporter_gaps import KINDS_OF
from detectors.prometheus.labels import UUID_LABELS, StoreLabels, label_value, matchers, quoted
from detectors.prometheus.node_names import UNAME, NodeNames
from detectors.prometheus.screening_queries import StoreMetric, presence_metrics
from outrider.parsers.scrapes.dcgm import canonical_name

#: Metric -> the label that identifies what it measures.
_MEASURE_LABELS: Final = {
    "outrider_gpu_ecc_errors_total": "kind",
    "outrider_gpu_ecc_errors_lifetime_total": "kind",
    "outrider_gpu_remapped_rows": "kind",
    "outrider_gpu_nvlink_errors_total": "kind",
    "outrider_gpu_throttled": "reason",
    "outrider_host_edac_errors_total": "kind",
    "outrider_host_memory_bytes": "kind",
    "outrider_port_events_total": "counter",
    "outrider_port_fec_events_total": "kind",
    CONDITION: "condition",
    IPMI_SENSOR: "type",
}
NO_KNOWN_SERIES: Final = (
    "has no series that Outrider knows (of dcgm-exporter, node_exporter or its agent) in that time"
)
#: A probe asks which exporters had a sample within this time before it, seconds.
PROBE_SECONDS: Final = 120
PROBES_MAX: Final = 12


@dataclass(slots=True)
class Survey:
    """The metrics and labels of a store. `pages_only`: names that are not judged over time."""

    metrics: list[StoreMetric] = field(default_factory=list)
    pages_only: list[str] = field(default_factory=list)
    labels: StoreLabels = field(default_factory=StoreLabels)


async def survey(store: Store, start: float, end: float) -> Survey:
    """Return the known metrics that a store has between two times."""
    section = store.section
    site = matchers(section.labels.items())
    site += [f"{name}{operator}{quoted(value)}" for name, operator, value in section.matchers()]
    names = [name for name in await _metric_names(store, site, start, end) if name.isidentifier()]
    label_names = await _label_names(store, StoreLabels(tuple(site)), names, (start, end))
    found = Survey(labels=StoreLabels.of(site, section.node_label, sorted(label_names)))
    for name in names:
        usual = canonical_name(name)
        variants: list[tuple[tuple[str, str], ...]] = [()]
        if label := _MEASURE_LABELS.get(usual):
            values = await _label_values(store, found.labels, name, label, (start, end))
            more = (("status", "true"),) if usual == CONDITION else ()
            variants = [((label, value), *more) for value in values]
        for labels in variants:
            if channel := channel_of(usual, dict(labels)):
                found.metrics.append(StoreMetric(name, labels, channel))
        found.pages_only += [name] if is_for_scrapes_only(usual) else []
    return found


async def _metric_names(store: Store, site: list[str], start: float, end: float) -> list[str]:
    """Return the metrics of a site. Google's store takes no selector without a metric's name."""
    if site:
        try:
            return await store.label_values("__name__", f"{{{','.join(site)}}}", start, end)
        except StoreError as error:
            if error.trouble != "too_large":
                raise
    return await store.label_values("__name__", "", start, end)


async def _label_names(
    store: Store, labels: StoreLabels, names: list[str], span: tuple[float, float]
) -> set[str]:
    """Return the labels of each exporter. Without a selector, VictoriaMetrics 1.79 omits some."""
    channels = ((name, channel_of(canonical_name(name), {})) for name in names)
    metrics = [StoreMetric(name, (), channel) for name, channel in channels if channel]
    asked = [metric.name for exporter in KINDS_OF for metric in presence_metrics(metrics, exporter)]
    found: set[str] = set()
    for name in dict.fromkeys(
        [*asked, *(name for name in names if name.lower() in (UNAME, CONDITION))]
    ):
        try:
            found.update(await store.label_names(labels.selector(name), *span))
        except StoreError as error:
            # A proxy may not pass this request on; the usual spellings are always tried.
            if error.trouble in ("away", "busy"):
                raise
    return found


async def _label_values(
    store: Store, labels: StoreLabels, metric: str, label: str, span: tuple[float, float]
) -> list[str]:
    """Return the values of a label. Where the store does not list them, those at the end."""
    selector = labels.selector(metric)
    try:
        return await store.label_values(labels.name(label), selector, *span)
    except StoreError as error:
        if error.trouble != "too_large":
            raise
    result = await store.query(f"count by ({labels.names(label)}) ({selector})", span[1])
    return [label_value(series.metric, label) for series in result]


def probe_times(start: float, end: float, seconds_min: float = 2 * PROBE_SECONDS) -> list[float]:
    """Return some times, evenly spread and at least `seconds_min` apart, the latest first."""
    step = max((end - start) / PROBES_MAX, seconds_min)
    return [end - step * number for number in range(PROBES_MAX) if end - step * number > start]


async def learn_machines(store: Store, found: Survey, names: NodeNames, span: range) -> None:
    """Let `names` learn the GPUs and host names that each target had in a span of Unix times."""
    by = found.labels.by_target("nodename", *UUID_LABELS)
    for selector, has_gpus in _identifying(found):
        query = f"count {by} (count_over_time({selector}[{len(span)}s]))"
        for series in await store.query(query, span.stop):
            names.learn(series.metric, has_gpus=has_gpus)


async def probe_machines(
    store: Store, found: Survey, names: NodeNames, times: Iterable[float]
) -> None:
    """Let `names` learn which targets ran at the same times."""
    by = found.labels.by_target("nodename")
    for t in times:
        for selector, has_gpus in _identifying(found):
            query = f"count {by} (count_over_time({selector}[{PROBE_SECONDS}s]))"
            for series in await store.query(query, t):
                names.learn(series.metric, has_gpus=has_gpus, probes=(t,))


def _identifying(found: Survey) -> Iterator[tuple[str, bool]]:
    """Yield the selectors of series that identify machines, and whether they are of GPUs."""
    for name in dict.fromkeys(metric.name for metric in presence_metrics(found.metrics, "gpus")):
        yield found.labels.selector(name), True
    for metric in found.metrics:
        if metric.channel.form is Form.NAME:
            yield found.labels.selector(metric.name), False
