"""Credentials of single nodes, derived from one key that only witnesses have.

A node's secret is a keyed hash of its name and a generation, so witnesses need no list of nodes:
they compute the secret again. A node that is taken over can report about itself only, because it
cannot compute the secret of another one. Bearer token and heartbeat key are hashes of the secret,
so a token that is read on an unencrypted connection does not sign heartbeats.

The generation is the time of issue, in milliseconds since 1970. A revocation names the newest
generation that is refused, so credentials issued later are valid.

The launcher key is the same on all nodes. Agents derive from it a secret for each tenant and job,
which the launchers of `outrider run` prove to each other.
"""

import os
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2s
from hmac import compare_digest
from typing import Final
from urllib.parse import quote, unquote

#: Of a line of a file. One of a later format begins with `formats.MARK`, as no name can.
CREDENTIAL_FORMAT: Final = 1
#: First part of a bearer token of one node; other tokens are hexadecimal.
TOKEN_PREFIX: Final = "node."  # noqa: S105 - not a secret
#: In place of a node's name: a service beside the witnesses, which reports about all nodes.
EVERY_NODE: Final = "*"
#: Longest node name.
NAME_MAX: Final = 256
SECRET_BYTES: Final = 32
#: Nodes whose newest credential a witness remembers.
REMEMBERED_MAX: Final = 65_536
#: No credential has a higher generation.
GENERATION_MAX: Final = 1 << 59


@dataclass(frozen=True, slots=True)
class NodeCredential:
    """Credential of one node.

    Attributes:
        generation: when it was issued, milliseconds since 1970.
    """

    node: str
    generation: int
    secret: bytes

    @property
    def token(self) -> str:
        """Return the bearer token for requests to witnesses."""
        proof = _derive(self.secret, b"token").hex()
        return f"{TOKEN_PREFIX}{self.generation}.{quote(self.node, safe='')}.{proof}"

    @property
    def heartbeat_key(self) -> bytes:
        """Return the key that signs this node's heartbeats."""
        return _derive(self.secret, b"beat")

    def copy_key(self, sender: str, job: str, rank: int) -> bytes:
        """Return the key with which another node signs copies of a rank that this node keeps."""
        parts = (quote(sender, safe=""), quote(job, safe=""), str(rank))
        return _derive(self.secret, b"copies", "/".join(parts).encode())

    def to_line(self) -> str:
        """Return the credential as a line of a file."""
        return f"{quote(self.node, safe='')} {self.generation} {self.secret.hex()}"

    @staticmethod
    def from_line(line: str) -> NodeCredential:
        """Read what `to_line` returned. Raises ValueError."""
        name, generation, secret = line.split()
        credential = NodeCredential(unquote(name), int(generation), bytes.fromhex(secret))
        if len(credential.secret) != SECRET_BYTES or not 0 < len(credential.node) <= NAME_MAX:
            raise ValueError("not a credential")
        return credential


def issue_credential(key: bytes, node: str, generation: int) -> NodeCredential:
    """Derive the credential of a node from the site's key."""
    secret = _derive(key, b"node", generation.to_bytes(8, "big") + node.encode())
    return NodeCredential(node, generation, secret)


def launcher_key(key: bytes) -> bytes:
    """Derive a launcher key from a key of the site."""
    return _derive(key, b"launcher")


def job_secret(key: bytes, tenant: int | str, job: str) -> bytes:
    """Derive the secret of a tenant's job from a launcher key."""
    return _derive(key, b"job", f"{tenant}/{job}".encode(errors="surrogatepass"))


def wrap_keys(keys: Sequence[bytes], heartbeat_key: bytes) -> bytes:
    """Encrypt keys for one node: a MAC, a nonce, and each key with a pad that is used once.

    The node's heartbeat key is never sent, so this holds without TLS.
    """
    nonce = os.urandom(SECRET_BYTES)
    body = nonce + b"".join(_padded(keys, heartbeat_key, nonce))
    return _derive(heartbeat_key, b"wrap-mac", body) + body


def unwrap_keys(wrapped: bytes, heartbeat_key: bytes) -> tuple[bytes, ...]:
    """Return what `wrap_keys` got. Raises ValueError."""
    mac, body = wrapped[:SECRET_BYTES], wrapped[SECRET_BYTES:]
    if not compare_digest(mac, _derive(heartbeat_key, b"wrap-mac", body)):
        raise ValueError("the keys are not for this node")
    nonce, *keys = (body[at : at + SECRET_BYTES] for at in range(0, len(body), SECRET_BYTES))
    return _padded(keys, heartbeat_key, nonce)


def _padded(keys: Sequence[bytes], heartbeat_key: bytes, nonce: bytes) -> tuple[bytes, ...]:
    pads = (_derive(heartbeat_key, b"wrap-pad", nonce + b"%d" % at) for at in range(len(keys)))
    return tuple(
        bytes(a ^ b for a, b in zip(key, pad, strict=True))
        for key, pad in zip(keys, pads, strict=True)
    )


def _derive(key: bytes, purpose: bytes, message: bytes = b"") -> bytes:
    return blake2s(message, key=key, person=purpose).digest()


@dataclass(frozen=True, slots=True)
class AgentCredential:
    """What one agent proves its identity with.

    Attributes:
        generation: of the node's own credential; 0: token and key are shared by all nodes.
        keys: the first one signs heartbeats; all are accepted from other nodes.
        own: the node's own credential; None: it uses the shared token and key.
    """

    token: str
    keys: tuple[bytes, ...]
    generation: int = 0
    own: NodeCredential | None = None


class NodeKeys:
    """Verifies credentials of nodes, for one witness.

    Args:
        keys: of the site. A credential derived from any of them is valid, so that they can be
            rotated.

    Attributes:
        revocations: how often the revoked credentials have changed.
    """

    def __init__(self, keys: tuple[bytes, ...]) -> None:
        self.revocations = 0
        self._keys = keys
        self._revoked: dict[str, int] = {}
        #: Node -> the newest credential with which it has sent a request.
        self._newest: OrderedDict[str, NodeCredential] = OrderedDict()
        #: Node -> generation, token and heartbeat keys of that credential, derived only once.
        self._derived: dict[str, tuple[int, str, tuple[bytes, ...]]] = {}

    def set_revoked(self, revoked: Mapping[str, int]) -> None:
        """Replace the revocations: node -> newest generation that is refused."""
        self.revocations += revoked != self._revoked
        self._revoked = dict(revoked)

    def newest(self, node: str) -> NodeCredential | None:
        """Return the newest credential that a node has used since this witness started."""
        return self._newest.get(node)

    def issue(self, node: str, generation: int) -> NodeCredential | None:
        """Return a node's credential of one generation; None: it is revoked."""
        return next(iter(self._candidates(node, generation)), None)

    def heartbeat_keys(self, node: str, generation: int) -> tuple[bytes, ...]:
        """Return the keys that may have signed a node's heartbeat; none if it is revoked."""
        known = self._derived.get(node)
        if known is not None and self._revoked.get(node, 0) < generation == known[0]:
            return known[2]
        return tuple(credential.heartbeat_key for credential in self._candidates(node, generation))

    def wrapped_launcher_keys(self, token: str, shared_keys: Sequence[bytes]) -> bytes | None:
        """Return the launcher keys, wrapped for a token's node; None: it is no node's token.

        Args:
            shared_keys: heartbeat keys of the nodes that have no credential of their own.
        """
        if (node := self.node_of(token)) is None:
            return None
        generation = int(token.removeprefix(TOKEN_PREFIX).partition(".")[0])
        own = next(
            candidate
            for candidate in self._candidates(node, generation)
            if compare_digest(candidate.token, token)
        )
        keys = [launcher_key(key) for key in (*self._keys, *shared_keys)]
        return wrap_keys(keys, own.heartbeat_key)

    def node_of(self, token: str) -> str | None:
        """Return the node whose credential a bearer token proves, or None."""
        if not token.startswith(TOKEN_PREFIX) or not token.isascii():
            return None
        generation, _, rest = token.removeprefix(TOKEN_PREFIX).partition(".")
        name = unquote(rest.rpartition(".")[0])
        if not generation.isdecimal() or len(generation) > 18 or not 0 < len(name) <= NAME_MAX:
            return None
        known = self._derived.get(name)
        if known and self._revoked.get(name, 0) < known[0] and compare_digest(known[1], token):
            return name
        for candidate in self._candidates(name, int(generation)):
            if compare_digest(candidate.token, token):
                self._remember(candidate)
                return name
        return None

    def _candidates(self, node: str, generation: int) -> tuple[NodeCredential, ...]:
        """Return the credentials that the site's keys give for a node."""
        if not self._revoked.get(node, 0) < generation <= GENERATION_MAX:
            return ()
        return tuple(issue_credential(key, node, generation) for key in self._keys)

    def _remember(self, credential: NodeCredential) -> None:
        known = self._newest.get(credential.node)
        if known is None or known.generation < credential.generation:
            node, generation = credential.node, credential.generation
            self._newest[node] = credential
            self._derived[node] = (
                generation,
                credential.token,
                self.heartbeat_keys(node, generation),
            )
            while len(self._newest) > REMEMBERED_MAX:
                del self._derived[self._newest.popitem(last=False)[0]]
