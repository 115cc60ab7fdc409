"""Send information from a scheduler to the witnesses, as signals."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import structlog

from detectors.witness.async_client import ask_witness
from outrider.config.security import SecuritySection
from outrider.config.witness import Member, WitnessSection
from outrider.protocol.wire import SENT_HEADER
from outrider.signals import Signal, encode_batch

#: Time-out of one witness's answer, seconds; it takes milliseconds.
ANSWER_SECONDS: Final = 3.0

log = structlog.get_logger()
#: Sends signals to the witnesses; returns False if no majority received them.
Report = Callable[[Sequence[Signal]], Awaitable[bool]]


class SignalSender:
    """Sends signals to all witnesses of a site."""

    def __init__(self, section: WitnessSection, security: SecuritySection) -> None:
        self._members = section.members
        self._token = security.service_token()

    async def send(self, signals: Sequence[Signal]) -> bool:
        """Send to all witnesses. Return whether a majority received the signals.

        They drop repeats by the signals' ids.
        """
        received = await asyncio.gather(
            *(self._send_one(member, signals) for member in self._members)
        )
        return sum(received) > len(self._members) // 2

    async def _send_one(self, member: Member, signals: Sequence[Signal]) -> bool:
        headers = {"Content-Type": "application/msgpack", SENT_HEADER: f"{time.monotonic():.6f}"}
        body = encode_batch(list(signals))
        try:
            status, _ = await ask_witness(
                member, "/v1/signals", self._token, ANSWER_SECONDS, body=body, headers=headers
            )
        except OSError as error:
            log.warning("witness_unreachable", witness=member.name, error=str(error))
            return False
        if status != 200:
            log.warning("witness_refuses", witness=member.name, status=status)
        return status == 200
