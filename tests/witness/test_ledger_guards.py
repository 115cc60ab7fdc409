"""The guards of a commit: the lease, the fence, the versions of verdicts, and claims on spares."""

import contextlib
import sqlite3

import pytest

from detectors.ledger import statements
from detectors.ledger.protocol import Commit, ConflictError, LeaderState, VerdictWrite
from outrider.config.ledger import LedgerSection


@pytest.fixture
def database():
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        statements.prepare(connection)
        yield connection


def commit(database, **changes):
    """Write a commit; return the reason code of its refusal, or None."""
    written = Commit(**{"term": 1, "fence_before": 0, "fence": 0} | changes)
    try:
        statements.write_commit(database, written, 100.0, LedgerSection())
    except ConflictError as error:
        return error.reason_code
    return None


def verdict(version_before, incarnation="boot-1"):
    return VerdictWrite(
        subject="n1",
        incarnation=incarnation,
        version_before=version_before,
        incident="i1",
        fault="node.lost",
        state="confirmed",
    )


@pytest.mark.parametrize(
    "lease",
    [
        ("deliverer", "w1", 2, 101.0),
        ("leader", "w2", 2, 101.0),
        ("leader", "w1", 1, 101.0),
        ("leader", "w1", 3, 101.0),
        ("leader", "w1", 2, 100.0),
    ],
    ids=["another lease", "another holder", "earlier term", "later term", "expired"],
)
def test_only_the_holder_of_the_running_lease_commits_and_only_in_its_term(database, lease):
    written = Commit(term=2, fence_before=0, fence=0)
    database.execute("INSERT INTO leases VALUES (?, ?, ?, ?)", lease)
    with pytest.raises(ConflictError) as refused:
        statements.check_lease(database, written, "w1", 100.0)
    assert refused.value.reason_code == "lease"
    database.execute("INSERT OR REPLACE INTO leases VALUES ('leader', 'w1', 2, 100.5)")
    statements.check_lease(database, written, "w1", 100.0)


@pytest.mark.parametrize(
    ("before", "fence", "refusal", "stored"),
    [(5, 5, None, 5), (5, 6, None, 6), (5, 4, "fence", 5), (4, 9, "fence", 5), (6, 9, "fence", 5)],
)
def test_the_fence_grows_only_from_its_stored_value(database, before, fence, refusal, stored):
    commit(database, fence=5)
    assert commit(database, fence_before=before, fence=fence) == refusal
    assert statements.leader_state(database).fence == stored


def test_a_verdict_is_written_only_over_the_version_that_was_read(database):
    refusals = [commit(database, verdicts=(verdict(version),)) for version in (1, 0, 0, 2, 1)]
    assert refusals == ["verdict", None, "verdict", "verdict", None]
    assert commit(database, verdicts=(verdict(0, "boot-2"),)) is None


def test_a_spare_belongs_to_one_incident_until_it_is_released(database):
    refusals = [commit(database, claims=(("n5", incident),)) for incident in ("i1", "i1", "i2")]
    assert refusals == [None, None, "claim"]
    assert commit(database, releases=("n5",), claims=(("n5", "i2"),)) is None


def test_the_next_leader_starts_from_what_was_committed(database):
    assert statements.leader_state(database).council is None
    commit(database, fence=3, council=b"{}", verdicts=(verdict(0),), claims=(("n5", "i1"),))
    assert statements.leader_state(database) == LeaderState(
        fence=3, council=b"{}", verdicts={("n1", "boot-1"): 1}, claims={"n5": "i1"}
    )
