"""Checks of `outrider doctor`; none calls an unknown state healthy."""

import asyncio
import os
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp.test_utils import TestServer

from detectors.witness.api import trial_heartbeats
from detectors.witness.api.server import Access, HttpRoutes
from detectors.witness.intake.heartbeat_receiver import HeartbeatReceiver
from drills.harness.ports import free_port
from outrider.cli.operators import doctor
from outrider.cli.operators.doctor import (
    CheckedNode,
    CheckResult,
    check_memory_folder,
    check_snapshot_folder,
)
from outrider.cli.operators.up import write_starter
from outrider.config.agent import AgentSection
from outrider.config.alerts import AlertsConfig
from outrider.config.fleet import FleetSection, NodeEntry
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection, credential_lines, write_secret
from outrider.config.site import Config, SiteSection, read_config
from outrider.config.snapshots import SnapshotsSection
from outrider.config.targets import Target
from outrider.config.witness import Member, WitnessSection
from outrider.protocol.credentials import EVERY_NODE, AgentCredential, NodeKeys


@pytest.fixture
def closed_port() -> int:
    return free_port()


@pytest.fixture
def checked(tmp_path: Path, closed_port: int) -> CheckedNode:
    for name in ("heartbeat", "agent"):
        write_secret(tmp_path / name)
    node = NodeEntry(node="n1", address="127.0.0.1", gpus=1)
    sections: dict[str, msgspec.Struct] = {
        "site": SiteSection(),
        "fleet": FleetSection(nodes=(node,)),
        "agent": AgentSection(
            run_dir=str(tmp_path),
            udp_port=closed_port,
            closed_port=closed_port,
            metrics_port=0,
            copies_port=0,
        ),
        "security": SecuritySection(
            heartbeat_key_file=str(tmp_path / "heartbeat"), agent_token_file=str(tmp_path / "agent")
        ),
        "snapshots": SnapshotsSection(root=str(tmp_path)),
        "witness": WitnessSection(members=()),
        "ledger": LedgerSection(),
        "alerts": AlertsConfig(),
    }
    return CheckedNode(
        config=Config(read_config(None).sections | sections, None), node=node, name="n1"
    )


def changed(checked: CheckedNode, **sections: msgspec.Struct) -> CheckedNode:
    return CheckedNode(
        config=Config({**checked.config.sections, **sections}, None),
        node=checked.node,
        name=checked.name,
    )


def states(findings: Iterator[CheckResult]) -> list[str]:
    return [finding.state for finding in findings]


def test_a_healthy_node_passes(checked: CheckedNode) -> None:
    found = {finding.check: finding.state for finding in doctor.run_checks(checked.config, "n1")}
    assert (
        found["node"]
        == found["secrets"]
        == found["snapshots"]
        == found["closed port"]
        == found["agent port"]
        == "ok"
    )
    assert found["witnesses"] == "fail"
    assert found["cards"] in ("unknown", "fail", "ok")


@pytest.mark.parametrize(
    ("name", "state", "expected"),
    [
        (None, "unknown", "no --node"),
        ("n7", "fail", "not in \\[fleet\\], which has n1"),
        ("n1", "ok", "127.0.0.1"),
    ],
)
def test_checks_that_the_node_is_configured(
    checked: CheckedNode, name: str | None, state: str, expected: str
) -> None:
    import re

    finding = next(
        result for result in doctor.run_checks(checked.config, name) if result.check == "node"
    )
    assert finding.state == state
    assert re.search(expected, finding.text)


def test_fails_if_the_address_is_of_another_machine(checked: CheckedNode) -> None:
    misplaced = CheckedNode(
        config=checked.config, node=NodeEntry(node="n1", address="192.0.2.1"), name="n1"
    )
    assert states(doctor.check_node(misplaced)) == ["fail"]


def test_fails_if_others_can_read_a_secret(checked: CheckedNode, tmp_path: Path) -> None:
    (tmp_path / "agent").chmod(0o644)
    assert states(doctor.check_secrets(checked)) == ["ok", "fail"]


def test_warns_while_nodes_share_a_token(checked: CheckedNode, tmp_path: Path) -> None:
    assert states(doctor.check_identity(checked)) == ["warn"]
    write_secret(tmp_path / "key")
    key = SecuritySection(node_key_file=str(tmp_path / "key"))
    write_secret(tmp_path / "own", credential_lines([key.issue("n1")]))
    own = changed(checked, security=SecuritySection(node_credential_file=str(tmp_path / "own")))
    assert states(doctor.check_identity(own)) == states(doctor.check_secrets(own)) == ["ok"]
    other = CheckedNode(config=own.config, node=own.node, name="n2")
    assert states(doctor.check_secrets(other)) == ["fail"], "the file has n1's credential only"


def test_checks_operators_tokens_only_where_they_exist(
    checked: CheckedNode, tmp_path: Path
) -> None:
    """A node needs no operator's token; one that exists must be valid."""
    section = msgspec.structs.replace(
        checked.config.get(SecuritySection),
        operator_token_file=str(tmp_path / "operator"),
        viewer_token_file=str(tmp_path / "viewer"),
    )
    assert states(doctor.check_secrets(changed(checked, security=section))) == ["ok", "ok"]
    write_secret(tmp_path / "viewer")
    (tmp_path / "operator").write_text("swordfish\n")
    (tmp_path / "operator").chmod(0o600)
    found = list(doctor.check_secrets(changed(checked, security=section)))
    assert [finding.state for finding in found] == ["ok", "ok", "fail", "ok"]
    assert "operator:1: is not hexadecimal" in found[2].text and "swordfish" not in found[2].text


@pytest.mark.parametrize("mode", ["advise", "act"])
def test_warns_if_no_target_restarts_jobs_in_a_mode_that_acts(
    checked: CheckedNode, mode: Any
) -> None:
    """Otherwise no restart is ever delivered."""
    acting = changed(checked, site=SiteSection(mode=mode))
    assert states(doctor.check_targets(checked)) == [], "nothing is ordered in mode observe"
    pager = Target(name="pager", url="http://127.0.0.1:9/", types=("incident.confirmed",))
    for expected in ((), (pager,)):
        assert states(
            doctor.check_targets(changed(acting, alerts=AlertsConfig(targets=expected)))
        ) == ["warn"]
    scheduler = Target(name="scheduler", url="http://127.0.0.1:9/")
    (found,) = doctor.check_targets(
        changed(acting, alerts=AlertsConfig(targets=(pager, scheduler)))
    )
    assert found.state == "ok" and "scheduler" in found.text and "pager" not in found.text


@pytest.mark.parametrize(("types", "state"), [((), "ok"), ((doctor.RESTART,), "warn")])
def test_warns_if_a_site_acts_and_notifies_no_one(
    checked: CheckedNode, types: tuple[str, ...], state: str
) -> None:
    alerts = AlertsConfig(targets=(Target(name="a", url="http://127.0.0.1:9/", types=types),))
    acting = changed(checked, site=SiteSection(mode="act"), alerts=alerts)
    assert states(doctor.check_paging(acting)) == [state]


def test_fails_for_a_missing_snapshot_folder_and_warns_if_none_is_configured(
    checked: CheckedNode, tmp_path: Path
) -> None:
    assert states(
        check_snapshot_folder(
            changed(checked, snapshots=SnapshotsSection(root=str(tmp_path / "no")))
        )
    ) == ["fail"]
    assert states(check_snapshot_folder(changed(checked, snapshots=SnapshotsSection()))) == ["warn"]


def test_the_snapshot_check_leaves_nothing_behind(checked: CheckedNode, tmp_path: Path) -> None:
    before = sorted(tmp_path.iterdir())
    assert states(check_snapshot_folder(checked)) == ["ok"]
    assert sorted(tmp_path.iterdir()) == before


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
@pytest.mark.parametrize("name", ["n1", None])
def test_fails_if_another_user_owns_the_agents_folder(
    checked: CheckedNode, tmp_path: Path, name: str | None
) -> None:
    (tmp_path / "run").symlink_to(tmp_path)
    os.chown(tmp_path / "run", 65534, 65534, follow_symlinks=False)
    agent = AgentSection(run_dir=str(tmp_path / "run"))
    unsafe = CheckedNode(config=changed(checked, agent=agent).config, node=checked.node, name=name)
    (finding,) = check_memory_folder(unsafe)
    assert (finding.check, finding.state) == ("run_dir", "fail")
    assert f"{tmp_path}/run" in finding.text and "symbolic link" in finding.text
    (tmp_path / "run").unlink()
    assert "fail" not in states(check_memory_folder(unsafe))


def test_fails_if_something_listens_on_the_closed_port(checked: CheckedNode) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        agent = AgentSection(
            udp_port=1, closed_port=listener.getsockname()[1], metrics_port=0, copies_port=0
        )
        assert states(doctor.check_ports(changed(checked, agent=agent)))[1] == "fail"


@pytest.mark.parametrize(
    ("status", "state", "expected"),
    [(200, "ok", "answers in"), (401, "fail", "agents' token"), (404, "fail", "HTTP 404")],
)
def test_asks_a_witness_as_an_agent_does(
    checked: CheckedNode, status: int, state: str, expected: str
) -> None:
    class Answer(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()

        def log_message(self, *_: object) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Answer) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        member = Member(name="w1", http_port=server.server_port, heartbeat_port=1)
        finding = doctor.request_orders(member, "token", "n1")
        thread.join()
    assert finding.state == state
    assert expected in finding.text


def test_fails_without_a_quorum_of_witnesses(
    checked: CheckedNode, closed_port: int, tmp_path: Path
) -> None:
    (tmp_path / "w0").mkdir()  # it has run before
    members = tuple(
        Member(name=f"w{index}", http_port=closed_port, heartbeat_port=1) for index in range(3)
    )
    section = WitnessSection(members=members, state_dir=str(tmp_path))
    found = list(doctor.check_connections(changed(checked, witness=section)))
    assert [finding.check for finding in found if finding.state == "fail"][-1] == "quorum"


def test_warns_if_witnesses_share_a_vantage_point(checked: CheckedNode) -> None:
    members = tuple(
        Member(name=f"w{index}", http_port=1, heartbeat_port=1, address="10.0.0.1")
        for index in range(3)
    )
    assert states(
        doctor.check_witnesses(changed(checked, witness=WitnessSection(members=members)))
    ) == ["warn"]
    assert states(
        doctor.check_witnesses(
            changed(checked, witness=WitnessSection(members=members, shared_vantage_ok=True))
        )
    ) == ["ok"]
    assert states(
        doctor.check_witnesses(changed(checked, witness=WitnessSection(members=members[:2])))
    ) == ["warn", "warn"]


def test_without_a_node_it_uses_the_token_of_a_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "outrider.toml"
    write_starter(path)  # each node has a credential of its own
    config = read_config(path)
    security = config.get(SecuritySection)
    write_secret(Path(security.node_key_file))
    (tmp_path / "outrider-state/w1").mkdir()
    shown = []

    def request(member: Member, token: str, node: str, _fix: str) -> CheckResult:
        shown.append(NodeKeys(security.node_keys()).node_of(token))
        return CheckResult("witness", "ok", member.name)

    monkeypatch.setattr(doctor, "request_orders", request)
    found = list(doctor.check_connections(CheckedNode(config, None, None)))
    assert shown == [EVERY_NODE] * 3
    assert all(result.state == "ok" for result in found)


def test_a_witness_with_the_nodes_key_alone_needs_no_shared_secret(tmp_path: Path) -> None:
    write_secret(tmp_path / "key")
    (tmp_path / "site.toml").write_text('[security]\nnode_key_file = "key"\n')
    checked = CheckedNode(read_config(tmp_path / "site.toml"), None, None)
    results = [*doctor.check_secrets(checked), *doctor.check_identity(checked)]
    assert [result.state for result in results] == ["ok", "ok"]


@pytest.mark.real
@pytest.mark.parametrize(("has_log", "failures"), [(True, 0), (False, 1)])
def test_a_node_whose_agent_would_see_no_kernel_log_fails(
    tmp_path: Path, has_log: bool, failures: int
) -> None:
    if has_log:
        (tmp_path / "kmsg").touch()
    (tmp_path / "site.toml").write_text(
        '[[fleet.nodes]]\nnode = "n1"\n[collectors]\nkmsg_path = "kmsg"\njournalctl = ""\n'
    )
    config = read_config(tmp_path / "site.toml")
    checked = CheckedNode(config, config.get(FleetSection).nodes[0], "n1")
    failed = [result.text for result in doctor.check_collectors(checked) if result.state == "fail"]
    assert [text.startswith("blind: kernel log") for text in failed] == [True] * failures


def test_it_checks_the_node_with_the_host_name(
    checked: CheckedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "n1")
    found = {result.check: result for result in doctor.run_checks(checked.config, None)}
    assert found["node"].text == "n1 at 127.0.0.1"


def test_an_unknown_node_is_the_only_failure_and_gets_a_suggestion(checked: CheckedNode) -> None:
    (result,) = doctor.run_checks(checked.config, "n11")
    assert (result.check, result.state) == ("node", "fail")
    assert "did you mean n1?" in result.fix


def test_an_enrolled_host_with_another_name_gets_that_failure_alone(
    checked: CheckedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "n1.example.test")
    write_secret(tmp_path / "node")
    enrolled = changed(
        checked, security=SecuritySection(node_credential_file=str(tmp_path / "node"))
    )
    (result,) = doctor.run_checks(enrolled.config, None)
    assert (result.check, result.state) == ("node", "fail") and "--node" in result.fix


def test_an_enrolled_machine_whose_host_name_is_no_node_fails(
    checked: CheckedNode, tmp_path: Path
) -> None:
    (tmp_path / "own").touch()
    security = SecuritySection(node_credential_file=str(tmp_path / "own"))
    enrolled = CheckedNode(changed(checked, security=security).config, None, None)
    assert states(doctor.check_node(enrolled)) == ["fail"]


def with_witness(checked: CheckedNode, state: Path, **ports: int) -> CheckedNode:
    member = Member(name="w1", **{"http_port": free_port(), "heartbeat_port": free_port()} | ports)
    return changed(
        checked,
        witness=WitnessSection(members=(member,), state_dir=str(state)),
        ledger=LedgerSection(path=str(state / "ledger.db")),
    )


def test_witnesses_that_were_never_started_need_only_free_ports(
    checked: CheckedNode, tmp_path: Path
) -> None:
    assert states(doctor.check_connections(with_witness(checked, tmp_path))) == ["ok"]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        taken = with_witness(checked, tmp_path, heartbeat_port=other.getsockname()[1])
        (result,) = doctor.check_connections(taken)
    assert result.state == "fail" and "heartbeat_port" in result.fix


def test_fails_if_witnesses_cannot_write_their_state(checked: CheckedNode, tmp_path: Path) -> None:
    assert states(doctor.check_state_folders(with_witness(checked, tmp_path / "a/b"))) == ["ok"]
    assert not (tmp_path / "a").exists()
    (tmp_path / "a").touch()
    found = list(doctor.check_state_folders(with_witness(checked, tmp_path / "a/b")))
    assert [result.fix.split()[-1] for result in found] == ["witness.state_dir", "ledger.path"]
    assert all("Not a directory" in result.text for result in found)


@pytest.mark.parametrize("key", ["metrics_port", "copies_port"])
def test_fails_if_another_program_has_a_port_of_the_agent(
    checked: CheckedNode, closed_port: int, key: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        ports = {"metrics_port": 0, "copies_port": 0, key: other.getsockname()[1]}
        agent = AgentSection(udp_port=closed_port, closed_port=closed_port, **ports)
        result, _ = doctor.check_ports(changed(checked, agent=agent))
    assert result.state == "fail" and result.fix.endswith(f"agent.{key}")


@pytest.mark.parametrize(
    ("mistake", "state", "expected"),
    [
        ("", "ok", "arrived at"),
        ("port", "fail", "none arrived"),
        ("key", "fail", "wrong signature"),
        ("old witness", "unknown", "HTTP 404"),
    ],
)
async def test_a_trial_heartbeat_must_arrive_and_is_no_sign_of_life(
    checked: CheckedNode, ledger, monkeypatch, mistake: str, state: str, expected: str
) -> None:
    monkeypatch.setattr(doctor, "ARRIVAL_SECONDS", 0.0)
    shared = checked.config.get(SecuritySection)
    security = msgspec.structs.replace(shared, operator_token_file=shared.heartbeat_key_file)
    credential = security.agent_credential("n1")
    heard: list[object] = []
    receiver = HeartbeatReceiver("127.0.0.1", 0, credential.keys, heard.extend, ledger.clock)
    pages = HttpRoutes(Access.from_section(security, None), checked.config, ledger, None)

    def outcome_of(trial: str) -> str | None:
        receiver.drain()
        return receiver.trials.get(trial)

    if mistake != "old witness":
        trial_heartbeats.add_route(pages, outcome_of)
    if mistake == "key":
        credential = AgentCredential(credential.token, (b"x" * 32,))
    try:
        async with TestServer(pages.application(10_000)) as server:
            port = free_port() if mistake == "port" else receiver.port
            member = Member(name="w1", http_port=server.port, heartbeat_port=port)
            result = await asyncio.to_thread(doctor.try_heartbeat, member, credential, checked.node)
        receiver.drain()
    finally:
        receiver.close()
    assert result.state == state and expected in result.text
    assert not heard and not receiver.refused


@pytest.mark.real
@pytest.mark.parametrize(("has_secret", "state"), [(True, "ok"), (False, "fail")])
def test_checks_that_the_deliverer_can_use_its_targets(
    tmp_path: Path, has_secret: bool, state: str
) -> None:
    write_starter(path := tmp_path / "site.toml")
    target = '[[alerts.targets]]\nname = "pager"\nurl = "http://127.0.0.1:9/"\n'
    path.write_text(f'{path.read_text()}{target}secret_files = ["hook"]\n')
    if has_secret:
        write_secret(tmp_path / "hook")
    (result,) = doctor.check_senders(CheckedNode(read_config(path), None, None))
    assert result.state == state
    assert ("pager" if has_secret else "hook") in result.text


@pytest.mark.real
def test_fails_for_a_pager_whose_package_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "apprise.py").write_text("raise ModuleNotFoundError(name='apprise')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    write_secret(tmp_path / "urls", "json://127.0.0.1:9\n")
    write_starter(path := tmp_path / "site.toml")
    path.write_text(f'{path.read_text()}[[alerts.notify]]\nname = "pager"\nurl_file = "urls"\n')
    (result,) = doctor.check_senders(CheckedNode(read_config(path), None, None))
    assert result.state == "fail" and "outrider[notify]" in result.text
