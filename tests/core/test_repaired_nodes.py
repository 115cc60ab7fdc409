"""A node that was repaired and released is judged like a new one."""

import pytest
from msgspec.structs import replace

from detectors.replay.runner import Replay
from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Action, IncidentChange
from outrider.model.fleet import Auto, Fleet, Job, Node
from outrider.signals import Signal

NODES = ("n1", "n2", "n3", "n4")


def confirmed_faults(*, released: bool) -> list[str]:
    """Return the confirmed faults after a GPU error of n2 and the end of a later rank there."""
    fleet = Fleet(
        nodes=tuple(Node(node=node, gpus=1) for node in NODES),
        jobs=(Job(job="j1", slots=tuple((node, 0) for node in NODES[:3])),),
        witnesses=("w1", "w2", "w3"),
        spares=NODES,
        auto=Auto(heartbeat_s=1.0, step_s={}),
        until=60.0,
    )

    def start(t: float, attempt: int, nodes: tuple[str, ...]) -> Signal:
        slots = [[node, 0] for node in nodes]
        return Signal(t=t, kind="job", job="j1", value=attempt, data={"slots": slots})

    def steps(t: float, attempt: int) -> list[Signal]:
        data = {"attempt": attempt, "step_s": 0.1}
        return [
            Signal(t=t + n / 10, kind="step", job="j1", value=10 * attempt + n, data=data)
            for n in range(5)
        ]

    def ends(t: float, attempt: int, rank: int, node: str) -> Signal:
        data = {"attempt": attempt}
        return Signal(t=t, kind="process_exit", node=node, job="j1", rank=rank, value=-9, data=data)

    text = "NVRM: Xid (PCI:0000:3b:00): 94, pid=7, name=python, Contained: SM (0x1)."
    signals = [
        *steps(5.0, 1),
        Signal(t=10.0, kind="xid", node="n2", gpu=0, pci="0000:3b:00", value=94, text=text),
        ends(10.1, 1, 1, "n2"),
        start(12.0, 2, ("n1", "n4", "n3")),
        *steps(13.0, 2),
        ends(20.0, 2, 0, "n1"),
        start(22.0, 3, ("n2", "n4", "n3")),  # n2 was repaired in the meantime
        *steps(23.0, 3),
        ends(30.0, 3, 0, "n2"),
    ]
    if released:
        repaired = Signal(t=15.0, kind="maintenance", node="n2", value="off", source="operator")
        command = Signal(t=15.0, kind="release", value="n2", source="operator", data={"who": "a"})
        signals = sorted([*signals, repaired, command], key=lambda signal: signal.t)
    replay = Replay(fleet, Policy(mode="act"))
    decisions = [decision for signal in signals for decision in replay.feed(signal)]
    decisions += replay.finish()
    return [
        decision.fault
        for decision in decisions
        if isinstance(decision, IncidentChange) and decision.event == "confirmed"
        if decision.response == "restart"
    ]


def test_an_error_from_before_the_release_explains_no_new_exit() -> None:
    assert confirmed_faults(released=True) == ["gpu.ecc_contained"] + ["job.rank_exit"] * 2


def test_without_a_release_the_error_of_the_node_explains_it() -> None:
    assert confirmed_faults(released=False)[:2] == ["gpu.ecc_contained", "job.rank_exit"]


def test_a_released_node_takes_a_slot_again_whatever_was_only_watched_there() -> None:
    fleet = small_fleet()
    cluster = Cluster(replace(fleet, spares=tuple(node.node for node in fleet.nodes)))
    cluster.run(10.4)
    # A remapped memory row takes effect at the next reset; the job goes on.
    text = "NVRM: Xid (PCI:0000:3b:00): 63, pid=7, Row Remapper: New row marked for remapping"
    cluster.signal("xid", node="n3", pci="0000:3b:00", value=63, text=text)
    cluster.run(5)
    assert lose(cluster, "n3", slots=["n1", "n2", "n5", "n4"]).replace[0].to == "n5"
    cluster.beat_to["n3"] = set(WITNESSES)
    cluster.run(5)
    cluster.release("n3")
    cluster.run(5)
    assert lose(cluster, "n1", slots=["n3", "n2", "n5", "n4"]).replace[0].to == "n3"


def lose(cluster: Cluster, node: str, *, slots: list[str]) -> Action:
    """Lose a node, let the job go on in `slots`, and return what the restart was about."""
    cluster.silence(node)
    cluster.stepping = False
    cluster.run(40)
    restart = next(action for action in reversed(cluster.actions()) if action.action == "restart")
    cluster.attempt += 1
    data = {"slots": [[name, 0] for name in slots]}
    cluster.signal("job", job="j1", value=cluster.attempt, data=data)
    cluster.stepping, cluster.next_step = True, cluster.now + 0.5
    cluster.run(5)
    return restart


def test_an_xid_just_before_the_witnesses_learn_of_a_release_is_a_new_incident() -> None:
    """The leader releases the node first. The witnesses add the Xid to the old suspicion."""
    cluster = Cluster(small_fleet())
    cluster.run(10)
    cluster.signal("xid", node="n5", gpu=0, value=79)
    cluster.run(20)
    cluster.release("n5")
    cluster.run(0.2)
    cluster.signal("xid", node="n5", gpu=0, value=79)
    cluster.run(0.2)
    cluster.signal("maintenance", node="n5", value="off", source="operator")
    cluster.run(20)
    assert cluster.confirmed() == ["gpu.fallen_off_bus"] * 2
    assert cluster.council.state.nodes["n5"].is_removed


@pytest.mark.parametrize(("age_seconds", "is_removed"), [(0.0, True), (75.0, False)])
def test_an_xid_that_arrives_just_before_a_release_hides_no_later_one(age_seconds, is_removed):
    """A witness that has started again reads its old lines once more."""
    cluster = Cluster(small_fleet())
    cluster.run(80)
    cluster.signal(
        "xid", node="n5", gpu=0, value=79, data={"observed_s": cluster.now - age_seconds}
    )
    cluster.run(0.4)
    cluster.release("n5")
    cluster.run(0.2)
    cluster.signal("maintenance", node="n5", value="off", source="operator")
    cluster.run(12)
    assert ("n5" in cluster.council.state.nodes) == is_removed
    cluster.signal("xid", node="n5", gpu=0, value=79)
    cluster.run(20)
    assert cluster.confirmed() == ["gpu.fallen_off_bus"] * 2
    assert cluster.council.state.nodes["n5"].is_removed
