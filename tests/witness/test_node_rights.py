"""What an agent with its node's own credential may report, and what it may not."""

import msgspec
import pytest

from detectors.witness.intake.node_rights import (
    JOB_COUNTS_SECONDS,
    JOBS_OF_NODE_MAX,
    MAJORITY_SECONDS,
    REPORT_SECONDS,
    WAIT_SECONDS,
    NodeRights,
)
from outrider.model.fleet import Job
from outrider.signals import Signal, reported_key

TRAINING = Job(job="j", slots=(("n1", 0), ("n1", 1), ("n2", 0), ("n3", 0)))


class Site:
    """Node rights with a table of jobs that follows what is let through, as the engine's does."""

    def __init__(self, *jobs: Job) -> None:
        self.jobs = {job.job: job for job in jobs}
        self.silent: set[str] = set()
        self.over: set[str] = set()
        self.now = 100.0
        self.rights = NodeRights(self.jobs, self.silent.__contains__, self.over.__contains__)

    def send(self, node: str | None, signal: Signal) -> list[Signal]:
        return [
            self._judge(admitted_signal)
            for admitted_signal in self.rights.admit(node, signal, self.now)
        ]

    def wait(self, seconds: float) -> list[Signal]:
        self.now += seconds
        return [self._judge(admitted_signal) for admitted_signal in self.rights.advance(self.now)]

    def _judge(self, signal: Signal) -> Signal:
        if signal.kind == "job" and "slots" in signal.data:
            slots = tuple((str(node), int(gpu)) for node, gpu in signal.data["slots"])
            self.jobs[str(signal.job)] = Job(job=str(signal.job), slots=slots)
        return signal


def about(kind: str, **names: object) -> Signal:
    return msgspec.convert({"t": 1.0, "kind": kind, **names}, Signal)


def description(*nodes: str, job: str = "j", attempt: int = 1) -> Signal:
    slots = [[node, 0] for node in nodes]
    return about("job", job=job, value=attempt, source="launcher", data={"slots": slots})


def membership(
    *ranks: int, world: int, job: str = "j", attempt: int = 1, user: int | None = None
) -> Signal:
    data = {"members": [[rank, 0] for rank in ranks], "world": world, "user": user}
    return about("job", job=job, value=attempt, source="agent", data=data)


@pytest.mark.parametrize(
    "signal",
    [
        about("xid", node="n2", value=79),
        about("maintenance", node="n1", value="on"),
        about("witness", witness="w1", data={"up": False}),
        about("power", node="n1", value="off"),
        about("heartbeat", node="n1"),
        about("job", job="j", node="n1", value=1, data={"over": True}),
        about("approve", source="operator", value="1234"),
        about("process_exit", job="j", rank=2, value=-9),
        about("step", job="other", value=5),
        about("phase", job="j", rank=3, value="end"),
    ],
    ids=lambda signal: f"{signal.kind}-{signal.node or signal.job or signal.witness}",
)
def test_a_node_does_not_speak_for_others(signal: Signal) -> None:
    site = Site(TRAINING, Job(job="other", slots=(("n4", 0),)))
    assert site.send("n1", signal) == []
    assert site.wait(WAIT_SECONDS + 1) == []
    assert sum(site.rights.refused.values()) == 1


def test_a_node_speaks_about_itself_and_its_ranks() -> None:
    site = Site(TRAINING)
    for signal in (
        about("xid", value=79),
        about("process_exit", node="n1", job="j", rank=1, value=-9),
        about("step", node="n1", job="j", value=7),
    ):
        assert site.send("n1", signal) == [msgspec.structs.replace(signal, node="n1")]


def test_a_probe_names_who_made_it() -> None:
    answer = about("probe", node="n2", data={"answer": "none", "by": "n3"})
    (probe,) = Site().send("n1", answer)
    assert (probe.node, probe.data["by"]) == ("n2", "n1")


def test_what_is_read_of_other_ranks_in_a_shared_log_is_about_the_job() -> None:
    (seen,) = Site(TRAINING).send("n1", about("collective_timeout", job="j", rank=3, text="line"))
    assert (seen.rank, seen.job, seen.text) == (None, "j", "line")


def test_a_job_starts_once_all_of_its_nodes_report_it() -> None:
    site = Site()
    start = description("n1", "n2", "n3")
    assert site.send("n1", start) == []
    assert site.send("n2", start) == []
    assert [admitted_signal.node for admitted_signal in site.send("n3", start)] == [
        "n3",
        "n1",
        "n2",
    ]


def test_an_invented_job_never_runs_on_other_nodes() -> None:
    site = Site()
    assert site.send("n1", description("n1", "n2", job="fake")) == []
    assert site.wait(MAJORITY_SECONDS + 1) == site.wait(500) == []
    assert "fake" not in site.jobs
    assert site.rights.refused["unconfirmed_job"] == 1


def test_a_node_that_is_lost_at_the_start_does_not_hide_the_job() -> None:
    site = Site()
    site.silent.add("n3")
    site.send("n1", description("n1", "n2", "n3"))
    assert len(site.send("n2", description("n1", "n2", "n3"))) == 2


def test_a_majority_is_enough_after_some_time() -> None:
    site = Site()
    start = description("n1", "n2", "n3")
    site.send("n1", start)
    site.send("n2", start)
    assert len(site.wait(MAJORITY_SECONDS + 1)) == 2


def test_a_foreign_node_cannot_join_a_running_job() -> None:
    site = Site(TRAINING)
    assert site.send("n9", description("n9", "n1", "n2", "n3", attempt=99)) == []
    assert site.send("n9", membership(0, world=4, attempt=99)) == []
    assert site.send("n9", about("process_exit", job="j", rank=0, value=-9)) == []
    assert site.wait(500) == []
    assert site.jobs["j"] is TRAINING


def test_a_spare_joins_when_a_member_names_it() -> None:
    site = Site(TRAINING)
    again = description("n1", "n1", "n2", "n4", attempt=2)
    assert site.send("n1", again) == [], "n4 has not confirmed it"
    assert [admitted_signal.node for admitted_signal in site.send("n4", again)] == ["n4", "n1"]


def test_a_spare_joins_a_job_whose_nodes_know_only_their_own_ranks() -> None:
    site = Site(TRAINING)
    assert len(site.send("n1", membership(0, 1, world=4, attempt=2))) == 1
    assert site.send("n9", membership(0, world=4, attempt=2)) == [], "n1 has that rank"
    assert len(site.send("n4", membership(3, world=4, attempt=2))) == 1


def test_a_job_may_start_elsewhere_once_it_is_over() -> None:
    site = Site(TRAINING)
    assert site.send("n7", description("n7", attempt=2)) == []
    first = about("process_exit", job="j", rank=0, value=1)
    assert site.send("n7", first) == []
    site.over.add("j")
    assert [admitted_signal.kind for admitted_signal in site.wait(1.0)] == [
        "job",
        "process_exit",
    ], "nothing is lost"


def test_an_exit_waits_as_long_as_the_description_of_its_start() -> None:
    site = Site(TRAINING)
    site.send("n7", description("n7", attempt=2))
    site.send("n7", about("process_exit", job="j", rank=0, value=1))
    assert site.wait(4 * WAIT_SECONDS) == []
    site.over.add("j")
    assert [signal.kind for signal in site.wait(1.0)] == ["job", "process_exit"]


def test_a_name_that_one_node_holds_gives_way_to_two() -> None:
    site = Site(Job(job="j", slots=(("n9", 0),)))
    start = description("n1", "n2")
    assert site.send("n1", start) == []
    assert len(site.send("n2", start)) == 2


def test_signals_wait_for_a_change_of_ranks_in_order() -> None:
    site = Site(TRAINING)
    again = description("n3", "n2", "n1", attempt=2)
    assert site.send("n3", membership(0, world=3, attempt=2))  # n3 has rank 0 now
    for step in (1, 2):
        assert site.send("n3", about("phase", job="j", rank=0, value=f"p{step}")) == []
    assert [admitted_signal.value for admitted_signal in site.send("n1", again)] == [2, "p1", "p2"]


def test_agents_with_the_shared_token_are_not_limited() -> None:
    assert len(Site(TRAINING).send(None, about("xid", node="n2", value=79))) == 1


def test_what_waits_is_bounded() -> None:
    site = Site(TRAINING)
    for number in range(3000):
        site.send("n9", description("n9", "n1", job=f"fake-{number}"))
    assert len(site.rights._waiting) <= 1000
    assert sum(map(len, site.rights._reports.values())) <= 64


def test_newer_description_does_not_wait_for_a_node_that_only_the_older_one_named() -> None:
    rights = NodeRights({}, lambda _: False, lambda _: False)
    for nodes, admitted in ((["n1", "n9"], 0), (["n1", "n1"], 1)):
        data = {"slots": [[node, gpu] for gpu, node in enumerate(nodes)]}
        report = Signal(t=0.0, kind="job", node="n1", job="j", value=1, data=data)
        assert len(list(rights.admit("n1", report, 0.0))) == admitted


@pytest.mark.parametrize(("user", "joins"), [(1000, True), (None, True), (0, False), (666, False)])
def test_a_job_grows_by_a_node_of_its_user_once_a_member_has_room(
    user: int | None, joins: bool
) -> None:
    site = Site(TRAINING)
    site.send("n1", membership(0, 1, world=4, user=1000))
    early = site.send("n4", membership(4, world=5, user=user))
    assert [f"user-{user}" in reported_key(signal) for signal in early] == [True] * (not joins)
    admitted = site.send("n1", membership(0, 1, world=5, user=1000))
    assert ("n4" in [admitted_signal.node for admitted_signal in admitted]) == joins


def test_a_live_member_that_has_not_reported_yet_keeps_its_rank() -> None:
    site = Site(TRAINING)
    site.send("n1", membership(0, 1, world=4))
    assert site.send("n9", membership(3, world=4)) == []
    site.silent.add("n3")
    assert len(site.wait(1.0)) == 1


def test_a_former_members_report_does_not_help_to_take_a_job_over() -> None:
    site = Site()
    site.send("n4", description("n4"))
    site.jobs["j"] = Job(job="j", slots=(("n5", 0),), attempt=2)
    assert site.send("n9", description("n9")) == site.send("n9", description("n4")) == []


def test_a_node_with_too_many_jobs_reports_another_once_one_is_over() -> None:
    site = Site()
    for number in range(JOBS_OF_NODE_MAX):
        assert site.send("n1", description("n1", job=f"j{number}"))
    site.wait(JOB_COUNTS_SECONDS)
    assert site.send("n1", description("n1", job="next")) == []
    assert site.send("n1", description("n1", job="j0", attempt=2))
    site.over.add("j7")
    assert site.send("n1", description("n1", job="next"))


def test_a_late_spare_joins_after_the_members_ranks_have_reported_too() -> None:
    site = Site(TRAINING)
    again = description("n1", "n1", "n2", "n4", attempt=2)
    site.send("n1", again)
    site.send("n1", membership(0, 1, world=4, attempt=2))
    assert [admitted_signal.node for admitted_signal in site.send("n4", again)] == ["n4", "n1"]


def lookups_at_a_resubmission(nodes, kept_share):
    """Return how often a node's name is looked up when a job comes back on partly other nodes."""
    lookups = 0

    class Name(str):
        __slots__ = ()

        def __hash__(self):
            nonlocal lookups
            lookups += 1
            return super().__hash__()

    names = [Name(f"n{number}") for number in range(2 * nodes)]
    site = Site(Job(job="j", slots=tuple((name, 0) for name in names[:nodes])))
    site.over.add("j")
    moved = int(nodes * (1 - kept_share))
    for attempt, first in ((1, 0), (2, moved)):
        for rank, name in enumerate(names[first : first + nodes]):
            assert site.send(name, membership(rank, world=nodes, attempt=attempt))
    return lookups


@pytest.mark.parametrize("kept_share", [0, 0.5, 0.9])
def test_the_cost_of_a_resubmission_grows_with_the_job(kept_share):
    small, large = (lookups_at_a_resubmission(nodes, kept_share) for nodes in (100, 1000))
    assert large <= 11 * small


def test_a_rank_that_a_member_gives_up_is_free_for_a_node_that_has_waited():
    site = Site(TRAINING)
    site.send("n1", membership(0, 1, world=4, attempt=2))
    assert not site.send("n9", membership(1, world=4, attempt=2))
    assert [
        admitted_signal.node
        for admitted_signal in site.send("n1", membership(0, world=4, attempt=2))
    ] == ["n1", "n9"]


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_an_exit_waits_until_the_other_nodes_of_a_new_job_have_reported(is_confirmed):
    site = Site()
    site.send("n1", description("n1", "n2"))
    assert site.send("n1", about("process_exit", job="j", rank=0, value=1)) == []
    later = site.send("n2", description("n1", "n2")) if is_confirmed else site.wait(REPORT_SECONDS)
    assert [signal.kind for signal in later] == ["job"] * 2 * is_confirmed + ["process_exit"]
    assert "foreign_rank" not in site.rights.refused


def test_an_exit_also_waits_for_its_job_if_agents_share_a_token():
    site = Site()
    site.send(None, msgspec.structs.replace(membership(0, world=2), node="n1"))
    assert site.send(None, about("process_exit", job="j", node="n1", rank=0, value=1)) == []
    assert site.wait(1) == []
    site.send(None, description("n1", "n2"))
    assert [signal.kind for signal in site.wait(1)] == ["process_exit"]


def test_the_users_of_a_full_node_get_equal_shares_of_its_jobs() -> None:
    site = Site()

    def admitted(user: int) -> int:
        names = (f"{user}-{number}" for number in range(2 * JOBS_OF_NODE_MAX))
        reports = (membership(0, world=1, job=name, user=user) for name in names)
        return sum(bool(site.send("n1", report)) for report in reports)

    assert (admitted(1000), admitted(1001)) == (JOBS_OF_NODE_MAX, JOBS_OF_NODE_MAX // 2)
