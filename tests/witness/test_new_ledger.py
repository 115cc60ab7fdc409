"""The services of a host start together, and each makes the ledger if there is none."""

import contextlib
import sqlite3

from detectors.ledger.statements import prepare


def test_a_service_waits_for_another_that_makes_the_ledger(tmp_path, monkeypatch):
    def connect():
        path = tmp_path / "ledger.db"
        return contextlib.closing(sqlite3.connect(path, timeout=600, isolation_level=None))

    with connect() as first, connect() as second:
        first.execute("BEGIN IMMEDIATE")
        monkeypatch.setattr("time.sleep", lambda _: first.rollback())
        prepare(second)
        assert second.execute("PRAGMA journal_mode").fetchone() == ("wal",)
