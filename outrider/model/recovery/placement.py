"""Choose the nodes of a job's next attempt. The site and the launchers use this one function."""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence


def place(
    nodes: Iterable[str],
    spares: Sequence[str],
    *,
    unusable: Container[str],
    suspects: Container[str] = (),
    assigned: Mapping[str, str | None] | None = None,
    fits: Callable[[str, str], bool] = lambda node, spare: True,
) -> dict[str, str | None]:
    """Return the nodes whose ranks move, each with its replacement; None: no spare is free.

    Ranks stay where they are if they can. They leave an unusable node in any case, and a suspect
    only for a spare that is not suspect itself. A suspect spare is the last choice.

    Args:
        nodes: those of the job, in the order of their ranks.
        spares: free nodes, best first.
        unusable: nodes and spares on which no rank may start.
        suspects: nodes and spares that may be healthy, but that the job should avoid.
        assigned: node -> the spare that an earlier decision has chosen for it.
        fits: whether a spare can run the ranks of a node.
    """
    free = [spare for spare in dict.fromkeys(spares) if spare not in unusable]
    free.sort(key=lambda spare: spare in suspects)
    leaving = [node for node in nodes if node in unusable or node in suspects]
    leaving.sort(key=lambda node: node not in unusable)
    moves: dict[str, str | None] = {}
    for node in leaving:
        spare = (assigned or {}).get(node)
        if spare in free and fits(node, spare):
            moves[node] = spare
            free.remove(spare)
    for node in leaving:
        if node in moves:
            continue
        spare = next((spare for spare in free if fits(node, spare)), None)
        if node not in unusable and (spare is None or spare in suspects):
            continue
        moves[node] = spare
        if spare is not None:
            free.remove(spare)
    return moves
