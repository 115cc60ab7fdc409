"""Let etcd's short leases expire only when a test has finished writing under them."""

import asyncio
import contextlib
from unittest.mock import patch

from support.time_limits import NEVER_SECONDS

from detectors.ledger.etcd_client import Etcd


@contextlib.asynccontextmanager
async def short_leases_expire_at_end():
    """Put a long lease in place of each short one, and revoke it when etcd has ended the latter."""
    replaced = []

    async def grant(client, seconds, plain=Etcd.grant):
        asked = await plain(client, seconds)
        if seconds >= 60:
            return asked
        held = await plain(client, NEVER_SECONDS)
        replaced.append((client, asked, held))
        return held

    with patch.object(Etcd, "grant", grant):
        yield
    for client, asked, held in replaced:
        while (await client.call("/v3/lease/timetolive", {"ID": asked})).get("TTL") != "-1":
            await asyncio.sleep(0.1)
        await client.revoke(held)
