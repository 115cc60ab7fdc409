"""The owner of a job that reports no steps hears of its stall, and no one else does."""

import asyncio

import pytest

from alerts.redact import Redactor
from alerts.schedulers.events import EventQueue
from detectors.core.leader.orders.pages import Mute
from detectors.witness.leading.ledger_writes import LedgerWrites
from detectors.witness.leading.sweep_notices import SweepNotices
from drills.harness.core_cluster import Cluster
from outrider.model.job_keys import JobUser
from testbed.hangs.plain_job import UPLOAD, PlainJob


class Recorder(asyncio.Queue):
    record = asyncio.Queue.put


@pytest.mark.parametrize("mute", [None, Mute.OBSERVED])
async def test_an_owner_hears_once_of_a_stall_and_of_its_end(leader, mute):
    job = PlainJob(Cluster())
    records, rows = {}, []
    for play in (lambda: job.stall(105, {1: UPLOAD}), lambda: job.stall(45, {1: UPLOAD}), job.move):
        before = len(job.cluster.changes())
        play()
        state = await leader.ledger.leader_state()
        writes = LedgerWrites(
            state, records, {}, job.cluster.now, 1e9, 1.0, lambda _: JobUser(1000)
        )
        writes.add_decisions(job.cluster.changes()[before:])
        writes.notify({}, lambda _: mute, lambda _: None, SweepNotices())
        await leader.commit(incidents=tuple(writes.incidents))
        records, rows = writes.records, rows + writes.outbox
    assert [row.action for row in rows] == ([] if mute else ["owner", "owner"])
    recorder = Recorder()
    events = EventQueue(leader.ledger, [recorder], Redactor(()))
    for row in rows:
        events.add(row)
    writing = asyncio.create_task(events.run())
    told = [await recorder.get() for _ in rows]
    writing.cancel()
    for stalled, moving in [told] if told else ():
        assert "upload (train.py:7)" in stalled.private_text and "j1@17" in stalled.jobs
        assert "upload" not in stalled.owner_text + stalled.text and not stalled.nodes
        assert stalled.user == moving.user == 1000
        assert moving.owner_text.startswith("this job has moved again after 15")
