"""From NVML and sysfs, through their collectors, to what an agent says of a job without the SDK.

Units: nvml.h (power in milliwatts; field 138 in KiB, of all links with the scope UINT_MAX); the
kernel's sysfs-class-infiniband (`port_xmit_data` in four octets) and efa_verbs.c (bytes).
"""

import queue
import shutil
from types import SimpleNamespace

import pynvml
import pytest

from collectors.agent.jobs import outside_view
from collectors.agent.supervisor import CollectorState
from collectors.nvml import Nvml
from collectors.ports import Ports
from collectors.runtime.fork_server import ReadResult
from collectors.runtime.types import CallTracker, CollectorContext, FoundRank, RankUpdate
from drills.harness.emulated_node import EmulatedNode
from outrider.config.collectors import CollectorsSection

pytestmark = pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler")

RANK = FoundRank("llm@17", 0, 77)
NVLINK = "field138__4294967295"
#: Counter -> its unit in bytes.
UNITS = {
    NVLINK: 1024,
    "counters/port_xmit_data": 4,
    "hw_counters/send_bytes": 1,
    "hw_counters/rdma_write_bytes": 1,
    "hw_counters/rdma_read_bytes": 1,
}


class Agent:
    """The collectors of a node with two GPUs, of which the job uses the first, in virtual time."""

    def __init__(self, node, interval_seconds):
        self.node = node
        self.now = 0.0
        self.signals = []
        self._counts = dict.fromkeys(UNITS, 10**12)
        node.gpus.set(0, pid=RANK.program, pid_memory=1 << 30, util=100, power_mw=120_000)
        self._count({})
        section = CollectorsSection(
            **node.settings(), proc_root=str(node.folder), interval_seconds=interval_seconds
        )
        context = CollectorContext(node="n1", boot="b", state_dir=str(node.folder), section=section)
        self.collectors = [kind(context, CallTracker()) for kind in (Nvml, Ports)]
        self._states = {each.name: CollectorState(type(each)) for each in self.collectors}
        self._posted = queue.Queue()
        clock = SimpleNamespace(monotonic=lambda: self.now)
        loop = SimpleNamespace(clock=clock, post=self._posted.put)
        self.view = outside_view.OutsideView(
            loop, "n1", self._states, self.signals.append, interval_seconds
        )
        self.view.set_ranks([RANK])
        for collector in self.collectors:
            assert collector.supported() is None
            collector.on_update(RankUpdate(found=[RANK]))

    def _count(self, bytes_a_second):
        for name, unit in UNITS.items():
            self._counts[name] += 10 * bytes_a_second.get(name, 0) // unit
            if name == NVLINK:
                self.node.gpus.set(0, **{name: self._counts[name]})
            else:
                path = self.node.sysfs / "class/infiniband/mlx5_0/ports/1" / name
                path.write_text(f"{self._counts[name]}\n")

    def run(self, seconds, bytes_a_second=frozendict()):
        """Return the last verdict. Prometheus scrapes the agent before every third reading."""
        for _ in range(seconds // 10):
            self.now += 10
            self._count(bytes_a_second)
            for collector in self.collectors:
                state, outcome = self._states[collector.name], collector.read(self.now)
                result = ReadResult(collector="", seconds=0, now=self.now, outcome=outcome)
                for signal in state.update(result):
                    self.view.on_signal(signal)
                if self.now % 30 == 0:
                    state.families("n1")
            self.view.check()
            self._posted.get()()
        return self.signals[-1].value


@pytest.fixture
def agent(request, tmp_path, monkeypatch):
    node = EmulatedNode(tmp_path, gpus=2, ports=2)
    monkeypatch.setenv("OUTRIDER_FAKE_NVML", str(node.gpus.path))
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})
    monkeypatch.setattr(outside_view, "read_counters", lambda *_: {"log": {"77": 5}})
    made = Agent(node, getattr(request, "param", 10.0))
    yield made
    for collector in made.collectors:
        collector.close()


@pytest.mark.parametrize("counter", UNITS)
def test_traffic_moves_a_job_from_256_kib_a_second(agent, counter):
    assert agent.run(60, {counter: 300 << 10}) == "moving"
    assert agent.run(60, {counter: 200 << 10}) == "still"
    source = "nvlink" if counter == NVLINK else "rdma"
    assert agent.signals[-1].data["worked"] == (source,)


@pytest.mark.parametrize("stalled", [{"power_mw": 120_000}, {"power_mw": 70_000, "util": 0}])
def test_only_the_power_of_its_own_gpus_moves_a_job(agent, stalled):
    agent.node.gpus.set(0, power_mw=600_000)
    assert agent.run(60) == "moving"
    agent.node.gpus.set(0, **stalled)
    assert agent.run(60) == "still"
    assert agent.signals[-1].data["sources"]["power"] == "still"


def test_the_traffic_of_a_shared_node_is_nobodys(agent):
    agent.view.set_ranks([RANK, FoundRank("other@18", 0, 0)])
    assert agent.run(60, {"counters/port_xmit_data": 10**9}) == "still"
    assert agent.signals[-1].data["sources"]["rdma"] == "unknown"


@pytest.mark.parametrize("agent", [120.0], indirect=True)
@pytest.mark.parametrize("counter", [NVLINK, "counters/port_xmit_data"])
def test_counters_that_are_read_rarely_are_not_still_between_readings(agent, counter):
    agent.run(140, {counter: 10**9})
    agent.signals.clear()
    assert agent.run(400, {counter: 10**9}) == "moving"
    assert {signal.value for signal in agent.signals} == {"moving"}
    assert agent.run(300) == "still"
