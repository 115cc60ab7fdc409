"""Parts of the simulator: mixes, jitter, timeline, baselines, ETTR."""

import json
import math
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from drills.simulate.baselines import Detection, detections
from drills.simulate.episode import T0
from drills.simulate.faults import playable
from drills.simulate.jitter import Jitter, load_jitter
from drills.simulate.mix import load_mix, mix_names
from drills.simulate.options import Options
from drills.simulate.record import EpisodeRecord, InjectedFault
from drills.simulate.report import SimulatedJobTime, SimulatedStop, poisson_upper, quantile
from drills.simulate.runner import draw_timeline, group_events
from drills.simulate.scoring import score_baseline
from outrider.base.errors import InputError
from outrider.config.policy import Policy
from outrider.model.reliability import expected_ettr

POLICY = Policy(mode="act")


@pytest.mark.parametrize("name", mix_names())
def test_every_cause_of_a_published_mix_is_playable(name: str) -> None:
    loaded = load_mix(name, playable())
    assert set(loaded.classes) <= playable()
    assert sum(loaded.chances) == pytest.approx(1)


def test_loads_a_mix_by_the_beginning_of_its_name_or_by_weights() -> None:
    assert load_mix("llama3", playable()).name == "llama3_405b_2024"
    written = load_mix("node.lost=3,job.hang=1", playable())
    assert dict(zip(written.classes, written.chances, strict=True)) == {
        "node.lost": 0.75,
        "job.hang": 0.25,
    }


@pytest.mark.parametrize("name", ["llama9", "node.lots=1", "node.lost=x", "node.lost=-1", ""])
def test_rejects_an_unknown_mix(name: str) -> None:
    with pytest.raises(InputError):
        load_mix(name, playable())


def test_freeze_lengths_follow_the_distribution_of_the_model() -> None:
    lengths = Jitter(name="J").freezes(np.random.default_rng(1), 200_000)
    # 12 freezes a node-year: 0.499 longer than 4 s and 0.125 longer than 8 s (sigma 1.2).
    assert 12 * float((lengths > 4).mean()) == pytest.approx(0.499, rel=0.05)
    assert 12 * float((lengths > 8).mean()) == pytest.approx(0.125, rel=0.08)


def test_loads_the_shipped_pause_scenarios_and_rejects_other_files(tmp_path: Path) -> None:
    short = load_jitter("pause_scenario")
    assert (short.members, len(short.pauses)) == (20, 176)
    assert all(0 <= member < 20 for _, member, _ in short.pauses)
    assert load_jitter("pause_scenario_long").pauses[-1][2] >= 10
    for text in (
        "{",
        "[]",
        json.dumps({"schema": "other"}),
        json.dumps({"schema": "outrider.pause-scenario.v1"}),
    ):
        (tmp_path / "bad.json").write_text(text)
        with pytest.raises(InputError):
            load_jitter(str(tmp_path / "bad.json"))
    with pytest.raises(InputError, match="is not one of J, none"):
        load_jitter("K")


def test_the_numbers_of_faults_and_freezes_match_their_rates() -> None:
    options = Options(nodes=2048, days=54, lemon_share=0.0)
    loaded = load_mix("llama3", playable())
    timeline = draw_timeline(options, loaded, Jitter(name="J"), POLICY, np.random.default_rng(1))
    drawn = [event for event in timeline.events if event.kind == "fault"]
    assert abs(len(drawn) - 419) < 4 * math.sqrt(419)
    freezes = 2048 * 54 / 365.25 * 12
    frozen = [event for event in timeline.events if event.kind == "freeze"]
    assert abs(len(frozen) + timeline.skipped - freezes) < 4 * math.sqrt(freezes)
    assert all(event.seconds >= 2.5 for event in frozen)


def test_lemons_fail_more_often_by_their_factor() -> None:
    options = Options(nodes=1000, days=365, lemon_share=0.01, lemon_factor=50, correlated_share=0)
    timeline = draw_timeline(
        options,
        load_mix("llama3", playable()),
        Jitter(name="J", freezes_per_node_year=0),
        POLICY,
        np.random.default_rng(2),
    )
    counts = np.bincount(
        [event.node for event in timeline.events if event.kind == "fault"], minlength=1000
    )
    # Ten lemons of weight 50 among 990 others carry 500 / 1490 of all faults.
    assert np.sort(counts)[-10:].sum() / counts.sum() == pytest.approx(500 / 1490, abs=0.05)


def test_runs_of_lost_heartbeats_are_as_frequent_as_in_single_draws() -> None:
    jitter = Jitter(name="lossy", loss=0.2, burst=0.0, freezes_per_node_year=0)
    options = Options(nodes=10, days=0.2, witnesses=1)
    timeline = draw_timeline(
        options, load_mix("none", playable()), jitter, POLICY, np.random.default_rng(3)
    )
    beats = int(10 * 0.2 * 86_400)
    lost = np.isinf(jitter.delays(np.random.default_rng(4), (beats,)))
    runs = sum(1 for i in range(3, beats) if lost[i - 2 : i + 1].all() and not lost[i - 3])
    assert len(timeline.events) == pytest.approx(runs, rel=0.12)


def test_groups_events_that_are_close_in_time() -> None:
    options = Options(nodes=500, days=30)
    timeline = draw_timeline(
        options,
        load_mix("llama3", playable()),
        Jitter(name="J"),
        POLICY,
        np.random.default_rng(5),
    )
    groups = list(group_events(timeline.events))
    assert sum(map(len, groups)) == len(timeline.events)
    assert all(later[0].t - earlier[-1].t > 120 for earlier, later in pairwise(groups))


#: A node that sends a heartbeat each second until `T0`, and an episode that lasts another minute.
SILENT = EpisodeRecord(arrivals={"n1": [T0 - 30 + second for second in range(31)]}, end=T0 + 60)


def by_training(record: EpisodeRecord) -> list[Detection]:
    return detections(record, (), 1.0)["nccl_timeout_only"]


@pytest.mark.parametrize(
    ("name", "seconds"),
    [("fixed_timeout_10s", 10.0), ("phi_accrual_akka", 4.523), ("phi_accrual_cassandra", 18.42)],
)
def test_baselines_detect_silence_after_their_published_time_out(name: str, seconds: float) -> None:
    found = detections(SILENT, ("n1",), 1.0)[name]
    assert [detection.node for detection in found] == ["n1"]
    assert found[0].t - T0 == pytest.approx(seconds, abs=0.01)


def test_a_baseline_that_reports_a_frozen_host_has_a_false_restart() -> None:
    found = detections(SILENT, ("n1",), 1.0)["fixed_timeout_10s"]
    assert len(score_baseline(SILENT, found, by_silence=True).false_restarts) == 1


def test_training_detects_an_exit_at_once_and_a_hang_after_ten_minutes() -> None:
    accept = frozenset({"job.hang"})
    fault = InjectedFault(fault="job.hang", t=T0, accept=accept, location={}, stops=True)
    hung = EpisodeRecord(faults=[fault], held_since=T0, end=T0 + 60)
    assert [detection.t for detection in by_training(hung)] == [T0 + 600]
    ended = EpisodeRecord(faults=[fault], held_since=T0, first_exit=(T0 + 2, "n1"), end=T0 + 60)
    assert [detection.node for detection in by_training(ended)] == ["n1"]


@pytest.mark.parametrize("emergency", [False, True])
def test_ettr_over_random_stops_agrees_with_the_formula(emergency: bool) -> None:
    options = Options(days=2000, interval=600.0, save=20.0, restart=150.0, step=4.0)
    rng = np.random.default_rng(6)
    mttf = 11_135.0
    count = int(options.days * 86_400 / mttf)
    times = rng.random(count) * options.days * 86_400
    job_time = SimulatedJobTime(
        options, 600.0, [SimulatedStop(float(t), 30.0, emergency) for t in times]
    )
    expected = expected_ettr(600.0, 20.0, mttf, 180.0, lost=2.0 if emergency else None)
    assert job_time.total()[0] == pytest.approx(expected, abs=0.004)
    assert (job_time.total()[1] == 0) is emergency


def test_poisson_bounds_and_quantiles() -> None:
    assert poisson_upper(0) == pytest.approx(2.996, abs=0.001)
    assert poisson_upper(7) == pytest.approx(13.148, abs=0.001)
    assert quantile([1.0, 2.0, 3.0, 4.0], 0.5) == 2.0
    assert quantile([], 0.5) is None
