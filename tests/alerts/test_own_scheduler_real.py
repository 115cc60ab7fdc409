"""The example receiver is the scheduler of a real job, with a real agent, witness and deliverer."""

import asyncio
import base64
import os
import runpy
import signal
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest
from aiohttp.test_utils import TestServer
from support.time_limits import PATIENT_DETECTION, patient

from drills.harness.ports import free_port
from drills.harness.settings import free_members, make_secrets, node_settings, watch_settings
from drills.harness.site_processes import SiteProcesses
from outrider.config.witness import WitnessSection

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]

EXAMPLE = Path(__file__).parents[2] / "deploy" / "examples" / "webhook_receiver.py"
TRAIN = """
import time, torch, outrider
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = outrider.attach(model=model, optimizer=optimizer)
run.restore()
while True:
    with run.step():
        optimizer.zero_grad()
        model(torch.ones(2)).square().sum().backward()
        optimizer.step()
        time.sleep(0.2)
"""


@pytest.mark.parametrize("counts_attempts", [True, False])
async def test_the_example_receiver_brings_a_job_back_and_reports_its_end(
    tmp_path, secret_file, counts_attempts
):
    pytest.importorskip("torch")
    example = runpy.run_path(str(EXAMPLE))
    secret = Path(secret_file).read_text()
    variables = patient() | {
        "OUTRIDER_AGENT": tmp_path / "run" / "n1" / "agent.sock",
        "OUTRIDER_SNAPSHOTS": tmp_path / "snapshots",
        "OUTRIDER_JOB": "llm",
        "RANK": 0,
        "WORLD_SIZE": 1,
    }
    (tmp_path / "train.py").write_text(TRAIN)
    script = "" if counts_attempts else "unset OUTRIDER_ATTEMPT OUTRIDER_FENCE; "
    script += f"cd {tmp_path}; {sys.executable} train.py >> job.log 2>&1 & echo $! >> pids"
    start = ["env", *(f"{name}={value}" for name, value in variables.items()), "sh", "-c", script]
    application = example["make_receiver"](secret, example["restart_with"](start))

    def pids():
        return [int(pid) for pid in (tmp_path / "pids").read_text().split()]

    def job():
        return (site.ask("/v1/status") or {}).get("jobs", {}).get("llm", {})

    def states_of_exits():
        incidents = site.json_lines("incidents")
        return [found["state"] for found in incidents if found["fault"] == "job.rank_exit"]

    async def until(holds):
        await asyncio.to_thread(site.until, holds)

    async with TestServer(application) as receiver:
        write_site(tmp_path, receiver.make_url("/webhooks"), secret_file)
        with SiteProcesses(tmp_path / "site.toml", tmp_path) as site:
            site.start_witness("w1")
            site.start_deliverer()
            site.start_agent("n1")
            site.wait_for_agents("n1")
            await asyncio.to_thread(subprocess.run, start, check=True)
            try:
                await until(lambda: job().get("lifecycle") == "training")
                os.kill(pids()[0], signal.SIGKILL)
                await until(lambda: len(pids()) == 2)
                await until(lambda: job()["lifecycle"] == "training")
                await until(lambda: states_of_exits() == ["resolved"])
                assert job()["attempt"] == 1 + counts_attempts

                witness = site.config.get(WitnessSection).members[0].url
                other_secret = base64.b64encode(bytes(32)).decode()
                for key, name, state, status in (
                    (other_secret, "llm", "cancelled", 401),
                    (secret, "vit", "cancelled", 404),
                    (secret, "llm", "canceled", 400),
                ):
                    with pytest.raises(aiohttp.ClientResponseError) as refused:
                        await example["report_state"](witness, key, name, None, state)
                    assert refused.value.status == status
                for _ in range(2):
                    await example["report_state"](witness, secret, "llm", None, "pending")
                await until(lambda: job()["lifecycle"] == "queued")
                await example["report_state"](witness, secret, "llm", None, "running")
                await until(lambda: "it is starting" in job()["condition"]["why"])
                await example["report_state"](witness, secret, "llm", None, "cancelled")
                await until(lambda: job()["lifecycle"] == "finished")
                assert len(pids()) == 2
                audited = [entry["why"] for entry in site.ask("/v1/audit?what=job_state")]
                assert audited == [
                    f"llm@user-{os.getuid()} is {state}"
                    for state in ("cancelled", "running", "pending")
                ]
            finally:
                await receiver.close()
                os.kill(pids()[-1], signal.SIGKILL)


def write_site(folder, url, secret_file):
    make_secrets(folder, ["n1"])
    (folder / "site.toml").write_text(f"""
[site]
mode = "act"
{node_settings("n1", address="127.0.0.1")}
{watch_settings(folder, free_members(1), "lease_seconds = 60", own_credentials=True)}
{PATIENT_DETECTION}
[agent]
run_dir = "run"
udp_port = {free_port()}
closed_port = {free_port()}
copies_port = 0
metrics_port = 0
collect = false
[[alerts.targets]]
name = "scheduler"
url = "{url}"
secret_files = ["{secret_file}"]
timeout_seconds = 60
""")
