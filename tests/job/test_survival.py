"""The drill's job in real processes: killed, frozen, terminated, and resumed bit for bit."""

import json
import os
import signal

import pytest
from job_stage import BATCH, STEPS, WORLD
from support.launchers import until

from outrider.snapshots import raise_fence
from outrider.snapshots.holders import read_holders
from outrider.snapshots.restore import newest_step

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("stage")]

ALL = set(range(WORLD))


def _start_and_hold(stage, folder, rank, step, place="data", **options):
    """Hold a rank in a step; return when all have got that far, and have been compared."""
    pids = stage.start_and_hold(folder, rank, step, place, **options)
    until(lambda: read_holders(folder / "snapshots/j").step >= 1)
    until(lambda: all(step - 1 in steps for steps in stage.steps(folder, 1)))
    return pids


def _publish(agent, survivors, fence):
    for slot in survivors:
        agent.command(slot, "publish", fence=fence, incident="i1", ranks=survivors)
    committed = until(lambda: agent.events_of("snapshot", state="committed", fence=fence))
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


@pytest.mark.sampled(count=1)
@pytest.mark.slow(quick=["1-12-forward"])
@pytest.mark.parametrize(
    ("victim", "step", "place"), [(0, 7, "data"), (1, 12, "forward"), (3, 17, "optimizer")]
)
def test_a_job_continues_bit_for_bit_after_a_killed_rank(
    stage, agent, undisturbed, tmp_path, victim, step, place
):
    pids = _start_and_hold(stage, tmp_path, victim, step, place, agent=agent.socket)
    os.kill(pids[victim], signal.SIGKILL)
    assert stage.wait([pids[victim]]) == [-signal.SIGKILL]
    event = until(lambda: agent.events_of("collective_error"))[0]
    assert (event["data"]["peer"], event["data"]["peer_rank"]) == (f"127.0.0.{victim + 2}", victim)
    survivors = sorted(ALL - {victim})
    saved = _publish(agent, survivors, fence=7)
    _stop(agent, stage, pids, survivors)
    manifest = json.loads((tmp_path / f"snapshots/j/step-{saved:08d}/MANIFEST.json").read_text())
    assert manifest["shards"][victim]["state"] == "replica_of" and manifest["replicas_agree"]
    _resume(stage, tmp_path, 8, agent)
    _same(stage, tmp_path, undisturbed, saved + 1)


@pytest.mark.slow
def test_survivors_save_while_they_hang_and_a_frozen_rank_changes_nothing(
    stage, agent, undisturbed, tmp_path
):
    frozen, survivors = 1, [0, 2, 3]
    pids = _start_and_hold(stage, tmp_path, frozen, 10, "forward", agent=agent.socket)
    os.kill(pids[frozen], signal.SIGSTOP)
    stage.release(tmp_path, 10)

    def have_staged():
        events = agent.events_of("snapshot", state="staged", cause="stall")
        return {event["slot"] for event in events if event["value"] == 9} >= set(survivors)

    until(have_staged)
    until(lambda: all(agent.page(slot).side().situation == "stalled" for slot in survivors))
    assert not agent.events_of("collective_error"), "their main threads hang, so none has raised"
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


@pytest.mark.slow
def test_hanging_ranks_save_and_exit_on_sigterm(stage, undisturbed, tmp_path, agent):
    pids = _start_and_hold(stage, tmp_path, 2, 7, "forward")
    os.kill(pids[2], signal.SIGSTOP)
    for slot in (0, 1, 3):
        os.kill(pids[slot], signal.SIGTERM)
    assert set(stage.wait([pids[slot] for slot in (0, 1, 3)])) <= {143, 1}
    os.kill(pids[2], signal.SIGKILL)
    stage.wait([pids[2]])
    saved = newest_step(tmp_path / "snapshots", "j")
    assert saved is not None
    _resume(stage, tmp_path, 8, agent)
    _same(stage, tmp_path, undisturbed, saved + 1)


@pytest.mark.slow
def test_killed_ranks_resume_together_from_the_newest_periodic_snapshot_that_is_whole(
    stage, undisturbed, tmp_path, agent
):
    pids = stage.start(tmp_path, agent=agent.socket, DRILL_SAVE_EVERY=5, HOLD="0 7,12,17 data")
    for saved in (4, 9, 14):
        stage.release(tmp_path, saved - 2)
        until(lambda saved=saved: newest_step(tmp_path / "snapshots", "j") == saved)
    until(lambda: agent.events_of("snapshot", state="committed", cause="periodic"))
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    stage.wait(pids)
    shard = tmp_path / "snapshots/j/step-00000014/slot-00000.f0.safetensors"
    shard.write_bytes(shard.read_bytes()[:-7])
    raise_fence(tmp_path / "snapshots", "j", 8)
    # Without the agent, which has a newer copy if a rank has stalled.
    assert stage.wait(stage.start(tmp_path, attempt=2, fence=8)) == [0] * WORLD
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
