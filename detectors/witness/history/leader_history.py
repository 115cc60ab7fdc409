"""Fetch job time accounting from the leader, so that every witness agrees with Grafana.

Each witness records its own history, and one that was down has missed starts and pauses. A witness
shows its own numbers only while it leads, or while it gets no answer from the one that does.
"""

import asyncio
import math
from typing import Final
from urllib.parse import quote

import msgspec

from detectors.ledger.protocol import Ledger
from detectors.ledger.views import CouncilView, JobStatus
from detectors.witness.async_client import ask_witness
from detectors.witness.history.job_time import UsageInterval
from detectors.witness.history.recorder import HistoryRecorder
from outrider.base.errors import OutriderError
from outrider.config.security import SecuritySection
from outrider.config.site import Config
from outrider.config.witness import Member, WitnessSection
from outrider.model.job_keys import by_key
from outrider.model.site_health import SiteHealth
from outrider.protocol.wire import UNREADABLE

GOODPUT_PATH: Final = "/v1/history/goodput"
INTERVALS_PATH: Final = "/v1/history/spells"
HEALTH_PATH: Final = "/v1/health"
#: The leader's goodputs are asked for again after this time, and not shown after the second.
FRESH_SECONDS: Final = 0.5
STALE_SECONDS: Final = 10.0
#: How long a reader waits for them: commands give a witness 3 s.
WAIT_SECONDS: Final = 0.3
HEALTH_SECONDS: Final = 1.0
#: How long any answer may take: the console gives a report 10 s.
ANSWER_SECONDS: Final = 7.0


class Goodput(msgspec.Struct, frozen=True):
    """The metrics of a job that come from the history, as in `JobStatus`."""

    began: float | None = None
    goodput: float | None = None
    id: str = ""


class LeaderHistory:
    """The history as one witness shows it. Nothing is asked for while nobody reads.

    Args:
        witness: its name; None: it shows its own history.
    """

    def __init__(
        self, own: HistoryRecorder, ledger: Ledger, config: Config, witness: str | None = None
    ) -> None:
        self._own = own
        self._ledger = ledger
        self._config = config
        self._witness = witness
        self._asking: asyncio.Task[None] | None = None
        self._asked_t = -math.inf
        self._answered_t = -math.inf
        self._goodputs: dict[str, Goodput] = {}

    async def close(self) -> None:
        """Stop asking the leader."""
        self._witness = None
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.wait([self._asking])

    def own_goodputs(self) -> dict[str, Goodput]:
        """Return the answer to other witnesses."""
        states = self._own.job_states()
        return {job: Goodput(state.began, state.goodput, state.id) for job, state in states.items()}

    async def job_statuses(self, council: CouncilView) -> dict[str, JobStatus]:
        """Return each listed job as `status` and the console show it."""
        now, wall = self._ledger.clock.monotonic(), self._ledger.clock.wall()
        states = await self.job_states()
        return council.with_conditions(states, now, wall)

    async def job_states(self) -> dict[str, JobStatus]:
        """Return the state of each listed job, with the leader's age and goodput."""
        states = self._own.job_states()
        if not states or (leader := await self._other_leader()) is None:
            return states
        clock = self._ledger.clock
        is_idle = self._asking is None or self._asking.done()
        if is_idle and clock.monotonic() - self._asked_t >= FRESH_SECONDS:
            self._asked_t = clock.monotonic()
            self._asking = asyncio.create_task(self._ask_goodputs(leader))
        wait_seconds = self._asked_t + WAIT_SECONDS - clock.monotonic()
        if self._asking is not None and not self._asking.done() and wait_seconds > 0:
            await asyncio.wait([self._asking], timeout=wait_seconds)
        if clock.monotonic() - self._answered_t <= STALE_SECONDS:
            for job, state in states.items():
                if known := self._goodputs.get(state.key) or self._goodputs.get(state.name):
                    states[job] = msgspec.structs.replace(
                        state, began=known.began, goodput=known.goodput
                    )
        return states

    async def intervals(
        self, since: float, job: str = "", until: float = 0.0
    ) -> tuple[list[UsageInterval], list[str]]:
        """Return a job's intervals that end after a time, or the usage of a period; and notes."""
        notes = []
        if (leader := await self._other_leader()) is not None:
            try:
                path = f"{INTERVALS_PATH}?since={since:f}&until={until:f}&job={quote(job, safe='')}"
                return await self._ask(leader, path, list[UsageInterval]), []
            except OutriderError as error:
                notes.append(f"the jobs' time is as {self._witness} recorded it: {error}")
        if self._own.error:
            notes.append(f"the history is not being written: {self._own.error}")
        return await self.own_intervals(since, job, until), notes

    async def own_intervals(self, since: float, job: str, until: float) -> list[UsageInterval]:
        """Return the answer to other witnesses. `until` 0: single intervals, and not sums."""
        return await (self._own.usage(since, until) if until else self._own.intervals(since, job))

    async def leaders_health(self) -> SiteHealth | None:
        """Return the verdict of another witness that leads; None: none gives one in time."""
        if (leader := await self._other_leader()) is None:
            return None
        try:
            async with asyncio.timeout(HEALTH_SECONDS):
                return await self._ask(leader, HEALTH_PATH, SiteHealth)
        except OutriderError, TimeoutError:
            return None

    async def _other_leader(self) -> Member | None:
        if self._witness is None:
            return None
        name = (await self._ledger.holder("leader") or "").rpartition("-")[0]
        return None if name == self._witness else self._config.get(WitnessSection).member(name)

    async def _ask_goodputs(self, leader: Member) -> None:
        try:
            goodputs = await self._ask(leader, GOODPUT_PATH, dict[str, Goodput])
        except OutriderError:
            return
        self._goodputs = by_key(goodputs, lambda goodput: goodput.id)
        self._answered_t = self._ledger.clock.monotonic()

    async def _ask[T](self, leader: Member, path: str, form: type[T]) -> T:
        """Return the leader's answer. Raises OutriderError."""
        security = self._config.get(SecuritySection)
        tokens = security.viewer_tokens if security.viewer_token_file else security.operator_tokens
        try:
            status, body = await ask_witness(leader, path, tokens()[0], ANSWER_SECONDS)
            if status != 200:
                raise OutriderError(f"the leader {leader.name} answers with {status}")
            return await asyncio.to_thread(lambda: msgspec.json.decode(body, type=form))
        except (OSError, *UNREADABLE):
            raise OutriderError(f"the leader {leader.name} does not answer") from None
