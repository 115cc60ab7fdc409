"""Calls of the Kubernetes API from inside a pod, with its service account. They block."""

import json
import os
import ssl
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from outrider.errors import InputError

#: Where Kubernetes puts the credentials of a pod's service account.
ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
#: Objects in one answer, and how long an answer may take, seconds.
PAGE: Final = 500
ANSWER_SECONDS: Final = 10.0


def call(path: str, needs: str, body: Mapping[str, object] | None = None) -> dict[str, Any]:
    """GET a path, or POST `body` to it. `needs`: the right that this takes, for the message.

    Raises:
        InputError: the API refuses, or this is not a pod.
        OSError: the API does not answer.
    """
    url = _address() + path
    try:
        token = (ACCOUNT / "token").read_text(encoding="ascii").strip()
        trust = ssl.create_default_context(cafile=str(ACCOUNT / "ca.crt"))
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=str(ACCOUNT)) from None
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, headers)  # noqa: S310
    try:
        with urllib.request.urlopen(request, timeout=ANSWER_SECONDS, context=trust) as answer:  # noqa: S310
            content = json.load(answer)
    except urllib.error.HTTPError as error:
        error.close()
        if error.code in (401, 403):
            raise InputError(
                f"the Kubernetes API refuses ({error.code}): the service account needs {needs}"
            ) from None
        raise
    except ValueError as error:
        raise OSError(f"not JSON: {error}") from None
    if not isinstance(content, dict):
        raise OSError("not a JSON object")
    return content


def list_all(path: str, needs: str, selectors: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return the objects of all pages of a list. Raise as `call` does."""
    query = {"limit": str(PAGE), **selectors}
    items: list[dict[str, Any]] = []
    while True:
        page = call(f"{path}?{urllib.parse.urlencode(query)}", needs)
        items += page.get("items") or []
        query["continue"] = (page.get("metadata") or {}).get("continue") or ""
        if not query["continue"]:
            return items


def _address() -> str:
    host = os.environ.get("KUBERNETES_SERVICE_HOST")
    if not host:
        raise InputError("KUBERNETES_SERVICE_HOST is not set: this works only in a pod")
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
