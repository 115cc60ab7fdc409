"""The hand-over of a council's state."""

import json
from pathlib import Path

from detectors.core.leader.council import Council
from detectors.core.leader.stored_state import decode_state, encode_state


def successor_of(council):
    """Return the next leader's council, before it has read jobs and votes."""
    state = decode_state(encode_state(council.state))
    return Council(council.cluster.fleet, council.policy, council.quorum.witnesses, state)


def state_of_version_4(name):
    """Return what the council of commit 1162ed55 stored in a situation."""
    return json.loads((Path(__file__).parents[1] / f"core/stored_states/{name}.json").read_text())
