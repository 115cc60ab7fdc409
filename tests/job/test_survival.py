"""The drill's job in real processes: killed, frozen, terminated, and resumed bit for bit."""

import json
import os
import random
import signal
import time

import pytest
from job_stage import BATCH, STEPS, WORLD
from sdk_fakes import until

from outrider.snapshots import raise_fence
from outrider.snapshots.restore import newest_step

pytestmark = pytest.mark.real

ALL = set(range(WORLD))
#: For what takes 5 s on a calm machine; other tests run beside these.
TIMEOUT_SECONDS = 90.0


def _until_step(agent, step):
    """Wait until every rank has finished `step`."""
    until(lambda: len({hello["slot"] for hello in agent.hellos}) == WORLD)
    pages = [agent.page(slot) for slot in range(WORLD)]
    until(
        lambda: all((cell := page.trainer()) and cell.step >= step for page in pages),
        TIMEOUT_SECONDS,
    )


def _publish(agent, survivors, fence):
    for slot in survivors:
        agent.command(slot, "publish", fence=fence, incident="i1", ranks=survivors)
    committed = until(
        lambda: agent.events_of("snapshot", state="committed", fence=fence), TIMEOUT_SECONDS
    )
    return committed[0]["value"]


def _stop(agent, stage, pids, survivors):
    for slot in survivors:
        agent.command(slot, "exit", incident="i1")
    return stage.wait([pids[slot] for slot in survivors])


def _resume(stage, folder, fence, agent):
    raise_fence(folder / "snapshots", "j", fence)
    assert (
        stage.wait(stage.start(folder, attempt=2, fence=fence, agent=agent.socket)) == [0] * WORLD
    )


def _all_equal(stage, folder, undisturbed, first_again):
    """Compare with an undisturbed run; nothing after the restart may be missing.

    A rank may die between the end of a step and its record of it.
    """
    records = stage.records(folder)
    assert records == {key: value for key, value in undisturbed.items() if key in records}
    assert not [
        key
        for key in undisturbed.keys() - records.keys()
        if key[1] == "digest" or key[1] >= first_again
    ]


def _same(stage, folder, undisturbed, first_again):
    """Compare all steps after the restart, their samples, and the final parameters."""
    assert min(stage.steps(folder, 2)[0]) == first_again
    _all_equal(stage, folder, undisturbed, first_again)
    finished = set.intersection(*stage.steps(folder, 1)) if (folder / "records").exists() else set()
    assert len([step for step in finished if step >= first_again]) <= 1, (
        "more than one finished step was repeated"
    )


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_job_continues_bit_for_bit_after_a_killed_rank(stage, agent, undisturbed, tmp_path, seed):
    chance = random.Random(seed)
    victim = chance.randrange(WORLD)
    pids = stage.start(tmp_path, agent=agent.socket)
    _until_step(agent, chance.randrange(3, STEPS - 8))
    time.sleep(chance.uniform(0, 0.08))
    os.kill(pids[victim], signal.SIGKILL)
    assert stage.wait([pids[victim]]) == [-signal.SIGKILL]
    event = until(lambda: agent.events_of("collective_error"), TIMEOUT_SECONDS)[0]
    assert (event["data"]["peer"], event["data"]["peer_rank"]) == (f"127.0.0.{victim + 2}", victim)
    survivors = sorted(ALL - {victim})
    saved = _publish(agent, survivors, fence=7)
    _stop(agent, stage, pids, survivors)
    manifest = json.loads((tmp_path / f"snapshots/j/step-{saved:08d}/MANIFEST.json").read_text())
    assert manifest["shards"][victim]["state"] == "replica_of" and manifest["replicas_agree"]
    _resume(stage, tmp_path, 8, agent)
    _same(stage, tmp_path, undisturbed, saved + 1)


def test_survivors_save_while_they_hang_and_a_frozen_rank_changes_nothing(
    stage, agent, undisturbed, tmp_path
):
    pids = stage.start(tmp_path, agent=agent.socket)
    _until_step(agent, 9)
    frozen, survivors = 1, [0, 2, 3]
    os.kill(pids[frozen], signal.SIGSTOP)
    began = time.monotonic()
    until(
        lambda: (
            {event["slot"] for event in agent.events_of("snapshot", state="staged", cause="stall")}
            == set(survivors)
        ),
        TIMEOUT_SECONDS,
    )
    assert time.monotonic() - began > 1.9
    assert not agent.events_of("collective_error"), "their main threads hang, so none has raised"
    assert [agent.page(slot).side().situation for slot in survivors] == ["stalled"] * 3
    saved = _publish(agent, survivors, fence=7)
    assert _stop(agent, stage, pids, survivors) == [75] * 3
    woken = agent.page(frozen)
    _resume(stage, tmp_path, 8, agent)
    before = sorted(path.relative_to(tmp_path) for path in tmp_path.glob("snapshots/j/*/*"))
    os.kill(pids[frozen], signal.SIGCONT)
    assert stage.wait([pids[frozen]]) == [77]
    assert woken.side().farewell == "fenced"
    assert agent.events_of("snapshot", state="failed", reason="fenced")
    assert sorted(path.relative_to(tmp_path) for path in tmp_path.glob("snapshots/j/*/*")) == before
    _same(stage, tmp_path, undisturbed, saved + 1)


def test_hanging_ranks_save_and_exit_on_sigterm(stage, undisturbed, tmp_path, agent):
    pids = stage.start(tmp_path)
    records = tmp_path / "records/rank-0.attempt-1.jsonl"
    until(lambda: records.exists() and records.read_text().count("\n") > 6, TIMEOUT_SECONDS)
    os.kill(pids[2], signal.SIGSTOP)
    time.sleep(0.3)
    for slot in (0, 1, 3):
        os.kill(pids[slot], signal.SIGTERM)
    assert set(stage.wait([pids[slot] for slot in (0, 1, 3)])) <= {143, 1}
    os.kill(pids[2], signal.SIGKILL)
    stage.wait([pids[2]])
    saved = newest_step(tmp_path / "snapshots", "j")
    assert saved is not None
    _resume(stage, tmp_path, 8, agent)
    _same(stage, tmp_path, undisturbed, saved + 1)


def test_resumes_from_a_periodic_snapshot_after_all_ranks_were_killed(
    stage, undisturbed, tmp_path, agent
):
    pids = stage.start(tmp_path, agent=agent.socket, DRILL_SAVE_EVERY=5)
    _until_step(agent, 12)
    until(lambda: agent.events_of("snapshot", state="committed", cause="periodic"), TIMEOUT_SECONDS)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    stage.wait(pids)
    saved = newest_step(tmp_path / "snapshots", "j")
    _resume(stage, tmp_path, 8, agent)
    assert min(stage.steps(tmp_path, 2)[3]) == saved + 1
    _all_equal(stage, tmp_path, undisturbed, saved + 1)


def test_all_ranks_skip_a_damaged_snapshot_together(stage, undisturbed, tmp_path, agent):
    assert (
        stage.wait(stage.start(tmp_path, agent=agent.socket, DRILL_SAVE_EVERY=10, DRILL_STEPS=20))
        == [0] * WORLD
    )
    shard = tmp_path / "snapshots/j/step-00000019/slot-00000.f0.safetensors"
    shard.write_bytes(shard.read_bytes()[:-7])
    _resume(stage, tmp_path, 8, agent)
    assert [min(steps) for steps in stage.steps(tmp_path, 2)] == [10] * WORLD
    _all_equal(stage, tmp_path, undisturbed, 10)


def test_reads_every_sample_once(undisturbed):
    read = [
        sample
        for key, records in undisturbed.items()
        if key[1] != "digest"
        for sample in records[2]
    ]
    assert len(read) == len(set(read)) == STEPS * WORLD * BATCH
    digests = {records for key, records in undisturbed.items() if key[1] == "digest"}
    assert len(digests) == 1, "all replicas must end with the same bits"
    losses = [float.fromhex(undisturbed[0, step][0]) for step in range(STEPS)]
    assert sum(losses[-5:]) / 5 < 0.8 * sum(losses[:5]) / 5, "the loss must fall"
