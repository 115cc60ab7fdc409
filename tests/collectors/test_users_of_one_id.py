"""Two users give one name and id on a node: each is heard only about a job of their own."""

import base64
import contextlib
import os
import pwd
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from agent_site import Site

from outrider.protocol import progress_page
from outrider.protocol.credentials import job_secret, launcher_key
from testbed.fake_witness import AgentClient

OWNER = 65533
OTHER = 65534
DAEMON = 1
JOB = {"job": "j", "launch": "7"}
EXIT = {"exit": {**JOB, "attempt": 1, "rank": 0, "code": 1}}
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as two other users")


@contextlib.contextmanager
def running(user: int | None = None, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["/bin/sleep", "600"], user=user, env=environment) as process:
        try:
            yield process
        finally:
            process.kill()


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

    def users_of(self, kind: str, count: int) -> list[int]:
        """Wait for so many signals of a kind about the job, and return their users."""

        def found(_: object) -> list[int]:
            about = [sent for sent in self.witness.signals if (sent.kind, sent.job) == (kind, "j")]
            assert all(sent.data["launch"] == "7" for sent in about)
            return [sent.data["user"] for sent in about] if len(about) >= count else []

        self.witness.wait(found)
        return found(None)


@pytest.fixture
def node(make_site: Callable[..., Site]) -> Iterator[SharedNode]:
    site = make_site(
        1, f"users = [{OWNER}, {OTHER}, {DAEMON}]\ncollectors = {{ processes = true }}"
    )
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name, contextlib.ExitStack() as resources:
        os.chmod(name, 0o755)
        yield SharedNode(site, name, resources)
        site.processes[-1].kill()
        site.processes[-1].wait()


@as_root
@pytest.mark.real
@pytest.mark.parametrize("owner", [OWNER, 0])
def test_one_users_report_of_an_exit_does_not_hide_anothers(node: SharedNode, owner: int) -> None:
    for count, user in enumerate((OTHER, owner), 1):
        node.launcher(user).send(EXIT)
        assert node.users_of("process_exit", count)[-1] == user


@as_root
@pytest.mark.real
def test_an_order_reaches_only_the_ranks_of_its_user(node: SharedNode) -> None:
    hello = {"hello": "rank", **JOB, "slot": 0, "rank": 0}
    answers = [node.connect(user).request(hello) for user in (OTHER, OWNER)]
    other, own = (progress_page.open_progress_page(answer["progress"]) for answer in answers)
    with other, own:
        node.witness.order(number=1, id="o", order="stop", user=OTHER, **JOB)
        node.witness.wait(lambda _: progress_page.read_command(other, 0))
        assert not progress_page.read_command(own, 0)


@as_root
@pytest.mark.real
@pytest.mark.parametrize(
    ("launch", "tenant", "user"),
    [("", "{}", OTHER), ("7", "{}", OTHER), ("7", DAEMON, DAEMON), ("7", None, DAEMON)],
)
def test_an_account_is_followed_by_its_name(node: SharedNode, launch, tenant, user) -> None:
    account = f"name:{pwd.getpwuid(DAEMON).pw_name}"
    hello = {"hello": "rank", "job": "j", "launch": launch, "slot": 0, "rank": 0, "world": 2}
    answers = [node.connect(uid).request(hello) for uid in (DAEMON, OTHER)]
    data = node.witness.first("job", job="j").data
    assert (data["user"], data["tenant"]) == (DAEMON, account)
    assert data["launch"] == (launch or f"user-{account}")
    own, other = (progress_page.open_progress_page(answer["progress"]) for answer in answers)
    with own, other:
        whose = {
            "launch": data["launch"],
            "user": user,
            "tenant": account if tenant == "{}" else tenant,
        }
        node.witness.order(number=1, id="o", order="stop", job="j", **whose)
        node.witness.wait(lambda _: progress_page.read_command(own, 0))
        assert not progress_page.read_command(other, 0)


@as_root
@pytest.mark.real
def test_the_secret_of_a_launcher_is_that_of_its_account(node: SharedNode) -> None:
    answer = node.connect(DAEMON).request({"hello": "launcher", "job": "j", "secrets": True})
    secret = job_secret(
        launcher_key(node.witness.keys[0]), f"name:{pwd.getpwuid(DAEMON).pw_name}", "j"
    )
    assert answer["secrets"] == [base64.b64encode(secret).decode()]


@pytest.mark.slow
@as_root
@pytest.mark.real
def test_a_rank_that_gives_up_root_stays_in_its_launchers_job(node: SharedNode) -> None:
    node.launcher(0, **JOB)
    script = (
        f"import os, socket, sys; os.setuid({OWNER}); s = socket.socket(socket.AF_UNIX);"
        "s.connect(sys.argv[1]); s.sendall(sys.argv[2].encode()); s.recv(999)"
    )
    hello = '{"hello": "rank", "job": "j", "launch": "7", "slot": 0, "rank": 0, "world": 1}\n'
    subprocess.run([sys.executable, "-S", "-c", script, node.socket, hello], check=True)
    assert node.users_of("job", 1) == node.users_of("process_exit", 1) == [0]


@pytest.mark.slow
@as_root
@pytest.mark.real
def test_ranks_without_the_sdk_are_reported_for_each_user(node: SharedNode) -> None:
    other = node.rank(OTHER, "j")
    assert node.users_of("job", 1) == [OTHER]
    node.rank(OWNER, "j")
    assert node.users_of("job", 2) == [OTHER, OWNER]
    other.send_signal(signal.SIGSTOP)
    assert node.users_of("kernel", 1) == [OTHER]
    other.kill()
    assert node.users_of("process_exit", 1) == [OTHER]


@pytest.mark.slow
@as_root
@pytest.mark.real
def test_the_exit_of_one_users_job_is_not_that_of_anothers_with_its_name(node: SharedNode) -> None:
    node.rank(OWNER, "j", launch="")
    assert node.witness.first("job", job="j").data["launch"] == f"user-{OWNER}"
    node.launcher(OTHER).send({"exit": EXIT["exit"] | {"launch": ""}})
    assert node.witness.first("process_exit", job="j").data["launch"] == f"user-{OTHER}"


@as_root
def test_an_entry_point_that_gives_up_root_leaves_no_job_of_root(node: SharedNode) -> None:
    script = f"cat; exec setpriv --reuid {OWNER} --regid {OWNER} --clear-groups sleep 600"
    place = {"RANK": "0", "WORLD_SIZE": "1", "OUTRIDER_JOB": JOB["job"], "OUTRIDER_LAUNCH": "7"}
    place |= {"OUTRIDER_AGENT": str(node.socket), "PATH": "/usr/bin"}
    with subprocess.Popen(["/bin/sh", "-c", script], env=place, stdin=subprocess.PIPE) as rank:
        try:
            assert node.users_of("job", 1) == [0]
            rank.stdin.close()
            assert node.users_of("job", 2) == [0, OWNER]
            assert node.users_of("process_exit", 1) == [0]
        finally:
            rank.kill()
