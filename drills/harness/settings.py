"""Parts of the configuration of a site on one machine, and its secrets."""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from drills.harness.ports import free_port
from outrider.config.security import (
    SecuritySection,
    credential_lines,
    replace_secret,
    write_secret,
)
from outrider.config.witness import Member

#: File in `<folder>/secrets` -> its key in `[security]`.
SECRETS = {"operator": "operator_token_file", "viewer": "viewer_token_file"}
#: The same for what nodes prove their identity with: shared by all, or each node's own.
SHARED = {"heartbeat": "heartbeat_key_file", "agent": "agent_token_file"}
OWN = {"node-key": "node_key_file", "nodes": "node_credential_file"}


def free_members(count: int, address: str = "127.0.0.1") -> tuple[Member, ...]:
    """Return witnesses w1, w2, .. at `address`, with free ports."""
    return tuple(
        Member(
            name=f"w{number}", address=address, http_port=free_port(), heartbeat_port=free_port()
        )
        for number in range(1, count + 1)
    )


def make_secrets(folder: Path, nodes: Iterable[str] = ()) -> None:
    """Create missing secrets, as `outrider up` does.

    Args:
        nodes: those that get credentials of their own; none: all nodes share a token and a key.
    """
    names = [*SECRETS, "node-key"] if nodes else [*SECRETS, *SHARED]
    for name in names:
        write_secret(folder / "secrets" / name)
    if nodes:
        security = SecuritySection(node_key_file=str(folder / "secrets" / "node-key"))
        lines = credential_lines(security.issue(node) for node in nodes)
        replace_secret(folder / "secrets" / "nodes", lines)


def watch_settings(
    folder: Path, members: Sequence[Member], ledger: str = "", *, own_credentials: bool = False
) -> str:
    """Return `[witness]`, `[ledger]` and `[security]` of a site with all files in `folder`.

    Args:
        ledger: more lines of `[ledger]`; without them it is SQLite in `folder`.
        own_credentials: nodes have credentials of their own.
    """
    files = SECRETS | (OWN if own_credentials else SHARED)
    named = "".join(
        f'[[witness.members]]\nname = "{member.name}"\naddress = "{member.address}"\n'
        f"http_port = {member.http_port}\nheartbeat_port = {member.heartbeat_port}\n"
        f'tls_cert = "{member.tls_cert}"\ntls_key = "{member.tls_key}"\n'
        f'tls_ca = "{member.tls_ca}"\n'
        for member in members
    )
    keys = "".join(f'{key} = "{folder}/secrets/{name}"\n' for name, key in files.items())
    return (
        f'[witness]\nstate_dir = "{folder}/witness"\nshared_vantage_ok = true\n{named}'
        f'[ledger]\npath = "{folder}/witness/ledger.db"\n{ledger}\n[security]\n{keys}'
    )


def node_settings(node: str, **keys: str | int | Mapping[str, str]) -> str:
    """Return a node's table in `[fleet]`."""

    def written(value: str | int | Mapping[str, str]) -> str:
        if not isinstance(value, Mapping):
            return json.dumps(value)
        return "{ " + ", ".join(f"{key} = {written(item)}" for key, item in value.items()) + " }"

    lines = "".join(f"{key} = {written(value)}\n" for key, value in keys.items())
    return f'\n[[fleet.nodes]]\nnode = "{node}"\n{lines}'


def etcd_settings(folder: Path, endpoints: Iterable[str]) -> str:
    """Return the lines of `[ledger]` for an etcd; its entries are signed with the nodes' key."""
    return (
        f'backend = "etcd"\nendpoints = {json.dumps(list(endpoints))}\n'
        f'key_file = "{folder}/secrets/node-key"\n'
    )


def webhook_settings(folder: Path, name: str, url: str) -> str:
    """Return the table of a target of webhooks, and create its secret if that is missing."""
    secret = folder / "secrets" / "webhook"
    write_secret(secret)
    return f'[[alerts.targets]]\nname = "{name}"\nurl = "{url}"\nsecret_files = ["{secret}"]\n'
