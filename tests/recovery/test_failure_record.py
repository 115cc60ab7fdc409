"""A failure that stays with a node names the node; one that follows the ranks, the program."""

from outrider.model.recovery.failure_record import FailureRecord, NodeFailure


def moved_from_a_suspect(trained=True):
    record = FailureRecord()
    for attempt in (1, 2):
        record.add(NodeFailure("a", 100.0 * attempt, 100.0, "139"), attempt, trained=trained)
    assert record.note_start({"a": "s1"}, 200.0)
    return record


def test_only_the_first_failure_of_an_attempt_within_the_period_counts():
    record = FailureRecord(window_seconds=50.0)
    for t, attempt in ((0.0, 1), (1.0, 1), (60.0, 2)):
        record.add(NodeFailure("a", t, 1.0), attempt, trained=True)
        assert not record.suspects(t)
    record.add(NodeFailure("a", 70.0, 1.0), 3, trained=True)
    assert (record.suspects(70.0), record.suspects(111.0)) == ({"a"}, set())


def test_the_node_is_named_once_the_job_has_outlived_its_failures():
    record = moved_from_a_suspect()
    assert record.stayed_behind(199.0) is None
    assert record.stayed_behind(200.0).left == ("a",)
    assert record.stayed_behind(900.0) is None


def test_the_same_failure_on_the_spare_clears_both_nodes():
    record = moved_from_a_suspect()
    assert record.add(NodeFailure("s1", 300.0, 100.0, "139"), 3, trained=True).left == ("a",)
    for attempt in (4, 5):
        record.add(NodeFailure("s1", 100.0 * attempt, 100.0, "139"), attempt, trained=True)
    assert not record.suspects(500.0)


def test_another_kind_of_failure_on_the_spare_proves_nothing():
    record = moved_from_a_suspect()
    assert record.add(NodeFailure("s1", 300.0, 100.0, "1"), 3, trained=True) is None
    assert record.suspects(300.0) == {"a"}


def test_ranks_that_cannot_start_try_a_second_spare_before_the_program_is_blamed():
    record = moved_from_a_suspect(trained=False)
    for attempt in (3, 4):
        assert record.add(NodeFailure("s1", 300.0, 1.0, "139"), attempt, trained=False) is None
    assert record.note_start({"s1": "s2"}, 300.0)
    assert record.add(NodeFailure("s2", 301.0, 1.0, "139"), 5, trained=False).left == ("a", "s1")
