"""`outrider simulate --chaos --weeks`: a series of generated weeks, and its report."""

import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import click
import msgspec

from drills.chaos.invariants import Violation
from drills.chaos.series import PROGRESS_SECONDS
from drills.chaos.weeks.story import Story, make_story, shrink
from drills.chaos.weeks.week import WeekResult, play_week
from outrider.shell_commands import outrider_command


@dataclass(slots=True)
class WeekTotals:
    """The sums of a series. `failed`: seed -> what did not hold."""

    runs: int = 0
    seconds: float = 0.0
    restarts: int = 0
    commands: int = 0
    schedulers: Counter[str] = field(default_factory=Counter)
    events: Counter[str] = field(default_factory=Counter)
    failed: dict[int, list[Violation]] = field(default_factory=dict)

    def add(self, result: WeekResult) -> None:
        """Count a week."""
        self.runs += 1
        self.seconds += result.seconds
        self.restarts += result.restarts
        self.commands += result.commands
        self.schedulers[result.story.scheduler] += 1
        self.events.update(event.kind.value for event in result.story.events)
        if result.violations:
            self.failed[result.story.seed] = result.violations


def run_weeks(seeds: range, *, as_json: bool) -> int:
    """Play one week for each seed and print the report. Return 1 if an invariant did not hold."""
    totals = WeekTotals()
    shown_t = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="outrider-weeks-") as folder:
        for seed in seeds:
            result = play_week(make_story(seed), Path(folder))
            totals.add(result)
            if len(seeds) == 1:
                shown = shortest(result, Path(folder)) if result.violations else result
                click.echo("\n".join(shown.timeline), err=as_json)
            for found in result.violations[:1]:
                click.echo(f"seed {seed} violates '{found.invariant}': {found.text}", err=as_json)
            if time.monotonic() - shown_t >= PROGRESS_SECONDS and len(seeds) > 1:
                shown_t = time.monotonic()
                line = f"{totals.runs} of {len(seeds)} weeks, {len(totals.failed)} failed"
                click.echo(line, err=True)
    click.echo(msgspec.json.encode(totals).decode() if as_json else _report(totals))
    return int(bool(totals.failed))


def shortest(failed: WeekResult, folder: Path) -> WeekResult:
    """Return the week with as few events as still violate the same invariant."""
    invariant = failed.violations[0].invariant

    def still_fails(story: Story) -> bool:
        return any(found.invariant == invariant for found in play_week(story, folder).violations)

    return play_week(shrink(failed.story, still_fails), folder)


def _report(totals: WeekTotals) -> str:
    rows = [
        ("weeks", totals.runs),
        *((f"  on {name}", count) for name, count in totals.schedulers.most_common()),
        ("seconds played", round(totals.seconds)),
        ("events", totals.events.total()),
        *((f"  {kind}", count) for kind, count in totals.events.most_common()),
        ("restarts", totals.restarts),
        ("commands that pages asked for", totals.commands),
        ("weeks with a violation", len(totals.failed)),
    ]
    lines = [f"{name:<54}{count:>9,}" for name, count in rows]
    if totals.failed and totals.runs > 1:
        command = outrider_command("simulate --chaos --weeks", runs=1, seed=min(totals.failed))
        lines.append(f"its shortest story: {command}")
    return "\n".join(lines)
