"""`outrider in-cluster` against a small API server: nodes in, a running service out."""

import json
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlparse

import pytest

from outrider.base.errors import InputError
from outrider.base.system import kubernetes, pod_api
from outrider.cli.topology import in_cluster
from outrider.cli.topology.node_watch import NodeWatch

#: Supervises a script in place of Outrider's command; node n0 is replaced by n1.
SUPERVISOR = """
import subprocess, sys
from pathlib import Path
from outrider.cli.topology import in_cluster

service, base, out, log = map(Path, sys.argv[1:])

def changed():
    nodes = {"items": [{"metadata": {"name": "n1" if log.exists() and log.read_text() else "n0"}}]}
    return in_cluster.write_configuration(base, out, nodes)

changed()
popen = subprocess.Popen
in_cluster.subprocess.Popen = lambda _, env: popen([sys.executable, service, log], env=env)
sys.exit(in_cluster._supervise(["x"], out, 0.1, changed))
"""


class NodesApi(ThreadingHTTPServer):
    """Answers `GET /api/v1/nodes` in pages of two."""

    names = ("gpu-0", "gpu-1", "gpu-2")
    status = 200


class Handler(BaseHTTPRequestHandler):
    server: NodesApi

    def do_GET(self) -> None:
        url = urlparse(self.path)
        query = parse_qs(url.query)
        names = self.server.names
        if "fieldSelector" in query:
            names = (query["fieldSelector"][0].removeprefix("metadata.name="),)
        first = int(query.get("continue", ["0"])[0])
        rest = str(first + 2) if first + 2 < len(names) else ""
        body = {
            "metadata": {"continue": rest},
            "items": [{"metadata": {"name": name}} for name in names[first : first + 2]],
        }
        self.send_response(self.server.status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[NodesApi]:
    server = NodesApi(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
    (tmp_path / "token").write_text("secret")
    monkeypatch.setattr(pod_api, "ACCOUNT", tmp_path)
    # The request itself is checked; the certificate would need an authority of its own.
    monkeypatch.setattr(pod_api, "verifying_context", lambda _: None)
    plain = pod_api._address
    monkeypatch.setattr(pod_api, "_address", lambda: plain().replace("https:", "http:"))
    yield server
    server.shutdown()
    server.server_close()


def read_nodes(selector, node):
    watch = in_cluster.NodeWatch(selector, node)
    watch.read_all()
    return watch.nodes()


def names(found: dict) -> list[str]:
    return [item["metadata"]["name"] for item in found["items"]]


def test_reads_all_pages_or_one_node(api: NodesApi) -> None:
    assert names(read_nodes("", "")) == ["gpu-0", "gpu-1", "gpu-2"]
    assert names(read_nodes("", "gpu-1")) == ["gpu-1"]


def test_a_list_without_an_end_is_given_up(api: NodesApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kubernetes, "LIST_CHUNKS_MAX", 1)
    with pytest.raises(OSError, match="no end"):
        read_nodes("", "")


def test_an_address_of_ipv6_has_brackets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "::1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "6443")
    assert kubernetes.address_in_pod() == "https://[::1]:6443"


def test_missing_rights_are_named(api: NodesApi) -> None:
    api.status = 403
    with pytest.raises(InputError, match=r"403.*`get` and `list` on nodes"):
        read_nodes("", "")


def listed(gpus: int, **labels: dict[str, str]) -> dict:
    status = {"capacity": {"nvidia.com/gpu": str(gpus)}}
    metadata = [{"name": name, "labels": its} for name, its in labels.items()]
    return {"items": [{"metadata": entry, "status": status} for entry in metadata]}


def test_lower_capacity_is_no_change_and_a_higher_one_is(tmp_path: Path) -> None:
    base, out = tmp_path / "base.toml", tmp_path / "out.toml"
    base.write_text('[site]\nname = "k"\n')
    changes = [in_cluster.write_configuration(base, out, listed(n, n0={})) for n in (0, 8, 7, 0, 8)]
    assert changes == [True, True, False, False, False]
    assert tomllib.loads(out.read_text())["fleet"]["nodes"][0]["gpus"] == 8


@pytest.mark.parametrize(("labels", "gpus"), [({}, 0), ({"nvidia.com/gpu.count": "8"}, 8)])
def test_an_agent_gets_no_capacity_that_may_count_shares(tmp_path: Path, labels, gpus) -> None:
    base, out = tmp_path / "base.toml", tmp_path / "out.toml"
    base.write_text('[site]\nname = "k"\n')
    in_cluster.write_configuration(base, out, listed(16, n0=labels), for_agent=True)
    assert tomllib.loads(out.read_text())["fleet"]["nodes"][0].get("gpus", 0) == gpus


def test_labelled_nodes_are_spares(tmp_path: Path) -> None:
    base, out = tmp_path / "base.toml", tmp_path / "out.toml"
    base.write_text('[site]\nname = "k"\n')
    label = "outrider.dev/spare"
    in_cluster.write_configuration(
        base, out, listed(8, n0={}, n1={label: "true"}, n2={label: "no"})
    )
    assert tomllib.loads(out.read_text())["fleet"]["spares"] == ["n1"]


@pytest.mark.real
def test_a_service_that_does_not_follow_starts_again_when_nodes_change(tmp_path: Path) -> None:
    """The service is a program that notes its configuration and waits."""
    base, out, log = tmp_path / "base.toml", tmp_path / "out.toml", tmp_path / "log"
    base.write_text('[site]\nname = "k"\n')
    service = tmp_path / "service.py"
    service.write_text(
        "import os, sys, time\n"
        "with open(sys.argv[1], 'a') as log:\n"
        "    log.write(open(os.environ['OUTRIDER_CONFIG']).read())\n"
        "time.sleep(600)\n"
    )
    supervisor = tmp_path / "supervisor.py"
    supervisor.write_text(SUPERVISOR)
    process = subprocess.Popen([sys.executable, supervisor, service, base, out, log])
    deadline = time.monotonic() + 60
    while not (log.exists() and '"n0"' in log.read_text() and '"n1"' in log.read_text()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    process.terminate()
    assert process.wait(120) == 143


def test_the_last_node_may_leave_but_a_start_needs_one(tmp_path: Path) -> None:
    base, out = tmp_path / "base.toml", tmp_path / "out.toml"
    base.write_text('[site]\nname = "k"\n')
    with pytest.raises(InputError, match="no node"):
        in_cluster.write_configuration(base, out, listed(8))
    in_cluster.write_configuration(base, out, listed(8, n0={}))
    assert in_cluster.write_configuration(base, out, listed(8))
    assert tomllib.loads(out.read_text())["fleet"] == {}


def test_a_watch_has_news_only_of_what_is_read(
    api: NodesApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    def has_news(kind: str, name: str, **more: object) -> bool:
        item = {"metadata": {"name": name, "resourceVersion": "7"}, **more}
        monkeypatch.setattr(pod_api, "watch", lambda *_: [{"type": kind, "object": item}])
        watch.has_news.clear()
        assert watch.read_changes(1) == (kind != "ERROR")
        return watch.has_news.is_set()

    watch = NodeWatch("", "", with_leaving=False)
    watch.read_all()
    assert not has_news("MODIFIED", "gpu-0", status={"conditions": [{"type": "Ready"}]})
    assert not has_news("BOOKMARK", "")
    assert not has_news("ERROR", "")
    assert has_news("ADDED", "gpu-3")
    assert has_news("DELETED", "gpu-1")
    assert has_news("MODIFIED", "gpu-2", spec={"taints": [{"key": "karpenter.sh/disrupted"}]})
    assert names(watch.nodes()) == ["gpu-0", "gpu-3"]
