"""On a real Slurm site: a lost GPU, the restart, its trace, the reboot, and the node's return."""

import base64
import json
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import ParseDict
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from support.slurm_site import SlurmSite

from alerts.schedulers.witness_client import SignalSender
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection
from outrider.signals import Signal

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]


def spans_of(body: bytes) -> dict[str, Any]:
    """Read a request by the published schema. OTLP has ids in hexadecimal, protobuf in base64."""

    def ids(record: dict[str, Any]) -> dict[str, Any]:
        keys = record.keys() & {"traceId", "spanId", "parentSpanId"}
        return record | {
            key: base64.urlsafe_b64encode(bytes.fromhex(record[key])).decode() for key in keys
        }

    request = ParseDict(json.loads(body, object_hook=ids), ExportTraceServiceRequest())
    return {span.name: span for span in request.resource_spans[0].scope_spans[0].spans}


@pytest.fixture
def traces() -> list[bytes]:
    return []


@pytest.fixture
def site(traces: list[bytes]) -> Iterator[SlurmSite]:
    class Collector(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/json")
            traces.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    folder = Path(tempfile.mkdtemp(prefix="outrider-repair-"))
    with HTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        settings = f"""
            [[alerts.traces]]
            name = "otel"
            url = "http://127.0.0.1:{server.server_port}"
            [alerts.repair]
            reboot_node = ["sh", "-c", "sinfo -h -n {{node}} -o '%N %T' >> {folder}/reboots"]
            check = ["true"]
            poll_seconds = 0.2
            [alerts]
            node_reports_seconds = 1
        """
        made = SlurmSite(folder, 3, settings, 'repairs = ["reboot_node"]')
        try:
            made.start()
            yield made
        finally:
            made.stop()
            server.shutdown()
            shutil.rmtree(folder, ignore_errors=True)


async def test_from_a_lost_gpu_back_to_service(site: SlurmSite, traces: list[bytes]) -> None:
    job = site.submit(nodes=2)
    site.until(lambda: site.steps(job) > 10 and site.status().jobs)
    config = read_config(site.folder / "site.toml")
    client = SignalSender(config.get(WitnessSection), config.get(SecuritySection))
    began_ns = time.time_ns()
    assert await client.send([Signal(t=time.monotonic(), kind="xid", node="gpu1", gpu=0, value=79)])

    def trace_of(fault: str) -> dict[str, Any]:
        return site.until(
            lambda: next((spans for spans in map(spans_of, traces) if fault in spans), {})
        )

    spans = trace_of("gpu.fallen_off_bus")
    root = spans.pop("gpu.fallen_off_bus")
    assert spans.keys() >= {"detect", "quorum", "quarantine", "restart", "recover", "rebuild"}
    assert {"xid", "first_step"} <= {event.name for event in root.events}
    assert began_ns - 1e9 < root.start_time_unix_nano < root.end_time_unix_nano
    assert (len(root.trace_id), len(root.span_id), root.parent_span_id) == (16, 8, b"")
    parents = {root.span_id, spans["detect"].span_id, spans["recover"].span_id}
    for span in spans.values():
        assert span.trace_id == root.trace_id and span.parent_span_id in parents
        assert root.start_time_unix_nano <= span.start_time_unix_nano <= root.end_time_unix_nano

    site.until(lambda: site.slurm.state("gpu1") == "IDLE")
    assert (site.folder / "reboots").read_text() == "gpu1 drained\n"

    site.processes.start("restart", *site.processes.command("restart", "llm"))
    assert "restart" in trace_of("job.planned_stop") and site.restarts(job) == 2

    site.slurm.scontrol("update", "NodeName=gpu1", "State=DRAIN", "Reason=NHC: no /scratch")
    site.until(
        lambda: any("NHC: no /scratch" in incident.explanation for incident in site.confirmed())
    )
