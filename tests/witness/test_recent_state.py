"""Recent state for display is correct and bounded."""

from typing import Any

import pytest
from witness_doubles import FLEET, RecentWithEngine

from detectors.witness.status import recent_state as module
from detectors.witness.status.recent_state import RecentState
from outrider.base.system.clock import ManualClock
from outrider.incidents import JobCondition, Lifecycle
from outrider.model.fleet import Fleet
from outrider.signals import Signal


@pytest.fixture
def state(clock: ManualClock) -> RecentState:
    return RecentState(FLEET, clock)


def step(value: int, job: str = "j1", **data: Any) -> Signal:
    return Signal(t=1.0, kind="step", job=job, value=value, data=data)


def test_keeps_one_point_for_each_step(state: RecentState) -> None:
    for value in (0, 1):
        state.on_signal(step(value, step_s=2.0))
        state.on_signal(step(value, loss=0.5))
        state.on_signal(step(value, loss=0.7))
    assert [(point.step, point.loss, point.step_s) for point in state.jobs["j1"].points] == [
        (0, 0.5, 2.0),
        (1, 0.5, 2.0),
    ]


def test_marks_a_new_attempt_and_ignores_steps_of_the_old_one(
    state: RecentState,
) -> None:
    state.on_signal(step(9, attempt=1))
    state.on_signal(step(7, attempt=2))
    state.on_signal(step(10, attempt=1))
    history = state.jobs["j1"]
    assert [point.step for point in history.points] == [9, 7]
    assert [(mark.kind, mark.text) for mark in history.events] == [("attempt", "2")]


@pytest.mark.parametrize("loss", [float("nan"), float("inf"), "NaN", "-Infinity"])
def test_keeps_a_loss_that_is_not_finite_whichever_rank_reports_it(
    state: RecentState, loss: Any
) -> None:
    for first, second in ((0.5, loss), (loss, 0.5)):
        value = len(state.jobs["j1"].points)
        state.on_signal(step(value, loss=first))
        state.on_signal(step(value, loss=second))
        assert repr(state.jobs["j1"].points[value].loss) == repr(float(loss))


@pytest.mark.parametrize("loss", [None, "high", True])
def test_a_malformed_loss_is_unknown(state: RecentState, loss: Any) -> None:
    state.on_signal(step(1, loss=loss))
    assert state.jobs["j1"].points[0].loss is None


def test_thins_out_a_long_history_and_counts_what_it_dropped(
    state: RecentState, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "POINTS_MAX", 100)
    for value in range(1000):
        state.on_signal(step(value))
    history = state.jobs["j1"]
    assert len(history.points) <= 100 and history.shed + len(history.points) == 1000
    assert history.points[0].step == 0 and history.points[-1].step == 999


def test_the_same_event_of_many_ranks_is_one_mark(state: RecentState) -> None:
    for rank in range(64):
        state.on_signal(
            Signal(
                t=1.0,
                kind="snapshot",
                job="j1",
                rank=rank,
                value=5,
                data={"state": "committed", "cause": "periodic"},
            )
        )
    (mark,) = state.jobs["j1"].events
    assert (mark.count, mark.step, mark.cause) == (64, 5, "periodic")


def test_jobs_events_and_readings_are_bounded(
    state: RecentState, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "JOBS_MAX", 5)
    monkeypatch.setattr(module, "READINGS_MAX", 3)
    for number in range(50):
        state.on_signal(step(1, job=f"job{number}"))
        state.on_signal(Signal(t=1.0, kind="gpu_state", node="n1", gpu=number))
        state.on_signal(Signal(t=1.0, kind="gpu_state", node=f"stranger{number}", gpu=0))
        state.on_signal(Signal(t=1.0, kind="heartbeat", node=f"stranger{number}"))
        state.on_heartbeat(f"stranger{number}")
    assert len(state.jobs) == 2 * 3, "two for each GPU of the fleet"
    assert len(state.watch("n1")) == 3 and state.heard == {}


def test_keeps_the_readings_of_a_watched_node_beyond_the_limit(
    state: RecentState, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "READINGS_MAX", 0)
    reading = Signal(t=1.0, kind="gpu_state", node="n2", gpu=0)
    state.on_signal(reading)
    assert state.watch("n2") == []
    state.on_signal(reading)
    assert [signal for _, signal in state.watch("n2")] == [reading]


def test_returns_the_newest_events_of_a_node_first(state: RecentState) -> None:
    for number in range(60):
        state.on_signal(Signal(t=1.0, kind="xid", node=f"n{number % 2 + 1}", value=number))
    assert [signal.value for _, signal in state.events("n1", 3)] == [58, 56, 54]


@pytest.mark.parametrize(
    "signal",
    [
        Signal(t=1.0, kind="job", job="j1", value=2, data={"slots": "none"}),
        Signal(t=1.0, kind="job", job="j1", value=2, data={"slots": [["n1"], 3, ["n2", "x"]]}),
        Signal(t=1.0, kind="step", job="j1", value="many"),
        Signal(t=1.0, kind="step", value=3),
        Signal(t=1.0, kind="snapshot", job="j1", data={"attempt": "x"}),
        Signal(t=1.0, kind="phase", job="j1"),
    ],
)
def test_tolerates_malformed_signals(state: RecentState, signal: Signal) -> None:
    state.on_signal(signal)
    state.on_signal(step(1, attempt=3))
    assert state.jobs["j1"].step == 1


@pytest.fixture
def all_spares(clock: ManualClock) -> RecentState:
    """Return a site whose nodes are all spares, as on Kubernetes, with a job on n1 and n3."""
    state = RecentWithEngine(Fleet(nodes=FLEET.nodes, spares=("n1", "n2", "n3")), clock)
    data = {"attempt": 1, "slots": [["n1", 0], ["n3", 0]]}
    state.on_signal(Signal(t=1.0, kind="job", job="j", value=1, data=data))
    return state


def test_spares_on_which_a_job_runs_are_busy(all_spares: RecentState) -> None:
    assert all_spares.busy_spares({}) == {"n1", "n3"}


def test_a_spare_in_the_allocation_of_a_job_is_busy(state: RecentState) -> None:
    assert state.busy_spares({}) == set()
    data = {"attempt": 2, "slots": [["n1", 0], ["n2", 0]], "spares": ["n3"]}
    state.on_signal(Signal(t=1.0, kind="job", job="j1", value=2, data=data))
    assert state.busy_spares({}) == {"n3"}


@pytest.mark.parametrize(
    ("lifecycle", "reason_code", "keeps_nodes"),
    [
        (Lifecycle.WAITING, "no_node", True),
        (Lifecycle.FAILED, "failed", True),
        (Lifecycle.FAILED, "no_effect", True),
        (Lifecycle.WAITING, "held", False),
        (Lifecycle.QUEUED, "queued", False),
        (Lifecycle.FAILED, "program_failed", False),
    ],
)
def test_spares_stay_busy_while_a_job_without_ranks_waits_on_them(
    all_spares: RecentState, lifecycle: Lifecycle, reason_code: str, keeps_nodes: bool
) -> None:
    for rank in (0, 1):
        all_spares.on_signal(
            Signal(t=2.0, kind="process_exit", job="j", rank=rank, value=1, data={"attempt": 1})
        )
    condition = JobCondition(state=lifecycle, reason_code=reason_code, since=0)
    assert all_spares.busy_spares({"j": condition}) == ({"n1", "n3"} if keeps_nodes else set())


def test_an_sdk_without_an_agent_is_shown_until_it_has_one(state):
    for lacks_agent in (True, False):
        data = {"slots": [["n1", 0]], "lacks_agent": lacks_agent}
        state.on_signal(Signal(t=1.0, kind="job", job="j", value=1, data=data))
        assert ("set OUTRIDER_AGENT" in (state.job_states()["j"].protection or "")) is lacks_agent
