"""Raise `monitor.blind` when the metrics store used for nodes without agents cannot be read."""

from collections.abc import Mapping

from detectors.core.rules.base import Handler, Rule
from outrider.incidents import confirmation
from outrider.signals import Payload, Signal, Subject


class MetricsStoreRule(Rule):
    """Follows the signals `metrics_store`. It holds no action: the agents' nodes are still seen."""

    def reads(self) -> Mapping[str, Handler]:
        return {"metrics_store": self._store}

    def _store(self, signal: Signal, payload: Payload, now: float) -> None:
        if signal.server is None:
            return
        subject = Subject(server=signal.server)
        if signal.value == "failed":
            text = signal.text or f"{signal.server} cannot be read"
            self.suspicions.suspect(
                "monitor.blind",
                subject,
                now=now,
                evidence=(confirmation(now, signal.kind, subject, text),),
                reason=text,
                reason_code="store_failed",
            )
        elif signal.value == "ok":
            self.suspicions.retract_subject("monitor.blind", subject, now, "it can be read again")
