"""Reports about an earlier attempt, from any source and at any moment, change no decision."""

import random

import pytest
from random_day import Day, essence

from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView, SchedulerViews
from outrider.config.policy import Policy


def report_late(cluster, chance):
    """Deliver what a rank, a launcher or the scheduler could have sent for a past attempt."""
    attempt = chance.randrange(1, cluster.attempt)
    rank = chance.randrange(3)
    nodes = chance.sample([node.node for node in cluster.fleet.nodes], 3)
    signals = [
        ("step", rank, chance.randrange(1000), {"step_s": 1.0, "age_s": 0.0}),
        ("process_exit", rank, chance.choice([0, 1, -9, -15]), {}),
        ("phase", rank, chance.choice(["init", "train", "checkpoint", "eval"]), {}),
        ("collective_timeout", rank, None, {"seq": 7, "op": "ALLREDUCE"}),
        ("job", None, attempt, {"slots": [[node, 0] for node in nodes]}),
    ]
    for kind, sender, value, data in chance.sample(signals, 3):
        data |= cluster.start() | {"attempt": attempt}
        cluster.signal(kind, job="j1", rank=sender, value=value, data=data)
    state = chance.choice(["suspended", "cancelled"])
    return {"j1": ScheduledJob(state=state, launch=cluster.launch, attempt=attempt)}


def play(seed, with_late_reports):
    """Return the decisions, and how the job was shown after each event."""
    day = Day(seed, Policy(mode="act", job_restarts_max=99))
    cluster = day.cluster
    chance = random.Random(-seed - 1)
    shown = []
    for _ in range(4):
        # One witness learns of the new attempt late, and still reports the steps of the old one.
        late = [chance.choice(sorted(cluster.engines))] if with_late_reports else []
        uninformed = {name: cluster.engines.pop(name) for name in late}
        day.start()
        cluster.stepping = False
        cluster.signal("phase", job="j1", rank=0, value="init", data=cluster.start())
        cluster.engines |= uninformed
        events = [
            lambda: None,
            lambda: setattr(cluster, "stepping", True),
            lambda: cluster.kill(day.chance.randrange(3)),
            day.answer_orders,
        ]
        for event in events[: day.chance.randint(2, 4)]:
            event()
            jobs = report_late(cluster, chance) if with_late_reports else {}
            views = SchedulerViews([SchedulerView(jobs=jobs)])
            cluster.out += cluster.council.observe(views, cluster.now)
            cluster.run(day.chance.choice([2, 5]))
            conditions = cluster.council.state.conditions.values()
            shown += [(job.attempt, job.state, job.reason_code) for job in conditions]
    return list(filter(None, map(essence, cluster.out))), shown


@pytest.mark.parametrize("seed", range(12))
def test_late_reports_change_no_decision_and_no_state(seed):
    decided, shown = play(seed, with_late_reports=True)
    assert shown and (decided, shown) == play(seed, with_late_reports=False)
