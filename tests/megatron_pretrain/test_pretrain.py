"""Megatron's `pretrain()` with experts on four nodes with real agents: the same bits after faults.

Each job has several faults in a row, because a start costs more than all its steps.
"""

import os
import re
from pathlib import Path

import pytest
from support.jobs import cluster as jobs
from support.jobs.cluster import WORLD, Cluster, Job, until
from support.time_limits import patient
from torch.distributed.checkpoint import FileSystemReader, TensorStorageMetadata

from outrider.protocol.area import CopyArea
from outrider.snapshots.restore import newest_step

pytestmark = pytest.mark.real

ITERATIONS = 10
MODEL = """pretrain --num-layers 2 --hidden-size 16 --num-attention-heads 2 --seq-length 8
    --max-position-embeddings 8 --tokenizer-type NullTokenizer --vocab-size 63
    --make-vocab-size-divisible-by 1 --micro-batch-size 1 --lr 0.01 --lr-decay-style cosine
    --bf16 --use-distributed-optimizer --tensor-model-parallel-size 2 --sequence-parallel
    --num-experts 4 --expert-model-parallel-size 2 --expert-tensor-parallel-size 1
    --moe-token-dispatcher-type alltoall --moe-router-enable-expert-bias
    --moe-router-score-function sigmoid --moe-input-jitter-eps 0.1 --disable-bias-linear
    --eval-interval 3 --eval-iters 2 --transformer-impl local --distributed-backend gloo
    --num-workers 0 --no-masked-softmax-fusion --no-gradient-accumulation-fusion
    --no-persist-layer-norm --no-rope-fusion --no-create-attention-mask-in-dataloader"""
KINDS = {
    "pipeline": f"""{MODEL} --pipeline-model-parallel-size 2 --global-batch-size 2
        --save own --load own --save-interval 4""",
    "replicas": f"""{MODEL} --overlap-grad-reduce --overlap-param-gather --iterations-to-skip 2
        --step-batch-size-schedule '0:2 48:4' --eval-global-batch-size 2""",
}
OPTIONS = {"save_every_steps": None, "save_every_seconds": 0}
VARIABLES = {"CUDA_DEVICE_MAX_CONNECTIONS": 1, "ANY_SPEED": 1}
PHASES = {"step": "train", "eval": "eval", "save": "checkpoint"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)
        patch.setattr(jobs, "KINDS", KINDS)
        with Cluster(tmp_path_factory.mktemp("jobs"), KINDS, steps=ITERATIONS) as nodes:
            nodes.agents.environment = patient()
            nodes.start_agents()
            yield nodes


def new_job(cluster, kind, **variables):
    job = Job(cluster, kind, OPTIONS)
    job.variables = VARIABLES | variables
    return job


def log_of(job):
    return "".join(job.log(rank).read_text() for rank in range(WORLD))


def restored(job):
    """Return the iteration after which Outrider has continued; None: it has restored nothing."""
    steps = set(re.findall(r"restored step (\d+)", log_of(job)))
    return int(steps.pop()) + 1 if len(steps) == 1 else steps or None


def latest_checkpoint(job):
    return int((job.folder / "own/latest_checkpointed_iteration.txt").read_text())


def reports_of(job, step):
    """Return each rank's report. Agents leave out quick steps, but none after which ranks wait."""
    signals = (x for x in list(job.cluster.witness.signals) if x.kind == "step")
    return {x.rank: x.data for x in signals if (x.job, x.value) == (job.name, step)}


def check_only_rank_1_is_slow(job, step, layers):
    """`layers`: that a rank computes in this step, with all its microbatches."""
    steps = [reports_of(job, step)[rank] for rank in range(WORLD)]
    assert [step.get("compute_s") for step in steps] == [layers, 4 * layers, layers, layers]
    assert steps[0]["stage"] == steps[1]["stage"]
    assert (steps[1]["stage"] == steps[2]["stage"]) == (job.kind == "replicas")


def run_and_kill(job, place, iteration, victim):
    """Start an attempt, and kill a rank in the step, evaluation or save of an iteration."""
    cluster = job.cluster
    wait = job.folder / f"wait-{place}-{iteration}"
    wait.touch()
    job.start(0)
    job.until(lambda: any(job.folder.glob(f"waits-{place}-{iteration}-*")), "the moment")
    step = iteration - 1 - (place == "step")

    def all_copied():
        areas = cluster.memory.glob(f"*/slots/{job.name}@*.copy")
        return sum(step in CopyArea.open(path).steps() for path in areas) == WORLD

    def phases():
        signals = (x for x in list(cluster.witness.signals) if x.kind == "phase")
        own = (x for x in signals if x.job == job.name and x.data["attempt"] == job.attempt)
        return list({x.rank: x.value for x in own}.values())

    job.until(all_copied, "the copies")
    job.until(lambda: phases() == [PHASES[place]] * WORLD, f"the phase {PHASES[place]}")
    if place == "step":
        job.until(lambda: len(reports_of(job, step)) == WORLD, "the reports of the step")
    job.ranks[victim].kill()
    job.kill()
    wait.unlink()
    assert not job.alarm()
    return [job.lines(rank) for rank in range(WORLD)]


def run_until_exit(job, status):
    job.start(0)

    def statuses():
        return {rank.exitcode for rank in job.ranks}

    until(lambda: statuses() == {status} or statuses() - {None, status})
    assert statuses() == {status}, log_of(job)[-3000:]


def joined(attempts):
    """Return each rank's lines of all attempts."""
    return [[line for lines in attempts for line in lines[rank]] for rank in range(WORLD)]


def content_of(checkpoint):
    """Return the bytes of each tensor and of the counts. Pickles of equal objects may differ."""
    index = FileSystemReader(checkpoint).read_metadata()
    files = {path.name: path.read_bytes() for path in checkpoint.glob("*.distcp")}
    tensors = {
        (key.fqn, key.offset): files[at.relative_path][at.offset : at.offset + at.length]
        for key, at in index.storage_data.items()
        if isinstance(index.state_dict_metadata[key.fqn], TensorStorageMetadata)
    }
    assert any("router.expert_bias" in name for name, _ in tensors)
    return tensors, (checkpoint / "train_state.pt").read_bytes()


def test_is_the_same_to_the_bit_after_kills_in_steps_evaluations_and_saves(cluster):
    with new_job(cluster, "pipeline", WITHOUT_SDK=1) as plain:
        plain.start(0)
        expected = plain.finish()
    with new_job(cluster, "pipeline", SLOW_RANK=1) as job:
        attempts = [run_and_kill(job, "eval", 3, victim=0)]
        attempts.append(run_and_kill(job, "step", 6, victim=1))
        assert (restored(job), latest_checkpoint(job)) == (3, 4)
        check_only_rank_1_is_slow(job, 4, layers=2)
        attempts.append(run_and_kill(job, "save", 8, victim=2))
        assert (restored(job), latest_checkpoint(job)) == (5, 4)
        attempts.append(run_and_kill(job, "save", ITERATIONS, victim=3))
        assert (restored(job), latest_checkpoint(job)) == (8, 8)
        job.start(0)
        attempts.append(job.finish())
        assert (restored(job), latest_checkpoint(job)) == (ITERATIONS, ITERATIONS)
        assert not job.alarm()
    assert joined(attempts) == expected
    for name in ("iter_0000004", "iter_0000008", "iter_0000010"):
        assert content_of(job.folder / "own" / name) == content_of(plain.folder / "own" / name)


def test_continues_with_the_samples_and_microbatches_of_its_step(cluster, monkeypatch):
    monkeypatch.setattr(cluster, "steps", 7)
    with new_job(cluster, "replicas", WITHOUT_SDK=1) as plain:
        plain.start(0)
        expected = plain.finish()
    assert "microbatches 1 " in expected[0][0] and "microbatches 2 " in expected[0][-3]
    with new_job(cluster, "replicas", SLOW_RANK=1) as job:
        before = run_and_kill(job, "step", 6, victim=1)
        check_only_rank_1_is_slow(job, 4, layers=4)
        job.start(0)
        after = job.finish()
        assert restored(job) == 5
    assert joined([before, after]) == expected


def test_a_discarded_step_is_not_saved_and_megatrons_checkpoint_wins(cluster):
    with new_job(cluster, "pipeline", REJECTED=3) as job:
        run_until_exit(job, 16)
        assert (newest_step(job.root, job.name) + 1, latest_checkpoint(job)) == (2, 2)
        run_until_exit(job, 16)
        assert restored(job) is None
        assert "rescheduled on the same GPU" in log_of(job), "the rerun continues from its state"
        assert newest_step(job.root, job.name) + 1 == 2
