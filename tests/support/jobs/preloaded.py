"""What every rank would import, loaded once by the process that forks them. Import it last.

That process ignores an ImportError, and Megatron's environment has no other framework.
"""

import gc
import os

import torch._dynamo
import torch.distributed.checkpoint
import torch.distributed.fsdp
import torch.distributed.pipelining
import torch.distributed.tensor.parallel
import torch.utils.serialization
from support import time_limits  # noqa: F401
from support.jobs import cluster, exported  # noqa: F401

import outrider.integrations.hooks
import outrider.sdk.attaching  # noqa: F401
from outrider.base.system.linux import die_with_parent

# A fork server stays while its children run, and the ranks end only with it.
die_with_parent(os.getppid())
with torch.autograd.profiler.record_function("imports at its first use"):
    pass
gc.freeze()
gc.enable()
