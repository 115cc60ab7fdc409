"""Two users give one name and id: a witness watches two jobs, whoever comes first."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from test_summaries_fast_path import make_witness

from alerts.webhook_schema import for_receiver
from detectors.ledger.views import CouncilView
from detectors.witness.api.teams import JobScope
from detectors.witness.intake.node_rights import REPORT_SECONDS, UNWATCHED_SECONDS
from detectors.witness.service import Witness
from outrider.base.system.clock import ManualClock
from outrider.config.security import Team
from outrider.model.coverage import Coverage, SharedGap
from outrider.model.job_keys import JobUser, job_id_of, own_id
from outrider.protocol.step_summaries import summarize
from outrider.protocol.wire import Order
from outrider.signals import Signal, reported_key

OTHER = 1001


class Site:
    """A witness. `own_credentials`: else all agents share one token."""

    def __init__(self, witness: Witness, *, own_credentials: bool) -> None:
        self.witness = witness
        self.heard: list[Signal] = []
        witness.engine.listeners.append(self.heard.append)
        self._own_credentials = own_credentials

    def send(self, signal: Signal) -> None:
        self.witness._judge(signal.node if self._own_credentials else None, signal)

    def start(self, user: int, *nodes: str, world: int = 0, **data: object) -> None:
        for rank, node in enumerate(nodes):
            place = {"members": [[rank, 0]], "world": world or len(nodes), "user": user}
            self.send(about("job", node, 1, **(place | data)))

    def jobs(self) -> dict[str, tuple[int | None, list[str]]]:
        """Return key -> user and nodes."""
        engine = self.witness.engine
        return {
            key: (engine.user_of(key).uid, [node for node, _ in job.slots])
            for key, job in engine.jobs.items()
            if job.job == "llm"
        }

    def keys_of(self, kind: str) -> set[str]:
        return {reported_key(signal) for signal in self.heard if signal.kind == kind}


def about(kind: str, node: str, value: int, rank: int | None = None, **data: object) -> Signal:
    data = {"launch": "7", "attempt": 1} | data
    return Signal(
        t=100.0, kind=kind, node=node, job="llm", rank=rank, source="agent", value=value, data=data
    )


@pytest.fixture(params=[1000, 0], ids=["of a user", "of root"])
def owner(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture(params=[True, False], ids=["own credentials", "shared token"])
async def site(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Site]:
    witness = make_witness(tmp_path / "w", ManualClock(100.0))
    yield Site(witness, own_credentials=request.param)
    assert not witness.engine.errors
    await witness.journal.close()


@pytest.mark.parametrize("nodes", [["n1"], ["n3"], ["n1", "n2", "n3", "n4"]])
@pytest.mark.parametrize("is_first", [True, False])
async def test_each_user_has_a_job(site: Site, owner: int, nodes: list[str], is_first: bool):
    starts = [(owner, ["n1", "n2"]), (OTHER, nodes)]
    first, second = starts if is_first else reversed(starts)
    for user, own_nodes in (first, second):
        site.start(user, *own_nodes)
    assert site.jobs() == {"llm@7": first, f"llm@7.user-{second[0]}": second}
    site.send(about("process_exit", nodes[0], 1, 0, user=OTHER))
    (step,) = summarize(about("step", nodes[0], 5, rank, user=OTHER) for rank in (0, 1))
    site.send(step)
    (key,) = site.keys_of("process_exit")
    assert site.jobs()[key][0] == OTHER and site.keys_of("step") == {key}


async def test_another_user_gets_no_vacant_rank(site: Site, owner: int) -> None:
    site.start(owner, "n1", world=2)
    site.send(about("job", "n3", 1, members=[[1, 0]], world=2, user=OTHER))
    assert not site.jobs()
    site.start(owner, "n1", "n2")
    assert site.jobs() == {"llm@7": (owner, ["n1", "n2"])}


async def test_a_job_that_never_gets_all_its_ranks_hides_none(site: Site, owner: int) -> None:
    site.start(OTHER, "n1", world=9, attempt=99)
    site.start(owner, "n1", "n2")
    assert site.jobs() == {f"llm@7.user-{owner}": (owner, ["n1", "n2"])}


async def test_only_a_witness_adds_a_user_to_an_id(site: Site, owner: int) -> None:
    site.start(owner, "n1", "n2")
    site.start(OTHER, "n3", launch=f"7.user-{owner}")
    site.send(about("step", "n1", 5, 0, user=owner))
    assert site.keys_of("step") == {"llm@7"} and f"llm@7.user-{owner}" not in site.jobs()


async def test_a_step_without_a_user_is_of_the_job_that_its_node_has_reported(site: Site) -> None:
    site.start(1000, "n1", "n2")
    site.start(OTHER, "n3")
    for node in ("n1", "n3"):
        site.send(about("step", node, 5, 0))
    steps = [(signal.node, reported_key(signal)) for signal in site.heard if signal.kind == "step"]
    assert steps == [("n1", "llm@7"), ("n3", f"llm@7.user-{OTHER}")]


async def test_witnesses_that_heard_another_order_agree_on_the_id(site: Site, owner: int) -> None:
    site.start(owner, "n1")
    (plain,) = (signal for signal in site.heard if signal.kind == "job")
    for stored in (replace(plain, data=plain.data | {"launch": f"7.user-{owner}"}), plain):
        site.witness.engine.restore_job(stored)
        assert site.jobs() == {f"llm@7.user-{owner}": (owner, ["n1"])}


async def test_an_order_names_the_user_of_its_job(site: Site, owner: int) -> None:
    site.start(owner, "n1")
    order = Order(number=1, id="o", order="stop", job="llm", launch="7")
    assert json.loads(site.witness.order_board._encode(order))["user"] == owner


def test_schedulers_and_receivers_get_the_id_that_they_gave() -> None:
    launch = own_id("7.task2", 1000)
    body = for_receiver(json.dumps({"data": {"launch": launch, "user": 1000}}))
    assert json.loads(body)["data"] == {"launch": "7.task2", "user": 1000}
    drain = for_receiver(json.dumps({"data": {"job_keys": [f"llm@{launch}", "llm@user-5"]}}))
    assert json.loads(drain)["data"]["job_keys"] == ["llm@7.task2", "llm@user-5"]
    assert job_id_of(launch) == job_id_of(own_id("7", 1000)) == "7"


async def test_pods_with_user_ids_of_their_own_are_one_job(site: Site, owner: int):
    uid = "6f1d0c52-93ab-4e0e-8a53-0b7c2f4d9e11"
    for rank, (node, user) in enumerate((("n1", owner), ("n2", OTHER))):
        site.send(about("job", node, 1, members=[[rank, 0]], world=2, user=user, launch=uid))
    assert {key: nodes for key, (_, nodes) in site.jobs().items()} == {f"llm@{uid}": ["n1", "n2"]}
    order = Order(number=1, id="o", order="publish", job="llm", launch=uid)
    assert json.loads(site.witness.order_board._encode(order)).get("user") is None


UUID = "6f1d0c52-93ab-4e0e-8a53-0b7c2f4d9e11"
ALICE = JobUser(1000, "name:alice")
POD = JobUser(0, "ns:a")


def start_as(site: Site, launch: str, *users: JobUser, attempt: int = 1) -> None:
    """Report one rank on each node, as agents do."""
    for rank, user in enumerate(users):
        data = {"launch": launch or own_id("", user.key), "attempt": attempt, **user.data()}
        site.send(about("job", f"n{rank + 1}", attempt, members=[[rank, 0]], world=2, **data))


def blind_spots(site: Site, after_seconds: float) -> list[SharedGap]:
    site.witness.clock.advance(after_seconds)
    return [gap for gap in site.witness.coverage.summary(CouncilView()).gaps if gap.job]


@pytest.mark.parametrize(
    ("launch", "first", "second"),
    [
        ("", ALICE, JobUser(OTHER, "name:alice")),
        ("7", ALICE, JobUser(OTHER, "name:alice")),
        ("7", ALICE, JobUser(1000, 1000)),
        ("", POD, JobUser(231072, "ns:a")),
        ("7", POD, JobUser(231072, "ns:a")),
        ("7", JobUser(0), POD),
    ],
)
async def test_one_tenant_has_one_job_whatever_its_user_ids(site: Site, launch, first, second):
    for attempt, users in enumerate([(first, second), (second, first)], 1):
        start_as(site, launch, *users, attempt=attempt)
        ((key, (_, nodes)),) = site.jobs().items()
        assert nodes == ["n1", "n2"] and site.witness.engine.jobs[key].attempt == attempt
    for rank, user in enumerate((second, first)):
        data = {"launch": launch or own_id("", user.key), "attempt": 2, **user.data()}
        site.send(about("step", f"n{rank + 1}", 5, rank, **data))
    assert [reported_key(signal) for signal in site.heard if signal.kind == "step"] == [key] * 2
    assert not blind_spots(site, UNWATCHED_SECONDS)


@pytest.mark.parametrize("launch", ["7", UUID])
@pytest.mark.parametrize("other", [JobUser(0, "ns:b"), JobUser(0, 0)])
async def test_nobody_speaks_for_a_namespace(site: Site, launch: str, other: JobUser) -> None:
    start_as(site, launch, POD, POD)
    start_as(site, launch, other, other)
    site.send(about("process_exit", "n1", 1, 0, launch=launch, **other.data()))
    assert site.keys_of("process_exit") == {f"llm@{own_id(launch, other.key)}"}
    assert site.jobs().keys() == {f"llm@{launch}", *site.keys_of("process_exit")}
    order = Order(number=1, id="o", order="stop", job="llm", launch=launch)
    assert json.loads(site.witness.order_board._encode(order))["tenant"] == "ns:a"


@pytest.mark.parametrize("launch", ["", "7"])
@pytest.mark.parametrize("uid", [OTHER, ALICE.uid])
async def test_a_job_of_two_users_is_a_blind_spot_until_it_ends(site: Site, launch: str, uid: int):
    users = (ALICE, JobUser(uid, "name:bob"))
    start_as(site, launch, *users)
    assert not blind_spots(site, UNWATCHED_SECONDS - 1)
    gaps = blind_spots(site, 1)
    assert [gap.nodes for gap in gaps] == ["n1", "n2"]
    assert all("blind: job llm@" in gap.text() and "another user" in gap.text() for gap in gaps)
    for team, shown in (("llm", 2), ("other", 0)):
        scope = JobScope((Team(name="t", jobs=(team,)),))
        assert len(scope.of_coverage(Coverage(gaps=tuple(gaps))).gaps) == shown
    data = {"launch": launch or own_id("", ALICE.key), **ALICE.data()}
    site.send(about("process_exit", "n1", 0, 0, **data))
    assert [gap.nodes for gap in blind_spots(site, 0)] == ["n2"]
    assert not blind_spots(site, REPORT_SECONDS), "its agent no longer reports it"


async def test_a_listed_job_of_two_users_is_a_blind_spot(site: Site) -> None:
    for node, user in (("n1", ALICE), ("n2", JobUser(OTHER, "name:bob"))):
        site.send(about("job", node, 1, slots=[["n1", 0], ["n2", 0]], **user.data()))
    assert [gap.nodes for gap in blind_spots(site, UNWATCHED_SECONDS)] == ["n1", "n2"]


async def test_a_job_that_lacks_ranks_is_a_blind_spot_until_they_come(site: Site) -> None:
    start_as(site, "7", ALICE)
    (gap,) = blind_spots(site, UNWATCHED_SECONDS)
    assert gap.job == "llm@7" and "have not started" in gap.reason
    start_as(site, "7", ALICE, ALICE)
    assert not blind_spots(site, 0)
