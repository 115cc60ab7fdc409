"""Tell a bad node from a bad program by moving the ranks that fail first.

Many bad nodes show no Xid and no counter. So a job records on which node each of its attempts
failed first. A node that is first twice becomes a suspect, and its ranks move to a spare. If the
job then trains for longer than it did between those failures, the node was the cause. If the
same ranks fail on the spare in the same way, the program is.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

#: Failures of one node that make it a suspect.
SUSPECT_FAILURES: Final = 2
#: The default period within which they must occur, seconds.
WINDOW_SECONDS: Final = 6 * 3600.0
#: Ranks that cannot even start are moved this often before the program is blamed: two spares may
#: be broken in the same way.
MOVES_MAX: Final = 2
#: The job must train on the spare for at least this long to clear the program, seconds.
PROOF_SECONDS_MIN: Final = 60.0


class NodeFailure(msgspec.Struct, frozen=True):
    """A node that was first to fail at the time `t`, after its attempt had run `ran_seconds`.

    `symptom` distinguishes kinds of failures, such as exit statuses.
    """

    node: str
    t: float
    ran_seconds: float
    symptom: str = ""


class Relocation(msgspec.Struct, frozen=True, kw_only=True):
    """Ranks that have left suspect nodes.

    Attributes:
        left: the suspects, in the order in which the ranks left them.
        to: where they run now.
        proof_seconds: time of training that shows that the failure has stayed behind.
        symptoms: of the failures there; only one of these can follow the ranks.
    """

    left: tuple[str, ...]
    to: str
    proof_seconds: float
    symptoms: tuple[str, ...] = ("",)


class FailureRecord(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The nodes of one job that failed first. Times are seconds on the owner's clock.

    Attributes:
        window_seconds: how long a failure counts; 0: none does.
        attempt: the newest one that was counted.
        relocation: the move whose result is still open.
        cleared: a node and the symptom with which the program fails there -> since when that is
            known. A node alone stands for all symptoms.
    """

    window_seconds: float = WINDOW_SECONDS
    failures: list[NodeFailure] = []
    attempt: int = 0
    relocation: Relocation | None = None
    cleared: dict[str, float] = {}

    def add(
        self, failure: NodeFailure, attempt: int | None, *, trained: bool, would_recur: bool = False
    ) -> Relocation | None:
        """Record the first failure of an attempt; later ones of the same attempt do not count.

        Args:
            attempt: None for slowness, which ends no attempt.
            would_recur: another attempt on this node would fail alike, so none is needed.

        Returns:
            The move that the failure has followed, if that shows the program to be the cause.
        """
        if attempt == self.attempt:
            return None
        self.attempt = attempt or self.attempt
        since = failure.t - self.window_seconds
        self.failures = [known for known in self.failures if known.t > since]
        self.cleared = {kind: t for kind, t in self.cleared.items() if t > since}
        moved = self.relocation
        kind = f"{failure.node} {failure.symptom}"
        has_followed = moved and moved.to == failure.node and failure.symptom in moved.symptoms
        if moved and has_followed and (trained or len(moved.left) >= MOVES_MAX):
            self.relocation = None
            self.cleared[kind] = failure.t
            self.forget(failure.node, *moved.left)
            return moved
        if self.cleared.keys().isdisjoint((failure.node, kind)):
            self.failures += [failure] * (SUSPECT_FAILURES if would_recur else 1)
        return None

    def suspects(self, now: float) -> set[str]:
        """Return the nodes that were first to fail too often within the period."""
        recent = [known.node for known in self.failures if now - known.t < self.window_seconds]
        return {node for node in recent if recent.count(node) >= SUSPECT_FAILURES}

    def note_start(self, moves: Mapping[str, str], now: float) -> bool:
        """Note the moves with which an attempt starts. Return whether ranks have left a suspect."""
        suspects = self.suspects(now)
        for node, spare in moves.items():
            earlier = self.relocation if self.relocation and self.relocation.to == node else None
            left_before = earlier.left if earlier else ()
            if node in suspects:
                there = [known for known in self.failures if known.node == node]
                longest = max(known.ran_seconds for known in there)
                self.relocation = Relocation(
                    left=(*(name for name in left_before if name != spare), node),
                    to=spare,
                    proof_seconds=max(PROOF_SECONDS_MIN, 2 * longest),
                    symptoms=tuple(sorted({known.symptom for known in there})),
                )
                return True
            if earlier is not None:  # the spare was lost for another reason
                # A failure on a suspect that the ranks return to has not followed them.
                left = tuple(name for name in left_before if name != spare)
                moved = msgspec.structs.replace(earlier, left=left, to=spare)
                self.relocation = moved if left else None
        return False

    def stayed_behind(self, trained_seconds: float) -> Relocation | None:
        """Return the move that has cured the job, once, if the present attempt shows that."""
        moved = self.relocation
        if moved is None or trained_seconds < moved.proof_seconds:
            return None
        self.relocation = None
        return moved

    def forget(self, *nodes: str) -> None:
        """Drop the failures of nodes that were repaired, or are not the cause."""
        self.failures = [known for known in self.failures if known.node not in nodes]
        if (moved := self.relocation) is not None:
            left = tuple(node for node in moved.left if node not in nodes)
            self.relocation = msgspec.structs.replace(moved, left=left) if left else None
