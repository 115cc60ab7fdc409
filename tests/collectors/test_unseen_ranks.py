"""An agent that is restarted and cannot see a rank's steps does not let the rank seem to hang."""

import os
import signal
import subprocess
from unittest.mock import Mock

import pytest

from collectors.agent.base.slots import ConnectedRank, NodeSlots, Slot
from collectors.agent.jobs.ranks import RankManager
from collectors.runtime.pidfd import process_start_ticks
from outrider.base.system.clock import ManualClock
from outrider.protocol.cells import SideCell


@pytest.mark.parametrize(
    ("what", "phases"), [("runs on", ["idle"]), ("connects", []), ("is stopped", [])]
)
def test_only_a_running_rank_that_does_not_connect_is_idle(tmp_path, what, phases):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        ticks = process_start_ticks(process.pid)
        rank = ConnectedRank(job="j", slot=0, rank=0, boot="b", pid=process.pid, start_ticks=ticks)
        NodeSlots(tmp_path, "b").assign(rank, lambda *_: None)
        sent = []
        loop = Mock(clock=ManualClock(0.0), post=lambda call: call())
        ranks = RankManager(
            loop=loop,
            node="n1",
            boot="b",
            table=NodeSlots(tmp_path, "b"),
            emit=sent.append,
            step_seconds=0.0,
            launchers=lambda: 0,
            partner=Mock(resolve=str, partners=1, rack="", destination=""),
            on_change=Mock(),
        )
        ranks.adopt()
        if what == "connects":
            (slot,) = ranks.table
            slot.reserved = True
            ranks.on_rank_hello(rank, Mock())
        elif what == "is stopped":
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
        _, later = loop.call_at.call_args.args
        later()
        process.kill()
    assert [signal.value for signal in sent if signal.kind == "phase"] == phases


@pytest.mark.parametrize(("farewell", "code"), [("end", 0), ("exception", None), ("none", None)])
def test_a_rank_that_has_ended_meanwhile_gets_no_code_after_an_exception(
    tmp_path, monkeypatch, farewell, code
):
    rank = ConnectedRank(job="j", slot=0, rank=0, boot="b", pid=os.getpid(), start_ticks=1)
    NodeSlots(tmp_path, "b").assign(rank, lambda *_: None)
    monkeypatch.setattr(Slot, "side", lambda _: SideCell(farewell=farewell))
    sent = []
    RankManager(
        loop=Mock(clock=ManualClock(0.0), call_later=lambda _, call: call()),
        node="n1",
        boot="b",
        table=NodeSlots(tmp_path, "b"),
        emit=sent.append,
        step_seconds=0.0,
        launchers=lambda: 0,
        partner=Mock(resolve=str, partners=1, rack="", destination=""),
        on_change=Mock(),
    ).adopt()
    assert [signal.value for signal in sent if signal.kind == "process_exit"] == [code]
