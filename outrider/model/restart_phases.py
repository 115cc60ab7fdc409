"""Where the time of a restart went: one record for the log, the incident and the metric."""

from typing import Annotated

import msgspec

_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]


class RestartPhases(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds from a fault to the end of the next attempt's first step, in phases without overlap.

    Attributes:
        detection: until the survivors began to save, or were told to end.
        saving: until they had ended.
        start: until the new processes ran. It includes the wait for a node.
        imports: of installed modules, in whichever later phase they occurred.
        setup: the script's own code, until its optimizer was created and its state restored.
        restore: of the SDK's snapshot.
        first_step: until the optimizer had run. It includes compilation.
    """

    detection: _Seconds
    saving: _Seconds
    start: _Seconds
    imports: _Seconds
    setup: _Seconds
    restore: _Seconds
    first_step: _Seconds

    def by_phase(self) -> dict[str, float]:
        """Return the seconds of each phase, and their `total`."""
        seconds: dict[str, float] = msgspec.structs.asdict(self)
        return seconds | {"total": round(sum(seconds.values()), 3)}

    def __str__(self) -> str:
        seconds = self.by_phase()
        total = seconds.pop("total")
        terms = (f"{name.replace('_', ' ')} {value:.2f}" for name, value in seconds.items())
        return f"{total:.2f} s = {' + '.join(terms)}"
