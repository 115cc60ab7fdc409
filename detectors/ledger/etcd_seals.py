"""Sign the ledger's values in etcd, so that write access to etcd cannot trigger actions.

Signing outbox rows alone would not do: forged votes, jobs or approvals would make the leader order
an action in good faith. So every entry of the log, every vote and the base are signed. A signature
covers the key and the revision that its writer had seen, so a value cannot be moved to another key,
or written again much later.
"""

import hmac
from hashlib import blake2b
from typing import Final

TAG_BYTES: Final = 32
REVISION_BYTES: Final = 8
#: Revisions that other writers may make while a value is on its way: seconds' worth in the worst
#: flood, eight minutes' worth at a quiet site.
REVISIONS_LATE_MAX: Final = 2_000


class Seals:
    """Signs with the first of `keys` and accepts all. Without keys values stay as they are."""

    def __init__(self, keys: tuple[bytes, ...]) -> None:
        self._keys = keys

    def seal(self, key: str, value: bytes, revision: int) -> bytes:
        """Return what to store under `key`. `revision`: the newest that the writer has seen."""
        if not self._keys:
            return value
        signed = revision.to_bytes(REVISION_BYTES, "big") + value
        return signed + _tag(self._keys[0], key, signed)

    def unseal(self, key: str, stored: bytes, revision: int) -> bytes | None:
        """Return the value that was stored in `revision`; None: it is forged or a stale copy."""
        if not self._keys:
            return stored
        signed = stored[:-TAG_BYTES]
        tag = stored[-TAG_BYTES:]
        if not any(hmac.compare_digest(_tag(secret, key, signed), tag) for secret in self._keys):
            return None
        late = revision - int.from_bytes(signed[:REVISION_BYTES], "big")
        return signed[REVISION_BYTES:] if 0 < late <= REVISIONS_LATE_MAX else None

    def is_outdated(self, written: int, revision: int) -> bool:
        """Return whether what was stored in `written` should have expired by `revision`.

        The lease of a key is not signed: write access to etcd can keep a value for ever.
        """
        return bool(self._keys) and revision - written > REVISIONS_LATE_MAX


def _tag(secret: bytes, key: str, signed: bytes) -> bytes:
    name = key.encode()
    message = len(name).to_bytes(4, "big") + name + signed
    return blake2b(message, key=secret, person=b"ledger", digest_size=TAG_BYTES).digest()
