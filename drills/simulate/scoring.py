"""Compare the decisions of an episode with the faults that were injected.

It does not depend on how faults are played.
"""

from dataclasses import dataclass, field

import msgspec

from drills.simulate.baselines import Detection
from drills.simulate.record import EpisodeRecord, InjectedFault
from outrider.catalogue.faults import RESPONSES
from outrider.incidents import IncidentChange

WATCH = RESPONSES.index("watch")
PAGE = RESPONSES.index("page")
#: Fault classes that a heartbeat detector means when it reports a node.
SILENT = frozenset({"node.lost", "node.panic", "node.reboot", "node.hung", "domain.lost"})


@dataclass(slots=True)
class FaultScore:
    """How one injected fault was found. Times are seconds after the fault, None: never.

    Attributes:
        seconds: until an incident of the right class was confirmed.
        located: one of these incidents names the right location.
        detected: until any incident was confirmed for it.
        acted: until a restart was ordered.
    """

    fault: InjectedFault
    seconds: float | None = None
    located: bool = False
    acted: float | None = None
    detected: float | None = None


@dataclass(slots=True)
class EpisodeScore:
    """An episode's score for one detector.

    Attributes:
        verdicts: (class, class right, location right) of each confirmed incident. A right one
            counts for the fault that it found, a wrong one for the class that it named.
    """

    faults: list[FaultScore] = field(default_factory=list)
    verdicts: list[tuple[str, bool, bool]] = field(default_factory=list)
    false_restarts: list[str] = field(default_factory=list)
    false_pages: list[str] = field(default_factory=list)
    extra_incidents: int = 0


def score_outrider(record: EpisodeRecord) -> EpisodeScore:
    """Return the score of the real detector."""
    score = EpisodeScore([FaultScore(fault) for fault in record.faults])
    mild = {name for fault in record.faults if not fault.stops for name in fault.accept}
    incidents: dict[int, set[str]] = {}
    for change in confirmed_incidents(record, mild):
        index = _matching_fault(change, record.faults)
        if index is None:
            _score_mismatch(score, change, record.faults)
            continue
        found = score.faults[index]
        fault = found.fault
        located = _names_location(change, fault)
        score.verdicts.append((fault.fault, True, located))
        found.located = found.located or located
        if found.seconds is None:
            found.seconds = change.t - fault.t
        if found.detected is None:
            found.detected = change.t - fault.t
        incidents.setdefault(index, set()).add(change.incident)
    score.extra_incidents = sum(len(names) - 1 for names in incidents.values())
    _score_actions(record, score)
    return score


def score_baseline(
    record: EpisodeRecord, detections: list[Detection], *, by_silence: bool
) -> EpisodeScore:
    """Return the score of a baseline.

    Args:
        by_silence: the detector reports silent nodes; otherwise it only sees that the job ended.
    """
    score = EpisodeScore([FaultScore(fault) for fault in record.faults])
    name = "node.lost" if by_silence else "job.rank_exit"
    for detection in detections:
        index = next(
            (
                i
                for i, fault in enumerate(record.faults)
                if fault.t <= detection.t
                and fault.stops
                and (detection.node in fault.nodes or detection.node is None or not by_silence)
            ),
            None,
        )
        if index is None:
            score.verdicts.append((name, False, False))
            score.false_restarts.append(f"restart without {detection.node} at {detection.t:.1f}")
            continue
        found = score.faults[index]
        fault = found.fault
        seconds = detection.t - fault.t
        right = fault.fault in SILENT if by_silence else True
        located = detection.node in fault.nodes and "node" in fault.location
        score.verdicts.append((fault.fault if right else name, right, located))
        found.located = found.located or located
        if found.seconds is None and right:
            found.seconds = seconds
        if found.detected is None:
            found.detected = seconds
        if found.acted is None:
            found.acted = seconds
    return score


def confirmed_incidents(record: EpisodeRecord, mild: set[str]) -> list[IncidentChange]:
    """Return each confirmed incident that was not merged into another, in its last version.

    The time is that of its first confirmation; later evidence may refine fault and location.

    Args:
        mild: fault classes that stop no job; they count at `watch` too, the others from `page` up.
    """
    merged = {change.incident for change in record.changes if change.details.merged_into}
    incidents: dict[str, IncidentChange] = {}
    for change in record.changes:
        counts = RESPONSES.index(change.response) >= (WATCH if change.fault in mild else PAGE)
        if change.event == "confirmed" and counts and change.incident not in merged:
            first = incidents.get(change.incident, change)
            incidents[change.incident] = msgspec.structs.replace(change, t=first.t)
    return list(incidents.values())


def _matching_fault(change: IncidentChange, faults: list[InjectedFault]) -> int | None:
    """Return the index of the fault that the incident names, by location if several match."""
    matching = [i for i, fault in enumerate(faults) if change.fault in fault.accept]
    node = change.subject.node
    near = (i for i in matching if _names_location(change, faults[i]) or node in faults[i].nodes)
    return next(near, matching[0] if matching else None)


def _score_mismatch(
    score: EpisodeScore, change: IncidentChange, faults: list[InjectedFault]
) -> None:
    """Score an incident whose class is right for no fault: a wrong class, or a false page."""
    score.verdicts.append((change.fault, False, False))
    cause = _cause(change, faults)
    if cause is None:
        score.false_pages.append(f"{change.fault} {change.subject} at {change.t:.1f}")
    elif score.faults[cause].detected is None:
        score.faults[cause].detected = change.t - faults[cause].t


def _cause(change: IncidentChange, faults: list[InjectedFault]) -> int | None:
    """Return the fault that caused an incident of another class: same node, or the same job."""
    node = change.subject.node
    for index, fault in enumerate(faults):
        if change.t < fault.t:
            continue
        of_job = change.subject.job is not None and (fault.stops or node is None)
        if node in fault.nodes or of_job:
            return index
    return None


def _score_actions(record: EpisodeRecord, score: EpisodeScore) -> None:
    """Score restarts, drains and quarantines; an incident has at most one false restart."""
    stopping = [found for found in score.faults if found.fault.stops]
    false: dict[str, str] = {}
    for action in record.actions:
        if action.refused is not None or action.action not in ("restart", "quarantine", "drain"):
            continue
        if action.action == "restart":
            needed = [found for found in stopping if found.fault.t <= action.t]
            if not needed:
                false.setdefault(action.incident, f"restart at {action.t:.1f}: {action.reason}")
            for found in needed:
                if found.acted is None:
                    found.acted = action.t - found.fault.t
        else:
            node = action.node
            if not any(node in fault.nodes for fault in record.faults):
                text = f"{action.action} of {node} at {action.t:.1f}: {action.reason}"
                false.setdefault(action.incident, text)
    score.false_restarts += false.values()


def _names_location(change: IncidentChange, fault: InjectedFault) -> bool:
    """Return whether the incident names the fault's location.

    One right key is enough, unless the incident also names a node that is not affected.
    """
    names = change.subject.names()
    for key, expected in fault.location.items():
        if key == "nodes":
            nodes = set(change.details.nodes or ())
            if nodes and nodes == expected:
                return True
        elif key in names and str(names[key]) == str(expected):
            node = change.subject.node
            return key in ("node", "job", "rank") or node is None or node in fault.nodes
    return False
