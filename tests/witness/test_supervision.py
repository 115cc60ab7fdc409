"""`outrider up` gives up only on a configuration that cannot work, or in a pod."""

import asyncio
import sys
from pathlib import Path

import pytest
import structlog

from detectors.ledger.protocol import LedgerError
from outrider.base.errors import InputError, OutriderError
from outrider.cli.operators import up
from outrider.config.site import read_config


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (LedgerError("the disk is full"), 1),
        (OutriderError("cannot listen on 127.0.0.1:1: in use"), 1),
        (InputError("is not a number", key="witness.tick_seconds"), up.BAD_SETTINGS),
    ],
)
def test_only_bad_configuration_keeps_a_service_from_being_started_again(
    error: OutriderError, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> int:
        raise error

    monkeypatch.setattr(up, "run_service", fail)
    monkeypatch.setattr(up, "die_with_parent", lambda *_: None)
    assert up.main(["witness:w1"]) == status


@pytest.mark.parametrize(("in_pod", "status", "starts"), [(True, 1, 4), (False, 2, 6)])
def test_a_pod_ends_if_a_service_never_starts(
    in_pod: bool, status: int, starts: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = tmp_path / "starts"
    fails = f"echo >> {count}; [ $(wc -l < {count}) -lt 6 ] && exit 1; exit {up.BAD_SETTINGS}"
    monkeypatch.setattr(up, "module_command", lambda _: ["sh", "-c", fails])
    monkeypatch.setattr(up, "RESTART_SECONDS", (0.0, 0.0))
    if in_pod:
        monkeypatch.setenv(up.IN_POD, "1")
    (tmp_path / "site.toml").write_text("")
    children = up.ServiceChildren(read_config(tmp_path / "site.toml"), ["deliverer"])
    assert asyncio.run(children._keep_running("deliverer")) == status
    assert count.read_text().count("\n") == starts


def test_the_log_of_a_service_does_not_control_the_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def serve(*_: object) -> int:
        structlog.get_logger().warning("fence_ignored", job="\x1b[2J")
        return 0

    monkeypatch.setattr(up, "run_service", serve)
    monkeypatch.setattr(up, "die_with_parent", lambda *_: None)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    try:
        up.main(["witness:w1"])
    finally:
        structlog.reset_defaults()
    logged = capsys.readouterr().err
    assert "[2J" in logged and "\x1b[2J" not in logged
