"""Every query of dashboards, variables and alert rules on a real cluster with a real fault.

`NOT_IN_THIS_RUN` lists panels that need another fault; `test_grafana_prometheus.py` covers them
with pages of the real exporters.
"""

import asyncio
import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from grafana_panels import Choice, Expression, choices, expressions
from prometheus_site import missing_tools
from support.browser import open_chromium

from alerts.page_text import alert_name
from alerts.rules.prometheus import fault_expression, of_site
from dashboards.grafana.alert_rules import provisioning
from dashboards.grafana.shipped import dashboards
from drills.harness.processes import wait_until
from outrider.catalogue import FAULTS
from outrider.config.alerts import AlertsConfig

pytest.importorskip("torch")
from grafana_render import COLUMN, ROW, page
from live_cluster import FAULT, Live, live

MISSING = [*missing_tools(), *(tool for tool in ("cc", "env") if shutil.which(tool) is None)]
pytestmark = [
    pytest.mark.real,
    pytest.mark.site,
    pytest.mark.slow,
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {', '.join(MISSING)}"),
]
PICTURES = Path(__file__).parents[2] / "out" / "screenshots"
SHIPPED = Path(__file__).parents[2] / "deploy" / "prometheus" / "prometheus.yml"
#: All nodes of this run have agents, and no exporters.
BOARDS = {
    name: board for name, board in dashboards().items() if board["uid"] != "outrider-exporters"
}
ALL = list(expressions(BOARDS))
CHOICES = list(choices(BOARDS))
#: Panel -> why it has no data here.
NOT_IN_THIS_RUN = {
    "Verdicts by replay": "replays are off",
    "NCCL time-outs": "the job uses gloo",
    "Agents without contact to a witness": "all witnesses are up",
    "Certificates": "the run uses no TLS",
}
#: Series that the job of this run does not report, in panels whose other series it does.
NOT_REPORTED = ("outrider_job_reference_loss",)


def is_fed(query: Expression) -> bool:
    return query.panel not in NOT_IN_THIS_RUN and not any(
        name in query.expr for name in NOT_REPORTED
    )


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Live]:
    with asyncio.Runner() as runner:
        awaited = [query.filled for query in ALL if is_fed(query)]
        playing = live(tmp_path_factory.mktemp("live"), SHIPPED, awaited)
        yield runner.run(playing.__aenter__())
        runner.run(playing.__aexit__(None, None, None))


def test_fault_is_confirmed_and_job_continues(run: Live) -> None:
    found = {
        (incident["fault"], incident["subject"]["node"]): incident["state"]
        for incident in run.ask("/v1/incidents")
        if "node" in incident["subject"]
    }
    assert found[FAULT, "n2"] in ("recovering", "resolved")
    assert "link.errors" in {fault for fault, _ in found}


def test_console_status_report_and_grafana_show_the_same_figures(run: Live) -> None:
    """The site goes on, so they are read until nothing changes between the readings."""

    def panel(title: str) -> float:
        (expr,) = (run.at(expression.expr) for expression in ALL if expression.panel == title)
        return float(run.prometheus.ask(expr)[0]["value"][1])

    def figures() -> dict[str, tuple[float, ...]]:
        ask = partial(run.ask, witness=run.ask("/v1/status")["leader"])
        status, report, console = ask("/v1/status"), ask("/v1/report"), ask("/console/api/stream")
        (job,) = (job for job in ask("/console/api/jobs") if job["job"] == "drill")
        (share,) = (job for job in report["jobs"] if job["name"] == "drill")
        letters, training = console["states"], console["status"]["training"]
        goodputs = (job["goodput"], status["jobs"]["drill"]["goodput"], share["goodput"])
        return {
            "goodput": (panel("Goodput (ETTR)"), *goodputs),
            "lost": (panel("Nodes lost"), letters.count("l")),
            "healthy": (panel("Nodes healthy"), letters.count("h")),
            "spares": (panel("Spares free"), letters.count("p"), len(status["spares"])),
            "idle": (panel("GPUs idle"), training["gpus_idle"], status["training"]["gpus_idle"]),
            "running": (panel("GPUs in running jobs"), training["gpus_running"]),
        }

    deadline = time.monotonic() + 60
    while differing := {
        name: values for name, values in figures().items() if max(values) - min(values) > 0.01
    }:
        assert time.monotonic() < deadline, differing
        time.sleep(1)
    report = run.ask("/v1/report")
    assert FAULT in {cause["cause"] for cause in report["causes"]}
    assert "n2" in {waiting["node"] for waiting in report["waiting"]}
    evidence = run.ask("/v1/report/node?name=n2")
    assert evidence["gpus"][1]["values"]["serial"] == "1650000001"
    assert {"xid", "ecc", "row_remap"} <= {entry["kind"] for entry in evidence["entries"]}


@pytest.mark.parametrize(
    "query",
    ALL,
    ids=lambda expression: f"{expression.board}: {expression.panel}: {ALL.index(expression)}",
)
def test_every_expression_returns_data(run: Live, query: Expression) -> None:
    """Instant queries are evaluated at every second of the run."""
    assert run.has_had_data(query.filled) == is_fed(query), query.filled


@pytest.mark.parametrize("variable", CHOICES, ids=lambda choice: f"{choice.board}: {choice.name}")
def test_every_variable_has_values(run: Live, variable: Choice) -> None:
    values = run.prometheus.label_values(variable.selector, variable.label)
    assert values and "" not in values
    expected = {
        "cluster": {"drill"},
        "job": {"drill"},
        "node": {"n1", "n3"},
        "fault": {FAULT},
        "switch": {"leaf0"},
    }
    assert expected[variable.name] <= set(values)


@pytest.mark.parametrize("key", FAULTS)
def test_alerts_fire_for_open_faults_only(run: Live, key: str) -> None:
    confirmed = {"confirmed", "acting", "recovering", "resolved"}

    def agrees() -> bool:
        has_fired = run.has_had_data(_grafana(alert_name(key)))
        incidents = [
            incident
            for incident in run.ask("/v1/incidents")
            if incident["fault"] == key and incident["state"] in confirmed
        ]
        alerts = (alert for incident in incidents for alert in incident.get("alerts", ()))
        is_open = key == FAULT or any(not alert.get("is_over") for alert in alerts)
        return bool(incidents) if has_fired else not is_open

    wait_until(agrees, "the alert and the incidents differ", pause_seconds=0.5)
    assert of_site(fault_expression(key), "drill") in _grafana(alert_name(key))


def test_alerts_about_outrider_itself(run: Live) -> None:
    own = [rule["title"] for rule in _rules() if "fault" not in rule["labels"]]
    assert run.has_had_data(_grafana("OutriderAbsent")), "before the first scrape"
    deadline = time.monotonic() + 60
    while True:
        expected = {"OutriderPaused", "OutriderNoSpares", "OutriderWatchdog"}
        if run.prometheus.ask("max_over_time(outrider_witness_lag_seconds[5m]) > 0.5"):
            expected.add("OutriderWitnessStalls")
        firing = {title for title in own if run.prometheus.ask(_grafana(title))}
        if firing == expected:
            break
        assert time.monotonic() < deadline, firing ^ expected
        time.sleep(0.5)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with open_chromium() as driver:
        driver.set_page_load_timeout(60)
        yield driver


@pytest.mark.sampled(count=2)
@pytest.mark.parametrize("name", BOARDS)
def test_renders_each_dashboard(run: Live, browser: Any, name: str, tmp_path: Path) -> None:
    """Rendered from the JSON and the data of this run, to `out/screenshots/`."""
    path = tmp_path / "board.html"
    path.write_text(page(dashboards()[name], run.prometheus, int(time.time() - run.began), run.at))
    PICTURES.mkdir(parents=True, exist_ok=True)
    picture = PICTURES / f"grafana-{name.removesuffix('.json')}.png"
    tall = (
        max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in dashboards()[name]["panels"])
        * ROW
        + 80
    )
    size = {"width": 24 * COLUMN + 30, "height": tall, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    browser.get(path.as_uri())
    assert browser.save_screenshot(picture) and picture.stat().st_size > 10_000


def _rules() -> list[dict[str, Any]]:
    return [
        rule
        for group in provisioning("drill", AlertsConfig(), "p")["groups"]
        for rule in group["rules"]
    ]


def _grafana(title: str) -> str:
    """Return Grafana's expression for an alert."""
    (expr,) = (rule["data"][0]["model"]["expr"] for rule in _rules() if rule["title"] == title)
    return str(expr)
