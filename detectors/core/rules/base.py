"""The base class of detection rules: signal handlers, a deadline, and events from other rules.

A rule overrides what concerns it; every method does nothing by default. The witness's `rulebook`
lists the rules in their order.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, ClassVar

from detectors.core.cluster.engine_memory import EngineMemory
from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.rules.suspicions import SuspicionTable
from outrider.config.policy import Policy
from outrider.incidents import Evidence
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import Signal, StepPayload

#: Called with a signal, the payload of its kind (`outrider.signals.PAYLOADS`), and the time.
Handler = Callable[[Signal, Any, float], None]

#: Why a rank ended. True: a suspicion has taken the exit as its evidence. A fault class with its
#: evidence: the exit is that fault. False: it is not known.
ExitCause = tuple[str, Evidence] | bool


@dataclass(frozen=True, slots=True)
class ExitLead:
    """What is known against the parts that a rank ran on, before its exit is judged.

    Attributes:
        is_suspected: they are suspected, so even the exit of a victim is evidence against them.
        open_until: the exit should wait until then, when it is known whether they have failed.
    """

    is_suspected: bool
    open_until: float | None = None


@dataclass(frozen=True, slots=True)
class LateNode:
    """A node whose heartbeat is overdue: its row, and boot and number of its last heartbeat."""

    row: int
    boot: str
    seq: float


class Events:
    """What rules tell each other. A rule overrides a method to listen, and calls it on `rules`.

    Each call reaches all rules at once, in their order. Times are seconds on the witness's clock.
    """

    # --- jobs ---

    def job_described(self, state: JobState, now: float) -> None:
        """Handle the members and limits of a job, reported for the first time or again."""

    def job_submitted_again(self, state: JobState, now: float) -> None:
        """Handle a new job with the name of a known one; `new_attempt` follows."""

    def job_forgotten(self, state: JobState, now: float) -> None:
        """Drop all that is kept of a job that is over. Its own suspicions are retracted."""

    def new_attempt(self, state: JobState, now: float) -> None:
        """Forget what was reported of the attempt before."""

    def phase_reported(self, state: JobState, now: float) -> None:
        """Handle a phase of a job, or progress within one."""

    def job_advanced(self, state: JobState, now: float) -> None:
        """Handle the first report of a job's newest step; `step_reported` follows."""

    def step_reported(
        self, state: JobState, signal: Signal, payload: StepPayload, now: float
    ) -> None:
        """Handle a finished step of a rank, a node or a job. This is the most frequent event."""

    def can_record_steps_fast_path(self, state: JobState, steps: NodeSteps) -> bool:
        """Return whether the fast path would do all that the single signals of these steps do.

        Most reports of a large job repeat a step that is known, and decide nothing. They are only
        noted if every rule that reads steps agrees; otherwise all rules get the single signals.
        """
        return False

    def record_steps_fast_path(self, state: JobState, steps: NodeSteps, now: float) -> None:
        """Keep the values of steps that every rule can note. It must not suspect or retract."""

    def rank_is_slow(self, node: str, index: int | None, text: str, now: float) -> None:
        """Handle a rank that holds up its job. `index`: its GPU; None if ranks take turns."""

    def loss_is_corrupted(
        self, state: JobState, fault: str, response: str | None, now: float
    ) -> str | None:
        """Return a response in place of that of a NaN or a lasting spike; the first one counts."""
        return None

    # --- stalls ---

    def job_stalled(self, job: str, now: float, text: str) -> None:
        """Handle a job that makes no progress: it confirms suspicions of the job's parts."""

    def stall_cause_reported(self, now: float) -> None:
        """Handle a signal of a kind that may explain a stall (`Rule.explains_stalls`)."""

    # --- exits ---

    def exit_lead(self, state: JobState, rank: int, now: float) -> ExitLead | None:
        """Return what is known against the parts of a rank that ended; the first answer counts."""
        return None

    def explain_exit(self, state: JobState, rank: int, text: str, now: float) -> ExitCause:
        """Return why a rank ended. After the first answer no further rule is asked."""
        return False

    # --- nodes ---

    def node_booted(self, node: str, boot: str | int | None, again: bool, now: float) -> None:
        """Handle the first known boot of a node, or another one than before (`again`)."""

    def node_repaired(self, node: str, now: float) -> None:
        """Handle a node that was maintained or released, at a time that may be past (`now`)."""

    def node_failed(self, node: str, text: str, now: float) -> None:
        """Handle a hardware report that a node is lost: a panic, or all of its ports down."""

    def nodes_late(self, nodes: Sequence[LateNode], now: float) -> None:
        """Handle nodes whose heartbeats have just become overdue."""

    def silence_past_limit(self, now: float) -> None:
        """Handle that a silent node has reached its hard limit."""

    def node_returned(self, node: str, now: float) -> None:
        """Handle the first heartbeat of a node that was late."""


@dataclass(slots=True)
class Deadline:
    """When the engine must next advance. It is stored because it is read after every signal."""

    t: float = 0.0


@dataclass(frozen=True, slots=True)
class RuleContext:
    """What all rules of one witness share. `rules`: passes an event on to all of them."""

    cluster: ClusterState
    suspicions: SuspicionTable
    policy: Policy
    rules: Events = field(default_factory=Events)
    deadline: Deadline = field(default_factory=Deadline)


class Rule(Events):
    """One family of faults, judged for one witness."""

    #: Kinds of signals after which `job_stalled` is called again for jobs that are still stalled.
    explains_stalls: ClassVar[tuple[str, ...]] = ()

    def __init__(self, context: RuleContext) -> None:
        self.cluster = context.cluster
        self.suspicions = context.suspicions
        self.thresholds = context.suspicions.thresholds
        self.policy = context.policy
        self.rules = context.rules
        self._deadline = context.deadline
        self._due = inf

    def reads(self) -> Mapping[str, Handler]:
        """Return the kinds of signals that this rule reads, each with its handler."""
        return {}

    # --- time ---

    def wake_at(self, when: float) -> None:
        """Have `advance` called at this time, unless it is due earlier."""
        if when < self._due:
            self._due = when
            self._deadline.t = min(self._deadline.t, when)

    def next_due(self) -> float:
        """Return when `advance` has something to do; infinity if never.

        A rule whose deadline follows from its own tables overrides this in place of calling
        `wake_at`. It may be asked after every signal except heartbeats and steps.
        """
        return self._due

    def advance(self, now: float) -> None:
        """Do what is due. The deadline is cleared before: call `wake_at` for the next one."""

    def on_deadline(self, now: float) -> None:
        """Clear the deadline, which has come, and call `advance`."""
        self._due = inf
        self.advance(now)

    # --- the witness itself ---

    def witness_stalled(self, seconds: float, now: float) -> None:
        """Handle `seconds` in which this witness could not receive anything."""

    def fleet_changed(self, rows_before: Sequence[int | None], now: float) -> None:
        """Handle other nodes in `cluster`. `rows_before`: of each node; None for a new one."""

    def remember(self, memory: EngineMemory) -> None:
        """Add what this rule needs after a restart of its witness."""

    def recall(self, memory: EngineMemory, now: float) -> None:
        """Continue from the memory of the engine before."""
