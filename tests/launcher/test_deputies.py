"""Only the deputies of a large job get lists of all nodes; the others start the same ranks."""

import json
import resource
from collections import Counter

import pytest
from msgspec.structs import replace

from collectors.agent.jobs.local_socket import decode_line
from outrider.launcher import transport
from outrider.launcher.agent_link import description_line
from outrider.launcher.coordinator import Coordinator, Phase
from outrider.launcher.deputies import DEPUTIES
from outrider.launcher.job_plan import JobPlan
from outrider.launcher.launch_plan import LaunchOptions
from outrider.launcher.messages import Ended, Join, Layout, Ping, RestartOrder, Start, encode
from outrider.launcher.rank_variables import rank_environment


class LargeJob:
    """A coordinator with one spare, and the last `Start` and `Layout` of each launcher."""

    def __init__(self, nodes):
        self.now = 100.0
        self.plan = JobPlan(job="j", nodes_min=nodes, nodes_max=nodes)
        self.coordinator = Coordinator(self.plan, "n0000", self.now)
        self.starts, self.layouts, self.bytes = {}, {}, Counter()
        self.joins = {}
        for number in range(nodes + 1):
            name = f"n{number:04}"
            self.joins[name] = Join(
                job="j",
                node=name,
                address=name,
                port=1,
                ranks=1 + number % 3 if number % nodes != 1 and number != nodes else 2,
                master_port=2,
                node_rank=number,
            )
            self.send(name, self.joins[name])
            if number % (nodes // 4) == 0:
                self.wait()
        self.wait()

    def send(self, node, message):
        self.deliver(self.coordinator.observe(node, message, self.now))

    def wait(self):
        self.now += 1.0
        for name, node in self.coordinator.nodes.items():
            if node.lost_t is None:
                self.send(name, Ping())
        self.deliver(self.coordinator.advance(self.now))

    def deliver(self, messages):
        for node, message in messages:
            self.bytes[node] += len(encode(message))
            if isinstance(message, Start):
                self.starts[node] = message
            elif isinstance(message, Layout):
                self.layouts[node] = message
        if self.coordinator.phase is Phase.PREPARING:
            self.deliver(self.coordinator.begin(7, self.now))

    def restart(self, without):
        self.send("n0003", RestartOrder(attempt=1, fence=9, without=without))
        for name in self.starts.keys() - set(without):
            self.send(name, Ended(attempt=1, master_port=3))
        for _ in range(6):
            self.wait()


def test_bytes_of_a_start_and_a_restart_grow_with_the_job_not_with_its_square():
    sent = {}
    for nodes in (100, 1000):
        job = LargeJob(nodes)
        job.restart(("n0001",))
        assert job.starts[f"n{nodes:04}"].attempt == 2
        sent[nodes] = job.bytes.total()
    assert sent[1000] < 11 * sent[100]


def test_a_part_starts_the_same_ranks_as_the_whole():
    parts = LargeJob(100)
    whole = parts.starts["n0000"]
    assert sum(not start.is_part for start in parts.starts.values()) == DEPUTIES
    assert not whole.is_part and whole.spares == ("n0100",)
    options = LaunchOptions(
        plan=parts.plan,
        node="n",
        address="a",
        arguments=("x",),
        endpoint=None,
        ranks=1,
        node_rank=0,
        kind="script",
    )
    for node, part in parts.starts.items():
        assert rank_environment(options, part, part.slots.index(node), 0) == rank_environment(
            options, whole, whole.slots.index(node), 0
        )


def test_a_deputy_far_from_the_first_nodes_takes_over_a_running_job():
    job = LargeJob(100)
    order = job.layouts["n0050"].members
    assert job.layouts["n0050"].is_part and len(order) == DEPUTIES
    last = order[-1].node
    assert last == "n0099" and job.layouts[last].members[:DEPUTIES] == order
    job.coordinator = Coordinator.take_over(job.plan, last, job.layouts[last], job.now)
    for name, join in job.joins.items():
        if name != "n0001":
            job.send(name, replace(join, attempt=int(name in job.starts)))
    job.restart(("n0001",))
    assert job.starts["n0100"].attempt == job.starts["n0050"].attempt == 2
    assert job.layouts["n0050"].coordinator == last


def test_deputies_describe_the_job_and_the_others_their_own_ranks():
    job = LargeJob(100)

    def described(node):
        line = description_line("j", job.starts[node], "")
        return json.loads(line)["job"]

    slots = [[n, g] for n, count in described("n0000")["nodes"] for g in range(count)]
    assert slots == [[n, g] for n in job.starts for g in range(job.joins[n].ranks)]
    part = described("n0050")
    assert part["world"] == len(slots)
    assert part["members"] == [[rank, g] for rank, (n, g) in enumerate(slots) if n == "n0050"]


@pytest.mark.parametrize("node", ["n0000", "n0050"])
def test_every_description_says_how_the_job_does_without_a_node(node):
    start = LargeJob(100).starts[node]
    line = description_line("j", start, "", nodes_min=7, requests_nodes=True)
    described = decode_line(line).job
    assert (described.nodes_min, described.requests_nodes) == (7, True)


def test_the_limit_of_open_files_is_raised_or_named(monkeypatch):
    limits = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 4096))
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))
    transport._allow_connections(1250)
    assert limits == [(4096, 4096)]
    with pytest.raises(transport.LauncherError, match="the hard limit is 4096"):
        transport._allow_connections(5000)
