"""One history with known faults, stored in many ways. How it is stored must not change the result.

A seed chooses the faults, and the labels, letter case, field names, replicas, scrape offsets,
restarts, gaps and quirks of the store. `problems` returns what is wrong with Outrider's answer.
"""

import json
import random
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from detectors.inspect.context import make_context
from detectors.inspect.history.from_store import StoreHistory
from detectors.inspect.history.records import History
from detectors.prometheus.client import Store, StoreError
from outrider.base.errors import InputError
from outrider.config.prometheus import PrometheusSection
from testbed.prometheus_history.site import DECOYS, FAULTS, GONE, HOUR, Machine, Planted, Site
from testbed.prometheus_history.tsdb_block import Samples

#: Samples lie on a grid of this step, and each series has every `PHASES`-th point of it.
GRID_SECONDS: Final = 30
PHASES: Final = 4
HOURS: Final = 8
#: The label that keeps the variations in one store apart.
SEED_LABEL: Final = "variation"
#: An incident may be dated so long after its fault, seconds.
LATE_SECONDS: Final = 1200
NAMINGS: Final = (
    "Hostname",
    "Hostname and pod addresses",
    "node label",
    "host names as instances",
    "one nodename for all",
    "one Hostname for all",
    "pod names",
    "one gateway",
)
_NEW_NAMES: Final = {
    "GPU_TEMP": "GPU_TEMP_CELSIUS",
    "POWER_USAGE": "BOARD_POWER_WATTS",
    "GPU_UTIL": "GPU_UTIL_RATIO",
    "XID_ERRORS": "XID_ERROR",
    "ROW_REMAP_FAILURE": "ROW_REMAP_FAILED",
    "UNCORRECTABLE_REMAPPED_ROWS": "ROW_REMAP_UNCORRECTABLE_TOTAL",
    "PCIE_REPLAY_COUNTER": "PCIE_REPLAY_TOTAL",
    "NVLINK_RECOVERY_ERROR_COUNT_TOTAL": "NVLINK_RECOVERY_ERROR_TOTAL",
}

Row = tuple[dict[str, str], Samples]


@dataclass
class Variation:
    """Three nodes, two of them with a fault and one with a decoy, in one way to store them."""

    seed: int
    end: int
    site: Site = field(init=False)

    def __post_init__(self) -> None:
        chance = self._chance = random.Random(self.seed)  # noqa: S311 - faults, not secrets
        self.site = Site(3, HOURS / 24, GRID_SECONDS, self.end, gpus=4)
        kinds = [*chance.sample(sorted(FAULTS), 2), chance.choice(sorted(DECOYS))]
        for node, kind in enumerate(chance.sample(kinds, 3)):
            self.site.plant(kind, node, self._time(1.2, 2.5))
        self.naming = chance.choice(NAMINGS)
        self.case = chance.choice(("as exported", "as exported", "lower", "upper names"))
        self.field_names = chance.choice(("old", "old", "new", "upgraded at a restart"))
        self.replicas = chance.choice(("one", "one", "two", "deduplicated"))
        self.twin = chance.choice((*[""] * 8, "same names", "same addresses"))
        self.store = chance.choice((*["plain"] * 4, "partial", "exact names", "downsampled"))
        self.raw_from = self._time(0, HOURS)

    def __str__(self) -> str:
        faults = ", ".join(fault.kind for fault in self.site.planted)
        ways = (self.naming, self.case, self.field_names, self.replicas, self.twin, self.store)
        return f"seed {self.seed} ({faults}; {', '.join(filter(None, ways))})"

    def _time(self, first_hour: float, last_hour: float) -> float:
        return self.site.start + self._chance.uniform(first_hour, last_hour) * HOUR

    # --- how it is stored ---

    def rows(self) -> Iterator[Row]:
        """Yield each series' labels, and its samples on the grid `site.times`. Call it once."""
        # A restart that changes no label continues its series.
        merged: dict[frozenset[tuple[str, str]], Samples] = {}
        for labels, samples in self._parts():
            key = frozenset(labels.items())
            merged[key] = np.fmax(merged[key], samples) if key in merged else samples
        return ((dict(key), samples) for key, samples in merged.items())

    def _parts(self) -> Iterator[Row]:
        for machine in self.site.machines:
            yield from self._rows_of(self.site, machine, "east")
        if self.twin:
            twins = Site(1, HOURS / 24, GRID_SECONDS, self.end, gpus=4)
            twins.machines[0].set("node_boot_time_seconds", 0, -np.inf, np.inf, 1.6e9)
            twins.machines[0].set("link_downed_total", 1, -np.inf, np.inf, 9)
            twins.machines[0].name = "west-0" if self.twin == "same addresses" else "gpu-0000"
            yield from self._rows_of(twins, twins.machines[0], "west")

    def _rows_of(self, site: Site, machine: Machine, cluster: str) -> Iterator[Row]:
        chance, times = self._chance, site.times
        restarts = sorted(self._time(0, HOURS) for _ in range(chance.choice((0, 1, 2))))
        down_seconds = chance.choice((0, 200))
        gap_t = self._time(0, HOURS)
        gap = (times >= gap_t) & (times < gap_t + chance.choice((0, 0, 600, 2400, 5400)))
        has_gap = chance.choice(({True}, {False}, {True, False}))
        phases = {is_of_gpu: chance.randrange(PHASES) for is_of_gpu in (True, False)}
        for labels, values in site.courses(machine):
            is_of_gpu = "UUID" in labels
            stored = np.where(gap, GONE, values) if is_of_gpu in has_gap else values
            bounds = [-np.inf, *(restarts if is_of_gpu else ()), np.inf]
            for start in range(len(bounds) - 1):
                runs = (times >= bounds[start] + down_seconds) & (times < bounds[start + 1])
                own = self._labels(labels, machine, cluster, start)
                for replica, scraped in self._scrapes(phases[is_of_gpu]):
                    if not np.isnan(samples := np.where(runs & scraped, stored, GONE)).all():
                        yield self._spelled(own | replica) | {SEED_LABEL: str(self.seed)}, samples

    def _scrapes(self, phase: int) -> Iterator[tuple[dict[str, str], np.ndarray]]:
        """Yield the labels of each copy of a series, and where on the grid it has samples."""
        indices = np.arange(len(self.site.times))
        first, second = (indices % PHASES == (phase + shift) % PHASES for shift in (0, 2))
        if self.replicas == "one":
            yield {}, first
        elif self.replicas == "two":
            yield {"prometheus_replica": "a"}, first
            yield {"prometheus_replica": "b"}, second & (self.site.times > self.raw_from)
        else:  # each series follows one replica, and some change over to the other
            follows_first = self.site.times < self._time(-HOURS, 2 * HOURS)
            yield {}, np.where(follows_first, first, second)

    def _labels(
        self, exported: dict[str, str], machine: Machine, cluster: str, start: int
    ) -> dict[str, str]:
        """Return a series' labels after the `start`-th restart of its exporter."""
        labels = exported | ({"cluster": cluster} if self.twin else {})
        name, is_of_gpu = machine.name, "UUID" in exported
        is_apart = cluster == "west" and self.twin == "same names"
        address = f"10.{is_apart:d}.0.{machine.number + 1}"
        # A new pod gets an address that a pod of another node has had.
        pod_address = f"10.{8 + is_apart}.0.{(machine.number + start) % 3}"
        pod = f"metrics-{cluster[0]}{'bcd'[machine.number]}{'fgh'[start]}zz"
        labels["instance"] = f"{address}:{9400 if is_of_gpu else 9100}"
        if self.naming == "node label":
            labels["node"] = name
        if self.naming in ("host names as instances", "one Hostname for all"):
            labels["instance"] = labels["instance"].replace(address, f"{name}.example.org")
        if not is_of_gpu:
            is_shared = self.naming == "one nodename for all" and "nodename" in labels
            return labels | ({"nodename": "ubuntu"} if is_shared else {})
        labels["UUID"] += f"-{cluster}"
        if self.naming in ("Hostname and pod addresses", "node label"):
            labels["instance"] = f"{pod_address}:9400"
        elif self.naming == "one gateway":
            labels["instance"] = "gateway:9091"
        hosts = {"node label": pod, "pod names": pod, "one Hostname for all": "monitoring"}
        labels["Hostname"] = hosts.get(self.naming, name)
        if self.field_names == "new" or (self.field_names != "old" and start):
            old = labels["__name__"].removeprefix("DCGM_FI_DEV_")
            labels["__name__"] = f"DCGM_FI_DEV_{_NEW_NAMES.get(old, old)}"
            labels["hostname"] = labels.pop("Hostname")
        return labels

    def _spelled(self, labels: dict[str, str]) -> dict[str, str]:
        if self.case == "lower":
            return {name.lower(): value.lower() for name, value in labels.items()}
        if self.case == "upper names":
            own = {name.upper(): value for name, value in labels.items() if name != "__name__"}
            return own | {"__name__": labels["__name__"].upper()}
        return labels

    # --- what Outrider makes of it ---

    async def inspect(self, url: str) -> History | str:
        """Return what `inspect` finds in a store that holds `rows`, or its error."""
        selector = f'{SEED_LABEL}="{self.seed}"'
        store = _OddStore(PrometheusSection(url=url, selector=selector), self)
        site = self.site
        try:
            reader = StoreHistory(
                store, site.start, site.end, make_context({}), (), lambda *_: None
            )
            return await reader.read()
        except InputError as error:
            return str(error)
        finally:
            await store.close()

    def count_found(self, history: History | str) -> int:
        """Return how many of the planted faults are among the incidents."""
        incidents = [] if isinstance(history, str) else history.incidents
        found = {
            (_machine_name(str(incident.subject.node)), incident.fault) for incident in incidents
        }
        planted = self.site.planted
        return sum(any((case.node, fault) in found for fault in case.faults) for case in planted)

    def problems(self, history: History | str) -> list[str]:
        """Return invented incidents, wrong nodes, and faults that were missed silently."""
        if isinstance(history, str):
            is_expected = self.store == "downsampled" and "no raw samples" in history
            return [] if is_expected else [f"refused: {history}"]
        found = [f"not read: {piece}" for piece in history.unread if self.store != "partial"]
        missed = list(self.site.planted)
        for incident in history.incidents:
            node = _machine_name(str(incident.subject.node))
            fault = next((case for case in self.site.planted if case.node == node), None)
            if fault is None or incident.t < fault.t:
                found.append(f"invented: {incident.fault} on {node}: {incident.explanation}")
            elif fault in missed and incident.fault in fault.faults:
                is_late = incident.t - fault.t > LATE_SECONDS
                missed.remove(fault)
                if is_late and not _is_admitted(history, fault, incident.t):
                    found.append(f"late without a word: {fault.kind}")
            elif incident.fault not in _effects(fault) or not _is_admitted(
                history, fault, incident.t
            ):
                found.append(f"invented: {incident.fault} on {node}: {incident.explanation}")
        found += [
            f"missed without a word: {fault.kind}"
            for fault in missed
            if not _is_admitted(history, fault, fault.t + LATE_SECONDS)
        ]
        machines = {machine.name for machine in self.site.machines}
        named = sorted(map(_machine_name, [*history.gpus, *history.unjudged]))
        if [name for name in named if name != "west-0"] != sorted(machines) and not history.unread:
            found.append(f"wrong nodes: {named}")
        return found


def _machine_name(node: str) -> str:
    return node.lower().removesuffix(".example.org")


def _effects(fault: Planted) -> set[str]:
    """Return what may be found of a fault if a part of its record is missing."""
    also = {
        "Xid 79": ("gpu.missing", "node.reboot"),
        "double-bit error": ("gpu.row_remap_pending", "node.reboot"),
        "GPU gone without an Xid": ("node.reboot",),
        "port down": ("link.flapping",),
    }
    return {*fault.faults, *also.get(fault.kind, ())}


def _is_admitted(history: History, fault: Planted, until: float) -> bool:
    """Return whether the result admits that it has not seen a fault's node from it on to a time."""
    return (
        bool(history.unread)
        or fault.node in map(_machine_name, history.unjudged)
        or any(
            _machine_name(gap.node) == fault.node
            and gap.start <= until
            and gap.end >= fault.t - PHASES * GRID_SECONDS
            for gap in history.gaps
        )
    )


class _OddStore(Store):
    """A real store, with one habit of a managed or clustered one."""

    def __init__(self, section: PrometheusSection, variation: Variation) -> None:
        super().__init__(section)
        self._variation = variation

    async def _fetch(self, path: str, parameters: Mapping[str, str]) -> bytearray:
        habit = self._variation.store
        selectors = parameters.get("query", "") + parameters.get("match[]", "")
        if habit == "exact names" and selectors.startswith("{"):
            raise StoreError("a selector needs an exact metric name", "too_large")
        body = await super()._fetch(path, parameters)
        if habit not in ("partial", "downsampled") or "query" not in parameters:
            return body
        answer = json.loads(body)
        data = answer["data"]
        if habit == "partial":
            answer["isPartial"] = True
            data["result"] = [
                x for x in data["result"] if zlib.crc32(str(x["metric"]).encode()) % 4
            ]
        elif path == "query" and data["resultType"] == "matrix":
            for series in data["result"]:
                series["values"] = [x for x in series["values"] if x[0] > self._variation.raw_from]
            data["result"] = [series for series in data["result"] if series["values"]]
        return bytearray(json.dumps(answer).encode())
