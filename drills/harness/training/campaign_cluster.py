"""The processes of a campaign: those of a drill, and the services for automatic repair."""

import asyncio
import contextlib
import math
import os
import random
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, Final

import msgspec

from detectors.ledger.views import IncidentView, StatusView, read_view
from drills.accelerator import DEVICE_TYPE
from drills.harness.disk import Disk
from drills.harness.network import Relay
from drills.harness.processes import DrillError, until
from drills.harness.training.campaign_site import CampaignSite
from drills.harness.training.cluster import DrillCluster
from drills.harness.training.monitoring import Monitoring
from drills.harness.training.records import StepRecord
from drills.harness.training.scheduler import LocalScheduler
from drills.harness.training.site import JOB, WITNESSES, WORLD
from drills.harness.training.slurm_scheduler import SlurmDaemons
from drills.job.control import LAST_STEP, end_after, holding
from drills.job.options import JobOptions

#: Steps between two periodic snapshots, from which the job resumes where the newest state is bad.
SAVE_EVERY_STEPS: Final = 20
#: More steps than a campaign has: the campaign decides when the job ends.
STEPS_MAX: Final = 10_000_000
#: Shortest time of a step, seconds: it leaves two cores time for six nodes and three witnesses.
STEP_SECONDS: Final = 0.3
#: The same on the simulated device, whose kernels cost Python's time.
SIMULATED_STEP_SECONDS: Final = 1.0
#: How long the site may be without a leader, seconds.
ELECTION_SECONDS: Final = 10.0
#: The job is smaller than the drill's, for the same reason.
MODEL: Final = {"DRILL_BATCH": "2", "DRILL_LAYERS": "1"}


def model_environment(job: JobOptions) -> dict[str, str]:
    """Return the settings that decide the losses. A pipeline needs a layer for each stage."""
    return MODEL | job.environment() | ({"DRILL_LAYERS": "2"} if job.parallel == "pp" else {})


class CampaignCluster(DrillCluster):
    """All processes of a campaign. Use `async with`; none outlives it.

    Attributes:
        paths: (node, witness) -> relay of the node's heartbeats.
        monitoring: Prometheus, Alertmanager and the operators' pager.
        disk: the file system of the snapshots; None: it is that of the machine.
    """

    site: CampaignSite

    def __init__(self, site: CampaignSite, seed: int, job: JobOptions, disk: Disk | None) -> None:
        scheduler = SlurmDaemons if site.slurm else LocalScheduler
        super().__init__(site, seed, job=job, scheduler=scheduler)
        self.disk = disk
        self.step_seconds = SIMULATED_STEP_SECONDS if job.device == DEVICE_TYPE else STEP_SECONDS
        self.paths: dict[tuple[str, str], Relay] = {}
        hub = site.network.hub_address()
        self.monitoring = Monitoring(
            site.folder / "monitoring",
            hub,
            site.ports,
            [f"{hub}:{site.ports[f'http-{name}']}" for name in WITNESSES],
            site.secret("viewer"),
        )
        self._tasks: set[asyncio.Task[None]] = set()

    async def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        for relay in self.paths.values():
            relay.close()
        await self.monitoring.close()
        await super()._stop()

    async def _start(self) -> None:
        await self.monitoring.start(self.site.config_path())
        for node in self.nodes:
            await self._open_paths(node)
        await super()._start()

    async def _open_paths(self, node: str) -> None:
        hub = self.site.network.hub_address()
        chance = random.Random(f"{self.seed}/{node}")  # noqa: S311 - a seeded network
        ports = {}
        for name in WITNESSES:
            target = (hub, self.site.ports[f"heartbeat-{name}"])
            relay = await Relay.open((hub, 0), target, chance)
            self.paths[(node, name)] = relay
            ports[name] = relay.port
        self.site.write_node_config(node, ports)

    # --- the job ---

    def job_environment(self) -> dict[str, str]:
        return super().job_environment() | {
            "DRILL_STEPS": str(STEPS_MAX),
            **model_environment(self.job),
            "DRILL_SAVE_EVERY": str(SAVE_EVERY_STEPS),
        }

    async def finish(self, steps: int) -> None:
        """Let the job end after some more steps, unless that was ordered before."""
        if not (self.site.control() / LAST_STEP).exists():
            with holding(self.site.control(), 0):
                last = self.last_step(self.attempt)
                if last is None:
                    raise DrillError("the job makes no steps")
                end_after(self.site.control(), last.step + steps)
        await until(lambda: self.exit_status() == 0, "the job did not end", 60.0 + steps)

    def attempts_after(self, attempt: int) -> list[int]:
        """Return the later starts of the job."""
        return sorted(started for started in self.starts.read() if started > attempt)

    def last_step(self, attempt: int) -> StepRecord | None:
        """Return the newest step that every rank has finished in an attempt, or None."""
        found = [_last_record(path) for path in self._records(attempt)]
        steps = [record for record in found if record is not None]
        return min(steps, key=lambda record: record.step) if len(steps) == WORLD else None

    def first_step(self, attempt: int) -> StepRecord | None:
        """Return the record of the rank that finished its first step last; None: one has not."""
        found = [_first_record(path) for path in self._records(attempt)]
        steps = [record for record in found if record is not None]
        return max(steps, key=lambda record: record.end) if len(steps) == WORLD else None

    def lost_steps(self, since: int) -> int:
        """Return how many steps ran again that any rank had finished with a finite loss.

        Args:
            since: the first attempt that counts.
        """
        lost = 0
        newest = -1
        for attempt in (since, *self.attempts_after(since)):
            paths = self._records(attempt)
            if firsts := [
                record.step for record in map(_first_record, paths) if record is not None
            ]:
                lost += max(0, newest - min(firsts) + 1)
                lasts = [record.step for record in map(_last_record, paths) if record is not None]
                newest = max(lasts, default=newest)
        return lost

    def _records(self, attempt: int) -> list[Path]:
        folder = self.site.records()
        return [folder / f"rank-{rank}.attempt-{attempt}.jsonl" for rank in range(WORLD)]

    # --- services ---

    def service_pid(self, name: str) -> int:
        """Return the pid of a service of `outrider up`, such as `witness:w1`."""
        return self.services.service_pid(name)

    async def status(self) -> StatusView | None:
        """Return the site's status from the first witness that answers."""
        for witness in WITNESSES:
            if (found := await self.ask(witness, "/v1/status")) is not None:
                return read_view(StatusView, found)
        return None

    async def leader(self) -> str:
        """Return the name of the leading witness."""
        deadline = time.monotonic() + ELECTION_SECONDS
        while time.monotonic() < deadline:
            status = await self.status()
            if status is not None and status.leader:
                return status.leader
            await asyncio.sleep(0.1)
        raise DrillError("no witness leads")

    async def list_incidents(self) -> list[IncidentView]:
        """Return all incidents without their histories; empty if no witness answers."""
        for witness in WITNESSES:
            if (listed := await self.ask(witness, "/v1/incidents")) is not None:
                found = listed["incidents"] if isinstance(listed, dict) else listed
                views = [read_view(IncidentView, document) for document in found]
                # The agents also find other training jobs that run on this machine.
                return [view for view in views if view.subject.job in (None, JOB)]
        return []

    async def operate(self, command: str, **body: Any) -> None:
        """Give a command as an operator's program does; try each witness.

        Raises:
            DrillError: no witness accepts it.
        """
        await self.client.operate(command, **{"who": "campaign", **body})

    def later(self, work: Coroutine[Any, Any, None]) -> None:
        """Do something while the campaign continues."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def witness_is_up(self, name: str) -> None:
        """Wait until a witness answers."""
        await until(lambda: self.client.is_up(name), f"{name} is not up again")

    # --- nodes ---

    async def repair(self) -> None:
        """Do what a site's repair program does: reboot lost nodes, return all to service."""
        out = self.scheduler.quarantined
        for name, node in self.nodes.items():
            if node.is_lost:
                self.site.set_power(name, on=True)
                await node.reboot()
            await self.scheduler.node_is_up(node)
            await until(node.has_agent, f"the agent of {name} is not up again", node.up_seconds)
        for name in WITNESSES:
            await self.witness_is_up(name)
        status = await self.status()  # a late scheduler has not got every quarantine yet
        for name in sorted({*out, *(status.out_of_service if status else ())}):
            await self.operate("release", node=name, reason="repaired")
        await until(lambda: not out, "repaired nodes are not released")
        await until(self._has_spares, "repaired nodes are not spares of the job")
        while any(node.is_loading() for node in self.nodes.values()):
            await asyncio.sleep(0.3)

    async def _has_spares(self) -> bool:
        status = await self.status()
        job = status.jobs.get(JOB) if status is not None else None
        return job is not None and len(job.spares) >= self.scheduler.expected_spares()


def _last_record(path: Path) -> StepRecord | None:
    """Return the last whole step of a rank's record whose loss is finite."""
    try:
        with path.open("rb") as file:
            file.seek(0, os.SEEK_END)
            file.seek(max(0, file.tell() - 16384))
            lines = file.read().split(b"\n")
    except FileNotFoundError:
        return None
    for line in reversed(lines):
        with contextlib.suppress(msgspec.MsgspecError):
            record = msgspec.json.decode(line, type=StepRecord)
            if math.isfinite(float.fromhex(record.loss)):
                return record
    return None


def _first_record(path: Path) -> StepRecord | None:
    """Return the first whole step of a rank's record."""
    try:
        with path.open("rb") as file:
            lines = file.read(4096).split(b"\n")[:-1]
    except FileNotFoundError:
        return None
    for line in lines:
        with contextlib.suppress(msgspec.MsgspecError):
            return msgspec.json.decode(line, type=StepRecord)
    return None
