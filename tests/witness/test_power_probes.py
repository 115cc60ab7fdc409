"""Sources outside a node: "power off" is evidence, every other answer proves nothing."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from support.fake_redfish import LOGIN, FakeBmc

from detectors.witness.power import PowerProbes
from outrider.config.power import PowerSection
from outrider.signals import Signal
from outrider.system.clock import ManualClock


@pytest.fixture
async def bmc() -> AsyncIterator[tuple[FakeBmc, int]]:
    fake = FakeBmc()
    runner = web.AppRunner(fake.application(), shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    yield fake, runner.addresses[0][1]
    await runner.cleanup()


async def ask(section: PowerSection) -> list[tuple[str | None, object, str | None]]:
    """Ask about the node n1, and return what the engine receives."""
    found: list[Signal] = []
    probes = PowerProbes(section, ManualClock(), found.append)
    probes.ask("n1")
    probes.ask("n1")  # the second request while the first is under way does nothing
    await asyncio.gather(*probes._asking.values())
    await probes.close()
    assert all(signal.kind == "power" for signal in found)
    return [(signal.node, signal.value, signal.source) for signal in found]


@pytest.mark.parametrize(
    ("state", "mode", "reported"),
    [
        ("Off", "ok", "off"),
        ("On", "ok", "on"),
        ("PoweringOff", "ok", None),
        ("Paused", "ok", None),
        ("Off", "slow", None),
        ("Off", "error", None),
        ("Off", "garbage", None),
        ("Off", "empty", None),
    ],
)
async def test_asks_a_bmc(
    bmc: tuple[FakeBmc, int], tmp_path: Path, state: str, mode: str, reported: str | None
) -> None:
    fake, port = bmc
    fake.state, fake.mode = state, mode
    login = tmp_path / "login"
    login.write_bytes(LOGIN + b"\n")
    section = PowerSection(
        redfish=f"http://127.0.0.1:{port}/{{node}}",
        login_file=str(login),
        timeout_seconds=0.2 if mode == "slow" else 10.0,
    )
    assert await ask(section) == ([("n1", reported, "redfish")] if reported else [])
    assert fake.requests <= 2


async def test_a_wrong_login_or_no_bmc_proves_nothing(bmc: tuple[FakeBmc, int]) -> None:
    fake, port = bmc
    fake.state = "Off"
    assert await ask(PowerSection(redfish=f"http://127.0.0.1:{port}/{{node}}")) == []
    assert await ask(PowerSection(redfish="http://127.0.0.1:1/{node}", login_file="/none")) == []


@pytest.mark.parametrize(
    ("code", "reported"),
    [
        ("print('off')", "off"),
        ("print('on')", "on"),
        ("print('no idea')", None),
        ("print('off'); sys.exit(1)", None),
        ("print('off' if sys.argv[1] == 'n1' else 'on')", "off"),
    ],
)
async def test_asks_a_command_of_the_site(code: str, reported: str | None) -> None:
    command = (sys.executable, "-c", f"import sys; {code}", "{node}")
    expected = [("n1", reported, "command")] if reported else []
    assert await ask(PowerSection(command=command, timeout_seconds=20.0)) == expected


@pytest.mark.parametrize(
    "fields", [{"redfish": "bmc"}, {"redfish": "https://bmc"}, {"command": ("x",)}]
)
def test_settings_that_cannot_work_are_refused(fields: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"redfish|command"):
        PowerSection(**fields)  # type: ignore[arg-type]
