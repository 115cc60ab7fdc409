"""A count of votes says why it has not confirmed, and a merged incident by which rule."""

import pytest
from support.votes import make_vote

from detectors.core.leader.incidents.quorum import Ballot, Quorum, Unconfirmed, VoteOutcome
from drills.harness.core_cluster import Cluster
from outrider.incidents import Verdict, VoteDetails, WitnessView


def count(votes, witnesses=3, views=()):
    quorum = Quorum(tuple(f"w{number + 1}" for number in range(witnesses)))
    for view in views:
        quorum.add_view(view, 1.1)
    ballot = Ballot("key", 1.0, {f"w{at + 1}": (vote, 1.0) for at, vote in enumerate(votes)})
    return quorum.tally(ballot, 1.2)


SURE = make_vote(decisive=True, details=VoteDetails(sure=True))
SILENT = make_vote(decisive=True, details=VoteDetails(sure=True, silence=True))
CLEAR = make_vote(verdict=Verdict.CLEAR)


@pytest.mark.parametrize(
    ("votes", "reason"),
    [
        ([], Unconfirmed.NO_VOTES),
        ([CLEAR], Unconfirmed.RETRACTED),
        ([SURE], Unconfirmed.NO_MAJORITY),
        ([SILENT, SILENT, CLEAR], Unconfirmed.VETOED),
        ([SURE, make_vote()], Unconfirmed.WITNESSES_UNSURE),
        ([SURE, make_vote(details=VoteDetails(sure=True))], Unconfirmed.NO_SECOND_LAYER),
        ([SURE, SURE], None),
    ],
)
def test_a_tally_gives_its_reason(votes, reason):
    tally = count(votes)
    assert tally.unconfirmed == reason
    assert (tally.outcome is VoteOutcome.CONFIRMED) == (reason is None)


def test_a_witness_that_is_up_has_time_to_veto():
    view = WitnessView(witness="w3", t=1.1, expires_seconds=10.0, abstains=True)
    assert count([SILENT, SILENT], views=[view]).unconfirmed == Unconfirmed.VETO_POSSIBLE


@pytest.mark.parametrize("witnesses", [2, 4])
def test_half_of_the_witnesses_are_no_majority(witnesses):
    half = witnesses // 2
    assert count([SURE] * half, witnesses).unconfirmed == Unconfirmed.NO_MAJORITY
    assert count([SURE] * (half + 1), witnesses).outcome is VoteOutcome.CONFIRMED


def test_an_incident_records_the_rule_by_which_it_explains_another():
    cluster = Cluster()
    cluster.run(10.0)
    cluster.signal("xid", node="n2", gpu=0, value=79)
    cluster.kill(0)
    cluster.run(5.0)
    (cause,) = cluster.council.open.values()
    assert cause.details.explains == {"job.rank_exit": "restart_ends_ranks"}
