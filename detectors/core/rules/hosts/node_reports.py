"""Use node reports from NVSentinel, node-problem-detector and Slurm as evidence of faults.

A report is one layer of evidence. Alone it pages, if it is a failure, and keeps the node from being
used as a spare. If a rank then fails on that node, the job restarts without it.
"""

from collections.abc import Mapping
from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import ExitCause, Handler, Rule
from detectors.core.rules.suspicions import Suspicion
from outrider.incidents import Evidence, Verdict, confirmation
from outrider.signals import Payload, Signal, Subject

FAULT: Final = "node.reported"
#: A report that is not repeated for this long is forgotten, seconds.
LASTS_SECONDS: Final = 660.0
#: Value of the signal -> response.
RESPONSES: Final = {"failed": "page", "warning": "watch"}


class NodeReportRule(Rule):
    """Follows the signals `node_report`; each contains all that is reported of its node."""

    def reads(self) -> Mapping[str, Handler]:
        return {"node_report": self._report}

    def _report(self, signal: Signal, payload: Payload, now: float) -> None:
        """Handle a report: `failed`, `warning`, or `ok` when nothing is reported any more."""
        if signal.node not in self.cluster.row:
            return
        subject = Subject(node=signal.node)
        if signal.value == "ok":
            self.suspicions.retract_subject(FAULT, subject, now, "it is no longer reported")
        elif (response := RESPONSES.get(str(signal.value))) is not None:
            text = signal.text or f"{signal.source}: {signal.value}"
            piece = confirmation(now, "node_report", subject, text)
            self._suspect(subject, piece, f"{signal.node}: {text}", response, now)

    def explain_exit(self, state: JobState, rank: int, text: str, now: float) -> ExitCause:
        """Take the failure of a rank on a node that is reported as failed as a second layer.

        The exit stays a fault of its own, which the report's incident takes in: an operator may
        have closed that one, and the job must restart all the same.
        """
        node = state.slots[rank][0]
        subject = Subject(node=node)
        known = self.suspicions.find(FAULT, subject)
        if known is None or not _is_failure(known):
            return False
        piece = confirmation(now, "process_exit", Subject(job=state.key, rank=rank), text)
        reason = known.reason if known.response == "restart" else f"{known.reason}; {text}"
        self._suspect(subject, piece, reason, "restart", now)
        return False

    def _suspect(
        self, subject: Subject, piece: Evidence, reason: str, response: str, now: float
    ) -> None:
        self.suspicions.suspect(
            FAULT,
            subject,
            now=now,
            evidence=(piece,),
            reason=reason,
            reason_code=piece.kind,
            response=response,
            lasts=LASTS_SECONDS,
        )


def _is_failure(known: Suspicion) -> bool:
    return known.verdict is Verdict.FAULTY and known.response != "watch"
