"""Payloads of signals: each rule gets the record of its kind, and no malformed value reaches it."""

from inspect import get_annotations
from typing import Any

import pytest

from detectors.core.leader.council import Council
from detectors.core.witness.engine import Engine
from detectors.witness.leading.restart_reports import RestartReports
from drills.harness.core_cluster import WITNESSES, small_fleet
from outrider.config.policy import Policy
from outrider.signals import KINDS, PAYLOADS, Signal, StepPayload, validate

STRANGE = (float("nan"), float("inf"), 10**400, -1, "x", "", True, None, [None], {"a": [1]})


def signal(kind: str, t: float, data: dict[str, Any]) -> Signal:
    return Signal(
        t=t,
        kind=kind,
        node="n1",
        gpu=0,
        nic="mlx5_0",
        mount="/data",
        job="j1",
        rank=0,
        witness="w2",
        value="train" if kind == "phase" else 63,
        data=data,
    )


def test_each_kind_has_a_payload() -> None:
    assert PAYLOADS.keys() == KINDS.keys()


def test_each_kind_is_read_by_the_rules_or_by_the_leader() -> None:
    engine = Engine(small_fleet(), Policy(), "w1", WITNESSES)
    assert sorted([*engine.rules.handlers, *RestartReports.KINDS]) == sorted(KINDS)


def test_rules_take_the_payload_of_their_kind() -> None:
    engine = Engine(small_fleet(), Policy(), "w1", WITNESSES)
    for kind, handlers in engine.rules.handlers.items():
        for handler in handlers:
            wanted = get_annotations(handler, eval_str=True)["payload"]
            assert issubclass(PAYLOADS[kind], wanted), kind


@pytest.mark.parametrize("kind", sorted(KINDS))
def test_malformed_values_of_declared_keys_do_not_reach_the_rules(kind: str) -> None:
    engine = Engine(small_fleet(), Policy(), "w1", WITNESSES)
    council = Council(small_fleet(), Policy(), WITNESSES)
    now = 0.0
    for key in (*PAYLOADS[kind].__struct_fields__, "not_declared", "event"):
        for value in STRANGE:
            for data in ({key: value}, {"event": "hung_task", key: {"seq": value, "op": value}}):
                now += 1.0
                engine.observe(signal(kind, now, data), now)
                council.observe(signal(kind, now, data), now)
                assert RestartReports().add(signal(kind, now, data), {}) is None
                engine.advance(now)


def test_malformed_key_is_left_out_and_the_rest_is_kept() -> None:
    data = {"step_s": float("nan"), "wait_s": 0.5, "loss": "NaN", "unknown": object}
    kept, payload, left_out = validate(Signal(t=1.0, kind="step", value=7, data=data))
    assert left_out == 1 and "step_s" not in kept.data
    assert payload == StepPayload(wait_s=0.5, loss="NaN")


def test_signal_whose_value_is_not_a_number_is_refused() -> None:
    _, payload, left_out = validate(Signal(t=1.0, kind="step", value=float("inf")))
    assert payload is None and left_out == 1
