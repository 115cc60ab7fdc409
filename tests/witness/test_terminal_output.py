"""What `outrider status` and `outrider incidents ID` say after a recovery."""

import pytest

from detectors.core.leader.stored_state import encode_state
from detectors.ledger.views import IncidentView, StatusView, read_leader_state, read_view
from detectors.witness.status.recent_state import RecentState
from drills.harness.core_cluster import Cluster
from outrider.base.system.clock import SystemClock
from outrider.cli.operators.terminal_output import node_texts, print_incident, print_status
from outrider.model.fleet import Fleet
from outrider.signals import Signal


def test_status_names_quarantined_nodes_and_repairs(capsys: pytest.CaptureFixture[str]) -> None:
    cause = {"incident": "i1", "reason": "node.hung", "repair": "reboot_node"}
    broken = {"state": "broken", "removal": "done"}
    rows = {"n3": broken | cause, "n4": broken | {"incident": "i2"}}
    print_status(read_view(StatusView, {"node_states": rows}))
    shown = capsys.readouterr().out
    assert "or quarantined: n3 (node.hung i1): reboot the node, then `outrider release n3`" in shown
    assert "n4 (incident i2): see `outrider incidents i2`" in shown


def test_status_tells_a_drain_from_a_quarantine() -> None:
    cluster = Cluster()
    cluster.run(10)

    def shown() -> str:
        rows = read_leader_state(encode_state(cluster.council.state)).node_statuses()
        return str(*node_texts(StatusView(node_states=rows))).partition(":")[0]

    cluster.signal("xid", node="n2", gpu=0, value=119)
    assert shown() == "broken, drain ordered"
    for action in cluster.actions():
        cluster.result(action, "done")
    cluster.run(1)
    assert shown() == "broken, drained"
    cluster.kill(1)
    cluster.run(15)
    assert shown().startswith("broken, quarantine")


def test_an_incident_shows_its_whole_outage_and_who_was_not_notified(
    capsys: pytest.CaptureFixture[str],
) -> None:
    done = {"event": "action_result", "outcome": "done"}
    started = {"said": "attempt 3 started", "result": "done", "nodes": ["n2", "n1"]}
    incident = {
        "times": {"confirmed": 10, "resolved": 16},
        "detection": {"quorum": 1, "total": 1},
        "outages": [
            {"job": "j", "begin": 9, "end": 16, "seconds": 7, "gpu_hours": 2, "steps_lost": 1}
            | {"phases": {"stalled": 5, "down": 2}, "fault": "nic.down", "node": "n1"}
        ],
        "history": [
            done | {"action": "page", "detail": {"note": "no target handles incident.confirmed"}},
            done | {"action": "restart", "detail": started},
            {"event": "restored", "t": 4},
            {"event": "restored", "t": 5},
        ],
        "actions": [
            {"type": "incident.confirmed", "state": "done"},
            {"type": "job.restart.requested", "target": "slurm", "state": "done", "attempts": 1},
        ],
    }
    print_incident(read_view(IncidentView, incident))
    assert [line.strip() for line in capsys.readouterr().out.splitlines()[1:]] == [
        "0.00 s  no one was notified: no target handles incident.confirmed",
        "0.00 s  finished: restart done: attempt 3 started, on n[1-2]",
        "5.00 s  restored",
        "detected in 1.00 s = quorum 1.00",
        "Job j made no steps for 7.0 s from 1970-01-01 00:00:09 UTC (stalled 5.0 s + down 2.0 s). "
        "Cause: nic.down on n1. Lost: 1 step and 2.00 GPU-hours.",
        "votes: none",
        "incident.confirmed: not sent, no target handles it",
        "job.restart.requested to slurm: done, 1 attempt",
    ]


def test_status_shows_what_saving_and_a_fault_cost(capsys: pytest.CaptureFixture[str]) -> None:
    saving = {"overhead": 0.0042, "rank_risk_steps": 1, "node_risk_steps": 17}
    print_status(read_view(StatusView, {"jobs": {"a": {"saving": saving}, "b": {}}}))
    assert [line.strip() for line in capsys.readouterr().out.splitlines() if "saving" in line] == [
        "overhead of saving 0.4 %; a killed rank would cost 1 step, a lost node 17 steps"
    ]


def test_status_says_that_an_elastic_job_has_shrunk(capsys: pytest.CaptureFixture[str]) -> None:
    recent = RecentState(Fleet(), SystemClock())

    def shown(attempt: int, ranks: int, epoch: int = 0) -> str:
        data = {"slots": [["n1", gpu] for gpu in range(ranks)], "nodes_min": 1, "epoch": epoch}
        recent.on_signal(Signal(t=0.0, kind="job", job="llm", value=attempt, data=data))
        print_status(StatusView(jobs=recent.job_states()))
        return capsys.readouterr().out

    assert "shrunk" not in shown(1, 3)
    assert "2 ranks (shrunk from 3)" in shown(2, 2)
    assert "1 rank (shrunk from 3)" in shown(3, 1)
    assert "shrunk" not in shown(4, 3)
    assert "shrunk" not in shown(1, 2, epoch=1), "its owner has started it with fewer"


@pytest.mark.parametrize(
    ("attempt", "text"), [(3, "3"), (1001, "1 (start 2)"), (2004, "4 (start 3)")]
)
def test_status_counts_attempts_within_a_start(
    capsys: pytest.CaptureFixture[str], attempt: int, text: str
) -> None:
    print_status(read_view(StatusView, {"jobs": {"a": {"attempt": attempt}}}))
    assert f"job a: attempt {text}," in capsys.readouterr().out
