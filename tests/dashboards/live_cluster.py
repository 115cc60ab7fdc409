"""A real cluster with Prometheus: emulated nodes, real agents and witnesses, a job, a fault.

Three nodes with GPUs, ports, kernel log and dcgm-exporter from `drills.harness`, read by real
agents; three witnesses; the deliverer; a job with two ranks. A GPU of one node falls off the bus,
the spare takes over its slot, and more faults are emulated on the node that was taken out.
A second job has a NaN loss. Prometheus scrapes everything once a second.
"""

import asyncio
import contextlib
import shutil
import sys
import time
import urllib.request
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from grafana_panels import filled
from prometheus_site import PrometheusSite as Prometheus
from prometheus_site import configure, prometheus, targets_of, with_numbers
from support.time_limits import PATIENT_DETECTION

from drills.drill.single_faults import wait_for_step
from drills.harness.emulated_node import EmulatedNode
from drills.harness.network import Loopback
from drills.harness.ports import free_port
from drills.harness.processes import JOB_UP_SECONDS, until
from drills.harness.training.cluster import DrillCluster
from drills.harness.training.site import JOB, WITNESSES, Site

#: The job has a rank on each but the last, which is the spare.
NODES = ("n1", "n2", "n3")
GPUS, PORTS = 2, 2
#: The GPU that falls off the bus, and its node.
SICK, GPU = NODES[1], 1
FAULT = "gpu.fallen_off_bus"
#: A node with a bad cable that stays in service.
WEAK = NODES[0]
FAULT_STEP = 10
#: Longest wait for the data of all queries, seconds.
DATA_SECONDS = 180.0
#: A second job, whose loss is NaN and which evaluates nearly all the time.
DIVERGED = """
import sys, time
sys.modules["torch"] = None  # its import takes seconds
import outrider
run = outrider.attach()
while True:
    for _ in range(5):
        with run.step():
            run.report(loss=float("nan"))
    run.phase("eval")
    time.sleep(2.0)
"""


@dataclass
class LiveSite(Site):
    """A drill's site whose agents run collectors and expose metrics."""

    agents_port: int = field(default_factory=free_port)
    deliverer_port: int = field(default_factory=free_port)
    emulated: dict[str, EmulatedNode] = field(default_factory=dict)

    def prepare(self) -> None:
        super().prepare()
        for number, node in enumerate(NODES):
            folder = self.folder / "nodes" / node
            self.scratch(node).mkdir(parents=True)
            self.emulated[node] = EmulatedNode(
                folder, gpus=GPUS, ports=PORTS, exporter=True, number=number
            )
            self._age_modules(node)
            self.config_path(node, new=True).write_text(
                f"{self._toml({})}\n[collectors]\n{self._collectors(node)}"
            )

    def _age_modules(self, node: str) -> None:
        """Emulate faulty modules and a hot card from the start, as they are read once a minute."""
        emulated = self.emulated[node]
        if node == SICK:
            emulated.cards["mlx5_1"].set(temperature=81.0, lanes=(3e-5, 9e-4, 9e-3))
            emulated.cards["mlx5_1"].set_alarms(hot=True, dark=True)
            sensors = emulated.sysfs / "class/infiniband/mlx5_1/device/hwmon/hwmon0"
            sensors.mkdir(parents=True)
            for name, text in (("input", "106000"), ("crit", "105000"), ("label", "asic")):
                (sensors / f"temp1_{name}").write_text(text)
        if node == WEAK:  # a port without a module
            (emulated.sysfs / "class/net/ens1/ethtool/module-50-00").unlink()

    def config_path(self, node: str | None = None, *, new: bool = False) -> Path:
        return self.folder / f"site-{node}.toml" if new else super().config_path(node)

    def environment(self, node: str | None = None) -> dict[str, str]:
        return self.emulated[node].environment() if node else {}

    def scratch(self, node: str) -> Path:
        """Return the mount of a node that its storage collector probes."""
        return self.folder / "scratch" / node

    def _collectors(self, node: str) -> str:
        return (
            f"interval_seconds = 1.0\nstorage_interval_seconds = 1.0\n{self.emulated[node].toml()}"
            f'ranks_of_socket = "{self.agent_socket(node)}"\n'
            f'rank_logs = [{{ glob = "{self.folder}/logs/rank-*.err", job = "{JOB}" }}]\n'
            f'[[collectors.mounts]]\npath = "{self.scratch(node)}"\nserver = "nas1"\n'
        )

    def _toml(self, relay_ports: dict[str, int]) -> str:
        text = super()._toml(relay_ports)
        for index, node in enumerate(NODES):
            old = f'node = "{node}"\nrack = "r{index}"\ngpus = 0\n'
            nics = ", ".join(f'mlx5_{port} = "leaf{index // 2}"' for port in range(PORTS))
            text = _swapped(
                text,
                old,
                f'node = "{node}"\nrack = "r{index // 2}"\ngpus = {GPUS}\nnics = {{ {nics} }}\n',
            )
        page = f'metrics_address = "node"\nmetrics_port = {self.agents_port}\nmetrics_seconds = 1.0'
        text = _swapped(text, "metrics_port = 0", page)
        text = _swapped(text, "collect = false\n", "")
        text = _swapped(text, "[detection]\n", PATIENT_DETECTION)
        text = _swapped(text, "[ledger]\n", "[ledger]\nlease_seconds = 60\n")
        return _swapped(
            text,
            "[[alerts.targets]]",
            f"[alerts]\nmetrics_port = {self.deliverer_port}\n\n[[alerts.targets]]",
        )


def _swapped(text: str, old: str, new: str) -> str:
    assert text.count(old) == 1, old
    return text.replace(old, new)


@dataclass(frozen=True)
class Live:
    """The cluster and its Prometheus, which go on while they are examined."""

    prometheus: Prometheus
    began: float
    site: LiveSite
    with_data: set[str] = field(default_factory=set)

    def ask(self, path: str, witness: str | None = None) -> Any:
        """Return a witness's answer; of a stream, its first message."""
        name = witness or WITNESSES[0]
        place = f"{self.site.network.hub_address()}:{self.site.ports[f'http-{name}']}"
        token = self.site.secret("viewer").read_text().strip()
        request = urllib.request.Request(
            f"http://{place}{path}", headers={"Authorization": f"Bearer {token}"}
        )
        with urllib.request.urlopen(request, timeout=60) as answer:
            return msgspec.json.decode(answer.readline().removeprefix(b"data: "))

    def at(self, expr: str) -> str:
        """Return an expression with the faulty node and the whole run as dashboard variables."""
        seconds = int(time.time() - self.began)
        for name, value in {
            "$node": SICK,
            "$job": JOB,
            "$__range_s": str(seconds),
            "$__range": f"{seconds}s",
        }.items():
            expr = expr.replace(name, value)
        return filled(expr)

    def has_had_data(self, expr: str) -> bool:
        """Return whether the expression had a value at any second of the run."""
        seconds = int(time.time() - self.began)
        # A panel ranks the jobs of the range's end, by which this one may have finished.
        moving = expr.replace(" @ end()", "")
        if expr not in self.with_data and with_numbers(self.prometheus.ask_range(moving, seconds)):
            self.with_data.add(expr)
        return expr in self.with_data


@contextlib.asynccontextmanager
async def live(folder: Path, shipped: Path, awaited: Sequence[str]) -> AsyncIterator[Live]:
    """Run the scenario until the expressions `awaited` have data, and keep its processes."""
    site = LiveSite(folder / "site", Loopback(), hung_after_seconds=600.0, nodes=NODES, world=2)
    site.prepare()
    began = time.time()
    try:
        async with DrillCluster(site, seed=1) as stage:
            (folder / "prometheus").mkdir()
            configure(
                folder / "prometheus",
                shipped,
                targets_of(site.config_path()),
                site.secret("viewer").read_text(),
            )
            with prometheus(folder / "prometheus") as asked:
                run = Live(asked, began, site)
                await _play(stage, run, awaited)
                yield run
    finally:
        for node in site.emulated.values():
            node.close()


async def _play(stage: DrillCluster, run: Live, awaited: Sequence[str]) -> None:
    """Start the job, break the GPU, wait for the recovery, then add more faults."""
    site = run.site
    await stage.submit()
    await wait_for_step(stage, FAULT_STEP, JOB_UP_SECONDS)
    sick = site.emulated[SICK]
    sick.xid(GPU, 79)
    sick.gpus.set_count(GPUS - 1)
    await until(lambda: stage.attempt == 2, "the job was not started again", JOB_UP_SECONDS)

    async def has_recovered() -> bool:
        views = (stored.view() for stored in await stage.incidents())
        return any(view.fault == FAULT and view.recovery for view in views)

    worse = asyncio.create_task(_add_faults(site))
    try:
        await until(has_recovered, "the job has not recovered", JOB_UP_SECONDS)
        await stage.client.operate("pause", on=True, who="ada", reason="a look at the brakes")
        site.emulated[NODES[0]].xid(GPU, 79)  # of a GPU that no rank uses, so the drain is refused
        variables = {"OUTRIDER_JOB": "diverged", "OUTRIDER_AGENT": site.agent_socket(NODES[2])}
        variables |= {"RANK": "0", "WORLD_SIZE": "1"}
        stage.services.start("diverged", sys.executable, "-c", DIVERGED, **variables)
        deadline = time.monotonic() + DATA_SECONDS  # after it, the tests name what has no data
        for expr in awaited:
            while time.monotonic() < deadline and not await asyncio.to_thread(
                run.has_had_data, expr
            ):
                await asyncio.sleep(0.5)
    finally:
        worse.cancel()


async def _add_faults(site: LiveSite) -> None:
    """Increase the error counters of the faulty node every second."""
    shutil.rmtree(site.scratch(SICK))
    sick, weak = site.emulated[SICK], site.emulated[WEAK]
    for second in range(1, 600):
        sick.gpus.set(
            0,
            temp_c=91,
            throttle=0x40,
            pcie__width=8,
            pcie__replay=second,
            nvlinks_down=1,
            remap__pending=1,
            remap__failed=1,
            ecc__volatile__corrected__dram=second,
            ecc__volatile__uncorrected__dram=second,
            field38=second,
        )
        sick.flaps("mlx5_1", second)
        sick.memory_errors(corrected=second, uncorrected=0)
        for card in (sick.cards["mlx5_0"], weak.cards["mlx5_0"]):
            card.fec(corrected=40_000 * second, uncorrectable=25 * second)
        weak.count(
            "mlx5_0",
            symbol_error=50 * second,
            local_ack_timeout_err=second,
            port_xmit_wait=10 * second,
        )
        sick.link("mlx5_1", up=False)
        if second % 5 == 0:
            sick.kernel(f"INFO: task python:{second} blocked for more than 120 seconds.")
        await asyncio.sleep(1.0)
