"""Replay weeks of one node's signals through the rules, split into independent episodes.

In recorded data, a fault of one part is one incident however often it recurs, and no operator
releases a node. So an episode ends when the node boots or has been quiet for an hour, and a new one
begins. A fault that continues across that boundary is merged again.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final, cast

import msgspec

from detectors.core.cluster.thresholds import HISTORY
from detectors.core.leader.incidents.causality import PORT_FAULTS, SAME_GPU_SECONDS
from detectors.inspect.context import Context
from detectors.inspect.findings import EVIDENCE_MAX
from detectors.inspect.history.records import PastIncident
from detectors.inspect.signal_replay import AFTER_SECONDS, ASSUMED_JOB, GPUS, LINES_MAX, WITNESS
from detectors.prometheus.tracks import SampledSignal
from detectors.replay.runner import Replay
from outrider.catalogue import RESPONSES, Culprit, Repair, Response
from outrider.catalogue.codes import CodeBook
from outrider.config.policy import Policy
from outrider.incidents import Action, IncidentChange
from outrider.model.fleet import Fleet, Job, Node

#: An episode ends so long after its last evidence, and so long after its first incident.
QUIET_SECONDS: Final = SAME_GPU_SECONDS
EPISODE_SECONDS_MAX: Final = 86_400.0
#: A rule may confirm a fault this long after its first sign.
ONSET_SECONDS: Final = 900.0
#: A boot within this time of a fault that needs one is its repair.
REPAIR_SECONDS: Final = 7 * 86_400.0
_NEED_A_BOOT: Final = frozenset({"reset_gpu", "reboot_node", "replace_part"})


class _Episode:
    """One replay. Its clock begins at `origin`, a Unix time."""

    def __init__(self, node: str, policy: Policy, codes: CodeBook, origin: float) -> None:
        job = Job(job=ASSUMED_JOB, slots=tuple((node, index) for index in range(GPUS)))
        fleet = Fleet(nodes=(Node(node=node),), jobs=(job,), witnesses=(WITNESS,))
        self._replay = Replay(fleet, policy, codes, hindsight=True, thresholds=HISTORY)
        self._suspicions = self._replay.engines[WITNESS].suspicions.by_key
        self._origin = origin
        self._t = 0.0
        self._texts: dict[float, str] = {}
        #: Incident -> when it was opened, its strongest change, and when it was resolved.
        self._opened: dict[str, float] = {}
        self._strongest: dict[str, IncidentChange] = {}
        self._resolved: dict[str, float] = {}
        #: Bad states that began in this episode and have not ended.
        self._lasting: set[object] = set()

    def add(self, reading: SampledSignal) -> None:
        # Each signal gets a time of its own, by which evidence is traced back to its sample.
        self._t = max(reading.signal.t - self._origin, self._t + 1e-6)
        if len(self._texts) >= 2 * LINES_MAX:
            quoted = {
                piece.t for suspicion in self._suspicions.values() for piece in suspicion.evidence
            }
            quoted.update(list(self._texts)[-LINES_MAX // 2 :])
            self._texts = {t: text for t, text in self._texts.items() if t in quoted}
        self._texts[self._t] = reading.text
        if reading.lasts:
            self._lasting.add(reading.level)
        elif self._lasting:
            self._lasting.discard(reading.level)
        self._keep(self._replay.feed(msgspec.structs.replace(reading.signal, t=self._t)))

    def is_over(self, t: float) -> bool:
        if not self._opened:
            return False
        now = t - self._origin
        if now - min(self._opened.values()) > EPISODE_SECONDS_MAX:
            return True
        last = max((suspicion.seen for suspicion in self._suspicions.values()), default=0.0)
        return not self._lasting and now - last > QUIET_SECONDS

    def _keep(self, decisions: Iterable[IncidentChange | Action]) -> None:
        for change in decisions:
            if not isinstance(change, IncidentChange):
                continue
            self._opened.setdefault(change.incident, change.t)
            known = self._strongest.get(change.incident, change)
            if change.event == "resolved":
                self._resolved[change.incident] = change.t
            elif change.event == "confirmed" and _severity(change) >= _severity(known):
                self._strongest[change.incident] = change

    def finish(self) -> list[PastIncident]:
        self._keep(self._replay.finish(after_seconds=AFTER_SECONDS))
        incidents = self._replay.council.incidents
        return [
            self._incident(change)
            for name, change in self._strongest.items()
            if not incidents[name].merged_into
        ]

    def _incident(self, change: IncidentChange) -> PastIncident:
        incident = self._replay.council.incidents[change.incident]
        suspicions = [self._suspicions[key] for key in incident.keys if key in self._suspicions]
        opened = self._opened[change.incident]
        pieces = [
            *incident.evidence,
            *(piece for suspicion in suspicions for piece in suspicion.evidence),
        ]
        texts = {piece.t: self._texts.get(piece.t) or piece.text for piece in reversed(pieces)}
        first = min([opened, *(t for t in texts if t >= opened - ONSET_SECONDS)])
        last = max([opened, *(suspicion.seen for suspicion in suspicions)])
        healed = self._resolved.get(change.incident)
        is_reboot = change.fault == "node.reboot"  # whether it was intended does not show
        root = change.details.root
        return PastIncident(
            fault=change.fault,
            subject=change.subject.without("job", "rank"),
            culprit=cast(Culprit, change.culprit),
            response="watch" if is_reboot else cast(Response, change.response),
            repair=cast(Repair, change.repair),
            decisive=change.details.decisive and not is_reboot,
            explanation=(
                f"{change.subject.node} has booted"
                if is_reboot
                else change.explanation.replace(ASSUMED_JOB, "a job")
            ),
            t=self._unix(first),
            last_t=self._unix(max(last, healed or last)),
            evidence=[(self._unix(t), texts[t]) for t in sorted(texts)][:EVIDENCE_MAX],
            xid=root if isinstance(root, int) else None,
            healed_t=None if healed is None or healed < last else self._unix(healed),
        )

    def _unix(self, t: float) -> float:
        return round(self._origin + t, 1)


class NodeHistory:
    """Finds the incidents of one node in its signals, which come in order of time."""

    def __init__(self, node: str, context: Context, codes: CodeBook) -> None:
        self._node = node
        self._policy = Policy(mode="observe").with_limits(context.reading_limits)
        self._codes = codes
        self._episode: _Episode | None = None
        self._counters: dict[object, SampledSignal] = {}
        self._incidents: list[PastIncident] = []

    def add(self, readings: Iterable[SampledSignal]) -> None:
        """Replay the next signals."""
        checked_t = 0.0
        for reading in readings:
            signal = reading.signal
            if signal.t != checked_t and self._episode and self._episode.is_over(signal.t):
                self._end_episode()
            checked_t = signal.t
            if self._episode is None:
                self._episode = self._begin_episode(signal.t)
            self._episode.add(reading)
            if reading.is_count:
                self._counters[reading.level] = reading
            elif signal.data.get("event") == "boot":
                self._end_episode()
                self._booted(signal.t)

    def finish(self) -> list[PastIncident]:
        """Return all incidents."""
        self._end_episode()
        return self._incidents

    def _begin_episode(self, t: float) -> _Episode:
        counters = sorted(self._counters.values(), key=lambda reading: reading.signal.t)
        origin = min(t, counters[0].signal.t) if counters else t
        episode = _Episode(self._node, self._policy, self._codes, origin)
        for reading in counters:
            episode.add(reading)
        return episode

    def _end_episode(self) -> None:
        found = self._episode.finish() if self._episode else []
        self._episode = None
        for new in sorted(found, key=lambda piece: piece.t):
            known = self._incidents
            at = next((at for at, incident in enumerate(known) if _continues(incident, new)), None)
            if at is None:
                known.append(new)
            else:
                known[at] = _joined(known[at], new)

    def _booted(self, t: float) -> None:
        """Note a boot at the faults that needed one; then it is no incident of its own."""
        repaired = [
            incident
            for incident in self._incidents
            if incident.booted_t is None
            and (incident.repair in _NEED_A_BOOT or incident.fault == "gpu.missing")
            and incident.severity > RESPONSES.index("watch")
            and t - incident.t <= REPAIR_SECONDS
        ]
        for repaired_incident in repaired:
            repaired_incident.booted_t = t
        if repaired:
            self._incidents = [
                incident
                for incident in self._incidents
                if incident.fault != "node.reboot" or incident.t < t - 1.0
            ]


def _severity(change: IncidentChange) -> int:
    return RESPONSES.index(change.response)


def _continues(known: PastIncident, new: PastIncident) -> bool:
    """Return whether an incident is more of an earlier one."""
    if new.t - known.last_t > QUIET_SECONDS or "node.reboot" in (known.fault, new.fault):
        return False
    if known.fault in PORT_FAULTS and new.fault in PORT_FAULTS:
        nics = {known.subject.nic, new.subject.nic}
        return len(nics) == 1 or (None in nics and abs(new.t - known.t) <= ONSET_SECONDS)
    if known.subject != new.subject:
        return False
    if known.booted_t is not None:
        return new.fault == "gpu.missing"  # the boot did not bring the GPU back
    return known.fault == new.fault


def _joined(known: PastIncident, new: PastIncident) -> PastIncident:
    return replace(
        new if new.severity > known.severity and known.booted_t is None else known,
        t=known.t,
        last_t=max(known.last_t, new.last_t),
        evidence=sorted({*known.evidence, *new.evidence})[:EVIDENCE_MAX],
        healed_t=new.healed_t or (known.healed_t if new.response == "watch" else None),
    )
