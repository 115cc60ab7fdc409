"""The files in deploy/ match the code."""

import re
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from kube_cluster import CHAINS
from kube_crds import misfit_of_custom
from kube_fake import TOKEN, Kube
from kube_openapi import misfit

from alerts.schedulers.base import SchedulerError, SchedulerEvent
from alerts.schedulers.kube_objects import map_name
from alerts.schedulers.kubernetes import KubernetesScheduler
from alerts.schedulers.node_reports import read_kubernetes
from alerts.webhook_schema import Data
from outrider.config.targets import KubernetesTarget
from outrider.incidents import Replace

yaml = pytest.importorskip("yaml", reason="comes with kubernetes-asyncio (group dev)")
ROOT = Path(__file__).parents[2]
VERBS = {"POST": "create", "PATCH": "patch", "DELETE": "delete", "WATCH": "watch"}


def right(method: str, path: str) -> tuple[str, str, str] | None:
    """Return group, resource and verb that a request needs; None for discovery, open to all."""
    found = re.fullmatch(
        r"/(?:api/v1|apis/([^/]+)/[^/]+)(?:/namespaces/[^/]+)?/([a-z]+)(?:/([^/]+))?(?:/([a-z]+))?",
        path,
    )
    if path.startswith("/apis/") and path.count("/") <= 3:
        return None
    assert found is not None, path
    group, resource, name, part = found.groups()
    verb = VERBS.get(method) or ("get" if name else "list")
    return group or "", f"{resource}/{part}" if part else resource, verb


def granted_by(file: str) -> set[tuple[str, str, str]]:
    return {
        (group, resource, verb)
        for part in yaml.safe_load_all((ROOT / file).read_text())
        for rule in part.get("rules", ())
        for group in rule["apiGroups"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
    }


async def use_all_operations(kind: str, queue: str, token: str) -> set[tuple[str, str, str]]:
    """Use every operation of the scheduler with one kind of job. Return the rights needed."""
    kube = Kube(kind, ["n1", "n2", "n9"], ["n1", "n2"], queue=queue)
    server = TestServer(kube.application())
    await server.start_server()
    target = KubernetesTarget(
        name="k", url=str(server.make_url("")), token_file=token, timeout_seconds=60.0
    )
    scheduler = KubernetesScheduler(target)
    await scheduler.open()

    def order(fence: int, attempt: int) -> Data:
        return Data(
            fence=fence,
            incident="i",
            fault="node.lost",
            job="j1",
            node="n2",
            attempt=attempt,
            slots=("n1", "n9"),
            replace=(Replace(slot=1, from_="n2", to="n9"),),
        )

    try:
        await scheduler.nodes()
        await scheduler.record(
            SchedulerEvent(id="e", reason="R", text="", is_warning=True, nodes=["n2"], jobs=())
        )
        assert [report async for report in read_kubernetes(target)] == []
        await scheduler.quarantine(order(1, 1))
        await scheduler.restart(order(2, 1))
        await scheduler.restart(order(3, 2))
        await scheduler.release(order(4, 2))
        for _ in range(2):  # a list, and then a watch
            scheduler._workloads._read_t = float("-inf")
            await scheduler.list_jobs([], ())
        if kube.kueue is not None:
            kube.evict("Preempted")
            await scheduler.job("j1", "")
            await scheduler.restart(order(5, 3))
        else:
            kube.pods.clear()
            with pytest.raises(SchedulerError, match="no pod has the label"):
                await scheduler.restart(order(5, 3))
    finally:
        await scheduler.close()
        await server.close()
    return {
        found for method, path, _ in kube.requests if (found := right(method, path)) is not None
    }


async def test_kubernetes_role_grants_exactly_the_rights_needed(
    tmp_path: Path,
) -> None:
    token = tmp_path / "token"
    token.write_text(TOKEN)
    token.chmod(0o600)
    needed: set[tuple[str, str, str]] = set()
    for kind in CHAINS:
        if kind != "Pod":
            needed |= await use_all_operations(
                kind, "gpus" if kind != "VolcanoJob" else "", str(token)
            )
            needed |= await use_all_operations(kind, "", str(token))
    owners_of_pods = {("apps", "replicasets", "get")}  # without it, they count as workloads
    assert granted_by("deploy/kubernetes/rbac.yaml") == needed | owners_of_pods


@pytest.mark.parametrize("kind", ["Job", "JobSet", "TrainJob"])
async def test_a_job_is_restarted_without_the_right_to_events(start_kube, kind):
    kube, _, scheduler = await start_kube(kind)
    assert not re.search("backoffLimitPerIndex|JOBSET_NAME", f"{kube.owners}{kube.pods}")
    serve = kube._serve

    def refuse_events(request, body):
        is_refused = request.path.endswith("/events")
        return web.json_response({}, status=403) if is_refused else serve(request, body)

    kube._serve = refuse_events
    move = (Replace(slot=1, from_="n2", to="n9"),)
    order = Data(fence=5, fault="node.lost", job="j1", node="n2", attempt=1, replace=move)
    await scheduler.quarantine(order)
    assert (await scheduler.restart(order)).status == "done"
    assert kube.placed() == ["n1", "n9", "n3"]
    assert (await scheduler.job("j1", "")).state == "running"
    kube.pods.clear()
    await scheduler.job("j1", "")
    assert any(path.endswith("/events") for _, path, _ in kube.requests)


def test_example_job_is_valid_and_uses_rank_map() -> None:
    job = yaml.safe_load((ROOT / "deploy/kubernetes/jobset.yaml").read_text())
    assert misfit_of_custom("JobSet", job) is None
    template = job["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]
    assert misfit("V1PodTemplateSpec", template) is None
    name = template["metadata"]["labels"]["outrider.dev/job"]
    assert map_name(name) in str(template["spec"])
    assert job["metadata"]["namespace"] in (ROOT / "deploy/kubernetes/rbac.yaml").read_text()


@pytest.mark.parametrize(
    "page",
    [
        "docs/how-to/connect-slurm.md",
        "docs/how-to/connect-kubernetes.md",
        "docs/reference/webhooks.md",
        "docs/explanation/safety.md",
        "docs/how-to/alerting.md",
    ],
)
def test_files_named_in_documentation_exist(page: str) -> None:
    text = (ROOT / page).read_text()
    for name in re.findall(r"`((?:deploy|tests|docs)/[\w./-]+)`", text):
        assert (ROOT / name).exists(), name
    for name in re.findall(r"`(decisions/[\w.-]+)`", text):
        assert (ROOT / "docs" / name).exists(), name


def test_example_train_job_is_valid() -> None:
    runtime, job = yaml.safe_load_all((ROOT / "deploy/kubernetes/trainjob.yaml").read_text())
    assert misfit_of_custom("TrainJob", job) is None
    assert job["spec"]["trainer"], "Trainer's torch plugin would set no PET_ variable"
    assert job["spec"]["runtimeRef"] == {
        "kind": runtime["kind"],
        "name": runtime["metadata"]["name"],
    }
    (replicated,) = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    assert misfit("V1JobTemplateSpec", replicated["template"]) is None
