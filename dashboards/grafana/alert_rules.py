"""Alert rules in Grafana's format, for sites without Alertmanager.

They have the expressions of the Prometheus rules. Grafana reads them from a file in
`provisioning/alerting/`, or gets them through its provisioning API. Recording rules are only
generated for Prometheus (`outrider generate rules`).
"""

import hashlib
from collections.abc import Iterator
from typing import Final

from alerts.rules.prometheus import WATCHDOG, rule_file
from outrider.base.json_types import JsonObject
from outrider.config.alerts import AlertsConfig

#: Grafana's folder for the rules.
FOLDER_TITLE: Final = "Outrider"
#: Evaluation interval: Grafana's default. `for` of every rule is a multiple of it.
INTERVAL_SECONDS: Final = 60
#: Time range of a query, seconds. An evaluation only needs the newest sample.
LOOK_BACK_SECONDS: Final = 300


def provisioning(site: str, settings: AlertsConfig, store: str) -> JsonObject:
    """Return the contents of the provisioning file.

    Args:
        store: uid of the Prometheus-compatible data source in Grafana.
    """
    groups = [
        {
            "orgId": 1,
            "name": name,
            "folder": FOLDER_TITLE,
            "interval": f"{INTERVAL_SECONDS // 60}m",
            "rules": [_escape(rule) for rule in rules],
        }
        for name, rules in _alert_groups(site, settings, store)
    ]
    return {"apiVersion": 1, "groups": groups}


def api_groups(site: str, settings: AlertsConfig, store: str, folder_uid: str) -> list[JsonObject]:
    """Return the groups for Grafana's API (`AlertRuleGroup` in its OpenAPI document)."""
    return [
        {
            "title": name,
            "folderUid": folder_uid,
            "interval": INTERVAL_SECONDS,
            "rules": [
                {**rule, "folderUID": folder_uid, "ruleGroup": name, "orgID": 1} for rule in rules
            ],
        }
        for name, rules in _alert_groups(site, settings, store)
    ]


def _alert_groups(
    site: str, settings: AlertsConfig, store: str
) -> Iterator[tuple[str, list[JsonObject]]]:
    for group in rule_file(site, settings)["groups"]:
        alerts = [_rule(rule, store) for rule in group["rules"] if "alert" in rule]
        if alerts:
            yield group["name"], alerts


def _rule(rule: JsonObject, store: str) -> JsonObject:
    """Return one rule.

    Prometheus fires if the expression returns a series, whatever its value. `count` turns every
    value into 1, which Grafana compares with the threshold 0.
    """
    name = rule["alert"]
    return {
        "uid": f"outrider-{hashlib.sha256(name.encode()).hexdigest()[:16]}",
        "title": name,
        "condition": "B",
        "data": [
            {
                "refId": "A",
                "relativeTimeRange": {"from": LOOK_BACK_SECONDS, "to": 0},
                "datasourceUid": store,
                "model": {
                    "refId": "A",
                    "expr": f"count without () ({rule['expr']})",
                    "instant": True,
                    "range": False,
                },
            },
            {
                "refId": "B",
                "relativeTimeRange": {"from": LOOK_BACK_SECONDS, "to": 0},
                "datasourceUid": "__expr__",
                "model": {
                    "refId": "B",
                    "type": "threshold",
                    "expression": "A",
                    "conditions": [{"evaluator": {"type": "gt", "params": [0]}}],
                },
            },
        ],
        # No series: no open incident. A store that cannot be queried raises an alert.
        "noDataState": "OK",
        "execErrState": "Error",
        "for": rule.get("for", "0s"),
        "labels": dict(rule["labels"]),
        "annotations": dict(rule["annotations"]),
        # It always fires, and Grafana would send it to its default contact point.
        "isPaused": rule["alert"] == WATCHDOG,
    }


def _escape(rule: JsonObject) -> JsonObject:
    """Return a rule for a provisioning file.

    Grafana replaces `$NAME` by environment variables there, except in annotations and queries.
    """
    labels = {label: value.replace("$", "$$") for label, value in rule["labels"].items()}
    return {**rule, "labels": labels}
