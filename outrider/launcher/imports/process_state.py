"""Read the parts of a process's state that an import may use or change."""

import contextlib
import ctypes
import logging
import mmap
import os
import random
import signal
import sys
import warnings
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

GPU_MEMORY: Final = "GPU memory"
FOLDER: Final = "the current folder"
_STREAMS: Final = "sys.stdout or sys.stderr"
_ARGUMENTS: Final = "sys.argv"
_AFFINITY: Final = "the CPU affinity"
_LOGGER_CLASS: Final = "the class of loggers"
_DEFAULTS: Final = "torch's default type or device"
_SURROUNDINGS: Final = (FOLDER, _STREAMS, _ARGUMENTS, _AFFINITY, _LOGGER_CLASS, _DEFAULTS)
_LOGGER: Final = "the logger "
#: The functions of `torch._C` that return a setting on which numerical results depend.
_TORCH_SETTINGS: Final = (
    "is_grad_enabled",
    "_get_deterministic_algorithms",
    "_get_float32_matmul_precision",
    "_get_cublas_allow_tf32",
    "_get_cublas_allow_bf16_reduced_precision_reduction",
    "_get_cublas_allow_fp16_reduced_precision_reduction",
    "_get_cudnn_enabled",
    "_get_cudnn_allow_tf32",
    "_get_cudnn_benchmark",
    "_get_cudnn_deterministic",
    "_get_mkldnn_enabled",
    "_get_flash_sdp_enabled",
    "_get_mem_efficient_sdp_enabled",
    "_get_cudnn_sdp_enabled",
    "_get_math_sdp_enabled",
)


def shared_state() -> dict[str, object]:
    """Return what a script and its libraries both use, by its name in messages.

    If a script and a later import change the same part, their order matters.
    """
    state: dict[str, object] = {
        "the generator of `random`": random.getstate(),
        _STREAMS: (sys.stdout, sys.stderr),
        _ARGUMENTS: sys.argv[1:],
        _AFFINITY: os.sched_getaffinity(0),
        _LOGGER_CLASS: logging.getLoggerClass(),
        _DEFAULTS: torch_defaults(),
        GPU_MEMORY: (_gpu_contexts(), _gpu_allocations()),
    }
    for number in signal.Signals:
        state[f"the handler of {number.name}"] = signal.getsignal(number)
    for log in loggers():
        if log.level:
            state[f"{_LOGGER}{log.name}'s level"] = log.level
        if log.handlers or not log.propagate:
            state[f"{_LOGGER}{log.name}'s handlers"] = (log.propagate, *log.handlers)
    with contextlib.suppress(OSError):
        state[FOLDER] = os.getcwd()
    if (generator := getattr(sys.modules.get("numpy.random.mtrand"), "_rand", None)) is not None:
        with contextlib.suppress(AttributeError, KeyError):  # the script has set another kind
            bits = generator._bit_generator.state["state"]
            state["NumPy's generator"] = (bits["key"].tobytes(), bits["pos"])
    if (torch := loaded_torch()) is not None:
        with torch._C.DisableTorchFunction():
            bits = torch.default_generator.get_state()
            state["torch's generator"] = ctypes.string_at(bits.data_ptr(), bits.numel())
        state["CUDA's initialization"] = torch.cuda.is_initialized()
        state["torch's settings"] = [_setting(torch, name) for name in _TORCH_SETTINGS]
    return state


def surroundings(module: str) -> tuple[str, ...]:
    """Return the parts of `shared_state` on which an import may depend without changing them.

    Once the script has selected a GPU, an import may use it unseen, and a standby would use GPU 0.
    torch initializes CUDA only when it is used, and loads its compiler after that selection.
    """
    package = module.partition(".")[0]
    ignores_gpu = package in ("torch", "outrider") or package in sys.stdlib_module_names
    return _SURROUNDINGS if ignores_gpu else (*_SURROUNDINGS, GPU_MEMORY)


def loggers() -> list[logging.Logger]:
    """Return all loggers that exist."""
    named = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(log for log in named if isinstance(log, logging.Logger))]


def _gpu_contexts() -> int:
    """Return the number of GPUs on which this process has a context, which takes their memory.

    It neither loads nor initializes the driver, whose calls fail before `cuInit` (cuda.h).
    """
    count, flags, is_active = ctypes.c_int(), ctypes.c_uint(), ctypes.c_int()
    contexts = 0
    with contextlib.suppress(OSError, AttributeError):
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
        driver.cuDeviceGetCount(ctypes.byref(count))
        for device in range(count.value):
            driver.cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(is_active))
            contexts += is_active.value
    return contexts


def _gpu_allocations() -> int:
    """Return how many tensors torch has ever allocated on the current GPU."""
    if (torch := loaded_torch()) is not None and torch.cuda.is_initialized():
        with contextlib.suppress(AttributeError, KeyError, RuntimeError):
            return int(torch.cuda.memory_stats_as_nested_dict()["allocation"]["all"]["allocated"])
    return 0


def _setting(torch: Any, function: str) -> object:
    try:
        return getattr(torch._C, function)()
    except AttributeError, RuntimeError:  # another version; or both ways to set TF32 were used
        return None


def changes(before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    """Return what differs between two results of `shared_state`, without a new library's parts."""
    return [
        part
        for part, value in after.items()
        if before.get(part, None if part.startswith(_LOGGER) else value) != value
    ]


def loaded_torch() -> Any:
    """Return torch if its import has ended, else None."""
    torch = sys.modules.get("torch")
    is_loading = getattr(getattr(torch, "__spec__", None), "_initializing", False)
    return torch if not is_loading and hasattr(torch, "default_generator") else None


def torch_defaults() -> tuple[str, str]:
    """Return the type and the device that a new tensor gets, as far as a script has set them."""
    if (torch := loaded_torch()) is None:
        return ("", "")
    dtype = torch.get_default_dtype()
    devices = getattr(sys.modules.get("torch.utils._device"), "CURRENT_DEVICE", None)
    return ("" if dtype is torch.float32 else str(dtype), str(devices or ""))


def private_bytes() -> int:
    """Return the resident memory of this process that is not backed by files."""
    with open("/proc/self/statm", "rb") as file:
        _, resident, shared, *_ = map(int, file.read().split())
    return (resident - shared) * mmap.PAGESIZE


def variables() -> dict[str, str]:
    """Return a copy of `os.environ`, which is not taken for a look-up of each variable."""
    raw = os.environ._data.copy()  # type: ignore[attr-defined]
    return {os.fsdecode(name): os.fsdecode(value) for name, value in raw.items()}


def native_variables() -> dict[str, str]:
    """Return the C library's variables, which `os.putenv` changes without `os.environ`."""
    entries = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.pythonapi, "environ")
    found: list[str] = []
    while entries and (entry := entries[len(found)]) is not None:
        found.append(os.fsdecode(entry))
    return dict(entry.partition("=")[::2] for entry in found)


def differences(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str | None]:
    """Return the variables that have changed, with their new values; None: removed."""
    names = sorted(before.keys() | after.keys())
    return {name: after.get(name) for name in names if before.get(name) != after.get(name)}


def set_variables(changes: Mapping[str, str | None]) -> None:
    """Apply the result of `differences` to this process."""
    for name, value in changes.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def set_filters(filters: Iterable[object], removed: Collection[object] = ()) -> None:
    """Replace the filters of `warnings`. None stands for the present ones, less the `removed`."""
    present = [item for item in warnings.filters if item not in removed]
    listed = (each for item in filters for each in ([item] if item else present))
    warnings.filters[:] = dict.fromkeys(listed)  # type: ignore[index]
    warnings._filters_mutated()  # type: ignore[attr-defined]


def native_libraries() -> set[str]:
    """Return the files whose machine code this process has loaded."""
    with open("/proc/self/maps", "rb") as file:
        rows = [line.rstrip(b"\n").split(None, 5) for line in file if b" r-xp " in line]
    return {os.fsdecode(row[5]) for row in rows if row[-1].startswith(b"/")}


def named_in(libraries: Iterable[str], names: Collection[str]) -> str:
    """Return a variable that one of these libraries may read: it has the name as a C string."""
    for path in libraries if names else ():
        with (
            contextlib.suppress(OSError, ValueError),
            open(path, "rb") as file,
            mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content,
        ):
            for name in names:
                if content.find(os.fsencode(name) + b"\0") >= 0:
                    return name
    return ""
