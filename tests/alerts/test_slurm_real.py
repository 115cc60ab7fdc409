"""A real Slurm cluster: a job loses a node and continues on the spare with the same ranks.

The tests run on the installed Slurm, and on the one in the folder `OUTRIDER_TEST_NEWER_SLURM`.
"""

import asyncio
import contextlib
import dataclasses
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from alerts.schedulers.base import Done, SchedulerError, SchedulerEvent
from alerts.schedulers.node_reports import ReportReader, read_slurm
from alerts.schedulers.slurm import SlurmScheduler
from alerts.schedulers.slurm_api import RestApi, make_api
from alerts.webhook_schema import Data
from detectors.witness.intake.scheduler_stops import suspension_signal
from drills.harness.slurm import SlurmCluster, slurm_major_version
from outrider.config.targets import SlurmTarget
from outrider.incidents import Replace
from outrider.model.job_keys import spare_comment
from testbed.deliveries import until

pytestmark = [pytest.mark.real, pytest.mark.slow]
#: One behaviour, on one version of Slurm and through one of its interfaces.
one_setup = pytest.mark.sampled(count=1)
SHIPPED = "deploy/slurm/train.sbatch"
RELEASED = "tests/alerts/data/train-0.3.0.sbatch"


def script_text(ranks: Path, out: Path, job: str = "j1", file: str = SHIPPED) -> str:
    """Return a shipped batch script, with a rank that writes down its node."""
    shipped = (Path(__file__).parents[2] / file).read_text()
    rank = f"echo $SLURMD_NODENAME > {out}/$OUTRIDER_ATTEMPT-$SLURM_PROCID; exec sleep 300"
    text = re.sub("#SBATCH.*\n", "", shipped).replace("exec python train.py", rank)
    return text.replace("/shared/outrider/ranks/$OUTRIDER_JOB", f"{ranks}/{job}")


@contextlib.contextmanager
def running_slurm(version: str, nodes: int = 4, topology: str = "") -> Iterator[SlurmCluster]:
    """Run a cluster, with its commands first on the PATH. `topology`: blocks of nodes."""
    with pytest.MonkeyPatch.context() as patch:
        if version == "newer":
            if not (programs := os.environ.get("OUTRIDER_TEST_NEWER_SLURM")):
                pytest.skip("OUTRIDER_TEST_NEWER_SLURM is not set")
            patch.setenv("PATH", programs, prepend=os.pathsep)
            assert slurm_major_version() >= 24, f"{programs} has no newer Slurm"
        if obstacle := SlurmCluster.obstacle():
            pytest.skip(obstacle)
        folder = Path(tempfile.mkdtemp(prefix="outrider-slurm-"))
        (folder / "topology.conf").write_text(topology)
        cluster = SlurmCluster(folder, nodes, "TopologyPlugin=topology/block" if topology else "")
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()
            shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="module", params=["installed", "newer"])
def slurm(request: pytest.FixtureRequest) -> Iterator[SlurmCluster]:
    with running_slurm(request.param) as cluster:
        yield cluster


@pytest.fixture(params=["slurmrestd", "scontrol"])
async def scheduler(
    request: pytest.FixtureRequest, slurm: SlurmCluster, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("SLURM_CONF", str(slurm.folder / "slurm.conf"))
    token = slurm.folder / "token"
    token.write_text(slurm.token())
    token.chmod(0o600)
    rest = {"url": slurm.rest, "token_file": str(token)} if request.param == "slurmrestd" else {}
    target = SlurmTarget(
        name="slurm",
        rank_map_dir=str(slurm.folder / "ranks"),
        settle_seconds=120.0,
        start_seconds=240.0,
        timeout_seconds=60.0,
        **rest,
    )
    made = SlurmScheduler(target, make_api(target))
    await made.open()
    yield made
    await made.close()


def order(fence: int, **more: object) -> Data:
    more = {"fault": "node.lost", "explanation": "gpu1 is silent"} | more
    return Data(fence=fence, incident="i1", **more)


def keep_pace_with_slurm(scheduler, job, *, any_nodes_fit):
    """Shorten the wait for a start. Its time is the sum of its pauses, which wait for Slurm."""

    async def has_decided():
        found = await scheduler._api.job(job)
        may_start = found.reason == "BeginTime" or (any_nodes_fit and not found.required)
        return "PENDING" not in found.states or found.held or not may_start

    async def pause(seconds):
        await asyncio.sleep(seconds)
        await until(has_decided)

    scheduler._target = msgspec.structs.replace(scheduler._target, start_seconds=3)
    scheduler._sleep = pause


def places(out: Path, attempt: int) -> list[str]:
    """Return the node of each rank that has written its file completely."""
    found = sorted(out.glob(f"{attempt}-*"), key=lambda path: int(path.name.partition("-")[2]))
    return [text.strip() for path in found if (text := path.read_text()).endswith("\n")]


@pytest.mark.sampled
@pytest.mark.parametrize("file", [SHIPPED, RELEASED], ids=["shipped", "released"])
async def test_job_moves_to_spare_with_same_rank_order(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path, file: str
) -> None:
    out = tmp_path
    script = slurm.folder / "job.sh"
    script.write_text(script_text(ranks=slurm.folder / "ranks", out=out, file=file))
    job = slurm.sbatch(
        "-N3",
        "--ntasks-per-node=2",
        "-wgpu[0-2]",
        "--requeue",
        "--job-name=j1",
        f"--output={out}/log",
        str(script),
    )
    try:
        await until(lambda: len(places(out, 1)) == 6)
        assert places(out, 1) == ["gpu0", "gpu0", "gpu1", "gpu1", "gpu2", "gpu2"]
        slurm.lose("gpu1")
        replace = tuple(Replace(slot=slot, from_="gpu1", to="gpu3") for slot in (2, 3))
        assert (
            await scheduler.quarantine(order(5, node="gpu1", job_keys=(f"j1@{job}",)))
        ).status == "done"
        assert slurm.state("gpu1").split("+")[1].startswith("DRAIN")
        assert slurm.reason("gpu1").startswith(
            "outrider node.lost fence=5 incident=i1: gpu1 is silent"
        )
        restart = order(5, job="j1", attempt=1, replace=replace)
        done = await scheduler.restart(restart)
        assert done.status == "done", done
        await until(lambda: len(places(out, 2)) == 6)
        assert places(out, 2) == ["gpu0", "gpu0", "gpu3", "gpu3", "gpu2", "gpu2"], (
            "rank 2 and 3 moved, no other"
        )
        # A repeat, an older order, and an order for an ended attempt change nothing.
        assert (await scheduler.restart(restart)).status == "already"
        assert (await scheduler.restart(order(4, job="j1", attempt=2))).status == "old_fence"
        assert (await scheduler.restart(order(6, job="j1", attempt=1))).status == "old_attempt"
        assert (await scheduler._api.job(job)).restarts == 1
        # After the repair, an operator releases the node.
        slurm.begin_node("gpu1")
        released = await scheduler.release(order(7, node="gpu1"))
        assert released == Done(status="done", note="gpu1 is in service again")

        async def idle() -> bool:
            state = (await scheduler.nodes())["gpu1"]
            return state.in_service and state.alive

        await until(idle)
        assert (await scheduler.release(order(7, node="gpu1"))).status == "already"
    finally:
        slurm.scontrol("update", f"JobId={job}", "Requeue=0")
        _cancel(slurm, job)
        shutil.rmtree(slurm.folder / "ranks", ignore_errors=True)
        await until(
            lambda: (
                slurm.state("gpu0").startswith("IDLE") and slurm.state("gpu1").startswith("IDLE")
            )
        )


@pytest.mark.parametrize("late_seconds", [0.5, 2.0, None], ids=["ending", "starting", "running"])
@pytest.mark.parametrize("scheduler", ["scontrol"], indirect=True)
@pytest.mark.parametrize("slurm", ["installed"], indirect=True)
async def test_job_leaves_a_node_whose_xid_comes_during_its_restart(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path, late_seconds: float | None
) -> None:
    script = slurm.folder / "job.sh"
    script.write_text(script_text(ranks=slurm.folder / "ranks", out=tmp_path))
    options = ("-N2", "--ntasks-per-node=1", "-wgpu[0-1]", "--requeue", "--job-name=j1")
    job = slurm.sbatch(*options, f"--output={tmp_path}/log", str(script))
    try:
        await until(lambda: len(places(tmp_path, 1)) == 2)
        in_place = order(5, job="j1", attempt=1, slots=("gpu0", "gpu1"))
        first = asyncio.create_task(scheduler.restart(in_place))
        await asyncio.wait([first], timeout=late_seconds)
        await scheduler.quarantine(order(6, node="gpu1"))
        replace = (Replace(slot=1, from_="gpu1", to="gpu3"),)
        amended = order(7, job="j1", attempt=1, slots=("gpu0", "gpu3"), replace=replace)
        done = await scheduler.restart(amended)
        await first
        assert done.status == "done", done
        await until(lambda: places(tmp_path, done.detail.attempt) == ["gpu0", "gpu3"])
        assert (await scheduler.restart(amended)).status == "already"
    finally:
        _cancel(slurm, job)
        await scheduler.release(order(8, node="gpu1"))
        shutil.rmtree(slurm.folder / "ranks", ignore_errors=True)
        await until(lambda: all(slurm.state(f"gpu{n}").startswith("IDLE") for n in range(4)))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("end", "is_plain"),
    [("CANCELLED", False), ("COMPLETED", False), ("FAILED", False), ("FAILED", True)],
)
@pytest.mark.parametrize("scheduler", ["scontrol"], indirect=True)
async def test_a_job_that_ends_just_before_its_requeue_comes_back_only_if_it_failed(
    slurm, scheduler, tmp_path, monkeypatch, end, is_plain
):
    status = tmp_path / "status"
    script = f"until [ -s {status} ]; do sleep 0.1; done; s=$(cat {status}); rm {status}; exit $s"
    job = slurm.sbatch("-wgpu0", "--requeue", "--output=/dev/null", f"--wrap={script}")
    command = scheduler._api.command

    def is_in(state):
        return f"JobState={state}" in slurm.scontrol("show", "job", str(job))

    async def end_first(*words):
        monkeypatch.setattr(scheduler._api, "command", command)
        if end == "CANCELLED":
            _cancel(slurm, job)
        else:
            status.write_text("0" if end == "COMPLETED" else "1")
        await until(lambda: is_in(end))
        await command(*words)

    monkeypatch.setattr(scheduler._api, "command", end_first)
    try:
        await until(lambda: is_in("RUNNING"))
        wanted = order(5, job=str(job), launch=str(job), attempt=1, only_if_running=is_plain)
        done = await scheduler.restart(wanted)
        expected = ("done", 1) if end == "FAILED" and not is_plain else ("job_over", 0)
        assert (done.status, (await scheduler._api.job(job)).restarts) == expected
    finally:
        _cancel(slurm, job)
        await until(lambda: slurm.are_idle(4))


def _cancel(slurm: SlurmCluster, job: int) -> None:
    slurm.call("scancel", str(job))


@one_setup
async def test_job_requeued_by_slurm_moves_to_spare(
    slurm: SlurmCluster, scheduler: SlurmScheduler
) -> None:
    script = slurm.folder / "sleep.sh"
    script.write_text("#!/bin/bash\nsleep 300\n")
    job = slurm.sbatch(
        "-N2",
        "--ntasks-per-node=1",
        "-wgpu[0-1]",
        "--requeue",
        "--job-name=j2",
        "--output=/dev/null",
        str(script),
    )
    try:

        async def state() -> str:
            return "+".join(sorted((await scheduler._api.job(job)).states))

        async def running() -> bool:
            return await state() == "RUNNING"

        await until(running)
        assert await scheduler.work_on("gpu1") == {f"job {job} (j2) of user root": False}
        await scheduler.quarantine(order(8, node="gpu1", job_keys=(f"j2@{job}",)))
        slurm.scontrol(
            "update", "NodeName=gpu1", "State=DOWN", "Reason=outrider fence=8 test"
        )  # as Slurm does for a node that is down

        async def pending() -> bool:
            return "PENDING" in await state()

        await until(pending)
        done = await scheduler.restart(
            order(8, job="j2", attempt=1, replace=(Replace(slot=1, from_="gpu1", to="gpu3"),))
        )
        assert done.status == "done"
        await until(running, 240)  # Slurm delays a job that it requeued by two minutes
        assert (await scheduler._api.job(job)).nodes == ("gpu0", "gpu3")
        assert (await scheduler._api.job(job)).restarts == 1
    finally:
        _cancel(slurm, job)
        await scheduler.release(order(9, node="gpu1"))
        shutil.rmtree(slurm.folder / "ranks", ignore_errors=True)
        await until(
            lambda: (
                slurm.state("gpu0").startswith("IDLE") and slurm.state("gpu1").startswith("IDLE")
            )
        )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("call", "more", "code"),
    [
        ("drain", {"node": "gpu9"}, "no_such_node"),
        ("restart", {"job": "unknown"}, "no_such_job"),
        ("restart", {"job": "4711"}, "no_such_job"),
    ],
)
async def test_rejects_unknown_node_and_job(
    scheduler: SlurmScheduler, call: str, more: dict, code: str
) -> None:
    with pytest.raises(SchedulerError) as caught:
        await getattr(scheduler, call)(order(1, **more))
    assert (caught.value.code, caught.value.again) == (code, False)


async def test_reports_and_retries_wrong_token(slurm: SlurmCluster, tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("not.a.token")
    token.chmod(0o600)
    api = RestApi(
        SlurmTarget(
            name="s", url=slurm.rest, token_file=str(token), scontrol="", timeout_seconds=60.0
        )
    )
    await api.open()
    try:
        with pytest.raises(SchedulerError) as caught:
            await api.nodes()
        assert (caught.value.code, caught.value.again) == ("unauthorised", True), (
            caught.value.reason
        )
    finally:
        await api.close()


async def test_keeps_node_that_operator_drained(
    slurm: SlurmCluster, scheduler: SlurmScheduler
) -> None:
    slurm.scontrol("update", "NodeName=gpu2", "State=DRAIN", "Reason=new disk")
    try:
        assert (await scheduler.drain(order(9, node="gpu2"))).status == "already"
        assert (await scheduler.release(order(9, node="gpu2"))).status == "already"
        assert slurm.reason("gpu2").startswith("new disk")
    finally:
        slurm.scontrol("update", "NodeName=gpu2", "State=RESUME")


async def test_reasons_of_others_are_reported_until_they_end(
    slurm: SlurmCluster, scheduler: SlurmScheduler
) -> None:
    sent = []

    async def send(signals) -> bool:
        sent.append({signal.node: (signal.value, signal.text) for signal in signals})
        return True

    reader = ReportReader("slurm", lambda: read_slurm(scheduler._target), send)
    reasons = {
        "gpu0": "NHC: check_hw_ib failed",
        "gpu2": "new firmware",
        "gpu3": "outrider fence=1",
    }
    for node, reason in reasons.items():
        slurm.scontrol("update", f"NodeName={node}", "State=DRAIN", f"Reason={reason}")
    await reader.once()
    assert (await scheduler.node("gpu3")).ours and await scheduler.node("gpu77") is None
    slurm.scontrol("update", "NodeName=gpu[0,2-3]", "State=RESUME")
    await reader.once()
    await reader.once()
    assert sent == [
        {
            "gpu0": ("failed", "Slurm's reason: NHC: check_hw_ib failed"),
            "gpu2": ("warning", "Slurm's reason: new firmware"),
        },
        {"gpu0": ("ok", None), "gpu2": ("ok", None)},
    ]


@one_setup
async def test_only_a_jobs_own_user_and_nodes_can_have_it_requeued(
    slurm: SlurmCluster, scheduler: SlurmScheduler
) -> None:
    options = ("--requeue", "--output=/dev/null", "--chdir=/", "--wrap=sleep 300")
    running = slurm.sbatch("-wgpu2", "--job-name=victim", *options)
    queued = slurm.sbatch("--hold", "--uid=65534", "--job-name=queued", *options)
    try:
        await until(lambda: "=RUNNING" in slurm.scontrol("show", "job", str(running)))
        for job, name, owner in ((running, "victim", 0), (queued, "queued", 65534)):
            before = await scheduler._api.job(job)
            assert before.user == owner
            for names in ({"job": "mine", "launch": str(job)}, {"job": str(job)}, {"job": name}):
                for user, node in ((666, "gpu2"), (owner, "gpu0"), (None, "gpu0")):
                    with pytest.raises(SchedulerError) as caught:
                        await scheduler.restart(
                            order(9, attempt=1, user=user, slots=(node,), **names)
                        )
                    assert caught.value.code == "foreign_job"
            assert await scheduler._api.job(job) == before
    finally:
        _cancel(slurm, running)
        _cancel(slurm, queued)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "text", [" JobId={}", " ArrayJobId={} ArrayTaskId=1", "\nJobId={} JobName=forged UserId=x(666)"]
)
async def test_a_comment_cannot_make_a_job_pass_for_another(
    slurm: SlurmCluster, scheduler: SlurmScheduler, text: str
) -> None:
    options = ("--hold", "--output=/dev/null", "--wrap=true")
    victim = slurm.sbatch(*options)
    own = slurm.sbatch(f"--comment=x{text.format(victim)} Restarts=x NodeList=[", *options)
    try:
        assert (await scheduler._api.job(own)).reference == str(own)
        with pytest.raises(SchedulerError, match=r"no job called|did not submit"):
            await scheduler.restart(order(9, job="forged", user=666))
    finally:
        _cancel(slurm, victim)
        _cancel(slurm, own)


@pytest.mark.sampled
@pytest.mark.parametrize("fits", [True, False], ids=["another node fits", "none fits"])
async def test_slurm_chooses_where_the_first_choice_does_not_fit(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path, fits: bool
) -> None:
    """Only Slurm knows what a job needs; here the replacement lacks a feature."""
    good = "gpu[0,3]" if fits else "gpu0"
    slurm.scontrol("update", f"NodeName={good}", "AvailableFeatures=fast", "ActiveFeatures=fast")
    script = slurm.folder / "job.sh"
    script.write_text(script_text(ranks=tmp_path, out=tmp_path))
    options = ("-wgpu0", "-Cfast", "-xgpu1", "--comment=paper run 7", "--requeue", "--job-name=j2")
    job = slurm.sbatch("-N1", *options, f"--output={tmp_path}/log", str(script))
    restart = order(5, job=str(job), attempt=1, replace=(Replace(slot=0, from_="gpu0", to=None),))
    keep_pace_with_slurm(scheduler, job, any_nodes_fit=fits)
    try:
        await until(lambda: places(tmp_path, 1) == ["gpu0"])
        if fits:
            assert (await scheduler.restart(restart)).detail.nodes == ("gpu3",)
            await until(lambda: places(tmp_path, 2) == ["gpu3"])
        else:
            with pytest.raises(SchedulerError, match="waits in the queue") as caught:
                await scheduler.restart(restart)
            assert not caught.value.again
        found = await scheduler._api.job(job)
        assert found.excluded == ("gpu0", "gpu1") and found.comment.endswith("; paper run 7")
    finally:
        slurm.scontrol("update", f"JobId={job}", "Requeue=0")
        _cancel(slurm, job)
        slurm.scontrol(
            "update", f"NodeName={good}", "AvailableFeatures=slow", "ActiveFeatures=slow"
        )
        await until(lambda: all(slurm.state(node).startswith("IDLE") for node in ("gpu0", "gpu3")))


@one_setup
@pytest.mark.parametrize("scheduler", ["scontrol"], indirect=True)
@pytest.mark.parametrize(
    ("file", "after"),
    [(SHIPPED, ["gpu2", "gpu1"]), (RELEASED, ["gpu1", "gpu2"])],
    ids=["shipped", "released"],
)
async def test_a_job_waits_in_the_queue_for_a_node_of_its_reservation(
    slurm, scheduler, tmp_path, file, after
):
    when = ("StartTime=now", "Duration=60", "Users=root")
    slurm.scontrol("create", "ReservationName=big", "Nodes=gpu[0-2]", *when)
    options = ("--reservation=big", "--requeue", f"--output={tmp_path}/log")
    other = slurm.sbatch("-wgpu2", "--exclusive", *options, "--wrap=sleep 300")
    script = tmp_path / "job.sh"
    script.write_text(script_text(slurm.folder / "ranks", tmp_path, file=file))
    job = slurm.sbatch("-N2", "--ntasks-per-node=1", "-wgpu[0-1]", *options, str(script))
    move = (Replace(slot=0, from_="gpu0"),)
    keep_pace_with_slurm(scheduler, job, any_nodes_fit=False)
    try:
        await until(lambda: places(tmp_path, 1) == ["gpu0", "gpu1"])
        with pytest.raises(SchedulerError, match="waits in the queue"):
            await scheduler.restart(order(5, job="j1", launch=str(job), attempt=1, replace=move))
        _cancel(slurm, other)
        await until(lambda: places(tmp_path, 2) == after)
    finally:
        _cancel(slurm, other)
        _cancel(slurm, job)
        shutil.rmtree(slurm.folder / "ranks", ignore_errors=True)
        await until(lambda: not slurm.call("squeue", "--noheader"))
        slurm.scontrol("delete", "ReservationName=big")
        await until(lambda: slurm.are_idle(4))


@one_setup
@pytest.mark.parametrize("slurm", ["newer"], indirect=True)
async def test_reserved_nodes_are_no_replacements(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path
) -> None:
    """The first two idle nodes are reserved: one for maintenance, one for another user."""
    script = slurm.folder / "job.sh"
    script.write_text(script_text(ranks=tmp_path, out=tmp_path))
    reservations = {"gpu0": ("Flags=MAINT",), "gpu1": ()}
    for node, flags in reservations.items():
        when = ("StartTime=now", "Duration=60", "Users=nobody")
        slurm.scontrol("create", f"ReservationName={node}", f"Nodes={node}", *when, *flags)
    job = slurm.sbatch("-wgpu2", "--requeue", f"--output={tmp_path}/log", str(script))
    replace = (Replace(slot=0, from_="gpu2", to=None),)
    try:
        await until(lambda: places(tmp_path, 1) == ["gpu2"])
        await until(lambda: "RESERVED" in slurm.state("gpu1"))
        assert not (await scheduler.nodes())["gpu0"].in_service
        done = await scheduler.restart(order(5, job=str(job), attempt=1, replace=replace))
        assert (done.status, done.detail.nodes) == ("done", ("gpu3",))
        await until(lambda: places(tmp_path, 2) == ["gpu3"])
    finally:
        _cancel(slurm, job)
        for node in reservations:
            slurm.scontrol("delete", f"ReservationName={node}")
        await until(lambda: slurm.are_idle(4))


@one_setup
async def test_a_job_that_is_queued_again_is_not_tied_to_the_nodes_of_its_last_restart(
    slurm: SlurmCluster, scheduler: SlurmScheduler
) -> None:
    def shows(*texts: str) -> bool:
        shown = slurm.scontrol("show", "job", str(job))
        return all(text in shown for text in texts)

    job = slurm.sbatch("-wgpu2", "--requeue", "--output=/dev/null", "--wrap=sleep 600")
    try:
        await until(lambda: shows("JobState=RUNNING"))
        await scheduler.restart(order(5, job=str(job), attempt=1, launch=str(job)))
        await until(lambda: shows("JobState=RUNNING", "Restarts=1", "ReqNodeList=gpu2"))
        slurm.scontrol("update", "NodeName=gpu2", "State=DRAIN", "Reason=maintenance")
        slurm.scontrol("requeue", str(job))
        await until(lambda: shows("JobState=PENDING"))
        slurm.scontrol("update", f"JobId={job}", "StartTime=now")
        await until(lambda: shows("JobState=PENDING") and not shows("Reason=BeginTime"))
        found = await scheduler.job("j", str(job))
        assert (found.state, found.is_pinned, shows("ReqNodeList=gpu2")) == ("pending", True, True)
        assert f"j@{job}" not in await scheduler.list_jobs([f"j@{job}"], ["of-no-partition"])
        listed = (await scheduler.list_jobs([f"j@{job}"], ["gpu1"]))[f"j@{job}"]
        assert (listed.state, listed.nodes) == ("pending", ())
        assert await scheduler.unpin("j", str(job))
        await until(lambda: shows("JobState=RUNNING", "Restarts=2", "ReqNodeList=(null)"))
        assert (await scheduler.list_jobs([f"j@{job}"], ()))[f"j@{job}"].id == str(job)
    finally:
        _cancel(slurm, job)
        if "DRAIN" in slurm.state("gpu2"):
            slurm.scontrol("update", "NodeName=gpu2", "State=RESUME")
        await until(lambda: slurm.are_idle(4))


async def test_the_list_tells_a_held_job_from_a_queued_one(
    slurm: SlurmCluster, scheduler: SlurmScheduler
) -> None:
    options = {"held": "--hold", "pending": "--begin=now+1hour"}
    jobs = {
        state: slurm.sbatch(option, "-Ja held one", "--output=/dev/null", "--wrap=true")
        for state, option in options.items()
    }
    try:
        listed = await scheduler.list_jobs([], ["gpu1"])
        for state, job in jobs.items():
            assert (listed[str(job)].state, listed[str(job)].name) == (state, "a held one")
    finally:
        for job in jobs.values():
            _cancel(slurm, job)


async def test_the_list_knows_a_requested_spare_by_its_comment(
    slurm: SlurmCluster, scheduler: SlurmScheduler
) -> None:
    def submit(option: str, comment: str) -> int:
        words = (option, f"--comment={comment}", "-Jj", "--output=/dev/null", "--wrap=sleep 99")
        return slurm.sbatch(*words)

    mark = spare_comment("999999.task3")
    jobs = spare, request, other = (
        submit("-wgpu1", mark),
        submit("--hold", mark),
        submit("--hold", "two\nlines, größer " * 9),
    )
    try:
        await until(lambda: "JobState=RUNNING" in slurm.scontrol("show", "job", str(spare)))
        listed = await scheduler.list_jobs(["llm@999999"], ["gpu1"])
        assert listed.keys().isdisjoint(("llm@999999", str(request)))
        shown = [(listed[str(job)].name, listed[str(job)].parts) for job in (spare, other)]
        assert shown == [("j", ("999999",)), ("j", ())]
    finally:
        for job in jobs:
            _cancel(slurm, job)
        await until(lambda: not slurm.call("squeue", "--noheader"))


async def test_the_list_shows_how_jobs_have_ended_and_those_hold_no_node(
    slurm: SlurmCluster, scheduler: SlurmScheduler
) -> None:
    options = {"completed": "--wrap=true", "failed": "--wrap=false", "cancelled": "--wrap=sleep 99"}
    jobs = {
        state: slurm.sbatch("--nodelist=gpu1", "--output=/dev/null", option)
        for state, option in options.items()
    }
    await until(lambda: slurm.call("squeue", "-h", "-o%i %T") == f"{jobs['cancelled']} RUNNING\n")
    _cancel(slurm, jobs["cancelled"])
    await until(lambda: not slurm.call("squeue", "--noheader"))
    listed = await scheduler.list_jobs([], ["gpu1"])
    assert [listed[str(job)].state for job in jobs.values()] == list(jobs)
    assert listed[str(jobs["failed"])].nodes == ("gpu1",)
    assert await scheduler.work_on("gpu1") == {}


@one_setup
async def test_a_failed_query_does_not_mean_that_the_job_has_ended(
    slurm: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without munge, `scontrol --json show job` lists no job and no error, and has status 0."""
    right = slurm.folder / "slurm.conf"
    wrong = tmp_path / "slurm.conf"
    wrong.write_text(right.read_text().replace("munge.sock", "no-munge.sock"))
    target = SlurmTarget(name="slurm", rank_map_dir=str(tmp_path), timeout_seconds=60.0)
    scheduler = SlurmScheduler(target, make_api(target))
    job = slurm.sbatch("--hold", "--output=/dev/null", "--wrap=true")
    try:
        monkeypatch.setenv("SLURM_CONF", str(wrong))
        with pytest.raises(SchedulerError) as caught:
            await scheduler.restart(order(5, job="j1", launch=str(job), attempt=1))
        assert (caught.value.code, caught.value.again) == ("unauthorised", True), caught.value
        monkeypatch.setenv("SLURM_CONF", str(right))
        forgotten = await scheduler.restart(order(5, job="j1", launch=str(job + 1), attempt=1))
        assert forgotten.status == "job_over"
    finally:
        _cancel(slurm, job)


@pytest.mark.parametrize("has_room", [True, False], ids=["in its block", "in another block"])
async def test_a_job_runs_again_within_one_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_room: bool
) -> None:
    """The first idle node is in another block than the job's surviving node."""
    blocks = "BlockName=a Nodes=gpu[0-3]\nBlockName=b Nodes=gpu[4-7]\nBlockSizes=4\n"
    with running_slurm("newer", 8, blocks) as slurm:
        monkeypatch.setenv("SLURM_CONF", str(slurm.folder / "slurm.conf"))
        target = SlurmTarget(name="slurm", rank_map_dir=str(tmp_path / "ranks"), timeout_seconds=60)
        scheduler = SlurmScheduler(target, make_api(target))
        drained = "gpu5" if has_room else "gpu[4-5]"
        slurm.scontrol("update", f"NodeName={drained}", "State=DRAIN", "Reason=new disk")
        script = tmp_path / "job.sh"
        script.write_text(script_text(tmp_path / "ranks", tmp_path, "j2"))
        options = ("-N2", "--ntasks-per-node=1", "-wgpu[6-7]", "--requeue", "--job-name=j2")
        job = slurm.sbatch(*options, f"--output={tmp_path}/log", str(script))
        replace = (Replace(slot=1, from_="gpu7", to=None),)
        keep_pace_with_slurm(scheduler, job, any_nodes_fit=True)
        try:
            await until(lambda: places(tmp_path, 1) == ["gpu6", "gpu7"])
            done = await scheduler.restart(order(5, job="j2", attempt=1, replace=replace))
            await until(lambda: len(places(tmp_path, 2)) == 2)
        finally:
            _cancel(slurm, job)
            # A slurmstepd whose controller is gone would go on trying to report the end.
            await until(lambda: not slurm.call("squeue", "--noheader"))
        assert (done.status, list(done.detail.nodes)) == ("done", places(tmp_path, 2))
        allowed = {"gpu4", "gpu6"} if has_room else {"gpu0", "gpu1", "gpu2", "gpu3"}
        assert set(done.detail.nodes) <= allowed


@one_setup
async def test_a_suspended_job_is_reported_and_not_requeued(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path
) -> None:
    number = int(slurm.sbatch("-N1", "--requeue", f"--output={tmp_path}/log", "--wrap=sleep 300"))
    api = scheduler._api

    async def answer() -> str | None:
        signal = suspension_signal("j1", await scheduler.job("j1", str(number)), 0.0, time.time())
        return signal and signal.value

    try:
        await until((tmp_path / "log").exists)
        assert await answer() is None
        await api.command("suspend", str(number))
        assert await answer() == "suspended"
        with pytest.raises(SchedulerError, match="is suspended"):
            await scheduler.restart(order(5, job="j1", launch=str(number), attempt=1))
        await api.command("resume", str(number))
        assert await answer() == "resumed"
        assert (await api.job(number)).restarts == 0
    finally:
        _cancel(slurm, number)


def state_of(slurm: SlurmCluster, job: int) -> str:
    return re.search(r"JobState=(\w+)", slurm.scontrol("show", "job", str(job)))[1]


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["afterany", "singleton", "trap", "requeued"])
async def test_a_job_is_not_requeued_beside_its_successor(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path, way: str
) -> None:
    submit = [f"--chdir={tmp_path}", "--job-name=link", "--requeue"]
    trap = f"trap 'sbatch {' '.join(submit)} --wrap=\"sleep 300\"; exit 1' TERM; " * (way == "trap")
    work = "touch ready; until [ -e fail ]; do sleep 0.1; done; exit 1"
    job = slurm.sbatch(*submit, f"--wrap={trap}{work}")
    try:
        await until((tmp_path / "ready").exists)
        if way != "trap":
            dependency = way if way == "singleton" else f"afterany:{job}"
            own = ["--job-name=evaluate", "--chdir=/"] * (way == "requeued")
            other = slurm.sbatch(
                *submit, *own, f"--dependency={dependency}", "-o/dev/null", "--wrap=sleep 300"
            )
        await asyncio.sleep(1.1)  # Slurm's times are whole seconds
        if way != "trap":
            (tmp_path / "fail").touch()
            await until(lambda: state_of(slurm, other) == "RUNNING")
        if way == "requeued":
            slurm.scontrol("requeue", str(other))
            await until(lambda: state_of(slurm, other) == "PENDING")
        done = await scheduler.restart(order(5, job="link", launch=str(job), attempt=1))
        assert (done.status, done.detail.reason_code) == ("job_over", "has_successor")
        assert state_of(slurm, job) == ("CANCELLED" if way == "trap" else "FAILED")
    finally:
        slurm.call("scancel", "--name=link")
        slurm.call("scancel", "--name=evaluate")
        await until(lambda: slurm.are_idle(len(slurm.nodes)))


@pytest.mark.sampled
async def test_a_requeue_keeps_the_log_and_the_owner_finds_the_cause(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path
) -> None:
    job = slurm.sbatch(f"--chdir={tmp_path}", "--requeue", "--wrap=echo start; srun sleep 300")
    log = tmp_path / f"slurm-{job}.out"
    try:
        await until(lambda: log.exists() and log.read_text())
        event = SchedulerEvent(
            id="e",
            reason="Drain",
            text="",
            is_warning=False,
            nodes=(),
            jobs=[f"a@{job}"],
            owner_text="GPU 0 of gpu0 has failed",
            private_text="GPU 0 of gpu0 has failed in upload",
        )
        await scheduler.record(dataclasses.replace(event, user=54321))
        assert "AdminComment=Outrider" not in slurm.scontrol("show", "job", str(job))
        await scheduler.record(event)
        await until(lambda: "Outrider: GPU 0 of gpu0 has failed in upload" in log.read_text())
        restart = order(
            5, job="a", launch=str(job), attempt=1, only_if_running=True, fault="gpu.nvlink"
        )
        assert (await scheduler.restart(restart)).status == "done"
        await until(Path(f"{log}.attempt2").exists)
        assert "GPU 0 of gpu0" in log.read_text()
        record = slurm.scontrol("show", "job", str(job))
        assert "AdminComment=Outrider: GPU 0" in record and "upload" not in record
    finally:
        slurm.call("scancel", str(job))
        await until(lambda: slurm.are_idle(len(slurm.nodes)))


@pytest.mark.sampled
async def test_a_plain_job_whose_script_goes_on_is_left_to_its_watchdog(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path
) -> None:
    script = "touch ready; srun sleep 300; cp last.pt home.pt"
    job = slurm.sbatch(f"--chdir={tmp_path}", "--requeue", f"--wrap={script}")
    try:
        await until((tmp_path / "ready").exists)
        restart = order(
            5, job="a", launch=str(job), attempt=1, only_if_running=True, fault="gpu.nvlink"
        )
        with pytest.raises(SchedulerError, match="work left"):
            await scheduler.restart(restart)
        assert state_of(slurm, job) == "RUNNING"
    finally:
        slurm.call("scancel", str(job))
        await until(lambda: slurm.are_idle(len(slurm.nodes)))


@pytest.mark.sampled
async def test_a_hold_by_a_person_stands(
    slurm: SlurmCluster, scheduler: SlurmScheduler, tmp_path: Path
) -> None:
    job = slurm.sbatch(f"--chdir={tmp_path}", "--requeue", "--wrap=touch ready; sleep 300")
    try:
        await until((tmp_path / "ready").exists)
        slurm.scontrol("requeuehold", str(job))
        restart = order(5, job="a", launch=str(job), attempt=1, only_if_running=True)
        with pytest.raises(SchedulerError, match="is held in Slurm"):
            await scheduler.restart(restart)
        assert "Priority=0 " in slurm.scontrol("show", "job", str(job))
    finally:
        slurm.call("scancel", str(job))
        await until(lambda: slurm.are_idle(len(slurm.nodes)))
