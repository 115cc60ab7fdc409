"""Records and codes of the progress page's cells (`outrider.protocol.progress_page`).

Times are CLOCK_MONOTONIC nanoseconds. A step that does not exist is -1. A metric that was not
reported is None; NaN and infinity are reported values.
"""

from dataclasses import dataclass
from typing import Final, Literal

Phase = Literal["init", "compile", "train", "data", "checkpoint", "eval", "idle", "end"]
Command = Literal["none", "copy", "publish", "drop", "exit"]
Ack = Literal["none", "working", "done", "failed"]
#: What the side thread is dealing with.
Situation = Literal["running", "stalled", "exception", "sigterm", "leaving"]
#: Why the process ends. `told`: the agent ordered it; `fenced`: a newer attempt has replaced it.
ExitReason = Literal["none", "end", "exception", "sigterm", "told", "fenced"]
#: Why a rank does not carry out `publish` in a job without snapshots. Every release sends this.
NO_SNAPSHOTS: Final = "OUTRIDER_SNAPSHOTS is not set"

#: The position is the code on the progress page: append only.
PHASE_CODES: Final[tuple[Phase, ...]] = (
    "init",
    "compile",
    "train",
    "data",
    "checkpoint",
    "eval",
    "idle",
    "end",
)
COMMAND_CODES: Final[tuple[Command, ...]] = ("none", "copy", "publish", "drop", "exit")
ACK_CODES: Final[tuple[Ack, ...]] = ("none", "working", "done", "failed")
SITUATION_CODES: Final[tuple[Situation, ...]] = (
    "running",
    "stalled",
    "exception",
    "sigterm",
    "leaving",
)
FAREWELL_CODES: Final[tuple[ExitReason, ...]] = (
    "none",
    "end",
    "exception",
    "sigterm",
    "told",
    "fenced",
)

#: Names of the metrics that a script reports for a step, in the order of the progress page.
METRICS: Final = ("loss", "grad_norm", "lr", "tokens", "data_s", "compute_s", "wait_s")

#: Names of what saving costs a rank, in its side cell and in `step` signals.
SAVING_COSTS: Final = ("overhead", "rank_risk_steps", "node_risk_steps")


# The cells of a rank are not frozen: the agent makes them at every step, three times as fast so.
@dataclass(slots=True, kw_only=True)
class TrainerCell:
    """State written by the training thread.

    Attributes:
        open: the step in flight; -1: none.
        step: the last finished step; -1: none.
        motion: odd while the optimizer, or what follows it in the step, may change the state.
        unchanged: updates since a trained parameter of this rank was seen to change.
        stage: a number that the ranks with the same work share.
        reference_loss: of the run that the job names as its reference, near this step.
    """

    open: int = -1
    open_begin_ns: int = 0
    motion: int = 0
    step: int = -1
    begin_ns: int = 0
    end_ns: int = 0
    progress: int = 0
    phase_ns: int = 0
    phase: Phase = "init"
    loss: float | None = None
    grad_norm: float | None = None
    lr: float | None = None
    tokens: float | None = None
    data_s: float | None = None
    compute_s: float | None = None
    wait_s: float | None = None
    unchanged: int | None = None
    stage: int | None = None
    reference_loss: float | None = None


@dataclass(slots=True, kw_only=True)
class SideCell:
    """State written by the side thread.

    Attributes:
        labels: steps of the complete copies in the two halves of the copy area; -1: none.
        overhead: what the SDK's code and copies cost, as a share of the recent time.
        rank_risk_steps, node_risk_steps: finished steps that the loss of this rank, or of its node,
            would cost now.
    """

    beat_ns: int = 0
    ack: int = 0
    ack_state: Ack = "none"
    pid: int = 0
    rank: int = -1
    world: int = 0
    labels: tuple[int, int] = (-1, -1)
    situation: Situation = "running"
    farewell: ExitReason = "none"
    exit_code: int = 0
    median_ns: int = 0
    text: str = ""
    overhead: float | None = None
    rank_risk_steps: int | None = None
    node_risk_steps: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandCell:
    """A command from the agent.

    Attributes:
        step: whose copy is meant; None: the newest.
        ranks: all ranks that received this command together; empty: every rank of the job.
    """

    number: int
    command: Command
    step: int | None = None
    fence: int = 0
    deadline_ns: int = 0
    incident: str = ""
    ranks: tuple[int, ...] = ()
