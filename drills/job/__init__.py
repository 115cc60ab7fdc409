"""The drill's training job: a PyTorch run on the text of Python's own help topics."""

#: What every rank imports, and what those of a model that is split import besides.
MODULES = (
    "torch",
    "torch.distributed",
    "torch.nn.parallel",
    "torch._dynamo",
    "numpy.random",
    "pydoc_data.topics",
    "outrider.sdk.attaching",
    "outrider.sdk.automatic_steps",
    "drills.job.train",
)
SPLIT_MODULES = (
    "torch.distributed.fsdp",
    "torch.distributed.pipelining",
    "torch.distributed.tensor.parallel",
    "torch.distributed.checkpoint",
)


def preload() -> None:
    """Import all modules that a rank needs.

    A child forked afterwards finishes its first step within a third of a second. Nothing is
    computed here, because no thread may exist when ranks are forked.
    """
    import gc
    import importlib

    gc.disable()  # imports make objects that stay, and each collection would visit them again
    importlib.import_module("torch").set_num_threads(1)
    for name in (*MODULES, *SPLIT_MODULES):
        importlib.import_module(name)
    gc.freeze()  # the collector would write to memory that is shared with the ranks
    gc.enable()
