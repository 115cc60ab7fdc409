"""`outrider simulate`: options, JSON output and error messages."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from drills.simulate.command import simulate
from outrider.base.errors import InputError, OutriderError

CLASS_KEYS = {
    "n",
    "p50_s",
    "p95_s",
    "p99_s",
    "max_s",
    "precision",
    "recall",
    "local_precision",
    "local_recall",
}
KEYS = {
    "classes",
    "false_restarts_per_1000_node_days",
    "false_pages_per_1000_node_days",
    "lost_steps",
    "ettr",
}
SMALL = "--nodes 48 --gpus-per-node 4 --days 20 --restart-seconds 60 --seed 3"


def run(arguments: str) -> str:
    result = CliRunner().invoke(simulate, arguments.split(), standalone_mode=False)
    if result.exception:
        raise result.exception
    return result.stdout


def test_json_has_the_documented_keys() -> None:
    result = json.loads(
        run(f"{SMALL} --mix llama3_405b_2024 --failures-per-1000-node-days 8 --jitter J --json")
    )
    assert result["seed"] == 3
    assert result.keys() >= KEYS
    assert result["classes"]
    assert all(entry.keys() == CLASS_KEYS for entry in result["classes"].values())
    baselines = result["baselines"]
    assert baselines.keys() >= {"fixed_timeout_10s", "phi_accrual_akka", "nccl_timeout_only"}
    assert all(baseline.keys() >= KEYS for baseline in baselines.values())
    assert result["ettr"] > max(baseline["ettr"] for baseline in baselines.values())


@pytest.mark.slow
def test_the_result_depends_on_the_seed_only() -> None:
    first, again, other = (run(f"--nodes 48 --days 10 --seed {seed} --json") for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.slow
@pytest.mark.real
def test_the_result_does_not_depend_on_hash_order() -> None:
    code = "import sys; from outrider.cli.shell import main; main(sys.argv[1:])"
    results = [
        subprocess.run(
            [sys.executable, "-c", code, "simulate", *SMALL.split(), "--json"],
            env={**os.environ, "PYTHONHASHSEED": value},
            capture_output=True,
            check=True,
            timeout=120,
        ).stdout
        for value in ("0", "1")
    ]
    assert results[0] == results[1]


def test_plays_a_single_episode_again() -> None:
    lines = [
        json.loads(line)
        for line in run(
            "--nodes 48 --days 100 --mix node.lost=1 --jitter none --episode 0"
        ).splitlines()
    ]
    assert lines[0]["event"] == "fault"
    assert any(line.get("event") == "confirmed" for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["agent", "node", "host"])
def test_pauses_up_to_8_seconds_never_cause_a_restart(kind: str) -> None:
    result = json.loads(
        run(f"--nodes 20 --days 0.01 --mix none --jitter pause_scenario --pause {kind} --json")
    )
    assert result["false_restarts"] == 0
    # Where ranks stop with their node, two nodes that are paused in turn hold the job up for longer
    # than the limit for hangs.
    assert result["false_pages"] == 0 or kind != "agent"
    # All 21 pauses of 5 s and 16 of 8 s, as measured with this scenario.
    assert result["baselines"]["phi_accrual_akka"]["false_restarts"] == pytest.approx(37, abs=2)


@pytest.mark.slow
def test_a_policy_file_changes_the_limits(tmp_path: Path) -> None:
    file = tmp_path / "policy.toml"
    file.write_text("[policy]\nhard_limit_seconds = 6.0\n")
    arguments = "--nodes 200 --days 30 --gpus-per-node 1 --mix none --json"
    assert (
        json.loads(run(f"{arguments} --policy {file}"))["false_restarts"]
        > json.loads(run(arguments))["false_restarts"]
    )


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        ("--nodes 1", "--nodes"),
        ("--days nan", "--days"),
        ("--mix moon", "no mix"),
        ("--jitter moon", "is not one of"),
        ("--nodes 10 --jitter pause_scenario", "20 members"),
        ("--nodes 1000000 --days 100000", "events"),
        ("--plot x.gif", "--plot"),
        ("--policy /nonexistent.toml", "cannot be read"),
        ("--nodes 16 --days 1 --mix none --jitter none --episode 0", "--episode"),
    ],
)
def test_rejects_bad_options_in_one_line(arguments: str, word: str) -> None:
    with pytest.raises(InputError, match=word) as caught:
        run(arguments)
    assert len(str(caught.value).splitlines()) == 1


def test_a_crash_of_the_detector_names_seed_and_episode(monkeypatch: pytest.MonkeyPatch) -> None:
    from detectors.core.witness.engine import Engine

    def crash(*_: object) -> None:
        raise AssertionError("a bug")

    monkeypatch.setattr(Engine, "advance", crash)
    with pytest.raises(
        OutriderError,
        match=r"episode 0 of seed 3 failed .* AssertionError: a bug; repeat it with --episode 0",
    ):
        run(SMALL)


@pytest.mark.slow
def test_prints_tables_and_assumptions_and_writes_a_picture(tmp_path: Path) -> None:
    picture = tmp_path / "run.svg"
    text = run(f"{SMALL} --plot {picture}")
    assert "false restarts" in text and "assumed" in text and "nccl_timeout_only" in text
    assert "<svg" in picture.read_text()


def test_a_fleet_without_faults_or_jitter_has_no_episodes() -> None:
    result = json.loads(run("--nodes 16 --days 1 --mix none --jitter none --json"))
    assert (result["episodes"], result["classes"], result["false_pages"]) == (0, {}, 0)
