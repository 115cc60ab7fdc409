"""Choose the pairs of nodes that test a network rail in the next round. No I/O."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence, Set

Pair = tuple[str, str]


def choose_pairs(
    suspects: Sequence[str],
    passed: Sequence[str],
    partners: Mapping[str, Set[str]],
    switches: Mapping[str, str],
) -> list[Pair]:
    """Pair each suspect with a node that passed, and those that remain with each other.

    No node is in two pairs, because they would share its link. Pairs cross switches where they can,
    so that uplinks are tested. If most have failed so far, neighbours are paired instead: a bad
    switch or crowded uplinks may have been part of every pair.

    Args:
        suspects: nodes that have not passed yet, the most urgent first.
        partners: with whom each node was paired before.
        switches: the leaf switch of each node for which it is known.
    """

    def is_new(node: str, other: str) -> bool:
        return other not in partners.get(node, ())

    def crosses(node: str, other: str) -> bool:
        return is_new(node, other) and (
            node not in switches or switches[node] != switches.get(other)
        )

    references = deque(passed)
    pairs = [
        (node, _take(references, node, crosses, is_new)) for node in suspects[: len(references)]
    ]
    remaining = list(suspects[len(pairs) :])
    if len(remaining) % 2:
        remaining.pop()  # it is the most urgent one in the next round
    remaining.sort(key=lambda node: switches.get(node, ""))
    if partners and len(passed) < len(remaining):
        waiting = deque(remaining)
        while waiting:
            node = waiting.popleft()
            pairs.append((node, _take(waiting, node, is_new)))
        return pairs
    half = len(remaining) // 2
    others = deque(remaining[half:])
    return pairs + [(node, _take(others, node, is_new)) for node in remaining[:half]]


def _take(candidates: deque[str], node: str, *wishes: Callable[[str, str], bool]) -> str:
    """Remove and return the first candidate that meets the first wish that any meets."""
    fitting = (other for preference in wishes for other in candidates if preference(node, other))
    chosen = next(fitting, candidates[0])
    candidates.remove(chosen)
    return chosen
