"""A job of four ranks in virtual time that follows restarts; the SDK's code reports its figures."""

import math
import random
from collections.abc import Callable
from functools import partial
from typing import Any

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Action, IncidentChange, RestartTarget
from outrider.sdk.watch.anomalous_steps import AnomalousSteps

#: The step that is spoiled, on the rank of this node.
STEP, RANK, NODE = 45, 2, "n3"
SAVE_EVERY = 20


class ReplayedJob:
    """Trains on a `Cluster`.

    Args:
        noise: relative difference of each figure from attempt to attempt.
        loss_of: changes the loss that a rank reports, given all ranks' own.
    """

    def __init__(
        self,
        policy: Policy,
        *,
        spares: int = 1,
        noise: float = 0.0,
        can_skip: bool = True,
        goes_back: bool = True,
        loss_of: Callable[[int, list[float]], float | None] = lambda rank, losses: losses[rank],
    ) -> None:
        self.cluster = Cluster(small_fleet(nodes=4 + spares, spares=spares), policy)
        self.cluster.stepping = False
        self.nodes = ["n1", "n2", "n3", "n4"]
        self.noise = noise
        self.can_skip = can_skip
        self.goes_back = goes_back
        self.loss_of = loss_of
        self.reports_figures = True
        self.skipped: set[int] = set()
        self.restarts: list[RestartTarget] = []
        self._factor = 1.0
        self._by_gpu = False
        self._begin(0)

    def spoil(self, *, by_gpu: bool, factor: float = math.nan) -> None:
        """Multiply the loss of `RANK` in `STEP`: on `NODE`, or anywhere."""
        self._factor = factor
        self._by_gpu = by_gpu

    def train(self, steps: int) -> None:
        """Run so many steps, and restart when that is ordered."""
        for _ in range(steps):
            self._step()
            self.cluster.run(0.5)
            for action in self.ordered("restart")[len(self.restarts) :]:
                self._restart(action)

    def ordered(self, name: str) -> list[Action]:
        return [
            action
            for action in self.cluster.actions()
            if action.action == name and not action.refused
        ]

    def taken_out(self) -> list[str | None]:
        return [action.node for action in (*self.ordered("drain"), *self.ordered("quarantine"))]

    def verdicts(self) -> list[IncidentChange]:
        return [change for change in self.cluster.changes("confirmed") if change.details.verdict]

    def _begin(self, step: int) -> None:
        self.step = step
        self._damage = 1.0
        self._ranks = [
            AnomalousSteps(partial(self._send, rank), has_scaler=False) for rank in range(4)
        ]
        for watcher in self._ranks:
            watcher.can_skip = self.can_skip

    def _send(self, rank: int, step: int, **data: Any) -> None:
        if self.reports_figures:
            self._signal("figures", rank, step, **data)

    def _signal(self, kind: str, rank: int, step: int, **data: Any) -> None:
        data |= self.cluster.start()
        self.cluster.signal(kind, job="j1", node=self.nodes[rank], rank=rank, value=step, data=data)

    def _figure(self, level: float, *place: object) -> float:
        other = random.Random(f"{place}/{self.cluster.attempt}").uniform(-1, 1)
        usual = random.Random(f"{place}").uniform(0.98, 1.02)
        return level * usual * (1 + self.noise * other) * self._damage

    def _step(self) -> None:
        step = self.step
        self.step += 1
        if step in self.skipped:
            return
        losses = [self._figure(2.0, step, rank) for rank in range(4)]
        norm = self._figure(1.0, step)
        if step == STEP and self._factor != 1 and (self.nodes[RANK] == NODE or not self._by_gpu):
            losses[RANK] *= self._factor
            norm *= self._factor
            self._damage = min(self._factor, 3.0) if math.isfinite(self._factor) else math.nan
        for rank, odd_steps in enumerate(self._ranks):
            loss = self.loss_of(rank, losses)
            odd_steps.add(step, loss, norm, [step * 4 + rank], None)
            figures = {"grad_norm": norm} | ({} if loss is None else {"loss": loss})
            self._signal("step", rank, step, step_s=0.5, **figures)

    def _restart(self, action: Action) -> None:
        target = action.target
        assert isinstance(target, RestartTarget)
        self.restarts.append(target)
        for item in target.replace:
            self.nodes[item.slot] = str(item.to)
        cluster = self.cluster
        cluster.attempt += 1
        slots = [[node, 0] for node in self.nodes]
        cluster.signal("job", job="j1", value=cluster.attempt, data={"slots": slots})
        cluster.result(action, "done")
        plan = target.replay if self.goes_back else None
        self._begin((plan.first if plan else self.step) // SAVE_EVERY * SAVE_EVERY)
        if not plan:
            return
        self._signal("snapshot", 0, self.step - 1, state="gone_back")
        steps = range(plan.first, plan.last + 1)
        self.skipped |= set(steps if plan.skips else ())
        for watcher in self._ranks:
            watcher.rerun_steps = None if plan.skips else steps
