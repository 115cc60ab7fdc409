"""The result of a check, as text and as JSON. No I/O."""

import json
import sys
from collections.abc import Sequence
from typing import Final

from outrider.cli.check_resume.accepted import KIND_NAMES, patterns
from outrider.cli.check_resume.baseline import Baseline, ValuePair
from outrider.cli.check_resume.comparison import KillOutcome, ResumeVerdict
from outrider.cli.check_resume.kills import SECOND
from outrider.cli.check_resume.step_comparison import Difference, in_order
from outrider.protocol.resume_trace import LOSS, ValueKind

_JSON_FORMAT: Final = 1
_OTHERS_MAX: Final = 4
_UNSETTLED_MAX: Final = 20
_NOTES_MAX: Final = 2
_FAILURES: Final = {
    "snapshot": "nothing was saved to resume from",
    "exit status": "the script cannot continue from what the kill has left",
    "step number": "the saved state was not loaded: see --resume, or with the SDK run.restore()",
    "older checkpoint": "the script does not choose its newest checkpoint",
    "number of steps": "the position in the training is not restored",
}


def next_options(baseline: Baseline, outcomes: Sequence[KillOutcome], steps: int) -> list[str]:
    """Return the further options with which a check that cannot tell may get a verdict."""
    doubts = _not_compared(outcomes)
    options = [f"--accept={pattern}" for pattern in patterns(doubts)]
    if baseline.divergence and not doubts:
        options.append("--deterministic")
    if not doubts and (SECOND, "not reached") in ((o.kill.description, o.result) for o in outcomes):
        options.append(f"--steps={2 * steps}")
    return options


def as_text(
    baseline: Baseline, outcomes: Sequence[KillOutcome], verdict: ResumeVerdict, command: str = ""
) -> str:
    """Return the report: the first difference or the verdict, then one line for each kill.

    Args:
        command: the check to run next; empty: there is none.
    """
    shown: set[str] = set()
    ranks = len(baseline.run.traces)
    if first := _first_difference(outcomes):
        lines = _headline(first, ranks)
        shown.add(_subject(first))
    elif verdict.reason:
        lines = [f"CANNOT TELL: {verdict.reason}."]
    else:
        scope = "" if baseline.divergence is None else " within the noise"
        scope += ", but for what is accepted" if _accepted(outcomes) else ""
        lines = [f"EXACT{scope}: {', '.join(_compared(outcomes))}."]
    lines.append("")
    for outcome in outcomes:
        if outcome.result == "not reached":
            continue
        result = "no difference" if outcome.result == "within noise" else str(outcome.result)
        if (difference := outcome.difference) and _subject(difference) not in shown:
            shown.add(_subject(difference))
            result += f": {_detail(difference)}"
        step = "" if outcome.first_step is None else f", resumed at step {outcome.first_step}"
        killed = "" if outcome.killed_in is None else f" (step {outcome.killed_in})"
        lines.append(f"Killed {outcome.kill.description}{killed}{step}: {result}")
    if untested := [item.kill.description for item in outcomes if item.result == "not reached"]:
        lines.append(f"Not tested: a kill {', '.join(untested)}.")
    runs = f"Undisturbed runs of {len(baseline.run.steps())} steps"
    runs += f" on {ranks} ranks" if ranks > 1 else ""
    if divergence := _divergence(baseline):
        lines.append(
            f"{runs} differ from step {divergence.step} on, first in {_subject(divergence)}. So "
            "values were held against their spread, and the restored state against the killed job."
        )
    else:
        lines.append(f"{runs} are the same.")
    if checkpoint := _checkpoint(baseline):
        lines.append(f"Their last checkpoint: {_some(checkpoint)}.")
    if accepted := _accepted(outcomes):
        lines.append(f"Accepted: {_some(accepted)}.")
    if any(outcome.has_diverged for outcome in outcomes):
        lines.append("That changes the training, so computed state was compared only as restored.")
    doubts = _not_compared(outcomes)
    for why in dict.fromkeys(doubts.values()):
        names = patterns(name for name in doubts if doubts[name] == why)
        lines.append(f"Not settled (see --accept): {_some(names, _UNSETTLED_MAX)}: {why}.")
    if first:
        notes = dict.fromkeys(note for item in outcomes if item.difference for note in item.notes)
        lines += [f"The SDK logged: {note}" for note in list(notes)[:_NOTES_MAX]]
    elif names := [name for name in _without_effect(outcomes) if name not in doubts]:
        lines.append(f"Not restored, with no effect seen in these steps: {_some(patterns(names))}.")
    if command:
        condition = (
            "If the training does not depend on these values, run" if doubts else "Next, run"
        )
        lines += [f"{condition}:", f"    {command}"]
    return "\n".join(lines)


def as_json(
    baseline: Baseline, outcomes: Sequence[KillOutcome], verdict: ResumeVerdict, command: str = ""
) -> str:
    """Return the report as one JSON object."""
    kills = [
        {
            "place": outcome.kill.description,
            "after_step": outcome.kill.after_step,
            "killed_in_step": outcome.killed_in,
            "resumed_at_step": outcome.first_step,
            "result": outcome.result,
            "difference": _fields(outcome.difference),
            "notes": outcome.notes,
        }
        for outcome in outcomes
    ]
    return json.dumps(
        {
            **_verdict_fields(verdict),
            "difference": _fields(_first_difference(outcomes)),
            "compared": _compared(outcomes),
            "without_effect": _without_effect(outcomes),
            "not_compared": _not_compared(outcomes),
            "accepted": _accepted(outcomes),
            "checkpoint": _checkpoint(baseline),
            "steps": len(baseline.run.steps()),
            "ranks": len(baseline.run.traces),
            "deterministic": baseline.divergence is None,
            "difference_without_fault": _fields(_divergence(baseline)),
            "loss_noise": min(baseline.loss_noise, sys.float_info.max),
            "kills": kills,
            "next_command": command,
        }
    )


def refusal_as_json(reason: str) -> str:
    """Return the JSON object for a command that could not be tested."""
    return json.dumps(_verdict_fields(ResumeVerdict("cannot tell", reason)))


def _verdict_fields(verdict: ResumeVerdict) -> dict[str, object]:
    return {"format": _JSON_FORMAT, "passed": verdict.outcome == "exact", **verdict._asdict()}


def _headline(difference: Difference, ranks: int) -> list[str]:
    if difference.failure:
        return [f"DIFFERS: {difference.detail}", f"    {_FAILURES[difference.failure]}"]
    first, *others = _one_of_each(difference)
    others = [value for value in others if value.kind < ValueKind.GRADIENT]
    rank = f" on rank {difference.rank}" if ranks > 1 else ""
    return [
        f"DIFFERS: {first.name}, at step {difference.step}{rank}",
        f"    undisturbed: {first.expected}",
        f"    resumed:     {first.found}",
        *(f"  also {value.briefly()}" for value in others[:_OTHERS_MAX]),
    ]


def _one_of_each(difference: Difference) -> list[ValuePair]:
    """Return the first differing value of each kind in each object."""
    firsts: dict[tuple[str, ValueKind], ValuePair] = {}
    for value in difference.values:
        firsts.setdefault((value.owner, value.kind), value)
    return list(firsts.values())


def _subject(difference: Difference) -> str:
    return difference.failure or difference.values[0].name


def _detail(difference: Difference) -> str:
    return difference.detail or difference.values[0].with_values()


def _fields(difference: Difference | None) -> dict[str, object] | None:
    if difference is None:
        return None
    values = _one_of_each(difference)
    parts = [value.owner for value in values if value.kind == ValueKind.PART]
    if parts and any(value.kind == ValueKind.LOSS for value in values):
        parts.insert(0, LOSS)
    parts = parts or list(dict.fromkeys(value.owner for value in values))
    return {
        "step": difference.step,
        "rank": difference.rank,
        "parts": parts or [difference.failure],
        "detail": _detail(difference),
        "cause": _FAILURES.get(difference.failure) or f"{_subject(difference)} differs first",
        "values": [
            {"name": value.name, "expected": value.expected, "found": value.found}
            for value in values
        ],
    }


def _first_difference(outcomes: Sequence[KillOutcome]) -> Difference | None:
    return next((outcome.difference for outcome in outcomes if outcome.difference), None)


def _divergence(baseline: Baseline) -> Difference | None:
    pair = baseline.divergence
    return None if pair is None else Difference(pair.step, pair.rank, in_order(pair.values))


def _compared(outcomes: Sequence[KillOutcome]) -> list[str]:
    kinds = {kind for outcome in outcomes for kind in outcome.compared}
    return list(dict.fromkeys(KIND_NAMES[kind] for kind in sorted(kinds)))


def _without_effect(outcomes: Sequence[KillOutcome]) -> list[str]:
    return list(dict.fromkeys(lost.value.name for outcome in outcomes for lost in outcome.lost))


def _accepted(outcomes: Sequence[KillOutcome]) -> list[str]:
    return list(dict.fromkeys(name for outcome in outcomes for name in outcome.accepted))


def _not_compared(outcomes: Sequence[KillOutcome]) -> dict[str, str]:
    return {name: why for outcome in outcomes for name, why in outcome.not_compared.items()}


def _checkpoint(baseline: Baseline) -> list[str]:
    files = next(reversed(baseline.run.checkpoints().values()), [])
    return list(dict.fromkeys(file.path for file in files))


def _some(names: Sequence[str], count: int = _OTHERS_MAX) -> str:
    more = f" and {len(names) - count} more" if len(names) > count else ""
    return ", ".join(names[:count]) + more
