"""A fake dcgm-exporter that serves GPU metrics and can misbehave.

A scrape has the format of dcgm-exporter's `/metrics`: the names of its counters file, and the
labels gpu, UUID, pci_bus_id, device, Hostname.
"""

import http.server
import socket
import threading
from typing import Any, Literal

Behaviour = Literal["well", "stuck", "endless", "cut", "junk", "error", "trickle"]


class FakeDcgmExporter:
    """Serves on a free port of 127.0.0.1.

    `values`: (metric, gpu) -> value. `behaviour`: how it answers. `node`: part of the UUIDs.
    """

    def __init__(self, gpus: int = 8, node: int = 0) -> None:
        self.behaviour: Behaviour = "well"
        self._node = node
        self.values: dict[tuple[str, int], float] = {}
        for gpu in range(gpus):
            for name, value in (
                ("DCGM_FI_DEV_GPU_TEMP", 55.0),
                ("DCGM_FI_DEV_POWER_USAGE", 600.0),
                ("DCGM_FI_DEV_GPU_UTIL", 99.0),
                ("DCGM_FI_DEV_SM_CLOCK", 1980.0),
                ("DCGM_FI_DEV_XID_ERRORS", 0.0),
                ("DCGM_FI_DEV_ECC_DBE_VOL_TOTAL", 0.0),
                ("DCGM_FI_DEV_ROW_REMAP_FAILURE", 0.0),
            ):
                self.values[name, gpu] = value
        self._release = threading.Event()
        self._server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _handler(self))
        self._server.daemon_threads = True
        self._server.block_on_close = False
        self._thread = threading.Thread(
            target=lambda: self._server.serve_forever(poll_interval=0.05), daemon=True
        )
        self._thread.start()

    @property
    def url(self) -> str:
        """Return the address of the metrics endpoint."""
        return f"http://127.0.0.1:{self._server.server_address[1]}/metrics"

    def render(self) -> str:
        """Return the current scrape."""
        lines = []
        for (name, gpu), value in self.values.items():
            uuid = f"GPU-{self._node:08d}-0000-0000-0000-{gpu:012d}"
            bus = f"00000000:{0x1B + 0x10 * gpu:02X}:00.0"
            labels = (
                f'gpu="{gpu}",UUID="{uuid}",pci_bus_id="{bus}",device="nvidia{gpu}",'
                'modelName="NVIDIA H100",Hostname="n1"'
            )
            lines.append(f"{name}{{{labels}}} {value:g}\n")
        return "".join(lines)

    def close(self) -> None:
        """Stop serving, and release clients that wait."""
        self._release.set()
        self._server.shutdown()
        self._server.server_close()

    def answer(self, handler: Any) -> None:
        """Answer one request according to `behaviour`."""
        body = self.render().encode()
        if self.behaviour == "stuck":
            self._release.wait(60)
            return
        if self.behaviour == "error":
            handler.send_error(500)
            return
        if self.behaviour == "junk":
            body = b"<html>\x00\xff not metrics at all\n" * 50
        handler.send_response(200)
        length = len(body) * 2 if self.behaviour == "cut" else len(body)
        if self.behaviour not in ("endless", "trickle"):
            handler.send_header("Content-Length", str(length))
        handler.end_headers()
        handler.wfile.write(body)
        while self.behaviour == "endless":
            handler.wfile.write(body)
        while self.behaviour == "trickle" and not self._release.wait(0.1):
            handler.wfile.write(b"#")


def _handler(exporter: FakeDcgmExporter) -> type[http.server.BaseHTTPRequestHandler]:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            try:
                exporter.answer(self)
            except OSError:
                self.close_connection = True

        def finish(self) -> None:
            try:
                super().finish()
            except OSError, ValueError:
                self.connection.shutdown(socket.SHUT_RDWR)

        def log_message(self, format: str, *args: Any) -> None:
            """Log nothing."""

    return Handler
