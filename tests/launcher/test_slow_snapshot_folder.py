"""A launcher whose snapshot folder answers slowly, as a busy file server does."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.launchers import SECONDS

from outrider.launcher import node, snapshot_folder, supervisor_link, transport
from outrider.launcher.job_plan import JobPlan
from outrider.launcher.launch_plan import LaunchOptions


@pytest.mark.real
async def test_the_fence_of_an_attempt_is_raised_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    raised = []

    def raise_slowly(_root: str, _job: str, fence: int) -> SimpleNamespace:
        raised.append(fence)
        time.sleep(5 * transport.TICK_SECONDS)
        return SimpleNamespace(fence=fence)

    monkeypatch.setattr(snapshot_folder, "raise_fence", raise_slowly)
    monkeypatch.setattr(snapshot_folder, "FENCE_SECONDS", SECONDS)
    monkeypatch.setattr(supervisor_link, "LAST_SECONDS", SECONDS)
    options = LaunchOptions(
        plan=JobPlan(job="j"),
        node="n0",
        address="127.0.0.1",
        endpoint=None,
        ranks=1,
        node_rank=None,
        kind="command",
        arguments=["true"],
        preload=(),
        snapshots=str(tmp_path),
    )
    assert await node.Launcher(options, lambda _: None).run() == 0
    assert raised == [1]
