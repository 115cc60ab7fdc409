"""The drill runs the batch script and the failure policy that users get."""

import re
from pathlib import Path

import pytest
import yaml

from drills.chaos.models.kubernetes_model import REPLACED_CODES
from drills.harness.training.slurm_scheduler import BATCH_SCRIPT
from testbed.pods.manifests import FAILURE_POLICY

DEPLOY = Path(__file__).parents[2] / "deploy"


def test_the_batch_script_is_the_shipped_one():
    assert BATCH_SCRIPT.read_bytes() == (DEPLOY / "slurm" / "run.sbatch").read_bytes()


def test_every_batch_script_that_may_be_requeued_appends_to_its_log():
    files = [*DEPLOY.rglob("*.sbatch"), *(DEPLOY.parent / "docs").rglob("*.md")]
    scripts = [
        (file.name, script)
        for file in files
        for script in re.findall(r"(?m)(?:^ *#.*\n)+", file.read_text())
        if re.search(r"(?m)^ *#SBATCH ", script)
    ]
    assert len(scripts) >= 5
    assert [name for name, script in scripts if "--open-mode=append" not in script] == []


def job_specs(tree):
    if isinstance(tree, dict) and "podFailurePolicy" in tree:
        yield tree
    elif isinstance(tree, dict | list):
        for branch in tree.values() if isinstance(tree, dict) else tree:
            yield from job_specs(branch)


@pytest.mark.parametrize("name", ["jobset.yaml", "trainjob.yaml"])
def test_the_failure_policy_is_the_shipped_one(name):
    (spec,) = job_specs(list(yaml.safe_load_all((DEPLOY / "kubernetes" / name).read_text())))
    assert {key: spec[key] for key in FAILURE_POLICY} == FAILURE_POLICY
    _, *by_status = spec["podFailurePolicy"]["rules"]
    assert {code for rule in by_status for code in rule["onExitCodes"]["values"]} == REPLACED_CODES
