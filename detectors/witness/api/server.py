"""The witness's HTTP server: routes, roles and bounded input.

Other packages add routes by an entry point of the group `outrider.http`: a function
`(routes: HttpRoutes) -> None` that calls `routes.add`. Bad input gets a 4xx status and one
line of JSON, `{"error": ..}`, and counted.

A connection is `proven` once a request with a valid token arrived on it. Others are closed after a
few seconds, whether they are idle or send a request slowly, and there is room for a limited number,
in all and from one address; the oldest is closed first. So neither idle connections nor partial
requests can keep agents and operators out.
"""

import asyncio
import asyncio.sslproto
import hmac
import ipaddress
import logging
import os
import ssl
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from enum import StrEnum
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog
from aiohttp import web
from aiohttp.http import HttpProcessingError

from detectors.ledger.protocol import Ledger, LedgerError
from detectors.ledger.views import SiteStatus
from detectors.witness.api.teams import WHOLE_SITE, JobScope
from detectors.witness.history.leader_history import LeaderHistory
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.status.fleet_coverage import FleetCoverage
from detectors.witness.status.recent_state import RecentState
from outrider.base.errors import OutriderError
from outrider.base.json_types import JsonObject
from outrider.base.system.gzip_responses import accepts_gzip, to_gzip
from outrider.base.system.nesting import decode_within_limit
from outrider.config.security import SecuritySection, Team, read_secrets
from outrider.config.site import Config
from outrider.model.fleet import Fleet
from outrider.protocol.credentials import EVERY_NODE, NodeCredential, NodeKeys
from outrider.protocol.wire import UNREADABLE

log = structlog.get_logger()

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
#: Returns the protocol of a new connection, given what makes that of the framework.
Front = Callable[[Callable[[], asyncio.Protocol]], asyncio.Protocol]

#: Longest body other than signals: a few lines of JSON.
SMALL_BYTES_MAX = 64 << 10
PROXY_HEADER = "Outrider-Proxy-Secret"
INTERNAL_ERROR: Final = "internal error; see the witness's log"

#: How long a connection may be open without proof, seconds. A browser that loads the console
#: opens another one afterwards.
UNPROVEN_SECONDS: Final = 10.0
#: Connections without proof, from one address and in all.
UNPROVEN_PER_ADDRESS: Final = 64
UNPROVEN_MAX: Final = 2_048
#: Longest TLS handshake, seconds.
HANDSHAKE_SECONDS: Final = 5
BACKLOG: Final = 1_024
#: Connections accepted in one turn of the event loop. A decision takes dozens of turns.
ACCEPTS_PER_ITERATION: Final = 8
#: Longest read from a socket, as in asyncio.
READ_BYTES: Final = 256 << 10


class Connections:
    """The connections of one listener that have not shown a credential, oldest first.

    Attributes:
        dropped: number of connections closed for want of room or proof.
    """

    def __init__(self) -> None:
        #: Each with its time-out, and its address: a closed TLS connection no longer has that.
        self._unproven: OrderedDict[asyncio.BaseTransport, tuple[asyncio.TimerHandle, str]] = (
            OrderedDict()
        )
        self._by_address: dict[str, OrderedDict[asyncio.BaseTransport, None]] = {}
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._unproven)

    def add(self, transport: asyncio.BaseTransport) -> None:
        """Note a new connection; drop the oldest ones above the limits."""
        timer = asyncio.get_running_loop().call_later(UNPROVEN_SECONDS, self._drop, transport)
        address = _address(transport)
        self._unproven[transport] = (timer, address)
        same = self._by_address.setdefault(address, OrderedDict())
        same[transport] = None
        if len(same) > UNPROVEN_PER_ADDRESS:
            self._drop(next(iter(same)))
        elif len(self._unproven) > UNPROVEN_MAX:
            self._drop(next(iter(self._unproven)))

    def remove(self, transport: asyncio.BaseTransport | None) -> None:
        """Note that a connection is proven or closed."""
        if transport is None or transport not in self._unproven:
            return
        timer, address = self._unproven.pop(transport)
        timer.cancel()
        same = self._by_address[address]
        del same[transport]
        if not same:
            del self._by_address[address]

    def _drop(self, transport: asyncio.BaseTransport) -> None:
        self.remove(transport)
        self.dropped += 1
        assert isinstance(transport, asyncio.Transport)
        transport.abort()


def _address(transport: asyncio.BaseTransport) -> str:
    peer = transport.get_extra_info("peername")
    return str(peer[0]) if peer else ""


class _Guarded(asyncio.Protocol):
    """Passes everything to the HTTP server's own protocol, and notes the connection."""

    def __init__(self, inner: asyncio.Protocol, connections: Connections) -> None:
        self._inner = inner
        self._connections = connections
        self._transport: asyncio.BaseTransport | None = None

    def count(self, transport: asyncio.BaseTransport | None) -> None:
        """Count the connection as unproven, under this transport from now on; None: it is over."""
        self._connections.remove(self._transport)
        self._transport = transport
        if transport is not None:
            self._connections.add(transport)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._inner.connection_made(transport)
        self.count(transport)

    def data_received(self, data: bytes) -> None:
        self._inner.data_received(data)

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self.count(None)
        self._inner.connection_lost(error)


class _TlsProtocol(asyncio.sslproto.SSLProtocol):
    """TLS for one connection, which is counted from before its handshake.

    asyncio would keep `READ_BYTES` for each connection, 640 MB for 1,250 nodes. With a smaller
    buffer alone, a large batch would take hundreds of turns of the loop. So the connections of a
    listener read into one `shared` buffer, and decrypt that in pieces.
    """

    max_size = 2 << 10

    def __init__(self, guarded: _Guarded, tls: ssl.SSLContext, shared: memoryview) -> None:
        super().__init__(
            asyncio.get_running_loop(),
            guarded,
            tls,
            waiter=None,  # type: ignore[arg-type]
            server_side=True,
            ssl_handshake_timeout=HANDSHAKE_SECONDS,
        )
        self._guarded = guarded
        self._shared = shared

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._guarded.count(transport)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._guarded.count(None)
        super().connection_lost(exc)

    def get_buffer(self, n: int) -> memoryview:
        return self._shared

    def buffer_updated(self, nbytes: int) -> None:
        for start in range(0, nbytes, self.max_size):
            piece = self._shared[start : min(start + self.max_size, nbytes)]
            super().get_buffer(len(piece))[: len(piece)] = piece
            super().buffer_updated(len(piece))


class GuardedSite(web.BaseSite):
    """A TCP listener with `Connections`."""

    def __init__(
        self,
        runner: web.BaseRunner,
        address: str,
        port: int,
        tls: ssl.SSLContext | None,
        connections: Connections,
        front: Front | None = None,
    ) -> None:
        super().__init__(runner)
        self._make_protocol = runner.server
        self._tls = tls
        self._listener: asyncio.Server | None = None
        self._front = front
        self._address = address
        self.port = port
        self._connections = connections

    @property
    def name(self) -> str:
        """The URL of the listener."""
        scheme = "http" if self._tls is None else "https"
        return f"{scheme}://{self._address}:{self.port}"

    async def start(self) -> None:
        """Start to listen. Raises OSError."""
        await super().start()
        assert self._make_protocol is not None
        server: Callable[[], asyncio.Protocol] = self._make_protocol
        tls = self._tls
        shared = memoryview(bytearray(READ_BYTES))

        def guarded() -> _Guarded:
            return _Guarded(self._front(server) if self._front else server(), self._connections)

        listener = self._listener = await asyncio.get_running_loop().create_server(
            lambda: guarded() if tls is None else _TlsProtocol(guarded(), tls, shared),
            self._address,
            self.port,
            backlog=ACCEPTS_PER_ITERATION,
        )
        self.port = listener.sockets[0].getsockname()[1]
        for sock in listener.sockets:  # asyncio has one number for both
            with sock.dup() as same:
                same.listen(BACKLOG)

    async def stop(self) -> None:
        """Stop listening."""
        if self._listener is not None:
            self._listener.close()
        await super().stop()


class Role(StrEnum):
    """What a bearer token allows.

    `agent` sends signals and fetches orders, `viewer` reads, `operator` reads and gives commands.
    `metrics` reads only metrics, as viewers may too. `anyone` needs no token.
    """

    ANYONE = "anyone"
    AGENT = "agent"
    METRICS = "metrics"
    VIEWER = "viewer"
    OPERATOR = "operator"


@dataclass(frozen=True, slots=True)
class Caller:
    """Who sends a request.

    Attributes:
        node: whose own credential it shows; None: none, or one that is not bound to a node.
        team_roles: roles for the jobs of teams; `roles` are for the whole site.
        person: whom the proxy has logged in; empty: the request has a token, or nothing.
    """

    roles: frozenset[Role]
    node: str | None = None
    team_roles: tuple[tuple[Role, Team], ...] = ()
    person: str = ""

    @staticmethod
    def granted(grants: list[tuple[Role, Team | None]], person: str = "") -> Caller:
        """Return a caller with roles of teams and of the site (None); operators are viewers."""
        grants = grants + [(Role.VIEWER, team) for role, team in grants if role is Role.OPERATOR]
        grants += [(Role.METRICS, team) for role, team in grants if role is Role.VIEWER]
        return Caller(
            frozenset({Role.ANYONE, *(role for role, team in grants if team is None)}),
            team_roles=tuple((role, team) for role, team in grants if team is not None),
            person=person,
        )

    @property
    def is_known(self) -> bool:
        """Whether it has proved anything."""
        return len(self.roles) > 1 or bool(self.team_roles or self.person)

    def teams(self, role: Role) -> tuple[Team, ...]:
        """Return the teams in which it has a role."""
        return tuple(team for team_role, team in self.team_roles if team_role is role)


_ANONYMOUS = Caller.granted([])
_AGENT_ROLES: Final = frozenset({Role.ANYONE, Role.AGENT})
#: Who sends the request that the present task answers: credentials are verified once.
_CALLER: ContextVar[tuple[web.Request, Caller] | None] = ContextVar("caller", default=None)


class Access:
    """The credentials of one site. A role without tokens is not available.

    Args:
        node_keys: verifies the credentials of single nodes.
        section: for its teams and its proxy.

    Attributes:
        node_certificates: a node's credential counts only with a TLS certificate of that node.
    """

    def __init__(
        self,
        tokens: dict[Role, tuple[str, ...]],
        node_keys: NodeKeys | None = None,
        section: SecuritySection | None = None,
    ) -> None:
        self.node_certificates = False
        self._node_keys = node_keys
        self._section = section or SecuritySection()
        has_shared_keys = node_keys is not None and self._section.heartbeat_key_file
        self._shared_keys = self._section.heartbeat_keys() if has_shared_keys else ()
        self._tokens: list[tuple[str, Role, Team | None]] = [
            (token, role, None) for role, some in tokens.items() for token in some
        ]
        for team in self._section.teams:
            self._tokens += [(token, Role.VIEWER, team) for token in _read(team.viewer_token_file)]
            self._tokens += [
                (token, Role.OPERATOR, team) for token in _read(team.operator_token_file)
            ]
        self._proxy_secrets = _read(self._section.proxy.secret_file)
        self._proxy_networks = [*map(ipaddress.ip_network, self._section.proxy.addresses)]

    @classmethod
    def from_section(cls, section: SecuritySection, node_keys: NodeKeys | None = None) -> Access:
        """Read the configured token files; nodes need a token or credentials of their own.

        Raises:
            InputError: a file cannot be used.
        """
        tokens = {Role.AGENT: section.shared_by_nodes()[1], Role.METRICS: section.metrics_tokens()}
        if section.operator_token_file:
            tokens[Role.OPERATOR] = section.operator_tokens()
        if section.viewer_token_file:
            tokens[Role.VIEWER] = section.viewer_tokens()
        return cls(tokens, node_keys, section)

    @property
    def revocations(self) -> int:
        """How often the revoked credentials have changed."""
        return self._node_keys.revocations if self._node_keys is not None else 0

    def newest_of(self, node: str) -> NodeCredential | None:
        """Return the newest credential that a node has used; None: none since the start."""
        return self._node_keys.newest(node) if self._node_keys is not None else None

    def launcher_keys(self, header: str) -> bytes | None:
        """Return the launcher keys for the node that an `Authorization` header proves, or None."""
        if self._node_keys is None:
            return None
        token = header.partition(" ")[2].strip()
        return self._node_keys.wrapped_launcher_keys(token, self._shared_keys)

    def identify(self, header: str | None) -> Caller:
        """Return what an `Authorization` header proves. Tokens are compared in constant time."""
        kind, _, given = (header or "").partition(" ")
        if kind.lower() != "bearer":
            return _ANONYMOUS
        given = given.strip()
        node = self._node_keys.node_of(given) if self._node_keys is not None else None
        if node is not None:
            return Caller(_AGENT_ROLES, None if node == EVERY_NODE else node)
        return Caller.granted(
            [(role, team) for token, role, team in self._tokens if _is_same(token, given)]
        )

    def caller(self, request: web.Request) -> Caller:
        """Return what a request proves by its token, or else by the proxy's headers."""
        caller = self.identify(request.headers.get("Authorization"))
        if self.lacks_certificate(caller, request):
            return _ANONYMOUS
        if not caller.is_known and self._is_from_proxy(request):
            return self._proxied_user(request)
        return caller

    def lacks_certificate(self, caller: Caller, peer: web.Request | asyncio.BaseTransport) -> bool:
        """Return whether a node's credential came without the certificate that it needs."""
        if caller.node is None or not self.node_certificates:
            return False
        certificate = peer.get_extra_info("peercert") or {}
        return ("DNS", caller.node) not in certificate.get("subjectAltName", ())

    def _is_from_proxy(self, request: web.Request) -> bool:
        checks = []
        if self._proxy_secrets:
            given = request.headers.get(PROXY_HEADER, "")
            checks.append(any(_is_same(secret, given) for secret in self._proxy_secrets))
        if self._proxy_networks:
            address = ipaddress.ip_address(request.remote or "::")
            checks.append(any(address in network for network in self._proxy_networks))
        return bool(checks) and all(checks)

    def _proxied_user(self, request: web.Request) -> Caller:
        proxy = self._section.proxy
        names = request.headers.getall(proxy.user_header, [])
        if len(names) != 1 or not names[0] or not names[0].isprintable():
            return _ANONYMOUS
        listed = ",".join(request.headers.getall(proxy.groups_header, []))
        groups = {group.strip() for group in listed.split(",")}
        grants = [
            (role, party if isinstance(party, Team) else None)
            for party in self._section.parties()
            for role, wanted in (
                (Role.VIEWER, party.viewer_groups),
                (Role.OPERATOR, party.operator_groups),
            )
            if not groups.isdisjoint(wanted)
        ]
        return Caller.granted(grants, names[0])


def _read(path: str) -> tuple[str, ...]:
    return read_secrets(Path(path)) if path else ()


def _is_same(secret: str, given: str) -> bool:
    """Compare in constant time; a header may have any bytes."""
    return hmac.compare_digest(secret.encode(), given.encode(errors="surrogateescape"))


class Refusal(Exception):
    """An answer other than 200.

    Attributes:
        status: HTTP status.
        reason_code: one of a few words, for the counter.
    """

    def __init__(
        self, status: int, reason_code: str, message: str, headers: dict[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.reason_code = reason_code
        self.headers = headers


class HttpRoutes:
    """The routes of one witness.

    Other packages may use `config`, `ledger` (to read), `status`, `recent_state`, `coverage` and
    `scope`.

    Attributes:
        history: as this witness has recorded it; `leader_history`: as readers get it.
        before_answer: called with each answer before its headers are sent.
        news: set when the ledger changes; one reader waits for it and clears it.
        refused: number of refused requests by reason.
        connections: those that have not shown a credential.
        namespaces: job -> the Kubernetes namespaces of its pods.
    """

    def __init__(
        self,
        access: Access,
        config: Config,
        ledger: Ledger,
        status: Callable[[], Awaitable[SiteStatus]],
        recent_state: RecentState | None = None,
        history: HistoryRecorder | None = None,
        witness: str | None = None,
    ) -> None:
        self.config = config
        self.ledger = ledger
        self.status = status
        self.recent_state = recent_state or RecentState(Fleet(), ledger.clock)
        self.history = history or HistoryRecorder(self.recent_state, ledger.clock)
        self.coverage = FleetCoverage(self.recent_state, ledger.clock)
        self.leader_history = LeaderHistory(self.history, ledger, config, witness)
        self.news = asyncio.Event()
        self.before_answer: list[Callable[[web.Request, web.StreamResponse], Awaitable[None]]] = []
        self.refused: Counter[str] = Counter()
        self.connections = Connections()
        self.namespaces: dict[str, set[str]] = {}
        self._access = access
        self._routes: list[web.RouteDef] = []

    def add(
        self, method: str, path: str, handler: Handler, role: Role, *, teams: bool = False
    ) -> None:
        """Add a route that requires `role`.

        Args:
            teams: that role in a team is enough; the handler must keep to `scope`.
        """

        async def guarded(request: web.Request) -> web.StreamResponse:
            noted = _CALLER.set((request, self._access.caller(request)))
            try:
                self._require(request, role, teams)
                return await handler(request)
            except (Refusal, LedgerError) as error:
                refusal = self.count_refusal(error)
                part = {"part": "ledger"} if isinstance(error, LedgerError) else {}
                return answer({"error": str(refusal), **part}, refusal.status, refusal.headers)
            except web.HTTPException as error:  # aiohttp's own, mostly a body that is too long
                self.refused["size" if error.status == 413 else "http"] += 1
                return answer({"error": error.reason}, error.status)
            finally:
                _CALLER.reset(noted)

        self._routes.append(web.route(method, path, guarded))

    def count_refusal(self, error: Refusal | LedgerError) -> Refusal:
        """Count a request that ended with an error, and return how it is answered."""
        if isinstance(error, LedgerError):
            error = Refusal(503, "ledger", str(error), {"Retry-After": "1"})
        self.refused[error.reason_code] += 1
        return error

    def add_extensions(self) -> None:
        """Let installed packages add their routes; one that fails is logged and left out."""
        for point in entry_points(group="outrider.http"):
            try:
                point.load()(self)
            except Exception:  # a bug in an extension must not stop the witness
                log.exception("http_extension_failed", extension=point.name)

    def application(self, bytes_max: int) -> web.Application:
        """Return the aiohttp application with all routes. `bytes_max`: longest body."""
        app = web.Application(client_max_size=bytes_max, middlewares=[_errors_as_json])
        app.add_routes(self._routes)
        app.on_response_prepare.extend(self.before_answer)
        return app

    def caller(self, request: web.Request) -> Caller:
        """Return who sends a request."""
        known = _CALLER.get()
        return known[1] if known and known[0] is request else self._access.caller(request)

    def agent(self, authorization: str, transport: asyncio.BaseTransport) -> Caller | None:
        """Return the agent that a header proves, whose connection is then proven; else None."""
        caller = self._access.identify(authorization)
        if Role.AGENT not in caller.roles or self._access.lacks_certificate(caller, transport):
            return None
        self.connections.remove(transport)
        return caller

    @property
    def revocations(self) -> int:
        """What `agent` has returned holds while this number stays."""
        return self._access.revocations

    def launcher_keys(self, request: web.Request) -> bytes | None:
        """Return the launcher keys, wrapped for the caller; None: it has no node's credential."""
        return self._access.launcher_keys(request.headers.get("Authorization", ""))

    def newest_credential(self, node: str) -> NodeCredential | None:
        """Return the newest credential that a node has used; None: none since the start."""
        return self._access.newest_of(node)

    def scope(self, request: web.Request, role: Role = Role.VIEWER) -> JobScope:
        """Return the jobs for which a request proves a role."""
        caller = self.caller(request)
        return WHOLE_SITE if role in caller.roles else JobScope(caller.teams(role), self.namespaces)

    def _require(self, request: web.Request, role: Role, teams: bool) -> None:
        caller = self.caller(request)
        if caller.is_known:
            self.connections.remove(request.transport)
        if role in caller.roles or (teams and caller.teams(role)):
            # A browser sends the proxy's cookie also with another site's form, which is never JSON.
            if (
                caller.person
                and request.method == "POST"
                and request.content_type != "application/json"
            ):
                raise Refusal(415, "encoding", "the body must be application/json")
            if request.headers.get("Content-Encoding", "identity") != "identity":
                raise Refusal(415, "encoding", "compressed bodies are not accepted")
            return
        if caller.is_known:
            where = " for the whole site" if caller.teams(role) else ""
            raise Refusal(403, "role", f"this needs the role {role}{where}")
        raise Refusal(
            401,
            "token",
            f"this needs a bearer token of the role {role}",
            {"WWW-Authenticate": "Bearer"},
        )


@web.middleware
async def _errors_as_json(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except web.HTTPException as error:
        return answer({"error": error.reason}, error.status)
    except asyncio.CancelledError, ConnectionError:
        raise
    except Exception:  # a bug: its details are for the log, not for the caller
        log.exception("http_error", path=request.path)
        return answer({"error": INTERNAL_ERROR}, 500)


def _is_own_error(record: logging.LogRecord) -> bool:
    """Return False for a malformed request: anyone can send one, and it may contain a token."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))


async def serve(
    app: web.Application,
    address: str,
    port: int,
    tls: ssl.SSLContext | None = None,
    connections: Connections | None = None,
    front: Front | None = None,
) -> web.AppRunner:
    """Start to listen. `connections`: of `HttpRoutes`, which tracks which are proven.

    Raises:
        OutriderError: the address or port is not available.
    """
    logger = logging.getLogger(__name__)
    logger.addFilter(_is_own_error)
    runner = web.AppRunner(
        app,
        logger=logger,
        access_log=None,
        handle_signals=False,
        shutdown_timeout=1.0,
        auto_decompress=False,  # it would be done before the token is read
    )
    await runner.setup()
    try:
        connections = connections if connections is not None else Connections()
        await GuardedSite(runner, address, port, tls, connections, front).start()
    except OSError as error:
        await runner.cleanup()
        # asyncio's own message repeats address and port.
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        raise OutriderError(f"cannot listen on {address}:{port}: {reason}") from None
    return runner


def answer(data: Any, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Return an answer in JSON."""
    return web.Response(
        body=msgspec.json.encode(data),
        status=status,
        headers=headers,
        content_type="application/json",
    )


def metrics_answer(request: web.Request, body: bytes, content_type: str) -> web.Response:
    """Return a scrape, compressed if the request asks for that."""
    headers = {"Content-Type": content_type, "Vary": "Accept-Encoding"}
    if accepts_gzip(request.headers.get("Accept-Encoding", "")):
        return web.Response(body=to_gzip(body), headers=headers | {"Content-Encoding": "gzip"})
    return web.Response(body=body, headers=headers)


async def read_body(request: web.Request, bytes_max: int) -> bytes:
    """Return a request's body. Raises Refusal as soon as it is too long, also if it is chunked."""
    body = bytearray()
    while max(len(body), request.content_length or 0) <= bytes_max:
        if not (chunk := await request.content.readany()):
            return bytes(body)
        body += chunk
    raise Refusal(413, "size", f"at most {bytes_max} bytes")


async def small_body(request: web.Request) -> JsonObject:
    """Return the JSON object in a request's body.

    Raises:
        Refusal: it is too long, or not a JSON object.
    """
    raw = await read_body(request, SMALL_BYTES_MAX)
    try:
        body = decode_within_limit(msgspec.json.decode, raw)
    except UNREADABLE:
        raise Refusal(400, "format", "the body is not JSON") from None
    if not isinstance(body, dict):
        raise Refusal(400, "format", "the body is not a JSON object")
    return body


def number(request: web.Request, name: str, default: float, low: float, high: float) -> float:
    """Return a number from the query.

    Raises:
        Refusal: it is not a number from `low` to `high`.
    """
    text = request.query.get(name)
    if text is None:
        return default
    try:
        value = float(text)
    except ValueError:
        raise Refusal(400, "query", f"{name} is not a number") from None
    if not low <= value <= high:
        raise Refusal(400, "query", f"{name} must be {low:g}..{high:g}")
    return value
