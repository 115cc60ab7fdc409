"""A small site for Prometheus: pages from the real exporters, and the shipped configuration."""

import http.server
import json
import shutil
import subprocess
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from alerts.deliverer import DelivererMetrics
from alerts.rules.prometheus import rule_file
from alerts.rules.recording import SLOW_INTERVAL
from alerts.rules.yaml import dump
from collectors.agent.base.metrics import MetricFamily, MetricsExposition, metric_family
from collectors.agent.jobs.job_metrics import JobMetrics
from collectors.scrape_targets import targets
from detectors.core.leader.council import Council
from detectors.core.leader.stored_state import encode_state
from detectors.ledger.incident_record import IncidentRecord, updated_record
from detectors.ledger.views import JobStatus, read_leader_state
from detectors.witness.status.metrics import (
    DecisionCounts,
    Metrics,
    fleet_state,
    heartbeat_ages,
    job_state,
    open_incidents,
    totals,
)
from detectors.witness.status.node_states import NodeStates
from detectors.witness.status.recent_state import RecentState
from drills.harness.ports import free_port
from outrider.base.system.clock import SystemClock
from outrider.config.alerts import AlertsConfig
from outrider.config.policy import Policy
from outrider.incidents import (
    Action,
    ChangeDetails,
    IncidentChange,
    NodeTarget,
    RerunVerdict,
    State,
)
from outrider.incidents.outage_record import OutageRecord
from outrider.metrics import AGENT_METRICS
from outrider.model.fleet import Fleet, Node
from outrider.model.refusals import parse_refusal
from outrider.signals import Signal, Subject
from testbed.prometheus_history.site import HOUR, Site

NODES = ("n1", "n2")
#: Values of labels that dashboards select by; other labels have one value.
WORDS: dict[str, tuple[str, ...]] = {
    "gpu": ("0", "1"),
    "xid": ("79",),
    "kind": ("corrected", "uncorrected", "pending", "failed", "corrected_blocks"),
    "counter": (
        "symbol_error",
        "local_ack_timeout_err",
        "port_xmit_wait",
        "fec_corrected_blocks",
        "fec_uncorrectable_blocks",
    ),
    "reason": ("hw_thermal",),
    "collector": ("kmsg", "nvml"),
    "witness": ("w1", "w2"),
    "event": ("hung_task",),
    "state": ("running", "disk"),
    "flag": ("temperature_high_alarm",),
}
#: Faults on the site, so that every table has data.
WRONG = {
    "outrider_gpus": 1.0,
    "outrider_gpus_expected": 2.0,
    "outrider_port_up": 0.0,
    "outrider_storage_probe_ok": 0.0,
    "outrider_agent_witness_up": 0.0,
    "outrider_collector_success": 0.0,
    "outrider_gpu_pcie_width_max": 1e9,
    "outrider_module_flag": 1.0,
    "outrider_module_supported": 0.0,
}
#: True after a few scrapes, and after rules that depend on other rules.
READ_A_FEW_TIMES = (
    "site:outrider_gpu_power_watts:sum and on() count_over_time(job:outrider_job_step:min[1m]) >= 5"
)
FLEET = Fleet(
    nodes=tuple(
        Node(node=name, rack="r1", nics={"mlx5_0": "leaf1"}, address=f"127.0.0.{place + 2}")
        for place, name in enumerate(NODES)
    )
)


def agent_page(node: str, now: Callable[[], float]) -> MetricsExposition:
    """Return an agent's page with every metric, and a job with live ranks."""
    page = MetricsExposition(0.0)
    jobs = JobMetrics(node, now)
    step = 0

    def tell(kind: str, value: Any, **data: Any) -> None:
        jobs.observe(
            Signal(
                t=now(),
                kind=kind,
                value=value,
                job="j1",
                rank=0,
                source="t",
                data={"attempt": 1, **data},
            )
        )

    def families() -> Iterator[MetricFamily]:
        nonlocal step
        step += 1
        tell("phase", "train" if step % 2 else "checkpoint")
        figures = {
            "step_s": 2.0,
            "data_s": 0.1,
            "compute_s": 1.0,
            "wait_s": 0.2,
            "loss": 3.0,
            "grad_norm": 1.0,
            "lr": 0.1,
            "tokens": 8.0,
            "unchanged": 0,
            "reference_loss": 2.9,
            "overhead": 0.004,
            "rank_risk_steps": 1,
            "node_risk_steps": 2,
        }
        tell("step", step, **figures)
        for state in ("begin", "staged", "committed", "failed", "restored"):
            tell(
                "snapshot",
                step,
                state=state,
                cause="emergency",
                seconds=0.1,
                verify_s=0.2,
                load_s=0.3,
            )
        if step % 3 == 0 and node != NODES[-1]:  # a job without any live rank has no step
            tell("process_exit", 1)
        for name, kind, labels, _ in AGENT_METRICS:
            if not name.startswith("outrider_job_"):
                yield metric_family(
                    name,
                    _samples(
                        name,
                        labels,
                        node,
                        float(step) if kind == "counter" else WRONG.get(name, 0.5),
                    ),
                )
        for name in ("outrider_collector_success", "outrider_collector_age_seconds"):
            yield metric_family(
                name, _samples(name, ("node", "collector"), node, WRONG.get(name, 3.0))
            )
        yield metric_family("outrider_build_info", [({"version": "1", "component": "agent"}, 1.0)])

    page.sources += [families, jobs.families]
    return page


def _samples(
    name: str, labels: tuple[str, ...], node: str, value: float
) -> list[tuple[dict[str, str], float]]:
    made: list[dict[str, str]] = [{}]
    for label in labels:
        words = (node,) if label == "node" else WORDS.get(label, ("x",))
        made = [{**combination, label: word} for combination in made for word in words]
    return [(combination, value) for combination in made]


def exporters_page() -> bytes:
    """Return what dcgm-exporter and node_exporter show of one node."""
    site = Site(1, days=1, step=HOUR, end=0, gpus=2)
    site.plant("Xid 79", 0, site.start)
    lines = []
    for labels, _, _ in site.series(site.machines[0]):
        own = (f'{k}="{x}"' for k, x in labels.items() if k not in ("__name__", "job", "instance"))
        lines.append(f"{labels['__name__']}{{{','.join(own)}}} 1\n")
    return "".join(lines).encode()


def witness_page() -> Metrics:
    """Return the leader's page with open incidents, actions and a brake."""
    counts, beats = DecisionCounts(), 0
    lost = _record("node.lost", {"node": "n2"})
    outage = OutageRecord(job="j1", begin=0, end=30, seconds=30, phases={"down": 30}, gpu_hours=0.1)
    records = {
        "a": _record("link.errors", {"node": "n1", "nic": "mlx5_0"}),
        "b": replace(_record("job.hang", {"job": "j1"}), outages=(outage,)),
        "d": _record("job.loss_stagnant", {"job": "j1"}),
        "c": replace(lost, detection={"total": 2.0}, recovery={"total": 9.0}),
    }
    council = Council(FLEET, Policy(), ("w1",))
    council.state.recovery.guard.paused = True
    state = read_leader_state(encode_state(council.state))
    recent = RecentState(FLEET, SystemClock())
    recent.on_heartbeat("n1")
    recent.on_signal(Signal(t=1.0, kind="step", job="j1", value=1))
    recent.on_signal(Signal(t=1.0, kind="collective_timeout", job="j1", node="n1"))
    jobs = {"j1": JobStatus(name="j1", state="running", lifecycle="training", ranks=2, goodput=0.9)}

    def read() -> Iterator[tuple[str, tuple[str, ...], float]]:
        nonlocal beats
        beats += 1
        for event in ("suspected", "confirmed", "refuted", "resolved"):
            counts.add_decision(_change(event), records)
        judged = _change("suspected")
        verdict = RerunVerdict(cause="data", sure=True, step=7)
        counts.add_decision(replace(judged, details=replace(judged.details, verdict=verdict)), {})
        counts.add_false_alarm("node.lost")
        for why in (None, "limit: too many"):
            counts.add_decision(_action(why), records)
        yield "outrider_witness_leader", (), 1.0
        yield "outrider_witness_lag_seconds", (), 0.01
        yield "outrider_signals_total", ("step",), float(beats)
        yield "outrider_tls_not_after_timestamp_seconds", ("witness",), 4e9
        yield "outrider_heartbeats_total", ("good",), float(beats)
        yield "outrider_votes_total", ("faulty",), float(beats)
        yield from counts.readings()
        yield from open_incidents(records, FLEET)
        states = NodeStates(FLEET, records.values(), state, recent.heard, recent.now())
        yield from fleet_state(FLEET, states, state, 1.0)
        yield from totals(jobs.values(), ())
        yield from job_state(jobs, recent, records)
        yield from heartbeat_ages(recent)

    return Metrics(read, counts.histograms)


def _record(fault: str, subject: dict[str, Any]) -> IncidentRecord:
    change = replace(_change("confirmed"), fault=fault, subject=Subject(**subject))
    return updated_record(change, 0.0, None)


def _change(event: Any) -> IncidentChange:
    return IncidentChange(
        t=1.0,
        incident="c",
        event=event,
        fault="node.lost",
        culprit="node",
        subject=Subject(node="n2"),
        response="restart",
        repair="investigate",
        layers=(),
        votes={},
        evidence=(),
        explanation="",
        details=ChangeDetails(incarnation="b", state=State.CONFIRMED, since=1.0, decisive=True),
    )


def _action(refused: str | None) -> Action:
    return Action(
        t=1.0,
        decision_id="d",
        incident="c",
        action="drain",
        target=NodeTarget(node="n1"),
        fence=1,
        deadline_seconds=1.0,
        refusal=refused and parse_refusal(refused),
    )


def deliverer_page() -> bytes:
    """Return the deliverer's page, without the outbox."""
    from prometheus_client import generate_latest

    metrics = DelivererMetrics()
    metrics.attempt("slurm", "accepted", 0.2)
    metrics.breaker("slurm", False)
    metrics._rows.labels("dead").set(0)
    return generate_latest(metrics.registry)


def with_numbers(series: list[Any]) -> list[Any]:
    """Return the series that have a number; NaN (0 / 0, an empty quantile) draws nothing."""
    return [
        result
        for result in series
        if any(value != "NaN" for _, value in result.get("values") or [result["value"]])
    ]


class PrometheusSite:
    """A Prometheus that scrapes the pages."""

    def __init__(self, url: str) -> None:
        self.url = url

    def ask(self, expr: str) -> list[Any]:
        """Return the series of an instant query."""
        return self._get("/api/v1/query", query=expr)["data"]["result"]

    def ask_range(self, expr: str, seconds: int, end: float | None = None) -> list[Any]:
        """Return the series of a range query over the `seconds` before `end`, or before now."""
        now = end or time.time()
        answer = self._get(
            "/api/v1/query_range", query=expr, start=str(now - seconds), end=str(now), step="1"
        )
        return answer["data"]["result"]

    def label_values(self, selector: str, label: str) -> list[str]:
        """Return the values of a variable."""
        return self._get(f"/api/v1/label/{label}/values", **{"match[]": selector})["data"]

    def _get(self, path: str, **query: str) -> Any:
        url = f"{self.url}{path}?{urllib.parse.urlencode(query)}"
        try:
            with urllib.request.urlopen(url, timeout=60) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            with error:
                if error.code == 503:  # it is still starting
                    raise ConnectionError(str(error)) from None
                raise AssertionError(f"{query}: {error.read().decode()}") from None


def _serve(address: str, port: int, page: Callable[[], bytes]) -> http.server.ThreadingHTTPServer:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = page()
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: Any) -> None:
            pass

    server = http.server.ThreadingHTTPServer((address, port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


@contextmanager
def running(folder: Path, shipped: Path) -> Iterator[PrometheusSite]:
    """Start the pages and Prometheus with the deployed configuration, at intervals of a second."""
    agents, witness, deliverer, exporters = (free_port() for _ in range(4))
    servers = [
        _serve(node.address or "", agents, agent_page(node.node, time.monotonic).render)
        for node in FLEET.nodes
    ]
    page = witness_page()
    servers.append(_serve("127.0.0.1", witness, lambda: page.render()[0]))
    servers.append(_serve("127.0.0.1", deliverer, deliverer_page))
    servers.append(_serve("127.0.0.1", exporters, exporters_page))
    try:
        configure(folder, shipped, targets_of(_site_file(folder, agents, witness, deliverer)), "x")
        with (folder / "prometheus.yml").open("a") as file:
            file.write("  - job_name: exporters\n")
            file.write(f"    static_configs: [{{targets: ['127.0.0.1:{exporters}']}}]\n")
        with prometheus(folder, READ_A_FEW_TIMES) as site:
            yield site
    finally:
        for server in servers:
            server.shutdown()
            server.server_close()


@contextmanager
def prometheus(folder: Path, condition: str = "up == 1") -> Iterator[PrometheusSite]:
    """Start a real Prometheus with the files in `folder`, and wait until a condition has data."""
    port = free_port()
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            [
                "prometheus",
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=data",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            cwd=folder,
            stdout=log,
            stderr=log,
        )
        site = PrometheusSite(f"http://127.0.0.1:{port}")
        try:
            _wait(site, condition, process, folder / "log")
            yield site
        finally:
            process.terminate()
            process.wait(60)


def _site_file(folder: Path, agents: int, witness: int, deliverer: int) -> Path:
    nodes = "\n".join(
        f'[[fleet.nodes]]\nnode = "{node.node}"\naddress = "{node.address}"\nrack = "r1"\nnics = '
        f'{{ mlx5_0 = "leaf1" }}'
        for node in FLEET.nodes
    )
    path = folder / "site.toml"
    path.write_text(
        '[site]\nname = "s1"\n[agent]\nmetrics_address = "node"\nmetrics_port = '
        f'{agents}\n[[witness.members]]\nname = "w1"\n'
        f'address = "127.0.0.1"\nhttp_port = {witness}\nheartbeat_port = '
        f"9\n[alerts]\nmetrics_port = {deliverer}\n{nodes}\n"
    )
    return path


def targets_of(config: Path) -> Path:
    """Return the folder that `outrider generate targets` writes for a configuration."""
    from click.testing import CliRunner

    folder = config.parent / "targets"
    done = CliRunner().invoke(
        targets, ["--config", str(config), str(folder)], catch_exceptions=False
    )
    assert done.exit_code == 0, done.output
    return folder


def configure(folder: Path, shipped: Path, found: Path, token: str) -> None:
    """Write the shipped configuration and rules with intervals of a second."""
    text = shipped.read_text()
    for pace in ("scrape_interval: 10s", "scrape_timeout: 5s", "evaluation_interval: 10s"):
        assert pace in text
        text = text.replace(pace, f"{pace.partition(':')[0]}: 1s")
    assert "127.0.0.1:9093" in text
    text = text.replace(
        "127.0.0.1:9093", "127.0.0.1:9"
    )  # none: this machine may run an Alertmanager
    (folder / "prometheus.yml").write_text(text.replace("targets/", f"{found}/"))
    (folder / "metrics.token").write_text(token)
    (folder / "rules").mkdir()
    (folder / "rules" / "outrider.rules.yml").write_text(
        dump(rule_file("s1", AlertsConfig()), "test").replace(
            f'interval: "{SLOW_INTERVAL}"', 'interval: "1s"'
        )
    )


def _wait(
    site: PrometheusSite, condition: str, process: subprocess.Popen[bytes], log: Path
) -> None:
    end = time.monotonic() + 90
    while time.monotonic() < end:
        assert process.poll() is None, log.read_text()
        try:
            if site.ask(condition):
                return
        except OSError:
            pass
        time.sleep(0.3)
    raise AssertionError(f"Prometheus has no data: {log.read_text()[-2000:]}")


def missing_tools() -> list[str]:
    return [name for name in ("prometheus", "promtool") if shutil.which(name) is None]
