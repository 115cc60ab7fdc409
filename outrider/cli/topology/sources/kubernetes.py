"""Read `kubectl get nodes -o json`: labels of NVIDIA Topograph and of the cloud providers.

- switch: `network.topology.nvidia.com/leaf`, `.../block`, `fabric.topograph.run/tier-0`
- cables upwards from it: `.../spine`, `.../core`, `.../datacenter`, `fabric.topograph.run/tier-1`..
- NVLink domain: `.../accelerator`, `accelerator.topograph.run/domain`, `nvidia.com/gpu.clique`
- rack: `topology.kubernetes.io/rack`, else the NVLink domain
- power, where there are several: `topology.kubernetes.io/zone`

Source: NVIDIA Topograph, "node labels and annotations" (both generations of names); Kubernetes,
    "well-known labels".
"""

import re
from itertools import pairwise
from typing import Any

import msgspec

from outrider.base.errors import InputError
from outrider.base.json_types import JsonObject
from outrider.cli.topology.discovered import DiscoveredSite

_NVIDIA = "network.topology.nvidia.com/"
_CLIQUE = "nvidia.com/gpu.clique"
_DOMAIN = (_NVIDIA + "accelerator", "accelerator.topograph.run/domain", _CLIQUE)
_RACK = ("topology.kubernetes.io/rack", *_DOMAIN)
_ZONE = ("topology.kubernetes.io/zone", "failure-domain.beta.kubernetes.io/zone")
#: Tiers of switches from the lowest up, by the names of the first and of the second generation.
_TIERS = (("leaf", "block"), ("spine",), ("core", "datacenter"))
_TIER = re.compile(r"fabric\.topograph\.run/tier-(\d{1,3})")
_NUMBER = re.compile(r"[0-9]{1,4}")
_GPU_RESOURCES = ("nvidia.com/gpu", "amd.com/gpu")


def read(content: Any, file: str, *, uses_capacity: bool = True) -> DiscoveredSite:
    """Read a list of nodes, or a single one.

    Args:
        uses_capacity: take it for the GPUs of a node without labels, though it may count shares.
    """
    items = content.get("items", [content]) if isinstance(content, dict) else content
    if not isinstance(items, list):
        raise InputError("must be a list of nodes", file=file, key="items")
    site = DiscoveredSite()
    for index, item in enumerate(items):
        _node(item, f"items[{index}]", file, site, uses_capacity=uses_capacity)
    if len({node.power for node in site.nodes.values()}) == 1:
        # A zone that all nodes share distinguishes none.
        for name, node in site.nodes.items():
            site.nodes[name] = msgspec.structs.replace(node, power=None)
    return site


def _node(
    item: Any, location: str, file: str, site: DiscoveredSite, *, uses_capacity: bool
) -> None:
    def table(value: Any, key: str) -> JsonObject:
        if not isinstance(value, dict):
            raise InputError("must be an object", file=file, key=f"{location}.{key}".rstrip("."))
        return value

    item = table(item, "")
    if item.get("kind", "Node") != "Node":
        site.notes.append(f"{file}: items of the kind {str(item['kind'])[:60]!r} are left out")
        return
    meta = table(item.get("metadata"), "metadata")
    name = meta.get("name")
    if not isinstance(name, str) or not name:
        raise InputError("is missing", file=file, key=f"{location}.metadata.name")
    labels = {
        key: str(value) for key, value in table(meta.get("labels") or {}, "metadata.labels").items()
    }
    status = table(item.get("status") or {}, "status")
    if not labels.get(_CLIQUE, "").partition(".")[0].strip("0-"):
        labels.pop(_CLIQUE, None)  # GPUs outside a cluster have the nil UUID
    capacity = table(status.get("capacity") or {}, "status.capacity")
    tiers = _tiers(labels)
    addresses = status.get("addresses") or []
    if not isinstance(addresses, list):
        raise InputError("must be a list", file=file, key=f"{location}.status.addresses")
    internal = [
        entry.get("address")
        for entry in addresses
        if isinstance(entry, dict) and entry.get("type") == "InternalIP"
    ]
    site.add_node(
        name,
        rack=_first(labels, _RACK),
        power=_first(labels, _ZONE),
        switch=tiers[0] if tiers else None,
        address=next((address for address in internal if isinstance(address, str)), None),
        nvlink_domain=_first(labels, _DOMAIN),
        gpus=_whole_gpus(_gpu_count(capacity, location, file) * uses_capacity, capacity, labels),
    )
    site.links |= {(lower, upper) for lower, upper in pairwise(tiers) if lower != upper}


def _tiers(labels: dict[str, str]) -> list[str]:
    """Return the switches above a node, the nearest first."""
    numbered = {
        int(match[1]): value
        for key, value in labels.items()
        if (match := _TIER.fullmatch(key)) and value
    }
    if numbered:
        return [numbered[tier] for tier in sorted(numbered)]
    switches = [_first(labels, tuple(_NVIDIA + name for name in names)) for names in _TIERS]
    return [switch for switch in switches if switch]


def _first(labels: dict[str, str], keys: tuple[str, ...]) -> str | None:
    return next((labels[key] for key in keys if labels.get(key)), None)


def _whole_gpus(offered: int, capacity: JsonObject, labels: dict[str, str]) -> int:
    """Return the number of a node's GPUs; 0: unknown, so that its agent counts them.

    With time-slicing, MPS or MIG, the device plugin offers shares. Source: k8s-device-plugin,
    "Shared Access to GPUs" and the labels of GPU feature discovery.
    """
    has_slices = any(
        key.startswith("nvidia.com/mig-") and str(count) != "0" for key, count in capacity.items()
    )
    if has_slices or "-MIG-" in labels.get("nvidia.com/gpu.product", ""):
        return 0
    count = labels.get("nvidia.com/gpu.count", "")
    return int(count) if _NUMBER.fullmatch(count) else offered


def _gpu_count(capacity: JsonObject, location: str, file: str) -> int:
    for key in _GPU_RESOURCES:
        if key in capacity:
            if not _NUMBER.fullmatch(str(capacity[key])):
                raise InputError(
                    f"must be a number of GPUs, not {capacity[key]!r}",
                    file=file,
                    key=f"{location}.status.capacity.{key}",
                )
            return int(capacity[key])
    return 0
