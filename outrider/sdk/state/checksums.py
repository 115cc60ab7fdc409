"""Checksums over all bytes of tensors, computed on the tensors' own device."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

#: Values that are summed at once. It bounds the temporary memory, to 24 bytes for each word.
_PIECE_VALUES: Final = 1 << 20
#: Of SplitMix64, as signed numbers.
_MULTIPLIERS: Final = (-0x61C8864680B583EB, -0x40A7B892E31B1A47, -0x6B2FB644ECCEEE15)


def checksums(tensors: Sequence[Any]) -> Any:
    """Return a vector of 64-bit sums for tensors of one device, on that device.

    Each word is multiplied by an odd weight that depends on its place. So a change of one word
    always changes a sum, and other changes, or moved values, do unless by rare chance.
    """
    import torch

    longest = min(_PIECE_VALUES, max(tensor.numel() for tensor in tensors))
    words_per_value = max(1, *(tensor.element_size() // 4 for tensor in tensors))
    weights = torch.arange(1, longest * words_per_value + 1, device=tensors[0].device)
    for multiplier in _MULTIPLIERS:
        weights *= multiplier
        weights ^= weights >> 31
    weights |= 1
    pieces = (words for tensor in tensors for words in _words(tensor))
    return torch.stack([(words * weights[: len(words)]).sum() for words in pieces])


def _words(tensor: Any) -> Iterator[Any]:
    """Yield the bits of a tensor in pieces, as integers of at most four bytes."""
    import torch

    word = {1: torch.uint8, 2: torch.int16}.get(tensor.element_size(), torch.int32)
    for piece in tensor.detach().resolve_conj().reshape(-1).split(_PIECE_VALUES):
        dense = piece if piece.stride(0) == 1 else piece.new_empty(len(piece)).copy_(piece)
        yield dense.view(word)
