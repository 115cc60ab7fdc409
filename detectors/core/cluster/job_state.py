"""Members and progress of one job in its newest attempt, as signals report them."""

from itertools import zip_longest
from typing import Any, Final

from detectors.core.cluster.engine_memory import KnownJob
from detectors.core.cluster.exit_keys import ExitKeys
from detectors.core.cluster.job_starts import (
    DescribedStart,
    follows_an_end,
    has_later_fence,
    incarnation_of,
)
from detectors.core.cluster.window import NEVER, Median
from outrider.incidents import StopKind
from outrider.model.fleet import Job
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import (
    JobOwner,
    JobPayload,
    Payload,
    PhasePayload,
    Signal,
)

#: Number of step durations whose median is a job's usual step: few enough to follow a drift, many
#: enough that a slow save does not matter.
STEP_WINDOW = 64
#: Steps after which a job has a usual step time; the first ones are slow (up to 5.6 times the
#: median).
STEP_TIME_WINDOW = 5
#: An attempt may compile in so many steps: in the first, again for other shapes, and when it
#: captures graphs after a warm-up.
FIRST_STEPS = 5
#: So long after one rank has started over, the others may still report their last steps before.
STARTING_OVER_SECONDS = 60.0
#: A GPU's fault is reported within this time of the exits that it causes, seconds.
ENDED_SECONDS = 60.0
#: Sources that report a job by its running ranks.
RANK_SOURCES: Final = frozenset({"processes", "agent"})


def observed_t(signal: Signal, payload: Payload, now: float) -> float:
    """Return when the fact of a signal was observed; it may have been delivered much later."""
    return min(signal.t, now, now if payload.observed_s is None else payload.observed_s)


class JobState:
    """Members and progress of a job in its newest attempt.

    All times are in seconds on the witness's clock.
    """

    def __init__(self, job: Job, now: float, reporter: str | None = None, epoch: int = 0) -> None:
        self.key = job.key
        self.name = job.job
        #: The node that described the job first.
        self.reporter = reporter
        self.steps = Median(STEP_WINDOW)
        #: Whether any rank reports steps: only then their absence has a meaning.
        self.stepping = False
        self.attempt = job.attempt
        #: The scheduler's id; empty: unknown.
        self.launch = job.launch
        #: How often it has begun to count its attempts again; see `job_starts`.
        self.epoch = epoch
        self.described = DescribedStart()
        #: When its first description was made, if that says so.
        self.first_seen_t = NEVER
        #: Number of the user that it runs as; None: unknown.
        self.user: int | None = None
        #: Whether that is an ordinary user of a host, and not of a pod.
        self.is_login = False
        self.owner = JobOwner()
        #: Whether only an agent's look at its processes has described it.
        self.is_adopted = False
        #: What its launchers have reported; see `JobPayload`.
        self.batch_host = ""
        self.nodes_min = 0
        self.requests_nodes = False
        #: The last attempt that has used standbys or received caches.
        self.fast_attempt = -1
        #: A process of the job waits for its ranks, and may have work left after them.
        self.in_script = False
        #: The step of its newest snapshot; -1: none is known.
        self.committed_step = -1
        self.set_members(job)
        self.begin(job.attempt, now)

    def set_members(self, job: Job) -> None:
        """Replace slots, groups and limits."""
        self.job = job
        self.slots = job.slots
        self.limits, self.groups, self.synchronous = job.limits, job.groups, job.synchronous
        self.size = len(job.slots)
        ranks: dict[str, list[int]] = {}
        for rank, (node, _) in enumerate(job.slots):
            ranks.setdefault(node, []).append(rank)
        self.node_ranks = {node: tuple(node_ranks) for node, node_ranks in ranks.items()}

    def begin(self, attempt: int, now: float) -> None:
        """Begin a new attempt: reset all progress."""
        self.attempt = attempt
        #: Identity of this start among all starts of jobs with this name. Rules read it each step.
        self.incarnation = incarnation_of(self.launch, attempt, self.epoch)
        self.phase: str | None = None
        #: When this attempt, or its newest count of steps, was first reported.
        self.attempt_start_t = now
        self.phase_t = now
        self.step = -1
        self.step_t = NEVER
        #: When the newest finished step began: all members of a synchronous job were alive then.
        self.last_step_start_t = NEVER
        #: Where the time without progress is counted from: the last report of a finished step, a
        #: counter that grew or another phase. The hang rule moves it past times that do not count.
        self.hang_clock_start_t = now
        #: When the newest progress was made, however late it was reported. What was observed of
        #: the ranks before is not evidence of a hang.
        self.last_progress_t = NEVER
        self.steps_seen = 0
        #: Of its `FIRST_STEPS`. Fast steps are not all reported, so their numbers count.
        self.first_steps_left = FIRST_STEPS
        self.stepping = False
        #: Whether any progress was reported; until then the job is not monitored.
        self.reported = False
        #: Whether the latest signal was the first one about its step.
        self.is_new_step = False
        self.ended = False
        self.planned = ""
        self.rank_step = [-1] * self.size
        #: By rank: when it began its newest finished step, or reported other progress.
        self.rank_alive_t = [NEVER] * self.size
        self.progress: dict[int, Any] = {}
        self.rank_phase: dict[int, str] = {}
        #: Ranks that have finished no step for some time -> the step that they are in; None: they
        #: are between two steps, where a script loads data.
        self.stalled: dict[int, int | None] = {}
        #: Phase that was last reported for all ranks together; None: a rank reported its own since.
        self.common_phase: str | None = None
        self.rank_phase_t: dict[int, float] = {}
        #: rank -> (exit code, when).
        self.exits: dict[int, tuple[int, float]] = {}
        #: Ranks that have ended with an unknown code, and when the last of them was reported.
        self.unseen_exits: set[int] = set()
        self.unseen_exit_t = NEVER
        #: Ranks whose nodes have booted since: they have ended, and no exit is reported.
        self.lost_at_boot: dict[int, float] = {}
        #: Ranks whose launchers have left on a signal.
        self.without_launcher: set[int] = set()
        #: False if some may have been reported before the witness was restarted.
        self.knows_exits = True
        #: Ranks that report phases, and have neither ended their run well nor exited with 0.
        self.unfinished: set[int] = set()
        self.exit_keys = ExitKeys(self.key)
        #: When a rank failed, if the job has made no step since.
        self.failed_t: float | None = None
        #: How the attempt ended, and when; None: it has ranks left.
        self.outcome: StopKind | None = None
        self.ended_t = NEVER
        #: When the first rank that was stopped on purpose was observed to end.
        self.planned_t = NEVER
        #: Whether its record says that it is over, so that no fault of a node concerns it.
        self.is_inactive = False
        #: When a witness has first known that it is over.
        self.left_t: float | None = None
        #: Whether it hung when the witness was restarted, and has not moved since.
        self.recalled_hang = False
        #: Whether the steps began again within this attempt, and whether a run had ended before.
        self.started_over = False
        self.follows_a_run = False
        #: Ranks that have not started over yet, as others have -> their last step before.
        self.behind: dict[int, int] = {}

    def start_over(self, rank: int, now: float) -> None:
        """Reset the step count within the attempt, as after another `attach`.

        Args:
            rank: the first that has reported the new count; -1: the job as a whole.
        """
        follows_a_run = "end" in (self.phase, self.rank_phase.get(rank))
        behind = dict(enumerate(self.rank_step)) if rank >= 0 else {}
        behind.pop(rank, None)
        self.begin(self.attempt, now)
        self.reported = self.started_over = True
        self.follows_a_run = follows_a_run
        self.behind = behind
        if follows_a_run:
            self.steps.clear()  # the next run may have another step time

    def has_reached(self, steps: NodeSteps) -> bool:
        """Return whether ranks report a step that the job has reached already in this attempt.

        This is False if one of them has exited, or has reported a later step before.
        """
        shared, ranks = steps.shared, steps.ranks
        return (
            shared.attempt in (None, self.attempt)
            and not self.behind
            and (not self.exits or self.exits.keys().isdisjoint(ranks))
            and min(ranks) >= 0
            and max(ranks) < self.size
            and max(map(self.rank_step.__getitem__, ranks)) <= steps.step <= self.step
        )

    def record_steps_fast_path(self, steps: NodeSteps, now: float) -> None:
        """Apply steps for which `has_reached` holds, as `ClusterState.step` applies each."""
        reported = observed_t(steps.first, steps.shared, now)
        per_rank = steps.each
        for rank, age, seconds in zip_longest(
            steps.ranks, per_rank.age_s, per_rank.step_s, fillvalue=0
        ):
            if steps.step > self.rank_step[rank]:
                self.rank_step[rank] = steps.step
                self.rank_alive_t[rank] = reported - age - seconds
        self.is_new_step = False

    def finish_step(
        self, step: int, finished: float, began: float, seconds: float | None, now: float
    ) -> None:
        """Apply the first report of a step. `seconds`: its duration; None: not reported."""
        if seconds is None and self.step >= 0 and step == self.step + 1:
            seconds = finished - self.step_t
        if seconds is not None and seconds > 0:
            self.steps.add(seconds)
        advanced = step - self.step if self.step >= 0 else 1
        self.first_steps_left = max(0, self.first_steps_left - advanced)
        self.step, self.step_t = step, finished
        self.last_step_start_t = max(self.last_step_start_t, began)
        self.steps_seen += 1
        self.stalled.clear()
        self.stepping = self.reported = True
        self.hang_clock_start_t = now
        self.last_progress_t = max(self.last_progress_t, finished)
        self.recalled_hang = False
        if self.failed_t is not None and began > self.failed_t:
            self.failed_t = None
        if self.outcome is not None and began > self.ended_t and not self.ended:
            # Its ranks were started again without a new attempt.
            self.outcome = None
            self.exits.clear()
            self.exit_keys = ExitKeys(self.key)
        if self.phase not in ("train", None):
            self.phase, self.phase_t = "train", now

    def apply_phase(self, signal: Signal, payload: PhasePayload, now: float) -> bool:
        """Apply a phase, or progress within one. Return False if it predates a `start_over`."""
        phase, rank = str(signal.value), -1 if signal.rank is None else signal.rank
        self.reported = True
        if self.is_behind(rank, now):
            if phase == "end":
                return False
            if phase == "init":
                del self.behind[rank]
        elif phase == "init" and (self.stepping or self.phase not in ("init", None)):
            self.start_over(rank, now)
        progress = payload.progress
        progress_t = max(self.last_progress_t, observed_t(signal, payload, now))
        # A rank in trouble reports a counter that has grown since its last phase, but long ago.
        moves = payload.situation not in ("stalled", "exception")
        if moves and progress is not None and self.progress.get(rank) != progress:
            self.progress[rank] = progress
            self.hang_clock_start_t = now
            self.last_progress_t = progress_t
            if rank >= 0:
                self.rank_alive_t[rank] = max(self.rank_alive_t[rank], min(signal.t, now))
        known = self.common_phase if rank < 0 else self.rank_phase.get(rank)
        if known != phase:
            self.rank_phase[rank], self.rank_phase_t[rank] = phase, now
            if moves:
                self.hang_clock_start_t = now
                self.last_progress_t = progress_t
        if self.last_progress_t > self.attempt_start_t:
            self.recalled_hang = False
        self.common_phase = phase if rank < 0 else None
        has_failed = phase == "end" and payload.situation == "exception"
        if phase == "end" and not has_failed:
            self.unfinished.discard(rank)
        else:
            self.unfinished.add(rank)
        is_of_job = rank <= 0 or phase not in ("train", "end")
        if phase != self.phase and is_of_job and not has_failed:
            self.phase, self.phase_t = phase, now
            if phase in ("init", "train"):
                self.progress.clear()
        if rank < 0:
            self.rank_phase.clear()
            self.unfinished.clear()
        elif payload.situation == "stalled":
            self.stalled[rank] = payload.open_step
        else:
            self.stalled.pop(rank, None)
        return True

    def is_behind(self, rank: int | None, now: float) -> bool:
        """Return whether a rank's reports may still predate the last `start_over`."""
        return rank in self.behind and now - self.attempt_start_t < STARTING_OVER_SECONDS

    @property
    def is_plain(self) -> bool:
        """Whether it was only found among a node's processes, and reports nothing itself."""
        return self.is_adopted and not self.reported

    @property
    def has_no_ranks(self) -> bool:
        """Whether every rank of this attempt has ended, so that it cannot hang."""
        return 0 < self.size == len(self.exits)

    @property
    def has_ended_unseen(self) -> bool:
        """Whether all ranks that report progress have ended, and it is not known how."""
        return (
            self.reported
            and self.last_progress_t <= self.unseen_exit_t
            and (self.outcome, self.failed_t) == (None, None)
            and 0 < self.size <= len(self.unseen_exits) + len(self.exits)
            and self.size == len(self.unseen_exits.union(self.exits))
        )

    @property
    def has_ended_well(self) -> bool:
        """Whether every rank of this attempt has ended with status 0."""
        return self.has_no_ranks and not any(code for code, _ in self.exits.values())

    @property
    def launchers_left(self) -> bool:
        """Whether the launchers of all ranks have left on a signal."""
        return 0 < self.size == len(self.without_launcher)

    @property
    def is_busy(self) -> bool:
        """Whether it reports its progress, and is in a phase that makes some."""
        return self.reported and self.phase not in ("idle", "end")

    @property
    def is_watched(self) -> bool:
        """Whether progress is expected: this attempt has reported some, or one before it has."""
        return self.reported or (self.attempt > 1 and len(self.steps) > 0)

    @property
    def run(self) -> str:
        """What successive jobs of one training have in common: the name and the owner."""
        return f"{self.owner.namespace}/{self.user or 0}/{self.name}"

    def epoch_of(self, attempt: int, payload: JobPayload, t: float) -> int:
        """Return the epoch that a report of this job's ranks, made at `t`, belongs to."""
        if payload.epoch is not None:
            return payload.epoch
        if attempt > self.attempt:
            return self.epoch
        outcome = self.outcome if self.has_no_ranks else None
        is_again = has_later_fence(self.described, attempt, payload)
        is_next = follows_an_end(self.described, outcome, attempt, payload, t)
        return self.epoch + (is_again or is_next)

    def has_new_processes(self, report: Signal, payload: JobPayload, t: float) -> bool:
        """Return whether ranks that ran at `t` have replaced the known ones, under no new number.

        So it is with the next step of an allocation, and with a scheduler that counts no attempts.
        """
        is_recalled_end = self.is_inactive and self.outcome is not None and not self.knows_exits
        if (self.has_ended_well or is_recalled_end) and t > self.ended_t:
            return not 0 < payload.fence == self.described.fence
        if report.source not in RANK_SOURCES or self.job.launcher:
            return False
        # With `base`, another node of the same torchrun is about to report the next number.
        is_dead = self.has_no_ranks and self.outcome == "dead" and "base" not in report.data
        if is_dead and t > self.ended_t:
            return True
        if self.lost_at_boot and len(self.lost_at_boot.keys() | self.exits) == self.size:
            return t > self.attempt_start_t
        nodes = {node for node, _ in payload.slots or ()}
        if not (nodes and self.size) or report.value != self.attempt:
            return False
        is_over = is_dead or self.has_ended_well
        # Nodes report one by one. Only the first change finds steps or exits.
        has_run = (self.stepping or bool(self.exits)) and t > self.attempt_start_t and not is_over
        return nodes.isdisjoint(self.node_ranks) or (has_run and nodes != self.node_ranks.keys())

    def ended_nodes(self) -> dict[str, float]:
        """Return the nodes whose ranks have all exited or been lost in a boot, and since when."""
        ends = self.lost_at_boot | {rank: t for rank, (_, t) in self.exits.items()}
        return {
            node: max(ends[rank] for rank in ranks)
            for node, ranks in self.node_ranks.items()
            if all(rank in ends for rank in ranks)
        }

    def recall(self, known: KnownJob, now: float) -> None:
        """Continue with the progress that the engine before this one had recorded."""
        self.phase, self.phase_t, self.hang_clock_start_t = known.phase, now, now
        self.knows_exits = known.stop is None and known.phase != "end"
        self.step = known.step
        self.reported = known.step >= 0 or known.phase is not None
        self.recalled_hang = known.stop == "hang"
        if known.left_seconds is not None:
            self.left_t = now - known.left_seconds
            self.is_inactive = known.left_seconds >= ENDED_SECONDS
        if known.stop in ("failed", "dead"):
            self.failed_t = now
        if known.stop not in (None, "hang", "failed"):
            self.outcome = known.stop
            self.ended_t = now
        if known.launchers_left:
            self.without_launcher = set(range(self.size))
        self.stepping = known.step >= 0
        self.first_steps_left = known.first_steps_left if self.stepping else FIRST_STEPS
        if known.step_seconds is not None:
            for _ in range(STEP_TIME_WINDOW):
                self.steps.add(known.step_seconds)
            self.steps_seen = 1

    def life_of(self, node: str) -> float:
        """Return the latest time at which the job's ranks on `node` were certainly alive, or NEVER.

        That is when one of them began a step that it finished, or made other progress. In a
        synchronous job any rank's step counts, because none can finish without all members.
        """
        ranks = self.node_ranks.get(node, ())
        own = max((self.rank_alive_t[rank] for rank in ranks), default=NEVER)
        return max(own, self.last_step_start_t) if self.synchronous and ranks else own
