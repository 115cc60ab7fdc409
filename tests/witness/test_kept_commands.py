"""A pause and revocations outlast the ledger, but not the operator who ends the pause."""

import contextlib
import sqlite3
from pathlib import Path

import pytest
from support.hostile_node import AttackedSite

from detectors.ledger.protocol import CommandOrigin, Control, encode_body
from outrider.config.ledger import LedgerSection
from outrider.protocol.credentials import GENERATION_MAX
from outrider.signals import Signal


@pytest.mark.parametrize("meanwhile", ["deleted", "restored", "resumed"])
async def test_commands_hold_after_a_restart(tmp_path: Path, meanwhile: str) -> None:
    site = AttackedSite(tmp_path, "site")
    path = Path(site.config.get(LedgerSection).path)

    async def command(kind: str, key: str, generation: int | None = None) -> None:
        body = encode_body(CommandOrigin(who="zoë", generation=generation))
        await site.witness.ledger.put_control(Control(kind=kind, key=key, body=body))
        await site.witness.controls.read()

    async with site.running():
        await command("revoked", "n4", 1)
    backup = path.read_bytes()
    async with site.running():
        await command("revoked", "n4", GENERATION_MAX)
        await command("pause", "*")

    if meanwhile == "resumed":
        with contextlib.closing(sqlite3.connect(path)) as database, database:
            database.execute("DELETE FROM controls WHERE kind = 'pause'")
    else:
        path.unlink()
    if meanwhile == "restored":
        path.write_bytes(backup)

    async with site.running():
        assert (await site.witness.status()).paused == (meanwhile != "resumed")
        await site.send("n4", [Signal(t=0.0, kind="xid", node="n4", gpu=0, value=79)])
        assert site.answers == {401: 1}
