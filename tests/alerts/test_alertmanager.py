"""Tests with a real Alertmanager: posts, updates, resolution, grouping, inhibition."""

import functools
import itertools
import shutil
import subprocess
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from alerts.page_text import alert_level, alert_name
from alerts.rules.alertmanager_config import configuration
from alerts.rules.prometheus import rule_file
from alerts.rules.yaml import dump
from alerts.targets.alertmanager import AlertmanagerSender
from drills.harness.ports import free_port
from outrider.catalogue import FAULTS
from outrider.config.alerts import AlertsConfig, Receiver
from outrider.config.security import replace_secret
from outrider.config.targets import AlertmanagerTarget
from testbed.deliveries import Leader, row, until
from testbed.stored_incidents import incident_write

pytestmark = pytest.mark.real


def picture(
    incident: str = "i1", fault: str = "node.lost", state: str = "confirmed", **more: Any
) -> dict[str, Any]:
    return {
        "incident": incident,
        "state": state,
        "fault": fault,
        "culprit": "node",
        "subject": {"node": "n2"},
        "response": "restart",
        "repair": "investigate",
        "votes": {"w1": "faulty", "w2": "faulty"},
        "explanation": "silent for 35 s",
        "opened": "2026-01-01T00:00:00Z",
        "evidence": [
            {
                "t": 1.0,
                "kind": "probe",
                "subject": {},
                "effect": "confirm",
                "text": "no answer; password=hunter2",
            }
        ],
        "times": {},
        "extra": {},
    } | more


async def write(
    leader: Leader, *pictures: dict[str, Any], line: dict[str, Any] | None = None
) -> None:
    writes = tuple(
        incident_write(picture, line or {"event": picture["state"]}) for picture in pictures
    )
    await leader.commit(incidents=writes)


class Pager:
    """Records the notifications of Alertmanager."""

    def __init__(self) -> None:
        self.notified: list[dict[str, Any]] = []
        self.url = ""

    async def start(self) -> web.AppRunner:
        async def take(request: web.Request) -> web.Response:
            self.notified.append(await request.json())
            return web.Response()

        application = web.Application(client_max_size=8 << 20)
        application.router.add_post("/page", take)
        runner = web.AppRunner(application)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{runner.addresses[0][1]}/page"
        return runner


@functools.cache
def strict_mode(program: str) -> tuple[str, ...]:
    """Return the option for the announced default parser of matchers; 0.25 does not know it."""
    shown = subprocess.run([program, "--help"], capture_output=True, text=True, check=False)
    is_known = "utf8-strict-mode" in shown.stdout + shown.stderr
    return ("--enable-feature=utf8-strict-mode",) if is_known else ()


class Cluster:
    """One Alertmanager, or several that gossip, on free ports."""

    def __init__(self, folder: Path, pager: Pager) -> None:
        self.folder, self.pager = folder, pager
        self.urls: list[str] = []
        self.processes: list[subprocess.Popen[bytes]] = []

    async def start(self, members: int) -> None:
        program = shutil.which("prometheus-alertmanager") or shutil.which("alertmanager")
        if program is None:
            pytest.skip("alertmanager is not installed")
        receivers = (
            Receiver(name="sre", webhook_url=self.pager.url),
            Receiver(name="team-vision", webhook_url=self.pager.url, owners=("team-vision",)),
        )
        settings = AlertsConfig(receivers=receivers, silent_jobs=("try-out.*",))
        # Shorter than the 5 s of production.
        made = configuration(settings)
        made["route"] |= {"group_wait": "1s", "group_interval": "1s"}
        (self.folder / "am.yml").write_text(dump(made, "test"))
        ports = [(free_port(), free_port()) for _ in range(members)]
        for number, (http, gossip) in enumerate(ports):
            # Only the first member may notify. The second copies a group's alerts, waits for its
            # peer, and then reads the log of notifications (`aggrGroup.flush`, `WaitStage`,
            # `DedupStage`): if the first has sent the end by then, it sends its copy as a new
            # alert. And a member that misses a probe is dropped, which makes both the first.
            clustering = [
                f"--cluster.listen-address=127.0.0.1:{gossip}",
                f"--cluster.peer=127.0.0.1:{ports[number - 1][1]}",
                "--cluster.peer-timeout=1h",
                "--cluster.probe-interval=1h",
                "--cluster.gossip-interval=20ms",
            ]
            command = [
                program,
                f"--config.file={self.folder / 'am.yml'}",
                f"--storage.path={self.folder / str(number)}",
                f"--web.listen-address=127.0.0.1:{http}",
                *(clustering if members > 1 else ["--cluster.listen-address="]),
                *strict_mode(program),
            ]
            with (self.folder / f"{number}.log").open("wb") as log:
                self.processes.append(subprocess.Popen(command, stdout=log, stderr=log))
            self.urls.append(f"http://127.0.0.1:{http}")
        async with aiohttp.ClientSession() as session:

            async def ready() -> bool:
                try:
                    for url in self.urls:
                        async with session.get(f"{url}/api/v2/status") as answer:
                            if (
                                len((await answer.json())["cluster"].get("peers") or [url])
                                < members
                            ):
                                return False
                except aiohttp.ClientError, OSError:
                    return False
                return True

            await until(ready)

    async def alerts(self, member: int = 0) -> list[dict[str, Any]]:
        async with (
            aiohttp.ClientSession() as session,
            session.get(f"{self.urls[member]}/api/v2/alerts") as answer,
        ):
            return await answer.json()

    async def post(self, alerts: list[dict[str, Any]]) -> None:
        async with aiohttp.ClientSession() as session:
            for url in self.urls:
                async with session.post(f"{url}/api/v2/alerts", json=alerts) as answer:
                    assert answer.status == 200, await answer.text()

    def stop(self) -> None:
        for process in self.processes:
            process.kill()  # leaving the cluster gracefully takes too long for a test
        for process in self.processes:
            process.wait(60)


@pytest.fixture
async def pager() -> AsyncIterator[Pager]:
    made = Pager()
    runner = await made.start()
    yield made
    await runner.cleanup()


@pytest.fixture
def members() -> int:
    return 1


@pytest.fixture
async def cluster(tmp_path: Path, pager: Pager, members: int) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path, pager)
    try:
        await made.start(members)
        yield made
    finally:
        made.stop()


def sender(cluster: Cluster, leader: Leader, **settings: Any) -> AlertmanagerSender:
    target = AlertmanagerTarget(
        name="am", urls=tuple(cluster.urls), repeat_seconds=1.0, timeout_seconds=60.0
    )
    config = AlertsConfig(
        owners={"llm*": "team-llm"}, console_url="https://console/#/incident/{incident}", **settings
    )
    return AlertmanagerSender(target, config, leader.ledger, "site", {"n2": "leaf1"})


@pytest.mark.parametrize("members", [2])
async def test_posts_updates_and_resolves_incident_with_one_notification_each(
    cluster, leader, pager
) -> None:
    await write(leader, picture())
    am = sender(cluster, leader)
    await am.open()
    try:
        notified = row("notified", "incident.confirmed", incident="i1")
        assert (await am.send(notified, time.time())).outcome == "accepted"
        await until(lambda: pager.notified)
        (first,) = pager.notified
        (alert,) = first["alerts"]
        assert (
            alert["labels"]
            | {
                "fault": "node.lost",
                "node": "n2",
                "incident": "i1",
                "severity": "critical",
                "switch": "leaf1",
            }
            == alert["labels"]
        )
        assert "hunter2" not in str(first)
        assert "w1 faulty, w2 faulty" in alert["annotations"]["description"]
        assert alert["annotations"]["incident_url"] == "https://console/#/incident/i1"
        # The alert contains the actions taken since, without another notification.
        line = {
            "event": "action",
            "action": "restart",
            "decision_id": "d",
            "target": {"job": "llm", "replace": [{"slot": 1, "from": "n2", "to": "n9"}]},
        }
        await write(leader, picture(state="acting"), line=line)

        async def updated() -> bool:
            return (
                "restart llm (slot 1 from n2 to n9)"
                in (await cluster.alerts(1))[0]["annotations"]["description"]
            )

        await until(updated)
        # Members leave out each other's notifications if their alerts have the same labels.
        for member in (0, 1):
            assert [held["labels"] for held in await cluster.alerts(member)] == [alert["labels"]]
        await write(leader, picture(state="resolved"))
        assert (
            await am.send(row("over", "incident.resolved", incident="i1"), time.time())
        ).outcome == "accepted"
        await until(lambda: [notice for notice in pager.notified if notice["status"] == "resolved"])
    finally:
        await am.close()
    assert [notice["status"] for notice in pager.notified] == ["firing", "resolved"]
    assert [await cluster.alerts(member) for member in (0, 1)] == [[], []]


async def test_an_alert_that_is_over_at_once_lasts_a_moment_and_ends(cluster, leader, monkeypatch):
    monkeypatch.setattr("alerts.targets.alertmanager.SHORTEST_SECONDS", 2.0)
    instant_reads = SimpleNamespace(time=time.time, monotonic=lambda: 0.0)
    monkeypatch.setattr("alerts.targets.alertmanager.time", instant_reads)
    target = AlertmanagerTarget(
        name="am", urls=tuple(cluster.urls), repeat_seconds=600.0, timeout_seconds=60.0
    )
    am = AlertmanagerSender(target, AlertsConfig(), leader.ledger, "site", {})
    began = time.time()
    alert = {"incident": "i1", "fault": "node.lost", "severity": "warning", "since": began}
    await am.open()
    try:
        for state, is_over in (("confirmed", False), ("resolved", True)):
            await write(leader, picture(state=state, alerts=[alert | {"is_over": is_over}]))
            await am.send(row(state, f"incident.{state}", incident="i1"), began)
            assert am._open.keys() == {"i1"}

        async def has_ended() -> bool:
            return not await cluster.alerts()

        await until(has_ended)
    finally:
        await am.close()


@pytest.mark.parametrize("in_file", [True, False])
async def test_a_login_is_sent_and_never_recorded(leader, tmp_path, in_file: bool) -> None:
    async def take(request: web.Request) -> web.Response:
        is_known = request.headers.get("Authorization") == "Basic Ym9iOm1hZGUtdXA="
        return web.json_response([], status=200 if is_known else 401)

    application = web.Application()
    application.router.add_route("*", "/api/v2/alerts", take)
    replace_secret(tmp_path / "login", "bob:made-up")
    async with TestServer(application) as server:
        url = f"http://127.0.0.1:{server.port}"
        target = AlertmanagerTarget(
            name="am",
            urls=(url if in_file else url.replace("//", "//bob:made-up@"),),
            login_file=str(tmp_path / "login") if in_file else "",
            timeout_seconds=60.0,
        )
        am = AlertmanagerSender(target, AlertsConfig(), leader.ledger, "site", {})
        await write(leader, picture())
        await am.open()
        try:
            done = await am.send(row("first", "incident.confirmed", incident="i1"), time.time())
        finally:
            await am.close()
    assert done.outcome == "accepted" and list(done.detail.members) == [url]


async def test_an_incident_that_grows_is_posted_again_soon(cluster, leader, monkeypatch) -> None:
    monkeypatch.setattr("alerts.targets.alertmanager.FOLLOW_UP_SECONDS", 0.05)
    target = AlertmanagerTarget(
        name="am", urls=tuple(cluster.urls), repeat_seconds=600.0, timeout_seconds=60.0
    )
    am = AlertmanagerSender(target, AlertsConfig(), leader.ledger, "site", {})

    async def says_five() -> bool:
        return "5 nodes" in str(await cluster.alerts())

    await write(leader, picture(explanation="2 nodes"))
    await am.open()
    try:
        await am.send(row("first", "incident.confirmed", incident="i1"), time.time())
        async with am._current("i1"):  # the follow-up waits for the change
            await write(leader, picture(explanation="5 nodes"))
        await until(says_five)
    finally:
        await am.close()


async def test_resolves_an_incident_after_the_clock_stepped_back(cluster, leader) -> None:
    await write(leader, picture(state="resolved", opened="2999-01-01T00:00:00.000Z"))
    am = sender(cluster, leader)
    await am.open()
    try:
        done = await am.send(row("over", "incident.resolved", incident="i1"), time.time())
    finally:
        await am.close()
    assert done.outcome == "accepted"


async def test_resolves_an_incident_although_alertmanagers_clock_is_behind(cluster, leader) -> None:
    am = sender(cluster, leader)
    await am.open()
    try:
        for state, count in (("confirmed", 1), ("resolved", 0)):
            await write(leader, picture(state=state))
            await am.send(row(state, f"incident.{state}", incident="i1"), time.time() + 4.0)
            assert len(await cluster.alerts()) == count
    finally:
        await am.close()


async def test_late_row_does_not_reopen_resolved_incident(cluster, leader, pager) -> None:
    await write(leader, picture(state="resolved"))
    am = sender(cluster, leader)
    await am.open()
    try:
        await am.send(row("notified", "incident.confirmed", incident="i1"), time.time())
    finally:
        await am.close()
    assert await cluster.alerts() == []


async def test_next_deliverer_repeats_an_alert_under_its_first_labels(cluster, leader) -> None:
    alert = {
        "incident": "i1",
        "fault": "node.lost",
        "severity": "warning",
        "subject": {"node": "n2"},
    }
    told = {"alerts": [alert], "times": {"page": 1.0}}
    await write(leader, picture(**told))
    await leader.put(
        msgspec.structs.replace(row("notified", "incident.confirmed", incident="i1"), target="am")
    )
    first, second = sender(cluster, leader), sender(cluster, leader)
    await first.open()
    await first.send(row("notified", "incident.confirmed", incident="i1"), time.time())
    await first.close()
    await leader.ledger.mark_done("notified")
    await second.open()
    try:
        line = {
            "event": "action",
            "action": "quarantine",
            "decision_id": "d",
            "target": {"node": "n2"},
        }
        await write(leader, picture(state="acting", **told), line=line)

        async def repeated() -> bool:
            return (
                "take n2 out of service"
                in (await cluster.alerts())[0]["annotations"]["description"]
            )

        await until(repeated)
        await write(leader, picture(state="acting", subject={"node": "n2", "gpu": 3}, **told))

        async def sharper() -> bool:
            return "n2 gpu 3" in (await cluster.alerts())[0]["annotations"]["summary"]

        await until(sharper)
        assert [alert["labels"].get("gpu") for alert in await cluster.alerts()] == [None]
    finally:
        await second.close()


async def test_alerts_from_before_the_ledger_was_set_up_again_end(cluster, leader) -> None:
    await write(leader, picture("known"))
    made = sender(cluster, leader)
    await made.open()
    try:
        for name in ("known", "lost"):
            labels = {"source": "outrider", "fault": "x", "incident": name, "cluster": "site"}
            await cluster.post([{"labels": labels | {"alertname": name}}])

        async def only_known() -> bool:
            return [alert["labels"]["incident"] for alert in await cluster.alerts()] == ["known"]

        await until(only_known)
    finally:
        await made.close()


@pytest.mark.parametrize("members", [2])
async def test_retries_only_if_all_members_are_down(cluster, leader) -> None:
    await write(leader, picture())
    cluster.processes[0].kill()
    cluster.processes[0].wait(60)
    am = sender(cluster, leader)
    await am.open()
    try:
        attempt = await am.send(row("notified", "incident.confirmed", incident="i1"), time.time())
        assert attempt.outcome == "accepted"
        assert len(await cluster.alerts(1)) == 1
        cluster.processes[1].kill()
        cluster.processes[1].wait(60)
        assert (
            await am.send(row("notified", "incident.confirmed", incident="i1"), time.time())
        ).outcome == "retry"
    finally:
        await am.close()


def rule_alert(fault: str, **labels: str) -> dict[str, Any]:
    entry = FAULTS[fault]
    known = {
        "alertname": alert_name(fault),
        "severity": entry.severity,
        "fault": fault,
        "level": alert_level(fault),
        "cluster": "site",
        "source": "rules",
    }
    return {"labels": known | labels, "annotations": {}}


async def all_notified(cluster: Cluster, pager: Pager) -> list[dict[str, Any]]:
    """Return the notifications, once the first has come and every group has had its wait."""
    await until(lambda: pager.notified)
    await cluster.post([{"labels": {"alertname": "Last", "severity": "critical"}}])

    def others() -> list[dict[str, Any]]:
        return [notice for notice in pager.notified if notice["groupLabels"]["alertname"] != "Last"]

    await until(lambda: others() != pager.notified)
    return others()


async def test_groups_500_alerts_of_one_cause_into_one_notification(cluster, leader, pager) -> None:
    """Post the incident of a failed switch while rules fire for what depends on it."""
    await write(leader, picture("i7", "switch.down", culprit="switch", subject={"switch": "leaf1"}))
    am = sender(cluster, leader)
    await am.open()
    try:
        await am.send(row("notified", "incident.confirmed", incident="i7"), time.time())
        below = [
            rule_alert("node.lost", node=f"n{number}", switch="leaf1") for number in range(250)
        ]
        below += [
            rule_alert("nic.down", node=f"n{number}", nic="mlx5_0", switch="leaf1")
            for number in range(250)
        ]
        await cluster.post(below)
        notified = await all_notified(cluster, pager)
    finally:
        await am.close()
    assert len(notified) == 1
    assert [alert["labels"]["fault"] for alert in notified[0]["alerts"]] == ["switch.down"]
    held = [alert for alert in await cluster.alerts() if alert["status"]["inhibitedBy"]]
    assert len(held) == 500


async def test_node_alert_inhibits_alerts_of_its_own_gpus_only(cluster, pager) -> None:
    await cluster.post(
        [
            rule_alert("node.lost", node="n1"),
            rule_alert("gpu.fallen_off_bus", node="n1", gpu="3"),
            rule_alert("gpu.fallen_off_bus", node="n2", gpu="0"),
        ]
    )

    async def seen() -> bool:
        return sum(len(notice["alerts"]) for notice in pager.notified) >= 2

    await until(seen)
    notified = {
        (alert["labels"]["fault"], alert["labels"]["node"])
        for notice in pager.notified
        for alert in notice["alerts"]
    }
    assert notified == {("node.lost", "n1"), ("gpu.fallen_off_bus", "n2")}


async def test_a_job_that_turns_out_to_stand_pages_again(cluster, leader, pager) -> None:
    hang = picture(fault="job.hang", subject={"job": "llm"})
    stands = {"job": "llm", "attempt": 1, "gpus": 8, "since": 0.0, "reason_code": "limit"}
    stands["why"] = "Its restart was refused"

    def summaries() -> list[str]:
        alerts = (alert for notice in pager.notified for alert in notice["alerts"])
        return [
            alert["annotations"]["summary"] for alert in alerts if "incident" in alert["labels"]
        ]

    am = sender(cluster, leader)
    await am.open()
    try:
        await write(leader, hang)
        await am.send(row("first", "incident.confirmed", incident="i1"), time.time())
        await until(summaries)
        await cluster.post([rule_alert("gpu.fallen_off_bus", node="n2", gpu="0", job="llm")])
        await write(leader, hang | {"standstills": {"llm": stands}, "stood": "limit"})
        await am.send(row("second", "incident.confirmed", incident="i1"), time.time())
        await until(lambda: any(summary.startswith("Job llm is down") for summary in summaries()))
    finally:
        await am.close()
    assert not summaries()[0].startswith("Job llm is down")


async def test_only_a_critical_alert_inhibits_a_critical_one(cluster) -> None:
    same = {"fault": "f", "switch": "s", "node": "n", "job": "j"}
    causes = [
        ({"source": "outrider", "level": "node"}, {"source": "rules", "level": "node"}),
        ({"source": "outrider", "level": "switch"}, {"source": "rules", "level": "switch"}),
        *(({"level": "switch"}, {"level": level}) for level in ("node", "gpu", "job")),
        ({"level": "node", "fault": "node.lost"}, {"level": "gpu"}),
        ({"fault": "monitor.blind"}, {"fault": "agent.lost"}),
    ]
    alerts = []
    expected = set()
    severities = itertools.product(("warning", "critical"), repeat=2)
    for (number, (cause, effect)), (first, second) in itertools.product(
        enumerate(causes), severities
    ):
        name = f"{number} {first} {second}"
        for role, labels, severity in (("cause", cause, first), ("effect", effect, second)):
            own = {"alertname": role, "cluster": name, "severity": severity}
            alerts.append({"labels": same | labels | own})
        if (first, second) != ("warning", "critical"):
            expected.add((name, "effect"))
    await cluster.post(alerts)

    async def inhibited() -> set[tuple[str, str]]:
        held = [
            alert["labels"] for alert in await cluster.alerts() if alert["status"]["inhibitedBy"]
        ]
        return {(labels["cluster"], labels["alertname"]) for labels in held}

    async def settled() -> bool:
        return await inhibited() >= expected

    await until(settled)
    assert await inhibited() == expected


async def test_posted_alert_inhibits_rule_about_same_incident(cluster, leader, pager) -> None:
    await write(leader, picture())
    am = sender(cluster, leader)
    await am.open()
    try:
        await am.send(row("notified", "incident.confirmed", incident="i1"), time.time())
        await cluster.post([rule_alert("node.lost", node="n2")])
        notified = await all_notified(cluster, pager)
    finally:
        await am.close()
    assert len(notified) == 1


@pytest.mark.slow
async def test_rules_notify_without_deliverer(cluster, pager, tmp_path) -> None:
    """Scrape an exporter with a real Prometheus and the generated rules."""
    program = shutil.which("prometheus") or pytest.skip("prometheus is not installed")
    open_ = {"n2"}

    async def metrics(_: web.Request) -> web.Response:
        lines = [
            f'outrider_alert_undelivered{{fault="node.lost",severity="warning",node="{node}"}} 1'
            for node in open_
        ]
        return web.Response(
            text='outrider_build_info{component="witness"} 1\n'
            + "".join(f"{line}\n" for line in lines)
        )

    application = web.Application()
    application.router.add_get("/metrics", metrics)
    exporter = web.AppRunner(application)
    await exporter.setup()
    await web.TCPSite(exporter, "127.0.0.1", 0).start()
    made = rule_file("site", AlertsConfig())
    for group in made["groups"]:
        group["interval"] = "1s"
        for rule in group["rules"]:
            if "for" in rule:
                rule["for"] = "1s"
                rule["expr"] = rule["expr"].replace("[90s]", "[3s]")
    (tmp_path / "outrider.rules.yml").write_text(dump(made, "test"))
    target = [{"targets": [f"127.0.0.1:{exporter.addresses[0][1]}"]}]
    members = [{"targets": [url.removeprefix("http://") for url in cluster.urls]}]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(tmp_path / "outrider.rules.yml")],
        "scrape_configs": [{"job_name": "outrider", "static_configs": target}],
        "alerting": {"alertmanagers": [{"static_configs": members}]},
    }
    (tmp_path / "p.yml").write_text(dump(config, "test"))
    command = [
        program,
        f"--config.file={tmp_path / 'p.yml'}",
        f"--storage.tsdb.path={tmp_path / 'tsdb'}",
        f"--web.listen-address=127.0.0.1:{free_port()}",
    ]
    with (tmp_path / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)

    def notified(status: str) -> list[str]:
        return [
            alert["labels"]["node"]
            for notice in pager.notified
            for alert in notice["alerts"]
            if alert["labels"]["alertname"] == "OutriderNodeLost" and alert["status"] == status
        ]

    try:
        await until(lambda: notified("firing"))
        open_.clear()
        await until(lambda: notified("resolved"))
    finally:
        process.kill()
        process.wait(60)
        await exporter.cleanup()
    assert set(notified("firing")) == set(notified("resolved")) == {"n2"}


async def test_strict_mode_routes_by_names_with_a_hyphen(cluster) -> None:
    if not strict_mode(cluster.processes[0].args[0]):
        pytest.skip("this Alertmanager has no strict mode")
    assert "UTF-8 strict mode enabled" in (cluster.folder / "0.log").read_text()
    owners = {"own": "team-vision", "other": "team-visions", "try-out.1": "team-vision"}
    common = {"alertname": "JobHang", "severity": "critical", "level": "job"}
    await cluster.post(
        [{"labels": common | {"job": job, "owner": owner}} for job, owner in owners.items()]
    )
    routed = {
        alert["labels"]["job"]: sorted(receiver["name"] for receiver in alert["receivers"])
        for alert in await cluster.alerts()
    }
    assert routed == {"own": ["sre", "team-vision"], "other": ["sre"], "try-out.1": ["nobody"]}
