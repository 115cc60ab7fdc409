"""The ranks of a job do not repeat each other's warnings."""

import pytest

from outrider.sdk import log


@pytest.fixture
def as_rank(monkeypatch, tmp_path):
    """Return what makes this process another rank of a job with four on each node."""
    monkeypatch.setenv("OUTRIDER_JOB", str(tmp_path))
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    monkeypatch.setattr(log, "_claims", [])

    def become(rank, attempt=1):
        log._logged.clear()
        monkeypatch.setenv("RANK", str(rank))
        monkeypatch.setenv("LOCAL_RANK", str(rank % 4))
        monkeypatch.setenv("OUTRIDER_ATTEMPT", str(attempt))

    yield become
    for claim in log._claims:
        claim.socket.close()


def test_a_warning_about_the_job_is_logged_by_one_rank(as_rank, sdk_log):
    for rank in reversed(range(8)):
        as_rank(rank)
        log.warn_for_job("root", "no folder")
    assert sdk_log() == ["outrider: no folder"]


@pytest.mark.parametrize(
    ("ranks", "lines"), [((0, 1, 2, 3), 1), ((2, 3), 1), ((2, 3, 0), 2)], ids=str
)
def test_only_the_first_rank_of_a_node_repeats_a_warning(as_rank, sdk_log, ranks, lines):
    for rank in ranks:
        as_rank(rank)
        log.warn_once("write", "the snapshot failed")
    assert sdk_log() == ["outrider: the snapshot failed"] * lines


def test_another_text_or_attempt_is_logged(as_rank, sdk_log):
    for rank, attempt, text in [(1, 1, "full"), (2, 1, "read-only"), (3, 2, "full")]:
        as_rank(rank, attempt)
        log.warn_once("write", text)
    assert len(sdk_log()) == 3
