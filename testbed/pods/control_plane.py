"""etcd, API server, controller manager, scheduler and DNS, in the drill's own network."""

import asyncio
import json
import os
import secrets
import signal
import subprocess
from collections.abc import Sequence
from typing import Final

from drills.harness.processes import DrillError, end, start, until
from outrider.base.json_types import JsonObject
from testbed.pods.site import API_PORT, API_SERVICE, SERVICE_RANGE, PodSite

#: Longest start of the cluster's parts on a slow, busy machine, seconds.
CLUSTER_UP_SECONDS: Final = 240.0
_ETCD: Final = "http://127.0.0.1:2379"
_NEW_KEY: Final = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
_COREFILE: Final = """cluster.local:53 {{
    bind {address}
    errors
    kubernetes cluster.local {{
        kubeconfig kubeconfig drill
    }}
}}
.:53 {{
    bind {address}
    template ANY ANY . {{
        rcode NXDOMAIN
    }}
}}
"""


class ControlPlane:
    """The servers, and the commands that talk to them. Their ports are those of a real cluster."""

    def __init__(self, site: PodSite) -> None:
        self._site = site
        self._folder = site.cluster_folder()
        self._servers: dict[str, asyncio.subprocess.Process] = {}

    async def start(self) -> None:
        """Start all servers; raises DrillError if the API server does not get ready."""
        await self._write_credentials()
        await self._serve(
            "etcd",
            "--data-dir=etcd",
            f"--listen-client-urls={_ETCD}",
            f"--advertise-client-urls={_ETCD}",
            "--unsafe-no-fsync",
        )
        await self._start_api_server()
        common = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        await self._serve(
            "kube-controller-manager",
            *common,
            "--service-account-private-key-file=accounts.key",
            "--root-ca-file=ca.crt",
        )
        await self._serve("kube-scheduler", *common)
        hub = self._site.network.hub_address()
        corefile = _COREFILE.format(address=hub)
        (self._folder / "Corefile").write_text(corefile)
        await self._serve("coredns", "-conf=Corefile")

    async def stop(self) -> None:
        """End all servers at once: their state is not kept."""
        for server in self._servers.values():
            await _kill(server)

    async def stall_api_server(self, seconds: float) -> None:
        """Let the API server hold all requests back for some time."""
        self._servers["kube-apiserver"].send_signal(signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            self._servers["kube-apiserver"].send_signal(signal.SIGCONT)

    async def restart_api_server(self, seconds: float) -> None:
        """Kill the API server, and start it again after some time."""
        await _kill(self._servers["kube-apiserver"])
        await asyncio.sleep(seconds)
        await self._start_api_server()

    async def apply(self, objects: Sequence[JsonObject]) -> None:
        """Create or change objects."""
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        await self.call("kubectl", "create", "--validate=false", "--filename=-", given=text)

    async def get(self, path: str) -> JsonObject:
        """Return what the API server has at a path."""
        found: JsonObject = json.loads(await self.call("kubectl", "get", "--raw", path))
        return found

    async def call(self, *words: str, given: str = "") -> str:
        """Return the output of a command such as `kubectl`; raises DrillError if it fails."""
        log = self._site.folder / "logs" / "kubernetes-commands.log"
        # kubectl and Helm keep their caches below the home folder.
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self._folder),
            "KUBECONFIG": str(self._site.kubeconfig()),
        }
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = await start(list(words), log, cwd=self._folder, env=environment, **pipes)
        try:
            output, _ = await process.communicate(given.encode())
        finally:
            await end(process)
        if process.returncode:
            raise DrillError(f"{words[0]} {words[1]} failed")
        return output.decode()

    async def _start_api_server(self) -> None:
        hub = self._site.network.hub_address()
        await self._serve(
            "kube-apiserver",
            f"--etcd-servers={_ETCD}",
            f"--bind-address={hub}",
            f"--advertise-address={hub}",
            f"--secure-port={API_PORT}",
            "--tls-cert-file=api.crt",
            "--tls-private-key-file=api.key",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-cluster-ip-range={SERVICE_RANGE}",
            "--allow-privileged",
            "--kubelet-preferred-address-types=InternalIP",
        )

        async def is_ready() -> bool:
            for name, server in self._servers.items():
                if server.returncode is not None:
                    raise DrillError(f"{name} has ended")
            await asyncio.sleep(1.0)
            try:
                await self.call("kubectl", "get", "--raw", "/readyz")
            except DrillError:
                return False
            return True

        await until(is_ready, "the API server is not ready", CLUSTER_UP_SECONDS)

    async def _serve(self, *words: str) -> None:
        log = self._site.folder / "logs" / f"{words[0]}.log"
        environment = {"PATH": os.environ["PATH"]}  # without proxies
        self._servers[words[0]] = await start(list(words), log, cwd=self._folder, env=environment)

    async def _write_credentials(self) -> None:
        hub = self._site.network.hub_address()
        await self.call(
            *("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout"),
            *("-out", "accounts.key"),
        )
        await self.call(
            *("openssl", "req", "-x509", *_NEW_KEY, "-keyout", "ca.key", "-out", "ca.crt"),
            *("-subj", "/CN=drill", "-addext", "keyUsage=keyCertSign"),
        )
        await self.call(
            *("openssl", "req", "-x509", *_NEW_KEY, "-keyout", "api.key", "-out", "api.crt"),
            *("-CA", "ca.crt", "-CAkey", "ca.key", "-subj", "/CN=api"),
            *("-addext", "basicConstraints=CA:FALSE"),
            *("-addext", f"subjectAltName=IP:{hub},IP:{API_SERVICE}"),
        )
        token = secrets.token_hex(16)
        (self._folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        cluster = {
            "server": f"https://{hub}:{API_PORT}",
            "certificate-authority": str(self._folder / "ca.crt"),
        }
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "drill",
            "clusters": [{"name": "drill", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "drill", "context": {"cluster": "drill", "user": "admin"}}],
        }
        self._site.kubeconfig().touch(mode=0o600)
        self._site.kubeconfig().write_text(json.dumps(config))


async def _kill(server: asyncio.subprocess.Process) -> None:
    if server.returncode is None:
        os.kill(server.pid, signal.SIGKILL)
    await end(server)
