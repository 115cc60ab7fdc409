"""Read what a stalled rank waits for, from PyTorch's own records. For the stack reporter's thread.

The flight recorder retires an entry when its operation has finished, on the device too
(`FlightRecorderHook.hpp`). The names are private, so a failure means that nothing is known.
"""

import contextlib
import functools
import json
import re
import sys
import threading
import time
import traceback
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Any, Final

#: Groups, operations and ranks of each that one answer names. With more groups it proves nothing.
CALLS_MAX: Final = 16
#: Collectives to which all ranks must bring the same sizes.
_EQUAL_SIZES: Final = ("all_reduce", "broadcast")
_LIBRARIES: Final = (
    "<",
    sys.prefix + "/lib",
    sys.base_prefix + "/lib",
    f"{Path(__file__).parents[2]}/",
)
_TRANSFER: Final = re.compile(r"(send|recv) (\d+)(?:->|<-)(\d+)")


class WaitReader:
    """Makes the fields of `outrider.signals.RankWaits`."""

    def __init__(self) -> None:
        self._calls: int | None = None

    def read(self, training_thread: int) -> dict[str, Any]:
        """Return what is known now."""
        found: dict[str, Any] = {}
        if frames := sys.modules.get("torch._dynamo.convert_frame"):
            found["compiles"] = frames.compile_lock.locked()
        for run in getattr(sys.modules.get("outrider.sdk.attaching"), "runs", ())[-1:]:
            found["is_marked"] = not run._progress.training
            found["in_step"] = run._progress.in_flight is not None
        active = _dumps(only_active=True)
        states = (state for dump in active for state in dump["pg_status"].values())
        calls = sum(int(number) for state in states for number in state.values())
        is_still, self._calls = calls == self._calls, calls
        pending = [entry for dump in active for entry in dump.get("entries", ())]
        found |= {"calls": calls, "is_pending": bool(pending)}
        if pending and is_still:  # the whole record takes tens of milliseconds
            found |= _pending_calls(_dumps(only_active=False))
            found["has_threads"] = _has_own_threads(training_thread)
            found.setdefault("in_step", _is_in_step(training_thread, pending))
        return found


def _is_in_step(training_thread: int, pending: list[Any]) -> bool:
    """Return whether a script without a run waits in a forward pass, or reduces tensors."""
    frames = traceback.walk_stack(sys._current_frames().get(training_thread))
    return any(frame.f_code.co_name == "_call_impl" for frame, _ in frames) or any(
        re.search(r"reduce(?!_barrier)", entry["profiling_name"]) for entry in pending
    )


def has_pending_calls() -> bool:
    """Return whether an operation of this rank is known to be unfinished."""
    with contextlib.suppress(Exception):  # another version of torch
        return any(dump.get("entries") for dump in _dumps(only_active=True))
    return False


def _has_own_threads(training_thread: int) -> bool:
    """Return whether another thread runs the script's own code, or has such code scheduled."""
    return any(
        not frame.f_code.co_filename.startswith(_LIBRARIES) or _schedules_own_code(frame)
        for thread, top in sys._current_frames().items()
        if thread != training_thread
        for frame, _ in traceback.walk_stack(top)
    )


def _schedules_own_code(frame: FrameType) -> bool:
    """Return whether a frame is that of a timer or an event loop that may yet call a peer.

    While these wait, the function or the coroutines that they will run are on no stack.
    """
    codes = []
    if frame.f_code is threading.Timer.run.__code__:
        function = frame.f_locals["self"].function
        while isinstance(function, functools.partial):
            function = function.func
        if getattr(function, "__module__", None) == "torch.distributed.distributed_c10d":
            return True
        codes = [getattr(function, "__code__", None)]
    elif frame.f_code.co_qualname == "BaseEventLoop.run_forever":
        tasks = sys.modules["asyncio"].all_tasks(frame.f_locals["self"])
        codes = [getattr(task.get_coro(), "cr_code", None) for task in tasks]
    return any(code and not code.co_filename.startswith(_LIBRARIES) for code in codes)


def _dumps(*, only_active: bool) -> list[Any]:
    """Return the flight record of each backend in use."""
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    if c10d is None:
        return []
    configs = ",".join(c10d._world.pg_backend_config.values())
    names = set(re.findall(r":([\w-]+)", configs))
    native = sys.modules["torch"]._C._distributed_c10d
    names |= {"nccl2"} if "nccl" in names else set()
    dumps = [json.loads(native._dump_fr_trace_json(True, only_active, n)) for n in sorted(names)]
    if names & {"nccl", "nccl-legacy"}:  # the legacy backend has a recorder of its own
        dump = json.loads(native._dump_nccl_trace_json(True, only_active))
        if only_active and dump.get("entries"):
            dump = json.loads(native._dump_nccl_trace_json(True, False))
        entries = _without_batched(dump.get("entries", ()))
        dumps.append(dump | {"entries": [e for e in entries if not (only_active and e["retired"])]})
    return dumps


def _without_batched(entries: Iterable[Any]) -> Iterable[Any]:
    """Keep only the last entry of each batch: the legacy backend never retires the others."""
    return {(e["pg_id"], e["collective_seq_id"], e["p2p_seq_id"]): e for e in entries}.values()


def _pending_calls(dumps: list[Any]) -> dict[str, Any]:
    """Return the unfinished operations, and the newest collective of each group."""
    joined: dict[str, int] = {}
    pending: dict[str, tuple[str, int, int, str, list[int]]] = {}
    timeouts: list[float] = []
    times: list[int] = []
    for dump in dumps:
        members = {
            name: json.loads(group["ranks"]) or [0] for name, group in dump["pg_config"].items()
        }
        for entry in dump.get("entries", ()):
            ranks = members[entry["process_group"][0]]
            backend, _, op = entry["profiling_name"].partition(":")
            group = f"{backend} {entry['process_group'][0][-12:]} {ranks[0]}"
            times += entry["time_created_ns"], entry["time_discovered_completed_ns"] or 0
            number, size = entry["collective_seq_id"], len(ranks)
            if ends := _TRANSFER.fullmatch(op):
                pair = (ends[2], ends[3]) if ends[1] == "send" else (ends[3], ends[2])
                group, number, size, op = f"{group} {'>'.join(pair)}", 0, 2, ends[1]
                ranks = [rank for at, rank in enumerate(ranks) if str(at) in pair]
            elif entry["is_p2p"]:
                number, size = 0, 0  # its peer is unknown, so it may complete
            else:
                joined[group] = number
                if backend == "nccl" and op.endswith("coalesced"):  # it may be of transfers
                    number, size = 0, 0
            if not entry["retired"]:
                op += f" {entry['input_sizes']}"[:40] if op in _EQUAL_SIZES else ""
                pending.setdefault(
                    group, (group, number, size, op, ranks * (0 < size <= CALLS_MAX))
                )
                timeouts.append(entry["timeout_ms"] / 1000)
    if not pending:
        return {}
    # The longest time-out: gloo counts that of a posted receive only once it is waited for.
    found = {"still_s": round(time.time() - max(times) / 1e9, 1), "timeout_s": max(timeouts)}
    if max(len(joined), len(pending)) > CALLS_MAX:
        return found
    return found | {"joined": joined, "pending": list(pending.values())}


def awaited_worker(frame: FrameType | None) -> list[tuple[str, int, str]]:
    """Return the frames of the `DataLoader` worker whose batch a thread waits for."""
    while frame is not None and frame.f_code.co_name != "_next_data":
        frame = frame.f_back
    loader = frame.f_locals.get("self") if frame else None
    if loader is None or not getattr(loader, "_workers", None):
        return []
    import _remote_debugging  # reads memory, and stops nothing

    worker = loader._workers[loader._task_info[loader._rcvd_idx][0]]
    interpreter: Any = _remote_debugging.RemoteUnwinder(worker.pid).get_stack_trace()[0]
    return [
        (call.filename, call.location.lineno, call.funcname.rpartition(".")[2])
        for call in interpreter.threads[0].frame_info
    ]
