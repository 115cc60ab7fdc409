"""`outrider restart` says that the restart was accepted, or fails with the reason."""

from typing import Any

import pytest

from outrider.base.errors import OutriderError
from outrider.cli.operators.restart_request import request_restart, request_snapshot

ORDERED = {"event": "action", "action": "restart"}


class FakeWitness:
    """Opens an incident for the command, whose history grows by a line at each look."""

    def __init__(self, *history: dict[str, Any]) -> None:
        self._history = history
        self._looks = 0
        self._names = ["earlier"]

    def post(self, path: str, body: Any) -> Any:
        self._names += ["new"] if self._history else []
        return {"target": "j"}

    def get(self, path: str) -> Any:
        if path == "/v1/incidents":
            common = {"fault": "job.planned_stop", "subject": {"job": "j"}}
            return [common | {"incident": name} for name in self._names]
        assert path == "/v1/incidents/new"
        self._looks += 1
        return {"history": self._history[: self._looks]}


def restart(*history: dict[str, Any]) -> str:
    return request_restart(FakeWitness(*history), "j", "ann", "", sleep=lambda _: None)


def result(outcome: str, **detail: str) -> dict[str, Any]:
    return {"event": "action_result", "action": "restart", "outcome": outcome, "detail": detail}


def test_waits_until_the_order_is_accepted() -> None:
    assert restart(ORDERED, result("done")).startswith("the restart of job j was accepted")


def test_follows_the_job_that_the_witness_has_found_for_any_form_of_its_name() -> None:
    witness = FakeWitness(ORDERED, result("done"))
    assert "was accepted" in request_restart(witness, "team/j", "ann", "", sleep=lambda _: None)


@pytest.mark.parametrize(
    ("history", "why"),
    [
        ([], "no leader has ordered it"),
        ([ORDERED], "was not delivered"),
        ([ORDERED | {"refused": "paused: all actions"}], "paused: all actions"),
        ([ORDERED, result("failed", error="HTTP 400")], "HTTP 400"),
        ([ORDERED, result("timed_out")], "the order timed out"),
        ([ORDERED, result("done", result="job_over")], "it has ended"),
    ],
)
def test_fails_with_the_reason(history: list[dict[str, Any]], why: str) -> None:
    with pytest.raises(OutriderError, match=why):
        restart(*history)


def test_save_names_the_committed_step_or_why_there_is_none() -> None:
    def save(*history: dict[str, Any]) -> str:
        return request_snapshot(FakeWitness(*history), "j", "ann", "", sleep=lambda _: None)

    ordered = {"event": "action", "action": "snapshot"}
    done = {"event": "result", "action": "snapshot", "outcome": "done", "detail": {"step": 41}}
    assert save(ordered, done) == "job j has saved step 41"
    with pytest.raises(OutriderError, match="not saved: its ranks have not committed"):
        save(ordered, {"event": "result", "action": "snapshot", "outcome": "timed_out"})
