"""What Slurm's adapter reads before a requeue: GPUs, successors and the files of the log."""

from dataclasses import replace

import pytest

from alerts.schedulers.base import SchedulerEvent
from alerts.schedulers.slurm import make_scheduler
from alerts.schedulers.slurm_api import QueuedJob, parse_job, parse_lines
from alerts.schedulers.slurm_requeues import (
    ends_with_its_program,
    find_successor,
    logs_at_risk,
    next_logs,
)
from outrider.config.targets import SlurmTarget

JOB = replace(
    parse_job({"job_id": 7, "name": "llm", "job_state": "RUNNING"}), start_wall=100.0, folder="/w"
)
OTHER = QueuedJob(8, 8, 0, 50.0, 50.0, "/w", "llm")


def test_gres_indices_are_read_from_lines_and_from_json():
    line = (
        "JobId=7 JobState=RUNNING NodeList=n[1-3] JOB_GRES=gpu:6"
        "   Nodes=n[1-2] CPU_IDs=0 Mem=0 GRES=gpu:a100:3(IDX:0-1,3),nic:1(IDX:2)"
        "   Nodes=n3 CPU_IDs=0 Mem=0 GRES= MinCPUsNode=1"
    )
    given = {"n1": (0, 1, 3), "n2": (0, 1, 3), "n3": ()}
    assert parse_job(*parse_lines(line)).gpus == given
    details = ["gpu:a100:3(IDX:0-1,3)"] * 2 + ["shard:1(IDX:0)"]
    assert parse_job({"nodes": "n[1-3]", "gres_detail": details}).gpus == given
    assert parse_job({"nodes": "n[1-3]", "gres_detail": []}).gpus == {}


@pytest.mark.parametrize(
    ("failed_wall", "changes", "is_successor"),
    [
        pytest.param(500.0, {}, False, id="a trial that has run beside it"),
        pytest.param(500.0, {"eligible_wall": 500.0, "name": "eval"}, True, id="afterany"),
        pytest.param(500.0, {"eligible_wall": 0.0}, False, id="a dependency that still waits"),
        pytest.param(0.0, {"submit_wall": 100.0, "eligible_wall": 0.0}, True, id="its own link"),
        pytest.param(0.0, {"eligible_wall": 500.0}, False, id="released by another job"),
        pytest.param(0.0, {"submit_wall": 499.0, "eligible_wall": 499.0}, True, id="resubmitted"),
        pytest.param(0.0, {"submit_wall": 499.0, "folder": "/v"}, False, id="another folder"),
        pytest.param(0.0, {"submit_wall": 499.0, "restarts": 1}, False, id="requeued with it"),
        pytest.param(500.0, {"restarts": 1}, True, id="a link that was requeued since"),
        pytest.param(500.0, {"restarts": 1, "name": "eval"}, False, id="requeued before"),
        pytest.param(500.0, {"eligible_wall": 500.0, "array_id": 5}, False, id="its array"),
    ],
)
def test_a_successor_was_released_or_submitted_by_the_jobs_end(failed_wall, changes, is_successor):
    job = replace(JOB, failed_wall=failed_wall, array_task="5_2")
    assert (find_successor(job, [replace(OTHER, **changes)], 501.0, {}) == 8) == is_successor


@pytest.mark.parametrize(("other", "successor"), [(6, None), (8, 8)])
def test_of_failed_jobs_that_are_requeued_together_the_newest_goes_on(other, successor):
    held = [replace(OTHER, job_id=other, restarts=1)]
    job = replace(JOB, failed_wall=500.0)
    assert find_successor(job, held, 501.0, {}, is_held=True) == successor


@pytest.mark.parametrize(
    ("changes", "first_run", "is_successor"),
    [
        pytest.param({"name": "eval", "folder": "/v"}, None, True, id="never seen running"),
        pytest.param({"name": "eval"}, 502.0, True, id="began after the failure"),
        pytest.param({"name": "eval", "restarts": 3}, 200.0, False, id="ran before it"),
        pytest.param({"name": "eval", "job_id": 6}, None, False, id="too old to depend on it"),
        pytest.param({}, 200.0, False, id="a trial of its sweep"),
        pytest.param({"restarts": 2}, 60.0, True, id="a singleton whose turn came again"),
        pytest.param({"folder": "/v", "job_id": 6}, None, True, id="an older singleton"),
    ],
)
def test_a_failed_job_yields_to_a_requeued_one_that_may_depend_on_it(
    changes, first_run, is_successor
):
    other = replace(replace(OTHER, restarts=1, submit_wall=505.0), **changes)
    first_runs = {other.job_id: first_run} if first_run else {}
    found = find_successor(replace(JOB, failed_wall=500.0), [other], 510.0, first_runs)
    assert found == (other.job_id if is_successor else None)


@pytest.mark.parametrize(
    ("output", "errors", "script", "logs"),
    [
        ("", "", "", {"StdOut": "/w/slurm-7.out.attempt3"}),
        ("/o.attempt2", "/o.attempt2", "", {"StdOut": "/o.attempt3"}),
        ("/dev/null", "/e", "", {"StdErr": "/e.attempt3"}),
        ("/o", "/e", "#!/bin/sh\n#SBATCH -N2 --open-mode=append\n", {}),
    ],
)
def test_the_next_attempt_gets_new_files_unless_it_appends(output, errors, script, logs):
    at_risk = logs_at_risk(replace(JOB, output=output, errors=errors), script)
    assert next_logs(at_risk, 3) == logs


@pytest.mark.parametrize(
    ("script", "is_last"),
    [
        (
            "#!/bin/sh\n#SBATCH -N2\ncp data $TMPDIR\nsrun python \\\n  train.py 2>&1 | tee log\n",
            True,
        ),
        ('HOST=$(srun hostname)\nexport RUN="torchrun a.py"\nsrun $RUN\necho "end $(date)"', True),
        ("python -V\nsrun train  # and then; nothing\nexit $?", True),
        ("srun python train.py\ncp $TMPDIR/last.pt ~", False),
        ("torchrun train.py; rsync -a out/ home/", False),
        ("srun bash -c 'python train.py || cp a b'", False),
        ("srun train\nsrun cp a b", False),
        ("for seed in 1 2; do\n  srun train $seed\ndone", False),
        ("trap 'cp a b' EXIT\nsrun train", False),
        ("srun train\necho over > DONE", False),
        ("./run.sh", False),
        ("", False),
    ],
)
def test_a_script_that_may_go_on_after_its_program_is_told_apart(script, is_last):
    assert ends_with_its_program(script) == is_last


async def test_the_owner_of_a_job_that_has_ended_is_told_in_the_accounting(tmp_path):
    programs = {
        "scontrol": """[ "$1" = update ] && { echo "Job has already finished" >&2; exit 1; }
echo '{"jobs": [{"job_id": 7, "job_state": "FAILED"}]}\'""",
        "sacctmgr": f'echo "$@" > {tmp_path}/words',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    target = SlurmTarget(name="s", scontrol=f"{tmp_path}/scontrol", rank_map_dir=str(tmp_path))
    event = SchedulerEvent(
        id="1", reason="Drain", text="", is_warning=False, nodes=(), jobs=["a@7"], owner_text="Xid"
    )
    await make_scheduler(target).record(event)
    wanted = "--immediate modify job where JobId=7 set AdminComment=Outrider: Xid\n"
    assert (tmp_path / "words").read_text() == wanted
