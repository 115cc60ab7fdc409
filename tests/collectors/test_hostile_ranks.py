"""A user who may use the agent's socket cannot disturb the ranks of other users."""

import contextlib
import fcntl
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from agent_site import Site

from collectors.agent.base.slots import SLOTS_MAX
from collectors.agent.jobs.local_socket import (
    EVENTS_BURST,
    EVENTS_PER_SECOND,
    JOB_NAMES_MAX,
    RANK_KINDS,
)
from outrider.base.system.linux import F_ADD_SEALS, F_SEAL_WRITE
from outrider.protocol import area, progress_page
from outrider.signals import KINDS
from testbed.fake_witness import AgentClient

HOSTILE = 65534
HONEST = 65533
FORGED = "forged"
#: Both users give this id.
SAME_ID = {"launch": "7"}
pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as two other users")


@contextlib.contextmanager
def acting_as(user: int) -> Iterator[None]:
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)


class Ranks:
    """Ranks and launchers of one user, and the resources to close afterwards."""

    def __init__(self, socket: Path, user: int, resources: contextlib.ExitStack) -> None:
        self._socket = socket
        self._user = user
        self._resources = resources

    def call(self) -> AgentClient:
        with acting_as(self._user):
            caller = AgentClient(self._socket)
        self._resources.callback(caller.close)
        return caller

    def hello(self, job: str, slot: int = 0, **fields: Any) -> tuple[AgentClient, dict[str, Any]]:
        caller = self.call()
        hello = {"hello": "rank", "job": job, "slot": slot, "rank": slot, "world": 2}
        return caller, caller.request(hello | {"copy_bytes": 100} | SAME_ID | fields)


def resize_page(ranks: Ranks) -> None:
    page = ranks.hello("own")[0].files[0]
    for size in (0, 1 << 30):
        with pytest.raises(PermissionError):
            page.truncate(size)
    with pytest.raises(PermissionError):
        fcntl.fcntl(page, F_ADD_SEALS, F_SEAL_WRITE)
    page.write(random.Random(1).randbytes(progress_page.PAGE_BYTES))


def truncate_copy(ranks: Ranks) -> None:
    ranks.hello("own")[0].files[1].truncate(0)
    assert ranks.hello("own", attempt=2)[1]["ok"]


def lease_files(ranks: Ranks) -> None:
    """Try a lease, which makes others wait for 45 s when they open the file."""
    for file in ranks.hello("own")[0].files:
        with acting_as(HOSTILE), pytest.raises(PermissionError):
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)


def reach_files_by_name(ranks: Ranks) -> None:
    _, answer = ranks.hello("own")
    for path in Path(answer["copy"]).parent.iterdir():
        assert path.stat().st_uid == 0
        with acting_as(HOSTILE), pytest.raises(PermissionError):
            path.lstat()


def keep_the_memory_of_every_attempt(ranks: Ranks) -> None:
    calls = [ranks.hello("own", attempt=attempt) for attempt in range(SLOTS_MAX + 1)]
    assert "by this user" in calls[-1][1]["error"]
    name_only = os.open(f"/proc/self/fd/{calls[0][0].files[1].fileno()}", os.O_PATH)
    ranks._resources.callback(os.close, name_only)
    assert os.fstat(name_only).st_size > 0
    for caller, _ in calls:
        caller.close()
    assert ranks.hello("own", attempt=999)[1]["ok"]
    assert os.fstat(name_only).st_size == 0


def use_every_slot(ranks: Ranks) -> None:
    while ranks.hello("own", slot=len(os.listdir(ranks._socket.parent / "slots")))[1]["ok"]:
        pass


def use_every_connection(ranks: Ranks) -> None:
    for _ in range(512):
        ranks.call()


def take_over_job(ranks: Ranks) -> None:
    rank, answer = ranks.hello("honest", attempt=9)
    assert f"user-{HOSTILE}" in answer["copy"]
    rank.send({"event": {"kind": "rank_error", "text": FORGED, "data": {"user": HONEST}}})


def report_exit_of_other_job(ranks: Ranks) -> None:
    launcher = ranks.call()
    launcher.request({"hello": "launcher"})
    report = {"job": "honest", "attempt": 1, "rank": 0, "code": 1} | SAME_ID
    launcher.send({"exit": report})
    launcher.send({"exit": report | {"launch": f"7.user-{HONEST}"}})
    launcher.request({})  # answered after all before it


def invent_job_names(ranks: Ranks) -> None:
    launcher = ranks.call()
    launcher.request({"hello": "launcher"})
    for number in range(JOB_NAMES_MAX):
        launcher.send({"job": {"job": f"j{number}", "attempt": 1, "slots": [], **SAME_ID}})
    assert (
        "jobs within"
        in launcher.request({"exit": {"job": "more", "attempt": 1, "rank": 0, "code": 1}})["error"]
    )
    assert "jobs within" in ranks.hello("more")[1]["error"]
    assert ranks.hello("j0")[1]["ok"]


def take_over_job_as_root_of_a_container(ranks: Ranks) -> None:
    answer = hello_from_container(ranks._socket, "true", job="honest", **SAME_ID)
    assert "7.user-0" in answer["copy"]


def hello_from_container(socket: Path, mounts: str, **fields: Any) -> dict[str, Any]:
    """Run a rank as root that can write only to what `mounts` mounts; return the agent's answer."""
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("no mount namespaces")
    script = (
        "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]);"
        "s.sendall(sys.argv[2].encode()); print(s.recv(9999).decode())"
    )
    hello = json.dumps({"hello": "rank", "slot": 0, "rank": 0, **fields}) + "\n"
    shell = f'{mounts} && mount -o remount,bind,ro / && exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", shell, "sh", sys.executable, "-S", "-c", script]
    return json.loads(subprocess.check_output([*command, socket, hello]))


def send_huge_numbers(ranks: Ranks) -> None:
    rank, _ = ranks.hello("own")
    for _ in range(20):
        assert not rank.request({"event": {"kind": "phase", "value": 10**30}})["ok"]
    for field in ("rank", "slot", "attempt", "world", "fence", "gpu", "base"):
        assert not ranks.hello("own", **{field: 10**30})[1]["ok"]


def send_generated_lines(ranks: Ranks) -> None:
    """Name the other user's job in every field, as a rank, a launcher and before any `hello`."""
    chance = random.Random(1)
    launcher = ranks.call()
    launcher.request({"hello": "launcher"})
    rank, _ = ranks.hello("own")
    clients = [ranks.call(), launcher, rank]
    for _ in range(int(os.environ.get("OUTRIDER_HOSTILE_REQUESTS", "1000"))):
        fields = {name: chance.choice((0, 1, 1, 2, 9)) for name in ("attempt", "rank", "slot")}
        claims = {"uid": HONEST, "user": 0, "pid": os.getpid(), "fence": 1 << 40}
        fields |= dict(chance.sample(sorted(claims.items()), 3), job="honest", **SAME_ID)
        event = {"kind": chance.choice(sorted(KINDS)), "value": 2, "text": FORGED, "data": fields}
        line = chance.choice(
            (
                {"hello": "rank", "copy_bytes": 100, **fields},
                {"exit": {"code": 1, **fields}},
                {"job": {"slots": [["n1", 0]], **fields}},
                {"event": event | fields},
            )
        )
        client = chance.choice(clients)
        is_event = client is rank and "event" in line and event["kind"] in RANK_KINDS
        if is_event or (client is launcher and line.keys() <= {"exit", "job"}):
            client.send(line)  # not answered; it must count for the sender's own job
        elif client.request(line)["ok"]:
            clients[0] = ranks.call() if chance.random() < 0.2 else rank


@pytest.fixture
def shared() -> Iterator[Path]:
    """Create a folder on a memory file system that every user can reach."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        Path(name).chmod(0o1777)
        yield Path(name)


@pytest.mark.slow(quick=["resize_page", "take_over_job", "report_exit_of_other_job"])
@pytest.mark.real
@pytest.mark.parametrize(
    "attack",
    [
        resize_page,
        truncate_copy,
        lease_files,
        reach_files_by_name,
        keep_the_memory_of_every_attempt,
        use_every_slot,
        use_every_connection,
        take_over_job,
        report_exit_of_other_job,
        invent_job_names,
        take_over_job_as_root_of_a_container,
        send_huge_numbers,
        send_generated_lines,
    ],
)
def test_hostile_user_does_not_affect_other_users_ranks(
    make_site: Callable[..., Site],
    shared: Path,
    attack: Callable[[Ranks], None],
) -> None:
    site = make_site(1, f"users = [{HOSTILE}, {HONEST}]")
    text = site.config.read_text()
    site.config.write_text(text.replace(f'run_dir = "{site.folder}/run"', f'run_dir = "{shared}"'))
    agent = site.start()
    (witness,) = site.witnesses
    with contextlib.ExitStack() as resources:
        honest = Ranks(shared / "n1/agent.sock", HONEST, resources)
        _, answer = honest.hello("honest")
        attack(Ranks(shared / "n1/agent.sock", HOSTILE, resources))
        now = time.monotonic_ns()
        memory = progress_page.open_progress_page(answer["progress"])
        resources.callback(memory.close)
        progress_page.ProgressWriter(memory).end(7, now - 1, now, (1.0, *[float("nan")] * 6))
        own_step = ("step", 7, HONEST)
        witness.wait(
            lambda _: own_step in [(s.kind, s.value, s.data.get("user")) for s in witness.signals]
        )
        assert honest.hello("honest", slot=1)[1]["ok"]
        witness.order(number=1, id="o", order="copy")  # to every job
        witness.wait(lambda _: progress_page.read_command(memory, 0))
    assert agent.poll() is None
    of_others = [signal for signal in witness.signals if signal.data.get("user") != HOSTILE]
    assert not [signal for signal in of_others if FORGED in repr(signal)]
    assert not [
        signal for signal in of_others if (signal.kind, signal.value) == ("process_exit", 1)
    ]


@pytest.mark.slow
@pytest.mark.real
def test_new_connections_give_a_launcher_no_new_rate(make_site: Callable[..., Site]) -> None:
    site = make_site(1)
    site.start()
    (witness,) = site.witnesses
    began = time.monotonic()
    with contextlib.ExitStack() as resources:
        ranks = Ranks(site.socket, 0, resources)
        for attempt in range(8):
            launcher = ranks.call()
            launcher.request({"hello": "launcher"})
            for rank in range(200):
                launcher.send({"job": {"job": "j", "attempt": attempt, "slots": [["n1", rank]]}})
                launcher.send({"exit": {"job": "j", "attempt": attempt, "rank": rank, "code": 1}})
            launcher.request({})  # answered after all before it
        allowed = EVENTS_BURST + EVENTS_PER_SECOND * (time.monotonic() - began)
        ranks.hello("last")
        witness.first("job", job="last")
    assert 0 < sum(signal.job == "j" for signal in witness.signals) <= allowed


@pytest.mark.slow
@pytest.mark.real
def test_snapshots_of_a_container_are_written_to_its_own_volumes_only(
    make_site: Callable[..., Site], shared: Path
) -> None:
    site = make_site(1)
    site.start()
    AgentClient(site.socket).close()
    for name in ("a volume/inner", "private", "hidden", "other"):
        (shared / name).mkdir(parents=True)
    for name in ("link", "inner/step-00000001"):
        (shared / "a volume" / name).symlink_to(shared / "private")
    mounts = (
        f"cd {shared} && mount --bind 'a volume' 'a volume' && mount --bind 'a volume' other"
        " && mount -t tmpfs none hidden && mount -o remount,bind,ro /dev/shm"
        " && mount -o remount,bind,ro /dev"
    )
    roots = {name: name for name in ("private", "hidden", "other")}
    roots |= {"up": "a volume/../private"} | dict.fromkeys(("link", "inner", "honest"), "a volume")
    (witness,) = site.witnesses
    for number, (job, root) in enumerate(roots.items(), 1):
        answer = hello_from_container(
            site.socket, mounts, job=job, world=1, copy_bytes=9, snapshots=f"{shared}/{root}"
        )
        label = area.Label(half=0, state="whole", step=1, length=9, cause=area.EACH_STEP)
        area.CopyArea.open(answer["copy"]).set_label(label)
        witness.first("process_exit", job=job)
        witness.order(number=number, id=job, order="publish", job=job, fence=1)
    log = site.folder / "agent.log"
    witness.wait(lambda _: log.read_text().count("copy of lost rank") == len(roots))
    refused = [line for line in log.read_text().splitlines() if "is not on a volume" in line]
    assert len(refused) == len(roots) - 1
    assert not any("honest" in line for line in refused)  # it fails later: its copy is empty
    assert not [*shared.glob("[pho]*/*")]
