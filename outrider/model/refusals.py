"""Why an action is not carried out: a typed value, its sentence, and the parser of stored ones."""

from enum import StrEnum
from typing import Final

import msgspec


class RefusalKind(StrEnum):
    """What holds an action back. `approval`: none came in time. `policy`: it was not recorded."""

    OBSERVE = "observe"
    ADVISE = "advise"
    APPROVAL = "approval"
    PAUSED = "paused"
    MAINTENANCE = "maintenance"
    BRAKE = "brake"
    LIMIT = "limit"
    CRASH_LOOP = "crash_loop"
    POLICY = "policy"


#: How the sentence of each kind begins. Ledgers and journals hold these words.
_HEADS: Final = {kind: kind.value for kind in RefusalKind} | {
    RefusalKind.OBSERVE: "mode observe",
    RefusalKind.ADVISE: "mode advise",
}


class ActionRefusal(msgspec.Struct, frozen=True, omit_defaults=True):
    """One refusal. `names`: the nodes and jobs that are under maintenance."""

    kind: RefusalKind
    detail: str = ""
    names: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The sentence for people."""
        head = _HEADS[self.kind]
        if self.names:
            return f"{head} of {', '.join(self.names)}"
        return f"{head}: {self.detail}" if self.detail else head

    @property
    def label(self) -> str:
        """The value of the metrics' label `reason`."""
        return _HEADS[self.kind].replace(" ", "_")


OBSERVED: Final = ActionRefusal(RefusalKind.OBSERVE, "recorded only")
NEEDS_APPROVAL: Final = ActionRefusal(RefusalKind.ADVISE, "needs an operator's approval")
NOT_APPROVED: Final = ActionRefusal(RefusalKind.APPROVAL, "no answer in time")
PAUSED: Final = ActionRefusal(RefusalKind.PAUSED, "an operator stopped all actions")


def parse_refusal(text: str) -> ActionRefusal:
    """Return the refusal whose sentence a ledger or a journal has stored."""
    if (names := text.removeprefix("maintenance of ")) != text:
        return ActionRefusal(RefusalKind.MAINTENANCE, names=tuple(names.split(", ")))
    head, _, detail = text.partition(": ")
    kind = next((kind for kind, known in _HEADS.items() if known == head), None)
    return ActionRefusal(kind, detail) if kind else ActionRefusal(RefusalKind.POLICY, text)
