"""Detection and recovery times from an incident's record."""

from typing import Any

import pytest
from witness_doubles import record

from detectors.ledger.incident_record import detection_seconds, recovery_milestone, recovery_seconds
from detectors.witness.status.metrics import Histograms, Metrics
from outrider.incidents import Evidence
from outrider.signals import Signal, Subject


def test_detection_of_silence_has_heartbeat_timeout_and_quorum() -> None:
    silent = record(times={"confirmed": 105.5}, details={"since": 104.0, "silent_since": 100.0})
    assert detection_seconds(silent, 1.0) == {
        "heartbeat": 1.0,
        "timeout": 3.0,
        "quorum": 1.5,
        "total": 5.5,
    }


def test_detection_by_a_signal_has_no_timeout() -> None:
    piece = Evidence(t=10.0, kind="xid", subject=Subject(), effect="confirm", text="Xid 79")
    fallen = record(
        fault="gpu.fallen_off_bus",
        times={"confirmed": 10.5},
        details={"since": 10.0},
        evidence=(piece,),
    )
    assert detection_seconds(fallen, 1.0) == {
        "heartbeat": 0.0,
        "timeout": 0.0,
        "quorum": 0.5,
        "total": 0.5,
    }


def test_detection_is_unknown_before_the_confirmation() -> None:
    assert detection_seconds(record(), 1.0) is None


@pytest.mark.parametrize(
    ("times", "parts"),
    [
        (
            {"restart_done": 10.0, "restored": 12.0, "first_step": 15.0, "resolved": 16.0},
            (2.0, 3.0, 1.0),
        ),
        ({"restart": 10.0, "restored": 12.0, "resolved": 16.0}, (2.0, 4.0, 0.0)),
        ({"restart_done": 10.0, "resolved": 16.0}, (0.0, 6.0, 0.0)),
        (
            {"restart_done": 10.0, "restored": 99.0, "first_step": 5.0, "resolved": 16.0},
            (6.0, 0.0, 0.0),
        ),
    ],
)
def test_recovery_has_load_rebuild_and_verify(
    times: dict[str, float], parts: tuple[float, float, float]
) -> None:
    found = recovery_seconds(record(times=times))
    assert found is not None
    assert (found["load"], found["rebuild"], found["verify"], found["total"]) == (
        *parts,
        sum(parts),
    )


@pytest.mark.parametrize("times", [{}, {"resolved": 5.0}, {"restart_done": 5.0}])
def test_no_restart_or_no_end_gives_no_recovery(times: dict[str, float]) -> None:
    assert recovery_seconds(record(times=times)) is None


@pytest.mark.parametrize(
    ("kind", "attempt", "data", "name"),
    [
        ("snapshot", 2, {"state": "restored"}, "restored"),
        ("snapshot", 2, {"state": "committed"}, None),
        ("step", 2, {}, "first_step"),
        ("step", 1, {}, None),
        ("step", None, {}, None),
    ],
)
def test_marks_belong_to_the_new_attempt(
    kind: str, attempt: int | None, data: dict[str, Any], name: str | None
) -> None:
    signal = Signal(
        t=1.0, kind=kind, job="j1", data=data | ({"attempt": attempt} if attempt else {})
    )
    assert recovery_milestone(record(restarts={"j1": 1}), signal) == name
    assert recovery_milestone(record(restarts={"j2": 1}), signal) is None


def test_histograms_are_on_the_metrics_page() -> None:
    histograms = Histograms()
    for seconds in (0.02, 4.0, 5000.0):
        histograms.add("outrider_detection_seconds", ("total",), seconds)
    page = Metrics(list, histograms).render()[0].decode()
    assert 'outrider_detection_seconds_bucket{le="0.025",part="total"} 1.0' in page
    assert 'outrider_detection_seconds_bucket{le="+Inf",part="total"} 3.0' in page
    assert 'outrider_detection_seconds_sum{part="total"} 5004.02' in page
