"""Remove secrets from signals, before they are stored or sent. No I/O; time is an argument."""

from typing import Final

import msgspec

from outrider.base.redaction import redact
from outrider.model.job_keys import addresses
from outrider.signals import Signal, own_key

#: Keys of a signal's data with free text. Rules and orders need the others unchanged.
TEXT_KEYS: Final = frozenset({"error", "reason", "detail"})
#: A job's last lines may be read this long after its end, seconds.
KEPT_SECONDS: Final = 600.0


class JobSecrets:
    """The values of the secret variables of this node's ranks, which are kept only in memory.

    They apply to their own job's text, so that no user can blank out that of another.
    """

    def __init__(self) -> None:
        #: (job's key, rank) -> the values, and when it was last seen, monotonic seconds.
        self._ranks: dict[tuple[str, int], tuple[tuple[str, ...], float]] = {}

    def add(self, job: str, rank: int, values: tuple[str, ...], now: float) -> None:
        """Remember the secrets of a rank."""
        if values:
            self._ranks[job, rank] = (values, now)

    def expire(self, now: float) -> None:
        """Forget the secrets of ranks that have not been seen for a while."""
        self._ranks = {
            key: entry for key, entry in self._ranks.items() if now - entry[1] < KEPT_SECONDS
        }

    def redacted(self, signal: Signal) -> Signal:
        """Return a signal without secrets in its free texts."""
        keys = [key for key in TEXT_KEYS if isinstance(signal.data.get(key), str)]
        if not keys and not signal.text:
            return signal
        about = own_key(signal)
        values = {
            value
            for (job, _), (secrets, _) in self._ranks.items()
            # The name of a log file need not have that of its job.
            if (addresses(about, job) if about else signal.source == "logs")
            for value in secrets
        }
        data = signal.data | {key: redact(signal.data[key], values) for key in keys}
        text = signal.text and redact(signal.text, values)
        return msgspec.structs.replace(signal, text=text, data=data)
