"""Compare PCI addresses, which drivers and tools spell in different ways."""

import re
from typing import Final

_PCI: Final = re.compile(
    r"(?:([0-9a-fA-F]{1,8}):)?([0-9a-fA-F]{1,2}):([0-9a-fA-F]{1,2})(?:\.[0-7])?"
)


def normal_pci(text: str) -> str:
    """Return a PCI address as `dddd:bb:dd` in lower case, without its function digit.

    Other text is returned unchanged.
    """
    match = _PCI.fullmatch(text.strip())
    if not match:
        return text
    domain, bus, device = match.groups()
    return f"{int(domain or '0', 16):04x}:{int(bus, 16):02x}:{int(device, 16):02x}"


def pci_function(text: str) -> str | None:
    """Return the function digit of a PCI address; None: the address has none."""
    return text.rpartition(".")[2] if _PCI.fullmatch(text.strip()) and "." in text else None
