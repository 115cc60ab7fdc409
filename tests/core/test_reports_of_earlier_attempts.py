"""What a scheduler or a witness still reports of one attempt says nothing about the next."""

import pytest
from random_day import Day, essence

from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView, SchedulerViews
from outrider.config.policy import Policy


@pytest.mark.parametrize("state", ["suspended", "cancelled"])
def test_a_schedulers_report_counts_only_for_the_attempt_that_it_is_about(state):
    def decisions(**jobs):
        day = Day(0, Policy(mode="act"))
        cluster = day.cluster
        day.start()
        cluster.run(3)
        for rank in range(3):
            cluster.kill(rank)
        views = SchedulerViews([SchedulerView(jobs=jobs)])
        cluster.out += cluster.council.observe(views, cluster.now)
        cluster.run(5)
        return list(map(essence, cluster.out))

    unreported = decisions()
    assert decisions(j1=ScheduledJob(state=state, launch="17", attempt=1)) == unreported
    assert decisions(j1=ScheduledJob(state=state, launch="17", attempt=2)) != unreported


@pytest.mark.parametrize("late", [(), ("w3",)], ids=["none", "one"])
def test_the_steps_that_a_late_witness_has_seen_do_not_count_for_the_next_attempt(late):
    day = Day(0, Policy(mode="act"))
    cluster = day.cluster
    uninformed = {name: cluster.engines.pop(name) for name in late}
    day.start()
    cluster.stepping = False
    cluster.signal("phase", job="j1", rank=0, value="init", data=cluster.start())
    cluster.engines |= uninformed
    cluster.run(2)
    conditions = cluster.council.state.conditions.values()
    assert [(shown.attempt, shown.reason_code) for shown in conditions] == [(2, "starting")]
