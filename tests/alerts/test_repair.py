"""The target that repairs nodes, with real commands and a real ledger."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from alerts.registry import make_senders
from alerts.sender import Attempt
from detectors.ledger.protocol import CommandOrigin, Control, encode_body
from outrider.config.alerts import AlertsConfig, SpareCheck
from outrider.config.targets import NodeRepairTarget
from testbed.deliveries import Leader, row, until

SUBJECT = {"node": "n2", "pci": "0000:3b:00"}
ORDER = row("r", "node.repair.requested", node="n2", repair="reset_gpu", subject=SUBJECT)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


async def repair(
    leader: Leader, order: Any = ORDER, then: str = "true", check: str = ""
) -> Attempt:
    target = NodeRepairTarget(
        reset_gpu=("sh", "-c", f"echo {{node}} {{gpu}} >> resets; {then}"),
        check=("sh", "-c", check) if check else (),
        poll_seconds=0.01,
    )
    (sender,) = make_senders(AlertsConfig(repair=target), leader.ledger, "site")
    return await sender.send(order, 0.0)


@pytest.mark.parametrize(
    ("then", "check", "outcome", "released"),
    [
        ("true", "true", "accepted", True),
        ("true", "test -e up || { touch up; exit 255; }", "accepted", True),
        ("true", "", "accepted", False),
        ("true", "false", "refused", False),
        ("false", "true", "refused", False),
    ],
)
async def test_only_a_node_that_passed_its_check_is_released(
    leader: Leader, then: str, check: str, outcome: str, released: bool
) -> None:
    assert (await repair(leader, then=then, check=check)).outcome == outcome
    assert Path("resets").read_text() == "n2 0000:3b:00.0\n"
    assert any(control.kind == "release" for control in await leader.ledger.controls()) is released


@pytest.mark.parametrize(
    ("needs_check", "test", "results", "released"),
    [
        (True, "true", ["passed", "passed"], True),
        (True, "false", ["passed", "failed"], False),
        (False, "false", ["passed"], True),
    ],
)
async def test_a_repaired_node_must_also_pass_the_test_of_spares_if_the_order_says_so(
    leader: Leader, needs_check: bool, test: str, results: list[str], released: bool
) -> None:
    sent: list[Any] = []

    async def report(signals: Any) -> bool:
        sent.extend(signal.value for signal in signals)
        return True

    target = NodeRepairTarget(reset_gpu=("true",), check=("true",), poll_seconds=0.01)
    settings = AlertsConfig(repair=target, spare_check=SpareCheck(command=(test,)))
    (sender,) = make_senders(settings, leader.ledger, "site", report=report)
    await sender.send(
        row("r", ORDER.type, node="n2", repair="reset_gpu", needs_check=needs_check), 0.0
    )
    assert sent == results
    assert any(entry.kind == "release" for entry in await leader.ledger.controls()) is released


async def test_the_next_deliverer_does_not_repeat_the_repair(leader: Leader) -> None:
    first = asyncio.create_task(repair(leader, then="touch begun; sleep 60"))
    await until(Path("begun").exists)
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)
    assert (await repair(leader, check="true")).outcome == "accepted"
    assert len(Path("resets").read_text().splitlines()) == 1


@pytest.mark.parametrize("why", ["release", "pause", "maintenance", "name"])
async def test_node_is_left_alone(leader: Leader, why: str) -> None:
    order = ORDER
    if why == "release":
        await leader.put(msgspec.structs.replace(row("later"), action="release", fence=2))
    elif why == "name":
        order = row("r", ORDER.type, node="n2", repair="reset_gpu", subject={"uuid": "x; reboot"})
    else:
        key = "*" if why == "pause" else "n2"
        await leader.ledger.put_control(
            Control(kind=why, key=key, body=encode_body(CommandOrigin()))
        )
    await repair(leader, order)
    assert not Path("resets").exists()
