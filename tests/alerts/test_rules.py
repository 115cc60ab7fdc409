"""The files of `outrider generate rules`, checked with promtool and amtool."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from alerts.commands import rules as rules_command
from alerts.page_text import alert_name
from alerts.rules.alertmanager_config import _matches, _receiver, configuration
from alerts.rules.prometheus import RECORDING, SELF, rule_file, unit_tests
from alerts.rules.yaml import dump
from alerts.targets import alertmanager
from outrider.catalogue import FAULTS
from outrider.catalogue.own_alerts import OWN_ALERTS
from outrider.config.alerts import AlertsConfig, Receiver
from outrider.metrics import METRICS

SETTINGS = AlertsConfig(
    receivers=(
        Receiver(name="sre", severities=("critical",), webhook_url="http://127.0.0.1:9/page"),
        Receiver(name="team-llm", owners=("team-llm",), webhook_url="http://127.0.0.1:9/llm"),
        Receiver(
            name="curious",
            owners=("curious",),
            severities=("info",),
            webhook_url="http://127.0.0.1:9/all",
        ),
    ),
    silent_jobs=("sandbox-*",),
    deadman="http://127.0.0.1:9/deadman",
)
SRE = '[[alerts.receivers]]\nname = "sre"\n'


def tool(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed")
    return found


def run(*command: str, cwd: Path) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines(keepends=True)
    return "".join(line for line in lines if "UTF-8 strict mode enabled" not in line)


@pytest.fixture
def written(tmp_path: Path) -> Path:
    result = CliRunner().invoke(rules_command, [str(tmp_path / "rules")], catch_exceptions=False)
    assert result.exit_code == 0
    return tmp_path / "rules"


def test_every_fault_class_has_an_alert() -> None:
    found = {
        rule["alert"]: rule
        for group in rule_file("site", SETTINGS)["groups"]
        for rule in group["rules"]
        if "alert" in rule
    }
    for key, entry in FAULTS.items():
        rule = found[alert_name(key)]
        assert rule["labels"].get("severity") == ("info" if entry.severity == "info" else None)
        assert rule["for"]
        assert rule["annotations"]["runbook"] == f"outrider explain {key}"


def test_rules_use_existing_metrics_only() -> None:
    expressions = [
        rule["expr"] for group in rule_file("site", SETTINGS)["groups"] for rule in group["rules"]
    ]
    for name in re.findall(r"(?<![\w:])outrider_\w+(?![\w:])", " ".join(expressions)):
        assert re.sub(r"_(bucket|sum|count)$", "", name) in METRICS or name in METRICS
    assert len(RECORDING) == len({name for name, _ in RECORDING})
    assert SELF.keys() == OWN_ALERTS.keys()


@pytest.mark.slow
@pytest.mark.real
def test_promtool_accepts_rules_and_unit_tests(
    written: Path,
) -> None:
    promtool = tool("promtool")
    assert "rules found" in run(promtool, "check", "rules", "outrider.rules.yml", cwd=written)
    assert "SUCCESS" in run(promtool, "test", "rules", "outrider.rules.test.yml", cwd=written)
    text = (written / "outrider.rules.test.yml").read_text()
    for key in FAULTS.keys() - {"job.planned_stop"}:
        assert text.count(f"alertname: {alert_name(key)}\n") == 5


@pytest.mark.real
def test_alerts_ignore_another_site_in_the_same_prometheus(tmp_path: Path) -> None:
    own = 'a.b "c"'
    (tmp_path / "rules.yml").write_text(dump(rule_file(own, SETTINGS), "test"))
    series = [f"outrider_witness_leader{{site={json.dumps(site)}}}" for site in (own, 'axb "c"')]
    series.append('outrider_alert_undelivered{site="other",fault="node.lost"}')
    series.append('outrider_brake{site="other",brake="mass"}')
    series.append(f'outrider_brake{{site={json.dumps(own)},brake="mass"}}')
    fired = 'count by (alertname, brake) (ALERTS{alertname!~"OutriderWatchdog|OutriderAbsent"})'
    expected = [{"labels": '{alertname="OutriderBrake",brake="mass"}', "value": 1}]
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": "1x5"} for name in series],
        "promql_expr_test": [{"expr": fired, "eval_time": "4m", "exp_samples": expected}],
    }
    (tmp_path / "test.yml").write_text(dump({"rule_files": ["rules.yml"], "tests": [test]}, "test"))
    assert "SUCCESS" in run(tool("promtool"), "test", "rules", "test.yml", cwd=tmp_path)


@pytest.mark.slow
@pytest.mark.real
def test_unit_tests_detect_a_rule_that_fires_beside_the_deliverer(written: Path) -> None:
    promtool = tool("promtool")
    path = written / "outrider.rules.yml"
    path.write_text(path.read_text().replace("alert_undelivered", "incident_open"))
    tests = unit_tests(path.name, "cluster", AlertsConfig())
    tests["tests"] = [case for case in tests["tests"] if "beside" in case["name"]]
    (written / "quiet.yml").write_text(dump(tests, "test"))
    done = subprocess.run(
        [promtool, "test", "rules", "quiet.yml"],
        cwd=written,
        capture_output=True,
        text=True,
        timeout=500,
    )
    assert done.returncode != 0 and "OutriderNodeLost" in done.stdout + done.stderr


@pytest.mark.real
@pytest.mark.parametrize(
    ("labels", "receivers"),
    [
        ({"alertname": "OutriderWatchdog", "severity": "none"}, "deadman"),
        ({"alertname": "OutriderNodeLost", "severity": "critical", "level": "node"}, "sre"),
        (
            {
                "alertname": "OutriderJobHang",
                "severity": "critical",
                "level": "job",
                "job": "llm",
                "owner": "team-llm",
            },
            "sre,team-llm",
        ),
        (
            {
                "alertname": "OutriderJobHang",
                "severity": "critical",
                "level": "job",
                "job": "sandbox-7",
            },
            "nobody",
        ),
        (
            {
                "alertname": "OutriderNodeLost",
                "severity": "critical",
                "level": "node",
                "job": "sandbox-7",
            },
            "sre",
        ),
        ({"alertname": "OutriderJobPlannedStop", "severity": "info", "level": "job"}, "nobody"),
        ({"alertname": "OutriderNodeFan", "severity": "warning", "level": "node"}, "nobody"),
        (alertmanager.test_alert("t1", "site", 0.0)["labels"], "sre"),
        (
            {"alertname": "OutriderNodeReclaim", "severity": "info", "owner": "curious"},
            "curious,nobody",
        ),
    ],
    ids=[
        "dead man",
        "page",
        "owner too",
        "silent job",
        "a node is never silent",
        "info",
        "a warning does not fall to the pager",
        "test",
        "info was asked for",
    ],
)
def test_amtool_routes_alerts_to_expected_receivers(
    tmp_path: Path, labels: dict[str, str], receivers: str
) -> None:
    amtool = tool("amtool")
    (tmp_path / "am.yml").write_text(dump(configuration(SETTINGS), "test"))
    run(amtool, "check-config", "am.yml", cwd=tmp_path)
    pairs = [f"{key}={value}" for key, value in labels.items()]
    output = run(amtool, "config", "routes", "test", "--config.file=am.yml", *pairs, cwd=tmp_path)
    assert output.strip() == receivers


@pytest.mark.real
@pytest.mark.parametrize(
    ("people", "lacks"),
    [
        ("", "add [[alerts.receivers]]"),
        (SRE, "give it webhook_url"),
        (SRE + 'webhook_url = "http://127.0.0.1:9/"', ""),
        (SRE + 'pagerduty_key_file = "pagerduty.key"', ""),
        (SRE + 'slack_url_file = "slack.url"\nchannel = "#gpu"', ""),
        (SRE + 'email = "sre@example.org"', "smtp_smarthost"),
        (
            SRE + 'email = "sre@example.org"\n[alerts.alertmanager_global]\n'
            'smtp_smarthost = "mail:587"\n'
            'smtp_from = "outrider@example.org"\nsmtp_require_tls = true',
            "",
        ),
    ],
    ids=["nobody", "no address", "webhook", "pagerduty", "slack", "mail", "mail by a server"],
)
def test_amtool_accepts_every_configuration_and_missing_settings_are_listed(
    tmp_path: Path, people: str, lacks: str
) -> None:
    amtool = tool("amtool")
    (tmp_path / "site.toml").write_text(people)
    result = CliRunner().invoke(
        rules_command,
        ["--config", str(tmp_path / "site.toml"), str(tmp_path)],
        catch_exceptions=False,
    )
    run(amtool, "check-config", "alertmanager.yml", cwd=tmp_path)
    comments = [
        line
        for line in (tmp_path / "alertmanager.yml").read_text().splitlines()
        if line.startswith("# TO DO")
    ]
    assert len(comments) == bool(lacks)
    assert lacks in "".join(comments)
    assert lacks in result.stderr


def test_yaml_quotes_strings() -> None:
    twice = {"b": "x: y", "c": 1, "on": "no", "long": "word " * 40}
    value = {"a": [twice, twice, "z"], "d": {}, "e": []}
    text = dump(value, "head")
    assert text.startswith("# head\na:\n") and "&" not in text and yaml.safe_load(text) == value


def test_reports_unwritable_folder_in_one_line(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    result = CliRunner().invoke(rules_command, [str(tmp_path / "file" / "x")])
    assert result.exception is not None
    assert "cannot be written" in str(result.exception)


@pytest.mark.real
@pytest.mark.parametrize(
    ("status", "sent", "shown"),
    [("firing", "", ""), ("resolved", "", "Over: "), ("resolved", "Over: ", "Over: ")],
)
def test_slack_messages_have_the_page_and_its_links(tmp_path, status, sent, shown) -> None:
    receiver = _receiver(Receiver(name="r", slack_url_file="/url", channel="#gpus"))
    annotations = {"summary": "<@1> &lt;", "description": "<!here> x", "runbook_url": "http://r"}
    first = annotations | {"summary": sent + annotations["summary"]}
    data = {"status": status, "alerts": [{"annotations": first}, {"annotations": annotations}]}
    (tmp_path / "data").write_text(json.dumps(data))
    (tmp_path / "none.tmpl").touch()
    title, fallback, text = (
        run(
            *(tool("amtool"), "template", "render", "--template.glob=none.tmpl"),
            *("--template.data=data", f"--template.text={receiver['slack_configs'][0][key]}"),
            cwd=tmp_path,
        )
        for key in ("title", "fallback", "text")
    )
    assert title == fallback == f"{shown}&lt;@1> &amp;lt; (2 alerts)"
    assert text.splitlines() == ["&lt;!here> x", "<http://r|Runbook>", "&lt;@1> &amp;lt;"]


def test_matchers_are_quoted_as_the_strict_parser_wants() -> None:
    """It reads the value as a Go string, whose escapes include those of JSON."""
    label, _, value = _matches("owner", re.escape('team-llm "a"')).partition("=~")
    assert label == "owner" and re.fullmatch(json.loads(value), 'team-llm "a"')
