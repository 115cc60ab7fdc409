"""A real witness that leads, with its ledger, on a clock that the caller advances."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

from msgspec.structs import replace

from detectors.ledger.protocol import LedgerClock, OutboxRow
from detectors.ledger.sqlite import SqliteLedger
from detectors.witness.service import Witness
from drills.harness.settings import free_members, make_secrets, watch_settings
from outrider.config.ledger import LedgerSection
from outrider.config.site import read_config
from outrider.signals import Signal


class SteppedClock(LedgerClock):
    """A clock that stands at `now`."""

    def __init__(self) -> None:
        super().__init__()
        self.now = time.monotonic()
        self._epoch = time.time() - self.now

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return self._epoch + self.now


class SteppedWitness(Witness):
    """The only witness of a site. It opens no port, and every delivery succeeds at once."""

    def __init__(self, folder: Path, settings: str, clock: SteppedClock, rows_max: int) -> None:
        make_secrets(folder, ())
        (folder / "site.toml").write_text(settings + watch_settings(folder, free_members(1)))
        config = read_config(folder / "site.toml")
        ledger = SqliteLedger(replace(config.get(LedgerSection), rows_max=rows_max))
        ledger.clock = clock
        super().__init__(config, "w1", ledger)

    @contextlib.asynccontextmanager
    async def leading(self) -> AsyncIterator[None]:
        """Open the ledger, and close it afterwards."""
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(patch("detectors.ledger.sqlite.time", self.clock))
            await self.ledger.open()
            stack.push_async_callback(self.ledger.close)
            stack.push_async_callback(self.journal.close)
            stack.push_async_callback(self.engine.stored)
            await self._recall()
            await self.leader._take_over()
            for writer in (self.engine.run(), self.journal.run()):
                stack.callback(asyncio.create_task(writer).cancel)
            yield

    def hear(self, signal: Signal) -> None:
        """Take a signal as from an agent."""
        self._judge(None, signal)

    async def turn(self, *, delivers: bool = True) -> list[OutboxRow]:
        """Do the periodic work once, and return what is delivered."""
        self.engine.advance()
        self.history.advance()
        await self.controls.read()
        lease = await self.ledger.acquire("leader", self.holder)
        assert lease is not None
        self.leader.term = lease.term
        await self.leader._work()
        rows = await self.ledger.due(self.clock.monotonic()) if delivers else []
        for row in rows:
            await self.ledger.mark_done(row.id)
        return rows
