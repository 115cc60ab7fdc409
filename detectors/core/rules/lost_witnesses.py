"""Raise `monitor.witness_lost` when one witness finds that another is down."""

from collections.abc import Mapping

from detectors.core.rules.base import Handler, Rule
from outrider.incidents import confirmation
from outrider.signals import Signal, Subject, WitnessPayload


class LostWitnessRule(Rule):
    """Follows the signals `witness`."""

    def reads(self) -> Mapping[str, Handler]:
        return {"witness": self._witness}

    def _witness(self, signal: Signal, payload: WitnessPayload, now: float) -> None:
        if signal.witness is None:
            return
        subject = Subject(witness=signal.witness)
        if payload.up is False:
            piece = confirmation(now, "witness", subject, f"{signal.witness} is down")
            self.suspicions.suspect(
                "monitor.witness_lost",
                subject,
                now=now,
                evidence=(piece,),
                reason=f"witness {signal.witness} is down",
                reason_code="down",
            )
        elif payload.up is True:
            self.suspicions.retract_subject("monitor.witness_lost", subject, now, "it is up again")
