"""A loss that becomes NaN: real ranks with PyTorch, a real agent and three real witnesses."""

import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.in_process import outrider
from support.time_limits import PATIENT_DETECTION, patient

from drills.harness.ports import free_port
from drills.harness.settings import free_members, watch_settings
from drills.harness.site_processes import SiteProcesses

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]
#: The loss is finite until the file BAD exists. Then a batch is NaN, and from that step on the
#: weights.
SCRIPT = """
import math, os, pathlib, time, torch, outrider
bad = pathlib.Path(os.environ["BAD"])
torch.manual_seed(1)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
os.environ["RANK"] = os.environ["LOCAL_RANK"] = "0" if os.fork() else "1"
run = outrider.attach(model=model, optimizer=optimizer)
while True:
    with run.step() as step:
        optimizer.zero_grad()
        batch = torch.full((4, 2), math.nan) if bad.exists() else torch.rand(4, 2)
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        step.report(loss=loss)
        time.sleep(0.1)
"""


class Site(SiteProcesses):
    """Witnesses, an agent and two ranks of the job j1 on this machine."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "site.toml", folder)
        self.folder, self.bad = folder, folder / "bad"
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
{watch_settings(folder, free_members(3), "lease_seconds = 60.0")}
{PATIENT_DETECTION}""")
        (folder / "train.py").write_text(SCRIPT)

    def begin(self) -> None:
        self.start_up()
        self.until(self._all_witnesses_are_seen)
        self.start_agent("n1")
        self.wait_for_agents("n1")
        job = {
            "OUTRIDER_JOB": "j1",
            "OUTRIDER_AGENT": str(self.agent_socket("n1")),
            "BAD": str(self.bad),
            "OMP_NUM_THREADS": "1",
            "WORLD_SIZE": "2",
        }
        self.start("ranks", sys.executable, str(self.folder / "train.py"), **job, **patient())

    def output(self, *words: str) -> str:
        return outrider(*words, "--config", self.config_path).stdout

    def _all_witnesses_are_seen(self) -> bool:
        status = self.ask("/v1/status")
        return bool(status) and all(seen["up"] for seen in status["witnesses"].values())

    def loss(self) -> Any:
        """Return the job's loss in `outrider top`."""
        return next(
            (
                job["loss"]
                for top in self.json_lines("top")
                for job in top["jobs"]
                if job["job"] == "j1"
            ),
            None,
        )

    def replayed(self) -> list[tuple[str, str]]:
        """Return what a replay of the witnesses' journals confirms."""
        self.output("journal", "--out", str(self.folder / "night.jsonl"))
        lines = self.json_lines("replay", str(self.folder / "night.jsonl"))
        return [(line["fault"], line["response"]) for line in lines if line["event"] == "confirmed"]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    pytest.importorskip("torch")
    made = Site(tmp_path)
    try:
        made.begin()
        yield made
    finally:
        made.close(signal.SIGKILL)


def test_reports_a_nan_loss_without_a_restart(site: Site) -> None:
    site.until(lambda: "j1" in (site.ask("/v1/status") or {}).get("jobs", ()), pause_seconds=0.2)
    site.until(lambda: isinstance(site.loss(), float), pause_seconds=1.0)
    assert site.json_lines("incidents") == []
    site.bad.touch()
    (incident,) = site.until(
        lambda: [
            incident
            for incident in site.json_lines("incidents")
            if "confirmed" in incident["times"]
        ],
        pause_seconds=1.0,
    )
    assert (incident["fault"], incident["response"], incident["subject"]["job"]) == (
        "job.loss_nan",
        "page",
        "j1",
    )
    site.until(lambda: site.loss() == "NaN", pause_seconds=1.0)
    (details,) = site.json_lines("incidents", incident["incident"])
    assert {row["type"] for row in details["actions"]} == {"incident.confirmed"}
    site.until(lambda: site.replayed() == [("job.loss_nan", "page")], pause_seconds=1.0)
