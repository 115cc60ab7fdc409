"""A job gets its record from its scheduler's list, whether or not its ranks are ever found."""

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from alerts.schedulers import listed_jobs, watch
from alerts.schedulers.base import by_known_keys
from detectors.core.leader.scheduler_view import (
    LISTED_SECONDS,
    ListedJob,
    ScheduledJob,
    SchedulerView,
    SchedulerViews,
)
from detectors.core.leader.stored_state import encode_state
from detectors.core.witness.witness_views import EXTRA_JOBS_MAX, EXTRA_VIEWS_MAX
from detectors.ledger.etcd_client import VALUE_BYTES_MAX
from detectors.ledger.views import read_leader_state, read_view
from detectors.witness.intake.scheduler_stops import SchedulerStops
from detectors.witness.status.metrics import listed_job_states
from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy, ScopeRule
from outrider.incidents import WitnessView
from outrider.signals import Signal

NOTEBOOK = ListedJob("notebook", "7", ("n5",), "ann")


class Scheduler:
    """Lists `jobs`, and has an answer for each other id."""

    def __init__(self, name, *jobs):
        self.name, self.jobs, self.answers, self.asked = name, list(jobs), {}, []

    async def list_jobs(self, keys, fleet):
        ids = {key: key.partition("@")[2].partition(".")[0] for key in keys}
        return by_known_keys(self.jobs, ids)

    async def job(self, name, launch):
        self.asked.append((name, launch))
        for job in self.jobs:
            if job.id == launch and job.state == "failed_to_start":
                return ScheduledJob(state="held", reason="Prolog", is_by_scheduler=True)
            if job.id == launch:
                return ScheduledJob(state=job.state, reason=job.reason)
        state, _, reason = (self.answers.get(launch) or "").partition(": ")
        return ScheduledJob(state=state, reason=reason) if state else None


class Site(Cluster):
    """A council that is also the ledger of its schedulers' readers."""

    def __init__(self, *schedulers, fleet=None, policy=None):
        super().__init__(fleet, policy)
        self.clock = SimpleNamespace(monotonic=lambda: self.now)
        self.controls = {}
        nodes = set(self.council.cluster.row)
        self.readers = [watch.SchedulerWatch(self, each, 0.0, nodes) for each in schedulers]

    async def leader_state(self):
        return SimpleNamespace(council=encode_state(self.council.state))

    async def put_control(self, control):
        self.controls[control.key] = control
        views = (read_view(SchedulerView, each.body) for each in self.controls.values())
        self._deliver(self.council.observe(SchedulerViews(views), self.now))

    def start_ranks(self, number):
        node = f"n{2 + number // 8 % 40}"
        data = {"launch": str(number), "attempt": 1, "slots": [[node, number % 8]]}
        self.signal("job", job=f"s{number}", node=node, value=1, source="processes", data=data)
        return ListedJob(f"s{number}", str(number), (node,))

    def end_ranks(self, job, code):
        data = {"launch": job.id, "attempt": 1}
        self.signal("process_exit", job=job.name, node=job.nodes[0], rank=0, value=code, data=data)

    async def follow(self, seconds):
        for _ in range(int(seconds / watch.POLL_SECONDS)):
            for reader in self.readers:
                await reader.once()
            self.run(watch.POLL_SECONDS)
            for job in self.council.expired_jobs(lambda key, seconds: False, self.now):
                data = {"launch": job.launch, "over": True}
                self.signal("job", job=job.name, value=job.attempt, data=data)

    def listed(self):
        return read_leader_state(encode_state(self.council.state)).jobs_without_ranks()

    def states(self):
        return {job.id: job.lifecycle for job in self.listed()}


@pytest.mark.parametrize(
    ("answer", "state"),
    [
        ("completed", "finished"),
        ("cancelled", "finished"),
        ("failed", "failed"),
        ("pending", "queued"),
        ("suspended", "suspended"),
        ("gone: BackoffLimitExceeded", "failed"),
        ("gone", "finished"),
        ("starting", "queued"),
        ("unknown", "finished"),
        ("unknown: its pods lack the job's label", "finishing"),
        (None, "finished"),
    ],
)
async def test_its_state_is_its_schedulers_and_no_one_is_paged(answer, state):
    scheduler = Scheduler("s", NOTEBOOK, ListedJob("elsewhere", "8", ("cpu1",)))
    site = Site(scheduler)
    await site.follow(40)
    assert (site.states(), scheduler.asked) == ({"7": "running"}, [])
    scheduler.jobs, scheduler.answers = [], {"7": answer}
    await site.follow(40)
    site.change_leader()
    await site.follow(40)
    readings = list(listed_job_states(site.listed(), set()))
    assert readings == [("outrider_training_state", ("notebook@7", state), 1.0)]
    scheduler.jobs = [NOTEBOOK]
    await site.follow(40)
    assert site.states() == {"7": "running"}
    assert not site.council.incidents


async def test_its_record_ends_after_it_and_with_its_schedulers_reports():
    first, second = Scheduler("a", NOTEBOOK), Scheduler("b", ListedJob("web", "9", ("n4",)))
    site = Site(first, second)
    await site.follow(40)
    first.jobs, first.answers = [], {"7": "failed"}
    await site.follow(LISTED_SECONDS + 60)
    assert site.states() == {"9": "running"}
    assert not second.asked
    site.council.observe(SchedulerViews(), site.now)
    site.run(2)
    assert site.council.state.jobs.keys() == site.council.cluster.jobs.keys() == {"j1"}


@pytest.mark.parametrize("is_listed_first", [True, False])
@pytest.mark.parametrize(
    ("name", "launch", "namespace"),
    [
        ("slurm-7", "7", ""),
        ("notebook", "7.task2", ""),
        ("notebook", "own", "team"),
        ("worker", "part", "team"),
    ],
)
async def test_a_job_whose_ranks_are_found_has_one_record(is_listed_first, name, launch, namespace):
    site = Site(
        Scheduler("s", ListedJob("notebook", "7", ("n5",), namespace=namespace, parts=("part",)))
    )
    await site.follow(10 * is_listed_first)
    data = {"launch": launch, "slots": [["n5", 0]], "owner": {"namespace": namespace}}
    site.signal("job", job=name, node="n5", value=1, source="processes", data=data)
    for _ in range(2):
        assert site.council.state.jobs.keys() - {"j1"} == {f"{name}@{launch}"}
        await site.follow(40)
        assert not read_view(SchedulerView, site.controls["s"].body).new_jobs


QUEUED = ListedJob("notebook", "7", (), "ann", state="pending")


@pytest.mark.parametrize(
    ("later", "states"),
    [
        ([NOTEBOOK], {"7": "running"}),
        ([ListedJob("notebook", "7", ("cpu1",), "ann")], {}),
        ([ListedJob("notebook", "7", ("n5",), "ann", state="failed")], {"7": "failed"}),
        ([], {"7": "finished"}),
        ([ListedJob("notebook", "7", (), "ann")], {"7": "running"}),
    ],
    ids=["starts", "starts elsewhere", "fails between two lists", "is cancelled", "uses no GPU"],
)
async def test_a_queued_job_has_a_record_and_is_not_read_by_itself(later, states):
    scheduler = Scheduler("s", QUEUED)
    site = Site(scheduler)
    await site.follow(40)
    site.change_leader()
    await site.follow(40)
    assert (site.states(), scheduler.asked) == ({"7": "queued"}, [])
    assert site.council.state.jobs["@7"].condition.turn == "scheduler"
    scheduler.jobs = later
    await site.follow(40)
    assert site.states() == states
    assert not site.council.incidents


@pytest.mark.parametrize(("state", "nodes"), [("held", ()), ("suspended", ("n5",))])
@pytest.mark.parametrize(("later", "then"), [([QUEUED], "queued"), ([], "finished")])
async def test_a_job_that_a_person_has_stopped_is_a_persons_turn(state, nodes, later, then):
    scheduler = Scheduler("s", ListedJob("notebook", "7", nodes, "ann", state=state))
    site = Site(scheduler)
    await site.follow(LISTED_SECONDS + 10)
    assert (site.states(), scheduler.asked) == ({"7": "suspended"}, [])
    assert site.council.state.jobs["@7"].condition.turn == "person"
    scheduler.jobs = later
    await site.follow(40)
    assert (site.states(), site.council.incidents) == ({"7": then}, {})


@pytest.mark.parametrize("later", [[NOTEBOOK], [QUEUED], []], ids=["runs", "waits", "is gone"])
async def test_a_job_that_is_held_after_a_failed_start_has_one_incident_until_that_ends(later):
    scheduler = Scheduler("s", ListedJob("notebook", "7", (), "ann", state="failed_to_start"))
    site = Site(scheduler)
    await site.follow(60)
    site.change_leader()
    await site.follow(LISTED_SECONDS + 60)
    (incident,) = site.council.incidents.values()
    assert (incident.state, incident.fault) == ("confirmed", "job.standing")
    assert incident.explanation == "notebook is down: it has failed to start"
    assert site.council.state.jobs["@7"].condition.turn == "person"
    assert {(action.action, action.target.subject.job) for action in site.actions()} == {
        ("page", "7")
    }
    scheduler.jobs = later
    await site.follow(40)
    assert (len(site.council.incidents), site.council.open) == (1, {})


async def test_jobs_that_are_held_after_a_failed_start_take_no_reads_from_others():
    held = [ListedJob("t", f"9{number}", state="failed_to_start") for number in range(200)]
    scheduler = Scheduler("s", *held, NOTEBOOK)
    site = Site(scheduler)
    await site.follow(20)
    assert (len(site.council.open), scheduler.asked) == (200, [])
    scheduler.jobs, scheduler.answers = held, {"7": "completed"}
    await site.follow(20)
    assert site.states()["7"] == "finished"


async def test_a_failed_job_stays_failed_when_its_scheduler_forgets_it():
    scheduler = Scheduler("s", ListedJob("short", "7", ("n5",), state="failed"))
    site = Site(scheduler)
    await site.follow(40)
    scheduler.jobs = []
    await site.follow(120)
    assert (site.states(), scheduler.asked) == ({"7": "failed"}, [])
    await site.follow(LISTED_SECONDS)
    assert site.states() == {}


async def test_a_long_queue_leaves_room_for_the_jobs_that_run():
    queue = [ListedJob("trial", f"9{number}", state="pending") for number in range(5000)]
    scheduler = Scheduler("s", *queue)
    site = Site(scheduler)
    await site.follow(35)
    scheduler.jobs.append(NOTEBOOK)
    await site.follow(35)
    states = site.states()
    assert (states.pop("7"), len(states)) == ("running", listed_jobs.GROUP_MAX)


async def test_a_long_queue_and_a_failing_sweep_leave_room_for_a_warning_and_a_job_on_each_gpu():
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=9, spares=8, gpus=8))
    for state, count in [("held", 600), ("failed", 600), ("failed_to_start", 1), ("running", 64)]:
        nodes = ("n5",) if state in ("failed", "running") else ()
        scheduler.jobs += [ListedJob("t", f"{state}{n}", nodes, state=state) for n in range(count)]
        await site.follow(40)
    counts = Counter(site.states().values())
    assert counts.pop("failed") > 400
    assert counts == {"suspended": 500, "waiting": 1, "running": 64}
    assert [incident.fault for incident in site.council.open.values()] == ["job.standing"]


async def test_a_full_queue_takes_no_room_from_the_jobs_that_a_fleet_can_run():
    scheduler = Scheduler("s", *(ListedJob("t", f"9{n}", state="pending") for n in range(600)))
    site = Site(scheduler, fleet=small_fleet(nodes=81, spares=80, gpus=8))
    await site.follow(35)
    scheduler.jobs += [ListedJob("t", f"1{n}", (f"n{2 + n % 80}",)) for n in range(1200)]
    await site.follow(45)
    assert Counter(site.states().values()) == {"queued": 500, "running": 1200}


@pytest.mark.parametrize("state", ["running", "ending"])
async def test_it_is_not_restarted_for_its_lost_node_and_is_not_shown_as_running(state):
    scheduler = Scheduler("s", NOTEBOOK)
    site = Site(scheduler)
    await site.follow(10)
    scheduler.jobs = in_state([NOTEBOOK], state)
    site.beat_to["n5"] = set()
    site.answers["n5"] = "timeout"
    await site.follow(60)
    assert site.states() == {"7": "unknown"}
    assert not [action for action in site.actions() if action.job_key]


async def test_many_jobs_get_their_records_in_views_of_a_bounded_size(monkeypatch):
    monkeypatch.setattr(watch, "NEW_JOBS_MAX", 4)
    jobs = [ListedJob("trial", str(number), (f"n{1 + number // 8}",)) for number in range(9)]
    site, stops = Site(Scheduler("s", *jobs), fleet=small_fleet(gpus=8)), SchedulerStops()
    for count in (4, 8, 9, 9):
        await site.follow(5)
        assert len(site.states()) == count
    assert not read_view(SchedulerView, site.controls["s"].body).new_jobs
    (signal,) = stops.signals([replace(site.controls["s"], number=1)], 0.0, 0.0)
    assert (signal.kind, signal.data) == ("shared_nodes", {"nodes": ["n1"]})


async def test_each_of_ten_thousand_gpus_may_have_a_job():
    names = [f"{'a-long-name-' * 4}{number}" for number in range(10_000)]
    jobs = [
        ListedJob(name, f"{number:036}", (f"n{2 + number // 8}",), namespace="team")
        for number, name in enumerate(names)
    ]
    site = Site(Scheduler("s", *jobs), fleet=small_fleet(nodes=1251, spares=1250, gpus=8))
    for _ in range(len(jobs) // watch.NEW_JOBS_MAX):
        await site.readers[0].once()
        assert len(site.controls["s"].body) < VALUE_BYTES_MAX
    site.council.advance(site.now)
    while site.council.next_deadline() == site.now:
        site.council.advance(site.now)
    assert site.states() == {job.id: "running" for job in jobs}


def in_state(jobs, state):
    return [msgspec.structs.replace(job, state=state) for job in jobs]


@pytest.mark.parametrize(("end", "state"), [("completed", "finished"), ("failed", "failed")])
async def test_ended_jobs_make_room_for_those_that_run_or_wait_and_take_no_reads(end, state):
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    running = []
    for turn in range(8):
        ended = in_state(running, end)
        running = [ListedJob("t", f"{turn}-{n}", (f"n{2 + n // 8}",)) for n in range(320)]
        queued = ListedJob("t", f"{turn}-next", state="pending")
        scheduler.jobs = [*ended, *running, queued]
        scheduler.answers[queued.id] = "cancelled"
        await site.follow(watch.LIST_SECONDS)
        states = site.states()
        assert {states[job.id] for job in running} == {"running"}
        assert {states[job.id] for job in ended} <= {state}
        assert states[queued.id] == "queued"
    assert "0-0" not in states
    assert len(scheduler.asked) == 7


async def test_jobs_that_were_queued_again_make_room_too():
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    for turn in range(8):
        running = [ListedJob("t", f"{turn}-{n}", (f"n{2 + n // 8}",)) for n in range(320)]
        scheduler.jobs = [*in_state(scheduler.jobs, "pending"), *running]
        await site.follow(watch.LIST_SECONDS)
    assert Counter(site.states().values())["running"] == 320


async def test_ended_jobs_with_ranks_make_room_too():
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    for number in range(1700):
        site.end_ranks(job := site.start_ranks(number), -15)
        scheduler.jobs += in_state([job], "cancelled")
    await site.follow(40)
    scheduler.jobs = [ListedJob("t", f"new{n}", (f"n{2 + n // 8}",)) for n in range(320)]
    await site.follow(30)
    assert Counter(site.states().values()) == {"running": 320}


async def test_jobs_that_leave_the_list_together_do_not_run_while_they_wait_to_be_read():
    jobs = [ListedJob("t", str(n), (f"n{2 + n // 8}",)) for n in range(320)]
    scheduler = Scheduler("s", *jobs)
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    await site.follow(30)
    scheduler.jobs, scheduler.answers = [], {job.id: "gone: BackoffLimitExceeded" for job in jobs}
    await site.follow(5)
    assert Counter(site.states().values()) == {"failed": 32, "finishing": 288}
    assert {site.council.state.jobs[job.key].condition.turn for job in jobs[:288]} == {"scheduler"}
    await site.follow(45)
    assert (set(site.states().values()), len(scheduler.asked)) == ({"failed"}, 320)


@pytest.mark.parametrize("lists_ends", [True, False])
async def test_of_many_killed_jobs_only_those_that_were_not_cancelled_get_a_warning(lists_ends):
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    jobs = scheduler.jobs = [site.start_ranks(number) for number in range(320)]
    await site.follow(10)
    ended = in_state(jobs, "cancelled")
    ended[::40] = in_state(jobs[::40], "failed")
    scheduler.jobs = ended if lists_ends else []
    scheduler.answers = {job.id: job.state for job in ended}
    for job in jobs:
        site.end_ranks(job, -9)
    await site.follow(30 if lists_ends else 110)
    warned = [action.target.subject.job for action in site.actions()]
    assert sorted(warned) == sorted(job.name for job in jobs[::40])


async def test_jobs_with_ranks_that_are_queued_together_are_shown_so_by_the_next_list():
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    jobs = scheduler.jobs = [site.start_ranks(number) for number in range(320)]
    await site.follow(10)
    scheduler.jobs = in_state(jobs, "pending")
    for job in jobs:
        site.end_ranks(job, -15)
    await site.follow(watch.LIST_SECONDS)
    states = Counter(condition.state for condition in site.council.state.conditions.values())
    assert (states, site.actions()) == ({"queued": 320}, [])


@pytest.mark.parametrize(
    "changes",
    [
        {"suspended": "suspended", "running": "running"},
        {"held": "suspended", "pending": "queued", "running": "running"},
        {"failed_to_start": "waiting"},
    ],
)
async def test_jobs_with_ranks_that_change_together_are_shown_so_by_each_list(changes):
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    jobs = scheduler.jobs = [site.start_ranks(number) for number in range(640)]
    await site.follow(10)
    for listed, shown in changes.items():
        scheduler.jobs = in_state(jobs, listed)
        await site.follow(watch.LIST_SECONDS + watch.POLL_SECONDS)
        records = (site.council.state.jobs[f"{job.name}@{job.id}"] for job in jobs)
        assert Counter(record.condition.state for record in records) == {shown: len(jobs)}


@pytest.mark.parametrize(
    "known",
    [
        ScheduledJob(state="partial"),
        ScheduledJob(state="cancelled"),
        ScheduledJob(state="suspended", is_evicted=True),
        ScheduledJob(state="pending", is_pinned=True),
    ],
)
def test_only_an_end_in_the_list_replaces_what_no_list_can_show(known):
    states = ("running", "pending", "held", "ending", "failed")
    answers = (watch._answer_of_list(*in_state([NOTEBOOK], state), known) for state in states)
    assert [answer.state for answer in answers if answer] == ["failed"]


async def test_the_list_names_a_time_limit_like_a_single_read():
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    jobs = scheduler.jobs = [site.start_ranks(number) for number in range(100)]
    await site.follow(25)
    scheduler.jobs = [
        msgspec.structs.replace(job, state="cancelled", reason="TIMEOUT") for job in jobs
    ]
    for job in jobs:
        site.end_ranks(job, -15)
    await site.follow(15)
    whys = Counter(condition.why for condition in site.council.state.conditions.values())
    assert whys == {"Its scheduler has ended it (TIMEOUT)": 100}
    assert len(scheduler.asked) < 100


def test_jobs_that_fail_together_do_not_each_cost_a_view_of_all_jobs():
    site = Site(fleet=small_fleet(nodes=41, spares=40, gpus=8))
    jobs = [site.start_ranks(number) for number in range(320)]
    site.run(2)
    engine = site.engines["w1"]
    decisions = []
    for job in jobs:
        data = {"launch": job.id, "attempt": 1}
        fields = {"job": job.name, "node": job.nodes[0], "rank": 0, "value": -9, "data": data}
        decisions += engine.observe(Signal(t=site.now, kind="process_exit", **fields), site.now)
    views = sum(isinstance(each, WitnessView) for each in decisions)
    assert views == min(EXTRA_VIEWS_MAX, -(-EXTRA_JOBS_MAX // len(jobs)))
    (view,) = (each for each in engine.advance(site.now + 1) if isinstance(each, WitnessView))
    assert [stop.kind for stop in view.stops.values()].count("dead") == len(jobs)


async def test_no_approval_is_asked_for_once_slurm_has_forgotten_a_failed_job():
    scheduler = Scheduler("s")
    site = Site(scheduler, policy=Policy(mode="advise", jobs={"s0": ScopeRule()}))
    (job,) = scheduler.jobs = [site.start_ranks(0)]
    await site.follow(10)
    site.signal("xid", node=job.nodes[0], gpu=0, value=79)
    site.end_ranks(job, 1)
    scheduler.jobs = []
    for scheduler.answers["0"], advice in (("failed", "outrider approve"), ("gone", "submit it")):
        await site.follow(30)
        assert advice in site.council.state.outages["s0@0"].shown.advice


@pytest.mark.parametrize("code", [0, -15, None])
async def test_jobs_that_slurm_counts_as_failed_stay_failed_however_their_ranks_have_ended(code):
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=small_fleet(nodes=41, spares=40, gpus=8))
    jobs = scheduler.jobs = [site.start_ranks(number) for number in range(160)]
    await site.follow(5)
    for job in jobs if code is not None else ():
        site.end_ranks(job, code)
    scheduler.answers = {job.id: "gone" for job in jobs}
    for scheduler.jobs in (in_state(jobs, "failed"), []):
        await site.follow(60)
        records = (site.council.state.jobs[f"{job.name}@{job.id}"] for job in jobs)
        assert Counter(record.condition.state for record in records) == {"failed": len(jobs)}
    assert not site.actions()


@pytest.mark.parametrize(
    "changes",
    [
        {"cancelled": "finished"},
        {"suspended": "suspended", "running": "running", "cancelled": "finished"},
        {"ending": "finishing", "failed": "failed"},
    ],
)
async def test_a_notebook_follows_its_scheduler_after_a_program_in_it_has_failed(changes):
    scheduler = Scheduler("s")
    site = Site(scheduler)
    jobs = scheduler.jobs = [site.start_ranks(0)]
    await site.follow(10)
    site.end_ranks(jobs[0], -9)
    await site.follow(300)
    for listed, shown in changes.items():
        scheduler.jobs = in_state(jobs, listed)
        await site.follow(40)
        assert site.council.state.jobs["s0@0"].condition.state == shown
    assert len(site.actions()) == 1


@pytest.mark.parametrize(("is_purged", "state"), [(True, "finished"), (False, "running")])
async def test_a_job_that_its_scheduler_has_purged_while_the_site_was_down_is_over(
    is_purged, state
):
    own, other = Scheduler("own"), Scheduler("other")
    site = Site(own, other)
    own.jobs = [site.start_ranks(1)]
    own.answers = other.answers = {"1": "gone"}
    await site.follow(40)
    own.jobs = [] if is_purged else own.jobs
    site.change_leader()
    site.readers = [watch.SchedulerWatch(site, each, 0.0, {"n2"}) for each in (own, other)]
    await site.follow(40)
    assert site.council.state.jobs["s1@1"].condition.state == state


@pytest.mark.parametrize(("has_run_it", "faults"), [(True, ["job.standing"]), (False, [])])
async def test_a_job_that_starts_is_down_if_the_scheduler_that_ran_it_has_purged_it(
    has_run_it, faults
):
    scheduler = Scheduler("s")
    site = Site(scheduler, fleet=msgspec.structs.replace(small_fleet(), jobs=()))
    data = {"launch": "7", "attempt": 1}
    site.signal("job", job="a", node="n2", value=1, data=data | {"slots": [["n2", 0]]})
    site.signal("phase", job="a", node="n2", rank=0, value="init", data=data | {"progress": 0})
    scheduler.answers = {"7": "running" if has_run_it else "gone"}
    await site.follow(40)
    scheduler.answers = {"7": "gone"}
    site.change_leader()
    site.readers = [watch.SchedulerWatch(site, scheduler, 0.0, {"n2"})]
    await site.follow(60)
    assert site.confirmed() == faults
