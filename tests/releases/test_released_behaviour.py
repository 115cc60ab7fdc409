"""Site files and traces give the orders, and reach the receivers, that they did in each release."""

import json
from pathlib import Path

import pytest
from released_traces import TRACES
from site_behaviour import SITES, behaviour
from support.releases import last_release

from drills.harness.core_cluster import Cluster
from outrider.config.policy import Policy
from outrider.signals import BY_WITNESS

FOLDER = Path(__file__).parent
RECORDED = {path.stem: json.loads(path.read_text()) for path in FOLDER.glob("*.json")}
#: Trace -> the releases whose result was wrong, the right result, and why.
CORRECTED = {
    "container_out_of_memory": (
        ("0.1.0", "0.2.0", "0.3.0"),
        set(),
        "a process that is no rank has hit its own memory limit: no job and no node is harmed",
    ),
}


@pytest.mark.slow(quick=["job_limit"])
@pytest.mark.parametrize("site", SITES)
def test_a_site_file_keeps_its_meaning(site):
    releases = [release for release in RECORDED if site in RECORDED[release]]
    assert releases
    for trace in TRACES:
        today = behaviour(site, trace)
        wrong_in, right, reason = CORRECTED.get(trace, ((), None, ""))
        for release in releases:
            then = set(filter(None, RECORDED[release][site][trace].split(", ")))
            if release in wrong_in:
                assert today == right != then, reason
            elif release == "0.4.0" and "0.3.0" in releases:
                # It gave these files another meaning. Nothing is lost, but a ticket may be a page.
                assert then - today <= ({"notify tickets"} if "notify oncall" in today else set())
            else:
                assert today == then, f"{trace} differs from {release}"


@pytest.mark.parametrize(("answer", "fault"), [("refused", "agent.lost"), ("none", "node.lost")])
def test_witnesses_need_not_reach_the_ports_that_peers_probe(answer, fault):
    """The firewall of release 0.3.0 lets only nodes probe each other."""
    cluster = Cluster(None, Policy(mode="act"))
    cluster.run(10)
    cluster.silence("n5")
    cluster.answers["n5"] = answer
    for _ in range(45):
        cluster.signal("probe", node="n5", data={"by": BY_WITNESS, "answer": "none"})
        cluster.run(1)
    assert {change.fault for change in cluster.changes("confirmed")} == {fault}


def test_the_last_release_is_recorded():
    version, _ = last_release((FOLDER.parents[1] / "CHANGELOG.md").read_text())
    assert version in RECORDED
