"""A replay's clock never goes back before the signal that it has processed."""

from detectors.core.witness.engine import Engine
from detectors.replay.runner import Replay
from outrider.config.policy import Policy
from outrider.model.fleet import Fleet, Node
from outrider.signals import Signal


def test_a_deadline_that_is_due_at_once_does_not_replay_the_hosts_uptime(monkeypatch):
    times = []
    advance = Engine.advance

    def record(engine, now):
        times.append(now)
        return advance(engine, now)

    monkeypatch.setattr(Engine, "advance", record)
    replay = Replay(Fleet(nodes=(Node(node="n1", gpus=2),), witnesses=("w1",)), Policy())
    data = {"attempt": 1, "slots": [["n1", 0], ["n1", 1]]}
    replay.feed(Signal(t=1000.0, kind="job", node="n1", job="j1", value=1, data=data))
    replay.finish(after_seconds=5.0)
    assert times == sorted(times) and times[0] == 1000.0 and times[-1] > 1000.0
