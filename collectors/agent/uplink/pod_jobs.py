"""Ask the witnesses which jobs the pods of this node belong to. Cost: one request for new pods."""

import contextlib
import threading
from collections.abc import Collection
from typing import Final
from urllib.parse import urlencode

import msgspec

from outrider.config.witness import Member
from outrider.protocol.pod_jobs import PATH, PODS_MAX, PodJob
from outrider.witness_client import REQUEST_ERRORS, WitnessClient

ANSWER_SECONDS: Final = 15.0
_ANSWER_BYTES_MAX: Final = 1024 * PODS_MAX


class PodJobLookup:
    """Keeps the answers. `update` never blocks; requests are made in a thread."""

    def __init__(self, node: str, token: str, witnesses: tuple[Member, ...]) -> None:
        #: Uid of a pod -> its job, as of the last `update`.
        self.jobs: dict[str, PodJob] = {}
        self._node = node
        self._token = token
        self._witnesses = witnesses
        self._answered: dict[str, PodJob] = {}
        self._asking = threading.Thread()

    def update(self, pods: Collection[str]) -> bool:
        """Ask about the node's pods that are new, and return whether `jobs` has changed."""
        before = self.jobs
        known = before | self._answered
        self.jobs = {uid: known[uid] for uid in pods if uid in known}
        if (new := sorted(set(pods) - known.keys())) and not self._asking.is_alive():
            self._asking = threading.Thread(
                target=self._ask, args=(new[:PODS_MAX],), name="pods' jobs", daemon=True
            )
            self._asking.start()
        return self.jobs != before

    def _ask(self, pods: list[str]) -> None:
        path = f"{PATH}?{urlencode({'node': self._node, 'uid': pods}, doseq=True)}"
        for witness in self._witnesses:
            with contextlib.suppress(*REQUEST_ERRORS):
                trust = witness.trust(as_node=True)
                client = WitnessClient(witness, trust, self._token, ANSWER_SECONDS)
                body = client.get(path, _ANSWER_BYTES_MAX)
                found = msgspec.json.decode(body, type=dict[str, PodJob])
                self._answered = {uid: found.get(uid, PodJob()) for uid in pods}
                return
