"""Dispatch signals, timer ticks and events to the detection rules, in order."""

from collections.abc import Iterator, Sequence
from math import inf

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Events, ExitCause, ExitLead, Handler, LateNode, Rule
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import Payload, Signal, StepPayload


class RuleList(Events):
    """The rules of one witness. It exists before them, because they pass events through it.

    Attributes:
        handlers: kind of signal -> the handlers of the rules that read it.
    """

    def __init__(self) -> None:
        self.arrange(())

    def arrange(
        self,
        rules: Sequence[Rule],
        *,
        first_in_time: Sequence[Rule] = (),
        first_for_exits: Sequence[Rule] = (),
    ) -> None:
        """Set the rules and their order.

        Args:
            rules: all rules, in the order in which they get signals and events.
            first_in_time: rules that advance before the others, in this order.
            first_for_exits: rules that are asked about an exit before the others, in this order.
        """
        self._all = tuple(rules)
        # Bound once: looking a method up on objects of many classes costs as much as the call.
        timed = _overriding("advance", [*first_in_time, *rules])
        self._timers = tuple((rule.next_due, rule.on_deadline) for rule in timed)
        self._for_exits = tuple(dict.fromkeys([*first_for_exits, *rules]))
        # These events are too frequent to call rules that do nothing with them.
        self._for_phases = _overriding("phase_reported", rules)
        self._for_stall_causes = _overriding("stall_cause_reported", rules)
        self._for_advances = _overriding("job_advanced", rules)
        self._for_steps = _overriding("step_reported", rules)
        self._for_summaries = tuple(
            rule for rule in rules if rule in self._for_steps or "step" in rule.reads()
        )
        self._for_losses = _overriding("loss_is_corrupted", rules)
        self.handlers: dict[str, list[Handler]] = {}
        for rule in rules:
            for kind, handler in rule.reads().items():
                self.handlers.setdefault(kind, []).append(handler)
        for kind in {kind for rule in rules for kind in rule.explains_stalls}:
            self.handlers[kind].append(self._after_stall_cause)

    def __iter__(self) -> Iterator[Rule]:
        """Return the rules in their order."""
        return iter(self._all)

    def _after_stall_cause(self, signal: Signal, payload: Payload, now: float) -> None:
        self.stall_cause_reported(now)

    # --- time ---

    def advance(self, now: float) -> None:
        """Run every rule that is due."""
        for next_due, on_deadline in self._timers:
            if now >= next_due():
                on_deadline(now)

    def next_due(self) -> float:
        """Return when `advance` has something to do."""
        earliest = inf
        for next_due, _ in self._timers:
            if (due := next_due()) < earliest:  # `min` costs three times as much
                earliest = due
        return earliest

    # --- events ---

    def job_described(self, state: JobState, now: float) -> None:
        for rule in self._all:
            rule.job_described(state, now)

    def job_submitted_again(self, state: JobState, now: float) -> None:
        for rule in self._all:
            rule.job_submitted_again(state, now)

    def job_forgotten(self, state: JobState, now: float) -> None:
        for rule in self._all:
            rule.job_forgotten(state, now)

    def new_attempt(self, state: JobState, now: float) -> None:
        for rule in self._all:
            rule.new_attempt(state, now)

    def phase_reported(self, state: JobState, now: float) -> None:
        for rule in self._for_phases:
            rule.phase_reported(state, now)

    def job_advanced(self, state: JobState, now: float) -> None:
        for rule in self._for_advances:
            rule.job_advanced(state, now)

    def step_reported(
        self, state: JobState, signal: Signal, payload: StepPayload, now: float
    ) -> None:
        for rule in self._for_steps:
            rule.step_reported(state, signal, payload, now)

    def can_record_steps_fast_path(self, state: JobState, steps: NodeSteps) -> bool:
        return all(rule.can_record_steps_fast_path(state, steps) for rule in self._for_summaries)

    def record_steps_fast_path(self, state: JobState, steps: NodeSteps, now: float) -> None:
        for rule in self._for_summaries:
            rule.record_steps_fast_path(state, steps, now)

    def rank_is_slow(self, node: str, index: int | None, text: str, now: float) -> None:
        for rule in self._all:
            rule.rank_is_slow(node, index, text, now)

    def loss_is_corrupted(
        self, state: JobState, fault: str, response: str | None, now: float
    ) -> str | None:
        for rule in self._for_losses:
            if other := rule.loss_is_corrupted(state, fault, response, now):
                return other
        return None

    def job_stalled(self, job: str, now: float, text: str) -> None:
        for rule in self._all:
            rule.job_stalled(job, now, text)

    def stall_cause_reported(self, now: float) -> None:
        for rule in self._for_stall_causes:
            rule.stall_cause_reported(now)

    def exit_lead(self, state: JobState, rank: int, now: float) -> ExitLead | None:
        for rule in self._for_exits:
            if (lead := rule.exit_lead(state, rank, now)) is not None:
                return lead
        return None

    def explain_exit(self, state: JobState, rank: int, text: str, now: float) -> ExitCause:
        for rule in self._for_exits:
            if cause := rule.explain_exit(state, rank, text, now):
                return cause
        return False

    def node_booted(self, node: str, boot: str | int | None, again: bool, now: float) -> None:
        for rule in self._all:
            rule.node_booted(node, boot, again, now)

    def node_repaired(self, node: str, now: float) -> None:
        for rule in self._all:
            rule.node_repaired(node, now)

    def node_failed(self, node: str, text: str, now: float) -> None:
        for rule in self._all:
            rule.node_failed(node, text, now)

    def nodes_late(self, nodes: Sequence[LateNode], now: float) -> None:
        for rule in self._all:
            rule.nodes_late(nodes, now)

    def silence_past_limit(self, now: float) -> None:
        for rule in self._all:
            rule.silence_past_limit(now)

    def node_returned(self, node: str, now: float) -> None:
        for rule in self._all:
            rule.node_returned(node, now)


def _overriding(method: str, rules: Sequence[Rule]) -> tuple[Rule, ...]:
    """Return the rules that have a method of their own under this name, each once."""
    default = getattr(Rule, method)
    return tuple(
        rule for rule in dict.fromkeys(rules) if getattr(type(rule), method) is not default
    )
