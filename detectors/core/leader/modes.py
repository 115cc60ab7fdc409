"""Find the mode that applies to a fault, its jobs and its nodes."""

from collections.abc import Sequence
from typing import Final, Protocol

from outrider.config.policy import Mode, Policy, matches_node
from outrider.signals import JobOwner

#: Modes, most careful first.
MODES: Final[tuple[Mode, ...]] = ("observe", "advise", "act")


class OwnedJob(Protocol):
    """What a job's mode and its maintenance depend on."""

    @property
    def name(self) -> str: ...

    @property
    def key(self) -> str: ...

    @property
    def user(self) -> int | None: ...

    @property
    def owner(self) -> JobOwner: ...


def mode_of(
    policy: Policy,
    fault: str,
    jobs: Sequence[OwnedJob] = (),
    nodes: Sequence[str] = (),
    hit_jobs: Sequence[OwnedJob] = (),
) -> Mode:
    """Return the most careful mode that applies; see `OrderRequest` for the arguments.

    A selected job's mode and a fault's own mode replace the site's. Those of `[policy.jobs]` and
    `[policy.groups]` can only make it more careful.
    """
    site: Mode = policy.mode or "observe"
    modes = [
        policy.selected_mode(job.name, job.user, job.owner) or site for job in jobs or hit_jobs
    ]
    if not jobs:
        modes = [max([site, *modes], key=MODES.index)]
    if (rule := policy.faults.get(fault)) is not None and rule.mode is not None:
        selected = (policy.selected_mode(job.name, job.user, job.owner) for job in jobs)
        modes = [rule.mode, *(mode for mode in selected if mode)]
    scopes = [policy.jobs[job.name] for job in jobs if job.name in policy.jobs]
    scopes += [
        group
        for group in policy.groups.values()
        if any(matches_node(pattern, node) for node in nodes for pattern in group.nodes)
    ]
    return min([*modes, *(scope.mode for scope in scopes if scope.mode)], key=MODES.index)
