"""Serve the agent's `/metrics` endpoint: on loopback, or to clients with a token."""

import contextlib
import http.server
import socket
import socketserver
import threading
from collections import Counter
from hmac import compare_digest
from typing import Any

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.metrics import MetricsExposition
from outrider.base.errors import InputError
from outrider.base.system.addresses import is_loopback
from outrider.base.system.gzip_responses import accepts_gzip, to_gzip
lazy from outrider.base.system.tls import ReloadingContext

#: Concurrent scrapes; two Prometheus servers and an operator are three. For a further one, the
#: address with most connections loses its oldest.
SCRAPES_MAX = 8
#: Threads of scrapes, with those of displaced connections that have not ended yet.
THREADS_MAX = 4 * SCRAPES_MAX
#: A connection is closed after this time, however slowly its request arrives.
REQUEST_SECONDS = 5.0
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class MetricsServer:
    """Serves the metrics, each scrape in its own thread.

    Args:
        page: what to serve.
        address, port: where to listen.
        tokens: those that read metrics; may be empty on loopback only.
        tls: certificate; None: plain HTTP.

    Raises:
        InputError: no token although the address is not loopback, or the port is in use.
    """

    def __init__(
        self,
        exposition: MetricsExposition,
        address: str,
        port: int,
        tokens: tuple[str, ...],
        tls: ReloadingContext | None = None,
    ) -> None:
        if not tokens and not is_loopback(address):
            raise InputError(
                f"is {address}, which is not loopback: set security.metrics_token_file",
                key="agent.metrics_address",
            )
        try:
            self._server = _Server((address, port), _handler(exposition, tokens), tls)
        except OSError as error:
            raise InputError(
                f"port {port} at {address}: {error.strerror}", key="agent.metrics_port"
            ) from None
        self.port: int = self._server.server_address[1]

    def start(self, loop: EventLoop) -> None:
        """Accept connections from the loop."""
        self._server.loop = loop
        loop.watch(self._server, self._server.handle_request)

    def close(self, loop: EventLoop) -> None:
        """Stop serving."""
        loop.unwatch(self._server)
        self._server.server_close()


class _Server(socketserver.ThreadingTCPServer):
    """Bounds its connections. Not `http.server.HTTPServer`, which looks up the host's name."""

    allow_reuse_address = True
    daemon_threads = True
    block_on_close = False
    #: Never wait in `handle_request`: the client may have disconnected already.
    timeout = 0
    request_queue_size = 128
    loop: EventLoop

    def __init__(
        self,
        address: tuple[str, int],
        handler: type[socketserver.StreamRequestHandler],
        tls: ReloadingContext | None,
    ) -> None:
        self._tls = tls
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self._free = threading.BoundedSemaphore(THREADS_MAX)
        #: Connections, oldest first -> their address, and a duplicate, as TLS detaches the socket.
        self._open: dict[socket.socket, tuple[str, socket.socket]] = {}
        super().__init__(address, handler)
        self.socket.setblocking(False)

    def process_request(self, request: Any, client_address: Any) -> None:
        self._open[request] = (client_address[0], request.dup())
        self.loop.call_later(REQUEST_SECONDS, lambda: self._disconnect(request))
        self._make_room()
        if not self._free.acquire(blocking=False):
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except RuntimeError:  # no thread can be started
            self._free.release()
            self.shutdown_request(request)

    def shutdown_request(self, request: Any) -> None:
        self._disconnect(request)
        super().shutdown_request(request)

    def _make_room(self) -> None:
        addresses = {connection: address for connection, (address, _) in self._open.copy().items()}
        if len(addresses) > SCRAPES_MAX:
            counts = Counter(addresses.values())
            self._disconnect(max(addresses, key=lambda connection: counts[addresses[connection]]))

    def _disconnect(self, request: socket.socket) -> None:
        """End a connection, and so wake its thread. Called by the loop and by that thread."""
        with contextlib.suppress(KeyError, OSError), self._open.pop(request)[1] as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Do the TLS handshake in the scrape's thread, where a silent client blocks nothing."""
        if self._tls is None:
            super().finish_request(request, client_address)
            return
        request.settimeout(REQUEST_SECONDS)
        with self._tls.wrap_socket(request, server_side=True) as wrapped:
            super().finish_request(wrapped, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore clients that disconnect during a request, or do not speak HTTP."""


def _handler(
    route: MetricsExposition, tokens: tuple[str, ...]
) -> type[socketserver.StreamRequestHandler]:
    allowed = [f"Bearer {token}".encode() for token in tokens]

    class Handler(http.server.BaseHTTPRequestHandler):
        timeout = REQUEST_SECONDS

        def do_GET(self) -> None:
            given = self.headers.get("Authorization", "").encode("latin-1")
            if allowed and not any(compare_digest(given, token) for token in allowed):
                self._reply(401, b"a metrics token is needed\n", {"WWW-Authenticate": "Bearer"})
            elif self.path.partition("?")[0] != "/metrics":
                self._reply(404, b"the page is /metrics\n", {})
            elif accepts_gzip(self.headers.get("Accept-Encoding", "")):
                self._reply(200, to_gzip(route.render()), {"Content-Encoding": "gzip"})
            else:
                self._reply(200, route.render(), {})

        def _reply(self, status: int, body: bytes, headers: dict[str, str]) -> None:
            self.send_response_only(status)
            self.send_header("Content-Type", CONTENT_TYPE if status == 200 else "text/plain")
            self.send_header("Content-Length", str(len(body)))
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Log no requests."""

    return Handler
