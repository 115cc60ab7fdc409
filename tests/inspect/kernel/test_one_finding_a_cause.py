"""What a kernel log's finding is about: one cause, the right process, or a tool's error."""

import pytest
from click.testing import CliRunner
from test_boots import LOST_GPU, findings

from detectors.inspect.command import inspect
from outrider.base.errors import InputError

NOW = "Apr 03 01:00:00"
REBOOT = "NVRM: Xid (PCI:0000:{}b:00): 154, GPU recovery action changed from 0x0 (None) to 0x2 (OS)"
IOMMU = "nvidia 0000:{}b:00.0: AMD-Vi: Event logged [IO_PAGE_FAULT domain=0x0010 address=0xb0]"


@pytest.mark.parametrize("line", [REBOOT, IOMMU])
def test_line_that_is_printed_for_each_gpu_is_one_finding(line: str) -> None:
    (found,) = findings(*((NOW, line.format(gpu)) for gpu in (1, 2, 3)))
    assert len(found["evidence"]) == 3


@pytest.mark.parametrize("line", [REBOOT.format(1), "Kernel panic - not syncing: Fatal exception"])
def test_lost_gpu_explains_what_follows_it(line: str) -> None:
    (found,) = findings((NOW, LOST_GPU), ("Apr 03 01:04:50", line))
    assert (found["fault"], found["subject"]["pci"]) == ("gpu.fallen_off_bus", "0000:4b:00")


@pytest.mark.parametrize(
    ("unit", "task", "response"),
    [("telegraf", "telegraf", "watch"), ("slurmd", "fit", "page"), ("fit", "python3", "page")],
)
def test_service_at_its_own_memory_limit_is_no_rank(unit: str, task: str, response: str) -> None:
    cgroup = f"oom_memcg=/system.slice/{unit}.service"
    (found,) = findings((NOW, f"oom-kill:constraint=CONSTRAINT_MEMCG,{cgroup},task={task},pid=7"))
    assert found["response"] == response


@pytest.mark.parametrize(
    ("session", "status"),
    [
        ("$ ibstat\nibpanic: stat of the device failed", 1),
        ("$ ibv_devinfo\nNo IB devices found", 2),
        ("$ mst status\nmst: the modules are absent", 2),
        ("cat: /sys/class/x: Permission denied", 2),
        ("$ uname -r\n6.8.0", 0),
        ("Cannot read the cache, using the defaults", 0),
    ],
)
def test_tools_error_beside_kernel_lines_is_not_healthy(session: str, status: int) -> None:
    log = "[   12.300000] mlx5_core 0000:5e:00.0: firmware version: 28.39.1002\n" * 3 + session
    result = CliRunner().invoke(inspect, ["-"], input=log, standalone_mode=False)
    assert (2 if isinstance(result.exception, InputError) else result.return_value) == status
