"""Contract tests for all schedulers, and unit tests of their parts."""

import json
import re
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from aiohttp.test_utils import TestServer
from kube_fake import TOKEN, Kube

from alerts.deliverer import ActionPause
from alerts.schedulers.base import (
    Scheduler,
    SchedulerError,
    SchedulerSender,
    still_needed,
    take_steps,
)
from alerts.schedulers.drain_reason import read_fence, reason_text
from alerts.schedulers.hosts import HostsScheduler
from alerts.schedulers.kube_objects import map_name
from alerts.schedulers.kubernetes import KubernetesScheduler
from alerts.schedulers.ranks import (
    file_name,
    make_map,
    nodes_before,
    read_map,
    replace_nodes,
    write_map,
)
from alerts.schedulers.slurm import SlurmScheduler
from alerts.schedulers.slurm_api import (
    SlurmJob,
    SlurmNode,
    allocations_of,
    choose_job,
    parse_error,
    parse_job,
    parse_lines,
    parse_node,
)
from alerts.webhook_schema import Data
from detectors.ledger.protocol import LedgerError
from outrider.base.hostlist import expand
from outrider.config.alerts import SpareCheck
from outrider.config.targets import HostsTarget, KubernetesTarget, SlurmTarget
from outrider.incidents import Replace
from outrider.protocol.wire import Placement
from testbed.deliveries import row

NODES = ("n1", "n2", "n3", "n9")


def order(fence: int = 5, **more: Any) -> Data:
    return Data(fence=fence, incident="i1", fault="node.lost", explanation="n2 is silent", **more)


RESTART = order(job="j1", attempt=1, replace=(Replace(slot=1, from_="n2", to="n9"),))


@dataclass
class Stage:
    """A scheduler with its cluster: job j1 runs attempt 1 on n1, n2, n3; n9 is free."""

    scheduler: Scheduler
    cluster: Any

    def restarts(self) -> int:
        return self.cluster.restarts()

    def placed(self) -> list[str]:
        return list(self.cluster.placed())

    def break_(self) -> None:
        self.cluster.broken = True


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restart jobs of the fake Slurm without the pauses that real nodes need."""
    for name, seconds in (("CREDENTIAL", 0.0), ("POLL", 0.001)):
        monkeypatch.setattr(f"alerts.schedulers.slurm.{name}_SECONDS", seconds)


class FakeSlurm:
    """Slurm as far as the scheduler uses it; `test_slurm_real` uses the real one."""

    def __init__(self, folder: Path) -> None:
        self.states = {name: {"IDLE"} if name == "n9" else {"ALLOCATED"} for name in NODES}
        self.reasons = dict.fromkeys(NODES, "")
        self.one = SlurmJob(
            job_id=7,
            name="j1",
            states=frozenset({"RUNNING"}),
            nodes=NODES[:3],
            restarts=0,
            comment="",
            partition="train",
            tasks_per_node=1,
            tasks=3,
            held=False,
        )
        self.asked: tuple[str, ...] = ()
        self.neighbours: list[SlurmJob] = []
        self.folder, self.broken = folder, False

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def nodes(self) -> list[SlurmNode]:
        self._try()
        return [
            SlurmNode(
                name=name,
                states=frozenset(self.states[name]),
                reason=self.reasons[name],
                partitions=("train",),
            )
            for name in NODES
        ]

    async def node(self, name: str) -> SlurmNode:
        self._try()
        if name not in self.states:
            raise parse_error(f"scontrol: Invalid node name specified: {name}")
        return next(node for node in await self.nodes() if node.name == name)

    async def job(self, job_id: int) -> SlurmJob:
        self._try()
        return self.one

    async def jobs(self) -> list[SlurmJob]:
        self._try()
        return [self.one]

    async def allocations(self):
        return allocations_of([await self.job(7), *self.neighbours])

    async def jobs_of(self, user):
        return []

    async def script(self, job):
        return "srun python train.py"

    async def update(self, *words: str) -> None:
        self._try()
        values = dict(word.split("=", 1) for word in words)
        if node := values.get("NodeName"):
            self.states[node] = (
                {"IDLE"} if values["State"] == "RESUME" else self.states[node] | {values["State"]}
            )
            self.reasons[node] = "" if values["State"] == "RESUME" else values["Reason"]
            return
        self.one = replace(self.one, comment=values.get("Comment", self.one.comment))
        if "ReqNodeList" in values:
            self.asked = tuple(filter(None, values["ReqNodeList"].split(",")))
        if "ExcNodeList" in values:
            self.one = replace(self.one, excluded=tuple(expand(values["ExcNodeList"])))
        if values.get("StartTime") == "now" and not self.one.held:
            out = {name for name in NODES if "DRAIN" in self.states[name]} | {*self.one.excluded}
            others = [name for name in NODES if name not in (*self.asked, *out)]
            nodes = sorted([*self.asked, *others][:3])
            self.one = replace(self.one, states=frozenset({"RUNNING"}), nodes=tuple(nodes))

    async def command(self, *words: str) -> None:
        self._try()
        if words[0] == "requeuehold":
            self.one = replace(
                self.one,
                states=frozenset({"PENDING"}),
                nodes=(),
                restarts=self.one.restarts + 1,
                held=True,
            )
        elif words[0] in ("hold", "release"):
            self.one = replace(self.one, held=words[0] == "hold")

    def _try(self) -> None:
        if self.broken:
            raise parse_error("Unable to contact slurm controller (connect failure)")

    def restarts(self) -> int:
        return self.one.restarts

    def placed(self) -> tuple[str, ...]:
        known = read_map(self.folder, "j1")
        assert known is not None
        assert set(known.nodes) == set(self.one.nodes)
        return known.nodes


class Hosts:
    """Commands that record their arguments."""

    def __init__(self, folder: Path) -> None:
        self.log, self.flag = folder / "log", folder / "broken"
        write = f"print(*sys.argv[1:], file=pathlib.Path({str(self.log)!r}).open('a'))"
        script = (
            f"import sys, pathlib; {write}; sys.exit(pathlib.Path({str(self.flag)!r}).exists())"
        )
        command = (sys.executable, "-c", script)
        self.target = HostsTarget(
            name="hosts",
            state_dir=str(folder / "state"),
            jobs={"j1": NODES[:3]},
            stop=(*command, "stop", "{node}"),
            start=(*command, "start", "{node}", "{node_rank}", "{attempt}", "{port}", "{rank_map}"),
            timeout_seconds=120.0,
        )

    def calls(self, what: str) -> list[list[str]]:
        lines = self.log.read_text().splitlines() if self.log.exists() else []
        return [line.split() for line in lines if line.startswith(what)]

    def restarts(self) -> int:
        return len({call[3] for call in self.calls("start")})

    def placed(self) -> list[str]:
        """Return the node of each slot in the newest attempt."""
        newest = max((int(call[3]) for call in self.calls("start")), default=0)
        calls = [call for call in self.calls("start") if int(call[3]) == newest]
        return [call[1] for call in sorted(calls, key=lambda call: int(call[2]))]

    @property
    def broken(self) -> bool:
        return self.flag.exists()

    @broken.setter
    def broken(self, on: bool) -> None:
        self.flag.touch() if on else self.flag.unlink()


class KubeStage(Kube):
    broken = False

    def restarts(self) -> int:
        return (
            int(
                any(
                    pod["metadata"]["uid"] not in ("pod-1", "pod-2", "pod-3")
                    for pod in self.pods.values()
                )
            )
            if self.clock < 7
            else 2
        )

    async def _answer(self, request):
        if self.broken:
            from aiohttp import web

            return web.Response(status=503)
        return await super()._answer(request)


@pytest.fixture(params=["slurm", "kubernetes", "hosts"])
async def stage(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Stage]:
    server = None
    if request.param == "slurm":
        world: Any = FakeSlurm(tmp_path)
        made: Scheduler = SlurmScheduler(
            SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world
        )
    elif request.param == "hosts":
        world = Hosts(tmp_path)
        made = HostsScheduler(world.target)
    else:
        world = KubeStage("JobSet", list(NODES), list(NODES[:3]))
        server = TestServer(world.application())
        await server.start_server()
        token = tmp_path / "token"
        token.write_text(TOKEN)
        token.chmod(0o600)
        made = KubernetesScheduler(
            KubernetesTarget(
                name="kube",
                url=str(server.make_url("")),
                token_file=str(token),
                timeout_seconds=60.0,
            )
        )
    await made.open()
    yield Stage(made, world)
    await made.close()
    if server is not None:
        await server.close()


async def test_drain_sets_reason_and_release_reverts_it(stage: Stage) -> None:
    scheduler = stage.scheduler
    assert (await scheduler.quarantine(order(node="n2"))).status == "done"
    state = (await scheduler.nodes())["n2"]
    assert (state.in_service, state.ours) == (False, True)
    assert read_fence(state.reason) == 5
    assert "n2 is silent" in state.reason
    assert (await scheduler.release(order(6, node="n2"))).status == "done"
    assert (await scheduler.nodes()).get("n2") is None or (await scheduler.nodes())["n2"].in_service


@pytest.mark.parametrize("call", ["quarantine", "drain"])
async def test_repeated_order_succeeds_and_older_fence_changes_nothing(
    stage: Stage, call: str
) -> None:
    take = getattr(stage.scheduler, call)
    assert (await take(order(node="n2"))).status == "done"
    assert (await take(order(node="n2"))).status == "already"
    assert (await take(order(4, node="n2"))).status == "old_fence"
    assert read_fence((await stage.scheduler.nodes())["n2"].reason) == 5
    assert (await take(order(7, node="n2"))).status == "done"
    assert (await stage.scheduler.release(order(6, node="n2"))).status == "old_fence"
    assert not (await stage.scheduler.nodes())["n2"].in_service


async def test_release_of_node_in_service_succeeds(stage: Stage) -> None:
    assert (await stage.scheduler.release(order(node="n1"))).status == "already"


async def test_restart_moves_only_replaced_slot(
    stage: Stage,
) -> None:
    await stage.scheduler.quarantine(order(node="n2"))
    assert (await stage.scheduler.restart(RESTART)).status == "done"
    assert stage.placed() == ["n1", "n9", "n3"]
    assert stage.restarts() == 1


async def test_repeated_and_outdated_restarts_change_nothing(stage: Stage) -> None:
    await stage.scheduler.quarantine(order(node="n2"))
    await stage.scheduler.restart(RESTART)
    assert (await stage.scheduler.restart(RESTART)).status == "already"
    assert (await stage.scheduler.restart(order(4, job="j1", attempt=2))).status == "old_fence"
    assert (await stage.scheduler.restart(order(9, job="j1", attempt=1))).status == "old_attempt"
    assert stage.restarts() == 1
    assert stage.placed() == ["n1", "n9", "n3"]


async def test_restarts_again_for_second_fault_of_unreported_attempt(
    stage: Stage,
) -> None:
    """The leader still knows attempt 1, while attempt 2 runs on a node that was just lost."""
    scheduler = stage.scheduler
    await scheduler.quarantine(order(node="n2"))
    await scheduler.restart(RESTART)
    await scheduler.release(order(6, node="n2"))
    await scheduler.quarantine(order(7, node="n3"))
    both = (*RESTART.replace, Replace(slot=2, from_="n3", to="n2"))
    amended = order(8, job="j1", attempt=1, replace=both)
    assert (await scheduler.restart(amended)).status == "done"
    assert stage.placed() == ["n1", "n9", "n2"]
    assert stage.restarts() == 2
    assert (await scheduler.restart(amended)).status == "already"
    late = order(9, job="j1", attempt=1, replace=both, slots=("n1", "n9", "n2"))
    assert (await scheduler.restart(late)).status == "old_attempt", "all is where it should be"
    assert stage.restarts() == 2


@pytest.mark.parametrize(
    ("call", "more", "code"),
    [
        ("restart", {"job": "unknown"}, "no_such_job"),
        ("restart", {}, "no_such_job"),
        ("drain", {}, "no_such_node"),
    ],
)
async def test_rejects_order_about_unknown_job_or_node(
    stage: Stage, call: str, more: dict, code: str
) -> None:
    with pytest.raises(SchedulerError) as caught:
        await getattr(stage.scheduler, call)(order(**more))
    assert caught.value.code == code


async def test_retry_after_scheduler_failure_succeeds(stage: Stage) -> None:
    await stage.scheduler.quarantine(order(node="n2"))
    stage.cluster.broken = True
    with pytest.raises(SchedulerError) as caught:
        await stage.scheduler.restart(RESTART)
    assert caught.value.again
    stage.cluster.broken = False
    if isinstance(stage.cluster, Hosts):
        stage.cluster.log.unlink()
    assert (await stage.scheduler.restart(RESTART)).status == "done"
    assert stage.placed() == ["n1", "n9", "n3"]


# Damaged rank maps

DAMAGE = {
    "cut off": lambda text: text[: len(text) // 2],
    "empty": lambda _: "",
    "zeroes": lambda text: "\0" * len(text),
    "another's": lambda text: text.replace('"j1"', '"j2"'),
    "no ranks": lambda _: '{"job": "j1", "attempt": 2, "fence": 5, "ranks": []}',
    "out of order": lambda text: text.replace('"slot": 0', '"slot": 7'),
}


async def slurm_in_its_second_attempt(folder: Path) -> tuple[FakeSlurm, SlurmScheduler]:
    """n9 has taken slot 1, so the ranks are not in the order in which Slurm lists the nodes."""
    world = FakeSlurm(folder)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(folder)), world)
    await scheduler.quarantine(order(node="n2"))
    await scheduler.restart(RESTART)
    await scheduler.release(order(6, node="n2"))
    world.one = replace(world.one, nodes=tuple(sorted(world.one.nodes)))
    assert world.one.nodes == ("n1", "n3", "n9") and read_map(folder, "j1").nodes == (
        "n1",
        "n9",
        "n3",
    )
    return world, scheduler


@pytest.mark.parametrize("damage", DAMAGE.values(), ids=DAMAGE)
@pytest.mark.parametrize("told_by", ["host file", "order"])
async def test_rebuilds_damaged_rank_map(
    tmp_path: Path, damage: Callable[[str], str], told_by: str
) -> None:
    world, scheduler = await slurm_in_its_second_attempt(tmp_path)
    path = tmp_path / "j1.ranks.json"
    path.write_text(damage(path.read_text()))
    slots: tuple[str, ...] = ()
    if told_by == "order":
        (tmp_path / "j1.hosts").write_text("n4\nn5\n")  # of another day
        slots = ("n1", "n9", "n2")
    drained = await scheduler.quarantine(order(8, node="n3", job_keys=("j1@7",)))
    assert str(path) in drained.note and "damaged" in drained.note, (
        "no damage keeps a sick node in service"
    )
    swap = (Replace(slot=2, from_="n3", to="n2"),)
    done = await scheduler.restart(order(9, job="j1", attempt=2, replace=swap, slots=slots))
    assert (
        done.status == "done" and f"{path} is damaged" in done.note and "written again" in done.note
    )
    assert world.placed() == ("n1", "n9", "n2")


async def test_damaged_rank_map_without_other_source_is_reported(
    tmp_path: Path,
) -> None:
    """Slurm lists nodes in its own order: a map guessed from it would move a healthy slot."""
    world, scheduler = await slurm_in_its_second_attempt(tmp_path)
    path = tmp_path / "j1.ranks.json"
    path.write_text("{")
    (tmp_path / "j1.hosts").unlink()
    with pytest.raises(
        SchedulerError, match=r"Restore a copy of it, or remove it.*outrider outbox retry"
    ) as caught:
        await scheduler.restart(
            order(9, job="j1", attempt=2, replace=(Replace(slot=2, from_="n3", to="n2"),))
        )
    assert (caught.value.code, caught.value.again) == ("damaged", False), (
        "trying again mends no file"
    )
    assert str(path) in caught.value.reason
    assert world.restarts() == 1 and path.read_text() == "{", (
        "nothing was ended, and what there is to look at is left"
    )


async def test_hosts_restart_no_job_for_another_users_of_its_name(tmp_path: Path) -> None:
    world = Hosts(tmp_path)
    scheduler = HostsScheduler(msgspec.structs.replace(world.target, users=(41_000,)))
    await scheduler.open()
    with pytest.raises(SchedulerError, match="user 41001, who is not in `users` of hosts"):
        await scheduler.restart(msgspec.structs.replace(RESTART, user=41_001))
    assert world.restarts() == 0
    await scheduler.restart(msgspec.structs.replace(RESTART, user=41_000))
    assert world.restarts() == 1


async def test_damaged_state_file_of_hosts_is_reported(tmp_path: Path) -> None:
    world = Hosts(tmp_path)
    scheduler = HostsScheduler(world.target)
    await scheduler.open()
    (tmp_path / "state" / "state.json").write_text("{")
    with pytest.raises(
        SchedulerError,
        match=r"state\.json is damaged .* restore a copy, then run `outrider outbox",
    ) as caught:
        await scheduler.restart(RESTART)
    assert (caught.value.code, caught.value.again, world.calls("stop")) == ("damaged", False, [])


# SchedulerSender


@pytest.mark.parametrize(
    ("script", "outcome", "code"),
    [
        ("sys.exit(0)", "accepted", "done"),
        ("print('gpu 3 is slow'); sys.exit(3)", "refused", "spare_unfit"),
        ("import time; time.sleep(600)", "refused", "spare_unfit"),
    ],
    ids=["fit", "unfit", "hangs"],
)
async def test_checks_spare_before_restart(
    tmp_path: Path, script: str, outcome: str, code: str
) -> None:
    world = FakeSlurm(tmp_path)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    check = SpareCheck(
        command=(
            sys.executable,
            "-c",
            f"import sys; assert sys.argv[1] == 'n9'; {script}",
            "{node}",
        ),
        timeout_seconds=0.5 if "sleep" in script else 120.0,
    )
    sender = SchedulerSender(scheduler, (), 3, check)
    message = row(
        "r",
        "job.restart.requested",
        job="j1",
        attempt=1,
        replace=[{"slot": 1, "from": "n2", "to": "n9"}],
    )
    attempt = await sender.send(message, 0.0)
    assert (attempt.outcome, attempt.reason_code) == (outcome, code)
    assert world.restarts() == int(outcome == "accepted")
    if "gpu 3" in script:
        assert "gpu 3 is slow" in attempt.reason


async def test_other_webhook_types_do_nothing(
    tmp_path: Path,
) -> None:
    world = FakeSlurm(tmp_path)
    sender = SchedulerSender(SlurmScheduler(SlurmTarget(name="slurm"), world), (), 3, SpareCheck())
    assert (
        await sender.send(row("a", "agent.restart.requested", node="n1"), 0.0)
    ).reason_code == "already"
    assert (await sender.send(replace_body(row("a"), "{"), 0.0)).reason_code == "strange_order"


def replace_body(message: Any, text: str) -> Any:
    import msgspec

    return msgspec.structs.replace(message, body=text)


# Pure functions


def test_replace_nodes_keeps_moved_slots_and_chooses_free_nodes() -> None:
    swap = (Replace(slot=1, from_="b", to="s"),)
    assert replace_nodes(["a", "b"], swap, []) == ["a", "s"]
    assert replace_nodes(["a", "s"], swap, []) == ["a", "s"]
    open_ = (Replace(slot=0, from_="a"), Replace(slot=1, from_="a"))
    assert replace_nodes(["a", "a", "b"], open_, ["b", "s"]) == ["s", "s", "b"], (
        "both slots of a node go to one node"
    )
    with pytest.raises(SchedulerError, match="no free node"):
        replace_nodes(["a", "b"], (Replace(slot=0, from_="a"),), ["b"])
    with pytest.raises(SchedulerError, match="no slot 7"):
        replace_nodes(["a"], (Replace(slot=7, from_="a", to="s"),), [])


def test_rank_map_and_environment_agree(tmp_path: Path) -> None:
    made = make_map("../evil job", 2, 5, ["a", "a", "b"])
    path = write_map(tmp_path, made)
    assert path.parent == tmp_path
    assert read_map(tmp_path, "../evil job") == made
    assert json.loads(path.read_text())["ranks"][2] == {"rank": 2, "slot": 2, "node": "b"}
    assert path.with_name(path.name.replace(".ranks.json", ".hosts")).read_text() == "a\na\nb\n"
    text = path.with_name(path.name.replace(".ranks.json", ".env")).read_text()
    read = dict(line.split("=", 1) for line in text.splitlines())
    assert read == {
        "OUTRIDER_JOB": "'../evil job'",
        "OUTRIDER_ATTEMPT": "2",
        "OUTRIDER_FENCE": "5",
        "WORLD_SIZE": "3",
        "MASTER_ADDR": "a",
    }
    environment = made.environment(1)
    assert made.common_environment().items() <= environment.items()
    assert (
        environment["RANK"],
        environment["LOCAL_RANK"],
        environment["GROUP_RANK"],
        environment["MASTER_ADDR"],
    ) == ("1", "1", "0", "a")


@pytest.mark.parametrize(
    ("nodes", "slots", "exact", "says"),
    [
        (["n1", "n3"], (), False, True),  # the job must leave n3
        (["n1", "n9"], (), False, False),
        (["n1", "n8"], ("n1", "n9"), True, True),  # the previous spare was lost as well
        (["n1", "n8"], ("n1", "n9"), False, False),  # Kubernetes places pods itself
        (["n1", "n9"], ("n1", "n9"), True, False),
        ([], ("n1", "n9"), True, False),  # nothing runs
    ],
)
def test_order_for_older_attempt_is_needed_if_its_nodes_are_in_use(
    nodes, slots, exact, says
) -> None:
    swap = (Replace(slot=1, from_="n3", to="n9"),)
    assert still_needed(order(attempt=1, slots=slots, replace=swap), nodes, exact=exact) is says


def test_nodes_before_restart_come_from_order() -> None:
    swap = (Replace(slot=1, from_="n2", to="n9"), Replace(slot=2, from_="n3"))
    assert nodes_before(order(slots=("n1", "n9", None), replace=swap)) == ["n1", "n2", "n3"]
    assert nodes_before(order(slots=(), replace=swap)) == []
    assert nodes_before(order(slots=("n1", None), replace=())) == [], (
        "a slot without a node, and no record of the node that it had"
    )


async def test_job_requeued_by_slurm_keeps_ranks(
    tmp_path: Path,
) -> None:
    world = FakeSlurm(tmp_path)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    world.one = replace(world.one, states=frozenset({"PENDING"}), nodes=(), restarts=1)
    done = await scheduler.restart(
        order(
            job="j1",
            attempt=1,
            slots=("n3", "n9", "n1"),
            replace=(Replace(slot=1, from_="n2", to="n9"),),
        )
    )
    assert done.detail.nodes == ("n3", "n9", "n1")


@pytest.mark.parametrize("name_of", [file_name, map_name], ids=["file", "ConfigMap"])
def test_safe_names_are_unique_and_stay_in_folder(name_of: Any) -> None:
    jobs = [
        "a/b",
        "a_b",
        "a b",
        "a-b",
        "A-b",
        "a.b",
        "a..b",
        ".a",
        "..",
        "../a",
        "-a",
        "a-",
        "",
        "é",
        "\ud800",
        "x" * 300,
        "x" * 301,
        "a\nb",
        "a\0b",
    ]
    names = [name_of(job) for job in jobs]
    assert len(set(names)) == len(jobs)
    for name in names:
        assert re.fullmatch(r"[A-Za-z0-9_-][A-Za-z0-9._-]*", name)
        assert len(name) <= (200 if name_of is file_name else 253)
    assert name_of("train-7b").endswith("train-7b"), "a plain name stays as people know it"
    assert re.fullmatch(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", map_name("a..b"))


@pytest.mark.parametrize("trouble", ["a file in the way", "no map", "another job's"])
async def test_drains_node_even_if_rank_map_cannot_be_saved(tmp_path: Path, trouble: str) -> None:
    world, folder = FakeSlurm(tmp_path), tmp_path / "maps"
    if trouble == "a file in the way":
        folder.write_text("")
    else:
        folder.mkdir()
        (folder / "j1.ranks.json").write_text("{" if trouble == "no map" else '{"job": "j2"}')
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(folder)), world)
    done = await scheduler.drain(order(node="n2", job_keys=("j1@7",)))
    assert done.status == "done"
    assert str(folder) in done.note
    if trouble == "a file in the way":
        with pytest.raises(SchedulerError) as caught:
            write_map(folder, make_map("j1", 1, 1, ["n1"]))
        assert (caught.value.code, caught.value.again) == ("unwritable", True)


@pytest.mark.parametrize(
    ("hosts", "names"),
    [
        ("gpu[0-2,7]", ["gpu0", "gpu1", "gpu2", "gpu7"]),
        ("a,b[08-10]x,c", ["a", "b08x", "b09x", "b10x", "c"]),
        ("", []),
    ],
)
def test_expands_host_lists_in_order(hosts: str, names: list[str]) -> None:
    assert expand(hosts) == names


def test_parses_answers_of_old_and_new_slurm() -> None:
    old = {
        "name": "g",
        "state": "idle",
        "state_flags": ["DRAIN"],
        "reason": "r",
        "partitions": ["p"],
    }
    new = {"name": "g", "state": ["IDLE", "DRAIN"], "reason": "r", "partitions": ["p"]}
    (line,) = parse_lines(
        "NodeName=g Arch=x86 State=IDLE+DRAIN OS=Linux 6.1 #1 SMP Partitions=p Reason=r "
        "[root@2026-01-01T00:00:00]"
    )
    assert parse_node(old) == parse_node(new) == parse_node(line)
    old_job = {
        "job_id": 7,
        "job_state": "PENDING",
        "restart_cnt": 1,
        "nodes": "",
        "name": "j",
        "priority": 0,
        "tasks_per_node": None,
    }
    new_job = {
        "job_id": 7,
        "job_state": ["PENDING"],
        "restart_cnt": {"set": True, "number": 1},
        "name": "j",
        "priority": {"set": True, "number": 0},
    }
    (line,) = parse_lines(
        "JobId=7 JobName=j Priority=0 JobState=PENDING Restarts=1 NodeList=(null)"
        " NTasksPerN:B:S:C=0:0:*:* Comment=outrider fence=3 x"
    )
    assert parse_job(old_job) == parse_job(new_job)
    assert replace(parse_job(line), comment="") == parse_job(old_job)
    assert read_fence(parse_job(line).comment) == 3


def test_reason_is_one_line_with_fence() -> None:
    text = reason_text(order(12, node="n2", reason=None))
    assert read_fence(text) == 12
    assert reason_text(order(reason="n2 is broken")).endswith(": n2 is broken")
    assert "\n" not in reason_text(Data(fence=1, explanation="a\nb" * 500))
    assert len(reason_text(Data(fence=1, explanation="a\nb" * 500))) <= 200
    assert read_fence("outrider fence=5 incident=i1 node.lost: fence=6") == 5
    assert read_fence("outrider node.lost fence=5 incident=i1: fence=6") == 5
    assert read_fence("new disk") is None
    assert read_fence("outrider fence=x") is None


def a_job(
    job_id: int, state: str, *nodes: str, restarts: int = 0, comment: str = "", requeue: bool = True
) -> SlurmJob:
    return SlurmJob(
        job_id=job_id,
        name="j1",
        states=frozenset({state}),
        nodes=nodes,
        restarts=restarts,
        comment=comment,
        partition="train",
        tasks_per_node=1,
        tasks=3,
        held=False,
        requeue=requeue,
    )


@pytest.mark.parametrize(
    ("others", "meant"),
    [
        ([a_job(8, "PENDING")], 7),
        ([a_job(6, "CANCELLED"), a_job(9, "COMPLETED")], 7),
        ([a_job(8, "RUNNING", "n5", "n6")], 7),
        ([a_job(8, "RUNNING", "n2")], None),
    ],
    ids=[
        "a successor in the queue",
        "those before it",
        "another one elsewhere",
        "another one on its nodes",
    ],
)
async def test_ambiguous_job_name_restarts_expected_job_or_none(
    tmp_path: Path, others, meant
) -> None:
    world = FakeSlurm(tmp_path)
    touched: set[int] = set()

    async def jobs() -> list[SlurmJob]:
        return [world.one, *others]

    async def command(*words: str) -> None:
        touched.add(int(words[-1]))
        await FakeSlurm.command(world, *words)

    world.jobs, world.command = jobs, command
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    if meant is None:
        with pytest.raises(SchedulerError) as caught:
            await scheduler.restart(RESTART)
        assert (caught.value.code, caught.value.again) == ("ambiguous", False)
        assert "7, 8" in caught.value.reason
    else:
        assert (await scheduler.restart(RESTART)).status == "done"
    assert touched == ({meant} if meant else set())


def test_choose_job_distinguishes_requeued_job_from_successor() -> None:
    back, mark = (
        a_job(7, "PENDING", restarts=1),
        a_job(7, "PENDING", comment="outrider fence=4 incident=i0 released"),
    )
    assert choose_job([back, a_job(8, "PENDING")], {"n1"}).job_id == 7
    assert choose_job([mark, a_job(8, "PENDING", restarts=1)], {"n1"}).job_id == 7
    assert choose_job([a_job(5, "COMPLETED"), a_job(6, "TIMEOUT")], set()).job_id == 6
    failed = a_job(
        6, "NODE_FAIL", "n1", restarts=1, comment="outrider fence=4 incident=i0 released"
    )
    assert choose_job([failed, a_job(7, "PENDING")], {"n1"}).job_id == 7, (
        "that one is over, and another one was begun"
    )
    assert choose_job([failed, a_job(5, "FAILED")], {"n1"}).job_id == 6


@pytest.mark.parametrize("state", ["CANCELLED", "COMPLETED", "TIMEOUT"])
async def test_leaves_the_successor_of_an_ended_job_alone(tmp_path: Path, state: str) -> None:
    world = FakeSlurm(tmp_path)
    world.one = a_job(7, state, *NODES[:3])
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    done = await scheduler.restart(msgspec.structs.replace(RESTART, launch="7"))
    assert (done.status, world.restarts()) == ("job_over", 0)
    assert done.detail.reason_code == ("job_completed" if state == "COMPLETED" else None)


async def test_restarts_again_if_the_nodes_refused_the_job(tmp_path: Path) -> None:
    """Slurm fails a job whose nodes have revoked its credential: it never ran."""
    world = FakeSlurm(tmp_path)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    update = world.update

    async def refuse(*words: str) -> None:
        await update(*words)
        if "StartTime=now" in words and world.restarts() == 1:
            world.one = replace(world.one, states=frozenset({"FAILED"}), nodes=())

    world.update = refuse  # type: ignore[method-assign]
    with pytest.raises(SchedulerError, match="did not start") as caught:
        await scheduler.restart(RESTART)
    assert caught.value.again
    assert (await scheduler.restart(RESTART)).status == "done"
    assert world.restarts() == 2 and world.one.states == {"RUNNING"}


async def test_a_drain_comes_first_and_reads_only_its_own_jobs(tmp_path):
    world = FakeSlurm(tmp_path)
    asked = []

    async def job(number):
        asked.append((number, "DRAIN" in world.states["n2"]))
        raise parse_error("Unable to contact slurm controller")

    world.job, world.jobs = job, None
    target = SlurmTarget(name="slurm", rank_map_dir=str(tmp_path))
    scheduler = SlurmScheduler(target, world, clock=lambda: 0.0)
    for node in ("n2", "n3"):
        done = await scheduler.drain(order(node=node, job_keys=("j1@7", "j2@8")))
        assert done.status == "done"
    assert asked == [(7, True)]


@pytest.mark.parametrize(
    ("words", "shown", "result"),
    [
        ("JobState=PREEMPTED", "cancelled", "job_over"),
        ("JobState=OUT_OF_MEMORY", "failed", "done"),
        ("JobState=NEW_WORD", "unknown", "strange_answer"),
        ("HetJobId=7 HetJobOffset=0 JobState=RUNNING", "running", "not_supported"),
        ("JobState=RUNNING Comment=x HetJobId=7", "running", "done"),
    ],
)
async def test_a_job_is_requeued_only_in_a_state_that_allows_it(tmp_path, words, shown, result):
    world = FakeSlurm(tmp_path)
    (record,) = parse_lines(f"JobId=7 {words} JobName=j1 NodeList=n[1-3] Partition=train")
    world.one = parse_job(record)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    assert getattr(await scheduler.job("j1", "7"), "state", None) == shown
    try:
        outcome = (await scheduler.restart(msgspec.structs.replace(RESTART, launch="7"))).status
    except SchedulerError as error:
        outcome = error.code
    assert (outcome, world.restarts()) == (result, int(result == "done"))


@pytest.mark.parametrize(
    ("reason", "is_restarted", "shown"),
    [
        ({"reason": "launch_failed_requeued_held"}, True, "pending"),
        ({"state_description": "launch failed requeued held"}, True, "pending"),
        ({"reason": "launch_failed_requeued_held"}, False, "held"),
        ({"reason": "launch_failure_limit_exceeded_requeued_held"}, True, "held"),
        ({"reason": "launch_failed_requeued_held", "required_nodes": ""}, True, "held"),
        ({"state_reason": "JobHeldUser"}, True, "held"),
    ],
)
async def test_only_a_prologs_hold_of_a_restart_is_ended(tmp_path, reason, is_restarted, shown):
    world = FakeSlurm(tmp_path)
    comment = "outrider fence=5 incident=i1 released" if is_restarted else ""
    held = {"job_id": 7, "job_state": "PENDING", "priority": 0, "required_nodes": "n1"}
    world.one = parse_job(held | {"comment": comment} | reason)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    job = await scheduler.job("j1", "7")
    assert job.state == shown
    assert job.is_by_scheduler == (shown == "held" and "state_reason" not in reason)
    assert world.one.held
    assert await scheduler.unpin("j1", "7") == job.is_pinned
    assert world.one.held == (shown == "held")


@pytest.mark.parametrize(
    ("reason", "is_blocked"),
    [
        ("Resources", False),
        ("ReqNodeNotAvail,_UnavailableNodes:n2", False),
        ("ReqNodeNotAvail,_Reserved_for_maintenance", True),
        ("PartitionDown", True),
        ("QOSMaxNodePerUserLimit", True),
    ],
)
async def test_a_pending_job_shows_whether_a_free_node_would_help(tmp_path, reason, is_blocked):
    world = FakeSlurm(tmp_path)
    world.one = parse_job({"job_id": 7, "job_state": "PENDING", "priority": 9, "reason": reason})
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    assert (await scheduler.job("j1", "7")).is_blocked is is_blocked


@pytest.mark.parametrize("stage", ["kubernetes"], indirect=True)
async def test_an_uncordon_alone_returns_no_broken_node(stage: Stage) -> None:
    await stage.scheduler.quarantine(order(node="n2"))
    spec = stage.cluster.nodes["n2"]["spec"]
    spec["unschedulable"] = False
    assert not (await stage.scheduler.nodes())["n2"].in_service
    spec["taints"] = []
    assert (await stage.scheduler.nodes())["n2"].in_service


@pytest.mark.parametrize("stage", ["kubernetes"], indirect=True)
async def test_an_uncordon_after_a_new_boot_returns_a_node(stage: Stage) -> None:
    node = stage.cluster.nodes["n2"]
    required = "architecture containerRuntimeVersion kernelVersion kubeProxyVersion kubeletVersion"
    info = dict.fromkeys(f"{required} machineID operatingSystem osImage systemUUID".split(), "")
    node.setdefault("status", {})["nodeInfo"] = info | {"bootID": "first"}
    await stage.scheduler.quarantine(Data(fence=5, incident="i1", fault="gpu.nvlink", node="n2"))
    node = stage.cluster.nodes["n2"]
    node["status"]["nodeInfo"]["bootID"] = "second"
    await stage.scheduler.quarantine(order(node="n2", fence=99))  # for the boot itself
    node = stage.cluster.nodes["n2"]
    assert not (await stage.scheduler.nodes())["n2"].in_service
    node["spec"]["unschedulable"] = False
    assert (await stage.scheduler.nodes())["n2"].in_service


async def test_slurm_fills_an_open_slot_and_no_host_file_names_a_lost_node(tmp_path):
    world = FakeSlurm(tmp_path)
    write_map(tmp_path, make_map("j1", 1, 0, NODES[:3], "7"))
    update = world.update
    at_start = []

    async def note_files(*words):
        if "StartTime=now" in words:
            at_start.extend(sorted(path.suffix for path in tmp_path.iterdir()))
        await update(*words)

    world.update, world.nodes = note_files, None
    world.node = FakeSlurm(tmp_path).node
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    done = await scheduler.restart(
        order(job="j1", attempt=1, replace=(Replace(slot=1, from_="n2"),))
    )
    assert (world.asked, world.one.excluded) == (("n1", "n3"), ("n2",))
    assert at_start == [".env", ".json", ".slots"]
    assert done.detail.nodes == world.placed() == ("n1", "n9", "n3")


@pytest.mark.parametrize(("can_stay", "restarts"), [(True, 0), (False, 1)])
async def test_a_job_that_can_stay_keeps_its_nodes_on_a_full_cluster(tmp_path, can_stay, restarts):
    world = FakeSlurm(tmp_path)
    world.states["n9"] = {"ALLOCATED"}
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    move = (Replace(slot=1, from_="n2"),)
    restart = order(job="j1", attempt=1, replace=move, placement=Placement(can_stay=can_stay))
    with pytest.raises(SchedulerError, match="is idle") if can_stay else nullcontext():
        await scheduler.restart(restart)
    assert world.restarts() == restarts


async def test_refuses_job_submitted_with_no_requeue(tmp_path: Path) -> None:
    world = FakeSlurm(tmp_path)
    world.one = a_job(7, "RUNNING", *NODES[:3], requeue=False)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    with pytest.raises(SchedulerError) as caught:
        await scheduler.restart(RESTART)
    assert (caught.value.code, caught.value.again) == ("not_supported", False)
    assert "--no-requeue" in caught.value.reason
    for record in (
        {"requeue": False},
        {"requeue": {"set": True, "number": 0}},
        parse_lines("JobId=7 JobName=j1 Requeue=0")[0],
    ):
        assert not parse_job(record).requeue
    assert parse_job({"job_id": 7}).requeue


@pytest.mark.parametrize("thing", [".lock", "state.json"])
async def test_retries_if_state_file_of_hosts_is_unwritable(tmp_path: Path, thing: str) -> None:
    world = Hosts(tmp_path)
    scheduler = HostsScheduler(world.target)
    await scheduler.open()
    (tmp_path / "state" / thing).mkdir()
    for call in (scheduler.drain(order(node="n2")), scheduler.restart(RESTART)):
        with pytest.raises(SchedulerError) as caught:
            await call
        assert caught.value.again
        assert str(tmp_path / "state" / thing) in caught.value.reason
    assert not world.calls("st"), "nothing is ended before it is written down"


@pytest.mark.parametrize("launch", [None, "7"])
async def test_ranks_on_other_nodes_restart_no_job_of_their_name(
    stage: Stage, launch: str | None
) -> None:
    with pytest.raises(SchedulerError, match=r"none of|where the job ran"):
        await stage.scheduler.restart(order(job="j1", attempt=1, launch=launch, slots=("n9",)))
    assert stage.restarts() == 0


async def test_job_that_left_all_its_nodes_still_takes_late_orders(stage: Stage) -> None:
    moves = tuple(Replace(slot=slot, from_=node, to="n9") for slot, node in enumerate(NODES[:3]))
    first = order(job="j1", attempt=1, slots=("n9",) * 3, replace=moves)
    assert (await stage.scheduler.restart(first)).status == "done"
    assert (await stage.scheduler.restart(first)).status == "already"
    late = msgspec.structs.replace(first, fence=6)
    assert (await stage.scheduler.restart(late)).status == "old_attempt"


@pytest.mark.parametrize(("user", "check"), [(1000, True), (0, True), (None, True), (5, False)])
async def test_slurm_restarts_for_the_submitter_root_and_old_agents(
    tmp_path: Path, user: int | None, check: bool
) -> None:
    slurm = FakeSlurm(tmp_path)
    slurm.one = replace(slurm.one, user=1000)
    target = SlurmTarget(
        name="slurm", rank_map_dir=str(tmp_path), check_user=check, timeout_seconds=60.0
    )
    await SlurmScheduler(target, slurm).restart(msgspec.structs.replace(RESTART, user=user))
    assert slurm.restarts() == 1


@pytest.mark.parametrize(
    ("words", "reason", "start"),
    [("TIMEOUT", "TIMEOUT", 0), ("CANCELLED", "", 0), ("RUNNING Restarts=2", "", 3)],
)
async def test_slurm_reports_why_a_job_ended_and_which_start_runs(tmp_path, words, reason, start):
    world = FakeSlurm(tmp_path)
    (record,) = parse_lines(f"JobId=7 JobState={words} JobName=j1 NodeList=n[1-3] Partition=train")
    world.one = parse_job(record)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    job = await scheduler.job("j1", "7")
    assert (job.reason, job.start) == (reason, start)


@pytest.mark.parametrize("reason", ["", "NHC: do not resume"])
@pytest.mark.parametrize(
    ("fault", "flags", "is_set_down"),
    [
        ("gpu.fallen_off_bus", set(), False),
        ("gpu.fallen_off_bus", {"NOT_RESPONDING"}, True),
        ("node.lost", set(), True),
    ],
)
async def test_only_a_silent_node_is_set_down_and_it_keeps_its_reason(
    tmp_path, reason, fault, flags, is_set_down
):
    world = FakeSlurm(tmp_path)
    world.one = replace(world.one, states=frozenset({"COMPLETING"}), held=True)
    world.states["n2"] |= flags
    world.reasons["n2"] = reason
    target = SlurmTarget(name="slurm", rank_map_dir=str(tmp_path))
    with pytest.raises(SchedulerError, match="still COMPLETING"):
        await SlurmScheduler(target, world, AsyncMock()).restart(
            msgspec.structs.replace(RESTART, fault=fault)
        )
    assert ("DOWN" in world.states["n2"]) is is_set_down
    assert not reason or world.reasons["n2"] == reason


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_node_on_which_a_job_without_a_fence_may_run_is_not_set_down(tmp_path, is_plain):
    world = FakeSlurm(tmp_path)
    world.neighbours = [] if is_plain else [replace(world.one, job_id=8)]
    world.one = replace(world.one, states=frozenset({"COMPLETING"}), held=True)
    world.states["n2"].add("NOT_RESPONDING")
    target = SlurmTarget(name="slurm", rank_map_dir=str(tmp_path))
    with pytest.raises(SchedulerError, match="still COMPLETING"):
        await SlurmScheduler(target, world, AsyncMock()).restart(
            msgspec.structs.replace(RESTART, end_first=is_plain)
        )
    assert "DOWN" not in world.states["n2"]


@pytest.mark.parametrize(("required", "is_ours"), [(("n1", "n3", "n9"), True), (("n1",), False)])
async def test_a_preempted_job_loses_only_the_pins_of_its_restart_and_never_by_a_read(
    tmp_path, required, is_ours
):
    world = FakeSlurm(tmp_path)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    await scheduler.quarantine(order(4, node="n2"))
    await scheduler.restart(RESTART)
    world.one = replace(world.one, states=frozenset({"PENDING"}), required=required)
    assert (await scheduler.job("j1", "7")).is_pinned is is_ours
    assert world.asked
    assert await scheduler.unpin("j1", "7") is is_ours
    assert bool(world.asked) is not is_ours
    assert not await scheduler.unpin("j1", "7")  # whoever requires these nodes now


@pytest.mark.parametrize("steps", [2, 3])
@pytest.mark.parametrize(
    ("state", "status"), [("RUNNING", "old_attempt"), ("CANCELLED", "job_over")]
)
async def test_what_a_person_does_between_two_steps_of_a_restart_stays(
    tmp_path, steps, state, status
):
    world = FakeSlurm(tmp_path)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), world)
    seen = []

    async def wait(seconds):
        if len(seen) + 1 == steps:
            assert world.one.held
            world.one = replace(world.one, states=frozenset({state}), held=False)
        seen.append(world.one)

    done = await take_steps(scheduler.restart_steps(RESTART), wait)
    assert (done.status, world.one) == (status, seen[steps - 1])


async def test_the_next_step_waits_for_the_end_of_a_pause(monkeypatch):
    monkeypatch.setattr("alerts.deliverer.STANDBY_SECONDS", 0.0)
    controls = AsyncMock(side_effect=[[Mock(kind="pause")], LedgerError("down"), []])
    await ActionPause(Mock(controls=controls)).wait(0.0)
    assert controls.await_count == 3


async def test_slurm_restarts_the_later_of_two_users_jobs_only_for_its_submitter(tmp_path: Path):
    slurm = FakeSlurm(tmp_path)
    slurm.one = replace(slurm.one, user=1000)
    scheduler = SlurmScheduler(SlurmTarget(name="slurm", rank_map_dir=str(tmp_path)), slurm)
    with pytest.raises(SchedulerError, match="did not submit"):
        await scheduler.restart(msgspec.structs.replace(RESTART, launch="7.user-5", user=5))
    await scheduler.restart(msgspec.structs.replace(RESTART, launch="7.user-1000", user=1000))
    assert (slurm.restarts(), read_map(tmp_path, "j1").launch) == (1, "7")
