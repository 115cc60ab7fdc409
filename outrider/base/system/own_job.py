"""Whose job this process belongs to, for its node's agent. Standard library only."""

import contextlib
import functools
import os
from pathlib import Path
from typing import Final

from outrider.base.rank_environment import owner_of

#: In every pod that mounts its service account.
NAMESPACE_FILE: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


@functools.cache
def own_owner() -> dict[str, str]:
    """Return the user, account, partition and namespace, as far as they are known."""
    environment = dict(os.environ)
    with contextlib.suppress(OSError, ValueError):
        environment.setdefault("POD_NAMESPACE", NAMESPACE_FILE.read_text(encoding="ascii").strip())
    return owner_of(environment)
