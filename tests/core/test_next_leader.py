"""What the council of the next leader knows, repeats, and does not repeat."""

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from support.councils import successor_of
from support.votes import make_vote

from detectors.core.leader.council import Council
from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.stored_state import encode_state
from drills.harness.core_cluster import WITNESSES, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import (
    Action,
    ActionResult,
    Decision,
    Evidence,
    IncidentChange,
    OperatorEvent,
    ResultDetail,
    Verdict,
    Vote,
    VoteDetails,
    WitnessView,
)
from outrider.signals import Signal, Subject

FLEET = small_fleet(nodes=8, spares=2)


class LeaderDriver:
    """Runs a council with votes, and passes its stored state on to the next one as JSON."""

    def __init__(self, **policy: Any) -> None:
        self.policy = Policy(**({"mode": "act"} | policy))
        self.council = Council(FLEET, self.policy, WITNESSES)
        self.now = 100.0
        self.out: list[Decision] = []
        self.votes: dict[tuple[str, str], Vote] = {}

    def vote(
        self,
        fault: str,
        job: str = "j1",
        verdict: Verdict = Verdict.FAULTY,
        response: str = "restart",
    ) -> None:
        """Vote about a job as a whole, which no quarantine of a node resolves."""
        subject = Subject(job=job)
        piece = Evidence(t=self.now, kind="k", subject=subject, effect="confirm", text=fault)
        for witness in WITNESSES:
            vote = make_vote(
                witness=witness,
                verdict=verdict,
                fault=fault,
                culprit="app",
                subject=subject,
                incarnation="1",
                response=response,
                layers=("application",),
                evidence=(piece,),
                reason=fault,
                reason_code="r",
                t=self.now,
                decisive=True,
                details=VoteDetails(sure=verdict is Verdict.FAULTY, attempt=1),
            )
            self.votes[vote.key, witness] = vote
            self.out += self.council.observe(vote, self.now)
        self.out += self.council.advance(self.now)

    def view(
        self,
        *witnesses: str,
        late: dict[str, int] | None = None,
        jobs: dict[str, list[int]] | None = None,
    ) -> None:
        for witness in witnesses:
            reported = WitnessView(
                witness=witness,
                t=self.now,
                expires_seconds=self.policy.vote_seconds,
                late_count=(late or {}).get(witness, 0),
                known=8,
                jobs={job: (attempt, step) for job, (attempt, step) in (jobs or {}).items()},
            )
            self.out += self.council.observe(reported, self.now)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.out += self.council.advance(self.now)

    def change_leader(self, *, votes: bool = True) -> None:
        """Start the next leader with the stored state, and the votes that the ledger still has."""
        self.council.note_outlived(self.now)
        self.council = successor_of(self.council)
        self.out.clear()
        for vote in self.votes.values() if votes else ():
            self.out += self.council.observe(vote, self.now)
        self.out += self.council.advance(self.now)

    def command(self, kind: Any, target: str) -> None:
        self.out += self.council.observe(
            OperatorEvent(kind=kind, target=target, who="ann"), self.now
        )

    def actions(self, *names: str) -> list[Action]:
        return [
            decision
            for decision in self.out
            if isinstance(decision, Action) and decision.action in names
        ]

    def events(self) -> list[tuple[str, str]]:
        return [
            (decision.event, decision.fault)
            for decision in self.out
            if isinstance(decision, IncidentChange)
        ]

    @property
    def incident(self) -> str:
        return next(iter(self.council.incidents))


def over(driver: LeaderDriver, how: str) -> None:
    """End the incident although the witnesses still suspect the job."""
    if how == "false alarm":
        driver.command("false_alarm", driver.incident)
    else:
        driver.view("w1", "w2", "w3", jobs={"j1": [2, 7]})
    driver.wait(0.5)
    assert driver.events()[-1][0] == "resolved"


@pytest.mark.parametrize("how", ["false alarm", "the job steps again"])
@pytest.mark.parametrize("changes", [1, 3])
def test_next_leader_does_not_reopen_an_incident_for_a_lasting_suspicion(
    how: str, changes: int
) -> None:
    driver = LeaderDriver()
    driver.vote("job.hang")
    over(driver, how)
    for _ in range(changes):
        driver.wait(2.0)
        driver.change_leader()
        assert driver.out == []


@pytest.mark.parametrize("late", [False, True])
def test_next_leader_opens_an_incident_for_a_suspicion_that_returns(late: bool) -> None:
    """The suspicion ended before the change, perhaps just before the state was stored."""
    driver = LeaderDriver()
    driver.vote("job.hang")
    over(driver, "false alarm")
    assert driver.council.state.outlived
    driver.vote("job.hang", verdict=Verdict.CLEAR)
    assert not driver.council.state.outlived
    if late:
        driver.change_leader()
    driver.vote("job.hang")
    if not late:
        driver.change_leader()
        assert driver.out == []
    assert [incident.fault for incident in driver.council.open.values()] == ["job.hang"]


def test_next_leader_closes_a_suspicion_without_votes() -> None:
    driver = LeaderDriver()
    driver.council.observe_votes(
        [replace(vote, decisive=False, details=VoteDetails()) for vote in _cast(driver)], driver.now
    )
    assert [incident.state.value for incident in driver.council.open.values()] == ["suspected"]
    driver.now += 30.0
    driver.change_leader(votes=False)
    assert driver.events() == [("refuted", "job.hang")] and not driver.council.open


def _cast(driver: LeaderDriver) -> list[Vote]:
    other = LeaderDriver()
    other.vote("job.hang")
    return list(other.votes.values())


def test_expired_vote_is_dropped_at_once() -> None:
    """A new leader, which never received it, counts the same."""
    driver = LeaderDriver()
    driver.vote("job.hang", response="page")
    driver.now += 5.0
    for witness in ("w1", "w2"):
        vote = replace(
            driver.votes["job.hang|job=j1|1", witness],
            verdict=Verdict.CLEAR,
            t=driver.now,
            details=VoteDetails(),
        )
        driver.out += driver.council.observe(vote, driver.now)
    assert driver.council.open and (driver.council.next_deadline() or 0.0) <= 110.0
    driver.wait(5.0)
    assert driver.events()[-1] == ("resolved", "job.hang")


def test_next_leader_continues_a_recovery() -> None:
    driver = LeaderDriver()
    driver.vote("job.hang")
    assert driver.actions("restart")
    driver.change_leader()
    driver.vote("job.hang", verdict=Verdict.CLEAR)
    assert driver.events() == [] and driver.council.open


def lose_node(driver: LeaderDriver) -> None:
    piece = Evidence(
        t=driver.now, kind="xid", subject=Subject(node="n1"), effect="confirm", text="Xid 79"
    )
    votes = [
        make_vote(
            witness=witness,
            fault="gpu.fallen_off_bus",
            culprit="gpu",
            evidence=(piece,),
            reason="it fell off",
            reason_code="xid",
            t=driver.now,
            decisive=True,
            details=VoteDetails(sure=True),
        )
        for witness in WITNESSES
    ]
    driver.out += driver.council.observe_votes(votes, driver.now)


def test_next_leader_replaces_a_spare_that_fails_its_check() -> None:
    driver = LeaderDriver()
    lose_node(driver)
    [restart] = driver.actions("restart")
    driver.change_leader()
    detail = ResultDetail(reason_code="spare_unfit")
    driver.out += driver.council.observe(
        ActionResult(decision_id=restart.decision_id, outcome="failed", detail=detail), driver.now
    )
    [again] = driver.actions("restart")
    assert again.replace[0].to != restart.replace[0].to
    assert len(msgspec.json.encode(driver.council.state.recovery.actions)) < 200 * len(
        driver.council.state.recovery.actions
    )


def test_next_leader_releases_a_quarantined_node() -> None:
    driver = LeaderDriver()
    lose_node(driver)
    [closed], [taken] = driver.actions("drain"), driver.actions("quarantine")
    driver.change_leader()
    driver.command("release", "n1")
    [release] = driver.actions("release")
    assert release.after == (closed.decision_id, taken.decision_id)


def test_next_leader_keeps_a_consequence_merged_into_its_cause() -> None:
    """Merging makes no decision, but must be stored: the next leader may see it too late."""
    driver = LeaderDriver()
    driver.vote("job.oom")
    driver.vote("job.rank_exit")
    assert len(driver.council.open) == 1
    driver.now += 200.0
    driver.votes = {place: replace(vote, t=driver.now) for place, vote in driver.votes.items()}
    driver.change_leader()
    assert driver.out == [] and len(driver.council.open) == 1


def test_next_leader_ends_a_crash_loop_on_progress() -> None:
    driver = LeaderDriver()
    driver.vote("job.hang")
    for step in (8, 9):
        stored = encode_state(driver.council.state)
        driver.council.observe(
            Signal(
                t=driver.now, kind="snapshot", job="j1", value=step, data={"state": "committed"}
            ),
            driver.now,
        )
        assert (encode_state(driver.council.state) != stored) == (step == 8), (
            "only the first snapshot after a failure counts"
        )
    driver.change_leader()
    assert driver.council.state.job("j1").failures.failures == 0


def test_reports_a_witness_behind_a_broken_path_once() -> None:
    driver = LeaderDriver()
    late = {"w3": 5}
    for _ in range(8):
        driver.view(*WITNESSES, late=late)
        driver.wait(1.0)
    assert driver.events() == [("suspected", "monitor.blind"), ("confirmed", "monitor.blind")]
    driver.change_leader()
    for _ in range(8):
        driver.view(*WITNESSES, late=late)
        driver.wait(1.0)
    assert driver.events() == [], "neither resolved nor opened again"


def test_next_leader_reports_a_lost_witness_and_resolves_nothing_unknown() -> None:
    driver = LeaderDriver()
    driver.view(*WITNESSES)
    driver.wait(12.0)
    driver.change_leader(votes=False)
    for _ in range(12):
        driver.view("w1", "w2")
        driver.wait(1.0)
    assert ("confirmed", "monitor.witness_lost") in driver.events()
    driver.out.clear()
    driver.wait(10.0)  # the views of the others have expired, too: nothing is known
    assert driver.events() == []
    driver.view(*WITNESSES)
    driver.wait(1.0)
    assert driver.events() == [("resolved", "monitor.witness_lost")]


def test_incident_ids_are_not_reused() -> None:
    """Otherwise the deliverer would drop new notifications as duplicates."""
    driver = LeaderDriver()
    driver.vote("job.hang")
    name = driver.incident
    successor = Council(FLEET, driver.policy, WITNESSES, CouncilState(past=[name]), fence=9)
    successor.observe_votes(list(driver.votes.values()), 5000.0)
    assert [incident.fault for incident in successor.open.values()] == [
        "job.hang"
    ] and name not in successor.open


def test_new_job_with_the_name_of_an_ended_one_has_no_history() -> None:
    """Failures and replaced nodes of the job before are dropped."""
    driver = LeaderDriver()
    driver.vote("job.hang")
    driver.council.observe(
        Signal(t=1.0, kind="job", job="j1", value=1, data={"over": True}), driver.now
    )
    driver.change_leader()
    record = driver.council.state.job("j1")
    assert (record.failures.failures, record.restart) == (0, None)


@pytest.mark.parametrize("mode", ["act", "advise"])
def test_second_approval_does_nothing(mode: str) -> None:
    """Two operators may approve, or one repeats a request that a leader did not answer."""
    driver = LeaderDriver(mode=mode)
    lose_node(driver)
    driver.command("approve", driver.incident)
    driver.change_leader()
    driver.command("approve", driver.incident)
    assert driver.actions("quarantine", "restart", "snapshot") == []


def test_approval_of_a_suspicion_is_valid_after_its_confirmation() -> None:
    driver = LeaderDriver(mode="advise")
    driver.council.observe_votes(
        [replace(vote, details=VoteDetails()) for vote in _cast(driver)], driver.now
    )
    driver.command("approve", driver.incident)
    assert driver.actions("restart") == []
    driver.vote("job.hang")
    assert len(driver.actions("restart")) == 1
