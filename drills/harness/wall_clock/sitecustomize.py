"""Add the offset of a `WallClock` to this process's time. Python imports this file as it starts."""

import functools
import mmap
import os
import struct
import sys
import time
from importlib.machinery import PathFinder
from importlib.util import module_from_spec


def _stepped_time(offset: mmap.mmap) -> float:
    return time.clock_gettime(time.CLOCK_REALTIME) + float(struct.unpack_from("d", offset)[0])


def _run_hidden_module() -> None:
    """Run the module of this name that Python would have imported without this folder."""
    others = [folder for folder in sys.path if folder != os.path.dirname(__file__)]
    spec = PathFinder.find_spec(__name__, others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if path := os.environ.get("DRILL_CLOCK"):
    with open(path, "rb") as file:
        memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    time.time = functools.partial(_stepped_time, memory)
    _run_hidden_module()
