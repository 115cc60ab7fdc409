"""Remember the pauses of each run: their stacks, their length and their period in steps."""

from collections.abc import Collection
from typing import Final

from detectors.core.cluster.engine_memory import KnownPause, KnownPauses
from outrider.parsers.dumps.stalls import SITES_MAX, Stall

#: Runs that are remembered, and kinds of pauses for each. The one seen longest ago goes first.
RUNS_MAX: Final = 16384
KINDS_MAX: Final = 8


def sites_of(stall: Stall) -> set[str]:
    """Return what tells a kind of stall from others: its stacks, and the calls that lead there."""
    callers = (caller for site in stall.sites for caller in site.split(" < ")[1:])
    own = {*stall.sites, *(caller for caller in callers if not caller.startswith("<module>"))}
    return set() if stall.stopped_ranks() else own


class PauseBook:
    """The pauses of all runs, by `JobState.run`, so they outlast attempts and submissions."""

    def __init__(self) -> None:
        self.runs: dict[str, KnownPauses] = {}

    def like(self, run: str, sites: Collection[str], step: int) -> KnownPause | None:
        """Return the kind of pause that has had one of these sites, or else is due at this step."""
        kinds = self.runs[run].kinds if run in self.runs else []
        same = (kind for kind in kinds if not set(kind.sites).isdisjoint(sites))
        return next(same, None) or next((kind for kind in kinds if kind.is_due(step)), None)

    def note_end(self, run: str, sites: Collection[str], step: int, seconds: float) -> None:
        """Note a pause that has ended by itself. A short one has no sites."""
        kind = self.like(run, sites, step) or (KnownPause(step=step) if sites else None)
        if kind is None:
            return
        if step > kind.step:
            gap = step - kind.step
            kind.is_regular = kind.period > 0 and gap % kind.period == 0
            kind.period = kind.period if kind.is_regular else gap
        kind.step = step
        kind.seconds = max(kind.seconds, round(seconds, 1))
        kind.sites = [*dict.fromkeys([*sorted(sites), *kind.sites])][:SITES_MAX]
        known = self._of(run)
        known.kinds = [kind, *(other for other in known.kinds if other is not kind)][:KINDS_MAX]

    def _of(self, run: str) -> KnownPauses:
        known = self.runs[run] = self.runs.pop(run, KnownPauses())
        if len(self.runs) > RUNS_MAX:
            del self.runs[next(iter(self.runs))]
        return known
