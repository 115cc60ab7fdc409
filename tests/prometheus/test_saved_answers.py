"""Saved answers of `query_range`, and the jobs of Slurm's accounting beside them."""

import gzip
import json
import os
from datetime import datetime
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from detectors.inspect.command import inspect
from detectors.prometheus.labels import ScrapeTarget
from detectors.prometheus.node_names import NodeNames
from outrider.base.errors import InputError
from outrider.cli.shell import main
from outrider.model.fleet import Node

T0 = 1_772_323_200
HOUR = 3600
HEADER = "JobID|User|State|Start|End|NodeList|AllocTRES|JobName\n"


def series(name: str, changes: dict[float, float | None], node: str = "n1", **labels: str) -> dict:
    """Return two days of samples. `changes`: hour -> the value from then on; None: no sample."""
    values = []
    for t in range(0, 48 * HOUR, 120):
        value = changes[max(hour for hour in changes if hour * HOUR <= t)]
        values += [] if value is None else [[T0 + t, str(value)]]
    gpu = {"gpu": "0", "Hostname": node} if name.startswith("DCGM") else {}
    return {
        "metric": {"__name__": name, "instance": f"{node}:1", **gpu, **labels},
        "values": values,
    }


def xid(changes: dict[float, float | None], node: str = "n1", **labels: str) -> dict:
    return series("DCGM_FI_DEV_XID_ERRORS", changes, node, **labels)


def answer(*result: dict) -> dict:
    return {"status": "success", "data": {"resultType": "matrix", "result": result}}


def call(*arguments: object, stdin: str | None = None) -> Result:
    words = list(map(str, arguments))
    return CliRunner().invoke(inspect, words, input=stdin, standalone_mode=False)


def read(*result: dict, options: tuple[object, ...] = ()) -> tuple[list[dict], dict]:
    done = call("-", "--json", *options, stdin=json.dumps(answer(*result)))
    assert done.exception is None
    *found, last = map(json.loads, done.stdout.splitlines())
    return found, last["summary"]


def dated(*result: dict) -> list[tuple[str, float]]:
    return [
        (finding["fault"], round((finding["t"] - T0) / HOUR, 1)) for finding in read(*result)[0]
    ]


LOST = "gpu.fallen_off_bus"
TEMP = series("DCGM_FI_DEV_GPU_TEMP", {0: 60})
BOOT = series("node_boot_time_seconds", {0: T0 - 9999, 5.1: T0 + 5 * HOUR})


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        ([xid({0: 0, 5: 79, 8: 0, 30: 79})], [(LOST, 5), (LOST, 30)]),
        ([xid({0: None, 5: 79, 8: None, 30: 79}), TEMP], [(LOST, 5), (LOST, 30)]),
        ([xid({0: 79})], []),
        ([xid({0: 79, 5: None, 9: 79})], []),
        ([xid({0: 79, 5: 0, 5.1: 79})], []),
        ([xid({0: 79, 5: None, 5.05: 79}), TEMP], []),
        ([xid({0: 79, 5: 0, 5.12: 79}), BOOT], [("node.reboot", 5.1), (LOST, 5.1)]),
        ([xid({0: 0, 2: 79, 5.1: 0}), BOOT], [(LOST, 2)]),
        # The series of the old code is repeated for five minutes beside that of the new one.
        (
            [xid({0: 0, 5.08: None}, err_code="0"), xid({0: None, 5: 79}, err_code="79")],
            [(LOST, 5)],
        ),
        (
            [series("DCGM_EXP_XID_ERRORS_COUNT", {0: None, 5: 1, 5.1: 0}, xid="79"), TEMP],
            [(LOST, 5)],
        ),
        ([xid({0: 0, 5: "NaN", 6: 0})], []),
    ],
)
def test_each_xid_is_one_incident_and_a_gauge_that_stays_is_none(result, expected) -> None:
    assert dated(*result) == expected


def test_an_error_counts_again_after_its_counter_was_reset() -> None:
    errors = series("DCGM_FI_DEV_ECC_DBE_VOL_TOTAL", {0: 0, 5: 1, 8: 0, 30: 1})
    assert dated(errors) == [("gpu.ecc_uncontained", 5), ("gpu.ecc_uncontained", 30)]


def test_a_port_that_fails_twice_has_two_incidents_and_one_low_sample_is_no_failure() -> None:
    states = {0: 4, 5: 1, 7: 4, 20: 1, 20.02: 4, 30: 1}
    found, _ = read(series("node_infiniband_state_id", states, device="mlx5_0", port="1"))
    assert [(finding["fault"], finding["response"], finding["healed_t"]) for finding in found] == [
        ("nic.down", "restart", T0 + 7 * HOUR),
        ("link.flapping", "watch", None),
        ("nic.down", "restart", None),
    ]


def test_a_gpu_that_was_replaced_is_not_missing() -> None:
    def gpu(index: int, uuid: str, changes: dict) -> dict:
        return series("DCGM_FI_DEV_GPU_TEMP", changes, gpu=str(index), UUID=uuid)

    stays = gpu(0, "a", {0: 60, 5: None, 6: 60})
    assert dated(stays, gpu(1, "b", {0: 60, 5: None}), gpu(1, "c", {0: None, 6: 60})) == []
    assert dated(stays, gpu(1, "b", {0: 60, 5: None})) == [("gpu.missing", 6.1)]


def test_samples_that_no_rule_reads_and_gaps_are_named() -> None:
    _, summary = read(xid({0: 0, 5: None, 9: 0}), series("go_goroutines", {0: 7}))
    assert summary["notes"][0] == "No rule reads 1440 samples: go_goroutines."
    assert summary["gaps"] == [
        {"node": "n1", "start_t": T0 + 5 * HOUR - 120, "end_t": T0 + 9 * HOUR}
    ]


def test_reads_packed_and_sorted_answers_also_beside_a_log(tmp_path: Path) -> None:
    text = json.dumps(answer(xid({0: 0, 5: 79})), sort_keys=True, indent=2)
    (tmp_path / "xid.json.gz").write_bytes(gzip.compress(text.encode("utf-8-sig")))
    assert "2026-03-01 05:00:00  n1 gpu 0  gpu.fallen_off_bus" in call(tmp_path).stdout
    (tmp_path / "kernel.log").write_text("[  1.000000] Kernel panic - not syncing: Fatal\n")
    output = call(tmp_path).stdout
    assert "2026-03-01 05:00:00 UTC: Xid 79" in output and "node.panic" in output


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (json.dumps(answer(xid({0: 0})))[:900], "is not a whole answer"),
        ('{"status":"error","errorType":"timeout","error":"too slow"}', "failed query: too slow"),
        (json.dumps(answer()), "the store had none for that query"),
        (json.dumps(answer({"metric": {}, "values": [[1, "1"]]})), "without a function"),
        (json.dumps(answer(xid({0: 0}) | {"values": [[T0 * 1000, "1"]]})), "not seconds"),
    ],
)
def test_refuses_what_is_no_answer_with_known_series(text: str, said: str) -> None:
    error = call("-", stdin=text).exception
    assert isinstance(error, InputError) and said in str(error)


def row(job: str, state: str, start: float, end: float | None, nodes: str, gpus: int = 16) -> str:
    first, last = (
        "Unknown" if hour is None else datetime.fromtimestamp(T0 + hour * HOUR).isoformat()
        for hour in (start, end)
    )
    return (
        f"{job}|ann|{state}|{first}|{last}|{nodes}|cpu=8,gres/gpu:h100={gpus},gres/gpu={gpus}|a|b\n"
    )


FAULTY = (xid({0: 0, 5: 79, 8: 0, 30: 79}, "n1.example.org"), xid({0: 0, 40: None}, "n2"))
JOBS = (
    HEADER
    + row("1", "FAILED", 1, 5.5, "n[1-2]")
    + row("1.0", "FAILED", 1, 5.5, "n[1-2]")
    + row("2", "FAILED", 10, 12, "n[1-2]")
    + row("3", "COMPLETED", 29, 31, "n1", 1)
    + row("4", "CANCELLED by 7", 29.75, 31, "n1", 4)
    + row("5", "NODE_FAIL", 39, 41, "n2", 8)
    + row("6", "FAILED", 1, 5, "cpu1")
    + row("7", "RUNNING", 44, None, "n1")
    + "8|ann|PENDING|None|Unknown|None assigned||c\n"
)


def test_shows_the_jobs_that_were_hit_and_those_that_it_cannot_explain(tmp_path: Path) -> None:
    (tmp_path / "jobs").write_text(JOBS + "9|cut off")
    (first, second), summary = read(*FAULTY, options=("--sacct", tmp_path / "jobs"))
    assert [(job["job"], job["name"], job["lost_gpu_hours"]) for job in first["jobs"]] == [
        ("1", "a|b", {"idle": 8.0, "repeated": 8.0, "restart": 16 / 6})
    ]
    assert [(job["job"], job["lost_gpu_hours"]) for job in second["jobs"]] == [
        ("3", None),
        ("4", {"idle": 4.0, "repeated": 1.0, "restart": 4 / 6}),
    ]
    assert summary["gpu_hours_at_stake"] == pytest.approx(21 + 20 / 6)
    unexplained = [(job["job"], job["was_unseen"]) for job in summary["unexplained"]]
    assert unexplained == [("2", False), ("5", True)]
    assert "Not judged: 1 job on nodes without series." in summary["notes"]
    assert summary["unread"] == [
        f"1 of the rows of {tmp_path / 'jobs'}, first line 11 (it has 2 of 8 columns)"
    ]


def test_runs_sacct_or_says_why_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    program = tmp_path / "sacct"
    program.write_text(f"#!/bin/sh\necho \"$@\" > {tmp_path}/asked\ncat <<'END'\n{JOBS}END\n")
    program.chmod(0o755)
    text = json.dumps(answer(*FAULTY))
    output = call("-", "--run-sacct", stdin=text).stdout
    assert "They stopped 2 of 6 jobs: 24 GPU-hours at stake." in output
    assert "Assumed: " in output
    assert "--allusers --allocations --duplicates" in (tmp_path / "asked").read_text()
    program.write_text("#!/bin/sh\necho 'Slurm accounting storage is disabled' >&2; exit 1\n")
    assert "storage is disabled" in str(call("-", "--run-sacct", stdin=text).exception)
    (tmp_path / "jobs").write_text("JobID|State\n1|FAILED\n")
    error = call("-", "--sacct", tmp_path / "jobs", stdin=text).exception
    assert "lacks the column Start: save `sacct --allusers" in str(error)


def test_all_exporters_of_a_machine_have_one_name() -> None:
    names = NodeNames([Node(node="n1"), Node(node="n2", address="10.0.0.2")])
    names.learn({"instance": "10.0.0.1:9100", "nodename": "N1.example.org"})
    for labels, node in [
        ({"instance": "10.0.0.1:9400", "Hostname": "0123456789ab"}, "n1"),
        ({"instance": "10.8.0.7:9400", "hostname": "n1"}, "n1"),
        ({"instance": "10.0.0.2:9100"}, "n2"),
        ({"instance": "n3:9400", "Hostname": "nvidia-dcgm-exporter-x7k2p"}, "n3"),
        ({"instance": "n3.example.org:9100"}, "n3"),
        ({"instance": "gateway:9091", "Hostname": "n4"}, "n4"),
        ({"instance": "[fd00::5]:9100"}, "fd00::5"),
    ]:
        assert names.of(ScrapeTarget.of(labels)) == node


def test_says_what_a_coarse_answer_cannot_show(tmp_path, capsys) -> None:
    def output(result: list[object]) -> str:
        answer = {"status": "success", "data": {"resultType": "matrix", "result": result}}
        (tmp_path / "answer.json").write_text(json.dumps(answer))
        with pytest.raises(SystemExit):
            main(["inspect", str(tmp_path / "answer.json")])
        return "".join(capsys.readouterr())

    labels = {"__name__": "DCGM_FI_DEV_ROW_REMAP_FAILURE", "gpu": "0", "Hostname": "n1"}
    values = [[1_772_582_400 + 900 * at, "1"] for at in range(4)]
    text = output([{"metric": labels, "values": values}])
    assert "Samples lie 900 s apart" in text and "Possibly older than its date: 1 incident" in text
