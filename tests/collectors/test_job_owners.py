"""Only a job's owner is heard about it, also where none of its ranks uses the SDK."""

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from agent_site import Site

from collectors.agent.jobs.job_owners import JOBS_MAX, RESTART_SECONDS, JobOwners
from outrider.base.system.clock import ManualClock
from testbed.fake_witness import AgentClient

OWNER = 65533
OTHER = 65534
JOB = {"job": "j", "launch": "7"}
DESCRIPTION = {"job": {**JOB, "attempt": 1, "slots": [["n1", 0]], "launcher": True}}
EXIT = {"exit": {**JOB, "attempt": 1, "rank": 0, "code": 1}}
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as two other users")


@contextlib.contextmanager
def running(user: int | None = None, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["/bin/sleep", "600"], user=user, env=environment) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("is_over", [False, True])
def test_a_name_is_kept_for_the_restart_of_a_failed_job_only(is_over: bool) -> None:
    clock = ManualClock(0.0)
    owners = JobOwners("b", clock.monotonic)
    with running() as launcher:
        owners.add("j", OWNER, launcher.pid, is_rank=False)
        owners.set_over("j", is_over=is_over)
        clock.advance(10 * RESTART_SECONDS)
        assert owners.users("j") == [OWNER]
    clock.advance(RESTART_SECONDS - 1)
    assert owners.users("j") == ([] if is_over else [OWNER])
    clock.advance(1)
    assert owners.users("j") == []


def test_a_flood_of_names_displaces_no_other_users_job() -> None:
    owners = JobOwners("b", ManualClock(0.0).monotonic)
    owners.add("j", OWNER, os.getpid(), is_rank=False)
    for number in range(2 * JOBS_MAX):
        owners.add(f"flood-{number}", OTHER, os.getpid(), is_rank=False)
    assert owners.users("j") == [OWNER] and len(owners.refresh()) == JOBS_MAX


@pytest.mark.parametrize("is_rank", [False, True])
def test_what_a_rank_starts_belongs_to_its_job(is_rank: bool) -> None:
    owners = JobOwners("b", ManualClock(0.0).monotonic)
    owners.add("j", 0, os.getpid(), is_rank=is_rank)
    with running() as child:
        assert owners.is_within_rank("j", child.pid) == is_rank
    assert not owners.is_within_rank("j", os.getppid())


class SharedNode:
    """An agent with the collector `processes`, which two users may connect to."""

    def __init__(self, site: Site, run_dir: str, resources: contextlib.ExitStack) -> None:
        self.socket = Path(run_dir, "n1/agent.sock")
        text = site.config.read_text().replace(f"{site.folder}/run", run_dir)
        site.config.write_text(f'{text}[collectors]\nranks_of_socket = "{self.socket}"\n')
        self.site = site
        self.agent = site.start()
        self.witness = site.witnesses[0]
        self._resources = resources

    def connect(self, user: int) -> AgentClient:
        os.seteuid(user)
        try:
            client = AgentClient(self.socket)
        finally:
            os.seteuid(0)
        self._resources.callback(client.close)
        return client

    def launcher(self, user: int, **hello: str) -> AgentClient:
        client = self.connect(user)
        assert client.request({"hello": "launcher", **hello})["ok"]
        return client

    def rank(self, user: int, job: str, launch: str = "7") -> subprocess.Popen[bytes]:
        place = {"RANK": "0", "WORLD_SIZE": "1", "OUTRIDER_AGENT": str(self.socket)}
        place["OUTRIDER_LAUNCH"] = launch
        return self._resources.enter_context(running(user, OUTRIDER_JOB=job, **place))

    def assert_refuses(self, user: int) -> None:
        def error_of(line: dict[str, Any]) -> str:
            client = self.launcher(user)
            client.send(line)
            return str(client.request({})["error"])  # the first answer; `{}` always gets one

        assert "another user" in error_of(EXIT)
        assert "another user" in error_of(DESCRIPTION)
        hello = {"hello": "rank", **JOB, "slot": 0, "rank": 0}
        assert "another user" in self.connect(user).request(hello).get("error", "")


@pytest.fixture
def node(make_site: Callable[..., Site]) -> Iterator[SharedNode]:
    site = make_site(1, f"users = [{OWNER}, {OTHER}]\ncollectors = {{ processes = true }}")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name, contextlib.ExitStack() as resources:
        os.chmod(name, 0o755)
        yield SharedNode(site, name, resources)
        site.processes[-1].kill()
        site.processes[-1].wait()


@as_root
@pytest.mark.real
@pytest.mark.parametrize("owner", [OWNER, 0])
def test_a_launchers_description_makes_its_user_the_owner(node: SharedNode, owner: int) -> None:
    launcher = node.launcher(owner)
    launcher.send(DESCRIPTION)
    node.witness.first("job", job="j")
    node.assert_refuses(OTHER)
    launcher.send(EXIT)
    assert node.witness.first("process_exit", job="j").data["user"] == owner


@pytest.mark.slow
@as_root
@pytest.mark.real
def test_a_spare_keeps_its_job_across_a_restart_of_the_agent(node: SharedNode) -> None:
    node.launcher(OWNER, **JOB)
    node.agent.kill()
    node.agent.wait()
    node.site.start()
    node.assert_refuses(OTHER)


@pytest.mark.slow
@as_root
@pytest.mark.real
def test_a_launcher_leaves_its_name_to_other_users_jobs_with_other_ids(node: SharedNode) -> None:
    node.launcher(OWNER, job="j", launch="1")
    node.launcher(OWNER, job="j", secrets=True)
    hello = {"hello": "rank", "job": "j", "slot": 0, "rank": 0}
    assert "error" not in node.connect(OTHER).request(hello | {"launch": "2"})
    assert "another user" in node.connect(OTHER).request(hello | {"launch": "1"})["error"]


@pytest.mark.slow
@as_root
@pytest.mark.real
def test_a_rank_without_launcher_and_sdk_makes_its_user_the_owner(node: SharedNode) -> None:
    node.rank(OWNER, "j")
    node.witness.first("job", job="j")
    node.assert_refuses(OTHER)


@pytest.mark.slow
@as_root
@pytest.mark.real
def test_a_process_with_the_name_of_a_launchers_job_is_not_reported(node: SharedNode) -> None:
    node.launcher(OWNER, **JOB)
    ranks = [node.rank(OTHER, job) for job in ("j", "own")]
    node.witness.first("job", job="own")
    node.assert_refuses(OTHER)
    for rank in ranks:
        rank.kill()
    node.witness.first("process_exit", job="own")
    assert [signal for signal in node.witness.signals if signal.job == "j"] == []


@pytest.mark.slow
@as_root
@pytest.mark.real
def test_the_exit_of_one_users_job_is_not_that_of_anothers_with_its_name(node: SharedNode) -> None:
    node.rank(OWNER, "j", launch="")
    assert node.witness.first("job", job="j").data["launch"] == f"user-{OWNER}"
    node.launcher(OTHER).send({"exit": EXIT["exit"] | {"launch": ""}})
    assert node.witness.first("process_exit", job="j").data["launch"] == f"user-{OTHER}"
