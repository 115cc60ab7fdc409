"""Figures that a training script reports arrive unchanged, including NaN and infinity."""

import asyncio
import math
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collectors.agent.jobs.ranks import ProgressReporter
from detectors.replay.trace import read_header, read_signals
from detectors.witness.api.agents import SignalIntake
from detectors.witness.local_state.journal import Journal, merge
from outrider.model.fleet import Fleet, Node
from outrider.protocol import progress_page
from outrider.protocol.cells import METRICS
from outrider.sdk.watch.progress import merge_metrics
from outrider.signals import Signal, encode_batch

NUMBERS = [1.5, 0.0, math.nan, math.inf, -math.inf]


def same(first: dict[str, Any], other: dict[str, Any]) -> bool:
    """Return whether figures are equal; NaN is equal to NaN."""
    signal_data = [
        {name: repr(float(data[name])) for name in METRICS if name in data}
        for data in (first, other)
    ]
    return signal_data[0] == signal_data[1]


def report(memory: Any, figures: tuple[float | None, ...]) -> None:
    """Write a step's figures as the SDK does; None: not reported."""
    progress_page.ProgressWriter(memory).end(
        3, 1, 2, *merge_metrics((math.nan,) * len(METRICS), 0, figures)
    )


def signal_data(memory: Any) -> Signal:
    """Return the `step` signal that the agent makes from a page, as a witness decodes it."""
    reporter = ProgressReporter({"node": "n1", "job": "j1", "rank": 0}, {"attempt": 1}, 0.0)
    signals = reporter.update(progress_page.ProgressReader(memory).trainer(), None, 10.0)
    taken, _ = SignalIntake(9).decode(encode_batch(signals), 10.0, 10.0, None)
    return next(signal for signal in taken if signal.kind == "step")


def in_journal(folder: Path, *signals: Signal) -> list[dict[str, Any]]:
    """Return the signals' data as `outrider replay` reads it from a journal."""
    journal = Journal(
        folder / "w1", Fleet(nodes=(Node(node="n1"),), witnesses=("w1",)), "w1", 1 << 20
    )
    for signal in signals:
        journal.signal(signal)
    asyncio.run(journal.close())
    header, *lines = merge(folder, ("w1",))
    return [
        signal.data for _, signal in read_signals(lines, read_header(header, "journal"), "journal")
    ]


@given(figures=st.tuples(*[st.none() | st.floats()] * len(METRICS)))
def test_reported_figures_arrive_unchanged(
    figures: tuple[float | None, ...],
) -> None:
    memory = progress_page.private_progress_page()
    report(memory, figures)
    reported = {
        name: figure for name, figure in zip(METRICS, figures, strict=True) if figure is not None
    }
    assert same(signal_data(memory).data, reported)


@pytest.mark.parametrize("number", NUMBERS)
@pytest.mark.parametrize("name", METRICS)
def test_journal_keeps_reported_figures(tmp_path: Path, name: str, number: float) -> None:
    data = {name: number, "more": [{"deep": number}], "unknown": None}
    (read,) = in_journal(tmp_path, Signal(t=1.0, kind="step", job="j1", value=3, data=data))
    assert (
        same(read, data)
        and repr(float(read["more"][0]["deep"])) == repr(number)
        and read["unknown"] is None
    )
