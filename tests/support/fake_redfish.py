"""A BMC whose answers have the form of DMTF's schemas.

Those are ComputerSystem 1.20, Chassis 1.28, Thermal 1.7, Power 1.7, ThermalSubsystem 1.5,
PowerSubsystem 1.1, Fan 1.6, PowerSupply 1.6, and their collections.
"""

import asyncio
import json
from base64 import b64encode
from typing import Any

from aiohttp import web

LOGIN = b"reader:secret"
CHASSIS = "/redfish/v1/Chassis/1"
WELL = {"State": "Enabled", "Health": "OK"}


def chassis_resources(statuses: dict[str, Any], *, has_subsystems: bool) -> dict[str, Any]:
    """Return the resources of a chassis with two fans and two power supplies, by their paths.

    `statuses`: of `Fan0`, `Fan1`, `Fans`, `PSU0`, `PSU1` and `PSUs`, where they are not well.
    """
    found: dict[str, Any] = {}

    def add(path: str, kind: str, **fields: Any) -> dict[str, str]:
        name = path.rpartition("/")[2]
        head = {"@odata.id": path, "@odata.type": f"#{kind}.{kind.partition('.')[0]}", "Name": name}
        found[path] = head | ({} if "Members" in fields else {"Id": name}) | fields
        return {"@odata.id": path}

    def collection(path: str, kind: str, members: list[Any]) -> dict[str, str]:
        return add(
            path, f"{kind}Collection", Members=members, **{"Members@odata.count": len(members)}
        )

    links = {}
    for area, unit, prefix, key, version in (
        ("Thermal", "Fan", "Fan", "Fans", "v1_5_0"),
        ("Power", "PowerSupply", "PSU", "PowerSupplies", "v1_1_3"),
    ):
        units = {f"{prefix}{at}": statuses.get(f"{prefix}{at}", WELL) for at in range(2)}
        group = {"Status": statuses.get(f"{prefix}s", WELL)}
        if has_subsystems:
            path = f"{CHASSIS}/{area}Subsystem"
            members = [
                add(f"{path}/{key}/{name}", f"{unit}.v1_6_0", Status=status)
                for name, status in units.items()
            ]
            group |= {"RedundancyType": "NPlusM", "MinNeededInGroup": 1, "RedundancyGroup": members}
            fields = {key: collection(f"{path}/{key}", unit, members), f"{unit}Redundancy": [group]}
            links[f"{area}Subsystem"] = add(path, f"{area}Subsystem.{version}", **fields)
            continue
        path = f"{CHASSIS}/{area}"
        members = [{"@odata.id": f"{path}#/{key}/{at}"} for at in range(2)]
        listed = [
            link | {"MemberId": str(at), "Name": name, "Status": units[name]}
            for at, (link, name) in enumerate(zip(members, units, strict=True))
        ]
        group |= {"@odata.id": f"{path}#/Redundancy/0", "MemberId": "0", "Name": f"{prefix}s"}
        group |= {"Mode": "N+m", "MinNumNeeded": 1, "RedundancySet": members}
        links[area] = add(path, f"{area}.v1_7_3", Redundancy=[group], **{key: listed})
    chassis = add(CHASSIS, "Chassis.v1_28_0", ChassisType="RackMount", **links)
    collection("/redfish/v1/Chassis", "Chassis", [chassis])
    return found


class FakeBmc:
    """One system with a power state, behind a login.

    `resources`: those of its chassis.
    `mode`: `ok`, or how it fails: `slow`, `error`, `garbage` or `empty`.
    """

    def __init__(self, state: str = "On") -> None:
        self.state = state
        self.mode = "ok"
        self.requests = 0
        self.resources: dict[str, Any] = {}

    def application(self) -> web.Application:
        app = web.Application()
        app.router.add_get("/{node}/redfish/v1/Systems", self._systems)
        app.router.add_get("/{node}/redfish/v1/Systems/{system}", self._system)
        # The paths in answers are absolute: a BMC is the whole server.
        app.router.add_get("/redfish/v1/Systems", self._systems)
        app.router.add_get("/redfish/v1/Systems/{system}", self._system)
        app.router.add_get("/{node}/{path:redfish/v1/Chassis.*}", self._resource)
        return app

    async def _resource(self, request: web.Request) -> web.Response:
        if (body := self.resources.get("/" + request.match_info["path"])) is None:
            raise web.HTTPNotFound
        return await self._answer(request, body)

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
