"""The protocol by which two nodes exchange copies of rank state.

For each copy the sender opens a connection:

    sender:   `CopyHeader`, signed as `outrider.snapshots.copy_wire` describes
    receiver: `GO_ON`, or `REFUSED`
    sender:   the copy, then its digest, signed; an empty one if the rank replaced it meanwhile
    receiver: `KEPT` if the copy arrived undamaged, else `NOT_KEPT`

The key is one that all nodes share, or, where they have credentials of their own, one for the
sender, the receiver and the rank. The receiver derives it from its credential; the sender gets it
from a witness, which has the rank's placement.

A rank gets a copy back with the key of the attempt that made it:

    rank:     `FetchRequest`
    receiver: {"length", "digest"}, signed with the same key; then the copy

The copies are not encrypted: the nodes' network must be trusted.
"""

from typing import Final

import msgspec

from collectors.agent.base.slots import ConnectedRank
from collectors.runtime.tenants import node_tenant
from outrider.model.job_keys import JobUser
from outrider.snapshots.digest import SLOW_KIND

NOT_KEPT: Final = b"0"
KEPT: Final = b"1"
GO_ON: Final = b"2"
REFUSED: Final = b"3"
#: Hashed and sent at a time: it stays in the processor's cache in between.
PIECE_BYTES: Final = 512 << 10
#: Time-out for a witness that is asked for a key, and for a peer that has shown none yet.
KEY_SECONDS: Final = 3.0


class CopyHeader(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the copy that follows.

    Attributes:
        streamed: the copy's length.
        digest: the kind of the digest that follows the copy.
        length: always 0; an agent of 0.5.0 refuses a header without it.
        sender: name of the node, if it has a credential of its own.
        tenant: that of the rank, as all nodes name it.
    """

    rank: ConnectedRank
    step: int
    streamed: int
    digest: str
    sender: str = ""
    tenant: int | str | None = None
    length: int = 0

    def rank_here(self) -> ConnectedRank:
        """Return the rank with the tenant that it has on the receiving node."""
        tenant = node_tenant(JobUser(self.rank.uid, self.tenant))
        if isinstance(tenant, int):
            return msgspec.structs.replace(self.rank, uid=tenant)
        return msgspec.structs.replace(self.rank, pod_tenant=tenant)


class FetchRequest(msgspec.Struct, frozen=True):
    """Asks for a slot's newest copy of the steps `first` to `last`.

    Attributes:
        fetch: name of the job; empty: the header is a `CopyHeader`.
        digest: the fastest kind that the rank can compute.
    """

    fetch: str = ""
    slot: int = 0
    first: int = 0
    last: int = 0
    digest: str = SLOW_KIND
