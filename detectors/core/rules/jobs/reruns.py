"""Rerun anomalous training steps to find out whether a GPU or the data corrupted the loss.

If the policy allows it, a suspected NaN or persistent spike requests a restart from the last valid
state, with the suspected slot moved to a spare. In both runs each rank reports its own metrics for
the anomalous steps (`outrider.sdk.watch.anomalous_steps`). The verdict replaces the suspected
fault: `gpu.sdc` if the results differ, `job.bad_batch` if they are the same.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

import msgspec

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.analysis.rerun_comparison import RerunComparison, StepMetrics, compare
from detectors.core.rules.base import Handler, Rule, RuleContext
from detectors.core.rules.suspicions import Suspicion
from outrider.incidents import RerunVerdict, Verdict, VoteDetails, confirmation, vote_key
from outrider.protocol.wire import RerunPlan
from outrider.signals import (
    NUMBER,
    RankMetricsPayload,
    Signal,
    SnapshotPayload,
    Subject,
    as_metric_value,
)

#: The metrics of further ranks are waited for so many seconds, and so many usual steps: a fault of
#: one rank reaches the others' losses in the next step.
WAIT_SECONDS: Final = 5.0
WAIT_STEPS: Final = 2
#: A jump of fewer steps is not the cause of a lasting spike.
LASTING_STEPS: Final = 8
#: A rank reports the metrics of so many steps after a jump.
STEPS_AFTER: Final = 3
#: How long a witness votes for the drain of a node; its incident lasts until the release.
VOTE_SECONDS: Final = 60.0
#: Ranks whose samples a page names.
RANKS_SHOWN: Final = 3


class _Stage(Enum):
    COLLECTING = auto()
    ASKED = auto()
    REPLAYING = auto()
    #: The verdict is `job.bad_batch`, which covers all that the loss of this attempt could.
    EXPLAINED = auto()
    DECLINED = auto()


@dataclass(slots=True)
class _AnomalousSteps:
    """Steps of one rank that are wrong from `onset` on. `by_loss`: that one by its own loss."""

    onset: int
    by_loss: bool
    steps: dict[int, StepMetrics]


@dataclass(slots=True, kw_only=True)
class _Case:
    """One corrupted loss, from its suspicion to the verdict.

    Attributes:
        incarnation: the attempt that it was found in; `current`: the newest one.
        held: fault -> its own response, for those of the newest attempt that are only watched.
        first_ranks: those that reported the step `onset`.
        suspects: rank -> where it ran, for those whose own loss went wrong first.
        resumed: the newest attempt has rolled back for the rerun.
    """

    fault: str
    incarnation: str
    current: str
    due: float
    held: dict[str, str | None]
    stage: _Stage = _Stage.COLLECTING
    plan: RerunPlan | None = None
    onset: int = -1
    first_ranks: frozenset[int] = frozenset()
    suspects: dict[int, Subject] = field(default_factory=dict)
    before: dict[int, dict[int, StepMetrics]] = field(default_factory=dict)
    after: dict[int, dict[int, StepMetrics]] = field(default_factory=dict)
    resumed: bool = False
    can_skip: bool = True


class RerunRule(Rule):
    """Ask for reruns and judge them, for one witness."""

    def __init__(self, context: RuleContext) -> None:
        super().__init__(context)
        #: Job -> its newest attempt, and for each rank the steps that are wrong now.
        self._anomalies: dict[str, tuple[str, dict[int, _AnomalousSteps]]] = {}
        self._cases: dict[str, _Case] = {}

    def reads(self) -> Mapping[str, Handler]:
        return {"figures": self._on_rank_metrics, "snapshot": self._snapshot}

    # --- what the ranks report ---

    def _on_rank_metrics(self, signal: Signal, payload: RankMetricsPayload, now: float) -> None:
        state = self.cluster.job_of(signal, payload, now)
        rank = signal.rank
        if state is None or rank is None or not self._is_allowed(state):
            return
        steps = {
            step: StepMetrics(as_metric_value(loss), as_metric_value(norm), samples)
            for step, loss, norm, samples in payload.steps
        }
        anomalies = self._follow(state)
        case = self._cases.get(state.key)
        if payload.state == "calm":
            anomalies.pop(rank, None)
        elif payload.state == "odd" and isinstance(signal.value, NUMBER):
            onset = int(signal.value)
            known = anomalies.get(rank)
            earlier = known.steps if known is not None and known.onset == onset else {}
            if len(earlier) <= 2 * len(steps):
                anomalies[rank] = _AnomalousSteps(onset, payload.by_loss, earlier | steps)
            if (
                case is not None
                and case.stage is _Stage.COLLECTING
                and len(anomalies) == state.size
            ):
                self._end_wait_early(state, case, now)
        elif payload.state == "replayed" and case is not None and case.stage is _Stage.REPLAYING:
            case.after[rank] = steps
            case.can_skip &= payload.can_skip
            case.resumed = True
            self._wait(case, now if len(case.after) == state.size else _waited(state, now))

    def _snapshot(self, signal: Signal, payload: SnapshotPayload, now: float) -> None:
        state = self.cluster.job_of(signal, payload, now) if payload.state == "gone_back" else None
        if state is not None and state.key in self._cases:
            self._follow(state)
            if (case := self._cases.get(state.key)) is not None:
                case.resumed = True

    # --- events of other rules ---

    def loss_is_corrupted(
        self, state: JobState, fault: str, response: str | None, now: float
    ) -> str | None:
        if not self._is_allowed(state):
            return None
        self._follow(state)
        case = self._cases.get(state.key)
        if case is not None and self._is_outdated(state, case, fault):
            self._close(state, case, "")
            case = None
        if case is None:
            case = self._cases[state.key] = _Case(
                fault=fault,
                incarnation=state.incarnation,
                current=state.incarnation,
                due=math.inf,
                held={fault: response},
            )
            self._wait(case, _waited(state, now))
            self._end_wait_early(state, case, now)
        match case.stage:
            case _Stage.COLLECTING:
                return "watch" if fault == case.fault else None
            case _Stage.ASKED:
                return "restart" if fault == case.fault else None
            case _Stage.REPLAYING:
                case.held[fault] = response
                self._wait(case, _waited(state, now))
                return "watch"
            case _:
                return "watch" if case.stage is _Stage.EXPLAINED else None

    def new_attempt(self, state: JobState, now: float) -> None:
        if state.key in self._anomalies or state.key in self._cases:
            self._follow(state)

    def _follow(self, state: JobState) -> dict[int, _AnomalousSteps]:
        """Return the wrong steps of the job's newest attempt, which any signal may have begun."""
        incarnation, anomalies = self._anomalies.get(state.key, ("", {}))
        if incarnation != state.incarnation:
            self._forget_ended_jobs()
            anomalies = {}
            self._anomalies[state.key] = (state.incarnation, anomalies)
            case = self._cases.get(state.key)
            if case is not None and case.current != state.incarnation:
                self._begin_rerun(state, case)
        return anomalies

    def _begin_rerun(self, state: JobState, case: _Case) -> None:
        if case.stage not in (_Stage.ASKED, _Stage.REPLAYING):
            del self._cases[state.key]
            return
        case.stage = _Stage.REPLAYING
        case.current = state.incarnation
        case.due = math.inf
        case.held = {}
        case.after = {}
        case.resumed = False
        case.can_skip = True

    def job_forgotten(self, state: JobState, now: float) -> None:
        self._anomalies.pop(state.key, None)
        if (case := self._cases.get(state.key)) is not None:
            self._close(state, case, f"{state.name} is over", now)

    def job_advanced(self, state: JobState, now: float) -> None:
        case = self._cases.get(state.key)
        if case is None or case.stage is not _Stage.REPLAYING:
            return
        if self._is_past(state, case) or not case.resumed:
            self._wait(case, _waited(state, now))

    # --- time ---

    def _wait(self, case: _Case, until: float) -> None:
        case.due = min(case.due, until)
        self.wake_at(case.due)

    def _end_wait_early(self, state: JobState, case: _Case, now: float) -> None:
        """End the wait for the ranks' metrics if all have reported a step that is not finite."""
        anomalies = self._follow(state)
        if len(anomalies) == state.size and all(
            _first_nan(anomaly) is not None for anomaly in anomalies.values()
        ):
            self._wait(case, now)

    def advance(self, now: float) -> None:
        self._forget_ended_jobs()
        for name in list(self._cases):
            self._follow(self.cluster.jobs[name])
        for name, case in list(self._cases.items()):
            if now < case.due:
                self.wake_at(case.due)
                continue
            case.due = math.inf
            state = self.cluster.jobs[name]
            if case.stage is _Stage.COLLECTING:
                self._ask(state, case, now)
            elif case.after or case.held or not case.resumed or self._is_past(state, case):
                self._judge(state, case, now)

    @staticmethod
    def _is_past(state: JobState, case: _Case) -> bool:
        return case.plan is not None and state.step >= case.plan.last

    # --- the rerun ---

    def _ask(self, state: JobState, case: _Case, now: float) -> None:
        """Ask for the rerun, if the ranks' metrics show where the loss went wrong."""
        suspicion = self._suspicion(state, case.fault, case.incarnation)
        if suspicion is None:
            del self._cases[state.key]
            return
        anomalies = self._follow(state)
        if case.fault == "job.loss_nan":
            causes = {
                rank: anomaly
                for rank, anomaly in anomalies.items()
                if _first_nan(anomaly) is not None
            }
        else:
            causes = {
                r: anomaly
                for r, anomaly in anomalies.items()
                if state.step - anomaly.onset >= LASTING_STEPS
            }
        if not causes:
            case.stage = _Stage.DECLINED
            self._release_held(state, case, now)
            return
        onset = case.onset = min(anomaly.onset for anomaly in causes.values())
        case.first_ranks = frozenset(
            rank for rank, anomaly in causes.items() if anomaly.onset == onset
        )
        nans = [step for anomaly in causes.values() if (step := _first_nan(anomaly)) is not None]
        last = min([onset + STEPS_AFTER, *nans])
        case.before = {
            rank: {step: metrics for step, metrics in anomaly.steps.items() if step <= last}
            for rank, anomaly in anomalies.items()
        }
        own = sorted(rank for rank in case.first_ranks if causes[rank].by_loss)
        nodes = {state.slots[rank][0] for rank in own}
        with_loss = sum(
            any(metrics.loss for metrics in steps.values()) for steps in case.before.values()
        )
        # Where all losses go wrong at once, the update of the step before may be the cause.
        is_common = len(own) == with_loss and (len(anomalies) > len(own) or len(own) == state.size)
        if len(nodes) == 1:
            case.suspects = {rank: self.cluster.rank_subject(state, rank) for rank in own}
        first = max(onset - is_common, 0)
        case.plan = RerunPlan(
            first=first,
            last=last,
            earliest=first - 1 - self.policy.replay_steps_max,
            node=nodes.pop() if len(nodes) == 1 else None,
        )
        case.stage = _Stage.ASKED
        case.held = {}
        text = f"a replay of {_steps(case.plan)} is to show whether a GPU or the data is the cause"
        self._revise(suspicion, state, "restart", now, text, case.plan)

    def _judge(self, state: JobState, case: _Case, now: float) -> None:
        found = compare(
            case.before, case.after, onset=case.onset, first_ranks=case.first_ranks, size=state.size
        )
        if found is None:
            why = f"the ranks did not report step {case.onset} again"
            if not case.resumed:
                why = f"the job did not roll back to before step {case.onset}"
            self._close(state, case, f"the replay gave no verdict: {why}", now)
        elif found.result == "same":
            self._blame_data(state, case, found, now)
            self._close(state, case, "the replay had the same result", now)
            case.stage = _Stage.EXPLAINED
            self._cases[state.key] = case
            return
        else:
            self._blame_hardware(state, case, found, now)
            self._close(state, case, "the replay had another result", now)
        if case.held:
            case.fault = next(iter(case.held))
            case.incarnation = case.current
            case.stage = _Stage.DECLINED
            self._cases[state.key] = case
            self._release_held(state, case, now)

    def _blame_hardware(
        self, state: JobState, case: _Case, found: RerunComparison, now: float
    ) -> None:
        text = f"step {found.step} went wrong ({case.fault}), and was valid in its replay"
        subject = Subject(job=state.key)
        is_named = bool(found.ranks) and case.suspects.keys() >= set(found.ranks)
        if found.caveat:
            text += f". That points to the hardware, but is not sure: {found.caveat}"
        elif is_named:
            subject = case.suspects[found.ranks[0]]
            if len(found.ranks) > 1:
                subject = subject.without("rank", "gpu", "uuid")
            text += (
                f". Only the loss of {_ranks(found.ranks)} on {subject.node} changed; other "
                f"figures that were the same to the bit: {found.repeated}"
            )
        else:
            text += (
                f"; other figures that were the same to the bit: {found.repeated}. The ranks' own "
                "figures do not show which GPU it was"
            )
        if not is_named:
            text += ". No node is drained"
        verdict = RerunVerdict(cause="hardware", sure=not found.caveat, step=found.step)
        self.suspicions.suspect(
            "gpu.sdc",
            subject,
            now=now,
            incarnation=state.incarnation,
            reason=text,
            reason_code="replay_differs",
            evidence=(confirmation(now, "figures", subject, text),),
            response="drain" if is_named else "page",
            culprit="node" if len(found.ranks) > 1 and is_named else None,
            decisive=True,
            lasts=VOTE_SECONDS if is_named else None,
            details=VoteDetails(
                attempt=None if is_named else state.attempt,
                verdict=verdict,
                replaces=(vote_key(case.fault, Subject(job=state.key), case.incarnation),),
            ),
        )

    def _blame_data(self, state: JobState, case: _Case, found: RerunComparison, now: float) -> None:
        plan = case.plan
        assert plan is not None
        has_moved = plan.node is not None and plan.node not in state.node_ranks
        text = f"step {found.step} went wrong ({case.fault}), and did so again in its replay"
        caveat = found.caveat or ("" if has_moved else "no suspected slot ran on another node")
        if has_moved:
            text += f" without {plan.node}"
        if caveat:
            text += f". That points to the data or the program, but is not sure: {caveat}"
        else:
            text += ". The cause is the data or the program"
        text += f". {_samples(case, found.step)}"
        skips = case.can_skip and len(case.after) == state.size
        if skips:
            text += f". A restart skips {_steps(plan)}"
        else:
            text += ". The script does not read `step.is_skipped`, so nothing is skipped"
        subject = Subject(job=state.key)
        replaced = [(case.fault, case.incarnation), *((fault, case.current) for fault in case.held)]
        self.suspicions.suspect(
            "job.bad_batch",
            subject,
            now=now,
            incarnation=state.incarnation,
            reason=text,
            reason_code="replay_same",
            evidence=(confirmation(now, "figures", subject, text),),
            response="restart" if skips else "page",
            decisive=True,
            details=VoteDetails(
                attempt=state.attempt,
                verdict=RerunVerdict(cause="data", sure=not caveat, step=found.step),
                replay=msgspec.structs.replace(plan, node=None, skips=True) if skips else None,
                replaces=tuple(vote_key(fault, subject, start) for fault, start in replaced),
            ),
        )

    # --- helpers ---

    def _is_allowed(self, state: JobState) -> bool:
        return self.thresholds.is_ongoing and self.policy.reruns_steps(state.name)

    def _is_outdated(self, state: JobState, case: _Case, fault: str) -> bool:
        """Return whether a case gives way to another corrupted loss of the same attempt."""
        if case.stage is _Stage.DECLINED and fault != case.fault:
            return True
        is_waiting = case.stage in (_Stage.ASKED, _Stage.DECLINED)
        return is_waiting and self._suspicion(state, case.fault, case.incarnation) is None

    def _suspicion(self, state: JobState, fault: str, incarnation: str) -> Suspicion | None:
        found = self.suspicions.find(fault, Subject(job=state.key), incarnation)
        return found if found is not None and found.verdict is Verdict.FAULTY else None

    def _revise(
        self,
        known: Suspicion,
        state: JobState,
        response: str | None,
        now: float,
        text: str = "",
        plan: RerunPlan | None = None,
    ) -> None:
        """Give the suspicion of a loss another response."""
        job = Subject(job=state.key)
        self.suspicions.suspect(
            known.fault,
            known.subject,
            key_subject=job,
            now=now,
            incarnation=known.incarnation,
            reason=f"{known.reason}; {text}" if text else known.reason,
            reason_code=known.reason_code,
            evidence=(confirmation(now, "figures", job, text),) if text else (),
            response=response,
            culprit=known.culprit,
            decisive=True,
            details=VoteDetails(replay=plan),
        )

    def _release_held(self, state: JobState, case: _Case, now: float) -> None:
        """Give the suspicions that waited for a rerun their own responses."""
        for fault, response in case.held.items():
            if (known := self._suspicion(state, fault, case.current)) is not None:
                self._revise(known, state, response, now)
        case.held = {}

    def _close(self, state: JobState, case: _Case, reason: str, now: float | None = None) -> None:
        """Forget a case. `now`: retract its suspicion, which has outlived its attempt."""
        del self._cases[state.key]
        job = Subject(job=state.key)
        if now is not None:
            self.suspicions.retract_subject(case.fault, job, now, reason, case.incarnation)
        elif (known := self.suspicions.find(case.fault, job, case.incarnation)) is not None:
            known.details.replay = None

    def _forget_ended_jobs(self) -> None:
        for table in (self._anomalies, self._cases):
            for name in table.keys() - self.cluster.jobs.keys():
                del table[name]


def _waited(state: JobState, now: float) -> float:
    """Return until when the metrics of further ranks are waited for."""
    return now + WAIT_SECONDS + WAIT_STEPS * (state.steps.value or 0.0)


def _first_nan(anomaly: _AnomalousSteps) -> int | None:
    """Return a rank's first step from its onset on with a metric that is not finite."""
    steps = (
        step
        for step, metrics in anomaly.steps.items()
        if step >= anomaly.onset
        and not math.isfinite((metrics.loss or 0.0) + (metrics.norm or 0.0))
    )
    return min(steps, default=None)


def _steps(plan: RerunPlan) -> str:
    return f"step {plan.last}" if plan.first == plan.last else f"steps {plan.first} to {plan.last}"


def _ranks(ranks: tuple[int, ...]) -> str:
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"


def _samples(case: _Case, step: int) -> str:
    """Return a sentence with the samples of the ranks that went wrong first."""
    ranks = sorted(case.suspects or case.first_ranks)
    known = [
        f"rank {rank} had {figures.samples}"
        for rank in ranks
        if (figures := case.after.get(rank, {}).get(step)) is not None and figures.samples
    ]
    if not known:
        return "The script reports no samples"
    more = f", and {len(known) - RANKS_SHOWN} more ranks" if len(known) > RANKS_SHOWN else ""
    return f"In that step {'; '.join(known[:RANKS_SHOWN])}{more}"
