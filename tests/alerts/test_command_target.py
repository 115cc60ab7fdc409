"""Commands of the site as targets: the exit status decides about the row."""

import asyncio
import sys
from pathlib import Path

import pytest

from alerts.targets.command import CommandSender
from outrider.base.system.site_commands import run_command
from outrider.config.targets import CommandTarget
from testbed.deliveries import row

#: Starts a process that outlives it and keeps its output open, like ssh's shared connection.
CHILD = (
    "import os, subprocess; subprocess.Popen(['tail', '-f', '/dev/null', f'--pid={os.getppid()}'])"
)


@pytest.mark.parametrize(
    ("script", "outcome", "reason"),
    [
        (
            "import json; print('restarted', json.load(sys.stdin)['data']['node'], sys.argv[1])",
            "accepted",
            "restarted n2 n2",
        ),
        ("print('busy'); sys.exit(75)", "retry", "exit status 75: busy"),
        ("print('no such unit'); sys.exit(5)", "refused", "exit status 5: no such unit"),
        ("import time; time.sleep(99)", "retry", "did not end within 0.5 s"),
        (f"import time; {CHILD}; time.sleep(99)", "retry", "did not end within 0.5 s"),
        (f"{CHILD}; print('started')", "accepted", "started"),
        ("print('x' * 9_000_000); print('the last')", "accepted", "the last"),
    ],
    ids=[
        "done",
        "later",
        "never",
        "hangs",
        "hangs with a child",
        "leaves a child behind",
        "says too much",
    ],
)
async def test_exit_status_decides_between_done_retry_and_refused(
    script: str, outcome: str, reason: str
) -> None:
    command = (sys.executable, "-c", f"import sys; {script}", "{node}")
    seconds = 0.5 if reason.startswith("did not") else 120.0
    sender = CommandSender(
        CommandTarget(
            name="c", command=command, types=("agent.restart.requested",), timeout_seconds=seconds
        )
    )
    attempt = await sender.send(row("r", "agent.restart.requested", node="n2"), 0.0)
    assert (attempt.outcome, attempt.reason) == (outcome, reason)


async def test_timed_out_command_leaves_no_process(tmp_path: Path) -> None:
    pid_file = tmp_path / "child"
    child = (
        f"import pathlib, os, time; pathlib.Path({str(pid_file)!r}).write_text(str(os.getpid())); "
        "time.sleep(99)"
    )
    script = (
        f"import subprocess, sys, time; subprocess.Popen([sys.executable, '-c', {child!r}]); "
        "time.sleep(99)"
    )
    task = asyncio.create_task(run_command((sys.executable, "-c", script), 60.0))
    while not (pid_file.exists() and pid_file.read_text()):
        await asyncio.sleep(0.02)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    state = Path(f"/proc/{pid_file.read_text()}/stat")
    async with asyncio.timeout(60.0):
        while state.exists() and state.read_text().split()[2] != "Z":
            await asyncio.sleep(0.02)


HOSTILE = (
    "-oProxyCommand=x",
    "--all",
    "a;reboot",
    "a b",
    "$(x)",
    "`x`",
    "a|b",
    "a\nb",
    "a\0b",
    "a&",
    "'a'",
    "~x",
)


@pytest.mark.parametrize("job", HOSTILE)
async def test_job_name_cannot_inject_option_or_shell_command(job: str, tmp_path: Path) -> None:
    ran = tmp_path / "ran"
    sender = CommandSender(
        CommandTarget(name="c", command=("touch", str(ran), "{job}"), types=("test",))
    )
    attempt = await sender.send(row("r", "job.restart.requested", job=job), 0.0)
    assert (attempt.outcome, attempt.reason_code) == ("refused", "unsafe_name")
    assert "\n" not in attempt.reason
    assert not ran.exists()
    heedless = CommandSender(
        CommandTarget(name="c", command=("touch", str(ran)), types=("test",), timeout_seconds=120.0)
    )
    assert (
        await heedless.send(row("r", "job.restart.requested", job=job), 0.0)
    ).outcome == "accepted"


@pytest.mark.parametrize("job", ["llm-7b", "team/llm_7:v2", "llm[3]", "模型", "a@b+c=d,e%"])
async def test_ordinary_job_names_are_passed_unchanged(job: str) -> None:
    sender = CommandSender(
        CommandTarget(name="c", command=("echo", "{job}"), types=("test",), timeout_seconds=120.0)
    )
    assert (await sender.send(row("r", "job.restart.requested", job=job), 0.0)).reason == job


async def test_missing_program_is_retried_and_other_braces_are_kept() -> None:
    sender = CommandSender(
        CommandTarget(name="c", command=("/no/such/program", "{other}"), types=("test",))
    )
    attempt = await sender.send(row("r", "test", node="n2"), 0.0)
    assert (attempt.outcome, attempt.reason) == (
        "retry",
        "cannot be run: No such file or directory",
    )
