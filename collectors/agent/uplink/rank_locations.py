"""Deduplicate the reports of a node's rank placement, which its ranks and launcher repeat.

The ranks of a node attach one after the other, and each adds itself to the node's report. After a
restart, most nodes have the ranks and GPUs that they had before. No I/O; the time is that of the
signals.
"""

from typing import Final

from msgspec.structs import replace

from outrider.signals import Signal, own_key

#: Kind -> the key of its `data` with a pair for each rank.
PAIRS: Final = {"job": "members", "rank_gpus": "uuids"}
#: The reports of a job up to this size are sent at once.
SMALL_JOB_RANKS: Final = 64
#: Those of a larger one wait so long for the node's other ranks, seconds.
ATTACH_SECONDS: Final = 1.0
#: Witnesses are assumed to keep a report for this long, seconds; those of ranks repeat as often.
KNOWN_SECONDS: Final = 300.0


class RankLocations:
    """Decides which `job` and `rank_gpus` signals are sent."""

    def __init__(self) -> None:
        #: Kind -> the report that waits.
        self._held: dict[str, Signal] = {}
        #: Kind -> the content of its last report, and its time.
        self._sent: dict[str, tuple[object, float]] = {}

    @staticmethod
    def may_wait(signal: Signal) -> bool:
        """Return whether a signal lists the ranks of a large job that have attached here."""
        is_report = signal.kind == "job" and signal.source == "agent"
        return is_report and signal.data["world"] > SMALL_JOB_RANKS

    def hold(self, report: Signal) -> None:
        """Let a report wait, after `release` has returned those before it."""
        self._held["job"] = report

    def extend(self, signal: Signal) -> bool:
        """Take a signal that only adds ranks or their GPUs to what waits. Return whether it did."""
        report = self._held.get("job")
        if report is None or signal.kind not in PAIRS:
            return False
        before, key = self._held.get(signal.kind, signal), PAIRS[signal.kind]
        if (
            (signal.job, signal.source) != (report.job, report.source)
            or before.data | {key: None} != signal.data | {key: None}
            or not _ranks(before) <= _ranks(signal)
        ):
            return False
        self._held[signal.kind] = replace(signal, t=before.t)
        return True

    @property
    def due_t(self) -> float | None:
        """When the reports that wait must be sent; None: there are none."""
        return self._held["job"].t + ATTACH_SECONDS if self._held else None

    def release(self) -> list[Signal]:
        """Return what is sent of the reports that wait."""
        held, self._held = self._held, {}
        return [signal for signal in held.values() if self.is_needed(signal)]

    def is_needed(self, signal: Signal) -> bool:
        """Return whether to send a signal of any kind. If so, it counts as sent.

        A launcher that lists only its own ranks agrees to the description of its deputies, which
        holds for all attempts of a submission. What the ranks report may begin an attempt.
        """
        if signal.kind not in PAIRS:
            return True
        data = signal.data
        if signal.kind == "job":
            content: object = (own_key(signal), data.get("world"), _ranks(signal))
            may_repeat = signal.source == "launcher" and bool(data.get("members"))
        else:
            content = (own_key(signal), data.get("uuids"))
            may_repeat = True
        known, sent_t = self._sent.get(signal.kind, (None, 0.0))
        if may_repeat and content == known and signal.t - sent_t < KNOWN_SECONDS:
            return False
        self._sent[signal.kind] = (content, signal.t)
        return True

    def send_again(self) -> None:
        """Send the next reports in any case: a witness may have lost its state."""
        self._sent.clear()


def _ranks(signal: Signal) -> set[int]:
    return {pair[0] for pair in signal.data.get(PAIRS[signal.kind]) or ()}
