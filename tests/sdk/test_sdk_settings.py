"""Identity of a rank from its environment, and checks of the snapshots' folder."""

from pathlib import Path

import pytest

from outrider.base import rank_environment
from outrider.sdk.settings import RankIdentity


def test_reads_the_identity_from_the_environment(tmp_path):
    identity = RankIdentity.from_environment(
        {
            "RANK": "2",
            "WORLD_SIZE": "4",
            "OUTRIDER_JOB": "j1",
            "OUTRIDER_FENCE": "7",
            "OUTRIDER_SNAPSHOTS": str(tmp_path),
            "OUTRIDER_ATTEMPT": "3",
            "OUTRIDER_AGENT": "/run/a.sock",
        }
    )
    assert identity == RankIdentity(
        job="j1",
        slot=2,
        rank=2,
        world=4,
        attempt=3,
        fence=7,
        agent="/run/a.sock",
        root=Path(tmp_path),
    )


def test_logs_and_ignores_invalid_values(sdk_log):
    identity = RankIdentity.from_environment(
        {"RANK": "two", "OUTRIDER_JOB": "../x", "OUTRIDER_SNAPSHOTS": "/tmp"}
    )
    assert (identity.rank, identity.root) == (0, None)
    text = "\n".join(sdk_log())
    assert "RANK='two'" in text and "OUTRIDER_JOB" in identity.root_refused


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({"OUTRIDER_JOB": "llm", "SLURM_JOB_ID": "7"}, "llm"),
        ({"SLURM_JOB_ID": "7", "TORCHELASTIC_RUN_ID": "r"}, "slurm-7"),
        (
            {
                "KUBERNETES_SERVICE_HOST": "h",
                "JOB_COMPLETION_INDEX": "0",
                "JOBSET_NAME": "js",
            },
            "js",
        ),
        ({"TORCHELASTIC_RUN_ID": "r"}, "r"),
        ({"RANK": "0"}, "job"),
    ],
    ids=["OUTRIDER_JOB", "Slurm", "Kubernetes", "torchrun", "unnamed"],
)
def test_sdk_and_agent_find_the_same_job_name(environment, expected):
    assert RankIdentity.from_environment(environment).job == expected
    assert (rank_environment.job_name(environment) or "job") == expected


TWO_TORCHRUN_AGENTS = {"GROUP_WORLD_SIZE": "2"}


@pytest.mark.parametrize(
    ("environment", "attempt", "base"),
    [
        ({}, 1, None),
        ({"OUTRIDER_ATTEMPT": "3"}, 3, None),
        ({"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "2"}, 3, None),
        ({"OUTRIDER_ATTEMPT": "3", "TORCHELASTIC_RESTART_COUNT": "1"}, 4, None),
        (
            {
                **TWO_TORCHRUN_AGENTS,
                "TORCHELASTIC_RESTART_COUNT": "1",
                "TORCHELASTIC_MAX_RESTARTS": "3",
            },
            2,
            1,
        ),
        (
            {**TWO_TORCHRUN_AGENTS, "OUTRIDER_ATTEMPT": "3", "TORCHELASTIC_MAX_RESTARTS": "0"},
            3,
            None,
        ),
    ],
    ids=[
        "no counter",
        "OUTRIDER_ATTEMPT",
        "Slurm",
        "one torchrun agent",
        "two torchrun agents",
        "torchrun without restarts",
    ],
)
def test_computes_the_attempt_from_the_launchers_counters(environment, attempt, base):
    identity = RankIdentity.from_environment(environment)
    assert (identity.attempt, identity.base) == (attempt, base)


def test_warns_if_snapshots_are_stored_under_a_launchers_job_name(tmp_path, sdk_log):
    environment = {"SLURM_JOB_ID": "7", "OUTRIDER_SNAPSHOTS": str(tmp_path)}
    RankIdentity.from_environment(environment)
    (line,) = sdk_log()
    assert "slurm-7" in line and "OUTRIDER_JOB" in line
    RankIdentity.from_environment(environment | {"OUTRIDER_JOB": "llm"})
    assert len(sdk_log()) == 1
