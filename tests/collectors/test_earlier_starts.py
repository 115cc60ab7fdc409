"""What an agent does with the slots and copies that were there before."""

import os
from unittest.mock import Mock

import msgspec
import pytest

from collectors.agent.base.slots import ConnectedRank, NodeSlots
from collectors.agent.jobs import lost_ranks
from collectors.agent.jobs.lost_ranks import LostRankWriter
from collectors.agent.jobs.ranks import RankManager
from collectors.runtime.pidfd import process_start_ticks
from outrider.base.system.clock import ManualClock
from outrider.protocol.wire import Order


def manager(table, partner):
    return RankManager(
        loop=Mock(clock=ManualClock(0.0)),
        node="n1",
        boot="b",
        table=table,
        emit=Mock(),
        step_seconds=0.0,
        launchers=lambda: 0,
        partner=partner,
        on_change=Mock(),
    )


def test_no_copy_of_an_earlier_submission_is_written_for_the_same_attempt(tmp_path, monkeypatch):
    def rank(slot, launch):
        return ConnectedRank(
            job="j", slot=slot, rank=slot, attempt=13, launch=launch, start_ticks=int(launch)
        )

    table = NodeSlots(tmp_path, "b")
    for identity in (rank(1, "1"), rank(3, "2")):
        table.assign(identity, lambda slot, _: setattr(slot, "ended", True))
    written = []
    monkeypatch.setattr(lost_ranks, "has_copy", lambda _: True)
    monkeypatch.setattr(
        LostRankWriter, "_start", lambda _, identity, *__: not written.append(identity.slot)
    )
    partner = Mock(kept=lambda _: [(rank(0, "2"), tmp_path), (rank(2, "1"), tmp_path)])
    manager(table, partner).execute(Order(number=1, id="a", order="publish", job="j", attempt=13))
    assert sorted(written) == [0, 3]


@pytest.mark.parametrize(("runs", "partner", "starts"), [(1, "a", 1), (0, "a", 0), (1, "", 0)])
def test_a_restarted_agent_receives_copies_before_its_ranks_connect(
    tmp_path, runs, partner, starts
):
    rank = ConnectedRank(job="j", slot=0, rank=0, boot="b", pid=os.getpid(), partner=partner)
    rank = msgspec.structs.replace(rank, start_ticks=process_start_ticks(rank.pid) if runs else 1)
    NodeSlots(tmp_path, "b").assign(rank, lambda *_: None)
    copies = Mock(kept=list)
    manager(NodeSlots(tmp_path, "b"), copies).adopt()
    assert copies.start.call_count == starts
