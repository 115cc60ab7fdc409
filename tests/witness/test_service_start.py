"""A service that cannot start ends with one line, and says whether another start may help."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from outrider.base.system.service_start import BAD_SETTINGS, TRY_AGAIN
from outrider.cli.operators import up
from outrider.cli.operators.up import write_starter
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection

pytestmark = pytest.mark.real
UNITS = sorted((Path(__file__).parents[2] / "deploy/systemd").glob("*.service"))


@pytest.fixture
def config(tmp_path: Path) -> Path:
    write_starter(path := tmp_path / "site.toml", private=True)
    up.prepare(read_config(path))
    return path


def start(config: Path, *arguments: str) -> tuple[int, str]:
    """Return the exit status of a service, and the one line that it has printed."""
    command = [sys.executable, "-m", "outrider.cli.shell", *arguments, "--config", str(config)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    (line,) = (done.stdout + done.stderr).splitlines()
    return done.returncode, line


@pytest.mark.slow(quick=["deliver"])
@pytest.mark.parametrize("service", ["up", "witness --name w1", "deliver"])
def test_a_ledger_that_cannot_be_written_ends_the_service(config: Path, service: str) -> None:
    config.write_text(config.read_text().replace("outrider-state/ledger.db", "site.toml/a/db"))
    status, line = start(config, *service.split())
    assert status == BAD_SETTINGS
    assert "ledger.path" in line and "--folder" in line


def test_an_agent_without_its_credential_is_not_started_again(config: Path) -> None:
    Path(read_config(config).get(SecuritySection).node_credential_file).unlink()
    assert start(config, "agent")[0] == BAD_SETTINGS


def test_an_agent_whose_port_is_still_in_use_is_started_again(config: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = f"metrics_port = {other.getsockname()[1]}"
        config.write_text(config.read_text().replace("metrics_port = 0", port))
        assert start(config, "agent")[0] == TRY_AGAIN


def test_a_witness_whose_port_is_still_in_use_is_started_again(config: Path) -> None:
    port = read_config(config).get(WitnessSection).members[0].heartbeat_port
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        taken = f"heartbeat_port = {other.getsockname()[1]}"
        config.write_text(config.read_text().replace(f"heartbeat_port = {port}\n", f"{taken}\n"))
        assert start(config, "witness", "--name", "w1")[0] == TRY_AGAIN


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_systemd_gives_up_only_for_bad_settings(unit: Path) -> None:
    assert f"RestartPreventExitStatus={BAD_SETTINGS}" in unit.read_text().splitlines()
