"""Checksums over all bytes of tensors, computed on the tensors' own device."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

#: Words in a row of `_folded`. A prime, so that the tensors' own rows do not line up with them.
_ROW_WORDS: Final = 1021
#: Words that are weighted at once. It bounds the temporary memory, to 24 bytes for each.
_PIECE_WORDS: Final = 1 << 20
#: Of SplitMix64, as signed numbers.
_MULTIPLIERS: Final = (-0x61C8864680B583EB, -0x40A7B892E31B1A47, -0x6B2FB644ECCEEE15)


def checksums(tensors: Sequence[Any]) -> Any:
    """Return a vector of 64-bit sums for tensors of one device, on that device.

    Each folded word is multiplied by an odd weight that depends on its place. So a change of one
    word always changes a sum, and other changes, or moved values, do unless by rare chance.
    """
    import torch

    words = torch.cat([part.int() for tensor in tensors for part in _folded(tensor)])
    weights = torch.arange(1, min(_PIECE_WORDS, len(words)) + 1, device=words.device)
    for multiplier in _MULTIPLIERS:
        weights *= multiplier
        weights ^= weights >> 31
    weights |= weights.new_ones(())  # the simulated device takes no number here
    pieces = words.split(_PIECE_WORDS)
    return torch.stack([(piece * weights[: len(piece)]).sum() for piece in pieces])


def sum_of_bits(tensors: Sequence[Any]) -> int:
    """Return a number that does not depend on the tensors' order. It waits for their devices."""
    sums = [words.sum(dtype=words.dtype) for words in map(_words, tensors)]
    return sum(map(int, sums))


def _words(tensor: Any) -> Any:
    import torch

    word = {1: torch.uint8, 2: torch.int16}.get(tensor.element_size(), torch.int32)
    flat = tensor.detach().resolve_conj().reshape(-1)
    return (flat if flat.stride(0) == 1 else flat.new_empty(len(flat)).copy_(flat)).view(word)


def _folded(tensor: Any) -> Iterator[Any]:
    """Yield a tensor's bits as the sums of a matrix's rows and columns, and the words left over.

    Sums that wrap around need no wider copy, and do not depend on the order of their terms.
    """
    words = _words(tensor)
    count = len(words) - len(words) % _ROW_WORDS
    if count:
        matrix = words[:count].view(-1, _ROW_WORDS)
        yield from (matrix.sum(axis, dtype=words.dtype) for axis in (0, 1))
    yield words[count:]
