"""Single requests of an agent to a witness. They block."""

import contextlib
import http.client
from typing import Final

from outrider.config.witness import Member
from outrider.errors import InputError
from outrider.protocol.wire import UNREADABLE

#: What a request, or the decoding of its answer, may raise.
REQUEST_ERRORS: Final = (OSError, ValueError, InputError, http.client.HTTPException, *UNREADABLE)


def get(witness: Member, token: str, path: str, seconds: float, bytes_max: int) -> bytes | None:
    """Return a witness's answer; None: it is of a release without this route."""
    target = (witness.address, witness.http_port)
    trust = witness.trust(as_node=True)
    connection = (
        http.client.HTTPConnection(*target, timeout=seconds)
        if trust is None
        else http.client.HTTPSConnection(*target, timeout=seconds, context=trust)
    )
    with contextlib.closing(connection):
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
        answer = connection.getresponse()
        body = answer.read(bytes_max)
    if answer.status in (404, 405):  # the console has a route for other methods on any path
        return None
    if answer.status != 200:
        raise http.client.HTTPException(f"status {answer.status}")
    return body
