"""A rule that the engine does not know takes part in everything through the interface alone."""

from collections.abc import Mapping, Sequence
from typing import Any

import pytest

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Events, ExitCause, Handler, Rule, RuleContext
from detectors.core.witness import engine
from detectors.core.witness.rule_list import RuleList
from detectors.core.witness.rulebook import add_rules
from detectors.core.witness.witness_views import WitnessViews
from drills.harness.core_cluster import Cluster
from outrider.incidents import confirmation
from outrider.signals import Payload, Signal, StepPayload, Subject


class Listener(Rule):
    """Notes what reaches it, and explains every exit as a lack of memory."""

    explains_stalls = ("reclaim",)

    def __init__(self, context: RuleContext) -> None:
        super().__init__(context)
        self.heard: list[tuple[str, float]] = []

    def times(self, name: str) -> list[float]:
        return [when for what, when in self.heard if what == name]

    def reads(self) -> Mapping[str, Handler]:
        return {"reclaim": self._signal, "collective_timeout": self._signal}

    def _signal(self, signal: Signal, payload: Payload, now: float) -> None:
        self.heard.append((signal.kind, now))

    def step_reported(
        self, state: JobState, signal: Signal, payload: StepPayload, now: float
    ) -> None:
        if signal.value == 3:
            self.heard.append(("step", now))
            self.wake_at(now + 0.2)

    def advance(self, now: float) -> None:
        self.heard.append(("advance", now))

    def job_stalled(self, job: str, now: float, text: str) -> None:
        self.heard.append(("stall", now))

    def new_attempt(self, state: JobState, now: float) -> None:
        self.heard.append((f"attempt {state.attempt}", now))

    def explain_exit(self, state: JobState, rank: int, text: str, now: float) -> ExitCause:
        self.heard.append(("exit", now))
        return "job.oom", confirmation(now, "kernel", Subject(job=state.name), "no memory")


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> tuple[Cluster, Listener]:
    """Return a job that has trained for 10 s, and the listener of the first witness."""
    listeners = []

    def with_listener(rules: RuleList, context: RuleContext, *more: Any) -> WitnessViews:
        views = add_rules(rules, context, *more)
        listeners.append(Listener(context))
        rules.arrange([*rules, listeners[-1]])
        return views

    monkeypatch.setattr(engine, "add_rules", with_listener)
    cluster = Cluster()
    cluster.run(10)
    return cluster, listeners[0]


def test_rule_gets_the_kinds_that_it_reads_beside_other_rules(
    site: tuple[Cluster, Listener],
) -> None:
    cluster, rule = site
    cluster.signal("reclaim", node="n2", value=120)
    assert rule.times("reclaim") == [cluster.now]
    assert cluster.confirmed() == ["node.reclaim"]


def test_rule_gets_no_collective_of_an_earlier_attempt(site: tuple[Cluster, Listener]) -> None:
    cluster, rule = site
    cluster.submit("", attempt=2)
    assert rule.times("attempt 2") == [cluster.now]
    cluster.signal("collective_timeout", job="j1", rank=0, data={"attempt": 1})
    assert rule.times("collective_timeout") == []
    cluster.signal("collective_timeout", job="j1", rank=0, data={"attempt": 2})
    assert rule.times("collective_timeout") == [cluster.now]


def test_deadline_that_is_set_at_a_step_is_kept_once(site: tuple[Cluster, Listener]) -> None:
    _, rule = site
    [step] = rule.times("step")
    assert rule.times("advance") == [pytest.approx(step + 0.2, abs=0.06)]


def test_stall_is_reported_once_and_again_after_a_signal_that_may_explain_it(
    site: tuple[Cluster, Listener],
) -> None:
    cluster, rule = site
    cluster.stepping = False
    cluster.run(45)
    [first] = rule.times("stall")
    cluster.signal("reclaim", node="n5", value=120)
    assert rule.times("stall") == [first, cluster.now]


def test_rule_names_the_cause_of_an_exit(site: tuple[Cluster, Listener]) -> None:
    cluster, _ = site
    cluster.kill(1)
    assert cluster.confirmed() == ["job.oom"]


def test_exit_that_an_earlier_rule_explains_reaches_no_later_one(
    site: tuple[Cluster, Listener],
) -> None:
    cluster, rule = site
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.kill(1)
    assert rule.times("exit") == []
    assert cluster.confirmed() == ["gpu.fallen_off_bus"]


def test_list_passes_on_every_event() -> None:
    events = {name for name in vars(Events) if not name.startswith("_")}
    assert events - vars(RuleList).keys() == set()


def test_rules_may_advance_in_another_order_than_they_get_events() -> None:
    cluster = Cluster()
    first = cluster.engines["w1"]
    context = RuleContext(first.cluster, first.suspicions, cluster.policy)
    order: list[tuple[str, Rule]] = []

    class Noting(Rule):
        def advance(self, now: float) -> None:
            order.append(("advance", self))

        def node_repaired(self, node: str, now: float) -> None:
            order.append(("event", self))
            self.wake_at(now)

    made: Sequence[Rule] = [Noting(context) for _ in range(3)]
    rules = RuleList()
    rules.arrange(made, first_in_time=made[2:])
    rules.node_repaired("n1", 5.0)
    assert rules.next_due() == 5.0
    rules.advance(5.0)
    assert order == [
        *(("event", rule) for rule in made),
        *(("advance", made[index]) for index in (2, 0, 1)),
    ]
