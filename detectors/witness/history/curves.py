"""One step a minute of each run, for the charts of its last day.

`steps/DAY/` has a file for each run, so that a job's page reads only its own: about 130 kB a day.
"""

import contextlib
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from detectors.witness.history.files import day_of
from detectors.witness.status.recent_state import StepPoint
from outrider.incidents import short_hash
from outrider.protocol.wire import UNREADABLE

SAMPLE_SECONDS: Final = 60.0
KEPT_SECONDS: Final = 86_400.0


class CurveFiles:
    """Reads and writes below a history's folder. Methods block."""

    def __init__(self, history: Path) -> None:
        self._folder = history / "steps"

    def write(self, points: Iterable[tuple[str, StepPoint]], wall: float) -> None:
        """Append the points of some runs, and delete the days that are over. Raises OSError."""
        for run, point in points:
            path = self._path(run, point.wall)
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("ab") as file:
                file.write(b"\n" + msgspec.json.encode(point))
        for day in self._folder.glob("*"):
            if day.name < day_of(wall - KEPT_SECONDS):
                shutil.rmtree(day)

    def read(self, run: str, wall: float) -> list[StepPoint]:
        """Return the readable points of a run from yesterday and today."""
        points = []
        for path in sorted({self._path(run, wall - KEPT_SECONDS), self._path(run, wall)}):
            with contextlib.suppress(OSError):
                for line in path.read_bytes().splitlines():
                    with contextlib.suppress(*UNREADABLE):
                        points.append(msgspec.json.decode(line, type=StepPoint))
        return points

    def _path(self, run: str, wall: float) -> Path:
        return self._folder / day_of(wall) / f"{short_hash(run)}.jsonl"
