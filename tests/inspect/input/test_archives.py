"""The stage `read`: tar and zip archives, their limits, and files that are skipped."""

import io
import json
import pickle
import tarfile
import zipfile
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from detectors.inspect.command import inspect
from detectors.inspect.input import archives
from outrider.base.errors import InputError

HEALTHY = b"".join(b"step %d loss %.2f\n" % (step, 3 - step / 10) for step in range(1, 9))
FAILED = HEALTHY + b"[rank1]: torch.OutOfMemoryError: CUDA out of memory.\n"
LOGS = {"run/rank0.log": HEALTHY, "run/rank1.log": FAILED}


def pack(path: Path, files: dict[str, bytes]) -> Path:
    if path.suffix == ".zip":
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as packed:
            for name, content in files.items():
                packed.writestr(name, content)
        return path
    with tarfile.open(path, "w" if path.suffix == ".tar" else f"w:{path.suffix[1:]}") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return path


def run(*arguments: Path | str, stdin: bytes | None = None) -> Result:
    words = ["--json", *map(str, arguments)]
    return CliRunner().invoke(inspect, words, input=stdin, standalone_mode=False)


@pytest.mark.parametrize("name", ["a.tar", "a.tar.gz", "a.tar.xz", "a.tar.bz2", "a.zip"])
@pytest.mark.parametrize("given_as", ["file", "folder", "stdin"])
def test_evidence_names_the_file_in_the_archive(tmp_path: Path, name: str, given_as: str) -> None:
    archive = pack(tmp_path / name, LOGS)
    argument = {"file": archive, "folder": tmp_path, "stdin": "-"}[given_as]
    result = run(argument, stdin=archive.read_bytes())
    found = json.loads(result.stdout)
    assert (result.return_value, found["fault"]) == (1, "job.oom")
    assert found["evidence"][0]["file"].endswith("/run/rank1.log")
    assert found["evidence"][0]["line"] == 9


def test_names_in_an_archive_never_reach_the_file_system(tmp_path: Path) -> None:
    (tmp_path / "inner").mkdir()
    archive = pack(tmp_path / "inner/a.tar", {"../rank1.log": FAILED, "._rank1.log": b"\0\5"})
    result = run(archive)
    assert json.loads(result.stdout)["evidence"][0]["file"] == f"{archive}/rank1.log"
    assert result.stderr == "" and not (tmp_path / "rank1.log").exists()


@pytest.mark.parametrize("size_bytes", [1024, 1100, 1600])
def test_archive_that_is_cut_off_is_not_healthy(tmp_path: Path, size_bytes: int) -> None:
    archive = pack(tmp_path / "a.tar", LOGS)
    archive.write_bytes(archive.read_bytes()[:size_bytes])
    result = run(archive)
    assert result.return_value == 2 and "cannot be read to its end" in result.stderr


@pytest.mark.parametrize("name", ["a.tar.gz", "a.zip"])
@pytest.mark.parametrize("limit", ["UNPACKED_BYTES_MAX", "ENTRIES_MAX"])
def test_archive_past_a_limit_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, limit: str
) -> None:
    monkeypatch.setattr(archives, limit, 0)
    assert "archives may hold at most" in str(run(pack(tmp_path / name, LOGS)).exception)


def test_huge_header_is_not_held_in_memory(tmp_path: Path) -> None:
    archive = pack(tmp_path / "a.tar.gz", {"x" * (2 << 20): HEALTHY})
    assert "a header is too large" in str(run(archive).exception)


def test_archive_in_an_archive_is_skipped(tmp_path: Path) -> None:
    inner = pack(tmp_path / "inner.zip", LOGS).read_bytes()
    result = run(pack(tmp_path / "a.tar", {"rank0.log": HEALTHY, "inner.zip": inner}))
    assert result.return_value == 2 and "inner.zip: is an archive" in result.stderr


def test_folder_with_a_skipped_file_is_not_called_healthy(tmp_path: Path) -> None:
    (tmp_path / "rank0.log").write_bytes(HEALTHY)
    (tmp_path / "rank1.log").touch()
    assert run(tmp_path).return_value == 0
    (tmp_path / "rank2.log").write_bytes(bytes(range(32)) * 9)
    assert run(tmp_path).return_value == 2


def _checkpoint() -> bytes:
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w") as packed:
        packed.writestr("model/data.pkl", pickle.dumps({"step": 1}, 2))
    return stream.getvalue()


BINARY = bytes(range(256)) * 9
TRACEBACK = b'Traceback (most recent call last):\n  File "a.py", line 1, in f\nKeyError: 3\n'


@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize(
    ("name", "content", "status"),
    [
        ("model.safetensors", BINARY, 0),
        ("model.pt", _checkpoint(), 0),
        ("best.pth.tar", _checkpoint(), 0),
        ("rank0.pkl", pickle.dumps({"weight": [1.0]}, 2), 0),
        ("about.txt", b"the baseline for the paper\n", 0),
        ("README.md", b"The first try failed because of a typo.\n", 0),
        ("hparams.yaml", b"lr: 0.1\nsteps: 100\n", 0),
        ("run.sh", b'srun python fit.py || echo "job failed"\n', 0),
        ("notes.md", TRACEBACK, 0),
        ("README", b"Run 11 died with CUDA out of memory.\n", 0),
        (
            "NOTES.txt",
            b"[1.000000] NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus\n",
            0,
        ),
        ("fit.py", b"if retry:\n    raise RuntimeError('CUDA out of memory')\n", 0),
        ("fit.yaml", b"batch: 8  # 16 gave CUDA out of memory\n", 0),
        ("eval.jsonl", b'{"id":1,"text":"The launch failed because of an error."}\n', 0),
        ("samples.json", b'[\n {"time": 1, "prompt": "RuntimeError: CUDA out of memory"}\n]', 0),
        ("answers.csv", b"id,text\n1,RuntimeError: CUDA out of memory\n", 0),
        ("bug-report.md", TRACEBACK, 1),
        ("notes.log", TRACEBACK, 1),
        ("rank1.jsonl", b'{"level":"error","msg":"RuntimeError: CUDA out of memory."}\n', 1),
        ("eval.jsonl", b'{"prompt":"a","error":"RuntimeError: CUDA out of memory."}\n', 1),
        ("eval.jsonl", b'{"prompt":"a"}\n' * 30_000 + TRACEBACK, 1),
        ("export.csv", b"time,message\n1,RuntimeError: CUDA out of memory.\n", 1),
        ("slurm-7.out", BINARY, 2),
        ("rank1.log.1", BINARY, 2),
        ("rank1.log.gz", b"\x1f\x8bnot gzip at all", 2),
        ("core.71", b"\x7fELF" + bytes(12) + b"\x04\x00" + BINARY, 2),
        ("output", BINARY + b"\nRuntimeError: CUDA error: launch failed\n", 2),
        ("nccl_trace_rank_1", b"\x80\x02}", 2),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_only_a_file_that_may_show_a_failure_counts(tmp_path, name, content, status, is_packed):
    files = {"rank0.log": HEALTHY, name: content}
    for file, data in files.items():
        (tmp_path / file).write_bytes(data)
    result = run(pack(tmp_path / "run.tar", files) if is_packed else tmp_path)
    assert (2 if isinstance(result.exception, InputError) else result.return_value) == status
    assert status or f"{name}: is " in result.stderr


def test_weights_that_the_user_names_are_not_called_healthy(tmp_path):
    (tmp_path / "rank0.log").write_bytes(HEALTHY)
    (tmp_path / "model.bin").write_bytes(BINARY)
    assert run(tmp_path / "rank0.log", tmp_path / "model.bin").return_value == 2


def test_a_bug_report_is_read_if_it_is_named_or_no_log_of_its_job_is_beside_it(tmp_path):
    (tmp_path / "report").mkdir()
    (tmp_path / "report/README.md").write_bytes(b"# It fails\n```\n" + TRACEBACK + b"```\n")
    assert run(tmp_path / "report").return_value == 1
    (tmp_path / "report/dmesg.txt").write_text("[    1.000000] usb 1-1: new device\n")
    (tmp_path / "report/versions.txt").write_text("torch 2.6.0\n")
    assert run(tmp_path / "report").return_value == 1
    (tmp_path / "rank0.log").write_bytes(HEALTHY)
    assert run(tmp_path / "rank0.log", tmp_path / "report").return_value == 1
    assert run(tmp_path / "rank0.log", tmp_path / "report/README.md").return_value == 1
    whole = run(tmp_path)
    assert whole.return_value == 0 and "README.md: is no log, but may quote one" in whole.stderr


@pytest.mark.parametrize(
    ("name", "status"),
    [("wandb/latest-run", 0), ("wandb/debug.log", 0), ("last.ckpt", 0), ("a.log", 2), ("logs", 2)],
)
def test_a_dangling_link_counts_only_if_it_may_have_led_to_a_log(tmp_path, name, status):
    (tmp_path / "rank0.log").write_bytes(HEALTHY)
    (tmp_path / "wandb").mkdir()
    (tmp_path / name).symlink_to("gone")
    result = run(tmp_path)
    assert result.return_value == status and name in result.stderr
