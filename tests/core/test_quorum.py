"""Counting of votes, compared with a reference implementation; a minority can do nothing."""

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from support.examples import examples
from support.votes import make_vote

from detectors.core.quorum import VETO_SECONDS, VIEW_FRESH_SECONDS, Ballot, Quorum, VoteOutcome
from drills.harness.core_cluster import Cluster
from outrider.incidents import Verdict, Vote, VoteDetails, WitnessView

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
            elif now - arrived <= VIEW_FRESH_SECONDS and now < ballot.opened + VETO_SECONDS:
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


@settings(max_examples=examples(400), deadline=None)
@given(
    st.sampled_from([1, 3, 5]),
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
    for witness, verdict, sure, decisive, layers, at in sorted(reported, key=lambda one: one[-1]):
        if witness in NAMES[:size]:
            ballot.votes[witness] = (vote(witness, verdict, sure, silence, decisive, layers), at)
    for witness, is_quiet, at in sorted(seen, key=lambda one: one[-1]):
        if witness in NAMES[:size]:
            quorum.add_view(view(witness, ["n1"] if is_quiet else []), at)
            views[witness] = (at, ["n1"] if is_quiet else [])
    now = max([later, *(one[-1] for one in reported), *(one[-1] for one in seen)])
    assert quorum.tally(ballot, now).outcome is reference(size, ballot, views, now)


@settings(max_examples=examples(200), deadline=None)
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


@settings(max_examples=examples(200), deadline=None)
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
        one = vote(witness, Verdict.FAULTY, True, False, decisive=decisive, layers=2)
        ballot.votes[witness] = (replace(one, response=response), 0.0)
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
