"""The printed advice fits the part that failed, and its commands can be run."""

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect


@pytest.mark.parametrize(
    ("line", "said", "not_said"),
    [
        ("mlx5_core: probe of 0000:5e:00.1 failed with error -5", "could not start", "other end"),
        (
            "mlx5_core 0000:5e:00.1: device's health compromised",
            "ethtool $(ls /sys/bus/pci/devices/0000:5e:00.1/net)",
            "ibstat 0000",
        ),
        (
            "EDAC MC0: 900 CE memory read error on DIMM_A1 (channel:0 slot:0)",
            "next opportunity",
            "Uncorrected",
        ),
    ],
)
def test_advice_fits_the_kernel_line(line: str, said: str, not_said: str) -> None:
    done = CliRunner().invoke(inspect, ["-"], input=f"[900.0] {line}\n", standalone_mode=False)
    assert said in done.stdout
    assert not_said not in done.stdout
