"""Client of the witnesses' HTTP interface; the first witness that answers is enough."""

import http.client
import urllib.parse
from collections.abc import Mapping
from contextlib import closing
from typing import Any

import msgspec

from outrider.base.command_line.options import NO_SETTINGS
from outrider.base.errors import InputError, OutriderError
from outrider.config.security import SecuritySection
from outrider.config.site import Config
from outrider.config.witness import Member, WitnessSection
from outrider.protocol.wire import UNREADABLE
from outrider.witness_client import WitnessConnection

#: How long to wait for one witness before the next is asked, seconds.
TIMEOUT_SECONDS = 3.0
ANSWER_BYTES_MAX = 1 << 30
#: Commands that each witness which gets them would carry out once more.
_NOT_REPEATED = ("/v1/save", "/v1/restart", "/v1/move")


class RefusedError(OutriderError):
    """A witness, or a program in its place, refused a request. `status`: HTTP."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class Client:
    """The witnesses of one site, asked in their order; one that has answered comes first."""

    def __init__(self, config: Config, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        """Raise InputError if no witness is configured or a certificate authority is unusable."""
        self._members = config.get(WitnessSection).members
        if not self._members:
            if config.path is None:
                raise InputError(NO_SETTINGS)
            raise InputError("names no witness", file=str(config.path), key="witness.members")
        self._timeout_seconds = timeout_seconds
        self._security = config.get(SecuritySection)
        self._trust = {member.name: member.trust() for member in self._members}

    def get(self, path: str, **query: Any) -> Any:
        """Return the answer to a GET request, made as a viewer.

        Raises:
            OutriderError: no witness answers, or it refuses.
        """
        given = {name: value for name, value in query.items() if value is not None}
        where = f"{path}?{urllib.parse.urlencode(given)}" if given else path
        return self._request(where, None, self._viewer_token())

    def silent_witnesses(self) -> list[str]:
        """Ask each witness for the status now, and return the names of those that give none."""
        token = self._viewer_token()
        silent = []
        for member in self._members:
            try:
                self._request("/v1/status", None, token, only=member.name)
            except OutriderError:
                silent.append(member.name)
        return silent

    def post(self, path: str, body: Mapping[str, object]) -> Any:
        """Return the answer to a POST request, made as an operator. Raise as `get` does."""
        token = self._security.operator_tokens()[0]
        if path in _NOT_REPEATED:
            self._request("/healthz", None, token)  # puts a witness first that does not hang
        return self._request(path, msgspec.json.encode(body), token)

    def ask(self, path: str, body: Mapping[str, object]) -> Any:
        """Return the answer to a POST request that a team's viewer may make too."""
        try:
            token = self._security.operator_tokens()[0]
        except InputError:
            token = self._viewer_token()
        return self._request(path, msgspec.json.encode(body), token)

    def _viewer_token(self) -> str:
        """Return a viewer's token, or an operator's where only that is configured or readable."""
        try:
            return self._security.viewer_tokens()[0]
        except InputError:
            return self._security.operator_tokens()[0]

    def _request(self, path: str, body: bytes | None, token: str, only: str | None = None) -> Any:
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        failures = []
        without_ledger: dict[str, str] = {}
        refused = None  # the status with which another program, such as a proxy, has refused
        for member in self._members:
            if only not in (None, member.name):
                continue
            peer = (member, self._trust[member.name], headers, self._timeout_seconds)
            is_sent = False
            try:
                with closing(WitnessConnection(*peer)) as connection:
                    connection.connect()
                    is_sent = True
                    status, answer = connection.exchange(path, None, body, ANSWER_BYTES_MAX)
                if 200 <= status < 300:
                    found = msgspec.json.decode(answer)
                    self._members = tuple(sorted(self._members, key=member.__ne__))
                    return found
            except (OSError, http.client.HTTPException, *UNREADABLE) as error:
                reason = str(error) or type(error).__name__
                if path in _NOT_REPEATED and is_sent:
                    raise OutriderError(
                        f"{member.name} has got the command and has not answered ({reason});"
                        " `outrider incidents` shows whether it is carried out"
                    ) from None
                failures.append(f"{member.name} ({member.url}): {reason}")
                continue
            why = stated_reason(answer)
            if why is not None and status < 500:
                raise RefusedError(f"{member.name} refuses: {why}", status)
            if why is not None and _stated(answer, "part") == "ledger":
                without_ledger[member.name] = why
            refused = status if status < 500 else refused
            why = why or f"from a program at {member.url} that is not a witness"
            failures.append(f"{member.name}: HTTP {status}, {why}")
        if without_ledger:
            raise OutriderError(
                f"the ledger is down for {', '.join(without_ledger)}, so nothing is decided and no"
                f" command is taken: {min(without_ledger.values())}"
            )
        advice = "`outrider doctor` checks the services and the connections"
        text = f"no witness answers: {'; '.join(failures)}; {advice}"
        raise OutriderError(text) if refused is None else RefusedError(text, refused)


def stated_reason(answer: bytes) -> str | None:
    """Return the reason that every refusal of a witness contains; None: there is none."""
    return _stated(answer, "error")


def _stated(answer: bytes, field: str) -> str | None:
    try:
        return str(msgspec.json.decode(answer)[field])
    except (TypeError, KeyError, *UNREADABLE):
        return None


def is_listening(member: Member, timeout_seconds: float) -> bool:
    """Return whether a witness answers at a member's address, and not another program.

    Raises:
        InputError: its file of authorities is unusable.
    """
    try:
        with closing(WitnessConnection(member, member.trust(), {}, timeout_seconds)) as connection:
            return connection.exchange("/healthz")[0] == 200
    except OSError, http.client.HTTPException:
        return False
