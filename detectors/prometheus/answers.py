"""Decode responses of Prometheus's HTTP API, from a server or a file.

Source: Prometheus, `docs/querying/api.md`.
"""

import math

import msgspec

from outrider.parsers.scrapes.exposition import known_value

#: Unix time, and the value; None: the exporter has no value.
Point = tuple[float, float | None]


class ResultSeries(msgspec.Struct, gc=False):
    """One series of a result: `values` in a matrix, `value` in a vector. Numbers are text."""

    metric: dict[str, str] = {}
    values: list[tuple[float, str]] = []
    value: tuple[float, str] | None = None

    def points(self) -> list[Point]:
        """Return the samples as numbers."""
        samples = self.values if self.value is None else [self.value]
        numbers = {text: _number(text) for text in {text for _, text in samples}}
        return [(t, numbers[text]) for t, text in samples]


class QueryResult(msgspec.Struct):
    """The data of a query's answer."""

    result: list[ResultSeries] | None = None


class QueryResponse[T](msgspec.Struct):
    """The envelope of every answer. `warnings`: the data may be incomplete."""

    status: str
    data: T | None = None
    error: str = ""
    warnings: list[str] | None = None
    #: VictoriaMetrics: some of its storage nodes did not answer.
    is_partial: bool = msgspec.field(name="isPartial", default=False)

    def omissions(self) -> list[str]:
        """Return why series may be missing from this answer; empty: it is complete."""
        # Remarks of the query engine are about the expression, not about missing data.
        found = [warning for warning in self.warnings or () if not warning.startswith("PromQL ")]
        return [*found, "some of its storage did not answer"] if self.is_partial else found


def _number(text: str) -> float | None:
    try:
        value = float(text)
    except ValueError:
        return None
    return known_value(value) if math.isfinite(value) else None
