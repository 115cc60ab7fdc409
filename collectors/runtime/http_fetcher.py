"""Fetch text over HTTP from exporters and metadata services, bounded in time and size."""

import time
from collections.abc import Mapping

lazy import requests
lazy import urllib3

from collectors.runtime.types import CollectorError

#: A scrape of 16 GPUs with hundreds of fields is about 1 MB.
RESPONSE_BYTES_MAX = 8 << 20


class HttpFetcher:
    """Fetches text over one connection that stays open.

    The package `requests` is loaded at the first use, in the worker process that needs it.

    Args:
        seconds: deadline for the whole answer, however slowly it arrives.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._session: requests.Session | None = None

    def get(
        self, url: str, headers: Mapping[str, str] | None = None, *, missing_ok: bool = False
    ) -> str | None:
        """Return the response's text; None for a 404 if `missing_ok`. Redirects are not followed.

        Raises:
            CollectorError: no complete answer in time, or another status than 200.
        """
        return self._fetch("GET", url, headers, missing_ok=missing_ok)

    def put(self, url: str, headers: Mapping[str, str]) -> str:
        """Return the answer to an empty PUT. Raises CollectorError."""
        return self._fetch("PUT", url, headers, missing_ok=False) or ""

    def _fetch(
        self, method: str, url: str, headers: Mapping[str, str] | None, *, missing_ok: bool
    ) -> str | None:
        if self._session is None:
            self._session = requests.Session()
            self._session.trust_env = False  # proxies are not for the node's own services
        deadline = time.monotonic() + self._seconds
        try:
            with self._session.request(
                method,
                url,
                headers=dict(headers or {}),
                timeout=self._seconds / 2,
                stream=True,
                allow_redirects=False,
            ) as answer:
                if answer.status_code == 404 and missing_ok:
                    return None
                if answer.status_code != 200:
                    raise CollectorError(f"{url}: status {answer.status_code}")
                parts = []
                size = 0
                # One packet at a time: waiting for a full block would let a server that sends a
                # byte a second exceed the deadline.
                while part := answer.raw.read1(65536, decode_content=True):
                    parts.append(part)
                    size += len(part)
                    if size > RESPONSE_BYTES_MAX:
                        raise CollectorError(
                            f"{url}: the page is longer than {RESPONSE_BYTES_MAX} bytes"
                        )
                    if time.monotonic() > deadline:
                        raise CollectorError(
                            f"{url}: the answer did not end within {self._seconds:g} s"
                        )
        except requests.Timeout, urllib3.exceptions.TimeoutError:
            raise CollectorError(f"{url}: no answer within {self._seconds / 2:g} s") from None
        except (requests.RequestException, urllib3.exceptions.HTTPError) as error:
            raise CollectorError(f"{url}: {_reason(error)}") from None
        return b"".join(parts).decode("utf-8", "replace")

    def close(self) -> None:
        """Close the connection."""
        if self._session is not None:
            self._session.close()
            self._session = None


def _reason(error: Exception) -> str:
    """Return the informative part of a nested error's text."""
    text = str(error)
    for known in (
        "Connection refused",
        "No route to host",
        "Name or service not known",
        "IncompleteRead",
        "reset by peer",
    ):
        if known in text:
            return known
    return text[:120]
