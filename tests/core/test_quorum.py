"""Counting of votes, compared with a reference implementation; a minority can do nothing."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from support.votes import make_vote

from detectors.core.leader.incidents import quorum as quorum_module
from detectors.core.leader.incidents.quorum import (
    Ballot,
    Quorum,
    Unconfirmed,
    VoteOutcome,
    VoteTable,
)
from drills.harness.core_cluster import Cluster
from outrider.incidents import Verdict, Vote, VoteDetails, WitnessView, confirmation
from outrider.signals import Subject

NAMES = ("w1", "w2", "w3", "w4", "w5")


def vote(
    witness: str,
    verdict: Verdict,
    sure: bool,
    silence: bool,
    decisive: bool = True,
    layers: int = 1,
) -> Vote:
    return make_vote(
        witness=witness,
        verdict=verdict,
        repair="investigate",
        layers=("hardware", "communication")[:layers],
        reason="",
        reason_code="x",
        t=0.0,
        decisive=decisive,
        details=VoteDetails(sure=sure, silence=silence),
    )


def view(witness: str, quiet: list[str], known: int = 5) -> WitnessView:
    return WitnessView(
        witness=witness,
        t=0.0,
        expires_seconds=10.0,
        quiet=tuple(quiet),
        quiet_count=len(quiet),
        known=known,
    )


def reference(
    size: int, ballot: Ballot, views: dict[str, tuple[float, list[str]]], now: float
) -> VoteOutcome:
    """Count the votes in the simplest way."""
    names = NAMES[:size]
    live = {
        w: ballot.votes[w][0]
        for w in names
        if w in ballot.votes and now - ballot.votes[w][1] < 10.0
    }
    faulty = [v for v in live.values() if v.verdict is Verdict.FAULTY]
    if not faulty:
        return (
            VoteOutcome.REFUTED
            if any(v.verdict is Verdict.CLEAR for v in live.values())
            else VoteOutcome.NOTHING
        )
    majority = size // 2 + 1
    vetoed = waiting = False
    if any(v.details.silence for v in faulty):
        vetoed = any(v.verdict is Verdict.CLEAR for v in live.values())
        for w in names:
            if w in live or w not in views:
                continue
            arrived, quiet = views[w]
            if arrived > ballot.opened and "n1" not in quiet:
                vetoed = True
            elif now - arrived <= 5.0 and now < ballot.opened + 1.5:
                waiting = True
    sure = [v for v in faulty if v.details.sure and (v.decisive or len(v.layers) >= 2)]
    if vetoed or waiting or len(sure) < majority:
        return VoteOutcome.SUSPECTED if len(faulty) >= majority else VoteOutcome.NOTHING
    return VoteOutcome.CONFIRMED


opinions = st.tuples(
    st.sampled_from(NAMES),
    st.sampled_from(list(Verdict)),
    st.booleans(),
    st.booleans(),
    st.integers(1, 2),
    st.floats(0, 20),
)
view_reports = st.tuples(st.sampled_from(NAMES), st.booleans(), st.floats(0, 20))


@settings(max_examples=400, deadline=None)
@given(
    st.integers(1, 5),
    st.booleans(),
    st.lists(opinions, max_size=8),
    st.lists(view_reports, max_size=5),
    st.floats(0, 25),
)
def test_quorum_agrees_with_the_reference_implementation(
    size: int, silence: bool, reported: list, seen: list, later: float
) -> None:
    quorum, ballot = Quorum(NAMES[:size]), Ballot("node.lost|node=n1|b", 0.0)
    views: dict[str, tuple[float, list[str]]] = {}
    for witness, verdict, sure, decisive, layers, at in sorted(
        reported, key=lambda entry: entry[-1]
    ):
        if witness in NAMES[:size]:
            ballot.votes[witness] = (vote(witness, verdict, sure, silence, decisive, layers), at)
    for witness, is_quiet, at in sorted(seen, key=lambda entry: entry[-1]):
        if witness in NAMES[:size]:
            quorum.add_view(view(witness, ["n1"] if is_quiet else []), at)
            views[witness] = (at, ["n1"] if is_quiet else [])
    now = max([later, *(entry[-1] for entry in reported), *(entry[-1] for entry in seen)])
    assert quorum.tally(ballot, now).outcome is reference(size, ballot, views, now)


@settings(max_examples=200, deadline=None)
@given(st.sampled_from([3, 5]), st.integers(0, 2), st.booleans())
def test_a_minority_confirms_nothing(size: int, count: int, silence: bool) -> None:
    quorum, ballot = Quorum(NAMES[:size]), Ballot("node.lost|node=n1|b", 0.0)
    for witness in NAMES[: min(count, size // 2)]:
        ballot.votes[witness] = (vote(witness, Verdict.FAULTY, True, silence), 0.0)
    for now in (0.0, 1.0, 5.0, 9.0):
        assert quorum.tally(ballot, now).outcome is VoteOutcome.NOTHING


def test_one_witness_with_heartbeats_of_the_node_vetoes_all_others() -> None:
    quorum, ballot = Quorum(NAMES), Ballot("node.lost|node=n1|b", 0.0)
    for witness in NAMES[:4]:
        ballot.votes[witness] = (vote(witness, Verdict.FAULTY, True, True), 0.0)
    quorum.add_view(view("w5", []), 0.5)
    assert quorum.tally(ballot, 1.0).outcome is VoteOutcome.SUSPECTED
    assert quorum.tally(ballot, 1.0).votes["w5"] == "clear"


def test_witness_without_views_is_lost_only_if_the_others_send_them() -> None:
    quorum = Quorum(NAMES[:3])
    for witness in NAMES[:3]:
        quorum.add_view(view(witness, []), 0.0)
    assert not any(
        quorum.check_witnesses(100.0).values()
    )  # all have expired: the leader or the ledger is the reason
    for witness in NAMES[:2]:
        quorum.add_view(view(witness, []), 20.0)
    lost = quorum.check_witnesses(20.0)
    assert lost["w3"] is not None and lost["w3"][0] == "monitor.witness_lost" and lost["w1"] is None


@settings(max_examples=200, deadline=None)
@given(
    st.sampled_from([3, 5]),
    st.lists(st.sampled_from(["watch", "page", "restart"]), min_size=5, max_size=5),
    st.booleans(),
)
def test_minority_cannot_raise_the_response(size: int, asked: list[str], decisive: bool) -> None:
    """The response is one that a majority requests, or a weaker one."""
    ladder = ("watch", "page", "restart")
    quorum, ballot = Quorum(NAMES[:size]), Ballot("node.lost|node=n1|b", 0.0)
    for witness, response in zip(NAMES[:size], asked, strict=False):
        cast = vote(witness, Verdict.FAULTY, True, False, decisive=decisive, layers=2)
        ballot.votes[witness] = (replace(cast, response=response), 0.0)
    tally = quorum.tally(ballot, 1.0)
    assert tally.outcome is VoteOutcome.CONFIRMED and tally.newest is not None
    behind = sum(
        ladder.index(response) >= ladder.index(tally.newest.response) for response in asked[:size]
    )
    assert behind >= size // 2 + 1


def test_an_older_vote_that_arrives_late_does_not_replace_a_newer_one():
    table = Cluster().council.vote_table
    table.add(make_vote(t=5.0), 5.0)
    ballot = table.add(make_vote(t=4.0, verdict=Verdict.CLEAR), 5.1)
    assert ballot.votes["w1"][0].verdict is Verdict.FAULTY


def test_half_of_the_witnesses_are_no_majority():
    assert [Quorum(NAMES[:count]).needed for count in range(1, 6)] == [1, 2, 2, 3, 3]


# --- counting ---

SURE = make_vote(decisive=True, details=VoteDetails(sure=True))
SILENT = replace(SURE, details=VoteDetails(sure=True, silence=True))
CLEAR = make_vote(verdict=Verdict.CLEAR)
EVIDENCE = (confirmation(0.0, "xid", Subject(node="n1"), "Xid 79"),)


def silent_group(*nodes):
    details = VoteDetails(sure=True, silence_group=True, nodes=list(nodes))
    return replace(SURE, subject=Subject(), details=details)


def tally_of(*votes, views=(), view_t=100.5, now=101.0):
    """Count the votes of w1, w2, .. out of three witnesses, which arrived at 100 s."""
    quorum = Quorum(NAMES[:3])
    for witness_view in views:
        quorum.add_view(witness_view, view_t)
    arrived = {witness: (cast, 100.0) for witness, cast in zip(NAMES, votes, strict=False)}
    return quorum.tally(Ballot("key", 100.0, arrived), now)


def test_a_vote_counts_until_the_moment_it_expires():
    assert tally_of(SURE, SURE, now=109.5).outcome is VoteOutcome.CONFIRMED
    assert tally_of(SURE, SURE, now=110.0).outcome is VoteOutcome.NOTHING


@pytest.mark.parametrize(
    ("votes", "outcome"),
    [
        ([make_vote(verdict=Verdict.ABSTAIN)], VoteOutcome.NOTHING),
        ([CLEAR], VoteOutcome.REFUTED),
        ([SURE], VoteOutcome.NOTHING),
        ([SILENT, SILENT, CLEAR], VoteOutcome.SUSPECTED),
        ([SURE, make_vote()], VoteOutcome.SUSPECTED),
        ([SURE, replace(SURE, decisive=False)], VoteOutcome.SUSPECTED),
        ([SURE, SURE, CLEAR], VoteOutcome.CONFIRMED),
    ],
)
def test_every_tally_has_the_opinions_and_a_vote_for_its_incident(votes, outcome):
    tally = tally_of(*votes)
    assert (tally.outcome, tally.newest) == (outcome, votes[0])
    assert list(tally.votes.values()) == [cast.verdict for cast in votes]


def test_a_retraction_is_described_by_the_newest_vote():
    assert tally_of(CLEAR, replace(CLEAR, t=3.0), replace(CLEAR, t=2.0)).newest.t == 3.0


@pytest.mark.parametrize("is_sure", [False, True])
def test_an_incident_is_made_from_the_vote_with_most_evidence_and_then_the_newest(is_sure):
    plain = replace(SURE, t=9.0, details=VoteDetails(sure=is_sure))
    older, newer = (replace(plain, evidence=EVIDENCE, t=t) for t in (1.0, 2.0))
    assert tally_of(plain, older, newer).newest == newer


def test_the_response_is_the_strongest_that_a_majority_asks_for():
    def response_to(*asked):
        return tally_of(*(replace(SURE, response=response) for response in asked)).newest.response

    assert response_to("page", "restart") == "page"
    assert response_to("watch", "page", "restart") == "page"
    assert response_to("watch", "restart", "restart") == "restart"


@pytest.mark.parametrize("response", ["watch", "page", "drain", "restart"])
def test_only_a_drain_or_a_restart_needs_a_second_layer_of_evidence(response):
    thin = replace(SURE, decisive=False, response=response)
    is_confirmed = tally_of(thin, thin).outcome is VoteOutcome.CONFIRMED
    assert is_confirmed == (response in ("watch", "page"))


@pytest.mark.parametrize(
    ("change", "agreed"),
    [({}, True), ({"culprit": "gpu"}, False), ({"subject": Subject(node="n1", gpu=0)}, False)],
)
def test_a_majority_agrees_only_if_it_names_the_same_culprit_and_subject(change, agreed):
    assert tally_of(SURE, replace(SURE, **change)).agreed is agreed


# --- vetoes ---


def test_the_wait_for_a_veto_ends_at_the_time_that_the_tally_gives():
    views = [view("w3", ["n1"])]
    waiting = tally_of(SILENT, SILENT, views=views)
    assert (waiting.wait_until, waiting.newest) == (101.5, SILENT)
    assert waiting.outcome is VoteOutcome.SUSPECTED
    assert waiting.votes == {"w1": "faulty", "w2": "faulty"}
    ended = tally_of(SILENT, SILENT, views=views, now=waiting.wait_until)
    assert ended.outcome is VoteOutcome.CONFIRMED


@pytest.mark.parametrize(("view_t", "vetoes"), [(100.0, False), (100.1, True)])
def test_only_a_view_that_is_newer_than_the_suspicion_vetoes(view_t, vetoes):
    tally = tally_of(SILENT, SILENT, views=[view("w3", [])], view_t=view_t, now=103.0)
    assert (tally.unconfirmed is Unconfirmed.VETOED) == vetoes


def test_heartbeats_do_not_veto_a_fault_that_is_not_a_silence():
    tally = tally_of(SURE, SURE, views=[view("w3", [])])
    assert tally.outcome is VoteOutcome.CONFIRMED and "w3" not in tally.votes


def test_the_silence_of_one_node_is_vetoed_whatever_other_nodes_its_vote_names():
    silent = replace(SURE, details=VoteDetails(sure=True, silence=True, nodes=["n2"]))
    assert tally_of(silent, silent, views=[view("w3", ["n2"])]).unconfirmed is Unconfirmed.VETOED


@pytest.mark.parametrize(("quiet", "vetoes"), [(["n1"], True), (["n1", "n2"], False)])
def test_the_silence_of_a_group_is_vetoed_by_a_witness_that_hears_most_of_it(quiet, vetoes):
    group = silent_group("n1", "n2", "n3", "n4")
    tally = tally_of(group, group, views=[view("w3", quiet)], now=103.0)
    assert tally.unconfirmed is (Unconfirmed.VETOED if vetoes else None)


def test_a_witness_that_delimits_a_silent_group_differently_does_not_veto():
    group = silent_group("n1", "n2")
    assert tally_of(group, group, CLEAR).outcome is VoteOutcome.CONFIRMED


@pytest.mark.parametrize(
    ("change", "hears"),
    [
        ({"known": 1}, True),
        ({"known": 0}, False),
        ({"abstains": True}, False),
        ({"quiet": ("n1",), "quiet_count": 1}, False),
        ({"quiet": ("n2",), "quiet_count": 1}, True),
        ({"quiet": ("n2",), "quiet_count": 2}, False),
        ({"unheard": ("n1",), "unheard_count": 1}, False),
        ({"unheard": ("n2",), "unheard_count": 1}, True),
        ({"unheard": ("n2",), "unheard_count": 2}, False),
    ],
    ids=str,
)
def test_a_witness_hears_a_node_only_if_its_view_leaves_no_doubt(change, hears):
    quorum = Quorum(NAMES[:3])
    quorum.add_view(replace(view("w1", []), **change), 2.0)
    assert quorum.receives_heartbeats("w1", "n1", 1.0) is hears


@pytest.mark.parametrize(
    ("quiet", "now", "expected"),
    [(["n1"], 104.5, True), (["n1"], 105.0, False), (["n1", "n2"], 100.0, False)],
)
def test_nodes_are_heard_if_a_majority_has_lately_heard_more_than_half(quiet, now, expected):
    quorum = Quorum(NAMES[:3])
    quorum.add_view(view("w1", []), 100.0)
    quorum.add_view(view("w2", quiet), 100.0)
    assert quorum.majority_receives_heartbeats(["n1", "n2", "n3", "n4"], now) is expected


# --- faults of witnesses ---


def witness_faults(quorum, now, known=100, **late_counts):
    """Add a view of each witness that is named, and return the fault of each that is judged."""
    for witness, late_count in late_counts.items():
        quorum.add_view(replace(view(witness, [], known), late_count=late_count), now)
    return {witness: found and found[0] for witness, found in quorum.check_witnesses(now).items()}


def test_a_witness_is_up_while_its_view_is_fresh():
    quorum = Quorum(NAMES[:3])
    quorum.add_view(view("w1", []), 100.0)
    assert quorum.is_up("w1", 105.0)
    assert not quorum.is_up("w1", 105.5)


def test_a_witness_is_lost_only_after_its_time_limit():
    quorum = Quorum(NAMES[:3])
    witness_faults(quorum, 100.0, w3=0)
    assert witness_faults(quorum, 115.0, w1=0, w2=0)["w3"] is None
    assert witness_faults(quorum, 115.5)["w3"] == "monitor.witness_lost"


def test_without_a_majority_of_fresh_views_a_missing_witness_is_not_judged():
    quorum = Quorum(NAMES[:3])
    witness_faults(quorum, 100.0, w1=0, w2=0, w3=0)
    assert witness_faults(quorum, 200.0, w3=0) == {"w3": None}


def test_a_new_leader_notices_the_loss_of_a_witness_that_it_has_never_heard():
    quorum = Quorum(NAMES[:3])
    quorum.add_view(view("w1", []), 100.0)
    quorum.expect({"w1", "w3"}, 100.0)
    assert quorum.is_up("w1", 100.0) and not quorum.is_up("w3", 100.0)
    assert not quorum.receives_heartbeats("w3", "n1", 0.0)
    assert witness_faults(quorum, 109.0, w1=0, w2=0)["w3"] is None
    assert witness_faults(quorum, 109.5, w1=0, w2=0)["w3"] == "monitor.witness_lost"


@pytest.mark.parametrize(
    ("known", "late", "late_of_other", "fault"),
    [
        (100, 20, 5, "monitor.blind"),
        (100, 19, 0, None),
        (100, 20, 6, None),
        (5, 3, 0, "monitor.blind"),
        (5, 2, 0, None),
    ],
)
def test_a_witness_is_blind_if_it_alone_keeps_finding_many_nodes_late(
    known, late, late_of_other, fault
):
    quorum = Quorum(NAMES[:3])
    counts = {"w1": late, "w2": late_of_other, "w3": 0}
    for now in (100.0, 104.5):
        assert not any(witness_faults(quorum, now, known, **counts).values())
    found = witness_faults(quorum, 105.0, known, **counts)
    assert found == {"w1": fault, "w2": None, "w3": None}


def test_the_time_until_a_witness_is_blind_starts_again_after_a_normal_view():
    quorum = Quorum(NAMES[:3])
    for now, late in ((100.0, 50), (103.0, 0), (104.0, 50), (108.0, 50)):
        assert witness_faults(quorum, now, w1=late, w2=0, w3=0)["w1"] is None


def test_an_old_view_does_not_make_a_witness_blind():
    quorum = Quorum(NAMES[:3])
    witness_faults(quorum, 100.0, w1=50, w2=0, w3=0)
    assert witness_faults(quorum, 108.0, w2=0, w3=0)["w1"] is None


def test_a_blind_witness_is_not_called_healthy_when_the_others_are_missing():
    quorum = Quorum(NAMES[:3])
    witness_faults(quorum, 100.0, w1=50, w2=0, w3=0)
    assert witness_faults(quorum, 110.0, w1=50) == {}


# --- keeping votes ---


@pytest.fixture
def dropped():
    return []


@pytest.fixture
def table(dropped):
    return VoteTable(NAMES[:3], dropped.append)


def test_the_vote_of_an_unknown_witness_is_dropped(table, dropped):
    assert table.add(make_vote(witness="w9"), 100.0) is None
    assert not table.is_suspected(SURE.key, 100.0)
    assert len(dropped) == 1 and "unknown witness" in dropped[0]


def test_a_full_table_takes_votes_on_known_keys_only(table, dropped, monkeypatch):
    monkeypatch.setattr(quorum_module, "BALLOTS_MAX", 1)
    table.add(SURE, 100.0)
    assert table.add(make_vote(key="another"), 100.0) is None
    assert table.add(make_vote(witness="w2"), 100.0).key == SURE.key
    assert len(dropped) == 1 and "too many" in dropped[0]


def test_a_fault_is_suspected_until_its_vote_expires_or_is_retracted(table):
    table.add(SURE, 100.0)
    assert table.is_suspected(SURE.key, 109.5) and not table.is_suspected(SURE.key, 110.0)
    table.add(CLEAR, 101.0)
    assert not table.is_suspected(SURE.key, 101.0)


@pytest.mark.parametrize(("now", "verdict"), [(109.5, Verdict.FAULTY), (110.0, Verdict.CLEAR)])
def test_a_witness_whose_clock_was_set_back_votes_again_after_the_expiry(table, now, verdict):
    table.add(make_vote(t=5000.0), 100.0)
    assert table.add(CLEAR, now).votes["w1"][0].verdict is verdict


def test_a_ballot_opens_again_only_with_a_new_suspicion(table):
    assert table.add(SURE, 100.0).opened == 100.0
    assert table.add(SURE, 101.0).opened == 100.0
    table.add(CLEAR, 102.0)
    assert table.add(CLEAR, 103.0).opened == 100.0
    assert table.add(SURE, 104.0).opened == 104.0


def test_a_suspicion_keeps_its_start_under_the_next_leader(table):
    table.before = {SURE.key: 40.0}
    table.add(make_vote(witness="w2", verdict=Verdict.ABSTAIN), 100.0)
    assert table.add(SURE, 101.0).opened == 40.0
    assert table.add(SURE, 200.0).opened == 200.0


def test_the_next_leader_gets_the_suspicions_that_outlive_their_incidents(table):
    table.before = {"inherited": 40.0}
    for key in ("over", "open"):
        table.add(make_vote(key=key), 100.0)
    table.add(replace(CLEAR, key="over and retracted"), 100.0)
    outlived = table.outlived([key for key in table.ballots if key.startswith("over")], 101.0)
    assert outlived == {"inherited": 40.0, "over": 100.0}


def test_a_ballot_is_dropped_when_its_last_vote_expires(table):
    table.add(SURE, 100.0)
    table.add(make_vote(witness="w2"), 105.0)
    table.expire(114.5)
    assert list(table.ballots) == [SURE.key]
    table.expire(115.0)
    assert not table.ballots


def test_a_ballot_is_counted_again_when_a_vote_expires_only_if_witnesses_disagree():
    ballot = Ballot("key", 100.0, {"w1": (CLEAR, 100.0), "w2": (SURE, 102.0), "w3": (SURE, 103.0)})
    assert ballot.changes_at(105.0) == 110.0
    assert ballot.changes_at(110.0) is None
