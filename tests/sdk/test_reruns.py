"""A rank reports the steps that go wrong, goes back for their replay, and skips them."""

import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from sdk_fakes import FakeAgent, until

import outrider
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.watch.anomalous_steps import AnomalousSteps
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fence import raise_fence
from outrider.snapshots.layout import step_folders
from outrider.snapshots.rollback import record_rollback
from outrider.snapshots.rollback_history import RERUNS_FILE, SET_ASIDE, read_reruns

ORDER = {"fence": 2, "first": 20, "last": 23, "earliest": 0}


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeAgent]:
    agent = FakeAgent(tmp_path_factory.mktemp("a")).start()
    agent.answer = {"figures": True}
    yield agent
    agent.stop()


def spike(step: int) -> float:
    return 9.0 if step >= 20 else 2.0


def train(
    root: Path, agent: FakeAgent, attempt: int, last: int, loss: Callable[[int], float] = spike
) -> tuple[int | None, list[int]]:
    """Train until step `last`; return the restored step and the skipped ones."""
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    raise_fence(root, "j", attempt)
    place = RankIdentity(job="j", root=root, attempt=attempt, fence=attempt, agent=agent.socket)
    plan = RunOptions(save_every_steps=8, keep=9)
    skipped = []
    with outrider.attach(model=model, optimizer=optimizer, place=place, plan=plan) as run:
        until(run._side.agent_files, 60.0)  # a busy machine may outlast the SDK's own wait
        restored = run.restore()
        while run.next_step <= last:
            with run.step() as step:
                if step.is_skipped:
                    skipped.append(step.number)
                    continue
                model(torch.ones(2)).sum().backward()
                step.report(loss=loss(step.number), samples=torch.tensor([step.number, 7]))
                optimizer.step()
            run.writer.wait()
    return restored, skipped


def steps_in(folder: Path) -> list[int]:
    return sorted(step for step, _ in step_folders(folder))


def report(agent: FakeAgent, state: str) -> dict[str, Any]:
    return until(lambda: agent.events_of("figures", state=state))[0]


def test_a_replay_goes_back_once_and_sets_the_spoiled_snapshots_aside(
    tmp_path: Path, site: FakeAgent
) -> None:
    train(tmp_path, site, 1, 33)
    odd = report(site, "odd")
    assert (odd["value"], odd["data"]["by_loss"]) == (20, True)
    assert odd["data"]["steps"][-2:] == [
        [19, "2.0", None, ""],
        [20, "9.0", None, "the samples 20, 7"],
    ]
    site.answer["replay"] = ORDER
    assert train(tmp_path, site, 2, 25, lambda _: 2.0) == (15, [])
    replayed = report(site, "replayed")["data"]
    assert replayed["can_skip"] and replayed["steps"][-1][:2] == [23, "2.0"]
    assert steps_in(tmp_path / "j") == [7, 15, 23]
    assert steps_in(tmp_path / "j" / SET_ASIDE) == [23, 31]
    assert train(tmp_path, site, 3, 25, lambda _: 2.0) == (23, [])  # the agent still has the order
    assert not site.events_of("snapshot", state="mismatch")


def test_the_site_learns_which_snapshots_a_rollback_abandons(
    tmp_path: Path, site: FakeAgent
) -> None:
    train(tmp_path, site, 1, 16)
    record_rollback(tmp_path / "j", 7)
    train(tmp_path, site, 2, 16)
    until(
        lambda: site.events_of("snapshot", state="restored", rollback_timeline=1, rollback_step=7)
    )
    until(lambda: site.events_of("snapshot", state="committed", timeline=1))


def test_an_order_is_followed_once_though_no_later_snapshot_was_made(
    tmp_path: Path, site: FakeAgent
) -> None:
    train(tmp_path, site, 1, 33)
    site.answer["replay"] = ORDER
    for attempt in (2, 3):
        assert train(tmp_path, site, attempt, 21)[0] == 15
    until(lambda: site.events_of("snapshot", state="restored")[1:])
    assert len(site.events_of("snapshot", state="gone_back")) == 1


def test_skipped_steps_stay_skipped_without_the_order(tmp_path: Path, site: FakeAgent) -> None:
    train(tmp_path, site, 1, 33)
    site.answer["replay"] = ORDER | {"skips": True}
    assert train(tmp_path, site, 2, 21) == (15, [20, 21])
    del site.answer["replay"]
    assert train(tmp_path, site, 3, 25) == (15, [20, 21, 22, 23])
    (tmp_path / "j" / RERUNS_FILE).write_text("[")
    with pytest.raises(SnapshotError, match="not a record of replays"):
        read_reruns(tmp_path / "j")
    assert train(tmp_path, site, 4, 25)[1] == []


@pytest.mark.parametrize("order", [ORDER | {"earliest": 16}, ORDER | {"first": 5, "earliest": -9}])
def test_a_job_does_not_go_back_without_a_snapshot_near_enough(
    tmp_path: Path, site: FakeAgent, order: dict[str, int]
) -> None:
    train(tmp_path, site, 1, 33)
    site.answer["replay"] = order
    assert train(tmp_path, site, 2, 33) == (31, [])
    assert steps_in(tmp_path / "j") == [7, 15, 23, 31]


def test_a_site_without_replays_gets_no_figures(tmp_path: Path, site: FakeAgent) -> None:
    site.answer = {}
    train(tmp_path, site, 1, 33)
    until(lambda: site.events_of("snapshot", state="committed", cause="periodic")[3:])
    assert not site.events_of("figures")


def reports(losses: list[float], norms: list[float], *, has_scaler: bool = False) -> list[Any]:
    sent = []
    odd = AnomalousSteps(lambda step, state, **_: sent.append((state, step)), has_scaler=has_scaler)
    for step, (loss, norm) in enumerate(zip(losses, norms, strict=True)):
        odd.add(step, loss, norm, None, None)
    return sent


def test_a_jump_that_has_healed_is_not_the_onset_of_a_later_nan() -> None:
    losses = [*[2.0] * 10, 5.0, *[2.0] * 10, *[math.nan] * 50]
    assert reports(losses, [1.0] * 71) == [("odd", 10), ("odd", 10), ("calm", 14), ("odd", 21)]


def test_gradients_that_overflow_under_a_loss_scaler_are_not_reported() -> None:
    norms = [*[1.0] * 10, math.inf, 1.0]
    assert reports([2.0] * 12, norms) == [("odd", 10)]
    assert reports([2.0] * 12, norms, has_scaler=True) == []
