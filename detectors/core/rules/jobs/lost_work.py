"""Report steps that a restart has given up, and a job whose ranks lack the copies that they need.

Both are the SDK's own findings: only the ranks know what they could have restored.
"""

from typing import Final

from detectors.core.rules.base import RuleContext
from outrider.incidents import confirmation
from outrider.signals import NUMBER, Signal, SnapshotPayload, Subject

#: How long lost steps are shown as an open incident.
LOST_SECONDS: Final = 600.0
#: A rank repeats every minute that it has no copies; its report counts for this long.
NOT_COPIED_SECONDS: Final = 150.0
#: A fault may come before the copy of the last step is complete. Nothing can be done about that.
UNAVOIDABLE_STEPS: Final = 1


class LostWorkRule:
    """Judge reports of lost steps and missing copies for one witness."""

    STATES: Final = frozenset({"lost", "not_copied", "copied"})

    def __init__(self, context: RuleContext) -> None:
        self.cluster = context.cluster
        self.suspicions = context.suspicions
        #: Job -> its start, and the ranks of that start whose copies are missing.
        self._not_copied: dict[str, tuple[str, set[int | None]]] = {}

    def snapshot(self, signal: Signal, payload: SnapshotPayload, now: float) -> None:
        """Judge a signal whose state is one of `STATES`."""
        state = self.cluster.job_of(signal, payload, now)
        if state is None:
            return
        subject = Subject(job=state.key)
        if payload.state == "lost":
            self._steps_lost(subject, state.incarnation, signal, payload, now)
            return
        start, ranks = self._not_copied.pop(state.key, ("", set()))
        if start != state.incarnation:
            ranks = set()
        if payload.state == "not_copied":
            ranks.add(signal.rank)
            text = f"rank {signal.rank} on {signal.node}: {signal.text}"
            self.suspicions.suspect(
                "job.copies_missing",
                subject,
                now=now,
                evidence=(confirmation(now, "snapshot", subject, text),),
                reason=text,
                reason_code="not_copied",
                lasts=NOT_COPIED_SECONDS,
            )
        else:
            ranks.discard(signal.rank)
        if ranks:
            self._not_copied[state.key] = state.incarnation, ranks
        else:
            reason = "all its ranks have copies again"
            self.suspicions.retract_subject("job.copies_missing", subject, now, reason)

    def forget(self, job: str) -> None:
        """Forget a job that has ended."""
        self._not_copied.pop(job, None)

    def _steps_lost(
        self, subject: Subject, start: str, signal: Signal, payload: SnapshotPayload, now: float
    ) -> None:
        steps = payload.contents.get("steps")
        is_unavoidable = isinstance(steps, NUMBER) and steps <= UNAVOIDABLE_STEPS
        is_ordered = payload.reason == "ordered"  # the incident behind the order has paged
        text = signal.text or f"{steps} steps are lost"
        self.suspicions.suspect(
            "job.steps_lost",
            subject,
            now=now,
            incarnation=start,
            evidence=(confirmation(now, "snapshot", subject, text),),
            reason=text,
            reason_code="steps_lost",
            response="watch" if is_unavoidable or is_ordered else None,
            lasts=LOST_SECONDS,
        )
