"""Section `[policy]`: which actions are allowed, and their limits.

The defaults are safe: no job or node is touched until the mode is `act`.
"""

import math
from collections.abc import Collection
from fnmatch import fnmatchcase
from typing import Literal, Self

import msgspec

from outrider.base.errors import InputError
from outrider.catalogue.faults import FAULTS, ResponseName
from outrider.config.detection import DetectionSection, ReadingLimits, check_positive
from outrider.signals import JobOwner

Mode = Literal["observe", "advise", "act"]


class FaultRule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Overrides for one fault class, such as `[policy.faults."gpu.ecc_contained"]`."""

    #: Response in place of the catalogue's. `outrider explain FAULT` shows the catalogue's.
    #: `page` is an older name of `notify`.
    response: ResponseName | None = None
    #: Mode for this fault class in place of `[policy] mode`.
    mode: Mode | None = None


class ScopeRule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Overrides for one job, or for a group of nodes with a name of your choice.

    ```toml
    [policy.jobs.llm]
    hang_seconds = 120.0

    [policy.groups.lab]
    nodes = ["lab-*"]
    mode = "observe"
    ```
    """

    #: Mode of the job or group. The most restrictive of all modes that apply is used. Required for
    #: groups.
    mode: Mode | None = None
    #: Groups only, required: names of nodes, or prefixes that end in `*`.
    nodes: tuple[str, ...] = ()
    #: Jobs only: seconds without a finished step after which the job is restarted, whatever the
    #: cause of the stall: a rank, its data loader or a hung node. It replaces `train_seconds`,
    #: `data_seconds`, `hung_after_seconds` and the job's own limits for these phases. Operators are
    #: notified earlier, after `hang_steps` usual steps. A node that sends no heartbeats is also
    #: replaced after this time, if the time is shorter than `hard_limit_seconds` and every job on
    #: the node has reached its own `hang_seconds`. Rate limits and circuit breakers can still block
    #: the restart. The first five steps of an attempt have at least
    #: `compile_seconds`. More than 0.
    hang_seconds: float | None = None
    #: Jobs only: `hung_after_seconds` of this job.
    hung_after_seconds: float | None = None
    #: Jobs only: `verdict_by_replay` of this job.
    verdict_by_replay: bool | None = None


class JobSelector(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Jobs that get another mode than the site's, and are restarted after their own errors too.

    A job is selected if it matches every list that is given. An entry may have the wildcards `*`
    and `?`. The first selector that matches counts. Set it in the agents' configuration too.

    ```toml
    [[policy.selected_jobs]]
    mode = "act"
    accounts = ["pretraining"]
    ```
    """

    #: Mode of these jobs, and of the nodes that they hold, in place of the site's.
    mode: Mode
    #: Names of jobs: Outrider's, or those that `squeue` shows.
    names: tuple[str, ...] = ()
    #: Names or numbers of users.
    users: tuple[str | int, ...] = ()
    #: Slurm accounts.
    accounts: tuple[str, ...] = ()
    #: Slurm partitions.
    partitions: tuple[str, ...] = ()
    #: Kubernetes namespaces.
    namespaces: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not (self.names or self.users or self.accounts or self.partitions or self.namespaces):
            raise ValueError("needs one of names, users, accounts, partitions and namespaces")

    def matches(self, name: str, uid: int | None, owner: JobOwner) -> bool:
        """Return whether a job is selected. What is unknown of it matches nothing."""
        conditions = (
            (self.names, [name, owner.job_name]),
            (self.users, [owner.user, "" if uid is None else str(uid)]),
            (self.accounts, [owner.account]),
            (self.partitions, [owner.partition]),
            (self.namespaces, [owner.namespace]),
        )
        return all(
            any(
                fnmatchcase(value, str(pattern))
                for pattern in patterns
                for value in values
                if value
            )
            for patterns, values in conditions
            if patterns
        )


def matches_node(pattern: str, node: str) -> bool:
    """Return whether a group's pattern is a node's name, or a prefix of it that ends in `*`."""
    return node.startswith(pattern[:-1]) if pattern.endswith("*") else node == pattern


class PolicySection(DetectionSection, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits on automatic actions.

    All numbers are 0 or more. `safety.md` describes the limits and their order. The keys of
    `[detection]` are also accepted here.

    ```toml
    [policy]
    mode = "act"
    job_restarts_max = 3

    [policy.faults."gpu.thermal"]
    mode = "observe"
    ```
    """

    #: What Outrider does on a confirmed fault; see `[site] mode`, which applies if this is not set.
    mode: Mode | None = None
    #: See `[site] notify`, which applies if this is not set.
    notify: bool | None = None

    # --- Actions ---
    #: Seconds to wait for a snapshot of the surviving ranks, counted from the order or from their
    #: last report that they are still writing it. Then the job restarts from the last complete
    #: snapshot. Ranks report once a second, so less than 3 may abort a slow snapshot.
    snapshot_deadline_seconds: float = 5.0
    #: Longest wait for a snapshot that makes progress, in seconds from the order. 0: no longer than
    #: `snapshot_deadline_seconds`.
    snapshot_wait_seconds_max: float = 600.0
    #: Seconds after which a quarantine, drain, restart or notification counts as failed. Time spent
    #: waiting for a snapshot that is making progress does not count.
    action_deadline_seconds: float = 60.0
    #: Maximum number of restarts of a job within `job_window_seconds`. Further ones are refused and
    #: operators are notified. 0: no limit.
    job_restarts_max: int = 5
    #: Period for `job_restarts_max`, in seconds.
    job_window_seconds: float = 3600.0
    #: Maximum number of incidents per hour for which Outrider takes nodes out of service, in the
    #: whole cluster. A restart that takes none out does not count. 0: no limit.
    cluster_actions_per_hour: int = 30
    #: The same for the nodes of one rack. 0: no limit.
    rack_actions_per_hour: int = 6
    #: The same for the nodes connected to one switch. 0: no limit.
    switch_actions_per_hour: int = 12
    #: Whether to refuse to drain a node that still works while no spare is free.
    drain_needs_spare: bool = False
    #: Whether a node becomes a spare when it is released, in place of the spare that took its slot.
    refill_spares: bool = False
    #: A node that was drained or quarantined this many times within `lemon_days` is no longer used
    #: as a spare, even after a release. 0: no limit.
    lemon_count: int = 3
    #: Period for `lemon_count`, in days.
    lemon_days: float = 30.0
    #: In mode `advise`, seconds to wait for an approval. Then `approval_default` applies. 0: no
    #: time-out.
    approval_seconds: float = 1800.0
    #: What happens without an approval in time: `refuse` takes no action, and a later approval has
    #: no effect; `act` carries the actions out.
    approval_default: Literal["refuse", "act"] = "refuse"
    #: Number of times that a job may fail without making progress in between. Progress is a new
    #: complete snapshot, a later step, or ten minutes of training that end at a different step.
    #: After one more failure, the job restarts from its second newest snapshot. After two more, it
    #: is not restarted. 0: no limit.
    crash_loop_attempts: int = 3
    #: If the same node is the first to fail in two failures of a job within this many seconds, the
    #: job's ranks on that node move to a spare. Set this key in the agents' configuration too,
    #: because the launchers use it. 0: they never move for this reason.
    node_failure_seconds: float = 21600.0
    #: Seconds for which a job keeps its allocation, and its state in memory, while it waits for a
    #: node or for storage that hangs. Set this key in the agents' configuration too, because the
    #: launchers use it.
    wait_seconds: float = 3600.0
    #: Seconds for which a job that was pre-empted or suspended may remain in that state before
    #: operators are notified. 0: no limit.
    queue_seconds: float = 86400.0
    #: Repairs that are ordered for a node that is out of service, if its fault calls for one. Each
    #: counts towards the limits per hour. `[alerts.repair]` carries them out. Empty: none.
    repairs: tuple[Literal["reset_gpu", "reboot_node"], ...] = ()
    #: Seconds for which an ordered repair waits until its node is idle.
    repair_deadline_seconds: float = 86400.0
    #: Seconds after which a waiting spare is tested again with `[alerts.spare_check]`, in mode
    #: `act`. If this is set, a restart does not wait for that command, and the command also runs on
    #: repaired nodes and on the nodes of a job in a crash loop (`check-nodes.md`). 0: the command
    #: runs only at a restart.
    node_check_seconds: float = 0.0
    #: Whether a job with a NaN or a persistent loss spike runs those steps again, to show whether a
    #: GPU or the data is the cause. Set this key in the agents' configuration too. `verdict.md`
    #: describes it.
    verdict_by_replay: bool = False
    #: Maximum number of healthy steps that a job repeats to get from a snapshot to the steps that
    #: `verdict_by_replay` runs again.
    replay_steps_max: int = 5000

    # --- Mass failures ---
    #: Circuit breaker for mass failures: the number of nodes that may be lost within
    #: `brake_window_seconds` without a common cause. If more are lost, all actions wait for
    #: `brake_hold_seconds`.
    brake_nodes: int = 3
    #: The same limit as a fraction of all nodes, between 0 and 1. The larger of the two limits
    #: applies.
    brake_nodes_ratio: float = 0.02
    #: Period for `brake_nodes` and `brake_nodes_ratio`, in seconds.
    brake_window_seconds: float = 30.0
    #: Seconds for which actions wait after the last lost node.
    brake_hold_seconds: float = 30.0
    #: Fraction of all nodes, more than 0 and at most 1. If this many nodes stop sending heartbeats
    #: at the same time without a common cause, the monitoring itself has probably failed
    #: (`monitor.blind`), and no action is taken.
    blind_ratio: float = 0.08

    # --- Overrides ---
    #: Overrides by fault class.
    faults: dict[str, FaultRule] = msgspec.field(default_factory=dict)
    #: Overrides by job.
    jobs: dict[str, ScopeRule] = msgspec.field(default_factory=dict)
    #: Jobs for which another mode applies than the site's.
    selected_jobs: tuple[JobSelector, ...] = ()
    #: Overrides by group of nodes.
    groups: dict[str, ScopeRule] = msgspec.field(default_factory=dict)

    def __post_init__(self) -> None:
        check_positive(
            self, ("snapshot_deadline_seconds", "action_deadline_seconds", "job_window_seconds")
        )
        super().__post_init__()
        if not 0 < self.blind_ratio <= 1:
            raise ValueError("blind_ratio must be more than 0 and at most 1")
        self._check_overrides()

    def _check_overrides(self) -> None:
        """Reject overrides that would never apply."""
        for fault in self.faults:
            if fault not in FAULTS:
                import difflib  # every agent would keep it in memory

                close = ", ".join(difflib.get_close_matches(fault, FAULTS, 3))
                near = f" (nearest: {close})" if close else ""
                raise ValueError(f'faults."{fault}": unknown fault class {fault!r}{near}')
        if self.faults.get("job.gpus_idle", FaultRule()).response in ("drain", "restart"):
            raise ValueError('faults."job.gpus_idle".response: this is a guess, and only notifies')
        for name, rule in self.jobs.items():
            if rule.nodes:
                raise ValueError(f'jobs."{name}".nodes: only groups have nodes')
            if rule.hang_seconds is not None and not 0 < rule.hang_seconds < math.inf:
                raise ValueError(f'jobs."{name}".hang_seconds must be more than 0')
        for name, rule in self.groups.items():
            if not rule.nodes or rule.mode is None:
                raise ValueError(f'groups."{name}": a group needs nodes and a mode')
            for key in ("hang_seconds", "hung_after_seconds", "verdict_by_replay"):
                if getattr(rule, key) is not None:
                    raise ValueError(f'groups."{name}".{key}: only jobs have it')

    def unused_patterns(self, nodes: Collection[str]) -> list[str]:
        """Return a warning for each pattern of a group that matches none of these nodes."""
        return [
            f"policy.groups.{group}: {pattern!r} matches no node; write names, or prefixes that "
            "end in *; case and domain count"
            for group, rule in self.groups.items()
            for pattern in rule.nodes
            if not any(matches_node(pattern, node) for node in nodes)
        ]

    def selected_mode(self, name: str, uid: int | None, owner: JobOwner) -> Mode | None:
        """Return the mode that a job has in place of the site's; None: it is not selected."""
        chosen = (rule.mode for rule in self.selected_jobs if rule.matches(name, uid, owner))
        return next(chosen, None)

    def reruns_steps(self, job: str) -> bool:
        """Return whether a job with a corrupted loss runs those steps again."""
        own = self.jobs[job].verdict_by_replay if job in self.jobs else None
        return self.verdict_by_replay if own is None else own

    def combined(self, site_mode: Mode, detection: DetectionSection) -> Self:
        """Return this policy with the site's mode, if it has none, and the keys of `[detection]`.

        Raises:
            InputError: a key has one value here and another one in `[detection]`.
        """
        changed: dict[str, float] = {}
        for name, default in msgspec.structs.asdict(DetectionSection()).items():
            there = getattr(detection, name)
            if there == default:
                continue
            if getattr(self, name) not in (default, there):
                raise InputError("is set to another value in [policy]", key=f"detection.{name}")
            changed[name] = there
        return msgspec.structs.replace(self, mode=self.mode or site_mode, **changed)

    def with_limits(self, limits: ReadingLimits) -> Self:
        """Return this policy with other limits for readings and metrics, and the same time-outs."""
        changed = {name: getattr(limits, name) for name in ReadingLimits.__struct_fields__}
        return msgspec.structs.replace(self, **changed)


class Policy(PolicySection, frozen=True, kw_only=True):
    """What the detector's core reads: `[policy]`, with the keys of `[detection]` and `[site]`."""

    #: The keys that the site file has, whatever their values are.
    written_keys: frozenset[str] = frozenset()

    def is_set(self, key: str) -> bool:
        """Return whether the site has chosen the value of a key, which may equal its default."""
        return key in self.written_keys or getattr(self, key) != getattr(_DEFAULTS, key)


_DEFAULTS = PolicySection()
