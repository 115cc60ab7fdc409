"""Run the example of Megatron's `pretrain()`, print what it does, and wait where a test says.

A rank waits at a moment such as `step-7` while the file `wait-step-7` exists. WITHOUT_SDK: Outrider
is not attached. REJECTED: the iteration whose loss the rerun state machine rejects.
SLOW_RANK: the rank whose attention takes four seconds, not one, by a clock that only layers and
waits advance.
"""

import hashlib
import os
import runpy
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import megatron.training
import torch
from megatron.core import dist_checkpointing
from megatron.core.num_microbatches_calculator import get_num_microbatches
from megatron.core.rerun_state_machine import get_rerun_state_machine
from megatron.core.transformer.dot_product_attention import DotProductAttention
from megatron.core.transformer.moe.moe_layer import MoELayer
from megatron.training.callbacks import Callback

from outrider.integrations import megatron as integration
from outrider.sdk.watch import compute_timer

state = megatron.training.get_train_state


def wait_at(moment):
    while Path(f"wait-{moment}").exists():
        Path(f"waits-{moment}-{os.environ['RANK']}").touch()
        time.sleep(0.03)


def numbers(losses):
    return {name: loss.item() for name, loss in (losses or {}).items()}


class Recorder(Callback):
    def on_train_start(self, context):
        """Have the optimizers compared at the end, also if no step is left."""
        globals()["compared"].update(x.optimizer for x in context.optimizer.chained_optimizers)

    def on_train_step_end(self, context):
        buffers = (buffer for chunk in context.model for buffer in chunk.module.buffers())
        masters = (x for group in context.optimizer.param_groups for x in group["params"])
        content = b"".join(x.detach().double().numpy().tobytes() for x in (*buffers, *masters))
        counts = [value.item() for value in state().state_dict().values()]
        print(
            f"step {state().iteration + 1} {numbers(context.loss_dict)} {counts} "
            f"microbatches {get_num_microbatches()} {context.scheduler.num_steps} "
            f"{hashlib.sha256(content).hexdigest()}"
        )

    def on_eval_step_end(self, context):
        wait_at(f"eval-{state().iteration}")

    def on_eval_end(self, context):
        print(f"eval {state().iteration} {numbers(context.total_loss_dict)}")


def save_and_wait(*args, save=dist_checkpointing.save, **kwargs):
    """Wait when the files are written, and the checkpoint is not marked as the latest yet."""
    request = save(*args, **kwargs)
    wait_at(f"save-{state().iteration}")
    return request


def pretrain(config, datasets, kind, forward_step, plain=megatron.training.pretrain):
    def forward(batches, model):
        forwarded = forward_step(batches, model)
        if model.training:
            iteration = state().iteration + 1
            wait_at(f"step-{iteration}")
            if "REJECTED" in os.environ:
                is_rejected = iteration == int(os.environ["REJECTED"])
                get_rerun_state_machine().validate_result(
                    torch.ones(()), lambda _: is_rejected, "rejected by the test", fatal=True
                )
        return forwarded

    plain(config, datasets, kind, forward, callbacks=[Recorder()])


def use_test_clock(is_slow):
    """Let time pass in the attention, and much more of it in the experts and in every wait."""
    clock = [0.0]
    compute_timer.time = SimpleNamespace(monotonic=lambda: clock[0])

    def takes(owner, name, seconds):
        plain = getattr(owner, name)

        def method(*args, **kwargs):
            clock[0] += seconds
            return plain(*args, **kwargs)

        setattr(owner, name, method)

    takes(DotProductAttention, "forward", 4 if is_slow else 1)
    takes(MoELayer, "routed_experts_compute", 100)
    takes(torch.distributed.Work, "wait", 1000)
    for name in ("allreduce", "all_gather_single", "reduce_scatter_single", "all_to_all_single"):
        takes(torch.distributed.ProcessGroup, name, 1000)  # NCCL queues the wait in these


if "SLOW_RANK" in os.environ:
    use_test_clock(os.environ["SLOW_RANK"] == os.environ["RANK"])
dist_checkpointing.save = save_and_wait
megatron.training.pretrain = pretrain
if "WITHOUT_SDK" in os.environ:
    integration.attach_pretrain = lambda same, **_: same
sys.argv[sys.argv.index("--steps")] = "--train-iters"
runpy.run_path(str(Path(__file__).parents[3] / "docs/examples/megatron_pretrain.py"))
