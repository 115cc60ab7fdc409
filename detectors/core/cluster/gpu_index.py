"""The GPUs of a fleet, by each of their identifiers.

A GPU has three identifiers, which `GpuIndex` joins: index, PCI address and UUID.
A collector may have only one of them. Identity comes from configuration, from signals that carry
two identifiers at once, and from two collectors that report the same code on the same node at the
same time. A lost GPU keeps the identifiers it had.
"""

from dataclasses import dataclass, field
from typing import Final

from outrider.base.pci_addresses import normal_pci
from outrider.model.fleet import Fleet, Node
from outrider.signals import (
    GpuPayload,
    Signal,
    Subject,
)

#: GPUs kept of one node, half-known ones included; no machine has so many, a flood of invented
#: addresses may.
GPUS_MAX: Final = 128
#: The same code reported of two half-known GPUs of one node within this time is about one GPU. An
#: exporter is scraped every 15 s, and its scrape may be late by as much.
JOIN_SECONDS: Final = 35.0


@dataclass(slots=True, eq=False)
class Gpu:
    """One GPU of a node.

    `codes`: code -> when it was last reported, by which half-known GPUs are joined.
    """

    node: str
    index: int | None = None
    pci: str | None = None
    uuid: str | None = None
    codes: dict[int, float] = field(default_factory=dict)
    merged: Gpu | None = None

    def subject(self) -> Subject:
        """Return every name that is known."""
        return Subject(node=self.node, gpu=self.index, pci=self.pci, uuid=self.uuid)

    def key(self) -> Subject:
        """Return the subject of votes on this GPU: its address, else its index, else its UUID."""
        if self.pci is not None:
            return Subject(node=self.node, pci=self.pci)
        if self.index is not None:
            return Subject(node=self.node, gpu=self.index)
        return Subject(node=self.node, uuid=self.uuid)

    def is_unnamed(self) -> bool:
        """Return whether nothing but the node is known."""
        return self.index is None and self.pci is None and self.uuid is None


class GpuIndex:
    """All GPUs that are known, by each of their names."""

    def __init__(self, fleet: Fleet) -> None:
        self._by_node: dict[str, list[Gpu]] = {}
        self._by_uuid: dict[str, Gpu] = {}
        self._by_pci: dict[tuple[str, str], Gpu] = {}
        self._by_index: dict[tuple[str, int], Gpu] = {}
        self._nodes: dict[str, Node] = {}
        self.set_fleet(fleet)

    def set_fleet(self, fleet: Fleet) -> None:
        """Replace the nodes with those of a fleet. Unchanged nodes keep their GPUs' records."""
        before, self._nodes = self._nodes, {node.node: node for node in fleet.nodes}
        for name in before.keys() - self._nodes.keys():
            self._forget(name)
        for node in fleet.nodes:
            if (old := before.get(node.node)) is not None:
                if (old.pcis, old.uuids) == (node.pcis, node.uuids):
                    continue
                self._forget(node.node)
            for index in range(max(len(node.pcis), len(node.uuids))):
                pci = node.pcis[index] if index < len(node.pcis) else None
                uuid = node.uuids[index] if index < len(node.uuids) else None
                self._add(Gpu(node.node, index, normal_pci(pci) if pci else None, uuid or None))

    def _forget(self, node: str) -> None:
        for gpu in self._by_node.pop(node, ()):
            if gpu.uuid is not None and self._by_uuid.get(gpu.uuid) is gpu:
                del self._by_uuid[gpu.uuid]
            if gpu.pci is not None:
                self._by_pci.pop((node, gpu.pci), None)
            if gpu.index is not None:
                self._by_index.pop((node, gpu.index), None)

    def find(self, signal: Signal, payload: GpuPayload) -> Gpu | None:
        """Return the GPU that a signal is about, if need be a new one; None without any name."""
        uuid = signal.uuid or payload.uuid or None
        pci = signal.pci or payload.pci or None
        if pci is not None and (signal.node, pci) not in self._by_pci:
            pci = normal_pci(pci)
        index, node = signal.gpu, signal.node if signal.node in self._nodes else None
        gpu = self._by_uuid.get(uuid) if uuid else None
        if gpu is not None and node is not None and gpu.node != node:
            # The GPU was moved, or a node names another's: the report is about its own node.
            own = self._by_node.get(node, ())
            gpu = next((gpu for gpu in own if gpu.uuid == uuid and gpu.merged is None), None)
        if gpu is not None:
            node = gpu.node
        if node is None and pci is not None:
            fits = [gpu for (_, address), gpu in self._by_pci.items() if address == pci]
            node = fits[0].node if len(fits) == 1 else None
        if node is None:
            return None
        if gpu is None and pci is not None:
            gpu = self._by_pci.get((node, pci))
        if gpu is None and index is not None:
            gpu = self._by_index.get((node, index))
        if gpu is None:
            if uuid is None and pci is None and index is None:
                return None
            if len(self._by_node.get(node, ())) >= GPUS_MAX:
                return None
            gpu = Gpu(node)
        return self._learn(gpu, index, pci, uuid)

    def has_address(self, node: str | None, pci: str) -> bool:
        """Whether a PCI address of a node is known as a GPU's."""
        return (node, normal_pci(pci)) in self._by_pci

    def addresses(self, node: str) -> list[str]:
        """Return the PCI addresses of a node's GPUs that are known."""
        return [gpu.pci for gpu in self._by_node.get(node, ()) if gpu.pci and gpu.merged is None]

    def at(self, node: str, index: int | None) -> Gpu | None:
        """Return the GPU of a slot."""
        return None if index is None else self._by_index.get((node, index))

    def index_of(self, node: str, uuid: str) -> int | None:
        """Return the index of a node's GPU; None if no signal has had both names."""
        gpu = self._by_uuid.get(uuid)
        return gpu.index if gpu is not None and gpu.node == node else None

    def unnamed(self, node: str) -> Gpu:
        """Return the GPU of a node that is reported without any name."""
        known = self._by_node.setdefault(node, [])
        for gpu in known:
            if gpu.is_unnamed() and gpu.merged is None:
                return gpu
        known.append(Gpu(node))
        return known[-1]

    def join_by_code(self, gpu: Gpu, code: int, now: float) -> Gpu:
        """Return the GPU that an error code is about, after merging duplicate records of it.

        A collector that reports only the address and one that reports only the UUID report one GPU:
        their names do not contradict each other, and the same code twice within seconds on two GPUs
        of one node is far rarer.
        """
        if now - gpu.codes.get(code, float("-inf")) <= JOIN_SECONDS:
            gpu.codes[code] = now
            return gpu
        for other in self._by_node.get(gpu.node, ()):
            if (
                other is gpu
                or other.merged is not None
                or abs(now - other.codes.get(code, float("-inf"))) > JOIN_SECONDS
            ):
                continue
            if all(
                getattr(gpu, name) is None or getattr(other, name) is None
                for name in ("index", "pci", "uuid")
            ):
                other.codes[code] = now
                return self.join(other, gpu)
        gpu.codes[code] = now
        return gpu

    def join(self, gpu: Gpu, other: Gpu) -> Gpu:
        """Merge the names of a duplicate record into a GPU's record, and return that."""
        if other is gpu:
            return gpu
        if not other.is_unnamed():  # one without names is used for the next such report, too
            other.merged = gpu
        return self._learn(gpu, other.index, other.pci, other.uuid)

    def _learn(self, gpu: Gpu, index: int | None, pci: str | None, uuid: str | None) -> Gpu:
        changed = (gpu.index is None and index is not None) or (gpu.pci is None and pci is not None)
        changed = changed or (gpu.uuid is None and uuid is not None)
        if changed:
            gpu.index = index if gpu.index is None else gpu.index
            gpu.pci, gpu.uuid = gpu.pci or pci, gpu.uuid or uuid
            self._add(gpu)
        return gpu

    def _add(self, gpu: Gpu) -> None:
        known = self._by_node.setdefault(gpu.node, [])
        if gpu not in known:
            known.append(gpu)
        if gpu.uuid is not None:
            self._by_uuid[gpu.uuid] = gpu
        if gpu.pci is not None:
            self._by_pci[gpu.node, gpu.pci] = gpu
        if gpu.index is not None:
            self._by_index[gpu.node, gpu.index] = gpu
