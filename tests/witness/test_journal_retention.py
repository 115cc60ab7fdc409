"""The journal's files: packed without loss, kept for their time, and longer for incidents."""

import json
import os
import time

import msgspec
import pytest

from detectors.ledger.incident_record import iso
from detectors.ledger.protocol import StoredIncident
from detectors.witness.local_state import journal as journal_module
from detectors.witness.local_state.journal import Journal
from detectors.witness.local_state.journal_files import SIGNALS, closed_files, merge
from detectors.witness.local_state.journal_retention import JournalRetention
from outrider.base.errors import InputError
from outrider.config.witness import WitnessSection
from outrider.model.fleet import Fleet
from outrider.signals import Signal

NODES = ("n1", "n2", "n3")
HOUR = 3600.0
JOB = Signal(t=0.0, kind="job", job="j", value=1, data={"slots": [[node, 0] for node in NODES]})


def second(t):
    beats = [
        Signal(t=t, kind="heartbeat", node=node, data={"seq": int(t), "start": 1, "boot": node * 9})
        for node in NODES
    ]
    steps = [
        Signal(
            t=t,
            kind="step",
            node=node,
            job="j",
            rank=2 * at + gpu,
            value=int(t),
            data={"loss": gpu},
        )
        for at, node in enumerate(NODES)
        for gpu in range(2)
    ]
    return beats + steps


def trace(folder, *times):
    _, *lines = merge(folder, ("w1",), *times)
    return [msgspec.json.decode(line, type=Signal) for line in lines]


@pytest.fixture
async def written(tmp_path, monkeypatch):
    """Three files and one that is being written, an hour apart; an Xid of n2 in the first."""
    monkeypatch.setattr(journal_module, "FILE_SECONDS", 0.0)
    began = time.time() - 10 * HOUR
    wall = [began]
    monkeypatch.setattr(journal_module.time, "time", lambda: wall[0])
    journal = Journal(tmp_path / "w1", Fleet(), "w1", 1 << 20)
    journal.job_known("j", JOB)
    signals = [JOB, Signal(t=0.0, kind="xid", node="n2", value=79)]
    for signal in signals:
        journal.signal(signal)
    for hour in range(4):
        for sent in (item for t in range(1, 11) for item in second(hour * HOUR + t)):
            signals.append(sent)
            journal.signal(sent)
        wall[0] += HOUR
        await journal.flush()
        os.utime(tmp_path / "w1" / SIGNALS, (wall[0], wall[0]))
    await journal.close()
    monkeypatch.undo()
    return began, signals


class Incidents:
    """The part of a ledger that the retention reads."""

    def __init__(self):
        self.stored = []

    async def incidents(self, limit):
        return self.stored[:limit]

    async def incident(self, name):
        return next((stored for stored in self.stored if stored.incident == name), None)


async def test_a_trace_has_every_signal_as_it_was_received(tmp_path, written):
    assert trace(tmp_path) == written[1]
    assert "journal" not in json.loads(next(merge(tmp_path, ("w1",))))


async def test_a_part_of_the_time_begins_with_the_jobs_that_ran(tmp_path, written):
    began, signals = written
    job, *rest = trace(tmp_path, began + 1.5 * HOUR, began + 1.6 * HOUR)
    assert job.data == JOB.data and rest == [
        signal for signal in signals if HOUR < signal.t < 2 * HOUR
    ]
    with pytest.raises(InputError, match="for this time"):
        trace(tmp_path, 0.0, began - 1)


async def test_what_led_to_an_incident_stays_as_long_as_the_incident(tmp_path, written):
    began, _ = written
    ledger = Incidents()
    ledger.stored.append(confirmed("n2", began + 60))
    retention = JournalRetention(tmp_path / "w1", WitnessSection(), ledger)
    await retention.check(began + 48.5 * HOUR)
    assert [file.is_excerpt for file in closed_files(tmp_path / "w1")] == [False] * 3
    for _ in range(2):
        await retention.check(began + 100 * HOUR)
    assert [file.is_excerpt for file in closed_files(tmp_path / "w1")] == [True]
    kept = trace(tmp_path, began, began + 120)
    assert [signal for signal in kept if signal.node == "n2"] == [
        signal for signal in written[1] if signal.node == "n2" and signal.t < HOUR
    ]
    assert {(signal.kind, signal.node) for signal in kept if signal.node != "n2"} == {
        ("job", None),
        ("step", "n1"),
    }
    assert min(signal.t for signal in trace(tmp_path)) > 3 * HOUR and retention.warnings() == []
    ledger.stored.clear()
    await retention.check(began + 100 * HOUR)
    assert closed_files(tmp_path / "w1") == []


async def test_too_little_room_is_said(tmp_path, written):
    size = closed_files(tmp_path / "w1")[-1].size_bytes
    retention = JournalRetention(
        tmp_path / "w1", WitnessSection(journal_bytes_max=size), Incidents()
    )
    await retention.check(written[0] + 5 * HOUR)
    assert sum(file.size_bytes for file in closed_files(tmp_path / "w1")) <= 2 * size
    assert "raise [witness] journal_bytes_max" in retention.warnings()[0]


async def test_restarts_of_the_witness_lose_no_file(tmp_path):
    for start in range(1, 5):
        journal = Journal(tmp_path / "w1", Fleet(), "w1", 1 << 20)
        journal.signal(Signal(t=float(start), kind="xid"))
        await journal.close()
    assert [signal.t for signal in trace(tmp_path)] == [1.0, 2.0, 3.0, 4.0]


def confirmed(node, wall):
    texts = dict.fromkeys(("fault", "culprit", "response", "repair", "explanation"), "x")
    record = texts | {
        "t": 1.0,
        "incident": "i1",
        "subject": {"node": node},
        "layers": [],
        "votes": {},
        "evidence": [],
        "wall": iso(wall),
        "opened": iso(wall),
        "state": "resolved",
        "times": {"suspected": 1.0, "confirmed": 2.0},
        "extra": {"state": "resolved", "since": 1.0, "incarnation": "", "decisive": True},
    }
    return StoredIncident(incident="i1", state="resolved", json=msgspec.Raw(json.dumps(record)))
