"""Write a week of four invented nodes: `week.om` for promtool, and `jobs.txt` as sacct lists it."""

import time
from datetime import datetime
from pathlib import Path

HOUR = 3600
START = int(time.time()) // HOUR * HOUR - 7 * 24 * HOUR
NODES = ("gpu-1", "gpu-2", "gpu-3", "gpu-4")
lines = []


def series(name, labels, value):
    """Add a sample every five minutes. `value`: hour of the week -> a number, or None."""
    for t in range(0, 7 * 24 * HOUR, 300):
        if (number := value(t / HOUR)) is not None:
            lines.append(f"{name}{{{labels}}} {number} {START + t}")


for node in NODES:
    dcgm = f'instance="{node}:9400",hostname="{node}"'
    for gpu in range(8):
        series("DCGM_FI_DEV_GPU_TEMP", f'{dcgm},gpu="{gpu}"', lambda hour: 60)
    if node == "gpu-2":  # the gauge keeps its code until the node boots
        xid = f'{dcgm},gpu="5",err_code="79"'
        series("DCGM_FI_DEV_XID_ERRORS", xid, lambda hour: 79 if 50 <= hour < 58 else None)

port = 'device="mlx5_0",port="1"'
series(
    "node_infiniband_state_id",
    f'instance="gpu-4:9100",{port}',
    lambda hour: 1 if 120 <= hour < 123 else 4,
)
series(
    "node_boot_time_seconds",
    'instance="gpu-2:9100"',
    lambda hour: START + 58 * HOUR if hour >= 58 else START - HOUR,
)
Path("week.om").write_text("\n".join([*lines, "# EOF\n"]))

rows = ["JobID|User|State|Start|End|NodeList|AllocTRES|JobName"]
for job, (state, *hours) in enumerate(
    [("FAILED", 2, 50.5), ("FAILED", 60, 80), ("CANCELLED", 81, 121.5), ("COMPLETED", 124, 160)],
    101,
):
    start, end = (datetime.fromtimestamp(START + hour * HOUR).isoformat() for hour in hours)
    rows.append(f"{job}|ann|{state}|{start}|{end}|gpu-[1-4]|gres/gpu=32|llama")
Path("jobs.txt").write_text("\n".join(rows) + "\n")
