"""Real frameworks on four nodes with real agents: after a fault, the same training to the bit.

`bench/killed_ranks.py` runs all kinds of jobs, with faults at random moments.
"""

import os
from pathlib import Path

import pytest
from support.jobs.cluster import Cluster, Job, until
from support.time_limits import patient

from outrider.snapshots.restore import newest_step, usable_sets

pytestmark = [pytest.mark.real, pytest.mark.slow]

MEMORY = ["memory"] * 4
PARTNER = [*MEMORY[1:], "partner"]
#: Kind of job, fault, and from where its ranks restore.
CASES = [
    ("zero1-bf16", "job", MEMORY),
    ("zero2-fp16", "job+node", PARTNER),
    ("zero3", "rank", MEMORY),
    ("megatron-tp-distributed", "rank", MEMORY),
    ("megatron-tp-pp", "job", MEMORY),
    ("torchtitan", "job", MEMORY),
    ("transformers-zero2", "job+node", PARTNER),
    ("accelerate", "rank", ["disk", *MEMORY[1:]]),
    ("torchao-8bit", "job", MEMORY),
    ("tp", "job", MEMORY),
    ("fsdp2", "node", PARTNER),
    ("fsdp2-small", "replica", ["memory", "memory", "partner", "partner"]),
]
#: Numbers of ranks that load the export of the snapshot.
LOADED_BY = {"fsdp2": (3,), "zero3": (1,), "megatron-tp-distributed": (1,)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    kinds = [kind for kind, _, _ in CASES]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)
        with Cluster(tmp_path_factory.mktemp("jobs"), kinds, steps=9, pace=0.0) as nodes:
            nodes.agents.environment = patient()
            yield nodes


@pytest.mark.parametrize(
    ("kind", "fault", "sources"), CASES, ids=["-".join(case[:2]) for case in CASES]
)
def test_continues_after_the_last_step(cluster, kind, fault, sources, monkeypatch):
    if "fp16" in kind:  # until the loss scale has changed again
        monkeypatch.setattr(cluster, "steps", 12)
    found = cluster.trial(kind, fault, 0, settled=True, loaded_by=LOADED_BY.get(kind, ()))
    assert (found.problem, found.lost, sorted(found.sources)) == ("", 0, sources)


@pytest.mark.parametrize("fault", ["late", "restarted"])
def test_waits_for_the_agents_that_have_the_last_step(cluster, fault):
    found = cluster.trial("fsdp2-small", fault, 0, settled=True)
    assert (found.problem, found.lost) == ("", 0)


@pytest.mark.parametrize(
    ("fault", "source", "why"), [("corrupt", "disk", "discarded"), ("site", "archive", "archive")]
)
def test_goes_back_to_the_periodic_snapshot_without_usable_copies(cluster, fault, source, why):
    found = cluster.trial("zero1-bf16", fault, 0, settled=True)
    assert (found.problem, found.lost, set(found.sources)) == ("", 2, {source})

    def reports():
        own = (
            signal for signal in list(cluster.witness.signals) if signal.job == found.folder.name
        )
        return [signal for signal in own if signal.data.get("state") == "lost"]

    (report,) = until(reports)
    assert report.data["steps"] == 2 and why in report.text


@pytest.mark.parametrize(
    ("fault", "lost"), [("rank", 0), ("node", 2), ("job+node", 2), ("moved", 0)]
)
def test_a_slow_network_costs_steps_only_if_a_node_is_lost(cluster, fault, lost):
    found = cluster.trial("fsdp2-small", fault, 0, settled=True, send_every=4)
    assert (found.problem, found.lost) == ("", lost)
    assert "disk" not in found.sources


def test_replicas_resume_from_the_only_copy_on_a_node_that_its_rank_has_left(cluster):
    found = cluster.trial("ddp", "moved", 0, settled=True)
    assert (found.problem, found.lost) == ("", 0)
    assert sorted(found.sources) == ["partner", "replica", "replica", "replica"]


def test_survivors_a_step_apart_go_back_one_step_with_always_copy(cluster):
    found = cluster.trial("pp", "apart", 0, settled=True)
    assert (found.problem, found.lost) == ("", 1)


def test_sharded_ranks_that_get_sigterm_in_different_steps_save_a_common_one(cluster):
    with Job(cluster, "fsdp2-small", {"save_every_steps": None}) as job:
        job.variables = {"GRACE_SECONDS": 0, "ANY_SPEED": 1, "STUCK": "2 0"}
        job.start(0)
        job.until(lambda: all(len(job.lines(rank)) > 2 for rank in (1, 2, 3)), "the others")
        for process in job.ranks:
            process.terminate()
        job.until(lambda: any(job.root.glob("*/step-00000001/*.safetensors")), "rank 0")
        (job.folder / "go-on").touch()
        assert until(lambda: newest_step(job.root, job.name)) == 2


def test_sharded_ranks_agree_on_a_step_for_an_interval_in_seconds(cluster):
    options = {"save_every_steps": None, "save_every_seconds": 1.0}
    with Job(cluster, "zero1-bf16", options) as job:
        job.start(0.2, steps=1000)
        job.until(lambda: newest_step(job.root, job.name), "a snapshot")
        assert usable_sets(job.root, job.name).sets[0].manifest["classes"] == [0, 1, 2, 3]
