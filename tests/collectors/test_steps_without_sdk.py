"""What a witness hears of a script without the SDK that `outrider run` starts beside an agent."""

import json
import os
import subprocess
from collections.abc import Callable

import pytest
from agent_site import Site
from support.launchers import RUN, SECONDS, only_framework, until
from support.time_limits import patient

from outrider.signals import Signal

pytestmark = [pytest.mark.real, pytest.mark.slow]

PLAIN = """
import datetime, json, os, time
os.environ["OMP_NUM_THREADS"] = "1"
import torch
torch.distributed.init_process_group("gloo", timeout=datetime.timedelta(seconds=200))
slow = torch.distributed.get_rank() == 1

class Model(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.2 if slow else 0)
        return super().forward(x)

def load(batch):
    time.sleep(0.05)
    return torch.ones(1, 2)

model = torch.nn.parallel.DistributedDataParallel(Model(2, 2))
loader = torch.utils.data.DataLoader(range(8), collate_fn=load)
without_backward = []
for stage in range(2):
    optimizer = torch.optim.SGD(model.parameters())
    for batch in loader:
        began = time.monotonic()
        loss = model(batch).sum()
        forward_seconds = time.monotonic() - began
        loss.backward()
        began = time.monotonic()
        optimizer.step()
        without_backward.append(forward_seconds + time.monotonic() - began)
    list(loader)  # an evaluation
    while not os.path.exists("seen"):
        time.sleep(0.05)
if not slow:
    with open("seconds.json", "w") as file:
        json.dump(without_backward, file)
torch.distributed.destroy_process_group()
"""
UNUSUAL = """
import os, signal, time
import torch, outrider
from outrider.sdk.attaching import runs
optimizers = [torch.optim.SGD([torch.nn.Parameter(torch.ones(1))]) for _ in range(40)]
for _ in range(5):
    for optimizer in optimizers:
        optimizer.step()
assert runs[0].finished == 4, "one optimizer for each parameter makes one step"
if os.fork() == 0:
    optimizers[0].step()
    os._exit(runs[0].finished - 4)
assert os.wait()[1] == 0, "a forked worker makes no step"
signal.signal(signal.SIGTERM, lambda *_: None)
os.kill(os.getpid(), signal.SIGTERM)
time.sleep(2)  # the script's own handler decides when it ends
run = outrider.attach()
while not os.path.exists("seen"):
    with run.step() as step:
        optimizers[0].step()
        step.report(loss=2.5)
        time.sleep(0.1)
assert runs[0].finished == 4, "a late attach takes over"
"""
LIGHTNING = """
import os, time
import lightning, torch
from outrider.sdk.attaching import runs
from lightning.pytorch.utilities import rank_zero_only
assert rank_zero_only.rank == int(os.environ["RANK"]), "it reads the rank when it is imported"

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(()))
    def training_step(self, batch):
        for run in runs:  # or the few steps may be over before the agent has answered
            run._side.agent_files()
        self.log("train_loss", 2.5)
        return self.weight * 1
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

trainer = lightning.Trainer(max_steps=8, devices=2, accelerator="cpu", log_every_n_steps=1)
trainer.fit(Model(), torch.utils.data.DataLoader(range(99)))
"""
TRANSFORMERS = """
import time, torch
from outrider.sdk.attaching import runs
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        for run in runs:
            run._side.agent_files()
        return {"loss": super().forward(x).sum() * 0 + 2.5}

options = TrainingArguments("out", max_steps=8, logging_steps=1, use_cpu=True, save_strategy="no")
Trainer(Model(1, 1), options, train_dataset=[{"x": [1.0]}] * 200).train()
"""


def has_loss(signal: Signal) -> bool:
    return "loss" in signal.data


def is_evaluation(signal: Signal) -> bool:
    return signal.kind == "phase" and signal.value == "eval"


def train(site: Site, script: str, awaited, ranks=1, preload="torch", **variables: str):
    """Return the signals at the witness, and the launcher's messages.

    The file `seen` appears when a signal for which `awaited` holds has arrived.
    """
    site.start()
    witness = site.witnesses[0]
    witness.wait(lambda witness: witness.heartbeats)
    (site.folder / "train.py").write_text(script)
    options = [f"--nproc-per-node={ranks}", f"--preload={preload}", "--max-restarts=0"]
    log = site.folder / "launcher.log"
    with log.open("w") as errors:
        launcher = subprocess.Popen(
            [*RUN, "--rdzv-id=llm", *options, "train.py"],
            cwd=site.folder,
            env=os.environ | patient() | variables | {"OUTRIDER_AGENT": str(site.socket)},
            stderr=errors,
        )
    site.processes.append(launcher)
    until(lambda: launcher.poll() or any(map(awaited, list(witness.signals))))
    (site.folder / "seen").touch()
    assert launcher.wait(SECONDS) == 0, log.read_text()
    for rank in range(ranks):
        witness.first("process_exit", rank=rank)
    return witness.signals, log.read_text()


def test_plain_loop_has_steps_times_and_evaluations(make_site: Callable[..., Site]) -> None:
    site = make_site(extra='[site]\nmode = "act"\n[policy.jobs.llm]\nhang_seconds = 300')
    signals, messages = train(site, PLAIN, is_evaluation, ranks=2, preload="auto")
    fast, slow = (site.witnesses[0].first("step", rank=rank, value=15).data for rank in (0, 1))
    assert max(signal.value for signal in signals if signal.kind == "step") == 15
    assert slow["compute_s"] >= 0.2
    without_backward = json.loads((site.folder / "seconds.json").read_text())
    assert 0 < fast["compute_s"] <= without_backward[15], "a wait for a peer does not count"
    assert fast["data_s"] >= 0.05
    assert messages.count("the time-out of gloo (200 s) fires too early") == 1
    assert "seconds=360" in messages


@pytest.mark.parametrize("framework", ["lightning", "transformers"])
def test_loss_that_a_framework_logs_is_reported(
    make_site: Callable[..., Site], framework: str
) -> None:
    script, ranks = {"lightning": (LIGHTNING, 2), "transformers": (TRANSFORMERS, 1)}[framework]
    signals, _ = train(make_site(), script, has_loss, ranks, **only_framework(framework))
    assert {signal.data["loss"] for signal in signals if "loss" in signal.data} == {2.5}


def test_hooks_leave_unusual_scripts_alone(make_site: Callable[..., Site]) -> None:
    signals, messages = train(make_site(), UNUSUAL, has_loss)
    assert any(signal.data.get("loss") == 2.5 for signal in signals), messages
    assert "SIGTERM is not handled" not in messages
