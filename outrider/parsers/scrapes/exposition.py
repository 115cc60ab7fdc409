"""Reader of the Prometheus text format, line by line, so that a broken line loses one sample.

Label blocks are parsed by the official parser. It is slow, and the same blocks come in every
scrape, so its results are cached (bounded). Metric names are kept as they are: the official parser
renames counters, and exporters do not follow it.
"""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from outrider.base.errors import OutriderError

#: Cached label blocks: a node's scrape has a few hundred, a fleet's dump a hundred thousand.
_MEMO_MAX: Final = 200_000
#: DCGM's values for "no value" (dcgm_structs.h: DCGM_INT32_BLANK, _INT64_BLANK, _FP64_BLANK, and
#: the 16 values after each).
_BLANKS: Final = (
    (2147483632.0, 2147483647.0),
    (9.223372036854775e18, 9.3e18),
    (140737488355328.0, 140737488355343.0),
)
_SCRAPE: Final = re.compile(r"# t=(-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?)\s*$")
_SAMPLE: Final = re.compile(r"([a-zA-Z_:][a-zA-Z0-9_:]*)[ \t]*")
_UNKNOWN: Final = frozenset({"n/a", "[n/a]", "na", "nan", "unknown", "[not supported]", "-", ""})


@dataclass(frozen=True, slots=True)
class Sample:
    """One sample; `value` is None if the exporter has no value.

    `labels` is shared between samples: do not change it.
    """

    name: str
    labels: dict[str, str]
    value: float | None


class BadSampleError(ValueError):
    """A line that is not a sample."""


def known_value(value: float) -> float | None:
    """Return the value, or None for NaN and for DCGM's blanks."""
    if math.isnan(value) or any(low <= value <= high for low, high in _BLANKS):
        return None
    return value


@dataclass(slots=True)
class ExpositionReader:
    """Parser of Prometheus scrapes; `t` is the time of the current scrape in seconds.

    `convert` is applied to every number; by default, NaN and DCGM's blanks become None. `stamp` is
    the word after the last sample's value, which is its time; "" if it has none.
    """

    convert: Callable[[float], float | None] = known_value
    t: float = 0.0
    scrapes: int = 0
    stamp: str = ""
    _memo: dict[str, dict[str, str]] = field(default_factory=dict)

    def feed(self, line: str) -> Sample | None:
        """Return the sample of a line; None for a comment or an empty line.

        A comment `# t=SECONDS` begins a new scrape and sets `t`.

        Raises:
            BadSampleError: the line is not valid.
        """
        if line.startswith("#"):
            if header := _SCRAPE.match(line):
                self.t = float(header[1])
                self.scrapes += 1
            return None
        line = line.strip()
        if not line:
            return None
        name = _SAMPLE.match(line)
        if not name:
            raise BadSampleError(line[:80])
        rest = line[name.end() :]
        if not rest.startswith("{"):
            return Sample(name[1], {}, self._value(rest))
        end = rest.rfind("}")
        if end < 0:
            raise BadSampleError(line[:80])
        return Sample(name[1], self._labels(rest[: end + 1]), self._value(rest[end + 1 :]))

    def _labels(self, block: str) -> dict[str, str]:
        known_block = self._memo.get(block)
        if known_block is None:
            known_block = _parse_labels(block)
            if len(self._memo) >= _MEMO_MAX:
                self._memo.clear()
            self._memo[block] = known_block
        return known_block

    def _value(self, text: str) -> float | None:
        """Parse the number after the labels; a time stamp may follow it."""
        words = text.split()
        if not words or len(words) > 2:
            raise BadSampleError(text[:80])
        self.stamp = words[1] if len(words) == 2 else ""
        try:
            return self.convert(float(words[0]))
        except ValueError:
            if words[0].lower() in _UNKNOWN:
                return None
            raise BadSampleError(text[:80]) from None


def _parse_labels(block: str) -> dict[str, str]:
    try:
        from prometheus_client.parser import text_string_to_metric_families
    except ImportError as error:
        raise OutriderError(f"reading metrics needs prometheus-client: {error}") from None
    try:
        for family in text_string_to_metric_families(f"x{block} 1\n"):
            return dict(family.samples[0].labels)
    except ValueError, IndexError, KeyError, TypeError:
        pass
    raise BadSampleError(block[:80])
