"""Summarize and format the speeds that a node check has measured. No I/O."""

import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

from outrider.cli.check_nodes.records import SpeedSummary, Test, WorkOutcome

_PREFIXES: Final = ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))


class PartSpeed(NamedTuple):
    """A part's best outcome, and the speeds of its peers and its ports, where they are known."""

    outcome: WorkOutcome
    peer_speed: float | None
    port_speed: float | None

    def as_text(self, test: Test) -> str:
        """Return a text such as `12.1 GB/s, peers 48.3 GB/s, ports 50.0 GB/s`."""
        speeds = {"": self.outcome.speed, "peers ": self.peer_speed, "ports ": self.port_speed}
        return ", ".join(name + speed_text(speed, test) for name, speed in speeds.items() if speed)


def speed_text(speed: float, test: Test) -> str:
    """Return a speed with its unit."""
    factor, prefix = next((row for row in _PREFIXES if speed >= row[0]), (1.0, ""))
    return f"{speed / factor:.1f} {prefix}{'FLOP/s' if test == 'gpu' else 'B/s'}"


def summarize(test: Test, title: str, parts: Sequence[PartSpeed]) -> SpeedSummary:
    """Return the summary of one or more like parts."""
    speeds = [part.outcome.speed for part in parts]
    of_ports = [part.port_speed for part in parts if part.port_speed]
    expected = of_ports or [part.peer_speed for part in parts if part.peer_speed]
    return SpeedSummary(
        test=test,
        title=title,
        lowest=min(speeds),
        median=statistics.median_high(speeds),
        expected=statistics.median_high(expected) if expected else None,
        expected_from="ports" if of_ports else "peers" if expected else None,
        transports=tuple(sorted({name for part in parts for name in part.outcome.transports})),
    )
