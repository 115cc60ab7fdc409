"""Raise `node.check_failed` from the results of active node health checks.

A node that fails a check ordered by the site is removed from service. A check that a job has run
with its own libraries and options only pages an operator, and cannot clear the site's finding.
"""

from collections.abc import Mapping
from typing import Final

from detectors.core.rules.base import Handler, Rule
from outrider.incidents import confirmation
from outrider.signals import NodeCheckPayload, Signal, Subject

FAULT: Final = "node.check_failed"
#: Reason codes, by who has asked for the test.
REASON_SITE_CHECK: Final = "site_check"
REASON_PREFLIGHT: Final = "preflight"


class NodeCheckRule(Rule):
    """Follows the signals `node_check`. A result `unknown` changes nothing."""

    def reads(self) -> Mapping[str, Handler]:
        return {"node_check": self._result}

    def _result(self, signal: Signal, payload: NodeCheckPayload, now: float) -> None:
        if signal.node not in self.cluster.row:
            return
        subject = Subject(node=signal.node)
        is_of_site = signal.source == "site"
        known = self.suspicions.find(FAULT, subject)
        if known is not None and known.reason_code == REASON_SITE_CHECK and not is_of_site:
            return
        if signal.value == "passed":
            self._retract(subject, "it has passed a test", now)
        elif signal.value == "failed":
            text = signal.text or "no details"
            self.suspicions.suspect(
                FAULT,
                subject,
                now=now,
                evidence=(confirmation(now, signal.kind, subject, text),),
                reason=f"{signal.node} failed its test ({payload.occasion}): {text}",
                reason_code=REASON_SITE_CHECK if is_of_site else REASON_PREFLIGHT,
                response="restart" if is_of_site else "page",
                decisive=True,
            )

    def node_repaired(self, node: str, now: float) -> None:
        self._retract(Subject(node=node), "it was repaired", now)

    def _retract(self, subject: Subject, reason: str, now: float) -> None:
        """Retract this rule's finding; a failed check of the scheduler is another rule's."""
        known = self.suspicions.find(FAULT, subject)
        if known is not None and known.reason_code in (REASON_SITE_CHECK, REASON_PREFLIGHT):
            self.suspicions.retract_subject(FAULT, subject, now, reason)
