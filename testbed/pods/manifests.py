"""The chart's values, and the objects that a site adds: a volume, a secret and the job."""

import importlib.util
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from drills.harness.training.site import JOB, WITNESSES
from outrider.base.json_types import JsonObject
from outrider.base.rank_environment import RUN_DIR
from outrider.launcher.launch_plan import PORT
from testbed.pods.images import image_name
from testbed.pods.site import GPU_LABEL, PodSite

#: The namespaces of the chart and of the job.
RELEASE: Final = "outrider"
TRAINING: Final = "training"
WITNESS_USER: Final = 10001
_JOB_LABEL: Final = {"outrider.dev/job": JOB}
#: How long each pod of the other team runs, seconds.
_OTHER_POD_SECONDS: Final = 20
#: As in `deploy/kubernetes/jobset.yaml`; a test compares the two.
FAILURE_POLICY: Final = {
    "backoffLimit": 20,
    "backoffLimitPerIndex": 20,
    "podFailurePolicy": {
        "rules": [
            {
                "action": "Ignore",
                "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}],
            },
            {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [75, 143]}},
            {"action": "FailJob", "onExitCodes": {"operator": "NotIn", "values": [137, 255]}},
        ]
    },
}


def chart_values(site: PodSite) -> JsonObject:
    """Return the values: the campaign's rules, and the collectors whose devices are emulated."""
    collectors = (
        "[agent]\ncopies_partners = 2\n"
        "collect = false\ncollectors = { kmsg = true, processes = true, storage = true }\n"
        '[collectors]\njournalctl = ""\nstorage_interval_seconds = 1.0\n'
    )
    rules = site.rules(
        power="/var/lib/outrider/power",
        secret="/etc/outrider-own/drill/webhook",  # noqa: S106 - a path
        restarts=False,
    )
    return {
        "site": {"name": "campaign", "mode": "act"},
        "images": {"agent": image_name("agent"), "witness": image_name("witness")},
        "witness": {"nodeSelector": {GPU_LABEL: "false"}},
        "agent": {"copiesGiB": 1, "mounts": [str(site.snapshots())]},
        "jobs": {"namespaces": [TRAINING]},
        "ownSecrets": ["drill"],
        "config": collectors + rules,
    }


def site_objects(site: PodSite) -> list[JsonObject]:
    """Return what must exist before the chart is installed."""
    volume = {
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "hostPath": {"path": str(site.witness_volume())},
    }
    # The campaign and Prometheus find the witnesses where they are without Kubernetes.
    witnesses = {
        "selector": {"app.kubernetes.io/component": "witness"},
        "externalIPs": [site.network.hub_address()],
        "publishNotReadyAddresses": True,
        "ports": [
            {"name": name, "port": site.ports[f"http-{name}"], "targetPort": port}
            for port, name in enumerate(WITNESSES, 9481)
        ],
    }
    # As JobSet makes it.
    ranks = {"clusterIP": "None", "selector": _JOB_LABEL, "publishNotReadyAddresses": True}
    secret = {"webhook": site.secret("webhook").read_text()}
    return [
        _object("Namespace", RELEASE),
        _object("Namespace", TRAINING),
        _object("PriorityClass", TRAINING, value=1000) | {"apiVersion": "scheduling.k8s.io/v1"},
        _object("PersistentVolume", "witness", spec=volume),
        _object("Secret", "drill", RELEASE, stringData=secret),
        _object("Service", "drill", RELEASE, spec=witnesses),
        _object("Service", JOB, TRAINING, spec=ranks),
    ]


def job_endpoint() -> str:
    """Return the name and port of the first pod. The name resolves only after its start."""
    return f"{JOB}-0.{JOB}:{PORT}"


def job_object(site: PodSite, command: Sequence[str], environment: Mapping[str, str]) -> JsonObject:
    """Return the Job: the pods and the failure policy of `deploy/kubernetes/jobset.yaml`.

    It has no spares, so Kubernetes has to replace a lost node. The pods run Outrider
    from the agent's image, and torch from this machine.
    """
    torch = importlib.util.find_spec("torch")
    assert torch is not None and torch.origin is not None
    packages = str(Path(torch.origin).parents[1])
    own = f"/opt/agent/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
    rank_map = f"outrider-ranks-{JOB}"
    values = {
        **environment,
        "PYTHONPATH": f"{own}:/opt/torch",
        "OUTRIDER_AGENT": f"{RUN_DIR}/$(NODE_NAME)/agent.sock",
    }
    fields = {
        "NODE_NAME": "spec.nodeName",
        "OUTRIDER_LAUNCH": "metadata.labels['batch.kubernetes.io/controller-uid']",
    }
    variables: list[JsonObject] = [
        {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}
        for name, path in fields.items()
    ]
    variables += [
        {
            "name": key,
            "valueFrom": {"configMapKeyRef": {"name": rank_map, "key": key, "optional": True}},
        }
        for key in ("OUTRIDER_ATTEMPT", "OUTRIDER_FENCE")
    ]
    variables += [{"name": name, "value": value} for name, value in values.items()]
    log = f'{shlex.quote(str(site.folder / "logs"))}/launcher-"$NODE_NAME".log'
    container = {
        "name": "train",
        "image": image_name("agent"),
        "command": ["sh", "-c", f"exec {shlex.join(command)} >> {log} 2>&1"],
        "env": variables,
        "volumeMounts": [
            {"name": "agent", "mountPath": RUN_DIR, "readOnly": True},
            {"name": "torch", "mountPath": "/opt/torch", "readOnly": True},
            {"name": "site", "mountPath": str(site.folder)},
        ],
    }
    # One pod a node, as a request for all of a node's GPUs has it.
    apart = {"labelSelector": {"matchLabels": _JOB_LABEL}, "topologyKey": "kubernetes.io/hostname"}
    folders = {"agent": RUN_DIR, "torch": packages, "site": str(site.folder)}
    pod = {
        "restartPolicy": "Never",
        "subdomain": JOB,
        "priorityClassName": TRAINING,
        "nodeSelector": {GPU_LABEL: "true"},
        "affinity": {
            "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}
        },
        "containers": [container],
        "volumes": [{"name": name, "hostPath": {"path": path}} for name, path in folders.items()],
    }
    spec = {
        "parallelism": site.world,
        "completions": site.world,
        "completionMode": "Indexed",
        **FAILURE_POLICY,
        "template": {"metadata": {"labels": _JOB_LABEL}, "spec": pod},
    }
    return _object("Job", JOB, TRAINING, spec=spec) | {"apiVersion": "batch/v1"}


def on_whole_nodes(job: JsonObject) -> JsonObject:
    """Let each pod of a Job take a port of its node, which stands for all of its GPUs."""
    container = job["spec"]["template"]["spec"]["containers"][0]
    container["ports"] = [{"containerPort": 9, "hostPort": 9}]
    return job


def other_job(site: PodSite) -> JsonObject:
    """Return another team's Job, whose short pods of a lower priority take every free node."""
    command = ["sleep", str(_OTHER_POD_SECONDS)]
    pod = {
        "restartPolicy": "Never",
        "nodeSelector": {GPU_LABEL: "true"},
        "terminationGracePeriodSeconds": 5,
        "containers": [{"name": "other", "image": image_name("agent"), "command": command}],
    }
    spec = {
        "parallelism": len(site.nodes),
        "completions": 10_000,
        "completionMode": "Indexed",
        "backoffLimitPerIndex": 0,
        "template": {"spec": pod},
    }
    return _object("Job", "other", "default", spec=spec) | {"apiVersion": "batch/v1"}


def _object(kind: str, name: str, namespace: str = "", **more: object) -> JsonObject:
    metadata = {"name": name} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": "v1", "kind": kind, "metadata": metadata, **more}
