"""Derive from node_exporter's series the facts about network devices that the agent reads in /sys.

Bridges, tunnels and the ends of veth pairs lose their carrier whenever a container ends. Source of
the properties: Linux, `Documentation/ABI/testing/sysfs-class-net`.
"""

import re
from collections.abc import Mapping
from typing import Final

#: Metric -> the property of an interface that it shows.
PROPERTIES: Final = {
    "node_network_iface_id": "ifindex",
    "node_network_iface_link": "iflink",
    "node_network_protocol_type": "type",
    "node_network_address_assign_type": "addr_assign_type",
}
#: The series of an RDMA device with its model in the label `hca_type`: `MT` and its PCI device id.
RDMA_INFO: Final = "node_infiniband_info"
#: The models that are virtual functions, by the device tables of the drivers mlx4 and mlx5.
_VIRTUAL_MODELS: Final = frozenset(
    f"mt{device}"
    for device in (0x1004, 0x1012, 0x1014, 0x1016, 0x1018, 0x101A, 0x101C, 0x101E, 0xA2D3)
)
#: udev appends `v` and a number to the name of the physical function, if that is on this machine.
_VIRTUAL_FUNCTION_NAME: Final = re.compile(r"(?:en|ib)[ospP]\w*\dv\d+")
#: Values of `type` (`ARPHRD_*`).
_ETHERNET: Final = 1
_INFINIBAND: Final = 32
#: Values of `addr_assign_type`: burnt in, and set by software, as for the members of a bond.
_PERMANENT: Final = 0
_SET: Final = 3
#: Virtual devices claim 10 Gb/s at most, bytes a second.
_VIRTUAL_RATE_MAX: Final = 1.25e9
#: The names that the kernel and udev give to devices on a bus (systemd.net-naming-scheme).
_BUS_NAME: Final = re.compile(r"eth\d+|en[ospPxX]\w+|ib\d+|ib[ospP]\w+")


def has_physical_function(name: str, models: Mapping[str, str]) -> bool:
    """Return whether a device is a virtual function of a card of its machine.

    Args:
        models: the `hca_type` of each RDMA device of the machine.
    """
    if name not in models:
        return _VIRTUAL_FUNCTION_NAME.fullmatch(name) is not None
    virtual = {device for device, model in models.items() if model.lower() in _VIRTUAL_MODELS}
    return name in virtual and len(virtual) < len(models)


def is_on_bus(name: str, properties: Mapping[str, float], rate_bytes: float) -> bool | None:
    """Return whether an interface belongs to a network card; None: nothing shows it."""
    kind = properties.get("type", _ETHERNET)
    is_stacked = len({properties.get("ifindex"), properties.get("iflink")} - {None}) > 1
    if is_stacked or kind not in (_ETHERNET, _INFINIBAND):
        return False
    assigned = properties.get("addr_assign_type", _SET)
    if assigned == _PERMANENT or kind == _INFINIBAND:
        return True
    if assigned != _SET:
        return False
    if rate_bytes > _VIRTUAL_RATE_MAX or _BUS_NAME.fullmatch(name):
        return True
    return False if properties else None


def is_ipoib(name: str, properties: Mapping[str, float]) -> bool:
    """Return whether an interface is the IP side of an InfiniBand port."""
    return properties["type"] == _INFINIBAND if "type" in properties else name.startswith("ib")
