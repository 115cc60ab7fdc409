"""Classify the network address that a setting names."""

import ipaddress


def is_loopback(address: str) -> bool:
    """Return whether only this machine can reach a listener at an address."""
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return address == "localhost"
