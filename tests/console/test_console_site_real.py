"""The console of a real site (`outrider up`): an approval takes effect, also after a failure."""

import json
import os
import signal
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support import in_process

from drills.harness.settings import free_members, watch_settings
from drills.harness.site_processes import SiteProcesses
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection
from outrider.protocol.wire import SENT_HEADER, signal_id
from outrider.signals import Signal, encode_batch

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]
pytest.importorskip("selenium", reason="selenium is not installed")
from console_browser import User  # noqa: E402  # it imports selenium


def write_site(folder: Path) -> Path:
    nodes = "".join(
        f'[[fleet.nodes]]\nnode = "n{number}"\ngpus = 8\nrack = "r1"\n' for number in range(1, 6)
    )
    path = folder / "site.toml"
    path.write_text(f"""
[site]
name = "site-b"
mode = "advise"
[fleet]
spares = ["n5"]
{nodes}
{watch_settings(folder, free_members(3))}""")
    return path


@pytest.fixture
def site(tmp_path: Path) -> Iterator[SiteProcesses]:
    with SiteProcesses(write_site(tmp_path), tmp_path, cwd=tmp_path) as made:
        made.start_up()
        made.wait_for_leader()
        yield made


def send(path: Path, *signals: Signal) -> None:
    config = read_config(path)
    (token, *_) = config.get(SecuritySection).agent_tokens()
    for member in config.get(WitnessSection).members:
        headers = {"Authorization": f"Bearer {token}", SENT_HEADER: str(time.monotonic())}
        request = urllib.request.Request(
            f"{member.url}/v1/signals", data=encode_batch(list(signals)), headers=headers
        )
        urllib.request.urlopen(request, timeout=60).close()


def leader_index(path: Path) -> int:
    """Return the index of the leading witness among the members."""
    config = read_config(path)
    (token, *_) = config.get(SecuritySection).viewer_tokens()
    urls, end = [member.url for member in config.get(WitnessSection).members], time.monotonic() + 60
    while time.monotonic() < end:
        for place, url in enumerate(urls):
            request = urllib.request.Request(
                f"{url}/metrics", headers={"Authorization": f"Bearer {token}"}
            )
            with urllib.request.urlopen(request, timeout=60) as answer:
                if b"\noutrider_witness_leader 1.0" in answer.read():
                    return place
        time.sleep(0.1)
    raise AssertionError("no witness leads")


@pytest.mark.sampled(count=1)
@pytest.mark.parametrize("of_the_leader", [True, False], ids=["leader", "another"])
def test_leader_acts_on_approval_after_witness_is_killed(
    chromium: Any, site: SiteProcesses, of_the_leader: bool
) -> None:
    path = site.config_path
    members = read_config(path).get(WitnessSection).members
    (operator, *_) = read_config(path).get(SecuritySection).operator_tokens()
    killed = members[leader_index(path) - (0 if of_the_leader else 1)]
    person = User(chromium, killed.url).log_in(operator)
    person.sees("site-b")
    person.sees("unknown 5")  # no heartbeats yet
    now, slots = time.monotonic(), [["n1", 0], ["n2", 0]]
    job = Signal(
        t=now,
        kind="job",
        job="llama",
        node="n1",
        value=1,
        data={"slots": slots},
        id=signal_id("n1", "b", 1, 1),
    )
    steps = [
        Signal(
            t=now,
            kind="step",
            job="llama",
            node="n1",
            value=step,
            data={"attempt": 1, "loss": 2.0, "step_s": 1.0},
            id=signal_id("n1", "b", 1, 2 + step),
        )
        for step in range(3)
    ]
    end = Signal(
        t=now,
        kind="process_exit",
        job="llama",
        node="n1",
        rank=1,
        value=-9,
        data={"attempt": 1},
        id=signal_id("n1", "b", 1, 9),
    )
    send(path, job, *steps, end)
    person.go("#/incidents").sees("A rank of a job exited unexpectedly.")
    person.find(".line .lead").click()
    person.sees("Waiting for an operator's approval")
    person.sees("Without an answer by")
    person.screenshot("real-advise")
    os.kill(site.service_pid(f"witness:{killed.name}"), signal.SIGKILL)
    person.sees("connected to")
    person.press("approve", "go on", by_key=True)
    person.sees("by ada")  # written by the leader
    person.find(".timeline [data-ordered=restart]")
    person.screenshot("real-approved")
    person.go("#/audit").sees("go on")
    person.screenshot("real-audit")
    person.go("#/job/llama").sees("Job llama")
    assert person.console_errors() == []


def outrider(path, *words):
    return in_process.outrider(*words, "--config", path)


def test_a_job_that_stands_is_shown_as_such_and_a_failed_restart_says_so(
    chromium: Any, site: SiteProcesses
) -> None:
    path = site.config_path
    outrider(path, "status", "--wait", "60")
    reports = [
        ("job", None, 1, {"slots": [["n1", 0], ["n2", 0]]}),
        *(("step", None, step, {"attempt": 1, "step_s": 1.0}) for step in range(3)),
        ("process_exit", 0, -9, {"attempt": 1}),
    ]
    for number, (kind, rank, value, data) in enumerate(reports, 1):
        report = Signal(
            t=time.monotonic(),
            kind=kind,
            job="llama",
            node="n1",
            rank=rank,
            value=value,
            data=data,
            id=signal_id("n1", "b", 1, number),
        )
        send(path, report)
    config = read_config(path)
    (operator, *_) = config.get(SecuritySection).operator_tokens()
    person = User(chromium, config.get(WitnessSection).members[0].url).log_in(operator)
    person.sees("site-b")
    for page in ("jobs", "job/llama"):
        person.go(f"#/{page}").sees("Job llama is down: 2 GPUs are idle since")
        person.sees("no steps")
        person.screenshot(f"real-standing-{page.partition('/')[0]}")
        assert "outrider approve" in person.text() and "down" in person.text()
    status = outrider(path, "status")
    assert status.returncode == 1 and "2 ranks, waiting" in status.stdout
    assert "Job llama is down" in outrider(path, "top", "--once").stdout
    (line,) = json.loads(outrider(path, "top", "--json").stdout)["jobs"]
    assert (line["phase"], line["step_s"]) == ("standing", None)

    restart = outrider(path, "restart", "llama")  # the site has no scheduler
    assert restart.returncode != 0 and restart.stdout == ""
    assert restart.stderr == (
        "outrider: job llama is not restarted: its launchers cannot carry out the order, "
        "and the site has no scheduler\n"
    )
    person.sees("Its restart was ordered and failed")
    assert person.console_errors() == []
