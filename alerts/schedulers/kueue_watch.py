"""Report jobs that Kueue stops on purpose to the witnesses, so that they are not taken for faults.

An intended eviction (preemption, a stopped queue, an operator) is reported as `process_exit` with
its reason, before the ranks fail one after the other. The number of the next attempt is written to
the job's rank map, so that the restarted job counts as a new attempt. Evictions that a fault may
have caused (`PodsReadyTimeout`, `NodeFailures`) are not reported: the witnesses decide.

Jobs whose pods do not take their attempt from the rank map are skipped. Without a new number, the
witnesses would mistake the restarted job for the stopped attempt and no longer watch it.
"""

import asyncio
import json
import time
from contextlib import suppress
from datetime import datetime
from typing import Final

import structlog

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.kube_api import Expired, KubeApi, Missing
from alerts.schedulers.kube_objects import (
    ATTEMPT,
    FENCE,
    REPLACED_ATTEMPT,
    Owner,
    Owners,
    map_data,
    map_name,
    read_number,
    write_map,
)
from alerts.schedulers.kueue import Kueue, WorkloadState, job_name, workload_state
from alerts.schedulers.witness_client import Report
from detectors.ledger.protocol import Ledger, LedgerError
from detectors.ledger.views import read_leader_state
from outrider.config.targets import KubernetesTarget
from outrider.errors import InputError
from outrider.protocol.wire import JsonObject, signal_id
from outrider.signals import Signal

#: Annotation of the owner: time of the last eviction that was reported.
REPORTED: Final = "outrider.dev/eviction-told"
#: Duration of one watch, seconds.
WATCH_SECONDS: Final = 300.0
#: Wait after a failure, or while Kueue is not installed, seconds.
RETRY_SECONDS: Final = 15.0
#: Pause between a watch and the next, seconds, in case the server ends each watch at once.
PAUSE_SECONDS: Final = 0.2

log = structlog.get_logger()


class KueueWatch:
    """Watches the Workloads of one cluster.

    Args:
        ledger: has the jobs whose Workloads may have changed while nothing watched them.
        report: called for each intended eviction, again until it returns True.
    """

    def __init__(self, target: KubernetesTarget, ledger: Ledger, report: Report) -> None:
        self._target = target
        self._ledger = ledger
        self._report = report
        self._api = KubeApi(target)
        self._owners = Owners(self._api)
        self._kueue = Kueue(self._api, self._owners)

    async def run(self) -> None:
        """Watch until cancelled."""
        await self._api.open()
        try:
            async with asyncio.TaskGroup() as group:
                for namespace in self._target.namespaces:
                    group.create_task(self._watch_forever(namespace))
        finally:
            await self._api.close()

    async def _watch_forever(self, namespace: str) -> None:
        while True:
            try:
                folder = await self._kueue.folder(namespace)
                if folder is not None:
                    await self.once(namespace, folder, WATCH_SECONDS)
                await asyncio.sleep(RETRY_SECONDS if folder is None else PAUSE_SECONDS)
            except Expired:
                await asyncio.sleep(PAUSE_SECONDS)
            except (SchedulerError, InputError, LedgerError) as error:
                log.warning(
                    "kueue_watch", target=self._target.name, namespace=namespace, error=str(error)
                )
                await asyncio.sleep(getattr(error, "wait", None) or RETRY_SECONDS)
            except Exception:  # an answer in an unknown format must not end the watch
                log.exception("kueue_watch_bug", target=self._target.name, namespace=namespace)
                await asyncio.sleep(RETRY_SECONDS)

    async def once(self, namespace: str, folder: str, seconds: float) -> None:
        """Check the Workloads of the site's jobs, then those that change within `seconds`.

        An invalid or unreadable Workload does not stop the check of the others.

        Raises:
            Expired: the watch must begin again.
            SchedulerError: a Workload could not be handled now.
        """
        version = await self._api.version(folder)
        council = read_leader_state((await self._ledger.leader_state()).council)
        objects = filter(None, (record.object for record in council.jobs.values()))
        uids = sorted({found.uid for found in objects if found.namespace == namespace})
        items = await self._kueue.of_jobs(folder, uids)
        errors = [await self._check(folder, item) for item in items]
        for error in errors:
            if error is not None:
                raise error
        async for kind, item in self._api.watch(folder, version, seconds):
            if kind != "DELETED" and (error := await self._check(folder, item)) is not None:
                raise error

    async def _check(self, folder: str, item: JsonObject) -> SchedulerError | None:
        """Report a Workload if it was evicted on purpose. Return an error worth a retry."""
        try:
            await self._report_if_evicted(folder, item)
        except SchedulerError as error:
            if error.again:
                return error
            log.warning("kueue_workload", target=self._target.name, folder=folder, error=str(error))
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            log.warning(
                "kueue_workload_invalid", target=self._target.name, folder=folder, error=repr(error)
            )
        return None

    async def _report_if_evicted(self, folder: str, item: JsonObject) -> None:
        state = workload_state(item)
        job = job_name(item, self._target.job_label)
        if job is None or not state.intended_stop or state.finished:
            return
        chain = await self._owners.chain(item)
        if not chain or chain[-1].annotations.get(REPORTED) == state.evicted_at:
            return
        workload = Owner.in_folder(folder, "Workload", item)
        if map_name(job) not in json.dumps(item["spec"]):
            reason = f"its pods do not take OUTRIDER_ATTEMPT from {map_name(job)}"
            log.warning("kueue_eviction_not_reported", job=job, reason=reason)
            return
        await self._report_eviction(chain[-1], workload, state, job)

    async def _report_eviction(
        self, owner: Owner, workload: Owner, state: WorkloadState, job: str
    ) -> None:
        """Inform the witnesses, write the next attempt's number, then mark the owner.

        In this order, a repeat after a crash sends the same signal again.
        """
        attempt = max(
            read_number(owner.annotations, ATTEMPT, 0) + 1,
            read_number(owner.annotations, REPLACED_ATTEMPT, 0),
        )
        kind = f" ({state.preempted})" if state.preempted else ""
        signal = Signal(
            t=time.monotonic(),
            kind="process_exit",
            job=job,
            value=0,
            source="kueue",
            text=f"Kueue evicted {workload.name}: {state.evicted}{kind}",
            id=signal_id("kueue", workload.uid, 0, _unix_seconds(state.evicted_at)),
            # Without an attempt: `outrider run` makes several in one start, and no later one runs
            # while the Workload is evicted.
            data={"reason": state.intended_stop},
        )
        if not await self._report([signal]):
            reason = "no majority of the witnesses received the report of an eviction"
            raise SchedulerError(reason, "unreachable", again=True)
        fence = read_number(owner.annotations, FENCE, 0)
        await write_map(self._api, owner, job, map_data(job, attempt + 1, fence, None))

        def make_patch(current: JsonObject) -> JsonObject | None:
            annotations = current["metadata"].get("annotations") or {}
            if annotations.get(REPORTED) == state.evicted_at:
                return None
            newest = max(attempt, read_number(annotations, ATTEMPT, 0))
            new_annotations = {REPORTED: state.evicted_at, ATTEMPT: str(newest)}
            return {"metadata": {"annotations": new_annotations}}

        with suppress(Missing):
            await self._api.change(owner.path, make_patch)
        log.info("kueue_eviction_reported", job=job, attempt=attempt, reason=state.evicted)


def _unix_seconds(moment: str) -> int:
    """Return RFC 3339 as seconds since 1970; 0 if it is invalid."""
    try:
        return int(datetime.fromisoformat(moment).timestamp())
    except ValueError:
        return 0
