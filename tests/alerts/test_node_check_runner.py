"""The deliverer's side of the tests of idle nodes, with real commands."""

import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from alerts.deliverer import serve
from alerts.node_checks import NodeCheckRunner, result_signal
from alerts.schedulers.spare_check import refuse_unfit_spares
from alerts.webhook_schema import Data
from detectors.core.leader.council_state import NodeCheck
from outrider.base.errors import InputError
from outrider.base.system.site_commands import CommandResult, run_command
from outrider.config.alerts import SpareCheck
from outrider.config.site import read_config
from outrider.incidents import Replace
from outrider.signals import Signal
from testbed.deliveries import Leader, until

SCRIPT = """case {node} in
n1) echo tested with {nodes};;
n2) echo GPU 3 is slow; exit 1;;
*) echo $$ > new; mv new pid; exec sleep 600;;
esac"""


@pytest.fixture
async def running(
    leader: Leader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[NodeCheckRunner, list[Signal]]]:
    monkeypatch.chdir(tmp_path)
    sent: list[Signal] = []

    async def report(signals: Sequence[Signal]) -> bool:
        sent.extend(signals)
        return True

    check = SpareCheck(command=("sh", "-c", SCRIPT), timeout_seconds=600)
    runner = NodeCheckRunner(leader.ledger, check, report)
    yield runner, sent
    await runner.follow({})


async def test_the_nodes_of_one_order_are_tested_together(
    running: tuple[NodeCheckRunner, list[Signal]],
) -> None:
    runner, sent = running
    await runner.follow({"n1": NodeCheck(order="a"), "n2": NodeCheck(order="a"), "n3": NodeCheck()})
    await until(lambda: len({signal.node for signal in sent}) == 2)
    assert {(signal.node, signal.value, signal.text, signal.data["order"]) for signal in sent} == {
        ("n1", "passed", "tested with n[1-2]", "a"),
        ("n2", "failed", "GPU 3 is slow", "a"),
    }


@pytest.mark.parametrize("why", ["withdrawn", "a restart"])
async def test_a_test_that_is_stopped_has_no_process_and_no_result(
    running: tuple[NodeCheckRunner, list[Signal]], why: str
) -> None:
    runner, sent = running
    wanted = {"n3": NodeCheck(order="a")}
    await runner.follow(wanted)
    await until(Path("pid").exists)
    await (runner.follow({}) if why == "withdrawn" else runner.stop(["n3", None]))
    with pytest.raises(ProcessLookupError):
        os.kill(int(Path("pid").read_text()), 0)
    assert sent == []


@pytest.mark.parametrize("status", [None, -9, 2, 75, 127, 255])
def test_a_command_that_could_not_test_the_node_gives_no_verdict(status: int | None) -> None:
    assert result_signal("n1", CommandResult(status, ""), "spare").value == "unknown"


async def test_a_restart_checks_only_the_spares_that_were_not_tested_while_they_waited() -> None:
    moves = (Replace(slot=0, from_="n1", to="n5"), Replace(slot=1, from_="n2", to="n6"))
    order = Data(fence=1, replace=moves, checked=("n5",))
    refusal = await refuse_unfit_spares(SpareCheck(command=("false",)), order)
    assert refusal is not None and refusal.detail.nodes == ("n6",)


async def test_the_deliverer_says_what_the_tests_lack(tmp_path: Path) -> None:
    path = tmp_path / "site.toml"
    path.write_text(f'[policy]\nnode_check_seconds = 60\n[ledger]\npath = "{tmp_path}/ledger"\n')
    with pytest.raises(InputError, match=r"node_check_seconds: needs alerts\.spare_check\.command"):
        await serve(read_config(path))


async def test_only_the_test_of_a_node_keeps_a_long_line() -> None:
    line = "e" * 1500
    command = ("sh", "-c", f"echo {line}; exit 1")
    order = Data(fence=1, replace=(Replace(slot=0, from_="n1", to="n5"),))
    refusal = await refuse_unfit_spares(SpareCheck(command=command), order)
    assert refusal is not None and line in refusal.reason
    assert (await run_command(command, 600)).output == line[-200:]
