"""Targets that get no messages now: paused after failures, or disabled after HTTP 410.

A disabled target is recorded in the ledger, so that neither a restart nor another deliverer sends
to it again. `outrider outbox enable TARGET` removes the record.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from alerts.audit import audit_entry
from detectors.ledger.incident_record import iso
from detectors.ledger.protocol import NO_JOBS, CommandOrigin, Control, Ledger, encode_body
from outrider.base.command_line.options import user_name

#: Kind of the ledger's control records for disabled targets.
CONTROL_KIND: Final = "target_gone"
#: How soon a deliverer notices that a target was enabled, seconds; each check is one query.
CHECK_SECONDS: Final = 1.0
#: First pause of a target that fails. It doubles with each further failure: a restart must not wait
#: half a minute because the scheduler was away for some seconds.
FIRST_PAUSE_SECONDS: Final = 1.0


@dataclass(slots=True)
class CircuitBreaker:
    """Pauses a target after consecutive failures, then admits one row at a time as a trial.

    Attributes:
        failures_max: consecutive failures that open the breaker.
        seconds: how long it stays open at most.
        pause_seconds: how long it stayed open last; 0: the target works.
        closed_at: monotonic time at which an open breaker admits the next trial.
        disabled: the target answered 410 and gets nothing until an operator enables it.
    """

    failures_max: int
    seconds: float
    failures: int = 0
    closed_at: float = 0.0
    pause_seconds: float = 0.0
    disabled: bool = False

    def capacity(self, parallel: int, in_flight: int, now: float) -> int:
        """Return how many more rows may start now.

        Rows for a disabled target always start, because they become dead letters immediately.
        """
        if self.disabled:
            return parallel
        if now < self.closed_at:
            return 0
        limit = 1 if self.failures >= self.failures_max else parallel
        return max(limit - in_flight, 0)

    def is_open(self, now: float) -> bool:
        return self.disabled or now < self.closed_at

    def record(self, outcome: str, now: float) -> None:
        """Record the outcome of an attempt; only `retry` counts as the target's failure."""
        self.failures = self.failures + 1 if outcome == "retry" else 0
        # An "accepted" of an attempt that began before the 410 must not enable the target.
        self.disabled = self.disabled or outcome == "gone"
        if not self.failures:
            self.pause_seconds = 0.0
        # Failures of deliveries that were in flight when it opened do not prolong the pause.
        elif self.failures >= self.failures_max and now >= self.closed_at:
            longer = max(FIRST_PAUSE_SECONDS, 2 * self.pause_seconds)
            self.pause_seconds = min(longer, self.seconds)
            self.closed_at = now + self.pause_seconds


class DisabledTargets:
    """Keeps the breakers of one deliverer in step with the ledger's records."""

    def __init__(self, ledger: Ledger, breakers: Mapping[str, CircuitBreaker]) -> None:
        self._ledger = ledger
        self._breakers = breakers
        self._next_check = 0.0

    async def refresh(self, now: float, *, force: bool = False) -> None:
        """Read the records: now with `force`, else at intervals while a target is disabled."""
        any_disabled = any(breaker.disabled for breaker in self._breakers.values())
        if not force and (now < self._next_check or not any_disabled):
            return
        self._next_check = now + CHECK_SECONDS
        names = {record.target for record in await disabled_targets(self._ledger)}
        for name, breaker in self._breakers.items():
            breaker.disabled = name in names

    async def record(self, target: str, reason: str) -> None:
        """Record that a target answered 410."""
        origin = CommandOrigin(who="deliverer", reason=reason, wall=iso(time.time()))
        await self._ledger.put_control(
            Control(kind=CONTROL_KIND, key=target, body=encode_body(origin))
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DisabledTarget:
    """A target that answered 410. `reason`: its answer; `since`: ISO time."""

    target: str
    reason: str
    since: str


async def disabled_targets(ledger: Ledger) -> list[DisabledTarget]:
    """Return the disabled targets by name."""
    records = [
        control for control in await ledger.controls(NO_JOBS) if control.kind == CONTROL_KIND
    ]
    return [
        DisabledTarget(
            target=record.key,
            reason=record.origin.reason,
            since=record.origin.wall or "",
        )
        for record in sorted(records, key=lambda control: control.key)
    ]


async def enable_target(ledger: Ledger, target: str, reason: str) -> bool:
    """Enable a target for an operator. Return False if it is not disabled."""
    if target not in {record.target for record in await disabled_targets(ledger)}:
        return False
    await ledger.put_control(
        Control(kind=CONTROL_KIND, key=target, body=encode_body(CommandOrigin()), seconds_left=0)
    )
    await ledger.put_audit([audit_entry(user_name(), "enable", reason, target=target)])
    return True
