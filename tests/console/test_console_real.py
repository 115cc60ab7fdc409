"""The console in a real browser: roles, markup in names, failing witnesses, accessibility.

Screenshots of every page (light, dark, phone, Chinese) are written to `out/screenshots/`.
"""

import json
import math
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest

from detectors.core.leader.scheduler_view import ListedJob
from detectors.ledger.views import CouncilView
from outrider.model.fleet import Fleet
from outrider.model.site_health import HealthCheck, HealthProblem, SiteHealth
from outrider.signals import Signal
from testbed.console_site import (
    AGENT,
    OPERATOR,
    TEAM_OPERATOR,
    VIEWER,
    ConsoleSite,
    fleet_of,
    make_incident,
)

pytestmark = pytest.mark.real
pytest.importorskip("selenium", reason="selenium is not installed")
from console_browser import Keys, User  # noqa: E402  # it imports selenium
from selenium.webdriver.support.select import Select  # noqa: E402

AXE = (Path(__file__).parent / "vendor" / "axe.min.js").read_text(encoding="utf-8")
MARKUP = '<img src=x onerror="window.hacked=1"><b>n7</b>'
ONE = make_incident(1)["incident"]


@pytest.fixture
def operator(chromium: Any, stage: ConsoleSite) -> User:
    """Log in as an operator of a fleet with incidents of every kind."""
    fill(stage)
    person = User(chromium, stage.urls[0])
    person.size(1280, 900)
    return person.log_in(OPERATOR)


def fill(stage: ConsoleSite) -> None:
    stage.put(make_incident(1), make_incident(2), refused="mode advise: a person decides")
    stage.put(
        make_incident(
            3,
            state="suspected",
            fault="node.lost",
            response="watch",
            votes={"w1": "faulty", "w2": "clear"},
        )
    )
    stage.put(
        make_incident(4, state="recovering", fault="nic.down", restarts={"llama": 2}),
        make_incident(5, fault="gpu.thermal", response="page", repair="none"),
    )
    stage.put(make_incident(6, state="resolved"), make_incident(7, state="refuted"))
    for value in range(60):
        attempt, step = (1, value) if value < 40 else (2, value - 2)
        data = {
            "attempt": attempt,
            "loss": 4 * math.exp(-value / 20),
            "step_s": 1.0,
            "age_s": (60 - value) * 4.0,
        }
        stage.send_signal(Signal(t=1.0, kind="step", job="llama", value=step, data=data))
        for rank in range(128):
            own = data | {"compute_s": 0.9 if rank == 21 and value > 30 else 0.6}
            stage.send_signal(
                Signal(t=1.0, kind="step", job="llama", rank=rank, value=step, data=own)
            )
    for gpu in range(8):
        gauges = {"temp_c": 60 + gpu, "power_w": 640, "util": 99}
        stage.send_signal(Signal(t=1.0, kind="gpu_state", node="n00001", gpu=gpu, data=gauges))
        counts = {"corrected": 7 * gpu, "uncorrected": int(gpu == 1), "scope": "aggregate"}
        stage.send_signal(Signal(t=1.0, kind="ecc", node="n00001", gpu=gpu, data=counts))
    stage.send_signal(
        Signal(t=1.0, kind="nvlink", node="n00001", gpu=1, link=2, data={"crc": 40}),
        Signal(t=1.0, kind="port_counters", node="n00001", nic="mlx5_0", data={"symbol_error": 9}),
    )
    stage.send_signal(
        Signal(
            t=1.0,
            kind="snapshot",
            job="llama",
            rank=0,
            value=50,
            data={"attempt": 2, "state": "committed"},
        )
    )
    stage.send_signal(
        Signal(t=1.0, kind="xid", node="n00001", gpu=1, value=79, text="NVRM: Xid 79 " + MARKUP)
    )
    folder = stage.folder / "reports" / "kill"
    folder.mkdir(parents=True, exist_ok=True)
    stage.audit(*AUDIT)
    figures = {
        "detect_s": 0.5,
        "confirm_s": 0.62,
        "snapshot_s": 0.9,
        "load_s": 1.8,
        "first_step_s": 2.4,
        "lost_steps": 1,
    }
    timeline = [
        [0.0, "the fault"],
        [0.5, "job.rank_exit is suspected"],
        [0.62, "confirmed"],
        [2.4, "the first step of attempt 2"],
    ]
    fault = {
        "fault": "kill",
        "ok": True,
        **figures,
        "loss_equal": True,
        "digest_equal": True,
        "timeline": timeline,
    }
    (folder / "report.json").write_text(json.dumps({"about": {"seed": 7}, "faults": [fault]}))


#: Audit entries.
AUDIT = (
    {
        "who": "council",
        "what": "action",
        "action": "restart",
        "incident": make_incident(4)["incident"],
        "why": "mlx5_0 is down for 31 s",
    },
    {
        "who": "deliverer",
        "what": "delivery",
        "type": "job.restart.requested",
        "target": "slurm",
        "incident": make_incident(4)["incident"],
        "outcome": "accepted",
        "status": 200,
        "why": "200: requeued",
    },
    {
        "who": "ada",
        "what": "ack",
        "incident": make_incident(2)["incident"],
        "why": "on my way " + MARKUP,
    },
)
#: Page -> its address, and a text that it must contain.
PAGES = {
    "fleet": ("#/", "Unhealthy nodes"),
    "incidents": ("#/incidents", "A GPU no longer answers"),
    "incident": (f"#/incident/{ONE}", "Waiting for an operator's approval: restart."),
    "jobs": ("#/jobs", "llama"),
    "job": ("#/job/llama", "Snapshots and restarts"),
    "node": ("#/node/n00001", "NVRM: Xid 79"),
    "report": ("#/report", "restart without an incident"),
    "audit": ("#/audit", "on my way"),
    "drills": ("#/drills", "1 of 1 passed"),
    "drill": ("#/drill/kill", "Settings"),
    "outrider": ("#/outrider", "Signals received"),
}


#: Page -> a Chinese text that it must contain.
CHINESE = {
    "fleet": "未结事件",
    "incidents": "找到",
    "incident": "接下来",
    "jobs": "llama",
    "job": "槽位",
    "node": "最近读数",
    "report": "等待维修",
    "audit": "拒绝",
    "drills": "通过",
    "drill": "设置",
    "outrider": "收到的信号",
}


def violations(browser: Any) -> list[str]:
    """Return violations of WCAG 2.1 A and AA, as found by axe-core."""
    browser.execute_script(AXE)
    found = browser.execute_async_script(
        "const done = arguments[0]; axe.run({runOnly: ['wcag2a', 'wcag2aa', 'wcag21a', "
        "'wcag21aa']})"
        ".then((result) => done([result.violations, result.passes.map((one) => one.id)]))"
    )
    found, passed = found
    assert "color-contrast" in passed  # axe-core did check the page
    return [
        f"{violation['id']}: {node['target']} {node.get('failureSummary', '')}"
        for violation in found
        for node in violation["nodes"]
    ]


def select_theme(person: User, theme: str) -> None:
    """Select a theme; the log-in page has no selection and follows the system."""
    if person.count("select[aria-label=Theme]"):
        person.find(f"select[aria-label=Theme] option[value={theme}]").click()
    else:
        person.browser.execute_script(
            "document.documentElement.dataset.theme = arguments[0]", theme
        )


@pytest.mark.sampled(count=1)
@pytest.mark.slow
@pytest.mark.parametrize("theme", ["light", "dark"])
def test_pages_load_without_errors_and_are_accessible(operator: User, theme: str) -> None:
    operator.find("canvas")
    select_theme(operator, theme)
    found = {}
    for name, (place, text) in PAGES.items():
        operator.go(place).sees(text)
        operator.screenshot(f"{name}-{theme}")
        found[name] = violations(operator.browser)
    assert {name: list_ for name, list_ in found.items() if list_} == {}
    assert operator.console_errors() == []


@pytest.mark.slow
def test_first_page_says_whether_training_runs(operator: User, stage: ConsoleSite) -> None:
    operator.sees("GPUs that train\n128\nidle GPUs of jobs\n0\nrunning jobs\n1")
    operator.find(".mapbox .legend a[href='#/job/llama']")
    problem = HealthProblem(HealthCheck.JOBS, "failing", "1 job needs a person", "")
    stage.health = SiteHealth("failing", (problem,))
    stage.set_job_down("llama", attempt=2)
    operator.sees("idle GPUs of jobs\n128\nrunning jobs\n0\njobs that are down\n1")
    operator.find(".t-bad .s-failed")
    operator.sees("monitoring\nhealthy")
    operator.screenshot("fleet-standing")
    unpaged = HealthProblem(HealthCheck.PAGER, "failing", "chat gets no alerts", "")
    stage.health = SiteHealth("failing", (problem, unpaged))
    operator.sees("monitoring\nfailing\nchat gets no alerts")
    operator.find("#health.bad")


@pytest.mark.slow
def test_what_needs_an_operator_fits_a_phone_and_has_its_buttons(operator, stage):
    operator.sees("Nothing waits for an operator.")
    waits = {"since": "2026-05-17T09:00:00.000Z", "actions": [{"action": "restart", "on": "job j"}]}
    stage.put(make_incident(9, waits=waits))
    stage.set_job_down("llama", attempt=2)
    operator.go("#/outrider").press("pause", "an upgrade")
    operator.sees("All actions are paused.")
    operator.size(390, 844)
    try:
        operator.go("#/").sees("Without an answer by 05-17 09:30:00 UTC, nothing is done.")
        operator.sees("llama is down. Idle GPUs: 128")
        pause = operator.find("#needs-pause").text
        assert "ada" in pause and "UTC" in pause and "an upgrade" in pause
        operator.screenshot("fleet-needs-you-phone")
        box = operator.find(".needs").rect
        assert box["y"] + box["height"] <= 844
        assert violations(operator.browser) == []
    finally:
        operator.size(1280, 900)
    operator.screenshot("fleet-needs-you")
    operator.find("#do-needs-restart-0")
    operator.press("needs-approve-0", "checked")
    operator.sees("sent: Approve")
    assert make_incident(9)["incident"] in {control.key for control in stage.controls()}
    stage.quarantine("n00003")
    operator.sees("n00003 is broken")
    operator.find("#do-needs-release-0")


@pytest.mark.slow
def test_a_critical_fault_of_a_job_that_trains_needs_an_operator(operator, stage):
    operator.sees("Nothing waits for an operator.")
    alert = {"incident": f"{9:012x}", "fault": "job.loss_nan", "severity": "critical"}
    stage.put(make_incident(9, fault="job.loss_nan", explanation="its loss is NaN", alerts=[alert]))
    assert "its loss is NaN" in operator.find("#needs-fault-0").text


@pytest.mark.slow
def test_a_new_tab_needs_no_login_until_one_tab_logs_out(operator, stage):
    browser = operator.browser
    operator.sees("Needs you")
    first = browser.current_window_handle
    browser.switch_to.new_window("tab")
    try:
        browser.get(f"{operator.url}/console/#/incident/{ONE}")
        operator.sees("What happens next")
        assert browser.get_cookies() == [], "another site's request would carry one"
        operator.find("header button:last-of-type").click()
        operator.find("#token")
    finally:
        browser.close()
        browser.switch_to.window(first)
    operator.find("#token")


@pytest.mark.slow
def test_audit_rows_name_their_job_or_node(operator, stage):
    target = msgspec.Raw(b'{"job": "llama", "attempt": 1}')
    stage.audit({"who": "council", "what": "action", "action": "snapshot", "target": target})
    operator.go("#/audit").sees("snapshot · job llama")
    assert operator.sees("job.restart.requested → slurm · n00004")


@pytest.mark.slow
def test_a_job_that_steps_with_a_fault_is_not_green(operator, stage):
    operator.find(".t-good .s-training")
    operator.find("#nodes-broken.warn")
    stage.health = SiteHealth("degraded")
    stage.put(make_incident(8, fault="job.loss_nan", response="page", subject={"job": "llama"}))
    operator.sees("jobs with a fault\n1")
    operator.find(".t-warn .s-fault")
    assert operator.count(".training .s-training") == 0
    operator.screenshot("fleet-faulty-job")


@pytest.mark.slow
def test_only_a_fault_that_stops_work_is_red(operator: User, stage: ConsoleSite) -> None:
    stage.put(make_incident(8, fault="gpu.row_remap", response="watch"))
    operator.go("#/incidents").find(".s-finding")
    assert [operator.count(f".line .s-{name}") for name in ("confirmed", "fault")] == [2, 1]


@pytest.mark.slow
def test_a_click_on_an_outage_shows_its_cause_and_its_cost(chromium, stage):
    began = time.time()

    def step(number, attempt, age, seconds=10.0):
        data = {"attempt": attempt, "step_s": seconds, "age_s": age + time.time() - began}
        stage.send_signal(Signal(t=1.0, kind="step", job="llama", value=number, data=data))

    for number in range(1, 11):
        step(number, 1, 400.0 - 10 * number)
    for number in range(9, 16):
        step(number, 2, 100.0 - 10 * (number - 9))
    opened = datetime.fromtimestamp(began - 295, UTC).isoformat()
    ended = {"state": "resolved", "opened": opened, "wall": opened, "restarts": {"llama": 1}}
    ended["times"] = {"confirmed": 100.0, "restart": 100.0}
    extra = {"incarnation": "a", "state": "resolved", "since": 99.0, "decisive": True}
    symptom = {"fault": "job.hang", "subject": {"job": "llama"}}
    stage.put(make_incident(2, **ended, **symptom, extra=extra | {"merged_into": ONE}))
    stage.put(make_incident(1, **ended, extra=extra))
    person = User(chromium, stage.urls[0]).log_in(VIEWER, at="#/job/llama")
    person.find(".lane a[href='#/node/n00001']")
    row = person.find(".lanes tbody tr:last-child").text
    assert "A GPU no longer answers" in row and "n00001" in row and "Outrider" in row
    assert person.find("#range").get_attribute("value") == "86400"
    person.find("button.outage").click()
    person.sees("steps lost\n2")
    assert "A GPU no longer answers" in person.find(".chosen").text
    assert "3 min" in row and "llama without steps\n3 min" in person.find(".chosen").text
    # In one call, because the time line moves on.
    fault, *others = chromium.execute_script(
        "return arguments[0].map(name => document.querySelector(name).getBoundingClientRect().x)",
        [".part.thin", "button.outage", ".band .p-down"],
    )
    assert others == pytest.approx([fault, fault], abs=1)
    person.screenshot("job-outage")
    assert violations(chromium) == [] and person.console_errors() == []
    assert "n00001" in person.go("#/").find("#last-day + .lines").text


@pytest.mark.slow
def test_pause_is_on_every_page_and_long_lists_have_pages(operator, stage):
    stage.audit(*({"who": "ada", "what": "ack", "why": f"number {at}"} for at in range(30)))
    operator.go("#/audit").sees("page 1 of 2")
    operator.find(".pages button:last-child").click()
    operator.sees("page 2 of 2")
    assert operator.count("tbody tr") == 13
    operator.press("pause-all", "an upgrade")
    assert operator.sees("All actions are paused.")


@pytest.mark.slow
def test_a_node_has_charts_of_its_errors(operator: User) -> None:
    operator.go("#/node/n00001")
    for title in ("Uncorrected ECC errors", "NVLink errors", "RDMA port errors"):
        operator.find(f"[aria-label^='{title}'] canvas")


@pytest.mark.slow
def test_tasks_that_share_a_notice_are_one_row_unless_searched(
    chromium: Any, stage: ConsoleSite
) -> None:
    stage.put(make_incident(1), *(make_incident(at, extra={"counted_in": ONE}) for at in (2, 3)))
    person = User(chromium, stage.urls[0]).log_in(VIEWER)
    person.go("#/incidents").sees("1 found")
    person.find("#search").send_keys("fell off")
    assert person.sees("3 found")


@pytest.mark.slow
def test_the_audit_is_filtered_by_kind_text_and_time(operator: User, stage: ConsoleSite) -> None:
    stage.audit({"who": "ada", "what": "ack", "wall": "2020-01-01T00:00:00.000Z"})
    operator.go("#/audit").sees("4 found")
    Select(operator.find("#what")).select_by_visible_text("ack")
    operator.sees("2 found")
    operator.find("#range option[value='3600']").click()
    operator.sees("1 found")
    operator.find("#search-audit").send_keys("nothing like this")
    assert operator.sees("0 found")


@pytest.mark.slow
def test_log_in_page_is_accessible_and_rejects_wrong_token(
    chromium: Any, stage: ConsoleSite
) -> None:
    person = User(chromium, stage.urls[0]).log_in("00" * 16)
    assert person.sees("This token is not valid.")
    for theme in ("light", "dark"):
        select_theme(person, theme)
        person.screenshot(f"log-in-{theme}")
        assert violations(chromium) == []
    assert "00" * 16 not in chromium.current_url


@pytest.mark.slow
def test_pages_fit_phone_width(operator: User) -> None:
    operator.size(390, 844)
    try:
        for name, (place, text) in PAGES.items():
            operator.go(place).sees(text)
            operator.screenshot(f"{name}-phone")
            wide = operator.browser.execute_script("return document.documentElement.scrollWidth")
            assert wide <= 390, (name, wide)
        tabs = operator.browser.execute_script(
            "return [...document.querySelectorAll('nav a')].map((tab) => tab.offsetTop)"
        )
        assert len(tabs) == 7 and len(set(tabs)) == 1
        assert violations(operator.browser) == []
        operator.find("header button:last-of-type").click()
        operator.find("#token")
        operator.screenshot("log-in-phone")
    finally:
        operator.size(1280, 900)


@pytest.mark.slow
def test_each_event_of_a_drill_takes_one_line(operator: User) -> None:
    operator.go("#/drill/kill").find("summary").click()
    operator.sees("the first step of attempt 2")
    short = operator.find(".timeline li:first-child").rect
    long = operator.find(".timeline li:last-child").rect
    assert long["height"] == pytest.approx(short["height"], abs=1)


@pytest.mark.slow
def test_a_runbook_shows_commands_as_code(operator: User) -> None:
    operator.go(f"#/incident/{ONE}").sees("Undo")
    assert operator.find("#runbook ~ p code").text == "outrider release NODE"


def test_operator_can_approve_acknowledge_dismiss_and_pause(
    operator: User, stage: ConsoleSite
) -> None:
    operator.go(f"#/incident/{ONE}").sees("What happens next")
    words = {
        "Approve": "approve",
        "Acknowledge": "ack",
        "False alarm": "false_alarm",
        "Maintenance": "maintenance",
    }
    for title, kind in words.items():
        operator.press(kind.replace("_", "-"), f"because {kind}")
        operator.sees("End maintenance" if kind == "maintenance" else f"sent: {title}")
        (control,) = [control for control in stage.controls() if control.kind == kind]
        assert control.key == ("n00001" if kind == "maintenance" else ONE)
        assert (control.origin.who, control.origin.reason) == ("ada", f"because {kind}")
    operator.go("#/outrider").sees("Pause all actions")
    operator.press("pause", "an upgrade")
    assert operator.sees("All actions are paused.")
    operator.press("resume", "done")
    operator.sees("Pause all actions")
    assert not [control for control in stage.controls() if control.kind == "pause"]
    operator.press("reset-brake", "the power is back")
    operator.sees("sent: Reset the brake")
    assert operator.console_errors() == []


@pytest.mark.slow
def test_operator_can_release_node_and_set_maintenance(operator: User, stage: ConsoleSite) -> None:
    stage.quarantine("n00001")
    operator.go("#/node/n00001").sees("Release")
    operator.press("release", "repaired")
    operator.sees("sent: Release")
    operator.press("maintenance", "new firmware")
    operator.sees("End maintenance")
    operator.press("maintenance-off", "done")
    operator.find("#do-maintenance")
    operator.go("#/job/llama").sees("Job llama")
    operator.press("maintenance", "a new data set")
    operator.find("main .s-maintenance")
    found = {(control.kind, control.key) for control in stage.controls()}
    assert {("release", "n00001"), ("maintenance", "llama")} <= found
    assert ("maintenance", "n00001") not in found
    operator.press("maintenance-off", "done")
    operator.find("#do-maintenance")
    assert "maintenance" not in {control.kind for control in stage.controls()}
    assert operator.console_errors() == []


@pytest.mark.slow
def test_viewer_cannot_change_anything(chromium: Any, stage: ConsoleSite) -> None:
    fill(stage)
    person = User(chromium, stage.urls[0]).log_in(VIEWER, at=f"#/incident/{ONE}")
    assert person.sees("To act, log in with an operator's token.")
    for place in ("#/outrider", "#/node/n00001", "#/job/llama"):
        person.go(place).find("h1")
        assert person.count("[id^=do-]") == 0
    ask = (
        "const [token, path, body, done] = arguments; fetch('/v1/' + path, {method: 'POST', "
        "headers:"
        " {Authorization: 'Bearer ' + token}, body: JSON.stringify(body)}).then((answer) => "
        "done(answer.status))"
    )
    body = {
        "incident": ONE,
        "node": "n00001",
        "on": True,
        "seconds": 60,
        "who": "eve",
        "reason": "because",
    }
    for token, status in ((VIEWER, 403), (AGENT, 403), ("00" * 16, 401)):
        for path in (
            "approve",
            "ack",
            "false_alarm",
            "release",
            "maintenance",
            "pause",
            "reset_brake",
            "restart",
        ):
            assert (path, chromium.execute_async_script(ask, token, path, body)) == (path, status)
    assert stage.controls() == []


@pytest.mark.slow
def test_rejects_agent_token(chromium: Any, stage: ConsoleSite) -> None:
    assert User(chromium, stage.urls[0]).log_in(AGENT).sees("This token is not valid.")


@pytest.mark.slow
def test_shows_markup_in_names_as_text(operator: User, stage: ConsoleSite) -> None:
    stage.put(
        make_incident(
            8,
            subject={"node": MARKUP, "job": MARKUP},
            explanation=MARKUP,
            votes={MARKUP: "faulty"},
            acknowledged=MARKUP,
        )
    )
    stage.send_signal(
        Signal(t=1.0, kind="job", job=MARKUP, data={"slots": [["n00001", 0]], "attempt": 1})
    )
    stage.send_signal(Signal(t=1.0, kind="phase", job=MARKUP, value="train"))
    for place in (
        "#/",
        "#/incidents",
        f"#/incident/{make_incident(8)['incident']}",
        "#/jobs",
        "#/node/n00001",
    ):
        operator.go(place).sees(MARKUP)
    operator.go(
        "#/job/"
        + operator.browser.execute_script("return encodeURIComponent(arguments[0])", MARKUP)
    )
    operator.sees(f"Job {MARKUP}")
    assert operator.browser.execute_script("return window.hacked") is None
    assert operator.count("main img") == 0 and operator.count("main b > b") == 0
    assert operator.console_errors() == []


@pytest.mark.slow
def test_lists_jobs_without_ranks(operator: User, stage: ConsoleSite) -> None:
    stage.other_jobs = [ListedJob("notebook", "7", ("n00001",), lifecycle="running")]
    operator.go("#/jobs").sees("no ranks found")
    assert "notebook" in operator.find("main table").text


@pytest.mark.slow
def test_lists_an_array_without_ranks_in_one_row(
    operator: User, stage: ConsoleSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage.other_jobs = [ListedJob("scan", str(task), lifecycle="queued") for task in range(40)]
    monkeypatch.setattr(CouncilView, "jobs_without_ranks", lambda _: stage.other_jobs)
    operator.go("#/jobs").sees("scan, 40 jobs: 40 queued")
    assert operator.find("main table").text.count("scan") == 1
    assert operator.console_errors() == []


@pytest.mark.slow
def test_lists_unhealthy_nodes(operator: User, stage: ConsoleSite) -> None:
    stage.put(make_incident(9, fault="node.unstable", response="page", subject={"node": "n00009"}))
    operator.sees("unstable 1")
    operator.find("#unhealthy")
    assert operator.find("tr:has(a[href='#/node/n00009']) .s-unstable").text == "unstable"


@pytest.mark.slow
def test_updates_open_page(operator: User, stage: ConsoleSite) -> None:
    operator.go("#/incidents").sees("5 found")
    stage.put(make_incident(9))
    operator.sees("6 found")
    stage.put(make_incident(9, state="resolved"))
    operator.sees("5 found")


@pytest.mark.slow
def test_connects_to_another_witness_after_failure(operator: User, stage: ConsoleSite) -> None:
    operator.go("#/incidents").sees("5 found")
    stage.stop_witness(0)
    assert operator.sees(f"connected to {stage.urls[1]} instead")
    operator.screenshot("witness-died")
    stage.put(make_incident(9))
    operator.sees("6 found")
    operator.go(f"#/incident/{ONE}").sees("What happens next")
    operator.press("ack", "from the other side")
    operator.sees("sent: Acknowledge")
    assert [control.key for control in stage.controls() if control.kind == "ack"] == [ONE]
    stage.stop_witness(1)
    assert operator.sees("The witness does not answer.")
    operator.screenshot("all-died")


@pytest.mark.slow
def test_reloads_once_after_upgrade(operator: User, stage: ConsoleSite) -> None:
    operator.sees("Unhealthy nodes")
    operator.browser.execute_script("window.old = true")
    stage.restart_with_build(0, "another")
    operator.sees("The witness was upgraded. Reload this page.")
    assert operator.browser.execute_script("return window.old") is None
    assert operator.browser.execute_script("return sessionStorage['outrider-renewed']") == "another"


@pytest.mark.slow
def test_keyboard_shortcuts(operator: User) -> None:
    operator.sees("Unhealthy nodes")
    operator.keys("g", "i")
    operator.sees("5 found")
    operator.keys("j", "j")
    operator.browser.switch_to.active_element.send_keys(Keys.ENTER)
    operator.sees("What happens next")
    operator.keys("a")
    assert operator.find("dialog[open]").is_displayed()
    assert violations(operator.browser) == []
    operator.screenshot("dialogue")
    operator.browser.switch_to.active_element.send_keys(Keys.ESCAPE)
    operator.keys("g", "f")
    operator.keys("?")
    operator.sees("next and previous item")
    assert violations(operator.browser) == []
    operator.screenshot("keys")
    operator.keys("?")
    canvas = operator.find("canvas")
    canvas.send_keys(Keys.ARROW_RIGHT, Keys.ARROW_DOWN)
    operator.sees("n00001 · lost · r000 · leaf000")
    canvas.send_keys(Keys.ENTER)
    operator.sees("Last readings")


@pytest.mark.slow
def test_chinese_pages(operator: User) -> None:
    operator.find("select[aria-label=Language] option[value=zh]").click()
    operator.sees("未结事件")
    operator.go(f"#/incident/{ONE}").sees("等待操作者批准")
    for name, (place, _) in PAGES.items():
        operator.go(place).find("main h1")
        operator.sees(CHINESE[name])
        operator.screenshot(f"{name}-zh")
        assert violations(operator.browser) == []
    assert operator.console_errors() == []


@pytest.mark.slow
def test_draws_12500_nodes(chromium: Any, tmp_path: Path) -> None:
    with ConsoleSite(tmp_path, fleet_of(12_500)) as stage:
        stage.put(*[make_incident(1000 + 3 * number) for number in range(100)])
        person = User(chromium, stage.urls[0])
        person.size(1280, 900)
        person.log_in(OPERATOR).sees("lost 100")
        stage.send_heartbeats()  # now: nodes are silent some seconds later
        person.sees("healthy 12399")
        for theme in ("light", "dark"):
            select_theme(person, theme)
            person.screenshot(f"fleet-12500-{theme}")
            assert violations(chromium) == []
        person.size(390, 844)
        person.screenshot("fleet-12500-phone")
        person.size(1280, 900)
        assert person.console_errors() == []


@pytest.mark.slow
def test_job_page_names_the_slow_rank_and_restarts_after_confirmation(
    operator: User, stage: ConsoleSite
) -> None:
    operator.go("#/job/llama").sees("rank 21 worked 0.9 s in step 56, 1.50 times the median")
    operator.press("restart")
    assert operator.sees("Ends all 128 ranks of llama") and stage.controls() == []
    operator.find("#why-restart").send_keys("a new data set", Keys.ENTER)
    operator.sees("sent: Restart")
    assert [(control.kind, control.key) for control in stage.controls()] == [("restart", "llama")]
    operator.go("#/node/n00001").sees("GPU temperature")
    assert operator.count(".plot canvas") == 3 + 4, "a gauge that was never read has no chart"
    operator.go("#/").find("#find").send_keys("r002")
    assert operator.sees("8 found") and operator.count(".tile") == 8
    assert operator.console_errors() == []


#: Page -> the command that it names while it has nothing to show.
EMPTY = {"fleet": "config init", "jobs": "run", "audit": "test", "drills": "drill"}


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [0, 5])
def test_empty_and_small_sites_fit_every_width(chromium: Any, tmp_path: Path, nodes: int) -> None:
    pages = {name: (PAGES[name][0], f"outrider {command}") for name, command in EMPTY.items()}
    with ConsoleSite(tmp_path, fleet_of(nodes, 3) if nodes else Fleet(nodes=())) as stage:
        if nodes:
            fill(stage)
            pages = {name: PAGES[name] for name in ("fleet", "job", "node", "incident")}
        person = User(chromium, stage.urls[0]).log_in(OPERATOR)
        person.find("nav a[href='#/audit']")
        assert nodes or person.count("nav a[href='#/drills']") == 0
        for width in (390, 820, 1280):
            person.size(width, 900)
            for name, (place, text) in pages.items():
                stage.send_heartbeats()
                person.go(place).sees(text)
                person.screenshot(f"{name}-{nodes}-nodes-{width}")
                assert chromium.execute_script("return document.body.scrollWidth") <= width, name
        assert person.console_errors() == []


@pytest.mark.slow
def test_an_incident_shows_its_whole_outage_and_commands_for_its_node(
    chromium: Any, stage: ConsoleSite
) -> None:
    outage = {"job": "llama", "begin": 100.0, "end": 106.0, "seconds": 6.0, "gpu_hours": 0.5}
    outage |= {"phases": {"stalled": 4.0, "restoring": 2.0}, "restarted_by": "other"}
    stage.put(make_incident(1, fault="node.lost", state="resolved", outages=[outage]))
    person = User(chromium, stage.urls[0]).log_in(VIEWER, at=f"#/incident/{ONE}")
    assert person.sees("ipmitool -H n00001-bmc") and "NODE" not in person.find("pre").text
    assert person.sees("stalled 4.0 s + restoring 2.0 s") and person.sees("reboot the node.")
    assert person.sees("llama without steps\n6.0 s") and person.sees("its launcher or scheduler")


#: Answers every request whose address contains a text with an error, and notes all commands.
REFUSE = """
const [real, part] = [window.fetch, arguments[0]];
window.posts = [];
window.fetch = (url, options) => {
  if (options.method === "POST") posts.push(url);
  return url.includes(part) ? Promise.reject(new TypeError()) : real(url, options);
};"""


@pytest.mark.slow
def test_a_command_needs_a_reason_and_is_sent_once(operator: User, stage: ConsoleSite) -> None:
    stage.quarantine("n00001")
    operator.go("#/node/n00001").press("release")
    operator.browser.execute_script(REFUSE, "no such address")
    send = operator.find("#send-release")
    send.click()
    assert operator.browser.execute_script("return posts") == []
    operator.find("#why-release").send_keys("repaired")
    operator.browser.execute_script("arguments[0].click(); arguments[0].click()", send)
    operator.sees("sent: Release")
    assert operator.browser.execute_script("return posts") == ["/v1/release"]


@pytest.mark.slow
def test_a_jobs_stacks_are_shown_as_text(operator: User, stage: ConsoleSite) -> None:
    fill(stage)
    button = operator.go("#/job/llama").find("#why")
    operator.browser.execute_script("""const real = window.fetch;
      window.fetch = async (url, options) => url.endsWith("/v1/why")
        ? Response.json({ lines: ["<b>upload</b>", options.body] }) : real(url, options);""")
    button.click()
    assert operator.find("#stacks").text == '<b>upload</b>\n{"job":"llama"}'


@pytest.mark.slow
def test_a_team_sees_only_the_buttons_that_it_may_use(chromium: Any, stage: ConsoleSite) -> None:
    fill(stage)
    of_job = {"fault": "job.loss_nan", "culprit": "app", "subject": {"job": "llama"}}
    stage.put(make_incident(8, extra={"jobs": ["llama"]}), make_incident(9, **of_job))
    person = User(chromium, stage.urls[0]).log_in(TEAM_OPERATOR, at=f"#/incident/{8:012x}")
    person.sees("What happens next")
    assert person.count("[id^=do-]") == 0
    person.go(f"#/incident/{9:012x}").press("ack", "ours")
    person.sees("sent: Acknowledge")
    person.go("#/job/llama").find("#do-restart")
    person.go("#/outrider").sees("Signals received")
    assert person.count("[id^=do-]") == 0


@pytest.mark.slow
def test_a_search_finds_the_words_on_the_screen_and_outlasts_back(operator, stage):
    stage.put(make_incident(8, state="resolved", false_alarm="ada"))
    stage.audit({"who": "ada", "what": "false_alarm", "why": "a test of the BMC"})
    operator.go("#/incidents").find("#search").send_keys("network port")
    operator.sees("1 found")
    operator.find(".line .lead").click()
    operator.sees("What happens next")
    operator.browser.back()
    assert operator.find("#search").get_attribute("value") == "network port"
    operator.find("#search").send_keys(Keys.BACKSPACE * 12)
    operator.find("option[value=false_alarm]").click()
    operator.find(f".lines:not(:has(.line + .line)) a[href$='{8:012x}']").click()
    operator.sees("What happens next")
    assert "Repair needed" not in operator.text()
    operator.go("#/audit").find("#search-audit").send_keys("false alarm")
    assert operator.sees("1 found")


@pytest.mark.slow
def test_a_failed_load_says_so_and_leaves_no_old_figures(operator: User) -> None:
    operator.go("#/report").sees("GPU-hours lost by cause")
    operator.browser.execute_script(REFUSE, "since=")
    operator.find("#range option[value='3600']").click()
    operator.sees("No answer from the witness.")
    assert "GPU-hours lost by cause" not in operator.text()
    assert operator.go("#/job/llama").sees("Time line: No answer from the witness.")


@pytest.mark.slow
def test_a_token_from_an_input_method_opens_or_is_refused(chromium: Any, stage: ConsoleSite):
    assert User(chromium, stage.urls[0]).log_in("令牌").sees("This token is not valid.")
    full_width = "".join(chr(ord(character) + 0xFEE0) for character in VIEWER)
    assert User(chromium, stage.urls[0]).log_in(full_width).sees("Needs you")


@pytest.mark.slow
def test_a_hung_mount_and_a_fault_during_a_pause_need_an_operator(operator, stage):
    stage.put(make_incident(1, state="resolved"), make_incident(2, state="resolved"))
    mount = {"fault": "storage.hang", "culprit": "storage", "repair": "fix_storage"}
    stage.put(make_incident(8, response="page", explanation="run `df` there", **mount))
    assert "run df there" in operator.find("#needs-fault-0:has(code)").text
    of_job = {"fault": "job.loss_nan", "culprit": "app", "subject": {"job": "llama"}}
    stage.put(make_incident(9, explanation="its loss is NaN", **of_job))
    operator.press("pause-all", "an upgrade")
    operator.find("#needs-fault-1")
    assert "its loss is NaN" in operator.find(".needs").text


@pytest.mark.slow
def test_a_node_shows_its_ports_and_serial_numbers_as_text(operator, stage):
    gpus = {"gpus": [{"gpu": 0, "serial": "165"}]}
    stage.send_signal(
        Signal(t=1.0, kind="gpu_count", node="n00001", value=8, data=gpus),
        Signal(t=1.0, kind="link", node="n00001", nic="mlx5_0", data={"state": "down"}),
    )
    operator.go("#/node/n00001").sees("gpu count")
    shown = operator.find("#readings").find_element("xpath", "..").get_attribute("textContent")
    assert "gpu 0, serial 165" in shown and "nic mlx5_0down" in shown
