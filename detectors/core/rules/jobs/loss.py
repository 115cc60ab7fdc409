"""Detect anomalies in the training loss and related metrics.

A loss may be NaN, missing or far too high, stay the same, stop falling, or stay above its best.

A bad loss alone never drains a node: only a rerun of the steps (`reruns.py`) shows whether the
data, the program or a GPU caused it.
"""

import math
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import repeat
from operator import eq

from msgspec import UNSET

from detectors.core.cluster.engine_memory import EngineMemory
from detectors.core.cluster.job_state import JobState
from detectors.core.rules.analysis.loss_flatness import Flatness
from detectors.core.rules.analysis.loss_trend import (
    BLOCK_REPORTS,
    LossCurve,
    SpikeNorms,
    is_healing,
)
from detectors.core.rules.base import RuleContext
from outrider.incidents import VoteDetails, confirmation
from outrider.model.job_keys import from_short_form
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import NUMBER, PRINTED, Signal, StepPayload, Subject, as_metric_value

#: Equal losses in a row that are no chance, by the significant digits that are reported; with more
#: digits `EQUAL_STEPS_FINE`. From report to report a loss changes by about 1 %, so two losses of d
#: digits are equal with a chance of 10^(3 - d), and a run of this length with one of about 1e-9. In
#: 42 public runs, of six digits, the longest run is two.
EQUAL_STEPS = {1: 200, 2: 100, 3: 40, 4: 10}
EQUAL_STEPS_FINE = 5
#: A job that repeats its last known loss in between has equal runs all the time: a longer one is
#: this many times the longest.
EQUAL_RUN_TIMES = 3
#: Equal losses in a job whose loss has hardly changed before: programs report a constant until they
#: have a real value. Watched only.
NEVER_CHANGED_STEPS = 50
#: Losses of exactly 0 in a row, after real ones (above `REAL_LOSS`), that mean NaN: trainers
#: that filter NaN print 0.
ZERO_STEPS, REAL_LOSS = 3, 0.05
#: Steps without a loss, in a job that reports one, before its absence means NaN. One alone may be a
#: line that was cut off.
MISSING_STEPS = 2
#: A gradient norm that is not finite for this many steps; single ones are how loss scaling works.
NORM_STEPS = 3
#: The same while the loss is finite, or while the loss scaler skips: from 2**32 it skips a step for
#: each halving until it fits.
SCALED_NORM_STEPS = 50
#: Steps and reports that a job must have before a jump is judged. A log's line may cover a
#: hundred steps.
HISTORY_STEPS, HISTORY_REPORTS = 10, 3
#: With fewer reports the usual change of a loss is hardly known, so a spike must be so many times
#: as high.
SURE_REPORTS, UNSURE_TIMES = 20, 2
#: Losses that make the history, and how often its medians are taken: they move slowly, and cost
#: more than all the rest.
WINDOW, REFRESH_REPORTS = 64, 8
#: Reports in a row with a gradient norm of 0 after which nothing is learnt; one batch may have no
#: gradient. `resume.py` judges a learning rate of 0.
ZERO_REPORTS = 15
#: Updates without a change of any parameter after which nothing is learnt.
UNCHANGED_UPDATES = 8
#: Fewer ranks that agree are no majority against one.
REPLICAS_MIN = 4
#: Steps in which all replicas agreed before one that differs is a fault.
AGREED_STEPS = 8
#: Steps remembered at which earlier attempts of a job were corrupted.
CORRUPTED_MAX = 64

#: Reasons for `job.loss_stagnant`; a later one is stronger.
_STAGNANT = ("", "trend", "reference", "flat", "trend_and_reference", "equal", "idle", "frozen")
_TREND_REASONS = ("trend", "reference", "trend_and_reference")
#: Placeholder for the attempt of a series that a restarted witness has from its memory.
_RECALLED = "(recalled)"
#: Loss and gradient norm of one rank in one step.
_StepMetrics = tuple[float, float | None]


@dataclass(slots=True)
class _Series:
    """The metrics of one attempt of a job."""

    incarnation: str
    #: The newest losses, as many as make a flat one.
    recent: deque[float]
    course: LossCurve
    first_step: int = -1
    reference_step: int = -1
    step: int = -1
    #: Losses reported, and the rank that reported the last one.
    reported: int = 0
    reporter: int | None = None
    missing: int = 0
    longest_gap: int = 0
    #: Why the loss is suspected to be stagnant, one of `_STAGNANT`; empty: it is not.
    stagnant: str = ""
    equal: int = 1
    longest_equal: int = 1
    zeros: int = 0
    #: Whether the loss need not fall, so that a rise, a plateau and a 0 are no evidence.
    has_moving_target: bool = False
    last: float | None = None
    scale: float | None = None
    skipped: int = 0
    #: Rank -> first step and number of its reports in a row whose gradient norm is not finite.
    bad_norms: dict[int | None, tuple[int, int]] = field(default_factory=dict)
    #: Reports in a row with a gradient norm of 0.
    idle: int = 0
    #: Ranks by what they last reported of their parameters.
    changing: set[int | None] = field(default_factory=set)
    frozen: set[int | None] = field(default_factory=set)
    above: int = 0
    #: By how much the newest losses of a spike are too high, and whether it has paged.
    rises: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW))
    has_diverged: bool = False
    norms: SpikeNorms = field(default_factory=SpikeNorms)
    #: Losses that are no jump, and the changes between them.
    losses: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW))
    changes: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW))
    #: No loss below this is a jump.
    calm: float = -math.inf
    flatness: Flatness = field(default_factory=Flatness)
    #: First step that is not finite, and the rank that reported it; whether another rank had a
    #: finite loss in that step.
    nan: tuple[int, int | None] | None = None
    nan_alone: bool = False
    #: The last step with a finite loss before that.
    finite_step: int = -1
    bad_steps: int = 0
    #: Metrics of each rank in the present step; for how many steps in a row all ranks agreed.
    rank_losses: dict[int, float] = field(default_factory=dict)
    rank_norms: dict[int, float] = field(default_factory=dict)
    agreed: dict[str, int] = field(default_factory=dict)
    suspected: set[str] = field(default_factory=set)


class LossRule:
    """Judge the loss of jobs for one witness."""

    def __init__(self, context: RuleContext) -> None:
        self.cluster = context.cluster
        self.suspicions = context.suspicions
        self.thresholds = context.suspicions.thresholds
        self.policy = context.policy
        self.rules = context.rules
        self._series: dict[str, _Series] = {}
        #: job -> first corrupted step -> attempts in which it was the first.
        self._corrupted_steps: dict[str, dict[int, set[int]]] = {}

    def has_reported(self, job: str) -> bool:
        """Return whether the job has reported metrics before.

        Only then does their absence mean something.
        """
        return job in self._series

    def remember(self, memory: EngineMemory) -> None:
        """Add the course of each job that runs."""
        for name, series in self._series.items():
            state = self.cluster.jobs.get(name)
            if state and (known := series.course.memory(state.launch)):
                memory.losses[name] = known

    def recall(self, memory: EngineMemory) -> None:
        """Let the jobs that are still the same submission continue their course."""
        for name, known in memory.losses.items():
            state = self.cluster.jobs.get(from_short_form(name, known.launch))
            if state is not None and state.launch == known.launch:
                # As of an attempt before: the next step shows whether the run continues.
                self._series[state.key] = series = _Series(_RECALLED, deque(), LossCurve())
                series.course.recall(known)

    def forget(self, job: str) -> None:
        """Forget a job that is over."""
        self._series.pop(job, None)
        self._corrupted_steps.pop(job, None)

    def start_over(self, state: JobState, now: float) -> None:
        """Forget the losses of a job whose steps count from 0 again: they are of another run."""
        self._series.pop(state.key, None)
        for fault in ("job.loss_nan", "job.loss_spike", "job.loss_stagnant"):
            self.suspicions.retract_subject(
                fault, Subject(job=state.key), now, "another run has begun", state.incarnation
            )

    def step(self, state: JobState, signal: Signal, payload: StepPayload, now: float) -> None:
        """Judge one finished step, reported by one rank or for the whole job."""
        step = signal.value
        series = self._series.get(state.key)
        if series is None or series.incarnation != state.incarnation:
            recent = deque[float](maxlen=self.policy.loss_flat_reports)
            # A job that goes back before its best level is another run, or repeats this one.
            resumes = series and isinstance(step, NUMBER) and step > series.course.level.best.step
            history = series.course if series and resumes else LossCurve()
            series = self._series[state.key] = _Series(state.incarnation, recent, history)
        if not isinstance(step, NUMBER):
            return
        if payload.unchanged is not None:
            self._parameters(state, series, signal.rank, payload, now)
        loss, norm = payload.loss, payload.grad_norm
        has_loss = loss is not UNSET
        # Most metrics are numbers already, and this runs for each step of each rank.
        if not isinstance(loss, float):
            loss = as_metric_value(loss) if has_loss else None
        if not isinstance(norm, float):
            norm = None if norm is UNSET else as_metric_value(norm)
        finite = loss is not None and math.isfinite(loss)
        is_bad_norm = norm is not None and not math.isfinite(norm)
        is_scaled = payload.scale is not None or payload.skipped
        if is_scaled and (finite or not has_loss) and _is_skipped(series, payload):
            self._skipped(state, series, signal, payload, now)
            return
        if is_bad_norm and _is_filtered(series, signal.rank, payload, loss):
            has_loss, finite, loss = True, False, None
        if is_bad_norm or (has_loss and not finite):
            self._not_finite(state, series, signal, loss, has_loss, now)
        elif series.bad_norms and norm is not None:
            series.bad_norms.pop(signal.rank, None)
        if finite and signal.rank is not None:
            assert loss is not None
            known_norm = None if is_bad_norm else norm
            self._finite_beside(state, series, int(step), signal.rank, now)
            self._replica(state, series, int(step), signal.rank, (loss, known_norm), now)
        # Only a few ranks report it, so not with the first report of each step.
        if payload.reference_loss and loss and finite and step > series.reference_step:
            series.reference_step = int(step)
            if series.course.reference.add(int(step), loss, payload.reference_loss):
                self._trend(state, series, now)
        if step <= series.step:
            return
        if series.first_step < 0:
            series.first_step = int(step)
        series.step = int(step)
        # A log rounds small numbers to 0.
        if norm is not None and signal.source not in PRINTED:
            self._norm(state, series, norm, now)
        if has_loss:
            series.reported += 1
            series.reporter = signal.rank
            if series.missing:
                series.longest_gap = max(series.longest_gap, series.missing)
                series.missing = 0
            if finite:
                assert loss is not None
                series.has_moving_target = bool(payload.moving_target)
                self._value(state, series, loss, now)
                if norm is not None and 0 < norm < math.inf:
                    series.norms.add(norm, in_spike=series.above > 0)
        elif series.reported and (signal.rank is None or not series.rank_losses):
            series.missing += 1
            enough = max(MISSING_STEPS, 3 * series.longest_gap)
            if series.missing == enough and series.reported > 1:
                first = int(step) - series.missing + 1
                text = f"no loss has been reported since step {first}, and steps continue"
                self._suspect(state, "job.loss_nan", now, text, "loss_missing")

    def can_note(self, state: JobState, steps: NodeSteps) -> bool:
        """Return whether `step` would only keep the ranks' metrics, because nothing is wrong."""
        series, shared, per_rank = self._series.get(state.key), steps.shared, steps.each
        if series is None:
            return (
                not (per_rank.loss or per_rank.grad_norm or per_rank.unchanged)
                and shared.lr is UNSET
            )
        return (
            series.incarnation == state.incarnation
            and steps.step <= series.step
            and (series.nan is None and not series.bad_norms)
            and (not series.frozen and max(per_rank.unchanged, default=0) < UNCHANGED_UPDATES)
            and (not shared.skipped and shared.scale in (None, series.scale))
            and (not shared.reference_loss or steps.step <= series.reference_step)
        )

    def note(self, state: JobState, steps: NodeSteps) -> None:
        """Do what `step` does for each rank, if `can_note` holds."""
        series, per_rank = self._series.get(state.key), steps.each
        if series is None:
            return
        if per_rank.unchanged:
            series.changing.update(steps.ranks)
        if per_rank.loss and steps.step == series.step:
            series.rank_losses.update(zip(steps.ranks, per_rank.loss, strict=True))
            series.rank_norms.update(zip(steps.ranks, per_rank.grad_norm, strict=False))

    # --- not a number ---

    def _not_finite(
        self,
        state: JobState,
        series: _Series,
        signal: Signal,
        loss: float | None,
        has_loss: bool,
        now: float,
    ) -> None:
        step = int(signal.value or 0)
        bad_loss = has_loss and (loss is None or not math.isfinite(loss))
        norm_steps = SCALED_NORM_STEPS if loss is not None else NORM_STEPS
        is_new = step > series.step
        if not bad_loss:
            step, reports = series.bad_norms.get(signal.rank, (step, 0))
            series.bad_norms[signal.rank] = step, reports + 1
            if reports + 1 < norm_steps:
                return
        series.bad_steps += is_new
        if series.nan is None or (bad_loss and step < series.nan[0]):  # reports may come late
            rank = signal.rank if bad_loss else None  # a gradient norm is the whole job's
            series.nan = (step, rank)
            series.nan_alone = (
                rank is not None
                and step == series.step
                and bool(series.rank_losses.keys() - {rank})
            )
        elif bad_loss and series.nan[0] == step and series.nan[1] != signal.rank:
            # Several ranks in one step: the reduced sum was corrupted.
            series.nan = (step, None)
            series.nan_alone = False
        what = "loss" if bad_loss else f"gradient norm of {norm_steps} reports in a row"
        self._suspect_nan(state, series, what, now)

    def _skipped(
        self, state: JobState, series: _Series, signal: Signal, payload: StepPayload, now: float
    ) -> None:
        """Judge steps that the loss scaler left out.

        They have no loss, and an infinite norm, by design.
        """
        step = int(signal.value or 0)
        if step <= series.step:
            return
        series.step = step
        series.skipped += max(int(payload.skipped or 1), 1)
        lowest = series.scale is not None and series.scale <= 1
        if series.skipped >= (NORM_STEPS if lowest else SCALED_NORM_STEPS):
            text = (
                f"{series.skipped} steps in a row were skipped: gradients overflow at every loss "
                "scale"
            )
            self._suspect(state, "job.loss_nan", now, text, "skipped")

    def _finite_beside(
        self, state: JobState, series: _Series, step: int, rank: int, now: float
    ) -> None:
        """Name the rank with the bad loss if another has a finite one in that step."""
        if (
            series.nan is not None
            and series.nan[0] == step
            and series.nan[1] not in (None, rank)
            and not series.nan_alone
        ):
            series.nan_alone = True
            self._suspect_nan(state, series, "loss", now)

    def _suspect_nan(self, state: JobState, series: _Series, what: str, now: float) -> None:
        """Suspect the job, and its rank if another one had a finite loss then."""
        assert series.nan is not None
        step, rank = series.nan
        text = f"the {what} is not finite, first at step {step}"
        if series.nan_alone:
            text += f" on rank {rank}"
        if 0 <= series.finite_step < step - 1:  # not every step is reported
            text += f" or before (it was last seen finite at step {series.finite_step})"
        if series.nan_alone:
            self._suspect(state, "job.loss_nan", now, text, "not_finite_on_rank", rank=rank)
            return
        corrupted = self._corrupted_steps.setdefault(state.key, {})
        if step not in corrupted and len(corrupted) >= CORRUPTED_MAX:
            corrupted.clear()
        attempts = corrupted.setdefault(step, set())
        attempts.add(state.attempt)
        if len(attempts) > 1:
            text += f", as in {len(attempts)} attempts: its data or the program, no device"
            self._suspect(state, "job.loss_nan", now, text, "same_step", culprit="data")
        else:
            self._suspect(state, "job.loss_nan", now, text, "not_finite")

    def state_not_finite(self, state: JobState, signal: Signal, now: float) -> None:
        """Suspect a job whose rank refused to save a state that is not finite."""
        if self.suspicions.find("job.loss_nan", Subject(job=state.key), state.incarnation) is None:
            text = signal.text or f"the state of step {signal.value} is not finite"
            self._suspect(state, "job.loss_nan", now, text, "state_not_finite")

    def _healed(self, state: JobState, series: _Series, now: float) -> None:
        """Take a short NaN back, where the thresholds allow that."""
        most = self.thresholds.nan_healing_steps
        if most is not None and series.bad_steps <= most and not series.bad_norms:
            self._retract(state, series, "job.loss_nan", now, "the loss is finite again")
            series.nan = None
            series.bad_steps = 0

    # --- the series ---

    def _value(self, state: JobState, series: _Series, loss: float, now: float) -> None:
        """Judge a finite loss of a new step."""
        if series.skipped:
            series.skipped = 0
            if self.thresholds.nan_healing_steps is not None and series.nan is None:
                self._retract(state, series, "job.loss_nan", now, "a loss scale was found")
        last, above = series.last, series.above
        must_fall = not series.has_moving_target
        if last is not None:
            if loss == last:
                series.equal += 1
                if series.equal >= EQUAL_STEPS_FINE and (must_fall or loss != 0):
                    self._equal(state, series, now)
            else:
                if series.equal > 1:
                    series.longest_equal = max(series.longest_equal, series.equal)
                if series.stagnant == "equal":
                    self._not_stagnant(state, series, "equal", "the loss changes again", now)
                series.equal = 1
            if (loss > series.calm and must_fall) or above:
                self._jump(state, series, loss, now)
                above = series.above
            if above == 0:
                series.changes.append(abs(loss - last))
        if loss == 0 and must_fall:
            self._zero(state, series, now)
        else:
            series.zeros = 0
            if series.nan is not None:
                self._healed(state, series, now)
        if above == 0:
            series.losses.append(loss)
            if must_fall and series.course.trend.add(series.step, loss):
                self._trend(state, series, now)
        if series.course.level.add(series.step, loss, series.changes) and must_fall:
            self._level(state, series, now)
        series.last = loss
        if series.nan is None and not series.bad_norms:
            series.finite_step = series.step
        series.recent.append(loss)
        if series.reported % REFRESH_REPORTS == 0 and series.changes and must_fall:
            middle = _median(series.losses)
            series.calm = middle + self.policy.loss_spike_ratio / 2 * abs(middle)
            self._flat(state, series, now)

    def _parameters(
        self, state: JobState, series: _Series, rank: int | None, payload: StepPayload, now: float
    ) -> None:
        """Judge parameters that change on no rank; one stage of a pipeline may be frozen."""
        if (payload.unchanged or 0) < UNCHANGED_UPDATES:
            series.changing.add(rank)
            if series.frozen:
                series.frozen.discard(rank)
                self._not_stagnant(state, series, "frozen", "the parameters change again", now)
            return
        was_seen = rank in series.frozen or rank in series.changing
        series.changing.discard(rank)
        # At a rank's second report, a witness that has just started has heard the others too.
        if was_seen and not series.changing and series.nan is None:
            text = (
                f"no parameter has changed in {payload.unchanged} updates{_why_frozen(payload)}: "
                "direct evidence that nothing is learnt"
            )
            self._stagnant(state, series, "frozen", text, "unchanged", "page", now)
        series.frozen.add(rank)

    def _norm(self, state: JobState, series: _Series, norm: float, now: float) -> None:
        """Judge a gradient norm of 0: direct evidence that nothing is learned."""
        if norm:
            series.course.has_norm = True
            series.idle = 0
            if series.stagnant:
                self._not_stagnant(state, series, "idle", "there are gradients again", now)
        elif series.course.has_norm:
            series.idle += 1
            if series.idle == ZERO_REPORTS:
                text = (
                    f"the gradient norm has been 0 in {series.idle} reports: direct evidence that "
                    "nothing is learnt"
                )
                self._stagnant(state, series, "idle", text, "zero_norm", "page", now)

    def _trend(self, state: JobState, series: _Series, now: float) -> None:
        """Judge the trend and the distance to a reference run; only both together page."""
        trend, far = series.course.trend.stagnation, series.course.reference.distance
        if series.course.level.is_around_zero:
            trend = ""  # it is not meant to fall
        if trend and far:
            why, text = "trend_and_reference", f"{trend}; {far}"
        elif far:
            why, text = "reference", f"{far}; that is a comparison alone, without a flat trend"
        elif trend:
            why = "trend"
            text = f"{trend}; that is a trend alone, which a run that has converged has too"
        else:
            if series.stagnant in _TREND_REASONS:
                self._not_stagnant(state, series, series.stagnant, "the loss changes again", now)
            return
        if series.stagnant in _TREND_REASONS and series.stagnant != why:
            series.stagnant = ""
        self._stagnant(state, series, why, text, why, "page" if trend and far else "watch", now)

    def _level(self, state: JobState, series: _Series, now: float) -> None:
        """Judge a loss by its best level; a spike that is under way has its own report."""
        if text := series.course.level.divergence:
            if not series.has_diverged:
                self._suspect(state, "job.loss_spike", now, text, "above_best", response="page")
        elif not series.above:
            self._retract(state, series, "job.loss_spike", now, "the loss is back")

    def _stagnant(
        self,
        state: JobState,
        series: _Series,
        why: str,
        text: str,
        code: str,
        response: str | None,
        now: float,
    ) -> None:
        """Suspect a stagnant loss, unless that is suspected for a stronger reason."""
        if _STAGNANT.index(why) > _STAGNANT.index(series.stagnant):
            series.stagnant = why
            self._suspect(state, "job.loss_stagnant", now, text, code, response=response)

    def _not_stagnant(
        self, state: JobState, series: _Series, why: str, reason: str, now: float
    ) -> None:
        if series.stagnant == why:
            series.stagnant = ""
            self._retract(state, series, "job.loss_stagnant", now, reason)

    def _zero(self, state: JobState, series: _Series, now: float) -> None:
        """Judge a loss of exactly 0, which means NaN where the loss was real before."""
        series.zeros += 1
        before = _median if series.course.level.is_around_zero else max
        if series.zeros == ZERO_STEPS and before(series.losses) > REAL_LOSS:
            text = (
                f"the loss has been exactly 0 in {ZERO_STEPS} reports: trainers that filter NaN "
                "report that"
            )
            self._suspect(state, "job.loss_nan", now, text, "zero")

    def _equal(self, state: JobState, series: _Series, now: float) -> None:
        """Judge a loss that is exactly the same again."""
        assert series.last is not None
        digits = max(map(_digits, {*series.recent, series.last}))
        needed = max(
            EQUAL_STEPS.get(digits, EQUAL_STEPS_FINE),
            EQUAL_RUN_TIMES * series.longest_equal if series.longest_equal > 1 else 0,
        )
        history = self.thresholds.changing_loss_reports
        known = not history or (series.reported - series.equal >= history and any(series.changes))
        if not known:
            needed = max(needed, NEVER_CHANGED_STEPS)
        if series.equal >= needed:
            text = f"the loss has been exactly {series.last} for {series.equal} steps"
            text += ": direct evidence that nothing is learnt" if known else ""
            code = "exactly_equal" if known else "never_changed"
            response = None if known else "watch"
            self._stagnant(state, series, "equal", text, code, response, now)

    def _flat(self, state: JobState, series: _Series, now: float) -> None:
        """Judge a loss that still changes, and hardly."""
        changes = _median(series.changes)
        if not changes or series.last is None or series.stagnant == "equal":
            return
        enough = min(self.policy.loss_flat_reports, self.thresholds.flat_reports_max)
        first = series.course.level.first
        if text := series.flatness.judge(changes, series.losses, series.recent, enough, first):
            # Live, a job that has converged may look like this.
            response = self.thresholds.weak_symptom_response
            text += "; that is a sign that nothing is learnt, and no direct evidence"
            self._stagnant(state, series, "flat", text, "flat", response, now)
        else:
            self._not_stagnant(state, series, "flat", "the loss changes again", now)

    def _jump(self, state: JobState, series: _Series, loss: float, now: float) -> None:
        """Judge a loss that is far above its history."""
        reports = len(series.losses)
        if reports < HISTORY_REPORTS or series.step - series.first_step < HISTORY_STEPS:
            return
        middle, changes = _median(series.losses), _median(series.changes)
        share = self.policy.loss_spike_ratio * (1 if reports >= SURE_REPORTS else UNSURE_TIMES)
        least = max(share * abs(middle), series.course.level.least_rise)
        if loss - middle > max(self.policy.loss_spike_changes * changes, least):
            series.above += 1
            last = min(self.policy.loss_diverged_reports, self.thresholds.diverged_reports_max)
            series.rises.append(loss - middle)
            explosion = series.norms.explosion()
            if series.above >= last and not series.has_diverged:
                # A finished record cannot wait for the end of a spike.
                heals = self.thresholds.is_ongoing and _heals(series.rises) and not explosion
                series.has_diverged = not heals
            diverged = series.has_diverged
            if series.course.level.divergence and not diverged:
                return
            text = f"the loss is {loss:.4g}, its usual value {middle:.4g}"
            text += f", for {series.above} reports" if diverged else ""
            self._suspect(
                state,
                "job.loss_spike",
                now,
                f"{text}; {explosion}" if explosion else text,
                "diverged" if diverged else "spike",
                response="page" if diverged else "watch",
            )
        elif series.above:
            series.above = 0
            series.rises.clear()
            series.has_diverged = False
            if not series.course.level.divergence:
                self._retract(state, series, "job.loss_spike", now, "the loss is back")

    # --- replicas ---

    def _replica(
        self,
        state: JobState,
        series: _Series,
        step: int,
        rank: int,
        metrics: _StepMetrics,
        now: float,
    ) -> None:
        """Compare ranks that always report one loss, or one gradient norm.

        One that differs computes wrongly.

        An agent reports the step in which it finds a rank: a rank seen in an earlier step than the
        others does not count as different.
        """
        if step < series.step:
            return
        if step > series.step:
            self._compare(state, series, "loss", series.rank_losses, now)
            self._compare(state, series, "gradient norm", series.rank_norms, now)
            series.rank_losses = {}
            series.rank_norms = {}
        series.rank_losses[rank], norm = metrics
        if norm is not None:
            series.rank_norms[rank] = norm

    def _compare(
        self, state: JobState, series: _Series, what: str, values: dict[int, float], now: float
    ) -> None:
        if len(values) < REPLICAS_MIN:
            return
        first = next(iter(values.values()))
        agreed = series.agreed.get(what, 0)
        if all(map(eq, values.values(), repeat(first))):
            series.agreed[what] = agreed + 1
            return
        series.agreed[what] = 0
        if agreed < AGREED_STEPS or len(distinct := set(values.values())) != 2:
            return
        value_groups = (
            [rank for rank, value in values.items() if value == candidate] for candidate in distinct
        )
        minority = min(value_groups, key=len)
        if len(minority) == 1 and minority[0] < state.size:
            text = (
                f"rank {minority[0]} has another {what} than all its replicas, which always agreed"
            )
            self._suspect(
                state, "gpu.sdc", now, text, "replica_differs", rank=minority[0], response="page"
            )

    # --- helpers ---

    def _suspect(
        self,
        state: JobState,
        fault: str,
        now: float,
        text: str,
        code: str,
        *,
        rank: int | None = None,
        response: str | None = None,
        culprit: str | None = None,
    ) -> None:
        subject = Subject(job=state.key)
        if rank is not None and 0 <= rank < state.size:
            subject = self.cluster.rank_subject(state, rank)
        if fault in ("job.loss_nan", "job.loss_spike") and response != "watch":
            response = self.rules.loss_is_corrupted(state, fault, response, now) or response
        piece = confirmation(now, "step", subject, text)
        if (series := self._series.get(state.key)) is not None:
            series.suspected.add(fault)
        known = self.suspicions.find(fault, Subject(job=state.key), state.incarnation)
        self.suspicions.suspect(
            fault,
            subject,
            key_subject=Subject(job=state.key),
            now=now,
            incarnation=state.incarnation,
            reason=text,
            reason_code=code,
            evidence=() if known is not None and known.reason_code == code else (piece,),
            response=response,
            culprit=culprit,
            decisive=True,
            details=VoteDetails(attempt=state.attempt),
        )

    def _retract(
        self, state: JobState, series: _Series, fault: str, now: float, reason: str
    ) -> None:
        if fault in series.suspected:
            series.suspected.remove(fault)
            self.suspicions.retract_subject(
                fault, Subject(job=state.key), now, reason, state.incarnation
            )


def _is_skipped(series: _Series, payload: StepPayload) -> bool:
    """Return whether the loss scaler left this step out.

    The trainer reports it, or its scale fell and there is no loss.
    """
    scale = payload.scale
    fell = scale is not None and series.scale is not None and scale < series.scale
    if scale is not None:
        series.scale = scale
    if payload.skipped is not None:
        return bool(payload.skipped)
    return fell and payload.loss is UNSET


def _why_frozen(payload: StepPayload) -> str:
    """Return what a step's metrics show of parameters that do not change, as a clause."""
    norm = as_metric_value(payload.grad_norm)
    if as_metric_value(payload.lr) == 0:
        return ", and the learning rate is 0"
    if norm is not None and not math.isfinite(norm):
        return ", and the gradients overflow, so that a loss scaler skips them"
    return ", and the gradient norm is 0" if norm == 0 else ""


def _is_filtered(
    series: _Series, rank: int | None, payload: StepPayload, loss: float | None
) -> bool:
    """Return whether a trainer filtered the NaN of a step whose gradient norm is not finite.

    It reports a loss of exactly 0, or none, after real ones.
    """
    if loss is not None:
        return loss == 0 and (series.last or 0.0) > REAL_LOSS
    always = series.reported >= MISSING_STEPS and series.longest_gap == 0
    return payload.loss is UNSET and always and rank == series.reporter


def _heals(rises: Collection[float]) -> bool:
    """Return whether the newest losses of a spike are clearly lower than those before."""
    values, size = list(rises), BLOCK_REPORTS // 2
    ends = range(len(values), 0, -size)
    return is_healing([_median(values[max(end - size, 0) : end]) for end in reversed(ends)])


def _median(values: Collection[float]) -> float:
    """Return the upper median."""
    return sorted(values)[len(values) // 2]


def _digits(loss: float) -> int:
    """Return the significant digits with which a loss was reported.

    A number that fits into 8 (bfloat16) or 11 (float16) bits has about as few digits, however it is
    written.
    """
    written = f"{loss:.15g}".lstrip("-0.").partition("e")[0].replace(".", "")
    mantissa = math.frexp(loss)[0]
    most = 3 if (mantissa * 256).is_integer() else 4 if (mantissa * 2048).is_integer() else 17
    return min(max(len(written), 1), most)
