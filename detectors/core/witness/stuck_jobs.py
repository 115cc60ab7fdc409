"""Find the plain jobs that a broken part has left stuck.

Most processes end by themselves on a broken part, and their script then copies its results or
begins the next trial. One that lives on may be a notebook, or may save. So a job is stuck only if
its other GPUs wait in a collective, and no script waits for its ranks.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from detectors.core.cluster.gpu_index import Gpu
from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Rule, RuleContext
from outrider.catalogue.faults import FAULTS, MACHINE_CULPRITS
from outrider.incidents import Verdict, Vote
from outrider.signals import Subject

#: How long a job has to end by itself, after the fault and after its first failed rank, seconds.
STUCK_SECONDS: Final = 30.0

#: (node, now, since) -> its GPUs with readings since then, each `idle`, `spinning` or `working`.
LoadReader = Callable[[str, float, float], Iterable[tuple[Gpu, str]]]


class _Fault(NamedTuple):
    """A fault on a job's nodes. `is_hit`: it used the part.

    `was_quiet`: one of its GPUs idled or drew little power already, so that shows no wait.
    """

    t: float
    part: Subject
    was_quiet: bool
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
                    loads = {load for _, load in self._loads_of(state, vote.t)}
                    faults[vote.key] = _Fault(vote.t, vote.subject, bool(loads - {"working"}))
                known = faults[vote.key]
                is_spared = known.was_quiet or state.key in (vote.details.bystanders or ())
                if not (known.is_hit or is_spared):
                    faults[vote.key] = known._replace(t=vote.t, is_hit=True)

    def new_attempt(self, state: JobState, now: float) -> None:
        self._faults.pop(state.key, None)

    def job_forgotten(self, state: JobState, now: float) -> None:
        self.new_attempt(state, now)

    def stuck_since(self, state: JobState, now: float) -> float | None:
        """Return since when a job is stuck; None: it has ended, or may go on."""
        faults = self._faults.get(state.key)
        if not faults or state.outcome is not None or not state.is_plain or state.in_script:
            return None
        times = [fault.t for fault in faults.values() if fault.is_hit or state.failed_t is not None]
        if not times:
            return None
        since = max(min(times), state.failed_t or 0.0)
        if now < since + STUCK_SECONDS:
            return None
        broken = {(fault.part.node, fault.part.gpu) for fault in faults.values()}
        loads = list(self._loads_of(state, now, since))
        waits = any(
            load == "spinning" and (gpu.node, gpu.index) not in broken for gpu, load in loads
        )
        return since if waits and all(load != "working" for _, load in loads) else None

    def _loads_of(
        self, state: JobState, now: float, since: float = 0.0
    ) -> Iterator[tuple[Gpu, str]]:
        """Yield what a job's GPUs did in their last readings, if those were made after `since`."""
        for node in state.node_ranks:
            known = self.cluster.gpus_of(state, node)
            own = {*known.of_rank.values(), *known.others}
            yield from (found for found in self._loads(node, now, since) if found[0].uuid in own)
