"""A leader that writes to the outbox, and a webhook receiver with configurable answers."""

import asyncio
import base64
import json
from collections.abc import Callable
from typing import Any

from aiohttp import web

from alerts.targets.webhook import verify
from detectors.ledger.protocol import Commit, ConflictError, Ledger, OutboxRow
from outrider.config.ledger import LedgerSection
from outrider.incidents import ResultDetail

SECRET = base64.b64encode(b"k" * 24).decode()


def body(kind: str, **data: object) -> str:
    return json.dumps({"type": kind, "timestamp": "2026-01-01T00:00:00Z", "data": data})


def row(
    name: str,
    kind: str = "job.restart.requested",
    *,
    incident: str = "i1",
    after: tuple[str, ...] = (),
    dry_run: bool = False,
    deadline: float = 60.0,
    **data: object,
) -> OutboxRow:
    return OutboxRow(
        id=name,
        decision_id=name,
        incident=incident,
        action=kind.rsplit(".", maxsplit=1)[-1],
        type=kind,
        fence=1,
        dry_run=dry_run,
        body=body(kind, incident=incident, fence=1, dry_run=dry_run, **data),
        after=after,
        deadline_seconds=deadline,
    )


class Leader:
    """Writes outbox rows as the leading witness does."""

    def __init__(self, ledger: Ledger, section: LedgerSection | None = None) -> None:
        self.ledger, self.section = ledger, section

    async def put(self, *rows: OutboxRow) -> None:
        await self.commit(outbox=rows)

    async def commit(self, **what: Any) -> None:
        """Commit a decision; repeat it in a new term if the lease expired before the write."""
        for last in (False, False, False, True):
            lease = await self.ledger.acquire("leader", "w1")
            assert lease is not None
            fence = (await self.ledger.leader_state()).fence
            try:
                await self.ledger.commit(
                    Commit(term=lease.term, fence_before=fence, fence=fence, **what), "w1"
                )
                return
            except ConflictError as error:
                if last or error.reason_code != "lease":
                    raise

    async def states(self) -> dict[str, str]:
        return {found.id: found.state for found in await self.ledger.list_rows(limit=10_000)}

    async def confirm_snapshot(self, row_id: str) -> None:
        await self.ledger.mark_done(row_id, ResultDetail(note="committed"))


Answer = Callable[[int, web.Request], "web.StreamResponse | None"]


class Receiver:
    """A webhook receiver.

    Args:
        answers: used one after the other, the last one repeatedly. Each is a status, a pair of
            status and headers, or a coroutine function of the request.
    """

    def __init__(self, *answers: object) -> None:
        self.answers = list(answers) or [200]
        self.got: list[tuple[str, dict[str, Any]]] = []
        self.effects: dict[str, dict[str, Any]] = {}
        self.url = ""
        self.news = asyncio.Event()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        raw = await request.read()
        verify((SECRET,), raw, request.headers)
        message = json.loads(raw)
        self.got.append((request.headers["webhook-id"], message))
        self.news.set()
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if callable(answer):
            answer = await answer(request)
        status, headers = answer if isinstance(answer, tuple) else (answer, {})
        if status < 300:
            self.effects.setdefault(request.headers["webhook-id"], message)
        return web.Response(status=status, headers=headers, text="answer")

    @property
    def ids(self) -> list[str]:
        return [name for name, _ in self.got]


async def until(condition: Callable[[], object], seconds: float = 120.0) -> None:
    """Wait for a condition of real processes, at most `seconds`."""
    pause_seconds = 0.005
    async with asyncio.timeout(seconds):
        while True:
            value = condition()
            if asyncio.iscoroutine(value):
                value = await value
            if value:
                return
            await asyncio.sleep(pause_seconds)
            pause_seconds = min(1.2 * pause_seconds, 0.1)  # a check may start a process
