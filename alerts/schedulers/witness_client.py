"""Send information from a scheduler to the witnesses, as signals."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import aiohttp
import structlog

from alerts.sender import make_session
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
    """Sends signals to all witnesses of a site.

    Opens a session for each report, because there are few.
    """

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
        headers = {
            "Authorization": f"Bearer {self._token}",
            "Content-Type": "application/msgpack",
            SENT_HEADER: f"{time.monotonic():.6f}",
        }
        timeout = aiohttp.ClientTimeout(total=ANSWER_SECONDS)
        session = make_session(member.tls_ca)
        try:
            url = f"{member.url}/v1/signals"
            data = encode_batch(list(signals))
            async with session.post(
                url, data=data, headers=headers, timeout=timeout, allow_redirects=False
            ) as answer:
                if answer.status == 200:
                    return True
                log.warning("witness_refuses", witness=member.name, status=answer.status)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            log.warning("witness_unreachable", witness=member.name, error=str(error))
        finally:
            await session.close()
            await asyncio.sleep(0)  # aiohttp releases a failed TLS connection one turn later
        return False
