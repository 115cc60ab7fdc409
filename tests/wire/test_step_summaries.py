"""A summary of steps gives back every rank's signal."""

import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from outrider.protocol.step_summaries import STEPS, check, expand, is_routine, summarize
from outrider.signals import Signal, decode_batch, encode_batch

FIGURES = st.dictionaries(
    st.sampled_from(["loss", "step_s", "lr"]), st.sampled_from([0.0, 2.5, 1e-9]), min_size=2
)
STEP = st.builds(
    Signal,
    t=st.just(1.0),
    kind=st.just("step"),
    node=st.just("n1"),
    job=st.sampled_from(["a", "a", "b"]),
    rank=st.none() | st.integers(0, 9),
    value=st.sampled_from([4, 4, 5]),
    data=FIGURES,
)


@given(st.lists(STEP, max_size=12))
def test_nothing_is_lost(steps):
    found = []
    for signal in decode_batch(encode_batch(list(summarize(steps)))):
        found += expand(signal) if signal.kind == STEPS else [signal]
    assert found == steps


def test_the_ranks_of_a_node_share_one_signal():
    steps = [
        Signal(
            t=rank * 1e-5, kind="step", job="j", rank=rank, value=3, data={"loss": rank, "lr": 1}
        )
        for rank in range(70)
    ]
    first, rest = summarize(steps)
    assert (len(expand(first)), len(expand(rest)), first.data["same"]) == (64, 6, {"lr": 1})


@pytest.mark.parametrize(
    "data",
    [{}, {"ranks": [], "same": {}, "each": {}}, {"ranks": [1], "same": {}, "each": {"loss": []}}],
)
def test_a_malformed_summary_is_refused(data):
    with pytest.raises(msgspec.ValidationError):
        check(Signal(t=0.0, kind=STEPS, data=data))


@pytest.mark.parametrize("figure", [math.nan, math.inf, "NaN", None])
def test_a_step_with_a_bad_figure_is_not_routine(figure):
    assert not is_routine(Signal(t=0.0, kind="step", data={"loss": figure}))
    assert not is_routine(Signal(t=0.0, kind="step", data={"loss": 1.0, "grad_norm": figure}))
