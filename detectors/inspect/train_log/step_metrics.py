"""Apply the live detection rules to the per-step metrics in a training log.

Step lines report loss, gradient norm, learning rate and step time.

Each file's step lines pass through an engine as `step` signals. No council is used: with one job
and one witness it would only repeat the witness's votes. Only small windows are kept, so a log may
have any length.
"""

import math
import re
from collections import deque
from itertools import pairwise
from statistics import median
from typing import Final, cast

from msgspec import structs

from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.thresholds import HINDSIGHT
from detectors.core.rules.analysis.loss_trend import BLOCK_REPORTS
from detectors.core.rules.base import RuleContext
from detectors.core.rules.jobs.steps import StepRules
from detectors.core.rules.suspicions import SuspicionTable
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, finding
from detectors.inspect.train_log.epochs import is_next_epoch
from detectors.inspect.train_log.loss_regressions import (
    Levels,
    RunEnding,
    as_usual,
    at_the_end,
    in_hindsight,
    refuted,
)
from detectors.inspect.train_log.step_times import StampedStepTimes
from outrider.catalogue import FAULTS, RESPONSES, Culprit, Response
from outrider.config.policy import Policy
from outrider.incidents import Verdict, Vote
from outrider.model.fleet import Fleet, Job
from outrider.parsers.text.rules import Record
from outrider.signals import MetricValue, Signal, SnapshotPayload, StepPayload

CORRUPTED_STEPS: Final = (
    "Stop before the next snapshot is written; later snapshots hold corrupted weights.",
    "Roll back to the last snapshot before the first bad step and look at that step's batch.",
    "Repeat that step from the snapshot on other GPUs: the same NaN means program or data, "
    "another answer means a device.",
)
#: By the reason of a vote, or else by its fault.
_STEPS: Final = {
    "job.loss_nan": CORRUPTED_STEPS,
    "job.loss_spike": (
        "Resume from a snapshot before the rise, and skip its batches or lower the learning rate.",
    ),
    "spike": ("See whether the loss comes back; if not, resume from a snapshot before the jump.",),
    "trend": ("Compare with the validation loss, or with a run that is known to be good.",),
}
#: Which fault explains the others: one corrupted run shows in several metrics.
ORDER: Final = (
    "job.loss_nan",
    "gpu.sdc",
    "job.resume_mismatch",
    "job.loss_spike",
    "job.loss_stagnant",
    "job.straggler",
)
#: Ranks of a job that the site does not describe; metrics of higher ones are taken for the whole
#: job's.
RANKS_MAX: Final = 4096
#: Files whose step lines are analyzed separately; further ones are analyzed with the last.
FILES_MAX: Final = 64
#: Step times and stamps that are remembered.
WINDOW: Final = 64
#: Step lines at the end of a file that a finding quotes.
_QUOTED_LINES: Final = 3
_WITNESS: Final = "inspect"
_NO_NODE: Final = ""
_NO_JOB: Final = "(a job)"
_EPOCH: Final = re.compile(r"(?i)epoch\W{0,4}(\d{1,9}) ?/ ?(\d{1,9})")


class LogStepMetrics:
    """The step lines of all files of a log.

    Args:
        context: the site's facts about the job.
        source: of their signals; `log` means that metrics may be rounded.
        earlier: those of the attempt before.
    """

    def __init__(
        self, context: Context, source: str = "log", earlier: LogStepMetrics | None = None
    ) -> None:
        #: The newest step lines of each file in earlier attempts.
        self._earlier: dict[str | None, StepLines] = earlier._newest() if earlier else {}
        self._context = context
        self._source = source
        self._files: dict[str | None, StepLines] = {}
        #: The first evaluation whose loss is not finite, unless a later one of its kind is.
        self.bad_evaluation: EvidenceLine | None = None

    def step(self, record: Record, line: int, file: str | None) -> None:
        """Add one step line."""
        assert record.step is not None, "a step line"
        if record.step.is_evaluation:
            loss = record.step.metrics.loss
            if self.bad_evaluation is None and _is_bad(loss):
                self.bad_evaluation = _line(record, line, file)
            elif (bad := self.bad_evaluation) is not None and not _is_bad(loss):
                is_same = bad.file == file and _words_before_loss(bad.text) == _words_before_loss(
                    record.text
                )
                self.bad_evaluation = None if is_same else bad
            return
        (self._files.get(file) or self._lines_of(file)).step(record, line, file)

    def started(self, kind: str, step: int | None, file: str | None) -> None:
        """Record that the job loaded a snapshot (`resumed`), or started in another way."""
        lines = self._lines_of(file)
        if kind == "resumed" and not lines.last_line and file in self._earlier:
            lines.continue_from(self._earlier.pop(file))
        lines.started(step if kind == "resumed" else None)

    def _newest(self) -> dict[str | None, StepLines]:
        return self._earlier | {
            file: lines for file, lines in self._files.items() if lines.has_history
        }

    def _lines_of(self, file: str | None) -> StepLines:
        """Return the step lines of a file, also of one that is new."""
        if file not in self._files:
            if len(self._files) >= FILES_MAX:
                return next(reversed(self._files.values()))
            self._files[file] = StepLines(self._context, self._source)
        return self._files[file]

    def trouble_began(self) -> None:
        """Split the step times: what was measured so far is the time before the trouble."""
        for lines in self._files.values():
            lines.trouble_began()

    def slowdown(self) -> float | None:
        """Return how many times longer steps last since the trouble began; None: not known."""
        ratios = [
            ratio for lines in self._files.values() if (ratio := lines.slowdown()) is not None
        ]
        return max(ratios, default=None)

    def has_steps(self) -> bool:
        """Return whether any step was printed."""
        return any(lines.last_line for lines in self._files.values())

    def last_line(self, file: str | None) -> int:
        """Return the number of a file's last step line; 0 if it has none."""
        return self._files[file].last_line if file in self._files else 0

    def has_printed_all_steps(self) -> bool:
        """Return whether the next step line of a file would be beyond the run's last step."""
        return any(lines.has_printed_all_steps for lines in self._files.values())

    def has_made_last_step(self) -> bool:
        """Return whether the newest step line of a file is that of the run's last step."""
        return any(lines.has_made_last_step for lines in self._files.values())

    def has_steps_left(self) -> bool:
        """Return whether the newest step line of a file names a later step as the run's last."""
        return any(lines.has_steps_left for lines in self._files.values())

    def last_progress(self) -> tuple[float, float] | None:
        """Return the stamp of the last step line, and the usual time between two.

        None: they are not known.
        """
        stamps = sorted(stamp for lines in self._files.values() for stamp in lines.stamps)
        gaps = sorted(b - a for a, b in pairwise(stamps) if b > a)
        return (stamps[-1], gaps[len(gaps) // 2]) if len(stamps) >= 3 and gaps else None

    def healthy_after(self, line: int) -> bool:
        """Return whether a step line follows `line`, and the metrics are good."""
        return any(lines.last_line > line and not lines.is_bad() for lines in self._files.values())

    def findings(self, end: RunEnding) -> list[Finding]:
        """Return at most one finding: the fault that explains the others."""
        files = self._files.values()
        bad = set().union(*(lines.bad_ranks for lines in files))
        printers = set().union(*(lines.printers for lines in files))
        outlier = bad.pop() if len(bad) == 1 and len(printers) > 1 else None
        found = [found for lines in files for found in lines.findings(outlier, end)]
        found.sort(
            key=lambda found: ORDER.index(found.fault) if found.fault in ORDER else len(ORDER)
        )
        severe = [candidate for candidate in found if candidate.severity >= RESPONSES.index("page")]
        shown = [candidate for candidate in found if candidate.severity] or found
        return (severe or [found for found in shown if found.state == "open"] or shown)[:1]


class StepLines:
    """The step lines of one file, and the rules that judge them."""

    def __init__(self, context: Context, source: str) -> None:
        self._context = context
        self._source = source
        slots = [(_NO_NODE, -1)] * (max(context.ranks, default=RANKS_MAX - 1) + 1)
        for rank, (node, gpu) in context.ranks.items():
            slots[rank] = (node, -1 if gpu is None else gpu)
        self._job = context.job_name or _NO_JOB
        self._fleet = Fleet(jobs=(Job(job=self._job, slots=tuple(slots)),))
        self._size = len(slots)
        #: When the newest finite loss other than 0 came, and when each vote last changed.
        self._real_t = 0.0
        self._voted_t: dict[str, float] = {}
        self._evidence: dict[float, EvidenceLine] = {}
        # A log's lines may have no time: only their order counts, and silence means nothing.
        self._t = 0.0
        self._attempt = 1
        self._has_epoch_0 = False
        self._start_seen = False
        #: Whether steps count again without a line about a restart.
        self._is_unannounced = False
        self._restored: int | None = None
        #: Last step of each rank in this attempt (None: the lines name no rank).
        self._last: dict[int | None, int] = {}
        self._stamped_times = StampedStepTimes()
        #: Ranks that print step lines, and those whose loss was not finite.
        self.printers: set[int | None] = set()
        self.bad_ranks: set[int | None] = set()
        self._newest: deque[tuple[Record, int, str | None]] = deque(maxlen=BLOCK_REPORTS)
        self.stamps: deque[float] = deque(maxlen=WINDOW)
        self._times: deque[float] = deque(maxlen=WINDOW)
        self._times_before: list[float] = []
        self._cluster = ClusterState(self._fleet)
        self._suspicions = SuspicionTable(_WITNESS, math.inf, HINDSIGHT)
        policy = Policy().with_limits(self._context.reading_limits)
        self._rules = StepRules(RuleContext(self._cluster, self._suspicions, policy))
        self._votes: dict[str, Vote] = {}
        self._levels = Levels()

    @property
    def last_line(self) -> int:
        """The number of the last step line."""
        return self._newest[-1][1] if self._newest else 0

    @property
    def has_made_last_step(self) -> bool:
        """Whether the last step line reads as `step 900/900` does, and no epoch is left."""
        if not self._newest:
            return False
        record = self._newest[-1][0]
        step = record.step
        if step is None or step.number is None or step.number != step.metrics.total:
            return False
        if _EPOCH.search(record.text):
            return is_of_last_epoch(record.text)
        return not (step.is_bare_count and "epoch" in record.text.lower())

    @property
    def has_printed_all_steps(self) -> bool:
        """Whether the last step lines read as `step 800/950` and `step 900/950` do.

        Steps and epochs may count from 0, so that `899/900` is the last one too.
        """
        steps = [record.step for record, _, _ in self._newest if record.step]
        if not steps or (last := steps[-1].number) is None or not steps[-1].metrics.total:
            return False
        before = [step.number for step in steps if step.number is not None and step.number < last]
        if not before or 2 * last - before[-1] < steps[-1].metrics.total:
            return False
        text = self._newest[-1][0].text
        if epoch := _EPOCH.search(text):
            return int(epoch[1]) + self._has_epoch_0 >= int(epoch[2])
        return self._attempt == 1 and not steps[-1].is_bare_count

    @property
    def has_steps_left(self) -> bool:
        """Whether the last step line reads as `step 200/900` does."""
        step = self._newest[-1][0].step if self._newest else None
        if step is None or step.number is None or step.is_bare_count:
            return False
        return step.number < (step.metrics.total or 0)

    def step(self, record: Record, line: int, file: str | None) -> None:
        """Add one step line."""
        found = record.step
        assert found is not None, "a step line"
        payload = found.metrics
        step = found.number
        rank = record.rank
        last = self._last.get(rank, -1)
        if last < 0:
            self.printers.add(rank)
            epoch = _EPOCH.search(record.text)
            self._has_epoch_0 |= epoch is not None and int(epoch[1]) == 0
        if step is None:
            step = last + 1
        if step < last or self._start_seen:
            is_epoch = bool(self._newest) and is_next_epoch(self._newest[-1][0].text, record.text)
            self._levels.epoch_before = self._level() if is_epoch else None
            self._next_attempt()
        self._last[rank] = step
        if payload.step_s is not None:
            self._times.append(payload.step_s)
        step_seconds = None
        if record.wall is not None:
            self.stamps.append(record.wall)
            if not self._times and not self._times_before and found.number is not None:
                step_seconds = self._stamped_times.add(rank, found.number, record.wall)
        self._newest.append((record, line, file))
        loss = payload.loss
        if type(loss) is float:
            if math.isfinite(loss):
                self._levels.add(loss)
                if loss:
                    self._real_t = self._t
            else:
                self.bad_ranks.add(rank)
        if self._attempt > 1:
            payload.attempt = self._attempt
        self._t = t = self._t + 1e-6
        if rank is not None and rank >= self._size:
            rank = None
        signal = Signal(t=t, kind="step", job=self._job, rank=rank, value=step, source=self._source)
        if step_seconds is not None:
            payload = structs.replace(payload, step_s=step_seconds)
        if self.judge(signal, payload):
            self._evidence[t] = _line(record, line, file)

    def _level(self) -> float | None:
        """Return the median of the newest finite losses; None: there are none."""
        finite = self._newest_losses()
        return median(finite) if finite else None

    def _newest_losses(self) -> list[float]:
        losses = (record.step.metrics.loss for record, _, _ in self._newest if record.step)
        return [loss for loss in losses if type(loss) is float and math.isfinite(loss)]

    def judge(self, signal: Signal, payload: StepPayload | SnapshotPayload) -> bool:
        """Apply the rules to a step or a restored snapshot; return whether a suspicion changed."""
        t = signal.t
        if not isinstance(payload, StepPayload):
            self._rules.snapshot(signal, payload, t)
        elif (state := self._cluster.step(signal, payload, t)) is not None:
            self._rules.step_reported(state, signal, payload, t)
        if not self._suspicions.dirty:
            return False
        self._collect_votes(t)
        return True

    def _collect_votes(self, t: float) -> None:
        for vote in self._suspicions.changed(t):
            is_new = vote.key not in self._votes
            is_baseless = self._is_unannounced or vote.verdict is Verdict.CLEAR
            if not (vote.fault == "job.resume_mismatch" and is_new and is_baseless):
                self._votes[vote.key] = self._reword_for_log(vote)
                self._voted_t[vote.key] = t

    def _reword_for_log(self, vote: Vote) -> Vote:
        """Return a vote that speaks of no attempt unless the log has announced one."""
        if self._is_unannounced and vote.verdict is Verdict.CLEAR and "in attempt" in vote.reason:
            why = "the steps count from the start again, as in another epoch or run"
            return structs.replace(vote, reason=why)
        return vote

    def started(self, restored: int | None) -> None:
        """Record that the job starts again.

        `restored`: the step of the snapshot, if the log names it.
        """
        self._start_seen = True
        if restored is not None:
            self._restored = restored

    def continue_from(self, earlier: StepLines) -> None:
        """Take over the rules of an earlier attempt, which compare a resumed run with it."""
        self._cluster = earlier._cluster
        self._suspicions = earlier._suspicions
        self._rules = earlier._rules
        self._levels = earlier._levels
        self._attempt = earlier._attempt
        self._t = earlier._t

    @property
    def has_history(self) -> bool:
        """Whether its rules have seen a step, in this attempt or in one that it continues."""
        return self._t > 0

    def _next_attempt(self) -> None:
        """Begin another attempt of the job with the next step."""
        self._attempt += 1
        self._is_unannounced = self._source == "log" and not self._start_seen
        self._start_seen = False
        self._last.clear()
        self._stamped_times.restart()
        if self._restored is not None:
            self._t += 1e-6
            signal = Signal(
                t=self._t,
                kind="snapshot",
                job=self._job,
                value=self._restored,
            )
            contents = {"state": "restored"}
            self.judge(signal, SnapshotPayload(state="restored", contents=contents))
            self._restored = None

    # --- step times ---

    def trouble_began(self) -> None:
        """See `LogStepMetrics.trouble_began`."""
        if not self._times_before:
            self._times_before = list(self._times)
            self._times.clear()

    def slowdown(self) -> float | None:
        """See `LogStepMetrics.slowdown`.

        Without a step before the trouble, the first one after it is taken for one before: most of
        its time had passed already.
        """
        after = list(self._times)
        before = self._times_before or (after[:1] if len(after) >= 3 else [])
        if not self._times_before:
            after = after[1:]
        return median(after) / median(before) if after and before and median(before) > 0 else None

    # --- findings ---

    def is_bad(self) -> bool:
        """Return whether the loss is suspected to be not finite now."""
        return any(
            vote.fault == "job.loss_nan" and vote.verdict is Verdict.FAULTY
            for vote in self._votes.values()
        )

    def findings(self, odd_rank: int | None, end: RunEnding) -> list[Finding]:
        """Return a finding for each suspicion, healed ones too.

        Args:
            odd_rank: the only rank whose loss was not finite, while others' were.
        """
        newest = (self._by_result(vote, odd_rank, end) for vote in self._votes.values())
        return [in_hindsight(found, end) for found in newest]

    def _by_result(self, vote: Vote, odd_rank: int | None, end: RunEnding) -> Finding:
        """Return the finding of a vote, as the rest of its run lets it appear."""
        found = self._finding(vote, odd_rank)
        if found.fault == "job.straggler":
            return self._stamped_times.confirm(found, end)
        level = self._level()
        if found.state != "open" or level is None:
            return found
        last = self._newest[-1][0].step
        loss = last.metrics.loss if last else None
        if vote.reason_code == "flat" or vote.fault == "job.loss_spike":
            if type(loss) is float:
                level = max(level, loss)  # it may have diverged in its last steps
            if found.fault == "job.loss_spike" and (usual := as_usual(found, self._levels, level)):
                return usual
            is_over = end is RunEnding.REACHED
            return at_the_end(found, self._levels, level) if is_over else found
        is_real = self._real_t >= self._voted_t[vote.key] and level != 0
        return refuted(found, vote.reason_code, self._levels, has_real_losses=is_real)

    def _finding(self, vote: Vote, odd_rank: int | None) -> Finding:
        healed = vote.verdict is Verdict.CLEAR
        rank = vote.subject.rank
        if rank is None and vote.fault == "job.loss_nan":
            rank = odd_rank
        lines = [
            self._evidence[evidence.t] for evidence in vote.evidence if evidence.t in self._evidence
        ]
        lines += [_line(*step_line) for step_line in list(self._newest)[-_QUOTED_LINES:]]
        return finding(
            vote.fault,
            self._context.rank_subject(rank),
            _sentence(vote.evidence[0].text if healed and vote.evidence else vote.reason)
            + (f" It healed: {vote.reason.replace(_NO_JOB, 'the job')}." if healed else ""),
            evidence=list({(line.file, line.line): line for line in lines}.values()),
            culprit=cast(Culprit, vote.culprit),
            response="watch" if healed else cast(Response, vote.response),
            repair="fix_data" if vote.culprit == "data" else None,
            state="resolved" if healed else "open",
            next_steps=() if healed else _next_steps(vote),
        )


def is_of_last_epoch(text: str) -> bool:
    """Return whether a line reads as `Epoch 30/30` does."""
    epoch = _EPOCH.search(text)
    return epoch is not None and int(epoch[1]) == int(epoch[2])


def _next_steps(vote: Vote) -> tuple[str, ...]:
    """Return what to do about a file's finding; a site's own commands have no record of it."""
    if steps := _STEPS.get(vote.reason_code or "") or _STEPS.get(vote.fault):
        return steps
    return tuple(
        command for command in FAULTS[vote.fault].first_commands if command != "outrider incidents"
    )


def _is_bad(loss: MetricValue) -> bool:
    """Return whether a loss was reported and is not finite."""
    return type(loss) is float and not math.isfinite(loss)


def _words_before_loss(text: str) -> list[str]:
    """Return the words of a line up to its loss, which tell evaluations apart."""
    return re.findall(r"[a-z]+", text.lower().partition("loss")[0])


def _line(record: Record, line: int, file: str | None) -> EvidenceLine:
    return EvidenceLine(line=line, text=record.text.strip(), file=file)


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."
