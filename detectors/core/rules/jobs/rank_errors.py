"""The errors that ranks have printed or raised, kept until their exits are judged."""

from dataclasses import dataclass
from typing import Final

from detectors.core.state import JobState
from outrider.catalogue.message_book import Message, MessageBook
from outrider.incidents import Evidence, confirmation
from outrider.parsers.train_log import parse_line
from outrider.signals import RankErrorPayload, Signal, Subject

#: A step that is reported this soon after an error may have finished before it.
LATE_STEP_SECONDS: Final = 5.0
#: Errors kept of one job, and jobs with errors. The first ones are the causes.
ERRORS_MAX: Final = 256
JOBS_MAX: Final = 10_000


@dataclass(frozen=True, slots=True)
class RankError:
    """The entry of what a rank reported, and the report."""

    message: Message
    evidence: Evidence


class RankErrors:
    """The first telling error of each rank since its job last made a step."""

    def __init__(self, messages: MessageBook) -> None:
        self._messages = messages
        #: job -> rank, or the node if the line names no rank -> its error.
        self._errors: dict[str, dict[int | str | None, RankError]] = {}

    def add(self, state: JobState, signal: Signal, payload: RankErrorPayload, now: float) -> None:
        """Keep an error. The SDK sends only its text, an agent the name of its entry too."""
        text = signal.text or ""
        message = self._messages.named(payload.message) if payload.message else None
        if message is None and (record := parse_line(text, book=self._messages)) is not None:
            message = record.entry
        if message is None or message.role != "cause" or message.log != "job":
            return
        if message.before_steps and state.steps_seen:
            return
        if state.name not in self._errors and len(self._errors) >= JOBS_MAX:
            del self._errors[next(iter(self._errors))]
        errors = self._errors.setdefault(state.name, {})
        who = signal.node if signal.rank is None else signal.rank
        known = errors.get(who)
        is_new = known is None and len(errors) < ERRORS_MAX
        if is_new or (known is not None and message.vagueness < known.message.vagueness):
            subject = Subject(job=state.name, rank=signal.rank)
            errors[who] = RankError(message, confirmation(now, "rank_error", subject, text))

    def of(self, state: JobState, rank: int, *, or_of_peer: bool = False) -> RankError | None:
        """Return the error of a rank. `or_of_peer`: if it has none, the first of its job."""
        errors = self._errors.get(state.name, {})
        node = state.slots[rank][0] if 0 <= rank < state.size else None
        own = errors.get(rank) or errors.get(node)
        return own or (next(iter(errors.values()), None) if or_of_peer else None)

    def job_advanced(self, job: str, now: float) -> None:
        """Forget the errors that a job has survived."""
        if errors := self._errors.get(job):
            since = now - LATE_STEP_SECONDS
            self._errors[job] = {who: one for who, one in errors.items() if one.evidence.t > since}

    def forget(self, job: str) -> None:
        """Forget all errors of a job."""
        self._errors.pop(job, None)
