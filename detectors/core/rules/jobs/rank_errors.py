"""Store the errors that ranks have logged or raised until their exits are classified."""

from dataclasses import dataclass
from typing import Final

from detectors.core.cluster.job_state import JobState
from outrider.catalogue.message_book import KnownMessage, MessageBook
from outrider.incidents import Evidence, confirmation
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.trailing_errors import entry_of_trailing_error
from outrider.signals import RankErrorPayload, Signal, Subject

#: A step that is reported this soon after an error may have finished before it.
LATE_STEP_SECONDS: Final = 5.0
#: Errors kept of one job, and jobs with errors. The first ones are the causes.
ERRORS_MAX: Final = 256
JOBS_MAX: Final = 10_000
#: Exit codes that trailing errors explain: the program's own, and SIGABRT. Other signals are more
#: specific.
_OWN_EXITS: Final = frozenset({*range(1, 129), *range(160, 256), -6, 134})


@dataclass(frozen=True, slots=True)
class RankError:
    """The entry of what a rank reported, and the report."""

    message: KnownMessage
    evidence: Evidence


#: Rank, or the node if the line names no rank -> its error.
_ErrorsOfJob = dict[int | str | None, RankError]


def _error_of_rank(errors: _ErrorsOfJob, rank: int, node: str | None) -> RankError | None:
    """Return a rank's error; that of the last rank that was kept if there was no room for it."""
    own = errors.get(rank) or errors.get(node)
    return own or (next(reversed(errors.values())) if len(errors) >= ERRORS_MAX else None)


def _order(message: KnownMessage) -> tuple[bool, int]:
    """Return what sorts the more telling of a rank's errors first."""
    return not message.is_never_a_consequence, message.vagueness


def _replaces(message: KnownMessage, known: KnownMessage, signal: Signal) -> bool:
    """Return whether a later error counts in place of the one that is kept."""
    # A line without a rank may be a peer's, whose kernels fail when the first rank's memory goes.
    is_own = signal.rank is not None or message.fault.startswith("storage.")
    if is_own and message.outweighs(known, signal.text or ""):
        return True
    return _order(message) < _order(known)


class RankErrors:
    """Each rank's first informative error since its job's last step, and its trailing error."""

    def __init__(self, messages: MessageBook) -> None:
        self._messages = messages
        self._errors: dict[str, _ErrorsOfJob] = {}
        self._trailing_errors: dict[str, _ErrorsOfJob] = {}
        #: Job -> rank -> the exception that ended it, also if the catalogue has no entry for it.
        self._exceptions: dict[str, dict[int, Evidence]] = {}

    def add_exception(self, state: JobState, rank: int, text: str, now: float) -> None:
        """Keep the exception with which a rank has ended, as its launcher reports it."""
        known = self._exceptions.setdefault(state.key, {})
        if len(known) < ERRORS_MAX:
            known[rank] = confirmation(now, "rank_error", Subject(job=state.key, rank=rank), text)
        if len(self._exceptions) > JOBS_MAX:
            del self._exceptions[next(iter(self._exceptions))]
        report = Signal(t=now, kind="rank_error", job=state.key, rank=rank, text=text)
        self.add(state, report, RankErrorPayload(), now)

    def exception_of(self, state: JobState, rank: int) -> Evidence | None:
        """Return the exception that has ended a rank."""
        return self._exceptions.get(state.key, {}).get(rank)

    def add(self, state: JobState, signal: Signal, payload: RankErrorPayload, now: float) -> None:
        """Keep an error. The SDK sends only its text, an agent the name of its entry too."""
        text = signal.text or ""
        message, is_trailing_error = self._entry(text, payload)
        if message is None or message.role != "cause" or message.log != "job":
            return
        jobs = self._trailing_errors if is_trailing_error else self._errors
        if state.key not in jobs and len(jobs) >= JOBS_MAX:
            del jobs[next(iter(jobs))]
        errors = jobs.setdefault(state.key, {})
        who = signal.node if signal.rank is None else signal.rank
        known = errors.get(who)
        if payload.withdrawn:
            # What follows an exit is the launcher's report, not a sign that the rank continued.
            has_ended = bool(state.exits) if signal.rank is None else signal.rank in state.exits
            if known is not None and known.message.name == message.name and not has_ended:
                del errors[who]
            return
        if message.before_steps and state.steps_seen:
            return
        is_new = known is None and len(errors) < ERRORS_MAX
        if is_new or (known is not None and _replaces(message, known.message, signal)):
            subject = Subject(job=state.key, rank=signal.rank)
            errors[who] = RankError(message, confirmation(now, "rank_error", subject, text))

    def _entry(self, text: str, payload: RankErrorPayload) -> tuple[KnownMessage | None, bool]:
        """Return the entry of a report, and whether it counts only as a rank's trailing error."""
        if payload.last_words:
            return self._messages.named(payload.last_words), True
        if payload.message and (message := self._messages.named(payload.message)):
            return message, False
        if (record := parse_line(text, book=self._messages)) is not None:
            return record.entry, False
        return entry_of_trailing_error(text, self._messages), True

    def of(
        self, state: JobState, rank: int, code: int, *, or_of_peer: bool = False
    ) -> RankError | None:
        """Return what explains a rank's exit with a code: an error, or else its trailing error.

        Args:
            or_of_peer: if the rank has no error, the first of its job counts.
        """
        errors = self._errors.get(state.key, {})
        node = state.slots[rank][0] if 0 <= rank < state.size else None
        own = _error_of_rank(errors, rank, node)
        error = own or (next(iter(errors.values()), None) if or_of_peer else None)
        if error is not None or code not in _OWN_EXITS:
            return error
        return _error_of_rank(self._trailing_errors.get(state.key, {}), rank, node)

    def job_advanced(self, job: str, now: float) -> None:
        """Forget the errors that a job has survived."""
        for jobs in (self._errors, self._trailing_errors):
            if errors := jobs.get(job):
                since = now - LATE_STEP_SECONDS
                jobs[job] = {
                    who: error for who, error in errors.items() if error.evidence.t > since
                }

    def forget(self, job: str) -> None:
        """Forget all errors of a job."""
        self._errors.pop(job, None)
        self._trailing_errors.pop(job, None)
        self._exceptions.pop(job, None)
