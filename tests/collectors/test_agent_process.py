"""The agent as a real process, with fake witnesses and ranks."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from agent_site import Site
from support.launchers import RUN, SECONDS, until
from support.time_limits import NEVER_SECONDS, patient

from collectors.agent.uplink.spool import read_segment
from drills.harness.emulated_node import EmulatedNode
from outrider.config.security import write_secret
from outrider.launcher.agent_link import AgentLink, report_preflight
from outrider.model.restart_phases import RestartPhases
from outrider.protocol import area, progress_page
from testbed.fake_witness import AgentClient

pytestmark = pytest.mark.real

HELLO = {
    "hello": "rank",
    "job": "j1",
    "attempt": 1,
    "slot": 0,
    "rank": 0,
    "world": 2,
    "pid": 1,
    "copy_bytes": 10_000,
}
#: Without TLS and collectors of web pages. Each would take 0.3 to 5 MiB on every node.
NOT_NEEDED = {
    "asyncio",
    "click",
    "collectors.agent.copies.partner_copies",
    "importlib.metadata",
    "logging",
    "outrider.snapshots",
    "requests",
}
LIST_MODULES_AT_EXIT = """
import atexit, json, pathlib, sys

@atexit.register
def write():
    pathlib.Path(sys.argv[1]).with_name("loaded.json").write_text(json.dumps(list(sys.modules)))
"""


def test_sends_heartbeats_to_every_witness(make_site: Callable[..., Site]) -> None:
    site = make_site(3)
    site.start()
    for witness in site.witnesses:
        witness.wait(lambda w: len(w.heartbeats) >= 5)
        beats = witness.heartbeats[:5]
        assert [beat.seq for beat in beats] == [1, 2, 3, 4, 5]
        assert {beat.node for beat in beats} == {"n1"}
        assert len({(beat.boot, beat.start) for beat in beats}) == 1


def test_reports_steps_and_phases_from_a_ranks_page(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.start()
    rank = AgentClient(site.socket)
    answer = rank.request(HELLO)
    assert answer["ok"] and answer["node"] == "n1"
    assert area.CopyArea.open(answer["copy"]).room == 10_000
    writer = progress_page.ProgressWriter(progress_page.open_progress_page(answer["progress"]))
    now = time.monotonic_ns()
    writer.set_phase("train", now)
    writer.end(7, now - 2_000_000_000, now, (2.5, *[float("nan")] * 6))
    step = site.witnesses[0].first("step")
    assert (step.value, step.node, step.job, step.rank) == (7, "n1", "j1", 0)
    assert (
        step.data["step_s"] == pytest.approx(2.0)
        and step.data["loss"] == 2.5
        and step.data["attempt"] == 1
    )
    assert "grad_norm" not in step.data
    assert 0 <= step.data["age_s"] <= step.t - now / 1e9 + 0.01, "counted from the step's end"
    assert site.witnesses[0].first("phase").value == "train"
    rank.close()


def test_forwards_rank_events_and_rejects_hardware_signals(
    make_site: Callable[..., Site],
) -> None:
    site = make_site()
    site.start()
    rank = AgentClient(site.socket)
    rank.request(HELLO)
    error = rank.request({"event": {"kind": "xid", "value": 79}})
    assert not error["ok"] and "xid" in error["error"]
    rank.send(
        {"event": {"kind": "snapshot", "value": 4, "data": {"state": "committed", "attempt": 99}}}
    )
    received = site.witnesses[0].first("snapshot")
    assert (received.job, received.rank, received.source, received.data["attempt"]) == (
        "j1",
        0,
        "sdk",
        1,
    )
    assert all(s.kind != "xid" for s in site.witnesses[0].signals)
    rank.send(
        {
            "event": {
                "kind": "step",
                "value": 5,
                "data": {"loss": float("nan"), "grad_norm": float("-inf")},
            }
        }
    )
    step = site.witnesses[0].first("step")  # Python writes NaN, which JSON lacks
    assert repr(step.data["loss"]) == "nan" and step.data["grad_norm"] == float("-inf")
    rank.close()


def test_forwards_the_result_of_a_preflight(make_site: Callable[..., Site], monkeypatch) -> None:
    monkeypatch.setattr("outrider.launcher.agent_link.ANSWER_SECONDS", SECONDS)
    site = make_site()
    site.start()
    launcher = AgentClient(site.socket)  # waits until the agent listens
    launcher.request({"hello": "launcher", "pid": os.getpid()})
    launcher.close()
    report_preflight(str(site.socket), "failed", "matrix product on GPU 0: wrong result")
    found = site.witnesses[0].first("node_check")
    assert (found.node, found.source, found.value) == ("n1", "launcher", "failed")
    assert found.text == "matrix product on GPU 0: wrong result"


def test_forwards_the_phases_of_a_restart(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.start()
    launcher = AgentClient(site.socket)
    launcher.request({"hello": "launcher", "pid": os.getpid()})
    phases = dict.fromkeys(RestartPhases.__struct_fields__, 1.0)
    launcher.send({"restarted": {"job": "j", "launch": "7", "attempt": 2, "phases": phases}})
    found = site.witnesses[0].first("restart_phases")
    assert (found.job, found.data["attempt"], found.data["phases"]) == ("j", 2, phases)
    launcher.close()


def test_forwards_job_and_exits_from_a_launcher_once(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.start()
    launcher = AgentClient(site.socket)
    assert launcher.request({"hello": "launcher", "pid": os.getpid()}) == {
        "ok": True,
        "node": "n1",
        "acts": False,
        "parts": True,
        "phases": True,
    }
    launcher.send(
        {
            "job": {
                "job": "j1",
                "attempt": 2,
                "slots": [["n1", 0]],
                "groups": {"dp": [[0]]},
                "limits": {},
            }
        }
    )
    for _ in range(2):
        launcher.send(
            {
                "exit": {
                    "job": "j1",
                    "attempt": 2,
                    "slot": 0,
                    "rank": 0,
                    "pid": 9,
                    "code": -9,
                    "reason": None,
                }
            }
        )
    launcher.send(
        {
            "exit": {
                "job": "j1",
                "attempt": 2,
                "slot": 1,
                "rank": 1,
                "pid": 10,
                "code": 1,
                "reason": "oom",
                "fence": 7,
            }
        }
    )
    witness = site.witnesses[0]
    assert witness.first("job").data["slots"] == [["n1", 0]]
    assert witness.first("process_exit", rank=1).data["reason"] == "oom"
    assert witness.first("process_exit", rank=1).data["fence"] == 7
    exits = [s for s in witness.signals if s.kind == "process_exit" and s.rank == 0]
    assert [s.value for s in exits] == [-9]
    launcher.close()


def test_detects_exit_of_a_rank_without_launcher(
    make_site: Callable[..., Site],
) -> None:
    site = make_site()
    site.start()
    AgentClient(site.socket).close()
    program = (
        "import json, os, socket, signal, sys\n"
        "s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1])\n"
        f"s.sendall(json.dumps({HELLO!r}).encode() + b'\\n'); s.recv(1000)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    assert (
        subprocess.run([sys.executable, "-c", program, str(site.socket)], check=False).returncode
        == -9
    )
    seen = site.witnesses[0].first("process_exit")
    assert seen.rank == 0 and seen.data["seen_by"] == "kernel" and seen.data["farewell"] == "none"
    assert seen.value in (
        -9,
        None,
    )  # older kernels give the code to the parent only


def test_executes_orders_once_and_drops_stale_fences(make_site: Callable[..., Site]) -> None:
    site = make_site(2)
    site.start()
    rank = AgentClient(site.socket)
    side = progress_page.SideWriter(
        progress_page.open_progress_page(rank.request(HELLO)["progress"])
    )
    ordered_ns = time.monotonic_ns()
    for witness in site.witnesses:
        witness.order(
            number=1,
            id="a",
            order="publish",
            job="j1",
            ranks=(0,),
            fence=5,
            incident="i1",
            deadline_s=9.0,
        )

    first = until(lambda: side.command(0))
    assert (first.number, first.command, first.fence, first.incident, first.ranks) == (
        1,
        "publish",
        5,
        "i1",
        (0,),
    )
    assert ordered_ns <= first.deadline_ns - 9_000_000_000 <= time.monotonic_ns()
    site.witnesses[0].order(number=2, id="old", order="stop", job="j1", fence=4)
    site.witnesses[0].order(number=3, id="b", order="drop", job="j1", fence=5)
    second = until(lambda: side.command(1))
    assert (second.number, second.command) == (2, "drop")
    rank.close()


def test_stops_no_rank_after_its_node_was_released(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.start()
    witness = site.witnesses[0]
    witness.wait(lambda w: w.heartbeats)
    witness.order(number=1, id="s", order="stop", fence=7)
    witness.order(number=2, id="r", order="release", fence=8)
    site.await_orders(3)
    rank = AgentClient(site.socket)
    page = progress_page.open_progress_page(rank.request({**HELLO, "fence": 3})["progress"])
    assert progress_page.SideWriter(page).command(0) is None
    rank.close()


def test_a_launcher_knows_while_its_node_is_quarantined(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.start()
    witness = site.witnesses[0]
    witness.wait(lambda w: w.heartbeats)

    async def follow() -> None:
        link = AgentLink(str(site.socket), print, print)
        await link.connect("j1")
        async with asyncio.timeout(SECONDS):
            while link.timeouts is None:  # they come with the agent's answer
                await asyncio.sleep(0.01)
            assert not link.is_out_of_service
            for number, (order, expected) in enumerate((("stop", True), ("release", False)), 1):
                witness.order(number=number, id=order, order=order, fence=6 + number)
                while link.is_out_of_service != expected:
                    await asyncio.sleep(0.01)
        await link.close()

    asyncio.run(follow())


def test_stops_a_rank_that_connects_after_its_attempt_was_stopped(
    make_site: Callable[..., Site],
) -> None:
    site = make_site()
    site.start()
    site.witnesses[0].wait(lambda w: w.heartbeats)
    site.witnesses[0].order(
        number=1, id="s", order="stop", job="j1", attempt=1, fence=7, incident="i"
    )
    site.await_orders(2)
    late = AgentClient(site.socket)
    fresh = AgentClient(site.socket)
    old = progress_page.SideWriter(
        progress_page.open_progress_page(late.request(HELLO)["progress"])
    ).command(0)
    new = progress_page.SideWriter(
        progress_page.open_progress_page(
            fresh.request({**HELLO, "attempt": 2, "slot": 1})["progress"]
        )
    ).command(0)
    assert old is not None and (old.command, old.fence) == ("exit", 7)
    assert new is None
    late.close()
    fresh.close()


@pytest.mark.parametrize(
    ("seconds", "cases"),
    [
        (NEVER_SECONDS, {"reply": ("agent", "closed"), "refused": ("closed", "closed")}),
        (0.2, {"mute": ("silent", "closed"), "none": ("silent", "silent")}),
    ],
    ids=["answered", "timed out"],
)
def test_probe_distinguishes_running_stopped_and_dead_agents(make_site, seconds, cases) -> None:
    site = make_site()
    process = site.start(  # a site file allows at most 10 s
        startup="from outrider.protocol.probes import Prober\n"
        f"Prober.seconds = property(lambda _: {seconds}, lambda *_: None)"
    )
    witness = site.witnesses[0]
    witness.wait(lambda w: w.heartbeats)
    with udp_socket() as silent, udp_socket() as closed:
        closed.connect(silent.getsockname())  # the kernel refuses all other senders
        ports = {"silent": silent.getsockname()[1], "closed": closed.getsockname()[1]}
        ports["agent"] = site.udp_port
        for number, (answer, (first, second)) in enumerate(cases.items(), 1):
            target = {"address": "127.0.0.1", "port": ports[first], "closed_port": ports[second]}
            witness.order(number=number, id=answer, order="probe", node="n2", **target)
        witness.wait(lambda w: sum(s.kind == "probe" for s in w.signals) == len(cases))
    answers = {s.data["order"]: s.value for s in witness.signals if s.kind == "probe"}
    assert answers == {answer: answer for answer in cases}
    assert process.poll() is None


def test_restarted_agent_keeps_slots(make_site: Callable[..., Site]) -> None:
    site = make_site()
    first = site.start()
    rank = AgentClient(site.socket)
    answer = rank.request(HELLO)
    writer = progress_page.ProgressWriter(progress_page.open_progress_page(answer["progress"]))
    site.witnesses[0].wait(lambda w: w.heartbeats)
    first.send_signal(signal.SIGKILL)
    first.wait(SECONDS)
    rank.close()
    before = site.witnesses[0].heartbeats[-1]
    site.start()
    site.witnesses[0].wait(lambda w: w.heartbeats[-1].start > before.start)
    now = time.monotonic_ns()
    writer.end(3, now - 1, now, (1.0, *[float("nan")] * 6))
    assert site.witnesses[0].first("step").value == 3
    again = AgentClient(site.socket)
    assert again.request(HELLO) == answer
    again.close()


SDK_RANK = """
import os, sys, torch, outrider
model = torch.nn.Linear(2, 1)
run = outrider.attach(model=model, optimizer=torch.optim.SGD(model.parameters()))
for _ in sys.stdin:
    with run.step():
        pass
if sys.argv[1] == "exception":
    raise RuntimeError("the script fails")
run.close()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("farewell", "is_needed"), [("exception", True), ("end", False)])
def test_farewell_and_needed_copies_outlive_both_rank_and_agent(
    make_site: Callable[..., Site], farewell: str, is_needed: bool
) -> None:
    site = make_site()
    witness = site.witnesses[0]
    first = site.start()
    environment = os.environ | patient() | {"OUTRIDER_AGENT": str(site.socket), "OUTRIDER_JOB": "j"}
    command = [sys.executable, "-c", SDK_RANK, farewell]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, env=environment) as rank:
        rank.stdin.write(b"\n")
        witness.first("step", SECONDS)
        (path,) = site.slots.glob("*.copy")
        first.kill()
        first.wait(SECONDS)
    area.CopyArea.open(path).set_label(area.Label(half=1, state="whole", step=7))
    site.start()
    ended = witness.first("process_exit")
    assert (ended.value, ended.data["farewell"]) == (0 if farewell == "end" else None, farewell)
    if not is_needed:
        witness.wait(lambda _: not path.exists())
        return
    with contextlib.closing(AgentClient(site.socket)) as again:
        again.request(HELLO | {"job": "j", "slot": 0, "attempt": 2})
        assert 7 in area.CopyArea.open(again.files[2]).steps()


DISK_HANGS_AT_WRITES = """
import os, pathlib, sys, time

def hang(event, arguments):
    if event == "open" and "/disk/" in str(arguments[0]) and str(arguments[0]).endswith(".part"):
        if pathlib.Path(sys.argv[1]).with_name("hangs").exists():
            pathlib.Path(sys.argv[1]).with_name("hung").touch()
            time.sleep(3600)

sys.addaudithook(hang)
"""


def test_reads_the_kernel_log_while_its_disk_hangs(
    make_site: Callable[..., Site], tmp_path: Path
) -> None:
    log = tmp_path / "kmsg"
    log.touch()
    settings = f'state_dir = "{tmp_path}/disk"\ncollectors = {{ kmsg = true }}\n'
    site = make_site(1, f'{settings}[collectors]\nkmsg_path = "{log}"')
    site.start(DISK_HANGS_AT_WRITES)
    site.witnesses[0].wait(lambda w: w.heartbeats)
    (tmp_path / "hangs").touch()
    for number, xid in enumerate((79, 48), 1):
        with log.open("a") as file:
            file.write(f"3,{number},0,-;NVRM: Xid (PCI:0000:3b:00): {xid}, pid=1, error\n")
        site.witnesses[0].first("xid", value=xid)
        site.witnesses[0].wait(lambda _: (tmp_path / "hung").exists())


def test_memory_that_a_dead_job_left_announces_no_job(make_site: Callable[..., Site]) -> None:
    site = make_site()
    witness = site.witnesses[0]
    first = site.start()
    AgentClient(site.socket).close()
    script = (
        "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]);"
        "s.sendall(sys.argv[2].encode() + b'\\n'); sys.stdin.read()"
    )
    command = [sys.executable, "-c", script, str(site.socket), json.dumps(HELLO | {"world": 8})]
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        announced = witness.first("job")
        first.kill()
        first.wait(SECONDS)
    site.start()
    witness.first("process_exit")
    assert {signal.id for signal in witness.signals if signal.kind == "job"} == {announced.id}


def test_spools_signals_to_disk_while_no_witness_answers(make_site: Callable[..., Site]) -> None:
    site = make_site()
    witness = site.witnesses[0]
    witness.refuse = 503
    first = site.start()
    launcher = AgentClient(site.socket)
    launcher.request({"hello": "launcher", "pid": 1})
    for number in range(20):
        launcher.send(
            {
                "exit": {
                    "job": "j1",
                    "attempt": 1,
                    "slot": 0,
                    "rank": number,
                    "pid": number,
                    "code": 1,
                }
            }
        )
    segments = site.folder / "run/n1/state/spool"
    until(lambda: sum(len(read_segment(path)) for path in segments.glob("*.signals")) >= 20)
    launcher.close()
    first.send_signal(signal.SIGKILL)
    first.wait(SECONDS)
    witness.refuse = 0
    site.start()
    witness.wait(lambda w: len(w.signals) >= 20)
    assert [s.rank for s in witness.signals[:20]] == list(range(20))
    assert len({s.id for s in witness.signals}) == len(witness.signals)


def test_the_command_runs_an_agent_that_exits_cleanly_on_sigterm(make_site) -> None:
    site = make_site()
    command = [*RUN[:-1], "agent", "--config", str(site.config), "--node", "n1"]
    site.processes.append(process := subprocess.Popen(command))
    site.witnesses[0].wait(lambda w: w.heartbeats)
    process.terminate()
    assert process.wait(SECONDS) == 0
    assert not site.socket.exists()


def test_serves_metrics(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.start()
    site.witnesses[0].wait(lambda w: w.heartbeats)
    text = site.metrics()
    assert 'outrider_build_info{component="agent"' in text
    assert 'outrider_agent_heartbeats_total{node="n1"}' in text
    with pytest.raises(urllib.error.HTTPError, match="404") as refusal:
        urllib.request.urlopen(f"http://127.0.0.1:{site.metrics_port}/")
    refusal.value.close()


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler")
def test_loads_no_large_module_that_it_does_not_need(
    make_site: Callable[..., Site], tmp_path: Path
) -> None:
    site = make_site(1, node=EmulatedNode(tmp_path / "node"))
    agent = site.start(LIST_MODULES_AT_EXIT)
    site.witnesses[0].first("gpu_state")
    rank = AgentClient(site.socket)
    assert rank.request(HELLO)["ok"]
    rank.close()
    site.metrics()
    agent.terminate()
    assert agent.wait(SECONDS) == 0
    loaded = json.loads((tmp_path / "loaded.json").read_text())
    assert "collectors.agent.service" in loaded
    assert NOT_NEEDED.intersection(loaded) == set()


def test_service_runs_the_node_with_this_hosts_name(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.config.write_text(
        site.config.read_text().replace('node = "n1"', f'node = "{socket.gethostname()}"')
    )
    code = f"from collectors.agent.command import serve; serve({str(site.config)!r})"
    site.processes.append(subprocess.Popen([sys.executable, "-c", code]))
    site.witnesses[0].wait(lambda w: w.heartbeats)
    assert site.witnesses[0].heartbeats[0].node == socket.gethostname()
    site.processes[0].terminate()
    assert site.processes[0].wait(SECONDS) == 0


@pytest.mark.slow
def test_service_waits_on_a_host_that_is_not_in_the_fleet(make_site: Callable[..., Site]) -> None:
    site = make_site()
    code = (
        "import signal; wait = signal.sigwait; "
        "signal.sigwait = lambda ends: print('waits', flush=True) or print(wait(ends).name); "
        f"from collectors.agent.command import serve; serve({str(site.config)!r})"
    )
    process = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE)
    site.processes.append(process)
    assert process.stdout.readline() == b"waits\n"
    process.terminate()
    assert process.communicate(timeout=SECONDS)[0] == b"SIGTERM\n"


def test_metrics_beyond_loopback_need_a_viewer_token(make_site: Callable[..., Site]) -> None:
    site = make_site(1, 'metrics_address = "0.0.0.0"')
    write_secret(site.folder / "viewer")
    site.config.write_text(
        site.config.read_text().replace(
            "[security]", f'[security]\nviewer_token_file = "{site.folder}/viewer"'
        )
    )
    site.start()
    site.witnesses[0].wait(lambda w: w.heartbeats)
    url = f"http://127.0.0.1:{site.metrics_port}/metrics"
    with pytest.raises(urllib.error.HTTPError, match="401") as refusal:
        urllib.request.urlopen(url)
    refusal.value.close()
    request = urllib.request.Request(
        url, headers={"Authorization": f"Bearer {(site.folder / 'viewer').read_text().strip()}"}
    )
    assert b"outrider_build_info" in urllib.request.urlopen(request).read()


@pytest.mark.parametrize(
    ("extra", "node", "message"),
    [
        ("", "n9", "no node 'n9'"),
        ('metrics_address = "0.0.0.0"', "n1", "metrics_token_file"),
        ("users = ['no-such-user']", "n1", "no user 'no-such-user'"),
    ],
)
def test_invalid_setting_gives_one_line_and_status_2(
    make_site: Callable[..., Site], extra: str, node: str, message: str
) -> None:
    site = make_site(1, extra)
    command = [*RUN[:-1], "agent", "--config", str(site.config), "--node", node]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.returncode == 2
    assert message in done.stderr and len(done.stderr.splitlines()) == 1


def udp_socket():
    channel = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    channel.bind(("127.0.0.1", 0))
    return channel


def test_answers_for_ranks_that_save_nothing(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.start()
    rank = AgentClient(site.socket)
    assert rank.request(HELLO | {"copy_bytes": 0})["ok"]
    witness = site.witnesses[0]
    witness.order(number=1, id="a", order="publish", job="j1", fence=5)
    assert witness.first("snapshot").data["state"] == "skipped"
    rank.close()


def test_does_not_answer_for_a_rank_that_saves_without_copies(
    make_site: Callable[..., Site],
) -> None:
    site = make_site()
    site.start()
    rank = AgentClient(site.socket)
    assert rank.request(HELLO | {"copy_bytes": 0, "saves": True})["ok"]
    idle = AgentClient(site.socket)
    assert idle.request(HELLO | {"job": "idle", "copy_bytes": 0})["ok"]
    witness = site.witnesses[0]
    witness.order(number=1, id="a", order="publish", job="j1", fence=5)
    witness.order(number=2, id="b", order="publish", job="idle", fence=6)
    assert witness.first("snapshot").job == "idle"
    rank.close()
    idle.close()


SHORT_RANK = """
import socket, sys
with socket.socket(socket.AF_UNIX) as agent:
    agent.connect(sys.argv[1])
    agent.sendall(sys.argv[2].encode() + b"\\n")
    agent.recv(4096)
"""


@pytest.mark.slow
def test_every_start_of_a_rank_is_watched(make_site: Callable[..., Site]) -> None:
    """A new slot often gets the address in memory of the one that was freed for it."""
    site = make_site()
    site.start()
    AgentClient(site.socket).close()
    for attempt in range(1, 31):
        hello = HELLO | {"attempt": attempt, "launch": str(attempt // 3), "copy_bytes": 0}
        command = [sys.executable, "-S", "-c", SHORT_RANK, site.socket, json.dumps(hello)]
        subprocess.run(command, check=True)
        site.witnesses[0].wait(
            lambda witness, attempt=attempt: any(
                (sent.kind, sent.data.get("attempt")) == ("process_exit", attempt)
                for sent in witness.signals
            )
        )


def test_no_secret_of_a_rank_leaves_the_node(make_site: Callable[..., Site]) -> None:
    site = make_site(1, "collectors = { processes = true }")
    variables = {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0", "OUTRIDER_JOB": "j1"}
    variables |= {"OUTRIDER_AGENT": str(site.socket), "STORE_PASSWORD": "made-up-value"}
    command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE):
        site.start()
        assert site.witnesses[0].first("job").source == "processes"
        rank = AgentClient(site.socket)
        rank.request(HELLO)
        text = "made-up-value https://made-up@host"
        rank.send({"event": {"kind": "rank_error", "text": text, "data": {"error": text}}})
        sent = site.witnesses[0].first("rank_error")
        rank.close()
    assert sent.text == sent.data["error"] == "[redacted] https://[redacted]@host"
