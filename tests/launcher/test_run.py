"""`outrider run` as users start it: real processes, small scripts."""

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import pytest
from support.launchers import (
    SECONDS,
    Start,
    end,
    is_open,
    plain_environment,
    read_until,
    until,
)
from support.time_limits import NEVER_SECONDS, patient

from drills.harness.ports import free_port
from outrider.cli.shell import main

pytestmark = pytest.mark.real


def test_sets_what_torchrun_sets(start: Start) -> None:
    script = """
        import os, sys
        names = "RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK TORCHELASTIC_RESTART_COUNT"
        values = [os.environ[name] for name in names.split()]
        print(*values, os.environ["MASTER_ADDR"], sys.argv[1:])
        assert __name__ == "__main__" and os.path.samefile(sys.argv[0], __file__)
    """
    status, output, _ = end(start(script, "--nproc_per_node=2", arguments=("--nnodes", "x")))
    assert status == 0
    assert sorted(output.splitlines()) == [
        "[rank0] 0 0 2 2 0 0 127.0.0.1 ['--nnodes', 'x']",
        "[rank1] 1 1 2 2 0 0 127.0.0.1 ['--nnodes', 'x']",
    ]


def test_one_rank_looks_like_the_script_alone(start: Start) -> None:
    script = """
        import sys
        print("result")
        print("note", file=sys.stderr)
        sys.exit(5)
    """
    status, output, errors = end(start(script, "--max-restarts", "0"))
    assert (status, output) == (5, "result\n")
    assert "note\n" in errors


def test_restarts_all_ranks_after_one_was_killed(start: Start, tmp_path: Path) -> None:
    script = """
        import os, signal, time
        first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
        if first and os.environ["RANK"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(3600 if first else 0)  # rank 0 waits for rank 1, as in a collective
        print("done")
    """
    status, output, errors = end(start(script, "--nproc-per-node=2"))
    assert status == 0, errors
    assert sorted(output.split()) == ["[rank0]", "[rank1]", "done", "done"]
    assert "ended with signal 9; restarting all ranks (1 of 3)" in errors


def test_failure_at_import_ends_the_job_and_shows_the_error(start: Start) -> None:
    status, _, errors = end(start("import no_such_module", "--max-restarts", "50"))
    assert status == 1
    assert "ModuleNotFoundError: No module named 'no_such_module'" in errors
    assert "launcher/" not in errors and "importlib" not in errors, "only the script's frames"


def test_error_that_no_restart_cures_gets_one_restart(start: Start) -> None:
    script = """
        raise OSError(28, "No space left on device")
    """
    status, _, errors = end(start(script, "--max-restarts", "50"))
    assert status == 1
    assert "(1 of 50)" in errors and "no restart cures (outrider explain storage_full)" in errors


def test_children_of_a_killed_launcher_end(start: Start, tmp_path: Path) -> None:
    script = """
        import os, subprocess, time
        open("pid", "w").write(str(subprocess.Popen(["sleep", "600"]).pid))
        os.rename("pid", "ready")
        time.sleep(600)
    """
    process = start(script)
    ready = tmp_path / "ready"
    until(ready.exists)
    process.kill()
    until(lambda: not Path(f"/proc/{ready.read_text()}").exists())


def test_sigterm_lets_the_ranks_save_their_state(start: Start) -> None:
    script = """
        import signal, sys, time
        def save(*_):
            print("saved", flush=True)
            sys.exit(0)
        signal.signal(signal.SIGTERM, save)
        print("ready", flush=True)
        while True:
            time.sleep(0.1)
    """
    process = start(script)
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGTERM)
    status, output, _ = end(process)
    assert (status, output) == (143, "saved\n")


def test_spare_replaces_a_lost_launcher(start: Start, tmp_path: Path) -> None:
    """Three launchers on one host, of which the first coordinates and is killed."""
    script = """
        import os, time
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            open("started-" + os.environ["RANK"], "w").close()
            time.sleep(600)
        print("rank", os.environ["RANK"], "of", os.environ["WORLD_SIZE"])
    """
    port = free_port()
    common = ("--nnodes=3", "--spares=1", f"--rdzv-endpoint=127.0.0.1:{port}")
    quick = ("--shutdown-timeout", "0.1", "--max-restarts=3")
    launchers = []
    for number in range(3):
        launchers.append(
            start(script, *common, *quick, f"--node=n{number}", f"--node-rank={number}")
        )
        until(lambda: is_open(port))
        if number == 1:  # before the spare, which could overtake it
            until(lambda: len(list(tmp_path.glob("started-*"))) == 2)
    read_until(launchers[2], "waits as a spare")  # with the layout that allows a takeover
    launchers[0].kill()
    results = [end(launcher) for launcher in launchers[1:]]
    assert [status for status, _, _ in results] == [0, 0], results
    assert {output for _, output, _ in results} == {
        "[rank0] rank 0 of 2\n",
        "[rank1] rank 1 of 2\n",
    }


def test_ranks_can_save_when_every_process_gets_sigterm(start: Start) -> None:
    script = """
        import os, signal, time
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        parent = os.getppid()
        launcher = int(open(f"/proc/{parent}/stat").read().rpartition(") ")[2].split()[1])
        for pid in (parent, launcher):  # as Slurm does
            os.kill(pid, signal.SIGTERM)
        while signal.SIGTERM not in signal.sigpending():  # no other thread may take it
            time.sleep(0.01)
        time.sleep(0.5)
        print("saved")
    """
    keeps_its_thread = (  # as with an agent
        "import time; from outrider.sdk.watch.stack_reporter import StackReporter\n"
        "StackReporter.run = lambda _: time.sleep(3600)"
    )
    status, output, errors = end(start(script, startup=keeps_its_thread))
    assert (status, output) == (143, "saved\n"), errors


@pytest.mark.slow
@pytest.mark.parametrize("can_announce", [True, False], ids=["shared folder", "full disk"])
def test_a_repaired_first_node_joins_again_as_a_spare(
    start: Start, tmp_path: Path, can_announce: bool
) -> None:
    variables = {} if can_announce else {"OUTRIDER_LAUNCH": "uid"}
    script = """
        import os, pathlib, time
        pathlib.Path("started-{OUTRIDER_ATTEMPT}-{RANK}".format(**os.environ)).touch()
        time.sleep(0 if os.environ["OUTRIDER_ATTEMPT"] == "3" else 600)
    """
    port = free_port()
    common = ("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}", "--shutdown-timeout=0.1")

    def node(number: int) -> subprocess.Popen[str]:
        own = (f"--node=n{number}", f"--node-rank={number}")
        return start(
            script,
            *common,
            *own,
            "--max-restarts=3",
            snapshots=tmp_path / "snapshots",
            variables=variables,
        )

    first = node(0)
    until(lambda: is_open(port))
    second = node(1)
    until(lambda: len(list(tmp_path.glob("started-1-*"))) == 2)
    if not can_announce:
        (fence,) = tmp_path.glob("snapshots/*/FENCE")
        (fence.parent / "COORDINATOR/unwritable").mkdir(parents=True)
    first.kill()
    first.wait()
    replacement = node(2)  # it finds the endpoint free, as a new first pod does
    until(lambda: len(list(tmp_path.glob("started-2-*"))) == 2)
    repaired = node(0)
    replacement.kill()
    assert [end(launcher)[0] for launcher in (second, repaired)] == [0, 0]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--nnodes", "two"), "--nnodes: 'two' is neither a number nor MIN:MAX"),
        (("--nnodes", "2", "--spares", "2"), "--spares: 2 of 2 nodes leave none that trains"),
        (("--nnodes", "2"), "--rdzv-endpoint: is needed for several nodes"),
        (("--nproc-per-node", "gpus"), "--nproc-per-node: 'gpus' is not a number"),
        (("--watch", "--nnodes=2", "--rdzv-endpoint=127.0.0.1"), "--watch: is for one machine"),
        (("--log-dir", "script.py/x"), "script.py/x: Not a directory"),
        (("--no-such-option",), "No such option '--no-such-option'"),
    ],
)
def test_wrong_options_are_named_in_one_line(tmp_path, monkeypatch, capsys, options, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "script.py").touch()
    variables = plain_environment() | {"HOME": str(tmp_path), "OUTRIDER_AGENT": "none"}
    with mock.patch.dict(os.environ, variables, clear=True), pytest.raises(SystemExit, match="2"):
        main(["run", *options, "script.py"])
    errors = capsys.readouterr().err
    assert message in errors
    assert len(errors.splitlines()) == 1


def test_named_modules_are_imported_by_each_rank_before_its_script(start: Start, tmp_path: Path):
    (tmp_path / "plain.py").write_text("import os; PID = os.getpid()")
    (tmp_path / "eager.py").write_text("import os; RANK = os.getenv('RANK')")
    script = """
        import os, sys
        print(sys.modules["plain"].PID == os.getpid(), sys.modules["eager"].RANK)
    """
    _, output, errors = end(start(script, "--preload=plain,eager,typo", "--nproc-per-node=2"))
    assert sorted(output.splitlines()) == ["[rank0] True 0", "[rank1] True 1"], errors
    assert errors.count("--preload typo raises ModuleNotFoundError") == 1


@pytest.mark.slow
def test_spare_that_comes_after_the_end_of_its_job_ends_well(start: Start) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{closed.getsockname()[1]}"
        limits = {"outrider.launcher.election:TAKEOVER_SECONDS": 0.2}
        status, output, errors = end(start("print('trains')", "--join", endpoint, limits=limits))
    assert (status, output) == (0, "")
    assert "has ended" in errors


#: The limit on silence applies to the first coordinator alone, from when the test has stopped it.
SILENT_ONLY_IF_STOPPED = """
import asyncio, contextlib, os
from outrider.launcher.transport import Upstream
async def next_line(link, channel, plain=Upstream._next_line):
    while not (os.path.exists("stopped") and link._state.layout.coordinator == "n0"):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                return await channel.receive()
    return await plain(link, channel)
Upstream._next_line = next_line
"""


@pytest.mark.slow
@pytest.mark.parametrize("spares", [0, 1])
def test_stalled_coordinator_costs_no_restart(start: Start, tmp_path: Path, spares: int) -> None:
    script = """
        import os, pathlib, time
        pathlib.Path("started-{OUTRIDER_ATTEMPT}-{RANK}".format(**os.environ)).touch()
        while not os.path.exists("end"):
            time.sleep(0.1)
    """
    port = free_port()
    common = (f"--nnodes={2 + spares}", f"--spares={spares}", "--master-addr=127.0.0.1")
    stalled = {"outrider.launcher.membership:RECONNECT_SECONDS": NEVER_SECONDS}
    followers = {"outrider.launcher.transport:SILENT_SECONDS": 2.0}
    launchers = []
    for number in range(2 + spares):
        own = (f"--master-port={port}", f"--node=n{number}", f"--node-rank={number}")
        limits = followers if number else stalled
        launchers.append(
            start(script, *common, *own, limits=limits, startup=SILENT_ONLY_IF_STOPPED)
        )
        until(lambda: is_open(port))
        if number == 1:  # before the spare, which could overtake it
            until(lambda: len(list(tmp_path.glob("started-*"))) == 2)
    if spares:
        assert any("waits as a spare" in line for line in launchers[2].stderr)
    launchers[0].send_signal(signal.SIGSTOP)
    (tmp_path / "stopped").touch()
    assert any("coordinates the job now" in line for line in launchers[1].stderr)
    time.sleep(2.0)  # longer than a launcher with a closed connection is waited for
    launchers[0].send_signal(signal.SIGCONT)
    until(lambda: not is_open(port))
    (tmp_path / "end").touch()
    assert {end(launcher)[0] for launcher in launchers} == {0}
    assert sorted(path.name for path in tmp_path.glob("started-*")) == [
        "started-1-0",
        "started-1-1",
    ]


@pytest.mark.slow
def test_script_imports_as_under_python(start: Start, tmp_path: Path) -> None:
    (tmp_path / "code").mkdir()
    (tmp_path / "script.py").symlink_to("code/train.py")
    (tmp_path / "code/yaml.py").write_text("import os; PID = os.getpid()")
    script = "import os, sys, yaml; print(yaml.PID == os.getpid(), __file__, sys.path)"
    _, output, errors = end(start(script))
    plain = subprocess.check_output(
        [sys.executable, "script.py"], cwd=tmp_path, env=os.environ | patient(), text=True
    )
    assert output == plain, errors


def test_signals_to_the_supervisor_end_no_rank(start: Start) -> None:
    script = """
        import os, signal
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGINT):
            os.kill(os.getppid(), number)
    """
    assert end(start(script, "--max-restarts=0"))[0] == 0


def test_trainer_below_a_shell_saves_on_sigterm(start: Start) -> None:
    script = """
        import os, signal, time
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        shell = os.getppid()
        print("ready", flush=True)
        signal.sigwait({signal.SIGTERM})
        time.sleep(0.5)
        while os.getppid() == shell:
            time.sleep(0.01)
        # A container's first process may never reap it.
        if "launcher.supervisor" in open(f"/proc/{os.getppid()}/cmdline").read():
            print("saved")
    """
    shell = ("sh", "-c", f'{sys.executable} "$0"; echo end')
    process = start(script, "--no-python", *shell)
    assert process.stdout.readline() == "ready\n"
    process.terminate()
    assert end(process)[:2] == (143, "saved\n")


@pytest.mark.slow
def test_a_connection_that_is_open_at_the_end_leaves_no_traceback(start: Start) -> None:
    port = free_port()
    process = start("print('ready', flush=True); input()", f"--rdzv-endpoint=127.0.0.1:{port}")
    assert "ready" in process.stdout.readline()
    with socket.create_connection(("127.0.0.1", port)):
        process.stdin.write("\n")
        status, _, errors = end(process)
    assert status == 0
    assert "Traceback" not in errors


@pytest.mark.slow
def test_job_is_restarted_although_the_console_is_closed(start: Start) -> None:
    process = start("import os; print('text'); exit(os.environ['OUTRIDER_ATTEMPT'] == '1')")
    process.stdout.close()
    process.stderr.close()
    process.stdout = process.stderr = None
    assert process.wait(SECONDS) == 0


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["sys.exit(3)", "os._exit(3)"])
def test_module_that_exits_at_import_gives_its_status(
    start: Start, tmp_path: Path, ending: str
) -> None:
    (tmp_path / "bad.py").write_text(f"import os, sys; {ending}")
    assert end(start("import bad", "--preload=bad"))[0] == 3
