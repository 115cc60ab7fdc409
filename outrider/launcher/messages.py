"""Messages between the launchers of a job and its coordinator: one JSON object per line."""

from typing import Literal

import msgspec

from outrider.protocol.wire import Placement
from outrider.signals import StacksPayload

#: A node's result in the test before the start; empty: there was no test.
Preflight = Literal["", "passed", "failed", "unknown"]


class _Message(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="type"):
    """Base of all messages. Fields that a receiver does not know are ignored."""


class Checkpoints(msgspec.Struct, frozen=True, array_like=True):
    """What is known of a script's checkpoints: a `CheckpointEvidence`, and its subject.

    `trained_t`: when the job made its first step, in seconds since 1970; 0: it has made none.
    `work`: where a rank of the sender is, if a start from its last checkpoint would skip that.
    """

    evidence: int = 0
    subject: str = ""
    trained_t: float = 0.0
    work: str = ""


class StepRange(msgspec.Struct, frozen=True, array_like=True):
    """The first and the newest step that a rank has finished in an attempt."""

    attempt: int
    first: int
    newest: int


class Downtime(msgspec.Struct, frozen=True, array_like=True):
    """The first phases of `RestartPhases`, and the wait from their end until the next `Start`."""

    detection_seconds: float
    saving_seconds: float
    waiting_seconds: float


# --- from a launcher ---


class Join(_Message, tag="join", frozen=True, kw_only=True):
    """First message of a launcher, also after it lost the connection.

    Attributes:
        node: name of the node, unique within the job.
        address: at which other nodes reach this one.
        port: at which this launcher would coordinate if it had to.
        ranks: how many ranks it starts.
        master_port: a free port for the store of the next attempt, if rank 0 is here.
        node_rank: position that the scheduler gave the node; None: unknown.
        attempt: the attempt whose ranks run here; 0: none.
        site_acts: the node's agent belongs to a site that restarts jobs by itself.
        is_new: this launcher has just started, or the site has just released its node.
        wait_seconds, node_failure_seconds: these settings of its site; None: it has none.
        is_quarantined: its scheduler has started it on a node that the site has quarantined.
        is_broken, domain: as in `Ping`, which keeps them up to date.
        is_requested: `--request-spare` has started it, outside the job's allocation.
        former_rank: its first rank in the allocation before, whose copies its agent keeps.
        preflight: a node that failed gets no ranks, and one without a verdict is the last choice.
    """

    job: str
    node: str
    address: str
    port: int
    ranks: int
    master_port: int
    node_rank: int | None = None
    attempt: int = 0
    site_acts: bool = False
    is_new: bool = False
    wait_seconds: float | None = None
    node_failure_seconds: float | None = None
    is_quarantined: bool = False
    is_broken: bool = False
    domain: str = ""
    is_requested: bool = False
    former_rank: int | None = None
    preflight: Preflight = ""

    @property
    def is_last_choice(self) -> bool:
        """Whether other nodes should get ranks before this one."""
        return self.is_quarantined or self.is_broken or self.preflight == "unknown"


class RankExit(_Message, tag="exit", frozen=True, kw_only=True):
    """A rank ended by itself.

    Attributes:
        code: its exit status; below 0: minus the signal.
        trained: it finished a step.
        error: the exception with which its output ends; empty: there is none.
        is_starting: its first step was still to come, however long it has run.
        unfit: a module of its standby that it could not use.
        has_dropped_work: see `outrider.sdk.restore.dropped_work`.
    """

    attempt: int
    local_rank: int
    code: int
    trained: bool = False
    checkpoints: Checkpoints | None = None
    error: str = ""
    is_starting: bool = False
    unfit: str = ""
    has_dropped_work: bool = False


class Ended(_Message, tag="ended", frozen=True, kw_only=True):
    """All ranks of an attempt are gone on this node.

    `idle_seconds`: since their last step. `is_starting`: their first one was still to come.
    """

    attempt: int
    master_port: int
    checkpoints: Checkpoints | None = None
    idle_seconds: float | None = None
    is_starting: bool = False


class Ping(_Message, tag="ping", frozen=True, kw_only=True):
    """Sign of life.

    Attributes:
        writing: a rank of this node is writing a snapshot, and makes progress.
        taken_out: the site has taken this node out of service.
        broken: it has found this node broken.
        domain: the node's NVLink domain; empty: none is known.
        held: the site waits with the restart of the job, and so must its launchers.
        released_fence: of the site's last order that has returned this node to service.
        fast_attempt: the last one that has used standbys or received caches on this node.
        steps: None if the script reports none, or does not resume.
        stepped: the attempt that runs here, and the seconds since its last step; None: it has none.
        stacks: that attempt, and new answers of ranks that make no steps.
    """

    writing: bool = False
    checkpoints: Checkpoints | None = None
    taken_out: bool = False
    held: bool = False
    broken: bool = False
    domain: str = ""
    released_fence: int = 0
    fast_attempt: int = 0
    steps: StepRange | None = None
    stepped: tuple[int, float] | None = None
    stacks: tuple[int, StacksPayload] | None = None


class Leaving(_Message, tag="leaving", frozen=True, kw_only=True):
    """This launcher was asked to end, for example by its scheduler."""

    reason: str


class RestartOrder(_Message, tag="restart", frozen=True, kw_only=True):
    """A restart that the site's witnesses decided.

    Attributes:
        attempt: the attempt to end.
        fence: the cluster's fencing number; an older order is ignored.
        without: nodes that must not take part in the next attempt.
        discard_copies: the next attempt must not resume from the newest state.
        placement: the rest of the decision; None: the order has none.
    """

    attempt: int
    fence: int
    without: tuple[str, ...] = ()
    reason: str = ""
    discard_copies: bool = False
    placement: Placement | None = None

    def with_time_to_save(self) -> RestartOrder:
        """Return the order for ranks that could not take the snapshot which came before it."""
        placement = msgspec.structs.replace(self.placement or Placement(), graceful=True)
        return msgspec.structs.replace(self, placement=placement)


class Claim(_Message, tag="claim", frozen=True, kw_only=True):
    """From one coordinator to another that a stall or a partition left: the weaker one follows.

    Attributes:
        strength: its attempt, the launchers that respond to it, whether it took over, and its node.
    """

    launch: str
    address: str
    port: int
    strength: tuple[int, int, bool, str]


class Fetch(_Message, tag="fetch", frozen=True, kw_only=True):
    """From a spare to any launcher: the rest of this connection is that of `spare_supply`."""


FromLauncher = Join | RankExit | Ended | Ping | Leaving | RestartOrder | Claim | Fetch


# --- to a launcher ---


class LauncherMember(msgspec.Struct, frozen=True, array_like=True):
    """A launcher, as the others see it. They take over the coordination in the listed order."""

    node: str
    address: str
    port: int


class Layout(_Message, tag="layout", frozen=True, kw_only=True):
    """State of the job: what a launcher needs to take over the coordination.

    Attributes:
        slots: node of each group of ranks, in the order of ranks.
        ranks: number of ranks of each.
        spares: nodes that can take a slot.
        restarts: how often the job was restarted since it last made progress.
        fence: fencing number of the running attempt; `order_fence`: of the last order.
        without: nodes that take no part until they are repaired.
        placement: of the last order.
        leaving: nodes of the running attempt whose launchers were asked to end.
        coordinator: the node whose launcher coordinates.
        launch: submission of the job, the same for all attempts.
        discarded_attempt: no rank resumes from copies in memory of this attempt or earlier ones.
        checkpoints: the highest evidence that a launcher has reported.
        work: a node of this attempt, and its `Checkpoints.work`.
        dropped_work: where a restart has cut such work short.
        is_part: for a launcher that is not a deputy. `members` are the deputies, and `slots`,
            `spares` and `without` name no node but the receiver's.
    """

    coordinator: str = ""
    launch: str = ""
    attempt: int = 0
    slots: tuple[str, ...] = ()
    ranks: tuple[int, ...] = ()
    spares: tuple[str, ...] = ()
    members: tuple[LauncherMember, ...] = ()
    restarts: int = 0
    fence: int = 0
    order_fence: int = 0
    without: tuple[str, ...] = ()
    running: bool = False
    checkpoints: Checkpoints = Checkpoints()
    discarded_attempt: int = 0
    is_part: bool = False
    placement: Placement = Placement()
    leaving: tuple[str, ...] = ()
    work: tuple[str, str] | None = None
    dropped_work: str = ""


class Start(_Message, tag="start", frozen=True, kw_only=True):
    """Start this node's ranks of an attempt.

    Attributes:
        slots, ranks, spares, discarded_attempt, checkpoints: as in `Layout`. A launcher that is not
            a deputy gets its own slot only, and no spares.
        before, after: how many nodes and ranks there are before and after those in `slots`.
        downtime: since the fault; None: this is no restart, or its beginning is not known.
        is_cold: use no standby and no received cache.
        unfit: a module that standbys must not import from now on.
    """

    launch: str
    attempt: int
    restarts: int
    fence: int
    slots: tuple[str, ...]
    ranks: tuple[int, ...]
    spares: tuple[str, ...]
    master_address: str
    master_port: int
    discarded_attempt: int = 0
    before: tuple[int, int] = (0, 0)
    after: tuple[int, int] = (0, 0)
    downtime: Downtime | None = None
    is_cold: bool = False
    checkpoints: Checkpoints = Checkpoints()
    unfit: str = ""

    @property
    def node_count(self) -> int:
        """Number of nodes that train."""
        return self.before[0] + len(self.slots) + self.after[0]

    @property
    def world(self) -> int:
        """Number of all ranks."""
        return self.before[1] + sum(self.ranks) + self.after[1]

    @property
    def is_part(self) -> bool:
        """Whether `slots` lacks nodes of the job."""
        return len(self.slots) < self.node_count

    def first_rank(self, index: int) -> int:
        """Return the first rank of the node at `index` in `slots`."""
        return self.before[1] + sum(self.ranks[:index])


class Stop(_Message, tag="stop", frozen=True, kw_only=True):
    """End this node's ranks. They are killed after `grace_seconds`, unless one is writing.

    With 0 they are killed at once. `rank` failed first, and has exited; -1: none did.
    `moved`: the first rank and the number of ranks of each node that a spare replaces, if the
    others restart at once; None: they may not.
    """

    attempt: int
    grace_seconds: float
    reason: str
    rank: int = -1
    moved: tuple[tuple[int, int], ...] | None = None


class Finish(_Message, tag="finish", frozen=True, kw_only=True):
    """The job is over: exit with `code`. `rank` failed first; -1: none did."""

    code: int
    rank: int = -1
    reason: str = ""


class Refused(_Message, tag="refused", frozen=True, kw_only=True):
    """This launcher cannot take part."""

    reason: str


ToLauncher = Layout | Start | Stop | Finish | Refused

_encoder = msgspec.json.Encoder()
_from_launcher = msgspec.json.Decoder(FromLauncher)
_to_launcher = msgspec.json.Decoder(ToLauncher)


def encode(message: FromLauncher | ToLauncher) -> bytes:
    """Return a message as one line."""
    return _encoder.encode(message) + b"\n"


def decode_from_launcher(line: bytes) -> FromLauncher:
    """Decode a launcher's line. Raises msgspec.MsgspecError."""
    return _from_launcher.decode(line)


def decode_to_launcher(line: bytes) -> ToLauncher:
    """Decode the coordinator's line. Raises msgspec.MsgspecError."""
    return _to_launcher.decode(line)
