"""Hangs in nested process groups: where each rank of a large job waits after one rank stopped.

Ranks run a step of pipelined microbatches: receive from the previous stage, tensor-parallel
collectives, send to the next stage, then the same backwards, then the data-parallel reduction. One
rank stops before one of its operations; the ranks that need it wait, and those that need them,
until nothing moves. The result is each rank's flight record. Hosts queue operations ahead of the
device: `enqueued` runs ahead to the end of the step (or not at all), `started` and `completed` show
where the device is.

Groups are `tp`, `dp`, and `pp` for each pair of neighbouring stages (a pair has its own
communicator).
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from outrider.signals import GroupRecord

#: How a rank stops: its host never queues the operation; its device never reaches it; its process
#: ended and leaves no record; it calls another operation than its group.
HangKind = Literal["host_stuck", "device_stuck", "dead", "other_operation"]
KINDS: tuple[HangKind, ...] = ("host_stuck", "device_stuck", "dead", "other_operation")
#: Steps done before the hang, so that sequence numbers are realistic.
STEPS_BEFORE = 200


@dataclass(frozen=True, slots=True)
class ParallelLayout:
    """Parallel layout of the ranks: tensor fastest, then pipeline, then data."""

    tensor: int = 8
    pipeline: int = 16
    data: int = 128
    microbatches: int = 4
    layers: int = 2

    @property
    def size(self) -> int:
        """Number of ranks."""
        return self.tensor * self.pipeline * self.data

    def groups(self) -> dict[str, list[list[int]]]:
        """Return kind -> groups of ranks."""
        ranks = np.arange(self.size).reshape(self.data, self.pipeline, self.tensor)
        pairs = [
            [int(ranks[replica, stage, column]), int(ranks[replica, stage + 1, column])]
            for replica in range(self.data)
            for stage in range(self.pipeline - 1)
            for column in range(self.tensor)
        ]
        return {
            "tp": ranks.reshape(-1, self.tensor).tolist(),
            "dp": ranks.transpose(1, 2, 0).reshape(-1, self.data).tolist(),
            "pp": pairs,
        }


class HangModel:
    """The operations of every rank in one step, built once for a layout.

    Attributes:
        members: kind -> groups of ranks.
        programs: each rank's operations as (kind, index of the group).
        op: `op[rank, i]` numbers the i-th operation, -1 past the end; one collective, one number.
    """

    def __init__(self, layout: ParallelLayout) -> None:
        self.layout = layout
        self.members = layout.groups()
        self.programs: list[list[tuple[str, int]]] = [
            self._program(rank) for rank in range(layout.size)
        ]
        length = max(map(len, self.programs))
        numbers: dict[tuple[str, int, int], int] = {}
        self.op: npt.NDArray[np.int64] = np.full((layout.size, length), -1, dtype=np.int64)
        for rank, program in enumerate(self.programs):
            counts: dict[tuple[str, int], int] = {}
            for index, group in enumerate(program):
                seq = counts[group] = counts.get(group, -1) + 1
                self.op[rank, index] = numbers.setdefault((*group, seq), len(numbers))
        self.count = len(numbers)

    def _program(self, rank: int) -> list[tuple[str, int]]:
        """Return the operations of a rank in one step."""
        layout = self.layout
        width = layout.tensor
        stages = layout.pipeline
        replica = rank // (width * stages)
        stage = rank // width % stages
        column = rank % width
        tensor = [("tp", rank // width)]
        data = ("dp", stage * width + column)
        pair = (replica * (stages - 1) + stage) * width + column
        previous = [] if stage == 0 else [("pp", pair - width)]
        following = [] if stage == stages - 1 else [("pp", pair)]
        forward = previous + tensor * layout.layers + following
        backward = following + tensor * layout.layers + previous
        return (
            forward * layout.microbatches + backward * layout.microbatches + [data, data, *tensor]
        )

    def settle(self, victim: int, stop: int) -> npt.NDArray[np.int64]:
        """Return the index of the operation in which each rank waits; its length: step done.

        The victim never reaches its operation `stop`. Each round finds the operations that some
        member has not reached and moves every rank back to its first one; positions only decrease,
        so the loop ends.
        """
        valid = self.op >= 0
        indices = np.arange(self.op.shape[1])
        position: npt.NDArray[np.int64] = valid.sum(axis=1)
        reached = position.copy()  # operations 0..reached-1 have been begun
        reached[victim] = position[victim] = stop
        while True:
            missing = valid & (indices >= reached[:, None])
            blocked = np.zeros(self.count, dtype=bool)
            blocked[self.op[missing]] = True
            stuck = valid & blocked[np.where(valid, self.op, 0)]
            first = np.where(stuck.any(axis=1), stuck.argmax(axis=1), position)
            first = np.minimum(first, position)
            if (first == position).all():
                return position
            position = first
            reached = np.minimum(
                reached, np.where(position < valid.sum(axis=1), position + 1, position)
            )
            reached[victim] = min(int(reached[victim]), stop)

    def records(
        self, kind: HangKind, victim: int, stop: int, *, ahead: bool
    ) -> dict[int, dict[str, GroupRecord]]:
        """Return each rank's flight record.

        Args:
            ahead: hosts have queued the whole step before they wait for the device.
        """
        position = self.settle(victim, stop)
        records: dict[int, dict[str, GroupRecord]] = {}
        for rank, program in enumerate(self.programs):
            if rank == victim and kind == "dead":
                continue
            done = int(position[rank])
            begun = (
                done
                if rank == victim and kind != "other_operation"
                else min(done + 1, len(program))
            )
            queued = len(program) if ahead else begun
            if rank == victim and kind == "host_stuck":
                queued = stop
            records[rank] = self._record(rank, done, begun, max(queued, begun))
            if rank == victim and kind == "other_operation":
                name = self._name(program[stop])
                records[rank][name] |= GroupRecord(op="BROADCAST")
        return records

    def _record(self, rank: int, done: int, begun: int, queued: int) -> dict[str, GroupRecord]:
        """Return one rank's record; sequence numbers continue those of the steps before."""
        out: dict[str, GroupRecord] = {}
        program = self.programs[rank]
        for group in dict.fromkeys(program):
            base = STEPS_BEFORE * program.count(group) - 1
            upto = [
                sum(1 for entry in program[:end] if entry == group) + base
                for end in (queued, begun, done)
            ]
            out[self._name(group)] = GroupRecord(
                enqueued=upto[0],
                started=upto[1],
                completed=upto[2],
                op="SENDRECV" if group[0] == "pp" else "ALLREDUCE",
            )
        return out

    @staticmethod
    def _name(group: tuple[str, int]) -> str:
        return f"{group[0]}_{group[1]}"
