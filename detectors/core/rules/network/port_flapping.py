"""Decide when a network port that repeatedly goes down and up counts as flapping."""

from typing import Final

from detectors.core.rules.network.port_table import Port, PortTable

#: So many drops within `FLAP_WINDOW` seconds make a link that flaps. Public monitors use 3 in 12 h,
#: or every single one.
FLAPS: Final = 3
FLAP_WINDOW: Final = 3600.0
#: A single drop is shown this long. A counter that grows within this time of a `link` signal counts
#: the same drop.
SAME_FLAP_SECONDS: Final = 60.0


def flapped(table: PortTable, port: Port, now: float) -> None:
    """Judge a port that dropped its link once more: one drop is shown, several are a fault."""
    recent = [when for when in port.flaps if now - when <= FLAP_WINDOW]
    if len(recent) >= FLAPS:
        text = f"{port.name} went down {len(recent)} times within {now - recent[0]:.0f} s"
        table.suspect(port, "link.flapping", now, text, "flapping", lasts=FLAP_WINDOW)
    else:
        text = f"{port.name} went down and came back"
        table.suspect(port, "link.flapping", now, text, "blink", "watch", lasts=SAME_FLAP_SECONDS)
