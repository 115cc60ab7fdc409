"""The result of `inspect`, from which all its outputs and its exit status are made."""

from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import CountedError, Finding, strongest_first
from detectors.inspect.input.kinds import program_report, reason_for_uncertainty
from detectors.inspect.kernel.program_xids import is_open_gpu_error
from outrider.base.errors import InputError
from outrider.base.json_types import JsonObject


class FilesVerdict(NamedTuple):
    """The findings of some files, or else why they cannot be called healthy."""

    findings: list[Finding]
    abstention: InputError | None


class RunOutcome(StrEnum):
    """What has become of a run. A log that only stops looks like that of a running job."""

    ENDED_WELL = "ended well"
    RUNNING = "running, as far as its log goes"
    FAILED = "failed"
    STOPPED = "stopped"
    UNKNOWN = "not known"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOutcome:
    """What one job's logs show. `batches` has one entry for each attempt."""

    name: str
    verdict: FilesVerdict
    #: Of its newest attempt, and the errors that have not ended that.
    outcome: RunOutcome
    survived: list[CountedError]
    batches: list[FileBatch]

    @property
    def failed_nodes(self) -> list[str]:
        """The nodes on which the incidents of its attempts began, as far as they are known."""
        incidents = (found for found in self.verdict.findings if found.needs_operator)
        nodes = (found.subject.node or found.failure.node for found in incidents)
        return list(dict.fromkeys(filter(None, nodes)))

    def to_json(self) -> JsonObject:
        """Return the public JSON object."""
        survived = [
            {"times": times, **(line.to_json() if line else {})} for line, times in self.survived
        ]
        return {"job": self.name, "outcome": self.outcome.name.lower(), "survived": survived}


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The result of `inspect` for its input.

    Attributes:
        batches: what was analyzed.
        abstentions: why some files can be called neither healthy nor faulty.
        file_count: the files that were analyzed.
        is_complete: every file was read and analyzed to its end.
    """

    findings: list[Finding]
    jobs: list[JobOutcome]
    kinds: list[str]
    batches: list[FileBatch]
    abstentions: list[InputError]
    file_count: int
    is_complete: bool
    is_kind_guessed: bool

    @property
    def abstention(self) -> InputError | None:
        """Why there is no answer; None: there is one."""
        has_incident = any(
            is_unhealthy(found) and not found.data.earlier for found in self.findings
        )
        return None if has_incident else next(iter(self.abstentions), None)

    @property
    def failures(self) -> list[str]:
        """The messages about files that could not be analyzed."""
        return [failure for batch in self.batches for failure in batch.failures]

    @property
    def exit_status(self) -> int:
        """0: everything was read and is healthy; 1: there is an incident; 2: it is not known."""
        if self.failures:
            return 2
        if any(map(is_unhealthy, self.findings)):
            return 1
        return 0 if self.is_complete and not self.abstentions else 2

    def shown(self, *, show_all: bool) -> list[Finding]:
        """Return the findings to print, the most important first."""
        return strongest_first(found for found in self.findings if show_all or found.severity)

    def caveats(self) -> list[str]:
        """Return why the answer may be wrong.

        Either nothing was found in a file that may be of another kind, or a finding rests on lines
        that any program could have written.
        """
        kinds_with_findings = {batch.kind for batch in self.batches if batch.findings}
        caveats = []
        for batch in self.batches:
            has_findings = batch.kind in kinds_with_findings
            if has_findings and batch.kind != "kmsg":
                continue
            for source in batch.sources:
                if source.is_cut_off and not has_findings:
                    continue  # it has a warning already
                if batch.kind == "kmsg" and not has_findings:
                    caveats.append(program_report(source))
                else:
                    caveats.append(
                        reason_for_uncertainty(source, batch.kind, guessed=self.is_kind_guessed)
                    )
        return list(dict.fromkeys(filter(None, caveats)))


def is_unhealthy(found: Finding) -> bool:
    """Return whether a finding keeps its input from being called healthy."""
    if found.response == "watch":
        return found.prevents_healthy_verdict or is_open_gpu_error(found)
    return found.needs_operator
