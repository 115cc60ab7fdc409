"""Machines get one name each from all their labels, and are never merged or split silently."""

import pytest

from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.name_conflicts import name_conflict
from detectors.prometheus.node_names import NodeNames
from outrider.config.prometheus import PrometheusSection
from outrider.model.fleet import Node

ALWAYS = (1.0, 2.0, 3.0, 4.0)


def with_gpus(names: NodeNames, board: str, probes=ALWAYS, **labels: str) -> dict[str, str]:
    for index in range(4):
        names.learn(labels | {"UUID": f"GPU-{board}{index}"}, has_gpus=True, probes=probes)
    return labels


def host(names: NodeNames, nodename: str, probes=ALWAYS, **labels: str) -> dict[str, str]:
    names.learn(labels | {"nodename": nodename}, probes=probes)
    return labels


def nodes(names: NodeNames, *series: dict[str, str]) -> list[str]:
    return [names.of(names.target(labels)) for labels in series]


def series(name: str, value: object, times: range, **labels: str) -> ResultSeries:
    return ResultSeries({"__name__": name, **labels}, [(float(t), str(value)) for t in times])


def test_a_nodename_that_several_machines_have_does_not_win() -> None:
    names = NodeNames()
    exporters = [
        labels
        for n in (1, 2)
        for labels in (
            with_gpus(names, f"m{n}", instance=f"10.0.0.{n}:9400", Hostname=f"n{n}"),
            host(names, "n1", instance=f"10.0.0.{n}:9100"),
        )
    ]
    assert nodes(names, *exporters) == ["n1", "n1", "n2", "n2"]
    named, doubt = names.notes(["n1", "n2"])
    assert named == "Named: 2 nodes by the label Hostname."
    assert "the same nodename" in doubt and "--node-label" in doubt


def test_a_node_label_of_the_collector_does_not_merge_its_targets() -> None:
    names = NodeNames()
    exporters = [
        with_gpus(names, name, instance=f"{name}:1", node="collector", Hostname=name)
        for name in ("n1", "n2")
    ]
    assert nodes(names, *exporters) == ["n1", "n2"]


def test_pods_with_the_same_gpus_are_one_machine_and_the_fleet_names_it() -> None:
    for fleet, name in (([], "pod-a"), ([Node(node="n7", uuids=("GPU-m0",))], "n7")):
        names = NodeNames(fleet)
        first = with_gpus(names, "m", ALWAYS[:2], instance="10.8.0.1:1", Hostname="pod-a")
        second = with_gpus(names, "m", ALWAYS[2:], instance="10.8.0.2:1", Hostname="pod-b")
        assert nodes(names, first, second) == [name, name]


def test_gpus_that_were_moved_do_not_join_machines_with_confirmed_names() -> None:
    names = NodeNames()
    first = with_gpus(names, "board", ALWAYS[:2], instance="10.0.0.1:1", node="n1")
    second = with_gpus(names, "board", ALWAYS[2:], instance="10.0.0.2:1", node="n2")
    assert nodes(names, first, second) == ["n1", "n2"]
    assert "the same GPU UUIDs are seen on several" in names.caveats({"n1"})[0]


def test_the_chosen_label_overrides_the_evidence() -> None:
    names = NodeNames(node_label="Machine")
    assert nodes(names, with_gpus(names, "m", node="n1", machine="rack1-7")) == ["rack1-7"]


def test_samples_of_a_reused_address_go_to_the_machine_that_had_it() -> None:
    names = NodeNames()
    at = {"instance": "10.0.0.1:9100"}
    host(names, "old", ALWAYS[:2], **at)
    host(names, "new", ALWAYS[2:], **at)
    pieces = names.split(
        [
            series("node_uname_info", 1, range(0, 600, 60), nodename="old", **at),
            series("node_uname_info", 1, range(900, 1500, 60), nodename="new", **at),
            series("node_vmstat_oom_kill", 0, range(0, 1500, 300), **at),
        ]
    )
    assert [t for t, _ in pieces["old"][-1].values] == [0, 300, 600]
    assert [t for t, _ in pieces["new"][-1].values] == [900, 1200]


@pytest.mark.parametrize(
    ("second_times", "labels", "said"),
    [
        (range(7, 3600, 60), {"region": "b"}, "label region (a, b): choose one with --selector"),
        (range(7, 3600, 60), {"region": "a", "instance": "x"}, "--node-label instance"),
        (range(3600, 7200, 60), {"region": "b"}, None),
    ],
)
def test_two_gpus_in_one_place_conflict_unless_one_replaces_the_other(
    second_times: range, labels: dict[str, str], said: str | None
) -> None:
    name = "DCGM_FI_DEV_GPU_TEMP"
    first = series(name, 60, range(0, 3600, 60), gpu="0", UUID="GPU-a", region="a")
    found = name_conflict([first, series(name, 60, second_times, gpu="0", UUID="GPU-b", **labels)])
    assert found == "" if said is None else said in found


def test_two_boot_times_conflict_but_a_boot_that_two_replicas_see_does_not() -> None:
    def boot_time(value: int, times: range, **labels: str) -> ResultSeries:
        return series("node_boot_time_seconds", value, times, **labels)

    twins = [boot_time(n * 5000, range(n, 900, 60), dc=f"dc{n}") for n in (1, 2)]
    assert "label dc (dc1, dc2)" in name_conflict(twins)
    replicas = [
        boot_time(start, range(start + n, start + 900, 60), replica=str(n))
        for n in (1, 2)
        for start in (0, 1000)
    ]
    assert name_conflict(replicas) == ""


def test_a_selector_is_parsed_and_never_pasted_into_a_query() -> None:
    selector = r'{cluster="a\",b", job=~dcgm.*, zone != "x"}'
    assert PrometheusSection(selector=selector).matchers() == [
        ("cluster", "=", 'a",b'),
        ("job", "=~", "dcgm.*"),
        ("zone", "!=", "x"),
    ]
    for text in ('a="b"} or up{', "cluster", 'a=~"("', '__name__="up"'):
        with pytest.raises(ValueError, match="selector: "):
            PrometheusSection(selector=text)


@pytest.mark.parametrize(("label", "is_noted"), [("machine", True), ("Hostname", False)])
def test_a_chosen_label_that_names_no_node_is_reported(label: str, is_noted: bool) -> None:
    names = NodeNames(node_label=label)
    names.learn({"instance": "10.0.0.1:9400", "Hostname": "n1", "UUID": "GPU-1"}, has_gpus=True)
    assert any("has named no node" in note for note in names.notes(["n1"])) == is_noted


@pytest.mark.parametrize(("first", "is_suspect"), [("metrics-one", True), ("gpu-1", False)])
def test_a_label_that_is_wrong_on_one_machine_is_suspect_where_nothing_confirms_it(
    first: str, is_suspect: bool
) -> None:
    names = NodeNames()
    with_gpus(names, "a", instance="10.0.0.1:9400", Hostname=first)
    host(names, "gpu-1", instance="10.0.0.1:9100")
    with_gpus(names, "b", instance="10.0.0.2:9400", Hostname="second")
    assert not names.is_named_after_exporter("gpu-1")
    assert names.is_named_after_exporter("second") == is_suspect


def test_an_address_that_several_machines_have_in_a_label_joins_none() -> None:
    names = NodeNames()
    exporters = [
        labels
        for n in (1, 2)
        for labels in (
            with_gpus(names, f"m{n}", instance=f"10.0.0.{n}:9400", host="10.9.9.9"),
            host(names, f"n{n}", instance=f"10.0.0.{n}:9100", host="10.9.9.9"),
        )
    ]
    assert nodes(names, *exporters) == ["n1", "n1", "n2", "n2"]
