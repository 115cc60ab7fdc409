"""The fixture that starts `outrider run`."""

import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launchers import RUN, Start, end_with_tests, plain_environment
from support.time_limits import NO_AGENT, patient

#: Tests wait for standbys, also on a busy machine.
EAGER_STANDBYS = {"outrider.launcher.idle_time:PAUSE_FACTOR": 0}


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start `outrider run OPTIONS script.py` with a given script, and the limits of `patient`."""
    started = []

    def run(
        script: str,
        *options: str,
        arguments: tuple[str, ...] = (),
        agent: str | None = str(tmp_path / "none"),
        snapshots: Path | None = None,
        variables: dict[str, str] | None = None,
        limits: dict[str, float] | None = None,
        startup: str = "",
    ) -> subprocess.Popen[str]:
        path = tmp_path / "script.py"
        if not started or path.read_text() != textwrap.dedent(script):  # a rank may be reading it
            path.write_text(textwrap.dedent(script))
        command = [*RUN, *options, str(path)]
        environment = plain_environment() | {"HOME": str(tmp_path / "home")} | (variables or {})
        has_agent = "--watch" in options or (agent and Path(agent).exists())
        own = EAGER_STANDBYS | ({} if has_agent else NO_AGENT)
        environment |= patient(own | (limits or {}), startup)
        if snapshots is not None:
            environment["OUTRIDER_SNAPSHOTS"] = str(snapshots)
        process = subprocess.Popen(
            [*command, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment | ({"OUTRIDER_AGENT": agent} if agent else {}),
            cwd=tmp_path,
            preexec_fn=end_with_tests,
        )
        started.append(process)
        return process

    yield run
    for process in started:
        if process.poll() is None:
            process.kill()
        with process:  # closes its pipes
            process.wait()
