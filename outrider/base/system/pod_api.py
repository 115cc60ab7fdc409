"""Calls of the Kubernetes API from inside a pod, with its service account. They block."""

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from outrider.base.errors import InputError
from outrider.base.system.kubernetes import LIST_LIMIT, Listing, address_in_pod, decode_object
from outrider.base.system.tls import verifying_context

__all__ = ["ACCOUNT", "ANSWER_SECONDS", "LIST_LIMIT", "call", "list_all", "read_list", "watch"]

#: Where Kubernetes puts the credentials of a pod's service account.
ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
#: How long an answer may take, seconds.
ANSWER_SECONDS: Final = 10.0


def call(path: str, needs: str, body: Mapping[str, object] | None = None) -> dict[str, Any]:
    """GET a path, or POST `body` to it. `needs`: the right that this takes, for the message.

    Raises:
        InputError: the API refuses, or this is not a pod.
        OSError: the API does not answer.
    """
    with _open(path, needs, body, ANSWER_SECONDS) as answer:
        return decode_object(answer.read())


def watch(
    path: str, needs: str, query: Mapping[str, str], seconds: int
) -> Iterator[dict[str, Any]]:
    """Yield the events of a watch, which the server ends after `seconds`. Raise as `call` does."""
    own = {"watch": "1", "allowWatchBookmarks": "true", "timeoutSeconds": str(seconds)}
    url = f"{path}?{urllib.parse.urlencode({**query, **own})}"
    with _open(url, needs, None, seconds + ANSWER_SECONDS) as answer:
        yield from map(decode_object, answer)


def _open(
    path: str, needs: str, body: Mapping[str, object] | None, seconds: float
) -> http.client.HTTPResponse:
    url = _address() + path
    try:
        token = (ACCOUNT / "token").read_text(encoding="ascii").strip()
        trust = verifying_context(str(ACCOUNT / "ca.crt"))
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=str(ACCOUNT)) from None
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, headers)  # noqa: S310
    try:
        answer: http.client.HTTPResponse = urllib.request.urlopen(  # noqa: S310
            request, timeout=seconds, context=trust
        )
    except urllib.error.HTTPError as error:
        error.close()
        if error.code in (401, 403):
            raise InputError(
                f"the Kubernetes API refuses ({error.code}): the service account needs {needs}"
            ) from None
        raise
    return answer


def list_all(path: str, needs: str, selectors: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return the objects of all pages of a list. Raise as `call` does."""
    return list(read_list(path, needs, Listing(selectors)))


def read_list(path: str, needs: str, listing: Listing) -> Iterator[dict[str, Any]]:
    """Yield the objects of a list, with one page in memory. Raise as `call` does."""
    while listing.query is not None:
        yield from listing.read(call(f"{path}?{urllib.parse.urlencode(listing.query)}", needs))


def _address() -> str:
    if not (address := address_in_pod()):
        raise InputError("KUBERNETES_SERVICE_HOST is not set: this works only in a pod")
    return address
