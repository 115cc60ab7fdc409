"""Print incidents in the job's terminal under `outrider run --watch`."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection
from outrider.witness_client import REQUEST_ERRORS, WitnessClient

POLL_SECONDS: Final = 1.0
_ENDED: Final = frozenset({"resolved", "refuted"})
_ANSWER_BYTES_MAX: Final = 64 << 20


class _Incident(msgspec.Struct, frozen=True):
    incident: str
    fault: str
    state: str
    explanation: str = ""


class IncidentReport:
    """Reports once for each confirmed incident that it is open, and once that it has ended.

    Args:
        config: the site's configuration file.
    """

    def __init__(self, config: Path, say: Callable[[str], None]) -> None:
        site = read_config(config)
        token = site.get(SecuritySection).viewer_tokens()[0]
        self._witnesses = [
            WitnessClient(member, member.trust(), token, POLL_SECONDS)
            for member in site.get(WitnessSection).members
        ]
        self._log = say
        self._opened: set[str] = set()
        self._ended: set[str] = set()

    async def follow(self) -> None:
        """Report for as long as the job runs."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await self.report()

    async def report(self) -> None:
        """Report what has changed since the last call."""
        for incident in reversed(await asyncio.to_thread(self._fetch)):
            name = f"incident {incident.incident} ({incident.fault})"
            if incident.incident not in self._opened:
                if incident.state in ("suspected", "refuted"):
                    continue
                self._opened.add(incident.incident)
                self._log(f"{name} opened: {incident.explanation}")
            if incident.state in _ENDED and incident.incident not in self._ended:
                self._ended.add(incident.incident)
                self._log(f"{name} ended: {incident.state}")

    def _fetch(self) -> list[_Incident]:
        """Return the newest incidents, from the first witness that answers."""
        for witness in self._witnesses:
            with suppress(*REQUEST_ERRORS):
                body = witness.get("/v1/incidents?limit=50", _ANSWER_BYTES_MAX)
                return msgspec.json.decode(body, type=list[_Incident])
        return []
