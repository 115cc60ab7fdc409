"""The site's side of a drill: start `outrider run` on the nodes, and receive Outrider's webhooks.

The launchers restart the job within its nodes. A scheduler is asked only where they cannot. The
receiver checks signatures, and drops a repeated `webhook-id`, an old `fence` and an old attempt.
"""

import abc
import asyncio
import contextlib
import signal
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

import msgspec
from aiohttp import web

from alerts.targets.webhook import WebhookVerificationError, read_secrets, verify
from alerts.webhook_schema import Data, Message, read_message
from drills.harness.processes import OUTRIDER, send_signal, until
from drills.harness.training.nodes import DrillNode
from drills.harness.training.records import StartLog
from drills.harness.training.site import JOB, Site
from drills.job import MODULES, SPLIT_MODULES
from drills.job.control import STARTS_IN_SUBMISSION

#: Remembered webhook ids; a drill has a few dozen.
IDS_MAX: Final = 4096
#: Time-out of the connections between ranks, seconds: a lost host shows as a transport error.
PEER_SECONDS: Final = 3


class SchedulerEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One event of the scheduler's log. What does not apply is None.

    Attributes:
        t: monotonic seconds.
        type, status, webhook: of a webhook; `status` is the answer to it.
    """

    t: float
    what: str
    node: str | None = None
    rank: int | None = None
    attempt: int | None = None
    slot: int | None = None
    to: str | None = None
    reason: str | None = None
    type: str | None = None
    status: str | None = None
    webhook: Data | None = None


class DrillScheduler(abc.ABC):
    """What all schedulers of the drill share: the job's command, and the receiver of webhooks.

    Attributes:
        events: a log for the report.
        quarantined: nodes that Outrider quarantined.
        submissions: how often the job was submitted, also by an interrupted campaign.
        environment: what the deliverer needs to reach this scheduler.
        requeue_seconds: how much longer a recovery may take if the allocation has to change.
    """

    requeue_seconds = 0.0

    def __init__(self, site: Site, nodes: Mapping[str, DrillNode]) -> None:
        self.site = site
        self.nodes = nodes
        self.events: list[SchedulerEvent] = []
        self.quarantined: set[str] = set()
        newest = max(StartLog(site.records()).read(), default=-1)
        self.submissions = newest // STARTS_IN_SUBMISSION + 1
        self.environment: dict[str, str] = {}
        self.job_environment: dict[str, str] = {}
        self._secrets = read_secrets([str(site.secret("webhook"))])
        self._answer_seconds = 0.0
        self._is_down = False
        self._seen: OrderedDict[str, None] = OrderedDict()
        self._runner = web.AppRunner(self.application())

    def note(self, what: str, **data: Any) -> None:
        """Add an event to the log; `data`: fields of `SchedulerEvent`."""
        self.events.append(SchedulerEvent(t=time.monotonic(), what=what, **data))

    async def start(self) -> None:
        """Listen for webhooks; raises OSError if the port is in use."""
        await self._runner.setup()
        host = self.site.network.hub_address()
        await web.TCPSite(self._runner, host, self.site.ports["webhooks"]).start()

    async def stop(self) -> None:
        """End what `start` began."""
        if self._runner.server is not None:
            await self._runner.cleanup()

    # --- the job ---

    async def submit(self, environment: Mapping[str, str]) -> None:
        """Start the job on all nodes in service; those beyond its size are spares."""
        self.site.status_file().unlink(missing_ok=True)
        self.job_environment = {
            **environment,
            "DRILL_SUBMISSION": str(self.submissions),
            "OUTRIDER_JOB": JOB,
            "OUTRIDER_SNAPSHOTS": str(self.site.snapshots()),
            "OUTRIDER_PEER_TIMEOUT": str(PEER_SECONDS),
            "OMP_NUM_THREADS": "1",
        }
        self.submissions += 1
        await self._start_job()

    async def submit_again(self) -> None:
        """Cancel the job and submit it again, as a person does."""
        await self.cancel()
        await self.submit(self.job_environment)

    def launcher_command(self, *options: str) -> list[str]:
        """Return the command of each node."""
        is_split = self.job_environment.get("DRILL_PARALLEL", "ddp") != "ddp"
        modules = (*MODULES, *SPLIT_MODULES) if is_split else MODULES
        return [
            *(*OUTRIDER, "run"),
            f"--nnodes={self.site.world}",
            f"--preload={','.join(modules)}",
            f"--log-dir={self.site.folder / 'logs'}",
            f"--status-file={self.site.status_file()}",
            "--redirects=3",
            *options,
            *("--module", "drills.job"),
        ]

    @abc.abstractmethod
    async def _start_job(self) -> None:
        """Start the launchers of a new submission."""

    @abc.abstractmethod
    async def cancel(self) -> None:
        """End the job with SIGTERM."""

    @abc.abstractmethod
    async def node_is_up(self, node: DrillNode) -> None:
        """Start on a node in service what is missing there."""

    def expected_spares(self) -> int:
        """Return how many spares the job has at least, once all nodes are repaired."""
        return 0

    @contextlib.asynccontextmanager
    async def idle_node(self) -> AsyncIterator[None]:
        """Keep other jobs from taking all nodes."""
        yield

    # --- faults ---

    async def answer_late(self, seconds: float) -> None:
        """Hold all requests back for some time."""
        self._answer_seconds = seconds
        await asyncio.sleep(seconds)
        self._answer_seconds = 0.0

    async def be_down(self, seconds: float) -> None:
        """Refuse all requests for some time."""
        self._is_down = True
        await asyncio.sleep(seconds)
        self._is_down = False

    # --- webhooks ---

    def application(self) -> web.Application:
        """Return the webhook receiver."""
        application = web.Application(client_max_size=1 << 20)
        application.router.add_post("/webhooks", self._receive)
        return application

    async def _receive(self, request: web.Request) -> web.Response:
        body = await request.read()
        await asyncio.sleep(self._answer_seconds)
        if self._is_down:
            return web.json_response({"error": "the scheduler does not work"}, status=503)
        try:
            verify(self._secrets, body, request.headers)
        except WebhookVerificationError as error:
            return web.json_response({"error": f"signature: {error}"}, status=401)
        message_id = request.headers["webhook-id"]
        if message_id in self._seen:
            return web.json_response({"status": "repeated"})
        try:
            message = read_message(body)
            status = await self._carry_out(message)
        except (msgspec.MsgspecError, KeyError) as error:
            return web.json_response({"error": f"body: {error!r}"}, status=422)
        self._seen[message_id] = None
        if len(self._seen) > IDS_MAX:
            self._seen.popitem(last=False)
        self.note("webhook", type=message.type, status=status, webhook=message.data)
        return web.json_response({"status": status})

    async def _carry_out(self, message: Message) -> str:
        """Carry out one request and return its status. Raise KeyError for an unknown node."""
        data = message.data
        if data.dry_run:
            return "dry_run"
        match message.type:
            case "node.quarantine.requested":
                self.quarantined.add(self.nodes[data.node or ""].name)
            case "node.release.requested":
                self.quarantined.discard(self.nodes[data.node or ""].name)
            case "agent.restart.requested":
                await self.nodes[data.node or ""].start_agent()
                self.note("agent_started", node=data.node)
            case "job.restart.requested":
                return await self._requeue(data)
            case _:
                return "noted"
        return "done"

    async def _requeue(self, order: Data) -> str:
        return "noted"


class LocalScheduler(DrillScheduler):
    """Keeps a launcher on every node in service, as Kubernetes keeps a job's pods."""

    def __init__(self, site: Site, nodes: Mapping[str, DrillNode]) -> None:
        super().__init__(site, nodes)
        self._start = 0  # of the present submission
        self._fence = 0
        self._first = ""

    def expected_spares(self) -> int:
        return len(self.nodes) - self.site.world

    async def _start_job(self) -> None:
        self._start = 0
        await self._start_launchers()

    async def _start_launchers(self) -> None:
        self._start += 1
        usable = [
            node
            for name, node in self.nodes.items()
            if name not in self.quarantined and not node.is_lost
        ]
        for node_rank, node in enumerate(usable):
            self._first = usable[0].name
            await self._start_launcher(node, f"--node-rank={node_rank}")

    async def node_is_up(self, node: DrillNode) -> None:
        await self._start_launcher(node)

    async def _start_launcher(self, node: DrillNode, *options: str) -> None:
        site = self.site
        words = self.launcher_command(
            f"--rdzv-endpoint={site.address(self._first)}:{site.ports['launchers']}",
            f"--local-addr={site.address(node.name)}",
            f"--node={node.name}",
            *options,
        )
        own = {
            "OUTRIDER_AGENT": site.agent_socket(node.name),
            "OUTRIDER_LAUNCH": str(self.submissions),
            "OUTRIDER_ATTEMPT": str(self._start),
            "DRILL_ADDRESS": site.address(node.name),
        }
        await node.run("launcher", words, self.job_environment | own)

    async def cancel(self) -> None:
        await self._end_launchers(signal.SIGTERM)

    async def _end_launchers(self, number: signal.Signals) -> None:
        nodes = [node for node in self.nodes.values() if node.is_running("launcher")]
        send_signal([node.pid("launcher") for node in nodes], number)
        await until(
            lambda: not any(node.is_running("launcher") for node in nodes), "the job does not end"
        )

    async def _requeue(self, order: Data) -> str:
        if order.job != JOB:
            raise KeyError(order.job)
        if order.fence <= self._fence:
            return "old fence"
        if order.launch not in (None, str(self.submissions)):
            return "old submission"
        if order.attempt not in (None, self._start):
            return "old attempt"
        self._fence = order.fence
        await self._end_launchers(signal.SIGKILL)
        self.site.status_file().unlink(missing_ok=True)
        await self._start_launchers()
        return "done"
