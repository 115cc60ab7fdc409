"""Compare a node's inventory with those of its peers. No I/O."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from outrider.base.hostlist import compress
from outrider.cli.check_nodes.ports import PORTS_FACT, total_speed
from outrider.cli.check_nodes.records import CheckFinding, Inventory

#: The facts that count hardware, each with its amount. All other facts are versions.
_AMOUNTS: Final[Mapping[str, Callable[[Inventory], float]]] = {
    "GPUs": lambda inventory: len(inventory.gpus),
    PORTS_FACT: total_speed,
}
#: Nodes that one note names.
_NAMES_MAX: Final = 8


def compare_inventories(
    inventories: Mapping[str, Inventory],
) -> tuple[list[CheckFinding], list[str]]:
    """Return findings for less hardware than most like nodes have, and notes for the rest."""
    groups: dict[str, dict[str, dict[str, str]]] = defaultdict(dict)
    for node, inventory in inventories.items():
        groups[inventory.gpus[0]][node] = {"GPUs": str(len(inventory.gpus)), **inventory.facts}
    findings = []
    notes = []
    for group in groups.values():
        for name in sorted({name for facts in group.values() for name in facts}):
            holders: dict[str, list[str]] = defaultdict(list)
            for node, facts in group.items():
                holders[facts.get(name, "none")].append(node)
            (usual, peers), *others = sorted(holders.items(), key=lambda item: -len(item[1]))
            amount = _AMOUNTS.get(name)
            if amount and 2 * len(peers) <= len(group):
                reason = f"{name}: no majority among {' and '.join(sorted(holders))}"
                findings.append(
                    CheckFinding(
                        culprit="undecided", nodes=tuple(group), test="inventory", reason=reason
                    )
                )
                continue
            for value, nodes in others:
                reason = f"{name}: {value}, peers {usual}"
                if amount and amount(inventories[nodes[0]]) < amount(inventories[peers[0]]):
                    findings += [
                        CheckFinding(culprit="node", nodes=(node,), test="inventory", reason=reason)
                        for node in nodes
                    ]
                else:
                    notes.append(f"Note on {_first_names(nodes)}: {reason}.")
    return findings, notes


def _first_names(nodes: Sequence[str]) -> str:
    more = f" and {len(nodes) - _NAMES_MAX} more" if len(nodes) > _NAMES_MAX else ""
    return compress(nodes[:_NAMES_MAX]) + more
