"""Detect failed fans and power supplies: `node.fan` and `node.power_supply`.

Servers have more of both than they need, so a failure is a warning. If the node then overheats or
loses power, the rules for those faults act.
"""

from collections.abc import Mapping
from typing import Final

from detectors.core.rules.base import Handler, Rule, RuleContext
from outrider.incidents import Evidence, confirmation
from outrider.signals import SensorPayload, Signal, Subject

#: A failure that is not repeated for this long is forgotten, seconds. Sources repeat it every 300.
LASTS_SECONDS: Final = 660.0
#: Failed sensors that are kept of one kind of part in one node, and that a reason names.
SENSORS_MAX: Final = 64
NAMED_MAX: Final = 4


class SensorRule(Rule):
    """Follows the signals `sensor`. All failed parts of one kind in a node are one incident."""

    def __init__(self, context: RuleContext) -> None:
        super().__init__(context)
        #: (node, fault) -> (source, sensor) -> its newest report of a failure.
        self._failed: dict[tuple[str, str], dict[tuple[str | None, str], Evidence]] = {}

    def reads(self) -> Mapping[str, Handler]:
        return {"sensor": self._sensor}

    def _sensor(self, signal: Signal, payload: SensorPayload, now: float) -> None:
        node = signal.node
        if node is None or node not in self.cluster.row or payload.part is None:
            return
        fault = f"node.{payload.part}"
        subject = Subject(node=node)
        sensor = (signal.source, payload.name)
        known = self._failed.get((node, fault), {})
        failed = {key: piece for key, piece in known.items() if now - piece.t < LASTS_SECONDS}
        if signal.value == "failed" and (sensor in failed or len(failed) < SENSORS_MAX):
            text = f"{payload.name}: {signal.text or 'failed'} ({signal.source})"
            failed[sensor] = confirmation(now, "sensor", subject, text)
        elif signal.value != "ok" or failed.pop(sensor, None) is None:
            return
        if not failed:
            del self._failed[node, fault]
            self.suspicions.retract_subject(fault, subject, now, "its sensors are normal again")
            return
        self._failed[node, fault] = failed
        pieces = tuple(failed.values())
        more = f"; {len(pieces) - NAMED_MAX} more" if len(pieces) > NAMED_MAX else ""
        self.suspicions.suspect(
            fault,
            subject,
            now=now,
            evidence=pieces,
            reason=f"{node}: {'; '.join(piece.text for piece in pieces[:NAMED_MAX])}{more}",
            reason_code="sensor",
            lasts=LASTS_SECONDS,
        )
