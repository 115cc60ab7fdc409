"""A BMC whose answers have the form of DMTF's schemas (ComputerSystem 1.20 and its collection)."""

import asyncio
import json
from base64 import b64encode
from typing import Any

from aiohttp import web

LOGIN = b"reader:secret"


class FakeBmc:
    """One system with a power state, behind a login.

    `mode`: `ok`, or how it fails: `slow`, `error`, `garbage` or `empty`.
    """

    def __init__(self, state: str = "On") -> None:
        self.state = state
        self.mode = "ok"
        self.requests = 0

    def application(self) -> web.Application:
        app = web.Application()
        app.router.add_get("/{node}/redfish/v1/Systems", self._systems)
        app.router.add_get("/{node}/redfish/v1/Systems/{system}", self._system)
        # The paths in answers are absolute: a BMC is the whole server.
        app.router.add_get("/redfish/v1/Systems", self._systems)
        app.router.add_get("/redfish/v1/Systems/{system}", self._system)
        return app

    async def _systems(self, request: web.Request) -> web.Response:
        members = [] if self.mode == "empty" else [{"@odata.id": "/redfish/v1/Systems/437XR1138R2"}]
        return await self._answer(
            request,
            {
                "@odata.type": "#ComputerSystemCollection.ComputerSystemCollection",
                "@odata.id": "/redfish/v1/Systems",
                "Name": "Computer System Collection",
                "Members@odata.count": len(members),
                "Members": members,
            },
        )

    async def _system(self, request: web.Request) -> web.Response:
        return await self._answer(
            request,
            {
                "@odata.type": "#ComputerSystem.v1_20_0.ComputerSystem",
                "@odata.id": "/redfish/v1/Systems/437XR1138R2",
                "Id": "437XR1138R2",
                "Name": "GPU node",
                "SystemType": "Physical",
                "Status": {"State": "Enabled", "Health": "OK"},
                "PowerState": self.state,
            },
        )

    async def _answer(self, request: web.Request, body: dict[str, Any]) -> web.Response:
        self.requests += 1
        if request.headers.get("Authorization") != f"Basic {b64encode(LOGIN).decode()}":
            return web.json_response({"error": {"code": "Base.1.0.NoValidSession"}}, status=401)
        if self.mode == "slow":
            await request.loop.create_future()
        if self.mode == "error":
            return web.json_response({"error": {"code": "Base.1.0.InternalError"}}, status=500)
        if self.mode == "garbage":
            return web.Response(text="<html>login</html>")
        # A controller's answer may arrive in parts.
        text = json.dumps(body).encode()
        answer = web.StreamResponse(headers={"OData-Version": "4.0"})
        answer.content_type = "application/json"
        await answer.prepare(request)
        await answer.write(text[:20])
        await asyncio.sleep(0.02)
        await answer.write_eof(text[20:])
        return answer
