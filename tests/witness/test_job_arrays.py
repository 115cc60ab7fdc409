"""Arrays and sweeps on a real witness in simulated time: what is written, looked at and shown."""

import asyncio
import zlib
from collections import Counter
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from dashboards.console.feed import ConsoleStatus, Update
from detectors.core.cluster.sweep_names import SWEEP_JOBS_MIN, sweep_job, sweep_names
from detectors.core.leader import reconciler, state_changes
from detectors.core.leader.jobs import job_agenda, job_controller
from detectors.core.leader.jobs.job_agenda import QUEUED_AT_ONCE, JobAgenda
from detectors.core.leader.jobs.successors import SIBLINGS_MAX, Successors
from detectors.core.leader.jobs.sweeps import SWEEP_SECONDS
from detectors.core.leader.scheduler_view import ListedJob, ScheduledJob, SchedulerView
from detectors.core.leader.stored_state import decode_state, encode_state
from detectors.ledger.etcd import FOLD_ENTRIES
from detectors.ledger.etcd_replica import Replica, commit_entry, pack, unpack
from detectors.ledger.protocol import (
    SCHEDULER_VIEW,
    CommandOrigin,
    Commit,
    ConflictError,
    Control,
    LedgerError,
    TooLargeError,
    encode_body,
)
from detectors.ledger.sweeps import fold_incidents
from detectors.ledger.views import JobStatus, StatusView, read_view
from detectors.witness.engine_runner import JOBS_AT_ONCE, SET_ASIDE_SECONDS
from detectors.witness.leading.leader import BOOKKEEPING_SECONDS
from detectors.witness.operator_input import put_command
from drills.harness.settings import node_settings
from outrider.cli.operators.terminal_output import incident_text, print_status
from outrider.config.ledger import LedgerSection
from outrider.incidents import JobOutage, Vote
from outrider.incidents.maintenance import silence_key
from outrider.model.site_health import HealthCheck
from outrider.signals import JobOwner, Signal
from testbed.stepped_witness import SteppedClock, SteppedWitness

TASKS = 400


class Site:
    def __init__(self, witness):
        self.witness = witness
        self.webhooks = []
        self.name = ""
        self.scheduler_name = "scan"
        self.attempt = 1

    def start(self, tasks, user="ada", **more):
        for task in tasks:
            owner = {"user": user, "job_name": self.scheduler_name.format(task)}
            self._tell(
                task, "job", self.attempt, slots=[[f"n{task // 8}", task % 8]], owner=owner, **more
            )

    def end(self, tasks, code):
        for task in tasks:
            self._tell(task, "process_exit", code, rank=0)

    async def train(self, tasks):
        self.start(tasks)
        for task in tasks:
            self._tell(task, "phase", "init", rank=0)
        for step in range(1, 4):
            await self.wait(1)
            for task in tasks:
                self._tell(task, "step", step, rank=0)
        await self.wait(2)

    def notices(self):
        return [row for row in self.webhooks if row.action == "page"]

    async def firing(self):
        found = (incident.view() for incident in await self.witness.ledger.incidents())
        return [alert for view in found for alert in view.alerts or () if not alert.is_over]

    def _tell(self, task, kind, value, rank=None, **data):
        data |= {"launch": str(task + 100), "attempt": self.attempt}
        name = self.name.format(task) or f"slurm-{task + 100}"
        where = {"job": name, "node": f"n{task // 8}", "rank": rank}
        now = self.witness.clock.now
        self.witness.hear(
            Signal(t=now, kind=kind, value=value, source="processes", data=data, **where)
        )

    def break_gpu(self, node):
        now = self.witness.clock.now
        self.witness.hear(Signal(t=now, kind="xid", value=79, node=node, gpu=0, source="kmsg"))

    async def written(self):
        engine = self.witness.engine
        while engine._votes or engine._new_jobs:
            await asyncio.sleep(0.001)
        await self.witness.ledger.leader_state()  # it waits behind the last write

    async def wait(self, turns, seconds=1.0):
        for _ in range(turns):
            self.witness.clock.now += seconds
            self.witness.engine.advance()
            await self.written()
            self.webhooks += await self.witness.turn()

    async def conditions(self):
        state = decode_state((await self.witness.ledger.leader_state()).council)
        return Counter(job.condition.reason_code for job in state.jobs.values())

    async def answer(self, states):
        jobs = {
            f"slurm-{task + 100}": ScheduledJob(state=state, launch=str(task + 100), attempt=1)
            for task, state in states.items()
        }
        body = encode_body(SchedulerView(name="slurm", jobs=jobs, has_backlog=True))
        await self.witness.ledger.put_control(Control(kind=SCHEDULER_VIEW, key="slurm", body=body))

    async def health(self):
        return (await self.witness.health.verdict()).state_of(HealthCheck.LEDGER)

    def series(self, name):
        return {labels: value for at, labels, value in self.witness._readings() if at == name}


@pytest.fixture
async def site(tmp_path, request):
    mode = getattr(request, "param", "act")
    fleet = "".join(node_settings(f"n{node}", gpus=8) for node in range(TASKS // 8 + 1))
    witness = SteppedWitness(tmp_path, f'[site]\nmode = "{mode}"\n{fleet}', SteppedClock(), 1000)
    async with witness.leading():
        yield Site(witness)


@pytest.fixture
def in_rows(monkeypatch):
    monkeypatch.setattr(state_changes, "WHOLE_BYTES_MAX", 0)


async def test_only_the_jobs_of_its_node_are_written_ahead_of_a_vote(site, monkeypatch):
    ledger, writes = site.witness.ledger, []

    def noting(put):
        async def note(*items):
            writes.append(items)
            await put(*items)

        return note

    for name in ("put_control", "put_votes"):
        monkeypatch.setattr(ledger, name, noting(getattr(ledger, name)))
    site.start(range(TASKS))
    site.break_gpu("n49")
    await site.written()
    own, (votes,), *others = writes
    assert {entry.job.node for entry in own} == {"n49"} and len(own) == 8
    assert any(isinstance(vote, Vote) for vote in votes)
    assert [len(batch) for batch in others] == [JOBS_AT_ONCE, TASKS - 8 - JOBS_AT_ONCE]


async def test_a_turn_looks_at_a_bounded_number_of_jobs_and_all_get_theirs(site, monkeypatch):
    site.start(range(TASKS))
    await site.wait(8)
    site.end(range(TASKS), -15)
    derive, derived = job_controller.derive, []
    monkeypatch.setattr(job_controller, "derive", lambda facts: derived.append(1) or derive(facts))
    for _ in range(12):
        await site.wait(1)
        assert len(derived) <= 3 * QUEUED_AT_ONCE
        derived.clear()
    assert await site.conditions() == {"stopped": TASKS}


async def test_a_new_job_is_not_compared_with_each_one_of_its_name(site, monkeypatch):
    compared = Mock(return_value=False)
    monkeypatch.setattr(Successors, "_replaces", compared)
    site.name = "train"
    site.start(range(TASKS))
    await site.wait(1)
    assert 0 < compared.call_count <= TASKS * SIBLINGS_MAX


@pytest.mark.parametrize(("code", "reason"), [(-15, "stopped"), (1, "program_failed")])
async def test_views_leave_out_settled_ends_and_the_next_leader_keeps_them(site, code, reason):
    site.start(range(20))
    await site.wait(1)
    site.end(range(20), code)
    await site.wait(40, 3.0)
    assert site.witness.leader._council.quorum.views["w1"].view.stops == {}
    await site.witness.leader._take_over()
    await site.wait(5)
    assert await site.conditions() == {reason: 20}


async def test_a_state_of_version_12_gets_the_ends_of_its_jobs(site):
    site.start(range(2))
    await site.wait(1)
    site.end([0], -15)
    site.end([1], 1)
    await site.wait(30, 3.0)
    stored = msgspec.json.decode((await site.witness.ledger.leader_state()).council)
    ends = [job.pop("end")[1] for job in stored["jobs"].values()]
    jobs = decode_state(msgspec.json.encode(stored | {"version": 12})).jobs.values()
    assert [(job.end[1].kind, job.end[1].incarnation) for job in jobs] == [
        (end["kind"], end["incarnation"]) for end in ends
    ]


async def test_the_failures_of_a_sweep_are_one_incident_with_their_count(site):
    site.start(range(30))
    site.start([40], user="bob")
    await site.wait(1)
    for tasks in (range(10), range(10, 20), [40], range(20, 30)):
        site.end(tasks, 1)
        await site.wait(10, 3.0)
    await site.wait(10, SWEEP_SECONDS / 10)
    kinds = Counter(row.type for row in site.webhooks)
    assert kinds == {"incident.confirmed": 2, "incident.resolved": 2}
    ours, other = (found.view() for found in await site.witness.ledger.incidents())
    assert "30 jobs of scan have ended" in ours.explanation
    assert other.subject.job == "slurm-140" and "jobs of" not in other.explanation


@pytest.mark.parametrize("order", [range(20), range(19, -1, -1)], ids=["oldest", "newest"])
@pytest.mark.parametrize("failed", [(), (0,), (7,), (7, 8)])
async def test_tasks_that_a_cancel_has_killed_are_not_counted_as_failed(site, order, failed):
    await site.answer({})
    site.start(range(20))
    await site.wait(1)
    site.end(range(20), -9)
    answers = {}
    for task in order:
        await site.wait(1, 3.0)
        answers[task] = "failed" if task in failed else "cancelled"
        await site.answer(answers)
    await site.wait(20, 3.0)
    await site.wait(12, SWEEP_SECONDS / 10)
    assert len(site.notices()) == bool(failed)
    for notice in site.notices():
        assert msgspec.json.decode(notice.body)["data"]["job"] in [
            f"slurm-{n + 100}" for n in failed
        ]
    (incident,) = await site.witness.ledger.incidents()
    assert incident.state == "resolved"
    assert "20 jobs" not in incident.view().explanation


async def test_a_notice_does_not_name_a_task_of_which_the_scheduler_has_said_nothing(site):
    await site.answer({})
    site.start(range(20))
    await site.wait(1)
    site.end(range(20), -9)
    for _ in range(20):
        await site.answer({9: "failed"})
        await site.wait(1, 3.0)
    await site.answer(dict.fromkeys(range(20), "cancelled") | {9: "failed"})
    await site.wait(20, 3.0)
    await site.wait(12, SWEEP_SECONDS / 10)
    (notice,) = site.notices()
    assert msgspec.json.decode(notice.body)["data"]["job"] == "slurm-109"
    assert await site.firing() == []


@pytest.mark.parametrize(
    ("name", "scheduler_name", "shown"),
    [("lr0.{}", "gpt2", "gpt2"), ("", "lr1e-{0}_s{0}", "lr*_s*"), ("trial-{}", "", "trial-*")],
)
async def test_tasks_with_different_names_are_one_sweep(site, name, scheduler_name, shown):
    site.name, site.scheduler_name = name, scheduler_name
    site.start(range(30))
    await site.wait(3, 3.0)
    assert {job.sweep for job in site.witness.history._jobs_now().values()} == {shown}
    site.end(range(30), 1)
    await site.wait(8, 3.0)
    assert len(site.notices()) == 1
    assert site.series("outrider_sweep_jobs") == {(shown, "ada", "failed"): 30}


def test_a_job_is_in_no_sweep_that_only_resembles_it():
    def job(name, scheduler_name, ranks=1, user="ada"):
        return sweep_job(name, "7", JobOwner(user=user, job_name=scheduler_name), None, ranks)

    trials = [job(f"t{number}", "bash") for number in range(SWEEP_JOBS_MIN)]
    array = [job("slurm-7", "exp1")] * SWEEP_JOBS_MIN
    others = [job("llm", "bash", ranks=64), job("t1", "bash", user="bob"), job("slurm-7", "exp2")]
    assert sweep_names([*trials, *array, *others]).keys() == {*trials, *array}
    assert sweep_names(trials[1:]) == {}


async def test_restarted_tasks_share_a_notice_for_each_reason_and_each_gets_its_orders(site):
    site.name = "scan-{}"
    await site.train(range(30))
    site.end(range(30), 1)
    await site.wait(10, 3.0)
    assert sum(row.action == "restart" for row in site.webhooks) == 30
    (notice,) = site.notices()
    assert "30 jobs of scan have ended" in notice.body
    assert len(site.series("outrider_incident_open")) == 1
    assert site.series("outrider_sweep_jobs") == {("scan", "ada", "recovering"): 30}
    assert site.series("outrider_training_state") == {}
    (row,) = fold_incidents(await site.witness.ledger.incidents())
    assert "more of its sweep: 29 recovering" in incident_text(row.view())

    await site.wait(20, 20.0)  # no restart has an effect
    assert len(site.notices()) == 2
    (urgent,) = (alert for alert in await site.firing() if alert.severity == "critical")

    site.attempt = 2
    await site.train([int(urgent.job.removeprefix("scan-"))])
    (following,) = (alert for alert in await site.firing() if alert.severity == "critical")
    assert following.job != urgent.job, "the other jobs are still down"
    await site.train(range(30))
    assert await site.firing() == []


@pytest.mark.usefixtures("in_rows")
async def test_tasks_that_wait_for_their_restarts_cost_a_turn_little(site, monkeypatch):
    await site.train(range(TASKS))
    site.end(range(TASKS), 1)
    await site.wait(24)
    assert sum(row.action == "restart" for row in site.webhooks) == TASKS
    council = site.witness.leader._council
    reconcile = Mock(side_effect=council._reconciler._reconcile)
    monkeypatch.setattr(council._reconciler, "_reconcile", reconcile)
    monkeypatch.setattr(council, "muted_by", muted_by := Mock(side_effect=council.muted_by))
    await site.wait(1)
    assert reconcile.call_count <= QUEUED_AT_ONCE + 1
    site.break_gpu(f"n{TASKS // 8}")
    await site.wait(2)
    assert [row.action for row in site.webhooks].count("drain") == 1
    assert 0 < muted_by.call_count < 10
    stored = decode_state((await site.witness.ledger.leader_state()).council)
    assert stored == decode_state(encode_state(council.state))


async def test_a_repeated_restart_in_a_crowd_sends_no_further_page(site, monkeypatch):
    for module in (job_agenda, reconciler):
        monkeypatch.setattr(module, "ALL_JOBS_MAX", 10)
        monkeypatch.setattr(module, "QUEUED_AT_ONCE", 5)
    await site.witness.leader._take_over()
    await site.train(range(30))
    site.end(range(30), 1)
    await site.wait(10)
    await site.wait(1, 160.0)
    await site.wait(15, 2.0)
    assert await site.conditions() == {"no_effect": 30}
    before = len(site.notices())
    await site.wait(30, 2.0)
    assert sum(row.action == "restart" for row in site.webhooks) == 2 * 30
    assert len(site.notices()) == before


async def test_a_sweep_has_the_same_notice_after_a_silence(site):
    await site.train(range(16))
    for tasks in (range(8), range(8, 16)):
        site.end(tasks, 1)
        await site.wait(4, 3.0)
    (alert,) = await site.firing()
    for node in ("n0", "n1"):
        key, body = silence_key(node, alert.fault), encode_body(CommandOrigin(who="ada"))
        await site.witness.ledger.put_control(
            Control(kind="maintenance", key=key, body=body, seconds_left=10.0)
        )
    await site.wait(2, 3.0)
    assert await site.firing() == []
    await site.wait(4, 3.0)
    assert [found.incident for found in await site.firing()] == [alert.incident]
    assert len(site.notices()) == 1


@pytest.mark.parametrize("site", ["advise"], indirect=True)
async def test_a_sweep_asks_for_one_approval_which_restarts_no_other_job(site):
    await site.train(range(20))
    site.scheduler_name = "other"
    await site.train([30])
    site.end([*range(20), 30], 1)
    await site.wait(5, 3.0)
    (notice,) = (row for row in site.notices() if "20 jobs of scan" in row.body)
    assert len(site.notices()) == 2

    async def approve(incident):
        await put_command(site.witness.ledger, "approve", incident, CommandOrigin(who="op"))
        await site.wait(3)
        return sum(row.action == "restart" for row in site.webhooks)

    views = (found.view() for found in await site.witness.ledger.incidents())
    assert await approve(next(view.incident for view in views if not view.alerts)) == 1
    assert await approve(notice.incident) == 20


async def test_tasks_that_become_overdue_one_by_one_have_one_critical_alert(site):
    await site.train(range(12))
    for task in range(12):
        site.end([task], 1)
        await site.wait(1, 2.0)
    await site.wait(100, 3.0)
    assert [alert.severity for alert in await site.firing()].count("critical") == 1
    assert len(site.notices()) == 2


def test_a_job_on_several_nodes_does_not_wait_behind_the_tasks_of_a_sweep():
    jobs = {f"task-{n}": Mock(node_ranks={"n0": [0]}) for n in range(TASKS)}
    jobs["large"] = Mock(node_ranks={"n1": [0], "n2": [1]})
    agenda = JobAgenda(Mock(jobs={}), Mock(jobs=jobs))
    agenda.note(jobs)
    assert "large" in agenda.next_pass()


@pytest.mark.parametrize(("tenant", "is_login"), [(7, True), ("name:ada", True), ("ns:lab", False)])
async def test_a_restart_says_whether_its_job_was_found_outside_pods(site, tenant, is_login):
    site.start = lambda _: site._tell(0, "job", 1, slots=[["n0", 0]], user=7, tenant=tenant)
    await site.train([0])
    site.end([0], 1)
    await site.wait(5, 3.0)
    (restart,) = (row for row in site.webhooks if row.action == "restart")
    assert msgspec.json.decode(restart.body)["data"].get("outside_pods", False) == is_login


async def test_tasks_that_fail_and_come_back_one_by_one_have_one_notice(site):
    site.name = "scan-{}"
    await site.train(range(12))
    for task in range(3):
        site.attempt = 1
        site.end([task], 1)
        await site.wait(6, 3.0)
        site.attempt = 2
        await site.train([task])
    assert sum(row.action == "restart" for row in site.webhooks) == 3
    assert len(site.notices()) == 1


async def test_a_task_whose_vote_waits_behind_those_of_its_sweep_gets_no_notice(site, monkeypatch):
    add = site.witness.engine._add_vote
    late = []
    monkeypatch.setattr(
        site.witness.engine,
        "_add_vote",
        lambda vote: (late.append if "slurm-120" in vote.key else add)(vote),
    )
    site.start(range(21))
    await site.wait(1)
    site.end([0, 1, 20], 1)
    for task in range(2, 16):
        await site.wait(1, 3.0)
        site.end([task], 1)
    assert late and len(site.notices()) == 1
    assert len(await site.witness.ledger.incidents()) == 1
    await site.wait(12, 3.0)
    assert len(site.notices()) == 2, "a cause that never comes holds nothing back for good"


async def test_a_fault_of_a_machine_is_committed_before_the_votes_on_a_sweep_are_counted(site):
    site.start(range(TASKS))
    await site.wait(8)
    site.end(range(TASKS), 1)
    site.witness.clock.now += 5
    site.witness.engine.advance()
    site.break_gpu("n50")
    await site.wait(1)
    assert [row.action for row in site.webhooks if row.action != "page"] == ["drain"]
    assert len(site.witness.leader.backlog) == TASKS


@pytest.mark.usefixtures("in_rows")
async def test_counted_failures_alone_commit_a_large_state_rarely(site):
    leader = site.witness.leader
    site.start(range(120))
    await site.wait(1)
    site.end(range(64), 1)
    await site.wait(8, 3.0)
    before = leader.commits
    for task in range(64, 112):
        site.end([task], 1)
        await site.wait(1, 0.25)
    assert 0 < leader.commits - before <= 48 * 0.25 / BOOKKEEPING_SECONDS + 1
    site.break_gpu("n50")
    await site.wait(1, 0.01)
    assert any(row.action == "drain" for row in site.webhooks), "a fault does not wait"
    await site.wait(4, 3.0)
    assert (await site.conditions())["program_failed"] == 112


async def test_a_task_of_a_failing_sweep_does_not_hide_its_broken_gpu(site):
    site.start(range(16))
    await site.wait(1)
    site.end(range(9), 1)
    await site.wait(5, 3.0)
    site.break_gpu("n1")
    await site.wait(2)
    told = (msgspec.json.decode(row.body)["data"] for row in site.webhooks)
    assert "gpu.fallen_off_bus" in {data["fault"] for data in told}


async def test_a_sweep_is_one_line_and_one_series_for_each_state(site, capsys):
    site.start(range(30))
    site.start([40], user="bob")
    await site.wait(1)
    site.end(range(12), 1)
    await site.wait(8, 3.0)
    assert site.series("outrider_sweep_jobs") == {
        ("scan", "ada", "running"): 18,
        ("scan", "ada", "failed"): 12,
    }
    assert set(site.series("outrider_training_state")) == {("slurm-140", "running")}
    status = await site.witness.status()
    assert len(status.jobs) == 31, "programs still get each job"
    print_status(read_view(StatusView, msgspec.Raw(msgspec.json.encode(status))))
    lines = capsys.readouterr().out.splitlines()
    assert "sweep scan (ada): 30 jobs: 18 running, 12 failed" in lines
    assert sum(line.startswith("job ") for line in lines) == 1


def test_the_console_gets_no_job_of_a_sweep_but_one_that_is_down():
    outage = JobOutage(
        job="scan", attempt=1, gpus=1, since=0, reason_code="held", why="", advice=""
    )
    jobs = {f"scan@{at}": JobStatus(name="scan", id=str(at), standstill=outage) for at in range(20)}
    listed = [ListedJob("queued", str(at)) for at in range(20)]
    single = ListedJob("notebook", "99")
    holds = {"fence": 0, "quarantined": [], "blind": False, "hold_s": 0.0, "approvals": {}}
    status = ConsoleStatus(jobs=jobs, other_jobs=[*listed, single], **holds)
    sent = Update(status=status).without_sweeps().status
    assert (list(sent.jobs), sent.other_jobs) == (["scan@0"], [single])


async def test_a_vote_that_the_ledger_can_never_take_holds_up_no_other(site, monkeypatch):
    put = site.witness.ledger.put_votes

    async def refuse(votes):
        if any(isinstance(vote, Vote) and vote.subject.node == "n1" for vote in votes):
            raise TooLargeError("too large")
        await put(votes)

    monkeypatch.setattr(site.witness.ledger, "put_votes", refuse)
    site.break_gpu("n1")
    site.break_gpu("n2")
    await site.wait(1)
    assert [found.view().subject.node for found in await site.witness.ledger.incidents()] == ["n2"]
    assert site.series("outrider_witness_writes_set_aside_total") == {(): 1}
    assert await site.health() == "degraded"
    monkeypatch.undo()
    await site.wait(1, SET_ASIDE_SECONDS)
    assert await site.health() == "healthy"


async def test_health_fails_while_no_votes_are_written(site, monkeypatch):
    tried = asyncio.Event()

    async def refuse(_votes):
        tried.set()
        raise LedgerError("database space exceeded")

    monkeypatch.setattr(site.witness.ledger, "put_votes", refuse)
    site.break_gpu("n1")
    await tried.wait()
    assert await site.health() == "failing"
    assert site.series("outrider_witness_votes_unwritable") == {(): 1}
    monkeypatch.undo()
    await site.wait(1)
    assert await site.health() == "healthy"
    assert len(await site.witness.ledger.incidents()) == 1


async def test_health_fails_while_the_ledger_takes_no_commit(site, monkeypatch):
    leader = site.witness.leader
    monkeypatch.setattr(
        site.witness.ledger, "commit", AsyncMock(side_effect=TooLargeError("large"))
    )
    site.break_gpu("n1")
    await site.written()
    running = asyncio.create_task(leader.run())
    while not leader.ledger_error:
        await asyncio.sleep(0.001)
    assert await site.health() == "failing"
    monkeypatch.undo()
    while leader.ledger_error:
        await asyncio.sleep(0.001)
    running.cancel()
    await asyncio.wait([running])
    assert len(await site.witness.ledger.incidents()) == 1


@pytest.mark.usefixtures("in_rows")
async def test_a_commit_encodes_few_jobs_and_writes_those_that_have_changed(site, monkeypatch):
    site.start(range(TASKS))
    await site.wait(12)
    commit = AsyncMock(wraps=site.witness.ledger.commit)
    monkeypatch.setattr(site.witness.ledger, "commit", commit)
    encode = Mock(wraps=state_changes._encode)
    monkeypatch.setattr(state_changes, "_encode", encode)
    council = site.witness.leader._council
    council._expiries._count = council._arrivals._turns._count = 10  # in proportion to `TASKS`
    site.end([7, 300], 1)
    for _ in range(6):
        await site.wait(1, 3.0)
        assert encode.call_count < TASKS / 2
        encode.reset_mock()
    commits = [call.args[0] for call in commit.call_args_list]
    rows = (row for written in commits for row in written.council_rows.items())
    jobs = {text.partition("@")[0] for name, text in rows if name.startswith("/jobs/")}
    assert jobs == {'"slurm-107', '"slurm-400'}
    assert not any(written.council for written in commits)


@pytest.mark.usefixtures("in_rows")
async def test_the_rows_are_the_whole_state_after_each_turn_and_under_the_next_leader(site):
    leader = site.witness.leader

    async def wait(turns, seconds=3.0):
        for _ in range(turns):
            await site.wait(1, seconds)
            stored = decode_state((await site.witness.ledger.leader_state()).council)
            state = decode_state(encode_state(leader._council.state))
            assert stored == state
            assert [*stored.incidents, *stored.jobs] == [*state.incidents, *state.jobs]
            assert leader.known()[0].jobs.keys() == stored.jobs.keys()

    leader._changes._turns._count = 0  # no change may depend on its turn
    site.start(range(30))
    await site.train(range(30, 42))
    site.end(range(10), 1)
    site.end(range(10, 20), -15)
    site.end(range(30, 36), 1)
    await wait(4)
    site.break_gpu("n0")
    site.break_gpu("n5")
    await wait(4)
    await leader._take_over()
    site.end(range(20, 30), 0)
    await wait(20)
    await wait(12, 400.0)
    assert leader._changes.rows and len(leader._council.state.jobs) < 20


@pytest.mark.usefixtures("in_rows")
async def test_the_count_of_a_sweep_is_stored_after_its_first_job_has_left(site):
    leader = site.witness.leader
    leader._changes._turns._count = 0
    await site.answer({})
    site.start(range(20))
    await site.wait(1)
    site.end(range(20), -9)
    await site.wait(3, 3.0)
    await site.answer({0: "cancelled"})
    await site.wait(3, 3.0)
    council = leader._council
    council._expiries._count = council._arrivals._turns._count = 0
    council.jobs.agenda.next_pass = lambda: ["slurm-101@101"]  # as among thousands
    await site.answer({0: "cancelled", 1: "cancelled"})
    await site.wait(3, 3.0)
    stored = decode_state((await site.witness.ledger.leader_state()).council)
    (count,) = filter(None, (found.details.sweep for found in stored.incidents.values()))
    assert count.failed == 19


async def test_a_state_that_is_small_again_replaces_the_rows_of_the_leader_before(site):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state_changes, "WHOLE_BYTES_MAX", 0)
        site.start(range(2))
        await site.wait(2)
    leader, ledger = site.witness.leader, site.witness.ledger
    late = {"council_rows": {"/jobs/1": '"late":{}'}, "council_id": leader._council_id}
    await leader._take_over()
    site.start([2])
    await site.wait(2)
    stored = await ledger.leader_state()
    assert stored.council == encode_state(leader._council.state)
    commit = Commit(term=leader.term, fence_before=stored.fence, fence=stored.fence, **late)
    with pytest.raises(ConflictError, match="another commit"):
        await ledger.commit(commit, leader.holder)


def test_changes_in_format_1_of_etcd_are_read():
    state = b'a{"id":new{"id":c'
    commit = {"term": 1, "fence_before": 0, "fence": 0}
    entry = {"type": "changes", "commit": commit, "pieces": [[0, 1], "new", [14, 15]]}
    stored = zlib.compress(msgspec.json.encode(entry | {"checksum": zlib.crc32(state)}))
    assert unpack(stored).completed('a{"id":b{"id":c').council == state


async def test_the_leader_notices_a_running_witness_whose_views_do_not_arrive(site):
    leader = site.witness.leader
    await site.wait(1)
    assert leader.without_views(["w1", "w2"]) == []
    await site.wait(6, 3.0)
    assert leader.without_views(["w1", "w2"]) == ["w2"]


def test_commits_of_a_large_state_bring_the_next_base_of_etcd_nearer():
    with closing(Replica(LedgerSection(), SteppedClock())) as replica:
        rows = {f"/jobs/{at}": f'"{at}":{{}}' for at in range(10_000)}
        commit = Commit(term=1, fence_before=0, fence=0, council=b"{}", council_rows=rows)
        entry = pack(commit_entry(commit, 0))
        assert entry.startswith(b"format=2 "), "an earlier release would drop the rows"
        replica.apply("key", entry, 1)
        assert FOLD_ENTRIES / replica.entries < 25, "each command on the ledger applies them all"
