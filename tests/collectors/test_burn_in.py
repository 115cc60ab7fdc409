"""`outrider doctor --burn-in` with the real collectors on an emulated node."""

import shutil
from pathlib import Path

import pytest
from support.launchers import SECONDS
from support.time_limits import patient

from drills.harness.emulated_node import EmulatedNode
from outrider.cli.operators.doctor import run_burn_in
from outrider.config.site import read_config

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler"),
]
XID = "3,99,9000000,-;NVRM: Xid (PCI:0000:1b:00): 79, GPU has fallen off the bus."


@pytest.mark.slow(quick=["fails under load-fail-gpu.fallen_off_bus"])
@pytest.mark.parametrize(
    ("case", "state", "text"),
    [
        ("repaired", "ok", "no fault"),
        ("fails under load", "fail", "gpu.fallen_off_bus"),
        ("after a flood, fails under load", "fail", "repeats an error"),
        ("not repaired", "fail", "gpu.row_remap_pending"),
        ("no driver, no load", "fail", "none of 2 GPUs can be read the load (no-such-load"),
    ],
)
def test_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str, state: str, text: str
) -> None:
    node = EmulatedNode(tmp_path / "node", gpus=2, ports=1)
    for _ in range(50 if "flood" in case else 1):
        node.kernel(XID.partition(";")[2])  # before the repair
    load = f"sh -c 'echo \"{XID}\" >> {node.kmsg}'" if "under load" in case else "true"
    if case == "not repaired":
        node.gpus.set(1, remap__pending=1, remap__uncorrected=1)
    elif case == "no driver, no load":
        node.gpus.set_init(9)
        load = "no-such-load"
    monkeypatch.setattr("outrider.cli.operators.doctor.CHILD_SECONDS", SECONDS)
    for name, value in (node.environment() | patient()).items():
        monkeypatch.setenv(name, value)
    (path := tmp_path / "site.toml").write_text(
        '[[fleet.nodes]]\nnode = "n1"\ngpus = 2\n'
        "[agent]\ncollect = false\ncollectors = { kmsg = true, nvml = true, ports = true }\n"
        f"[collectors]\n{node.toml()}"
    )
    found = [
        result
        for result in run_burn_in(read_config(path), "n1", load, 0)
        if result.check == "burn-in"
    ]
    assert {result.state for result in found} == {state}, found
    assert text in " ".join(result.text for result in found)
