"""The site's keys from which this agent derives the secrets of its users' launchers.

Nodes that share the heartbeat key derive them from it. A node with a credential of its own gets
them from a witness, ahead of time, so that a job also starts while no witness answers.
"""

import contextlib
import math
import threading
from collections.abc import Callable
from typing import Final

import msgspec

from outrider.config.witness import Member
from outrider.model.job_keys import Tenant
from outrider.protocol.credentials import AgentCredential, job_secret, launcher_key, unwrap_keys
from outrider.witness_client import REQUEST_ERRORS, WitnessClient

#: Time between two requests: after an answer, without one, and while a launcher waits. Seconds.
REFRESH_SECONDS: Final = 3600.0
RETRY_SECONDS: Final = 60.0
WANTED_SECONDS: Final = 2.0
ANSWER_SECONDS: Final = 5.0
_ANSWER_BYTES_MAX: Final = 8192


class _Answer(msgspec.Struct):
    keys: bytes


class LauncherKeys:
    """Keeps the keys. Its methods never block; requests are made in a thread."""

    def __init__(
        self,
        credential: AgentCredential,
        witnesses: tuple[Member, ...],
        monotonic: Callable[[], float],
    ) -> None:
        self._credential = credential
        self._witnesses = witnesses
        self._monotonic = monotonic
        #: None: no witness has answered.
        self._keys = None if credential.own else tuple(map(launcher_key, credential.keys))
        self._asked_t = -math.inf
        self._asking = threading.Thread()

    def secrets(self, tenant: Tenant, job: str) -> list[bytes] | None:
        """Return the secrets of a tenant's job; None: no witness has answered yet."""
        if self._keys is None:
            self._ask_after(WANTED_SECONDS)
        keys = self._keys
        return None if keys is None else [job_secret(key, tenant, job) for key in keys]

    def keep_current(self) -> None:
        """Ask the witnesses if that is due: they may have a new key."""
        self._ask_after(RETRY_SECONDS if self._keys is None else REFRESH_SECONDS)

    def _ask_after(self, seconds: float) -> None:
        now = self._monotonic()
        if self._credential.own and now - self._asked_t >= seconds and not self._asking.is_alive():
            self._asked_t = now
            self._asking = threading.Thread(target=self._ask, name="launcher keys", daemon=True)
            self._asking.start()

    def _ask(self) -> None:
        for witness in self._witnesses:
            with contextlib.suppress(*REQUEST_ERRORS):
                self._keys = self._request(witness)
                return

    def _request(self, witness: Member) -> tuple[bytes, ...]:
        credential = self._credential
        trust = witness.trust(as_node=True)
        client = WitnessClient(witness, trust, credential.token, ANSWER_SECONDS)
        body = client.get("/v1/launcher-keys", _ANSWER_BYTES_MAX)
        return unwrap_keys(msgspec.json.decode(body, type=_Answer).keys, credential.keys[0])
