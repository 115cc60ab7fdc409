"""A node that repeatedly falls silent is reported as unstable once, and no action is taken."""

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from detectors.core.cluster.state import ClusterState
from detectors.core.rules.base import RuleContext
from detectors.core.rules.hosts.unstable_nodes import CALM_SECONDS_MAX, UnstableNodeRule
from detectors.core.rules.suspicions import SuspicionTable
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Verdict
from outrider.signals import Subject

ALL = {"w1", "w2", "w3"}
MOVES = {"quarantine", "drain", "restart"}


def flap(cluster: Cluster, *nodes: str, silent: float = 6.0, between: float = 14.0) -> None:
    for node in nodes:
        cluster.silence(node)
    cluster.run(silent)
    for node in nodes:
        cluster.beat_to[node] = set(ALL)
    cluster.run(between)


def unstable(cluster: Cluster) -> list[tuple[str, str]]:
    return [
        (change.event, change.response)
        for change in cluster.changes()
        if change.fault == "node.unstable"
    ]


def test_third_silence_marks_the_node_as_unstable_without_a_page() -> None:
    cluster = Cluster()
    cluster.run(10)
    for count in range(3):
        assert unstable(cluster) == [], f"after {count} silences"
        flap(cluster, "n3")
    assert unstable(cluster) == [("suspected", "watch")]
    [incident] = [
        incident for incident in cluster.council.open.values() if incident.fault == "node.unstable"
    ]
    assert incident.subject == Subject(node="n3") and "3 times" in incident.explanation
    assert not MOVES & {action.action for action in cluster.actions()}


def test_node_without_further_silences_is_stable_again() -> None:
    cluster = Cluster()
    cluster.run(10)
    for _ in range(4):
        flap(cluster, "n3")
    cluster.run(140)
    assert [event for event, _ in unstable(cluster)] == ["suspected", "refuted"]


@pytest.mark.slow
def test_pages_once_for_a_node_that_is_unstable_for_half_an_hour() -> None:
    cluster = Cluster(step_s=30.0)
    cluster.run(10)
    for _ in range(12):
        flap(cluster, "n3", between=240.0)
    assert unstable(cluster) == [("suspected", "watch"), ("confirmed", "page")]
    assert [action.action for action in cluster.actions()] == ["page"]


def test_unstable_node_is_not_used_as_a_spare() -> None:
    cluster = Cluster(fleet=small_fleet(nodes=6, spares=2))
    cluster.run(10)
    for _ in range(3):
        flap(cluster, "n5")
    cluster.signal("kernel", node="n1", data={"event": "panic"})
    cluster.run(1)
    [restart] = [action for action in cluster.actions() if action.action == "restart"]
    assert [item.to for item in restart.replace] == ["n6"]


def test_nodes_that_fall_silent_together_are_not_unstable() -> None:
    cluster = Cluster(fleet=small_fleet(nodes=24, rack=lambda index: f"r{index // 4}"))
    cluster.run(10)
    for _ in range(5):
        flap(cluster, "n1", "n2", "n3", "n4", silent=5.0)
    assert unstable(cluster) == []


def test_unstable_node_can_still_be_lost() -> None:
    cluster = Cluster()
    cluster.run(10)
    for _ in range(4):
        flap(cluster, "n3")
    cluster.silence("n3")
    cluster.answers["n3"] = "none"
    cluster.stepping = False
    for rank in (1, 3):
        cluster.signal(
            "collective_error",
            job="j1",
            rank=rank,
            node=f"n{rank + 1}",
            data={"attempt": 1, "peer": "10.0.0.3:1"},
        )
    cluster.run(10)
    assert cluster.confirmed() == ["node.lost"]


gaps = st.lists(st.tuples(st.floats(4.0, 40.0), st.floats(1.0, 7200.0)), min_size=1, max_size=40)


@settings(max_examples=200, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(gaps)
@example([(4.0, 1670.0), (40.0, 1.0), (29.0, 1.0), (29.0, 1.0), (29.0, 120.0), (4.0, 5.0)])
def test_each_series_of_silences_is_reported_once_and_ends_after_a_calm(
    series: list[tuple[float, float]],
) -> None:
    """Confirmed only after three silences and half an hour; retracted after a longer calm."""
    fleet = small_fleet()
    docket = SuspicionTable("w1", 10.0)
    away: dict[str, float] = {}
    context = RuleContext(ClusterState(fleet), docket, Policy())
    rule = UnstableNodeRule(context, lambda node, now: away.get(node), lambda node: True)
    now, reported, returns = 0.0, 0, []
    sure = False
    for silent, between in series:
        back = now + silent
        away["n3"] = silent
        while (due := rule.next_due()) <= back:
            rule.on_deadline(due)
        now = back
        rule.node_returned("n3", now)
        away.clear()
        returns.append(now)
        end = now + between
        while (due := rule.next_due()) <= end:
            rule.on_deadline(due)
            found = docket.find("node.unstable", Subject(node="n3"))
            if found is not None and found.verdict is Verdict.FAULTY:
                assert len([when for when in returns if due - when <= 4 * 3600.0]) >= 3
                assert found.response in ("watch", "page") and found.sure == (
                    found.response == "page"
                )
                reported += found.sure and not sure
                sure = found.sure
            elif sure:
                sure = False
                longest = max(
                    after - before
                    for before, after in zip(returns[-4:], returns[-3:], strict=False)
                )
                assert due - returns[-1] >= min(CALM_SECONDS_MAX, longest) - 1e-6
        now = end
    calm = sum(between > CALM_SECONDS_MAX for _, between in series)
    assert reported <= 1 + calm, "reported again without a calm of an hour"
