"""A simulated accelerator for PyTorch: it runs behind the host, as a GPU does.

`backend.install()` adds the device type `simulated` to the torch of this process, and `control`
lets a test hold it, schedule it and count the host's waits. The kernels are the CPU's, so results
say nothing about a GPU's speed or rounding. `contributing/testing.md` names its sources and
what it leaves out. Importing this package does not load torch.
"""

from typing import Final

#: The type in `torch.device`, and the name of the device's module in torch.
DEVICE_TYPE: Final = "simulated"
#: Backend of `torch.distributed` that takes tensors of the device only, as "nccl" does.
BACKEND: Final = "simulated"
#: Backend that takes tensors of the CPU as well, as "cpu:gloo,cuda:nccl" does.
BACKEND_WITH_CPU: Final = "simulated_gloo"
