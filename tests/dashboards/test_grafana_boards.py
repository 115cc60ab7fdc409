"""The shipped dashboards: current, complete, valid, only existing metrics."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
from grafana_panels import Expression, expressions, panels

from alerts.rules.recording import RECORDING, SLOW_RECORDING, event_increase
from dashboards.grafana.shipped import (
    HASH_FILE,
    dashboards,
    site_dashboards,
    source_hash,
)
from outrider.config.alerts import AlertsConfig
from outrider.metrics import METRICS

ROOT = Path(__file__).parents[2]
BUILDER = ROOT / ".venv-grafana" / "bin" / "python"
BOARDS = dashboards()
ALL = list(expressions(BOARDS))
RECORDED = dict([*RECORDING, *SLOW_RECORDING])
BY_UID = pytest.mark.parametrize("board", BOARDS.values(), ids=BOARDS)


def test_json_matches_hash_of_sources() -> None:
    assert HASH_FILE.read_text().strip() == source_hash(), "run `make grafana`"


@pytest.mark.real
@pytest.mark.skipif(
    not BUILDER.exists(), reason="the builder's environment is not there: `make grafana` makes it"
)
def test_json_matches_builder() -> None:
    ask = "import json; from dashboards.grafana.build import boards; print(json.dumps(boards()))"
    done = subprocess.run(
        [BUILDER, "-c", ask], cwd=ROOT, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == BOARDS, "run `make grafana`"


@pytest.mark.real
@pytest.mark.skipif(
    not BUILDER.exists(), reason="the builder's environment is not there: `make grafana` makes it"
)
def test_dashboards_match_grafana_schema() -> None:
    """Decode and encode with Grafana's types; only extensions for Prometheus annotations differ."""
    ask = (
        "import json, sys\nfrom grafana_foundation_sdk.cog.encoder import JSONEncoder\n"
        "from grafana_foundation_sdk.cog.plugins import register_default_plugins\n"
        "from grafana_foundation_sdk.models.dashboard import "
        "Dashboard\nregister_default_plugins()\n"
        "boards = json.load(sys.stdin)\n"
        "print(json.dumps({name: Dashboard.from_json(board) for name, board in boards.items()}, "
        "cls=JSONEncoder))"
    )
    done = subprocess.run(
        [BUILDER, "-c", ask], input=json.dumps(BOARDS), capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr
    read = json.loads(done.stdout)
    for name, board in BOARDS.items():
        for mark, kept in zip(
            board["annotations"]["list"], read[name]["annotations"]["list"], strict=True
        ):
            assert set(mark) - set(kept) == {"titleFormat", "textFormat", "step", "useValueForTime"}
        assert {**read[name], "annotations": None} == {**board, "annotations": None}


def test_all_dashboards_exist() -> None:
    assert {board["uid"] for board in BOARDS.values()} == {
        f"outrider-{name}"
        for name in (
            "fleet",
            "incident",
            "job",
            "node",
            "network",
            "snapshots",
            "itself",
            "exporters",
        )
    }


def test_uses_existing_metrics_only() -> None:
    for expression in ALL:
        for name in re.findall(r"\b(?:\w+:)?(?:outrider_|up\b)[\w:]*", expression.expr):
            plain = re.sub(r"_(bucket|sum|count)$", "", name)
            assert name in RECORDED or name in METRICS or plain in METRICS, (
                f"{expression.board}, {expression.panel}: {name}"
            )


#: Counters without a series before their first event, which `increase` does not count.
BORN_WITH_AN_EVENT = (
    "outrider_incidents_total",
    "outrider_actions_total",
    "outrider_refusals_total",
    "outrider_kernel_events_total",
    "outrider_gpu_xid_errors_total",
    "outrider_job_snapshots_total",
    "outrider_job_exits_total",
    "outrider_detection_seconds_bucket",
    "outrider_recovery_seconds_bucket",
)


@pytest.mark.parametrize("counter", BORN_WITH_AN_EVENT)
def test_counts_first_event_of_counters(counter: str) -> None:
    texts = [
        text
        for text in [*(expression.expr for expression in ALL), *RECORDED.values()]
        if f"increase({counter}" in text
    ]
    assert texts
    for text in texts:
        for selector, window in re.findall(
            rf"increase\(({counter}(?:{{[^}}]*}})?)\[([^\]]+)\]\)", text
        ):
            assert event_increase(selector, window) in text


@pytest.mark.parametrize("name", sorted(RECORDED))
def test_every_recording_rule_is_used(name: str) -> None:
    assert any(
        name in text for text in [*(expression.expr for expression in ALL), *RECORDED.values()]
    ), name


@BY_UID
def test_panels_do_not_overlap(board: dict[str, Any]) -> None:
    taken: dict[tuple[int, int], str] = {}
    for panel in board["panels"]:
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= 24
        for x in range(place["x"], place["x"] + place["w"]):
            for y in range(place["y"], place["y"] + place["h"]):
                assert (x, y) not in taken, f"{panel['title']} lies over {taken[x, y]}"
                taken[x, y] = panel["title"]
    numbers = [panel["id"] for panel in board["panels"]]
    assert len(numbers) == len(set(numbers))


@BY_UID
def test_panels_have_description_unit_and_legend(board: dict[str, Any]) -> None:
    for panel in panels(board):
        if panel["type"] == "text":
            continue
        assert panel["title"] and panel["description"], panel
        assert panel["description"].endswith("."), panel["description"]
        assert panel["fieldConfig"]["defaults"]["unit"], panel["title"]
        assert panel["datasource"] == {"type": "prometheus", "uid": "${store}"}
        if panel["type"] == "timeseries":
            assert panel["options"]["legend"]["showLegend"]
            assert all(target["legendFormat"] != "__auto" for target in panel["targets"]), panel[
                "title"
            ]


@BY_UID
def test_variables_and_links_are_valid(
    board: dict[str, Any],
) -> None:
    text = json.dumps(board)
    defined = {variable["name"] for variable in board["templating"]["list"]}
    used = set(re.findall(r"(?<![$\w])\$\{?([a-z]\w*)", text))
    assert used <= defined, used - defined
    assert {"store", "cluster"} <= defined
    for uid, query in re.findall(r"/d/([\w-]+)\?var-(\w+)=", text):
        (target,) = (board for board in BOARDS.values() if board["uid"] == uid)
        assert query in {variable["name"] for variable in target["templating"]["list"]}
    assert all("${store:queryparam}" in url for url in re.findall(r'"/d/[^"]+', text))
    assert [mark["name"] for mark in board["annotations"]["list"]] == [
        "Incidents",
        "Actions",
        "Brakes",
    ]
    assert board["schemaVersion"] >= 41
    assert not board["editable"]


@pytest.mark.parametrize(
    "query",
    [expression for expression in ALL if expression.ranged],
    ids=lambda expression: f"{expression.board}: {expression.panel}",
)
def test_fleet_charts_use_recorded_series(query: Expression) -> None:
    """Range queries on metrics of every node or GPU are for selected nodes or jobs only."""
    per_node = {name for name, metric in METRICS.items() if metric.component == "agent"}
    raw = [
        name
        for name in re.findall(r"(?<![\w:])outrider_\w+(?![\w:])", query.expr)
        if name in per_node
    ]
    chosen = [
        variable["name"]
        for variable in BOARDS[query.board]["templating"]["list"]
        if not variable.get("includeAll")
    ]
    assert not raw or any(
        f'{name}="${name}"' in query.expr or f'{name}=~"${name}"' in query.expr for name in chosen
    ), raw


@BY_UID
def test_a_variable_that_grafana_does_not_escape_is_no_pattern(board: dict[str, Any]) -> None:
    """Grafana escapes only variables with several values, so `llama+moe` would not match itself."""
    variables = board["templating"]["list"]
    single = {
        variable["name"]
        for variable in variables
        if not (variable.get("multi") or variable.get("includeAll"))
    }
    queries = [expression.expr for expression in expressions({"": board})] + [
        variable["query"] for variable in variables
    ]
    in_patterns = {name for query in queries for name in re.findall(r'~"\$(\w+)', query)}
    assert not in_patterns & single


@pytest.mark.parametrize("name", ["job", "node"])
def test_dashboard_of_one_part_marks_only_its_incidents(name: str) -> None:
    incidents, actions, _ = BOARDS[f"outrider-{name}.json"]["annotations"]["list"]
    assert f'{name}="${name}"' in incidents["expr"]
    assert not actions["enable"]


@BY_UID
def test_charts_with_a_line_for_each_job_are_bounded(board: dict[str, Any]) -> None:
    charts = (panel for panel in panels(board) if panel["type"] == "timeseries")
    for target in (target for chart in charts for target in chart["targets"]):
        if "{{job}}" in target["legendFormat"]:
            assert 'job="$job"' in target["expr"] or "@ end()" in target["expr"], target["expr"]


def test_links_use_configured_addresses() -> None:
    settings = AlertsConfig(
        runbook_url="https://wiki.example/r/{fault}.html",
        console_url="https://o.example/incidents/{incident}",
    )
    text = json.dumps(site_dashboards(settings))
    assert "https://wiki.example/r/${__data.fields.fault}.html" in text
    assert '"https://o.example/incidents/"' in text
    assert "outrider.example" not in text


def test_a_site_without_addresses_gets_no_dead_link() -> None:
    assert site_dashboards(AlertsConfig()) == BOARDS
    assert '"url": "http' not in json.dumps(BOARDS)
