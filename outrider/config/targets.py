"""The kinds of targets in `[alerts]`."""

from fnmatch import fnmatchcase
from typing import Literal
from urllib.parse import unquote

from msgspec import Struct

from outrider.config.paths import SitePath, SiteProgram

#: Node conditions of NVSentinel and node-problem-detector that mean a failure.
FAILURE_CONDITIONS = (
    "*IsNotHealthy",
    "Gpu*Watch",
    "Gpu*Error",
    "SysLogs*",
    "KernelDeadlock",
    "ReadonlyFilesystem",
    "XfsShutdown",
)


class Target(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A receiver of webhooks, signed as Standard Webhooks prescribe (`webhooks.md`)."""

    #: Name in the outbox and the audit log.
    name: str
    #: URL to which webhooks are posted. Redirects are not followed.
    url: str
    #: Types of webhooks to send (`webhooks.md`). Empty: all.
    types: tuple[str, ...] = ()
    #: Files with one secret each, in base64, with or without the prefix `whsec_`. Every message is
    #: signed with all of them: to rotate a secret, add the new file first.
    secret_files: tuple[SitePath, ...] = ()
    #: PEM file with the certificate authorities of the receiver. Empty: the system's.
    ca_file: SitePath = ""
    #: Time-out of one attempt, in seconds. More than 0.
    timeout_seconds: float = 5.0
    #: Number of attempts, at least 1. Then the message becomes a dead letter, which
    #: `outrider outbox retry` sends again. A page is retried for as long as its alert is open.
    attempts_max: int = 12

    def __post_init__(self) -> None:
        check_url(self.url)
        check_attempts(self.timeout_seconds, self.attempts_max)


class AlertmanagerTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An Alertmanager or a cluster of them."""

    #: Name in the outbox and the audit log.
    name: str
    #: Base URL of each member of the cluster. An alert is sent to all; one that accepts it is
    #: enough.
    urls: tuple[str, ...]
    #: Types of webhooks to send as alerts. Empty: `incident.confirmed` and `incident.resolved`.
    types: tuple[str, ...] = ()
    #: File with a bearer token, for a proxy that requires one.
    token_file: SitePath = ""
    #: File with `user:password` in one line, for HTTP basic authentication instead of a token.
    login_file: SitePath = ""
    #: Seconds after which open incidents are posted again, as Prometheus does, so that a restarted
    #: Alertmanager receives them. At least 1 and at most a quarter of `hold_seconds`.
    repeat_seconds: float = 60.0
    #: Seconds after which Alertmanager resolves an incident that is no longer posted. Choose more
    #: than the longest outage of the deliverer.
    hold_seconds: float = 3600.0
    #: Time-out of one attempt, in seconds. More than 0.
    timeout_seconds: float = 5.0
    #: Number of attempts, at least 1. Then the message becomes a dead letter, which
    #: `outrider outbox retry` sends again. A page is retried for as long as its alert is open.
    attempts_max: int = 100

    def __post_init__(self) -> None:
        if not self.urls:
            raise ValueError("urls must name at least one Alertmanager")
        for url in self.urls:
            check_url(url)
        check_attempts(self.timeout_seconds, self.attempts_max)
        if not 1 <= self.repeat_seconds <= self.hold_seconds / 4:
            raise ValueError(
                "repeat_seconds must be at least 1 and at most a quarter of hold_seconds"
            )


class NotifyTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Notifications through apprise: PagerDuty, Slack, Feishu, DingTalk, WeCom, mail and others.

    Requires the extra `notify`.
    """

    #: Name in the outbox and the audit log.
    name: str
    #: File with apprise URLs, one per line. They contain secrets: use mode 0600.
    url_file: SitePath
    #: Types of webhooks to send as notifications.
    types: tuple[str, ...] = ("incident.confirmed", "incident.resolved")
    #: Send only incidents of these jobs. `*` matches any text. Empty: all incidents.
    jobs: tuple[str, ...] = ()
    #: Send only incidents of these severities.
    severities: tuple[str, ...] = ("warning", "critical")
    #: Time-out of one attempt, in seconds. More than 0.
    timeout_seconds: float = 20.0
    #: Number of attempts, at least 1. Then the message becomes a dead letter, which
    #: `outrider outbox retry` sends again. A page is retried for as long as its alert is open.
    attempts_max: int = 12

    def __post_init__(self) -> None:
        check_attempts(self.timeout_seconds, self.attempts_max)

    def why_unwanted(self, severity: str, job: str) -> str:
        """Return why its filters leave an alert out; empty: they do not."""
        if self.jobs and not any(fnmatchcase(job, pattern) for pattern in self.jobs):
            return f"job {job or 'none'} is not among the target's jobs"
        if severity not in with_own_errors(self.severities, is_owner=bool(self.jobs)):
            return f"severity {severity} is not among the target's severities"
        return ""


def with_own_errors(severities: tuple[str, ...], *, is_owner: bool) -> tuple[str, ...]:
    """Return a receiver's severities. An owner's warnings include its programs' errors (`info`)."""
    adds_info = is_owner and "warning" in severities and "info" not in severities
    return (*severities, "info") if adds_info else severities


class SlurmTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A Slurm cluster (`schedulers.md`). Set `url`, `scontrol` or both."""

    #: Name in the outbox and the audit log.
    name: str
    #: Base URL of slurmrestd. Empty: only `scontrol` is used.
    url: str = ""
    #: User that the token was issued for.
    user: str = "root"
    #: File with the JWT for slurmrestd.
    token_file: SitePath = ""
    #: The program `scontrol`, for operations that slurmrestd does not support. Empty: not used.
    scontrol: SiteProgram = "scontrol"
    #: Types of webhooks to send (`webhooks.md`). Empty: all that this kind of target supports.
    types: tuple[str, ...] = ()
    #: Slurm's job ID for a job's name: `{ llm = 1234 }`. A job that is not listed is found by its
    #: name, or by its number if the name is one.
    jobs: dict[str, int] = {}
    #: Restart a job, or tell its owner of a stall, only if its ranks run as the user who submitted
    #: it, or as root. Turn it off where containers run as other users; users who share a node can
    #: then restart each other's jobs.
    check_user: bool = True
    #: Shared folder for the rank maps and host files that restarted jobs read.
    rank_map_dir: SitePath = "outrider-state/ranks"
    #: Seconds to wait until the processes of the previous attempt have ended.
    settle_seconds: float = 60.0
    #: Seconds for which a restarted job may wait in the queue. After a third of this time, Slurm
    #: may choose all its nodes. After the full time, the job is shown as queued, with Slurm's
    #: reason. It keeps its place in the queue.
    start_seconds: float = 30.0
    #: Values of a node's `Reason` in Slurm that indicate a failure; `*` matches any text. Nodes
    #: with other reasons are only excluded from use as spares.
    failure_reasons: tuple[str, ...] = ("NHC*", "*log error*", "Kill task fail*", "Low *", "gres/*")
    #: Time-out of one request, in seconds. More than 0.
    timeout_seconds: float = 5.0
    #: Number of attempts, at least 1. Then the message becomes a dead letter, which
    #: `outrider outbox retry` sends again.
    attempts_max: int = 12

    def __post_init__(self) -> None:
        if self.url:
            check_url(self.url)
        if not self.url and not self.scontrol:
            raise ValueError("needs url or scontrol")
        check_attempts(self.timeout_seconds, self.attempts_max)


class KubernetesTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A Kubernetes cluster (`schedulers.md`)."""

    #: Name in the outbox and the audit log.
    name: str
    #: URL of the API server. Empty: the cluster in which the deliverer runs.
    url: str = ""
    #: File with the token of the service account. It is read for each request, because the kubelet
    #: rotates the token.
    token_file: SitePath = "/var/run/secrets/kubernetes.io/serviceaccount/token"  # noqa: S105 - a path
    #: PEM file with the certificate authority of the API server. Empty: the system's. In a pod, use
    #: `/var/run/secrets/kubernetes.io/serviceaccount/ca.crt`.
    ca_file: SitePath = ""
    #: Namespaces in which jobs run.
    namespaces: tuple[str, ...] = ("default",)
    #: Whether to read the pods and jobs of all other namespaces too, for their names, owners and
    #: ends. Nothing is changed there.
    read_all_namespaces: bool = False
    #: Label of pods that contains the job's name.
    job_label: str = "outrider.dev/job"
    #: Whether a quarantined node gets the taint effect `NoExecute`, which ends pods that do not
    #: tolerate it, in place of `NoSchedule`.
    no_execute: bool = False
    #: Whether to write incidents and actions as Events on their nodes, and on their jobs in
    #: `namespaces`. The chart turns this on where it gives the rights to write. The notice of a
    #: stall to its job's owner is written in any case, unless the site sends no notices.
    events: bool = False
    #: Whether to write attempt, fence and rank map of the next attempt into the ConfigMap
    #: `outrider-ranks-JOB` before a restart.
    rank_map: bool = True
    #: How to restart a job that Kueue admitted. `requeue` deactivates its Workload until all pods
    #: have ended; Kueue then places the job again, but another Workload may take the quota.
    #: `pods` ends only the pods and keeps the quota; do not use it with topology-aware scheduling,
    #: which would place a pod on the same node again.
    kueue: Literal["requeue", "pods"] = "requeue"
    #: Whether to read why Kueue has evicted a job, so that a pre-emption is not taken for a fault.
    watch_kueue: bool = True
    #: Seconds for which a restarted job is watched. If it fails or its pods find no node in this
    #: time, the restart counts as failed, and the alert includes the reason. 0: it is not watched.
    start_seconds: float = 30.0
    #: Types or reasons of node conditions that mean a failure while they are true; `*` matches any
    #: text. Events with such a type or reason are warnings. The defaults are those of NVSentinel
    #: and node-problem-detector.
    failure_conditions: tuple[str, ...] = FAILURE_CONDITIONS
    #: Types of webhooks to send (`webhooks.md`). Empty: all that this kind of target supports.
    types: tuple[str, ...] = ()
    #: Time-out of one request, in seconds. More than 0.
    timeout_seconds: float = 10.0
    #: Number of attempts, at least 1. Then the message becomes a dead letter, which
    #: `outrider outbox retry` sends again.
    attempts_max: int = 12

    def __post_init__(self) -> None:
        if self.url:
            check_url(self.url)
        check_attempts(self.timeout_seconds, self.attempts_max)


class HostsTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Hosts without a scheduler that run torchrun, with one agent per node (`schedulers.md`).

    ```toml
    [[alerts.hosts]]
    name = "hosts"
    start = ["ssh", "{node}", "systemctl", "start", "train@{job}"]
    stop = ["ssh", "{node}", "systemctl", "stop", "train@{job}"]
    jobs = { llm = ["n1", "n2", "n3"] }
    ```
    """

    #: Name in the outbox and the audit log.
    name: str
    #: Command that starts a job on one node. It runs without a shell, with `{node}`, `{job}`,
    #: `{attempt}`, `{fence}`, `{node_rank}`, `{nodes}` (their number), `{master}`, `{port}` and
    #: `{rank_map}` replaced.
    start: tuple[str, ...]
    #: Command that stops a job on one node, with the same placeholders.
    stop: tuple[str, ...]
    #: Nodes of each job at its first start, in the order of slots. A node is listed once for each
    #: of its slots.
    jobs: dict[str, tuple[str, ...]] = {}
    #: Numbers of the users that the jobs run as, besides root and the deliverer's own user. A fault
    #: of anyone else's job of the same name restarts nothing.
    users: tuple[int, ...] = ()
    #: Folder of the state of each job (attempt, fence, slots) and of nodes out of service.
    state_dir: SitePath = "outrider-state/hosts"
    #: First port for `{port}`, the port of torchrun's rendezvous.
    master_port: int = 29400
    #: Number of ports to use in turn, one for each attempt.
    master_ports: int = 64
    #: Types of webhooks to send (`webhooks.md`). Empty: all that this kind of target supports.
    types: tuple[str, ...] = ()
    #: Time-out of one command, in seconds. More than 0.
    timeout_seconds: float = 30.0
    #: Number of attempts, at least 1. Then the message becomes a dead letter, which
    #: `outrider outbox retry` sends again.
    attempts_max: int = 12

    def __post_init__(self) -> None:
        if not self.start or not self.stop:
            raise ValueError("start and stop must be commands")
        check_attempts(self.timeout_seconds, self.attempts_max)


class ExtensionTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A target or scheduler that a package registers by an entry point.

    ```toml
    [[alerts.extensions]]
    name = "cluster"
    kind = "lsf"
    settings = { queue = "gpus" }
    ```
    """

    #: Name in the outbox and the audit log.
    name: str
    #: Name of the entry point, in the group `outrider.targets` or `outrider.schedulers`.
    kind: str
    #: Settings for this kind of target, which validates them when the deliverer starts. For a
    #: secret, give the path of a file that contains it.
    settings: dict[str, str | int | float | bool | list[str]] = {}
    #: Types of webhooks to send (`webhooks.md`). Empty: all that this kind of target supports.
    types: tuple[str, ...] = ()
    #: Time-out of one request, in seconds. More than 0.
    timeout_seconds: float = 5.0
    #: Number of attempts, at least 1. Then the message becomes a dead letter, which
    #: `outrider outbox retry` sends again.
    attempts_max: int = 12

    def __post_init__(self) -> None:
        check_attempts(self.timeout_seconds, self.attempts_max)


class CommandTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A program for actions that no other target handles, such as restarting an agent.

    ```toml
    [[alerts.commands]]
    name = "restart-agent"
    command = ["ssh", "{node}", "systemctl", "restart", "outrider-agent"]
    types = ["agent.restart.requested"]
    ```
    """

    #: Name in the outbox and the audit log.
    name: str
    #: Program and arguments. It runs without a shell, with `{node}`, `{job}`, `{attempt}`,
    #: `{fence}`, `{incident}`, `{fault}` and `{id}` (the webhook's ID) replaced; names that could
    #: be mistaken for a command-line option or for shell syntax are rejected. The webhook's body is
    #: on standard input. Exit status 0: done; 75 or a time-out: retried; others: a dead letter.
    command: tuple[str, ...]
    #: Types of webhooks for which to run it (`webhooks.md`).
    types: tuple[str, ...]
    #: Time-out of one run, in seconds. More than 0.
    timeout_seconds: float = 30.0
    #: Number of attempts, at least 1. Then the message becomes a dead letter, which
    #: `outrider outbox retry` sends again. A page is retried for as long as its alert is open.
    attempts_max: int = 5

    def __post_init__(self) -> None:
        if not self.command or not self.types:
            raise ValueError("needs command and types")
        check_attempts(self.timeout_seconds, self.attempts_max)


class NodeRepairTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How the repairs of `[policy] repairs` are carried out (`repair.md`).

    Commands run on the deliverer's machine without a shell, with `{node}` and `{gpu}` (its UUID,
    else its bus address or index) replaced.

    ```toml
    [alerts.repair]
    reset_gpu = ["ssh", "{node}", "nvidia-smi", "--gpu-reset", "-i", "{gpu}"]
    check = ["ssh", "{node}", "outrider", "doctor", "--burn-in", "--node", "{node}"]
    ```
    """

    #: Command that resets a GPU.
    reset_gpu: tuple[str, ...] = ()
    #: Command that reboots a node.
    reboot_node: tuple[str, ...] = ()
    #: Name of the `[[alerts.kubernetes]]` whose NVSentinel does the repairs that have no command.
    nvsentinel: str = ""
    #: Command that checks the node afterwards. Exit status 0: the node returns to service; 75 or
    #: 255: it is tried again; any other status: the node stays out of service. Empty: an operator
    #: releases the node.
    check: tuple[str, ...] = ()
    #: Time-out of the repair, and of the check, in seconds. More than 0.
    timeout_seconds: float = 1800.0
    #: Seconds between two polls while Outrider waits for a node, and the delay before each check.
    #: More than 0.
    poll_seconds: float = 30.0

    def __post_init__(self) -> None:
        if not (self.timeout_seconds > 0 and self.poll_seconds > 0):
            raise ValueError("timeout_seconds and poll_seconds must be above 0")

    @property
    def is_set(self) -> bool:
        """Whether there is a way to repair."""
        return bool(self.reset_gpu or self.reboot_node or self.nvsentinel)


class TraceTarget(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A receiver of OpenTelemetry traces, one for each incident (`opentelemetry.md`).

    ```toml
    [[alerts.traces]]
    name = "otel"
    url = "http://otel-collector:4318"
    ```
    """

    #: Name in the outbox and the audit log.
    name: str
    #: Base URL of OTLP over HTTP.
    url: str
    #: File with a bearer token.
    token_file: SitePath = ""
    #: PEM file with the certificate authorities of the receiver. Empty: the system's.
    ca_file: SitePath = ""
    #: Time-out of one attempt, in seconds. More than 0.
    timeout_seconds: float = 10.0
    #: Number of attempts, at least 1. Then the trace becomes a dead letter.
    attempts_max: int = 12

    def __post_init__(self) -> None:
        check_url(self.url)
        check_attempts(self.timeout_seconds, self.attempts_max)


def check_url(url: str) -> None:
    """Raise ValueError unless `url` is an HTTP or HTTPS URL."""
    if not url.startswith(("http://", "https://")):
        raise ValueError(f"url must start with http:// or https:// (is {url!r})")


def split_login(url: str) -> tuple[str, str]:
    """Return a URL without its `user:password`, and that login; empty: it has none."""
    login = url.partition("://")[2].partition("/")[0].rpartition("@")[0]
    return (url.replace(f"{login}@", "", 1), unquote(login)) if login else (url, "")


def check_attempts(timeout_seconds: float, attempts_max: int) -> None:
    """Raise ValueError unless there is time for at least one attempt."""
    if timeout_seconds <= 0 or attempts_max < 1:
        raise ValueError("timeout_seconds must be above 0 and attempts_max at least 1")
