"""An order that waited for its target is carried out only if it is still wanted."""

import msgspec
import pytest

from detectors.ledger.views import CouncilView

RESTART = ("restart", "llm", 1)
DRAIN = ("drain", "n1", 0)


def council(**fields):
    return msgspec.convert({"version": 4} | fields, CouncilView)


def job_in(state, **more):
    return {"llm": {"state": state, "launch": "1", "attempt": 1, "since": 0, **more}}


@pytest.mark.parametrize(
    ("order", "state", "is_dropped"),
    [
        (RESTART, {}, True),
        (RESTART, {"conditions": job_in("training")}, True),
        (RESTART, {"conditions": job_in("recovering")}, False),
        (RESTART, {"conditions": job_in("failed")}, False),
        (RESTART, {"conditions": job_in("finished", reason_code="cancelled")}, True),
        (DRAIN, {}, True),
        (DRAIN, {"recovery": {"drained": {"n1": "i1"}}}, False),
        (DRAIN, {"recovery": {"quarantined": {"n1": "i1"}}}, False),
    ],
)
def test_an_order_is_dropped_once_its_job_trains_or_its_node_was_released(order, state, is_dropped):
    assert council(**state).wants(*order) is not is_dropped


@pytest.mark.parametrize(
    ("newest", "is_dropped"),
    [
        ("a", False),
        ("later", True),
        pytest.param("", False, id="migrated without its id"),
    ],
)
def test_a_restart_is_dropped_once_another_has_replaced_it(newest, is_dropped):
    restart = {"attempt": 1, "incident": "i1", "decided_t": 0.0, "decision_id": newest}
    state = council(version=5, conditions=job_in("waiting"), jobs={"llm": {"restart": restart}})
    assert state.is_withdrawn("llm", 1, "a") is is_dropped


@pytest.mark.parametrize(("attempt", "is_dropped"), [(1, False), (2, True)])
def test_a_job_without_steps_is_back_only_in_a_later_attempt(attempt, is_dropped):
    state = council(jobs={"llm": {"condition": {"state": "running", "attempt": attempt}}})
    assert state.wants(*RESTART) is not is_dropped


@pytest.mark.parametrize("order", [RESTART, DRAIN])
def test_nothing_is_dropped_under_a_leader_of_an_earlier_release(order):
    assert council(version=3).wants(*order)


@pytest.mark.parametrize(
    ("condition", "has_restart", "expected"),
    [
        ({"state": "training", "attempt": 1}, True, False),
        ({"state": "training", "attempt": 2}, True, True),
        ({"state": "starting", "attempt": 2, "reason_code": "starting"}, True, False),
        ({"state": "queued", "attempt": 1, "reason_code": "queued"}, False, True),
        (None, False, False),
    ],
)
def test_a_fresh_order_ends_only_if_the_record_shows_why(condition, has_restart, expected):
    restart = {"attempt": 1, "incident": "i1", "decided_t": 0.0} if has_restart else None
    state = council(jobs={"llm": {"condition": condition, "restart": restart}})
    assert state.is_withdrawn("llm", 1, "a") is expected


@pytest.mark.parametrize(
    ("attempt", "released_t", "expected"), [(2, 11.0, True), (2, 9.0, False), (1, 11.0, False)]
)
def test_an_order_spares_a_new_attempt_on_a_node_that_was_released_since(
    attempt, released_t, expected
):
    moves = [{"slot": 0, "from": "n1", "to": None}]
    restart = {"attempt": 1, "incident": "i1", "decided_t": 10.0, "moves": moves}
    condition = {"state": "starting", "attempt": attempt, "reason_code": "starting"}
    job = {"condition": condition, "restart": restart}
    state = council(jobs={"llm": job}, recovery={"released_t": {"n1": released_t}})
    assert state.is_withdrawn("llm", 1, "a") is expected
