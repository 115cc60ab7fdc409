"""What every client of the Kubernetes API needs, without I/O: address, paged lists and answers.

`pod_api` sends these requests with the standard library, which the agent's image has, and
`alerts.schedulers.kube_api` with aiohttp. Source: Kubernetes API concepts.
"""

import os
from collections.abc import Mapping
from typing import Any, Final

from outrider.base.system.nesting import load_json

#: Objects in one page of a list.
LIST_LIMIT: Final = 500
#: Upper bound of pages, for a server that always reports another one.
LIST_CHUNKS_MAX: Final = 2000


class StrangeAnswerError(OSError):
    """The server's answer is not one of the API."""


def address_in_pod() -> str:
    """Return the URL at which a pod reaches the API server; empty outside of a pod."""
    host = os.environ.get("KUBERNETES_SERVICE_HOST")
    if not host:
        return ""
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def decode_object(answer: str | bytes) -> dict[str, Any]:
    """Return the object in an answer. Raises StrangeAnswerError."""
    try:
        decoded = load_json(answer)
    except ValueError:
        decoded = None
    if not isinstance(decoded, dict):
        raise StrangeAnswerError("the answer is not a JSON object")
    return decoded


class Listing:
    """The requests for the pages of one list.

    Attributes:
        query: of the next request; None after the last page.
        version: the resource version of the newest page.
    """

    def __init__(self, selectors: Mapping[str, str]) -> None:
        self.query: dict[str, str] | None = {"limit": str(LIST_LIMIT), **selectors}
        self.version = ""
        self._pages = 0

    def read(self, chunk: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the objects in the answer to `query`. Raises StrangeAnswerError."""
        assert self.query is not None
        self._pages += 1
        meta = chunk.get("metadata") or {}
        self.version = str(meta.get("resourceVersion", ""))
        if not meta.get("continue"):
            self.query = None
        elif self._pages >= LIST_CHUNKS_MAX:
            raise StrangeAnswerError("the list has no end")
        else:
            self.query["continue"] = str(meta["continue"])
        return chunk.get("items") or []
