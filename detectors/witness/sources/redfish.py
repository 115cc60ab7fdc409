"""Read resources of the nodes' BMCs. Source: DMTF DSP0266, the Redfish specification."""

import ssl
from base64 import b64encode
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from outrider.base.system.tls import verifying_context
from outrider.config.power import PowerSection
from outrider.protocol.wire import UNREADABLE

ANSWER_BYTES_MAX: Final = 1 << 20
#: What a read raises if a BMC is absent, slow, refuses the login, or answers something else.
BMC_ERRORS: Final = (aiohttp.ClientError, TimeoutError, OSError, ValueError, *UNREADABLE)


class Link(msgspec.Struct, frozen=True):
    """A reference to another resource."""

    path: str = msgspec.field(name="@odata.id")


class Collection(msgspec.Struct, frozen=True):
    """A list of resources."""

    members: tuple[Link, ...] = msgspec.field(name="Members")
    next_page: str | None = msgspec.field(name="Members@odata.nextLink", default=None)


class RedfishClient:
    """Connections to the BMCs that `[power]` names."""

    def __init__(self, section: PowerSection) -> None:
        self._section = section
        self._session: aiohttp.ClientSession | None = None

    async def get[Resource](self, node: str, path: str, kind: type[Resource]) -> Resource:
        """Return a resource of a node's BMC. Raises one of `BMC_ERRORS`."""
        if not path.startswith("/"):  # it would change the host that gets the login
            raise ValueError(f"{path[:60]!r} is not a path")
        if self._session is None:
            self._session = self._open()
        url = self._section.redfish.replace("{node}", node) + path
        async with self._session.get(url, allow_redirects=False) as answer:
            if answer.status == 401:  # further requests could lock the account
                raise PermissionError(f"{path[:80]}: status 401")
            if answer.status != 200:
                raise ValueError(f"{path[:80]}: status {answer.status}")
            body = b""
            async for part in answer.content.iter_any():
                body += part
                if len(body) > ANSWER_BYTES_MAX:
                    raise ValueError(f"the answer has more than {ANSWER_BYTES_MAX} bytes")
        return msgspec.json.decode(body, type=kind)

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()

    def _open(self) -> aiohttp.ClientSession:
        section = self._section
        context = verifying_context(section.ca_file)
        if not section.check_certificates:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        headers = {"Accept": "application/json"}
        if section.login_file:
            login = Path(section.login_file).read_bytes().strip()
            headers["Authorization"] = f"Basic {b64encode(login).decode()}"
        return aiohttp.ClientSession(
            headers=headers, trust_env=False, connector=aiohttp.TCPConnector(ssl=context)
        )
