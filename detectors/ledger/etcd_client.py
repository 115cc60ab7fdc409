"""Client for the calls of etcd's v3 JSON gateway that the ledger needs.

Source: etcd 3.4 documentation, "gRPC gateway". Keys and values are base64, 64-bit numbers are
strings, and a false field is absent (a transaction whose comparison failed has no `succeeded`).
"""

import asyncio
import base64
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass

import aiohttp
import msgspec

from detectors.ledger.protocol import LedgerError, TooLargeError
from outrider.base.json_types import JsonObject
from outrider.base.streams import lines_of
from outrider.base.system.tls import system_context
from outrider.protocol.wire import UNREADABLE

#: Timeout of one call, seconds. On a healthy cluster it takes 2-3 ms, an election 0.7-2 s.
CALL_SECONDS = 3.0
#: A third of etcd's default limit on a request (`--max-request-bytes`, 1.5 MiB).
VALUE_BYTES_MAX = 512 << 10
#: Parts of the refusals of a larger request: by etcd, and by gRPC, whose limit is 512 KiB higher.
TOO_LARGE = ("request is too large", "message larger than max")
#: Parts of etcd's answers to a token that it does not accept any more, to one from before a change
#: of its users, and to none.
LOGIN_NEEDED = ("invalid auth token", "revision of auth store is old", "user name is empty")
#: A watch without any change for this long may be at a member that hangs or is cut off, seconds.
#: Witnesses write several times a second.
WATCH_IDLE_SECONDS = 2.0
#: Keys read at once.
RANGE_LIMIT = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Pair:
    """A key with its value. `revision`: of its last change; `created`: of its creation."""

    key: str
    value: bytes
    revision: int
    created: int
    deleted: bool = False


class CompactedError(Exception):
    """The revision to watch from was compacted: everything must be read again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdAccess:
    """What etcd may ask of its clients.

    Attributes:
        user, password: of a login; empty: none.
        tls: for `https` endpoints; None: the system's authorities and no certificate.
    """

    user: str = ""
    password: str = ""
    tls: ssl.SSLContext | None = None


class Etcd:
    """Calls the first endpoint that answers, and keeps using it."""

    def __init__(self, endpoints: tuple[str, ...], access: EtcdAccess | None = None) -> None:
        self._endpoints = [endpoint.rstrip("/") for endpoint in endpoints]
        self._access = access or EtcdAccess()
        #: Header with the token of the login, which etcd forgets after some minutes without use.
        self._login: dict[str, str] = {}
        self._session: aiohttp.ClientSession | None = None
        #: The revision of the last transaction.
        self.revision = 0

    async def open(self) -> None:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._access.tls or system_context())
        )
        if self._access.user:
            await self._log_in()

    async def _log_in(self) -> None:
        """Get a new token. Raise LedgerError if etcd cannot be reached or refuses."""
        self._login = {}
        body = {"name": self._access.user, "password": self._access.password}
        reply = await self._call("/v3/auth/authenticate", body)
        self._login = {"Authorization": str(reply["token"])}

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def call(self, path: str, body: JsonObject) -> JsonObject:
        """Call etcd. Raise LedgerError if no endpoint answers or etcd refuses."""
        try:
            return await self._call(path, body)
        except LedgerError as error:
            if not self._access.user or not any(phrase in str(error) for phrase in LOGIN_NEEDED):
                raise
        await self._log_in()
        return await self._call(path, body)

    async def _call(self, path: str, body: JsonObject) -> JsonObject:
        assert self._session is not None
        reasons = []
        for endpoint in list(self._endpoints):
            try:
                async with (
                    asyncio.timeout(CALL_SECONDS),
                    self._session.post(endpoint + path, json=body, headers=self._login) as answer,
                ):
                    content = await answer.read()
                    if 400 <= answer.status < 500 and not content.lstrip().startswith(b"{"):
                        # The gateway's own refusals, such as of a certificate with a common name.
                        text = " ".join(content[:200].decode(errors="replace").split())
                        content = msgspec.json.encode({"message": text})
                    reply: JsonObject = msgspec.json.decode(content)
                    error_text = reply.get("message") or reply.get("error") or ""
                    if any(phrase in error_text for phrase in TOO_LARGE):
                        raise TooLargeError(f"etcd {endpoint}{path}: {error_text}")
                    if answer.status < 500 and answer.status != 404:
                        if answer.status >= 400:
                            raise LedgerError(f"etcd {endpoint}{path}: {error_text}")
                        return reply
                    reasons.append(f"{endpoint}: {answer.status} {error_text}")
            except (aiohttp.ClientError, OSError, TimeoutError, *UNREADABLE) as error:
                reasons.append(f"{endpoint}: {error or type(error).__name__}")
            self._try_last(endpoint)
        raise LedgerError(f"etcd cannot be reached: {'; '.join(reasons)}")

    def _try_last(self, endpoint: str) -> None:
        self._endpoints.remove(endpoint)
        self._endpoints.append(endpoint)

    async def has_written(self, pair: Pair) -> bool:
        """Return whether a write is part of this etcd's history. Raises CompactedError."""
        try:
            reply = await self.call(
                "/v3/kv/range", {"key": code(pair.key), "revision": pair.revision}
            )
        except LedgerError as error:
            if "has been compacted" in str(error):
                raise CompactedError from None
            if "future revision" in str(error):
                return False
            raise
        return [_pair(item) for item in reply.get("kvs", [])] == [pair]

    async def read(self, prefix: str, *, keys_only: bool = False) -> tuple[list[Pair], int]:
        """Return all pairs below `prefix`, last changed last, and the revision that they are of."""
        pairs: list[Pair] = []
        revision, start, end = 0, prefix, after(prefix)
        while True:
            body = {
                "key": code(start),
                "range_end": code(end),
                "limit": RANGE_LIMIT,
                "keys_only": keys_only,
                "revision": revision,
            }
            reply = await self.call("/v3/kv/range", body)
            revision = revision or int(reply["header"]["revision"])
            chunk = [_pair(item) for item in reply.get("kvs", [])]
            pairs += chunk
            if not reply.get("more"):
                return sorted(pairs, key=lambda pair: pair.revision), revision
            start = chunk[-1].key + "\0"

    async def transact(self, compare: list[JsonObject], then: list[JsonObject]) -> tuple[bool, int]:
        """Run a transaction. Return whether its comparisons held, and the new revision."""
        reply = await self.call("/v3/kv/txn", {"compare": compare, "success": then})
        self.revision = int(reply["header"]["revision"])
        return bool(reply.get("succeeded")), self.revision

    async def grant(self, seconds: float) -> str:
        """Create an etcd lease of at least `seconds`, in whole seconds. Return its id."""
        whole_seconds = max(1, -(-int(seconds * 1000) // 1000))
        reply = await self.call("/v3/lease/grant", {"TTL": whole_seconds})
        return str(reply["ID"])

    async def keep_alive(self, lease: str) -> bool:
        """Renew a lease. Return False if it has expired."""
        reply = await self.call("/v3/lease/keepalive", {"ID": lease})
        return int(reply.get("result", {}).get("TTL", 0)) > 0

    async def revoke(self, lease: str) -> int:
        """End a lease and delete its keys. Return the new revision, 0 if it had expired already."""
        try:
            reply = await self.call("/v3/lease/revoke", {"ID": lease})
        except LedgerError as error:
            if "not found" not in str(error):
                raise
            return 0
        return int(reply["header"]["revision"])

    async def watch(self, prefix: str, revision: int) -> AsyncIterator[list[Pair]]:
        """Yield changes below `prefix` from `revision` on, in order; the first batch may be empty.

        The revision in a batch's header may be ahead of changes that are still to come: only the
        revisions of the changes themselves count. It ends when nothing has changed for a while.

        Raises:
            LedgerError: the connection is lost.
            CompactedError: `revision` was compacted.
        """
        assert self._session is not None
        request = {
            "key": code(prefix),
            "range_end": code(after(prefix)),
            "start_revision": revision,
        }
        timeout = aiohttp.ClientTimeout(
            total=None, sock_connect=CALL_SECONDS, sock_read=WATCH_IDLE_SECONDS
        )
        endpoint = self._endpoints[0]
        try:
            async with self._session.post(
                f"{endpoint}/v3/watch",
                json={"create_request": request},
                headers=self._login,
                timeout=timeout,
                read_bufsize=4 << 20,
            ) as answer:
                async for line in lines_of(answer.content.iter_any()):
                    reply = msgspec.json.decode(line).get("result", {})
                    if reply.get("compact_revision"):
                        raise CompactedError
                    if reply.get("canceled"):
                        reason = reply.get("cancel_reason", "no reason given")
                        raise LedgerError(f"etcd {endpoint}: the watch was canceled: {reason}")
                    yield [_changed(event) for event in reply.get("events", [])]
        except aiohttp.SocketTimeoutError:
            self._try_last(endpoint)
            return
        except (aiohttp.ClientError, OSError, TimeoutError, *UNREADABLE) as error:
            self._try_last(endpoint)
            raise LedgerError(
                f"etcd {endpoint}: the watch broke: {error or type(error).__name__}"
            ) from None
        raise LedgerError(f"etcd {endpoint}: the watch ended")


def code(text: str | bytes) -> str:
    """Encode a key or value in base64, as the gateway requires."""
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


def after(prefix: str) -> str:
    """Return the first key after all that begin with `prefix`."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)


def put(key: str, value: bytes, lease: str = "0") -> JsonObject:
    """Return a put for a transaction."""
    return {"request_put": {"key": code(key), "value": code(value), "lease": lease}}


def delete(key: str) -> JsonObject:
    """Return a delete for a transaction."""
    return {"request_delete_range": {"key": code(key)}}


def is_absent(key: str) -> JsonObject:
    """Return the comparison that a key does not exist."""
    return {"key": code(key), "target": "CREATE", "result": "EQUAL", "create_revision": "0"}


def has_value(key: str, value: bytes) -> JsonObject:
    """Return the comparison that a key has this value."""
    return {"key": code(key), "target": "VALUE", "result": "EQUAL", "value": code(value)}


def _pair(item: JsonObject, *, deleted: bool = False) -> Pair:
    return Pair(
        key=base64.b64decode(item["key"]).decode(errors="replace"),
        value=base64.b64decode(item.get("value", "")),
        revision=int(item.get("mod_revision", 0)),
        created=int(item.get("create_revision", 0)),
        deleted=deleted,
    )


def _changed(event: JsonObject) -> Pair:
    return _pair(event["kv"], deleted=event.get("type") == "DELETE")
