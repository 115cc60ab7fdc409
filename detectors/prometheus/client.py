"""A client of Prometheus's HTTP API: its requests are bounded in number, time and size.

Sources: Prometheus, `docs/querying/api.md` (400: wrong parameters, 422: cannot be executed, such as
too many samples; 503: timed out). Mimir, Cortex and Thanos report their limits with 400, 413, 422
or 500, and ask for a pause with 429.
"""

import asyncio
import re
import ssl
from base64 import b64encode
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Literal
from urllib.parse import unquote, urlencode, urlsplit

import aiohttp
import msgspec

from detectors.prometheus.answers import QueryResponse, QueryResult, ResultSeries
from outrider import __version__
from outrider.base.errors import InputError, OutriderError
from outrider.base.system.tls import verifying_context
from outrider.base.user_text import read_text
from outrider.config.prometheus import PrometheusSection
from outrider.protocol.wire import UNREADABLE

#: Decoded, an answer takes about ten times its size.
ANSWER_BYTES_MAX: Final = 24 << 20
#: Longer queries are sent with POST: proxies limit the length of an address.
GET_CHARS_MAX: Final = 4000
#: Pauses before a request is sent again to a store that is busy or away, seconds.
PAUSES_SECONDS: Final = (1.0, 2.0, 4.0, 8.0, 16.0)
RETRY_AFTER_SECONDS_MAX: Final = 60.0
WARNINGS_MAX: Final = 10

#: `refused`: no request will work. `too_large`: a smaller one may. A later one may if the store is
#: `away`, or reports that it is `busy`.
Trouble = Literal["refused", "too_large", "away", "busy"]


class StoreError(OutriderError):
    """A request failed. `pause_seconds`: how long the store asks to be left alone."""

    def __init__(self, message: str, trouble: Trouble, pause_seconds: float = 0.0) -> None:
        super().__init__(message)
        self.trouble = trouble
        self.pause_seconds = pause_seconds


class Store:
    """One store. Its methods raise `StoreError`.

    Attributes:
        name: its address without a login.
        pauses_seconds: the pauses between the tries of one request; empty: one try.
        warnings: what it reported about incomplete answers.
        partial_answers: how many of those it has given.

    Raises:
        InputError: a file of the section cannot be used.
    """

    def __init__(self, section: PrometheusSection) -> None:
        if section.token_file and section.login_file:
            raise InputError("a store takes a token file or a login file, not both")
        self.section = section
        parts = urlsplit(section.url)
        login, _, host = parts.netloc.rpartition("@")
        path = re.sub(r"/api/v1(/query(_range)?)?$", "", parts.path.rstrip("/"))
        self.name = f"{parts.scheme}://{host}{path}"
        self.pauses_seconds: tuple[float, ...] = ()
        self.requests = 0
        self.partial_answers = 0
        self.warnings: dict[str, None] = {}
        self._login = unquote(login)
        self._tls = _tls_context(section)
        self._session: aiohttp.ClientSession | None = None
        self._headers()

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def label_values(self, label: str, match: str, start: float, end: float) -> list[str]:
        """Return the values of a label. `match`: a selector of the series; empty: all."""
        parameters = {"start": f"{start:.3f}", "end": f"{end:.3f}"}
        parameters |= {"match[]": match} if match else {}
        return await self._ask(f"label/{label}/values", parameters, QueryResponse[list[str]]) or []

    async def label_names(self, match: str, start: float, end: float) -> list[str]:
        """Return the names of the labels of the series that a selector matches."""
        parameters = {"match[]": match, "start": f"{start:.3f}", "end": f"{end:.3f}"}
        return await self._ask("labels", parameters, QueryResponse[list[str]]) or []

    async def query(self, expression: str, t: float) -> list[ResultSeries]:
        """Return the result of an expression at one time."""
        return await self._result("query", {"query": expression, "time": f"{t:.3f}"})

    async def query_range(
        self, expression: str, start: int, end: int, step: int
    ) -> list[ResultSeries]:
        """Return the results of an expression from `start` to `end`, both included."""
        times = {"start": str(start), "end": str(end), "step": str(step)}
        return await self._result("query_range", {"query": expression, **times})

    async def _result(self, path: str, parameters: dict[str, str]) -> list[ResultSeries]:
        # With `timeout` the store stops to work on what nobody waits for.
        limit = {"timeout": f"{self.section.timeout_seconds:.0f}s"}
        data = await self._ask(path, parameters | limit, QueryResponse[QueryResult])
        return (data.result or []) if data is not None else []

    async def _ask[T](
        self, path: str, parameters: Mapping[str, str], form: type[QueryResponse[T]]
    ) -> T | None:
        for pause in self.pauses_seconds:
            try:
                return await self._ask_once(path, parameters, form)
            except StoreError as error:
                if error.trouble not in ("away", "busy"):
                    raise
                await asyncio.sleep(max(pause, error.pause_seconds))
        return await self._ask_once(path, parameters, form)

    async def _ask_once[T](
        self, path: str, parameters: Mapping[str, str], form: type[QueryResponse[T]]
    ) -> T | None:
        self.requests += 1
        seconds = self.section.timeout_seconds
        try:
            async with asyncio.timeout(seconds):
                body = await self._fetch(path, parameters)
        except TimeoutError:
            raise self._error(f"no answer within {seconds:g} s", "too_large") from None
        except aiohttp.ClientConnectorCertificateError as error:
            why = getattr(error.certificate_error, "verify_message", "")
            raise self._error(f"its certificate is not trusted: {why}", "refused") from None
        except aiohttp.ClientSSLError as error:
            is_plain = "WRONG_VERSION_NUMBER" in str(error.os_error)
            why = "it does not speak TLS; try http://" if is_plain else str(error.os_error)
            raise self._error(f"TLS failed: {why}", "refused") from None
        except aiohttp.ClientConnectorError as error:
            is_refused = isinstance(error.os_error, ConnectionRefusedError)
            why = "connection refused" if is_refused else error.os_error.strerror
            raise self._error(f"cannot be reached: {why}", "away") from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise self._error(f"the request failed: {error}", "away") from None
        try:
            answer = msgspec.json.decode(body, type=form)
        except UNREADABLE:
            raise self._error("does not answer as Prometheus's HTTP API does", "refused") from None
        if answer.status != "success":
            raise self._error(f"the query failed: {answer.error}", "too_large")
        omissions = answer.omissions()
        self.partial_answers += bool(omissions)
        for warning in omissions:
            if len(self.warnings) < WARNINGS_MAX:
                self.warnings[one_line(warning)] = None
        return answer.data

    async def _fetch(self, path: str, parameters: Mapping[str, str]) -> bytearray:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    ssl=self._tls, limit=self.section.concurrent_queries
                ),
                timeout=aiohttp.ClientTimeout(),
            )
        is_short = "query" not in parameters or len(urlencode(parameters)) <= GET_CHARS_MAX
        async with self._session.request(
            "GET" if is_short else "POST",
            f"{self.name}/api/v1/{path}",
            params=parameters if is_short else None,
            data=None if is_short else parameters,
            headers=self._headers(),
            allow_redirects=False,  # the login is for this address alone
        ) as response:
            body = bytearray()
            async for part in response.content.iter_any():
                body += part
                if len(body) > ANSWER_BYTES_MAX:
                    raise self._error(f"an answer has over {ANSWER_BYTES_MAX} bytes", "too_large")
            if response.status != 200:
                raise self._failure(response.status, response.headers, body)
            return body

    def _failure(self, status: int, headers: Mapping[str, str], body: bytearray) -> StoreError:
        try:
            error_text = msgspec.json.decode(body, type=QueryResponse[msgspec.Raw]).error
        except UNREADABLE:
            error_text = "" if b"<" in body[:20] else body[:200].decode(errors="replace")
        text = f"status {status}: {error_text}" if error_text.strip() else f"status {status}"
        if status in (401, 403):
            has_login = "authorization" in map(str.lower, self._headers())
            what = "refuses the login" if has_login else "needs a login, a token or a tenant"
            return self._error(f"{what} ({text.strip()})", "refused")
        if 300 <= status < 400:
            target = headers.get("Location", "").partition("?")[0]
            return self._error(f"redirects to {target}: name the store itself", "refused")
        if status in (404, 405):
            hint = "; try it without the page's path" if urlsplit(self.name).path else ""
            text = f"has no Prometheus API at /api/v1 (status {status}){hint}"
            return self._error(text, "refused")
        timed_out = "timed out" in error_text or "deadline" in error_text
        if status in (429, 502) or (status == 503 and not timed_out):
            asked = headers.get("Retry-After", "")
            pause = min(float(asked), RETRY_AFTER_SECONDS_MAX) if asked.isdecimal() else 0.0
            return self._error(f"is not available ({text.strip()})", "busy", pause)
        return self._error(f"a query failed with {text}", "too_large")

    def _error(self, text: str, trouble: Trouble, pause_seconds: float = 0.0) -> StoreError:
        return StoreError(f"{self.name}: {one_line(text)}", trouble, pause_seconds)

    def _headers(self) -> dict[str, str]:
        section = self.section
        headers = {"User-Agent": f"outrider/{__version__}"}
        if section.token_file:
            headers["Authorization"] = f"Bearer {_secret(section.token_file)}"
        elif login := _secret(section.login_file) if section.login_file else self._login:
            if section.login_file and ":" not in login:
                raise InputError("must hold user:password", file=section.login_file)
            headers["Authorization"] = f"Basic {b64encode(login.encode()).decode()}"
        return headers | section.headers


def one_line(text: str) -> str:
    """Return a store's text as one short line without control characters."""
    return "".join(filter(str.isprintable, " ".join(text[:300].split())))


def _secret(path: str) -> str:
    text = read_text(Path(path)).strip()
    if not text or not text.isprintable():
        raise InputError("must hold one line", file=path)
    return text


def _tls_context(section: PrometheusSection) -> ssl.SSLContext:
    file = section.ca_file
    try:
        context = verifying_context(file)
        if file := section.cert_file:
            context.load_cert_chain(file, password="")
    except OSError as error:
        raise InputError(f"cannot be used for TLS: {error.strerror}", file=file) from None
    return context
