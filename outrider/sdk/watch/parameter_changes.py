"""Count the updates in which no trained parameter has changed.

Every fourth update, the bits of a few thousand values that are known to change are summed. Only if
that sum repeats are all parameters summed, until one of them differs. Sums of integers are exact in
any order. On a device they are queued behind the step, and read when a later step finds them done.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from outrider.sdk.devices.device import CopyDevice, StreamEvents
from outrider.sdk.log import info
from outrider.sdk.state.sharding import is_sharded

#: Updates from one sum to the next.
_EVERY_UPDATES: Final = 4
#: The first values of a tensor, which represent it in an ordinary step.
_HEAD_VALUES: Final = 4096
#: Steps that an update is taken to need until the optimizer has run twice.
_FIRST_GAP_STEPS: Final = 64
#: At the start, a loss scaler skips an update for each halving of its scale, from up to 2**32.
_SCALE_SEARCH_UPDATES: Final = 50


class _Piece(NamedTuple):
    """A tensor, or its first values."""

    tensor: Any
    is_whole: bool


class _Sums(NamedTuple):
    """The sums of pieces after an update. `values`: by device, in the CPU's memory once `ready`."""

    update: int
    pieces: list[_Piece]
    values: list[Any]
    ready: StreamEvents


class ParameterChanges:
    """Follows the trained tensors of one rank. For the training thread.

    Args:
        trained: returns the tensors that the optimizers change.

    Attributes:
        unchanged: updates since a parameter was last seen to change; None: not known.
    """

    def __init__(self, trained: Callable[[], Iterable[Any]], device: CopyDevice) -> None:
        self.trained = trained
        self.unchanged: int | None = None
        self._device = device
        self._is_off = False
        self._has_run = False
        self._has_changed = False
        self._may_skip = False
        #: Steps since the optimizer ran, and the most between two runs: gradients may accumulate.
        self._idle_steps = 0
        self._gap_steps = 0
        self._runs = 0
        self._scaler_updates = 0
        self._updates = 0
        self._due_update = 0
        #: The piece that is known to change; None: all are summed.
        self._moving: _Piece | None = None
        self._pending: _Sums | None = None
        #: The update at which the sums first had their present values, and these.
        self._since_update = 0
        self._known: list[int] = []

    def optimizer_runs(self, *, may_skip: bool) -> None:
        """Note an update in this step. `may_skip`: a loss scaler may leave it without effect."""
        self._has_run = True
        self._may_skip |= may_skip

    def step_ended(self, scaler_updates: int) -> None:
        """Read the sums that are done, and begin new ones if they are due. Never waits.

        Args:
            scaler_updates: grows with each update of a loss scaler, also if that skips the step.
        """
        if self._is_off:
            return
        if scaler_updates != self._scaler_updates:
            self._scaler_updates = scaler_updates
            self.optimizer_runs(may_skip=not self._has_run)
        self._count_update()
        if self._pending is None and self._updates <= self._due_update:
            return
        try:
            if not self._device.is_capturing():
                self._read()
                while self._pending is None and self._updates > self._due_update:
                    self._begin()
                    self._read()
        except Exception as error:  # a script may train any kind of tensor
            self.close()
            info(f"it is not checked whether the parameters change: {error}")

    def close(self) -> None:
        """Stop, and release the tensors."""
        self._is_off = True
        self.unchanged = self._pending = self._moving = None

    def _count_update(self) -> None:
        """Count a step in which the optimizer ran, or should have."""
        self._idle_steps += 1
        if self._has_run:
            self._runs += 1
            if self._runs > 1:
                self._gap_steps = max(self._gap_steps, self._idle_steps)
            self._has_run = False
            self._idle_steps = 0
            self._updates += 1
        elif self._idle_steps % (self._gap_steps or _FIRST_GAP_STEPS) == 0:
            self._updates += 1

    def _begin(self) -> None:
        import torch

        pieces = [self._moving] if self._moving is not None else self._all_pieces()
        if self.unchanged is None:
            self.unchanged = 0
            self._moving = _cheapest(pieces)
            pieces = [self._moving]
        by_device: dict[Any, list[Any]] = {}
        for piece in pieces:
            by_device.setdefault(piece.tensor.device, []).append(_sum_of_bits(piece))
        with self._device.as_current():  # pinning memory opens a context on the current device
            values = [torch.stack(sums).to("cpu", non_blocking=True) for sums in by_device.values()]
        self._pending = _Sums(self._updates, pieces, values, self._device.record_events())
        self._due_update = self._updates + _EVERY_UPDATES - 1

    def _all_pieces(self) -> list[_Piece]:
        """Return the pieces of all tensors, those of one device together."""
        tensors = sorted(self.trained(), key=lambda tensor: str(tensor.device))
        if not tensors:
            raise ValueError("no optimizer is known")
        kinds = {"cpu", getattr(self._device.first, "type", "cpu")}
        if other := {tensor.device.type for tensor in tensors} - kinds:
            raise ValueError(f"the end of a step cannot be seen on {other.pop()}")
        return [
            _Piece(tensor, is_whole)
            for tensor in tensors
            for is_whole in ((False, True) if _local(tensor).numel() > _HEAD_VALUES else (True,))
        ]

    def _read(self) -> None:
        sums = self._pending
        if sums is None or not sums.ready.has_passed():
            return
        self._pending = None
        values = [value for part in sums.values for value in part.tolist()]
        known = self._known
        if values == known and self._moving is None:
            count = sums.update - self._since_update
            is_search = self._may_skip and not self._has_changed and count < _SCALE_SEARCH_UPDATES
            self.unchanged = 0 if is_search else count
            return
        self.unchanged = 0
        self._since_update = sums.update
        self._known = values
        if values == known:
            self._moving = None
            self._known = []
            self._due_update = 0
        elif len(values) == len(known):
            self._has_changed = True
            changed = [index for index, value in enumerate(values) if value != known[index]]
            if self._moving is None:
                self._moving = _cheapest([sums.pieces[index] for index in changed])
                self._known = []


def _local(tensor: Any) -> Any:
    return tensor._local_tensor if is_sharded(tensor) else tensor


def _cheapest(pieces: list[_Piece]) -> _Piece:
    """Return the piece to follow: a trained one, with about `_HEAD_VALUES` values."""

    def cost(piece: _Piece) -> tuple[bool, int]:
        size = _local(piece.tensor).numel() if piece.is_whole else _HEAD_VALUES
        return not piece.tensor.requires_grad, abs(size - _HEAD_VALUES)

    return min(pieces[::-1], key=cost)  # the first tensor is often a sparsely used embedding


def _sum_of_bits(piece: _Piece) -> Any:
    """Return the sum of a piece's values, read as integers, on its device."""
    import torch

    local = _local(piece.tensor).detach()
    if type(local) is not torch.Tensor or local.untyped_storage().nbytes() < local.nbytes:
        raise ValueError(f"a {type(piece.tensor).__name__} does not hold its own values")
    if not piece.is_whole:
        local = local.as_strided((_HEAD_VALUES,), (1,))
    kind = {1: torch.int8, 2: torch.int16, 4: torch.int32}.get(local.element_size(), torch.int64)
    # The sum may wrap around. For one of a wider type, torch would convert the whole tensor first.
    return local.view(kind).sum(dtype=kind)
