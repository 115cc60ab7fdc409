"""Find the object of a job in Kubernetes, without a list of all jobs.

The API cannot select jobs by uid, or by the labels of their pods. So a job's topmost owner is noted
while it has pods, and is read by its name later. Events can be selected by their object's uid, and
outlast it. A JobSet may leave no events, but its ranks report its name. Only a job that was found
in one of these ways can count as deleted.
"""

import contextlib
import json
import math
import time
from collections.abc import Iterable, Sequence
from typing import Final

from alerts.schedulers.kube_api import KubeApi, Missing
from alerts.schedulers.kube_identity import has_launch, is_uid
from alerts.schedulers.kube_objects import JOBSET, Owner, Owners
from alerts.schedulers.kube_owners import SUSPENDABLE
from alerts.schedulers.kube_pods import JobPods
from alerts.schedulers.kube_states import SUSPENDED
from detectors.core.leader.scheduler_view import JobObject
from outrider.base.json_types import JsonObject
from outrider.model.job_keys import given_id

#: Submissions whose objects are remembered. The leader's state has those of all its jobs.
KNOWN_MAX: Final = 32768
#: A name that no object had is read again after this time, seconds.
MISSED_SECONDS: Final = 60.0


class JobFinder:
    """The objects of jobs, by the job's name and launch.

    Args:
        label: of pods, with the job's name.
    """

    def __init__(self, api: KubeApi, owners: Owners, pods: JobPods, label: str) -> None:
        self._api = api
        self._owners = owners
        self._pods = pods
        self._label = label
        self._known: dict[tuple[str, str], JobObject] = {}
        self._missed_t: dict[tuple[str, str], float] = {}

    def known(self, job: str, launch: str) -> JobObject | None:
        """Return the object that a submission had when it was last found."""
        return self._known.get((job, launch))

    def remember(self, job: str, launch: str, found: JobObject) -> None:
        """Note the object of a submission."""
        self._known[job, launch] = found
        if len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]

    async def locate(self, namespace: str, job: str, launch: str, jobset: str) -> JobObject | None:
        """Return the object of a submission, even if it was deleted before this first look.

        Args:
            jobset: the name of the JobSet whose uid is `launch`; empty: there is none.
        """
        await self.find([namespace], job, launch)
        is_left_to_name = jobset and is_uid(launch) and self.known(job, launch) is None
        if is_left_to_name and (served := await self._owners.preferred(JOBSET[0])):
            found = JobObject(served, JOBSET[1], namespace, jobset, given_id(launch))
            self.remember(job, launch, found)
        return self.known(job, launch)

    async def find(
        self, namespaces: Sequence[str], job: str, launch: str
    ) -> tuple[Owner, list[JsonObject]] | None:
        """Return the topmost owner of a submission and its pods; None: none was found."""
        if is_uid(launch) and (known := self.known(job, launch)):
            namespaces = [known.namespace]  # pods elsewhere can only have copied the uid
        for namespace in namespaces:
            pods = await self._pods.list_all(namespace, job)
            if is_uid(launch):
                pods = [pod for pod in pods if has_launch(pod, launch)]
            if pods and (chain := await self._owners.chain(pods[0])):
                self.remember(job, launch, chain[-1].job_object())
                return chain[-1], pods
            for pod in pods[:1]:  # it has outlived its owner
                self._note(job, launch, namespace, pod["metadata"].get("ownerReferences") or ())
        owners = await self.without_pods(namespaces, job, launch)
        return (owners[0], []) if owners else None

    def _note(
        self, job: str, launch: str, namespace: str, references: Iterable[JsonObject]
    ) -> None:
        """Remember the object that one of these references names by a submission's uid."""
        for found in references:
            if found.get("uid") == given_id(launch):
                place = (found["apiVersion"], found["kind"], namespace, found["name"])
                self.remember(job, launch, JobObject(*place, found["uid"]))

    async def without_pods(self, namespaces: Sequence[str], job: str, launch: str) -> list[Owner]:
        """Return the known owner of a submission, or else those that are named like its job."""
        if (known := self.known(job, launch)) is not None:
            owner = await self._owners.read(known)
            if owner is not None or is_uid(launch):  # but a name can pass to a new owner
                return [owner] if owner else []
        if time.monotonic() < self._missed_t.get((job, launch), -math.inf) + MISSED_SECONDS:
            return []
        named = [owner for name in namespaces if (owner := await self._named(name, job, launch))]
        if not named and is_uid(launch):
            named = await self._named_by_events(namespaces, job, launch)
        if len(named) == 1:
            self.remember(job, launch, named[0].job_object())
        elif not named:
            now = time.monotonic()
            recent = {key: t for key, t in self._missed_t.items() if now < t + MISSED_SECONDS}
            self._missed_t = recent | {(job, launch): now}
        return named

    async def _named(self, namespace: str, job: str, launch: str) -> Owner | None:
        """Return the topmost owner of the object with a job's name, if that is this submission."""
        for group_kind in SUSPENDABLE:
            if (folder := await self._folder(group_kind, namespace)) is None:
                continue
            with contextlib.suppress(Missing):
                item = await self._api.get(f"{folder}/{job}")
                owner = Owner.in_folder(folder, group_kind[1], item)
                if owner.uid == given_id(launch) or (
                    not is_uid(launch) and self._labels(owner, job)
                ):
                    return [owner, *await self._owners.chain(owner.body)][-1]
        return None

    async def _named_by_events(
        self, namespaces: Sequence[str], job: str, launch: str
    ) -> list[Owner]:
        """Note the object that events name by a submission's uid; return it if it still exists."""
        for namespace in namespaces:
            events = await self._pods.events(namespace, f"involvedObject.uid={given_id(launch)}")
            self._note(job, launch, namespace, (event["involvedObject"] for event in events))
            if (known := self.known(job, launch)) is not None:
                return list(filter(None, [await self._owners.read(known)]))
        return []

    def _labels(self, owner: Owner, job: str) -> bool:
        """Return whether an owner gives its pods the label of a job, at whatever depth."""
        return json.dumps({self._label: job})[1:-1] in json.dumps(owner.body.get("spec"))

    async def suspended(self, namespace: str, job: str) -> Owner | None:
        """Return the job of this name that Outrider has suspended."""
        for group_kind in SUSPENDABLE:
            if (folder := await self._folder(group_kind, namespace)) is None:
                continue
            with contextlib.suppress(Missing):  # the group has other kinds only
                for item in (await self._api.list(folder, labelSelector=f"{SUSPENDED}={job}"))[0]:
                    return Owner.in_folder(folder, group_kind[1], item)
        return None

    async def _folder(self, group_kind: tuple[str, str], namespace: str) -> str | None:
        """Return the path of a namespace's jobs of one kind; None: its group is not installed."""
        served = await self._owners.preferred(group_kind[0])
        return served and f"/apis/{served}/namespaces/{namespace}/{SUSPENDABLE[group_kind]}"
