"""Controls of the stub in `cuda_stub`, which `make test-cuda` loads beneath torch's CUDA build."""

import ctypes

_LIBRARY = ctypes.CDLL(None)
IS_LOADED = hasattr(_LIBRARY, "stub_work")


def _stream() -> ctypes.c_void_p:
    import torch

    return ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)


class Hold:
    """Queue a kernel on the current stream that runs until the end of the `with` block."""

    def __init__(self) -> None:
        self._number = _LIBRARY.stub_hold(_stream())

    def __enter__(self) -> None:
        return None

    def __exit__(self, *_: object) -> None:
        _LIBRARY.stub_release(ctypes.c_size_t(self._number))


def work(seconds: float) -> None:
    """Queue a kernel of this duration."""
    _LIBRARY.stub_work(_stream(), ctypes.c_double(seconds))


def fail() -> None:
    """Queue a kernel that leaves a sticky error."""
    _LIBRARY.stub_fail(_stream())


def hang_collectives() -> None:
    """Let collectives from now on spin until their communicator is aborted."""
    _LIBRARY.stub_hang_collectives()


def pass_collectives() -> None:
    """Let collectives from now on end; those that hang go on hanging."""
    _LIBRARY.stub_pass_collectives()


def lock_driver(seconds: float) -> None:
    """Block the calls of all threads for this time; 0 ends that."""
    _LIBRARY.stub_lock_driver(ctypes.c_double(seconds))


def blocked_calls() -> int:
    """Return how many calls wait for the driver's lock."""
    return _LIBRARY.stub_blocked_calls()


def limit_bandwidth(bytes_per_second: float) -> None:
    """Set the speed of copies to the host."""
    _LIBRARY.stub_bandwidth(ctypes.c_double(bytes_per_second))


def waited_seconds() -> float:
    """Return how long the default streams have waited for events of other streams."""
    _LIBRARY.stub_waited_seconds.restype = ctypes.c_double
    return _LIBRARY.stub_waited_seconds()


def calls_with_gil(name: str) -> int:
    """Return how often a function was called with the interpreter's lock held."""
    return _LIBRARY.stub_calls_with_gil(name.encode())
