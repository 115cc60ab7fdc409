"""A summary that a witness takes as a whole leaves what its single signals would."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from detectors.ledger.sqlite import SqliteLedger
from detectors.ledger.views import SavingCosts
from detectors.witness.api.agents import SignalIntake, pass_on
from detectors.witness.local_state.acknowledged import AcknowledgedStore
from detectors.witness.local_state.journal import merge
from detectors.witness.service import Witness
from drills.harness.settings import free_members, make_secrets, node_settings, watch_settings
from outrider.base.system.clock import ManualClock
from outrider.config.ledger import LedgerSection
from outrider.config.site import read_config
from outrider.protocol import restart_summaries
from outrider.protocol.heartbeat_signals import as_signal
from outrider.protocol.step_summaries import summarize
from outrider.protocol.wire import Heartbeat
from outrider.signals import Signal, encode_batch

NODES = [f"n{number}" for number in range(5)]
START = {"attempt": 1, "launch": "a"}


def make_witness(folder: Path, clock: ManualClock) -> Witness:
    folder.mkdir()
    make_secrets(folder, NODES[:1])
    nodes = "".join(node_settings(name, address="127.0.0.1", gpus=2) for name in NODES)
    settings = watch_settings(folder, free_members(1), own_credentials=True)
    (folder / "site.toml").write_text(nodes + settings)
    ledger = SqliteLedger(LedgerSection(path=str(folder / "ledger.db")))
    ledger.clock = clock
    witness = Witness(read_config(folder / "site.toml"), "w1", ledger)
    slots = [[node, gpu] for node in NODES for gpu in range(2)]
    witness._on_signal(Signal(t=100.0, kind="job", job="j", value=1, data=START | {"slots": slots}))
    return witness


@pytest.fixture
def pair(tmp_path: Path, clock: ManualClock) -> tuple[Witness, Witness]:
    return make_witness(tmp_path / "whole", clock), make_witness(tmp_path / "single", clock)


def steps_of(node: str, step: int, now: float, more=lambda rank: {}) -> Signal:
    first = 2 * NODES.index(node)
    (summary,) = summarize(
        Signal(
            t=now,
            kind="step",
            node=node,
            job="j",
            rank=rank,
            value=step,
            data=START
            | {"step_s": 4.0, "compute_s": 1 + rank / 99, "data_s": 0.1, "loss": 2.5}
            | more(rank),
        )
        for rank in (first, first + 1)
    )
    return summary


async def trace(witness: Witness) -> list[object]:
    await witness.journal.close()
    return [json.loads(line) for line in merge(Path(witness.section.state_dir), ("w1",))][1:]


async def test_journal_charts_and_counts_are_the_same(pair, clock) -> None:
    whole, single = pair
    notified: list[Signal] = []
    whole.engine.listeners.append(notified.append)
    for step in range(3):
        clock.advance(4.0)
        now = clock.monotonic()
        beats = [Heartbeat(1, node, "b", 1, step + 1, now, 0.2 * (node == "n2")) for node in NODES]
        whole._on_heartbeats(beats)
        for beat in beats:
            single.engine.observe(as_signal(beat, now))
        for node in NODES:
            whole._judge(node, steps_of(node, step, now))
            pass_on(single._on_signal, single.rights, node, steps_of(node, step, now))
    assert len(notified) == 3 * (2 + 2), "only first and last node of a step are split"
    assert whole.engine.signals == single.engine.signals and not whole.engine.errors
    ours, theirs = (witness.recent_state.jobs["j@a"] for witness in pair)
    assert (ours.points, ours.work.columns) == (theirs.points, theirs.work.columns)
    assert await trace(whole) == await trace(single)


def test_a_job_has_the_recent_costs_of_its_worst_ranks(pair, clock) -> None:
    whole, single = pair

    def report(step: int, more) -> list[SavingCosts]:
        clock.advance(30.0)
        for node in NODES:
            summary = steps_of(node, step, clock.monotonic(), more)
            whole._judge(node, summary)
            pass_on(single._on_signal, single.rights, node, summary)
        return [witness.recent_state.job_states()["j"].saving for witness in pair]

    def with_outliers(rank: int) -> dict[str, float]:
        overhead = 0.02 if rank == 5 else 0.004
        return {"overhead": overhead, "rank_risk_steps": 1, "node_risk_steps": 9 * (rank == 3)}

    assert not any(report(0, lambda _: {}))
    worst = SavingCosts(overhead=0.02, rank_risk_steps=1, node_risk_steps=9)
    assert report(1, with_outliers) == [worst, worst]
    assert report(2, lambda _: with_outliers(0)) == [worst, worst]
    usual = SavingCosts(overhead=0.004, rank_risk_steps=1, node_risk_steps=0)
    assert report(3, lambda _: with_outliers(0)) == [usual, usual]


@pytest.mark.parametrize(
    ("sender", "change"),
    [("n3", {}), ("n3", {"node": "n3"}), ("n2", {"source": "operator"})],
    ids=["another node", "another node's ranks", "another source"],
)
def test_a_node_reports_no_steps_of_ranks_that_it_lacks(pair, sender, change) -> None:
    witness = pair[0]
    witness._judge("n1", steps_of("n1", 1, 100.0))
    witness._judge(sender, replace(steps_of("n2", 1, 100.0), **change))
    assert witness.engine._engine.cluster.jobs["j@a"].rank_step[4:6] == [-1, -1]


NEXT = START | {"attempt": 2}
RESTART = [
    ("snapshot", 7, START | {"state": "committed", "fence": 3, "tokens": 64}),
    ("process_exit", -9, START | {"reason": "cancelled"}),
    ("phase", "init", NEXT | {"progress": 0}),
    ("snapshot", 7, NEXT | {"state": "restored", "tokens": 64}),
    ("phase", "train", NEXT | {"progress": 8}),
    ("phase", "eval", NEXT | {"progress": 9}),
]


def ranks_of(node: str, report, now: float, of_second=None) -> Signal:
    """Return a node's summary as a witness has received it."""
    kind, value, data = report
    first = 2 * NODES.index(node)
    signals = [
        Signal(
            t=rank / 64,
            kind=kind,
            node=node,
            job="j",
            rank=rank,
            process=100 + rank,
            value=value,
            data=data | {"slot": rank} | (own or {}),
        )
        for rank, own in ((first, None), (first + 1, of_second))
    ]
    (summary,) = restart_summaries.summarize(signals)
    body = encode_batch([replace(summary, id=f"{node}/b/1/{int(now)}")])
    return SignalIntake(9).decode(body, now, 0.5, "b")[0][0]


def known_of(witness: Witness) -> object:
    state = vars(witness.engine._engine.cluster.jobs["j@a"]) | {"steps": None}
    history = witness.recent_state.jobs["j@a"]
    marks = [(event.kind, event.text, event.count) for event in history.events]
    shown = (set(history.exits), history.ended, history.phase, marks)
    return state, shown, witness.engine._votes, witness.store.kept_signals(), witness.engine.signals


async def test_a_restart_is_checked_and_recorded_once_for_each_node(pair, clock) -> None:
    whole, single = pair
    notified: list[Signal] = []
    whole.engine.listeners.append(notified.append)
    for report in RESTART:
        clock.advance(1.0)
        for node in NODES:
            summary = ranks_of(node, report, clock.monotonic())
            whole._judge(node, summary)
            pass_on(single._on_signal, single.rights, node, summary)
            assert known_of(whole) == known_of(single)
    assert len(notified) == len(RESTART) * len(NODES) and not whole.engine.errors
    assert await trace(whole) == await trace(single)


async def test_the_exits_of_a_summary_are_recalled_with_their_age(pair, clock) -> None:
    summary = ranks_of("n1", RESTART[1], clock.monotonic())
    pair[0]._judge("n1", summary)
    pass_on(pair[1]._on_signal, pair[1].rights, "n1", summary)
    recalled = []
    for witness in pair:
        assert await witness.engine.stored()
        store = AcknowledgedStore(witness.store._path, ManualClock())
        store.recall()
        recalled.append(store.kept_signals())
    assert recalled[0] == recalled[1] and [signal.rank for signal, _ in recalled[0]] == [2, 3]


def test_one_rank_that_restores_something_else_is_found(pair) -> None:
    witness = pair[0]
    witness._judge("n1", ranks_of("n1", RESTART[0], 100.0))
    witness._judge("n1", ranks_of("n1", RESTART[3], 101.0, {"tokens": 0}))
    assert [vote.fault for vote in witness.engine._votes.values()] == ["job.resume_mismatch"]


@pytest.mark.parametrize("change", [{}, {"node": "n3"}], ids=["another node", "its ranks"])
def test_a_node_reports_no_exits_of_ranks_that_it_lacks(pair, change) -> None:
    witness = pair[0]
    witness._judge("n3", replace(ranks_of("n2", RESTART[1], 100.0), **change))
    assert witness.engine._engine.cluster.jobs["j@a"].exits == {}
