"""The repeated state of a large fleet's healthy links does not displace the nodes' events."""

from detectors.witness.status.recent_state import CHARTED_NODES_MAX, RecentState
from outrider.base.system.clock import SystemClock
from outrider.model.fleet import Fleet, Node
from outrider.signals import Signal


def test_only_trouble_and_its_end_are_events():
    nodes = tuple(Node(node=f"n{number}") for number in range(CHARTED_NODES_MAX + 1))
    recent = RecentState(Fleet(nodes=nodes), SystemClock())
    up = {"state": "up", "rate_gbps": 400.0, "rate_max_gbps": 400.0}
    for t, data in enumerate((up, up, {"state": "down"}, up, up, up | {"rate_gbps": 100.0}, up)):
        recent.on_signal(Signal(t=t, kind="link", node="n1", nic="a", source="ports", data=data))
    assert [signal.t for _, signal in recent.events("n1")] == [6, 5, 3, 2]
