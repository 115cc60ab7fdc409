"""How a job's time is divided, from the signals that a witness gets, and over its restarts."""

import json
from collections import Counter
from unittest import mock

import pytest
from witness_doubles import FLEET, RecentWithEngine

from detectors.witness.history import node_log
from detectors.witness.history.outages import find_outages
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.history.report import Period, site_report
from outrider.base.system.clock import ManualClock
from outrider.model.fleet import Fleet
from outrider.model.formats import LaterFormatError
from outrider.signals import Signal


class Site:
    """One witness's view of a job `j` with two ranks, whose steps take 10 s."""

    def __init__(self, folder):
        self.folder = folder
        self.clock = ManualClock(100.0)
        self.attempt, self.launch, self.user = 1, "a", "ann"
        self.start_witness()

    def start_witness(self, *launches):
        self.recent = RecentWithEngine(Fleet(nodes=FLEET.nodes), self.clock)
        self.history = HistoryRecorder(self.recent, self.clock, self.folder, days=3)
        self.history.recall()
        self.history.advance()  # before it has heard of the job
        for launch in launches or [self.launch]:
            self.launch = launch
            self.describe()
        self.history.advance()

    def tell(self, kind, value, rank=0, **data):
        data |= {"attempt": self.attempt, "launch": self.launch}
        self.recent.on_signal(Signal(t=0, kind=kind, job="j", rank=rank, value=value, data=data))

    def start(self, attempt, launch="a"):
        self.attempt, self.launch = attempt, launch
        self.describe()
        self.history.advance()

    def describe(self):
        self.tell("job", self.attempt, slots=[["n1", 0], ["n2", 0]], owner={"user": self.user})

    def wait(self, seconds):
        for _ in range(seconds):
            self.clock.advance(1.0)
            self.recent.on_heartbeat("n1")
            self.history.advance()

    def train(self, first, last, every=1):
        for step in range(first, last + 1, every):
            self.wait(10 * every)
            self.tell("step", step, step_s=10.0)

    def end(self, code):
        for rank in (0, 1):
            self.tell("process_exit", code, rank)

    async def seconds(self):
        found = Counter()
        for spell in await self.history.intervals(0):
            assert spell.gpus == 2
            found[spell.use] += round(spell.end - spell.begin)
        return dict(found)

    def goodput(self):
        return self.history.job_states()["j"].goodput

    def goodputs(self):
        return {state.id: state.goodput for state in self.history.job_states().values()}


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path / "history")


async def test_only_new_steps_count_as_training(site):
    site.wait(30)
    site.train(0, 9)
    site.wait(5)
    site.end(-9)
    site.wait(15)
    site.start(2)
    site.wait(20)
    site.train(7, 14)
    site.wait(60)  # an evaluation
    site.train(15, 15)
    expected = {"start": 30, "train": 160, "restart": 40, "redo": 30, "pause": 60}
    assert await site.seconds() == expected
    assert site.goodput() == pytest.approx(0.5)
    restart, pause = find_outages(await site.history.intervals(0), [])
    assert (restart.seconds, restart.phases) == (40, {"down": 20, "restoring": 20})
    assert (restart.steps_lost, restart.restarted_by) == (3, "other")
    assert restart.gpu_hours == pytest.approx(2 * 70 / 3600, abs=1e-6)
    assert (pause.phases, pause.restarted_by) == ({"stalled": 60}, "")
    assert [find_outages(parts, []) for parts in site.history.pop_ended()[-2:]] == [
        [restart],
        [pause],
    ]


async def test_steps_that_are_reported_again_after_a_witness_restart_change_nothing(site):
    site.wait(100)
    site.train(0, 9)
    await site.history.close()
    site.start_witness()
    for step in (7, 8, 9):
        site.tell("step", step, step_s=10.0, age_s=10.0 * (9 - step))
    assert (await site.seconds(), site.goodput()) == ({"start": 100, "train": 100}, 0.5)


async def test_goodput_does_not_dip_while_a_restarted_witness_waits_for_the_steps(site):
    site.train(0, 9)
    await site.history.close()
    site.clock.advance(40)
    site.start_witness()
    assert site.goodput() == 1.0
    site.wait(60)
    assert site.goodput() == 0.5


@pytest.mark.parametrize("event", ["the first is requeued", "the witness restarts"])
async def test_jobs_of_one_name_that_train_side_by_side_keep_their_accounts(site, event):
    site.wait(30)
    site.start(1, "b")
    for step in range(3):
        site.wait(10)
        for site.launch in "ab":
            site.tell("step", step, step_s=10.0)
    site.history.follow({"j@a": "", "j@b": ""})
    assert site.goodputs() == {"a": 0.5, "b": 1.0}
    if event == "the witness restarts":
        await site.history.close()
        site.start_witness("b", "a")
    else:
        site.history.finished_jobs = {"j@a"}
        site.recent.pass_on_names({"j@a"})
        site.history.advance()
    assert site.goodputs() == {"a": 0.5, "b": 1.0}
    for launch, uses in (("a", ["start", "train"]), ("b", ["train"])):
        assert [part.use for part in await site.history.intervals(0, f"j@{launch}")] == uses


@pytest.mark.parametrize("is_end_missed", [False, True])
@pytest.mark.parametrize(
    ("user", "seconds", "rows"),
    [
        ("ann", {"train": 120, "restart": 20, "redo": 20}, ["j"]),
        ("bob", {"train": 140, "start": 20}, ["ann/j", "bob/j"]),
    ],
)
async def test_an_account_passes_on_as_the_records_say_also_after_the_first_steps(
    site, user, seconds, rows, is_end_missed
):
    site.train(0, 9)
    if is_end_missed:
        await site.history.close()
        site.start_witness()
        site.history.finished_jobs = {"j@a"}
    else:
        site.end(1)
    site.user = user
    site.start(1, "b")
    site.wait(20)
    site.train(8, 11)
    site.history.follow({"j@b": "j@a" if user == "ann" else ""})
    found = await site.seconds()
    assert {use: found[use] for use in found if use != "pause"} == seconds
    period = Period(site="s", nodes=2, since=0, until=site.clock.wall(), records=[])
    report = site_report(period, await site.history.intervals(0), lambda _: None)
    assert [row.name for row in report.jobs] == rows


async def test_a_history_of_format_1_is_continued(site):
    now = site.clock.wall()
    site.folder.mkdir()
    (site.folder / "FORMAT").write_text("1\n")
    spell = {"type": "job", "job": "j", "begin": now - 100, "end": now, "gpus": 2, "use": "train"}
    account = {"job": "j", "began": now - 100, "until": now, "seen": now, "gpus": 2, "launch": "a"}
    account |= {"attempt": 1, "step": 9, "best": 9, "spell": spell, "trained": 200, "counted": 200}
    (site.folder / "accounts.json").write_text(json.dumps([account]))
    site.start_witness()
    site.start(2)
    site.train(8, 10)
    await site.history.write()
    assert (site.folder / "FORMAT").read_text() == "5\n"
    assert await site.seconds() == {"train": 110, "redo": 20}
    assert await site.history.intervals(0, "j@a") == await site.history.intervals(0)


async def test_a_slow_pace_before_a_restart_is_not_taken_for_that_after_it(site):
    site.train(0, 14)
    for step in range(15, 30):
        site.wait(18)
        site.tell("step", step, step_s=18.0)
    site.start(2)
    site.wait(20)
    site.train(30, 31)
    assert await site.seconds() == {"train": 440, "restart": 20}


async def test_a_job_that_reports_every_tenth_step_has_no_pauses(site):
    site.train(0, 0)
    site.train(10, 100, every=10)
    assert await site.seconds() == {"train": 1010}


@pytest.mark.parametrize(("stands", "lost"), [(True, {"pause": 600}), (False, {})])
async def test_a_failed_job_loses_time_while_it_stands(site, stands, lost):
    site.train(0, 9)
    site.end(1)
    site.history.down_jobs = {"j@a"} if stands else set()
    site.wait(600)
    assert await site.seconds() == {"train": 100, **lost}


async def test_a_job_that_has_failed_for_good_loses_no_time_while_its_owner_is_warned(site):
    site.train(0, 9)
    site.end(1)
    site.wait(4)
    site.history.down_jobs = site.history.finished_jobs = {"j@a"}
    site.wait(600)
    assert await site.seconds() == {"train": 100, "restart": 5}


async def test_a_job_without_steps_has_no_goodput(site):
    site.wait(300)
    assert (await site.seconds(), site.goodput()) == ({"unknown": 300}, None)


@pytest.mark.parametrize("code", [0, 1])
async def test_a_new_run_under_an_old_name_repeats_nothing(site, code):
    site.train(0, 9)
    site.end(code)
    site.wait(600)
    assert site.goodput() == 1.0
    site.start(1, "b")
    site.train(0, 4)
    site.history.follow({"j@b": "j@a"})
    assert (await site.seconds(), site.goodput()) == ({"train": 150}, 1.0)


async def test_steps_that_a_witness_missed_are_training(site):
    site.train(0, 499)
    await site.history.write()
    site.train(500, 502)  # then it is killed
    site.clock.advance(1000)
    site.start_witness()
    site.train(603, 604)
    assert await site.seconds() == {"train": 6050}


async def test_a_step_counts_when_it_was_made_however_late_its_report_comes(site):
    site.train(0, 9)
    site.start(2)
    site.wait(50)
    for step in (10, 11, 12):  # made 20, 10 and 0 s ago
        site.tell("step", step, step_s=10.0, observed_s=site.clock.monotonic() - 10 * (12 - step))
    assert await site.seconds() == {"train": 130, "restart": 20}


@pytest.mark.parametrize("seconds", [-75, 245, 7200])
async def test_a_clock_that_is_set_adds_no_time_and_takes_none(site, monkeypatch, seconds):
    site.train(0, 9)
    site.wait(5)
    monkeypatch.setattr(site.clock, "wall", lambda: site.clock.monotonic() + seconds)
    site.start(2)
    site.wait(15)
    site.train(10, 19)
    monkeypatch.undo()
    site.train(20, 29)
    assert await site.seconds() == {"train": 300, "restart": 20}
    assert site.goodput() == pytest.approx(300 / 320)


async def test_a_torn_line_and_repeated_rows_change_nothing(site):
    site.wait(30)
    site.train(0, 9)
    await site.history.write()
    (path,) = site.folder.glob("jobs-*")
    path.write_bytes(path.read_bytes() * 2 + b'\n{"type":"job","jo')
    site.end(0)
    site.wait(1)
    await site.history.write()
    assert await site.seconds() == {"start": 30, "train": 100}
    site.clock.advance(5 * 86_400)
    await site.history.write()
    assert not path.exists()


async def test_rows_wait_for_a_disk_that_fails(site):
    site.folder.touch()
    site.wait(30)
    site.train(0, 0)
    await site.history.write()
    assert "history" in site.history.error
    site.folder.unlink()
    await site.history.write()
    site.start_witness()
    assert await site.seconds() == {"start": 30, "train": 10}


def test_files_of_a_later_release_are_refused(site):
    site.folder.mkdir()
    (site.folder / "FORMAT").write_text("6\n")
    with pytest.raises(LaterFormatError):
        site.start_witness()


async def test_a_nodes_log_has_changes_only_and_is_bounded(site):
    def tell(kind, value=None, **data):
        site.history.on_signal(Signal(t=0, kind=kind, node="n1", gpu=3, value=value, data=data))

    for corrected, uncorrected in ((0, 0), (1, 0), (2, 0), (2, 1), (2, 1)):
        tell("ecc", corrected=corrected, uncorrected=uncorrected, scope="aggregate")
        tell("gpu_count", 8, gpus=[{"gpu": 3, "serial": "165"}])
    await site.history.write()
    for _ in range(1000):
        tell("xid", 13)
    entries = await site.history.entries("n1")
    assert Counter(entry.kind for entry in entries) == {
        "gpu": 1,
        "ecc": 2,
        "xid": node_log.DAILY_MAX,
        "more": 1,
    }
    assert entries[2].values == {"scope": "aggregate", "corrected": 2, "uncorrected": 1}
    assert await site.history.entries("n2") == []


async def test_a_step_of_each_minute_outlasts_the_witness_for_a_day(site):
    site.train(1, 60)
    with mock.patch.object(site.history.files, "write", side_effect=OSError):
        await site.history.write()
    await site.history.write()
    site.start_witness()
    steps = [point.step for point in await site.history.stored_points("j@a")]
    assert steps[0] == 1 and steps[1:] == list(range(steps[1], 61, 6))
    assert await site.history.stored_points("j@other") == []
    site.clock.advance(2 * 86_400)
    await site.history.write()
    assert not list((site.folder / "steps").iterdir())


async def test_a_job_without_steps_loses_the_time_from_its_failure_to_its_next_start(site):
    def start(attempt):
        data = {"attempt": attempt, "launch": "7", "slots": [["n1", 0], ["n2", 0]]}
        signal = Signal(t=0, kind="job", job="p", value=attempt, source="processes", data=data)
        site.recent.on_signal(signal)
        site.history.advance()

    start(1)
    site.wait(100)
    site.history.down_jobs = {"p@7"}
    site.wait(40)
    site.history.down_jobs = ()
    start(2)
    site.wait(60)
    intervals = [found for found in await site.history.intervals(0) if found.job == "p"]
    period = Period(site="s", nodes=2, since=0, until=site.clock.wall(), records=[])
    total = site_report(period, intervals, lambda job: None).total
    assert (total.goodput, total.gpu_hours) == (None, 0)
    assert (total.lost_gpu_hours * 1800, total.job_hours * 3600) == pytest.approx((40, 200))
