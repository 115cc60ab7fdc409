"""Witnesses' HTTP interfaces for a browser: real routes and ledger, no detection.

Runs in a thread with its own event loop, while its user controls a browser. All witnesses share
one ledger.
"""

import asyncio
import json
import threading
import time
from collections.abc import Coroutine
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Literal
from unittest.mock import patch

from aiohttp import web

from dashboards.console.routes import StaticFiles, add_console
from detectors.core.leader.scheduler_view import ListedJob
from detectors.ledger.incident_record import iso
from detectors.ledger.protocol import AuditRecord, Commit, Control, IncidentWrite
from detectors.ledger.sqlite import SqliteLedger
from detectors.ledger.views import (
    OutOfService,
    SiteStatus,
    TrainingTotals,
    WitnessStatus,
    read_leader_state,
)
from detectors.witness.api import operators, reports
from detectors.witness.api.server import Access, HttpRoutes, Role, serve
from detectors.witness.status.metrics import Histograms, Metrics
from detectors.witness.status.recent_state import RecentState
from drills.harness.ports import free_port
from outrider.base.system.clock import SystemClock
from outrider.config.console import ConsoleSection
from outrider.config.ledger import LedgerSection
from outrider.config.policy import Policy
from outrider.config.security import SecuritySection, Team
from outrider.config.site import Config, SiteSection
from outrider.config.witness import Member, WitnessSection
from outrider.model.fleet import Fleet, Job, Node
from outrider.model.refusals import parse_refusal
from outrider.model.site_health import SiteHealth
from outrider.signals import Signal
from testbed.stored_incidents import incident_write

VIEWER, OPERATOR, AGENT = "5e" * 16, "0f" * 16, "a9" * 16
#: Of the team that has the job `llama`.
TEAM_OPERATOR = "7c" * 16
#: The longest possible lease; each write renews it.
LEASE_SECONDS = 60.0
#: For a browser that shows the console and asks nothing of the network.
CHROMIUM_FLAGS = (
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--lang=en",
    "--window-size=1280,900",
    "--hide-scrollbars",
)


def fleet_of(count: int, per_rack: int = 16, per_switch: int = 32) -> Fleet:
    """Return a fleet of any size with filled racks and leaf switches; the last node is a spare."""
    nodes = tuple(
        Node(
            node=f"n{number:05d}",
            rack=f"r{number // per_rack:03d}",
            gpus=8,
            address="127.0.0.1",
            nics={f"mlx5_{rail}": f"leaf{number // per_switch:03d}" for rail in range(2)},
        )
        for number in range(count)
    )
    slots = tuple(
        (node.node, gpu) for node in nodes[: max(1, min(16, count - 1))] for gpu in range(8)
    )
    return Fleet(nodes=nodes, jobs=(Job(job="llama", slots=slots),), spares=(nodes[-1].node,))


def make_incident(number: int, **changed: Any) -> dict[str, Any]:
    """Return an incident as the leader stores it."""
    name = f"{number:012x}"
    wall = iso(time.time() - number % 50)
    return {
        "incident": name,
        "fault": "gpu.fallen_off_bus",
        "culprit": "gpu",
        "state": "confirmed",
        "response": "restart",
        "subject": {"node": f"n{number:05d}", "gpu": number % 8},
        "repair": "reboot_node",
        "layers": ["hardware", "application"],
        "votes": {"w1": "faulty", "w2": "faulty", "w3": "abstain"},
        "opened": wall,
        "wall": wall,
        "t": 100.0,
        "explanation": (
            f"GPU {number % 8} of n{number:05d} fell off the bus (XID 79); rank 3 of llama ended "
            "0.4 s later."
        ),
        "evidence": [
            {
                "t": 99.0,
                "kind": "xid",
                "subject": {"gpu": 1},
                "effect": "confirm",
                "layer": "hardware",
                "text": "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.",
            },
            {
                "t": 99.4,
                "kind": "process_exit",
                "subject": {"rank": 3},
                "effect": "confirm",
                "layer": "application",
                "text": "rank 3 of llama ended with signal 6",
            },
            {
                "t": 99.5,
                "kind": "step",
                "subject": {},
                "effect": "veto",
                "layer": "application",
                "text": "the job finished step 1204 after the first sign",
            },
        ],
        "times": {"suspected": 99.0, "confirmed": 100.0},
        "extra": {},
        "detection": {"heartbeat": 0.0, "timeout": 0.4, "quorum": 0.6, "total": 1.0},
        **changed,
    }


def make_history(incident: dict[str, Any], refused: str | None = None) -> list[dict[str, Any]]:
    """Return a matching history: suspected, confirmed, and one action or its refusal."""
    base = {"wall": incident["wall"], "incident": incident["incident"]}
    return [
        {**base, "event": "suspected", "t": 99.0, "explanation": "one witness doubts"},
        {**base, "event": "confirmed", "t": 100.0, "explanation": incident["explanation"]},
        {
            **base,
            "event": "refused" if refused else "action",
            "t": 100.1,
            "action": "restart",
            "refused": refused,
            "refusal_kind": refused and parse_refusal(refused).kind,
            "fence": 7,
            "target": {"job": "llama"},
            "dry_run": False,
            "reason": "the job cannot go on",
        },
    ]


class _Other(StaticFiles):
    """The console as another version serves it; its own files still contain their build."""

    def __init__(self, build: str) -> None:
        super().__init__()
        self._real, self.build = self.build, build

    def file(self, request: web.Request) -> web.Response:
        self.build, build = self._real, self.build
        try:
            return super().file(request)
        finally:
            self.build = build


class ConsoleSite:
    """Witnesses on free loopback ports over one ledger.

    A context manager; the methods are called from the user's thread.
    """

    def __init__(self, folder: Path, fleet: Fleet, witnesses: int = 1) -> None:
        self.folder, self.fleet = folder, fleet
        members = tuple(
            Member(name=f"w{index + 1}", http_port=free_port(), heartbeat_port=9)
            for index in range(witnesses)
        )
        self.section = WitnessSection(members=members, shared_vantage_ok=True)
        self.urls = [member.url for member in members]
        self.recent_states = [RecentState(fleet, SystemClock()) for _ in members]
        self.mode: Literal["observe", "advise", "act"] = "advise"
        self.health = SiteHealth()
        self._runners: list[web.AppRunner] = []
        self.other_jobs: list[ListedJob] = []
        self.pages: list[HttpRoutes] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> ConsoleSite:
        self._thread.start()
        self.do(self._open())
        return self

    def __exit__(self, *_: object) -> None:
        self.do(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(60)
        self._loop.close()

    def do[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the event loop of the site."""
        future: Future[T] = asyncio.run_coroutine_threadsafe(work, self._loop)
        return future.result(120)

    async def _open(self) -> None:
        self.ledger = SqliteLedger(
            LedgerSection(path=str(self.folder / "ledger.db"), lease_seconds=LEASE_SECONDS)
        )
        await self.ledger.open()
        for index in range(len(self.urls)):
            await self._serve(index)

    async def _serve(self, index: int) -> None:
        member = self.section.members[index]
        console = ConsoleSection(reports_dir=str(self.folder / "reports"), streams_max=3)
        config = Config(
            {
                "witness": self.section,
                "console": console,
                "site": SiteSection(name="site-a"),
                "security": SecuritySection(),
            },
            None,
        )
        (token := self.folder / "team-token").touch(0o600)
        token.write_text(TEAM_OPERATOR)
        team = Team(name="llm", jobs=("llama",), operator_token_file=str(token))
        tokens = {Role.VIEWER: VIEWER, Role.OPERATOR: OPERATOR, Role.AGENT: AGENT}
        access = Access(
            {role: (own,) for role, own in tokens.items()}, section=SecuritySection(teams=(team,))
        )

        async def status() -> SiteStatus:
            controls: list[Control] = await self.ledger.controls()
            council = read_leader_state((await self.ledger.leader_state()).council)
            jobs = await routes.leader_history.job_statuses(council)
            return SiteStatus(
                site="site-a",
                mode=self.mode,
                witness=member.name,
                version="0.1.0",
                leader="w1",
                term=1,
                deliverer=True,
                witnesses={f"w{number}": WitnessStatus(up=True) for number in (1, 2, 3)},
                warnings=[],
                nodes=len(self.fleet.nodes),
                spares=list(self.fleet.spares),
                jobs=jobs,
                other_jobs=self.other_jobs,
                training=TrainingTotals.of(jobs.values()),
                incidents={},
                paused=any(control.kind == "pause" for control in controls),
                pause=operators.pause_of(controls),
                open=[
                    operators.with_approval(incident, Policy())
                    for incident in await self.ledger.incidents(100)
                ],
                out_of_service={
                    node: OutOfService(incident=incident)
                    for node, incident in council.recovery.quarantined.items()
                },
                node_states=council.node_statuses(),
                maintenance=[control.key for control in controls if control.kind == "maintenance"],
                heartbeats=12345,
                refused={},
                signals={"step": 10, "xid": 1},
                lag_seconds=0.001,
                stalls=0,
                health=self.health,
            )

        routes = HttpRoutes(access, config, self.ledger, status, self.recent_states[index])
        operators.add_routes(
            routes, Metrics(list, Histograms()), lambda: self.fleet, Policy(mode=self.mode)
        )
        reports.add_routes(routes)
        add_console(routes)
        self.pages.append(routes)
        self._runners.append(
            await serve(routes.application(1 << 20), member.address, member.http_port)
        )

    async def _close(self) -> None:
        # First, because a server waits two seconds for a stream that a browser still reads.
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        for runner in self._runners:
            await runner.cleanup()
        await self.ledger.close()

    def stop_witness(self, place: int) -> None:
        """Stop a witness: close its port and streams."""
        self.do(self._runners[place].cleanup())

    def restart_with_build(self, place: int, build: str) -> None:
        """Restart a witness with a console of another build."""
        self.stop_witness(place)
        with patch("dashboards.console.routes.StaticFiles", lambda: _Other(build)):
            self.do(self._serve(place))

    def put(self, *pictures: dict[str, Any], refused: str | None = None) -> None:
        """Write incidents as a leader does."""
        writes = [
            incident_write(incident, line)
            for incident in pictures
            for line in make_history(incident, refused)
        ]
        self.do(self._commit(tuple(writes)))

    def quarantine(self, *nodes: str) -> None:
        """Mark nodes as quarantined in the leader's state."""
        memory = {"recovery": {"quarantined": dict.fromkeys(nodes, "i1")}}
        self.do(self._commit((), json.dumps(memory).encode()))

    def set_job_down(self, job: str, attempt: int) -> None:
        """Mark a job as down in the leader's state."""
        shown = {"job": job, "attempt": attempt, "gpus": 128, "since": time.monotonic() - 600}
        shown |= {"reason_code": "limit", "why": "it was restarted 5 times within an hour"}
        self.do(self._commit((), json.dumps({"standstills": {job: {"shown": shown}}}).encode()))

    async def _commit(
        self, writes: tuple[IncidentWrite, ...], council: bytes | None = None
    ) -> None:
        lease = await self.ledger.acquire("leader", "w1-1")
        assert lease is not None
        await self.ledger.commit(
            Commit(term=lease.term, fence_before=0, fence=0, incidents=writes, council=council),
            "w1-1",
        )
        for routes in self.pages:
            routes.news.set()

    def audit(self, *entries: dict[str, Any]) -> None:
        """Write audit entries."""
        self.do(
            self.ledger.put_audit(
                [AuditRecord(**{"wall": iso(time.time()), **entry}) for entry in entries]
            )
        )

    def controls(self) -> list[Control]:
        return self.do(self.ledger.controls())

    def send_heartbeats(self) -> None:
        """Send a heartbeat of every node to every witness."""
        for recent_state in self.recent_states:
            for node in self.fleet.nodes:
                recent_state.on_heartbeat(node.node)

    def send_signal(self, *signals: Signal) -> None:
        """Send signals to every witness."""
        for signal in signals:
            for recent_state in self.recent_states:
                recent_state.on_signal(signal)
