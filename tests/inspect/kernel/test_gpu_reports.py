"""Reports of the driver and of tools about the same GPUs."""

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.errors import InputError

BOOT = "[Mon Jan  5 03:00:00 2026] usb 1-1: new device\n"
LOST = "[Tue Jan  6 09:00:00 2026] NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus.\n"
HANDLE = "Unable to determine the device handle for GPU0000:{}:00.0: Unknown Error\n"
OTHER_DRIVER = "[901.0] NVRM: The NVIDIA probe routine was not called for 2 device(s).\n"


def answer(text: str) -> tuple[int, str]:
    done = CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False)
    assert done.exception is None or isinstance(done.exception, InputError), done.exception
    return (2 if done.exception else done.return_value), done.stdout


def test_reason_for_missing_gpus_comes_first() -> None:
    said = answer("[900.0] NVRM: No NVIDIA graphics adapter probed!\n" + OTHER_DRIVER)[1]
    assert said.startswith("Another driver")


def test_reason_for_other_gpus_does_not_hide_a_broken_one() -> None:
    broken = "[900.0] NVRM: GPU 0000:3b:00.0: RmInitAdapter failed! (0x1:0x2:3)\n"
    assert "could not start a GPU" in answer(broken + OTHER_DRIVER)[1]


def test_module_that_finds_no_device_comes_before_a_driver_that_is_not_loaded() -> None:
    said = answer(
        "NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver.\n"
        "modprobe: ERROR: could not insert 'nvidia': No such device\n"
    )[1]
    assert said.startswith("NVIDIA's driver finds no GPU")


@pytest.mark.parametrize(("bus", "count"), [("3B", "1 incident in"), ("5E", "2 incidents in")])
def test_report_of_a_tool_joins_only_the_xid_of_its_gpu(bus: str, count: str) -> None:
    assert count in answer(HANDLE.format(bus) + BOOT + LOST)[1]
