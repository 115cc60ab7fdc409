"""After a stall: sockets first, then the engine, then the clock."""

import asyncio
from typing import Any

import pytest

from detectors.ledger.protocol import LedgerReplacedError
from detectors.witness.service import Witness
from outrider.base.system.clock import ManualClock
from outrider.signals import Signal


class CallRecorder:
    """Records the order of calls in place of engine and receiver."""

    deadline: float | None = None

    def __init__(self, clock: ManualClock, work_seconds: list[float]) -> None:
        self.clock, self.work_seconds, self.lines = clock, work_seconds, list[str]()

    def advance(self) -> None:
        self.lines.append("advance")
        self.clock.advance(self.work_seconds.pop(0) if self.work_seconds else 0.0)

    def note_stall(self, seconds: float) -> None:
        self.lines.append(f"stall {seconds:.1f}")

    def next_deadline(self) -> float | None:
        return self.deadline

    def read(self, limit: int) -> int:
        self.lines.append("read")
        return 0

    def drain(self) -> int:
        self.lines.append("drain")
        return 0


async def turns(
    witness: Witness,
    monkeypatch: pytest.MonkeyPatch,
    work_seconds: list[float],
    sleeps: list[float],
) -> list[str]:
    """Run ticks that work and sleep for the given seconds. Return the calls."""
    clock = ManualClock(100.0)
    calls: Any = CallRecorder(clock, work_seconds)
    witness.clock, witness.engine, witness.receiver = clock, calls, calls

    async def sleep(seconds: float) -> None:
        if not sleeps:
            raise asyncio.CancelledError
        clock.advance(sleeps.pop(0))

    with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError):
        patch.setattr("detectors.witness.service.asyncio.sleep", sleep)
        # Ticks fall on multiples of the loop's time, so that decides the length of a pause.
        patch.setattr(asyncio.get_running_loop(), "time", clock.monotonic)
        await witness._tick()
    return list(calls.lines)


async def test_a_punctual_tick_is_not_a_stall(
    witness: Witness, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await turns(witness, monkeypatch, [], [0.1, 0.3]) == ["advance"] * 3


async def test_heartbeats_that_wait_are_read_before_a_deadline_is_judged(
    witness: Witness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CallRecorder, "deadline", 100.15)
    calls = await turns(witness, monkeypatch, [], [0.1, 0.06])
    assert calls == ["advance", "advance", "read", "advance"]


async def test_after_a_stall_reads_sockets_before_it_informs_the_engine(
    witness: Witness, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await turns(witness, monkeypatch, [], [3.1]) == [
        "advance",
        "drain",
        "stall 3.0",
        "advance",
    ]
    assert witness.stalls == 1


async def test_long_work_of_its_own_is_a_stall(
    witness: Witness, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await turns(witness, monkeypatch, [4.0], [0.1]) == [
        "advance",
        "drain",
        "stall 4.0",
        "advance",
    ]


async def test_a_nodes_report_shows_that_the_job_runs(
    witness: Witness,
) -> None:
    """The recent state gets reports that the engine does not need."""
    whole = {"attempt": 1, "slots": [["n1", 0], ["n2", 0]]}
    witness.engine.observe(
        Signal(t=1.0, kind="job", node="n1", job="j", value=1, source="launcher", data=whole)
    )
    witness.recent_state.jobs["j"].heard_t = 0.0
    part = {"attempt": 1, "world": 2, "members": [[1, 0]]}
    witness._on_signal(
        Signal(t=2.0, kind="job", node="n2", job="j", value=1, source="agent", data=part)
    )
    line = witness.recent_state.job_states()["j"]
    assert line.state == "running" and line.heard_s is not None and line.heard_s < 60


async def test_a_part_that_fails_is_counted_and_runs_again(witness: Witness) -> None:
    errors = [LedgerReplacedError(), ValueError()]

    async def part() -> None:
        raise errors.pop()

    with pytest.raises(LedgerReplacedError):
        await witness._keep_running(part)
    assert witness.engine.errors == 1
