"""What operators should know of a site before anything fails: typed values, and their sentences."""

from enum import StrEnum, auto
from typing import Final

import msgspec

from outrider.base.shell_commands import outrider_command


class WarningKind(StrEnum):
    """What a warning is about."""

    SHARED_VANTAGE = auto()
    ACCEPTED_VANTAGE = auto()
    NO_LEADER = auto()
    CANNOT_LEAD = auto()
    WITNESS_DOWN = auto()
    WRONG_SIGNATURE = auto()
    SHARED_CREDENTIAL = auto()
    LEDGER_UNWRITABLE = auto()
    LEDGER_UNSAFE = auto()
    SIGNALS_UNSAVED = auto()
    COMMANDS_UNSAVED = auto()
    HISTORY_UNSAVED = auto()
    JOURNAL_UNSAVED = auto()
    JOURNAL_RETENTION = auto()
    PROMETHEUS = auto()
    FLEET_FILE = auto()
    OVERLOAD = auto()
    SENSORS = auto()
    INTERNAL_ERRORS = auto()
    TARGET_DISABLED = auto()


_VANTAGE: Final = "witnesses {subject} share one vantage point ({detail}) and fail together; "
#: Of the other kinds, the detail is the whole sentence.
_SENTENCES: Final = {
    WarningKind.SHARED_VANTAGE: _VANTAGE + "set [witness] shared_vantage_ok = true to accept it",
    WarningKind.ACCEPTED_VANTAGE: _VANTAGE + "accepted by shared_vantage_ok",
    WarningKind.NO_LEADER: "no witness leads now: nothing is decided",
    WarningKind.CANNOT_LEAD: "this witness cannot lead: {detail}",
    WarningKind.WITNESS_DOWN: "witness {subject} is down",
    WarningKind.WRONG_SIGNATURE: (
        "heartbeats arrive with a wrong signature: a node's credential is revoked or of"
        " another key (its agent logs `witness failed`), it has another"
        " [security] heartbeat_key_file, or the sender is not a node"
    ),
    WarningKind.SHARED_CREDENTIAL: (
        "nodes share one credential, so one that is taken over can speak for all:"
        " outrider enroll gives each its own"
    ),
    WarningKind.LEDGER_UNWRITABLE: "the ledger takes no votes, nothing is decided: {detail}",
    WarningKind.SIGNALS_UNSAVED: "acknowledged signals are not kept on disk: {detail}",
    WarningKind.COMMANDS_UNSAVED: "pause and revocations are not kept on disk: {detail}",
    WarningKind.HISTORY_UNSAVED: "the history for reports is not written: {detail}",
    WarningKind.JOURNAL_UNSAVED: "journal: {detail}",
    WarningKind.INTERNAL_ERRORS: "{detail} internal errors; see the log",
    WarningKind.TARGET_DISABLED: "target {subject} answered 410 and is disabled: {enable}",
}


class SiteWarning(msgspec.Struct, frozen=True, omit_defaults=True):
    """One warning. `subject`: the witnesses or the target that it is about."""

    kind: WarningKind
    subject: str = ""
    detail: str = ""

    @property
    def text(self) -> str:
        """The sentence for people."""
        enable = outrider_command("outbox enable", self.subject)
        sentence = _SENTENCES.get(self.kind, "{detail}")
        return sentence.format(subject=self.subject, detail=self.detail, enable=enable)
