"""Convert a heartbeat to the signal that traces record for it."""

from outrider.protocol.wire import Heartbeat
from outrider.signals import Signal


def as_signal(beat: Heartbeat, t: float) -> Signal:
    """Return the signal of a heartbeat that arrived at `t`, seconds."""
    data = {
        "seq": beat.seq,
        "start": beat.start,
        "boot": beat.boot,
        "sent_s": beat.sent_s,
        "lag_s": beat.lag_s,
    }
    return Signal(t=t, kind="heartbeat", node=beat.node, data=data)
