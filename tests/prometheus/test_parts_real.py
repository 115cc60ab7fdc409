"""The first pass over a real store finds what single parts lack, under each shape of labels."""

import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from testbed.prometheus_history.site import GONE, HOUR, Site, prometheus
from testbed.prometheus_history.tsdb_block import Block

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(not shutil.which("prometheus"), reason="Prometheus is not installed"),
]
END = 1_772_582_400
T = END - 8 * HOUR + 437
SHAPES = ("plain", "federated", "address")


def relabelled(shape: str, labels: dict[str, str]) -> dict[str, str]:
    address = labels["instance"].partition(":")[0]
    if shape == "federated":
        labels = labels | {"instance": "prometheus:9090", "exported_instance": labels["instance"]}
    elif shape == "address" and "Hostname" in labels:
        labels = labels | {"instance": f"172.{address[3:]}:9400", "Hostname": address}
    return labels | {"shape": shape}


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    site = Site(5, days=1.5, step=120, end=END, gpus=2)
    site.plant("port down", 0, T)
    site.machines[1].set("GPU_TEMP", 1, T, T + 2400, GONE)
    site.machines[2].set("state_id", 1, T, T + 1200, GONE)
    for port in range(2):
        site.machines[3].set("state_id", port, T, np.inf, GONE)
    for metric in ("node_filesystem_avail_bytes", "node_filesystem_size_bytes"):
        site.machines[4].set(metric, 0, T, T + 3 * HOUR, GONE)
    block = Block(site.times)
    rows = []
    for labels, values in (row for machine in site.machines for row in site.courses(machine)):
        course = block.add_course(values)
        rows += [(relabelled(shape, labels), course) for shape in SHAPES]
    folder: Path = tmp_path_factory.mktemp("prometheus")
    block.write(folder / "data", rows)
    with prometheus(folder) as (address, _):
        yield address


@pytest.mark.slow(quick=["federated"])
@pytest.mark.parametrize("shape", SHAPES)
def test_a_dead_port_is_an_incident_and_missing_series_are_blind_spots(
    url: str, shape: str
) -> None:
    since, until = (time.strftime("%FT%TZ", time.gmtime(t)) for t in (END - 36 * HOUR, END))
    words = ["--prometheus", url, "--since", since, "--until", until, "--json"]
    done = CliRunner().invoke(inspect, [*words, "--selector", f'shape="{shape}"'])
    *found, last = map(json.loads, done.stdout.splitlines())
    assert [(x["subject"]["node"], x["fault"]) for x in found] == [("gpu-0000", "nic.down")]
    gaps = [
        (gap["node"], gap["reason"].rpartition("values of ")[2], gap["end_t"] - gap["start_t"])
        for gap in last["summary"]["gaps"]
    ]
    assert sorted(gaps) == [
        ("gpu-0002", "port 1 of mlx5_1", pytest.approx(1200, abs=120)),
        ("gpu-0003", "RDMA ports", pytest.approx(END - T, abs=120)),
        ("gpu-0004", "file systems", pytest.approx(3 * HOUR, abs=120)),
    ]
