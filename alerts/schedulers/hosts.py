"""torchrun on plain hosts: a command on each node starts and stops its part of a job.

Slots, attempt and fence of each job are kept in a state file. It is written before anything is
started or stopped, so that a repeat after a crash continues from there.

Each attempt has its own port for the job's store, so that its rendezvous never meets processes of
an older attempt. `--node-rank` comes from the slot, so ranks stay when a spare takes over a slot.
"""

import asyncio
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal

import msgspec

from alerts.schedulers.base import (
    Done,
    NodeState,
    RestartSteps,
    SchedulerError,
    order_job,
    order_node,
    still_needed,
    take_steps,
)
from alerts.schedulers.drain_reason import read_fence, reason_text
from alerts.schedulers.ranks import (
    DamagedError,
    UnwritableError,
    make_map,
    nodes_before,
    replace_nodes,
    write_file,
    write_map,
)
from alerts.webhook_schema import Data
from outrider.base.system.site_commands import fill, run_command
from outrider.config.targets import HostsTarget
from outrider.incidents import ResultDetail
from outrider.protocol.wire import UNREADABLE

#: Commands that run at once.
PARALLEL: Final = 32

Stage = Literal["running", "stopping", "starting"]


class HostsJob(msgspec.Struct, frozen=True, kw_only=True):
    """One job in the state file; `nodes[slot]` is the node of each slot."""

    attempt: int
    fence: int
    nodes: tuple[str, ...]
    stage: Stage = "running"
    #: Nodes of the attempt that is being stopped.
    old: tuple[str, ...] = ()
    #: Nodes of the attempt before, which a late order may still name.
    before: tuple[str, ...] = ()


class HostsState(msgspec.Struct, frozen=True, kw_only=True):
    """The state file. `out`: node -> why it is out of service."""

    jobs: dict[str, HostsJob] = {}
    out: dict[str, str] = {}


class HostsScheduler:
    """See `alerts.schedulers.base.Scheduler`."""

    def __init__(self, target: HostsTarget) -> None:
        self.name = target.name
        self._target = target
        self._folder = Path(target.state_dir)
        self._commands = asyncio.Semaphore(PARALLEL)
        self._restarting = asyncio.Lock()

    async def open(self) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)

    async def close(self) -> None:
        """Do nothing: there is no connection to close."""

    async def nodes(self) -> dict[str, NodeState]:
        state = self._read()
        busy = {node for job in state.jobs.values() for node in job.nodes}
        configured = {node for nodes in self._target.jobs.values() for node in nodes}
        return {
            name: NodeState(
                node=name,
                in_service=name not in state.out,
                alive=True,
                busy=name in busy,
                ours=name in state.out,
                reason=state.out.get(name, ""),
            )
            for name in sorted(configured | busy | state.out.keys())
        }

    async def node(self, name: str) -> NodeState | None:
        return (await self.nodes()).get(name)

    async def quarantine(self, order: Data) -> Done:
        return await self.drain(order)

    async def drain(self, order: Data) -> Done:
        node = order_node(order)
        with self._locked_state() as state:
            reason = state.out.get(node, "")
            before = read_fence(reason)
            if before is not None and before >= order.fence:
                status: Literal["already", "old_fence"] = (
                    "already" if before == order.fence else "old_fence"
                )
                return Done(status=status, note=reason)
            out = state.out | {node: reason_text(order)}
            self._write(msgspec.structs.replace(state, out=out))
        return Done(status="done", note=f"{node} gets no new work")

    async def release(self, order: Data) -> Done:
        node = order_node(order)
        with self._locked_state() as state:
            if node not in state.out:
                return Done(status="already", note=f"{node} is in service")
            if (read_fence(state.out[node]) or 0) > order.fence:
                return Done(status="old_fence", note=state.out[node])
            out = {name: reason for name, reason in state.out.items() if name != node}
            self._write(msgspec.structs.replace(state, out=out))
        return Done(status="done", note=f"{node} is in service again")

    async def restart(self, order: Data) -> Done:
        return await take_steps(self.restart_steps(order))

    async def restart_steps(self, order: Data) -> RestartSteps:
        name = order_job(order)
        if order.user not in (None, 0, os.getuid(), *self._target.users):
            reason = f"{name} runs as user {order.user}, who is not in `users` of {self.name}"
            raise SchedulerError(reason, "foreign_job", again=False)
        async with self._restarting:
            with self._locked_state() as state:
                job = self._job(state, name)
                if (done := _already_done(job, order)) is not None:
                    yield done
                if job.fence < order.fence or job.stage == "running":
                    job = self._next_attempt(state, name, job, order)
                    self._write_job(state, name, job)
            lost = set() if order.end_first else {item.from_ for item in order.replace}
            await self._run_all(self._target.stop, name, job, dict.fromkeys(job.old), may_fail=lost)
            yield 0.0
            job = self._set_stage(name, job, "starting")
            path = write_map(self._folder, make_map(name, job.attempt, job.fence, job.nodes))
            await self._run_all(
                self._target.start,
                name,
                job,
                dict.fromkeys(job.nodes),
                may_fail=set(),
                rank_map=str(path),
            )
            self._set_stage(name, job, "running")
        note = f"{name} starts attempt {job.attempt} on {', '.join(dict.fromkeys(job.nodes))}"
        detail = ResultDetail(attempt=job.attempt, nodes=tuple(job.nodes))
        yield Done(status="done", note=note, detail=detail)

    def _next_attempt(self, state: HostsState, name: str, job: HostsJob, order: Data) -> HostsJob:
        placed = set(nodes_before(order))
        if placed and placed.isdisjoint(
            (*job.nodes, *job.before, *self._target.jobs.get(name, ()))
        ):
            reason = f"the ranks that were reported as {name} ran on none of its nodes"
            raise SchedulerError(reason, "foreign_job", again=False)
        free = [
            node
            for node in self._target.jobs.get(name, ())
            if node not in job.nodes and node not in state.out
        ]
        nodes = tuple(replace_nodes(job.nodes, order.replace, free))
        out = sorted({node for node in nodes if node in state.out and node not in job.nodes})
        if out:
            raise SchedulerError(f"{', '.join(out)} is out of service", "spare_unfit", again=False)
        return HostsJob(
            attempt=job.attempt + 1,
            fence=order.fence,
            nodes=nodes,
            stage="stopping",
            old=(*job.nodes, *job.old),
            before=job.nodes,
        )

    def _job(self, state: HostsState, name: str) -> HostsJob:
        if name in state.jobs:
            return state.jobs[name]
        if name not in self._target.jobs:
            raise SchedulerError(f"no job is called {name}", "no_such_job", again=False)
        return HostsJob(attempt=1, fence=0, nodes=self._target.jobs[name])

    def _set_stage(self, name: str, job: HostsJob, stage: Stage) -> HostsJob:
        job = msgspec.structs.replace(job, stage=stage, old=job.old if stage == "starting" else ())
        with self._locked_state() as state:
            self._write_job(state, name, job)
        return job

    async def _run_all(
        self,
        command: tuple[str, ...],
        name: str,
        job: HostsJob,
        nodes: dict[str, None],
        *,
        may_fail: set[str],
        rank_map: str = "",
    ) -> None:
        """Run the command for each node in parallel.

        Args:
            may_fail: lost nodes, on which nothing can be stopped; their failures are ignored.
        """
        order = list(dict.fromkeys(job.nodes))
        port = self._target.master_port + job.attempt % self._target.master_ports
        common = {
            "job": name,
            "attempt": job.attempt,
            "fence": job.fence,
            "nodes": len(order),
            "master": job.nodes[0],
            "port": port,
            "rank_map": rank_map,
        }

        async def run(node: str) -> str | None:
            node_rank = order.index(node) if node in order else -1
            words = fill(command, common | {"node": node, "node_rank": node_rank})
            async with self._commands:
                return (await run_command(words, self._target.timeout_seconds)).failure

        results = await asyncio.gather(*(run(node) for node in nodes))
        failures = [
            f"{node}: {why}"
            for node, why in zip(nodes, results, strict=True)
            if why is not None and node not in may_fail
        ]
        if failures:
            raise SchedulerError("; ".join(failures[:5]), "unreachable", again=True)

    # The state file

    @contextmanager
    def _locked_state(self) -> Iterator[HostsState]:
        """Read the state under a lock that other processes respect as well."""
        try:
            lock = (self._folder / ".lock").open("w")
        except OSError as error:
            reason = f"{error.filename}: cannot be written: {error.strerror}"
            raise UnwritableError(reason) from None
        with lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield self._read()

    def _read(self) -> HostsState:
        path = self._folder / "state.json"
        try:
            return msgspec.json.decode(path.read_bytes(), type=HostsState)
        except FileNotFoundError:
            return HostsState()
        except OSError as error:
            reason = f"{error.filename} cannot be read: {error.strerror}"
            raise SchedulerError(reason, "unreadable", again=True) from None
        except UNREADABLE as error:
            advice = (
                ". It holds the node of each slot: restore a copy, then run"
                " `outrider outbox retry --all`"
            )
            raise DamagedError(path, error, advice) from None

    def _write_job(self, state: HostsState, name: str, job: HostsJob) -> None:
        self._write(msgspec.structs.replace(state, jobs=state.jobs | {name: job}))

    def _write(self, state: HostsState) -> None:
        write_file(self._folder / "state.json", msgspec.json.encode(state))


def _already_done(job: HostsJob, order: Data) -> Done | None:
    """Return the result if nothing is left to do for the order (pure)."""
    if job.fence > order.fence:
        return Done(status="old_fence", note=f"an order with fence {job.fence} came before")
    if job.fence == order.fence and job.fence > 0:
        if job.stage != "running":
            return None
        return Done(status="already", note=f"attempt {job.attempt} is running")
    is_old = order.attempt is not None and order.attempt < job.attempt
    if is_old and not still_needed(order, job.nodes, exact=True):
        return Done(status="old_attempt", note=f"attempt {job.attempt} is running")
    return None
