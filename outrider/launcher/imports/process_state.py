"""Read the parts of a process's state that an import may use or change."""

import contextlib
import ctypes
import logging
import mmap
import os
import random
import signal
import sys
import threading
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

#: Devices of GPUs and other accelerators, which must not be open before a fork.
DEVICES: Final = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/accel", "/dev/habanalabs")
RANDOM: Final = "uses the generator of `random`"
#: Blocks of 624 words within which draws are told from a new seed.
_BLOCKS_MAX: Final = 16
_THREADS: Final = "starts a thread"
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
#: Open files that ranks can share.
_STATELESS: Final = ("/dev/null", "/dev/urandom", "/dev/random")
_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGCHLD,
)


def shared_state() -> dict[str, object]:
    """Return what a script and its libraries both use, by the words for a change of it.

    An import that changes one of these has to run in each rank, at its place in the script.
    """
    state: dict[str, object] = {
        RANDOM: random.getstate(),
        _THREADS: frozenset(threading.enumerate()),
        "sets a signal handler": [signal.getsignal(number) for number in _SIGNALS],
        "replaces sys.stdout or sys.stderr": streams(),
        "configures logging": (logging.root.level, *logging.root.handlers),
    }
    with contextlib.suppress(OSError):
        state["changes the current folder"] = os.getcwd()
    if (generator := getattr(sys.modules.get("numpy.random.mtrand"), "_rand", None)) is not None:
        with contextlib.suppress(AttributeError, KeyError):  # the script has set another kind
            bits = generator._bit_generator.state["state"]
            state["uses NumPy's generator"] = (bits["key"].tobytes(), bits["pos"])
    if (torch := loaded_torch()) is not None:
        with torch._C.DisableTorchFunction():
            bits = torch.default_generator.get_state()
            state["uses torch's generator"] = ctypes.string_at(bits.data_ptr(), bits.numel())
        state["changes torch's defaults"] = torch_defaults()
        state["changes torch's settings"] = [_setting(torch, name) for name in _TORCH_SETTINGS]
    return state


def streams() -> tuple[object, object]:
    """Return the standard streams, which libraries keep in log handlers and default arguments."""
    return sys.stdout, sys.stderr


def _setting(torch: Any, function: str) -> object:
    try:
        return getattr(torch._C, function)()
    except (AttributeError, RuntimeError):  # another version; or both ways to set TF32 were used
        return None


def changes(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Return what differs between two results of `shared_state`. Threads may end at any time."""
    return [
        change
        for change, value in after.items()
        if (value - before[change] if change == _THREADS else before.get(change, value) != value)
    ]


def surroundings() -> dict[str, object]:
    """Return what an import may depend on, and a warm process has only as at a script's start."""
    found: dict[str, object] = {
        "the arguments": sys.argv[1:],
        "the CPU affinity": os.sched_getaffinity(0),
        "the class of loggers": logging.getLoggerClass(),
    }
    with contextlib.suppress(OSError):
        found["the current folder"] = os.getcwd()
    return found


def has_only_drawn(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Return whether `random` has gone on in its sequence between two states, with no new seed."""
    generator = random.Random()  # noqa: S311
    generator.setstate(before[RANDOM])
    for _ in range(_BLOCKS_MAX):
        if generator.getstate()[1][:-1] == after[RANDOM][1][:-1]:  # without the position
            return True
        generator.getrandbits(32 * 624)
    return False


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


def open_files() -> set[str]:
    """Return the open files, sockets and devices that forked ranks must not share."""
    found = set()
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            found.add(os.readlink(f"/proc/self/fd/{number}"))
    return found.difference(_STATELESS)


def variables() -> dict[str, str]:
    """Return a copy of `os.environ`, which is not taken for a look-up of each variable."""
    return {os.fsdecode(name): os.fsdecode(value) for name, value in raw_variables().items()}


def raw_variables() -> dict[bytes, bytes]:
    """Return the dictionary behind `os.environ`."""
    return os.environ._data  # type: ignore[attr-defined, no-any-return]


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
