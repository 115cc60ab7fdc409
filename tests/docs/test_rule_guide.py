"""The example of `contributing/extending.md` works as it is written."""

import re
from pathlib import Path

from detectors.core.witness import rulebook

GUIDE = Path(__file__).parents[2] / "contributing/extending.md"


def test_the_example_rule_passes_the_example_test(monkeypatch):
    example = {"__name__": "guide"}
    for block in re.findall(r"(?s)```python\n(.*?)```", GUIDE.read_text()):
        exec(block, example)
    monkeypatch.setattr(rulebook, "SensorRule", example["FanRule"])
    example["test_a_failed_fan_pages"]()
