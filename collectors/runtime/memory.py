"""Keep the memory pages of the agent and its workers shared after a fork.

A page is copied as soon as one process writes to it. All of this only saves memory: with another
allocator it has no effect. `bench/agent.py` measures the result.
"""

import contextlib
import ctypes
import gc
import mmap
import sys
from collections.abc import Callable

#: Free blocks of one size that are filled before the fork; a bound for other allocators.
GAPS_BYTES_MAX = 512 << 10
#: glibc's malloc: the header of a block, the smallest block, and the cache of freed blocks.
_HEADER_BYTES = 8
_BLOCK_BYTES_MIN = 32
_CACHED_BYTES_MAX = 1040
_CACHED_OF_A_SIZE = 7
#: The integers of the loop that fills gaps lie between its blocks.
_OWN_BYTES = 512


def limit_malloc_arenas() -> None:
    """Use one malloc arena for all threads.

    glibc gives each thread its own, which keeps freed memory (about 1 MiB here). Other C libraries
    may lack the option.
    """
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).mallopt(-8, 1)  # M_ARENA_MAX of malloc.h


def release_free_memory() -> None:
    """Give the free pages of the C library's heap back to the system."""
    with contextlib.suppress(AttributeError):  # only glibc has it
        ctypes.CDLL(None).malloc_trim(0)


def prepare_for_fork() -> None:
    """Avoid later writes to the pages that this process has now.

    The free blocks between its objects are taken out of use: after a fork, each new object in such
    a gap would have a whole page copied.
    """
    prototype = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_size_t)
    of_python = prototype(("PyObject_Malloc", ctypes.pythonapi))
    of_libc = prototype(("PyMem_RawMalloc", ctypes.pythonapi))
    # To replace an entry of this cache writes to the page of its name.
    sys._clear_internal_caches()
    gc.collect()
    release_free_memory()
    for size in range(16, 513, 16):  # the size classes of CPython's obmalloc.c
        _fill_gaps(of_python, size, stride=size, pages=1)
    for size in range(_BLOCK_BYTES_MIN, _CACHED_BYTES_MAX + 1, 16):
        for _ in range(_CACHED_OF_A_SIZE):
            of_libc(size - _HEADER_BYTES)
    _fill_gaps(of_libc, _BLOCK_BYTES_MIN - _HEADER_BYTES, stride=_BLOCK_BYTES_MIN, pages=2)
    gc.freeze()  # a collection writes to every object that it visits


def _fill_gaps(allocate: Callable[[int], int], size: int, *, stride: int, pages: int) -> None:
    """Allocate blocks until whole `pages` of them are adjacent: gaps are used first."""
    last = in_a_row = 0
    for _ in range(GAPS_BYTES_MAX // stride):
        address = allocate(size)
        is_next = abs(address - last - stride) <= _OWN_BYTES
        in_a_row = in_a_row + stride if is_next else 0
        last = address
        if in_a_row >= pages * mmap.PAGESIZE:
            return
