"""What a node's ranks report at a restart reaches a witness whole and in its order."""

from operator import attrgetter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from collectors.agent.uplink.outgoing import EXPECTED_SECONDS, OutgoingSignals
from detectors.core.rules.jobs.resume import BOOKKEEPING
from detectors.witness.api.agents import SignalIntake, pass_on
from detectors.witness.api.batch_scheduler import has_fault
from outrider.protocol.restart_summaries import PER_RANK_KEYS, RANKS, check
from outrider.signals import PAYLOADS, Signal, encode_batch

FORMS = [
    ("process_exit", -9, {"reason": "cancelled"}),
    ("process_exit", 1, {}),
    ("phase", "init", {"progress": 0}),
    ("snapshot", 7, {"state": "restored"}),
    ("snapshot", 7, {"state": "failed"}),
    ("snapshot", 7, {"state": "committed", "fence": 3}),
    ("snapshot", 7, {"state": "committed", "fence": 4}),
]


def event(form, rank, t=1.0):
    kind, value, data = FORMS[form]
    subject = {"node": "n1", "job": "j", "rank": rank, "process": 100 + rank}
    return Signal(t=t, kind=kind, value=value, data={**data, "slot": rank}, **subject)


def agent():
    sent = []
    return OutgoingSignals(sent.append, 0.9), sent


def singles(signals):
    found = []
    for signal in signals:
        pass_on(found.append, None, None, signal)
    return found


@given(st.lists(st.tuples(st.sampled_from([0, 0, 0, 1, 2, 2, 3, 3, 4, 5, 5]), st.integers(0, 7))))
def test_a_witness_gets_what_it_would_without_summaries(events):
    signals = [event(form, rank, t=number / 64) for number, (form, rank) in enumerate(events)]
    outgoing, sent = agent()
    for signal in signals:
        outgoing.add(signal)
    outgoing.close(9.0)

    def received(batch):
        return singles(SignalIntake(9).decode(encode_batch(batch), 50.0, 9.0, None)[0])

    def by_rank(batch):
        return sorted(received(batch), key=lambda signal: signal.rank)

    assert by_rank(sent) == by_rank(signals)
    assert len(received(sent)) == len(events)


def test_ranks_that_end_one_after_another_share_a_signal_and_a_fault_does_not_wait():
    outgoing, sent = agent()
    for rank in range(8):
        outgoing.add(event(0, rank, t=rank / 1000))
        outgoing.flush(rank / 1000)
    assert sent == []
    outgoing.flush(EXPECTED_SECONDS)
    assert [signal.kind for signal in sent] == [RANKS] and not has_fault(encode_batch(sent))
    outgoing.add(event(1, 0))
    assert len(sent) == 2 and has_fault(encode_batch(sent))


def test_a_repeated_summary_is_dropped_and_its_parts_have_their_own_ids():
    outgoing, sent = agent()
    for rank in range(3):
        outgoing.add(event(3, rank))
    outgoing.close(1.0)
    body = encode_batch([msgspec.structs.replace(sent[0], id="n1/boot/1/5")])
    intake = SignalIntake(9)
    signals, last = intake.decode(body, 2.0, 1.0, "boot")
    assert len({signal.id for signal in singles(signals)}) == 3 and last == "n1/boot/1/5"
    assert intake.decode(body, 2.0, 1.0, "boot") == ([], last)


@pytest.mark.parametrize("wrong", [{"kind": "xid"}, {"times": []}, {"each": {"slot": [1, 2]}}])
def test_a_malformed_summary_is_refused(wrong):
    data = {"kind": "phase", "ranks": [1], "times": [0], "processes": [1], "same": {}, "each": {}}
    check(Signal(t=0.0, kind=RANKS, data=data))
    with pytest.raises(msgspec.ValidationError):
        body = encode_batch([Signal(t=0.0, kind=RANKS, data=data | wrong)])
        SignalIntake(9).decode(body, 2.0, 1.0, None)


def test_the_first_report_of_a_commit_does_not_wait_and_the_others_share_a_signal():
    outgoing, sent = agent()
    for rank in range(8):
        outgoing.add(event(5, rank))
        assert sent == [event(5, 0)]
    outgoing.add(event(6, 0))
    assert [signal.kind for signal in sent] == ["snapshot", RANKS, "snapshot"]


def test_no_rule_reads_what_ranks_that_say_the_same_may_differ_in():
    own = PER_RANK_KEYS - {"observed_s"}
    for kind in ("process_exit", "phase", "snapshot"):
        assert own.isdisjoint(PAYLOADS[kind].__struct_fields__)
    assert own - BOOKKEEPING == {"pid", "age_s", "open_s"}, "which no snapshot has"


def of_page(kind, value, rank):
    data = {"step_s": 1.0, "age_s": 0.0} if kind == "step" else {"progress": 1}
    subject = {"node": "n1", "job": "j", "rank": rank}
    return Signal(t=1.0, kind=kind, value=value, source="page", data=data, **subject)


def test_ranks_that_finish_a_step_and_enter_a_phase_send_two_signals_in_the_same_turn():
    outgoing, sent = agent()
    for rank in range(8):
        outgoing.add(of_page("step", 5, rank))
        outgoing.add(of_page("phase", "eval", rank))
    outgoing.flush(1.0)
    assert [(signal.kind, signal.data["ranks"]) for signal in sent] == [
        (kind, list(range(8))) for kind in ("steps", RANKS)
    ]


PAGES = [("step", 5), ("step", 6), ("phase", "train"), ("phase", "init"), ("phase", "end")]


@given(st.lists(st.tuples(st.sampled_from(PAGES), st.integers(0, 2))))
def test_the_steps_and_phases_of_each_rank_keep_their_order(events):
    outgoing, sent = agent()
    signals = [of_page(*form, rank) for form, rank in events]
    for signal in signals:
        outgoing.add(signal)
    outgoing.close(1.0)
    by_rank = attrgetter("rank")
    assert sorted(singles(sent), key=by_rank) == sorted(signals, key=by_rank)
