"""The drill's report."""

import json
import xml.etree.ElementTree as ElementTree
from pathlib import Path
from unittest.mock import AsyncMock, Mock

from drills.drill import command
from drills.drill.report import DrillResult, write_report


def test_writes_each_pair_of_loss_curves_as_svg(tmp_path: Path) -> None:
    curve = {step: 3.0 / (step + 1) for step in range(5)}
    drawn = DrillResult(
        fault="kill",
        description="a rank is killed",
        losses=curve,
        baseline_losses=curve,
        resumed_step=2,
    )
    page = write_report(
        tmp_path, [drawn, DrillResult(fault="jitter", description="no fault"), drawn], {"seed": 7}
    )
    assert sorted(path.name for path in tmp_path.glob("*.svg")) == [
        "loss-01-kill.svg",
        "loss-03-kill.svg",
    ]
    assert ElementTree.parse(tmp_path / "loss-01-kill.svg").getroot().tag.endswith("svg")
    assert page.read_text().count("<svg") == 2
    assert not list(tmp_path.glob("*.part"))


async def test_a_printed_result_has_the_failures_of_the_run_without_faults(monkeypatch, capsys):
    passed = DrillResult(fault="kill", description="a rank is killed", ok=True)
    monkeypatch.setattr(command, "run_fault", AsyncMock(return_value=passed))
    await command._run_faults(Mock(), ["kill"], 1, None, ["a false alarm"], as_json=True)
    printed = json.loads(capsys.readouterr().out)
    assert (printed["ok"], printed["failures"]) == (False, ["a false alarm"])
