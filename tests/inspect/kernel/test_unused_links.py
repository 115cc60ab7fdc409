"""Links without a cable or a bridge."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

BOOT = "[    0.000000] Linux version 6.8.0\n"
LINK = "[ {}.000000] r8169 0000:03:00.0 enp3s0: Link is {}\n"
UNPLUGGED = BOOT + LINK.format(20, "Down")
NVLINK = BOOT + "GPU 0: NVIDIA {} (UUID: GPU-1)\nNVML: no information as all links are inActive\n"
CASES = [
    (UNPLUGGED + LINK.format(900, "Down"), "nic.down", False),
    (UNPLUGGED + LINK.format(25, "Up") + LINK.format(900, "Down"), "nic.down", True),
    (LINK.format(900, "Down"), "nic.down", True),
    (NVLINK.format("GeForce RTX 3090"), "gpu.nvlink", False),
    (NVLINK.format("A100 80GB PCIe"), "gpu.nvlink", False),
    (NVLINK.format("A100 80GB PCIe") + "Link 0: 25 GB/s\n", "gpu.nvlink", True),
    (NVLINK.format("H100 80GB HBM3"), "gpu.nvlink", True),
]


@pytest.mark.parametrize(("text", "answer", "is_reported"), CASES)
def test_other_lines_decide(tmp_path: Path, text: str, answer: str, is_reported: bool) -> None:
    log = tmp_path / "node.log"
    log.write_text(text)
    result = CliRunner().invoke(inspect, ["--json", str(log)])
    assert (answer in result.stdout) == is_reported
