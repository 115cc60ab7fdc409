"""Objects in Kubernetes that belong to a job: its chain of owners, and its rank map.

Outrider marks the objects that it changes with annotations.

The rank map is the ConfigMap `outrider-ranks-<job>`, written before an attempt is ended. Pods of
the next attempt take their environment from it (`configMapKeyRef`, optional) and mount
`ranks.json` (`deploy/kubernetes/jobset.yaml`). A pod's rank is its completion index, which its
controller keeps. The nodes in the map are those that Outrider expects: Kubernetes places the
pods. The job owns the ConfigMap, so that both are deleted together.
"""

import re
from dataclasses import dataclass, field
from typing import Final

import msgspec

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kube_api import Conflict, KubeApi, Missing
from alerts.schedulers.ranks import make_map, safe_name
from alerts.webhook_schema import Data
from detectors.core.leader.scheduler_view import JobObject
from outrider.base.json_types import JsonObject

FENCE: Final = "outrider.dev/fence"
INCIDENT: Final = "outrider.dev/incident"
REASON: Final = "outrider.dev/reason"
#: The newest attempt that was ended.
ATTEMPT: Final = "outrider.dev/attempt"
#: Longest chain of owners. Pod -> Job -> JobSet -> TrainJob -> Workload is four.
OWNERS_MAX: Final = 5
#: Longest name of an object: a DNS subdomain (RFC 1123).
NAME_MAX: Final = 253
MAP_PREFIX: Final = "outrider-ranks-"
JOB: Final = ("batch", "Job")
CRON_JOB: Final = ("batch", "CronJob")
JOBSET: Final = ("jobset.x-k8s.io", "JobSet")
TRAIN_JOB: Final = ("trainer.kubeflow.org", "TrainJob")
PYTORCH_JOB: Final = ("kubeflow.org", "PyTorchJob")
VOLCANO_JOB: Final = ("batch.volcano.sh", "Job")
#: Group and kind of the jobs that are supported.
KINDS: Final = (JOB, JOBSET, TRAIN_JOB, PYTORCH_JOB, VOLCANO_JOB)


def read_number(annotations: dict[str, str], key: str, default: int) -> int:
    """Return a number that Outrider wrote as an annotation.

    Raises:
        SchedulerError: it was replaced by other text.
    """
    text = str(annotations.get(key, default))
    if not re.fullmatch(r"-?[0-9]{1,18}", text):
        reason = f"the annotation {key} is not a number: {text[:40]!r}"
        raise SchedulerError(reason, "strange_answer", again=True)
    return int(text)


@dataclass(frozen=True, slots=True)
class Owner:
    """An object in a chain of owners."""

    group: str
    version: str
    kind: str
    path: str
    body: JsonObject = field(repr=False)

    @classmethod
    def in_folder(cls, folder: str, kind: str, item: JsonObject) -> Owner:
        """Return an object of the collection `/apis/GROUP/VERSION/..`."""
        group, version = folder.split("/")[2:4]
        return cls(group, version, kind, f"{folder}/{item['metadata']['name']}", item)

    @property
    def name(self) -> str:
        return str(self.body["metadata"]["name"])

    @property
    def namespace(self) -> str:
        return str(self.body["metadata"]["namespace"])

    @property
    def uid(self) -> str:
        return str(self.body["metadata"]["uid"])

    @property
    def annotations(self) -> dict[str, str]:
        return dict(self.body["metadata"].get("annotations") or {})

    @property
    def group_kind(self) -> tuple[str, str]:
        return self.group, self.kind

    @property
    def api_version(self) -> str:
        return f"{self.group}/{self.version}" if self.group else self.version

    def job_object(self) -> JobObject:
        """Return what it takes to read this object again."""
        return JobObject(self.api_version, self.kind, self.namespace, self.name, self.uid)

    def reference(self) -> JsonObject:
        """Return an owner reference to this object."""
        return {
            "apiVersion": self.api_version,
            "kind": self.kind,
            "name": self.name,
            "uid": self.uid,
            "controller": True,
        }


def controller_of(item: JsonObject) -> JsonObject | None:
    """Return the reference to an object's owner. A CronJob only submits jobs, and is none."""
    for reference in item["metadata"].get("ownerReferences") or ():
        if reference.get("controller"):
            group = reference["apiVersion"].rpartition("/")[0]
            return None if (group, reference["kind"]) == CRON_JOB else reference
    return None


class Owners:
    """Follows owner references, with paths from API discovery."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        #: API group and version -> kind -> its plural name in paths.
        self._plurals: dict[str, dict[str, str]] = {}
        #: API group -> the version that the server prefers.
        self._preferred: dict[str, str] = {}

    async def chain(self, item: JsonObject) -> list[Owner]:
        """Return the owners of `item`, nearest first; empty if there are none any more."""
        return await self.chain_from(item["metadata"]["namespace"], controller_of(item))

    async def chain_from(self, namespace: str, reference: JsonObject | None) -> list[Owner]:
        """Return the object that a reference names, and then its owners."""
        owners: list[Owner] = []
        while reference and len(owners) < OWNERS_MAX:
            if (owner := await self._read_owner(namespace, reference)) is None:
                break  # the topmost owner that still exists carries the annotations
            owners.append(owner)
            reference = controller_of(owner.body)
        return owners

    async def topmost(self, namespace: str, reference: JsonObject) -> JsonObject:
        """Return the last reference of a chain. The object that it names need not be readable."""
        for _ in range(OWNERS_MAX):
            try:
                owner = await self._read_owner(namespace, reference)
            except SchedulerError as error:
                if error.code in ("unreachable", "busy"):
                    raise
                break
            if owner is None or (above := controller_of(owner.body)) is None:
                break
            reference = above
        return reference

    async def _read_owner(self, namespace: str, reference: JsonObject) -> Owner | None:
        """Return the object that a reference names; None: it was deleted."""
        api_version = reference["apiVersion"]
        group, _, version = api_version.rpartition("/")
        base = f"/apis/{api_version}" if group else f"/api/{version}"
        plural = await self._plural(api_version, reference["kind"])
        path = f"{base}/namespaces/{namespace}/{plural}/{reference['name']}"
        try:
            item = await self._api.get(path)
        except Missing:
            return None
        except SchedulerError as error:
            if error.code != "unauthorised" or (group, reference["kind"]) in KINDS:
                raise
            reason = (
                f"jobs of the kind {reference['kind']} are not supported, and Outrider may not"
                f" read them (see the chart's `jobs.otherKinds`): {error.reason}"
            )
            raise SchedulerError(reason, "not_supported", again=False) from None
        is_later = item["metadata"]["uid"] != reference.get("uid")
        return None if is_later else Owner(group, version, reference["kind"], path, item)

    async def read(self, found: JobObject) -> Owner | None:
        """Return the topmost owner of an object that was found before; None: that was deleted."""
        reference = {"apiVersion": found.api_version, "kind": found.kind, "name": found.name}
        chain = await self.chain_from(found.namespace, reference | {"uid": found.uid})
        return chain[-1] if chain else None

    async def preferred(self, group: str) -> str | None:
        """Return `group/version` as the server prefers it; None if it does not serve the group."""
        if group not in self._preferred:
            try:
                found = await self._api.get(f"/apis/{group}")
                self._preferred[group] = found["preferredVersion"]["groupVersion"]
            except Missing:
                return None  # not cached: the group may be installed later
            except KeyError, TypeError:
                reason = f"/apis/{group} names no version"
                raise SchedulerError(reason, "strange_answer", again=True) from None
        return self._preferred[group]

    async def _plural(self, api_version: str, kind: str) -> str:
        """Return the name of a kind in paths."""
        if api_version not in self._plurals:
            base = "/apis/" if "/" in api_version else "/api/"
            found = await self._api.get(base + api_version)
            resources = found.get("resources") or ()
            self._plurals[api_version] = {
                resource["kind"]: resource["name"]
                for resource in resources
                if "/" not in resource["name"]
            }
        plural = self._plurals[api_version].get(kind)
        if plural is None:
            reason = f"the API server does not serve {kind} in {api_version}"
            raise SchedulerError(reason, "not_supported", again=False)
        return plural


def map_name(job: str) -> str:
    """Return the name of a job's ConfigMap, with a hash if the job's name is not allowed."""
    label = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"
    subdomain = rf"{label}(\.{label})*"
    return MAP_PREFIX + safe_name(job, subdomain, r"[^a-z0-9]+", NAME_MAX - len(MAP_PREFIX))


def map_data(job: str, attempt: int, fence: int, order: Data) -> dict[str, str]:
    """Return the ConfigMap's data for the next `attempt`: variables, and the map if it is known."""
    data = {"OUTRIDER_JOB": job, "OUTRIDER_ATTEMPT": str(attempt), "OUTRIDER_FENCE": str(fence)}
    if order.slots:
        ranks = make_map(job, attempt, fence, [node or "" for node in order.slots])
        data["WORLD_SIZE"] = str(len(order.slots))
        data["ranks.json"] = msgspec.json.encode(ranks).decode()
    return data


async def write_map(api: KubeApi, owner: Owner, job: str, data: dict[str, str]) -> None:
    """Create the ConfigMap of a job, or update the keys in `data`."""
    name = map_name(job)
    folder = f"/api/v1/namespaces/{owner.namespace}/configmaps"
    references = [owner.reference()]
    metadata = {
        "name": name,
        "namespace": owner.namespace,
        "labels": {"app.kubernetes.io/managed-by": "outrider"},
        "ownerReferences": references,
    }
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
    try:
        await api.create(folder, body)
    except Conflict:
        patch = {"metadata": {"ownerReferences": references}, "data": data}
        await api.patch(f"{folder}/{name}", patch)
