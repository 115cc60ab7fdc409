"""The drill's job with a split model: a killed rank, a snapshot, and the same losses again."""

import json
import os
import signal

import pytest
from job_stage import WORLD
from support.launchers import SECONDS, until

from outrider.protocol.lost_ranks import LostRanks, OrderedSnapshot
from outrider.snapshots import raise_fence
from outrider.snapshots.holders import read_holders
from outrider.snapshots.lost_ranks import write_lost_ranks

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.xdist_group("stage")]

#: Few: a step of FSDP2 takes four times as long as one of DDP on two cores.
STEPS = 8


@pytest.mark.parametrize(
    ("kind", "victim", "classes"),
    [("fsdp2", 2, [0, 1, 2, 3]), ("pp", 1, [0, 0, 2, 2])],
    ids=["from its own copy", "from a replica"],
)
def test_a_split_model_continues_bit_for_bit_after_a_killed_rank(
    stage, agent, tmp_path, kind, victim, classes
):
    """With `fsdp2` no other rank has the lost state; with `pp` one other has it."""
    given = {"DRILL_PARALLEL": kind, "DRILL_STEPS": STEPS, "DRILL_LAYERS": 2}
    undisturbed = tmp_path / "undisturbed"
    undisturbed.mkdir()
    assert stage.wait(stage.start(undisturbed, **given)) == [0] * WORLD

    survivors = [rank for rank in range(WORLD) if rank != victim]
    pids = stage.start_and_hold(tmp_path, victim, 5, "forward", agent=agent.socket, **given)
    until(lambda: read_holders(tmp_path / "snapshots/j").step >= 1)
    until(lambda: len({hello["slot"] for hello in agent.hellos}) == WORLD)
    pages = [agent.page(slot) for slot in range(WORLD)]
    copies_needed = len(set(classes)) == WORLD
    until(
        lambda: (
            all((cell := page.trainer()) and cell.step >= 4 for page in pages)
            and (not copies_needed or all(agent.area(slot).whole() for slot in range(WORLD)))
        )
    )
    os.kill(pids[victim], signal.SIGKILL)
    stage.wait([pids[victim]])
    last = max(page.trainer().step for page in pages)
    for slot in survivors:
        agent.command(slot, "publish", fence=7, incident="i", ranks=survivors)
    if copies_needed:  # what the agent does
        lost = LostRanks(
            copies=((victim, str(agent.copy_path(victim))),),
            root=str(tmp_path / "snapshots"),
            job="j",
            world=WORLD,
            fence=7,
            order=OrderedSnapshot(incident="i", ranks=tuple(survivors), seconds=SECONDS),
        )
        assert write_lost_ranks(lost)
    committed = until(lambda: agent.events_of("snapshot", state="committed", fence=7))
    saved = committed[0]["value"]
    assert last - 1 <= saved <= last
    manifest = json.loads((tmp_path / f"snapshots/j/step-{saved:08d}/MANIFEST.json").read_text())
    assert manifest["classes"] == classes
    for slot in survivors:
        agent.command(slot, "exit", incident="i")
    stage.wait([pids[slot] for slot in survivors])

    raise_fence(tmp_path / "snapshots", "j", 8)
    again = stage.start(tmp_path, attempt=2, fence=8, agent=agent.socket, **given)
    assert stage.wait(again) == [0] * WORLD
    expected = stage.records(undisturbed)
    found = stage.records(tmp_path)
    assert found == {key: expected[key] for key in found}
    assert not [
        key for key in expected.keys() - found.keys() if key[1] == "digest" or key[1] > saved
    ]
