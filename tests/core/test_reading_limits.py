"""Each limit for GPUs, loss and pace in `[detection]` changes the verdict that it describes."""

from typing import Any

import pytest

from detectors.core.witness.engine import Engine
from drills.harness.core_cluster import small_fleet
from outrider.config.detection import DetectionSection, ReadingLimits
from outrider.config.policy import Policy
from outrider.incidents import Verdict
from outrider.signals import Signal

#: A signal without its time.
Fields = dict[str, Any]


def suspected(rounds: list[list[Fields]], **settings: Any) -> set[str]:
    """Return `fault response` of all that is suspected after rounds of signals, 2 s apart."""
    policy = Policy().combined("observe", DetectionSection(**settings))
    engine = Engine(small_fleet(nodes=2, gpus=4), policy, "w1", ("w1",))
    for number, signals in enumerate(rounds):
        now = 2.0 * number
        for fields in signals:
            engine.observe(Signal(t=now, **fields), now)
        engine.advance(now + 1.5)
    found = engine.suspicions.by_key.values()
    return {
        f"{suspicion.fault} {suspicion.response}"
        for suspicion in found
        if suspicion.verdict is Verdict.FAULTY
    }


def gpus(**odd: float) -> list[list[Fields]]:
    """Return readings of four GPUs, of which the first one runs at 70 % of the others' clock."""
    usual = {"sm_mhz": 1000, "temp_c": 60, "memory_temp_c": 60, "util": 99}
    data = [usual | {"sm_mhz": 700} | odd, usual, usual, usual]
    return [[{"kind": "gpu_state", "node": "n1", "gpu": n, "data": data[n]} for n in range(4)]] * 8


def ranks(**odd: float) -> list[list[Fields]]:
    """Return steps of four ranks, of which the first one is `odd`."""
    usual = {"step_s": 2.0, "compute_s": 1.0, "data_s": 0.01}
    data = [usual | odd, usual, usual, usual]
    return [
        [{"kind": "step", "job": "j1", "rank": n, "value": step, "data": data[n]} for n in range(4)]
        for step in range(16)
    ]


def series(key: str, values: list[float], first: int = 0) -> list[list[Fields]]:
    return [
        [{"kind": "step", "job": "j1", "value": step, "data": {key: value}}]
        for step, value in enumerate(values, first)
    ]


def losses(count: int, level: float = 2.5, noise: float = 0.005) -> list[float]:
    return [level + number * 7 % 5 * noise for number in range(count)]


SLOW, HOT = {"gpu.slow page"}, {"gpu.thermal page"}
STRAGGLER = {"job.straggler page"}
SPIKE = series("loss", [*losses(30), 3.0])
SLOW_STEPS = series("step_s", [10.0] * 25 + [12.0] * 7)
RESUME = [
    *series("loss", losses(12)),
    [{"kind": "snapshot", "job": "j1", "value": 11, "data": {"state": "restored"}}],
    *series("loss", losses(3, 2.8), 12),
]

#: Key -> its value, signals, what is suspected by default, and what with that value.
CASES: dict[str, tuple[float, list[list[Fields]], set[str], set[str]]] = {
    "gpu_hot_celsius": (70.0, gpus(temp_c=72), SLOW, HOT),
    "gpu_memory_hot_celsius": (85.0, gpus(memory_temp_c=90), SLOW, HOT),
    "gpu_warm_celsius": (82.0, gpus(temp_c=80), HOT, SLOW),
    "gpu_above_peers_celsius": (25.0, gpus(temp_c=80), HOT, SLOW),
    "gpu_slow_ratio": (0.65, gpus(), SLOW, set()),
    "gpu_very_slow_ratio": (
        0.75,
        gpus() + ranks(compute_s=1.4),
        SLOW | STRAGGLER,
        {"gpu.slow drain"} | STRAGGLER,
    ),
    "loss_spike_changes": (100.0, SPIKE, {"job.loss_spike watch"}, set()),
    "loss_spike_ratio": (0.25, SPIKE, {"job.loss_spike watch"}, set()),
    "loss_diverged_reports": (1, SPIKE, {"job.loss_spike watch"}, {"job.loss_spike page"}),
    "loss_flat_reports": (
        20,
        series("loss", losses(30, noise=1e-6)),
        set(),
        {"job.loss_stagnant watch"},
    ),
    "resume_loss_ratio": (0.05, RESUME, set(), {"job.resume_mismatch page"}),
    "straggler_ratio": (1.5, ranks(compute_s=1.4), STRAGGLER, set()),
    "straggler_seconds_min": (0.5, ranks(compute_s=1.4), STRAGGLER, set()),
    "slow_step_ratio": (1.3, SLOW_STEPS, STRAGGLER, set()),
    "slow_steps": (10, SLOW_STEPS, STRAGGLER, set()),
    "slow_steps_seconds_min": (120.0, SLOW_STEPS, STRAGGLER, set()),
    "data_wait_ratio": (0.1, ranks(data_s=0.4), set(), {"job.dataloader_stall page"}),
}


@pytest.mark.parametrize("key", ReadingLimits.__struct_fields__)
def test_limit_changes_its_verdict(key: str) -> None:
    value, rounds, by_default, with_value = CASES[key]
    assert suspected(rounds) == by_default
    assert suspected(rounds, **{key: value}) == with_value


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("gpu_hot_celsius", float("nan")),
        ("gpu_slow_ratio", 85.0),
        ("loss_spike_ratio", -0.1),
        ("loss_diverged_reports", 0),
        ("loss_flat_reports", 1),
        ("straggler_ratio", 0.12),
        ("slow_steps", 500),
    ],
)
@pytest.mark.parametrize("section", [DetectionSection, Policy])
def test_limit_outside_its_range_is_refused(section: type, key: str, value: float) -> None:
    with pytest.raises(ValueError, match=key):
        section(**{key: value})
