"""Tokens of teams and logins through a proxy, against all routes of a witness.

`OUTRIDER_HOSTILE_REQUESTS=100000` sends more generated requests than a usual run.
"""

import asyncio
import contextlib
import os
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer

from detectors.ledger.protocol import AuditRecord, Commit
from detectors.witness.api import teams
from detectors.witness.api.teams import JobScope
from detectors.witness.service import Witness
from detectors.witness.status.recent_state import RecentState
from drills.harness.settings import free_members, make_secrets, watch_settings
from outrider.base.system.clock import ManualClock
from outrider.config.console import ConsoleSection
from outrider.config.security import SecuritySection, Team, write_secret
from outrider.config.site import read_config
from outrider.model.fleet import Fleet
from outrider.protocol import credentials
from outrider.signals import Signal
from testbed.stored_incidents import incident_write

REQUESTS = int(os.environ.get("OUTRIDER_HOSTILE_REQUESTS", "3000"))
SETTINGS = """
[[security.teams]]
name = "vision"
jobs = ["vision-*"]
viewer_token_file = "secrets/team-viewer"
operator_token_file = "secrets/team"
operator_groups = ["vision"]
[security.proxy]
secret_file = "secrets/proxy"
addresses = ["127.0.0.0/8"]
operator_groups = ["sre"]
viewer_groups = ["audit"]
[site]
mode = "advise"
[fleet]
nodes = [{node = "n1", gpus = 2}, {node = "vision-node", gpus = 1}]
jobs = [
  {job = "vision-1", slots = [["n1", 0]]},
  {job = "vision-node", slots = [["vision-node", 0]]},
  {job = "secret-job", slots = [["n1", 1]]},
]
"""
#: Id -> fault, culprit and job.
INCIDENTS = {
    "a1-own": ("job.rank_exit", "app", "vision-1"),
    "a2-secret": ("job.rank_exit", "app", "secret-job"),
    "a3-machine": ("gpu.fallen_off_bus", "gpu", "vision-1"),
}


@dataclass
class Site:
    witness: Witness
    client: Any
    folder: Path

    def secret(self, name: str) -> str:
        return (self.folder / "secrets" / name).read_text().strip()

    def bearer(self, name: str) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.secret(name)}"}

    def node(self) -> dict[str, str]:
        token = self.witness.config.get(SecuritySection).issue("vision-node").token
        return {"Authorization": f"Bearer {token}"}

    def person(self, groups: str, secret: str = "proxy") -> dict[str, str]:
        return {
            "Outrider-Proxy-Secret": self.secret(secret),
            "X-Forwarded-User": "ada",
            "X-Forwarded-Groups": groups,
        }

    async def commands(self) -> set[tuple[str, str, str]]:
        return {
            (control.kind, control.key, control.origin.who)
            for control in await self.witness.ledger.controls()
        }


@pytest.fixture
async def site(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Site]:
    monkeypatch.setattr("detectors.witness.api.stacks.ANSWER_SECONDS", 0.0)  # it has no agents
    make_secrets(tmp_path, ["n1"])
    for name in ("team", "team-viewer", "proxy"):
        write_secret(tmp_path / "secrets" / name)
    settings = SETTINGS.replace("127.0.0.0/8", getattr(request, "param", "127.0.0.0/8"))
    path = tmp_path / "site.toml"
    watch = watch_settings(tmp_path, free_members(1), "lease_seconds = 60.0", own_credentials=True)
    path.write_text(watch + settings)
    witness = Witness(read_config(path), "w1")
    await witness.ledger.open()
    await witness.ledger.acquire("leader", "w1-1")
    writes = tuple(
        incident_write(
            {"incident": name, "state": "confirmed", "fault": fault, "culprit": culprit}
            | {"subject": {"node": "n1"}, "extra": {"jobs": [job]}},
            {"event": "confirmed"},
            "confirmed",
        )
        for name, (fault, culprit, job) in INCIDENTS.items()
    )
    audit = tuple(AuditRecord(what="action", incident=name) for name in INCIDENTS)
    commit = Commit(term=1, fence_before=0, fence=0, incidents=writes, audit=audit)
    await witness.ledger.commit(commit, "w1-1")
    async with TestClient(TestServer(witness._application())) as client:
        yield Site(witness, client, tmp_path)
    await witness.ledger.close()


async def attack(
    site: Site, callers: list[dict[str, str]], count: int
) -> tuple[set[str], set[str]]:
    """Send random requests. Return the routes that showed a secret, and what got a command."""
    chance = random.Random(1)
    routes = [route for route in site.witness.routes._routes if not route.path.endswith("/stream")]
    values = {
        "incident": [*INCIDENTS, "a", "a2", "a2-x", "%"],
        "job": ["vision-1", "secret-job", "vision-job", "vision-node", "n1", "vision-*"],
        "node": ["n1", "vision-node", "vision-1"],
        "name": ["vision-1", "secret-job", "n1"],
        "on": [True, False],
    }
    anything = [*(value for some in values.values() for value in some), None, "*", "", 1, ["n1"]]
    leaks = set()
    statuses: Counter[int] = Counter()
    for _ in range(count):
        route = chance.choice(routes)
        body = {
            key: chance.choice(some if chance.random() < 0.8 else anything)
            for key, some in values.items()
            if chance.random() < 0.7
        }
        named = str(body.get("incident"))
        answer = await site.client.request(
            route.method,
            route.path.replace("{incident}", named),
            params={key: str(value) for key, value in body.items()},
            json=body if route.method == "POST" else None,
            headers=chance.choice(callers),
            allow_redirects=False,
        )
        text = await answer.text()
        statuses[answer.status] += 1
        for value in body.values() if answer.status != 200 else ():
            text = text.replace(repr(value), "")  # an error may quote the request
        if "secret-job" in text or "a2-secre" in text:
            leaks.add(route.path)
    assert statuses[200] and not statuses[500]
    return leaks, {key for _, key, _ in await site.commands()}


async def test_no_request_reaches_another_teams_job_or_a_machine(site: Site) -> None:
    without_rights = [
        site.bearer("team-viewer"),
        site.node(),
        site.person("guests"),
        site.person("sre", secret="team"),
        {"X-Forwarded-User": "ada", "X-Forwarded-Groups": "sre"},
    ]
    assert await attack(site, without_rights, REQUESTS // 3) == (set(), set())
    team = [site.bearer("team") | site.person("sre", "team"), site.person("staff, vision")]
    assert await attack(site, team, REQUESTS - REQUESTS // 3) == (set(), {"a1-own", "vision-1"})


async def test_the_same_requests_of_the_sites_operators_reach_everything(site: Site) -> None:
    """Otherwise the test above could not fail."""
    leaks, commanded = await attack(site, [site.person("sre")], 600)
    assert {"/v1/status", "/v1/audit", "/v1/incidents", "/console/api/jobs"} <= leaks
    assert {"a2-secret", "n1", "*"} <= commanded


@pytest.mark.parametrize(
    "path", ["/v1/status", "/v1/incidents", "/console/api/incidents", "/console/api/stream"]
)
async def test_a_team_sees_all_incidents_that_touch_its_jobs(site: Site, path: str) -> None:
    async with site.client.get(path, headers=site.bearer("team-viewer")) as answer:
        text = (await answer.content.readline()).decode()
    assert "a1-own" in text and "a3-machine" in text and "secret" not in text


async def test_only_its_team_and_operators_get_the_stacks_of_a_job(site: Site, monkeypatch) -> None:
    async def why(job: str, headers: dict[str, str]) -> tuple[int, str]:
        answer = await site.client.post("/v1/why", json={"job": job}, headers=headers)
        return answer.status, await answer.text()

    async def answer_orders(orders: object) -> None:
        for job in ("vision-1", "secret-job"):
            places = [{"ranks": [0], "activity": "sleep", "frames": [f"{job} (a.py:1)"]}]
            data = {"is_answer": True, "places": places}
            site.witness.engine.observe(Signal(t=0, kind="activity", node="n1", job=job, data=data))

    monkeypatch.setattr(site.witness.ledger, "put_orders", answer_orders)
    status, text = await why("vision-1", site.bearer("team-viewer"))
    assert status == 200 and "vision-1 (a.py:1)" in text and "secret" not in text
    assert "secret-job (a.py:1)" in (await why("secret-job", site.person("sre")))[1]
    assert (await why("secret-job", site.bearer("team")))[0] == 404
    assert (await why("vision-1", site.person("audit")))[0] == 403


async def test_a_team_cannot_take_every_page_of_the_console(site: Site) -> None:
    async with contextlib.AsyncExitStack() as pages:

        async def open_page(headers: dict[str, str]) -> int:
            request = site.client.get("/console/api/stream", headers=headers)
            return (await pages.enter_async_context(request)).status

        streams_max = ConsoleSection().streams_max
        team = [open_page(site.bearer("team-viewer")) for _ in range(streams_max)]
        assert Counter(await asyncio.gather(*team)) == {200: streams_max / 2, 503: streams_max / 2}
        assert await open_page(site.person("sre")) == 200


async def test_a_person_commands_under_the_name_of_the_login_and_not_by_a_form(site: Site) -> None:
    form = await site.client.post("/v1/pause", data="{}", headers=site.person("sre"))
    assert form.status == 415
    body = {"incident": "a1", "who": "root"}
    await site.client.post("/v1/ack", json=body, headers=site.person("vision"))
    assert await site.commands() == {("ack", "a1-own", "ada (team vision)")}


@pytest.mark.parametrize("site", ["10.0.0.0/8"], indirect=True)
async def test_the_proxys_headers_count_only_from_its_address(site: Site) -> None:
    headers = site.person("sre") | {"X-Forwarded-For": "10.0.0.1"}
    assert (await site.client.get("/v1/status", headers=headers)).status == 401


def test_a_pod_with_the_label_of_another_namespaces_job_gives_no_rights() -> None:
    pods = {"own": {"vision"}, "foreign": {"speech"}, "claimed": {"speech", "vision"}}
    scope = JobScope((Team(name="vision", namespaces=("vision",)),), pods)
    assert [job for job in (*pods, "unknown") if scope.has_job(job)] == ["own"]


async def test_a_pod_with_the_name_of_a_slurm_job_gives_no_rights(monkeypatch) -> None:
    recent = RecentState(Fleet(), ManualClock(0.0))
    for job, owner in (("own", {}), ("llm", {"partition": "gpu"})):
        data = {"slots": [["n1", 0]], "owner": owner}
        recent.on_signal(Signal(t=0.0, kind="job", node="n1", job=job, value=1, data=data))
    monkeypatch.setattr(teams, "_list_jobs", lambda _: {("own", "vision"), ("llm", "vision")})
    monkeypatch.setattr(teams, "LIST_SECONDS", 0.0)
    scope = JobScope((Team(name="vision", namespaces=("vision",)),), known := {})
    following = asyncio.create_task(teams.follow_namespaces(known, (), recent.slurm_names))
    while not known:
        await asyncio.sleep(0)
    following.cancel()
    assert [job for job in ("own", "llm") if scope.has_job(job)] == ["own"]


async def test_a_credential_is_derived_for_the_first_request_only(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = site.node()
    derived = []
    issue = credentials.issue_credential
    monkeypatch.setattr(
        credentials, "issue_credential", lambda *of: derived.append(of) or issue(*of)
    )
    counts = []
    for _ in range(2):
        assert (await site.client.get("/v1/orders?node=vision-node", headers=headers)).status == 200
        counts.append(len(derived))
    assert 0 < counts[0] == counts[1]
