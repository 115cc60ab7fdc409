"""Real stores that hold given series: Prometheus and VictoriaMetrics."""

import json
import subprocess
import time
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np

from drills.harness.ports import free_port
from testbed.prometheus_history.site import prometheus
from testbed.prometheus_history.tsdb_block import Block, Samples

Rows = Iterable[tuple[dict[str, str], Samples]]


@contextmanager
def prometheus_with(folder: Path, times: Samples, rows: Rows) -> Iterator[str]:
    """Yield the address of a Prometheus with these series. NaN stands for no sample."""
    block = Block(times)
    courses: dict[bytes, int] = {}
    series = []
    for labels, values in rows:
        if (key := values.tobytes()) not in courses:
            courses[key] = block.add_course(values)
        series.append((labels, courses[key]))
    block.write(folder / "data", series)
    with prometheus(folder) as (url, _):
        yield url


@contextmanager
def victoria_metrics_with(folder: Path, times: Samples, rows: Rows) -> Iterator[str]:
    """Yield the address of a VictoriaMetrics with these series."""
    address = f"127.0.0.1:{free_port()}"
    url = f"http://{address}"
    command = [
        "victoria-metrics",
        f"-storageDataPath={folder}/data",
        f"-httpListenAddr={address}",
        "-retentionPeriod=10y",
    ]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
        try:
            while not _is_up(url):
                assert server.poll() is None, "VictoriaMetrics has ended"
                time.sleep(0.05)
            lines = (_import_line(labels, times, values) for labels, values in rows)
            _request(f"{url}/api/v1/import", b"\n".join(lines))
            _request(f"{url}/internal/force_flush")
            yield url
        finally:
            server.kill()


def _import_line(labels: dict[str, str], times: Samples, values: Samples) -> bytes:
    known = ~np.isnan(values)
    stamps = np.round(times[known] * 1000).astype(np.int64).tolist()
    series = {"metric": labels, "values": values[known].tolist(), "timestamps": stamps}
    return json.dumps(series).encode()


def _is_up(url: str) -> bool:
    with suppress(OSError):
        _request(f"{url}/health")
        return True
    return False


def _request(url: str, body: bytes | None = None) -> None:
    with urllib.request.urlopen(url, body, timeout=300) as answer:  # noqa: S310 - our own server
        answer.read()


#: The program of each store -> what runs it.
STORES = {"prometheus": prometheus_with, "victoria-metrics": victoria_metrics_with}
