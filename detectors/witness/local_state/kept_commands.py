"""Keep a local copy of pauses and revocations, so that losing the ledger does not undo them.

With each copy the witness writes a receipt into the ledger. If that is still there at the next
start, a missing pause was ended by an operator meanwhile; if not, the ledger has lost it.
"""

import asyncio
import json
import secrets
from pathlib import Path
from typing import Final

import msgspec
import structlog

from detectors.ledger.protocol import NO_JOBS, CommandOrigin, Control, Ledger, encode_body
from detectors.witness.operator_input import REVOKED
from outrider.base.errors import InputError
from outrider.config.security import replace_secret
from outrider.protocol.wire import UNREADABLE

log = structlog.get_logger()

KINDS: Final = ("pause", REVOKED)
RECEIPT: Final = "kept"
#: Orders for agents wait while the copy is written, so a disk that hangs is given up.
WRITE_SECONDS: Final = 1.0


class _Copy(msgspec.Struct, frozen=True):
    receipt: str
    #: Kind, key and origin of each command.
    commands: list[tuple[str, str, CommandOrigin]]


class KeptCommands:
    """The copy of one witness. `error`: why it is outdated; empty: it is not."""

    def __init__(self, path: Path, witness: str, ledger: Ledger) -> None:
        self._path = path
        self._witness = witness
        self._ledger = ledger
        self._commands: list[tuple[str, str, CommandOrigin]] = []
        self.error = ""

    async def restore(self) -> None:
        """Write what the ledger has lost into it again. Raises LedgerError."""
        try:
            copy = msgspec.json.decode(self._path.read_bytes(), type=_Copy)
        except FileNotFoundError:
            return
        except (OSError, *UNREADABLE) as error:
            log.warning("kept_commands_unreadable", error=str(error))
            return
        self._commands = copy.commands
        known = {
            (control.kind, control.key): control for control in await self._ledger.controls(NO_JOBS)
        }
        receipt = known.get((RECEIPT, self._witness))
        if not copy.commands or (receipt is not None and receipt.origin.reason == copy.receipt):
            return
        for kind, key, origin in copy.commands:
            other = known.get((kind, key))
            if other is None or (other.origin.generation or 0) < (origin.generation or 0):
                log.warning("command_restored", kind=kind, key=key)
                await self._put(kind, key, origin)
        await self._put(RECEIPT, self._witness, CommandOrigin(reason=copy.receipt))

    async def save(self, controls: list[Control]) -> None:
        """Copy the commands among the ledger's entries if they changed. Raises LedgerError."""
        commands = [
            (control.kind, control.key, control.origin)
            for control in controls
            if control.kind in KINDS
        ]
        if commands == self._commands:
            return
        copy = _Copy(secrets.token_hex(8), commands)
        await self._put(RECEIPT, self._witness, CommandOrigin(reason=copy.receipt))
        self._commands = commands
        text = json.dumps(msgspec.to_builtins(copy))
        try:
            async with asyncio.timeout(WRITE_SECONDS):
                await asyncio.to_thread(replace_secret, self._path, text)
            self.error = ""
        except (InputError, TimeoutError) as error:
            self.error = str(error) or "the disk is slow"

    async def _put(self, kind: str, key: str, origin: CommandOrigin) -> None:
        await self._ledger.put_control(Control(kind=kind, key=key, body=encode_body(origin)))
