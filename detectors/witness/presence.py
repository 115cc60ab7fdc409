"""Which witnesses are up: each holds a lease in the ledger, and reads those of the others."""

from detectors.ledger.protocol import (
    Ledger,
)
from detectors.witness.engine_runner import EngineRunner
from outrider.signals import Signal, SignalData

#: How often a witness renews its presence and checks that of the others, seconds.
PRESENCE_SECONDS = 1.0
#: No more of the time between two checks counts against another witness, seconds. In the rest this
#: one was stalled, and so were those on the same machine.
PRESENCE_GAP_SECONDS = 2.0
#: After its own start a witness calls no other down for this long: they start together.
GRACE_SECONDS = 10.0
#: A witness that is down for less is being restarted or upgraded, seconds.
RESTART_SECONDS = 15.0


class Presence:
    """One witness's lease, and its view of the others.

    Attributes:
        is_up: by witness. One that may still be starting has no entry.
    """

    def __init__(
        self, name: str, names: tuple[str, ...], holder: str, ledger: Ledger, engine: EngineRunner
    ) -> None:
        self.name = name
        self.names = names
        self.is_up: dict[str, bool] = {}
        self._holder = holder
        self._ledger = ledger
        self._engine = engine
        self._checked_t: float | None = None
        #: Time since the first check, without this witness's own stalls.
        self._awake_seconds = 0.0
        #: By witness that is down: `_awake_seconds` when that was first seen.
        self._down_since: dict[str, float] = {}

    async def check(self, lag_seconds: float) -> None:
        """Renew the lease, and report to the engine which witnesses are up.

        The witness calls this every `PRESENCE_SECONDS`, with the delay of its last tick.

        Raises:
            LedgerError: the ledger does not answer.
        """
        clock = self._ledger.clock
        now = clock.monotonic()
        if self._checked_t is not None:
            self._awake_seconds += min(now - self._checked_t, PRESENCE_GAP_SECONDS)
        self._checked_t = now
        awake_seconds = self._awake_seconds
        await self._ledger.acquire(f"witness:{self.name}", self._holder)
        for name in self.names:
            is_up = name == self.name or await self._ledger.holder(f"witness:{name}") is not None
            if not is_up and name not in self.is_up and awake_seconds < GRACE_SECONDS:
                continue  # it may be starting, too
            self.is_up[name] = is_up
            if is_up:
                self._down_since.pop(name, None)
            elif awake_seconds - self._down_since.setdefault(name, awake_seconds) < RESTART_SECONDS:
                continue  # operators need not know of a restart
            data: SignalData = {"up": is_up}
            if name == self.name:
                data["lag_s"] = lag_seconds
            signal = Signal(t=clock.monotonic(), kind="witness", witness=name, data=data)
            self._engine.observe(signal)
