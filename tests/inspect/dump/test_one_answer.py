"""A launcher, a witness and `inspect` name the same ranks of a hang."""

import json
import random
from pathlib import Path

import msgspec
import pytest
from inspect_cases import findings_of

from detectors.inspect.context import make_context
from detectors.inspect.input.sources import Source
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.parsers.dumps.stack_locations import stacks_data
from outrider.parsers.dumps.stalls import Stall, hang_limit
from outrider.signals import PendingCall, StacksPayload
from tests.inspect.dump.test_dump_variants import entry, record

SIZE = 8
C10D = "/env/site-packages/torch/distributed/distributed_c10d.py"
STACKS = {
    "reduce": [f'  File "{C10D}", line 9 in all_reduce'],
    "barrier": [f'  File "{C10D}", line 5 in barrier'],
    "backward": ['  File "/env/site-packages/torch/autograd/graph.py", line 9 in run_backward'],
    "sleep": ['  File "/job/train.py", line 5 in sleep'],
    "own": ['  File "/job/train.py", line 7 in augment'],
}


def by_launcher(stacks: dict[int, list[str]]) -> Stall:
    stall = Stall(0.0)
    for rank, lines in stacks.items():
        stall.add(msgspec.convert(stacks_data({rank: lines}), StacksPayload), [rank], 40.0)
    return stall


def by_witness(stacks: dict[int, list[str]], blocked: int | None = None) -> int | None:
    cluster = Cluster(small_fleet(nodes=SIZE + 1))
    cluster.run(5)
    cluster.stepping = False
    cluster.run(25)
    if blocked is not None:
        cluster.signal("kernel", job="j1", rank=blocked, data={"event": "process_disk"})
    for rank, lines in stacks.items():
        cluster.signal("stacks", node=f"n{rank + 1}", job="j1", data=stacks_data({rank: lines}))
    cluster.run(8)
    return cluster.changes("confirmed")[0].subject.rank


def by_inspect(text: str, folder: Path) -> int | None:
    (folder / "dump").write_text(text)
    (found,) = findings_of("dump", [Source(folder / "dump")], make_context({"job": "j1"}))
    return found.subject.rank


@pytest.mark.parametrize(
    ("usual", "odd", "rank"),
    [
        ("reduce", "sleep", 5),
        ("backward", "sleep", 5),
        ("backward", "own", 5),
        ("reduce", "barrier", 5),
        ("own", "reduce", None),
        ("reduce", "reduce", None),
    ],
)
def test_stacks(usual, odd, rank, tmp_path):
    stacks = {at: STACKS[odd if at == 5 else usual] for at in range(SIZE)}
    text = "".join(
        f"==> n{at + 1} rank {at} <==\nThread 0x1 (most recent call first):\n{lines[0]}\n"
        for at, lines in stacks.items()
    )
    assert by_launcher(stacks).awaited_ranks(SIZE) == [rank] * (rank is not None)
    assert by_witness(stacks) == by_inspect(text, tmp_path) == rank


def waiting_in(group: str, members: list[int], op: str = "all_reduce") -> list[str]:
    call = PendingCall(f"gloo {group} 0", 2, len(members), op, tuple(members))
    waits = {"is_pending": True, "still_s": 35, "joined": {call.group: 2}, "pending": [call]}
    return [*STACKS["reduce"], msgspec.json.encode(waits).decode()]


def test_a_circle(tmp_path):
    """Rank 5 waits for rank 4 in their pair, and rank 4 for rank 5 together with all others."""
    groups = {"0": list(range(SIZE)), "1": [4, 5]}
    stacks, dumps = {}, []
    for rank in range(SIZE):
        own = "1" if rank == 5 else "0"
        stacks[rank] = waiting_in(own, groups[own])
        status = {
            name: (name, members, 1 + (name == own), 1 + (name == own), 1)
            for name, members in groups.items()
            if rank in members
        }
        entries = [entry(name, 1, "completed") for name in status] + [entry(own, 2, "started")]
        dumps.append(json.dumps(record(rank, status, entries)))
    assert by_launcher(stacks).awaited_ranks(SIZE) == [5]
    assert by_witness(stacks) == by_inspect("\n".join(dumps), tmp_path) == 5


@pytest.mark.parametrize("seed", range(12))
def test_a_circle_of_some_ranks_is_proof_and_names_no_bystander(seed):
    """The others sleep, compute, or wait for a member or for another bystander."""
    chance = random.Random(seed)
    ranks = chance.sample(range(SIZE), SIZE)
    members = ranks[: chance.randint(2, 4)]
    stacks = {
        rank: waiting_in(f"c{rank}", [rank, members[at - 1]]) for at, rank in enumerate(members)
    }
    for rank in ranks[len(members) :]:
        waits = waiting_in(f"b{rank}", [rank, chance.choice(list(stacks))], "broadcast")
        stacks[rank] = chance.choice([STACKS["sleep"], STACKS["own"], waits])
    stall = by_launcher(stacks)
    assert hang_limit(stall, SIZE, 0.0, is_training=True).ground == "proof"
    assert stall.awaited_ranks(SIZE) == sorted(members)
    assert by_witness(stacks, blocked=ranks[-1]) == min(members)
