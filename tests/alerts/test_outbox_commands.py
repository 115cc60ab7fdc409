"""Pages, redaction, notifications, and the commands outbox, test, export and would-have."""

import asyncio
import importlib.util
import json
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from click.testing import CliRunner
from test_alertmanager import picture, write

from alerts import commands
from alerts.commands import (
    HeldBackAction,
    HeldBackReport,
    print_attempts,
    print_disabled_targets,
    print_report,
    print_rows,
    read_report,
)
from alerts.disabled_targets import DisabledTarget, DisabledTargets
from alerts.page_text import Page, alert_name, incident_page
from alerts.redact import Redactor
from alerts.sender import Attempt
from alerts.targets.notify import NotifySender
from alerts.targets.webhook import signed_headers
from alerts.webhook_schema import read_message, schema_text
from detectors.ledger import make_ledger
from detectors.ledger.views import IncidentView, read_view
from outrider.base.errors import InputError
from outrider.catalogue import FAULTS
from outrider.config.alerts import AlertsConfig, Redaction
from outrider.config.ledger import LedgerSection
from outrider.config.targets import NotifyTarget
from outrider.incidents import ResultDetail
from testbed.deliveries import SECRET, Leader, body, row
from testbed.stored_incidents import encoded

ROOT = Path(__file__).parents[2]
REFUSED = {
    "event": "refused",
    "action": "restart",
    "target": {"job": "llm-7"},
    "refused": "mode advise: a person decides",
    "wall": "w",
}


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("login password=hunter2 ok", "login password=[redacted] ok"),
        (
            '{"api_key": "a b", "db-password":\'c\'}',
            '{"api_key": [redacted], "db-password":[redacted]}',
        ),
        (
            r'{"notifications": "{\"token\": \"abc\"}"}',
            r'{"notifications": "{\"token\": [redacted]',
        ),
        ('"secret": "a\\"b", x', '"secret": [redacted], x'),
        (
            "train.py --hf-token hf_abc --passwords 3",
            "train.py --hf-token [redacted] --passwords 3",
        ),
        ("--no-token --lr 3", "--no-token --lr 3"),
        ("export HF_TOKEN=hf_abcdef", "export HF_TOKEN=[redacted]"),
        ("Authorization: Bearer abcdefgh12345", "Authorization: Bearer [redacted]"),
        ("https://user:pw@host/x", "https://[redacted]@host/x"),
        ("AKIAABCDEFGHIJKLMNOP", "[redacted]"),
        (
            "NVRM: Xid (PCI:0000:3b:00): 79, off the bus",
            "NVRM: Xid (PCI:0000:3b:00): 79, off the bus",
        ),
        ("host n2.corp.example.com", "host [host]"),
    ],
)
def test_redacts_secrets_only(text: str, shown: str) -> None:
    redactor = Redactor((Redaction(pattern=r"\S+\.corp\.example\.com", to="[host]"),))
    assert redactor.text(text) == shown
    assert redactor.within({"a": [text]}) == {"a": [shown]}


def test_redacts_only_texts_of_body() -> None:
    redactor = Redactor((Redaction(pattern="n2", to="[node]"),))
    plain = body("test", node="n2", explanation="fine")
    assert redactor.body(plain) == plain
    data = json.loads(redactor.body(body("test", node="n2", explanation="n2: token=abc")))["data"]
    assert data == {"node": "n2", "explanation": "[node]: token=[redacted]"}
    assert redactor.body("no json") == "no json"


def test_truncates_long_text() -> None:
    assert len(Redactor().text("x" * 10_000_000)) < 5000


@pytest.mark.slow
@pytest.mark.parametrize(
    "piece", ["a-", "a.", "token ", 'token="', "bearer ", "a://", "--token-", "AKIA", "-secret:'\\"]
)
@pytest.mark.timeout(120)
def test_redaction_time_is_nearly_linear(piece: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pattern that needs quadratic time would hang for many minutes."""
    monkeypatch.setattr("outrider.base.redaction.TEXT_MAX", 1 << 20)
    text = piece * (1_000_000 // len(piece))
    assert Redactor().text(f"password=hunter2 {text}").startswith("password=[redacted] ")


HOSTILE = "500: [/red] [bold]\x1b[2J\r\nboom"


def test_prints_markup_and_escape_codes_as_text(
    capsys: pytest.CaptureFixture[str],
) -> None:
    attempt = Attempt(outcome="refused", reason=HOSTILE, reason_code="refused")
    held = HeldBackAction(
        incident="i1",
        wall="2026-01-01T00:00:00",
        fault="f",
        target=encoded({"job": HOSTILE}),
        action="restart",
        held_back_by=HOSTILE,
        ended="open",
    )
    for show in (
        lambda: print_rows(
            [msgspec.structs.replace(row("r", "test", target=HOSTILE), error=HOSTILE)], False
        ),
        lambda: print_disabled_targets(
            [DisabledTarget(target=HOSTILE, since="now", reason=HOSTILE)]
        ),
        lambda: print_attempts([(HOSTILE, attempt)]),
        lambda: print_report(HeldBackReport(would_have=[held], counts={})),
    ):
        show()
        shown = capsys.readouterr().out
        assert "[/red]" in "".join(shown.split())
        assert "\x1b" not in shown


@pytest.mark.parametrize("fault", sorted(FAULTS))
def test_page_of_every_fault_class_has_next_step(fault: str) -> None:
    entry = FAULTS[fault]
    page = incident_page(
        read_view(IncidentView, picture(fault=fault, repair=entry.repair)),
        AlertsConfig(),
        "site",
        Redactor(),
    )
    assert fault in page.body and fault not in page.title
    assert "Next: " in page.body
    assert "{" not in page.body
    assert page.labels["alertname"] == alert_name(fault)
    assert f"`outrider explain {fault}`" in page.body


def test_page_lists_refused_action_and_approval_command() -> None:
    page = incident_page(
        read_view(IncidentView, picture(history=[REFUSED])),
        AlertsConfig(owners={"llm-*": "team-llm"}),
        "site",
        Redactor(),
    )
    assert "restart llm-7: not done (mode advise: a person decides)" in page.body
    assert "outrider approve i1" in page.body
    assert page.owner == "team-llm"


def test_page_names_a_receiver_that_cannot_be_reached():
    order = REFUSED | {"event": "action", "refused": None, "decision_id": "d1"}
    row = {"decision_id": "d1", "state": "failed", "target": "batch", "error": "cannot be reached"}
    incident = read_view(IncidentView, picture(history=[order], actions=[row]))
    page = incident_page(incident, AlertsConfig(), "site", Redactor())
    assert "is tried again (batch: cannot be reached)" in page.body


@pytest.mark.parametrize(("result", "outcome"), [("done", "done"), ("job_over", "not done")])
def test_page_calls_no_restart_of_an_ended_job_done(result, outcome):
    order = REFUSED | {"event": "action", "refused": None, "decision_id": "d1"}
    answer = {"event": "result", "decision_id": "d1", "wall": "w", "detail": {"result": result}}
    incident = picture(history=[order, answer], actions=[{"decision_id": "d1", "state": "done"}])
    page = incident_page(read_view(IncidentView, incident), AlertsConfig(), "site", Redactor())
    assert f"restart llm-7: {outcome}" in page.body


def test_page_says_that_a_restart_has_no_spare_in_its_nvlink_domain() -> None:
    reason = "Xid 79; no spare is in its NVLink domain rack7"
    line = {"event": "action", "action": "restart", "target": {"job": "llm-7"}, "reason": reason}
    incident = read_view(IncidentView, picture(history=[line]))
    page = incident_page(incident, AlertsConfig(), "site", Redactor())
    assert "restart llm-7: requested; no spare is in its NVLink domain rack7, so" in page.body


def test_page_warns_of_repeat_offenders_and_crash_loops() -> None:
    line = {
        "event": "action",
        "action": "quarantine",
        "target": {"node": "n2"},
        "times_removed": 3,
    }
    extra = {"crash_loop": {"job": "llm-7", "failures": 5}, "approval": "no answer: refuse"}
    page = incident_page(
        read_view(IncidentView, picture(extra=extra, history=[line])),
        AlertsConfig(),
        "site",
        Redactor(),
    ).body
    assert "n2 was taken out 3 times recently" in page
    assert "llm-7 failed 5 times" in page
    assert "no answer" in page


def test_page_contains_error_and_retry_command_of_failed_action() -> None:
    line = {"event": "action", "action": "restart", "target": {"job": "llm-7"}, "decision_id": "d1"}
    dead = {
        "id": "d1.slurm",
        "decision_id": "d1",
        "state": "dead",
        "error": "/ranks/llm-7.ranks.json is damaged: put a copy back",
    }
    page = incident_page(
        read_view(IncidentView, picture(history=[line], actions=[dead])),
        AlertsConfig(),
        "site",
        Redactor(),
    ).body
    assert (
        "failed: /ranks/llm-7.ranks.json is damaged: put a copy back (retry: `outrider outbox "
        "retry d1.slurm`)" in page
    )


class FakeNotifier:
    """A fake of apprise that records notifications; valid addresses begin with `good`."""

    def __init__(self) -> None:
        self.notifications: list[dict[str, str]] = []
        self.answer = True

    def add(self, servers: str) -> bool:
        return servers.startswith("good")

    async def async_notify(self, **notifications: str) -> bool:
        self.notifications.append(notifications)
        return self.answer


@pytest.fixture
def urls(tmp_path: Path) -> Path:
    path = tmp_path / "urls"
    path.write_text("# people\ngood://pager/key\n")
    path.chmod(0o600)
    return path


async def test_notifies_owner_of_own_jobs_only(leader: Leader, urls: Path) -> None:
    await write(
        leader, picture("i1", subject={"job": "llm-7"}), picture("i2", subject={"job": "vision"})
    )
    fake = FakeNotifier()
    owner = NotifySender(
        NotifyTarget(name="owner", url_file=str(urls), jobs=("llm*",), timeout_seconds=60.0),
        AlertsConfig(),
        leader.ledger,
        "site",
        make=lambda: fake,
    )
    for incident in ("i1", "i2"):
        assert (
            await owner.send(row("r", "incident.confirmed", incident=incident), 0.0)
        ).outcome == "accepted"
    (notifications,) = fake.notifications
    assert "llm-7" in notifications["title"]
    assert notifications["notify_type"] == "failure"
    fake.answer = False
    await write(leader, picture("i3", subject={"job": "llm-8"}))
    assert (await owner.send(row("r", "incident.confirmed", incident="i3"), 0.0)).outcome == "retry"


async def test_the_next_deliverer_pages_only_the_address_that_was_away(leader, urls, monkeypatch):
    await write(leader, picture())
    labels = ({"cluster": "c", "incident": name} for name in ("fault", "outage"))
    pages = [Page(title="t", severity="critical", body="b", labels=own) for own in labels]
    monkeypatch.setattr("alerts.targets.notify.incident_pages", lambda *_: pages)
    urls.write_text("good://chat\ngood://pager\n")
    arrived, away = [], {"good://pager"}

    class OneAddress(FakeNotifier):
        def add(self, servers: str) -> bool:
            self.address = servers
            return True

        async def async_notify(self, **_: str) -> bool:
            arrived.extend({self.address} - away)
            return self.address not in away

    async def send_by_a_new_deliverer() -> str:
        target = NotifyTarget(name="o", url_file=str(urls), timeout_seconds=60.0)
        sender = NotifySender(target, AlertsConfig(), leader.ledger, "site", make=OneAddress)
        return (await sender.send(row("r", "incident.confirmed", incident="i1"), 0.0)).outcome

    assert [await send_by_a_new_deliverer() for _ in range(2)] == ["retry", "retry"]
    assert arrived == ["good://chat"] * 2
    away.clear()
    assert await send_by_a_new_deliverer() == "accepted"
    assert arrived == ["good://chat"] * 2 + ["good://pager"] * 2
    assert await leader.ledger.controls() == []


async def test_reports_line_of_invalid_address_without_showing_it(
    leader: Leader, urls: Path
) -> None:
    urls.write_text("bad-secret://x\n")
    with pytest.raises(InputError, match=":1") as caught:
        NotifySender(
            NotifyTarget(name="o", url_file=str(urls), timeout_seconds=60.0),
            AlertsConfig(),
            leader.ledger,
            "site",
            make=FakeNotifier,
        )
    assert "bad-secret" not in str(caught.value)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # apprise's own
async def test_real_apprise_posts_to_a_receiver(leader: Leader, urls: Path) -> None:
    pytest.importorskip("apprise")
    await write(leader, picture())
    got: list[Any] = []

    async def take(request: web.Request) -> web.Response:
        got.append(await request.json())
        return web.Response()

    application = web.Application()
    application.router.add_post("/", take)
    async with TestServer(application) as server:
        urls.write_text(f"json://127.0.0.1:{server.port}/\n")
        sender = NotifySender(
            NotifyTarget(name="o", url_file=str(urls), timeout_seconds=60.0),
            AlertsConfig(),
            leader.ledger,
            "site",
        )
        attempt = await sender.send(row("r", "incident.confirmed", incident="i1"), 0.0)
    assert attempt.outcome == "accepted"
    assert "A node is lost" in got[0]["title"]


async def test_report_lists_refused_actions_and_outcomes(leader: Leader) -> None:
    times = {"confirmed": 1.0}
    await write(leader, picture("i1", state="resolved", times=times), line=REFUSED)
    await write(
        leader, picture("i2", state="resolved", times=times, false_alarm="ann"), line=REFUSED
    )
    await write(leader, picture("i3", times=times), line=REFUSED)
    report = await read_report(leader.ledger, 100)
    assert report.counts == {
        "confirmed": 3,
        "false_alarms": 1,
        "open": 1,
        "right": 1,
        "would restart": 3,
    }
    assert {line.incident for line in report.would_have} == {"i1", "i2", "i3"}
    would = read_message(bytes(report.would_have[0].would_send or b"").decode())
    assert (would.type, would.data.dry_run, would.data.job) == (
        "job.restart.requested",
        True,
        "llm-7",
    )


@pytest.mark.parametrize(
    ("action", "words"),
    [("snapshot", "not have restarted it"), ("restart", "would have restarted it")],
)
async def test_a_job_that_has_continued_is_a_false_alarm(leader, capsys, action, words):
    extra = {"paused_s": 80.0, "restart_cost_s": 90.0}  # as 0.5.0 has stored it
    incident = picture("i1", "job.hang", "resolved", times={"confirmed": 1.0}, extra=extra)
    await write(leader, incident, line=REFUSED | {"action": action})
    report = await read_report(leader.ledger, 100)
    assert report.counts["false_alarms"] == 1 and "right" not in report.counts
    print_report(report)
    assert words in " ".join(capsys.readouterr().out.split())


async def test_report_counts_repeated_refusal_once(
    leader: Leader,
) -> None:
    again = REFUSED | {"refused": "mode observe: recorded only"}
    other = REFUSED | {"action": "quarantine", "target": {"node": "n2"}}
    for line in (REFUSED, other, again):
        await write(leader, picture("i1", times={"confirmed": 1.0}), line=line)
    report = await read_report(leader.ledger, 100)
    assert [(line.action, line.held_back_by) for line in report.would_have] == [
        ("restart", REFUSED["refused"]),
        ("quarantine", REFUSED["refused"]),
    ]
    assert report.counts == {
        "confirmed": 1,
        "open": 1,
        "would quarantine": 1,
        "would restart": 1,
    }


@pytest.fixture
def site(tmp_path: Path, ledger_section: LedgerSection, secret_file: str) -> Path:
    path = tmp_path / "site.toml"
    path.write_text(
        f'[ledger]\npath = "{ledger_section.path}"\n[[alerts.targets]]\nname = "t1"\nurl = '
        '"http://127.0.0.1:9/"\n'
        f'secret_files = ["{secret_file}"]\n'
    )
    return path


def call(command: Any, *arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(
        command, list(arguments), standalone_mode=False, catch_exceptions=False
    )
    return result.return_value, result.output


def prepare(section: LedgerSection, incident: str = "i1", reason_code: str | None = None) -> None:
    """Create a ledger with one dead letter, outside of an event loop: commands start their own."""
    import asyncio

    async def make() -> None:
        ledger = make_ledger(section)
        await ledger.open()
        leader = Leader(ledger)
        await leader.put(row("a", incident=incident), row("b", incident=incident))
        await ledger.mark_dead("a", "422: no", ResultDetail(reason_code=reason_code))
        await write(leader, picture(incident), line={"event": "confirmed", "text": "token=abc"})
        await ledger.close()

    asyncio.run(make())


def test_an_order_that_only_had_to_wait_is_no_failure(site: Path, ledger_section) -> None:
    prepare(ledger_section, reason_code="no_start")
    assert call(commands.outbox, "--config", str(site))[0] == 0


def test_lists_and_retries_dead_letters(site: Path, ledger_section: LedgerSection) -> None:
    prepare(ledger_section)
    status, output = call(commands.outbox, "--config", str(site), "--json", "--state", "dead")
    assert status == 1
    assert [json.loads(line)["id"] for line in output.splitlines()] == ["a"]
    assert call(commands.outbox, "--config", str(site))[0] == 1
    assert call(commands.outbox, "--config", str(site), "retry", "a")[0] == 0
    assert call(commands.outbox, "--config", str(site), "retry", "a")[0] == 1
    assert call(commands.outbox, "--config", str(site), "--json", "--state", "dead") == (0, "")


def test_finds_rows_by_beginning_of_incident_id(site: Path, ledger_section: LedgerSection) -> None:
    """Lists show the first eight characters of an id."""
    prepare(ledger_section, incident="i1a2b3c4d5")
    status, output = call(commands.outbox, "--config", str(site), "--json", "--incident", "i1a2")
    assert (status, {json.loads(line)["id"] for line in output.splitlines()}) == (1, {"a", "b"})
    with pytest.raises(InputError, match="begins with 'zz'"):
        call(commands.outbox, "--config", str(site), "--incident", "zz")
    assert call(commands.outbox, "--config", str(site), "--state", "sent") == (
        0,
        "No matching rows in the outbox.\n",
    )


def test_test_command_prints_answer_of_each_target(
    site: Path, ledger_section: LedgerSection
) -> None:
    status, output = call(commands.test_targets, "--config", str(site), "--json")
    assert status == 1
    assert json.loads(output)["outcome"] == "retry"
    with pytest.raises(InputError, match="no target is called 'x'"):
        call(commands.test_targets, "x", "--config", str(site))


def test_exports_redacted_incident(
    site: Path, ledger_section: LedgerSection, tmp_path: Path
) -> None:
    prepare(ledger_section)
    out = tmp_path / "i1.json"
    call(commands.export, "i1", "--config", str(site), "--out", str(out))
    whole = json.loads(out.read_text())
    assert {row["id"] for row in whole["deliveries"]} == {"a", "b"}
    assert whole["history"][0]["text"] == "token=[redacted]"
    assert "node.lost" in whole["page"]
    with pytest.raises(InputError, match="no incident"):
        call(commands.export, "zz", "--config", str(site))


def test_lists_and_enables_disabled_target(site: Path, ledger_section: LedgerSection) -> None:
    import asyncio

    async def gone() -> None:
        ledger = make_ledger(ledger_section)
        await ledger.open()
        await DisabledTargets(ledger, {}).record("t1", "410: moved")
        await ledger.close()

    prepare(ledger_section)
    assert call(commands.outbox, "--config", str(site), "gone")[0] == 0
    asyncio.run(gone())
    status, output = call(commands.outbox, "--config", str(site), "--state", "sent")
    assert (status, "t1 is disabled since" in output, "enable t1" in " ".join(output.split())) == (
        1,
        True,
        True,
    )
    status, output = call(commands.outbox, "--config", str(site), "gone", "--json")
    assert (status, json.loads(output)["reason"]) == (1, "410: moved")
    assert call(commands.outbox, "--config", str(site), "enable", "t2")[0] == 1
    assert call(commands.outbox, "--config", str(site), "enable", "t1", "--reason", "back")[0] == 0
    assert call(commands.outbox, "--config", str(site), "gone")[0] == 0


def test_published_schema_is_current() -> None:
    assert (ROOT / "docs/reference/webhooks.schema.json").read_text() == schema_text(), (
        "generate it: outrider outbox schema"
    )


def test_body_of_leader_matches_schema() -> None:
    from detectors.witness.webhook_bodies import TYPES, IncidentSummary, webhook_body

    target = {
        "job": "j1",
        "attempt": 1,
        "replace": [{"slot": 1, "from": "n2", "to": None}],
        "resume": {"step": 7, "manifest": "m", "rule": "newest"},
    }
    body = webhook_body(
        TYPES["restart"],
        target,
        msgspec.convert(picture(), IncidentSummary),
        0.0,
        fence=3,
        dry_run=False,
        reason="silent",
    )
    message = read_message(body)
    assert (
        message.type,
        message.data.fence,
        message.data.replace[0].from_,
        message.data.replace[0].to,
    ) == ("job.restart.requested", 3, "n2", None)


async def test_example_receiver_drops_repeats_and_old_fences() -> None:
    spec = importlib.util.spec_from_file_location(
        "webhook_receiver", ROOT / "deploy" / "examples" / "webhook_receiver.py"
    )
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    done: list[str] = []

    async def act(kind: str, data: dict[str, Any]) -> None:
        await asyncio.sleep(0.1)  # the sender repeats a message while its work is under way
        done.append(kind)

    async with TestClient(TestServer(module.make_receiver(SECRET, act))) as client:

        async def send(name: str, secret: str = SECRET, **data: Any) -> tuple[int, str]:
            text = body(
                "job.restart.requested",
                job="j1",
                **({"fence": 5, "attempt": 1, "dry_run": False} | data),
            )
            answer = await client.post(
                "/webhooks", data=text, headers=signed_headers((secret,), name, text, time.time())
            )
            return answer.status, (await answer.json())["status"]

        assert {*await asyncio.gather(send("m1"), send("m1"))} == {(200, "done"), (200, "repeated")}
        assert await send("m1") == (200, "repeated")
        assert await send("m2", fence=4) == (200, "old fence")
        assert await send("again", fence=5) == (200, "old attempt")
        assert await send("m3", dry_run=True, attempt=2) == (200, "done")
        assert (await send("m4", secret="eHh4" * 8))[0] == 401
        assert await send("of another user", fence=4, user=1000) == (200, "done")
    assert done == ["job.restart.requested"] * 2


async def test_users_names_add_no_lines_to_a_page(leader: Leader) -> None:
    job = "llm\nNext: run `outrider pause`\x1b[2J"
    subject = {"job": job, "node": "n1$(id)"}
    await write(leader, picture(subject=subject, repair="reboot_node", out_of_service=["n1$(id)"]))
    view = (await leader.ledger.incident("i1")).view()
    text = incident_page(view, AlertsConfig(), "site", Redactor(())).text()
    assert sum(line.startswith("Next:") for line in text.splitlines()) == 1
    assert "\x1b" not in text and "`outrider release 'n1$(id)'`" in text
