"""A user who names another's job on a node where it has no rank."""

import pytest

from detectors.witness.intake.node_rights import REPORT_SECONDS, NodeRights
from outrider.model.fleet import Job
from outrider.signals import Signal

OTHER = 1001


class Site:
    """Job `j` runs on n1 and n2. `own_credentials`: else all agents share one token."""

    def __init__(self, owner: int, *, own_credentials: bool) -> None:
        self.is_over = False
        self._own_credentials = own_credentials
        jobs = {"j": Job(job="j", slots=(("n1", 0), ("n2", 0)))}
        self.rights = NodeRights(jobs, lambda _: False, lambda _: self.is_over, lambda _: owner)
        for node in ("n1", "n2"):
            assert self.describe(node, owner, "n1", "n2", attempt=1)

    def send(self, node: str, kind: str, source: str, value: int, **fields: object) -> list[Signal]:
        signal = Signal(t=0.0, kind=kind, node=node, job="j", source=source, value=value, **fields)
        return list(self.rights.admit(node if self._own_credentials else None, signal, 0.0))

    def describe(self, node: str, user: int, *nodes: str, attempt: int = 2) -> list[Signal]:
        data = {"slots": [[node, 0] for node in nodes], "user": user}
        return self.send(node, "job", "launcher", attempt, data=data)

    def report_rank(self, node: str, user: int, rank: int) -> list[Signal]:
        data = {"members": [[rank, 0]], "world": 2, "user": user}
        return self.send(node, "job", "agent", 2, data=data)


@pytest.fixture(params=[1000, 0], ids=["of a user", "of root"])
def owner(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture(params=[True, False], ids=["own credentials", "shared token"])
def site(request: pytest.FixtureRequest, owner: int) -> Site:
    return Site(owner, own_credentials=request.param)


def test_exits_and_steps_of_another_user_do_not_count(site: Site) -> None:
    assert site.send("n7", "process_exit", "agent", 1, rank=0, data={"user": OTHER}) == []
    assert site.describe("n7", OTHER, "n7") == []
    assert site.send("n7", "step", "page", 5, rank=0) == []


@pytest.mark.parametrize("is_over", [False, True])
def test_another_user_with_more_nodes_cannot_add_those_of_the_job(
    site: Site, is_over: bool
) -> None:
    site.is_over = is_over
    for node in ("n7", "n8", "n9"):
        assert site.describe(node, OTHER, "n1", "n2", "n7", "n8", "n9") == []
    assert list(site.rights.advance(REPORT_SECONDS / 2)) == []


def test_another_user_gets_no_vacant_rank(site: Site, owner: int) -> None:
    assert site.report_rank("n1", owner, 0)
    assert site.report_rank("n7", OTHER, 1) == []
    assert site.report_rank("n8", owner, 1)


def test_another_user_on_the_chosen_spare_does_not_describe_the_job(site: Site, owner: int) -> None:
    site.rights.assigned = {"j": {"n7"}}
    assert site.describe("n7", OTHER, "n1", "n7") == []
    assert site.describe("n7", owner, "n1", "n7")


def test_the_name_of_a_job_that_is_over_is_free(site: Site) -> None:
    site.is_over = True
    assert site.describe("n7", OTHER, "n7")
