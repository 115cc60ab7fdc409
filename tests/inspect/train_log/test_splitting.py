"""The stage `split`: jobs in a folder, and attempts in a file."""

import json
import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from detectors.inspect.command import inspect
from outrider.catalogue.message_book import MESSAGES

KEY_ERROR = "KeyError: 'labels'"
NO_MEMORY = "torch.OutOfMemoryError: CUDA out of memory."
#: One exception for each entry of the catalogue that has one as its first example.
KNOWN_ERRORS = [
    entry.examples[0]
    for entry in MESSAGES.of("job")
    if entry.role == "cause"
    and not entry.is_wrapper
    and "\n" not in entry.examples[0]
    and entry.examples[0].partition(": ")[0] in ("RuntimeError", "ValueError", "OSError")
]


def start(hour: int) -> str:
    banner = "Setting OMP_NUM_THREADS environment variable for each process to be 1"
    return f"W0511 {hour:02}:00:00.000000 7 torch/distributed/run.py:792] {banner}\n"


def traceback(rank: int, error: str) -> str:
    lines = ["Traceback (most recent call last):", '  File "run.py", line 6, in main', error]
    return "".join(f"[rank{rank}]: {line}\n" for line in lines)


def torchrun_exit(hour: int) -> str:
    return (
        f"E0511 {hour:02}:30:00.000000 7 api.py:869] failed (exitcode: 1) local_rank: 0 (pid: 9)\n"
    )


def srun_exit(node: str = "gn-1") -> str:
    return f"srun: error: {node}: task 0: Exited with exit code 1\n"


def steps(first: int, last: int, total: int = 900, loss: float = 2.0) -> str:
    return "".join(
        f"step {step}/{total} | loss {loss - step / 1000:.3f}\n" for step in range(first, last + 1)
    )


def run(path: Path | str, *options: str, stdin: str | None = None) -> Result:
    return CliRunner().invoke(inspect, [*options, str(path)], input=stdin, standalone_mode=False)


def findings(path: Path | str, stdin: str | None = None) -> list[dict[str, Any]]:
    return [json.loads(line) for line in run(path, "--json", stdin=stdin).stdout.splitlines()]


def write(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def scopes(found: list[dict[str, Any]], key: str) -> list[tuple[str, str | None]]:
    return [(finding["fault"], finding["data"].get(key)) for finding in found]


@pytest.mark.parametrize(
    "name",
    ["slurm-{}.log", "tune-{}.out", "{}.err", "tune.o{}", "job_{}/stderr.txt", "{}_0_log.err"],
)
def test_job_id_in_a_name_separates_jobs(tmp_path: Path, name: str) -> None:
    write(tmp_path, {name.format(4711): f"{KEY_ERROR}\n", name.format(4712): f"{NO_MEMORY}\n"})
    assert scopes(findings(tmp_path), "job") == [("job.app_error", "4711"), ("job.oom", "4712")]


@pytest.mark.parametrize("first_line", ["SLURM_JOB_ID=471{}", "2026-05-{}5 08:00:00 INFO starting"])
def test_job_ids_and_days_in_the_text_separate_jobs(tmp_path: Path, first_line: str) -> None:
    errors = {1: KEY_ERROR, 2: NO_MEMORY}
    write(tmp_path, {f"{n}.log": f"{first_line.format(n)}\n{errors[n]}\n" for n in errors})
    assert [finding["fault"] for finding in findings(tmp_path)] == ["job.app_error", "job.oom"]


@pytest.mark.parametrize(
    "name", ["rank-102{}.out", "node-100{}.err", "worker-{}.out", "{}/log", "4711_{}.out"]
)
def test_files_of_different_ranks_stay_one_job(tmp_path: Path, name: str) -> None:
    lost_peer = "RuntimeError: Connection closed by peer [10.0.0.1]:4711"
    texts = [traceback(0, NO_MEMORY), traceback(1, lost_peer)]
    write(tmp_path, {name.format(rank): text for rank, text in enumerate(texts)})
    assert scopes(findings(tmp_path), "job") == [("job.oom", None)]


def test_tasks_of_an_array_are_jobs_of_their_own(tmp_path: Path) -> None:
    errors = [KEY_ERROR, NO_MEMORY]
    write(tmp_path, {f"4711_{n}.out": traceback(0, error) for n, error in enumerate(errors)})
    assert [Path(job).name for _, job in scopes(findings(tmp_path), "job")] == [
        "4711_0.out",
        "4711_1.out",
    ]


def test_launchers_copy_of_a_ranks_output_is_no_other_job(tmp_path: Path) -> None:
    own = traceback(0, NO_MEMORY)
    copy = "".join(f"[default0]:{line}" for line in own.splitlines(keepends=True))
    write(tmp_path, {"run/attempt_0/0/stderr.log": own, "launcher.log": copy + torchrun_exit(1)})
    assert scopes(findings(tmp_path), "job") == [("job.oom", None)]


def test_table_has_each_outcome_and_the_nodes_that_recur(tmp_path: Path) -> None:
    texts = [
        traceback(0, KEY_ERROR) + srun_exit("gn-7"),
        traceback(0, NO_MEMORY) + srun_exit("gn-7"),
        traceback(0, NO_MEMORY) + srun_exit("gn-8"),
        steps(1, 9, total=9),
        steps(1, 9) + "the flux capacitor failed\n",
    ]
    result = run(write(tmp_path, {f"slurm-{n}.out": text for n, text in enumerate(texts)}))
    table = result.stdout.partition("job  node")[2].splitlines()[1:]
    assert [row.split()[:3] for row in table[2:5]] == [
        ["2", "gn-8", "The"],
        ["3", "-", "finished"],
        ["4", "-", "unknown:"],
    ]
    assert table[5] == "Nodes in more than one failure: gn-7 (2 jobs)"
    assert result.return_value == 1 and result.stdout.count("outrider explain") == 2


def test_table_shows_a_job_that_announces_its_end_as_finished(tmp_path: Path) -> None:
    files = {f"slurm-{n}.out": steps(1, 9, total=9) + "Training finished\n" for n in (1, 2)}
    assert run(write(tmp_path, files)).stdout.count("-     finished") == 2


def test_node_recurs_with_and_without_its_domain(tmp_path: Path) -> None:
    nodes = ["gn-7", "gn-7.example.org"]
    files = {
        f"slurm-{n}.out": traceback(0, KEY_ERROR) + srun_exit(node) for n, node in enumerate(nodes)
    }
    assert "failure: gn-7.example.org (2 jobs)" in run(write(tmp_path, files)).stdout


def test_job_without_an_id_is_named_by_the_file_with_its_failure(tmp_path: Path) -> None:
    files = {
        "a/1/train.log": traceback(0, NO_MEMORY),
        "b/1/train.log": steps(1, 9),
        "b/2/train.log": traceback(0, KEY_ERROR),
    }
    assert findings(write(tmp_path, files))[-1]["data"]["job"].endswith("b/2/train.log")


def test_steps_of_the_same_second_in_another_file_are_no_restart(tmp_path: Path) -> None:
    errors = [NO_MEMORY, "RuntimeError: Connection closed by peer [10.0.0.1]:4711"]
    files = {
        f"node{rank}.log": "".join(
            f"2026-05-11 08:00:00 {line}\n"
            for line in (steps(1, 5) + traceback(rank, error)).splitlines()
        )
        for rank, error in enumerate(errors)
    }
    assert scopes(findings(write(tmp_path, files)), "earlier") == [("job.oom", None)]


def kernel_log(day: int, node: str = "gn-1") -> str:
    """Return a lost GPU, and the boot after it."""
    lost = "NVRM: Xid (PCI:0000:3b:00): 79, pid=9, name=python, GPU has fallen off the bus."
    return (
        f"May {day:2} 01:29:00 {node} kernel: {lost}\n"
        f"May {day:2} 02:00:00 {node} kernel: Linux version 5.15.0-105-generic (gcc 11.4.0)\n"
    )


@pytest.mark.parametrize(("day", "count"), [(11, 1), (2, 2)])
def test_fault_of_an_earlier_boot_explains_only_a_failure_of_its_time(
    tmp_path: Path, day: int, count: int
) -> None:
    files = {"job.log": steps(1, 5) + torchrun_exit(1), "kern.log": kernel_log(day)}
    assert len(findings(write(tmp_path, files))) == count


@pytest.mark.parametrize(("node", "count"), [("gn-1", 1), ("gn-2", 2)])
def test_lost_gpu_explains_a_failed_kernel_on_its_machine(
    tmp_path: Path, node: str, count: int
) -> None:
    failed = traceback(0, "RuntimeError: CUDA error: unspecified launch failure") + srun_exit()
    files = {"job.log": failed, "kern.log": kernel_log(11, node)}
    assert len(findings(write(tmp_path, files))) == count


def test_job_with_an_unknown_failure_keeps_a_folder_from_being_healthy(tmp_path: Path) -> None:
    files = {"slurm-1.out": steps(1, 9, total=9), "slurm-2.out": "the flux capacitor failed\n"}
    assert "slurm-2.out" in str(run(write(tmp_path, files)).exception)


def test_newest_of_torchruns_folders_comes_first(tmp_path: Path) -> None:
    errors = {9: NO_MEMORY, 10: NO_MEMORY, 11: KEY_ERROR}
    files = {f"run/attempt_{n}/1/stderr.log": traceback(1, error) for n, error in errors.items()}
    found = findings(write(tmp_path, files))
    assert scopes(found, "earlier") == [("job.app_error", None), ("job.oom", "attempt 10")]
    assert found[1]["explanation"].endswith("The same happened in attempt 9.")


@pytest.mark.parametrize(
    "log",
    [
        start(1) + f"{NO_MEMORY}\n" + torchrun_exit(1) + start(2) + f"{KEY_ERROR}\n",
        traceback(0, NO_MEMORY) + torchrun_exit(1) + traceback(0, KEY_ERROR),
        f"{NO_MEMORY}\n" + srun_exit() + f"{KEY_ERROR}\n" + srun_exit(),
    ],
    ids=["launcher starts again", "rank dies again", "task exits again"],
)
def test_newest_attempt_of_a_stream_comes_first_with_its_own_line_numbers(log: str) -> None:
    found = findings("-", stdin=log)
    assert scopes(found, "earlier") == [("job.app_error", None), ("job.oom", "attempt 1")]
    assert KEY_ERROR in log.splitlines()[found[0]["evidence"][0]["line"] - 1]
    assert run("-", stdin=log).stdout.count("Earlier (attempt 1)") == 1


def test_joined_logs_of_two_nodes_are_one_attempt() -> None:
    lost_peer = "RuntimeError: Connection closed by peer [10.0.0.1]:4711"
    nodes = [traceback(0, NO_MEMORY), traceback(8, lost_peer)]
    log = "".join(start(1) + text + torchrun_exit(1) for text in nodes)
    assert scopes(findings("-", stdin=log), "earlier") == [("job.oom", None)]


def test_error_that_a_finished_attempt_has_not_met_pages_nobody() -> None:
    log = start(1) + traceback(0, KEY_ERROR) + torchrun_exit(1) + start(2) + steps(1, 9, total=9)
    (found,) = findings("-", stdin=log)
    assert (found["response"], found["state"]) == ("watch", "resolved")


def test_resumed_attempt_is_compared_with_the_one_before() -> None:
    first = start(1) + steps(1, 100) + traceback(0, NO_MEMORY) + torchrun_exit(1)
    second = start(2) + "loaded checkpoint at step 100\n" + steps(101, 160, loss=9.0)
    assert findings("-", stdin=first + second)[0]["fault"] == "job.resume_mismatch"


def job_files(error: str, hour: int, source: random.Random) -> dict[str, str]:
    """Return the output of the launcher and of each rank of a job."""
    files = {"a-launcher.log": start(hour) + steps(1, source.choice((0, 5)))}
    files |= {f"rank{rank}.log": traceback(rank, error) for rank in range(source.randint(1, 3))}
    return files | {"z-launcher.log": torchrun_exit(hour) + srun_exit()}


def interleaved(files: dict[str, str], source: random.Random) -> str:
    """Return one log in which the lines of a job's ranks alternate at random."""
    first, *ranks, last = (text.splitlines(keepends=True) for text in files.values())
    turns = [lines for lines in ranks for _ in lines]
    source.shuffle(turns)
    return "".join([*first, *(lines.pop(0) for lines in turns), *last])


def answers(found: list[dict[str, Any]]) -> list[str]:
    keys = ("fault", "culprit", "subject", "response", "explanation")
    return sorted(str([finding[key] for key in keys]) for finding in found)


@pytest.mark.parametrize("seed", range(60))
def test_each_job_keeps_the_answer_that_it_has_alone(tmp_path: Path, seed: int) -> None:
    source = random.Random(seed)
    errors = source.sample(KNOWN_ERRORS, source.randint(2, 5))
    jobs = [job_files(error, hour, source) for hour, error in enumerate(errors)]
    layout = ("appended", "job ids", "plain names", "folders")[seed % 4]
    if layout != "folders":
        jobs = [{"job.log": interleaved(files, source)} for files in jobs]
    alone = [findings(write(tmp_path / f"alone{n}", files)) for n, files in enumerate(jobs)]
    assert all(alone)

    if layout == "appended":
        files = {"nohup.out": "".join(job["job.log"] for job in jobs)}
    else:
        pattern = {"job ids": "run-471{}.out", "plain names": "try{}.log", "folders": "try{}/{}"}
        files = {
            pattern[layout].format(number, name): text
            for number, job in enumerate(jobs)
            for name, text in job.items()
        }
    together = write(tmp_path / "together", files)
    if packing := source.choice((None, "zip", "gztar")):
        together = Path(shutil.make_archive(str(together), packing, together))
    found = findings(together)
    assert answers(found) == answers([finding for job in alone for finding in job])
    assert layout != "appended" or answers(found[: len(alone[-1])]) == answers(alone[-1])
