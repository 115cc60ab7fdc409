"""Give one command for all nodes of a host list or a rack."""

from collections.abc import Mapping, Sequence

from detectors.witness.api.client import Client
from outrider.base.errors import InputError, OutriderError
from outrider.base.hostlist import compress, expand
from outrider.config.fleet import FleetSection
from outrider.config.site import Config
from outrider.model.coverage import host_list


def chosen_nodes(config: Config, given: str, *, is_rack: bool) -> list[str]:
    """Return the nodes of a host list, or of a list of racks.

    A single name is left for the witness to check, which also knows the nodes that were removed.

    Raises:
        InputError: it is no list, or `[fleet]` lacks one of its names.
    """
    fleet = config.get(FleetSection).nodes
    known = {node.rack if is_rack else node.node for node in fleet}
    try:
        names = [given] if given in known else list(dict.fromkeys(expand(given))) or [given]
    except ValueError as error:
        raise InputError(f"{given!r}: {error}") from None
    unknown = [name for name in names if not name or name not in known]
    if unknown and (is_rack or (fleet and len(names) > 1)):
        reason = f"has no {'rack' if is_rack else 'node'} {host_list(unknown)}; nothing was done"
        raise InputError(reason, file=str(config.path), key="fleet.nodes")
    return [node.node for node in fleet if node.rack in names] if is_rack else names


def send_for_each(
    client: Client, command: str, nodes: Sequence[str], body: Mapping[str, object]
) -> None:
    """Send a command for each node. Raise OutriderError, which says how far that has come."""
    for done, node in enumerate(nodes):
        try:
            client.post(f"/v1/{command}", {"node": node, **body})
        except OutriderError as error:
            if not done:
                raise
            raise OutriderError(f"{error}; it is done for {nodes_text(nodes[:done])}") from None


def nodes_text(nodes: Sequence[str]) -> str:
    """Return `node gpu01` or `nodes gpu[01-16]`."""
    return f"node {nodes[0]}" if len(nodes) == 1 else f"nodes {compress(nodes)}"
