"""`outrider plan`: options, JSON output and error messages."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from outrider.base.errors import InputError
from outrider.cli.plan.command import plan

CONTRACT = {
    "mtbf_s",
    "failures_per_day",
    "survival",
    "interval_young_s",
    "interval_daly_s",
    "interval_s",
    "save_overhead",
    "lost_overhead",
    "overhead",
    "availability",
    "ettr",
    "warnings",
}


def run(arguments: str) -> dict:
    result = CliRunner().invoke(plan, [*arguments.split(), "--json"], standalone_mode=False)
    if result.exception:
        raise result.exception
    return json.loads(result.output)


def test_json_has_the_documented_keys() -> None:
    assert run("--gpus 16384").keys() >= CONTRACT


def test_uses_the_given_interval_and_metas_ettr() -> None:
    got = run(
        "--gpus 16384 --gpus-per-node 8 --failures-per-1000-node-days 6.5 --save-seconds 300 "
        "--restart-seconds 300 "
        "--detect-seconds 0 --interval-seconds 3600"
    )
    assert got["interval_s"] == 3_600
    assert got["ettr"] == pytest.approx(0.6244, abs=5e-5)


def test_chooses_the_best_interval_by_default() -> None:
    got = run(
        "--gpus 12000 --failures-per-1000-node-days 6.5 --save-seconds 10 --restart-seconds 300"
    )
    assert got["interval_s"] == got["interval_young_s"] == pytest.approx(421, abs=0.5)
    assert got["ettr"] == pytest.approx(0.9205, abs=5e-5)


def test_detection_counts_like_restart() -> None:
    early = run("--mtbf-hours 10 --save-seconds 30 --restart-seconds 300 --detect-seconds 0")
    late = run("--mtbf-hours 10 --save-seconds 30 --restart-seconds 100 --detect-seconds 200")
    for key in ("ettr", "availability", "overhead"):
        assert early[key] == late[key]
    assert early["availability"] == pytest.approx(36_000 / 36_300)


@pytest.mark.parametrize(
    ("arguments", "key", "want"),
    [
        ("--gpus 10000 --afr 0.01", "failures_per_day", 0.27397),
        ("--gpus 10000 --afr 0.01", "mtbf_s", 3.65 * 86_400),
        ("--mtbf-hours 100 --save-seconds 1800 --interval-seconds 18000", "overhead", 0.125),
        (
            "--gpus 1000 --gpus-per-node 1 --failures-per-1000-node-days 1 --days 7",
            "survival",
            0.000912,
        ),
        ("--gpus 1000 --afr 0.365 --days 7", "survival", 0.000912),
        ("--mtbf-hours 0.3 --save-seconds 0 --restart-seconds 600", "ettr", 0.4444),
        ("--gpus 16384 --observed-failures 419 --observed-days 54", "mtbf_s", 11_135.1),
        ("--gpus 8000 --parameters 1e9 --save-seconds 10", "checkpoint_bytes", 12e9),
        ("--gpus 8000 --parameters 1e12 --bandwidth-gbytes 100", "save_s", 120),
    ],
)
def test_computes_the_expected_figures(arguments: str, key: str, want: float) -> None:
    assert run(arguments)[key] == pytest.approx(want, rel=1e-3)


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        ("--mtbf-hours 0.0389 --save-seconds 300", "d >= 2M"),
        ("--gpus 1024 --failures-per-1000-node-days 6.5", "7.9 h"),
        ("--gpus 100000 --failures-per-1000-node-days 2.3", "18 min"),
        ("--gpus 16384", "Llama 3"),
        ("--gpus 16384 --save-seconds 9", "not Poisson"),
        ("--mtbf-hours 1 --restart-seconds 3600", "E[ETTR] is out of its range"),
        ("--gpus 10000 --afr 1", "1 % is 0.01"),
    ],
)
def test_warns_where_a_formula_leaves_its_range(arguments: str, word: str) -> None:
    assert any(word in line for line in run(arguments)["warnings"])


def test_uses_dalys_interval_if_a_save_takes_twice_the_mtbf() -> None:
    got = run(f"--mtbf-hours {140 / 3600} --save-seconds 300")
    assert got["interval_s"] == got["interval_daly_s"] == pytest.approx(140)
    assert got["ettr"] == 0


@pytest.mark.parametrize(
    ("arguments", "key"),
    [
        ("", "--gpus"),
        ("--gpus 0", "--gpus"),
        ("--gpus nan", "--gpus"),
        ("--gpus 8 --afr -1", "--afr"),
        ("--gpus 8 --afr 0", "--afr"),
        ("--gpus 8 --afr 0.1 --mtbf-hours 3", "--mtbf-hours"),
        ("--mtbf-hours inf", "--mtbf-hours"),
        ("--mtbf-hours 3 --interval-seconds 0", "--interval-seconds"),
        ("--gpus 8 --observed-days 3", "--observed-days"),
        ("--gpus 8 --spare-target 1", "--spare-target"),
        ("--gpus 8 --plot plan.gif", "--plot"),
    ],
)
def test_rejects_a_bad_value_with_its_option(arguments: str, key: str) -> None:
    with pytest.raises(InputError) as caught:
        run(arguments)
    assert caught.value.key == key


def test_options_override_the_configuration_and_a_rate_replaces_its_rate(
    tmp_path: Path,
) -> None:
    file = tmp_path / "site.toml"
    file.write_text("[plan]\ngpus = 1024\nafr = 0.09\nsave_seconds = 5\n")
    assert run(f"--config {file}")["save_s"] == 5
    assert run(f"--config {file} --mtbf-hours 2")["mtbf_s"] == 7_200


def test_reports_an_unknown_key_with_its_line(tmp_path: Path) -> None:
    file = tmp_path / "site.toml"
    file.write_text("[plan]\ngpu = 1024\n")
    with pytest.raises(
        Exception, match=r"site\.toml:2: plan.gpu: unknown key; did you mean 'gpus'"
    ):
        run(f"--config {file}")


def test_prints_a_table_with_warnings_and_writes_a_picture(tmp_path: Path) -> None:
    picture = tmp_path / "plan.svg"
    arguments = [
        "--gpus",
        "16384",
        "--parameters",
        "405e9",
        "--step-seconds",
        "4",
        "--plot",
        str(picture),
    ]
    result = CliRunner().invoke(plan, arguments, catch_exceptions=False)
    assert "ETTR" in result.output and "not Poisson" in result.output
    assert "<svg" in picture.read_text()


def test_a_job_on_a_part_of_a_node_has_its_state_there_once() -> None:
    assert run("--gpus 4 --parameters 8e9")["checkpoint_bytes_per_node"] == 96e9


def test_a_slow_network_sets_the_steps_that_a_lost_node_costs() -> None:
    copies = run("--gpus 64 --parameters 70.6e9 --step-seconds 8.7")["copies"]
    node_bytes = 70.6e9 * 12 / 8  # 71 s at 1.5 GB/s, or a little over 8 steps
    assert (copies["sent_every"], copies["lost_node_steps"]) == (16, 24)
    assert copies["host_bytes_per_node"] == pytest.approx(6 * node_bytes)
    assert copies["restart_host_bytes_per_node"] == pytest.approx(8 * node_bytes)
    assert copies["network_bytes_per_s_per_node"] == pytest.approx(node_bytes / (16 * 8.7))


@pytest.mark.parametrize(("step_seconds", "every"), [(20, 1), (1, 8), (0.25, 256)])
def test_short_steps_are_copied_as_often_as_the_budget_allows(step_seconds, every) -> None:
    copies = run(f"--gpus 8 --parameters 8e9 --step-seconds {step_seconds}")["copies"]
    assert copies["copied_every"] == every
    assert copies["overhead"] <= 0.01
    assert copies["lost_node_steps"] is None, "a single node has no partner"


@pytest.mark.parametrize("given", ["--parameters 8e9", "--step-seconds 1", "--step-seconds 0"])
def test_copies_need_a_size_and_a_step_time(given: str) -> None:
    assert run(f"--gpus 8 {given}")["copies"] is None


@pytest.mark.parametrize(
    ("given", "warning"),
    [
        ("--gpus 64 --parameters 70 --step-seconds 8", "not billions"),
        ("--mtbf-hours 10 --parameters 70e9 --step-seconds 8", "needs --gpus"),
        ("--gpus 64 --parameters 70e9 --step-seconds 0.001", "too short"),
        ("--gpus 12 --parameters 70e9 --step-seconds 8", "more host memory"),
    ],
)
def test_figures_of_copies_that_cannot_hold_get_a_warning(given: str, warning: str) -> None:
    assert any(warning in line for line in run(given)["warnings"])
    usual = run("--gpus 64 --parameters 70e9 --step-seconds 8")["warnings"]
    assert not any(warning in line for line in usual)
