"""Orders and reports that overlap, repeat or come late, in generated days.

The day keeps its own account of what was ordered, released and started. It never reads the
council's state.
"""

import random

import pytest
from random_day import Day, essence

from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView, SchedulerViews
from outrider.config.policy import Policy
from outrider.incidents import Action

SEEDS = range(20)
NO_LIMITS = {"cluster_actions_per_hour": 99, "job_restarts_max": 99, "lemon_count": 99}
FAILURES = [("timed_out", {}), ("failed", {"reason_code": "refused"})]
JOB_OVER = [("done", {"result": "job_over"}), ("failed", {"reason_code": "job_over"})]
DONE = [("done", {"result": "done"})]


class SlowDay(Day):
    """Its scheduler answers orders in any sequence, while operators and launchers go ahead."""

    def __init__(self, seed):
        policy = Policy(mode="act", repairs=("reboot_node",), **NO_LIMITS)
        super().__init__(seed, policy, spares=3)
        self.has_result = set()
        self.broken = set()
        #: Node -> when the scheduler answered that it has taken it out, since its last release.
        self.removed_t = {}

    def orders(self):
        return [action for action in self.cluster.actions() if action.refusal is None]

    def overtaken(self):
        """Return each order that events have overtaken, with the results that mean nothing now."""
        orders = self.orders()
        found = []
        for at, order in enumerate(orders):
            later = [other for other in orders[at + 1 :] if other.node == order.node]
            if order.node and any(other.action == "release" for other in later):
                found.append((order, FAILURES + DONE))
            elif order.action == "restart" and order.target.attempt < self.cluster.attempt:
                found.append((order, FAILURES + JOB_OVER))
            elif order.node and any(other.action == order.action for other in later):
                found.append((order, FAILURES))
        return found

    def answer_one(self):
        overtaken = [order for order, _ in self.overtaken()]
        waiting = [
            order
            for order in self.orders()
            if order.decision_id not in self.has_result and order not in overtaken
            if order.action in ("quarantine", "drain", "release", "restart")
        ]
        if waiting:
            order = self.chance.choice(waiting)
            self.has_result.add(order.decision_id)
            outcome, detail = self.chance.choice(FAILURES + DONE * 3)
            if order.action in ("quarantine", "drain") and outcome == "done":
                self.removed_t[order.node] = self.cluster.now
            self.cluster.result(order, outcome, **detail)

    def lose_gpu(self):
        node = self.chance.choice(self.cluster.fleet.nodes).node
        self.broken.add(node)
        self.cluster.signal("xid", node=node, gpu=0, value=79)
        if node in self.nodes:
            self.cluster.kill(self.nodes.index(node))

    def release(self):
        if known := sorted({order.node for order in self.orders() if order.node}):
            node = self.chance.choice(known)
            self.note_release(node)
            self.cluster.release(node)

    def note_release(self, node):
        self.broken.discard(node)
        self.removed_t.pop(node, None)

    def restart_by_launchers(self):
        healthy = [node.node for node in self.cluster.fleet.nodes if node.node not in self.broken]
        if not self.cluster.stepping and len(healthy) >= len(self.nodes):
            free = (node for node in healthy if node not in list(self.nodes))
            self.nodes = [node if node in healthy else next(free) for node in self.nodes]
            self.start()

    def happen(self):
        events = [
            self.lose_gpu,
            lambda: self.cluster.kill(self.chance.randrange(3)),
            self.release,
            *[self.restart_by_launchers] * 2,
            *[self.answer_one] * 3,
        ]
        self.chance.choice(events)()
        self.cluster.run(self.chance.choice([1, 3]))

    def report(self, **view):
        """Give the council a scheduler's report, and return the orders that follow at once."""
        cluster = self.cluster
        decisions = cluster.council.observe(SchedulerViews([SchedulerView(**view)]), cluster.now)
        cluster.out += decisions
        return [decision for decision in decisions if isinstance(decision, Action)]


def play(seed, with_late_results):
    day = SlowDay(seed)
    day.lose_gpu()
    chance = random.Random(-seed - 1)
    late = 0
    for _ in range(30):
        day.happen()
        for order, results in day.overtaken() if with_late_results else ():
            outcome, detail = chance.choice(results)
            day.cluster.result(order, outcome, **detail)
            late += 1
    decided = [(decision.t, essence(decision)) for decision in day.cluster.out if essence(decision)]
    return decided, late


@pytest.mark.parametrize("seed", SEEDS)
def test_results_of_orders_that_were_overtaken_change_no_decision(seed):
    decided, late = play(seed, with_late_results=True)
    assert late and decided == play(seed, with_late_results=False)[0]


def test_a_schedulers_report_releases_a_node_only_between_its_removal_and_its_repair():
    """A report may have been read before the removal, and a repair ends with its own check."""
    seen = set()
    for seed in range(40):
        day = SlowDay(seed)
        for _ in range(30):
            day.happen()
            last = {order.node: order for order in day.orders() if order.node}
            out = sorted(node for node, order in last.items() if order.action != "release")
            if not out or day.chance.random() < 0.5:
                continue
            node = day.chance.choice(out)
            read_t = day.cluster.now - day.chance.choice([0.25, 20.25])
            is_news = day.removed_t.get(node, read_t) < read_t
            in_repair = last[node].action == "repair"
            released = [order.node for order in day.report(returned={node: read_t})]
            assert (node in released) == (is_news and not in_repair), (seed, day.cluster.now)
            if released:
                day.note_release(node)
            seen.add((is_news, in_repair))
    assert len(seen) == 4


@pytest.mark.parametrize("seed", SEEDS)
def test_a_job_that_its_scheduler_keeps_is_not_replaced_by_a_namesake_on_other_nodes(seed):
    day = SlowDay(seed)
    cluster, chance = day.cluster, day.chance
    for _ in range(chance.randrange(8)):
        day.happen()
    for rank in range(3):
        cluster.kill(rank, 1)
    cluster.run(chance.choice([3, 20]))
    state = chance.choice(["pending", "held", "suspended", "starting", "cancelled", "failed"])
    day.report(jobs={"j1": ScheduledJob(state=state, launch="17", attempt=cluster.attempt)})
    is_kept = state not in ("cancelled", "failed")
    cluster.run(chance.choice([0, 3]))
    slots = [[node.node, 0] for node in cluster.fleet.nodes if node.node not in day.nodes]
    cluster.signal("job", job="j1", value=1, data={"launch": "18", "slots": slots})
    cluster.run(3)
    is_wanted = any("j1@17" in incident.jobs for incident in cluster.council.open.values())
    assert is_wanted == is_kept
