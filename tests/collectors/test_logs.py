"""Logs of ranks and trainers: rotation, truncation, rate limits, steps from JSON lines."""

import json
from pathlib import Path

import pytest
from support.wrapped_logs import AROUND_LINES

from collectors import logs as logs_module
from collectors.logs import Logs, PathPattern, parse_json_step
from collectors.runtime.types import (
    CallTracker,
    CollectorContext,
    LocalRank,
    NotSupported,
    RankUpdate,
    Readings,
)
from outrider.catalogue.message_book import MessageEntry
from outrider.config.catalogue import CatalogueSection
from outrider.config.collectors import CollectorsSection, LogEntry
from outrider.signals import Signal

# Shapes of PyTorch's watchdog and of NCCL's IB transport (proxy and net_ib warnings).
WATCHDOG = (
    "[rank3]:[E1129 10:00:00.123456789 ProcessGroupNCCL.cpp:616] [Rank 3] Watchdog caught "
    "collective operation timeout: "
    "WorkNCCL(SeqNum=42, OpType=ALLREDUCE, NumelIn=1, NumelOut=1, Timeout(ms)=600000) ran for "
    "600032 milliseconds before "
    "timing out."
)


class Bench:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.now = 0.0
        self.logs = folder / "logs"
        self.logs.mkdir()
        self.start()

    def start(self, **more: object) -> None:
        section = CollectorsSection(
            rank_logs=(LogEntry(glob=f"{self.logs}/{{job}}/rank{{rank}}.log"),),
            train_logs=(LogEntry(glob=f"{self.logs}/*.jsonl", job="j9"),),
        )
        self.collector = Logs(
            CollectorContext(
                node="n1", boot="b", state_dir=str(self.folder), section=section, **more
            ),
            CallTracker(),
        )

    def write(self, name: str, text: str) -> Path:
        path = self.logs / name
        path.parent.mkdir(exist_ok=True)
        with open(path, "a") as file:
            file.write(text)
        return path

    def read(self, seconds: float = 1.0) -> list[Signal]:
        self.now += seconds
        outcome = self.collector.read(self.now)
        assert isinstance(outcome, Readings)
        self.collector.on_delivered()
        self.page = {s.name: s.value for s in outcome.samples or []}
        return outcome.signals


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


def test_reports_errors_of_the_catalogue_and_of_the_site(bench: Bench) -> None:
    lease = MessageEntry(literals=("lease ran out",), fault="storage.hang", meaning="It is over.")
    bench.start(catalogue=CatalogueSection(message={"lease": lease}))
    bench.read()
    bench.write("j1/rank3.log", "the lease ran out\nRuntimeError: CUDA out of memory\n")
    assert [
        (signal.kind, signal.job, signal.rank, signal.data["message"]) for signal in bench.read()
    ] == [
        ("rank_error", "j1", 3, "lease"),
        ("rank_error", "j1", 3, "cuda_out_of_memory"),
    ]


def test_reports_last_words_until_their_file_goes_on(bench: Bench) -> None:
    bench.read()
    bench.write("j1/rank3.log", "run.sh: line 3: module: command not found\n")
    (said,) = bench.read()
    assert (said.kind, said.node, said.job, said.rank) == ("rank_error", "n1", "j1", 3)
    assert said.data == {"last_words": "script_command_failed", "withdrawn": False}
    bench.write("j1/rank2.log", "loading\n" * 20)
    bench.write("j1/rank3.log", "loading\n" * 10)
    assert bench.read() == []
    bench.write("j1/rank3.log", "loading\n")
    assert [(signal.rank, signal.data["withdrawn"]) for signal in bench.read()] == [(3, True)]


def test_reports_watchdog_timeout_with_job_and_rank(bench: Bench) -> None:
    bench.read()
    bench.write("j1/rank3.log", "hello\n" + WATCHDOG + "\n")
    (signal,) = bench.read()
    assert (signal.kind, signal.job, signal.rank, signal.node, signal.source) == (
        "collective_timeout",
        "j1",
        3,
        "n1",
        "logs",
    )
    assert signal.data["seq"] == 42 and signal.data["elapsed_s"] == pytest.approx(600.032)


def test_takes_rank_from_the_path(bench: Bench) -> None:
    bench.read()
    bench.write(
        "j1/rank7.log",
        "torch.distributed.DistBackendError: NCCL error in: x, remote process exited\n"
        + WATCHDOG[9:].replace("[Rank 3] ", "")
        + "\n",
    )
    assert {signal.rank for signal in bench.read()} == {7}


@pytest.mark.parametrize("form", ["containerd", "docker"])
def test_reads_the_files_of_a_container_runtime(bench: Bench, form: str) -> None:
    bench.read()
    for _ in range(2):
        bench.write("j1/rank3.log", AROUND_LINES[form]([WATCHDOG]))
        assert [(signal.kind, signal.rank) for signal in bench.read()] == [
            ("collective_timeout", 3)
        ]


def test_ignores_content_before_the_first_start(bench: Bench) -> None:
    bench.write("j1/rank3.log", WATCHDOG + "\n")
    assert bench.read() == []
    bench.write("j1/rank3.log", WATCHDOG + "\n")
    assert len(bench.read()) == 1


def test_continues_at_the_offset_after_a_restart(bench: Bench) -> None:
    bench.read()
    bench.write("j1/rank3.log", WATCHDOG + "\n")
    assert len(bench.read()) == 1
    bench.write("j1/rank3.log", WATCHDOG + "\n")
    bench.start()
    assert len(bench.read()) == 1
    assert bench.read() == []


def test_follows_rotation_and_truncation(bench: Bench) -> None:
    path = bench.write("j1/rank3.log", "start\n")
    bench.read()
    path.rename(path.with_suffix(".log.1"))
    bench.write("j1/rank3.log", WATCHDOG + "\n")
    assert len(bench.read()) == 1
    path.write_text("")
    assert bench.read() == []
    path.write_text(WATCHDOG + "\n")
    assert len(bench.read()) == 1


def test_waits_for_the_end_of_a_partial_line(bench: Bench) -> None:
    bench.read()
    bench.write("j1/rank3.log", WATCHDOG[:50])
    assert bench.read() == []
    bench.write("j1/rank3.log", WATCHDOG[50:] + "\n")
    assert len(bench.read()) == 1


def test_skips_a_very_long_line(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs_module, "BLOCK_BYTES", 4096)
    bench.read()
    bench.write("j1/rank3.log", "x" * 50_000 + "\n" + WATCHDOG + "\n")
    signals = [signal for _ in range(20) for signal in bench.read()]
    assert [signal.kind for signal in signals] == ["collective_timeout"]


def test_limits_and_counts_a_flood(bench: Bench) -> None:
    bench.read()
    bench.write("j1/rank3.log", (WATCHDOG + "\n") * 300)
    signals = bench.read()
    assert len(signals) <= 21
    assert bench.page["outrider_rank_log_suppressed_total"] >= 279
    (later,) = bench.read(seconds=30.0)
    assert later.data["count"] >= 279


def test_reports_last_json_step_of_a_block(bench: Bench) -> None:
    bench.read()
    bench.write(
        "t.jsonl",
        "".join(json.dumps({"step": n, "loss": 2.0 - n / 10, "lr": 1e-3}) + "\n" for n in range(5)),
    )
    (signal,) = bench.read()
    assert (signal.kind, signal.value, signal.job, signal.data) == (
        "step",
        4,
        "j9",
        {"loss": 1.6, "lr": 0.001},
    )


def test_ignores_printed_steps_of_jobs_that_use_the_sdk(bench: Bench) -> None:
    bench.read()
    bench.collector.on_update(
        RankUpdate(ranks=[LocalRank(job="j9", rank=0, slot=0, attempt=2, pid=1)])
    )
    bench.write("t.jsonl", json.dumps({"step": 1, "loss": 2.0}) + "\n")
    assert bench.read() == []


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('{"step": 3, "loss": 1.5}', (3, {"loss": 1.5})),
        ('{"global_step": 4, "train/loss": null}', None),
        ('{"step": "x", "loss": 1}', None),
        ('{"step": 3}', None),
        ("{broken", None),
        ("[1]", None),
        ('{"step": true, "loss": 1}', None),
    ],
)
def test_parses_json_steps(line: str, expected: object) -> None:
    assert parse_json_step(line) == expected


@pytest.mark.parametrize("loss", ["NaN", "-Infinity", '"nan"', '"inf"', '"2.5"'])
def test_parses_loss_as_number_or_text(loss: str) -> None:
    found = parse_json_step(f'{{"global_step": 4, "train/loss": {loss}}}')
    assert found is not None and repr(found[1]["loss"]) == repr(float(loss.strip('"')))


@pytest.mark.parametrize(
    ("glob", "path", "expected"),
    [
        ("/l/{job}/rank{rank}.log", "/l/j-1/rank12.log", ("j-1", 12)),
        ("/l/**/{job}_{rank}.out", "/l/a/b/llm_7.out", ("llm", 7)),
        ("/l/*.log", "/l/x.log", (None, None)),
        ("/l/*.log", "/m/x.log", None),
    ],
)
def test_extracts_job_and_rank_from_paths(glob: str, path: str, expected: object) -> None:
    assert PathPattern(LogEntry(glob=glob)).parse(path) == expected


def test_not_supported_without_files(tmp_path: Path) -> None:
    absent = Logs(
        CollectorContext(node="n1", boot="b", state_dir=str(tmp_path), section=CollectorsSection()),
        CallTracker(),
    ).supported()
    assert isinstance(absent, NotSupported)


def test_survives_many_files_with_invalid_content(bench: Bench) -> None:
    bench.read()
    for number in range(50):
        bench.write(f"j1/rank{number}.log", "\x00\x1b[31m junk \ufffd\n" * 20)
    assert bench.read() == []
    assert bench.page["outrider_rank_log_files"] == 50.0


def test_follows_its_own_ranks_among_too_many_files_and_says_so(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(logs_module, "FILES_MAX", 8)
    error = "RuntimeError: CUDA out of memory\n"
    for rank in range(200):
        bench.write(f"j1/rank{rank}.log", error)
    bench.read()
    own = [LocalRank(job="j1", rank=rank, slot=rank, attempt=2, pid=1) for rank in range(8)]
    bench.collector.on_update(RankUpdate(ranks=own))
    assert bench.read() == []  # those errors are of an earlier attempt
    monkeypatch.delattr(PathPattern, "files_of")  # the folder is not searched at each reading
    bench.read()
    bench.collector.on_update(RankUpdate())
    for rank in range(8):
        bench.write(f"j1/rank{rank}.log", error)
    assert {signal.rank for signal in bench.read()} == set(range(8))
    bench.read(2 * logs_module.OWN_FILES_SECONDS)
    assert bench.page["outrider_rank_log_files"] == 8
    assert capsys.readouterr().err.count("match more than 8 files") == 1
