"""Read the raw samples of some scrape targets."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.channels import COLLECTOR, COLLECTORS
from detectors.prometheus.client import Store, StoreError
from detectors.prometheus.labels import ScrapeTarget, StoreLabels, one_of
from detectors.prometheus.screening_queries import StoreMetric, device_matchers


class SampleReader:
    """Reads from one store.

    One query with a pattern of metric names is 20 to 50 times fewer requests than one for each
    name. Google's and Azure's managed stores take exact names only, so a store that has never
    answered a pattern with samples is asked for each name.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._takes_patterns: bool | None = None

    async def read(
        self,
        metrics: Collection[StoreMetric],
        labels: StoreLabels,
        targets: Collection[ScrapeTarget],
        start: float,
        end: float,
    ) -> list[ResultSeries]:
        """Return the samples as they were scraped. Series of other targets may be among them."""
        span = f"[{math.ceil(end - start)}s]"
        names = sorted({metric.name for metric in metrics})
        collectors = f"{labels.name('collector')}=~{one_of([*COLLECTORS, ''])}"
        has_collectors = COLLECTOR in map(str.lower, names)
        selectors = [
            [*device_matchers(labels), *[collectors] * has_collectors, *target_matchers]
            for target_matchers in _target_matchers(targets)
        ]
        if self._takes_patterns is not False:
            pattern = f"__name__=~{one_of(names)}"
            try:
                found = await self._ask(
                    (labels.selector("", [pattern, *x]) for x in selectors), span, end
                )
            except StoreError as error:
                if self._takes_patterns or error.trouble != "too_large":
                    raise
            else:
                if found or self._takes_patterns:
                    self._takes_patterns = True
                    return found
        found = await self._ask(
            (labels.selector(name, x) for name in names for x in selectors), span, end
        )
        if found and self._takes_patterns is None:
            self._takes_patterns = False
        return found

    async def _ask(self, selectors: Iterable[str], span: str, end: float) -> list[ResultSeries]:
        return [
            series
            for selector in selectors
            for series in await self._store.query(selector + span, end)
        ]


def _target_matchers(targets: Iterable[ScrapeTarget]) -> Iterator[list[str]]:
    """Yield matchers that select the targets, one list for those that have the same labels."""
    alike: dict[tuple[str, ...], list[ScrapeTarget]] = defaultdict(list)
    for target in targets:
        alike[tuple(name for name, _ in target.labels)].append(target)
    for names, own in alike.items():
        values = ({target.labels[at][1] for target in own} for at in range(len(names)))
        yield [
            f"{name}=~{one_of(label_values)}"
            for name, label_values in zip(names, values, strict=True)
        ]
