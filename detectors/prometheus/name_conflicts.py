"""Find samples of several machines under one node's name, and the label that tells them apart.

A machine has one GPU in each slot, one boot time and one name. Two values that alternate are two
machines; one value that follows another is a repair or a boot.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.labels import (
    INSTANCE_LABELS,
    UUID_LABELS,
    ScrapeTarget,
    label_value,
    quoted,
)
from detectors.prometheus.measures import BOOT_SECONDS

#: Values take turns if they change so often in a row, with at most so many seconds between.
ALTERNATIONS: Final = 3
ALTERNATION_SECONDS: Final = 600.0
#: A range query repeats the last sample of a series for so long, beside those of its successor.
LOOKBACK_SECONDS: Final = 300.0
#: Labels that differ between machines, but cannot select a group of them.
_PER_MACHINE_LABELS: Final = frozenset(
    {"__name__", "pod", "pci_bus_id", *INSTANCE_LABELS, *UUID_LABELS}
)


def is_interleaved(samples: Sequence[tuple[float, Hashable]], seconds_min: float = 0.0) -> bool:
    """Return whether the values of samples, in order of time, take turns for long enough."""
    changes = [t for (_, before), (t, value) in pairwise(samples) if value != before]
    first = 0
    for at, t in enumerate(changes):
        if at and t - changes[at - 1] > ALTERNATION_SECONDS:
            first = at
        if at - first + 1 >= ALTERNATIONS and t - changes[first] >= seconds_min:
            return True
    return False


def name_conflict(piece: Iterable[ResultSeries], *, is_raw: bool = True) -> str:
    """Return why the series of one node are those of several machines; empty: they are not.

    Args:
        is_raw: the samples are as they were scraped, and not the steps of a range query.
    """
    by_device: dict[Hashable, dict[Hashable, list[ResultSeries]]] = defaultdict(
        lambda: defaultdict(list)
    )
    boots = []
    for series in piece:
        if series.metric.get("__name__", "").lower() == "node_boot_time_seconds":
            boots.append(series)
        for device, identity in _identities(series):
            by_device[device][identity].append(series)
    if len(boots) > 1:
        by_device["boot"] = _by_boot_time(boots)
    for identities in by_device.values():
        if len(identities) < 2:
            continue
        groups = list(identities.values())
        samples = {
            (t, at) for at, own in enumerate(groups) for series in own for t, _ in series.values
        }
        if is_interleaved(sorted(samples), 0.0 if is_raw else 2 * LOOKBACK_SECONDS):
            return _explained(groups)
    return ""


def _identities(series: ResultSeries) -> Iterator[tuple[Hashable, Hashable]]:
    """Yield the slots that a series describes, each with the identity it reports there."""
    labels = {name.lower(): value.lower() for name, value in series.metric.items()}
    name = labels.get("__name__", "")
    uuid = next(filter(None, map(labels.get, UUID_LABELS)), "")
    if uuid and "gpu" in labels and "gpu_i_id" not in labels:
        yield (name.partition("_")[0], labels["gpu"]), uuid
    elif name == "node_uname_info":
        yield (name, label_value(labels, *INSTANCE_LABELS)), labels.get("nodename")
    if (
        name == "node_uname_info"
        or (uuid and "gpu" not in labels)
        or ("gpu" in labels and not uuid)
    ):
        yield name, ScrapeTarget.of(labels).cluster


def _by_boot_time(boots: list[ResultSeries]) -> dict[Hashable, list[ResultSeries]]:
    """Group samples by their boot time, which moves a little when the clock is set."""
    groups: dict[Hashable, list[ResultSeries]] = defaultdict(list)
    known: list[float] = []
    for series in boots:
        for text in {text for _, text in series.values}:
            boot = next(
                (boot_t for boot_t in known if abs(boot_t - float(text)) <= BOOT_SECONDS), None
            )
            known += [float(text)] if boot is None else []
            samples = [sample for sample in series.values if sample[1] == text]
            groups[known[-1] if boot is None else boot].append(ResultSeries(series.metric, samples))
    return groups


def _explained(groups: list[list[ResultSeries]]) -> str:
    """Return the label by which the two longest of some groups differ, and the option to use."""
    groups = sorted(groups, key=lambda own: -max(len(series.values) for series in own))[:2]
    first, second = ({pair for series in own for pair in series.metric.items()} for own in groups)
    differing = {name for name, _ in first ^ second} - {name for name, _ in first & second}
    scopes = sorted(
        (name for name in differing if name.lower() not in _PER_MACHINE_LABELS),
        key=lambda name: ("cluster" not in name.lower(), name.lower() == "nodename", name),
    )
    text = "several machines have this name or address"
    if not scopes:
        label = next((name for name in sorted(differing) if name.lower() in INSTANCE_LABELS), None)
        if label is None:
            return f"{text}, and no label tells them apart"
        return f"{text}: name them by the label {label}, with --node-label {label} or node_label"
    label = scopes[0]
    values = sorted({label_value(own[0].metric, label.lower()) for own in groups})
    return (
        f"{text}, and differ in the label {label} ({', '.join(values)}): choose one with"
        f" --selector '{label}={quoted(values[-1])}' or selector, or name them by another label"
        " with --node-label or node_label"
    )
