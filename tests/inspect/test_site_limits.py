"""`outrider inspect --config` judges by the site's limits for GPUs, loss and pace."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

CLOCKS = (700, 1000, 1000, 1000)
LOSSES = [2.5 + number * 7 % 5 / 200 for number in range(30)] + [3.0, 3.01, 3.02, 3.03]

PAGES = "".join(
    f"# t={t}\n"
    + "".join(
        f'DCGM_FI_DEV_{name}{{gpu="{gpu}",UUID="GPU-{gpu}",Hostname="n1"}} {value}\n'
        for gpu, clock in enumerate(CLOCKS)
        for name, value in (("SM_CLOCK", clock), ("GPU_UTIL", 99), ("GPU_TEMP", 72))
    )
    for t in range(0, 120, 30)
)
LOG = "".join(f"step {step} | loss {loss:.4f}\n" for step, loss in enumerate(LOSSES, 1))
TRACE = "".join(
    json.dumps(line) + "\n"
    for line in (
        {
            "kind": "fleet",
            "nodes": [{"node": "n1"}],
            "jobs": [{"job": "j1", "slots": [["n1", 0]]}],
        },
        *(
            {"t": step, "kind": "step", "job": "j1", "value": step, "data": {"loss": loss}}
            for step, loss in enumerate(LOSSES, 1)
        ),
    )
)


@pytest.mark.parametrize(
    ("kind", "text", "setting", "by_default", "with_setting"),
    [
        ("metrics", PAGES, "gpu_hot_celsius = 70.0", ["gpu.slow"], ["gpu.thermal"]),
        ("train_log", LOG, "loss_spike_ratio = 0.25", ["job.loss_spike"], []),
        ("trace", TRACE, "loss_spike_ratio = 0.25", ["job.loss_spike"], []),
    ],
    ids=["metrics", "train_log", "trace"],
)
def test_limit_of_the_site_applies(
    kind: str,
    text: str,
    setting: str,
    by_default: list[str],
    with_setting: list[str],
    tmp_path: Path,
) -> None:
    file = tmp_path / "input"
    file.write_text(text)
    config = tmp_path / "site.toml"

    def faults(keys: str) -> list[str]:
        config.write_text(f"[detection]\n{keys}\n")
        words = [str(file), "--kind", kind, "--json", "--all", "--config", str(config)]
        result = CliRunner().invoke(inspect, words, standalone_mode=False, catch_exceptions=False)
        return [json.loads(line)["fault"] for line in result.stdout.splitlines()]

    assert faults("") == by_default
    assert faults(setting) == with_setting
