"""`outrider.rules.yml`: an alert for each fault class, alerts about Outrider, recording rules.

The alerts for fault classes are the fallback. The leader exports the alerts that no pager gets from
the deliverer, with their severity, and a rule passes them on under the name of their class.

The rules' unit tests are in promtool's format. For each fault class: its alert fires, outlasts a
change of the leader, resolves, and does not fire for an incident that is delivered or only shown.
"""

import re
from typing import Final

from alerts.page_text import alert_level, alert_name
from alerts.rules.recording import RECORDING, SLOW_INTERVAL, SLOW_RECORDING
from detectors.prometheus.labels import one_of
from outrider.base.json_types import JsonObject
from outrider.base.shell_commands import outrider_command
from outrider.base.system.tls import (
    EXPIRY_CRITICAL_SECONDS,
    EXPIRY_CRITICAL_SHARE,
    EXPIRY_WARNING_SECONDS,
    EXPIRY_WARNING_SHARE,
)
from outrider.catalogue import FAULTS, FaultClass
from outrider.catalogue.own_alerts import OWN_ALERTS
from outrider.config.alerts import AlertsConfig
from outrider.config.site import SiteSection
from outrider.metrics import ALERT_LABELS, TENANT_LABELS

#: How long an incident of severity `info` must be open. No one is notified of it directly.
INFO_FOR: Final = "5m"
#: Labels that name what an alert is about.
SUBJECT_LABELS: Final = ("node", "gpu", "nic", "switch", "job")
#: Label `source` of the alerts from these rules.
SOURCE: Final = "rules"
#: Always fires. If an external service stops receiving it, alerting is broken.
WATCHDOG: Final = "OutriderWatchdog"
WATCHDOG_SUMMARY: Final = "Always fires. If it stops arriving, alerts no longer reach operators."
_IF_DOWN: Final = "{{ if $labels.standing }}A job is down ({{ $labels.standing }}). {{ end }}"
#: The name of a metric, and the brace of its matchers.
_METRIC: Final = re.compile(r"\b(outrider_\w+)(\{)?")
#: Interval of samples and evaluations in the unit tests.
STEP: Final = "15s"
HOUR: Final = 3600
DAY: Final = 86400
#: Values of the labels in the unit tests.
_SUBJECTS: Final = {"node": "n2", "gpu": "3", "nic": "mlx5_0", "switch": "leaf1", "job": "j1"}
#: Family of fault classes -> the labels of its incidents.
_LABELS: Final = {
    "gpu": ("node", "gpu"),
    "node": ("node",),
    "agent": ("node",),
    "path": ("node",),
    "nic": ("node", "nic"),
    "link": ("node", "nic"),
    "switch": ("switch",),
    "domain": ("switch",),
    "storage": ("node",),
    "job": ("job",),
    "monitor": (),
}


def fault_expression(key: str) -> str:
    """Return the expression of a fault class. Its range bridges a change of the leader."""
    if FAULTS[key].severity == "info":
        return f'max by ({", ".join(SUBJECT_LABELS)}) (outrider_incident_open{{fault="{key}"}}) > 0'
    series = f'outrider_alert_undelivered{{fault="{key}"}}'
    return f"max by ({', '.join(ALERT_LABELS + TENANT_LABELS)}) (max_over_time({series}[90s])) > 0"


def of_site(expression: str, site: str) -> str:
    """Return an expression that leaves out the series of other sites in the same Prometheus.

    Series without the label count. A site that has no name of its own takes all.
    """
    if site == SiteSection().name:
        return expression
    matcher = f"site=~{one_of((site, ''))}"
    return _METRIC.sub(lambda match: f"{match[1]}{{{matcher}{',' if match[2] else '}'}", expression)


def runbook_url(fault: str, settings: AlertsConfig) -> str:
    """Return the address of a fault class's runbook; empty: the site has none."""
    return settings.runbook_link.replace("{fault}", fault)


def _runbook(fault: str, settings: AlertsConfig) -> dict[str, str]:
    url = runbook_url(fault, settings)
    return {"runbook_url": url} if url else {"runbook": outrider_command("explain", fault)}


def fault_rule(entry: FaultClass, site: str, settings: AlertsConfig) -> JsonObject:
    """Return the alert for one fault class."""
    is_info = entry.severity == "info"
    labels = {
        **({"severity": "info"} if is_info else {}),
        "fault": entry.key,
        "culprit": entry.culprit,
        "level": alert_level(entry.key),
        "cluster": site,
        "source": SOURCE,
    }
    where = (
        "{{ range $k, $v := $labels }}"
        + "".join(
            f'{{{{ if eq $k "{name}" }}}} {name} {{{{ $v }}}}{{{{ end }}}}'
            for name in SUBJECT_LABELS
        )
        + "{{ end }}"
    )
    return {
        "alert": alert_name(entry.key),
        "expr": of_site(fault_expression(entry.key), site),
        "for": INFO_FOR if is_info else "0s",
        "labels": labels,
        "annotations": {
            "summary": f"{_IF_DOWN}{entry.summary}{where}",
            "description": f"Outrider confirmed {entry.key}. Repair: {entry.repair}."
            " Response, evidence and actions: `outrider incidents`.",
            **_runbook(entry.key, settings),
        },
    }


def expires_within(seconds: int, share: float) -> str:
    """Return an expression for certificates that expire soon; its value is the time left.

    Of all agents, only the earliest expiry is reported, as a fleet has thousands. For the other
    listeners, series of the last day count as well: a listener with an expired certificate cannot
    be scraped, and its alert must not end with its series.

    Args:
        seconds: upper bound of the time left.
        share: upper bound of the share of its validity that is left.
    """

    def due(series: str) -> str:
        ends = series.replace("METRIC", "outrider_tls_not_after_timestamp_seconds")
        begins = series.replace("METRIC", "outrider_tls_not_before_timestamp_seconds")
        return f"({ends} - time() < {seconds}) < {share:g} * ({ends} - {begins})"

    others = due('last_over_time(METRIC{listener!="agent"}[1d])')
    agents = due('METRIC{listener="agent"}')
    return f"({others} or min by (site, listener) ({agents}))"


_EXPIRING_NOW: Final = expires_within(EXPIRY_CRITICAL_SECONDS, EXPIRY_CRITICAL_SHARE)

#: Alert about Outrider -> its expression, and how long that must hold.
SELF: Final = {
    "OutriderAbsent": ('absent(outrider_build_info{component="witness"})', "2m"),
    "OutriderNoLeader": ("sum(outrider_witness_leader) == 0", "1m"),
    "OutriderNoQuorum": ('max(outrider_site_health{check="quorum"}) > 1', "1m"),
    "OutriderNoVotes": ("avg(outrider_witness_votes_unwritable) >= 0.5", "1m"),
    "OutriderWriteSetAside": (
        "max(increase(outrider_witness_writes_set_aside_total[10m])) > 0",
        "1m",
    ),
    "OutriderTwoLeaders": ("sum(outrider_witness_leader) > 1", "2m"),
    "OutriderDelivererDown": ('max(outrider_site_health{check="deliverer"}) > 0', "1m"),
    "OutriderPagerDown": ('max(outrider_site_health{check="pager"}) > 1', "5m"),
    "OutriderConfigurationChanged": ('max(outrider_site_health{check="configuration"}) > 0', "30m"),
    "OutriderWitnessStalls": ("max_over_time(outrider_witness_lag_seconds[5m]) > 0.5", "5m"),
    "OutriderBrake": ('max by (brake) (outrider_brake{brake="mass"}) > 0', "2m"),
    "OutriderPaused": ('max(outrider_brake{brake="paused"}) > 0', "120m"),
    "OutriderDeadLetters": ('max(outrider_outbox_rows{state="dead"}) > 0', "1m"),
    "OutriderTargetDown": ("max by (target) (outrider_target_breaker_open) > 0", "5m"),
    "OutriderOutboxGrows": ('sum(outrider_outbox_rows{state=~"pending|failed"}) > 1000', "5m"),
    "OutriderBlindNodes": ('max by (kind) (outrider_coverage_nodes{state="blind"}) > 0', "10m"),
    "OutriderCollectorFails": ("max by (node, collector) (outrider_collector_success) == 0", "10m"),
    "OutriderCollectorOld": (
        "max by (node, collector) (outrider_collector_age_seconds) > 600",
        "10m",
    ),
    "OutriderNoSpares": ("max(outrider_spares_free) == 0 and max(outrider_spares) > 0", "10m"),
    "OutriderCertificateEndsSoon": (
        f"{expires_within(EXPIRY_WARNING_SECONDS, EXPIRY_WARNING_SHARE)} unless {_EXPIRING_NOW}",
        "15m",
    ),
    "OutriderCertificateEnds": (_EXPIRING_NOW, "15m"),
}


def self_rule(name: str, site: str, settings: AlertsConfig) -> JsonObject:
    """Return one alert about Outrider itself."""
    expression, for_ = SELF[name]
    entry = OWN_ALERTS[name]
    return {
        "alert": name,
        "expr": of_site(expression, site),
        "for": for_,
        "labels": {
            "severity": entry.severity,
            "level": "monitor",
            "cluster": site,
            "source": SOURCE,
        },
        "annotations": {"summary": entry.summary, **_runbook(name, settings)},
    }


def rule_file(site: str, settings: AlertsConfig) -> JsonObject:
    """Return the contents of the file."""
    watchdog = {
        "alert": WATCHDOG,
        "expr": "vector(1)",
        "labels": {"severity": "none", "cluster": site, "source": SOURCE},
        "annotations": {"summary": WATCHDOG_SUMMARY},
    }
    return {
        "groups": [
            {
                "name": "outrider-recording",
                "rules": [{"record": name, "expr": expression} for name, expression in RECORDING],
            },
            {
                "name": "outrider-recording-fleet",
                "interval": SLOW_INTERVAL,
                "rules": [
                    {"record": name, "expr": expression} for name, expression in SLOW_RECORDING
                ],
            },
            {
                "name": "outrider-faults",
                "rules": [fault_rule(entry, site, settings) for entry in FAULTS.values()],
            },
            {
                "name": "outrider-itself",
                "rules": [*(self_rule(name, site, settings) for name in SELF), watchdog],
            },
        ]
    }


def unit_tests(rule_file: str, site: str, settings: AlertsConfig) -> JsonObject:
    """Return the contents of the file of unit tests."""
    tests = [
        _fires(site, settings),
        _stays_quiet(),
        _certificates(site, settings),
        _modules(),
        _watchdog(site, settings),
    ]
    return {"rule_files": [rule_file], "evaluation_interval": STEP, "tests": tests}


def _notified_classes() -> list[FaultClass]:
    return [entry for entry in FAULTS.values() if entry.severity != "info"]


def _labels(entry: FaultClass) -> dict[str, str]:
    return {key: _SUBJECTS[key] for key in _LABELS[entry.key.partition(".")[0]]}


def _series(metric: str, entry: FaultClass, **more: str) -> str:
    labels = {"fault": entry.key, **_labels(entry), **more}
    pairs = ",".join(f'{name}="{value}"' for name, value in labels.items())
    return f"{metric}{{{pairs}}}"


def _fires(site: str, settings: AlertsConfig) -> JsonObject:
    """Export each alert from minute 1 to minute 3, with half a minute between two leaders."""
    series = []
    checks = []
    for entry in _notified_classes():
        for leader, values in (("w1", "_x4 1x2 stale"), ("w2", "_x9 1x3 stale")):
            name = _series("outrider_alert_undelivered", entry, severity="warning", instance=leader)
            series.append({"series": name, "values": values})
        firing = [_expected(entry, site, settings)]
        checks += [
            {"eval_time": when, "alertname": alert_name(entry.key), "exp_alerts": expected}
            for when, expected in (("45s", []), ("1m", firing), ("2m", firing), ("5m", []))
        ]
    return {
        "name": "every class fires and resolves",
        "interval": STEP,
        "input_series": series,
        "alert_rule_test": checks,
    }


def _expected(entry: FaultClass, site: str, settings: AlertsConfig) -> JsonObject:
    rule = fault_rule(entry, site, settings)
    labels = _labels(entry)
    subject = "".join(
        f" {name} {labels[name]}" for name in sorted(SUBJECT_LABELS) if name in labels
    )
    return {
        "exp_labels": {**rule["labels"], **labels, "severity": "warning"},
        "exp_annotations": {**rule["annotations"], "summary": f"{entry.summary}{subject}"},
    }


def _stays_quiet() -> JsonObject:
    """Open an incident of each class that is delivered or only shown: none fires."""
    entries = _notified_classes()
    return {
        "name": "no class fires beside the deliverer",
        "interval": STEP,
        "input_series": [
            {"series": _series("outrider_incident_open", entry, response="page"), "values": "1x12"}
            for entry in entries
        ],
        "alert_rule_test": [
            {"eval_time": "3m", "alertname": alert_name(entry.key), "exp_alerts": []}
            for entry in entries
        ],
    }


def _certificates(site: str, settings: AlertsConfig) -> JsonObject:
    """Let certificates valid for 90 days, and for one day, expire.

    At minute 0 each has an hour until its alert is due. Later three are renewed, and one listener
    is gone. promtool's time begins in 1970, so earlier dates are negative.
    """
    # Listener -> (validity, time left when its alert is due), seconds.
    lives = {
        "soon": (90 * DAY, 14 * DAY),
        "last": (90 * DAY, 2 * DAY),
        "short": (DAY, DAY // 4),
        "over": (DAY, DAY // 10),
        "agent": (90 * DAY, 14 * DAY),
    }
    late = 'outrider_tls_not_WHEN_timestamp_seconds{listener="agent",instance="late"}'
    series = [
        {"series": late.replace("WHEN", "after"), "values": f"{90 * DAY}x240"},
        {"series": late.replace("WHEN", "before"), "values": "0x240"},
    ]
    for listener, (life, left) in lives.items():
        ends = left + HOUR
        renewed = listener in ("soon", "last", "agent")
        after = f"{ends}x119 {90 * DAY}x120" if renewed else f"{ends}x119 stale"
        for end, values in (("after", after), ("before", f"{ends - life}x240")):
            labels = f'{{listener="{listener}",instance="i"}}'
            name = f"outrider_tls_not_{end}_timestamp_seconds{labels}"
            series.append({"series": name, "values": values})
    warning = "OutriderCertificateEndsSoon"
    critical = "OutriderCertificateEnds"
    # Time -> alert -> the listeners for which it fires.
    firing: dict[str, dict[str, tuple[str, ...]]] = {
        "59m": {warning: ("last", "over"), critical: ()},
        "80m": {warning: ("soon", "short", "agent"), critical: ("last", "over")},
        "210m": {warning: ("short",), critical: ("over",)},
    }
    checks = [
        {
            "eval_time": when,
            "alertname": name,
            "exp_alerts": [
                _certificate_alert(name, listener, site, settings) for listener in listeners
            ],
        }
        for when, expected in firing.items()
        for name, listeners in expected.items()
    ]
    return {
        "name": "alerts precede the expiry of certificates",
        "interval": "1m",
        "input_series": series,
        "alert_rule_test": checks,
    }


def _certificate_alert(name: str, listener: str, site: str, settings: AlertsConfig) -> JsonObject:
    rule = self_rule(name, site, settings)
    listener_labels = {"listener": listener}
    if listener != "agent":  # agents are aggregated
        listener_labels["instance"] = "i"
    return {
        "exp_labels": {**rule["labels"], **listener_labels},
        "exp_annotations": rule["annotations"],
    }


def _watchdog(site: str, settings: AlertsConfig) -> JsonObject:
    """Check, without any series, that the watchdog and the alert for absent witnesses fire."""
    watchdog = {
        "exp_labels": {"severity": "none", "cluster": site, "source": "rules"},
        "exp_annotations": {"summary": WATCHDOG_SUMMARY},
    }
    rule = self_rule("OutriderAbsent", site, settings)
    absent = {
        "exp_labels": {**rule["labels"], "component": "witness"},
        "exp_annotations": rule["annotations"],
    }
    return {
        "name": "the watchdog always fires, and absent witnesses are reported",
        "interval": STEP,
        "input_series": [],
        "alert_rule_test": [
            {"eval_time": "10m", "alertname": WATCHDOG, "exp_alerts": [watchdog]},
            {"eval_time": "10m", "alertname": "OutriderAbsent", "exp_alerts": [absent]},
        ],
    }


def _modules() -> JsonObject:
    """Check the recorded series of modules and lost blocks.

    Two alarms of one module count as one module, a warning counts as none, and lost blocks are
    summed by leaf switch.
    """
    module = 'site="s",switch="leaf1",node="n1",nic="mlx5_0"'
    flags = [
        f'{module},port="1",flag="temperature_high_alarm"',
        f'{module},port="1",flag="bias_high_alarm"',
        'site="s",switch="leaf1",node="n2",nic="mlx5_0",port="1",flag="receive_power_low_warning"',
    ]
    series = [{"series": f"outrider_module_flag{{{labels}}}", "values": "1x40"} for labels in flags]
    for port, value in (("1", "1x40"), ("2", "0x40")):
        supported = f'outrider_module_supported{{{module},port="{port}"}}'
        series.append({"series": supported, "values": value})
        labels = f'{module},port="{port}",counter="fec_uncorrectable_blocks"'
        lost = f"outrider_port_events_total{{{labels}}}"
        series.append({"series": lost, "values": "0+150x40"})  # ten a second
    leaf = 'site="s",switch="leaf1"'
    counter = 'counter="fec_uncorrectable_blocks"'
    expected = {
        f'node:outrider_module_alarms:count{{{leaf},node="n1"}}': 1.0,
        f"switch:outrider_module_supported:sum{{{leaf}}}": 1.0,
        f"switch:outrider_module_supported:count{{{leaf}}}": 2.0,
        f"switch_counter:outrider_port_events:rate5m{{{leaf},{counter}}}": 20.0,
    }
    checks = [
        {
            "expr": labels.partition("{")[0],
            "eval_time": "8m",
            "exp_samples": [{"labels": labels, "value": value}],
        }
        for labels, value in expected.items()
    ]
    return {
        "name": "modules and lost blocks by node and leaf",
        "interval": STEP,
        "input_series": series,
        "promql_expr_test": checks,
    }
