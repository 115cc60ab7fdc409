"""Let one incident have the notice of all failed jobs of a sweep that Outrider restarts.

Each of them needs an incident of its own for its orders. Failures that are left to their owner are
counted by the council (`detectors.core.leader.jobs.sweeps`).
"""

from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from math import inf

from msgspec.structs import replace

from detectors.core.leader.jobs.sweeps import SWEEP_SECONDS, count_text
from detectors.core.leader.orders.pages import Mute
from detectors.ledger.incident_record import IncidentRecord
from detectors.witness.status.alert_states import NOTIFY, escalations, has_open_alert, job_keys
from outrider.incidents import CONFIRMED, JobCondition, SweepFailures

#: Returns the name and the owner of the sweep whose program has failed in an incident, if any.
type SweepOf = Callable[[str], tuple[str, str] | None]
#: A sweep's name and owner, and what its incidents must have in common to share a notice.
type _Group = tuple[str, str, object]


class SweepNotices:
    """Groups the incidents of sweeps, and remembers the groups of those that another counts."""

    def __init__(self) -> None:
        #: Incident -> its group, and the record and its job's condition that this follows from.
        self._known: dict[str, tuple[_Group, IncidentRecord, str, JobCondition | None]] = {}

    def resting(
        self, records: Mapping[str, IncidentRecord], conditions: Mapping[str, JobCondition]
    ) -> Container[str]:
        """Return the counted incidents of which nothing has changed. Call it before `recounted`."""
        for name, (_, record, job, condition) in list(self._known.items()):
            is_same = (found := conditions.get(job)) is condition or found == condition
            if not is_same or records.get(name) is not record:
                del self._known[name]
        return self._known

    def recounted(
        self,
        records: Mapping[str, IncidentRecord],
        live: Mapping[str, Mute | None],
        conditions: Mapping[str, JobCondition],
        sweep_of: SweepOf,
        now: float,
    ) -> Iterator[IncidentRecord]:
        """Yield the records whose count has changed, or whether another one counts them.

        Jobs that are down for the same reason share a notice. When its incident ends and others
        remain down, one of those gets the next.
        """
        resting: defaultdict[_Group, list[IncidentRecord]] = defaultdict(list)
        groups: defaultdict[_Group, list[IncidentRecord]] = defaultdict(list)
        for record in map(records.__getitem__, live):
            details, mute = record.details, live[record.incident]
            if record.state not in CONFIRMED or details.left_to_owner or details.outage:
                continue
            asked = {found.action for found in record.waits.actions} if record.waits else set()
            is_of_node = record.out_of_service or asked - {"snapshot", "restart"}
            is_plain = record.response in NOTIFY and not is_of_node
            if not (is_plain and (sweep := sweep_of(record.incident))):
                if details.counted_in:
                    yield replace(record, details=replace(details, counted_in=None))
                continue
            reasons = frozenset(escalations(record, conditions))
            group: _Group = (*sweep, (record.fault, mute, reasons, bool(asked)))
            jobs = job_keys(record)
            # A hold can end by time alone.
            is_quiet = mute in (None, Mute.OBSERVED) and not has_open_alert(record)
            if details.counted_in and is_quiet and len(jobs) == 1:
                job = jobs.pop()
                self._known[record.incident] = (group, record, job, conditions.get(job))
            else:
                groups[group].append(record)
        for group, record, _, _ in self._known.values():
            resting[group].append(record)
        for group in groups | resting:
            yield from _counted(group, groups[group], resting[group], records, conditions, now)


def _counted(
    group: _Group,
    others: list[IncidentRecord],
    resting: list[IncidentRecord],
    records: Mapping[str, IncidentRecord],
    conditions: Mapping[str, JobCondition],
    now: float,
) -> Iterator[IncidentRecord]:
    """Choose the incident that has a group's notice. `resting`: those that are counted already."""
    name, owner, _ = group
    failed = len(others) + len(resting)
    # The newest is likely to end last.
    own = max(filter(_has_notice, others), key=_is_escalated, default=(others or resting)[-1])
    is_urgent = any(escalations(own, conditions))
    needs_own = is_urgent or own.waits or _has_notice(own)
    first = own if needs_own else _just_notified(records, own, (name, owner), now) or own
    for record in others:
        is_told = _is_escalated(record) if is_urgent else _has_notice(record)
        if record is not first and not (is_told or record.details.counted_in):
            yield replace(record, details=replace(record.details, counted_in=first.incident))
    before = first.details.sweep
    has_doubled = before is None or before.failed.bit_length() != failed.bit_length()
    if first is own and (has_doubled or first.details.counted_in):
        count = SweepFailures(name=name, owner=owner, failed=failed, last_t=now)
        yield replace(
            first,
            explanation=first.explanation.removesuffix(count_text(before)) + count_text(count),
            details=replace(first.details, sweep=count, counted_in=None),
        )


def _has_notice(record: IncidentRecord) -> bool:
    """Return whether an open incident has an alert that fires, or will again after a silence."""
    return any(not (alert.is_over and alert.standing) for alert in record.alerts or ())


def _is_escalated(record: IncidentRecord) -> bool:
    return any(alert.standing and not alert.is_over for alert in record.alerts or ())


def approved_with(
    target: str, records: Mapping[str, IncidentRecord], sweep_of: SweepOf
) -> list[str]:
    """Return the incidents for which the notice of another has asked for an approval."""
    first = records.get(target)
    if first is None or first.details.counted_in or not (count := first.details.sweep):
        return []
    return [
        name
        for name, record in records.items()
        if record.waits and record.details.counted_in and record.fault == first.fault
        if sweep_of(name) == (count.name, count.owner)
    ]


def _just_notified(
    records: Mapping[str, IncidentRecord], new: IncidentRecord, sweep: tuple[str, str], now: float
) -> IncidentRecord | None:
    """Return an incident of the same fault and sweep whose notice is recent, or still open."""
    for record in records.values():
        count = record.details.sweep
        is_alike = count and (count.name, count.owner) == sweep and record.fault == new.fault
        is_recent = now < record.times.get("page", -inf) + SWEEP_SECONDS
        if is_alike and (has_open_alert(record) if record.state in CONFIRMED else is_recent):
            return record
    return None
