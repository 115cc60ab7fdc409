"""`outrider.rules.yml`: an alert for each fault class, alerts about Outrider, recording rules.

The alerts for fault classes are a backup. Confirmed incidents are posted to Alertmanager directly
(`alerts.targets.alertmanager`), which inhibits the rule's alert. If the deliverer is down, the rule
still fires.

The rules' unit tests are in promtool's format. For each fault class: its alert fires, does not fire
on jitter or for an incident that is only shown, and resolves.
"""

import re
from typing import Final

from alerts.page_text import alert_level, alert_name
from alerts.rules.recording import RECORDING, SLOW_INTERVAL, SLOW_RECORDING
from detectors.prometheus.labels import one_of
from outrider.catalogue import FAULTS, FaultClass
from outrider.config.alerts import AlertsConfig
from outrider.config.site import SiteSection
from outrider.protocol.wire import JsonObject
from outrider.shell_commands import outrider_command
from outrider.system.tls import (
    EXPIRY_CRITICAL_SECONDS,
    EXPIRY_CRITICAL_SHARE,
    EXPIRY_WARNING_SECONDS,
    EXPIRY_WARNING_SHARE,
)

#: How long an incident must be open before its rule fires: longer than a direct alert takes, and
#: longer than one scrape, so that a single bad sample never fires.
FOR: Final = {"critical": "1m", "warning": "2m", "info": "5m"}
#: Labels that identify an alert. `response` is not one, as it may change during the incident.
SUBJECT_LABELS: Final = ("node", "gpu", "nic", "switch", "job")
#: Responses of incidents that are only counted or shown.
QUIET: Final = ("ignore", "watch")
#: Label `source` of the alerts from these rules.
SOURCE: Final = "rules"
#: Always fires. If an external service stops receiving it, alerting is broken.
WATCHDOG: Final = "OutriderWatchdog"
WATCHDOG_SUMMARY: Final = "Always fires. If it stops arriving, alerts no longer reach operators."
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
    """Return an expression that is true while any witness reports an open incident.

    One that is only shown does not count, unless its class is `info`, which wakes nobody.
    """
    labels = ", ".join(SUBJECT_LABELS)
    not_quiet = "" if FAULTS[key].severity == "info" else f',response!~"{"|".join(QUIET)}"'
    return f'max by ({labels}) (outrider_incident_open{{fault="{key}"{not_quiet}}}) > 0'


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
    labels = {
        "severity": entry.severity,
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
        "for": FOR[entry.severity],
        "labels": labels,
        "annotations": {
            "summary": f"{entry.summary}{where}",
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

#: Alerts about Outrider: name, expression, for, severity, summary.
SELF: Final[tuple[tuple[str, str, str, str, str], ...]] = (
    (
        "OutriderAbsent",
        'absent(outrider_build_info{component="witness"})',
        "2m",
        "critical",
        "No witness answers Prometheus: faults in the cluster are not detected.",
    ),
    (
        "OutriderNoLeader",
        "sum(outrider_witness_leader) == 0",
        "1m",
        "critical",
        "Witnesses run, but none is the leader: no incident is confirmed and no action is taken.",
    ),
    (
        "OutriderTwoLeaders",
        "sum(outrider_witness_leader) > 1",
        "2m",
        "critical",
        "More than one witness reports itself as leader.",
    ),
    (
        "OutriderWitnessStalls",
        "max_over_time(outrider_witness_lag_seconds[5m]) > 0.5",
        "5m",
        "warning",
        "A witness stalls repeatedly and abstains from votes meanwhile. Give it more CPU time.",
    ),
    (
        "OutriderBrake",
        "max by (brake) (outrider_brake) > 0",
        "0s",
        "critical",
        "All actions are on hold: a mass failure, too little data, or an operator's pause."
        " `outrider status` shows which; `outrider resume --reset-brake` ends it.",
    ),
    (
        "OutriderDeadLetters",
        'max(outrider_outbox_rows{state="dead"}) > 0',
        "1m",
        "warning",
        "Messages could not be delivered and were given up: `outrider outbox --state dead`."
        " Send them again: `outrider outbox retry`.",
    ),
    (
        "OutriderTargetDown",
        "max by (target) (outrider_target_breaker_open) > 0",
        "5m",
        "warning",
        "A target accepts no messages. Answers: `outrider test TARGET`.",
    ),
    (
        "OutriderOutboxGrows",
        'sum(outrider_outbox_rows{state=~"pending|failed"}) > 1000',
        "5m",
        "warning",
        "More than 1,000 messages are waiting for delivery.",
    ),
    (
        "OutriderBlindNodes",
        'max by (kind) (outrider_coverage_nodes{state="blind"}) > 0',
        "10m",
        "warning",
        "A kind of signal is not seen on nodes that should have it, so faults there go unnoticed."
        " `outrider status` shows where, since when and why.",
    ),
    (
        "OutriderCollectorFails",
        "max by (node, collector) (outrider_collector_success) == 0",
        "10m",
        "warning",
        "A collector on a node fails: the state of what it reads is unknown.",
    ),
    (
        "OutriderCollectorOld",
        "max by (node, collector) (outrider_collector_age_seconds) > 600",
        "10m",
        "warning",
        "A collector's last good reading is more than ten minutes old.",
    ),
    (
        "OutriderNoSpares",
        "max(outrider_spares_free) == 0",
        "10m",
        "warning",
        "No spare node is free: after the next node loss, the job waits for a repair.",
    ),
    (
        "OutriderCertificateEndsSoon",
        f"{expires_within(EXPIRY_WARNING_SECONDS, EXPIRY_WARNING_SHARE)} unless {_EXPIRING_NOW}",
        "15m",
        "warning",
        "A TLS certificate expires within 14 days (a short-lived one: in the last quarter of its"
        " validity). Replace its files; no restart is needed. Dates: `outrider doctor`.",
    ),
    (
        "OutriderCertificateEnds",
        _EXPIRING_NOW,
        "15m",
        "critical",
        "A TLS certificate has expired or expires within two days (a short-lived one: in the last"
        " tenth of its validity). Agents, commands and Prometheus then refuse the connection."
        " Replace its files; no restart is needed.",
    ),
)


def self_rule(
    name: str,
    expression: str,
    for_: str,
    severity: str,
    summary: str,
    site: str,
    settings: AlertsConfig,
) -> JsonObject:
    """Return one alert about Outrider itself."""
    return {
        "alert": name,
        "expr": of_site(expression, site),
        "for": for_,
        "labels": {"severity": severity, "level": "monitor", "cluster": site, "source": SOURCE},
        "annotations": {"summary": summary, **_runbook("monitor.blind", settings)},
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
                "rules": [*(self_rule(*entry, site, settings) for entry in SELF), watchdog],
            },
        ]
    }


def unit_tests(rule_file: str, site: str, settings: AlertsConfig) -> JsonObject:
    """Return the contents of the file of unit tests.

    Classes of one severity have the same `for`, so they share a test.
    """
    tests = [_fires(severity, site, settings) for severity in FOR if _classes(severity)]
    tests += [_jitter(), _certificates(site, settings), _modules(), _watchdog(site, settings)]
    return {"rule_files": [rule_file], "evaluation_interval": STEP, "tests": tests}


def _classes(severity: str) -> list[FaultClass]:
    return [entry for entry in FAULTS.values() if entry.severity == severity]


def _labels(entry: FaultClass) -> dict[str, str]:
    return {key: _SUBJECTS[key] for key in _LABELS[entry.key.partition(".")[0]]}


def _series(entry: FaultClass, response: str = "page") -> str:
    labels = {
        "fault": entry.key,
        "culprit": entry.culprit,
        "response": response,
        "instance": "w1",
        **_labels(entry),
    }
    pairs = ",".join(f'{name}="{value}"' for name, value in labels.items())
    return f"outrider_incident_open{{{pairs}}}"


def _fires(severity: str, site: str, settings: AlertsConfig) -> JsonObject:
    """Open incidents at minute 1, with one scrape missing while the alerts are pending.

    They fire after `for`, keep firing, and end with the series.
    """
    wait = int(FOR[severity].removesuffix("m"))
    checks = []
    for entry in _classes(severity):
        name = alert_name(entry.key)
        expected = _expected(entry, site, settings)
        checks += [
            {"eval_time": "1m", "alertname": name, "exp_alerts": []},
            {"eval_time": f"{1 + wait}m", "alertname": name, "exp_alerts": [expected]},
            {"eval_time": f"{1 + wait}m15s", "alertname": name, "exp_alerts": [expected]},
            {"eval_time": f"{2 + wait}m30s", "alertname": name, "exp_alerts": []},
        ]
    # Four samples a minute; `1x1` is two of them.
    values = f"_x4 1x1 _x1 1x{4 * wait + 1} stale"
    return {
        "name": f"every {severity} class fires and resolves",
        "interval": STEP,
        "input_series": [
            {"series": _series(entry), "values": values} for entry in _classes(severity)
        ],
        "alert_rule_test": checks,
    }


def _expected(entry: FaultClass, site: str, settings: AlertsConfig) -> JsonObject:
    rule = fault_rule(entry, site, settings)
    labels = _labels(entry)
    subject = "".join(
        f" {name} {labels[name]}" for name in sorted(SUBJECT_LABELS) if name in labels
    )
    return {
        "exp_labels": {**rule["labels"], **labels},
        "exp_annotations": {**rule["annotations"], "summary": f"{entry.summary}{subject}"},
    }


def _jitter() -> JsonObject:
    """Suspect and refute each class, open it twice for one scrape, and only show it: none fires."""
    series = []
    checks = []
    for entry in FAULTS.values():
        suspected = f'outrider_incidents_total{{fault="{entry.key}",event="suspected"}}'
        series += [
            {"series": suspected, "values": "0+1x20"},
            {"series": _series(entry), "values": "_x4 1 stale _x8 1 stale"},
        ]
        if entry.severity != "info":
            series.append({"series": _series(entry, "watch"), "values": "1x20"})
        checks += [
            {"eval_time": f"{second}s", "alertname": alert_name(entry.key), "exp_alerts": []}
            for second in (60, 75, 120, 210, 225, 270)
        ]
    return {
        "name": "no class fires on jitter",
        "interval": STEP,
        "input_series": series,
        "alert_rule_test": checks,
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
    rule = self_rule(*next(entry for entry in SELF if entry[0] == name), site, settings)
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
    rule = self_rule(*SELF[0], site, settings)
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
