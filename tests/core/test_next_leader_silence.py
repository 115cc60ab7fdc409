"""The leader changes while a silent node may still be vetoed: the next one waits again."""

import pytest
from support.votes import make_vote
from test_next_leader import LeaderDriver

from detectors.core.leader.incidents.quorum import VETO_SECONDS
from drills.harness.core_cluster import WITNESSES
from outrider.incidents import Evidence, VoteDetails
from outrider.signals import Subject


def vote_silent(driver: LeaderDriver, witness: str) -> None:
    """Let a witness vote that `n1` is silent."""
    piece = Evidence(
        t=driver.now,
        kind="silence",
        subject=Subject(node="n1"),
        effect="confirm",
        text="nothing heard",
    )
    vote = make_vote(
        witness=witness,
        evidence=(piece,),
        reason="nothing heard",
        t=driver.now,
        decisive=True,
        details=VoteDetails(sure=True, silence=True),
    )
    driver.votes[vote.key, witness] = vote
    driver.out += driver.council.observe(vote, driver.now)


def waiting() -> LeaderDriver:
    """Two of three witnesses suspect a node, the third may still veto; then the leader changes."""
    driver = LeaderDriver()
    driver.view(*WITNESSES)
    driver.wait(1.0)
    vote_silent(driver, "w1")
    vote_silent(driver, "w2")
    driver.wait(0.5)
    assert driver.actions("restart") == []
    driver.change_leader(votes=False)
    driver.view(*WITNESSES)  # as the ledger has them: older than the votes, and read before them
    for vote in driver.votes.values():
        driver.out += driver.council.observe(vote, driver.now)
    return driver


@pytest.mark.parametrize("hears", [False, True])
def test_next_leader_waits_for_the_full_veto_time_and_acts_once(hears: bool) -> None:
    driver = waiting()
    assert driver.actions("restart") == []
    driver.wait(0.5)
    if hears:
        driver.view("w3")
    driver.wait(VETO_SECONDS - 0.5)
    assert len(driver.actions("restart")) == (not hears)
    driver.wait(1.0)
    assert len(driver.actions("restart")) == (not hears)
