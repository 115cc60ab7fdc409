"""The SDK's log. Each problem is logged once, so that monitoring never floods a job's log."""

import logging
import os

from outrider.base import rank_environment
from outrider.base.system import node_peers

NOT_SAVED_REMEDY = (
    "Let it load its own checkpoints after a restart, or see 'Which jobs are saved' in docs/sdk.md"
)
NO_SNAPSHOTS = (
    "OUTRIDER_SNAPSHOTS is not set: nothing is saved or restored, so a restart loses the steps; "
    "set it to a folder that all nodes share"
)

_LOG = logging.getLogger("outrider")
_logged: set[str] = set()
#: One for each warning that this process has logged for its node.
_claims: list[node_peers.Meeting] = []


def warn_once(key: str, message: str) -> None:
    """Log a warning, unless this process has logged one with the same `key`.

    A warning that another rank of the node has logged is not repeated, except by the node's first
    rank: launchers often show only its output.
    """
    if key not in _logged:
        _logged.add(key)
        if _claim(message) or not rank_environment.local_rank_of(os.environ):
            _LOG.warning("outrider: %s", message)


def warn_for_job(key: str, message: str) -> None:
    """Log a warning about the job's settings, which all ranks find, in the first rank only."""
    if not rank_environment.rank_of(os.environ)[0]:
        warn_once(key, message)


def _claim(message: str) -> bool:
    """Return whether no other living rank of this node's launcher has logged a message."""
    environment = os.environ
    if (rank_environment.node_ranks_of(environment) or 1) < 2:
        return True
    attempt = rank_environment.start_of(environment), rank_environment.restarts_of(environment)
    topic = os.getppid(), rank_environment.job_name(environment), attempt, message
    if (meeting := node_peers.meet(ascii(topic))) is None:
        return True
    if meeting.is_host:
        _claims.append(meeting)
    else:
        meeting.socket.close()
    return meeting.is_host


def info(message: str, *, always: bool = False) -> None:
    """Log an event that operators want to see: a snapshot written, a state restored.

    Args:
        always: also in a script that has not set up logging, where only warnings are shown.
    """
    is_hidden = always and not _LOG.isEnabledFor(logging.INFO)
    _LOG.log(logging.WARNING if is_hidden else logging.INFO, "outrider: %s", message)
