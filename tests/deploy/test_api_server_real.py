"""A real kube-apiserver: `helm install`, and what the deliverer does with the chart's rights.

The Job controller and the scheduler are real too. The test plays NVSentinel and the kubelets, so no
container runs.
"""

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from support.idle_program import machines, sleeping_job

from alerts.registry import make_senders
from alerts.schedulers.base import SchedulerError, SchedulerEvent
from alerts.schedulers.kube_api import KubeApi
from alerts.schedulers.kube_objects import Owner
from alerts.schedulers.kube_pods import JobPods
from alerts.schedulers.kubernetes import KubernetesScheduler
from alerts.schedulers.node_reports import read_kubernetes
from alerts.webhook_schema import Data
from collectors.agent.uplink.pod_jobs import PodJobLookup
from detectors.ledger import make_ledger
from detectors.ledger.protocol import OutboxRow
from detectors.witness.api.client import Client
from detectors.witness.service import Witness
from drills.chaos.models.kubernetes_model import KubernetesModel
from drills.harness.ports import free_port
from drills.harness.settings import free_members, make_secrets, watch_settings
from outrider.base.errors import InputError, OutriderError
from outrider.base.system import pod_api
from outrider.cli.topology.in_cluster import enroll
from outrider.config.alerts import AlertsConfig
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.config.targets import KubernetesTarget, NodeRepairTarget
from outrider.config.witness import WitnessSection
from outrider.incidents import Replace
from outrider.protocol.pod_jobs import PodJob
from outrider.protocol.wire import Placement

PROGRAMS = (
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubectl",
    "helm",
    "openssl",
)
pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {PROGRAMS}"),
]
ROOT = Path(__file__).parents[2]
GROUP = "janitor.dgxc.nvidia.com"


class ApiServer:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = free_port()
        self.target = KubernetesTarget(
            name="k",
            url=f"https://127.0.0.1:{self.port}",
            token_file=f"{folder}/token",
            ca_file=f"{folder}/apiserver.crt",
            timeout_seconds=60.0,
        )

    def shell(self, command: str, given: object = None) -> str:
        done = subprocess.run(
            ["bash", "-ec", command],
            cwd=ROOT,
            env=os.environ | {"HOME": str(self.folder), "KUBECONFIG": f"{self.folder}/config"},
            input=json.dumps(given),
            capture_output=True,
            text=True,
            timeout=180,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def create(self, kind: str, name: str, **fields: Any) -> None:
        body = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.shell("kubectl create -f -", body)


def documented(start: str) -> str:
    """Return the command of the installation page that begins so."""
    lines = (ROOT / "docs/how-to/kubernetes.md").read_text().replace("\\\n", "").splitlines()
    return next(line for line in lines if line.startswith(f"    {start}"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, etcd: str) -> Iterator[ApiServer]:
    made = ApiServer(folder := tmp_path_factory.mktemp("kubernetes"))
    made.shell(f"""cd {folder}; openssl genrsa -out key 2048
        echo admin,admin,1,system:masters > users
        kubectl config set-cluster c --server={made.target.url} --insecure-skip-tls-verify
        kubectl config set-credentials u --token=admin
        kubectl config set-context c --cluster=c --user=u; kubectl config use-context c""")
    options = f"""--etcd-servers={etcd} --cert-dir=. --secure-port={made.port}
        --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
        --token-auth-file=users --authorization-mode=RBAC --allow-privileged
        --service-account-key-file=key --service-account-signing-key-file=key
        --service-account-issuer=test
        --disable-admission-plugins=ServiceAccount,TaintNodesByCondition"""
    with (folder / "log").open("wb") as log:
        server = subprocess.Popen(["kube-apiserver", *options.split()], cwd=folder, stderr=log)
    try:
        made.shell("until kubectl get --raw /readyz; do sleep 1; done")
        made.create("Namespace", "training")
        made.shell(documented("helm install"))
        made.shell(f"umask 077; kubectl -n outrider create token outrider > {folder}/token")
        yield made
    finally:
        server.kill()
        server.wait()


async def test_a_default_installation_reads_the_reports_of_other_tools(cluster: ApiServer) -> None:
    conditions = [
        {"type": "Ready", "status": "True"},
        {"type": "KernelDeadlock", "status": "True", "reason": "DockerHung"},
        {"type": "GpuPcieWatch", "status": "False", "reason": "GpuPcieWatchIsHealthy"},
        {"type": "Own", "status": "True", "reason": "OwnIsNotHealthy", "message": "ErrorCode:7"},
    ]
    cluster.create("Node", "n1", status={"conditions": conditions})
    about = {"involvedObject": {"kind": "Node", "name": "n2"}, "message": "hot"}
    cluster.create("Event", "new", type="GpuThermalWatch", **about)
    cluster.create("Event", "old", type="GpuSmWatch", lastTimestamp="2020-01-01T00:00:00Z", **about)
    cluster.create("Event", "other", type="Normal", reason="Starting", **about)
    assert [
        (report.node, report.text, report.failed)
        async for report in read_kubernetes(cluster.target)
    ] == [
        ("n1", "condition KernelDeadlock: DockerHung", True),
        ("n1", "condition Own: ErrorCode:7", True),
        ("n2", "event GpuThermalWatch: hot", False),
    ]


async def test_a_default_installation_tells_the_owner_of_a_stalled_job(cluster: ApiServer) -> None:
    template = {"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "a"}]}}
    metadata = {"name": "llm", "namespace": "training"}
    cluster.create("Job", "", apiVersion="batch/v1", metadata=metadata, spec={"template": template})
    uid = cluster.shell("kubectl -n training get job llm -o jsonpath={.metadata.uid}")
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": "llm", "uid": uid, "controller": True}
    cluster.create("Pod", "", metadata=metadata | {"ownerReferences": [owner]}, **template)
    target = msgspec.structs.replace(cluster.target, namespaces=("training",))
    scheduler = KubernetesScheduler(target)
    await scheduler.open()
    try:
        await scheduler.locate("llm", uid, "training")
        about = {"id": "a", "is_warning": True, "jobs": [f"llm@{uid}"]}
        await scheduler.record(SchedulerEvent(reason="Drain", text="a", nodes=["n1"], **about))
        await scheduler.record(
            SchedulerEvent(reason="JobStalled", text="", private_text="in f", nodes=[], **about)
        )
    finally:
        await scheduler.close()
    assert cluster.shell("kubectl -n training get events -o jsonpath={..message}") == "in f"
    cluster.shell("kubectl -n training delete job,pod llm")


@pytest.fixture(scope="module")
def upgraded(cluster: ApiServer) -> ApiServer:
    secret = "kubectl -n outrider get secret outrider -o jsonpath={.data}"
    before = cluster.shell(secret)
    values = "jobs.namespaces={default},repairs.enabled=true,monitoring.dashboards=true"
    cluster.shell(f"{documented('helm upgrade outrider')} --set 'site.mode=act,{values}'")
    assert cluster.shell(secret) == before
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1alpha1", "served": True, "storage": True, "schema": schema}]
    for kind in ("RebootNode", "GPUReset"):
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        cluster.create(
            "CustomResourceDefinition",
            f"{names['plural']}.{GROUP}",
            apiVersion="apiextensions.k8s.io/v1",
            spec={"group": GROUP, "scope": "Cluster", "names": names, "versions": versions},
        )
    return cluster


def test_a_renewal_keeps_the_authority_and_the_pods(upgraded: ApiServer) -> None:
    def read() -> tuple[dict[str, str], str]:
        get = "kubectl -n outrider get"
        pods = upgraded.shell(f"{get} statefulset,daemonset -o jsonpath={{..spec.template}}")
        return json.loads(upgraded.shell(f"{get} secret outrider -o jsonpath={{.data}}")), pods

    before, pods = read()
    upgraded.shell(f"{documented('helm upgrade outrider')} --set tls.serial=2")
    after, same_pods = read()
    changed = {name for name in before if before[name] != after[name]}
    assert (changed, same_pods) == ({"witness.pem", "agent.pem", "serial"}, pods)


def test_an_upgrade_does_not_turn_tls_on(cluster: ApiServer) -> None:
    options = "old deploy/helm/outrider --namespace old"
    uses_tls = "helm get manifest old --namespace old | grep -c tls_cert || true"
    cluster.shell(f"helm install {options} --create-namespace --set tls.enabled=false")
    cluster.shell(f"helm upgrade {options} --reset-values")
    assert cluster.shell(uses_tls) == "0\n"
    cluster.shell(f"helm upgrade {options} --set tls.enabled=true")
    assert cluster.shell(uses_tls) != "0\n"
    cluster.shell("helm uninstall old --namespace old --no-hooks")


def test_the_example_pod_is_admitted_at_the_baseline_level(upgraded: ApiServer) -> None:
    labels = {"pod-security.kubernetes.io/enforce": "baseline"}
    upgraded.create("Namespace", "", metadata={"name": "tenant", "labels": labels})
    jobset = yaml.safe_load((ROOT / "deploy/kubernetes/jobset.yaml").read_text())
    spec = jobset["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": spec}
    upgraded.shell("kubectl -n tenant create --dry-run=server -f -", pod)
    claim = upgraded.shell("kubectl get pvc -o jsonpath={.items[0].metadata.name}")
    volume = {"name": "agent", "persistentVolumeClaim": {"claimName": claim, "readOnly": True}}
    assert volume in spec["volumes"]


@pytest.mark.parametrize(
    ("repair", "kind", "spec", "status", "outcome"),
    [
        (
            "reboot_node",
            "rebootnode",
            {"force": False},
            {"conditions": [{"type": "NodeReady", "status": "True"}]},
            "accepted",
        ),
        (
            "reset_gpu",
            "gpureset",
            {"selector": {"uuids": ["GPU-1"]}},
            {"phase": "Failed", "completionTime": "2030-01-01T00:00:00Z"},
            "refused",
        ),
    ],
)
async def test_an_idle_node_is_handed_to_nvsentinel(
    upgraded: ApiServer,
    tmp_path: Path,
    repair: str,
    kind: str,
    spec: Any,
    status: Any,
    outcome: str,
) -> None:
    node = kind
    upgraded.create("Node", node)
    upgraded.create(
        "Pod", node, spec={"nodeName": node, "containers": [{"name": "a", "image": "a"}]}
    )
    ledger = make_ledger(LedgerSection(path=f"{tmp_path}/ledger.db"))
    target = NodeRepairTarget(nvsentinel="k", poll_seconds=0.1)
    settings = AlertsConfig(kubernetes=(upgraded.target,), repair=target)
    repairer, kubernetes = make_senders(settings, ledger, "site")
    data = {"fence": 2, "node": node, "repair": repair, "subject": {"uuid": "GPU-1"}}
    row = OutboxRow(
        id="r",
        decision_id="r",
        incident="i",
        action="repair",
        type="node.repair.requested",
        body=json.dumps({"type": "node.repair.requested", "timestamp": "", "data": data}),
        fence=2,
        deadline_seconds=600,
        deadline=time.monotonic() + 600,
    )
    for part in (ledger, repairer, kubernetes):
        await part.open()
    try:
        await kubernetes.scheduler.quarantine(Data(fence=1, node=node, fault="gpu.nvlink"))
        sending = asyncio.create_task(repairer.send(row, 0.0))
        assert not await asyncio.to_thread(upgraded.shell, f"sleep 1; kubectl get {kind} -o name")
        script = f"""kubectl delete pod {node} --force >&2
            kubectl wait --for=create {kind}/outrider-r >&2
            kubectl patch {kind}/outrider-r --type=merge -p "$(cat)" -o jsonpath={{.spec}}"""
        asked = await asyncio.to_thread(upgraded.shell, script, {"status": status})
        assert json.loads(asked) == {"nodeName": node, **spec}
        assert (await sending).outcome == outcome
        assert (await kubernetes.scheduler.release(Data(fence=3, node=node))).status == "done"
    finally:
        for part in (ledger, repairer, kubernetes):
            await part.close()


async def test_witnesses_learn_from_kubernetes_whose_a_pod_is(
    upgraded: ApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An agent's pod gets its node's credential and no other pod does; jobs get a namespace."""
    spec = {"nodeName": "gpu-7", "containers": [{"name": "a", "image": "a"}]}
    upgraded.create("Node", "gpu-7")
    labeled = {"name": "rank", "labels": {"outrider.dev/job": "llm"}}
    upgraded.create("Pod", "", metadata=labeled, spec=spec)
    for name in ("outrider-agent", "outrider"):
        metadata = {"name": name, "namespace": "outrider"}
        upgraded.create("Pod", "", metadata=metadata, spec=spec | {"serviceAccountName": name})
    upgraded.shell(f"""cd {tmp_path}; cp {upgraded.folder}/token .
        cp {upgraded.target.ca_file} ca.crt
        token="kubectl -n outrider create token"; pod="--bound-object-kind Pod --bound-object-name"
        $token outrider-agent --audience outrider $pod outrider-agent > own
        $token outrider-agent $pod outrider-agent > audience
        $token outrider --audience outrider $pod outrider > account
        $token outrider-agent --audience outrider > "names no node" """)
    monkeypatch.setattr(pod_api, "ACCOUNT", tmp_path)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(upgraded.port))
    make_secrets(tmp_path, ["another"])
    (tmp_path / "site.toml").write_text(
        watch_settings(tmp_path, free_members(1), own_credentials=True)
        + """enroll_account = "outrider/outrider-agent"
        teams = [{name = "all", namespaces = ["default"]}]
        [[alerts.kubernetes]]
        name = "k"
        [[fleet.nodes]]
        node = "gpu-7"
        """
    )
    config = read_config(tmp_path / "site.toml")
    witness = Witness(config, "w1")
    ready = asyncio.Event()
    async with asyncio.timeout(180), asyncio.TaskGroup() as group:
        running = group.create_task(witness.run(ready.set))
        await ready.wait()
        for wrong in ("audience", "account", "names no node"):
            with pytest.raises(InputError, match=wrong):
                await asyncio.to_thread(enroll, config, tmp_path / wrong)
        await asyncio.to_thread(enroll, config, tmp_path / "own")
        token = config.get(SecuritySection).agent_credential("gpu-7").token
        assert witness.node_keys.node_of(token) == "gpu-7"
        uid = upgraded.shell("kubectl get pod rank -o jsonpath={.metadata.uid}").strip()
        lookup = PodJobLookup("gpu-7", token, config.get(WitnessSection).members)
        while not lookup.update([uid, "gone"]):
            await asyncio.sleep(0.05)
        assert lookup.jobs == {uid: PodJob(name="llm", namespace="default"), "gone": PodJob()}
        await asyncio.to_thread(Client(config).post, "/v1/revoke", {"node": "gpu-7"})
        while witness.node_keys.node_of(token) or not witness.routes.namespaces:
            await asyncio.sleep(0.05)
        with pytest.raises(InputError, match="revoked"):
            await asyncio.to_thread(enroll, config, tmp_path / "own")
        assert witness.routes.namespaces["llm"] == {"default"}
        running.cancel()
    enroll(config, tmp_path / "own")  # without a witness, the agent starts with what it has


@pytest.fixture(scope="module")
def controllers(upgraded: ApiServer) -> Iterator[ApiServer]:
    common = [f"--kubeconfig={upgraded.folder}/config", "--leader-elect=false", "--secure-port=0"]
    commands = (["kube-controller-manager", "--controllers=job"], ["kube-scheduler"])
    with (upgraded.folder / "controllers.log").open("wb") as log:
        running = [subprocess.Popen([*command, *common], stderr=log) for command in commands]
    yield upgraded
    for process in running:
        process.kill()
        process.wait()


class RunningJob:
    """An indexed Job with one pod on each node, and the kubelets of those nodes."""

    def __init__(self, cluster: ApiServer, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.lost: set[str] = set()
        (token := cluster.folder / "admin").write_text("admin")
        token.chmod(0o600)
        self.api = KubeApi(msgspec.structs.replace(cluster.target, token_file=str(token)))

    async def submit(self, nodes: int, pods: int, **spec: Any) -> None:
        room = {"pods": "1"}
        for number in range(nodes):
            metadata = {"name": f"{self.name}-{number}", "labels": {"for": self.name}}
            status = {"capacity": room, "allocatable": room}
            await self.api.create("/api/v1/nodes", {"metadata": metadata, "status": status})
        template = {
            "metadata": {"labels": {"outrider.dev/job": self.name}},
            "spec": {
                "restartPolicy": "Never",
                "nodeSelector": {"for": self.name},
                "containers": [{"name": "a", "image": "a"}],
            },
        }
        spec |= {"completionMode": "Indexed", "completions": pods, "parallelism": pods}
        body = {"metadata": {"name": self.name}, "spec": spec | {"template": template}}
        await self.api.create("/apis/batch/v1/namespaces/default/jobs", body)
        while len(await self.nodes()) < pods:
            await asyncio.sleep(0.1)

    async def pods(self) -> list[Any]:
        selector = f"outrider.dev/job={self.name}"
        return (await self.api.list("/api/v1/namespaces/default/pods", labelSelector=selector))[0]

    async def nodes(self) -> list[str]:
        running = (pod for pod in await self.pods() if pod["status"]["phase"] == "Running")
        return sorted(pod["spec"]["nodeName"] for pod in running)

    async def status(self) -> Any:
        return (await self.api.get(f"/apis/batch/v1/namespaces/default/jobs/{self.name}"))["status"]

    async def kubelets(self) -> None:
        """Start pods, and end those that are deleted: first the phase, then the object."""
        while True:
            for pod in await self.pods():
                meta = pod["metadata"]
                path = f"/api/v1/namespaces/default/pods/{meta['name']}"
                if pod["spec"].get("nodeName") in (None, *self.lost):
                    continue
                with contextlib.suppress(SchedulerError):
                    if "deletionTimestamp" in meta:
                        await self.api.patch_status(path, {"status": {"phase": "Failed"}})
                        await self.api.delete(path, meta["uid"], 0)
                    elif pod["status"]["phase"] == "Pending":
                        await self.api.patch_status(path, {"status": {"phase": "Running"}})
            await asyncio.sleep(0.1)

    async def lose_a_node(self, start_seconds: float = 240, fence: int = 5, **more: Any) -> Any:
        """Lose a node, and order a restart with the chart's rights."""
        slots = await self.nodes()
        if not more.get("placement", Placement()).suspects:
            self.lost.add(slots[1])
        target = msgspec.structs.replace(self.cluster.target, start_seconds=start_seconds)
        scheduler = KubernetesScheduler(target)
        order = Data(
            **more,
            fence=fence,
            incident="i",
            fault="node.lost",
            job=self.name,
            attempt=1,
            slots=(slots[0], None, *slots[2:]),
            replace=(Replace(slot=1, from_=slots[1], to=None),),
        )
        await scheduler.open()
        try:
            return await scheduler.restart(order)
        finally:
            await scheduler.close()


@pytest.fixture
async def job(controllers: ApiServer, tmp_path: Path):
    made = RunningJob(controllers, f"job-{abs(hash(tmp_path)) % 10**6}")
    await made.api.open()
    kubelets = asyncio.create_task(made.kubelets())
    yield made
    kubelets.cancel()
    await made.api.close()


IGNORE = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}
DEADLINE = {"backoffLimit": 0, "activeDeadlineSeconds": 3600}
FAIL = {"action": "FailJob", "onExitCodes": {"operator": "NotIn", "values": [0]}}


@pytest.mark.parametrize(
    ("command", "state"),
    [
        ("kubectl delete job {}", "cancelled"),
        ("""kubectl patch job {} -p '{{"spec": {{"suspend": true}}}}'""", "suspended"),
    ],
)
async def test_a_job_whose_pods_no_deliverer_has_seen_is_found_by_its_events(job, command, state):
    await job.submit(1, 1)
    uid = (await job.pods())[0]["metadata"]["ownerReferences"][0]["uid"]
    script = f"""until kubectl get events -o name | grep {job.name}[.]; do sleep 0.1; done
        {command.format(job.name)}
        kubectl delete pod -l outrider.dev/job={job.name} --force"""
    await asyncio.to_thread(job.cluster.shell, script)
    scheduler = KubernetesScheduler(job.cluster.target)
    await scheduler.open()
    try:
        assert (await scheduler.job("another-name", uid)).state == state
    finally:
        await scheduler.close()


async def test_a_quarantine_replaces_the_pod_that_a_lost_node_has_not_started(job: RunningJob):
    await job.submit(3, 2, backoffLimit=0)
    running = {pod["metadata"]["uid"] for pod in await job.pods()}
    (lost,) = {f"{job.name}-{number}" for number in range(3)}.difference(await job.nodes())
    job.lost.add(lost)
    path = f"/apis/batch/v1/namespaces/default/jobs/{job.name}"
    await job.api.patch(path, {"spec": {"completions": 3, "parallelism": 3}})
    while lost not in [pod["spec"].get("nodeName") for pod in await job.pods()]:
        await asyncio.sleep(0.1)
    scheduler = KubernetesScheduler(job.cluster.target)
    await scheduler.open()
    try:
        order = {"incident": "i", "fault": "node.lost", "node": lost}
        await scheduler.quarantine(Data(fence=5, unstarted=(f"other/{job.name}",), **order))
        waiting = await scheduler.bound_jobs(lost)
        assert waiting == {f"default/{job.name}": False}
        await scheduler.quarantine(Data(fence=6, unstarted=tuple(waiting), **order))
        assert await scheduler.bound_jobs(lost) == {}
    finally:
        await scheduler.close()
    while len(pods := await job.pods()) < 3:
        await asyncio.sleep(0.1)
    assert lost not in [pod["spec"].get("nodeName") for pod in pods]
    assert running < {pod["metadata"]["uid"] for pod in pods}
    assert not (await job.status()).get("failed")


@pytest.mark.parametrize(
    ("pods", "spec"),
    [
        (8, {"backoffLimit": 0, "podFailurePolicy": {"rules": [IGNORE]}}),
        (8, {}),
        (2, DEADLINE | {"podFailurePolicy": {"rules": [IGNORE]}}),
        (2, DEADLINE | {"podFailurePolicy": {"rules": [FAIL, IGNORE]}}),
    ],
    ids=["as the example", "default settings", "evicted", "exit codes first"],
)
async def test_a_job_runs_again_after_a_lost_node(job: RunningJob, pods: int, spec: Any) -> None:
    await job.submit(pods + 1, pods, **spec)
    before = {pod["metadata"]["uid"] for pod in await job.pods()}
    assert (await job.lose_a_node()).status == "done"
    nodes = await job.nodes()
    assert len(nodes) == pods and job.lost.isdisjoint(nodes)
    assert before.isdisjoint(pod["metadata"]["uid"] for pod in await job.pods())
    assert not (await job.status()).get("failed")


async def test_a_job_that_finds_no_node_is_reported_in_the_schedulers_words(
    job: RunningJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_start = JobPods.check_start

    async def watch_once_all_pods_are_decided(*arguments):
        while not (await job.nodes() and "Unschedulable" in str(await job.pods())):
            await asyncio.sleep(0.1)
        return await check_start(*arguments)

    monkeypatch.setattr(JobPods, "check_start", watch_once_all_pods_are_decided)
    await job.submit(2, 2)
    with pytest.raises(SchedulerError, match=r"Unschedulable: 0/\d+ nodes are available") as caught:
        await job.lose_a_node(start_seconds=0.1)
    assert (caught.value.code, caught.value.again) == ("no_spare", False)


async def test_a_job_whose_new_pod_exceeds_a_quota_is_not_shown_as_starting(job: RunningJob):
    await job.submit(3, 2)
    quotas = "/api/v1/namespaces/default/resourcequotas"
    full = {"pods": "0"}
    await job.api.create(quotas, {"metadata": {"name": "team"}, "spec": {"hard": full}})
    scheduler = KubernetesScheduler(job.cluster.target)
    await scheduler.open()
    try:
        await job.api.patch_status(f"{quotas}/team", {"status": {"hard": full, "used": full}})
        path = f"/apis/batch/v1/namespaces/default/jobs/{job.name}"
        await job.api.patch(path, {"spec": {"completions": 3, "parallelism": 3}})
        while (found := await scheduler.job(job.name, "")).state == "starting":
            await asyncio.sleep(0.1)
        assert (found.state, found.is_blocked) == ("partial", True)
        assert "quota: team" in found.reason
        prefix = {"name": job.name.rpartition("-")[0], "namespace": "default", "uid": "other"}
        other = Owner("batch", "v1", "Job", path, {"metadata": prefix})
        assert await scheduler._job_pods.why_not_created(other, []) == ""
    finally:
        await scheduler.close()
        uid = (await job.api.get(f"{quotas}/team"))["metadata"]["uid"]
        await job.api.delete(f"{quotas}/team", uid, 0)


@pytest.mark.parametrize(
    "spec",
    [{"backoffLimit": 0}, {"backoffLimitPerIndex": 0, "podFailurePolicy": {"rules": [FAIL]}}],
)
async def test_launchers_keep_their_pods_and_the_job_counts_no_failure(job: RunningJob, spec):
    await job.submit(6, 3, **spec)
    for fence in (5, 6, 7):
        before = {pod["metadata"]["uid"] for pod in await job.pods()}
        done = await job.lose_a_node(fence=fence, placement=Placement(has_launchers=True))
        assert done.status == "done" and job.lost.isdisjoint(await job.nodes())
        assert len(before & {pod["metadata"]["uid"] for pod in await job.pods()}) == 2
    assert not (await job.status()).get("failed")


@pytest.mark.parametrize(("nodes", "stays"), [(3, False), (2, True)])
async def test_a_suspect_is_left_for_a_free_node_without_a_cordon(job: RunningJob, nodes, stays):
    await job.submit(nodes, 2)
    suspect = (await job.nodes())[1]
    path = f"/api/v1/nodes/{suspect}"
    await job.lose_a_node(placement=Placement(has_launchers=True, suspects=(suspect,)))
    assert (suspect in await job.nodes()) == stays
    node = await job.api.get(path)
    assert not node["spec"].get("taints") and "conditions" not in node["status"]


class ModelledJob:
    """What the next test needs of a `RunningJob`, on the model of generated weeks."""

    name = "job"

    def __init__(self) -> None:
        self.model = KubernetesModel(machines("job-0", "job-1", "job-2"), lambda line: None)
        self.api = self.model.api()

    async def submit(self, nodes: int, pods: int, **spec: Any) -> None:
        self.model.submit(sleeping_job(self.name))

    async def kubelets(self) -> None:
        while True:
            self.model.advance(time.monotonic())
            await asyncio.sleep(0.05)

    pods = RunningJob.pods
    nodes = RunningJob.nodes


@pytest.mark.parametrize("is_model", [False, True], ids=["real", "model"])
async def test_the_model_of_generated_weeks_goes_through_the_same_states(
    job: Any, is_model: bool
) -> None:
    if is_model:
        job = ModelledJob()
        kubelets = asyncio.create_task(job.kubelets())
    target = KubernetesTarget(name="k", url="http://unused", start_seconds=240)
    scheduler = KubernetesScheduler(target, job.api)
    path = f"/apis/batch/v1/namespaces/default/jobs/{job.name}"
    await job.submit(3, 2, podFailurePolicy={"rules": [IGNORE]})
    launch = (await job.api.get(path))["metadata"]["uid"]

    async def becomes(state: str, pods: int) -> list[str]:
        while (await scheduler.job(job.name, launch)).state != state or len(
            nodes := await job.nodes()
        ) != pods:
            await asyncio.sleep(0.1)
        return nodes

    async def cordon(node: str, is_on: bool) -> None:
        await job.api.patch(f"/api/v1/nodes/{node}", {"spec": {"unschedulable": is_on}})

    first, second = await becomes("running", 2)
    (third,) = {f"{job.name}-{number}" for number in range(3)} - {first, second}
    move = Replace(slot=1, from_=second, to=None)
    order = Data(fence=5, job=job.name, attempt=1, launch=launch, slots=(first, None))
    assert (
        await scheduler.restart(msgspec.structs.replace(order, replace=(move,)))
    ).status == "done"
    assert set(await becomes("running", 2)) == {first, third}
    assert (await scheduler.node(second)).ours
    assert (await scheduler.restart(msgspec.structs.replace(order, fence=4))).status == "old_fence"

    await job.api.patch(path, {"spec": {"suspend": True}})
    await becomes("suspended", 0)
    await cordon(third, True)
    await job.api.patch(path, {"spec": {"suspend": False}})
    assert await becomes("partial", 1) == [first]
    await scheduler.release(Data(fence=6, node=second))
    assert set(await becomes("running", 2)) == {first, second}
    if is_model:
        kubelets.cancel()


async def test_a_kind_of_job_that_is_not_supported_is_refused_by_name(job: RunningJob) -> None:
    owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "s", "uid": "u"}
    for number in range(2):
        metadata = {
            "name": f"{job.name}-{number}",
            "labels": {"outrider.dev/job": job.name},
            "ownerReferences": [owner | {"controller": True}],
        }
        spec = {"nodeName": f"n{number}", "containers": [{"name": "a", "image": "a"}]}
        await job.api.create(
            "/api/v1/namespaces/default/pods", {"metadata": metadata, "spec": spec}
        )
    while len(await job.nodes()) < 2:
        await asyncio.sleep(0.1)
    with pytest.raises(SchedulerError, match="StatefulSet are not supported") as caught:
        await job.lose_a_node()
    assert not caught.value.again


async def test_running_services_follow_the_nodes(cluster: ApiServer, tmp_path: Path) -> None:
    """`outrider in-cluster up` in real processes, with the chart's rights."""

    def join(name: str) -> None:
        cluster.create("Node", name, metadata={"name": name, "labels": {"pool": "scaled"}})

    async def until_watched(count: int) -> dict[str, Any]:
        while True:
            assert process.poll() is None
            with contextlib.suppress(OutriderError):
                status = await asyncio.to_thread(client.get, "/v1/status")
                if status["nodes"] == count and status["leader"] and status["term"]:
                    return status
            await asyncio.sleep(0.2)

    shutil.copy(cluster.folder / "token", tmp_path / "token")
    shutil.copy(cluster.folder / "apiserver.crt", tmp_path / "ca.crt")
    make_secrets(tmp_path)
    base = tmp_path / "base.toml"
    base.write_text(watch_settings(tmp_path, free_members(1), "lease_seconds = 60.0"))
    client = Client(read_config(base))
    join("scaled-1")
    pod = f"""import pathlib; from outrider.base.system import pod_api
from outrider.cli.topology.in_cluster import in_cluster
pod_api.ACCOUNT = pathlib.Path({str(tmp_path)!r}); in_cluster()"""
    options = f"--config={base} --out={tmp_path}/out.toml --selector=pool=scaled up"
    api = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(cluster.port)}
    process = subprocess.Popen([sys.executable, "-c", pod, *options.split()], env=os.environ | api)
    try:
        first = await until_watched(1)
        join("scaled-2")
        join("scaled-3")
        await until_watched(3)
        client.post("/v1/maintenance", {"node": "scaled-3"})
        cluster.shell("""kubectl delete node scaled-1
            kubectl taint node scaled-2 ToBeDeletedByClusterAutoscaler=1:NoSchedule""")
        assert (await until_watched(1))["term"] == first["term"]
    finally:
        process.terminate()
        process.wait()
        cluster.shell("kubectl delete node -l pool=scaled")
