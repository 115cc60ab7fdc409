"""Combine the answers of all targets of one action into its result.

A scheduler's answer reports what happened to the job or node, and a webhook receiver's only that
the order arrived. So a scheduler decides the outcome. The errors of all targets are kept.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from detectors.ledger.protocol import RowState
from outrider.incidents import ActionResult, ResultDetail

#: A site may have several schedulers. With these, one reports that the subject is another's.
_NOT_FOUND: Final = frozenset({"no_such_job", "no_such_node"})


@dataclass(frozen=True, slots=True)
class TargetAnswer:
    """One target's row of the outbox. Only schedulers and launchers set `detail.result`."""

    target: str
    state: RowState
    error: str
    detail: ResultDetail


def combine_answers(decision_id: str, answers: Sequence[TargetAnswer]) -> ActionResult:
    """Return the result of an action whose targets have all answered, or whose deadline is over."""
    best = min(answers, key=_precedence)
    deciding = {best.state} if best.detail.result else {answer.state for answer in answers}
    errors = [
        f"{answer.target}: {answer.error}"
        if len(answers) > 1 or answer.state == "failed"
        else answer.error
        for answer in sorted(answers, key=_precedence)
        if answer.error
    ]
    return ActionResult(
        decision_id=decision_id,
        outcome="failed" if "dead" in deciding else "done" if deciding == {"done"} else "timed_out",
        detail=msgspec.structs.replace(best.detail, error="; ".join(errors) or None),
    )


def _precedence(answer: TargetAnswer) -> tuple[int, str]:
    """Return what sorts answers: the most informative one about the job or node comes first."""
    result = answer.detail.result
    tests = (
        result in ("done", "already"),
        result == "failed" and answer.detail.reason_code not in _NOT_FOUND,
        result not in (None, "failed"),
        result == "failed",
        answer.state == "dead",
        answer.state == "done",
        True,
    )
    return tests.index(True), answer.target
