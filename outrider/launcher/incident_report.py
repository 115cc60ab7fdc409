"""Print incidents in the job's terminal under `outrider run --watch`."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from outrider.catalogue.faults import with_symptom
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection
from outrider.launcher.step_pauses import StepPauses
from outrider.witness_client import REQUEST_ERRORS, WitnessClient

POLL_SECONDS: Final = 1.0
#: Faults after which the ranks' stacks are compared.
HANGS: Final = with_symptom("stall") | {"storage.hang"}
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
        describe_hang: returns lines on where the ranks are blocked.
        last_step_t: returns the monotonic time of the job's last step; 0: there is none.
    """

    def __init__(
        self,
        config: Path,
        say: Callable[[str], None],
        describe_hang: Callable[[], Awaitable[list[str]]],
        last_step_t: Callable[[], float],
    ) -> None:
        site = read_config(config)
        token = site.get(SecuritySection).viewer_tokens()[0]
        self._witnesses = [
            WitnessClient(member, member.trust(), token, POLL_SECONDS)
            for member in site.get(WitnessSection).members
        ]
        self._log = say
        self._describe_hang = describe_hang
        self._last_step_t = last_step_t
        self._pauses = StepPauses()
        self._opened: set[str] = set()
        self._ended: set[str] = set()

    async def follow(self) -> None:
        """Report for as long as the job runs."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await self.report()
            seconds = self._pauses.check(self._last_step_t(), time.monotonic())
            if seconds and self._opened <= self._ended and (lines := await self._describe_hang()):
                self._log(
                    f"no progress: no optimizer step for {seconds:.0f} s, and no incident so far. "
                    "Unless the job evaluates or saves, " + "\n".join(lines)
                )

    async def report(self) -> None:
        """Report what has changed since the last call."""
        for incident in reversed(await asyncio.to_thread(self._fetch)):
            name = f"incident {incident.incident} ({incident.fault})"
            if incident.incident not in self._opened:
                if incident.state in ("suspected", "refuted"):
                    continue
                self._opened.add(incident.incident)
                self._log(f"{name} opened: {incident.explanation}")
                is_hang = incident.fault in HANGS and incident.state not in _ENDED
                if is_hang and (lines := await self._describe_hang()):
                    self._log("\n".join(lines))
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
