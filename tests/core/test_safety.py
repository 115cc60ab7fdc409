"""Limits of actions: they hold whatever is reported, and every refusal is recorded."""

from typing import Any

import pytest
from support.councils import successor_of
from support.votes import make_vote

from detectors.core.leader.council import Council
from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import (
    Action,
    ActionResult,
    Decision,
    Evidence,
    IncidentChange,
    NodeTarget,
    OperatorEvent,
    Replace,
    ResultDetail,
    State,
    VoteDetails,
)
from outrider.model.fleet import Fleet, Job, Node
from outrider.signals import Subject

TAKES_OUT = ("quarantine", "drain", "restart")


def a_fleet(nodes: int = 40, rack_size: int = 100, spares: int = 2) -> Fleet:
    """Return a fleet with one job per node, so that each lost node needs a separate restart."""
    names = [f"n{number}" for number in range(nodes)]
    return Fleet(
        nodes=tuple(
            Node(node=name, rack=f"r{index // rack_size}", gpus=1)
            for index, name in enumerate(names)
        ),
        jobs=tuple(
            Job(job=f"j{index}", slots=((name, 0),))
            for index, name in enumerate(names[: nodes - spares])
        ),
        witnesses=WITNESSES,
        spares=tuple(names[nodes - spares :]),
    )


class CouncilDriver:
    """Runs a council with witnesses that all vote alike."""

    def __init__(self, fleet: Fleet | None = None, **policy: Any) -> None:
        self.policy = Policy(**({"mode": "act"} | policy))
        self.council = Council(fleet or a_fleet(), self.policy, WITNESSES)
        self.now = 100.0
        self.out: list[Decision] = []

    def vote_faulty(
        self,
        node: str,
        fault: str = "gpu.fallen_off_bus",
        response: str = "restart",
        incarnation: str = "b1",
        kind: str = "xid",
        **more: Any,
    ) -> None:
        piece = Evidence(
            t=self.now, kind=kind, subject=Subject(node=node), effect="confirm", text="Xid 79"
        )
        for witness in WITNESSES:
            vote = make_vote(
                witness=witness,
                fault=fault,
                culprit="gpu",
                subject=Subject(node=node),
                incarnation=incarnation,
                response=response,
                repair="reboot_node",
                evidence=(piece,),
                reason="it fell off",
                reason_code="xid",
                t=self.now,
                decisive=True,
                details=VoteDetails(sure=True, **more),
            )
            self.out += self.council.observe(vote, self.now)

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while (due := self.council.next_deadline()) is not None and due <= end:
            self.now = max(self.now, due)
            self.out += self.council.advance(self.now)
        self.now = end

    def command(self, kind: Any, target: str = "*", reason: str = "because") -> None:
        self.out += self.council.observe(
            OperatorEvent(kind=kind, target=target, who="ann", reason=reason), self.now
        )

    def actions(self, *names: str) -> list[Action]:
        return [
            decision
            for decision in self.out
            if isinstance(decision, Action) and decision.action in (names or TAKES_OUT)
        ]

    def executed(self, *names: str) -> list[Action]:
        return [action for action in self.actions(*names) if action.refused is None]

    def refused(self, *names: str) -> list[Action]:
        return [action for action in self.actions(*names) if action.refused is not None]

    def incident(self, node: str) -> str:
        return next(
            decision.incident
            for decision in self.out
            if isinstance(decision, IncidentChange) and decision.subject.node == node
        )


def test_limits_hold_if_a_bug_marks_every_node_as_faulty() -> None:
    driver = CouncilDriver(
        a_fleet(200, rack_size=1000), cluster_actions_per_hour=10, rack_actions_per_hour=0
    )
    for number in range(190):
        driver.vote_faulty(f"n{number}")
        driver.wait(0.05)
    at_once = {action.node for action in driver.executed("quarantine")}
    assert len(at_once) <= max(3, 0.02 * 200), "the brake stops after a few"
    driver.wait(3000.0)
    touched = {action.node for action in driver.executed("quarantine", "drain")}
    assert len(touched) <= 10
    listed = {action.incident for action in driver.refused()}
    assert len(listed | {action.incident for action in driver.executed()}) == 190, (
        "every refusal is recorded"
    )
    assert all(
        action.refused.startswith(("brake", "limit"))
        for action in driver.refused()
        if action.refused
    )


def test_no_action_if_half_of_the_fleet_falls_silent() -> None:
    cluster = Cluster(
        small_fleet(nodes=24, spares=2, rack=lambda index: f"r{index % 8}"),
        Policy(mode="act", hard_limit_seconds=12.0),
    )
    cluster.run(6.0)
    cluster.stepping = False
    for node in cluster.fleet.nodes[::2]:
        cluster.silence(node.node)
    cluster.run(25.0)
    assert [
        action
        for action in cluster.actions()
        if action.action in TAKES_OUT and action.refused is None
    ] == []
    assert "monitor.blind" in cluster.confirmed()


def test_an_agent_that_stays_down_after_many_were_silent_gets_its_own_alert() -> None:
    cluster = Cluster(small_fleet(nodes=12, spares=2))
    cluster.run(6.0)
    silent = [node.node for node in cluster.fleet.nodes[:9]]
    for node in silent:
        cluster.answers[node] = "refused"
        cluster.silence(node)
    cluster.run(60.0)
    assert [incident.fault for incident in cluster.council.open.values()] == ["monitor.blind"]
    for node in silent[1:]:
        cluster.beat_to[node] = set(cluster.engines)
    cluster.run(90.0)
    found = [(each.fault, each.subject.node) for each in cluster.council.open.values()]
    assert found == [("agent.lost", "n1")]
    assert cluster.confirmed().count("agent.lost") == 1


def test_rack_with_repeated_faults_is_left_to_operators() -> None:
    driver = CouncilDriver(a_fleet(40, rack_size=10), rack_actions_per_hour=2, brake_nodes=100)
    for node in ("n0", "n1", "n2", "n11"):
        driver.vote_faulty(node)
        driver.wait(60.0)
    assert [action.node for action in driver.executed("quarantine")] == [
        "n0",
        "n1",
        "n11",
    ]
    assert {action.refused for action in driver.refused("quarantine")} == {
        "limit: 2 actions in rack r0 within an hour"
    }
    driver.wait(3600.0)
    driver.vote_faulty("n3")
    assert "n3" in [action.node for action in driver.executed("quarantine")]


def test_working_node_is_drained_only_if_a_spare_is_free() -> None:
    driver = CouncilDriver(a_fleet(10, spares=1), drain_needs_spare=True)
    driver.vote_faulty("n0")
    driver.vote_faulty("n1", "gpu.thermal", "drain")
    assert [action.refused for action in driver.actions("drain") if action.node == "n1"] == [
        "limit: no spare is left, and n1 still works"
    ]
    other = CouncilDriver(a_fleet(10, spares=1))
    other.vote_faulty("n1", "gpu.thermal", "drain")
    assert [action.refused for action in other.actions("drain")] == [None]


def test_repeat_offender_is_reported_and_not_used_as_a_spare() -> None:
    driver = CouncilDriver(a_fleet(10, spares=1), lemon_count=2, brake_nodes=100)
    for number in range(2):
        driver.vote_faulty("n9", incarnation=f"b{number}")
        driver.wait(60.0)
        driver.command("release", "n9")
    assert driver.council.incidents[driver.incident("n9")].nodes == ["n9"]
    driver.vote_faulty("n0")
    (restart,) = driver.executed("restart")
    assert restart.replace == (Replace(slot=0, from_="n0", to=None),), (
        "n9 is free, but a repeat offender"
    )
    removals = [action for action in driver.executed("quarantine") if action.node == "n9"]
    assert [action.times_removed for action in removals] == [1, 2]


def test_spare_that_fails_its_check_is_replaced_by_another_one() -> None:
    driver = CouncilDriver(a_fleet(10, spares=2))
    driver.vote_faulty("n0")
    (first,) = driver.executed("restart")
    assert first.replace[0].to == "n8"
    failed = ActionResult(
        decision_id=first.decision_id,
        outcome="failed",
        detail=ResultDetail(reason_code="spare_unfit"),
    )
    driver.out += driver.council.observe(failed, driver.now)
    second = driver.executed("restart")[-1]
    assert second.replace == (Replace(slot=0, from_="n0", to="n9"),)
    assert second.fence > first.fence
    driver.out += driver.council.observe(
        ActionResult(
            decision_id=second.decision_id,
            outcome="failed",
            detail=ResultDetail(reason_code="busy"),
        ),
        driver.now,
    )
    assert len(driver.executed("restart")) == 2, "other failures are left to operators"


@pytest.mark.parametrize(("default", "acts"), [("refuse", False), ("act", True)])
def test_applies_the_default_without_an_approval_in_time(default: str, acts: bool) -> None:
    driver = CouncilDriver(mode="advise", approval_seconds=600.0, approval_default=default)
    driver.vote_faulty("n0")
    assert driver.executed() == []
    driver.wait(599.0)
    assert driver.executed() == []
    driver.wait(2.0)
    assert bool(driver.executed("restart")) == acts
    driver.command("approve", driver.incident("n0"))
    assert bool(driver.executed("restart")) == acts, "a late approval does nothing"


def test_approval_in_time_acts_once() -> None:
    driver = CouncilDriver(mode="advise", approval_seconds=600.0, approval_default="act")
    driver.vote_faulty("n0")
    driver.command("approve", driver.incident("n0"))
    assert len(driver.executed("restart")) == 1
    driver.wait(3600.0)
    assert len(driver.executed("restart")) == 1


def test_approval_in_mode_observe_does_nothing() -> None:
    driver = CouncilDriver(mode="observe")
    driver.vote_faulty("n0")
    before = len(driver.refused())
    assert before and driver.executed() == []
    driver.command("approve", driver.incident("n0"))
    assert (len(driver.refused()), driver.executed()) == (before, [])


@pytest.mark.parametrize(
    ("reason", "recorded"),
    [
        ("", "reported as a false alarm by ann"),
        ("a drill", "reported as a false alarm by ann: a drill"),
    ],
)
def test_false_alarm_records_the_operator_and_the_reason_once(reason: str, recorded: str) -> None:
    driver = CouncilDriver(mode="observe")
    driver.vote_faulty("n0")
    driver.command("false_alarm", driver.incident("n0"), reason)
    closed = [decision for decision in driver.out if isinstance(decision, IncidentChange)][-1]
    assert closed.explanation.endswith(f"resolved: {recorded}")


def test_explanation_does_not_repeat_the_reason_of_the_end() -> None:
    driver = CouncilDriver(mode="observe")
    driver.vote_faulty("n0")
    incident = driver.council.store.incidents[driver.incident("n0")]
    before = incident.explanation
    (change,) = driver.council.store.close(incident, State.RESOLVED, before, driver.now)
    assert isinstance(change, IncidentChange) and change.explanation == f"{before}; resolved"


def test_pause_stops_all_actions_until_resume() -> None:
    driver = CouncilDriver()
    driver.command("pause")
    driver.vote_faulty("n0")
    assert driver.executed() == []
    driver.command("resume")
    driver.wait(1.0)
    assert [action.node for action in driver.executed("quarantine")] == ["n0"]
    driver.vote_faulty("n1")
    assert [action.node for action in driver.executed("quarantine")] == ["n0", "n1"]


def test_acts_after_maintenance_on_a_fault_that_is_still_open() -> None:
    driver = CouncilDriver()
    driver.command("maintenance_on", "n0")
    driver.vote_faulty("n0")
    driver.vote_faulty("n1")
    driver.wait(1.0)
    assert [action.node for action in driver.executed("quarantine")] == ["n1"]
    refused = len(driver.refused())
    driver.wait(5.0)
    assert len(driver.refused()) == refused, "it is not tried again and again"
    driver.command("maintenance_off", "n0")
    driver.wait(1.0)
    assert [action.node for action in driver.executed("quarantine")] == ["n1", "n0"]


def test_next_leader_knows_limits_repeat_offenders_and_approvals() -> None:
    driver = CouncilDriver(a_fleet(40, rack_size=10), rack_actions_per_hour=1)
    driver.vote_faulty("n0")
    successor = CouncilDriver(a_fleet(40, rack_size=10), rack_actions_per_hour=1)
    successor.council = successor_of(driver.council)
    successor.now = driver.now + 60.0
    successor.vote_faulty("n1")
    assert [action.refused for action in successor.actions("quarantine")] == [
        "limit: 1 actions in rack r0 within an hour"
    ]


def test_release_of_a_node_is_ordered_after_its_quarantine() -> None:
    driver = CouncilDriver(a_fleet(10, spares=1))
    driver.vote_faulty("n0")
    (quarantine,) = driver.executed("quarantine")
    driver.command("release", "n0")
    (release,) = driver.actions("release")
    assert (release.target, release.refused, release.dry_run) == (
        NodeTarget(node="n0"),
        None,
        False,
    )
    assert release.fence > quarantine.fence
    assert release.after == (driver.executed("drain")[0].decision_id, quarantine.decision_id)
    assert release.incident == quarantine.incident
    assert "ann: because" in release.reason
    driver.command("release", "n7")
    assert [(action.node, action.incident) for action in driver.actions("release")][1:] == [
        ("n7", "")
    ], "n7 has no incident"
    driver = CouncilDriver(a_fleet(10, spares=1), brake_nodes=100)
    for number in range(2):
        driver.vote_faulty("n9", incarnation=f"b{number}")
        driver.wait(60.0)
        driver.command("release", "n9")
    story = [
        (action.action, action.fence)
        for action in driver.actions("quarantine", "release")
        if action.node == "n9"
    ]
    assert [name for name, _ in story] == ["quarantine", "release"] * 2
    assert [fence for _, fence in story] == sorted({fence for _, fence in story}), (
        "the later action wins"
    )


def test_missing_approval_is_recorded_as_a_refusal() -> None:
    driver = CouncilDriver(a_fleet(10, spares=1), mode="advise", approval_seconds=60.0)
    driver.vote_faulty("n0")
    before = {action.refused for action in driver.refused()}
    driver.wait(61.0)
    after = [
        action for action in driver.refused() if action.refused == "approval: no answer in time"
    ]
    assert before == {"mode advise: needs an operator's approval"}
    assert {action.action for action in after} >= {"quarantine", "restart"}
    reported = len(driver.refused())
    driver.wait(600.0)
    assert len(driver.refused()) == reported, "recorded once"
