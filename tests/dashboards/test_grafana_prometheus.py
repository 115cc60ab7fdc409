"""Every query of the dashboards on a real Prometheus with pages of the real exporters."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from grafana_panels import Expression, expressions
from prometheus_site import PrometheusSite, missing_tools, running

from alerts.rules.yaml import dump
from dashboards.grafana.shipped import dashboards

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(bool(missing_tools()), reason="Prometheus is not installed"),
]
ALL = list(expressions(dashboards()))
SHIPPED = Path(__file__).parents[2] / "deploy" / "prometheus" / "prometheus.yml"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrometheusSite]:
    with running(tmp_path_factory.mktemp("site"), SHIPPED) as made:
        yield made


def test_promtool_accepts_expressions(tmp_path: Path) -> None:
    rules = [
        {"record": f"x{place}", "expr": expression.filled} for place, expression in enumerate(ALL)
    ]
    (tmp_path / "all.yml").write_text(dump({"groups": [{"name": "all", "rules": rules}]}, "test"))
    done = subprocess.run(
        ["promtool", "check", "rules", "all.yml"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "query",
    ALL,
    ids=lambda expression: f"{expression.board}: {expression.panel}: {ALL.index(expression)}",
)
def test_every_expression_returns_data(site: PrometheusSite, query: Expression) -> None:
    assert site.ask_range(query.filled, 10) if query.ranged else site.ask(query.filled), (
        query.filled
    )


def test_job_label_of_incidents(site: PrometheusSite) -> None:
    found = {row["metric"]["fault"]: row["metric"] for row in site.ask("outrider_incident_open")}
    assert found["job.hang"]["job"] == "j1"
    assert "job" not in found["node.lost"]
    assert found["node.lost"]["switch"] == "leaf1"
