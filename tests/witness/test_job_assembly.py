"""A job becomes known when some node has reported each of its ranks."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from witness_doubles import FLEET, FakeEngine

from detectors.ledger.sqlite import SqliteLedger
from detectors.witness.engine_runner import EngineRunner
from detectors.witness.intake.job_membership import JOBS_MAX, JobAssembler
from detectors.witness.local_state.journal import Journal
from outrider.base.system.clock import ManualClock
from outrider.signals import Signal


def report(
    node: str, *members: tuple[int, int], world: int = 4, attempt: Any = 0, job: str = "run7"
) -> Signal:
    data = {
        "attempt": attempt,
        "base": 0,
        "world": world,
        "members": members,
        "synchronous": False,
        "told_by": "torchrun",
    }
    return Signal(t=1.0, kind="job", node=node, job=job, value=attempt, data=data, id="x")


def test_publishes_a_job_when_its_last_rank_is_reported() -> None:
    assembler = JobAssembler()
    assert assembler.add(report("n2", (2, 0), (3, 1))) is None
    whole = assembler.add(report("n1", (0, 0), (1, 1)))
    assert whole is not None
    assert whole.data == {
        "attempt": 0,
        "synchronous": False,
        "told_by": "torchrun",
        "slots": [["n1", 0], ["n1", 1], ["n2", 0], ["n2", 1]],
    }


def test_a_job_that_is_submitted_again_counts_from_its_own_start() -> None:
    assembler = JobAssembler()

    def add(node: str, rank: int, attempt: int, launch: str) -> Signal | None:
        signal = report(node, (rank, 0), world=2, attempt=attempt)
        data = {key: value for key, value in signal.data.items() if key != "base"}
        return assembler.add(msgspec.structs.replace(signal, data=data | {"launch": launch}))

    add("n1", 0, 5, "17")
    assert add("n2", 1, 5, "17") is not None
    assert add("n1", 0, 1, "18") is None
    assert add("n2", 1, 5, "17") is None, "a late report of the submission before"
    whole = add("n2", 1, 1, "18")
    assert whole is not None and (whole.value, whole.data["launch"]) == (1, "18")


def test_the_attempt_grows_with_every_restart_although_the_agents_disagree() -> None:
    assembler = JobAssembler()
    assembler.add(report("n1", (0, 0), world=2))
    attempts = []
    for node, rank, attempt in (
        ("n2", 1, 0),
        ("n1", 0, 1),
        ("n2", 1, 0),
        ("n2", 1, 1),
        ("n1", 0, 2),
    ):
        whole = assembler.add(report(node, (rank, 0), world=2, attempt=attempt))
        assert whole is None or whole.value == whole.data["attempt"]
        attempts.append(whole.value if whole is not None else None)
    assert attempts == [0, 1, None, 2, 3]


def test_publishes_an_unchanged_job_only_now_and_then() -> None:
    assembler, wholes = JobAssembler(), list[float]()
    for now in (0.0, 100.0, 300.0, 400.0):
        for node in range(500):
            part = report(f"n{node}", *((8 * node + gpu, gpu) for gpu in range(8)), world=4000)
            if assembler.add(msgspec.structs.replace(part, t=now)) is not None:
                wholes.append(now)
    assert wholes == [0.0, 300.0]


def test_publishes_a_restart_of_a_large_job_a_few_times() -> None:
    """Each agent of torchrun counts restarts itself, all within two seconds."""
    assembler, nodes, world = JobAssembler(), 1250, 10_000
    wholes: list[Signal] = []

    def restart(attempt: int, since: float) -> None:
        for number in range(nodes):
            now = since + 2.0 * number / nodes
            part = report(
                f"n{number}",
                *((8 * number + gpu, gpu) for gpu in range(8)),
                world=world,
                attempt=attempt,
            )
            wholes.extend(
                [whole]
                if (whole := assembler.add(msgspec.structs.replace(part, t=now))) is not None
                else []
            )
            if (due := assembler.next_due()) is not None and due <= now:
                wholes.extend(assembler.due(now))

    restart(0, 0.0)
    assert [whole.value for whole in wholes] == [0] and assembler.next_due() is None
    for attempt in (1, 2):
        restart(attempt, 100.0 * attempt)
        due = assembler.next_due()
        assert due is not None and due - (100.0 * attempt + 2.0) < 2.0
        wholes += assembler.due(due)
        assert wholes[-1].value == attempt * nodes and wholes[-1].t == due
        assert len(wholes[-1].data["slots"]) == world and assembler.next_due() is None
    assert len(wholes) <= 1 + 2 * 3


async def test_publishes_a_large_job_again_after_a_pause(
    ledger: SqliteLedger, journal: Journal, clock: ManualClock
) -> None:
    engine = FakeEngine()
    runner = EngineRunner(engine, FLEET, ledger, journal, clock, (1, 2))

    def restart(attempt: int) -> None:
        for number in range(2):
            part = report(
                f"n{number}",
                *((500 * number + gpu, gpu) for gpu in range(500)),
                world=1000,
                attempt=attempt,
            )
            runner.observe(msgspec.structs.replace(part, t=clock.monotonic()))

    restart(0)
    restart(1)
    assert [signal.value for signal in engine.heard] == [0]
    due = runner.next_deadline()
    assert due is not None
    clock.advance(due - clock.monotonic())
    runner.advance()
    assert [signal.value for signal in engine.heard] == [0, 2]
    assert runner.jobs["run7"].attempt == 2 and runner.next_deadline() is None


class Slow:
    """A simple model that starts from all reports each time."""

    def __init__(self) -> None:
        self.nodes: dict[str, dict[int, int]] = {}
        self.attempts: dict[str, int] = {}

    def take(
        self, node: str, members: dict[int, int], attempt: int, world: int
    ) -> tuple[list[list[Any]], int] | None:
        self.nodes = {
            name: {r: g for r, g in ranks.items() if r not in members}
            for name, ranks in self.nodes.items()
        }
        self.nodes[node], self.attempts[node] = members, attempt
        places = {
            rank: [name, gpu] for name, ranks in self.nodes.items() for rank, gpu in ranks.items()
        }
        return (
            ([places[rank] for rank in range(world)], sum(self.attempts.values()))
            if len(places) == world
            else None
        )


@given(
    st.lists(
        st.tuples(
            st.sampled_from("abc"),
            st.dictionaries(st.integers(0, 3), st.integers(0, 1), min_size=1),
            st.integers(0, 2),
        ),
        max_size=12,
    )
)
def test_agrees_with_a_simple_model_and_publishes_only_changes(
    parts: list[tuple[str, dict[int, int], int]],
) -> None:
    assembler, slow, last = JobAssembler(), Slow(), None
    for node, members, attempt in parts:
        whole = assembler.add(report(node, *members.items(), attempt=attempt))
        expected = slow.take(node, members, attempt, 4)
        if whole is None:
            assert expected is None or expected == last
        else:
            last = (whole.data["slots"], whole.value)
            assert last == expected


def test_a_rank_that_moved_is_only_on_its_new_node() -> None:
    assembler = JobAssembler()
    assembler.add(report("n1", (0, 0), world=2))
    assembler.add(report("n2", (1, 0), world=2, attempt=3))
    moved = assembler.add(report("n3", (1, 0), world=2))
    assert moved is not None and moved.data["slots"] == [["n1", 0], ["n3", 0]]
    assert moved.value == 3  # an attempt never goes back


def test_another_world_size_is_another_start() -> None:
    assembler = JobAssembler()
    assembler.add(report("n1", (0, 0), world=2))
    assembler.add(report("n2", (1, 0), world=2))
    assert assembler.add(report("n1", (0, 0), world=3)) is None
    assert assembler.add(report("n2", (1, 0), (2, 1), world=3)) is not None


@pytest.mark.parametrize(
    "strange",
    [
        {"members": "all"},
        {"members": [[0]]},
        {"members": [[-1, 0]]},
        {"members": [[9, 0]]},
        {"members": []},
        {"world": 0},
        {"world": True},
        {"world": 10**9},
        {"world": None},
        {"members": [[0, 0]] * 5000},
    ],
    ids=str,
)
def test_ignores_malformed_reports(strange: dict[str, Any]) -> None:
    data = {"world": 2, "members": [[0, 0]]} | strange
    assembler = JobAssembler()
    assert assembler.add(Signal(t=1.0, kind="job", node="n1", job="j", value=0, data=data)) is None
    assert not assembler._jobs


def test_remembers_a_limited_number_of_jobs() -> None:
    assembler = JobAssembler()
    for number in range(JOBS_MAX + 50):
        assembler.add(report("n1", (0, 0), job=f"j{number}"))
    assert len(assembler._jobs) == JOBS_MAX


def test_the_engine_gets_a_job_only_when_it_is_complete(
    ledger: SqliteLedger, journal: Journal, clock: ManualClock
) -> None:
    engine = FakeEngine()
    runner = EngineRunner(engine, FLEET, ledger, journal, clock, (9471, 9479))
    runner.observe(report("n1", (0, 0), world=2))
    assert runner._job_signals == {}
    runner.observe(report("n2", (1, 0), world=2))
    assert runner._job_signals["run7"].data["slots"] == [["n1", 0], ["n2", 0]]
