"""Detect slow ranks, nodes and data loaders, uneven pipeline stages and job-wide slowdowns.

A slow rank computes long and waits little; an affected one computes as usual and waits. Ranks are
compared with those that do the same work: the members of their group `dp`, if the job names its
groups, or else those that report the same `stage`. One slow step is never evidence (healthy runs
have steps of 3.4 times the median). Where other ranks are slow each time, the data is uneven, and
more steps are needed to blame one.
"""

import math
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from operator import add
from statistics import median, median_high, median_low
from typing import NamedTuple

from detectors.core.cluster.engine_memory import EngineMemory
from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.window import Median
from detectors.core.rules.analysis.job_step_time import BASE_STEPS, JobStepTime, Slowness
from detectors.core.rules.base import RuleContext
from outrider.config.detection import ReadingLimits
from outrider.incidents import VoteDetails, confirmation
from outrider.model.job_keys import from_short_form
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import NUMBER, Signal, StepPayload, Subject

#: Steps looked at together, and in how many of them a rank must be slow.
WINDOW, PERSISTENT = 6, 5
#: How much likelier than by chance a rank's slow steps must be, for each rank of the job.
ODDS = 10_000
#: A loader starves its rank only if it takes so many times as long as those of the others.
DATA_TIMES = 5.0
#: Noise of the time that a rank waits for the others.
WAIT_SLACK_SECONDS = 0.02
#: With slow ranks on more nodes than this, the cause is what they share.
NODES_MAX = 4
#: A stage is uneven if its ranks work so many times as long as those of the median stage.
UNEVEN_RATIO = 1.25


class Persistence[T: Hashable]:
    """Finds the ranks, or nodes, that are slow more often than chance explains.

    Each has a cumulative sum (Page, 1954) of the log odds of "slow in five of six steps" against
    the rate at which all of them become slow.
    """

    def __init__(self) -> None:
        self.steps: deque[Collection[T]] = deque(maxlen=WINDOW)
        #: Slow and other steps since its sum was last 0. The sum is recomputed from them, because
        #: the rate is hardly known at first.
        self._counts: dict[T, tuple[int, int]] = {}
        #: How often one became slow, and could have. The first values stand for a calm job.
        self._onsets = 0.1
        self._chances = 5.0
        self.found: set[T] = set()

    def add(self, slow: Collection[T], among: int) -> None:
        """Add those that were slow in a step, of `among`."""
        if self.steps:
            before = self.steps[-1]
            self._onsets += sum(member not in before for member in slow)
            self._chances += max(among - len(before), 0)
        self.steps.append(slow)
        if not (slow or self._counts or self.found):
            return
        chance, often = min(self._onsets / self._chances, 0.8), PERSISTENT / WINDOW
        up, down = math.log(often / chance), math.log((1 - often) / (1 - chance))
        enough = math.log(ODDS * among)
        counts = {}
        self.found = {member for member in self.found if self.count(member) > WINDOW - PERSISTENT}
        for candidate in {*self._counts, *slow}:
            hits, misses = self._counts.get(candidate, (0, 0))
            if candidate not in slow:
                misses += 1
            elif hits * up + misses * down < 2 * enough:  # so that it falls soon after a repair
                hits += 1
            if (total := hits * up + misses * down) > 0:
                counts[candidate] = hits, misses
            if (
                total >= enough
                and len(self.steps) == WINDOW
                and self.count(candidate) >= PERSISTENT
            ):
                self.found.add(candidate)
        self._counts = counts

    def count(self, member: T) -> int:
        """Return in how many of the last steps it was slow."""
        return sum(member in step for step in self.steps)


class _Finding(NamedTuple):
    fault: str
    subject: Subject
    text: str
    code: str
    culprit: str
    response: str = "page"

    @property
    def key(self) -> tuple[str, Subject]:
        """What identifies its suspicion."""
        subject = self.subject
        if subject.rank is not None:
            return self.fault, Subject(job=subject.job, rank=subject.rank)
        part = self.code if self.code in ("uneven_stage", "many_ranks") else None
        return self.fault, Subject(job=subject.job, node=subject.node, process=part)


@dataclass(slots=True)
class _StepTiming:
    """The present step of one attempt, and what is known of those before it."""

    incarnation: str
    whole: JobStepTime
    #: What `whole` holds for: the submission, and the number of its ranks.
    work: tuple[str, int]
    step: int = -1
    compute: dict[int, float] = field(default_factory=dict)
    wait: dict[int, float] = field(default_factory=dict)
    data: dict[int, float] = field(default_factory=dict)
    stage: dict[int, int] = field(default_factory=dict)
    seconds: float = 0.0
    #: Mean compute time of the ranks in the first steps, and in the newest ones.
    first_work: Median = field(default_factory=lambda: Median(BASE_STEPS))
    last_work: Median = field(default_factory=lambda: Median(WINDOW))
    ranks: Persistence[int] = field(default_factory=Persistence)
    nodes: Persistence[str] = field(default_factory=Persistence)
    stages: Persistence[int] = field(default_factory=Persistence)
    starved: Persistence[int] = field(default_factory=Persistence)
    #: Findings about ranks and about loaders, as of the last step that had enough reports.
    of_ranks: list[_Finding] = field(default_factory=list)
    of_loaders: list[_Finding] = field(default_factory=list)
    suspected: set[tuple[str, Subject]] = field(default_factory=set)
    #: The time that the steps with each of those findings have taken.
    lasted: dict[tuple[str, Subject], float] = field(default_factory=dict)


#: A rank that holds up its job: node, GPU, text. The GPU is None if the ranks of a node take turns.
SlowRank = tuple[str, int | None, str]


class StragglerRule:
    """Judge the step time of jobs for one witness."""

    def __init__(self, context: RuleContext) -> None:
        self.cluster = context.cluster
        self.suspicions = context.suspicions
        self.thresholds = context.suspicions.thresholds
        self.policy = context.policy
        self._step_times: dict[str, _StepTiming] = {}

    def remember(self, memory: EngineMemory) -> None:
        """Add the levels of each job that runs."""
        for name, timing in self._step_times.items():
            state = self.cluster.jobs.get(name)
            if state and (known := timing.whole.memory(*timing.work)):
                memory.paces[name] = known

    def recall(self, memory: EngineMemory) -> None:
        """Compare the jobs that still do the same work with their earlier levels."""
        for name, known in memory.paces.items():
            state = self.cluster.jobs.get(from_short_form(name, known.launch))
            if state is not None and (state.launch, state.size) == (known.launch, known.ranks):
                timing = self._step_times.get(state.key) or self._begin_attempt(state, None)
                timing.whole.recall(known)

    def forget(self, job: str) -> None:
        """Forget a job that is over."""
        self._step_times.pop(job, None)

    def start_over(self, state: JobState) -> None:
        """Forget the step time of a job whose steps restart at 0; its suspicions end as usual."""
        if (timing := self._step_times.get(state.key)) is not None:
            whole = JobStepTime(self.policy)
            self._step_times[state.key] = _StepTiming(
                timing.incarnation, whole, timing.work, suspected=timing.suspected
            )

    def step(
        self, state: JobState, signal: Signal, payload: StepPayload, now: float
    ) -> tuple[SlowRank, ...]:
        """Judge a finished step of one rank, or of the whole job; return persistent slow ranks."""
        slow: tuple[SlowRank, ...] = ()
        timing = self._step_times.get(state.key)
        if timing is None or timing.incarnation != state.incarnation:
            timing = self._begin_attempt(state, timing)
        step = signal.value
        if step != timing.step:
            if not isinstance(step, NUMBER) or step < timing.step:
                return slow
            if timing.seconds or timing.compute or timing.wait or timing.data:
                slow = self._close(state, timing, now)
            timing.step = int(step)
        seconds = payload.pace_s or payload.step_s
        if seconds is not None:
            if payload.data_s and not payload.pace_s and self.thresholds.sees_jobs:
                seconds += payload.data_s  # a log's step includes it
            timing.seconds = seconds if seconds > timing.seconds else timing.seconds
        rank = signal.rank
        if rank is None:
            return slow
        if (value := payload.compute_s) is not None:
            timing.compute[rank] = value
        if payload.stage is not None:
            timing.stage[rank] = payload.stage
        if (value := payload.wait_s) is not None:
            timing.wait[rank] = value
        if (value := payload.data_s) is not None:
            timing.data[rank] = value
        if len(timing.compute) == state.size and timing.compute:
            slow += self._close(state, timing, now)
        return slow

    def can_note(self, state: JobState, steps: NodeSteps) -> bool:
        """Return whether `step` would neither begin nor complete a step, nor hear of rank 0."""
        timing = self._step_times.get(state.key)
        return (
            timing is not None
            and timing.incarnation == state.incarnation
            and steps.step <= timing.step
            and len(timing.compute) + len(steps.each.compute_s) < state.size
            and 0 not in steps.ranks
        )

    def note(self, state: JobState, steps: NodeSteps) -> None:
        """Do what `step` does for each rank, if `can_note` holds."""
        timing, per_rank = self._step_times[state.key], steps.each
        if steps.step < timing.step:
            return
        seconds: Iterable[float] = per_rank.pace_s or per_rank.step_s
        if per_rank.data_s and not per_rank.pace_s and self.thresholds.sees_jobs:
            seconds = map(add, seconds, per_rank.data_s, strict=False)
        timing.seconds = max((timing.seconds, *seconds))
        timing.compute.update(zip(steps.ranks, per_rank.compute_s, strict=False))
        if per_rank.stage:
            timing.stage.update(zip(steps.ranks, per_rank.stage, strict=True))
        if per_rank.wait_s:
            timing.wait.update(zip(steps.ranks, per_rank.wait_s, strict=True))
        if per_rank.data_s:
            timing.data.update(zip(steps.ranks, per_rank.data_s, strict=True))

    def _begin_attempt(self, state: JobState, before: _StepTiming | None) -> _StepTiming:
        work = state.launch, state.size
        continues = before is not None and before.work == work and self.thresholds.sees_jobs
        whole = before.whole if before is not None and continues else JobStepTime(self.policy)
        timing = self._step_times[state.key] = _StepTiming(state.incarnation, whole, work)
        return timing

    # --- one step is complete ---

    def _close(self, state: JobState, timing: _StepTiming, now: float) -> tuple[SlowRank, ...]:
        has_parts = timing.compute or timing.wait or timing.data
        if not (has_parts or timing.of_ranks or timing.of_loaders or timing.lasted):
            # Only the whole job has a time, as in a log.
            findings = self._judge_whole(state, timing, 0.0, is_explained=False)
            if findings or timing.suspected:
                self._vote(state, timing, findings, now)
            timing.seconds = 0.0
            return ()
        has_ranks = len(timing.compute) >= 3 or len(timing.wait) >= 3
        if has_ranks:
            timing.of_ranks = self._judge_ranks(state, timing)
        # If half of the ranks wait, none of them is the odd one, and all lose the whole wait.
        data_seconds = median_high(timing.data.values()) if timing.data else 0.0
        if len(timing.data) >= 3:
            timing.of_loaders = self._judge_loaders(state, timing, data_seconds)
        findings = timing.of_ranks + timing.of_loaders
        is_explained = any(finding.response == "page" for finding in findings)
        if self.thresholds.is_ongoing and (findings or timing.lasted):
            findings = self._watch_first(timing, findings)
        if timing.seconds:
            findings += self._judge_whole(state, timing, data_seconds, is_explained=is_explained)
        if findings or timing.suspected:
            self._vote(state, timing, findings, now)
        timing.seconds = 0.0
        if has_parts:
            timing.compute, timing.wait, timing.data = {}, {}, {}
        return tuple(self._slow_gpus(state, timing.of_ranks)) if has_ranks else ()

    def _watch_first(self, timing: _StepTiming, findings: list[_Finding]) -> list[_Finding]:
        """Let findings page only once they have lasted: a busy host holds up a few short steps."""
        before = timing.lasted
        first = (WINDOW - 1) * timing.seconds
        timing.lasted = {
            finding.key: before.get(finding.key, first) + timing.seconds for finding in findings
        }
        least = self.policy.slow_steps_seconds_min
        return [
            finding._replace(response="watch")
            if 0 < timing.lasted[finding.key] < least
            else finding
            for finding in findings
        ]

    def _slow_gpus(self, state: JobState, findings: list[_Finding]) -> Iterator[SlowRank]:
        for finding in findings:
            if finding.subject.rank is not None:
                node, gpu = self.cluster.slot_of(state, finding.subject.rank)
                if gpu is not None:
                    yield node, gpu, finding.text
            elif finding.subject.node is not None:
                yield finding.subject.node, None, finding.text

    def _judge_ranks(self, state: JobState, timing: _StepTiming) -> list[_Finding]:
        """Compare each rank's compute time with its peers', and the stages with each other."""
        own = timing.compute
        if len(own) < 3:
            own = {rank: max(timing.seconds - value, 0.0) for rank, value in timing.wait.items()}
        stages = _stages(state, timing, own)
        usual: dict[int, float] = {}
        #: Slow rank -> the time of its peers.
        slow: dict[int, float] = {}
        for number, members in stages.items():
            if times := [own[rank] for rank in members if rank in own]:
                usual[number] = middle = median_low(times)
                if max(times) > (least := _least_slow(middle, self.policy)):
                    slow |= {rank: middle for rank in members if own.get(rank, 0.0) > least}
        if slow and len(timing.wait) >= 3:
            # Who computes long and waits as long as the others was held up by what held up all.
            most = 0.5 * median(timing.wait.values()) + WAIT_SLACK_SECONDS
            slow = {
                rank: slowdown
                for rank, slowdown in slow.items()
                if timing.wait.get(rank, 0.0) <= most
            }
        timing.ranks.add(slow, len(own))
        timing.nodes.add({state.slots[rank][0] for rank in slow}, len(state.node_ranks))
        findings = (
            self._blame(state, timing, own, slow)
            if timing.ranks.found or timing.nodes.found
            else []
        )
        if len(usual) > 1:
            findings += self._judge_stages(state, timing, stages, usual)
        return findings

    def _blame(
        self, state: JobState, timing: _StepTiming, own: dict[int, float], slow: dict[int, float]
    ) -> list[_Finding]:
        """Return a finding for each slow rank, or for its node if several ranks there are slow."""
        by_node: dict[str, list[int]] = {}
        for rank in sorted(timing.ranks.found):
            by_node.setdefault(state.slots[rank][0], []).append(rank)
        if len(state.node_ranks) > 1:
            known = {
                finding.subject.node
                for finding in timing.of_ranks
                if finding.subject.rank is not None
            }
            # A node's sum grows first if its other ranks are slow now and then.
            by_node |= {
                node: []
                for node in timing.nodes.found - by_node.keys() - known
                if all(timing.ranks.count(rank) < PERSISTENT for rank in state.node_ranks[node])
            }
        if len(by_node) > NODES_MAX:
            text = (
                f"ranks of {len(by_node)} nodes are slower than the others in step after step: "
                "they have more work, or share a cause"
            )
            return [_Finding("job.straggler", Subject(job=state.key), text, "many_ranks", "none")]
        findings = []
        for node, ranks in sorted(by_node.items()):
            if len(ranks) != 1:
                text = f"ranks of {node} are slow in {timing.nodes.count(node)} of {WINDOW} steps"
                text += f" (ranks {', '.join(map(str, ranks))})" if ranks else ""
                is_part = 0 < len(ranks) < len(state.node_ranks[node])
                text += f"; the likely cause is the node{', or these GPUs' if is_part else ''}"
                if lost := [
                    own[rank] - slow[rank] for rank in state.node_ranks[node] if rank in slow
                ]:
                    text += self._cost(state, max(lost), timing.seconds)
                subject = Subject(job=state.key, node=node)
                findings.append(_Finding("job.straggler", subject, text, "node", "node"))
                continue
            [rank] = ranks
            text = f"rank {rank} on {node} is slow in {timing.ranks.count(rank)} of {WINDOW} steps"
            if slow.get(rank):
                text += (
                    f", its compute time is {own[rank] / slow[rank]:.2f} times that of its peers"
                )
            has_gpu = len(state.node_ranks[node]) > 1 and state.slots[rank][1] >= 0
            text += f"; the likely cause is its {'GPU' if has_gpu else 'node'}"
            if slow.get(rank):
                text += self._cost(state, own[rank] - slow[rank], timing.seconds)
            subject = self.cluster.rank_subject(state, rank)
            culprit = "gpu" if has_gpu else "node"
            findings.append(_Finding("job.straggler", subject, text, "persistent", culprit))
        return findings

    def _judge_stages(
        self,
        state: JobState,
        timing: _StepTiming,
        stages: Mapping[int, Collection[int]],
        usual: dict[int, float],
    ) -> list[_Finding]:
        """Return the finding about stages whose ranks all work longer than the others."""
        middle = median_low(usual.values())
        least = max(UNEVEN_RATIO * middle, middle + self.policy.straggler_seconds_min)
        timing.stages.add(
            {stage for stage, seconds in usual.items() if seconds > least}, len(usual)
        )
        if not timing.stages.found:
            return []
        stage = max(sorted(timing.stages.found), key=lambda stage: usual.get(stage, 0.0))
        if stage not in usual:  # none of its ranks was seen in this step
            return [finding for finding in timing.of_ranks if finding.code == "uneven_stage"]
        longest = usual[stage]
        text = (
            f"the layout is uneven: the stage of rank {min(stages[stage])} works "
            f"{longest:.2f} s in a step, the median stage {middle:.2f} s"
        ) + self._cost(state, longest - middle, timing.seconds)
        subject = Subject(job=state.key)
        return [_Finding("job.straggler", subject, text, "uneven_stage", "app", "watch")]

    def _judge_loaders(self, state: JobState, timing: _StepTiming, usual: float) -> list[_Finding]:
        """Return a finding for each of the few ranks that wait for data longer than is `usual`."""
        least = max(
            self.policy.data_wait_ratio * timing.seconds or math.inf,
            DATA_TIMES * max(usual, 1e-6),
        )
        starved = {rank for rank, seconds in timing.data.items() if seconds >= least}
        timing.starved.add(starved, len(timing.data))
        return [
            _Finding(
                "job.dataloader_stall",
                self.cluster.rank_subject(state, rank),
                f"rank {rank} on {state.slots[rank][0]} waits for its data in "
                f"{timing.starved.count(rank)} of {WINDOW} steps"
                + self._cost(state, timing.data.get(rank, usual) - usual, timing.seconds),
                "starved",
                "data",
            )
            for rank in sorted(timing.starved.found)[:NODES_MAX]
        ]

    def _judge_whole(
        self, state: JobState, timing: _StepTiming, data_seconds: float, *, is_explained: bool
    ) -> list[_Finding]:
        """Return the finding about a slow job, unless its ranks explain that."""
        found = timing.whole.add(timing.seconds, data_seconds)
        if timing.compute:
            work = sum(timing.compute.values()) / len(timing.compute)
            timing.last_work.add(work)
            if found is None and len(timing.first_work) < BASE_STEPS:
                timing.first_work.add(work)
        if found is None or is_explained:
            return []
        subject = Subject(job=state.key)
        response = self.thresholds.slow_steps_response if found.is_urgent else "watch"
        cost = self._cost(state, found.ratio - 1, found.ratio)
        if found.lacks_data:
            text = found.text + cost
            return [_Finding("job.dataloader_stall", subject, text, found.code, "data", response)]
        slowest = {min(step) for step in timing.ranks.steps if step}
        if found.code == "slow_series" and len(slowest) > 2:
            return []  # the ranks take turns: some batches are larger
        text = found.text + _likely_cause(timing, found) + cost
        return [_Finding("job.straggler", subject, text, found.code, "none", response)]

    def _cost(self, state: JobState, lost: float, seconds: float) -> str:
        """Return in words what it costs if all ranks wait `lost` in each step of `seconds`."""
        if not seconds or lost <= 0:
            return ""
        share = min(lost / seconds, 1.0)
        if not self.thresholds.sees_jobs:  # a log does not show how many GPUs its job has
            return f"; that costs about {100 * share:.0f} % of the job's time"
        return f"; that costs about {share * 24 * state.size:.0f} GPU-hours a day"

    def _vote(
        self, state: JobState, timing: _StepTiming, findings: list[_Finding], now: float
    ) -> None:
        """Suspect what was found, and retract the rest."""
        keys = {finding.key for finding in findings}
        for fault, key in sorted(timing.suspected - keys, key=str):
            nearest = sorted(findings, key=lambda finding: finding.fault != fault)
            reason = nearest[0].text if nearest else "the usual step time again"
            self.suspicions.retract_subject(fault, key, now, reason, timing.incarnation)
        timing.suspected = keys
        for current in findings:
            known = self.suspicions.find(*current.key, state.incarnation)
            is_known = known is not None and known.reason_code == current.code
            self.suspicions.suspect(
                current.fault,
                current.subject,
                key_subject=current.key[1],
                now=now,
                incarnation=state.incarnation,
                reason=current.text,
                reason_code=current.code,
                evidence=()
                if is_known
                else (confirmation(now, "step", current.subject, current.text),),
                response=current.response,
                culprit=current.culprit,
                details=VoteDetails(attempt=state.attempt),
            )


def _stages(
    state: JobState, timing: _StepTiming, ranks: Collection[int]
) -> Mapping[int, Collection[int]]:
    """Return the ranks that do the same work, by a number of their stage."""
    if groups := state.groups.get("dp"):
        return dict(enumerate(groups))
    if not timing.stage:
        return {0: ranks}
    stages: dict[int, list[int]] = {}
    for rank in ranks:
        stages.setdefault(timing.stage.get(rank, 0), []).append(rank)
    return stages


def _likely_cause(timing: _StepTiming, found: Slowness) -> str:
    """Return in words where a slow job loses its time, if its ranks report their compute time."""
    before, now = timing.first_work.value, timing.last_work.value
    if not before or not now:
        return ""
    if now / before - 1 >= (found.ratio - 1) / 2:
        return "; the ranks' compute time has grown too: the likely cause is more work, or all GPUs"
    return (
        "; the ranks' compute time has not grown: the likely cause is a link, or work on the host"
    )


def _least_slow(usual: float, limits: ReadingLimits) -> float:
    """Return the compute time above which a rank is slow."""
    return max(limits.straggler_ratio * usual, usual + limits.straggler_seconds_min)
