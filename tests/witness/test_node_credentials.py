"""Requests with a single node's credential: orders, signals, keys for copies, revocation."""

import asyncio
from base64 import b64decode
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from witness_doubles import FLEET

from collectors.agent.uplink.launcher_keys import LauncherKeys
from detectors.ledger.sqlite import SqliteLedger
from detectors.ledger.views import SiteStatus
from detectors.witness.api import agents, operators
from detectors.witness.api.server import Access, HttpRoutes, Role
from detectors.witness.intake.node_rights import NodeRights
from detectors.witness.operator_input import REVOKED
from detectors.witness.status.metrics import Histograms, Metrics
from outrider.base.system.clock import SystemClock
from outrider.config.policy import Policy
from outrider.config.site import Config
from outrider.config.witness import Member
from outrider.protocol.credentials import (
    EVERY_NODE,
    AgentCredential,
    NodeCredential,
    NodeKeys,
    issue_credential,
    launcher_key,
    unwrap_keys,
)
from outrider.signals import Signal, encode_batch

KEY = b"k" * 32
N1, N2, N3, SERVICE = (issue_credential(KEY, node, 1000) for node in ("n1", "n2", "n3", EVERY_NODE))
OPERATOR = {"Authorization": f"Bearer {'o' * 32}"}
Client = TestClient[web.Request, web.Application]


def of(credential: NodeCredential) -> dict[str, str]:
    return {"Authorization": f"Bearer {credential.token}"}


class Site:
    """One witness's server whose nodes have credentials of their own."""

    def __init__(self, ledger: SqliteLedger) -> None:
        self.received: list[Signal] = []
        self.keys = NodeKeys((KEY,))
        access = Access({Role.OPERATOR: ("o" * 32,)}, self.keys)
        self.pages = HttpRoutes(access, Config({}, None), ledger, self._status)
        jobs = {job.job: job for job in FLEET.jobs}
        rights = NodeRights(jobs, lambda _: False, lambda _: False)
        agents.add_routes(
            self.pages,
            agents.SignalIntake(10),
            self.received.append,
            agents.OrderBoard(ledger),
            SystemClock(),
            1000,
            rights,
        )
        operators.add_routes(self.pages, Metrics(list, Histograms()), lambda: FLEET, Policy())

    async def _status(self) -> SiteStatus:
        return SiteStatus(leader="w1")


@pytest.fixture
def site(ledger: SqliteLedger) -> Site:
    return Site(ledger)


@pytest.fixture
async def client(site: Site) -> AsyncIterator[Client]:
    async with TestClient(TestServer(site.pages.application(10_000))) as made:
        yield made


async def status_of(client: Client, path: str, credential: NodeCredential) -> int:
    async with client.get(path, headers=of(credential)) as answer:
        return answer.status


async def test_a_node_reads_only_its_own_orders(client: Client) -> None:
    assert await status_of(client, "/v1/orders?node=n1", N1) == 200
    assert await status_of(client, "/v1/orders?node=n2", N1) == 403
    assert await status_of(client, "/v1/orders?node=n2", SERVICE) == 200
    assert await status_of(client, "/v1/status", N1) == 403


async def test_a_node_reports_only_about_itself(client: Client, site: Site) -> None:
    xids = [Signal(t=1.0, kind="xid", node=node, value=79) for node in ("n1", "n2")]
    for credential, expected in ((N1, ["n1"]), (SERVICE, ["n1", "n2"])):
        site.received.clear()
        async with client.post(
            "/v1/signals", data=encode_batch(xids), headers=of(credential)
        ) as answer:
            assert answer.status == 200, "a refused signal must not be sent again for ever"
        assert [signal.node for signal in site.received] == expected


async def test_a_node_cannot_make_signals_of_others_look_repeated(
    client: Client, site: Site
) -> None:
    for credential, number in ((N1, 10**9), (N2, 5)):
        body = encode_batch(
            [Signal(t=1.0, kind="xid", node=credential.node, id=f"n2/b/1/{number}")]
        )
        async with client.post("/v1/signals", data=body, headers=of(credential)):
            pass
    assert [signal.node for signal in site.received] == ["n1", "n2"]


async def test_one_node_does_not_use_up_the_rate_of_all(client: Client, site: Site) -> None:
    body = encode_batch([Signal(t=1.0, kind="xid") for _ in range(200)])
    statuses = set()
    for _ in range(5):
        async with client.post("/v1/signals", data=body, headers=of(N1)) as answer:
            statuses.add(answer.status)
    assert statuses == {200, 503}
    async with client.post("/v1/signals", data=body, headers=of(N2)) as answer:
        assert answer.status == 200


async def test_the_key_for_copies_of_a_rank_is_given_to_its_node_only(client: Client) -> None:
    path = "/v1/copy-key?node=n2&job=j1&rank=0"
    assert await status_of(client, path, N1) == 404, "n2 has not been heard"
    assert await status_of(client, "/v1/orders?node=n2", N2) == 200
    async with client.get(path, headers=of(N1)) as answer:
        assert await answer.json() == {"key": N2.copy_key("n1", "j1", 0).hex()}
    assert await status_of(client, path, N3) == 403
    assert await status_of(client, "/v1/copy-key?node=n2&job=j1&rank=1", N1) == 403
    assert await status_of(client, "/v1/copy-key?node=n3&job=j1&rank=0", N1) == 403


async def test_a_credential_is_revoked_for_all_witnesses(
    client: Client, site: Site, ledger: SqliteLedger
) -> None:
    async with client.post("/v1/revoke", json={"node": "n1", "who": "eve"}, headers=of(N1)) as no:
        assert no.status == 403
    body = {"node": "n1", "who": "anna", "reason": "stolen"}
    async with client.post("/v1/revoke", json=body, headers=OPERATOR) as answer:
        assert answer.status == 200
    (control,) = await ledger.controls()
    assert (control.kind, control.key, control.seconds_left) == (REVOKED, "n1", None)
    (entry,) = await ledger.audit()
    assert (entry.what, entry.who, bytes(entry.target), entry.why) == (
        "revoke",
        "anna",
        b'"n1"',
        "stolen",
    )  # type: ignore[arg-type]
    site.keys.set_revoked({"n1": control.origin.generation})  # type: ignore[dict-item]
    assert await status_of(client, "/v1/orders?node=n1", N1) == 401
    assert await status_of(client, "/v1/orders?node=n2", N2) == 200


async def test_a_token_with_any_bytes_is_refused_plainly(client: Client) -> None:
    for token in (b"\xff\xfe", b"node.1.\xc3\xa4.00", "\N{SNOWMAN}".encode()):
        incoming, outgoing = await asyncio.open_connection(client.host, client.port)
        outgoing.write(
            b"GET /v1/status HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + token + b"\r\n\r\n"
        )
        assert (await incoming.readline()).split()[1] == b"401"
        outgoing.close()


async def test_nodes_derive_one_secret_for_each_user_and_job(client: Client) -> None:
    async def secrets(own: NodeCredential, user: int, job: str) -> list[bytes]:
        credential = AgentCredential(own.token, (own.heartbeat_key,), own.generation, own)
        witness = Member(name="w1", address=client.host, http_port=client.port, heartbeat_port=1)
        keys = LauncherKeys(credential, (witness,), SystemClock().monotonic)
        while (found := keys.secrets(user, job)) is None:
            await asyncio.sleep(0.01)
        return found

    same = [await secrets(own, 1000, "j") for own in (N1, N2)]
    assert same[0] == same[1] != []
    assert same[0] not in (await secrets(N1, 1001, "j"), await secrets(N1, 1000, "k"))


async def test_only_the_node_can_read_its_launcher_keys(client: Client) -> None:
    async with client.get("/v1/launcher-keys", headers=of(N1)) as answer:
        wrapped = b64decode((await answer.json())["keys"])
    assert unwrap_keys(wrapped, N1.heartbeat_key) == (launcher_key(KEY),)
    assert launcher_key(KEY) not in wrapped
    with pytest.raises(ValueError, match="not for this node"):
        unwrap_keys(wrapped, N2.heartbeat_key)
    async with client.get("/v1/launcher-keys", headers=OPERATOR) as answer:
        assert answer.status == 403
