"""A loss that becomes NaN: real ranks with PyTorch, a real agent and three real witnesses."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from drills.cluster.ports import free_port
from drills.cluster.settings import free_members, watch_settings

pytestmark = pytest.mark.real
SHELL = [sys.executable, "-m", "outrider.cli.shell"]
#: The loss is finite until the file BAD exists. Then a batch is NaN, and from that step on the
#: weights.
SCRIPT = """
import math, os, pathlib, time, torch, outrider
bad = pathlib.Path(os.environ["BAD"])
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = outrider.attach(model=model, optimizer=optimizer)
while True:
    with run.step() as step:
        optimizer.zero_grad()
        batch = torch.full((4, 2), math.nan) if bad.exists() else torch.rand(4, 2)
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        step.report(loss=loss)
        time.sleep(0.02)
"""


class Site:
    """Witnesses, an agent and two ranks of the job j1 on this machine."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.bad = folder, folder / "bad"
        self._processes: list[subprocess.Popen[bytes]] = []
        port = free_port()
        (folder / "site.toml").write_text(f"""
[site]
mode = "act"
[fleet]
[[fleet.nodes]]
node = "n1"
address = "127.0.0.1"
gpus = 2
[agent]
run_dir = "{folder}/run"
udp_port = {port}
metrics_port = 0
collect = false
{watch_settings(folder, free_members(3), "lease_seconds = 1.0")}""")
        (folder / "train.py").write_text(SCRIPT)

    def begin(self) -> None:
        self._start("up", *SHELL, "up", "--config", str(self.folder / "site.toml"))
        self.until(
            lambda: [
                status
                for status in self.ask("status")
                if all(seen["up"] for seen in status["witnesses"].values())
            ]
        )
        self._start(
            "agent", *SHELL, "agent", "--config", str(self.folder / "site.toml"), "--node", "n1"
        )
        agent = self.folder / "run/n1/agent.sock"
        self.until(agent.exists)
        for rank in ("0", "1"):
            job = {
                "OUTRIDER_JOB": "j1",
                "OUTRIDER_AGENT": str(agent),
                "BAD": str(self.bad),
                "OMP_NUM_THREADS": "1",
            }
            self._start(
                f"rank{rank}",
                sys.executable,
                str(self.folder / "train.py"),
                RANK=rank,
                LOCAL_RANK=rank,
                WORLD_SIZE="2",
                **job,
            )

    def ask(self, *command: str) -> list[Any]:
        """Return the JSON lines that a command prints; none if it fails."""
        return [json.loads(line) for line in self._run(*command, "--json").splitlines()]

    def loss(self) -> Any:
        """Return the job's loss in `outrider top`."""
        return next(
            (job["loss"] for top in self.ask("top") for job in top["jobs"] if job["job"] == "j1"),
            None,
        )

    def replayed(self) -> list[tuple[str, str]]:
        """Return what a replay of the witnesses' journals confirms."""
        self._run("journal", "--out", str(self.folder / "night.jsonl"))
        lines = self.ask("replay", str(self.folder / "night.jsonl"))
        return [(line["fault"], line["response"]) for line in lines if line["event"] == "confirmed"]

    def until(self, condition: Callable[[], Any], seconds: float = 180.0) -> Any:
        end = time.monotonic() + seconds
        while not (found := condition()):
            logs = "".join(path.read_text()[-800:] for path in sorted(self.folder.glob("*.log")))
            assert time.monotonic() < end, f"the condition was not met in time\n{logs}"
            time.sleep(1.0)  # most conditions start a command
        return found

    def close(self) -> None:
        for process in reversed(self._processes):
            process.terminate()
        for process in reversed(self._processes):
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(20)

    def _run(self, *command: str) -> str:
        line = [*SHELL, *command, "--config", str(self.folder / "site.toml")]
        return subprocess.run(line, capture_output=True, text=True, timeout=60, check=False).stdout

    def _start(self, name: str, *command: str, **environment: str) -> None:
        with (self.folder / f"{name}.log").open("wb") as log:
            self._processes.append(
                subprocess.Popen(command, env=os.environ | environment, stdout=log, stderr=log)
            )


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    pytest.importorskip("torch")
    made = Site(tmp_path)
    try:
        made.begin()
        yield made
    finally:
        made.close()


def test_reports_a_nan_loss_within_seconds_without_a_restart(site: Site) -> None:
    site.until(lambda: isinstance(site.loss(), float))
    assert site.ask("incidents") == []
    site.bad.touch()
    began = time.monotonic()
    (incident,) = site.until(
        lambda: [one for one in site.ask("incidents") if "confirmed" in one["times"]], 30
    )
    assert (incident["fault"], incident["response"], incident["subject"]["job"]) == (
        "job.loss_nan",
        "page",
        "j1",
    )
    assert incident["times"]["confirmed"] - began < 10
    assert site.loss() == "NaN"
    (details,) = site.ask("incidents", incident["incident"])
    assert {row["type"] for row in details["actions"]} == {"incident.confirmed"}
    site.until(lambda: site.replayed() == [("job.loss_nan", "page")])
