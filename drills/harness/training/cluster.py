"""The real processes of one run: witnesses, scheduler, five nodes and a training job."""

import asyncio
import random
from pathlib import Path
from typing import Any, Self

import msgspec

from detectors.ledger.protocol import StoredIncident
from drills.accelerator import DEVICE_TYPE
from drills.harness.network import Relay
from drills.harness.processes import JOB_UP_SECONDS, DrillError, until
from drills.harness.site_client import SiteClient
from drills.harness.site_processes import SiteProcesses
from drills.harness.training.nodes import DrillNode
from drills.harness.training.records import StartLog
from drills.harness.training.scheduler import DrillScheduler, LocalScheduler, SchedulerEvent
from drills.harness.training.site import WITNESSES, Site
from drills.job.control import StartedRank
from drills.job.options import JobOptions

#: Steps of the job, and the shortest time of one: light enough for two cores, long enough to
#: recover.
STEPS = 220
#: Of a model that is split, or on the simulated device: its steps take several times as long.
SPLIT_STEPS = 90
#: Where all faults are over at once: the job need not outlast them.
SHORT_STEPS = 70
STEP_SECONDS = 0.1
#: How long a witness may take to answer before the next one is asked, seconds.
ANSWER_SECONDS = 2.0


class DrillCluster:
    """All processes of one run. Use `async with`; none outlives it, nor does a secret.

    Attributes:
        job: what is trained, and on which device.
        steps: of the whole job.
        step_seconds: shortest time of a step.
        services: witnesses and deliverer.
        relays: witness -> relay of the heartbeats of `relayed_node`.
        frozen: pids that a fault froze; `frozen_service`: those that are not ranks.
        frozen_progress_pages: progress pages of the frozen ranks.
    """

    def __init__(
        self,
        site: Site,
        seed: int,
        relayed_node: str | None = None,
        *,
        job: JobOptions | None = None,
        scheduler: type[DrillScheduler] = LocalScheduler,
        steps: int | None = None,
    ) -> None:
        self.site = site
        self.seed = seed
        self.relayed_node = relayed_node
        self.job = job = job or JobOptions()
        is_quick = job.parallel == "ddp" and job.device != DEVICE_TYPE
        self.steps = steps or (STEPS if is_quick else SPLIT_STEPS)
        self.relays: dict[str, Relay] = {}
        self.nodes = {name: DrillNode(site, name) for name in site.nodes}
        self.frozen: list[int] = []
        self.frozen_service: list[int] = []
        self.frozen_progress_pages: list[Path] = []
        self.step_seconds = STEP_SECONDS
        self.services = SiteProcesses(site.config_path(), site.folder / "logs")
        self._client: SiteClient | None = None
        self.scheduler = scheduler(site, self.nodes)
        self.starts = StartLog(site.records())

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except DrillError as error:
            await self.__aexit__()
            raise DrillError(f"{error}; see {self.site.folder / 'logs'}") from None
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._stop()
        finally:  # also if that fails, or a second Ctrl-C ends it
            self.site.clean_up()

    async def _stop(self) -> None:
        if self._client is not None:
            await self._client.close()
        for relay in self.relays.values():
            relay.close()
        await self.scheduler.stop()
        await asyncio.to_thread(self.services.close)
        for node in self.nodes.values():
            await node.close()

    async def _start(self) -> None:
        site = self.site
        for node in self.nodes.values():
            await node.connect()
        await self.scheduler.start()
        self.services.environment = site.environment() | self.scheduler.environment
        self.services.start_up()
        self._open_session()
        if self.relayed_node is not None:
            await self._open_relays(self.relayed_node)
        await until(self._witnesses_up, "the witnesses are not up")
        for node in self.nodes.values():
            await node.start_agent()
        for node in self.nodes.values():
            await until(node.has_agent, f"the agent of {node.name} is not up")

    def _open_session(self, timeout_seconds: float | None = None) -> None:
        token = self.site.secret("operator").read_text().strip()
        self._client = SiteClient(self.site.members({}), token, timeout_seconds or ANSWER_SECONDS)

    @property
    def client(self) -> SiteClient:
        """The operator's client of the witnesses."""
        assert self._client is not None
        return self._client

    async def _open_relays(self, node: str) -> None:
        hub = self.site.network.hub_address()
        ports = self.site.ports
        rng = random.Random(self.seed)  # noqa: S311 - a seeded network
        for name in WITNESSES:
            self.relays[name] = await Relay.open(
                (hub, ports[f"relay-{name}"]), (hub, ports[f"heartbeat-{name}"]), rng
            )
        self.site.write_relayed_config(node, {name: ports[f"relay-{name}"] for name in WITNESSES})

    async def _witnesses_up(self) -> bool:
        if not self.services.is_running("up"):
            last = self.services.log("up").read_text(errors="replace").strip().splitlines()[-1:]
            raise DrillError(f"the witnesses ended: {(last or ['no message'])[0]}")
        return await self.client.is_up()

    # --- the job ---

    def job_environment(self) -> dict[str, str]:
        """Return the settings of the training script."""
        is_light = self.job.device == DEVICE_TYPE and self.job.parallel != "pp"
        return {
            **({"DRILL_LAYERS": "1"} if is_light else {}),
            "DRILL_STEPS": str(self.steps),
            "DRILL_SEED": str(self.seed),
            "DRILL_OUT": str(self.site.records()),
            "DRILL_CONTROL": str(self.site.control()),
            "DRILL_BATCH": "2",
            "DRILL_PACE": str(self.step_seconds),
            **self.job.environment(),
        }

    async def submit(self) -> None:
        """Submit the training job, and wait until its ranks have started."""
        before = self.attempt
        await self.scheduler.submit(self.job_environment())
        await until(
            lambda: self.has_started_after(before) or self.exit_status() is not None,
            "the launchers started no ranks",
            JOB_UP_SECONDS,
        )
        if not self.has_started_after(before):
            raise DrillError(f"the job's ranks cannot start; see {self.site.folder / 'logs'}")

    @property
    def attempt(self) -> int:
        """Number of the job's newest start. It grows over all submissions, with gaps."""
        return max(self.starts.read(), default=0)

    @property
    def ranks(self) -> list[StartedRank]:
        """The ranks of the newest start, in their order."""
        attempt = self.attempt
        return [start for _, start in sorted(self.starts.read().get(attempt, {}).items())]

    @property
    def job_nodes(self) -> list[str]:
        """The nodes of the job's slots."""
        return [start.node for start in self.ranks]

    def has_started_after(self, attempt: int) -> bool:
        """Return whether all ranks of a later attempt have started."""
        return self.attempt > attempt and len(self.ranks) == self.site.world

    def rank_pid(self, rank: int) -> int:
        """Return a rank's pid; raises DrillError if it does not run."""
        for start in self.ranks:
            if start.rank == rank and (pid := self.nodes[start.node].find_rank(start.pid)):
                return pid
        raise DrillError(f"rank {rank} does not run")

    def exit_status(self) -> int | None:
        """Return the job's exit status; None: it has not ended."""
        try:
            return int(self.site.status_file().read_text())
        except OSError, ValueError:
            return None

    def events(self) -> list[SchedulerEvent]:
        """Return what scheduler and launchers did, in the order of time."""
        events = list(self.scheduler.events)
        node_of_rank: dict[int, str] = {}
        for attempt, ranks in sorted(self.starts.read().items()):
            for rank, start in ranks.items():
                if node_of_rank.get(rank, start.node) != start.node:
                    events.append(
                        SchedulerEvent(t=start.t, what="replaced", slot=rank, to=start.node)
                    )
                node_of_rank[rank] = start.node
                events.append(
                    SchedulerEvent(
                        t=start.t, what="rank_started", node=start.node, rank=rank, attempt=attempt
                    )
                )
        return sorted(events, key=lambda event: event.t)

    # --- the witnesses ---

    async def ask(self, witness: str, path: str) -> Any:
        """Return a witness's answer to a GET as JSON, or None."""
        return await self.client.ask(witness, path)

    async def incidents(self) -> list[StoredIncident]:
        """Return all incidents with their history, from the first witness that answers."""
        for witness in WITNESSES:
            listed = await self.ask(witness, "/v1/incidents")
            if listed is not None:
                found = listed["incidents"] if isinstance(listed, dict) else listed
                incidents = [
                    await self.ask(witness, f"/v1/incidents/{incident['incident']}")
                    for incident in found
                ]
                return [
                    StoredIncident(
                        incident=incident["incident"],
                        state=incident["state"],
                        json=msgspec.Raw(msgspec.json.encode(incident)),
                    )
                    for incident in incidents
                    if incident is not None
                ]
        raise DrillError("no witness answers")
