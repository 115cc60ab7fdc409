"""Find the plain jobs that a broken part has left stuck.

Most processes end by themselves on a broken part, and their script then copies its results or
begins the next trial. Only a job that neither ends nor works gains by a restart.
"""

from typing import Final, NamedTuple

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Rule, RuleContext
from detectors.core.rules.jobs.idle_gpus import LoadReader
from outrider.catalogue.faults import FAULTS, MACHINE_CULPRITS
from outrider.incidents import Verdict, Vote

#: How long a job has to end by itself, after the fault and after its first failed rank, seconds.
STUCK_SECONDS: Final = 30.0


class _Fault(NamedTuple):
    """A fault on a job's nodes. `was_idle`: so were its GPUs then; `is_hit`: it used the part."""

    t: float
    was_idle: bool
    is_hit: bool = False


class StuckJobs(Rule):
    """Follows the plain jobs on the nodes that this witness has voted on."""

    def __init__(self, context: RuleContext, loads: LoadReader) -> None:
        super().__init__(context)
        self._loads = loads
        #: Job -> key of a vote -> its fault.
        self._faults: dict[str, dict[str, _Fault]] = {}

    def note_vote(self, vote: Vote) -> None:
        """Note the jobs beside a vote's part. The vote names its bystanders already."""
        if vote.culprit not in MACHINE_CULPRITS or FAULTS[vote.fault].loses_host:
            return
        for state in self.cluster.jobs_on(str(vote.subject.node)):
            if vote.verdict is Verdict.CLEAR:
                self._faults.get(state.key, {}).pop(vote.key, None)
            elif vote.response == "restart" and state.is_plain:
                faults = self._faults.setdefault(state.key, {})
                if vote.key not in faults:
                    faults[vote.key] = _Fault(vote.t, self._loads_of(state, vote.t) == {"idle"})
                known = faults[vote.key]
                is_spared = known.was_idle or state.key in (vote.details.bystanders or ())
                if not (known.is_hit or is_spared):
                    faults[vote.key] = known._replace(t=vote.t, is_hit=True)

    def new_attempt(self, state: JobState, now: float) -> None:
        self._faults.pop(state.key, None)

    def job_forgotten(self, state: JobState, now: float) -> None:
        self.new_attempt(state, now)

    def stuck_since(self, state: JobState, now: float) -> float | None:
        """Return since when a job is stuck; None: it has ended, or may go on."""
        faults = self._faults.get(state.key)
        if not faults or state.outcome is not None or not state.is_plain:
            return None
        times = [fault.t for fault in faults.values() if fault.is_hit or state.failed_t is not None]
        if not times:
            return None
        since = max(min(times), state.failed_t or 0.0)
        if now < since + STUCK_SECONDS or "working" in self._loads_of(state, now, since):
            return None
        return since

    def _loads_of(self, state: JobState, now: float, since: float = 0.0) -> set[str]:
        """Return what a job's GPUs did in their last readings, if those were made after `since`."""
        found = set()
        for node in state.node_ranks:
            known = self.cluster.gpus_of(state, node)
            own = {*known.of_rank.values(), *known.others}
            found |= {load for gpu, load in self._loads(node, now, since) if gpu.uuid in own}
        return found
