"""An engine that takes a node's steps or a heartbeat at once decides as with the single signals."""

import math
import random
from collections.abc import Iterator

import pytest

from detectors.core.rules.base import Rule
from detectors.core.rules.jobs.steps import StepRules
from detectors.core.witness.engine import Engine
from outrider.config.policy import Policy
from outrider.incidents import Vote
from outrider.model.fleet import Fleet, Job, Node
from outrider.protocol.heartbeat_signals import as_signal
from outrider.protocol.step_summaries import STEPS, as_node_steps, columns, expand
from outrider.protocol.wire import Heartbeat
from outrider.signals import Signal, SignalData

NODES = [f"n{number}" for number in range(6)]
GPUS = 2
FLEET = Fleet(
    nodes=tuple(Node(node=name, gpus=GPUS) for name in NODES),
    jobs=(Job(job="j", slots=tuple((n, gpu) for n in NODES for gpu in range(GPUS)), launch="a"),),
)
#: What one rank reports while it has a fault.
FAULTS: list[SignalData] = [
    {"compute_s": 0.9, "wait_s": 0.0},
    {"data_s": 0.8},
    {"loss": 7.0},
    {"loss": math.nan},
    {"loss": "NaN"},
    {"grad_norm": math.inf},
    {"unchanged": 50},
    {"step_s": None},
    {"stage": 1},
    {"lr": 0.0},
    {"launch": "b"},
]
#: What a whole node reports for a while.
ODDITIES: list[SignalData] = [
    {"skipped": 1},
    {"scale": 2.0},
    {"pace_s": 1.5},
    {"reference_loss": 1.0},
    {"unchanged": 50},
    {"attempt": 0},
    {"observed_s": 1.0},
]


class Pair:
    """Two engines, of which `single` gets every signal by itself."""

    def __init__(self) -> None:
        self.whole, self.single = (Engine(FLEET, Policy(), "w1", ("w1",)) for _ in range(2))
        self.noted = 0
        self.faults: set[str] = set()

    def beat(self, beat: Heartbeat, now: float) -> None:
        expected = self.single.observe(as_signal(beat, now), now)
        unusual = [
            as_signal(unusual_beat, now)
            for unusual_beat in self.whole.unusual_heartbeats([beat], now)
        ]
        assert [
            decision for signal in unusual for decision in self.whole.observe(signal, now)
        ] == expected
        assert self.whole.cluster.counted == self.single.cluster.counted

    def advance(self, now: float) -> None:
        assert self.whole.advance(now) == self.single.advance(now)

    def report(self, summary: Signal) -> None:
        now, singles = summary.t, expand(summary)
        expected = [decision for step in singles for decision in self.single.observe(step, now)]
        self.faults |= {decision.fault for decision in expected if isinstance(decision, Vote)}
        if (steps := as_node_steps(summary)) is not None and self.whole.record_steps_fast_path(
            steps, now
        ):
            self.noted += 1
            assert expected == []
        else:
            assert [
                decision for step in singles for decision in self.whole.observe(step, now)
            ] == expected
        assert remembered(self.whole) == remembered(self.single)


def remembered(engine: Engine) -> object:
    """Return what the rules keep of single ranks, which later decisions rest on."""
    state = engine.cluster.named("j")[-1]
    rules = next(rule for rule in engine.rules if isinstance(rule, StepRules))
    pace, series = rules.step_times._step_times.get("j"), rules.loss._series.get("j")
    return (
        (state.rank_step, state.rank_alive_t, state.is_new_step, engine.next_deadline()),
        pace and (pace.compute, pace.wait, pace.data, pace.stage, pace.seconds, pace.other_seconds),
        series and (series.rank_losses, series.rank_norms),
        series and (series.changing, series.frozen, series.bad_norms, series.scale),
    )


def summary_of(node: str, step: int, now: float, values: list[SignalData]) -> Signal:
    ranks = [NODES.index(node) * GPUS + gpu for gpu in range(GPUS)]
    data = {"ranks": ranks, **columns([Signal(t=now, kind="step", data=data) for data in values])}
    return Signal(t=now, kind=STEPS, node=node, job="j", source="page", value=step, data=data)


def healthy(chance: random.Random, step: int, attempt: int) -> SignalData:
    return {
        "attempt": attempt,
        "launch": "a",
        "step_s": chance.uniform(0.99, 1.0),
        "age_s": chance.uniform(0.0, 0.1),
        "compute_s": chance.uniform(0.3, 0.31),
        "wait_s": chance.uniform(0.6, 0.61),
        "data_s": chance.uniform(0.001, 0.002),
        "loss": 3 - step / 100,
        "grad_norm": 0.5,
        "lr": 1e-3,
        "unchanged": 0,
        "stage": 0,
    }


def play(pair: Pair, seed: int) -> None:
    """Train with a fault, an oddity, a silent node, late reports and a restart."""
    chance = random.Random(seed)
    fault, oddity = FAULTS[seed % len(FAULTS)], ODDITIES[seed % len(ODDITIES)]
    victim, odd, silent = (chance.choice(NODES) for _ in range(3))
    keys = ["age_s", "step_s", "compute_s", "wait_s", "data_s", "loss", "grad_norm", "unchanged"]
    absent = set(chance.sample(keys, seed // len(FAULTS) * 2))

    def reports(step: int, now: float) -> Iterator[Signal]:
        for node in chance.sample(NODES, len(NODES)):
            full = [healthy(chance, step, 1 + step // 45) for _ in range(GPUS)]
            values = [{key: data[key] for key in data if key not in absent} for data in full]
            if node == victim and 14 <= step < 28 and fault.keys() <= values[1].keys():
                values[1] |= fault
            if node == odd and 30 <= step < 36:
                values = [data | oddity for data in values]
            yield summary_of(node, step - (step > 28 and chance.random() < 0.1), now, values)

    for step in range(1, 52):
        now = 100.0 + step
        for node in NODES:
            if node != silent or not 34 <= step < 42:
                pair.beat(Heartbeat(1, node, "boot", 1, step, 0.0, 0.0), now)
        pair.advance(now)
        for summary in reports(step, now):
            pair.report(summary)


@pytest.mark.parametrize("seed", range(3 * len(FAULTS)))
def test_decisions_and_memory_are_those_of_the_single_signals(seed: int) -> None:
    pair = Pair()
    play(pair, seed)
    assert pair.noted >= 30


@pytest.mark.parametrize(
    ("seed", "fault"),
    [(0, "job.straggler"), (1, "job.dataloader_stall"), (2, "gpu.sdc"), (3, "job.loss_nan")],
)
def test_faults_of_single_ranks_are_found(seed: int, fault: str) -> None:
    pair = Pair()
    play(pair, seed)
    assert fault in pair.faults


def test_a_rule_that_reads_steps_and_cannot_note_them_gets_every_signal() -> None:
    class Reader(Rule):
        def __init__(self) -> None:
            self.ranks: list[int | None] = []

        def step_reported(self, state, signal, payload, now) -> None:
            self.ranks.append(signal.rank)

    pair, reader, chance = Pair(), Reader(), random.Random(0)
    pair.whole.rules.arrange([reader, *pair.whole.rules])
    pair.single.rules.arrange([*pair.single.rules])
    for node in NODES:
        pair.report(summary_of(node, 1, 100.0, [healthy(chance, 1, 1)] * GPUS))
    assert reader.ranks == list(range(len(NODES) * GPUS))


def test_heartbeats_that_are_old_foreign_or_malformed_are_counted_alike() -> None:
    pair = Pair()
    for node, seq in [("n1", 2), ("n1", 1), ("other", 1), ("n1", 1 << 63), ("n1", 3)]:
        pair.beat(Heartbeat(1, node, "boot", 1, seq, 0.0, 0.0), 100.0)
    assert len(pair.whole.cluster.counted) == 3
