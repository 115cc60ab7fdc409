"""Section `[security]`: files with keys and tokens.

A secret is never part of the configuration or of a message.
"""

import ipaddress
import os
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from outrider.base.errors import InputError
from outrider.base.shell_commands import outrider_command
from outrider.base.system.atomic_files import replace_file
from outrider.base.user_text import decode
from outrider.config.paths import SitePath
from outrider.model.formats import check_format, marked_format
from outrider.protocol.credentials import (
    CREDENTIAL_FORMAT,
    EVERY_NODE,
    AgentCredential,
    NodeCredential,
    issue_credential,
)


class Team(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A team whose members may view and control only certain jobs.

    ```toml
    [[security.teams]]
    name = "vision"
    jobs = ["vision-*"]
    operator_token_file = "secrets/vision-operator"
    ```
    """

    #: Name in the audit log.
    name: str
    #: Names of the team's jobs; `*` matches any text.
    jobs: tuple[str, ...] = ()
    #: Kubernetes namespaces whose jobs belong to the team. They must be among those of
    #: `[[alerts.kubernetes]]`, and the witnesses must run in that cluster.
    namespaces: tuple[str, ...] = ()
    #: Bearer token for read access to the team's jobs and their incidents.
    viewer_token_file: SitePath = ""
    #: Bearer token that also allows operator commands on the team's jobs and incidents.
    operator_token_file: SitePath = ""
    #: Groups of `[security.proxy]` whose members are its viewers.
    viewer_groups: tuple[str, ...] = ()
    #: Groups whose members are its operators.
    operator_groups: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not (self.jobs or self.namespaces):
            raise ValueError("a team needs jobs or namespaces")


class LoginProxy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A reverse proxy that authenticates users, for example by OIDC, and names them in headers.

    Its headers are trusted only if `addresses` or `secret_file` is set; if both are, both must
    match.
    """

    #: Addresses or networks from which the proxy connects. Any program at these addresses can claim
    #: to be any user.
    addresses: tuple[str, ...] = ()
    #: File with a secret that the proxy sends in the header `Outrider-Proxy-Secret`.
    secret_file: SitePath = ""
    #: Header with the person's name, which the audit log shows.
    user_header: str = "X-Forwarded-User"
    #: Header with the person's groups, separated by commas.
    groups_header: str = "X-Forwarded-Groups"
    #: Groups whose members are viewers of the whole site.
    viewer_groups: tuple[str, ...] = ()
    #: Groups whose members are operators of the whole site.
    operator_groups: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for address in self.addresses:
            ipaddress.ip_network(address)


class SecuritySection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Files with keys and tokens.

    Each file contains secrets of 16 to 32 bytes in hexadecimal, one per line. The first is used to
    sign or send, all are accepted: to rotate a secret, add the new one first. Create a file with
    `openssl rand -hex 32 > FILE; chmod 600 FILE`.
    """

    #: Key from which each node's own credential is derived. Needed by witnesses and by
    #: `outrider enroll`. It must not be on a GPU node: anyone who has it can impersonate any node.
    node_key_file: SitePath = ""
    #: Credential of this node, written by `outrider enroll`. With it the node can report about
    #: itself and its own jobs only.
    node_credential_file: SitePath = ""
    #: Key that signs heartbeats (keyed BLAKE2s), shared by all nodes without a credential of their
    #: own. Omit it if every node has its own credential.
    heartbeat_key_file: SitePath = ""
    #: Bearer token with which agents send signals and fetch orders, shared by all nodes without a
    #: credential of their own. Any node with this token can impersonate all the others.
    agent_token_file: SitePath = ""
    #: Bearer token of operators, who may approve, acknowledge and pause.
    operator_token_file: SitePath = ""
    #: Bearer token for read access: status, incidents, console and metrics.
    viewer_token_file: SitePath = ""
    #: Bearer token for Prometheus, which reads the metrics of all services and nothing else. Agents
    #: accept it in place of the viewers' token.
    metrics_token_file: SitePath = ""
    #: Bearer token for the metrics of agents, in place of both: then a GPU node needs no token that
    #: a witness accepts.
    agent_metrics_token_file: SitePath = ""
    #: Kubernetes service account, as `NAMESPACE/NAME`, whose pods get the credential of their node
    #: from the witnesses. Requires `node_key_file`.
    enroll_account: str = ""
    #: Teams with access to their own jobs.
    teams: tuple[Team, ...] = ()
    #: User login through a reverse proxy.
    proxy: LoginProxy = LoginProxy()

    def __post_init__(self) -> None:
        if self.enroll_account and not (self.node_key_file and self.enroll_account.count("/") == 1):
            raise ValueError("enroll_account must be NAMESPACE/NAME, and needs node_key_file")
        groups = any(party.viewer_groups or party.operator_groups for party in self.parties())
        if groups and not (self.proxy.addresses or self.proxy.secret_file):
            raise ValueError("groups need proxy.addresses or proxy.secret_file")

    def parties(self) -> tuple[LoginProxy | Team, ...]:
        """Return all that give roles to groups: the site's proxy, and the teams."""
        return self.proxy, *self.teams

    @property
    def has_metrics_token(self) -> bool:
        """Whether an agent's metrics need a token."""
        return any((self.agent_metrics_token_file, self.metrics_token_file, self.viewer_token_file))

    def agent_metrics_tokens(self) -> tuple[str, ...]:
        """Return the tokens that read an agent's metrics; none: anyone may. Raises InputError."""
        path = self.agent_metrics_token_file or self.metrics_token_file or self.viewer_token_file
        return read_secrets(Path(path)) if path else ()

    def metrics_tokens(self) -> tuple[str, ...]:
        """Return the tokens that read only metrics, if there are any. Raises InputError."""
        return self._lines("metrics_token_file") if self.metrics_token_file else ()

    def node_keys(self) -> tuple[bytes, ...]:
        """Return the keys for nodes' credentials, the one to derive with first. Raises InputError.

        None if nodes have no credentials of their own.
        """
        lines = self._lines("node_key_file") if self.node_key_file else ()
        return tuple(bytes.fromhex(line) for line in lines)

    def shared_by_nodes(self) -> tuple[tuple[bytes, ...], tuple[str, ...]]:
        """Return heartbeat keys and tokens that all nodes share. Raises InputError.

        Both are empty if nodes must have credentials of their own.
        """
        if self.node_key_file and not (self.heartbeat_key_file or self.agent_token_file):
            return (), ()
        return self.heartbeat_keys(), self.agent_tokens()

    def agent_credential(self, node: str) -> AgentCredential:
        """Return what the agent of a node proves its identity with. Raises InputError."""
        if not self.node_credential_file:
            return AgentCredential(self.agent_tokens()[0], self.heartbeat_keys())
        path = Path(self.node_credential_file)
        credentials = read_credentials(path)
        own = [credential for credential in credentials if credential.node == node]
        if not own:
            text = f"has no credential of {node}: {outrider_command('enroll', node)}"
            if len(names := {credential.node for credential in credentials}) == 1:
                text += f"; if this machine is {names.pop()}, give that name with --node"
            raise InputError(text, file=str(path))
        newest = max(own, key=lambda credential: credential.generation)
        return AgentCredential(newest.token, (newest.heartbeat_key,), newest.generation, newest)

    def service_token(self) -> str:
        """Return the token with which a service beside the witnesses sends signals.

        Raises InputError.
        """
        if self.agent_token_file or not self.node_key_file:
            return self.agent_tokens()[0]
        return self.issue(EVERY_NODE).token

    def issue(self, node: str) -> NodeCredential:
        """Issue a credential of a node. Raises InputError."""
        if not self.node_key_file:
            raise InputError("is not set", key="security.node_key_file")
        return issue_credential(self.node_keys()[0], node, _generation())

    def heartbeat_keys(self) -> tuple[bytes, ...]:
        """Return the keys, the one to sign with first. Raises InputError."""
        return tuple(bytes.fromhex(line) for line in self._lines("heartbeat_key_file"))

    def agent_tokens(self) -> tuple[str, ...]:
        """Return the agents' tokens, the one to send first. Raises InputError."""
        return self._lines("agent_token_file")

    def operator_tokens(self) -> tuple[str, ...]:
        """Return the operators' tokens. Raises InputError."""
        return self._lines("operator_token_file")

    def viewer_tokens(self) -> tuple[str, ...]:
        """Return the viewers' tokens. Raises InputError."""
        return self._lines("viewer_token_file")

    def _lines(self, name: str) -> tuple[str, ...]:
        path = getattr(self, name)
        if not path:
            raise InputError("is not set", key=f"security.{name}")
        return read_secrets(Path(path))


def read_secrets(path: Path) -> tuple[str, ...]:
    """Return the secrets in a file. Error messages never contain one.

    Raises:
        InputError: the file is unreadable, accessible to all users, empty, or not hexadecimal with
            16 to 32 bytes per line.
    """
    lines = read_private_lines(path)
    for number, line in enumerate(lines, 1):
        try:
            size = len(bytes.fromhex(line))
        except ValueError:
            raise InputError("is not hexadecimal", file=str(path), line=number) from None
        if not 16 <= size <= 32:
            raise InputError(
                f"is {size} bytes, a secret has 16 to 32 bytes", file=str(path), line=number
            )
    return lines


def read_credentials(path: Path) -> tuple[NodeCredential, ...]:
    """Return the nodes' credentials in a file. Error messages never contain one.

    Raises:
        InputError: the file is unreadable, accessible to all users or empty, or a line is not a
            credential.
    """
    found = []
    for number, line in enumerate(read_private_lines(path), 1):
        check_format(marked_format(line), CREDENTIAL_FORMAT, f"{path}:{number}")
        try:
            found.append(NodeCredential.from_line(line))
        except ValueError:
            reason = "is not a credential that `outrider enroll` wrote"
            raise InputError(reason, file=str(path), line=number) from None
    return tuple(found)


def read_private_lines(path: Path) -> tuple[str, ...]:
    """Return the lines of a file that only its owner and group can read. Raises InputError."""
    try:
        text = decode(path.read_bytes())
        mode = path.stat().st_mode
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=str(path)) from None
    if not text.isascii():
        raise InputError("is not hexadecimal", file=str(path))
    if mode & 0o007:
        raise InputError(
            f"is open to everybody (mode {mode & 0o777:03o}): chmod 600", file=str(path)
        )
    lines = tuple(line.strip() for line in text.splitlines() if line.strip())
    if not lines:
        raise InputError("holds no secret", file=str(path))
    return lines


def credential_lines(credentials: Iterable[NodeCredential]) -> str:
    """Return the contents of a `node_credential_file`."""
    return "".join(f"{credential.to_line()}\n" for credential in credentials)


def _generation() -> int:
    """Return the generation of a credential that is issued now."""
    return int(time.time() * 1000)


def write_secret(path: Path, text: str = "") -> None:
    """Write a file with mode 0600; keep an existing one. Default: a new secret of 32 bytes."""
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return
    with os.fdopen(handle, "w", encoding="ascii") as file:
        file.write(text or f"{os.urandom(32).hex()}\n")


def replace_secret(path: Path, text: str) -> None:
    """Write a file with mode 0600 in place of an existing one. Raises InputError."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, text.encode(), private=True)
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(path)) from None
