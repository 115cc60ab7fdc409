"""Checks of `outrider doctor`; none calls an unknown state healthy."""

import os
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import msgspec
import pytest

from detectors.operators import doctor
from detectors.operators.doctor import (
    CheckedNode,
    CheckResult,
    check_memory_folder,
    check_snapshot_folder,
)
from detectors.operators.up import write_starter
from drills.harness.ports import free_port
from outrider.config.agent import AgentSection
from outrider.config.alerts import AlertsConfig
from outrider.config.fleet import FleetSection, NodeEntry
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection, credential_lines, write_secret
from outrider.config.site import Config, SiteSection, read_config
from outrider.config.snapshots import SnapshotsSection
from outrider.config.targets import Target
from outrider.config.witness import Member, WitnessSection
from outrider.protocol.credentials import EVERY_NODE, NodeKeys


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
        "agent": AgentSection(run_dir=str(tmp_path), udp_port=closed_port, closed_port=closed_port),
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
        ("n7", "fail", "not in \\[fleet\\] \\(known: n1"),
        ("n1", "ok", "127.0.0.1"),
    ],
)
def test_checks_that_the_node_is_configured(
    checked: CheckedNode, name: str | None, state: str, expected: str
) -> None:
    import re

    finding = next(one for one in doctor.run_checks(checked.config, name) if one.check == "node")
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
    assert states(doctor.check_pages(acting)) == [state]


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
        agent = AgentSection(udp_port=1, closed_port=listener.getsockname()[1])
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


def test_fails_without_a_quorum_of_witnesses(checked: CheckedNode, closed_port: int) -> None:
    members = tuple(
        Member(name=f"w{index}", http_port=closed_port, heartbeat_port=1) for index in range(3)
    )
    found = list(
        doctor.check_connections(changed(checked, witness=WitnessSection(members=members)))
    )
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
    shown = []

    def request(member: Member, token: str, node: str) -> CheckResult:
        shown.append(NodeKeys(security.node_keys()).node_of(token))
        return CheckResult("witness", "ok", member.name)

    monkeypatch.setattr(doctor, "request_orders", request)
    found = list(doctor.check_connections(CheckedNode(config, None, None)))
    assert shown == [EVERY_NODE] * 3
    assert all(one.state == "ok" for one in found)


def test_a_witness_with_the_nodes_key_alone_needs_no_shared_secret(tmp_path: Path) -> None:
    write_secret(tmp_path / "key")
    (tmp_path / "site.toml").write_text('[security]\nnode_key_file = "key"\n')
    checked = CheckedNode(read_config(tmp_path / "site.toml"), None, None)
    results = [*doctor.check_secrets(checked), *doctor.check_identity(checked)]
    assert [one.state for one in results] == ["ok", "ok"]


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
    failed = [one.text for one in doctor.check_collectors(checked) if one.state == "fail"]
    assert [text.startswith("blind: kernel log") for text in failed] == [True] * failures
