"""A stop that a scheduler reports for a whole job is not a fault.

Deliverers up to 0.4 report Kueue's pre-emptions this way.
"""

import pytest
from traces import actions, confirmed, header, run

#: After a stop: one rank exits with an error, one loses its peer, and no step is made.
FALLING = [
    {"t": 40.5, "kind": "process_exit", "job": "j1", "rank": 3, "value": 1},
    {"t": 40.6, "kind": "collective_error", "job": "j1", "rank": 1, "data": {"peer": "n2"}},
    {"t": 40.7, "kind": "process_exit", "job": "j1", "rank": 1, "value": -6},
    {
        "t": 41.0,
        "kind": "pause",
        "node": "n1",
        "value": None,
        "data": {"heartbeats": False, "steps": True},
    },
]


def test_the_same_errors_without_a_requested_stop_are_a_fault() -> None:
    assert confirmed(run(header(until=60), *FALLING))


@pytest.mark.parametrize("reason", ["preempted", "time_limit", "cancelled", "requeued"])
def test_rank_errors_after_a_requested_stop_are_not_faults(
    reason: str,
) -> None:
    stop = {
        "t": 40,
        "kind": "process_exit",
        "job": "j1",
        "value": 0,
        "source": "kueue",
        "data": {"attempt": 1, "reason": reason},
    }
    lines = run(header(until=600), stop, *FALLING)
    assert not actions(lines)
    assert not confirmed(lines)
