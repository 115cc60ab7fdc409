"""Kubernetes: cordon and taint nodes, end a job's pods so that they restart elsewhere.

Works with plain Jobs, JobSet, Kubeflow Trainer (TrainJob, PyTorchJob) and Volcano; kinds are found
by API discovery. Where launchers run, only the pods of the nodes that a job leaves are replaced.
Otherwise, jobs admitted by Kueue are restarted through their Workload (`kueue.py`), and others
are suspended and resumed as a rule, which they do not count as a failure (`kube_owners.py`).

Rank and slot are the pod's completion index, which the job's controller keeps. The job's topmost
owner carries fence and attempt as annotations; they are written at the version that was read, as
a compare-and-swap. Only pods up to the newest one of the old attempt are ended, so that a repeat
after a crash leaves the next attempt's pods alone. Nodes are marked before any pod is ended;
otherwise the controller could place its replacement there again.
"""

import asyncio
import math
import re
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from alerts.schedulers.base import (
    Done,
    NodeState,
    RestartSteps,
    SchedulerError,
    SchedulerEvent,
    by_known_keys,
    job_over,
    order_job,
    order_node,
    still_needed,
    take_steps,
)
from alerts.schedulers.drain_reason import reason_text
from alerts.schedulers.kube_api import Conflict, KubeApi, Missing
from alerts.schedulers.kube_events import node_object, write_event
from alerts.schedulers.kube_identity import (
    are_of_another_launch,
    has_launch,
    is_later_job,
    is_newer,
    is_uid,
    may_be_of_user,
)
from alerts.schedulers.kube_jobs import JobFinder
from alerts.schedulers.kube_nodes import KubeNodes, is_workload
from alerts.schedulers.kube_objects import (
    ATTEMPT,
    FENCE,
    INCIDENT,
    JOB,
    VOLCANO_JOB,
    Owner,
    Owners,
    map_data,
    read_number,
    write_map,
)
from alerts.schedulers.kube_owners import can_replace_pods, way_to_restart
from alerts.schedulers.kube_pods import JobPods
from alerts.schedulers.kube_states import (
    KUEUE_QUEUE,
    SUSPENDED,
    is_aborted,
    is_initializing,
    is_live,
    is_suspended,
    pod_phase,
    scheduled_job,
    why_ended,
)
from alerts.schedulers.kube_workloads import Workloads
from alerts.schedulers.kueue import Kueue, workload_state
from alerts.schedulers.ranks import nodes_before
from alerts.webhook_schema import Data
from detectors.core.leader.scheduler_view import JobObject, ListedJob, ScheduledJob, SchedulerState
from detectors.witness.api.pod_jobs import pod_collections
from outrider.base.json_types import JsonObject
from outrider.catalogue import FAULTS
from outrider.config.targets import KubernetesTarget
from outrider.incidents import ResultDetail
from outrider.model.job_keys import given_id, id_of, name_of

#: Creation time of the newest pod of the attempt that is being ended.
UP_TO: Final = "outrider.dev/ended-up-to"
#: `ending`, then `ended` when all of these pods are deleted.
STAGE: Final = "outrider.dev/stage"
#: How many pods the attempt had that is being ended.
PODS: Final = "outrider.dev/pods"
#: Fence of the newest order that has replaced single pods, and the creation time of the newest.
REPLACED_FENCE: Final = "outrider.dev/replaced-fence"
REPLACED_UP_TO: Final = "outrider.dev/replaced-up-to"
#: Value of a label. Source: Kubernetes, "Labels and Selectors", syntax and character set.
LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?")
#: The namespaces are probed for Outrider's role at most once in this time, seconds.
ROLES_SECONDS: Final = 30.0


@dataclass(frozen=True, slots=True)
class EndingAttempt:
    """The attempt to end, the creation time of its newest pod, and the number of its pods."""

    attempt: int
    up_to: str
    pods: int


class KubernetesScheduler(KubeNodes):
    """See `alerts.schedulers.base.Scheduler`."""

    def __init__(self, target: KubernetesTarget, api: KubeApi | None = None) -> None:
        self.name = target.name
        self._target = target
        super().__init__(api or KubeApi(target), no_execute=target.no_execute)
        self._owners = Owners(self._api)
        self._kueue = Kueue(self._api, self._owners)
        self._job_pods = JobPods(self._api, self._owners, target.job_label)
        self._jobs = JobFinder(self._api, self._owners, self._job_pods, target.job_label)
        self._workloads = Workloads(
            self._api, self._owners, pod_collections(target), target.job_label
        )
        #: The namespaces in which the last probe found the role, and its time.
        self._permitted: tuple[str, ...] = ()
        self._probed_t = -math.inf
        self._probing = asyncio.Lock()

    async def open(self) -> None:
        await self._api.open()

    async def close(self) -> None:
        await self._api.close()

    async def job(self, name: str, launch: str) -> ScheduledJob | None:
        if not LABEL_VALUE.fullmatch(name):
            return None
        try:
            if self._target.read_all_namespaces and (known := self._jobs.known(name, launch)):
                job = await self._job_in(name, launch, (known.namespace,))
            else:
                job = await self._where_permitted(partial(self._job_in, name, launch))
        except SchedulerError as error:
            if error.code != "not_supported":
                raise
            job = ScheduledJob(state="unknown")
        if job is None or job.state != "unknown":
            return job
        await self._workloads.refresh()
        by_pods = self._workloads.state_of(given_id(launch))
        # With a reason, its owner was read: that has not ended, and may make new pods.
        return job if by_pods is None or (job.reason and by_pods.state == "cancelled") else by_pods

    async def list_jobs(
        self, known: Collection[str], fleet: Collection[str]
    ) -> dict[str, ListedJob]:
        await self._workloads.refresh()
        return by_known_keys(self._workloads.listed(), {key: given_id(id_of(key)) for key in known})

    async def empty(self, nodes: Collection[NodeState]) -> set[str]:
        await self._workloads.refresh(at_once=True)
        return {node.node for node in nodes} - self._workloads.busy_nodes()

    async def work_on(self, node: str) -> dict[str, bool]:
        selector = f"spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed"
        work = {}
        for path in pod_collections(self._target):
            # Version 0 is read from the server's cache, which has an index by node.
            pods, _ = await self._api.list(path, fieldSelector=selector, resourceVersion="0")
            for meta in (pod["metadata"] for pod in pods if is_workload(pod)):
                work[f"pod {meta['namespace']}/{meta['name']}"] = "deletionTimestamp" in meta
        return work

    async def record(self, event: SchedulerEvent) -> None:
        if event.text and not self._target.events:
            return
        jobs = (self._jobs.known(name_of(key), id_of(key)) for key in event.jobs)
        told = {job.uid: job for job in jobs if job}
        for about in map(node_object, event.nodes):
            await write_event(self._api, about, event)
        if event.owner_text and event.reason == "Drain":  # no incident names a pod without ranks
            with suppress(SchedulerError):
                await self._workloads.refresh()
            told |= {job.uid: job for job in self._workloads.with_gpus_on(event.nodes)}
        for_owners = replace(event, text=event.private_text or event.owner_text or event.text)
        for job in told.values():
            if job.namespace in self._target.namespaces:
                await write_event(self._api, job, for_owners)

    def _may_read(self, namespace: str) -> bool:
        is_name = LABEL_VALUE.fullmatch(namespace) is not None  # a job reports it itself
        return namespace in self._target.namespaces or (
            self._target.read_all_namespaces and is_name
        )

    async def _job_in(
        self, name: str, launch: str, namespaces: tuple[str, ...]
    ) -> ScheduledJob | None:
        known = self._jobs.known(name, launch)
        if known is not None and known.namespace not in namespaces:
            return ScheduledJob(state="unknown")
        found = await self._jobs.find(namespaces, name, launch)
        if found is None and self._jobs.known(name, launch) is not None:
            return ScheduledJob(state="cancelled")
        if found is None:
            return ScheduledJob(state="unknown") if is_uid(launch) else None
        owner, pods = found
        job = scheduled_job(owner.body, pods)
        if job.state == "starting" and (why := await self._job_pods.why_not_created(owner, pods)):
            state: SchedulerState = "partial" if any(map(is_live, pods)) else "pending"
            return ScheduledJob(state=state, reason=why, is_blocked=True)
        is_kueues = KUEUE_QUEUE in (owner.body["metadata"].get("labels") or {})
        if (
            is_kueues
            and self._target.watch_kueue
            and not (job.has_ended or job.state == "cancelled")
        ):
            with suppress(SchedulerError):  # its own state is known all the same
                workload = await self._kueue.find_by_owner([owner])
                if workload and (kueue := workload_state(workload.body)).is_stopped_on_purpose:
                    state = "pending" if kueue.active else "suspended"
                    return ScheduledJob(state=state, reason=kueue.evicted, is_evicted=True)
        return job

    async def locate(
        self, name: str, launch: str, namespace: str, jobset: str = ""
    ) -> JobObject | None:
        if not self._may_read(namespace) or not LABEL_VALUE.fullmatch(name):
            return None
        try:
            return await self._jobs.locate(namespace, name, launch, jobset)
        except SchedulerError as error:
            if error.code != "not_supported":
                raise
        await self._workloads.refresh()
        return self._workloads.tops.get(given_id(launch))

    def remember(self, name: str, launch: str, found: JobObject) -> None:
        if self._may_read(found.namespace) and not self._jobs.known(name, launch):
            self._jobs.remember(name, launch, found)

    async def _where_permitted[T](self, read: Callable[[tuple[str, ...]], Awaitable[T]]) -> T:
        """Read the jobs' namespaces. One without Outrider's role, as a deleted one, is left out."""
        namespaces = self._known_permitted() or tuple(self._target.namespaces)
        try:
            return await read(namespaces)
        except SchedulerError as error:
            if error.code != "unauthorised":
                raise
            permitted = await self._probe_roles()
            if permitted in ((), namespaces):
                raise
        return await read(permitted)

    def _known_permitted(self) -> tuple[str, ...] | None:
        """Return the result of the last probe; None: it is too old."""
        return self._permitted if time.monotonic() < self._probed_t + ROLES_SECONDS else None

    async def _probe_roles(self) -> tuple[str, ...]:
        """Return the namespaces with Outrider's role. A new probe takes one request for each."""
        async with self._probing:
            if self._known_permitted() is None:
                self._permitted = tuple(
                    [
                        name
                        for name in self._target.namespaces
                        if await self._job_pods.may_list(name)
                    ]
                )
                self._probed_t = time.monotonic()
            return self._permitted

    async def _pods_on(self, node: str) -> list[JsonObject]:
        return await self._where_permitted(partial(self._job_pods.list_on_node, node=node))

    async def bound_jobs(self, node: str) -> dict[str, bool]:
        jobs: dict[str, bool] = {}
        for pod in await self._pods_on(node):
            job = self._job_pods.qualified_job(pod)
            jobs[job] = jobs.get(job, True) and pod_phase(pod) != "Pending"
        return jobs

    async def quarantine(self, order: Data) -> Done:
        removal = await super().quarantine(order)
        return await self._replace_unstarted(order, removal, is_quarantine=True)

    async def drain(self, order: Data) -> Done:
        removal = await super().drain(order)
        return await self._replace_unstarted(order, removal, is_quarantine=False)

    async def _replace_unstarted(self, order: Data, removal: Done, *, is_quarantine: bool) -> Done:
        """Replace a node's pods of the jobs that its removal names; a drain spares working ones."""
        if not order.unstarted or removal.status == "old_fence":
            return removal
        node = order_node(order)
        loses_host = order.fault in FAULTS and FAULTS[order.fault].loses_host
        pods = [
            pod
            for pod in await self._pods_on(node)
            if (job := self._job_pods.qualified_job(pod)) in order.unstarted
            and (is_quarantine or job in order.idle or pod_phase(pod) == "Pending")
            and ((is_quarantine and loses_host) or not is_initializing(pod))
        ]
        is_lost = is_quarantine or loses_host
        await self._job_pods.replace(pods, {node} if is_lost else set())
        return replace(removal, note=f"{removal.note}; {len(pods)} pods without ranks replaced")

    async def restart(self, order: Data) -> Done:
        return await take_steps(self.restart_steps(order))

    async def restart_steps(self, order: Data) -> RestartSteps:
        job = order_job(order)
        if order.namespace not in (None, *self._target.namespaces):
            reason = (
                f"Outrider may not touch jobs in the namespace {order.namespace}: add it to"
                " `namespaces`, or to the chart's `jobs.namespaces`"
            )
            raise SchedulerError(reason, "no_such_job", again=False)
        labelled = await self._pods(job, order.launch, self._namespaces_of(order))
        own = {name: pods for name, pods in labelled.items() if may_be_of_user(pods, order)}
        pods = await self._choose_pods(own or labelled, order)
        if not may_be_of_user(pods, order):
            reason = f"{job} runs as user {order.user}, which no pod with its label declares"
            raise SchedulerError(reason, "foreign_job", again=False)
        seen = pods or [pod for found in labelled.values() for pod in found if is_live(pod)]
        submitted_again = Done(status="job_over", note=f"{job} was submitted again since")
        if are_of_another_launch(seen, order.launch):
            yield submitted_again
        without_pods = [name for name in self._namespaces_of(order) if name not in labelled]
        found = await self._find_owners(order, pods, without_pods)
        if isinstance(found, Done):
            yield found
            return
        chain, workload = found
        owner = chain[-1]
        is_known = self._jobs.known(job, order.launch or "") == owner.job_object()
        if is_later_job(chain, order, is_identified=bool(pods) or is_known):
            yield submitted_again
        self._jobs.remember(job, order.launch or "", owner.job_object())
        if (ended := why_ended(owner.body)) is not None:
            yield _ended(owner, *ended)
        if is_aborted(owner.body):
            reason = f"{owner.kind} {owner.name} is suspended, and a restart would undo that"
            raise SchedulerError(reason, "suspended", again=False)
        if read_number(owner.annotations, REPLACED_FENCE, -1) > order.fence:
            yield Done(status="old_fence", note="a later order has replaced pods")
        if _has_moved_by_itself(order, owner, pods):
            yield Done(status="old_attempt", note=f"all pods of {job} have been replaced since")
        if _keeps_other_pods(order, chain, pods):
            steps = self._replace_pods(order, owner, pods)
        else:
            steps = self._restart_all(order, chain, workload, pods)
        try:
            async with aclosing(steps):
                async for step in steps:
                    yield step
        except Missing as missing:
            yield _if_deleted(missing, owner)

    async def _replace_pods(
        self, order: Data, owner: Owner, pods: list[JsonObject]
    ) -> RestartSteps:
        """Replace the pods of the nodes that a job leaves. Its other launchers wait for the new."""
        if read_number(owner.annotations, FENCE, -1) > order.fence:
            yield Done(status="old_fence", note="a later order has restarted all pods")
        left = {item.from_ for item in order.replace}
        ended = set(nodes_before(order)) if _is_one_trial(order, owner) else left
        beside = sum(pod["spec"].get("nodeName") in ended for pod in pods)
        if order.only_if_running and order.placement is None and beside > len(nodes_before(order)):
            reason = f"{owner.name} has {beside} pods there, and it is not known which was hit"
            raise SchedulerError(reason, "not_supported", again=False)
        up_to = max(pod["metadata"]["creationTimestamp"] for pod in pods)
        if read_number(owner.annotations, REPLACED_FENCE, -1) == order.fence:
            up_to = owner.annotations[REPLACED_UP_TO]  # a new pod may have got the same node
        # If no launcher is left to count attempts, the next must not look like the job's first.
        attempt = max(order.attempt or 1, read_number(owner.annotations, ATTEMPT, 0))
        marks = {REPLACED_FENCE: str(order.fence), REPLACED_UP_TO: up_to}
        await self._api.patch(owner.path, {"metadata": {"annotations": marks}})
        await self._write_map(owner, order, attempt)
        old = [
            pod
            for pod in pods
            if pod["spec"].get("nodeName") in ended
            and pod["metadata"]["creationTimestamp"] <= up_to
        ]
        note = f"{owner.kind} {owner.name}: {len(old)} of {len(pods)} pods replaced"
        done = Done(status="done", note=note, detail=ResultDetail(kind=owner.kind, pods=len(old)))
        async with self.avoiding(order, left):
            await self._job_pods.replace(old, await self.lost_nodes(order))
            yield partial(self._check_start, owner, None, order_job(order), len(pods), done)

    async def _restart_all(
        self, order: Data, chain: list[Owner], workload: Owner | None, pods: list[JsonObject]
    ) -> RestartSteps:
        """End all pods of a job, which gives all its nodes back to the cluster."""
        job = order_job(order)
        owner = chain[-1]
        is_begun = read_number(owner.annotations, FENCE, -1) >= order.fence
        way = self._restart_method(chain, workload, is_begun=is_begun)
        check_start = partial(self._check_start, owner, workload, job)
        ending = await self._mark_ending(owner, order, pods)
        if isinstance(ending, Done):  # if it is this order's, its deliverer may have ended early
            count = read_number(owner.annotations, PODS, 1)
            yield partial(check_start, count, ending) if ending.status == "already" else ending
            return
        left = order.suspects().union(item.from_ for item in order.replace)
        async with self.avoiding(order, left - {item.to for item in order.replace}):
            lost = await self.lost_nodes(order)
            await self._write_map(owner, order, ending.attempt)
            old = [pod for pod in pods if pod["metadata"]["creationTimestamp"] <= ending.up_to]
            stuck = [pod for pod in old if pod["spec"].get("nodeName") in lost]
            requeued = workload if way == "requeue" else None
            left_to = None
            if requeued and (left_to := await self._kueue.deactivate(requeued, order.fence)):
                old = stuck = []
            elif way == "volcano":
                await self._restart_volcano(owner, order)
            elif way == "suspend" and not await self._job_pods.suspend(owner, job):
                left_to = "it stays suspended, as it was before"
            if way != "evict":  # a pod that ended before its controller let go would be a failure
                yield partial(self._job_pods.are_deleted, stuck, job, may_linger=True)
            await self._job_pods.end(old if way == "evict" else stuck, lost)
            yield partial(self._job_pods.are_deleted, old, job)
            if requeued and not left_to:
                yield partial(self._kueue.is_quota_free, requeued)
                await self._kueue.activate(requeued)
            elif way == "suspend":
                await self._job_pods.resume(owner, lambda current: _has_later_order(current, order))
            await self._mark_ended(owner, order)
            then = "Kueue places it again" if requeued else "its pods restart on other nodes"
            note = f"{owner.kind} {owner.name}: attempt {ending.attempt} ended, {left_to or then}"
            detail = ResultDetail(kind=owner.kind, pods=len(pods), kueue=workload is not None)
            done = Done(status="done", note=note, detail=detail)
            yield done if left_to else partial(check_start, ending.pods, done)

    async def _write_map(self, owner: Owner, order: Data, ended_attempt: int) -> None:
        if self._target.rank_map:
            job = order_job(order)
            data = map_data(job, ended_attempt + 1, order.fence, order)
            await write_map(self._api, owner, job, data)

    def _namespaces_of(self, order: Data) -> Sequence[str]:
        """Return where an order's job may be: in any namespace, if the order names none."""
        return [order.namespace] if order.namespace else self._target.namespaces

    async def _pods(
        self, job: str, launch: str | None, namespaces: Sequence[str]
    ) -> dict[str, list[JsonObject]]:
        """Return the pods with a job's label, for each namespace in which some have not ended.

        Pods of another uid say nothing about a job: any team may use its name.
        """
        # In a label selector `j1,app` would select other jobs' pods.
        if not LABEL_VALUE.fullmatch(job):
            reason = f"{job!r} is not a valid label value, so no pod can have it"
            raise SchedulerError(reason, "no_such_job", again=False)
        pods: dict[str, list[JsonObject]] = {}
        for namespace in namespaces:
            found = await self._job_pods.list_all(namespace, job)
            is_foreign = is_uid(launch) and are_of_another_launch([*filter(is_live, found)], launch)
            if any(map(is_live, found)) and not is_foreign:
                pods[namespace] = found
        return pods

    async def _choose_pods(
        self, labelled: dict[str, list[JsonObject]], order: Data
    ) -> list[JsonObject]:
        """Return the live pods of the one namespace that the order means, those with ranks first.

        Any team can use any label, so the job's uid and the nodes decide. Owners within a
        namespace count as one job: a job may have several, and a pod can name any of them.

        Raises:
            SchedulerError: several namespaces match equally well. No pod is ended on a guess.
        """
        placed = set(nodes_before(order))
        matches: dict[tuple[bool, int], list[str]] = {}
        for namespace, pods in labelled.items():
            nodes = {pod["spec"].get("nodeName") for pod in pods} - {None, ""}
            same_launch = any(has_launch(pod, order.launch) for pod in pods)
            elsewhere = placed and nodes and placed.isdisjoint(nodes)
            if same_launch or not elsewhere or await self._was_ended(pods[0], order):
                matches.setdefault((same_launch, len(nodes & placed)), []).append(namespace)
        if not matches:
            return []
        best = matches[max(matches)]
        if len(best) > 1:
            raise _ambiguous(order_job(order), best)
        used = {*placed, *order.slots}
        return sorted(
            filter(is_live, labelled[best[0]]),
            key=lambda pod: (
                not pod["metadata"].get("ownerReferences"),
                pod["spec"].get("nodeName") not in used,
            ),
        )

    async def _was_ended(self, pod: JsonObject, order: Data) -> bool:
        """Return whether a pod's owner shows that the order's attempt was ended: it has moved."""
        try:
            chain = await self._owners.chain(pod)
            ended = read_number(chain[-1].annotations, ATTEMPT, 0) if chain else 0
        except SchedulerError:
            return False  # another team's objects must not fail the order
        return ended >= (order.attempt or 1)

    async def _find_owners(
        self, order: Data, pods: list[JsonObject], without_pods: list[str]
    ) -> tuple[list[Owner], Owner | None] | Done:
        """Return the job's owners, nearest first, and its Workload if Kueue manages the job."""
        job = order_job(order)
        if pods:
            chain = await self._owners.chain(pods[0])
            references = pods[0]["metadata"].get("ownerReferences") or ()
            if not chain and any(reference.get("controller") for reference in references):
                # A pod on a lost node outlives its deleted owner.
                return Done(status="job_over", note=f"{job} was deleted")
            if not chain:
                reason = f"the pods of {job} have no owner that would start them again"
                raise SchedulerError(reason, "not_supported", again=False)
            return chain, await self._kueue.find_by_owner(chain)
        return await self._find_without_pods(order, without_pods)

    async def _find_without_pods(
        self, order: Data, namespaces: list[str]
    ) -> tuple[list[Owner], Owner | None] | Done:
        """Find a job that an order before or Kueue has suspended, or that has ended."""
        job = order_job(order)
        launch = order.launch or ""
        suspended = [one for name in namespaces if (one := await self._jobs.suspended(name, job))]
        owners = suspended or await self._jobs.without_pods(namespaces, job, launch)
        if len(owners) > 1:
            raise _ambiguous(job, [owner.namespace for owner in owners])
        if suspended or (owners and why_ended(owners[0].body) is not None):
            return owners, None
        if (workload := await self._kueue.find_by_owner(owners)) is not None:
            return owners, workload
        placed = set(nodes_before(order))
        has_successor = False
        for namespace in namespaces:
            pods = await self._job_pods.list_all(namespace, job)
            is_own = [*self._namespaces_of(order)] == [namespace]
            has_successor |= is_own and are_of_another_launch([*filter(is_live, pods)], launch)
            pod = next((pod for pod in pods if pod["spec"].get("nodeName") in placed), None)
            chain = await self._owners.chain(pod) if pod else []
            if chain and why_ended(chain[-1].body) is not None:
                return chain, None
        if is_uid(launch) and not owners and (has_successor or self._jobs.known(job, launch)):
            return Done(status="job_over", note=f"{job} was deleted")
        reason = f"no pod has the label {self._target.job_label}={job} where the job ran"
        raise SchedulerError(reason, "no_such_job", again=True)

    def _restart_method(self, chain: list[Owner], workload: Owner | None, *, is_begun: bool) -> str:
        """Return how the job's pods are ended: `requeue`, or as `way_to_restart` does."""
        if workload is not None and self._target.kueue == "requeue":
            return "requeue"
        if SUSPENDED in (chain[-1].body["metadata"].get("labels") or {}):
            return "suspend"
        if is_begun and chain[-1].group_kind == VOLCANO_JOB:
            return "volcano"  # its count of restarts may include this one
        way = way_to_restart(chain, keeps_quota=workload is not None)
        # Kueue resumes a job that it has admitted, so that one is suspended through its Workload.
        return "requeue" if workload is not None and way == "suspend" else way

    async def _check_start(
        self, owner: Owner, workload: Owner | None, job: str, pods: int, done: Done, waited: float
    ) -> Done | bool:
        """Return the order's result once its pods run, or their time is over."""
        if not (seconds := self._target.start_seconds):
            return done
        try:
            late = await self._job_pods.check_start(owner, workload, job, pods, seconds, waited)
        except Missing as missing:
            return _if_deleted(missing, owner)
        return late is not None and replace(done, note=f"{done.note}; {late}".removesuffix("; "))

    async def _mark_ending(
        self, owner: Owner, order: Data, pods: list[JsonObject]
    ) -> EndingAttempt | Done:
        """Write fence and attempt to the owner.

        Returns:
            What to end, or the result if there is nothing to do.
        """
        result: list[EndingAttempt | Done] = []
        nodes = {str(pod["spec"].get("nodeName")) for pod in pods}
        newest = max((pod["metadata"]["creationTimestamp"] for pod in pods), default="")

        def make_patch(current: JsonObject) -> JsonObject | None:
            annotations = current["metadata"].get("annotations") or {}
            fence = read_number(annotations, FENCE, -1)
            attempt = read_number(annotations, ATTEMPT, 0)
            is_under_way = annotations.get(STAGE) == "ending"
            count = max(len(pods), read_number(annotations, PODS, 0) if is_under_way else 0)
            if fence > order.fence:
                note = f"an order with fence {fence} came before"
                result[:] = [Done(status="old_fence", note=note)]
                return None
            if fence == order.fence:
                if annotations.get(STAGE) == "ended":
                    note = f"this order has ended attempt {attempt} already"
                    result[:] = [Done(status="already", note=note)]
                else:
                    result[:] = [EndingAttempt(attempt, annotations.get(UP_TO, newest), count)]
                return None
            is_old = order.attempt is not None and order.attempt <= attempt
            is_left = SUSPENDED in (current["metadata"].get("labels") or {})
            if is_old and not is_left and not still_needed(order, nodes, exact=False):
                note = f"attempt {attempt} was ended before"
                result[:] = [Done(status="old_attempt", note=note)]
                return None
            ending = EndingAttempt(max(order.attempt or 0, attempt + 1), newest, count)
            result[:] = [ending]
            new_annotations = {
                FENCE: str(order.fence),
                INCIDENT: str(order.incident),
                STAGE: "ending",
                UP_TO: newest,
                PODS: str(count),
                ATTEMPT: str(ending.attempt),
            }
            return {"metadata": {"annotations": new_annotations}}

        await self._api.change(owner.path, make_patch)
        return result[0]

    async def _mark_ended(self, owner: Owner, order: Data) -> None:
        """Write that the order is carried out, unless the stage is a later order's by now."""

        def make_patch(current: JsonObject) -> JsonObject | None:
            if _has_later_order(current, order):
                return None
            return {"metadata": {"annotations": {STAGE: "ended"}}}

        await self._api.change(owner.path, make_patch)

    async def _restart_volcano(self, owner: Owner, order: Data) -> None:
        """Order Volcano to restart all pods of a job.

        The command's name contains the fence, so that a repeat creates no second command.
        """
        command = {
            "apiVersion": "bus.volcano.sh/v1alpha1",
            "kind": "Command",
            "action": "RestartJob",
            "reason": "Outrider",
            "metadata": {
                "name": f"outrider-{order.fence}-{owner.name}"[:63].rstrip("-."),
                "namespace": owner.namespace,
            },
            "message": reason_text(order),
            "target": owner.reference(),
        }
        path = f"/apis/bus.volcano.sh/v1alpha1/namespaces/{owner.namespace}/commands"
        try:
            await self._api.create(path, command)
        except Conflict:
            return


def _has_moved_by_itself(order: Data, owner: Owner, pods: list[JsonObject]) -> bool:
    """Return whether a job's controller has replaced all pods of the order's attempt (pure)."""
    placed = set(nodes_before(order))
    is_begun = (
        owner.annotations.get(STAGE) == "ending" or str(order.fence) in owner.annotations.values()
    )
    is_wanted_anywhere = order.fault == "job.planned_stop" and not order.replace
    left = order.suspects().union(item.from_ for item in order.replace)

    def is_replacement(pod: JsonObject) -> bool:
        node = pod["spec"].get("nodeName")
        if is_newer(pod, order):
            return bool(node) and node not in left
        return not is_wanted_anywhere and pod_phase(pod) == "Running" and node not in placed

    return bool(placed and pods and not is_begun) and all(map(is_replacement, pods))


def _keeps_other_pods(order: Data, chain: list[Owner], pods: list[JsonObject]) -> bool:
    """Return whether an order can be carried out without ending all pods of its job (pure)."""
    placement = order.placement
    top = chain[-1]
    is_ending = top.annotations.get(STAGE) == "ending" or is_suspended(top.body)
    if not pods or is_ending:
        return False
    if _is_one_trial(order, top):
        return top.group_kind == JOB
    return placement is not None and placement.has_launchers and can_replace_pods(chain, pods)


def _is_one_trial(order: Data, owner: Owner) -> bool:
    """Return whether all ranks are on one node, and their Job runs several pods, as a sweep."""
    placed = nodes_before(order)
    pods = (owner.body.get("spec") or {}).get("parallelism") or 1
    return order.placement is None and len(set(placed)) == 1 < pods


def _has_later_order(owner: JsonObject, order: Data) -> bool:
    return read_number(owner["metadata"].get("annotations") or {}, FENCE, -1) > order.fence


def _if_deleted(missing: Missing, owner: Owner) -> Done:
    if missing.path != owner.path:
        raise missing
    return Done(status="job_over", note=f"{owner.name} was deleted")


def _ended(owner: Owner, has_failed: bool, words: str) -> Done:
    """Return the result for a job that its controller has ended. Raises if it has failed."""
    if has_failed:
        reason = f"{owner.kind} {owner.name} has failed for good ({words}): submit it again"
        raise SchedulerError(reason, "job_failed", again=False)
    return job_over(f"{owner.kind} {owner.name} has ended ({words})", is_completed=True)


def _ambiguous(job: str, namespaces: list[str]) -> SchedulerError:
    reason = f"the namespaces {', '.join(namespaces)} each have a job {job}: rename one"
    return SchedulerError(reason, "ambiguous", again=False)
