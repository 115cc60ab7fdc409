"""The Helm chart: rendered by Helm, checked against Kubernetes' schemas and by Outrider itself."""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from kubernetes_validate import ValidationError, validate

from alerts.rules.prometheus import rule_file
from outrider.cli.check_nodes.command import check_nodes
from outrider.cli.settings.first_file import chart_values
from outrider.cli.topology.in_cluster import write_configuration
from outrider.config.agent import AgentSection
from outrider.config.alerts import AlertsConfig
from outrider.config.fleet import FleetSection
from outrider.config.security import SecuritySection
from outrider.config.site import read_config, site_policy
from outrider.config.targets import KubernetesTarget
from outrider.config.witness import WitnessSection

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy/helm/outrider"

#: The kinds that Kubernetes itself defines; others belong to the Prometheus operator.
OPERATOR_KINDS = {"ServiceMonitor", "PrometheusRule"}
ALL = {
    "site": {"mode": "act"},
    "scheduler": {"no_execute": True, "attempts_max": 3, "failure_conditions": ["A*"]},
    "ledger": {"backend": "etcd", "etcd": {"endpoints": ["http://etcd:2379"]}},
    "jobs": {"namespaces": ["training", "research"]},
    "agent": {"mounts": ["/mnt/ckpt"], "users": [1000, "@7", "*"], "runtimeClassName": "nvidia"},
    "monitoring": {"serviceMonitor": True, "prometheusRule": True, "dashboards": True},
    "config": "[policy]\njob_restarts_max = 7\n",
    "images": {"pullSecrets": [{"name": "registry"}]},
}
NODES = {
    "items": [
        {
            "metadata": {"name": f"gpu-{index}"},
            "status": {
                "addresses": [{"type": "InternalIP", "address": f"10.0.0.{index}"}],
                "capacity": {"nvidia.com/gpu": "8"},
            },
        }
        for index in range(2)
    ]
}


def render(values: dict[str, Any]) -> list[dict[str, Any]]:
    helm = pytest.importorskip("helm_python.chart")
    with helm.Chart.load(CHART) as chart:
        files = chart.render(values, name="outrider", namespace="monitoring")
    texts = [text for name, text in files.items() if name.endswith(".yaml")]
    return [part for text in texts for part in yaml.safe_load_all(text) if part]


@pytest.mark.parametrize(("users", "allowed"), [([], ("*",)), ([1000], (1000,))])
def test_all_users_may_use_the_agent_unless_some_are_listed(
    users: list[int], allowed: tuple[object, ...], tmp_path: Path
) -> None:
    (path := tmp_path / "outrider.toml").write_text(settings(render({"agent": {"users": users}})))
    assert read_config(path).get(AgentSection).users == allowed


def test_the_agent_requests_its_budget_for_copies() -> None:
    objects = render({"agent": {"copiesGiB": 600}})
    (agent,) = (manifest for manifest in objects if manifest["kind"] == "DaemonSet")
    resources = agent["spec"]["template"]["spec"]["containers"][0]["resources"]
    assert resources["requests"] == {"cpu": "50m", "memory": "614480Mi"}
    assert f"copies_budget_bytes = {600 << 30}" in settings(objects)


@pytest.mark.parametrize(("config", "budget"), [("", 1), ("[agent]\ncopies_budget_bytes = 9", 9)])
def test_without_a_request_no_copy_fits_unless_the_site_sets_a_budget(
    config: str, budget: int
) -> None:
    agent = tomllib.loads(settings(render({"config": config})))["agent"]
    assert agent["copies_budget_bytes"] == budget


@pytest.mark.parametrize("mode", ["observe", "act"])
def test_pods_are_read_only_in_the_namespaces_of_jobs(mode: str) -> None:
    objects = render({"site": {"mode": mode}, "jobs": {"namespaces": ["training"]}})
    assert {
        role["metadata"].get("namespace")
        for role in objects
        if any("pods" in rule["resources"] for rule in role.get("rules", ()))
    } == {"training"}
    assert "read_all_namespaces" not in settings(objects)


def settings(objects: list[dict[str, Any]]) -> str:
    (found,) = [manifest for manifest in objects if "outrider.toml" in manifest.get("data", {})]
    return found["data"]["outrider.toml"]


@pytest.mark.slow(quick=["1.34-everything"])
@pytest.mark.sampled
@pytest.mark.parametrize("values", [{}, ALL], ids=["defaults", "everything"])
@pytest.mark.parametrize("version", ["1.30", "1.34", "1.37"])
def test_manifests_follow_the_published_schemas(values: dict[str, Any], version: str) -> None:
    objects = render(values)
    names = [
        (manifest["kind"], manifest["metadata"].get("namespace"), manifest["metadata"]["name"])
        for manifest in objects
    ]
    assert len(set(names)) == len(names)
    for rendered in objects:
        if rendered["kind"] not in OPERATOR_KINDS:
            assert validate(rendered, version, strict=True) == version
    with pytest.raises(ValidationError):
        validate(objects[0] | {"unknown": 1}, version, strict=True)


@pytest.mark.parametrize("ledger", [{}, ALL["ledger"]], ids=["sqlite", "etcd"])
def test_every_service_is_scraped(ledger: dict[str, Any]) -> None:
    objects = render(ALL | {"ledger": ledger})
    scraped = [
        next(
            relabeling["replacement"]
            for relabeling in end["relabelings"]
            if relabeling["targetLabel"] == "job"
        )
        for monitor in objects
        if monitor["kind"] == "ServiceMonitor"
        for service in objects
        if service["kind"] == "Service"
        and monitor["spec"]["selector"]["matchLabels"].items()
        <= service["metadata"]["labels"].items()
        for end in monitor["spec"]["endpoints"]
        if end["honorLabels"] and end["port"] in {port["name"] for port in service["spec"]["ports"]}
    ]
    assert sorted(scraped) == [
        "outrider-agents",
        "outrider-deliverers",
        *["outrider-witnesses"] * 3,
    ]


@pytest.mark.slow
@pytest.mark.parametrize("config", ["", '[alerts]  # mine\ndeadman = "x"\n', "[alerts.repair]\n"])
def test_the_deliverer_has_metrics_whatever_the_sites_configuration(config: str) -> None:
    alerts = tomllib.loads(settings(render(ALL | {"config": config})))["alerts"]
    assert alerts["metrics_port"] == 9484 and ("deadman" in alerts) == ("deadman" in config)


@pytest.mark.parametrize("values", [{}, ALL], ids=["defaults", "everything"])
def test_services_can_read_the_rendered_configuration(
    values: dict[str, Any], tmp_path: Path
) -> None:
    objects = render(values)
    base = tmp_path / "base.toml"
    base.write_text(settings(objects))
    complete = tmp_path / "outrider.toml"
    assert write_configuration(base, complete, NODES)
    assert not write_configuration(base, complete, NODES), "nothing has changed"
    config = read_config(complete)
    nodes = config.get(FleetSection).nodes
    assert [(node.node, node.address, node.gpus) for node in nodes] == [
        ("gpu-0", "10.0.0.0", 8),
        ("gpu-1", "10.0.0.1", 8),
    ]
    # Every witness has a service of its name and ports, and every secret is mounted.
    services = {
        manifest["metadata"]["name"]: manifest["spec"]
        for manifest in objects
        if manifest["kind"] == "Service"
    }
    for member in config.get(WitnessSection).members:
        ports = {port["port"] for port in services[member.address.split(".")[0]]["ports"]}
        assert {member.http_port, member.heartbeat_port} <= ports
    (secret,) = [manifest for manifest in objects if manifest["kind"] == "Secret"]
    named = set(re.findall(r"/etc/outrider-secrets/([\w.-]+)", settings(objects)))
    assert named | {"ledger-key", "ca.key", "serial"} == secret["data"].keys()
    assert config.get(SecuritySection).shared_by_nodes() == ((), ())


def test_gpu_nodes_get_no_key_and_no_token_of_people() -> None:
    (agents,) = [manifest for manifest in render({}) if manifest["kind"] == "DaemonSet"]
    volumes = agents["spec"]["template"]["spec"]["volumes"]
    (secret,) = [volume["secret"] for volume in volumes if "secret" in volume]
    assert {item["key"] for item in secret["items"]} == {"agent-metrics", "ca.pem", "agent.pem"}


def test_the_job_that_checks_nodes_is_valid_and_its_options_exist() -> None:
    service, job = yaml.safe_load_all((ROOT / "deploy/kubernetes/check-nodes.yaml").read_text())
    assert validate(service, "1.34", strict=True) and validate(job, "1.34", strict=True)
    pod = job["spec"]["template"]["spec"]
    given = check_nodes.make_context("check-nodes", list(pod["containers"][0]["args"])).params
    assert given["nnodes"] == job["spec"]["parallelism"] == job["spec"]["completions"]
    assert pod["subdomain"] == service["metadata"]["name"]
    assert given["rdzv_endpoint"].startswith(f"{job['metadata']['name']}-0.{pod['subdomain']}:")


def test_chart_grants_the_rights_of_the_plain_manifests() -> None:
    def rules(objects: list[dict[str, Any]]) -> set[str]:
        return {
            json.dumps(rule, sort_keys=True)
            for manifest in objects
            for rule in manifest.get("rules", ())
        }

    plain = list(yaml.safe_load_all((ROOT / "deploy/kubernetes/rbac.yaml").read_text()))
    read_nodes = {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list", "watch"]}
    least = rules(render(ALL))
    assert least == rules(plain) | {json.dumps(read_nodes, sort_keys=True)}
    more = map(
        json.loads, rules(render(ALL | {"jobs": ALL["jobs"] | {"readAllNamespaces": True}})) - least
    )
    assert {verb for rule in more for verb in rule["verbs"]} == {"get", "list", "watch"}


@pytest.mark.parametrize(
    ("site", "more", "writes"),
    [
        ({}, {"config": '# mode = "act"'}, False),
        ({}, {"config": '[[policy.selected_jobs]]\nmode = "act"'}, True),
        ({"mode": "advise"}, {"jobs": {}}, True),
        ({}, {}, False),
        ({"format": 1}, {}, False),
    ],
)
def test_a_site_that_only_observes_can_change_nothing(site, more, writes) -> None:
    jobs = {"namespaces": ["training"], "otherKinds": [{"group": "a", "resource": "b"}]}
    objects = render({"site": site, "jobs": jobs, "repairs": {"enabled": True}} | more)
    verbs = {verb for role in objects for rule in role.get("rules", ()) for verb in rule["verbs"]}
    may_change = bool(verbs - {"get", "list", "watch", "create"})
    assert may_change == writes == ("types =" not in settings(objects))


@pytest.mark.parametrize(
    "values",
    [{}, {"site": {"notify": False}}, {"config": "[site]\nnotify = false"}],
)
def test_a_site_that_observes_may_write_only_the_events_that_tell_owners(values) -> None:
    objects = render({"jobs": {"namespaces": ["training"], "readAllNamespaces": True}} | values)
    writing = [
        (role["metadata"].get("namespace"), rule)
        for role in objects
        for rule in role.get("rules", ())
        if set(rule["verbs"]) - {"get", "list", "watch"}
    ]
    events = {"apiGroups": [""], "resources": ["events"], "verbs": ["create"]}
    assert writing == ([] if values else [("training", events)])


def test_every_setting_of_the_scheduler_is_a_value() -> None:
    values = json.loads((CHART / "values.schema.json").read_text())["properties"]["scheduler"]
    values_all = ALL | {"jobs": {"readAllNamespaces": True}}
    (table,) = tomllib.loads(settings(render(values_all)))["alerts"]["kubernetes"]
    assert table.items() >= ALL["scheduler"].items()
    assert {*values["properties"], *table} == set(KubernetesTarget.__struct_fields__)


def test_chart_grants_rights_for_other_kinds_of_jobs() -> None:
    kinds = [{"group": "kubeflow.org", "resource": "mpijobs"}]
    objects = render(
        {"site": {"mode": "act"}, "jobs": {"namespaces": ["training"], "otherKinds": kinds}}
    )
    (role,) = [
        manifest
        for manifest in objects
        if manifest["metadata"]["name"] == "outrider-jobs" and "rules" in manifest
    ]
    rule = {"apiGroups": ["kubeflow.org"], "resources": ["mpijobs"], "verbs": ["get", "patch"]}
    assert rule in role["rules"]


def test_prometheus_rules_of_the_chart_are_the_generated_ones(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "outrider.cli.shell", "generate", "rules", str(tmp_path)]
    subprocess.run(command, check=True, capture_output=True, cwd=tmp_path)
    generated = (tmp_path / "outrider.rules.yml").read_text()
    assert (CHART / "files/outrider.rules.yml").read_text() == generated, "run `make chart`"


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"site": {"mode": "auto"}}, "mode"),
        ({"ledger": {"backend": "etcd"}}, "endpoints"),
        ({"agents": {}}, "agents"),
    ],
)
def test_wrong_values_are_named(values: dict[str, Any], message: str) -> None:
    with pytest.raises(Exception, match=message):
        render(values)


def test_the_sites_configuration_adds_keys_to_the_charts_tables() -> None:
    config = """[ledger]  # mine
user = "outrider"
password_file = "/etc/outrider-own/etcd/password"
[policy]
restarts_per_hour = 3
[ agent ]
users = [
  1000,
]
[[alerts.alertmanagers]]
name = "a"
"""
    objects = render({"config": config, "ownSecrets": ["etcd"]})
    found = tomllib.loads(settings(objects))
    assert found["ledger"].keys() == {"path", "user", "password_file"}
    assert (found["agent"]["users"], found["policy"]) == ([1000], {"restarts_per_hour": 3})
    assert found["alerts"]["alertmanagers"] == [{"name": "a"}]
    (witness,) = [manifest for manifest in objects if manifest["kind"] == "StatefulSet"]
    assert validate(witness, "1.34", strict=True) and "/etc/outrider-own/etcd" in str(witness)


def test_agents_run_on_the_nodes_of_any_label_selector() -> None:
    selector = "a/b.c=1, d==2,e != 3,f,!g,h in (4, 5),input notin (6)"
    (agents,) = [
        manifest
        for manifest in render({"nodes": {"selector": selector}})
        if manifest["kind"] == "DaemonSet"
    ]
    affinity = agents["spec"]["template"]["spec"]["affinity"]["nodeAffinity"]
    (term,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    assert [
        (expression["key"], expression["operator"], *expression.get("values", ()))
        for expression in term["matchExpressions"]
    ] == [
        ("a/b.c", "In", "1"),
        ("d", "In", "2"),
        ("e", "NotIn", "3"),
        ("f", "Exists"),
        ("g", "DoesNotExist"),
        ("h", "In", "4", "5"),
        ("input", "NotIn", "6"),
    ]


def test_alerts_of_the_rules_have_the_sites_name() -> None:
    (rules,) = [
        manifest
        for manifest in render(ALL | {"site": {"name": "eu-1"}})
        if manifest["kind"] == "PrometheusRule"
    ]
    alerts = [
        rule for group in rules["spec"]["groups"] for rule in group["rules"] if "alert" in rule
    ]
    assert {rule["labels"]["cluster"] for rule in alerts} == {"eu-1"}


@pytest.mark.parametrize("site", ["cluster", "eu-1", 'a.b $1 "(ü)"'])
def test_the_rules_are_those_that_are_generated_for_the_site(site: str) -> None:
    values = {"site": {"name": site}, "monitoring": {"prometheusRule": True}}
    (rules,) = [manifest for manifest in render(values) if manifest["kind"] == "PrometheusRule"]
    assert rules["spec"] == rule_file(site, AlertsConfig())


def test_the_dashboards_have_no_link_to_a_placeholder() -> None:
    objects = render({"monitoring": {"dashboards": True}})
    boards = [
        text
        for manifest in objects
        for name, text in manifest.get("data", {}).items()
        if ".json" in name
    ]
    assert boards
    assert not any(re.search(r'"url": "https?:', text) for text in boards)


@pytest.mark.parametrize("site", [{}, {"notify": False}], ids=["default", "silent"])
def test_mode_observe_sends_alerts_unless_the_site_turns_them_off(
    site: dict[str, bool], tmp_path: Path
) -> None:
    values = yaml.safe_load(chart_values("lab", "http://alerts:9093"))
    values["site"] |= site
    (path := tmp_path / "outrider.toml").write_text(settings(render(values)))
    policy = site_policy(read_config(path))
    assert (policy.mode, policy.notify) == ("observe", not site)
