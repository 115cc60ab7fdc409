"""Render the agent's `/metrics` response.

It is rendered from values in memory, at most once per interval and on request. A scrape never reads
a device.
"""

import functools
import threading
import time
from collections.abc import Callable, Iterable
from typing import Literal, NamedTuple

from outrider.metrics import METRICS

_NOT_FINITE = {"nan": "NaN", "inf": "+Inf", "-inf": "-Inf"}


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


class MetricsExposition:
    """The text of a scrape. `sources` are called for families when it is rendered.

    A source that fails is left out and counted in `failures`.

    Args:
        seconds: shortest time between two renderings.
        shows_jobs: whether series about jobs are included; they tell of other users' work.
    """

    def __init__(self, seconds: float, *, shows_jobs: bool = True) -> None:
        self._shows_jobs = shows_jobs
        self.sources: list[Callable[[], Iterable[MetricFamily]]] = []
        self.failures = 0
        self._seconds = seconds
        self._lock = threading.Lock()
        self._body = b""
        self._fresh_until = 0.0
        self._rendered: dict[str, tuple[MetricFamily, bytes]] = {}

    def render(self) -> bytes:
        """Return the text of a scrape. Families without a change are not rendered again."""
        with self._lock:
            now = time.monotonic()
            if now >= self._fresh_until:
                self._rendered = {
                    family.name: (family, self._render_family(family))
                    for family in self._families()
                }
                self._body = b"".join(body for _, body in self._rendered.values())
                self._fresh_until = now + self._seconds
            return self._body

    def _families(self) -> list[MetricFamily]:
        """Collect all families; merge those with the same name."""
        merged: dict[str, MetricFamily] = {}
        for source in self.sources:
            try:
                for family in source():
                    known = merged.setdefault(family.name, family)
                    if known is not family:
                        merged[family.name] = known._replace(samples=known.samples + family.samples)
            except Exception:
                self.failures += 1
        if self._shows_jobs:
            return list(merged.values())
        return [
            family._replace(samples=[sample for sample in family.samples if "job" not in sample[0]])
            for family in merged.values()
        ]

    def _render_family(self, family: MetricFamily) -> bytes:
        before = self._rendered.get(family.name)
        if before is not None and before[0] == family:
            return before[1]
        try:
            return _exposition(family).encode()
        except Exception:
            self.failures += 1  # an invalid sample costs its family, not the scrape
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
