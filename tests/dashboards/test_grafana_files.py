"""The files of `outrider generate dashboards DIR`: provisioning and alert rules."""

import json
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from prometheus_site import missing_tools

from alerts.rules.prometheus import rule_file
from alerts.rules.yaml import dump
from dashboards.grafana.alert_rules import provisioning
from dashboards.grafana.command import dashboards
from dashboards.grafana.shipped import dashboards as shipped
from outrider.catalogue import FAULTS
from outrider.config.alerts import AlertsConfig

GROUPS = provisioning("s1", AlertsConfig(), "prom")["groups"]
RULES = [rule for group in GROUPS for rule in group["rules"]]


def test_writes_provisioning_files(tmp_path: Path) -> None:
    done = CliRunner().invoke(
        dashboards,
        [str(tmp_path), "--grafana-path", "/srv/boards", "--json"],
        catch_exceptions=False,
    )
    assert done.exit_code == 0
    written = {str(Path(path).relative_to(tmp_path)) for path in json.loads(done.output)["written"]}
    assert written == {
        *shipped(),
        "provisioning/dashboards/outrider.yml",
        "provisioning/alerting/outrider.yml",
    }
    provider = (tmp_path / "provisioning/dashboards/outrider.yml").read_text()
    assert "path: /srv/boards\n" in provider
    assert "folderUid" not in provider, "the rules would get a second folder of the same name"
    for name in shipped():
        assert json.loads((tmp_path / name).read_text())["uid"].startswith("outrider-")


def test_contains_every_alert_with_runbook() -> None:
    assert {rule["labels"].get("fault") for rule in RULES} >= set(FAULTS)
    prometheus = [
        rule["alert"]
        for group in rule_file("s1", AlertsConfig())["groups"]
        for rule in group["rules"]
        if "alert" in rule
    ]
    assert [rule["title"] for rule in RULES] == prometheus
    assert len({rule["uid"] for rule in RULES}) == len(RULES)
    assert all(len(rule["uid"]) <= 40 for rule in RULES)
    for rule in RULES:
        if rule["labels"].get("fault"):
            assert rule["annotations"]["runbook"].endswith(rule["labels"]["fault"])
    assert [rule["title"] for rule in RULES if rule["isPaused"]] == ["OutriderWatchdog"]


def test_escapes_dollars_except_in_annotations() -> None:
    settings = AlertsConfig(runbook_url="https://x.example/{fault}")
    for rule in (
        rule for group in provisioning("a$b", settings, "prom")["groups"] for rule in group["rules"]
    ):
        assert rule["labels"]["cluster"] == "a$$b"
        assert "$$" not in rule["annotations"]["summary"]


def test_rule_fires_for_series_with_any_value() -> None:
    """A true `== 0` has the value 0. Grafana compares values, so series are counted."""
    (leader,) = (rule for rule in RULES if rule["title"] == "OutriderNoLeader")
    assert (
        leader["data"][0]["model"]["expr"]
        == 'count without () (sum(outrider_witness_leader{site=~"|s1"}) == 0)'
    )
    assert leader["condition"] == leader["data"][1]["refId"]
    assert leader["data"][1]["model"]["expression"] == leader["data"][0]["refId"]


@pytest.mark.real
@pytest.mark.skipif(bool(missing_tools()), reason="promtool is not installed")
def test_promtool_accepts_alert_expressions(tmp_path: Path) -> None:
    made = [
        {"record": f"x{place}", "expr": rule["data"][0]["model"]["expr"]}
        for place, rule in enumerate(RULES)
    ]
    (tmp_path / "all.yml").write_text(dump({"groups": [{"name": "all", "rules": made}]}, "test"))
    done = subprocess.run(
        ["promtool", "check", "rules", "all.yml"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stdout + done.stderr
