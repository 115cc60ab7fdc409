"""Episodes: the real engines and council must find the fault that was injected."""

import pytest
from simulate_helpers import NODE, episode

from drills.simulate import faults
from drills.simulate.episode import T0
from drills.simulate.heartbeats import OutageKind
from drills.simulate.jitter import Jitter
from drills.simulate.scoring import score_outrider

VICTIM = faults.Victim(NODE, 3, 1, tuple(f"n{index:05d}" for index in range(8)))


#: Faults after which ranks end; the first rank that ends is not the cause.
ENDS_RANKS = (
    "nic.down",
    "gpu.ecc_contained",
    "gpu.ecc_uncontained",
    "gpu.fallen_off_bus",
    "gpu.nvlink",
    "node.memory",
    "job.oom",
)


@pytest.mark.slow(quick=[f"{fault}-0" for fault in ENDS_RANKS])
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("fault", ENDS_RANKS)
def test_ranks_that_end_after_a_fault_open_no_second_incident(fault: str, seed: int) -> None:
    play = episode(seed=100 + seed)
    play.inject(T0, faults.SCRIPTS[fault], play, VICTIM, T0)
    record = play.run()
    score = score_outrider(record)
    verdicts = [(right, located) for _, right, located in score.verdicts]
    assert verdicts == [(True, True)], score.verdicts
    assert score.extra_incidents == 0
    assert (
        sum(action.action == "restart" and action.refused is None for action in record.actions) == 1
    )


@pytest.mark.parametrize(
    ("kind", "seconds"),
    [
        ("agent_stopped", 3.0),
        ("agent_stopped", 30.0),
        ("processes_stopped", 20.0),
        ("host_frozen", 20.0),
        ("host_frozen", 27.0),
    ],
)
def test_a_pause_below_the_limits_opens_no_incident(kind: OutageKind, seconds: float) -> None:
    play = episode(jitter=Jitter(name="J"))
    play.outage(NODE, kind, T0, seconds)
    play.extend(T0 + seconds + 10)
    score = score_outrider(play.run())
    assert (score.verdicts, score.false_pages, score.false_restarts) == ([], [], [])


@pytest.mark.parametrize("age", [0.0, 0.3, 0.9])
def test_confirms_a_silent_node_as_lost_right_after_the_hard_limit(
    age: float,
) -> None:
    play = episode(seed=3)
    play.outage(NODE, "host_dead", T0 + age)
    play.extend(T0 + 60)
    record = play.run()
    last = record.arrivals[NODE][-1]
    confirmed = next(
        change.t
        for change in record.changes
        if change.event == "confirmed" and change.fault == "node.lost"
    )
    assert 35.0 <= confirmed - last <= 36.3


def test_a_spare_takes_the_slots_of_a_lost_node_and_the_job_steps_again() -> None:
    play = episode(seed=5)
    play.inject(T0, faults.SCRIPTS["node.lost"], play, VICTIM, T0)
    record = play.run()
    restart = next(action for action in record.actions if action.action == "restart")
    assert {item.from_ for item in restart.replace} == {NODE}
    assert record.recovered_t is not None
    assert any(
        change.event == "resolved" and change.fault == "node.lost" for change in record.changes
    )


def test_requests_a_snapshot_copy_while_the_node_is_only_suspected() -> None:
    play = episode()
    play.outage(NODE, "host_frozen", T0, 12.0)
    play.extend(T0 + 20)
    record = play.run()
    assert record.copies and T0 + 3 <= record.copies[0][0] <= T0 + 5.5


def test_one_seed_gives_the_same_decisions_exactly() -> None:
    def decisions() -> list[object]:
        play = episode(seed=42, jitter=Jitter(name="J"))
        play.inject(T0, faults.SCRIPTS["node.lost"], play, VICTIM, T0)
        record = play.run()
        return [record.changes, record.actions, record.heartbeats]

    assert decisions() == decisions()
