"""Requests to a witness from an event loop. `outrider.witness_client` has those that block."""

import asyncio
from collections.abc import Mapping

import aiohttp

from outrider.config.witness import Member


async def ask_witness(
    witness: Member,
    path: str,
    token: str,
    timeout_seconds: float,
    *,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
) -> tuple[int, bytes]:
    """Post a body, or get a path, on a new connection; return the status and body of the answer.

    No proxy is used and no redirect is followed, because they would get the token.

    Raises:
        OSError: there is no whole answer in time.
        InputError: the witness's file of authorities is unusable.
    """
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout_seconds)) as session,
            session.request(
                "GET" if body is None else "POST",
                witness.url + path,
                data=body,
                headers={"Authorization": f"Bearer {token}", **(headers or {})},
                ssl=witness.trust() or True,
                allow_redirects=False,
            ) as answer,
        ):
            return answer.status, await answer.read()
    except aiohttp.ClientError as error:
        raise ConnectionError(str(error)) from error
    finally:
        await asyncio.sleep(0)  # aiohttp releases a failed TLS connection one turn later
