"""A small client for the Kubernetes API: get, list, patch, create, delete, watch.

Source: Kubernetes API concepts (resource versions, watch, 410 Gone); RFC 7386. A merge patch
replaces lists as a whole, so patches carry the `resourceVersion` that was read: if another client
changed the object in between, the server answers 409 and the change is computed again.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from typing import Final

import aiohttp

from alerts.schedulers.base import SchedulerError
from alerts.secret_files import read_token
from alerts.sender import AnswerTooLargeError, make_session, read_text, retry_after_seconds
from outrider.base.json_types import JsonObject
from outrider.base.streams import lines_of
from outrider.base.system.kubernetes import (
    LIST_CHUNKS_MAX,
    LIST_LIMIT,
    Listing,
    StrangeAnswerError,
    address_in_pod,
    decode_object,
)
from outrider.base.system.nesting import (
    load_json,
)
from outrider.config.targets import KubernetesTarget

__all__ = ["LIST_CHUNKS_MAX", "LIST_LIMIT", "Conflict", "Expired", "KubeApi", "Missing"]

#: Attempts after conflicts. A node's status changes every few seconds, its spec rarely.
CONFLICTS_MAX: Final = 8
#: Objects in a chunk of a list whose usual chunk is too large. The server takes 3 MiB for one.
LARGE_OBJECTS_AT_ONCE: Final = "16"
MERGE: Final = "application/merge-patch+json"
STRATEGIC: Final = "application/strategic-merge-patch+json"


class Conflict(SchedulerError):
    """HTTP 409: the object exists already, or was changed since it was read."""

    def __init__(self, path: str) -> None:
        reason = f"{path}: 409, it exists already or was changed meanwhile"
        super().__init__(reason, "busy", again=True)


class Missing(SchedulerError):
    """HTTP 404."""

    def __init__(self, path: str) -> None:
        super().__init__(f"{path}: 404, no such object", "no_such_object", again=False)
        self.path = path


class Expired(Exception):
    """A watch cannot be continued, such as after HTTP 410; list again."""


class KubeApi:
    """One API server. Methods raise SchedulerError for failures that they cannot handle."""

    def __init__(self, target: KubernetesTarget) -> None:
        self._token_file = target.token_file
        self._ca_file = target.ca_file
        self._seconds = target.timeout_seconds
        self._url = (target.url or address_in_pod()).rstrip("/")
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> None:
        self._session = make_session(self._ca_file)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def get(self, path: str) -> JsonObject:
        return await self._request("GET", path)

    async def list_chunks(
        self, path: str, **query: str
    ) -> AsyncGenerator[tuple[list[JsonObject], str]]:
        """Yield the objects of each chunk of a list, with its resource version."""
        listing = Listing(query)
        while listing.query is not None:
            try:
                chunk = await self._request("GET", path, query=listing.query)
            except SchedulerError as error:
                is_too_large = isinstance(error.__cause__, AnswerTooLargeError)
                if not is_too_large or listing.query["limit"] == LARGE_OBJECTS_AT_ONCE:
                    raise
                listing.query["limit"] = LARGE_OBJECTS_AT_ONCE
                continue
            with _malformed_responses(path):
                items = listing.read(chunk)
            yield items, listing.version

    async def list(self, path: str, **query: str) -> tuple[list[JsonObject], str]:
        """Return all objects, and the resource version to watch from."""
        chunks = [chunk async for chunk in self.list_chunks(path, **query)]
        return [item for items, _ in chunks for item in items], chunks[-1][1]

    async def change(
        self, path: str, make_patch: Callable[[JsonObject], JsonObject | None]
    ) -> JsonObject | None:
        """Read an object and patch it at the version that was read; repeat after a conflict.

        Args:
            make_patch: returns the patch for an object; None if nothing is to be changed.

        Returns:
            The object after the change; None if there was nothing to change.
        """
        for _ in range(CONFLICTS_MAX):
            current = await self.get(path)
            patch = make_patch(current)
            if patch is None:
                return None
            version = current["metadata"]["resourceVersion"]
            patch.setdefault("metadata", {})["resourceVersion"] = version
            try:
                return await self._request("PATCH", path, body=patch, kind=MERGE)
            except Conflict:
                continue
        raise SchedulerError(f"{path} changes faster than it can be patched", "busy", again=True)

    async def patch_status(self, path: str, patch: JsonObject) -> None:
        await self._request("PATCH", f"{path}/status", body=patch, kind=STRATEGIC)

    async def patch(self, path: str, patch: JsonObject) -> None:
        """Patch fields that only Outrider writes, whatever the object's version."""
        await self._request("PATCH", path, body=patch, kind=MERGE)

    async def create(self, path: str, body: JsonObject) -> None:
        """Create an object. Raises Conflict if it exists."""
        await self._request("POST", path, body=body)

    async def delete(self, path: str, uid: str, grace_seconds: int | None) -> None:
        """Delete the object with this uid, not a later one of the same name.

        Args:
            grace_seconds: None: its own.
        """
        body = {
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "gracePeriodSeconds": grace_seconds,
            "preconditions": {"uid": uid},
        }
        await self._request("DELETE", path, body=body)

    async def watch(
        self, path: str, version: str, seconds: float, **query: str
    ) -> AsyncIterator[tuple[str, JsonObject]]:
        """Yield events since `version` for at most `seconds`, or until the server stops.

        Raises:
            Expired: the server no longer has `version`, or the watch has broken; list again.
        """
        assert self._session is not None
        parameters = {
            "watch": "1",
            "resourceVersion": version,
            "timeoutSeconds": str(max(1, int(seconds))),
            **query,
        }
        try:
            async with asyncio.timeout(self._seconds):
                answer = await self._session.get(
                    self._url + path,
                    params=parameters,
                    headers=self._headers(),
                    allow_redirects=False,
                )
                text = "" if answer.status == 200 else await read_text(answer)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise _unreachable(error) from None
        if answer.status != 200:
            raise Expired if answer.status == 410 else _error(answer.status, text, path)
        lines = lines_of(answer.content.iter_any())
        until = asyncio.get_running_loop().time() + seconds
        try:
            while True:
                async with asyncio.timeout_at(until):
                    event = load_json(await anext(lines))
                status = event["object"]
                if event["type"] == "ERROR":
                    code = int(status.get("code", 500))
                    raise Expired if code == 410 else _error(code, json.dumps(status), path)
                yield event["type"], status
        except TimeoutError, StopAsyncIteration:
            return
        except aiohttp.ClientError, OSError, ValueError, LookupError, TypeError, AttributeError:
            raise Expired from None  # it has broken, even within a line, or sent an invalid event
        finally:
            answer.close()

    def _headers(self) -> dict[str, str]:
        if not self._token_file:
            return {}
        return {"Authorization": f"Bearer {read_token(self._token_file)}"}

    async def _request(
        self,
        method: str,
        path: str,
        *,
        body: JsonObject | None = None,
        kind: str = "application/json",
        query: dict[str, str] | None = None,
    ) -> JsonObject:
        assert self._session is not None
        headers = self._headers() | ({"Content-Type": kind} if body is not None else {})
        data = json.dumps(body).encode() if body is not None else None
        timeout = aiohttp.ClientTimeout(total=self._seconds)
        try:
            async with self._session.request(
                method,
                self._url + path,
                data=data,
                headers=headers,
                params=query,
                timeout=timeout,
                allow_redirects=False,
            ) as answer:
                text = await read_text(answer)
                status = answer.status
                retry_after = answer.headers.get("retry-after")
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise _unreachable(error) from error
        if status == 404:
            raise Missing(path)
        if status == 409:
            raise Conflict(path)
        if not 200 <= status < 300:
            raise _error(status, text, path, retry_after)
        with _malformed_responses(path):
            return decode_object(text)


@contextlib.contextmanager
def _malformed_responses(path: str) -> Iterator[None]:
    try:
        yield
    except StrangeAnswerError as error:
        raise SchedulerError(f"{path}: {error}", "strange_answer", again=True) from None


def _unreachable(error: Exception) -> SchedulerError:
    reason = f"the API server cannot be reached: {str(error) or 'no answer in time'}"
    return SchedulerError(reason, "unreachable", again=True)


def _error(status: int, text: str, path: str, retry_after: str | None = None) -> SchedulerError:
    try:
        message = str(load_json(text).get("message") or text)
    except ValueError, AttributeError:
        message = text
    reason = f"{path}: {status} {' '.join(message.split())[:200]}"
    if status in (401, 403):
        return SchedulerError(reason, "unauthorised", again=True)
    if status == 429 or status >= 500:
        wait = retry_after_seconds(retry_after, time.time())
        return SchedulerError(reason, "busy", again=True, wait=wait)
    return SchedulerError(reason, "refused", again=False)
