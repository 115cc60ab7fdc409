"""A model of a site's receiver of webhooks. It passes orders on to the scheduler."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from alerts.schedulers.base import TYPES, Scheduler, SchedulerError, carry_out
from alerts.webhook_schema import Data, Message, read_message
from drills.chaos.models.scheduler_model import Note
from drills.chaos.story import FailureKind, Obstacle

RESTART: Final = "job.restart.requested"
QUARANTINE: Final = "node.quarantine.requested"
SNAPSHOT: Final = "job.snapshot.requested"
PAGE: Final = "incident.confirmed"


@dataclass(frozen=True, slots=True)
class ReceivedWebhook:
    """A webhook at its first arrival. `t`: monotonic seconds."""

    id: str
    type: str
    data: Data
    t: float


class Receiver:
    """Takes webhooks. Its answer does not wait for the scheduler.

    Args:
        failures: (kind, "") -> how many such failures last now.

    Attributes:
        obstacle: what it does with restarts, if it does not carry them out.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        tasks: asyncio.TaskGroup,
        failures: Counter[tuple[FailureKind, str]],
        note: Note,
        on_page: Callable[[Message], None],
    ) -> None:
        self.received: dict[str, ReceivedWebhook] = {}
        self.obstacle: Obstacle | None = None
        self._scheduler = scheduler
        self._tasks = tasks
        self._failures = failures
        self._note = note
        self._on_page = on_page

    def receive(self, name: str, body: str) -> int:
        """Handle a webhook. Return the HTTP status."""
        if self._failures[FailureKind.RECEIVER_DOWN, ""]:
            return 503
        message = read_message(body)
        if self.obstacle is Obstacle.ORDER_REJECTED and message.type == RESTART:
            self._note("receiver: a restart is rejected")
            return 400
        if name not in self.received:
            self.received[name] = ReceivedWebhook(
                name, message.type, message.data, time.monotonic()
            )
            self._handle(message)
        return 504 if self._failures[FailureKind.RECEIVER_ANSWERS_LOST, ""] else 200

    def _handle(self, message: Message) -> None:
        data = message.data
        if message.type == PAGE:
            self._note(f"PAGE {data.fault} {data.subject.node or ''}: {data.reason}")
            self._on_page(message)
            return
        about = f"{data.job} attempt {data.attempt}" if data.job else data.node or data.subject.node
        moves = "".join(f", {move.from_} -> {move.to}" for move in data.replace)
        self._note(f"webhook: {message.type} {about}{moves} ({data.fault}, fence {data.fence})")
        if message.type == RESTART and self.obstacle is Obstacle.ORDER_IGNORED:
            self._note("receiver: a restart is accepted and ignored")
        elif message.type in TYPES:
            self._tasks.create_task(self._carry_out(message))

    async def _carry_out(self, message: Message) -> None:
        try:
            await carry_out(self._scheduler, message)
        except SchedulerError as error:
            self._note(f"receiver: {error}")
