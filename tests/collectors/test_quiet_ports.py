"""Readings of busy, healthy ports stay on their node, and the rules lose nothing by that."""

import random

import pytest
from msgspec.structs import replace

from collectors.agent.uplink.outgoing import OutgoingSignals
from collectors.agent.uplink.quiet_ports import USUAL_RATES
from detectors.core.rules.network import port_counters as rule
from detectors.core.witness.engine import Engine
from detectors.witness.intake.routine_queue import RoutineQueue
from outrider.config.policy import Policy
from outrider.incidents import Vote
from outrider.model.fleet import Fleet, Node
from outrider.signals import Signal

BUSY = {"port_xmit_wait": 2e6, "rp_cnp_handled": 5e3, "rx_prio3_pause": 90, "tx_prio3_pause": 90}
FAULTS = {
    "symbol_error": 40,
    "link_downed": 0.1,
    "link_error_recovery": 0.2,
    "tx_prio3_pause": 1500,
    "out_of_buffer": 15,
    "packet_seq_err": 150,
    "local_ack_timeout_err": 2,
}


def readings(rates):
    """Yield a port's reading for each ten seconds in which its counters grow at these rates."""
    totals = dict.fromkeys(BUSY | FAULTS, 0)
    for number, rate in enumerate(rates):
        totals = {name: total + int(10 * rate.get(name, 0)) for name, total in totals.items()}
        names = {"node": "n1", "nic": "mlx5_0", "port": "1", "source": "ports"}
        yield Signal(t=1000.0 + 10 * number, kind="port_counters", data=totals, **names)


def arriving(signal, t):
    return replace(signal, t=t, data=signal.data | {"observed_s": signal.t})


def sent(signals):
    found, new = [], []
    out = OutgoingSignals(new.append, 0.85)
    for signal in signals:
        out.add(signal)
        found += [arriving(reading, signal.t) for reading in new]
        new.clear()
    return found


def votes(signals):
    engine = Engine(Fleet(nodes=(Node(node="n1"),)), Policy(), "w1", ("w1",))
    decisions = [decision for signal in signals for decision in engine.observe(signal, signal.t)]
    return [
        (decision.t, decision.fault, decision.response)
        for decision in decisions
        if isinstance(decision, Vote)
    ]


def test_a_busy_port_sends_a_reading_an_hour():
    assert len(sent(readings([BUSY] * 720))) == 2


@pytest.mark.parametrize("counter", FAULTS)
@pytest.mark.parametrize("seed", range(5))
def test_a_fault_gets_the_same_votes_at_the_same_times(counter, seed):
    chance = random.Random(seed)
    rates = []
    for length in (1, 1, 2, chance.randint(1, 4), 8):
        rates += [BUSY] * chance.randint(1, 60) + [BUSY | {counter: FAULTS[counter]}] * length
    assert votes(sent(readings(rates))) == votes(readings(rates)) != []


def test_readings_that_arrive_together_after_an_outage_are_no_high_rate():
    late = [arriving(signal, 2000 + signal.t / 1e5) for signal in readings([BUSY] * 10)]
    assert votes(late) == []


def test_the_usual_rates_are_below_all_that_the_rule_judges():
    assert USUAL_RATES["sequence_errors"] < rule.LOSSES_PER_SECOND
    assert not USUAL_RATES.keys() & {*rule.RETRAINS, *rule.ERROR_RATES}
    for measure in USUAL_RATES.keys() & rule.LIMITS:
        assert USUAL_RATES[measure] * rule.TIMES_OTHERS <= rule.LIMITS[measure]


def test_an_overloaded_witness_judges_only_the_first_and_the_newest_reading_of_each_port():
    judged = []
    idle_seconds = 0
    queue = RoutineQueue(
        lambda _, signal: judged.append(signal), lambda: len(judged) + idle_seconds
    )
    signals = [replace(signal, nic=nic) for signal in readings([BUSY] * 5) for nic in ("a", "b")]
    for signal in signals:
        queue.add("n1", signal)
    idle_seconds = 100
    queue.advance()
    newest = [(signal.nic, signal.data["observed_s"]) for signal in judged[1:]]
    assert (newest, queue.shed) == ([("b", 1000), ("a", 1010), ("a", 1040), ("b", 1040)], 5)
