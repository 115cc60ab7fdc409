"""Word what the coordinator has found and decided, for the operator."""

from collections.abc import Sequence


def rank_exit(rank: int, node: str, code: int) -> str:
    """Describe a rank's exit. A `code` below 0 is minus the signal."""
    how = f"signal {-code}" if code < 0 else f"status {code}"
    return f"rank {rank} on {node} ended with {how}"


def cold_restart(failure: str) -> str:
    """Announce the restart that follows a failed fast start."""
    return (
        f"{failure} in a start from standbys or received caches; restarting all ranks cold, which "
        "does not count as a restart"
    )


def restarts_used_up(restarts: int, limit: int) -> str:
    """Explain why there is no further restart. The site's own limit may have allowed more."""
    if restarts > limit:
        return f"the job has had {restarts} restarts in a row, and --max-restarts is {limit}"
    return f"{limit} restarts (--max-restarts) are used up"


def replacement(old: str, new: str, *, is_broken: bool, is_suspect: bool) -> str:
    """Describe the move of a slot to a spare."""
    text = f"{new} takes the place of {old}"
    if is_broken:
        return f"{text}, which the site has found broken"
    return f"{text}, which was first to fail twice" if is_suspect else text


def failure_followed(left: Sequence[str], to: str) -> str:
    """Report that a failure has recurred after a move."""
    return (
        f"the failure has followed the ranks from {', '.join(left)} to {to}: the program is the "
        "likely cause"
    )


def failure_stayed(left: Sequence[str]) -> str:
    """Report that a failure has not recurred after a move."""
    return (
        f"the job has run without a failure since its ranks left {', '.join(left)}: have that node "
        "checked"
    )


def stuck_processes(nodes: Sequence[str]) -> str:
    """Report nodes whose killed ranks are no longer waited for."""
    return (
        f"processes on {', '.join(nodes)} do not end: spares take the place of these nodes, or the "
        "job waits for them"
    )


def dropped_work(place: str) -> str:
    """Say why a job that trains to its end has status 1."""
    return (
        "a restart has cut short work between two steps, such as an evaluation or an upload, and "
        f"does not repeat it, so the job ends with status 1. It was at {place}"
    )


def unfinished_work(place: str) -> str:
    """Warn of work that the job's end interrupts: the launcher of a requeue will not know of it."""
    return (
        "the job ends in work between two steps, such as an evaluation or an upload, which a start "
        f"from its checkpoint does not repeat. It was at {place}"
    )
