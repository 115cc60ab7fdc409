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


@pytest.mark.parametrize("seed", range(32))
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


SIGNALS = ["Segmentation fault", "Illegal instruction", "Floating point exception", "Bus error"]
SIGNALS += ["Bad system call", "Trace/breakpoint trap"]


def cancelled(job: int, day: int = 1, reason: str = "") -> str:
    when = f"2026-05-{day:02}T09:00:00"
    return f"slurmstepd: error: *** JOB {job} ON gn-1 CANCELLED AT {when}{reason} ***\n"


def uncaught(error: str) -> str:
    return f'Traceback (most recent call last):\n  File "run.py", line 6, in <module>\n{error}\n'


def crash(signal: str) -> str:
    stack = " 0  /lib/libc.so.6(+0x45) [0x7f01]\n 1  /opt/libmix.so(mix+0x2b) [0x7f02]\n"
    return f"{stack}srun: error: gn-1: task 3: {signal} (core dumped)\n"


@pytest.mark.parametrize("seed", range(16))
def test_newest_run_keeps_its_answer_whatever_its_id_signal_and_position(seed: int) -> None:
    source = random.Random(seed)
    failures = [*map(uncaught, source.sample(KNOWN_ERRORS, 2)), crash(source.choice(SIGNALS))]
    source.shuffle(failures)
    runs = [
        (
            f"SLURM_JOB_ID={job}\n{failure}",
            failure + cancelled(job),
            f"{failure}Subject: Job {job}: <fit> in cluster <a> Exited\n",
            steps(1, 5) + failure,
        )[seed % 4]
        for job, failure in zip(source.sample(range(1, 10**7), 3), failures, strict=True)
    ]
    newest, *earlier = findings("-", stdin="".join(runs))
    assert answers([newest]) == answers(findings("-", stdin=runs[-1]))
    assert len(earlier) == 2 and all(found["data"]["earlier"] for found in earlier)
    assert any("mix (libmix.so)" in found["explanation"] for found in (newest, *earlier))


@pytest.mark.parametrize("seed", range(6))
def test_numbering_of_rank_files_does_not_change_the_answer(tmp_path: Path, seed: int) -> None:
    source = random.Random(seed)
    first = source.choice((0, 998, source.randrange(1000, 99_000)))
    ranks = range(first, first + 4)
    failed = source.choice(ranks)
    lost_peer = "RuntimeError: Connection closed by peer [10.0.0.1]:4711"
    name = source.choice(("train_{}.out", "{}.err", "fit-{}.out"))
    files = {name.format(n): traceback(n, NO_MEMORY if n == failed else lost_peer) for n in ranks}
    (found,) = findings(write(tmp_path, files))
    assert (found["fault"], found["subject"]["rank"]) == ("job.oom", failed)


def test_stop_of_the_newest_job_comes_before_an_old_error_with_its_age() -> None:
    log = uncaught(KEY_ERROR) + cancelled(7) + steps(1, 5) + cancelled(9, 4, " DUE TO PREEMPTION")
    newest, _, earlier = run("-", stdin=log).stdout.partition("Earlier (job 7, 3 days ago)")
    assert "preempted" in newest and "response watch" in earlier


@pytest.mark.parametrize(("end", "count"), [("", 2), (torchrun_exit(1), 1)])
def test_program_that_dies_again_ran_again_unless_it_had_a_launcher(end: str, count: int) -> None:
    assert len(findings("-", stdin=uncaught(KEY_ERROR) + uncaught("OddError: no") + end)) == count


def ended_by(reason: str) -> str:
    return f"slurmstepd: *** JOB 7 ON gn-1 CANCELLED AT 2026-05-11T09:00:00 DUE TO {reason} ***\n"


@pytest.mark.parametrize("between", [ended_by("JOB REQUEUE"), ended_by("PREEMPTION"), start(14)])
def test_requeue_or_much_later_launcher_begins_an_attempt(between: str) -> None:
    newest = traceback(0, KEY_ERROR).replace("in main", "in <module>")
    text = start(8) + steps(1, 9) + traceback(1, NO_MEMORY) + between + newest
    assert scopes(findings("-", text), "earlier") == [
        ("job.app_error", None),
        ("job.oom", "job 7" if "JOB 7" in between else "attempt 1"),
    ]


def test_steps_after_a_lost_node_are_another_attempt() -> None:
    text = steps(1, 9) + ended_by("NODE FAILURE") + steps(10, 20)
    assert scopes(findings("-", text), "earlier") == [("node.lost", "job 7")]


def test_rotated_file_is_an_earlier_attempt_only_if_training_follows(tmp_path: Path) -> None:
    failed = steps(10, 19) + traceback(0, NO_MEMORY)
    write(tmp_path, {"a.log.2": steps(1, 9), "a.log.1": failed, "a.log": srun_exit()})
    assert scopes(findings(tmp_path), "earlier") == [("job.oom", None)]
    write(tmp_path, {"a.log": steps(1, 9) + traceback(0, KEY_ERROR)})
    assert scopes(findings(tmp_path), "earlier") == [
        ("job.app_error", None),
        ("job.oom", "attempt 1"),
    ]


@pytest.mark.parametrize(
    ("oldest", "older"),
    [(".2", ".1"), ("-20260228", "-20260301"), (".2026-03-01_09", ".2026-03-01_10")],
)
def test_rotated_files_are_ordered_by_number_or_date(
    tmp_path: Path, oldest: str, older: str
) -> None:
    errors = {
        oldest: "OSError: [Errno 28] No space left on device",
        older: NO_MEMORY,
        "": KEY_ERROR,
    }
    write(tmp_path, {f"a.log{end}": steps(1, 9) + uncaught(error) for end, error in errors.items()})
    assert scopes(findings(tmp_path), "earlier") == [
        ("job.app_error", None),
        ("job.oom", "attempt 2"),
        ("storage.full", "attempt 1"),
    ]


@pytest.mark.parametrize("names", [("a-2048.out", "b-2048.out"), ("a-1024.out", "a-2048.out")])
def test_job_id_in_the_text_counts_before_a_number_in_the_name(
    tmp_path: Path, names: tuple[str, str]
) -> None:
    texts = (f"SLURM_JOB_ID=88\n{NO_MEMORY}\n", f"SLURM_JOB_ID=99\n{KEY_ERROR}\n")
    write(tmp_path, dict(zip(names, texts, strict=True)))
    assert scopes(findings(tmp_path), "job") == [("job.oom", "88"), ("job.app_error", "99")]


@pytest.mark.parametrize(
    ("newest", "fault"),
    [
        (uncaught(NO_MEMORY), "job.oom"),
        (traceback(0, KEY_ERROR), "job.app_error"),
        ("Segmentation fault (core dumped)\n", "job.app_error"),
    ],
)
def test_death_days_after_another_is_of_a_later_run(newest: str, fault: str) -> None:
    old = "2026-03-01 10:00:00 INFO start\n" + uncaught(
        "OSError: [Errno 28] No space left on device"
    )
    found = findings("-", f"{old}2026-03-09 10:00:00 INFO start\n{newest}")
    assert scopes(found, "earlier") == [(fault, None), ("storage.full", "attempt 1, 8 days ago")]
    found = findings("-", f"{old}2026-03-01 10:00:09 INFO start\n{newest}")
    assert scopes(found, "earlier") == [("storage.full", None)]


def test_job_that_hangs_for_days_after_an_error_stays_one_attempt() -> None:
    failed = "2026-05-01 10:00:00 INFO start\n" + uncaught(NO_MEMORY)
    stopped = cancelled(7, 4, " DUE TO TIME LIMIT") + uncaught("OddError: got signal 15")
    assert scopes(findings("-", failed + stopped), "earlier") == [("job.oom", None)]


def test_second_death_below_many_steps_keeps_its_line_number() -> None:
    frames = '  File "run.py", line 9, in step\n    step()\n' * 40
    log = steps(1, 200) + uncaught(frames + NO_MEMORY) + uncaught(KEY_ERROR)
    found = findings("-", log)
    assert scopes(found, "earlier") == [("job.app_error", None), ("job.oom", "attempt 1")]
    assert found[0]["evidence"][0]["line"] == log.count("\n")
