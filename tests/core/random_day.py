"""A day of a small cluster that is generated from a seed, for tests that compare two runs."""

import random

from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.incidents import Action, IncidentChange, OutageChange
from outrider.model.node_conditions import NodeChange


class Day:
    """Random faults, commands and outcomes of orders, the same for one seed."""

    def __init__(self, seed, policy=None, spares=2):
        self.chance = random.Random(seed)
        policy = policy or Policy(
            mode=self.chance.choice(["act", "act", "advise", "observe"]),
            approval_seconds=40.0,
            job_restarts_max=self.chance.choice([2, 9]),
            cluster_actions_per_hour=self.chance.choice([1, 9]),
        )
        self.cluster = Cluster(small_fleet(nodes=3 + spares, spares=spares), policy, step_s=1.0)
        self.nodes = ["n1", "n2", "n3"]
        self.answered = 0
        self.cluster.submit("17")
        self.cluster.run(8.5)

    def start(self, moves=()):
        cluster = self.cluster
        for move in moves:
            self.nodes[move.slot] = move.to
        cluster.attempt += 1
        cluster.stepping = True
        slots = [[node, 0] for node in self.nodes]
        cluster.signal(
            "job", job="j1", value=cluster.attempt, data=cluster.start() | {"slots": slots}
        )

    def answer_orders(self):
        cluster = self.cluster
        for action in cluster.actions()[self.answered :]:
            self.answered += 1
            if action.refusal:
                continue
            if self.chance.random() < 0.2:
                cluster.result(action, "timed_out")
            elif not all(move.to for move in action.replace):
                cluster.result(action, "failed", reason_code="no_spare")
            else:
                cluster.result(action, "done", result="done")
                if action.action == "restart" and action.target.attempt == cluster.attempt:
                    self.start(action.replace)

    def happen(self):
        cluster, chance = self.cluster, self.chance
        node = chance.choice(cluster.fleet.nodes).node
        incident = chance.choice(["", *(change.incident for change in cluster.changes()[-3:])])
        events = [
            lambda: cluster.kill(chance.randrange(3)),
            lambda: cluster.signal("xid", node=node, gpu=0, value=chance.choice([79, 64, 13])),
            lambda: cluster.silence(node),
            lambda: cluster.beat_to[node].update(WITNESSES),
            lambda: cluster.release(node),
            lambda: cluster.command(chance.choice(["approve", "approve", "false_alarm"]), incident),
            lambda: cluster.command(chance.choice(["pause", "resume", "resume"])),
            lambda: cluster.command(chance.choice(["maintenance_on", "maintenance_off"]), node),
            lambda: cluster.command("restart", "j1"),
            self.start,
            *[self.answer_orders] * 4,
        ]
        chance.choice(events)()


def essence(decision):
    """Leave out times and the ids made of them: a new leader does not wait for its first pass."""
    match decision:
        case Action():
            return f"{decision.action} {decision.target} {decision.refused}"
        case IncidentChange():
            return f"{decision.event} {decision.fault} {decision.subject} {decision.response}"
        case NodeChange():
            return f"{decision.node} {bool(decision.incident)}"
        case OutageChange(pages=True):
            return f"{decision.job} {decision.standstill.reason_code}"
    return None
