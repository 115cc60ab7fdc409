"""Describe a job's outage, in the same words for pages, the terminal and the console."""

from datetime import UTC, datetime

from outrider.incidents import NEEDS_APPROVAL, OBSERVED, JobCondition, JobOutage
from outrider.shell_commands import outrider_command


def refusal_kind(refused: str) -> str:
    """Return the kind of a refusal in one word: `observe`, `advise`, `limit`, `paused`, .."""
    return refused.removeprefix("mode ").split()[0].rstrip(":")


def restart_advice(job: str, incident: str, refused: str = "") -> str:
    """Return the command that brings a job back whose restart was refused so."""
    restart = f"`{outrider_command('restart', job)}`"
    if refused.startswith(OBSERVED):
        return "restart it with its scheduler; Outrider restarts jobs in the modes advise and act"
    if refused.startswith(NEEDS_APPROVAL):
        return f"`{outrider_command('approve', incident[:8])}`"
    if refused.startswith("paused"):
        return f"`outrider resume`, and {restart} if no restart follows"
    if refused.startswith("maintenance of "):
        names = refused.removeprefix("maintenance of ")
        if f", {job}, " in f", {names}, ":
            end = outrider_command("maintenance --off --job", job)
            return f"`{end}`, and {restart} if no restart follows"
        return f"`{outrider_command('maintenance --off', names.split(', ')[0])}`, or {restart}"
    return restart


def idle_gpus(count: int) -> str:
    """Return `1 GPU is idle` or `8 GPUs are idle`."""
    return "1 GPU is idle" if count == 1 else f"{count} GPUs are idle"


def utc_text(wall: float) -> str:
    """Return seconds since 1970 as `2026-05-17 09:08:07 UTC`."""
    return f"{datetime.fromtimestamp(wall, tz=UTC):%Y-%m-%d %H:%M:%S} UTC"


def headline(outage: JobOutage) -> str:
    """Return which job is down, how many GPUs are idle, and since when."""
    since = utc_text(outage.since)
    return f"Job {outage.job} is down: {idle_gpus(outage.gpus)} since {since}."


def full_text(outage: JobOutage) -> str:
    """Return the headline, why nothing happens, and what helps."""
    advice = f" To bring it back: {outage.advice}." if outage.advice else ""
    state = f" {_state_text(outage.state, outage.until)}" if outage.state else ""
    return f"{headline(outage)} {outage.why}.{advice}{state}"


def condition_text(condition: JobCondition) -> str:
    """Return why a job that is not down does not simply train, and for how long that may last."""
    return f"{condition.why}. {_state_text(condition.state, condition.until)}"


def _state_text(state: str, until: float | None) -> str:
    return f"State: {state}{f', at most until {utc_text(until)}' if until else ''}."
