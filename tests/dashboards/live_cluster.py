"""A real cluster with Prometheus: emulated nodes, real agents and witnesses, a job, a fault.

Five nodes with GPUs, ports, kernel log and dcgm-exporter from `tests.support`, read by real
agents; three witnesses; the deliverer; a job with four ranks. A GPU of one node falls off the bus,
the spare takes over its slot, and more faults are emulated on the node that was taken out.
Prometheus scrapes everything once a second.
"""

import asyncio
import contextlib
import shutil
import time
import urllib.request
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from grafana_panels import filled
from prometheus_site import PrometheusSite as Prometheus
from prometheus_site import configure, prometheus, targets_of, with_numbers

from drills.drill.single_faults import wait_for_step
from drills.harness.emulated_node import EmulatedNode
from drills.harness.network import Loopback
from drills.harness.ports import free_port
from drills.harness.processes import until
from drills.harness.training.cluster import DrillCluster
from drills.harness.training.site import JOB, NODES, WITNESSES, Site

GPUS, PORTS = 2, 2
#: The GPU that falls off the bus, and its node.
SICK, GPU = NODES[1], 1
FAULT = "gpu.fallen_off_bus"
#: A node with a bad cable that stays in service.
WEAK = NODES[2]
#: The step of the fault, and the step at which the run ends.
FAULT_STEP, SEEN_STEP = 30, 110
#: Time for Prometheus and its rules to process the last change, seconds.
ROUNDS_SECONDS = 6.0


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
            f'rank_logs = [{{ glob = "{self.folder}/logs/rank-*.err", job = "{JOB}" }}]\n'
            f'[[collectors.mounts]]\npath = "{self.scratch(node)}"\nserver = "nas1"\n'
        )

    def _toml(self, relay_ports: dict[str, int]) -> str:
        text = super()._toml(relay_ports)
        for index, node in enumerate(NODES):
            old = f'node = "{node}"\nrack = "r{index}"\ngpus = 0\n'
            nics = ", ".join(f'mlx5_{port} = "leaf{index // 3}"' for port in range(PORTS))
            text = _swapped(
                text,
                old,
                f'node = "{node}"\nrack = "r{index // 2}"\ngpus = {GPUS}\nnics = {{ {nics} }}\n',
            )
        page = f'metrics_address = "node"\nmetrics_port = {self.agents_port}\nmetrics_seconds = 1.0'
        text = _swapped(text, "metrics_port = 0", page)
        text = _swapped(text, "collect = false\n", "")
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
    """The state at the end of the run: Prometheus, duration, and incidents.

    The cluster goes on while it is examined. Prometheus has had time to see `incidents`, and until
    `ended` it can have seen no others than `incidents_at_end`.
    """

    prometheus: Prometheus
    began: float
    incidents: tuple[dict[str, Any], ...]
    ended: float
    incidents_at_end: tuple[dict[str, Any], ...]
    site: LiveSite

    def ask(self, path: str, witness: str | None = None) -> Any:
        """Return a witness's answer; of a stream, its first message."""
        name = witness or WITNESSES[0]
        place = f"{self.site.network.hub_address()}:{self.site.ports[f'http-{name}']}"
        token = self.site.secret("viewer").read_text().strip()
        request = urllib.request.Request(
            f"http://{place}{path}", headers={"Authorization": f"Bearer {token}"}
        )
        with urllib.request.urlopen(request, timeout=30) as answer:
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

    def over_the_run(self, expr: str) -> list[Any]:
        """Return the series that the expression had at any second of the run."""
        return with_numbers(self.prometheus.ask_range(expr, int(time.time() - self.began)))

    def until_the_end(self, expr: str) -> list[Any]:
        """Return the series that the expression had at any second before `ended`."""
        seconds = int(self.ended - self.began)
        return with_numbers(self.prometheus.ask_range(expr, seconds, end=self.ended))


@contextlib.asynccontextmanager
async def live(folder: Path, shipped: Path) -> AsyncIterator[Live]:
    """Run the scenario; the processes keep running until the caller leaves the context."""
    site = LiveSite(folder / "site", Loopback())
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
                incidents = await _play(stage, site)
                await asyncio.sleep(ROUNDS_SECONDS)
                yield Live(asked, began, incidents, time.time(), await _incidents(stage), site)
    finally:
        for node in site.emulated.values():
            node.close()


async def _play(stage: DrillCluster, site: LiveSite) -> tuple[dict[str, Any], ...]:
    """Start the job, break the GPU, wait for the recovery, then add more faults."""
    await stage.submit()
    await wait_for_step(stage, FAULT_STEP)
    sick = site.emulated[SICK]
    sick.xid(GPU, 79)
    sick.gpus.set_count(GPUS - 1)
    await until(lambda: stage.attempt == 2, "the job was not started again")
    worse = asyncio.create_task(_add_faults(site))
    try:
        await wait_for_step(stage, SEEN_STEP)
        await stage.client.operate("pause", on=True, who="ada", reason="a look at the brakes")
        site.emulated[NODES[0]].xid(GPU, 79)  # of a GPU that no rank uses, so the drain is refused
        await asyncio.sleep(ROUNDS_SECONDS)
        return await _incidents(stage)
    finally:
        worse.cancel()


async def _incidents(stage: DrillCluster) -> tuple[dict[str, Any], ...]:
    return tuple(msgspec.json.decode(stored.json) for stored in await stage.incidents())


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
