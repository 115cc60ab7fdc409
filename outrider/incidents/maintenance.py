"""The key of a maintenance window that covers one fault class on one node."""

from outrider.catalogue import FAULTS


def silence_key(node: str, fault: str) -> str:
    """Return `gpu07/node.fan`."""
    return f"{node}/{fault}"


def split_key(key: str) -> tuple[str, str]:
    """Return the node or job of a window, and its fault class; empty: it covers all."""
    node, _, fault = key.rpartition("/")
    return (node, fault) if node and fault in FAULTS else (key, "")
