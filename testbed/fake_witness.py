"""Fake peers of the agent: a witness, and a client on its local socket."""

import contextlib
import http.server
import io
import json
import socket
import threading
import time
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from detectors.witness.api.agents import EXPAND
from outrider.protocol import wire
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal, decode_batch


class FakeWitness:
    """Receives signals and heartbeats, and serves orders.

    With `refuse` set, batches of signals are answered with that status.
    """

    def __init__(self, keys: tuple[bytes, ...], token: str) -> None:
        self.keys = keys
        self.token = token
        self.signals: list[Signal] = []
        self.heartbeats: list[wire.Heartbeat] = []
        self.headers: dict[str, str] = {}
        self.refuse = 0
        self.received_bytes = 0
        self.changed = threading.Condition()
        self._orders: list[wire.Order] = []
        self._udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._udp.bind(("127.0.0.1", 0))
        #: Open connections, cut by `stop`.
        self.connections: set[socket.socket] = set()
        self.http_port = 0
        self.heartbeat_port = self._udp.getsockname()[1]
        self.start()
        self._receiver = threading.Thread(target=self._receive_heartbeats, daemon=True)
        self._receiver.start()

    def start(self) -> None:
        """Listen; after a `stop` on the same port as before."""
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", self.http_port), _handler(self))
        self.server.daemon_threads = True
        self.server.block_on_close = False
        self.http_port = self.server.server_address[1]
        threading.Thread(target=self.server.serve_forever, args=(0.02,), daemon=True).start()

    def stop(self) -> None:
        """Stop listening and cut all connections. Heartbeats are still received."""
        self.server.shutdown()
        self.server.server_close()
        for caller in list(self.connections):
            with contextlib.suppress(OSError):
                caller.shutdown(socket.SHUT_RDWR)

    def order(self, **fields: Any) -> None:
        """Add an order, with the fields of `outrider.protocol.wire.Order`."""
        with self.changed:
            self._orders.append(wire.Order(**fields))
            self.changed.notify_all()

    def wait(self, condition: Any, seconds: float = 120.0) -> Any:
        """Wait until `condition(self)` is true; return its value."""
        until = time.monotonic() + seconds
        found = None
        with self.changed:
            while not (found := condition(self)) and (left := until - time.monotonic()) > 0:
                self.changed.wait(min(left, 0.05))  # the condition may depend on other objects too
        if not found:
            raise TimeoutError(
                f"not received; signals so far: {[(s.kind, s.value) for s in self.signals]}"
            )
        return found

    def first(self, kind: str, seconds: float = 120.0, **fields: Any) -> Signal:
        """Return the first signal of that kind with these fields; wait for it."""

        def find(_: object) -> Signal | None:
            for signal in self.signals:
                if signal.kind == kind and all(
                    getattr(signal, key) == value for key, value in fields.items()
                ):
                    return signal
            return None

        found: Signal = self.wait(find, seconds)
        return found

    def close(self) -> None:
        """Stop serving for good."""
        self.server.shutdown()
        self.server.server_close()
        # Ends the receiving thread, which would else read from the next socket with this number.
        with contextlib.suppress(OSError):
            self._udp.shutdown(socket.SHUT_RDWR)
        self._receiver.join(5.0)
        self._udp.close()

    def _receive_heartbeats(self) -> None:
        while True:
            try:
                datagram = self._udp.recv(2048)
            except OSError:
                return
            if not datagram:
                return
            with self.changed:
                self.heartbeats.append(wire.unpack_heartbeat(datagram, self.keys))
                self.changed.notify_all()

    def _receive_batch(self, body: bytes, headers: dict[str, str]) -> tuple[int, bytes]:
        if headers.get("Authorization") != f"Bearer {self.token}":
            return 401, b""
        if self.refuse:
            return self.refuse, b""
        try:
            batch = decode_batch(body)
        except UNREADABLE:
            return 400, b""  # a partial body: the connection was cut
        with self.changed:
            self.headers = headers
            self.received_bytes += len(body) + sum(
                len(name) + len(value) + 4 for name, value in headers.items()
            )
            for signal in batch:
                self.signals += EXPAND[signal.kind](signal) if signal.kind in EXPAND else [signal]
            self.changed.notify_all()
        return 200, wire.encode_acknowledgement(batch[-1].id)

    def _next_orders(self, after: int, wait: float) -> bytes:
        with self.changed:
            self.changed.wait_for(
                lambda: any(order.number > after for order in self._orders), max(0.01, wait)
            )
            return wire.encode_orders([order for order in self._orders if order.number > after])


def _handler(witness: FakeWitness) -> type[http.server.BaseHTTPRequestHandler]:
    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        wbufsize = -1  # one write per answer, like a real server

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            self._reply(*witness._receive_batch(body, dict(self.headers)))

        def do_GET(self) -> None:
            query = {
                name: values[0] for name, values in parse_qs(urlsplit(self.path).query).items()
            }
            self._reply(200, witness._next_orders(int(query["after"]), float(query["wait"])))

        def _reply(self, status: int, body: bytes) -> None:
            try:
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)
            except OSError:
                self.close_connection = True

        def log_message(self, format: str, *args: Any) -> None:
            """Log nothing."""

        def handle(self) -> None:
            witness.connections.add(self.connection)
            with contextlib.suppress(OSError):
                super().handle()
            witness.connections.discard(self.connection)

        def finish(self) -> None:
            with contextlib.suppress(OSError):  # the client has disconnected
                super().finish()

    return Handler


class AgentClient:
    """A rank or launcher on the agent's socket. `files`: those that the agent has passed."""

    def __init__(self, path: Path, seconds: float = 120.0) -> None:
        until = time.monotonic() + seconds
        while True:
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.settimeout(seconds)
            try:
                self._socket.connect(str(path))
                break
            except OSError:
                self._socket.close()
                if time.monotonic() > until:
                    raise
                time.sleep(0.02)
        self._received = b""
        self.files: list[io.FileIO] = []

    def send(self, message: dict[str, Any]) -> None:
        """Send one line."""
        self._socket.sendall(json.dumps(message).encode() + b"\n")

    def receive(self) -> dict[str, Any]:
        """Read one line."""
        while b"\n" not in self._received:
            chunk, descriptors, _, _ = socket.recv_fds(self._socket, 65536, 3)
            self.files += [io.FileIO(descriptor, "r+") for descriptor in descriptors]
            self._received += chunk or b"\n"
        text, _, self._received = self._received.partition(b"\n")
        line: dict[str, Any] = json.loads(text)
        return line

    def request(self, message: dict[str, Any]) -> dict[str, Any]:
        """Send one line and read the answer."""
        self.send(message)
        return self.receive()

    def close(self) -> None:
        """Disconnect."""
        for file in self.files:
            file.close()
        self._socket.close()
