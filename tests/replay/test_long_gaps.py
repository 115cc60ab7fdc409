"""Time without signals is skipped, and the result is that of replaying every second."""

import json
import random

import pytest
import traces

from detectors.core.leader.council import Council
from detectors.replay.quiet_time import QuietTime
from detectors.replay.runner import Replay
from detectors.replay.trace import read_header, read_signals
from outrider.config.policy import Policy

YEAR = 365 * 86_400
NODES = ("n1", "n2", "n3")
FAULTS = (
    {"kind": "xid", "gpu": 0, "value": 79},
    {"kind": "xid", "gpu": 1, "value": 48},
    {"kind": "xid", "gpu": 1, "value": 13},
    {"kind": "xid", "gpu": 0, "value": 63},
    {"kind": "xid", "gpu": 0, "value": 119},
    {"kind": "phase", "job": "j1", "rank": 0, "value": "checkpoint"},
    {"kind": "phase", "job": "j1", "rank": 0, "value": "end"},
    {"kind": "rank_exit", "job": "j1", "rank": 0, "value": 1},
)


def scenario(seed, gap_seconds):
    """Return a header, a policy and two bursts of signals, each of which ends with a fault."""
    chosen = random.Random(seed)
    has_job, has_heartbeats = seed & 1, seed & 2
    limits = {"train_s": chosen.choice([300, 5000])}
    head = traces.header(3, step_s=None, heartbeat_s=None, job=has_job, limits=limits, until=0)
    signals = []
    for burst, start in enumerate((0.25, gap_seconds)):
        for second in range(30):
            t = start + second
            number = 30 * burst + second
            for node in NODES if has_heartbeats else ():
                data = {"seq": number, "boot": "a"}
                signals.append({"t": t, "kind": "heartbeat", "node": node, "data": data})
            if has_job:
                signals.append({"t": t, "kind": "step", "job": "j1", "value": number})
        fault = chosen.choice(FAULTS if has_job else FAULTS[:5])
        signals.append({"t": start + 30, "node": NODES[burst], **fault})
    head |= {"until": gap_seconds + 100, "witnesses": ["w1"]}
    return head, Policy(mode=chosen.choice(["observe", "advise", "act"])), signals


def replayed(head, policy, signals):
    fleet = read_header(json.dumps(head).encode(), "trace")
    lines = read_signals((json.dumps(signal).encode() for signal in signals), fleet, "trace")
    return list(Replay(fleet, policy).run(lines))


@pytest.mark.slow(quick=["0"])
@pytest.mark.parametrize("seed", range(3))
def test_skipping_changes_no_decision(seed, monkeypatch):
    trace = scenario(seed, 6000)
    skipping = replayed(*trace)
    monkeypatch.setattr(QuietTime, "skip", lambda _self, now, _end: now)
    assert skipping == replayed(*trace) != []


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2])
def test_years_cost_less_than_six_hours_of_sweeps(seed, monkeypatch):
    sweeps = []
    advance = Council.advance

    def counted(council, now):
        sweeps.append(now)
        assert len(sweeps) < 6 * 3600
        return advance(council, now)

    monkeypatch.setattr(Council, "advance", counted)
    decisions = replayed(*scenario(seed, 20 * YEAR))
    assert decisions[0].t < 100 and decisions[-1].t >= 20 * YEAR
