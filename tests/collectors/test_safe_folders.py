"""In folders that other users may write to, the agent follows none of their links."""

import contextlib
import fcntl
import os
import pickle
import signal
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from agent_site import Site

from collectors.agent.base.slots import NodeSlots
from collectors.agent.base.state import Folders, next_start
from collectors.flight import Flight
from collectors.logs import FileFollower
from collectors.runtime.types import CallTracker, CollectorContext, LocalRank, RankUpdate, Readings
from collectors.trainer import EventFolder
from outrider.base.errors import InputError
from outrider.base.system.safe_paths import open_users_file, open_users_pipe
from outrider.config.agent import AgentSection
from outrider.config.collectors import CollectorsSection
from outrider.protocol import progress_page
from testbed.fake_witness import AgentClient

#: Any other user; nothing of these tests needs an account.
OTHER = 65534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")


@contextlib.contextmanager
def as_other() -> Iterator[None]:
    os.seteuid(OTHER)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.fixture
def shared() -> Iterator[Path]:
    """Create a folder like /dev/shm, which every user can reach."""
    with tempfile.TemporaryDirectory(
        dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else "/tmp"
    ) as name:
        Path(name).chmod(0o1777)
        yield Path(name)


def everything(folder: Path) -> dict[str, tuple[int, int, int, object]]:
    """Return all that a change would show in: mode, owner, time, content."""
    found: dict[str, tuple[int, int, int, object]] = {}
    for path in (folder, *folder.rglob("*")):
        status = path.lstat()
        content = (
            os.readlink(path)
            if path.is_symlink()
            else path.read_bytes()
            if path.is_file()
            else None
        )
        found[str(path)] = (status.st_mode, status.st_uid, status.st_mtime_ns, content)
    return found


def make_victim(folder: Path) -> Path:
    """Create link targets: files with every name that the agent writes or deletes, and others."""
    victim = folder / "victim"
    for name in (
        "n1/slots/precious",
        "n1/agent.sock",
        "slots/precious",
        "state/spool/1.signals",
        "start",
        "precious",
    ):
        (victim / name).parent.mkdir(parents=True, exist_ok=True)
        (victim / name).write_text("precious")
    return victim


def plant(path: Path, target: Path) -> None:
    """Create a link that belongs to another user at `path`, in folders as the agent makes them."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)
    os.chown(path, OTHER, OTHER, follow_symlinks=False)


PLANTED = [
    ("", ""),
    ("n1", ""),
    ("n1/slots", ""),
    ("n1/state", ""),
    ("n1/state/spool", ""),
    *(
        (name, "precious")
        for name in (
            "n1/agent.lock",
            "n1/agent.sock",
            "n1/orders.json",
            "n1/orders.json.new",
            "n1/slots/j.0.1.json",
            "n1/slots/j.0.1.progress",
            "n1/state/start",
            "n1/state/start.new",
            "n1/state/gpus.json.new",
            "n1/state/spool/positions.json.new",
        )
    ),
]


@as_root
@pytest.mark.parametrize(("place", "target"), PLANTED)
def test_rejects_links_of_other_users_without_changes(
    shared: Path, place: str, target: str
) -> None:
    plant(shared / "run" / place, make_victim(shared) / target)
    before = everything(shared)
    with pytest.raises(InputError, match=r"run.*symbolic link made by user .*remove it") as error:
        Folders(AgentSection(run_dir=str(shared / "run")), "n1")
    assert len(str(error.value).splitlines()) == 1 and str(shared / "run" / place) in str(
        error.value
    )
    assert everything(shared) == before


@as_root
@pytest.mark.parametrize(
    "place",
    ["run", "run/n1", "run/n1/slots", "run/n1/state", "run/n1/state/spool", "disk", "disk/n1"],
)
def test_rejects_folders_of_other_users_without_changes(shared: Path, place: str) -> None:
    (shared / place).mkdir(parents=True)
    os.chown(shared / place, OTHER, OTHER)
    before = everything(shared)
    keep = str(shared / "disk") if place.startswith("disk") else ""
    with pytest.raises(
        InputError,
        match=f"{shared}/{place}: agent.{'state' if keep else 'run'}_dir: belongs to user",
    ):
        Folders(AgentSection(run_dir=str(shared / "run"), state_dir=keep), "n1")
    assert everything(shared) == before


@as_root
@pytest.mark.parametrize(
    ("place", "mode"), [(".", 0o777), (".", 0o775), ("run/n1", 0o1777), ("run/n1/slots", 0o733)]
)
def test_rejects_folders_writable_by_others_without_changes(
    shared: Path, place: str, mode: int
) -> None:
    (shared / "run/n1/slots").mkdir(parents=True)
    (shared / "of a user").touch()
    os.chown(shared / "of a user", OTHER, OTHER)
    os.chown(shared / place, 0, OTHER)
    (shared / place).chmod(mode)
    before = everything(shared)
    with pytest.raises(InputError, match=rf"other users .*\(mode {mode:04o}\)"):
        Folders(AgentSection(run_dir=str(shared / "run")), "n1")
    assert everything(shared) == before


@as_root
@pytest.mark.real
def test_agent_exits_with_one_line_and_status_2(
    make_site: Callable[..., Site], tmp_path: Path
) -> None:
    site = make_site()
    plant(site.slots, make_victim(tmp_path) / "slots")
    before = everything(tmp_path / "victim"), everything(tmp_path / "run")
    command = [
        sys.executable,
        "-m",
        "outrider.cli.shell",
        "agent",
        "--config",
        str(site.config),
        "--node",
        "n1",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 2
    assert str(site.slots) in done.stderr and len(done.stderr.splitlines()) == 1
    assert (everything(tmp_path / "victim"), everything(tmp_path / "run")) == before


@pytest.mark.parametrize("umask", [0o000, 0o002, 0o022, 0o077])
def test_accepts_folders_of_an_older_agent(tmp_path: Path, umask: int) -> None:
    """It created them with the umask that it was started with."""
    before = os.umask(umask)
    try:
        for place, mode in (("n1", 0o711), ("n1/slots", 0o711), ("n1/state", 0o700)):
            (tmp_path / "base/run" / place).mkdir(parents=True, exist_ok=True)
            (tmp_path / "base/run" / place).chmod(mode)
        (tmp_path / "base/run/n1/state/spool").mkdir()
        number = next_start(tmp_path / "base/run/n1/state")
        folders = Folders(AgentSection(run_dir=str(tmp_path / "base/run")), "n1")
    finally:
        os.umask(before)
    assert next_start(folders.state) == number + 1
    assert [
        stat.S_IMODE(path.stat().st_mode) for path in (folders.run, folders.slots, folders.state)
    ] == [0o711, 0o700, 0o700]
    for above in (tmp_path / "base", tmp_path / "base/run"):
        mode = above.stat().st_mode
        assert not mode & stat.S_IWOTH or mode & stat.S_ISVTX, (
            "others could exchange the agent's folder"
        )
    folders.close()


def test_files_of_collectors_survive_a_reboot(tmp_path: Path) -> None:
    disk = str(tmp_path / "disk")
    before = Folders(AgentSection(run_dir=str(tmp_path / "boot1"), state_dir=disk), "n1")
    (before.collectors / "gpus.json").write_text("[]")
    before.close()
    after = Folders(AgentSection(run_dir=str(tmp_path / "boot2"), state_dir=disk), "n1")
    assert (after.collectors / "gpus.json").read_text() == "[]"
    after.close()


@as_root
def test_roots_socket_is_where_no_user_can_write() -> None:
    folders = AgentSection().folders("n1")
    assert folders["run"][0] == Path("/run/outrider/n1")
    assert folders["slots"][:2] == (Path("/dev/shm/outrider/n1/slots"), 0o700)
    with as_other():
        assert AgentSection().folders("n1")["run"][0] == Path("/dev/shm/outrider/n1")


def test_accepts_links_of_root_and_several_agents(tmp_path: Path) -> None:
    (tmp_path / "real/there").mkdir(parents=True)
    (tmp_path / "link").symlink_to("real/../real")
    (tmp_path / "whole").symlink_to(tmp_path / "link/there")
    section = AgentSection(run_dir=str(tmp_path / "whole"))
    both = [Folders(section, name) for name in ("n1", "n2")]
    assert (
        both[1].slots == tmp_path / "whole/n2/slots" and (tmp_path / "real/there/n2/slots").is_dir()
    )
    with pytest.raises(InputError, match="another agent of node 'n1'"):
        Folders(section, "n1")
    for end in both:
        end.close()


@as_root
def test_unprivileged_agent_uses_its_own_folders(shared: Path) -> None:
    (shared / "run").mkdir()
    with as_other():
        folders = Folders(AgentSection(run_dir=str(shared / "mine")), "n1")
        assert next_start(folders.state) > 0 and NodeSlots(folders.slots, "b").adopt() == []
        folders.close()
        with pytest.raises(InputError, match="cannot be made"):
            Folders(AgentSection(run_dir=str(shared / "run")), "n1")


@as_root
@pytest.mark.real
def test_rank_of_a_listed_user_can_connect(make_site: Callable[..., Site], shared: Path) -> None:
    site = make_site(1, f"users = [{OTHER}]")
    site.config.write_text(
        site.config.read_text().replace(
            f'run_dir = "{site.folder}/run"', f'run_dir = "{shared}/run"'
        )
    )
    site.start()
    site.witnesses[0].wait(lambda w: w.heartbeats)
    with as_other():
        rank = AgentClient(shared / "run/n1/agent.sock")
        answer = rank.request(
            {
                "hello": "rank",
                "job": "j1",
                "slot": 0,
                "rank": 0,
                "world": 1,
                "pid": 1,
                "copy_bytes": 100,
            }
        )
        assert answer["ok"], answer
        now = time.monotonic_ns()
        progress_page.ProgressWriter(progress_page.open_progress_page(rank.files[0])).end(
            7, now - 1, now, (1.0, *[float("nan")] * 6)
        )
    assert site.witnesses[0].first("step").value == 7
    rank.close()


def flight(folder: Path, *ranks: LocalRank) -> Flight:
    section = CollectorsSection(flight_dir=str(folder), flight_pipe=str(folder / "pipe_"))
    collector = Flight(
        CollectorContext(node="n1", boot="b", state_dir=str(folder), section=section), CallTracker()
    )
    collector.on_update(RankUpdate(ranks=list(ranks), suspected_job="j"))
    return collector


@as_root
def test_writes_only_to_pipes_of_the_ranks_user(shared: Path) -> None:
    (shared / "precious").write_text("precious")
    pipes = {
        name: shared / f"pipe_{rank}.pipe"
        for rank, name in enumerate(("own", "root's", "stranger's", "link", "file", "to a pipe"))
    }
    for name, owner in (("own", OTHER), ("root's", 0), ("stranger's", OTHER - 1)):
        os.mkfifo(pipes[name])
        os.chown(pipes[name], owner, owner)
    plant(pipes["link"], shared / "precious")
    pipes["file"].write_text("precious")
    plant(pipes["to a pipe"], pipes["root's"])
    readers = {
        name: os.open(pipes[name], os.O_RDONLY | os.O_NONBLOCK)
        for name in ("own", "root's", "stranger's")
    }
    ranks = [
        LocalRank(job="j", rank=rank, slot=rank, attempt=1, pid=1, uid=OTHER)
        for rank in range(len(pipes))
    ]
    collector = flight(shared, *ranks)
    collector.read(1.0)
    received = {}
    for name, reader in readers.items():
        with contextlib.suppress(BlockingIOError):
            received[name] = os.read(reader, 10)
        os.close(reader)
    assert received == {"own": b"1", "root's": b"1", "stranger's": b""} or received == {
        "own": b"1",
        "root's": b"1",
    }
    assert collector.requests == 2
    assert (shared / "precious").read_text() == pipes["file"].read_text() == "precious"


DUMP = {"version": "2.10", "pg_status": {"0": {"last_enqueued_collective": 7}}, "entries": []}


def logs_read(folder: Path, name: str) -> bool:
    follower = FileFollower([f"{folder}/{name}"], folder / "memory")
    follower._first = False
    return bool(list(follower.blocks()))


def dumps_read(folder: Path, name: str) -> bool:
    collector = flight(folder, LocalRank(job="j", rank=1, slot=1, attempt=1, pid=os.getpid()))
    # Only a dump that appears while its rank runs is read.
    (folder / name).rename(folder / "aside")
    collector.read(0.0)
    (folder / "aside").rename(folder / name)
    outcomes = [collector.read(now) for now in (1.0, 2.0, 3.0)]
    return any(outcome.signals for outcome in outcomes if isinstance(outcome, Readings))


def events_read(folder: Path, _: str) -> bool:
    events = EventFolder(folder)
    events._first = False
    try:
        events.scalars()
    except PermissionError:
        return False
    return events._offset > 0


@as_root
@pytest.mark.parametrize(
    ("read", "name"), [(logs_read, "log_1"), (dumps_read, "dump_1"), (events_read, "tfevents")]
)
@pytest.mark.parametrize(
    ("link", "owner", "wanted"),
    [
        (None, 0, True),
        (None, OTHER, True),
        (OTHER, OTHER, True),
        (0, 0, True),
        (OTHER, 0, False),
        (OTHER, OTHER - 1, False),
    ],
)
def test_follows_a_users_link_only_to_that_users_files(
    shared: Path,
    read: Callable[[Path, str], bool],
    name: str,
    link: int | None,
    owner: int,
    wanted: bool,
) -> None:
    """Root can read any file, and its reports reach users who cannot."""
    content = (
        pickle.dumps(DUMP)
        if read is dumps_read
        else b"\0" * 16
        if read is events_read
        else b"a secret\n"
    )
    (shared / "logs").mkdir()
    file = shared / "logs" / name if link is None else shared / "secret"
    file.write_bytes(content)
    file.chmod(0o600)
    os.chown(file, owner, owner)
    if link is not None:
        plant(shared / "logs" / name, file)
        os.chown(shared / "logs" / name, link, link, follow_symlinks=False)
    assert read(shared / "logs", name) is wanted


@as_root
def test_rejects_links_into_a_users_mount_namespace(shared: Path) -> None:
    """In a mount namespace of their own, users can place any file at any path."""
    for name in ("logs", "mine"):
        (shared / name).mkdir()
        os.chown(shared / name, OTHER, OTHER)
    (shared / "secret").write_text("a secret")
    os.mkfifo(shared / "pipe")
    reader = os.open(shared / "pipe", os.O_RDONLY | os.O_NONBLOCK)
    script = (
        f"mount -t tmpfs none {shared}/mine && cd {shared}/mine && touch log pipe && "
        f"mount --bind {shared}/secret log && mount --bind {shared}/pipe pipe && "
        f"mount --rbind {shared}/mine {shared}/logs && echo ready && read end"
    )
    with subprocess.Popen(
        ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", script],
        user=OTHER,
        group=OTHER,
        extra_groups=[],
        cwd="/",
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        if process.stdout.readline() != b"ready\n":
            pytest.skip("users may not make namespaces here")
        for name in ("log", "pipe"):
            plant(shared / "logs" / name, Path(f"/proc/{process.pid}/root{shared}/logs/{name}"))
            assert (shared / "logs" / name).stat().st_uid == 0, "the link works"
        with pytest.raises(OSError, match=r"links|behind a link"):
            open_users_file(shared / "logs/log")
        with pytest.raises(OSError, match=r"links|behind a link"):
            open_users_pipe(shared / "logs/pipe", OTHER)
        process.communicate(b"\n")
    os.close(reader)


def test_lease_on_a_log_does_not_block(tmp_path: Path) -> None:
    """The kernel delays a process that opens a leased file by up to 45 s."""
    (tmp_path / "log").touch()
    before = signal.signal(signal.SIGIO, signal.SIG_IGN)  # sent to the holder of the lease
    try:
        with open(tmp_path / "log", "r+b") as file:
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            with pytest.raises(BlockingIOError):
                open_users_file(tmp_path / "log")
    finally:
        signal.signal(signal.SIGIO, before)
