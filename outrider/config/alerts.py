"""Section `[alerts]`: targets of webhooks, alerts and scheduler commands."""

import re
from fnmatch import fnmatchcase

from msgspec import Struct

from outrider.config.paths import SitePath
from outrider.config.targets import (
    AlertmanagerTarget,
    CommandTarget,
    ExtensionTarget,
    HostsTarget,
    KubernetesTarget,
    NodeRepairTarget,
    NotifyTarget,
    SlurmTarget,
    Target,
    TraceTarget,
)

__all__ = ["AlertsConfig", "Receiver", "Redaction", "SpareCheck", "Target"]


class Redaction(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A rule that removes text from everything that is sent or exported.

    Passwords, tokens, keys and credentials in URLs are always removed.
    """

    #: Python regular expression of the text to replace.
    pattern: str
    #: Replacement.
    to: str = "[redacted]"

    def __post_init__(self) -> None:
        try:
            re.compile(self.pattern)
        except re.error as error:
            raise ValueError(f"pattern is not a regular expression: {error}") from None


class SpareCheck(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A command that checks a spare: at a restart, or every `[policy] node_check_seconds`."""

    #: Program and arguments, with `{node}`, `{nodes}` (a host list of those that are tested
    #: together) and `{job}` (at a restart) replaced. It runs without a shell. Exit status 0: the
    #: spare is used; otherwise another spare is chosen. Empty: no check.
    command: tuple[str, ...] = ()
    #: Time-out of a check, in seconds. At a restart, a check that times out counts as failed. At
    #: other times it counts as neither passed nor failed.
    timeout_seconds: float = 20.0


class Receiver(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A receiver in the `alertmanager.yml` that `outrider generate rules` writes.

    Set at least one of `webhook_url`, `pagerduty_key_file`, `slack_url_file` and `email`. Feishu,
    DingTalk and WeCom are supported by `[[alerts.notify]]`. Alertmanager itself opens the files.

    ```toml
    [[alerts.receivers]]
    name = "oncall"
    severities = ["critical"]
    pagerduty_key_file = "/etc/alertmanager/pagerduty.key"

    [[alerts.receivers]]
    name = "tickets"
    severities = ["warning"]
    email = "gpu@example.org"
    ```
    """

    #: Name in `alertmanager.yml`. `nobody` and `deadman` are reserved.
    name: str
    #: Severities to receive: `critical`, `warning`, `info`.
    severities: tuple[str, ...] = ("warning", "critical")
    #: Receive only alerts about jobs of these owners (see `[alerts] owners`). Empty: all alerts.
    owners: tuple[str, ...] = ()
    #: URL to which Alertmanager posts alerts.
    webhook_url: str = ""
    #: File with the integration key of PagerDuty.
    pagerduty_key_file: str = ""
    #: File with the URL of a Slack webhook.
    slack_url_file: str = ""
    #: Slack channel.
    channel: str = ""
    #: Mail address. `[alerts] alertmanager_global` names the mail server.
    email: str = ""

    @property
    def has_address(self) -> bool:
        """Whether what it receives is sent anywhere."""
        return any((self.webhook_url, self.pagerduty_key_file, self.slack_url_file, self.email))

    def __post_init__(self) -> None:
        if self.name in ("", "nobody", "deadman"):
            raise ValueError(f"name must not be {self.name!r}")


class AlertsConfig(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where webhooks, alerts and scheduler commands go, and how they are retried.

    Every target, of whatever kind, has a unique `name`, which the outbox and the audit log show.
    `alerting.md`, `schedulers.md` and `webhooks.md` describe the targets.

    ```toml
    [alerts]
    owners = { "llm-*" = "team-llm" }
    console_url = "https://outrider.example.org/console/#/incident/{incident}"

    [[alerts.targets]]
    name = "scheduler"
    url = "http://127.0.0.1:8808/webhooks"
    secret_files = ["/etc/outrider/webhook.key"]
    ```
    """

    #: Receivers of webhooks.
    targets: tuple[Target, ...] = ()
    #: Alertmanagers.
    alertmanagers: tuple[AlertmanagerTarget, ...] = ()
    #: Notifications by PagerDuty, Slack, mail and others, through apprise.
    notify: tuple[NotifyTarget, ...] = ()
    #: Slurm clusters.
    slurm: tuple[SlurmTarget, ...] = ()
    #: Kubernetes clusters.
    kubernetes: tuple[KubernetesTarget, ...] = ()
    #: Hosts without a scheduler that run torchrun.
    hosts: tuple[HostsTarget, ...] = ()
    #: Programs to run.
    commands: tuple[CommandTarget, ...] = ()
    #: Receivers of OpenTelemetry traces.
    traces: tuple[TraceTarget, ...] = ()
    #: Targets and schedulers of other packages.
    extensions: tuple[ExtensionTarget, ...] = ()
    #: How nodes are repaired; the name of this target is `repair`.
    repair: NodeRepairTarget = NodeRepairTarget()
    #: Seconds between two readings of what other tools report of nodes in Slurm and Kubernetes.
    #: Range: 1 to 300; 0: they are not read.
    node_reports_seconds: float = 60.0
    #: How spare nodes are tested.
    spare_check: SpareCheck = SpareCheck()
    #: Seconds between checks of the outbox for new messages. A shorter interval delivers messages
    #: sooner, but each check costs one query. Range: 0.01 to 10.
    poll_seconds: float = 0.05
    #: Seconds until the first retry. The interval doubles with each further retry, with jitter.
    backoff_seconds: float = 0.5
    #: Maximum interval between retries, in seconds. A page is retried after 30 s at most.
    backoff_seconds_max: float = 300.0
    #: Number of consecutive failures after which nothing is sent to a target for a while.
    breaker_failures: int = 5
    #: Longest pause in sending to a target that has reached `breaker_failures`, in seconds. The
    #: first pause takes 1 s; then one message is tried, and the pause doubles if it fails.
    breaker_seconds: float = 30.0
    #: Address of the deliverer's `/metrics` endpoint. Any address but loopback requires
    #: `[security] metrics_token_file` or `viewer_token_file`.
    metrics_address: str = "127.0.0.1"
    #: TCP port of the deliverer's `/metrics` endpoint. 0: disabled.
    metrics_port: int = 0
    #: PEM file with the certificate of the `/metrics` endpoint. Requires `metrics_tls_key`. Empty:
    #: no TLS.
    metrics_tls_cert: SitePath = ""
    #: PEM file with the private key of `metrics_tls_cert`.
    metrics_tls_key: SitePath = ""
    #: Text to remove from everything that is sent or exported.
    redact: tuple[Redaction, ...] = ()
    #: Owner of each job, which becomes the label `owner` of its alerts. `*` in a job's name matches
    #: any text; the first match applies: `{ "llm-*" = "team-llm" }`.
    owners: dict[str, str] = {}
    #: Link to the console in alerts, with `{incident}`, `{job}`, `{node}`, `{fault}` and `{site}`
    #: replaced. Empty: no link.
    console_url: str = ""
    #: Link to a dashboard in alerts, with the same placeholders. Empty: no link.
    dashboard_url: str = ""
    #: Link to the runbook in alerts, with the same placeholders. Empty: the runbooks that the
    #: console serves, if `console_url` is set.
    runbook_url: str = ""
    #: URL of a dead man's switch service, which receives the alert `OutriderWatchdog` every minute
    #: and notifies you when it stops. Used in the generated `alertmanager.yml`.
    deadman: str = ""
    #: Receivers in the generated `alertmanager.yml`.
    receivers: tuple[Receiver, ...] = ()
    #: Jobs whose own alerts notify no receiver in the generated `alertmanager.yml`. `*` matches any
    #: text.
    silent_jobs: tuple[str, ...] = ()
    #: Section `global` of the generated `alertmanager.yml`, with Alertmanager's keys:
    #: `{ smtp_smarthost = "mail:25", smtp_from = "outrider@example.org" }`.
    alertmanager_global: dict[str, str | int | bool] = {}

    @property
    def runbook_link(self) -> str:
        """The address of a runbook, with the placeholder `{fault}`; empty: there is none."""
        site, console, _ = self.console_url.partition("#")[0].rpartition("/console")
        return self.runbook_url or (console and f"{site}/console/runbooks/{{fault}}")

    def owner_of(self, job: str) -> str:
        """Return the owner of a job by the first matching pattern; empty if none matches."""
        owners = (
            owner for pattern, owner in self.owners.items() if job and fnmatchcase(job, pattern)
        )
        return next(owners, "")

    def default_severities(self) -> tuple[str, ...]:
        """Return the severities that go to the first receiver if no receiver matches an alert."""
        if all("warning" in first.severities for first in self.receivers[:1]):
            return ("critical", "warning")
        return ("critical",)

    def unreached_severities(self) -> list[str]:
        """Return the severities with which an alert about a node reaches nobody.

        Nothing is known of a site whose routes are not in this file.
        """
        if not self.receivers and (self.alertmanagers or not self.notify):
            return []
        # A target of all types is a scheduler's, which need not tell anyone.
        others = (self.targets, self.commands, self.extensions)
        if any("incident.confirmed" in target.types for group in others for target in group):
            return []
        return [name for name in ("critical", "warning") if not self._reaches(name)]

    def _reaches(self, severity: str) -> bool:
        matching = tuple(
            receiver
            for receiver in self.receivers
            if severity in receiver.severities and not receiver.owners
        )
        if not matching and severity in self.default_severities():
            matching = self.receivers[:1]
        return any(receiver.has_address for receiver in matching) or any(
            not target.why_unwanted(severity, "")
            for target in self.notify
            if not target.types or "incident.confirmed" in target.types
        )

    def __post_init__(self) -> None:
        groups = (
            self.targets,
            self.alertmanagers,
            self.notify,
            self.slurm,
            self.kubernetes,
            self.hosts,
            self.commands,
            self.traces,
            self.extensions,
        )
        names = [target.name for group in groups for target in group]
        names += ["repair"] if self.repair.is_set else []
        if self.repair.nvsentinel not in ("", *(target.name for target in self.kubernetes)):
            raise ValueError("repair.nvsentinel must be the name of an [[alerts.kubernetes]]")
        if self.node_reports_seconds and not 1 <= self.node_reports_seconds <= 300:
            raise ValueError("node_reports_seconds must be 0 or 1..300")
        if invalid := sorted({name for name in names if names.count(name) > 1 or not name}):
            raise ValueError(
                f"target names must differ and not be empty: {', '.join(map(repr, invalid))}"
            )
        if bool(self.metrics_tls_cert) is not bool(self.metrics_tls_key):
            raise ValueError("metrics_tls_cert and metrics_tls_key belong together")
        if not 0.01 <= self.poll_seconds <= 10:
            raise ValueError("poll_seconds must be 0.01..10")
