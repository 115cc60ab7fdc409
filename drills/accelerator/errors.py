"""Errors of the device. Source of the numbers: `enum cudaError` in CUDA's `driver_types.h`."""

import enum

import torch


class ErrorCode(enum.IntEnum):
    """A result of a call to the device."""

    SUCCESS = 0
    INVALID_VALUE = 1
    MEMORY_ALLOCATION = 2
    INVALID_DEVICE = 101
    ECC_UNCORRECTABLE = 214
    ILLEGAL_ADDRESS = 700
    ASSERT = 710
    HOST_MEMORY_ALREADY_REGISTERED = 712
    HOST_MEMORY_NOT_REGISTERED = 713
    STREAM_CAPTURE_UNSUPPORTED = 900
    STREAM_CAPTURE_INVALIDATED = 901
    STREAM_CAPTURE_ISOLATION = 905
    CAPTURED_EVENT = 907


def device_error(code: ErrorCode, detail: str = "") -> RuntimeError:
    """Return the exception that torch raises for this result."""
    words = code.name.lower().replace("_", " ")
    error = torch.AcceleratorError(
        f"simulated device error: {words}" + (f" ({detail})" if detail else "")
    )
    error.error_code = int(code)
    return error  # type: ignore[no-any-return]
