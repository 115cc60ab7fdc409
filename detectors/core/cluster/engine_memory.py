"""The part of an engine's state that must survive a restart of its witness.

A node that died or a job that stopped around the restart sends no more signals, so without this
state it would go unnoticed. No signal repeats a job's earlier loss level, step time or pauses, nor
the parts that a node had. A restart may be decided before a node repeats its NVLink domain, and the
states that a failed link leaves outlast its lines. Other evidence is reported again.
"""

import msgspec

from outrider.incidents import StopKind


class KnownNode(msgspec.Struct, frozen=True, array_like=True):
    """A node whose heartbeats were regular. `timeout_seconds`: after which it is late."""

    boot: str | int | None
    timeout_seconds: float


class KnownJob(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Progress of a job that reported some, or has stopped.

    Attributes:
        step_seconds: its usual step; None: not known.
        stop: why it makes no progress; None: it does.
        first_steps_left: after `step`, in which its attempt may still compile.
        launchers_left: as in `JobStop`.
        left_seconds: since it has left its nodes, as long as that matters; None: it has not.
    """

    attempt: int
    launch: str = ""
    phase: str | None = None
    step: int = -1
    step_seconds: float | None = None
    stop: StopKind | None = None
    first_steps_left: int = 0
    launchers_left: bool = False
    left_seconds: float | None = None


class KnownLoss(msgspec.Struct, frozen=True, kw_only=True):
    """The course of a job's loss; see `detectors.core.rules.analysis.loss_trend`.

    Attributes:
        first, best: levels of the loss.
        higher: by how much the newest levels in a row were above the best one.
        spans: number of a span of steps -> sum and count of its losses.
        checks: judgements in a row at which the trend was flat.
    """

    launch: str
    first: float
    best: float
    best_step: int
    higher: tuple[float, ...]
    higher_since: int
    spans: dict[int, tuple[float, int]]
    checks: int
    has_norm: bool
    is_around_zero: bool = False


class KnownStepTime(msgspec.Struct, frozen=True, kw_only=True):
    """Levels of a job's step time in seconds; see `detectors.core.rules.analysis.job_step_time`."""

    launch: str
    ranks: int
    best: float
    before: float | None
    levels: tuple[float, ...]


class KnownPause(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One kind of pause that has ended by itself.

    Attributes:
        sites: frames of its stacks.
        seconds: of the longest one; `step`: after which the last one came.
        period: steps between two; `is_regular`: a third has kept to that.
    """

    step: int
    sites: list[str] = []
    seconds: float = 0.0
    period: int = 0
    is_regular: bool = False

    def is_due(self, step: int) -> bool:
        """Return whether one is expected after this step."""
        return self.is_regular and (step - self.step) % self.period == 0


class KnownPauses(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The pauses of one run."""

    kinds: list[KnownPause] = []


class KnownParts(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A node's ports, or its GPUs.

    Attributes:
        levels: the best of each, as in `InventoryPayload`.
        boot: the last one in which none was missing.
        accepted: those that an operator allows to differ from the node's peers.
    """

    levels: dict[str, float] = {}
    boot: str = ""
    accepted: set[str] = set()


class KnownNvlinkFault(msgspec.Struct):
    """The nodes in a fault that GPUs still show: its echoes, causes and failed links."""

    echoes: list[str]
    causes: list[str]
    failed: list[str]


class EngineMemory(msgspec.Struct, frozen=True, kw_only=True):
    """All that an engine keeps over a restart."""

    nodes: dict[str, KnownNode] = {}
    jobs: dict[str, KnownJob] = {}
    losses: dict[str, KnownLoss] = {}
    paces: dict[str, KnownStepTime] = {}
    pauses: dict[str, KnownPauses] = {}
    inventory: dict[str, dict[str, KnownParts]] = {}
    nvlink_domains: dict[str, str] = {}
    nvlink_faults: list[KnownNvlinkFault] = []
