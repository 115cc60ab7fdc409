"""`outrider up --demo`: an emulated fleet of 200 nodes, whose faults real witnesses find.

`prepare` writes the configuration of the site; `serve` emulates everything outside Outrider:
heartbeats, training steps, the agents' metrics, a fault now and then, and the scheduler that
restarts the jobs.
"""

import asyncio
import contextlib
import itertools
import math
import random
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from aiohttp import web
from msgspec.structs import replace

from alerts.targets.webhook import WebhookVerificationError, verify
from alerts.webhook_schema import Data, read_message
from detectors.witness.status.chart_data import ROWS_MAX
from drills.demo_metrics import (
    GPUS,
    HOT_CELSIUS,
    HOT_MHZ,
    MOUNT,
    NIC,
    EmulatedAgent,
    node_address,
    serving,
)
from drills.demo_past import TEAMS, PastJob, write_past
from drills.harness.ports import free_port
from drills.harness.processes import DrillError
from drills.harness.settings import free_members, node_settings, watch_settings, webhook_settings
from drills.harness.site_client import SiteClient, receiving
from outrider.config.agent import AgentSection
from outrider.config.alerts import AlertsConfig
from outrider.config.fleet import FleetSection
from outrider.config.security import SecuritySection
from outrider.config.site import Config, read_config
from outrider.config.witness import WitnessSection
from outrider.model.coverage import COLLECTOR_REPORT, COLLECTORS
from outrider.protocol.wire import (
    signal_id,
)
from outrider.signals import Signal, encode_batch

NODES: Final = 200
NODES_PER_RACK: Final = 8
SPARES: Final = 8
#: Job -> number of nodes and seconds of a step.
JOBS: Final = {"llm-70b": (96, 4.2), "moe-8x22b": (48, 2.9), "vision": (24, 1.3), "eval": (8, 0.9)}
#: Index of the slow node in each job.
SLOW_NODE: Final = 6
#: Time between two readings of a node's GPUs, seconds.
READ_SECONDS: Final = 10
#: The same for its error counts.
COUNT_SECONDS: Final = 60
#: A job takes a periodic snapshot after so many steps.
SNAPSHOT_STEPS: Final = 10
#: The first fault, and the time between two, seconds.
FIRST_FAULT_SECONDS: Final = 15.0
FAULT_SECONDS: Final = (20.0, 60.0)
#: How long a restarted job initializes, and a repair takes, seconds.
START_SECONDS: Final = 4.0
REPAIR_SECONDS: Final = 150.0
#: How long a fault lasts that ends by itself, seconds.
PASSING_SECONDS: Final = 100.0
#: Signals of one request. While so many wait for a witness, no steps and readings are added.
BATCH: Final = 2000
#: Sender of all signals: the witnesses number them by it.
SENDER: Final = "demo"
#: The demo breaks as much in an hour as a real site in weeks, so limits by the hour are off.
POLICY: Final = """[policy]
job_restarts_max = 0
cluster_actions_per_hour = 0
rack_actions_per_hour = 0
switch_actions_per_hour = 0
lemon_count = 0
refill_spares = true
"""


def prepare(folder: Path) -> Path:
    """Write the configuration and past of the emulated site into `folder`; return the former."""
    folder.mkdir(parents=True, exist_ok=True)
    port = free_port()
    nodes = "".join(
        node_settings(
            f"gpu-{index:03}",
            address=node_address(index),
            gpus=GPUS,
            rack=f"r{index // NODES_PER_RACK + 1:02}",
            nics={"mlx5_0": f"leaf-{index // 32 + 1}"},
        )
        for index in range(NODES)
    )
    spares = ", ".join(f'"gpu-{index:03}"' for index in range(NODES - SPARES, NODES))
    target = webhook_settings(folder, "scheduler", f"http://127.0.0.1:{port}/")
    path = folder / "outrider.toml"
    path.write_text(
        f"# Written by `outrider up --demo`: an emulated fleet.\n"
        f'[site]\nname = "demo"\nmode = "act"\n\n{POLICY}\n{TEAMS}\n'
        f'[agent]\nmetrics_address = "node"\nmetrics_port = {free_port()}\n'
        f"[alerts]\nmetrics_port = {free_port()}\n"
        f"[fleet]\nspares = [{spares}]\n{nodes}\n"
        f"{watch_settings(folder, free_members(3), own_credentials=True)}\n{target}",
        encoding="utf-8",
    )
    config = read_config(path)
    jobs = DemoFleet(config, random.Random()).jobs  # noqa: S311 - only their nodes are used
    past = {name: PastJob(job.nodes, job.step_seconds) for name, job in jobs.items()}
    asyncio.run(write_past(config, past, GPUS))
    return path


@dataclass
class DemoJob:
    """A job that trains. `is_stalled`: it is blocked by a failed member."""

    name: str
    nodes: list[str]
    step_seconds: float
    attempt: int = 1
    step: int = 0
    next_step_t: float = 0.0
    is_stalled: bool = False
    loss_is_nan: bool = False


@dataclass
class DemoFleet:
    """State of everything that is emulated.

    Attributes:
        silent: nodes that send no heartbeats.
        next_faults: the rest of a round, in which each fault comes once.
    """

    config: Config
    chance: random.Random
    jobs: dict[str, DemoJob] = field(default_factory=dict)
    silent: set[str] = field(default_factory=set)
    out: dict[str, float] = field(default_factory=dict)  # node -> when its repair is done
    agents: dict[str, EmulatedAgent] = field(default_factory=dict)
    pending: list[Signal] = field(default_factory=list)
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    next_faults: list[Callable[[DemoJob, str, int], str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        names = [node.node for node in self.config.get(FleetSection).nodes]
        for number, node in enumerate(names):
            self.agents[node] = EmulatedAgent(node, number, partial(self._is_busy, node))
        for job, (count, seconds) in JOBS.items():
            step = self.chance.randrange(1000, 9000)
            self.jobs[job] = DemoJob(job, names[:count], seconds, step=step)
            names = names[count:]

    def _is_busy(self, node: str) -> bool:
        return any(node in job.nodes and not job.is_stalled for job in self.jobs.values())

    def _notify_agents(self, job: DemoJob, kind: str, value: int | str, **data: Any) -> None:
        """Send the same signal from each rank of a job to the agent of its node."""
        data["attempt"] = job.attempt
        signal = Signal(t=time.monotonic(), kind=kind, job=job.name, value=value, data=data)
        for rank in range(len(job.nodes) * GPUS):
            self.agents[job.nodes[rank // GPUS]].jobs.observe(replace(signal, rank=rank))

    def _snapshot(self, job: DemoJob, cause: str) -> None:
        for state in ("begin", "staged", "committed"):
            self._notify_agents(job, "snapshot", job.step, state=state, cause=cause, seconds=0.4)

    # --- signals ---

    def emit(self, kind: str, **fields: Any) -> None:
        """Queue a signal for the witnesses."""
        name = signal_id(SENDER, "demo", 1, next(self.numbers))
        self.pending.append(Signal(t=time.monotonic(), kind=kind, source="demo", id=name, **fields))

    def describe(self, job: DemoJob) -> None:
        """Report which ranks of a job run where."""
        slots = [[node, gpu] for node in job.nodes for gpu in range(GPUS)]
        data = {"slots": slots, "attempt": job.attempt, "synchronous": True}
        self.emit("job", job=job.name, value=job.attempt, data=data)

    def train(self, now: float) -> None:
        """Finish the steps that are due."""
        for job in self.jobs.values():
            if job.is_stalled or now < job.next_step_t:
                continue
            seconds = job.step_seconds * self.chance.uniform(0.97, 1.04)
            job.next_step_t = now + seconds
            job.step += 1
            loss = 1.6 + 6 * math.exp(-job.step / 2500) + self.chance.gauss(0, 0.02)
            data = {
                "attempt": job.attempt,
                "step_s": seconds,
                "age_s": 0.0,
                "loss": "NaN" if job.loss_is_nan else round(loss, 4),
            }
            self.emit("step", job=job.name, value=job.step, data=data)
            self._notify_agents(
                job,
                "step",
                job.step,
                step_s=seconds,
                data_s=0.03 * seconds,
                compute_s=0.72 * seconds,
                wait_s=0.25 * seconds,
                loss=math.nan if job.loss_is_nan else loss,
                reference_loss=1.6 + 6 * math.exp(-job.step / 2500),
                grad_norm=self.chance.uniform(0.8, 1.1),
                lr=3e-4,
                tokens=8192,
                unchanged=0,
            )
            if job.step % SNAPSHOT_STEPS == 0:
                self._snapshot(job, "periodic")
            # Enough ranks report to fill the console's heat map. One node is a little slow.
            ranks = len(job.nodes) * GPUS
            for rank in range(0, ranks, math.ceil(ranks / ROWS_MAX)):
                share = self.chance.gauss(0.765 if rank // GPUS == SLOW_NODE else 0.72, 0.005)
                own = data | {"compute_s": seconds * share}
                node = job.nodes[rank // GPUS]
                self.emit("step", node=node, job=job.name, rank=rank, value=job.step, data=own)

    def read_gpus(self, nodes: list[str]) -> None:
        """Report the gauges of the GPUs of some nodes."""
        busy = {node for job in self.jobs.values() if not job.is_stalled for node in job.nodes}
        for node, gpu in itertools.product(sorted({*nodes} - self.silent), range(GPUS)):
            load = self.chance.uniform(0.92, 1.0) if node in busy else 0.0
            data: dict[str, object] = {
                "temp_c": round(32 + gpu + 33 * load),
                "power_w": round(75 + 580 * load),
                "sm_mhz": 1980 if load else 345,
                "util": round(100 * load),
                "throttle": [],
            }
            if self.agents[node].is_hot(gpu):
                data |= {"temp_c": HOT_CELSIUS, "sm_mhz": HOT_MHZ, "throttle": ["hw_thermal"]}
            self.emit("gpu_state", node=node, gpu=gpu, data=data)

    def read_counts(self, nodes: list[str], minutes: int) -> None:
        """Report error counts of a GPU and a port of some nodes, far below any limit."""
        for node in sorted({*nodes} - self.silent):
            number = int(node.rpartition("-")[2])
            gpu, count = number % GPUS, (number + minutes) // 20
            self.emit("ecc", node=node, gpu=gpu, data={"scope": "aggregate", "corrected": count})
            self.emit("nvlink", node=node, gpu=gpu, data={"link": 0, "replay": count // 3})
            self.emit("port_counters", node=node, nic="mlx5_0", data={"symbol_error": count // 2})

    def identify_gpus(self, nodes: list[str]) -> None:
        """Report what a vendor asks about the GPUs of some nodes."""
        for node in sorted({*nodes} - self.silent):
            gpus = [
                {"gpu": gpu, "serial": f"DEMO-{node}-{gpu}", "model": "emulated", "driver": "demo"}
                for gpu in range(GPUS)
            ]
            self.emit("gpu_count", node=node, value=GPUS, data={"expected": GPUS, "gpus": gpus})

    def report_collectors(self, nodes: list[str]) -> None:
        """Report that all collectors of some nodes read their sources."""
        states = {names[0]: {"state": "reads"} for names in COLLECTORS.values()}
        for node in nodes:
            self.emit(COLLECTOR_REPORT, node=node, data={"states": states})

    # --- faults ---

    def break_something(self) -> str:
        """Inject one fault; return what it is."""
        job = self.chance.choice([job for job in self.jobs.values() if not job.is_stalled])
        node = self.chance.choice(job.nodes)
        gpu = self.chance.randrange(GPUS)
        if not self.next_faults:
            others = [
                *(self._kill_rank, self._lose_node, self._corrupt_memory, self._lose_link),
                *(self._remap_memory, self._corrupt_loss, self._overheat_gpu, self._hang_mount),
                self._lose_witness,
            ]
            self.chance.shuffle(others)
            # The first one shows a whole recovery.
            self.next_faults = [self._lose_gpu, *others]
        return self.next_faults.pop(0)(job, node, gpu)

    def _log_xid(self, node: str, gpu: int, code: int, text: str) -> None:
        pci = f"0000:{0x1B + 16 * gpu:02x}:00"
        line = f"NVRM: Xid (PCI:{pci}): {code}, {text}"
        self.emit("xid", node=node, gpu=gpu, pci=pci, value=code, text=line)
        self.agents[node].xids[pci, code] += 1

    def _rank(self, job: DemoJob, node: str, gpu: int) -> int:
        return job.nodes.index(node) * GPUS + gpu

    def _lose_gpu(self, job: DemoJob, node: str, gpu: int) -> str:
        self._log_xid(node, gpu, 79, "GPU has fallen off the bus.")
        self.agents[node].lost_gpus.add(gpu)
        job.is_stalled = True
        return f"GPU {gpu} of {node} falls off the bus"

    def _kill_rank(self, job: DemoJob, node: str, gpu: int) -> str:
        rank = self._rank(job, node, gpu)
        data = {"attempt": job.attempt}
        self.emit("process_exit", node=node, job=job.name, rank=rank, value=-9, data=data)
        self.agents[node].jobs.observe(self.pending[-1])
        job.is_stalled = True
        return f"rank {rank} of {job.name} is killed"

    def _lose_node(self, job: DemoJob, node: str, _gpu: int) -> str:
        self.silent.add(node)
        job.is_stalled = True
        for peer in self.chance.sample([name for name in job.nodes if name != node], 3):
            rank = self._rank(job, peer, 0)
            data = {"library": "nccl", "peer": node, "attempt": job.attempt}
            text = f"NCCL WARN socketProgress: connection closed by remote peer {node}"
            self.emit("collective_error", node=peer, job=job.name, rank=rank, data=data, text=text)
        return f"{node} loses power"

    def _remap_memory(self, _job: DemoJob, node: str, gpu: int) -> str:
        self._log_xid(node, gpu, 63, "Row Remapper: New row marked for remapping")
        return f"GPU {gpu} of {node} marks a memory row for remapping"

    def _corrupt_loss(self, job: DemoJob, _node: str, _gpu: int) -> str:
        job.loss_is_nan = True
        return f"the loss of {job.name} becomes NaN"

    def _corrupt_memory(self, job: DemoJob, node: str, gpu: int) -> str:
        self._log_xid(node, gpu, 95, "Uncontained: FBHUB. RST: Yes, D-RST: No")
        self.agents[node].uncorrected[gpu] += 1
        job.is_stalled = True
        return f"GPU {gpu} of {node} has an uncorrectable memory error"

    def _lose_link(self, job: DemoJob, node: str, _gpu: int) -> str:
        self.agents[node].is_port_down = True
        self._report_link(node)
        job.is_stalled = True
        for name in {node, *self.chance.sample(job.nodes, 3)}:
            rank = self._rank(job, name, 0)
            data = {"library": "nccl", "attempt": job.attempt}
            text = f"[Rank {rank}] Watchdog caught collective operation timeout"
            self.emit(
                "collective_timeout", node=name, job=job.name, rank=rank, data=data, text=text
            )
        return f"the cable of {node} fails"

    def _report_link(self, node: str) -> None:
        state = "down" if self.agents[node].is_port_down else "up"
        self.emit("link", node=node, nic=NIC["nic"], port=NIC["port"], data={"state": state})

    def _overheat_gpu(self, _job: DemoJob, node: str, _gpu: int) -> str:
        self.agents[node].passing["hot_gpu"] = time.monotonic() + PASSING_SECONDS
        return f"GPU 0 of {node} overheats"

    def _hang_mount(self, _job: DemoJob, node: str, _gpu: int) -> str:
        self.agents[node].passing["hung_mount"] = time.monotonic() + PASSING_SECONDS
        return f"{MOUNT} stops answering on {node}"

    def _lose_witness(self, _job: DemoJob, node: str, _gpu: int) -> str:
        self.agents[node].passing["lost_witness"] = time.monotonic() + PASSING_SECONDS
        return f"{node} loses contact with one witness, which must cause no incident"

    def follow_passing_faults(self, now: float) -> None:
        """Report the mounts that hang, and end the faults whose time is over."""
        for node, agent in self.agents.items():
            if (end_t := agent.passing.get("hung_mount")) is not None:
                hang = {"ok": False, "error": "hang", "seconds": now - end_t + PASSING_SECONDS}
                data = {"operation": "probe", **(hang if now < end_t else {"ok": True})}
                self.emit("storage", node=node, mount=MOUNT, data=data)
            agent.passing = {fault: t for fault, t in agent.passing.items() if now < t}

    def answer_probes(self) -> None:
        """Report what neighbours of silent nodes find, as agents do on the witnesses' request."""
        alive = [
            node for job in self.jobs.values() for node in job.nodes if node not in self.silent
        ]
        for node in self.silent - self.out.keys():
            for neighbour in self.chance.sample(alive, 3):
                data = {"by": neighbour, "answer": "none", "seconds": 0.4}
                self.emit("probe", node=node, value="none", data=data)

    # --- the scheduler ---

    async def carry_out(self, kind: str, order: Data) -> None:
        """Do what a webhook asks for."""
        if order.dry_run:
            return
        if kind == "job.snapshot.requested" and order.job in self.jobs:
            job = self.jobs[order.job]
            data = {"state": "committed", "fence": order.fence, "attempt": job.attempt}
            self.emit("snapshot", job=job.name, value=job.step, data=data)
            self._snapshot(job, "emergency")
        elif kind in ("node.quarantine.requested", "node.drain.requested") and order.node:
            self.out[order.node] = time.monotonic() + REPAIR_SECONDS
        elif kind == "job.restart.requested" and order.job in self.jobs:
            job = self.jobs[order.job]
            if order.attempt not in (None, job.attempt):
                return
            for item in order.replace:
                node_index = item.slot // GPUS
                if item.to or job.nodes[node_index] == item.from_:
                    job.nodes[node_index] = item.to or self._free_node() or item.from_
            job.is_stalled = True
            job.attempt += 1
            self._notify_agents(job, "phase", "init")
            await asyncio.sleep(START_SECONDS / 2)
            self.describe(job)
            await asyncio.sleep(START_SECONDS / 2)
            job.next_step_t = time.monotonic() + job.step_seconds
            job.is_stalled = job.loss_is_nan = False

    def _free_node(self) -> str | None:
        """Return a repaired node without a job, for a restart that names no spare."""
        fleet = self.config.get(FleetSection)
        used = {node for job in self.jobs.values() for node in job.nodes}
        unfit = {*used, *self.out, *self.silent, *fleet.spares}
        return next((node.node for node in fleet.nodes if node.node not in unfit), None)

    def repaired(self, now: float) -> list[str]:
        """Return the nodes whose repair is done."""
        done = [node for node, ready_t in self.out.items() if now >= ready_t]
        for node in done:
            del self.out[node]
            self.silent.discard(node)
            self.agents[node].repair()
            self._report_link(node)
        return done


class DemoServices:
    """Connects the emulated fleet with the witnesses and the deliverer."""

    def __init__(self, config: Config, fleet: DemoFleet) -> None:
        self._fleet = fleet
        self._members = config.get(WitnessSection).members
        self._security = config.get(SecuritySection)
        self._target = config.get(AlertsConfig).targets[0]
        self._nodes = [node.node for node in config.get(FleetSection).nodes]
        self._metrics_port = config.get(AgentSection).metrics_port
        self._sequence = itertools.count(1)
        self._heartbeats_sent = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Emulate until cancelled."""
        port = int(self._target.url.rstrip("/").rpartition(":")[2])
        self._client = SiteClient(self._members, self._security.operator_tokens()[0])
        fleet = self._fleet
        metrics_server = serving(
            [*fleet.agents.values()], self._metrics_port, fleet.silent.__contains__
        )
        async with self._client, receiving(self._receive, port=port), metrics_server:
            for job in self._fleet.jobs.values():
                self._fleet.describe(job)
            self._fleet.report_collectors(self._nodes)
            await asyncio.gather(self._beat(), self._send(), self._break())

    async def _beat(self) -> None:
        credentials = {node: self._security.issue(node) for node in self._nodes}
        while True:
            sequence = next(self._sequence)
            for node, credential in credentials.items():
                if node not in self._fleet.silent:
                    witnesses = self._fleet.agents[node].witnesses()
                    self._client.send_heartbeat(credential, "demo", sequence, *witnesses)
            self._fleet.answer_probes()
            if len(self._fleet.pending) < BATCH:
                self._fleet.read_gpus(self._nodes[sequence % READ_SECONDS :: READ_SECONDS])
                minutes, second = divmod(sequence, COUNT_SECONDS)
                self._fleet.read_counts(self._nodes[second::COUNT_SECONDS], minutes)
                self._fleet.identify_gpus(self._nodes[second::COUNT_SECONDS])
            await asyncio.sleep(1.0)

    async def _send(self) -> None:
        token = self._security.service_token()
        while True:
            await asyncio.sleep(0.2)
            if len(self._fleet.pending) < BATCH:
                self._fleet.train(time.monotonic())
            batch = self._fleet.pending[:BATCH]
            if not batch:
                continue
            body = encode_batch(batch)
            answers = [
                self._client.send_signals(member.name, body, token, SENDER)
                for member in self._members
            ]
            if all(await asyncio.gather(*answers)):  # else all of it again: repeats are dropped
                del self._fleet.pending[: len(batch)]
                self._heartbeats_sent.set()

    async def _break(self) -> None:
        """Inject faults and return repaired nodes, once all witnesses listen."""
        await self._heartbeats_sent.wait()
        next_t = time.monotonic() + FIRST_FAULT_SECONDS
        while True:
            await asyncio.sleep(1.0)
            now = time.monotonic()
            self._fleet.follow_passing_faults(now)
            for node in self._fleet.repaired(now):
                await self._release(node)
            if now >= next_t:
                next_t = now + self._fleet.chance.uniform(*FAULT_SECONDS)
                with contextlib.suppress(IndexError):  # every job waits for a restart
                    click.echo(f"demo: {self._fleet.break_something()}")

    async def _release(self, node: str) -> None:
        with contextlib.suppress(DrillError):
            await self._client.operate("release", node=node, who="technician", reason="repaired")

    async def _receive(self, request: web.Request) -> web.Response:
        body = await request.read()
        secrets = tuple(Path(name).read_text().strip() for name in self._target.secret_files)
        try:
            verify(secrets, body, request.headers)
        except WebhookVerificationError as error:
            return web.json_response({"error": str(error)}, status=401)
        message = read_message(body)
        task = asyncio.create_task(self._fleet.carry_out(message.type, message.data))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return web.json_response({"status": "done"})


def serve(config_path: str | None) -> int:
    """Run the emulated fleet, as a service of `outrider up --demo`."""
    config = read_config(config_path)
    fleet = DemoFleet(config, random.Random())  # noqa: S311 - faults, not secrets

    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await DemoServices(config, fleet).run()

    asyncio.run(main())
    return 0
