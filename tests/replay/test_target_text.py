"""The target of an action as text: no Python syntax, no empty fields."""

import json

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st
from traces import header

from detectors.replay.command import describe_target, explain_incident, replay
from outrider.incidents import (
    ActionTarget,
    NodeTarget,
    PageTarget,
    Replace,
    RestartTarget,
    Resume,
    SnapshotTarget,
)
from outrider.signals import Subject


@pytest.mark.parametrize(
    ("target", "text"),
    [
        (NodeTarget(node="n3"), "node n3"),
        (SnapshotTarget(job="A", attempt=1, ranks=(1,)), "job A attempt 1, ranks 1"),
        (
            SnapshotTarget(job="A", attempt=1, ranks=(0, 1, 2, 3, 7, 9, 10), step=5),
            "job A attempt 1, ranks 0-3,7,9-10, step 5",
        ),
        (
            RestartTarget(job="A", attempt=2, replace=(Replace(slot=3, from_="n7", to="n9"),)),
            "job A attempt 2, slot 3 n7 -> n9, resume from the newest snapshot",
        ),
        (
            RestartTarget(job="A", attempt=1, resume=Resume(step=1200, manifest="m")),
            "job A attempt 1, resume from step 1200",
        ),
        (
            PageTarget(fault="link.errors", subject=Subject(node="n3", nic="mlx5_0")),
            "link.errors, subject node=n3 nic=mlx5_0",
        ),
    ],
)
def test_describes_target(target: ActionTarget, text: str) -> None:
    assert describe_target(target) == text


def test_counts_moves_beyond_the_first() -> None:
    moves = tuple(Replace(slot=slot, from_=f"n{slot}", to=f"s{slot}") for slot in range(64))
    shown = describe_target(RestartTarget(job="A", attempt=1, replace=moves))
    assert "slot 3 n3 -> s3 and 60 more, resume" in shown


@given(st.sets(st.integers(0, 200), min_size=1))
def test_ranges_contain_each_rank_once(ranks: set[int]) -> None:
    target = SnapshotTarget(job="A", attempt=1, ranks=tuple(sorted(ranks)))
    shown = describe_target(target).partition("ranks ")[2]
    spans = [tuple(map(int, part.split("-"))) for part in shown.split(",")]
    assert [rank for span in spans for rank in range(span[0], span[-1] + 1)] == sorted(ranks)


@pytest.mark.parametrize("command", [replay, explain_incident])
def test_a_notification_is_called_a_page_only_in_json(command, tmp_path) -> None:
    data = {"state": "down", "was_up": False}
    down = {"t": 1, "kind": "link", "node": "n5", "nic": "a", "data": data}
    (trace := tmp_path / "trace").write_text(
        f"{json.dumps(header(until=70))}\n{json.dumps(down)}\n"
    )
    assert " notify nic.down" in CliRunner().invoke(command, [str(trace)]).stdout
    assert '"notify"' not in CliRunner().invoke(command, ["--json", str(trace)]).stdout
