"""Run site-defined commands for actions that no other target handles: restarting a hung agent."""

from typing import Final

from alerts.redact import Redactor
from alerts.sender import Attempt, SenderContext
from alerts.webhook_schema import for_receiver, read_message
from detectors.ledger.protocol import OutboxRow
from outrider.base.system.site_commands import fill, run_command, unsafe_value
from outrider.config.targets import CommandTarget
from outrider.protocol.wire import UNREADABLE

#: Exit status of a temporary failure (EX_TEMPFAIL of sysexits.h).
TEMPORARY_FAILURE: Final = 75
#: Fields of a webhook that may be filled into the command.
FIELDS: Final = ("node", "job", "attempt", "fence", "incident", "fault")


class CommandSender:
    """One command, run for each row with the webhook's body on standard input."""

    def __init__(self, target: CommandTarget, redactor: Redactor | None = None) -> None:
        self._redactor = redactor or Redactor()
        self.name = target.name
        self.types = target.types
        self.attempts_max = target.attempts_max
        self._target = target

    async def open(self) -> None:
        """Do nothing: there is no connection to open."""

    async def close(self) -> None:
        """Do nothing: there is no connection to close."""

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        command = self._target.command
        try:
            data = read_message(body := for_receiver(row.body)).data
        except UNREADABLE as error:
            reason = f"invalid webhook body: {error}"
            return Attempt(outcome="refused", reason=reason, reason_code="strange_order")
        values = {name: getattr(data, name) for name in FIELDS}
        values = {name: "" if value is None else value for name, value in values.items()}
        if (unsafe := unsafe_value(command, values)) is not None:
            return Attempt(outcome="refused", reason=unsafe, reason_code="unsafe_name")
        words = fill(command, values | {"id": row.id})
        body = self._redactor.body(body)
        result = await run_command(words, self._target.timeout_seconds, body)
        if result.status == 0:
            reason = result.output or "done"
            return Attempt(outcome="accepted", reason=reason, reason_code="accepted")
        return Attempt(
            outcome="retry" if result.status in (None, TEMPORARY_FAILURE) else "refused",
            reason=result.failure or "",
            reason_code="command_failed",
        )


def make_sender(target: CommandTarget, around: SenderContext) -> CommandSender:
    """Return the sender of a table; this is the kind's entry point."""
    return CommandSender(target, Redactor(around.settings.redact))
