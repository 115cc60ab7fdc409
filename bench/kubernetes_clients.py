"""Compare Outrider's two Kubernetes clients with libraries: CPU time and memory of one list.

    python bench/kubernetes_clients.py [CLIENT ...]

Each client runs in a process of its own, and counts 5,000 nodes that a local server lists in pages
of 500. Imports are included. `lightkube` is not among the project's packages: install it first.
"""

import json
import os
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, urlsplit

NODES = 5000
PAGE = 500
ASYNC = "import asyncio\nasync def main():\n{}\nassert asyncio.run(main()) == NODES"
LIBRARY = """
    from kubernetes_asyncio import client
    async with client.ApiClient(client.Configuration(host=URL)) as api:
        count, at = 0, "0"
        while at:
            list_node = client.CoreV1Api(api).list_node
            {}
            count += len(items)
    return count
"""
CLIENTS = {
    "pod_api": """
import ssl, types
from outrider.base.system import pod_api
from outrider.base.system.kubernetes import Listing
pod_api._address = lambda: URL
class Account:
    def __truediv__(self, name): return types.SimpleNamespace(read_text=lambda **_: "token")
pod_api.ACCOUNT = Account()
ssl.create_default_context = lambda **_: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
assert sum(1 for _ in pod_api.read_list("/api/v1/nodes", "", Listing({}))) == NODES
""",
    "kube_api": ASYNC.format("""
    from alerts.schedulers.kube_api import KubeApi
    from outrider.config.targets import KubernetesTarget
    api = KubeApi(KubernetesTarget(name="k", url=URL, token_file="", ca_file=""))
    await api.open()
    count = sum([len(items) async for items, _ in api.list_chunks("/api/v1/nodes")])
    await api.close()
    return count
"""),
    "kubernetes-asyncio": ASYNC.format(
        LIBRARY.format(
            "page = await list_node(limit=500, _continue=at); "
            "items, at = page.items, page.metadata._continue"
        )
    ),
    "kubernetes-asyncio-json": ASYNC.format(
        LIBRARY.format(
            "page = await (await list_node(limit=500, _continue=at, _preload_content=False)).json()"
            "; items, at = page['items'], page['metadata']['continue']"
        )
    ),
    "lightkube": """
from lightkube import Client, KubeConfig
from lightkube.resources.core_v1 import Node
from lightkube.config.models import Cluster, User
config = KubeConfig.from_one(cluster=Cluster(server=URL), user=User(token="token"))
client = Client(config, trust_env=False)
assert sum(1 for _ in client.list(Node, chunk_size=500)) == NODES
""",
}


def node(number: int) -> dict[str, object]:
    """Return a node of about 5 kB."""
    condition = {"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-03-01T00:00:00Z"}
    labels = {f"example.org/label-{at}": "value" for at in range(60)}
    images = [{"names": [f"example.org/image@sha256:{at:064}"], "sizeBytes": 1} for at in range(20)]
    return {
        "metadata": {"name": f"gpu{number}", "labels": labels},
        "status": {"conditions": [condition] * 5, "images": images},
    }


class Pages(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        start = int(parse_qs(urlsplit(self.path).query).get("continue", ["0"])[0])
        meta = {"continue": str(start + PAGE) if start + PAGE < NODES else ""}
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        # In pieces: a child's peak of memory starts from that of this process.
        self.wfile.write(b'{"metadata": %s, "items": [' % json.dumps(meta).encode())
        for at in range(start, start + PAGE):
            self.wfile.write(b"," * (at > start) + json.dumps(node(at)).encode())
        self.wfile.write(b"]}")

    def log_message(self, *_: object) -> None:
        pass


def measure(code: str) -> str:
    """Return the CPU time and the peak of memory of a program."""
    child = os.posix_spawn(sys.executable, [sys.executable, "-c", code], os.environ)
    _, status, used = os.wait4(child, 0)
    figures = f"{used.ru_utime + used.ru_stime:5.2f} s {used.ru_maxrss / 1024:4.0f} MiB"
    return "failed" if status else figures


def main() -> None:
    """Run the benchmark."""
    with HTTPServer(("127.0.0.1", 0), Pages) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for name in sys.argv[1:] or CLIENTS:
            code = f"URL = 'http://127.0.0.1:{server.server_port}'\n{NODES = }\n{CLIENTS[name]}"
            in_deliverer = measure(f"import alerts.deliverer\n{code}")
            print(f"{name:24} alone {measure(code)}, in the deliverer {in_deliverer}", flush=True)


if __name__ == "__main__":
    main()
