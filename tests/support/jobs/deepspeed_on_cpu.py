"""Run DeepSpeed with its own CPU accelerator, without compiling its shared-memory collectives."""

import deepspeed
import deepspeed.module_inject.auto_ep_layer  # these three: at the first `initialize` of each rank
import deepspeed.runtime.quantization.config
import deepspeed.runtime.zero.muon.muon_optimizer
import setuptools  # noqa: F401
import torchdata.stateful_dataloader  # noqa: F401


def prepare(print):
    """Use gloo alone, and 16-bit numbers also where the processor has to emulate them."""
    deepspeed.ops.__compatible_ops__ = {}  # to read it would try the compiler for each of them
    deepspeed.get_accelerator().is_fp16_supported = lambda: True


def held_tensors(engine, _):
    """Yield (name in an export, offset, values), gathered by DeepSpeed itself."""
    for name, parameter in engine.module.named_parameters():
        if not parameter.requires_grad:
            with deepspeed.zero.GatheredParameters(parameter):
                yield f"model.{name}", (), parameter.clone()
            continue
        yield f"model.{name}", (), deepspeed.utils.safe_get_full_fp32_param(parameter)
        for key in ("exp_avg", "exp_avg_sq"):
            moment = deepspeed.utils.safe_get_full_optimizer_state(parameter, key)
            yield f"optimizer.state.{name}.{key}", (), moment
