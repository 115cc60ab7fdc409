"""Deprecated: use `collectors.runtime.types`."""

from collectors.runtime import types
from collectors.runtime.types import (
    CollectorError,
    LocalRank,
    NoData,
    NotSupported,
    Outcome,
    Readings,
)
from outrider.config.collectors import CollectorsSection

__all__ = [
    "Collector",
    "CollectorError",
    "LocalRank",
    "News",
    "NoData",
    "NotSupported",
    "Note",
    "Outcome",
    "Place",
    "Readings",
    "Sample",
]

Sample = types.MetricSample
News = types.RankUpdate
Place = types.CollectorContext
Note = types.CallTracker


class Collector(types.Collector):
    """A collector whose members have their first names."""

    def __init__(self, place: Place, note: Note) -> None:
        super().__init__(place, note)
        self.place = place
        self.note = note

    @classmethod
    def wanted(cls, section: CollectorsSection) -> NotSupported | None:
        """Do as `configured`."""
        return None

    def handed_over(self) -> None:
        """Do as `on_delivered`."""

    def told(self, news: News) -> None:
        """Do as `on_update`."""

    @classmethod
    def configured(cls, section: CollectorsSection) -> NotSupported | None:
        return cls.wanted(section)

    def on_delivered(self) -> None:
        self.handed_over()

    def on_update(self, update: News) -> None:
        self.told(update)
