"""Describe a job's outage, in the same words for pages, the terminal and the console."""

from typing import Final

from outrider.base.plurals import counted
from outrider.base.shell_commands import outrider_command
from outrider.base.units import duration_text, utc_text
from outrider.incidents import PROGRAM_FAILED, UNSEEN, JobCondition, JobOutage, Lifecycle
from outrider.incidents.maintenance import split_key
from outrider.incidents.outage_record import OutageRecord
from outrider.model.job_keys import name_of
from outrider.model.refusals import ActionRefusal, RefusalKind

#: The advice for a job that its scheduler cannot start again.
SUBMIT_AGAIN: Final = "submit it again"
#: What a restart's reason and its job's advice end with, before the domain's name.
NO_DOMAIN_SPARE: Final = "; no spare is in its NVLink domain "


def restart_advice(job: str, incident: str, refusal: ActionRefusal | None = None) -> str:
    """Return the command that brings a job back. `job`: as a command must name it."""
    restart = f"`{outrider_command('restart', job)}`"
    match refusal:
        case ActionRefusal(kind=RefusalKind.OBSERVE):
            return (
                "restart it with its scheduler; Outrider restarts jobs in the modes advise and act"
            )
        case ActionRefusal(kind=RefusalKind.ADVISE):
            return f"`{outrider_command('approve', incident[:8])}`"
        case ActionRefusal(kind=RefusalKind.PAUSED):
            return f"`outrider resume`, and {restart} if no restart follows"
        case ActionRefusal(names=(first, *_)) if name_of(first) == name_of(job):
            end = outrider_command("maintenance --off --job", first)
            return f"`{end}`, and {restart} if no restart follows"
        case ActionRefusal(names=(first, *_)):
            node, fault = split_key(first)
            end = f"maintenance --off --fault {fault}" if fault else "maintenance --off"
            return f"`{outrider_command(end, node)}`, or {restart}"
        case _:
            return restart


def idle_gpus(count: int) -> str:
    """Return `1 GPU is idle` or `8 GPUs are idle`."""
    return "1 GPU is idle" if count == 1 else f"{count} GPUs are idle"


def headline(outage: JobOutage) -> str:
    """Return which job is down, how many GPUs are idle, and since when."""
    since = utc_text(outage.since)
    if outage.reason_code == PROGRAM_FAILED:
        is_only_program = outage.state in (
            Lifecycle.RUNNING,
            Lifecycle.FINISHING,
            Lifecycle.FINISHED,
        )
        what = "A program of job" if is_only_program else "Job"
        return f"{what} {outage.job} has failed at {since}."
    idle = f": {idle_gpus(outage.gpus)}" if outage.gpus else ""
    return f"Job {outage.job} is down{idle} since {since}."


def full_text(outage: JobOutage) -> str:
    """Return the headline, why nothing happens, and what helps."""
    advice = f" To bring it back: {outage.advice}." if outage.advice else ""
    state = f" {_state_text(outage.state, outage.until)}" if outage.state else ""
    job_id = f" Job id: {outage.launch}." if outage.launch else ""
    return f"{headline(outage)} {outage.why}.{advice}{state}{job_id}"


def cause_text(outage: OutageRecord) -> str:
    """Return `nic.down on gpu-017`."""
    return f"{outage.fault} on {outage.node}" if outage.node else outage.fault


def restarter_text(outage: OutageRecord) -> str:
    """Return who has restarted the job; empty: no one has."""
    names = {
        "outrider": "Outrider",
        "operator": "an operator",
        "other": "its launcher or scheduler",
    }
    return outage.operator or names.get(outage.restarted_by, "")


def record_text(outage: OutageRecord) -> str:
    """Return an outage that is over: its length and phases, cause, cost and restart."""
    phases = " + ".join(f"{name} {duration_text(length)}" for name, length in outage.phases.items())
    steps = "" if outage.steps_lost is None else f"{counted(outage.steps_lost, 'step')} and "
    restart = f" Restarted by {who}." if (who := restarter_text(outage)) else ""
    return (
        f"Job {outage.job} made no steps for {duration_text(outage.seconds)} from "
        f"{utc_text(outage.begin)} ({phases}). Cause: {cause_text(outage)}. "
        f"Lost: {steps}{outage.gpu_hours:,.2f} GPU-hours.{restart}"
    )


def condition_text(condition: JobCondition) -> str:
    """Return why a job that is not down does not simply train, and for how long that may last."""
    if condition.reason_code == UNSEEN:
        return f"{condition.why}."
    advice = f" To bring it back: {condition.advice}." if condition.advice else ""
    return f"{condition.why}.{advice} {_state_text(condition.state, condition.until)}"


def _state_text(state: str, until: float | None) -> str:
    return f"State: {state}{f', at most until {utc_text(until)}' if until else ''}."
