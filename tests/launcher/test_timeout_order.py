"""Time-outs that fire too early or too late are named, with a value that mends it."""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from outrider.cli.operators.doctor import CheckedNode, check_timeouts
from outrider.config.site import read_config, site_timeouts
from outrider.model import timeout_order as order

SITE = replace(site_timeouts(read_config(None)), acts=True)
Check = Callable[[int], Iterator[str]]


def variable(name: str) -> Check:
    return lambda value: order.environment_warnings(SITE, {name: str(value)})


def slurm(name: str) -> Check:
    return lambda value: order.slurm_warnings(SITE, f"{name}      = {value} sec\n")


@pytest.mark.parametrize(
    ("check", "usual", "wrong", "when"),
    [
        (variable("NCCL_IB_TIMEOUT"), 20, 14, "early"),
        (variable("TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"), 480, 20, "early"),
        (variable("OUTRIDER_PEER_TIMEOUT"), 5, 120, "late"),
        (slurm("KillWait"), 30, 2, "early"),
        (slurm("SlurmdTimeout"), 300, 10, "early"),
        (lambda value: order.site_warnings(replace(SITE, suspect_seconds=value)), 4, 2, "early"),
        (lambda value: order.collective_warnings(SITE, "nccl", value), 600, 20, "early"),
    ],
)
def test_proposed_value_ends_the_warning(check: Check, usual: int, wrong: int, when: str) -> None:
    (warning,) = check(wrong)
    assert f"too {when}" in warning
    proposed = int(re.findall(r"\d+", warning)[-1])
    assert [*check(usual), *check(proposed)] == []


def test_doctor_names_a_hang_limit_that_nccl_does_not_wait_for(tmp_path: Path) -> None:
    path = tmp_path / "site.toml"
    path.write_text('[site]\nmode = "act"\n[detection]\ntrain_seconds = 900\n')
    (result,) = check_timeouts(CheckedNode(read_config(path), None, None))
    assert result.state == "warn" and "seconds=960" in result.text


def test_wait_time_of_slurm_is_named_unless_the_job_overrides_it() -> None:
    assert "WaitTime (10 s)" in next(order.srun_warnings("WaitTime   = 10 sec", {}))
    assert not [*order.srun_warnings("WaitTime   = 10 sec", {"SLURM_WAIT": "0"})]
    assert not [*order.srun_warnings("WaitTime   = 0 sec", {})]


@pytest.mark.parametrize("name", ["run", "container", "train"])
def test_batch_scripts_override_the_wait_time(name: str) -> None:
    script = (Path(__file__).parents[2] / f"deploy/slurm/{name}.sbatch").read_text()
    (options,) = re.findall(r"^srun (.*)", script, re.MULTILINE)
    assert "--wait=0" in options.split()
