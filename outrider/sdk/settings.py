"""Settings of a run: identity of the rank, from its environment, and options of the job.

A value in the environment that makes no sense is logged and ignored.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Literal

from outrider.base import rank_environment
from outrider.protocol import resume_trace
from outrider.protocol.launcher_notes import COPIES_VARIABLE
from outrider.sdk.log import warn_for_job, warn_once
from outrider.snapshots.layout import job_folder, why_not_a_folder
from outrider.snapshots.retention import KEEP

#: The default of `[policy] wait_seconds`, for a job whose launcher does not pass the site's value.
WAIT_SECONDS: Final = 3600


@dataclass(frozen=True, slots=True, kw_only=True)
class RankIdentity:
    """Which rank of which job this process is. The defaults are those of a single process.

    Attributes:
        attempt: which start of the job, from 1.
        fence: number under which this attempt was started.
        gpu: index on the node, if the launcher gives one.
        launch: which submission of the job this is; empty: unknown.
        base: `attempt` without torchrun's own restarts, where its agents count them separately.
        agent: path of the node agent's socket.
        root: folder of all snapshots.
        archive: fsspec URL to which periodic snapshots are copied; empty: none.
        run: which `attach` of this process it is, from 1.
        copies: path of the copy area that the launcher keeps; empty: none.
        reference: path of the loss history of a run to compare with; empty: none.
        wait_seconds: how long the job may wait for an agent that has its newest copies.
        root_refused: why the `root` that was given is not used; empty: it is, or there was none.
        node_ranks: ranks of the job on this node, if the launcher gives their number.
    """

    job: str = "job"
    slot: int = 0
    rank: int = 0
    world: int = 1
    attempt: int = 1
    fence: int = 0
    gpu: int | None = None
    launch: str = ""
    base: int | None = None
    agent: str | None = None
    root: Path | None = None
    archive: str = ""
    run: int = 1
    copies: str = ""
    reference: str = ""
    wait_seconds: float = WAIT_SECONDS
    root_refused: str = ""
    node_ranks: int = 1

    def __post_init__(self) -> None:
        if self.root is None:
            return
        try:
            job_folder(self.root, self.job)
        except ValueError as error:
            why = why_not_a_folder(self.root)
            why = (
                f"OUTRIDER_SNAPSHOTS {why}" if why else f"{error}: set OUTRIDER_JOB to such a name"
            )
            object.__setattr__(self, "root", None)
            object.__setattr__(self, "root_refused", why)

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] | None = None) -> RankIdentity:
        """Read the `OUTRIDER_*` variables and those of launchers (`rank_environment`)."""
        table = dict(os.environ if environment is None else environment)
        resume_trace.isolate(table)
        for name in ("RANK", "WORLD_SIZE", "OUTRIDER_ATTEMPT"):
            _number(table, name, 0)
        rank = rank_environment.rank_of(table)[0] or 0
        job = rank_environment.job_name(table) or "job"
        start = rank_environment.start_of(table)
        root = table.get("OUTRIDER_SNAPSHOTS")
        _warn_of_changing_name(table, job)
        return cls(
            job=job,
            slot=_number(table, "OUTRIDER_SLOT", rank),
            rank=rank,
            world=rank_environment.world_of(table) or 1,
            attempt=start + rank_environment.restarts_of(table),
            fence=_number(table, "OUTRIDER_FENCE", 0),
            gpu=rank_environment.local_rank_of(table),
            launch=rank_environment.launch_of(table),
            base=start if rank_environment.restarts_differ_by_node(table) else None,
            agent=table.get("OUTRIDER_AGENT") or None,
            root=Path(root) if root else None,
            archive=table.get("OUTRIDER_ARCHIVE", ""),
            copies=table.get(COPIES_VARIABLE, ""),
            reference=table.get("OUTRIDER_REFERENCE", ""),
            wait_seconds=_number(table, "OUTRIDER_WAIT_SECONDS", WAIT_SECONDS),
            node_ranks=rank_environment.node_ranks_of(table) or 1,
        )

    @property
    def node_slots(self) -> range:
        """The slots that are expected on this node: launchers number a node's ranks in a row."""
        if self.gpu is None or not 0 <= self.gpu < self.node_ranks:
            return range(self.slot, self.slot + 1)
        first = self.slot - self.gpu
        return range(max(0, first), min(first + self.node_ranks, self.world))

    def of_run(self, number: int) -> RankIdentity:
        """Return the identity of a later run in this process: it has a folder of its own."""
        if number == 1:
            return self
        below = f"{self.job}/run-{number}"
        return replace(
            self,
            run=number,
            root=self.root and self.root / below,
            archive=self.archive and f"{self.archive.rstrip('/')}/{below}",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Time limits of the side thread.

    Attributes:
        poll_seconds: interval of its checks. Beside a GPU that trains undisturbed it is up to five
            times as long, to keep the budget of overhead.
        stall_steps: no finished step for this many median steps is a stall. Below 2 every slow step
            would be one.
        stall_seconds: the least duration of a stall. A shorter one would make a copy at each hiccup
            of the network.
        hold_seconds: how long a rank that raised a communication error stays alive, waiting for a
            command. The quorum needs seconds; a cluster that is silent for a minute has no leader.
        grace_seconds: how long a rank that could not save by itself after SIGTERM waits for a
            command. Schedulers commonly kill 10 to 30 s after it.
        patience_seconds: how long a snapshot waits for ranks that do not write.
        publish_seconds: deadline of a snapshot that the rank writes without a command.
        stuck_seconds: a snapshot is waited for beyond its deadline, until it has made no progress
            for this long.
        reconnect_seconds: pause between two attempts to reach the agent.
        freeze_seconds: a longer gap between two checks means that this process was frozen, and that
            a newer attempt may have replaced it.
        archive_seconds: how long a run that ends well waits for its last upload.
    """

    poll_seconds: float = 0.02
    stall_steps: float = 3.0
    stall_seconds: float = 2.0
    hold_seconds: float = 60.0
    grace_seconds: float = 5.0
    patience_seconds: float = 2.0
    publish_seconds: float = 10.0
    stuck_seconds: float = 30.0
    reconnect_seconds: float = 2.0
    freeze_seconds: float = 2.0
    archive_seconds: float = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """Options that the script gives to `attach`, which describes them.

    Attributes:
        saves_at_end: write the last step when the run ends. `attach` sets it.
    """

    seed: int | None = None
    reseed: bool | None = None
    save_every_steps: int | None = None
    save_every_seconds: float | Literal["auto"] | None = None
    probe: Callable[[], object] | None = None
    probe_every_steps: int | None = None
    always_copy: bool = False
    keep: int = KEEP
    shards: int = 1
    lr_scale: float = 1.0
    saves_at_end: bool = False
    limits: Limits = field(default_factory=Limits)

    @property
    def reseeds(self) -> bool:
        """Whether the script asks for seeds for each step."""
        return self.seed is not None if self.reseed is None else self.reseed

    @property
    def leaves_random_open(self) -> bool:
        """Whether the script has chosen neither seeds for each step nor every rank's state."""
        return self.seed is None and self.reseed is None


def _warn_of_changing_name(table: Mapping[str, str], job: str) -> None:
    if table.get("OUTRIDER_SNAPSHOTS") and not table.get("OUTRIDER_JOB") and job != "job":
        warn_for_job(
            "name",
            f"snapshots are stored under {job!r}, the launcher's name for this job. A restart "
            "under another name does not find them: set OUTRIDER_JOB to a fixed name",
        )


def _number(table: Mapping[str, str], name: str, default: int) -> int:
    text = table.get(name, "")
    try:
        return int(text) if text else default
    except ValueError:
        warn_once(name, f"{name}={text!r} is not a number: using {default}")
        return default
